//! Keeps the log entries that follow a snapshot from being purged while a follower needs them.
//! Otherwise the follower would need another snapshot, and under load would never catch up.
//!
//! A pin is set when the snapshot is sent, and advances with the follower's match index. It is
//! released if the snapshot fails, when the follower reaches the normally retained log, or when it
//! stops advancing: a follower that fails repeatedly must not hold the log.

use std::{collections::HashMap, sync::Arc, time::Duration};

use parking_lot::Mutex;

use crate::runtime::clock::Clock;

/// How long a pin lasts without progress.
const GRACE: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(crate) struct LogPins {
    clock: Clock,
    pins: Arc<Mutex<HashMap<u64, Pin>>>,
}

struct Pin {
    /// The index that the follower has, or will have once its snapshot is installed.
    index: u64,
    /// Snapshots in flight to the follower: two when one transfer replaces another.
    sending: u32,
    /// Monotonic.
    moved_at: Duration,
}

/// Holds a follower's pin while its snapshot is in flight.
pub(crate) struct PinGuard {
    pins: LogPins,
    follower: u64,
    arrived: bool,
}

impl LogPins {
    pub(crate) fn new(clock: Clock) -> Self {
        Self {
            clock,
            pins: Arc::default(),
        }
    }

    /// Pins the log from `index` for a snapshot that is about to be sent.
    pub(crate) fn pin(&self, follower: u64, index: u64) -> PinGuard {
        let moved_at = self.clock.monotonic();
        let mut pins = self.pins.lock();
        let pin = pins.entry(follower).or_insert(Pin {
            index,
            sending: 0,
            moved_at,
        });
        // A pin without a transfer is left from an older snapshot, after which the follower fell
        // behind again.
        pin.index = if pin.sending == 0 {
            index
        } else {
            pin.index.min(index)
        };
        pin.sending += 1;
        pin.moved_at = moved_at;
        PinGuard {
            pins: self.clone(),
            follower,
            arrived: false,
        }
    }

    /// Returns true while a snapshot is in flight to the follower.
    pub(crate) fn is_sending(&self, follower: u64) -> bool {
        let pins = self.pins.lock();
        pins.get(&follower).is_some_and(|pin| pin.sending > 0)
    }

    /// Advances a follower's pin to its match index.
    pub(crate) fn moved(&self, follower: u64, index: u64) {
        if let Some(pin) = self.pins.lock().get_mut(&follower)
            && index > pin.index
        {
            pin.index = index;
            pin.moved_at = self.clock.monotonic();
        }
    }

    /// Keeps the pin of a follower that is still receiving its next entries.
    pub(crate) fn renew(&self, follower: u64) {
        if let Some(pin) = self.pins.lock().get_mut(&follower) {
            pin.moved_at = self.clock.monotonic();
        }
    }

    /// Returns the first index to retain. `kept` is that index without any pins.
    pub(crate) fn keep_from(&self, kept: u64) -> u64 {
        let now = self.clock.monotonic();
        let mut pins = self.pins.lock();
        pins.retain(|_, pin| pin.sending > 0 || (pin.index < kept && now < pin.moved_at + GRACE));
        pins.values()
            .map(|pin| pin.index)
            .min()
            .map_or(kept, |needed| needed.min(kept))
    }
}

impl PinGuard {
    /// Marks the snapshot as delivered, so the pin stays while the follower catches up.
    pub(crate) fn arrived(mut self) {
        self.arrived = true;
    }
}

impl Drop for PinGuard {
    fn drop(&mut self) {
        let now = self.pins.clock.monotonic();
        let mut pins = self.pins.pins.lock();
        let Some(pin) = pins.get_mut(&self.follower) else {
            return;
        };
        pin.sending -= 1;
        pin.moved_at = now;
        if pin.sending == 0 && !self.arrived {
            pins.remove(&self.follower);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HALF: Duration = Duration::from_secs(GRACE.as_secs() / 2);

    #[test]
    fn pin_lasts_through_transfer_and_grace_period() {
        let clock = Clock::system();
        let pins = LogPins::new(clock.clone());
        assert_eq!(pins.keep_from(100), 100);
        let (first, second) = (pins.pin(1, 7), pins.pin(2, 5));
        clock.advance(GRACE * 10);
        assert_eq!(pins.keep_from(100), 5);
        assert_eq!(pins.keep_from(3), 3, "a pin lets go of nothing");
        second.arrived();
        assert_eq!(pins.keep_from(100), 5);
        clock.advance(GRACE);
        assert_eq!(pins.keep_from(100), 7);
        first.arrived();
        clock.advance(GRACE);
        assert_eq!(pins.keep_from(100), 100);
    }

    #[test]
    fn progressing_follower_keeps_pin_until_caught_up() {
        let clock = Clock::system();
        let pins = LogPins::new(clock.clone());
        pins.pin(1, 10).arrived();
        for index in [20, 30, 40, 50] {
            clock.advance(HALF);
            pins.moved(1, index);
            assert_eq!(pins.keep_from(100), index);
        }
        pins.moved(1, 30);
        assert_eq!(
            pins.keep_from(100),
            50,
            "an answer that was overtaken moves nothing back"
        );
        pins.moved(1, 100);
        assert_eq!(pins.keep_from(100), 100);
        assert_eq!(pins.keep_from(200), 200, "level once, it is one of all");
    }

    #[test]
    fn pin_outlasts_the_slow_transfer_of_one_entry() {
        let clock = Clock::system();
        let pins = LogPins::new(clock.clone());
        pins.pin(1, 10).arrived();
        for _ in 0..4 {
            clock.advance(HALF);
            assert_eq!(pins.keep_from(100), 10);
            pins.renew(1);
        }
    }

    #[test]
    fn failed_snapshot_releases_its_pin() {
        let pins = LogPins::new(Clock::system());
        drop(pins.pin(1, 10));
        assert_eq!(pins.keep_from(100), 100);
    }

    #[test]
    fn a_second_transfer_to_the_same_follower_outlives_the_first() {
        let clock = Clock::system();
        let pins = LogPins::new(clock.clone());
        let first = pins.pin(1, 10);
        let second = pins.pin(1, 50);
        drop(first);
        clock.advance(GRACE);
        assert_eq!(pins.keep_from(100), 10);
        second.arrived();
        let _third = pins.pin(1, 60);
        assert_eq!(pins.keep_from(100), 60);
    }
}
