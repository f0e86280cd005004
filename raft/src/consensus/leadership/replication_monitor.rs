//! Detects a leader whose heartbeats reach a quorum while its log does not, as behind a wrong MTU.
//!
//! Such a leader stops renewing its lease. It then refuses writes, and its followers hold an election as
//! they do for any leader without a quorum. Replication continues, so if no other voter can win, the lease
//! returns with the first progress. A transfer that is slow but moving counts as progress.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;

use crate::consensus::{quorum::Quorum, timeouts::RaftTimeouts};

/// Long enough to detect a dead connection, replace it, and see the new one carry data.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a deposed leader's fault is assumed to last.
const SUSPECT_FOR: Duration = Duration::from_secs(300);

#[derive(Default)]
pub(crate) struct ReplicationMonitor(Mutex<MonitorState>);

/// A leader's view of its followers.
pub(crate) struct ReplicationSample {
    pub(crate) leader: u64,
    pub(crate) term: u64,
    pub(crate) quorum: Quorum,
    pub(crate) last_index: u64,
    /// The match index of each member.
    pub(crate) matched: Vec<(u64, u64)>,
    /// Whether a quorum has acknowledged a recent heartbeat.
    pub(crate) is_connected: bool,
}

/// Instants are monotonic.
#[derive(Default)]
struct MonitorState {
    term: u64,
    followers: HashMap<u64, FollowerProgress>,
    /// The time of the last sample, if that showed a stall.
    stalled_at: Option<Duration>,
}

struct FollowerProgress {
    matched: u64,
    at: Duration,
}

impl ReplicationMonitor {
    /// Records that a transfer to `follower` is moving.
    pub(crate) fn transferring(&self, follower: u64, now: Duration) {
        if let Some(progress) = self.0.lock().followers.get_mut(&follower) {
            progress.at = now;
        }
    }

    /// Takes a sample, and returns whether replication is stalled.
    pub(crate) fn observe(
        &self,
        sample: &ReplicationSample,
        now: Duration,
        pace: RaftTimeouts,
    ) -> bool {
        let mut observed = self.0.lock();
        // Time in a partition does not count: the lease covers that.
        if observed.term != sample.term || !sample.is_connected && observed.stalled_at.is_none() {
            observed.term = sample.term;
            observed.followers.clear();
        }
        for &(id, matched) in &sample.matched {
            let previous = observed.followers.get(&id);
            let has_moved = previous.is_none_or(|previous| previous.matched != matched);
            if has_moved || matched >= sample.last_index || id == sample.leader {
                observed
                    .followers
                    .insert(id, FollowerProgress { matched, at: now });
            }
        }
        let progress_of = |voter| Some(observed.followers.get(&voter)?.at);
        let progress_at = sample.quorum.latest(progress_of).unwrap_or(now);
        let is_stalled = now > progress_at + pace.response_timeout(STALL_TIMEOUT);
        observed.stalled_at = is_stalled.then_some(now);
        is_stalled
    }

    pub(crate) fn is_stalled(&self, term: u64) -> bool {
        let observed = self.0.lock();
        observed.term == term && observed.stalled_at.is_some()
    }

    /// Returns whether this replica's last leadership ended in a stall a short while ago.
    pub(crate) fn stalled_recently(&self, now: Duration) -> bool {
        let stalled_at = self.0.lock().stalled_at;
        stalled_at.is_some_and(|at| now < at + SUSPECT_FOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAST: u64 = 100;

    fn sample(second: u64, third: u64) -> ReplicationSample {
        ReplicationSample {
            leader: 1,
            term: 7,
            quorum: Quorum::new(vec![[1, 2, 3].into()]),
            last_index: LAST,
            // Node 4 is a learner.
            matched: vec![(1, LAST), (2, second), (3, third), (4, LAST)],
            is_connected: true,
        }
    }

    fn disconnected() -> ReplicationSample {
        ReplicationSample {
            is_connected: false,
            ..sample(5, 5)
        }
    }

    fn stalls(monitor: &ReplicationMonitor, sample: ReplicationSample, second: u64) -> bool {
        monitor.observe(
            &sample,
            Duration::from_secs(second),
            RaftTimeouts::default(),
        )
    }

    #[test]
    fn stall_lasts_until_a_quorum_makes_progress() {
        let monitor = ReplicationMonitor::default();
        assert!(!stalls(&monitor, sample(5, 5), 0));
        assert!(stalls(&monitor, sample(5, 5), 11));
        assert!(monitor.is_stalled(7) && !monitor.is_stalled(8));
        assert!(stalls(&monitor, disconnected(), 20), "the lease has lapsed");
        assert!(monitor.stalled_recently(SUSPECT_FOR));
        assert!(!monitor.stalled_recently(SUSPECT_FOR * 2));
        assert!(!stalls(&monitor, sample(6, 5), 21));
        assert!(!monitor.stalled_recently(SUSPECT_FOR));
    }

    #[test]
    fn idle_slow_and_partitioned_leaders_do_not_stall() {
        let [idle, slow_disk, slow_link, partitioned] = <[ReplicationMonitor; 4]>::default();
        for second in 0..60 {
            assert!(!stalls(&idle, sample(LAST, 5), second));
            assert!(!stalls(&slow_disk, sample(second / 8, 5), second));
            slow_link.transferring(2, Duration::from_secs(second));
            assert!(!stalls(&slow_link, sample(5, 5), second));
            assert!(!stalls(&partitioned, disconnected(), second));
        }
        assert!(!stalls(&partitioned, sample(5, 5), 60));
    }
}
