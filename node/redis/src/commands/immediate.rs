//! Runs one command that is neither batched nor part of an atomic transaction.

use bytes::Bytes;

use super::{connection, mget};
use crate::{
    keyspace,
    plan::Plan,
    reply::{CommandError, Reply},
    script, server,
    session::Session,
    table::{Kind, Spec},
};

pub(super) async fn answer(session: &mut Session, spec: &Spec, arguments: &[Bytes]) -> Reply {
    let answered = dispatch(session, spec, arguments).await;
    answered.unwrap_or_else(|error| error.into_reply(spec.name.as_bytes()))
}

async fn dispatch(
    session: &mut Session,
    spec: &Spec,
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    let name = spec.name.as_bytes();
    if matches!(spec.kind, Kind::Keyspace | Kind::Script) && spec.name != "SELECT" {
        session.require_authentication()?;
    }
    match spec.kind {
        Kind::Read | Kind::Write => Box::pin(read(session, spec, arguments)).await,
        Kind::Keyspace => Box::pin(keyspace::answer(session, name, arguments)).await,
        Kind::Server => Box::pin(server::answer(session, name, arguments)).await,
        Kind::Script => Box::pin(script::answer(session, name, arguments)).await,
        Kind::Connection | Kind::Transaction => connection::answer(session, spec.name, arguments),
    }
}

/// Runs a command that has a plan. Those that write are batched, and never get here.
async fn read(
    session: &mut Session,
    spec: &Spec,
    arguments: &[Bytes],
) -> Result<Reply, CommandError> {
    let plan = match Plan::new(session.database, spec, arguments) {
        Ok(plan) => plan,
        Err(reply) => return Ok(reply),
    };
    if plan.ops.is_empty() {
        session.require_authentication()?;
    } else if mget::handles(spec, arguments) {
        let results = mget::read(session, plan.ops).await?;
        return Ok(plan.reply.format(&results, 0));
    }
    let outcome = session.read_atomically(plan.ops).await?;
    Ok(plan.reply.format(&outcome.results, outcome.at_ms))
}
