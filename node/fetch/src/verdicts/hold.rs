//! Holds back all calls to an upstream that answers 429 or 403 with `Retry-After`.
//!
//! The node that gets the response obeys it at once, and keeps the hold in memory until shard 0 has
//! committed it. From then on it binds every node and later leader, and `upstream resume` can end it.
//! A node on which the upstream has `retry_after: key` neither starts nor obeys a hold.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use holdfast_policy::RetryAfterScope;
use holdfast_proto::{
    peer::{HoldUpstream, command::Op, outcome},
    timeline::Millis,
    v1::FailureClass,
};
use holdfast_raft::{ReadRequirement, Replica};
use holdfast_upstream::FetchFailed;
use tokio::sync::oneshot;

use crate::{
    breaker::later, commands::COMMIT_TIMEOUT, context::NodeContext, queue::FetchQueue,
    queues::FetchQueues,
};

/// Long enough for a daily quota.
const HOLD_MAX: Duration = Duration::from_secs(24 * 3600);
/// How long a flight delays its failure for the commit, so that its readers' next requests are held
/// back on other nodes too.
const COMMIT_WAIT: Duration = Duration::from_millis(500);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Returns the end of an upstream's hold, if it has one now.
pub(crate) fn held_until(
    node: &NodeContext,
    queues: &FetchQueues,
    upstream: &str,
) -> Option<Millis> {
    // The local hold is cleared after the replicated one is applied, so it is read first.
    let queues = queues.all();
    let queue = queues.get(upstream);
    let local = queue.map_or(0, |queue| queue.gate.held_until.load(Ordering::Acquire));
    let first = node.replicas.first()?;
    let record = first.upstream(upstream);
    let until = local.max(record.map_or(0, |record| record.held_until_ms));
    (until != 0 && first.now() < until && may_hold(node, upstream)).then_some(until)
}

/// Holds back the queue's upstream if `failed` asks for that. With the key of an `endpoint`, only that is held,
/// until a second one is throttled too.
pub async fn hold_if_requested(
    node: &NodeContext,
    queue: &Arc<FetchQueue>,
    failed: &FetchFailed,
    endpoint: Option<&[u8]>,
) {
    let delay = failed.retry_after.unwrap_or_default().min(HOLD_MAX);
    let is_throttled = failed.class == FailureClass::Status && matches!(failed.status, 403 | 429);
    if !is_throttled || delay.is_zero() || !may_hold(node, queue.upstream()) {
        return;
    }
    let Some(first) = node.replicas.first().cloned() else {
        return;
    };
    let now = first.now();
    let until = later(now, delay);
    let until = endpoint.map_or(Some(until), |key| {
        queue.gate.throttles.hold(key, until, now)
    });
    let Some(until) = until else { return };
    if queue.gate.held_until.fetch_max(until, Ordering::AcqRel) != 0 {
        // The task that replicates the earlier hold also replicates this one.
        return;
    }
    tracing::warn!(
        upstream = &**queue.upstream(),
        status = failed.status,
        ?delay,
        "holding back all calls: the upstream sent Retry-After"
    );
    let commits_soon = first.leader().is_some();
    let (done, replicated) = oneshot::channel();
    let queue = queue.clone();
    node.spawn("hold upstream", async move {
        replicate(&first, &queue).await;
        let _ = done.send(());
    });
    if commits_soon {
        let _ = tokio::time::timeout(COMMIT_WAIT, replicated).await;
    }
}

fn may_hold(node: &NodeContext, upstream: &str) -> bool {
    let rules = node.rules.load();
    rules.policy_set().node.retry_after.get(upstream) != Some(&RetryAfterScope::Key)
}

/// Clears the local hold once it is replicated or has ended.
async fn replicate(first: &Replica, queue: &FetchQueue) {
    let local = &queue.gate.held_until;
    loop {
        let until = local.load(Ordering::Acquire);
        if first.now() < until && !commit(first, queue.upstream(), until).await {
            tokio::time::sleep(RETRY_PAUSE).await;
        } else if local
            .compare_exchange(until, 0, Ordering::AcqRel, Ordering::Acquire)
            .is_ok()
        {
            return;
        }
    }
}

/// Writes a hold, and returns whether this node has applied it.
async fn commit(first: &Replica, upstream: &str, until_ms: Millis) -> bool {
    if first.leader().is_none() {
        return false;
    }
    let upstream = upstream.to_owned();
    let op = Op::HoldUpstream(HoldUpstream { upstream, until_ms });
    let deadline = first.deadline(COMMIT_TIMEOUT);
    let written = first.write(op, None, &deadline).await;
    let result = written.ok().and_then(|outcome| outcome.result);
    matches!(result, Some(outcome::Result::Unchanged(_)))
        && first
            .wait_until_seen(&ReadRequirement::Everything, COMMIT_TIMEOUT, &deadline)
            .await
            .is_ok()
}
