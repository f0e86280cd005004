//! Bounds the cluster time that passes between two operations, given true time and the faults.

use std::{ops::RangeInclusive, time::Duration};

use crate::world::{Fault, FaultKind, Moment, Reply, World};

/// Allows for scheduling, jitter and clocks that count whole milliseconds.
const RESOLUTION: Duration = Duration::from_millis(20);
/// A replica's time stands still for up to this long after a delayed message from its leader.
pub(crate) const DELAYED_MESSAGE_HOLD: Duration = Duration::from_secs(2);
/// A leader uses a voter's clock sample, which may have been delayed, for this long.
const CLOCK_SAMPLE_TTL: Duration = Duration::from_secs(10);

const STARTS: [FaultKind; 3] = [FaultKind::Crash, FaultKind::Restart, FaultKind::Membership];

/// The interval in which an operation took effect.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Span {
    pub(crate) start: Moment,
    pub(crate) end: Moment,
}

/// The limits on the accuracy of the nodes' time in one run.
#[derive(Debug, Default)]
pub(crate) struct ClusterTime {
    /// The longest one-way latency without faults.
    pub(crate) latency: Duration,
    /// The largest difference between wall clocks.
    pub(crate) clock_spread: Duration,
    pub(crate) faults: Vec<Fault>,
}

impl Span {
    /// The end of an operation whose outcome is unknown.
    pub(crate) const NEVER: Moment = Moment {
        seq: u64::MAX,
        time: Duration::from_secs(u32::MAX as u64),
    };

    pub(crate) fn of<T>(reply: &Reply<T>) -> Self {
        Self {
            start: reply.start,
            end: reply.end,
        }
    }

    pub(crate) fn precedes(self, other: Self) -> bool {
        self.end < other.start
    }

    #[cfg(test)]
    pub(crate) fn between(start_ms: u64, end_ms: u64) -> Self {
        let [start, end] = [start_ms, end_ms].map(|ms| Moment {
            seq: ms,
            time: Duration::from_millis(ms),
        });
        Self { start, end }
    }
}

impl std::fmt::Display for Span {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:.3?}..{:.3?}", self.start.time, self.end.time)
    }
}

impl ClusterTime {
    pub(crate) fn of(world: World) -> Self {
        Self {
            latency: world.plan().latency_max(),
            clock_spread: world.clock_spread(),
            faults: world.faults(),
        }
    }

    /// Returns how many milliseconds of cluster time can have passed from one operation to another.
    pub(crate) fn elapsed(&self, from: Span, to: Span) -> RangeInclusive<i64> {
        // Time travels from the voters to the leader, and from there to the followers.
        let mut error = millis(self.latency * 3 + RESOLUTION);
        let since = from.start.time.saturating_sub(CLOCK_SAMPLE_TTL);
        if self.had(FaultKind::DELAYS, since, to) {
            error += millis(DELAYED_MESSAGE_HOLD);
        }
        let mut least = millis(to.start.time) - millis(from.end.time);
        let mut most = millis(to.end.time) - millis(from.start.time);
        if self.had(FaultKind::CLOCKS, Duration::ZERO, to) {
            let spread = millis(self.clock_spread);
            most += spread;
            least -= if self.may_go_back(to) || least < 0 {
                spread
            } else {
                // Time that is ahead of the clocks runs 10% slower.
                spread.min(least / 10)
            };
        }
        least - error..=most + error
    }

    /// Returns whether time may have gone back by the end of `span`, because a node that starts has only
    /// the wall clocks.
    pub(crate) fn may_go_back(&self, span: Span) -> bool {
        self.had(FaultKind::CLOCKS, Duration::ZERO, span) && self.had(&STARTS, Duration::ZERO, span)
    }

    fn had(&self, kinds: &[FaultKind], since: Duration, until: Span) -> bool {
        self.faults.iter().any(|fault| {
            kinds.contains(&fault.kind)
                && fault.start < until.end
                && fault.end.is_none_or(|end| end.time >= since)
        })
    }
}

/// Converts milliseconds to the duration of a request field.
pub(crate) fn duration(ms: u64) -> Option<prost_types::Duration> {
    Duration::from_millis(ms).try_into().ok()
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}
