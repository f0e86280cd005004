//! One timer for the calls that are due at almost the same time, as those of one message are.

use std::{
    pin::{Pin, pin},
    task::{Context, Waker},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    runtime::{self, Handle},
    task::coop::unconstrained,
    time::{Instant, Sleep},
};

/// How long after a call is due its timer may fire. This is half of the runtime's resolution.
const SLACK: Duration = Duration::from_micros(500);

/// Dropping it cancels the timer.
pub(super) struct MessageTimer {
    pub(super) at: Instant,
    runtime: runtime::Id,
    sleep: Mutex<Pin<Box<Sleep>>>,
}

impl MessageTimer {
    /// Creates a timer on the current runtime, for a call that is `due`.
    pub(super) fn new(due: Instant) -> Self {
        let at = due + SLACK;
        Self {
            at,
            runtime: Handle::current().id(),
            sleep: Mutex::new(Box::pin(tokio::time::sleep_until(at))),
        }
    }

    /// Returns whether a call that is `due` can use this timer. Another runtime's timer never serves,
    /// because nothing may be driving that runtime.
    pub(super) fn serves(&self, due: Instant) -> bool {
        (due..=due + SLACK).contains(&self.at) && self.runtime == Handle::current().id()
    }

    /// Wakes `waker` when the time has come, which may be within this call.
    pub(super) fn start(&self, waker: &Waker) {
        // A task that has used up its budget would be woken at once.
        let polled =
            pin!(unconstrained(self.sleep.lock().as_mut())).poll(&mut Context::from_waker(waker));
        if polled.is_ready() {
            waker.wake_by_ref();
        }
    }
}
