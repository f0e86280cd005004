//! Builds and commits the fetch engine's own commands.

use std::{io, time::Duration};

use holdfast_proto::{
    Key,
    peer::{self, command::Op, outcome, txn_op},
    v1::{TxnCompare, txn_compare::Condition},
};
use holdfast_raft::{ReadRequirement, Replica, WriteError};

pub const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

pub type CommitResult = Result<Option<outcome::Result>, WriteError>;

pub async fn commit(replica: &Replica, op: Op) -> CommitResult {
    let deadline = replica.deadline(COMMIT_TIMEOUT);
    Ok(replica.write(op, None, &deadline).await?.result)
}

/// Builds a transaction that invalidates a key if it meets `condition`.
pub(crate) fn invalidate_if(key: &Key, condition: Condition) -> Op {
    let invalidate = peer::Invalidate {
        key: key.as_bytes().clone(),
    };
    write_if(key, condition, txn_op::Op::Invalidate(invalidate))
}

pub(crate) fn write_if(key: &Key, condition: Condition, op: txn_op::Op) -> Op {
    let (key, condition) = (key.as_bytes().clone(), Some(condition));
    Op::Txn(peer::Txn {
        compare: vec![TxnCompare { key, condition }],
        then: vec![peer::TxnOp { op: Some(op) }],
        ..peer::Txn::default()
    })
}

/// Waits until the replica has applied every write that was acknowledged before the call.
pub async fn catch_up(replica: &Replica, timeout: Duration) -> io::Result<()> {
    let (everything, deadline) = (ReadRequirement::Everything, replica.deadline(timeout));
    let result = replica.wait_until_seen(&everything, timeout, &deadline);
    result.await.map_err(io::Error::other)
}
