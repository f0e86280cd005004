//! Releases the entries of a node's crowded shards together, so that they share log syncs, socket
//! writes, wake-ups and replies.
//!
//! A shard is crowded while its congested entries serve several callers. When two or more shards are
//! crowded, waves take the place of their pacers. A wave starts once the previous one has committed,
//! and as many commands have arrived as it answered. The count covers all shards, because a caller's
//! next write may go to any of them.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::pacer::{HOLD_MAX, RETURNING_COMMANDS_MIN, SentEntry};

/// The longest wait for answered callers. It is also at most twice their entry's queueing delay,
/// because their next writes arrive only after the other nodes' waves.
pub(crate) const RETURN_WAIT_MAX: Duration = Duration::from_millis(20);
/// How long after its start a wave admits a shard whose proposer woke late.
const LATE_JOIN: Duration = Duration::from_millis(1);

/// One shard's handle to its node's waves. Times are on the monotonic clock.
pub(crate) struct ShardWaves {
    waves: Arc<Waves>,
    id: u64,
    state: Mutex<ShardState>,
}

/// Counts an entry as part of a wave until it is dropped.
pub(super) struct WavePermit {
    waves: Arc<Waves>,
    wave: u64,
}

#[derive(Default)]
struct ShardState {
    crowded_until: Duration,
    /// The last wave that had an entry of this shard.
    last_wave: u64,
}

/// The waves of one node.
#[derive(Default)]
pub(crate) struct Waves {
    state: Mutex<NodeState>,
    changed: Notify,
}

#[derive(Default)]
struct NodeState {
    next_id: u64,
    /// The shard that was crowded last, and until when.
    last_crowded: Option<(u64, Duration)>,
    /// Until when at least two shards are crowded.
    active_until: Duration,
    wave: Wave,
}

/// The latest wave. Entries of earlier waves delay nothing, so a stuck shard holds the others only once.
#[derive(Default)]
struct Wave {
    number: u64,
    open_until: Duration,
    entries_in_flight: usize,
    /// The answered commands, less those that have arrived since.
    returning_commands: usize,
    returning_until: Duration,
}

impl ShardWaves {
    pub(crate) fn new(waves: Arc<Waves>) -> Self {
        let mut node = waves.state.lock();
        let id = node.next_id;
        node.next_id += 1;
        drop(node);
        Self {
            waves,
            id,
            state: Mutex::default(),
        }
    }

    /// Returns whether this shard's next entry belongs in a wave.
    pub(crate) fn is_active(&self, now: Duration) -> bool {
        let crowded_until = self.state.lock().crowded_until;
        now < crowded_until && now < self.waves.state.lock().active_until
    }

    /// Counts commands that were queued.
    pub(super) fn arrived(&self, commands: usize) {
        let mut node = self.waves.state.lock();
        let wave = &mut node.wave;
        let was_held = !wave.held_until().is_zero();
        wave.returning_commands = wave.returning_commands.saturating_sub(commands);
        let releases = was_held && wave.held_until().is_zero();
        drop(node);
        if releases {
            self.waves.changed.notify_waiters();
        }
    }

    /// Waits for the next wave, for at most [`HOLD_MAX`].
    pub(super) async fn join(&self, now: impl Fn() -> Duration) -> WavePermit {
        let latest = now() + HOLD_MAX;
        let last_wave = self.state.lock().last_wave;
        let first_seen = self.waves.state.lock().wave.number;
        let mut timed_out = false;
        loop {
            // Created before the check, so that it misses no change.
            let changed = self.waves.changed.notified();
            let hold = {
                let (now, mut node) = (now(), self.waves.state.lock());
                let wave = &mut node.wave;
                let is_open = wave.number != last_wave && now < wave.open_until;
                if is_open || wave.number != first_seen {
                    return self.permit(wave);
                }
                let hold = wave.held_until().min(latest).saturating_sub(now);
                if timed_out || hold.is_zero() {
                    *wave = Wave {
                        number: wave.number + 1,
                        open_until: now + LATE_JOIN,
                        ..Wave::default()
                    };
                    self.waves.changed.notify_waiters();
                    return self.permit(wave);
                }
                hold
            };
            timed_out = tokio::time::timeout(hold, changed).await.is_err();
        }
    }

    /// Records a commit, and its queueing delay if it was congested. Call this before the entry's
    /// callers are answered.
    pub(super) fn committed(
        &self,
        entry: SentEntry,
        queueing: Duration,
        permit: Option<&WavePermit>,
        now: Duration,
    ) {
        let mut node = self.waves.state.lock();
        if permit.is_some_and(|permit| permit.wave == node.wave.number) {
            let until = now + (2 * queueing).min(RETURN_WAIT_MAX);
            node.wave.returning_commands += entry.commands;
            node.wave.returning_until = node.wave.returning_until.max(until);
        }
        if queueing.is_zero() || entry.callers < 2 || entry.commands < RETURNING_COMMANDS_MIN {
            return;
        }
        let until = now + HOLD_MAX;
        self.state.lock().crowded_until = until;
        if let Some((other, other_until)) = node.last_crowded.replace((self.id, until))
            && other != self.id
        {
            node.active_until = other_until;
        }
    }

    fn permit(&self, wave: &mut Wave) -> WavePermit {
        wave.entries_in_flight += 1;
        self.state.lock().last_wave = wave.number;
        WavePermit {
            waves: self.waves.clone(),
            wave: wave.number,
        }
    }
}

impl Wave {
    /// Returns the time before which the next wave does not start.
    fn held_until(&self) -> Duration {
        if self.entries_in_flight > 0 {
            Duration::MAX
        } else if self.returning_commands > 0 {
            self.returning_until
        } else {
            Duration::ZERO
        }
    }
}

impl Drop for WavePermit {
    fn drop(&mut self) {
        let mut node = self.waves.state.lock();
        if node.wave.number != self.wave {
            return;
        }
        node.wave.entries_in_flight -= 1;
        let was_last = node.wave.entries_in_flight == 0;
        drop(node);
        if was_last {
            self.waves.changed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;

    use super::*;

    const NOW: Duration = Duration::from_secs(1_000);
    const QUEUEING: Duration = Duration::from_millis(10);

    fn shards<const N: usize>() -> [ShardWaves; N] {
        let waves = Arc::<Waves>::default();
        std::array::from_fn(|_| ShardWaves::new(waves.clone()))
    }

    /// Commits a congested entry of ten commands at `NOW`.
    fn commit(shard: &ShardWaves, callers: usize, permit: Option<WavePermit>) {
        let entry = SentEntry {
            at: NOW - QUEUEING,
            callers,
            commands: 10,
            round_trip: Duration::ZERO,
        };
        shard.committed(entry, QUEUEING, permit.as_ref(), NOW);
        drop(permit);
    }

    #[tokio::test]
    async fn waves_need_two_shards_with_several_callers() {
        let [first, second, lone] = shards();
        commit(&first, 5, None);
        commit(&first, 5, None);
        commit(&lone, 1, None);
        assert!(!first.is_active(NOW));
        commit(&second, 5, None);
        assert!(first.is_active(NOW) && second.is_active(NOW));
        assert!(!lone.is_active(NOW));
        assert!(!first.is_active(NOW + HOLD_MAX));
    }

    #[tokio::test]
    async fn wave_waits_for_the_previous_one_and_for_its_commands() {
        let [first, second] = shards();
        let of_first = first.join(|| NOW).now_or_never().unwrap();
        let of_second = second.join(|| NOW).now_or_never().unwrap();
        assert_eq!(of_first.wave, of_second.wave);

        // Nothing here awaits, so no timer fires.
        let mut next = pin!(futures::future::join(
            first.join(|| NOW),
            second.join(|| NOW)
        ));
        commit(&first, 5, Some(of_first));
        first.arrived(10);
        assert!(next.as_mut().now_or_never().is_none());
        commit(&second, 5, Some(of_second));
        first.arrived(9);
        assert!(next.as_mut().now_or_never().is_none());
        first.arrived(1);
        let (of_first, of_second) = next.now_or_never().unwrap();
        assert_eq!((of_first.wave, of_second.wave), (2, 2));
    }

    #[tokio::test]
    async fn stuck_entry_holds_only_one_wave() {
        let [stuck, healthy] = shards();
        let _in_flight = stuck.join(|| NOW).await;
        drop(healthy.join(|| NOW).await);
        let held = tokio::time::timeout(Duration::from_secs(30), healthy.join(|| NOW));
        drop(held.await.unwrap());
        assert!(healthy.join(|| NOW).now_or_never().is_some());
    }
}
