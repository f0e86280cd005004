//! Holds back the next log entry of a congested shard, so that it carries more commands.
//!
//! An entry costs the cluster as much as dozens of commands. When commits take much longer than the
//! fastest recent one, the nodes are short of CPU, and more entries in flight would only queue there.
//! The next entry then waits for those in flight, and briefly for the next writes of the callers that
//! were just answered.
//!
//! A caller that writes alone never waits, and neither does a queue that already makes a large entry.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The least queueing delay that counts as congestion. Timers cannot measure a shorter wait.
const QUEUEING_MIN: Duration = Duration::from_millis(1);
/// The fastest commit is remembered for one to two periods, because a quorum can become slower for good.
const BASELINE_PERIOD: Duration = Duration::from_secs(30);
/// How long one slow commit marks the shard as congested, and the longest that an entry is held.
pub(super) const HOLD_MAX: Duration = Duration::from_millis(100);
/// The longest wait for answered callers. It is also at most their entry's queueing delay.
const RETURN_WAIT_MAX: Duration = Duration::from_millis(10);
/// Nothing waits for the callers of an entry with fewer commands.
pub(super) const RETURNING_COMMANDS_MIN: usize = 4;
/// An entry of this size gains little by growing.
const ENOUGH_COMMANDS: usize = 256;
const ENOUGH_BYTES: usize = 128 << 10;

/// Decides when a shard's next entry is proposed. Times are on the monotonic clock.
#[derive(Default)]
pub(super) struct Pacer {
    load: Mutex<ShardLoad>,
    changed: Notify,
}

/// An entry that was handed to Raft.
#[derive(Clone, Copy)]
pub(super) struct SentEntry {
    pub(super) at: Duration,
    pub(super) callers: usize,
    pub(super) commands: usize,
    /// The round trip to distant voters, which is not queueing delay.
    pub(super) round_trip: Duration,
}

#[derive(Default)]
struct ShardLoad {
    fastest_commit: FastestCommit,
    congested_until: Duration,
    entries_in_flight: usize,
    returning: Option<ReturningCallers>,
    /// The commands that have arrived since the queue was last drained.
    queued_commands: usize,
    queued_bytes: usize,
}

/// The lowest commit latency of the current period and of the one before it.
#[derive(Default)]
struct FastestCommit {
    current: Option<Duration>,
    previous: Option<Duration>,
    period_ends: Duration,
}

/// The answered callers that have not written again. Clients may merge or split their batches, so
/// the wait ends when either count is reached.
#[derive(Clone, Copy)]
struct ReturningCallers {
    callers: usize,
    commands: usize,
    until: Duration,
}

impl Pacer {
    /// Counts one caller's commands, and runs `enqueue` before it releases a held entry.
    pub(super) fn arrive<T>(
        &self,
        commands: usize,
        bytes: usize,
        enqueue: impl FnOnce() -> T,
    ) -> T {
        let releases = self.load.lock().add_caller(commands, bytes);
        let queued = enqueue();
        if releases {
            self.changed.notify_one();
        }
        queued
    }

    /// Waits until the next entry may be proposed.
    pub(super) async fn ready(&self, now: impl Fn() -> Duration) {
        let latest = now() + HOLD_MAX;
        loop {
            let until = self.load.lock().held_until();
            let hold = until.min(latest).saturating_sub(now());
            if hold.is_zero() {
                return;
            }
            let changed = tokio::time::timeout(hold, self.changed.notified());
            if changed.await.is_err() {
                return;
            }
        }
    }

    /// Waits until the queue makes a large entry.
    pub(super) async fn filled(&self) {
        while !self.load.lock().has_enough() {
            self.changed.notified().await;
        }
    }

    /// Records that an entry took every queued command.
    pub(super) fn drained(&self) {
        let mut load = self.load.lock();
        (load.queued_commands, load.queued_bytes) = (0, 0);
    }

    /// Records an entry in flight, until [`Self::committed`] or [`Self::failed`] is called for it.
    pub(super) fn sent(&self) {
        self.load.lock().entries_in_flight += 1;
    }

    /// Records a commit, and returns its queueing delay, or zero without congestion. Call this before
    /// the entry's callers are answered.
    pub(super) fn committed(&self, entry: SentEntry, now: Duration) -> Duration {
        let queueing = self.load.lock().add_commit(entry, now);
        self.changed.notify_one();
        queueing
    }

    /// Records a failed entry, whose latency says nothing about congestion.
    pub(super) fn failed(&self) {
        self.load.lock().end_entry();
        self.changed.notify_one();
    }
}

impl ShardLoad {
    /// Returns the time before which no entry is proposed.
    fn held_until(&self) -> Duration {
        if self.has_enough() {
            Duration::ZERO
        } else if self.entries_in_flight > 0 {
            self.congested_until
        } else {
            self.returning
                .map_or(Duration::ZERO, |returning| returning.until)
        }
    }

    fn has_enough(&self) -> bool {
        self.queued_commands >= ENOUGH_COMMANDS || self.queued_bytes >= ENOUGH_BYTES
    }

    /// Returns whether this caller ends a hold.
    fn add_caller(&mut self, commands: usize, bytes: usize) -> bool {
        let (was_held, had_enough) = (!self.held_until().is_zero(), self.has_enough());
        self.queued_commands = self.queued_commands.saturating_add(commands);
        self.queued_bytes = self.queued_bytes.saturating_add(bytes);
        self.returning = self
            .returning
            .filter(|returning| returning.callers > 1 && returning.commands > commands)
            .map(|returning| ReturningCallers {
                callers: returning.callers - 1,
                commands: returning.commands - commands,
                ..returning
            });
        (was_held && self.held_until().is_zero()) || (!had_enough && self.has_enough())
    }

    fn add_commit(&mut self, entry: SentEntry, now: Duration) -> Duration {
        self.end_entry();
        let took = now.saturating_sub(entry.at);
        let fastest = self.fastest_commit.update(took, now);
        let unloaded = fastest.max(entry.round_trip);
        let queueing = took.saturating_sub(unloaded);
        if queueing < QUEUEING_MIN.max(unloaded / 2) {
            return Duration::ZERO;
        }
        self.congested_until = now + HOLD_MAX;
        if entry.commands >= RETURNING_COMMANDS_MIN {
            self.returning = Some(ReturningCallers {
                callers: entry.callers,
                commands: entry.commands,
                until: now + queueing.min(RETURN_WAIT_MAX),
            });
        }
        queueing
    }

    fn end_entry(&mut self) {
        self.entries_in_flight = self.entries_in_flight.saturating_sub(1);
        self.congested_until = Duration::ZERO;
        self.returning = None;
    }
}

impl FastestCommit {
    /// Records a commit's latency, and returns the lowest recent one.
    fn update(&mut self, took: Duration, now: Duration) -> Duration {
        if now >= self.period_ends {
            self.previous = self.current.take();
            self.period_ends = now + BASELINE_PERIOD;
        }
        let current = self.current.map_or(took, |known| known.min(took));
        self.current = Some(current);
        self.previous.map_or(current, |known| known.min(current))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;

    use super::*;

    const NOW: Duration = Duration::from_secs(1_000);

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Commits an entry at `NOW`.
    fn commit(pacer: &Pacer, took: Duration, callers: usize, commands: usize) {
        pacer.sent();
        let entry = SentEntry {
            at: NOW - took,
            callers,
            commands,
            round_trip: Duration::ZERO,
        };
        pacer.committed(entry, NOW);
    }

    /// Returns a pacer whose fastest commit took 1 ms, and whose last took 7 ms.
    fn congested(callers: usize, commands: usize) -> Pacer {
        let pacer = Pacer::default();
        commit(&pacer, ms(1), 1, 1);
        commit(&pacer, ms(7), callers, commands);
        pacer
    }

    fn arrive(pacer: &Pacer, commands: usize) {
        pacer.arrive(commands, 100 * commands, || ());
    }

    fn hold(pacer: &Pacer) -> Duration {
        pacer.load.lock().held_until().saturating_sub(NOW)
    }

    #[test]
    fn lone_caller_is_never_held() {
        for (before, after) in [(1, 1), (100, 1), (5, 50)] {
            let pacer = congested(1, before);
            arrive(&pacer, after);
            assert_eq!(hold(&pacer), Duration::ZERO);
        }
    }

    #[test]
    fn entries_overlap_unless_commits_queue() {
        for (fastest, last, expected) in [(1, 1, ms(0)), (80, 100, ms(0)), (1, 7, HOLD_MAX)] {
            let pacer = Pacer::default();
            commit(&pacer, ms(fastest), 1, 1);
            commit(&pacer, ms(last), 20, 20);
            pacer.sent();
            arrive(&pacer, 1);
            assert_eq!(hold(&pacer), expected, "{last} ms after {fastest} ms");
            pacer.failed();
            assert_eq!(hold(&pacer), Duration::ZERO);
        }
    }

    #[test]
    fn distance_is_not_congestion() {
        let pacer = congested(1, 1);
        pacer.sent();
        pacer.sent();
        let entry = SentEntry {
            at: NOW - ms(110),
            callers: 20,
            commands: 20,
            round_trip: ms(100),
        };
        pacer.committed(entry, NOW);
        assert_eq!(hold(&pacer), Duration::ZERO);
    }

    #[test]
    fn lasting_rise_in_latency_stops_counting_as_congestion() {
        let mut load = ShardLoad::default();
        let mut is_held_after = |took: Duration, periods: u32| {
            let now = NOW + BASELINE_PERIOD * periods;
            let entry = SentEntry {
                at: now - took,
                callers: 20,
                commands: 20,
                round_trip: Duration::ZERO,
            };
            load.add_commit(entry, now);
            load.held_until() > now
        };
        assert!(!is_held_after(ms(1), 0));
        assert!(is_held_after(ms(30), 0));
        assert!(is_held_after(ms(30), 1));
        assert!(!is_held_after(ms(30), 2));
        assert!(is_held_after(ms(60), 2));
    }

    #[test]
    fn entry_waits_for_answered_callers_or_their_commands() {
        for batches in [&[1, 1, 1][..], &[20, 10]] {
            let pacer = congested(3, 30);
            for &commands in batches {
                assert_eq!(hold(&pacer), ms(6));
                arrive(&pacer, commands);
            }
            assert_eq!(hold(&pacer), Duration::ZERO);
        }
    }

    #[test]
    fn large_queue_is_not_held() {
        for (commands, bytes) in [(ENOUGH_COMMANDS, 0), (1, ENOUGH_BYTES)] {
            let pacer = congested(1, 1);
            pacer.sent();
            pacer.arrive(commands, bytes, || ());
            assert_eq!(hold(&pacer), Duration::ZERO);
            pacer.drained();
            assert_eq!(hold(&pacer), HOLD_MAX);
        }
    }

    #[test]
    fn large_queue_wakes_a_proposer_that_waits_for_a_wave() {
        let pacer = Pacer::default();
        let mut filled = pin!(pacer.filled());
        arrive(&pacer, ENOUGH_COMMANDS - 1);
        assert!(filled.as_mut().now_or_never().is_none());
        arrive(&pacer, 1);
        assert!(filled.now_or_never().is_some());
    }

    #[tokio::test]
    async fn last_returning_caller_wakes_the_proposer() {
        let pacer = congested(2, 10);
        arrive(&pacer, 1);
        // An earlier clock makes the hold as long as possible.
        let mut ready = pin!(pacer.ready(|| NOW - HOLD_MAX));
        assert!(ready.as_mut().now_or_never().is_none());
        arrive(&pacer, 1);
        assert!(ready.now_or_never().is_some());
    }

    #[tokio::test]
    async fn stuck_entry_does_not_hold_the_next_one_for_long() {
        let pacer = congested(1, 1);
        pacer.sent();
        assert_eq!(hold(&pacer), HOLD_MAX);
        let ready = tokio::time::timeout(Duration::from_secs(30), pacer.ready(|| NOW));
        assert!(ready.await.is_ok());
    }
}
