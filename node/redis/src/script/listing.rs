//! Answers a script's KEYS, SCAN, DBSIZE and RANDOMKEY on its connection, whose session they need.

use std::time::Duration;

use bytes::Bytes;
use holdfast_error::Error;
use holdfast_proto::{Token, database::Database, reason};
use tokio::sync::oneshot;

use crate::{
    keyspace,
    reply::{CommandError, Reply},
    session::Session,
};

/// A command that lists keys. Its number of arguments is valid.
pub(super) struct ListRequest {
    pub(super) database: Database,
    pub(super) name: &'static str,
    pub(super) arguments: Vec<Bytes>,
    /// The token from the script's ReadIndex round. A different holder may serve the listing.
    pub(super) caught_up: Token,
    /// An `Err` ends the script.
    pub(super) reply: oneshot::Sender<Result<Reply, Error>>,
}

pub(super) async fn answer(session: &mut Session, request: ListRequest) {
    let listed = list(session, &request).await;
    // This fails only if the script has stopped waiting.
    let _ = request.reply.send(listed);
}

/// Like [`answer`], but a SCAN waits for the client's rate limit, until the session's deadline.
pub(super) async fn answer_paced(session: &mut Session, request: ListRequest) {
    let mut listed = list(session, &request).await;
    while request.name == "SCAN"
        && let Some(wait) = listed.as_ref().err().and_then(rate_limit_wait)
        && wait < session.deadline.left()
    {
        tokio::time::sleep(wait).await;
        listed = list(session, &request).await;
    }
    // This fails only if the script has stopped waiting.
    let _ = request.reply.send(listed);
}

fn rate_limit_wait(error: &Error) -> Option<Duration> {
    let wait = error.clone().into_details().retry_after;
    wait.filter(|_| error.reason() == reason::RATE_LIMITED)
}

async fn list(session: &mut Session, request: &ListRequest) -> Result<Reply, Error> {
    let name = request.name.as_bytes();
    session.caught_up_with(&request.caught_up);
    let selected = std::mem::replace(&mut session.database, request.database);
    let listed = Box::pin(keyspace::answer(session, name, &request.arguments)).await;
    session.database = selected;
    match listed {
        Ok(reply) => Ok(reply),
        Err(CommandError::Api(error)) => Err(error),
        Err(error) => match error.into_reply(name) {
            // Only SCAN has arguments that can be wrong.
            Reply::Error(message) if request.name != "SCAN" => Err(limit_error(&message)),
            reply => Ok(reply),
        },
    }
}

/// Turns the Redis error message for a limit into an error that ends the script.
pub(super) fn limit_error(message: &str) -> Error {
    let message = message.strip_prefix("ERR ").unwrap_or(message);
    Error::new(reason::TOO_LARGE, message)
}
