//! Foresees that a call would queue for long, so that a reader with a stale value gets that at once.

use std::{sync::Arc, time::Duration};

use holdfast_proto::Key;

use super::FetchQueue;
use crate::{breaker::health::BRIEF_WAIT, context::NodeContext};

/// The longest wait for a rate limit. It is shorter than that for a turn, because the demand often exceeds a
/// configured rate for good, and then many reads wait this long.
const RATE_WAIT_MAX: Duration = Duration::from_millis(400);

impl FetchQueue {
    /// Returns whether a refresh that a reader requested now would start too late for that reader.
    pub fn is_congested(self: &Arc<Self>, node: &NodeContext) -> bool {
        let unreserved = self.unreserved_calls(node);
        let turns = &self.flights.lock().turns;
        let now = self.clock.monotonic();
        turns.rate_wait(unreserved, now) > RATE_WAIT_MAX
            || turns.turn_wait(self.average_latency()) > BRIEF_WAIT
    }

    /// Returns whether the key's flight has its turn, or a place that an earlier reader found early enough.
    pub(crate) fn is_awaited_or_running(&self, key: &Key) -> bool {
        let flights = self.flights.lock();
        let flight = flights.of(key);
        flight.is_some_and(|flight| flight.reporter.has_waiters() || !flights.turns.is_queued(key))
    }
}
