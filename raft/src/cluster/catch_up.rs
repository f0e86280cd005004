//! Detects replicas that hear a leader and still stay behind it, and names the cause.
//!
//! Time counts only while a leader is heard, so an outage makes no replica stuck. A stuck replica
//! stays so until it is current again, which keeps readiness from flapping around one threshold.

use std::{collections::BTreeMap, time::Duration};

use holdfast_proto::ShardId;
use parking_lot::Mutex;

use crate::{consensus::snapshot::SnapshotError, replica::Replica};

/// A replica with at most this lag is current. Like the next two limits, it grows by one lease.
const CURRENT_WITHIN: Duration = Duration::from_secs(1);
/// A replica is stuck once it lags by this much, and has heard a leader for as long meanwhile.
const STUCK_AFTER: Duration = Duration::from_secs(10);
/// Replaces `STUCK_AFTER` once a snapshot has failed.
const STUCK_AFTER_FAILURE: Duration = Duration::from_secs(3);
/// A stuck replica without a leader for longer than an election takes is no worse than the others.
const ELECTION_TIME: Duration = Duration::from_secs(3);
/// A shorter installation of a snapshot does not affect readiness.
const SLOW_INSTALL: Duration = Duration::from_secs(2);
/// A first copy that takes longer may never end, although it advances.
const COPY_TIME_MAX: Duration = Duration::from_secs(6 * 3600);
/// A longer gap between two samples is a process pause, in which the replica could not catch up.
const STEP_MAX: Duration = Duration::from_secs(1);

/// The progress of this node's replicas towards their leaders.
#[derive(Default)]
pub(crate) struct CatchUpTracker(Mutex<BTreeMap<ShardId, CatchUp>>);

/// Counts a snapshot as being received until it is dropped.
pub(crate) struct SnapshotAttempt<'t> {
    tracker: &'t CatchUpTracker,
    shard: ShardId,
}

#[derive(Default)]
struct CatchUp {
    sampled_at: Duration,
    /// How long the replica has been sampled.
    age: Duration,
    applied_index: u64,
    /// How long the replica has neither applied an entry nor received a snapshot.
    idle_for: Duration,
    /// How long the replica has heard a leader since it was last current.
    behind_for: Duration,
    /// The result of the last sample, unless the leader is lost.
    cause: Option<String>,
    is_stuck: bool,
    installing_for: Duration,
    snapshots_in_progress: usize,
    /// Why the last snapshot failed, unless one has succeeded or the replica was current since.
    snapshot_error: Option<String>,
}

#[derive(Clone, Copy, Default)]
struct Sample {
    /// `None` while the replica has a leader.
    leaderless_for: Option<Duration>,
    leads: bool,
    applied_index: u64,
    /// `None` if the replica was not confirmed current since it started.
    lag: Option<Duration>,
    has_unapplied_entries: bool,
    is_installing: bool,
    lease: Duration,
}

impl CatchUpTracker {
    /// Samples a replica and returns whether it is stuck. Call it at least once a second.
    pub(crate) fn sample(&self, replica: &Replica) -> bool {
        let leader = replica.leader();
        let sample = Sample {
            leaderless_for: leader
                .is_none()
                .then(|| replica.leaderless_for().unwrap_or_default()),
            leads: leader.is_some_and(|leader| leader.is_self),
            applied_index: replica.applied().index,
            lag: replica.lag(),
            has_unapplied_entries: replica.log_last_index() > replica.applied().index,
            is_installing: replica.is_installing(),
            lease: replica.pace().lease(),
        };
        let (shard, mut shards) = (replica.shard(), self.0.lock());
        let catch_up = shards.entry(shard).or_default();
        let was_stuck = catch_up.is_stuck;
        catch_up.observe(sample, replica.monotonic());
        match (was_stuck, catch_up.is_stuck) {
            (false, true) => {
                let cause = catch_up.cause.as_deref();
                tracing::warn!(shard, cause, "this replica cannot catch up with its leader");
            }
            (true, false) => tracing::info!(shard, "this replica is no longer behind its leader"),
            _ => {}
        }
        replica.service().set_stuck(catch_up.cause.is_some());
        catch_up.cause.is_some()
    }

    /// Returns why a replica cannot catch up, or `None` unless it was stuck at the last sample.
    pub(crate) fn cause(&self, shard: ShardId) -> Option<String> {
        self.0.lock().get(&shard)?.cause.clone()
    }

    /// Returns true if the replica has been installing a snapshot for more than a moment.
    pub(crate) fn is_installing_slowly(&self, shard: ShardId) -> bool {
        let shards = self.0.lock();
        let catch_up = shards.get(&shard);
        catch_up.is_some_and(|catch_up| catch_up.installing_for >= SLOW_INSTALL)
    }

    /// Returns why the last snapshot for a replica failed, unless one has succeeded since.
    pub(crate) fn snapshot_error(&self, shard: ShardId) -> Option<String> {
        self.0.lock().get(&shard)?.snapshot_error.clone()
    }

    /// Returns true if one of these replicas advances, and no snapshot has failed for any. The others
    /// may be waiting for their turn.
    pub(crate) fn is_copying(&self, behind: &[ShardId]) -> bool {
        let (shards, unsampled) = (self.0.lock(), CatchUp::default());
        let behind: Vec<&CatchUp> = behind
            .iter()
            .map(|it| shards.get(it).unwrap_or(&unsampled))
            .collect();
        behind.iter().all(|it| it.snapshot_error.is_none())
            && behind
                .iter()
                .any(|it| it.idle_for < STUCK_AFTER && it.age < COPY_TIME_MAX)
    }

    /// Forgets a deleted replica.
    pub(crate) fn forget(&self, shard: ShardId) {
        self.update(shard, |catch_up| {
            *catch_up = CatchUp {
                snapshots_in_progress: catch_up.snapshots_in_progress,
                ..CatchUp::default()
            };
        });
    }

    pub(crate) fn begin_snapshot(&self, shard: ShardId) -> SnapshotAttempt<'_> {
        self.update(shard, |catch_up| catch_up.snapshots_in_progress += 1);
        SnapshotAttempt {
            tracker: self,
            shard,
        }
    }

    fn update(&self, shard: ShardId, change: impl FnOnce(&mut CatchUp)) {
        change(self.0.lock().entry(shard).or_default());
    }
}

impl SnapshotAttempt<'_> {
    /// Records why the snapshot could not be received, or with `None` that it was.
    pub(crate) fn record(&self, error: Option<&SnapshotError>) {
        // Waiting for a turn is normal when many shards need a snapshot.
        if matches!(error, Some(SnapshotError::TooMany)) {
            return;
        }
        let error = error.map(ToString::to_string);
        self.tracker
            .update(self.shard, |catch_up| catch_up.snapshot_error = error);
    }
}

impl Drop for SnapshotAttempt<'_> {
    fn drop(&mut self) {
        self.tracker
            .update(self.shard, |catch_up| catch_up.snapshots_in_progress -= 1);
    }
}

impl CatchUp {
    fn observe(&mut self, sample: Sample, now: Duration) {
        let step = now.saturating_sub(self.sampled_at).min(STEP_MAX);
        self.sampled_at = now;
        self.age += step;
        self.idle_for += step;
        if sample.applied_index != self.applied_index || self.snapshots_in_progress > 0 {
            (self.applied_index, self.idle_for) = (sample.applied_index, Duration::ZERO);
        }
        self.installing_for = if sample.is_installing {
            self.installing_for + step
        } else {
            Duration::ZERO
        };
        if let Some(leaderless_for) = sample.leaderless_for {
            if leaderless_for >= ELECTION_TIME {
                self.cause = None;
            }
            return;
        }
        let lag = sample.lag.unwrap_or(Duration::MAX);
        let is_current = sample.leads || lag <= CURRENT_WITHIN + sample.lease;
        if is_current {
            (self.behind_for, self.is_stuck) = (Duration::ZERO, false);
            (self.cause, self.snapshot_error) = (None, None);
            return;
        }
        self.behind_for += step;
        let limit = match self.snapshot_error {
            Some(_) => STUCK_AFTER_FAILURE,
            None => STUCK_AFTER,
        };
        self.is_stuck |= lag.min(self.behind_for) >= limit + sample.lease;
        self.cause = self.is_stuck.then(|| self.explain(sample));
    }

    fn explain(&self, sample: Sample) -> String {
        if let Some(error) = &self.snapshot_error {
            return error.clone();
        }
        let cause = if self.snapshots_in_progress > 0 {
            "the leader's snapshot is still being transferred or installed"
        } else if sample.has_unapplied_entries {
            "it applies its log too slowly, or not at all"
        } else {
            "the leader's heartbeats arrive, but its entries or snapshots do not"
        };
        cause.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lagging(seconds: u64) -> Sample {
        Sample {
            lag: Some(Duration::from_secs(seconds)),
            ..Sample::default()
        }
    }

    fn leaderless(seconds: u64) -> Sample {
        Sample {
            leaderless_for: Some(Duration::from_secs(seconds)),
            ..lagging(3600)
        }
    }

    /// Observes the sample once a second, and returns whether the replica is stuck afterwards.
    fn after(catch_up: &mut CatchUp, seconds: u64, sample: Sample) -> bool {
        for _ in 0..seconds {
            catch_up.observe(sample, catch_up.sampled_at + Duration::from_secs(1));
        }
        catch_up.cause.is_some()
    }

    #[test]
    fn replica_is_stuck_until_it_is_current_again() {
        let catch_up = &mut CatchUp::default();
        assert!(!after(catch_up, 600, lagging(9)), "a steady, short lag");
        assert!(after(catch_up, 1, lagging(10)));
        assert!(after(catch_up, 5, lagging(2)));
        assert!(!after(catch_up, 1, lagging(1)));
    }

    #[test]
    fn copy_lasts_while_some_shard_advances() {
        let tracker = CatchUpTracker::default();
        let is_copying_after = |seconds: u64, sample: Sample| {
            for shard in 0..2 {
                tracker.update(shard, |it| _ = after(it, seconds, sample));
            }
            tracker.is_copying(&[0, 1])
        };
        assert!(is_copying_after(9, lagging(60)));
        assert!(!is_copying_after(1, lagging(60)));
        let applying = Sample {
            applied_index: 7,
            ..lagging(60)
        };
        assert!(is_copying_after(10, applying));
        assert!(!is_copying_after(1, applying));

        let attempt = tracker.begin_snapshot(1);
        assert!(is_copying_after(3600, applying));
        tracker.update(0, |it| it.snapshot_error = Some("no room".to_owned()));
        assert!(!tracker.is_copying(&[0, 1]));
        tracker.update(0, |it| it.snapshot_error = None);
        assert!(!is_copying_after(COPY_TIME_MAX.as_secs(), applying));
        drop(attempt);
    }

    #[test]
    fn outage_or_pause_leaves_time_to_catch_up() {
        let catch_up = &mut CatchUp::default();
        assert!(!after(catch_up, 3600, leaderless(3600)));
        catch_up.observe(lagging(7200), Duration::from_secs(7200));
        assert!(!after(catch_up, 8, lagging(7200)));
        assert!(after(catch_up, 1, lagging(7200)));
    }

    #[test]
    fn stuck_replica_outlasts_an_election_but_not_a_lost_quorum() {
        let catch_up = &mut CatchUp::default();
        assert!(after(catch_up, 10, lagging(60)));
        assert!(after(catch_up, 1, leaderless(1)));
        assert!(!after(catch_up, 1, leaderless(3)));
        assert!(after(catch_up, 1, lagging(60)));
    }

    #[test]
    fn failed_snapshot_is_the_cause_and_shortens_the_wait() {
        let catch_up = &mut CatchUp {
            snapshot_error: Some("no room".to_owned()),
            snapshots_in_progress: 1,
            ..CatchUp::default()
        };
        assert!(!after(catch_up, 2, lagging(60)));
        assert!(after(catch_up, 1, lagging(60)));
        assert_eq!(catch_up.cause.as_deref(), Some("no room"));
        assert!(!after(catch_up, 1, lagging(0)));
        assert!(!after(catch_up, 9, lagging(60)), "the failure is forgotten");
    }

    #[test]
    fn leader_is_never_stuck() {
        let leader = Sample {
            leads: true,
            ..lagging(60)
        };
        assert!(!after(&mut CatchUp::default(), 60, leader));
    }
}
