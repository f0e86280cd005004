//! Proposes a change of the roster or the shard map on shard 0's leader.

use std::time::Duration;

use holdfast_proto::peer::{Outcome, command::Op, outcome};

use crate::{error::ChangeError, replica::Replica};

pub(super) const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn propose(first: &Replica, op: Op) -> Result<Outcome, ChangeError> {
    let outcome = first.proposer().propose_own(op, CHANGE_TIMEOUT).await?;
    match outcome.result {
        Some(outcome::Result::Rejected(_)) | None => Err(unexpected(outcome)),
        Some(_) => Ok(outcome),
    }
}

pub(super) fn unexpected(outcome: Outcome) -> ChangeError {
    match outcome.result {
        Some(outcome::Result::Rejected(rejected)) => ChangeError::Remote {
            reason: rejected.reason,
            message: rejected.message,
        },
        other => ChangeError::Refused(format!("unexpected response from the cluster: {other:?}")),
    }
}
