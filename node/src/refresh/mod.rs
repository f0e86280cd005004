//! The refresh engine: fetches values from upstreams, on a miss and ahead of expiry. `refresher` builds
//! these parts, and gives each one the others that it uses:
//!
//! - `scheduler` decides which keys the leader refreshes, and when.
//! - `fetch` queues and runs *flights*, one shared fetch per key, and commits their results.
//! - `breaker` decides whether an origin is failing, and holds back the calls that an outage hits.
//! - `denials` decides whether a value that the origin denies is removed.
//! - `reads` records reads, and reports a follower's to the leader. `demand` draws conclusions from them.
//! - `remote` carries followers' fetch requests to the leader.
//! - `proxy` makes the calls of HTTP proxies, whose responses can stream and are stored as a side effect.
//! - `runway` estimates when values expire while their upstream is not called.
//! - `tokens` carries the upstreams' OAuth 2 tokens between nodes.
//! - `failover` lets a node that has long had no leader, or reached no holder, fetch into a local overlay.
//!   That also holds the responses that proxies serve ahead of their commit.
//!
//! Outside failover mode, and apart from a proxy's calls, only the leader of a key's shard calls the upstream,
//! with at most one flight per key and term, besides silent ones. A fetch that fails, or that a newer write overtakes, leaves the stored value
//! unchanged. All queues and waits are bounded. A node that does not hold a key's shard only reports
//! reads and invalidations to the leader, again outside failover mode.

mod breaker;
mod context;
pub(crate) mod demand;
mod denials;
mod failover;
mod fetch;
mod proxy;
mod reads;
mod refresher;
mod remote;
mod runway;
mod scheduler;
mod stats;
mod status_map;
#[cfg(test)]
mod test_support;
pub(crate) mod tokens;

use std::{io, time::Duration};

use bytes::Bytes;
use holdfast_proto::{
    Key,
    peer::{self, command::Op, outcome, txn_op},
    timeline::{Millis, after},
    v1::{Origin, TxnCompare, txn_compare::Condition},
};
use holdfast_raft::{ReadRequirement, Replica, View, WriteError};

pub use self::{
    breaker::failures::Failure,
    fetch::outcome::{FetchOutcome, Need},
    refresher::Refresher,
};
use self::{
    breaker::replication::Breakers,
    context::NodeContext,
    failover::Failover,
    fetch::{
        flight::Flights,
        queue::{FetchCause, FetchQueue, FetchRank},
        queues::FetchQueues,
    },
    proxy::ProxyState,
    reads::ReadTracker,
    scheduler::due::Scheduler,
};
pub(crate) use self::{
    breaker::{
        GateState,
        health::{BRIEF_WAIT, OriginHealth, is_outage_status},
        outage::RequestFeatures,
    },
    failover::PendingFill,
    fetch::{
        leader_check::fetch_with_leader_check,
        outcome::{FetchConsistency, FetchReport, FetchTerms, FetchTimes, NOT_FOUND_TYPE},
    },
    proxy::{
        CallOriginStream, Disposition, EntryRef, Fault, OriginCalls, PassedCall, ProxyRead,
        Relayed, Reply, StoredUse, TunnelStream,
    },
    remote::server::FetchResponseStream,
};
use crate::{access_times::AccessTimes, policy::Policy};

const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The error that rounding down can add to the difference of two instants.
const ROUNDING_MS: Millis = 2;

type CommitResult = Result<Option<outcome::Result>, WriteError>;

/// Returns whether a value is past its refresh point under `policy`. A value set through a node
/// that had no policy for the key is plain and has no refresh point, so it is due when a fetched
/// one would be.
pub(crate) fn is_due(view: &View, policy: &Policy, now: Millis) -> bool {
    let set_at = view.timeline().fetched_at;
    let is_plain = view.origin() == Origin::Plain;
    view.is_due(now) || is_plain && now >= after(set_at, policy.refresh_after_plain())
}

/// Returns disjoint prefixes that cover all keys of the policies.
fn covering_prefixes<'p>(policies: impl Iterator<Item = &'p Policy>) -> Vec<Bytes> {
    let mut prefixes: Vec<Bytes> = policies
        .map(|policy| policy.pattern.literal_prefix().into())
        .collect();
    prefixes.sort();
    prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
    prefixes
}

async fn commit(replica: &Replica, op: Op) -> CommitResult {
    let deadline = replica.deadline(COMMIT_TIMEOUT);
    Ok(replica.write(op, None, &deadline).await?.result)
}

/// Builds a transaction that invalidates a key if it meets `condition`.
fn invalidate_if(key: &Key, condition: Condition) -> Op {
    let invalidate = peer::Invalidate {
        key: key.as_bytes().clone(),
    };
    write_if(key, condition, txn_op::Op::Invalidate(invalidate))
}

fn write_if(key: &Key, condition: Condition, op: txn_op::Op) -> Op {
    let (key, condition) = (key.as_bytes().clone(), Some(condition));
    Op::Txn(peer::Txn {
        compare: vec![TxnCompare { key, condition }],
        then: vec![peer::TxnOp { op: Some(op) }],
        ..peer::Txn::default()
    })
}

/// Waits until the replica has applied every write that was acknowledged before the call.
async fn catch_up(replica: &Replica, timeout: Duration) -> io::Result<()> {
    let (everything, deadline) = (ReadRequirement::Everything, replica.deadline(timeout));
    let result = replica.wait_until_seen(&everything, timeout, &deadline);
    result.await.map_err(io::Error::other)
}

impl Policy {
    fn rank(&self, cause: FetchCause) -> FetchRank {
        FetchRank {
            cause,
            priority: self.priority,
        }
    }
}
