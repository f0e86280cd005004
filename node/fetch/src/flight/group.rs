//! Commits background refreshes and pending fills in groups. No reader waits for them, and a log entry costs far
//! more than one of its commands.
//!
//! The first commit of a shard opens a group, which is written as soon as one of its commits is due. The flights'
//! commit budget bounds its size.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::future::join_all;
use holdfast_proto::{
    Key, ShardId,
    peer::{Lifetime, command::Op, commit_fetch},
    timeline::Millis,
};
use holdfast_raft::{Clock, Deadline, Replica, WriteError, task::request_span};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::{
    commands::{COMMIT_TIMEOUT, CommitResult, commit},
    context::NodeContext,
};

/// How long a refresh waits for others.
pub(crate) const GROUP_DELAY: Duration = Duration::from_millis(25);
/// The least time between two groups of pending fills, and so the longest that one waits.
pub const FILL_INTERVAL: Duration = Duration::from_millis(500);
/// While an upstream has this many flights, the refreshes of entries that are known to be outdated wait too.
pub(super) const GROUP_FLIGHTS_MIN: u64 = 32;
/// A larger command is not grouped.
const COMMAND_BYTES_MAX: usize = 64 << 10;
/// A batch ends at either limit, so that it fits in one log entry.
const BATCH_COMMANDS: usize = 256;
const BATCH_BYTES: usize = 128 << 10;

/// How long a commit may wait for others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    Now,
    Refresh,
    /// A pending fill waits at most this long, and not at all after a pause.
    Fill(Duration),
}

struct GroupedCommit {
    op: Op,
    /// The log time at which it joined the group.
    added_at: Millis,
    /// Gets `None` if a newer fill replaces the commit.
    done: oneshot::Sender<Option<CommitResult>>,
}

/// Times are on the monotonic clock.
#[derive(Default)]
struct ShardGroup {
    commits: Vec<GroupedCommit>,
    /// When the group is written, while it is open.
    due: Option<watch::Sender<Duration>>,
    /// A fill that arrives before this time waits for it.
    next_fill_at: Duration,
}

/// The group of each shard.
#[derive(Clone, Default)]
pub struct CommitGroups(Arc<Mutex<HashMap<ShardId, ShardGroup>>>);

impl CommitGroups {
    /// Writes a command, in its shard's group if it may wait or one is open. Returns `None` if it is replaced.
    pub async fn commit(
        &self,
        node: &NodeContext,
        replica: &Arc<Replica>,
        op: Op,
        urgency: Urgency,
    ) -> Option<CommitResult> {
        let added_at = replica.now();
        let due = self.due(replica.shard(), urgency, node.clock.monotonic());
        // A recorded trace shows its own commit.
        let may_group = op.encoded_len() <= COMMAND_BYTES_MAX && request_span().is_none();
        let Some(due) = due.filter(|_| may_group) else {
            return Some(commit(replica, op).await);
        };
        let (done, result) = oneshot::channel();
        if let Some(due) = self.add(replica.shard(), GroupedCommit { op, added_at, done }, due) {
            let (groups, replica, clock) = (self.clone(), replica.clone(), node.clock.clone());
            // Set before the delay, so that a pause of the process during it counts.
            let deadline = replica.deadline(COMMIT_TIMEOUT);
            let stop = node.tasks.stopping().clone();
            node.tasks.spawn_apart("commit group", async move {
                until_due(&replica, &clock, due).await;
                let mut batches = Vec::new();
                for batch in groups.take(replica.shard()) {
                    batches.push(write(&replica, batch, &deadline));
                }
                stop.run_until_cancelled(join_all(batches)).await;
            });
        }
        let stopped = |_| Some(Err(WriteError::Unknown("this node is stopping".into())));
        result.await.unwrap_or_else(stopped)
    }

    /// Writes a shard's open group at once.
    pub fn hurry(&self, shard: ShardId) {
        if let Some(group) = self.0.lock().get(&shard) {
            group.advance_to(Duration::ZERO);
        }
    }

    /// Removes a key's commit that has not been proposed, to make way for a newer one.
    pub fn replace(&self, shard: ShardId, key: &Key) {
        let is_of_key = |commit: &mut GroupedCommit| matches!(&commit.op, Op::CommitFetch(fetch) if fetch.key == key.as_bytes());
        if let Some(group) = self.0.lock().get_mut(&shard) {
            for commit in group.commits.extract_if(.., is_of_key) {
                let _ = commit.done.send(None);
            }
        }
    }

    /// Returns when a commit must be written, or `None` if that is now and no group is open.
    fn due(&self, shard: ShardId, urgency: Urgency, now: Duration) -> Option<Duration> {
        let mut groups = self.0.lock();
        let group = groups.entry(shard).or_default();
        let due = match urgency {
            Urgency::Now => now,
            Urgency::Refresh => now + GROUP_DELAY,
            Urgency::Fill(wait_max) => {
                if group.next_fill_at <= now {
                    let was_paused = group.next_fill_at + FILL_INTERVAL <= now;
                    let last = if was_paused { now } else { group.next_fill_at };
                    group.next_fill_at = last + FILL_INTERVAL;
                    if was_paused {
                        return group.due.is_some().then_some(now);
                    }
                }
                group.next_fill_at.min(now + wait_max)
            }
        };
        (due > now || group.due.is_some()).then_some(due)
    }

    /// If the commit opens a new group, returns the time at which to write it.
    fn add(
        &self,
        shard: ShardId,
        commit: GroupedCommit,
        due: Duration,
    ) -> Option<watch::Receiver<Duration>> {
        let mut groups = self.0.lock();
        let group = groups.entry(shard).or_default();
        group.commits.push(commit);
        if group.due.is_none() {
            return Some(group.due.insert(watch::Sender::new(due)).subscribe());
        }
        let is_full = group.commits.len() >= BATCH_COMMANDS;
        group.advance_to(if is_full { Duration::ZERO } else { due });
        None
    }

    /// Closes a shard's group and splits it into batches, without the commits of ended flights. The proposer
    /// packs them into log entries.
    fn take(&self, shard: ShardId) -> Vec<Vec<GroupedCommit>> {
        let commits = self.0.lock().get_mut(&shard).map(|group| {
            group.due = None;
            std::mem::take(&mut group.commits)
        });
        let wanted = commits
            .unwrap_or_default()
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

impl ShardGroup {
    fn advance_to(&self, at: Duration) {
        if let Some(due) = &self.due {
            due.send_if_modified(|due| at < *due && std::mem::replace(due, at) != at);
        }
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
    /// Log time may run slow. By another clock, the fetch would seem to precede the read that caused it.
    fn count_wait(&mut self, now: Millis) {
        let Op::CommitFetch(commit) = &mut self.op else {
            return;
        };
        let (took_ms, lifetime) = match &mut commit.result {
            Some(commit_fetch::Result::Fetched(new)) => (&mut new.took_ms, &mut new.lifetime),
            Some(commit_fetch::Result::Revalidated(new)) => (&mut new.took_ms, &mut new.lifetime),
            Some(commit_fetch::Result::NotFound(new)) => (&mut new.took_ms, &mut new.lifetime),
            _ => return,
        };
        let waited_ms = now.saturating_sub(self.added_at);
        *took_ms = took_ms.saturating_add(waited_ms);
        if let Some(Lifetime {
            min_refresh_interval_ms: interval @ 1..,
            ..
        }) = lifetime
        {
            *interval = interval.saturating_sub(waited_ms).max(1);
        }
    }
}

/// Waits until a group is due. After a change of leader it is due at once, because its commits must be repeated.
async fn until_due(replica: &Replica, clock: &Clock, mut due: watch::Receiver<Duration>) {
    let mut leads = replica.watch_leads();
    loop {
        let deadline = clock.deadline_at(*due.borrow_and_update());
        if deadline.has_passed() {
            return;
        }
        tokio::select! {
            biased;
            _ = leads.changed() => return,
            changed = deadline.limit(due.changed()) => if !matches!(changed, Ok(Ok(()))) { return },
        }
    }
}

async fn write(replica: &Replica, batch: Vec<GroupedCommit>, deadline: &Deadline) {
    let now = replica.now();
    let mut commands = Vec::with_capacity(batch.len());
    let mut senders = Vec::with_capacity(batch.len());
    for mut commit in batch {
        commit.count_wait(now);
        commands.push((commit.op, None));
        senders.push(commit.done);
    }
    let outcomes = replica.write_batch(commands, deadline).await;
    for (done, outcome) in senders.into_iter().zip(outcomes) {
        let _ = done.send(Some(outcome.map(|outcome| outcome.result)));
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::peer::{CommitFetch, Fetched, Revalidated};
    use holdfast_upstream::directives::millis;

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

    fn commit_of(
        result: commit_fetch::Result,
    ) -> (GroupedCommit, oneshot::Receiver<Option<CommitResult>>) {
        let (done, outcome) = oneshot::channel();
        let op = Op::CommitFetch(CommitFetch {
            result: Some(result),
            ..CommitFetch::default()
        });
        let added_at = 1_000;
        (GroupedCommit { op, added_at, done }, outcome)
    }

    #[test]
    fn wait_in_the_group_counts_as_part_of_the_fetch() {
        for result in [revalidation, new_value] {
            let mut commit = commit_of(result(30)).0;
            commit.count_wait(3_000);
            assert_eq!(commit.op, commit_of(result(2_030)).0.op);
        }
    }

    #[test]
    fn commit_that_cannot_wait_ends_the_delay() {
        let groups = CommitGroups::default();
        let add = |due_ms| groups.add(1, commit_of(new_value(0)).0, Duration::from_millis(due_ms));
        let due = add(25).unwrap();
        assert!(add(30).is_none() && !due.has_changed().unwrap());
        assert!(add(0).is_none() && due.borrow().is_zero());
    }

    #[test]
    fn only_the_first_fill_after_a_pause_commits_at_once() {
        let groups = CommitGroups::default();
        let due = |now_ms, wait_ms| {
            let urgency = Urgency::Fill(Duration::from_millis(wait_ms));
            groups
                .due(1, urgency, Duration::from_millis(now_ms))
                .map(millis)
        };
        assert_eq!(due(10_000, 500), None);
        assert_eq!(due(10_010, 500), Some(10_500));
        assert_eq!(due(10_020, 100), Some(10_120));
        assert_eq!(due(10_510, 500), Some(11_000));
        assert_eq!(due(11_500, 500), None);
    }

    #[test]
    fn newer_fill_replaces_only_its_own_key() {
        let groups = CommitGroups::default();
        let [mut replaced, mut other] = ["a", "b"].map(|name| {
            let (mut commit, outcome) = commit_of(new_value(0));
            if let Op::CommitFetch(fetch) = &mut commit.op {
                fetch.key = name.into();
            }
            groups.add(1, commit, FILL_INTERVAL);
            outcome
        });
        groups.replace(1, &Key::new("a").unwrap());
        assert!(matches!(replaced.try_recv(), Ok(None)));
        assert!(other.try_recv().is_err());
        assert_eq!(groups.take(1).len(), 1);
    }

    #[test]
    fn group_is_split_into_batches_without_ended_flights() {
        let groups = CommitGroups::default();
        let add = |shard, result| {
            let (commit, outcome) = commit_of(result);
            (groups.add(shard, commit, GROUP_DELAY).is_some(), outcome)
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
