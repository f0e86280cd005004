//! Answers a script's KEYS, SCAN, DBSIZE and RANDOMKEY on its connection, whose session they need.

use bytes::Bytes;
use holdfast_proto::{database::Database, v1};
use tokio::sync::oneshot;

use super::runner::limit_error;
use crate::{
    api::resp::{
        keyspace,
        reply::{CommandError, Reply},
        session::Session,
    },
    error::Error,
};

/// The prefix of a scan that only waits for the replicas. Keys that have it do no harm.
const CATCH_UP_PREFIX: &[u8] = b"\0script";

/// A command that lists keys. Its number of arguments is valid.
pub(super) struct ListRequest {
    pub(super) database: Database,
    pub(super) name: &'static str,
    pub(super) arguments: Vec<Bytes>,
    pub(super) is_read_only: bool,
    /// An `Err` ends the script.
    pub(super) reply: oneshot::Sender<Result<Reply, Error>>,
}

/// Answers the listings of one job.
#[derive(Default)]
pub(super) struct Lister {
    is_caught_up: bool,
}

impl Lister {
    pub(super) async fn answer(&mut self, session: &mut Session, request: ListRequest) {
        let listed = self.list(session, &request).await;
        // This fails only if the script has stopped waiting.
        let _ = request.reply.send(listed);
    }

    /// Returns whether every replica has the writes that were acknowledged before the job began.
    pub(super) fn is_caught_up(&self) -> bool {
        self.is_caught_up
    }

    async fn list(&mut self, session: &mut Session, request: &ListRequest) -> Result<Reply, Error> {
        // No commit confirms a listing, so a script on a lagging follower would leave keys behind.
        if !self.is_caught_up && !request.is_read_only {
            let catch_up = v1::ScanRequest {
                prefix: Bytes::from_static(CATCH_UP_PREFIX),
                limit: 1,
                keys_only: true,
                consistency: v1::Consistency::Linearizable.into(),
                ..Default::default()
            };
            Box::pin(session.scan(catch_up)).await?;
            self.is_caught_up = true;
        }
        let name = request.name.as_bytes();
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
}
