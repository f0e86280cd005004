//! The commands that act on a whole database: selecting, flushing, listing and counting. A cluster
//! client with the real slot ranges lists and counts only this node's part of it.

mod flush;
mod list;

use bytes::Bytes;
use holdfast_proto::v1;
use holdfast_telemetry::methods::Method;

pub(crate) use crate::pattern::Pattern;
use crate::{
    numbers,
    reply::{CommandError, Reply},
    session::Session,
};

/// Runs a command. `name` is in upper case.
pub(crate) async fn answer(
    session: &mut Session,
    name: &[u8],
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    match (name, arguments) {
        (b"SELECT", [index]) => {
            session.database = numbers::database(index)?;
            Ok(Reply::OK)
        }
        (b"FLUSHDB" | b"FLUSHALL", options) => {
            check_flush_options(options)?;
            Box::pin(flush::flush(session, name == b"FLUSHALL")).await?;
            Ok(Reply::OK)
        }
        (b"KEYS", [pattern]) => Box::pin(list::keys(session, pattern)).await,
        (b"SCAN", [cursor, options @ ..]) => Box::pin(list::scan(session, cursor, options)).await,
        (b"RANDOMKEY", []) => Box::pin(list::random_key(session)).await,
        (b"DBSIZE", []) => Box::pin(size(session)).await,
        _ => Err(CommandError::Arguments),
    }
}

/// Both modes behave alike: the keys disappear at once, and their space is freed in the background.
fn check_flush_options(options: &[Bytes]) -> Result<(), CommandError> {
    match options {
        [] => Ok(()),
        [mode] if mode.eq_ignore_ascii_case(b"SYNC") || mode.eq_ignore_ascii_case(b"ASYNC") => {
            Ok(())
        }
        _ => Err(CommandError::SYNTAX),
    }
}

/// Counts the keys that the client may read.
async fn size(session: &mut Session) -> Result<Reply, CommandError> {
    if !session.admission().may_read_all() {
        return list::count(session).await;
    }
    let (resp, database) = (session.resp.clone(), session.database);
    let request = v1::ScanRequest {
        prefix: database.stored(&Bytes::new()),
        ..Default::default()
    };
    session.until_readable().await?;
    let token = session.read_token(None);
    let operation = session.begin(Method::of("/holdfast.v1.CacheService/Scan"), &request)?;
    let deadline = &operation.call().deadline;
    let shards = resp.discovery.listed_shards(session);
    let size = resp
        .cache
        .database_size(database, shards.as_deref(), token, deadline);
    let size = operation.run(size).await?;
    Ok(Reply::Integer(size.0.cast_signed()))
}
