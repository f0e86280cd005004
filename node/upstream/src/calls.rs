//! Keeps an upstream's calls within `max_concurrent`, and decides which of its silent calls go on.
//!
//! ```text
//! acquire ─► call ─┬─► result
//!                  └─► silent for 4 s ─► late ─┬─► result, within 60 s
//!                                              └─► cancelled, because another call needs the turn
//! ```
//! A late call may be slow or lost. The oldest few always keep their turns, so that a slow upstream gets to
//! respond even under a backlog. The others give way, so that lost calls do not prolong an outage. Once a
//! response has been slow, calls may take as long before they count as silent.

use std::{pin::pin, sync::Arc, time::Duration};

use holdfast_proto::v1::FailureClass;
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

use super::{Bounds, FetchResult, LimitShare, limits::CallTurns};

/// Late calls can keep one turn in this many, which is half of the turns that are reserved for misses.
const LATE_SHARE: usize = 8;

/// The calls of one upstream on this node.
#[derive(Debug)]
pub(super) struct Calls {
    turns: CallTurns,
    max_concurrent: usize,
    bounds: Bounds,
    state: Mutex<CallsState>,
}

/// The right to make one call.
pub(super) struct CallPermit {
    calls: Arc<Calls>,
    turn: Option<OwnedSemaphorePermit>,
    /// Set once the call is late.
    cancelled: Option<Arc<CancellationToken>>,
}

#[derive(Debug, Default)]
struct CallsState {
    /// The calls that have a turn or wait for one, apart from the cancelled ones.
    count: usize,
    /// Cancels each late call. The oldest is first.
    late: Vec<Arc<CancellationToken>>,
    /// The latency of the last response, rounded down to a multiple of `fetch_timeout`. Zero after a failure.
    slowness: Duration,
}

impl Calls {
    pub(super) fn new(
        max_concurrent: usize,
        share: Arc<Mutex<LimitShare>>,
        bounds: Bounds,
    ) -> Arc<Self> {
        Arc::new(Self {
            turns: CallTurns::new(max_concurrent, share),
            max_concurrent,
            bounds,
            state: Mutex::default(),
        })
    }

    pub(super) fn share(&self) -> LimitShare {
        self.turns.share()
    }

    /// Waits for a turn, which a late call may have to give up.
    pub(super) async fn acquire(self: &Arc<Self>) -> CallPermit {
        let mut permit = CallPermit {
            calls: self.clone(),
            turn: None,
            cancelled: None,
        };
        self.update(|state| state.count += 1);
        permit.turn = self.turns.acquire().await;
        permit
    }

    fn limit(&self) -> usize {
        self.share().of_count(self.max_concurrent)
    }

    /// Applies `change`, and cancels the late calls whose turns others wait for.
    fn update(&self, change: impl FnOnce(&mut CallsState)) {
        let limit = self.limit();
        let kept = (limit / LATE_SHARE).max(1);
        let mut state = self.state.lock();
        change(&mut state);
        while state.count > limit && state.late.len() > kept {
            state.late.remove(kept).cancel();
            state.count -= 1;
        }
    }

    /// Returns whether a call without a response after `waited` takes longer than the upstream's slowness explains.
    fn is_silent(&self, waited: Duration) -> bool {
        let slowness = self.state.lock().slowness;
        slowness.is_zero() || waited > slowness + self.bounds.fetch_timeout
    }
}

impl CallPermit {
    /// Runs a call, which enforces its own time limit. Calls `on_silence` if it becomes late, and returns `None` if it
    /// is then cancelled.
    pub(super) async fn run<T>(
        mut self,
        call: impl Future<Output = T>,
        is_response: impl FnOnce(&T) -> bool,
        on_silence: impl FnOnce(),
    ) -> Option<T> {
        let bounds = self.calls.bounds;
        if bounds.late_timeout.is_none() {
            return Some(call.await);
        }
        let mut call = pin!(call);
        let mut on_silence = Some(on_silence);
        let mut waited = Duration::ZERO;
        let output = loop {
            let step = tokio::time::timeout(bounds.fetch_timeout, &mut call);
            let step = match &self.cancelled {
                Some(cancelled) => cancelled.run_until_cancelled(step).await?,
                None => step.await,
            };
            if let Ok(output) = step {
                break output;
            }
            waited += bounds.fetch_timeout;
            if let Some(on_silence) = on_silence.take_if(|_| self.calls.is_silent(waited)) {
                self.set_late();
                on_silence();
            }
        };
        self.calls.state.lock().slowness = if is_response(&output) {
            waited
        } else {
            Duration::ZERO
        };
        Some(output)
    }

    fn set_late(&mut self) {
        let cancelled = self.cancelled.insert(Arc::default()).clone();
        self.calls.update(|state| {
            state.late.push(cancelled);
            state.slowness = Duration::ZERO;
        });
        // A lost call must not keep the only turn, and a slow one must be able to finish.
        if self.calls.limit() == 1 {
            self.turn = None;
        }
    }
}

impl Drop for CallPermit {
    fn drop(&mut self) {
        let mut state = self.calls.state.lock();
        if let Some(own) = &self.cancelled {
            if own.is_cancelled() {
                return;
            }
            state.late.retain(|other| !Arc::ptr_eq(own, other));
        }
        state.count -= 1;
    }
}

/// Returns whether the upstream has answered for a key, if only that it has no value.
pub(super) fn is_response(result: &FetchResult) -> bool {
    match result {
        Ok(_) => true,
        Err(failed) => failed.class == FailureClass::Status && matches!(failed.status, 404 | 410),
    }
}

/// Awaits a call on a shared connection, and calls `retire` shortly before it would count as silent. The
/// connection may be dead, so the call's successor needs another.
pub(super) async fn retiring_connection<T>(
    fetch_timeout: Duration,
    call: impl Future<Output = T>,
    retire: impl FnOnce(),
) -> T {
    let mut call = pin!(call);
    if let Ok(output) = tokio::time::timeout(fetch_timeout * 9 / 10, &mut call).await {
        return output;
    }
    retire();
    call.await
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn calls(max_concurrent: usize) -> Arc<Calls> {
        Calls::new(max_concurrent, Arc::default(), Bounds::default())
    }

    fn is_cancelled(permit: &CallPermit) -> bool {
        permit
            .cancelled
            .as_ref()
            .is_some_and(|it| it.is_cancelled())
    }

    #[test]
    fn late_calls_give_way_except_for_the_oldest() {
        for (limit, kept, free) in [(32, 4, 28), (2, 1, 1), (1, 1, 1)] {
            let calls = calls(limit);
            let acquire = || calls.acquire().now_or_never();
            let mut late: Vec<_> = std::iter::from_fn(acquire).collect();
            assert_eq!(late.len(), limit);
            late.iter_mut().for_each(CallPermit::set_late);
            assert!(!late.iter().any(is_cancelled), "no other call needs a turn");

            let mut new: Vec<_> = (0..limit).map(|_| calls.acquire().boxed()).collect();
            let mut permits = Vec::new();
            new.retain_mut(|call| call.now_or_never().map(|it| permits.push(it)).is_none());
            let cancelled = late.split_off(kept);
            assert!(cancelled.iter().all(is_cancelled) && !late.iter().any(is_cancelled));
            drop(cancelled);
            new.retain_mut(|call| call.now_or_never().map(|it| permits.push(it)).is_none());
            assert_eq!(permits.len(), free, "with {limit} turns");

            drop((late, new, permits));
            let state = calls.state.lock();
            assert_eq!((state.count, state.late.len()), (0, 0));
        }
    }

    #[test]
    fn slow_response_excuses_silence_for_a_while() {
        let calls = calls(8);
        for (slowness, waited, is_silent) in
            [(0, 4, true), (4, 8, false), (4, 12, true), (20, 24, false)]
        {
            calls.state.lock().slowness = Duration::from_secs(slowness);
            assert_eq!(calls.is_silent(Duration::from_secs(waited)), is_silent);
        }
        calls.acquire().now_or_never().unwrap().set_late();
        assert!(calls.is_silent(Duration::from_secs(4)), "a hang ends that");
    }
}
