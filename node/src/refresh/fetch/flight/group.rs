//! Commits background refreshes in groups. No reader waits for them, and a log entry costs far more
//! than one of its commands.
//!
//! The first commit of a shard opens a group, which is written after a short delay, or at once for a reader
//! that waits. The flights' commit budget bounds its size.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::future::join_all;
use holdfast_proto::{
    ShardId,
    peer::{command::Op, commit_fetch},
};
use holdfast_raft::{Deadline, Replica, WriteError, task::request_span};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::{
    policy::millis,
    refresh::{COMMIT_TIMEOUT, CommitResult, NodeContext, commit},
};

/// How long a group stays open.
pub(super) const GROUP_DELAY: Duration = Duration::from_millis(25);
/// While an upstream has this many flights, the refreshes of entries that are known to be outdated wait too.
pub(super) const GROUP_FLIGHTS_MIN: u64 = 32;
/// A larger command is not grouped.
const COMMAND_BYTES_MAX: usize = 16 << 10;
/// A batch ends at either limit, so that it fits in one log entry.
const BATCH_COMMANDS: usize = 256;
const BATCH_BYTES: usize = 128 << 10;

struct GroupedCommit {
    op: Op,
    /// The monotonic time at which it joined the group.
    added_at: Duration,
    done: oneshot::Sender<CommitResult>,
}

#[derive(Default)]
struct OpenGroup {
    commits: Vec<GroupedCommit>,
    /// Ends the delay.
    hurry: Arc<Notify>,
}

/// The open group of each shard.
#[derive(Clone, Default)]
pub(super) struct CommitGroups(Arc<Mutex<HashMap<ShardId, OpenGroup>>>);

impl CommitGroups {
    /// Writes a command, in its shard's group if it `may_wait` or one is open.
    pub(super) async fn commit(
        &self,
        node: &NodeContext,
        replica: &Arc<Replica>,
        op: Op,
        may_wait: bool,
    ) -> CommitResult {
        let is_grouped = (may_wait || self.0.lock().contains_key(&replica.shard()))
            && op.encoded_len() <= COMMAND_BYTES_MAX
            // A recorded trace shows its own commit.
            && request_span().is_none();
        if !is_grouped {
            return commit(replica, op).await;
        }
        let (done, result) = oneshot::channel();
        let added_at = node.clock.monotonic();
        if let Some(hurry) = self.add(
            replica.shard(),
            GroupedCommit { op, added_at, done },
            may_wait,
        ) {
            let (groups, replica, clock) = (self.clone(), replica.clone(), node.clock.clone());
            // Set before the delay, so that a pause of the process during it counts.
            let deadline = replica.deadline(COMMIT_TIMEOUT);
            let stop = node.tasks.stopping().clone();
            node.tasks.spawn_apart("commit group", async move {
                let _ = tokio::time::timeout(GROUP_DELAY, hurry.notified()).await;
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

    /// Writes a shard's open group at once.
    pub(super) fn hurry(&self, shard: ShardId) {
        if let Some(group) = self.0.lock().get(&shard) {
            group.hurry.notify_one();
        }
    }

    /// If the commit opens a new group, returns the signal to write it at once.
    fn add(&self, shard: ShardId, commit: GroupedCommit, may_wait: bool) -> Option<Arc<Notify>> {
        let mut groups = self.0.lock();
        let group = groups.entry(shard).or_default();
        group.commits.push(commit);
        if !may_wait {
            group.hurry.notify_one();
        }
        (group.commits.len() == 1).then(|| group.hurry.clone())
    }

    /// Closes a shard's group and splits it into batches, without the commits of ended flights. The proposer
    /// packs them into log entries.
    fn take(&self, shard: ShardId) -> Vec<Vec<GroupedCommit>> {
        let group = self.0.lock().remove(&shard).unwrap_or_default();
        let wanted = group
            .commits
            .into_iter()
            .filter(|commit| !commit.done.is_closed());
        // A batch waits as a whole if one of its commands needs room in a full quota.
        let (revalidations, others): (Vec<_>, Vec<_>) =
            wanted.partition(GroupedCommit::needs_no_room);
        let mut revalidations = revalidations.into_iter();
        let next_batch = || {
            let (mut batch, mut bytes) = (Vec::new(), 0);
            while batch.len() < BATCH_COMMANDS
                && bytes < BATCH_BYTES
                && let Some(commit) = revalidations.next()
            {
                bytes += commit.op.encoded_len();
                batch.push(commit);
            }
            (!batch.is_empty()).then_some(batch)
        };
        let alone = others.into_iter().map(|commit| vec![commit]);
        std::iter::from_fn(next_batch).chain(alone).collect()
    }
}

impl GroupedCommit {
    fn needs_no_room(&self) -> bool {
        let Op::CommitFetch(commit) = &self.op else {
            return false;
        };
        let Some(commit_fetch::Result::Revalidated(revalidated)) = &commit.result else {
            return false;
        };
        revalidated
            .patch
            .as_ref()
            .is_none_or(|patch| patch.fits_record())
    }

    /// Counts the wait in the group as part of the fetch, or the value would seem younger than it is.
    fn count_wait(&mut self, now: Duration) {
        let Op::CommitFetch(commit) = &mut self.op else {
            return;
        };
        let took_ms = match &mut commit.result {
            Some(commit_fetch::Result::Fetched(fetched)) => &mut fetched.took_ms,
            Some(commit_fetch::Result::Revalidated(revalidated)) => &mut revalidated.took_ms,
            Some(commit_fetch::Result::NotFound(not_found)) => &mut not_found.took_ms,
            _ => return,
        };
        *took_ms = took_ms.saturating_add(millis(now.saturating_sub(self.added_at)));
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
    use futures::FutureExt as _;
    use holdfast_proto::peer::{CommitFetch, Fetched, Revalidated};

    use super::*;

    fn revalidation(took_ms: u64) -> commit_fetch::Result {
        commit_fetch::Result::Revalidated(Revalidated {
            took_ms,
            ..Revalidated::default()
        })
    }

    fn new_value(took_ms: u64) -> commit_fetch::Result {
        commit_fetch::Result::Fetched(Fetched {
            took_ms,
            ..Fetched::default()
        })
    }

    fn commit_of(result: commit_fetch::Result) -> (GroupedCommit, oneshot::Receiver<CommitResult>) {
        let (done, outcome) = oneshot::channel();
        let op = Op::CommitFetch(CommitFetch {
            result: Some(result),
            ..CommitFetch::default()
        });
        let added_at = Duration::from_secs(1);
        (GroupedCommit { op, added_at, done }, outcome)
    }

    #[test]
    fn wait_in_the_group_counts_as_part_of_the_fetch() {
        for result in [revalidation, new_value] {
            let mut commit = commit_of(result(30)).0;
            commit.count_wait(Duration::from_secs(3));
            assert_eq!(commit.op, commit_of(result(2_030)).0.op);
        }
    }

    #[test]
    fn commit_that_cannot_wait_ends_the_delay() {
        let groups = CommitGroups::default();
        let add = |may_wait| groups.add(1, commit_of(new_value(0)).0, may_wait);
        let hurry = add(true).unwrap();
        assert!(add(true).is_none() && hurry.notified().now_or_never().is_none());
        assert!(add(false).is_none() && hurry.notified().now_or_never().is_some());
    }

    #[test]
    fn group_is_split_into_batches_without_ended_flights() {
        let groups = CommitGroups::default();
        let add = |shard, result| {
            let (commit, outcome) = commit_of(result);
            (groups.add(shard, commit, true).is_some(), outcome)
        };
        let mut added = vec![add(1, new_value(0)), add(1, new_value(0))];
        added.extend((0..BATCH_COMMANDS + 3).map(|_| add(1, revalidation(0))));
        assert_eq!(added.iter().filter(|(is_first, _)| *is_first).count(), 1);
        assert!(add(2, revalidation(0)).0, "each shard has its own group");
        added.pop();
        let sizes: Vec<_> = groups.take(1).iter().map(Vec::len).collect();
        assert_eq!(sizes, [BATCH_COMMANDS, 2, 1, 1]);
        assert!(add(1, revalidation(0)).0);
    }
}
