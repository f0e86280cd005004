//! The forward jumps of a wall clock. Each may be a pause that the monotonic clock missed, so the
//! jumps after an instant bound the time that its age lacks.

use std::{
    sync::{
        PoisonError, RwLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use super::seq_cell::nanos;

const JUMPS_MAX: usize = 16;

/// Instants are monotonic.
#[derive(Debug, Default)]
pub(super) struct ClockJumps {
    /// Lets the readers of later instants skip the lock.
    last_at_ns: AtomicU64,
    /// The oldest first. The standard lock keeps the clock unwind safe.
    jumps: RwLock<Vec<Jump>>,
}

#[derive(Debug, Clone, Copy)]
struct Jump {
    at: Duration,
    length: Duration,
}

impl ClockJumps {
    /// Records a jump that was noticed at `at`, which must not precede the last one.
    pub(super) fn record(&self, at: Duration, length: Duration) {
        let mut jumps = self.jumps.write().unwrap_or_else(PoisonError::into_inner);
        jumps.push(Jump { at, length });
        if jumps.len() > JUMPS_MAX {
            // Counting a jump as part of the next one can only overstate an age.
            let shortest = (0..JUMPS_MAX).min_by_key(|&index| jumps[index].length);
            let index = shortest.unwrap_or(0);
            let merged = jumps.remove(index);
            let next = &mut jumps[index];
            next.length = next.length.saturating_add(merged.length);
        }
        self.last_at_ns.store(nanos(at), Ordering::Relaxed);
    }

    /// Returns when the last jump was noticed, or zero if there was none.
    pub(super) fn last_at(&self) -> Duration {
        Duration::from_nanos(self.last_at_ns.load(Ordering::Relaxed))
    }

    /// Returns an upper bound on the total length of the jumps after `at`.
    pub(super) fn total_after(&self, at: Duration) -> Duration {
        if at >= self.last_at() {
            return Duration::ZERO;
        }
        let jumps = self.jumps.read().unwrap_or_else(PoisonError::into_inner);
        let later = jumps.iter().filter(|jump| jump.at > at);
        later.fold(Duration::ZERO, |total, jump| {
            total.saturating_add(jump.length)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const HOUR: Duration = Duration::from_secs(3_600);

    #[test]
    fn only_later_jumps_count() {
        let jumps = ClockJumps::default();
        jumps.record(10 * SECOND, HOUR);
        jumps.record(20 * SECOND, SECOND);
        assert_eq!(jumps.total_after(9 * SECOND), HOUR + SECOND);
        assert_eq!(jumps.total_after(10 * SECOND), SECOND);
        assert_eq!(jumps.total_after(20 * SECOND), Duration::ZERO);
    }

    #[test]
    fn many_short_jumps_neither_get_lost_nor_move_a_long_one() {
        let jumps = ClockJumps::default();
        jumps.record(SECOND, HOUR);
        for second in 2..=101_u32 {
            jumps.record(second * SECOND, SECOND);
        }
        assert_eq!(jumps.total_after(Duration::ZERO), HOUR + 100 * SECOND);
        for second in 1..=101_u32 {
            let total = jumps.total_after(second * SECOND);
            assert!(((101 - second) * SECOND..=100 * SECOND).contains(&total));
        }
    }
}
