//! Commits background revalidations in groups. No reader waits for them, and a log entry costs far
//! more than one of its commands.
//!
//! The first commit of a shard opens a group, which is written after a short delay. The flights' commit
//! budget bounds its size.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::future::join_all;
use holdfast_proto::{
    ShardId,
    peer::{command::Op, commit_fetch},
};
use holdfast_raft::{Deadline, Replica, WriteError};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::{
    policy::millis,
    refresh::{COMMIT_TIMEOUT, CommitResult, NodeContext},
};

/// How long a group stays open.
pub(super) const GROUP_DELAY: Duration = Duration::from_millis(25);
/// Commits are grouped only while their upstream has this many flights.
pub(super) const GROUP_FLIGHTS_MIN: u64 = 32;
/// A revalidation with a larger patch is not grouped.
pub(super) const GROUP_PATCH_BYTES_MAX: usize = 2 << 10;
/// Commands per batch, which fit in one log entry even with long keys and patches.
const BATCH_COMMANDS: usize = 256;

struct GroupedCommit {
    op: Op,
    /// The monotonic time at which it joined the group.
    added_at: Duration,
    done: oneshot::Sender<CommitResult>,
}

/// The open group of each shard.
#[derive(Clone, Default)]
pub(super) struct CommitGroups(Arc<Mutex<HashMap<ShardId, Vec<GroupedCommit>>>>);

impl CommitGroups {
    /// Adds a command to its shard's group, and returns its outcome once the group is written.
    pub(super) async fn commit(
        &self,
        node: &NodeContext,
        replica: &Arc<Replica>,
        op: Op,
    ) -> CommitResult {
        let (done, result) = oneshot::channel();
        let added_at = node.clock.monotonic();
        if self.add(replica.shard(), GroupedCommit { op, added_at, done }) {
            let (groups, replica, clock) = (self.clone(), replica.clone(), node.clock.clone());
            // Set before the delay, so that a pause of the process during it counts.
            let deadline = replica.deadline(COMMIT_TIMEOUT);
            let stop = node.tasks.stopping().clone();
            node.tasks.spawn_apart("commit group", async move {
                tokio::time::sleep(GROUP_DELAY).await;
                let mut batches = Vec::new();
                for batch in groups.take(replica.shard()) {
                    batches.push(write(&replica, batch, clock.monotonic(), &deadline));
                }
                stop.run_until_cancelled(join_all(batches)).await;
            });
        }
        let stopped = |_| Err(WriteError::Unknown("this node is stopping".into()));
        result.await.unwrap_or_else(stopped)
    }

    /// Returns whether the commit opened a new group.
    fn add(&self, shard: ShardId, commit: GroupedCommit) -> bool {
        let mut groups = self.0.lock();
        let group = groups.entry(shard).or_default();
        group.push(commit);
        group.len() == 1
    }

    /// Closes a shard's group and splits it into batches, without the commits of ended flights.
    fn take(&self, shard: ShardId) -> Vec<Vec<GroupedCommit>> {
        let group = self.0.lock().remove(&shard).unwrap_or_default();
        let mut wanted = group.into_iter().filter(|commit| !commit.done.is_closed());
        let next_batch = || {
            let batch: Vec<_> = wanted.by_ref().take(BATCH_COMMANDS).collect();
            (!batch.is_empty()).then_some(batch)
        };
        std::iter::from_fn(next_batch).collect()
    }
}

impl GroupedCommit {
    /// Counts the wait in the group as part of the fetch, or the value would seem younger than it is.
    fn count_wait(&mut self, now: Duration) {
        if let Op::CommitFetch(commit) = &mut self.op
            && let Some(commit_fetch::Result::Revalidated(revalidated)) = &mut commit.result
        {
            let waited_ms = millis(now.saturating_sub(self.added_at));
            revalidated.took_ms = revalidated.took_ms.saturating_add(waited_ms);
        }
    }
}

async fn write(replica: &Replica, batch: Vec<GroupedCommit>, now: Duration, deadline: &Deadline) {
    let mut commands = Vec::with_capacity(batch.len());
    let mut senders = Vec::with_capacity(batch.len());
    for mut commit in batch {
        commit.count_wait(now);
        commands.push((commit.op, None));
        senders.push(commit.done);
    }
    let outcomes = replica.write_batch(commands, deadline).await;
    for (done, outcome) in senders.into_iter().zip(outcomes) {
        let _ = done.send(outcome.map(|outcome| outcome.result));
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::peer::{CommitFetch, Revalidated};

    use super::*;

    #[test]
    fn wait_in_the_group_counts_as_part_of_the_fetch() {
        let revalidation = |took_ms| {
            let revalidated = Revalidated {
                took_ms,
                ..Revalidated::default()
            };
            Op::CommitFetch(CommitFetch {
                result: Some(commit_fetch::Result::Revalidated(revalidated)),
                ..CommitFetch::default()
            })
        };
        let mut commit = GroupedCommit {
            op: revalidation(30),
            added_at: Duration::from_secs(1),
            done: oneshot::channel().0,
        };
        commit.count_wait(Duration::from_secs(3));
        assert_eq!(commit.op, revalidation(2_030));
    }

    #[test]
    fn group_is_split_into_batches_without_ended_flights() {
        let groups = CommitGroups::default();
        let add = |shard| {
            let (done, result) = oneshot::channel();
            let op = Op::CommitFetch(CommitFetch::default());
            let added_at = Duration::ZERO;
            (
                groups.add(shard, GroupedCommit { op, added_at, done }),
                result,
            )
        };
        let mut added: Vec<_> = (0..BATCH_COMMANDS + 3).map(|_| add(1)).collect();
        assert_eq!(added.iter().filter(|(is_first, _)| *is_first).count(), 1);
        assert!(add(2).0, "each shard has its own group");
        added.pop();
        let sizes: Vec<_> = groups.take(1).iter().map(Vec::len).collect();
        assert_eq!(sizes, [BATCH_COMMANDS, 2]);
        assert!(add(1).0);
    }
}
