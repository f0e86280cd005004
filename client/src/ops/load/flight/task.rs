//! A flight's task: acquires the lease, hands out turns until a load has finished, and publishes the
//! outcome.

use std::{future::pending, ops::ControlFlow, pin::pin, sync::Arc};

use futures::FutureExt as _;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until, timeout},
};
use tracing::Instrument as _;

use super::{
    Flight, Outcome, SharedLoad, Turn, acquire::acquire, release::release, roster::FIRST_CALLER,
};
use crate::{
    Lease,
    ops::load::{loader::FinishedLoad, params::LoadParams},
    transport::deadline::{Deadline, now},
};

/// How a new flight begins.
pub(in crate::ops::load) enum Start {
    /// It requests the lease. The deadline limits the wait for another client.
    Acquire(Option<Deadline>),
    /// It loads at once, under this lease or without one.
    Load(Option<Lease>),
}

/// Ends the flight when it is dropped, so that no caller waits for a task that is gone.
struct FlightTask {
    flight: Arc<Flight>,
    /// Those of the first caller.
    params: LoadParams,
    outcome: Outcome,
}

enum Step {
    /// Wait for a change, or until the next load is due.
    Wait(Option<Instant>),
    /// Store a caller's result. There is none if all callers have left.
    End(Option<Box<FinishedLoad>>),
}

/// Starts the task. It ends soon after the last caller has left.
pub(super) fn spawn(flight: Arc<Flight>, params: LoadParams, start: Start) {
    let mut task = FlightTask {
        flight,
        params,
        outcome: Outcome::StartOver,
    };
    let run = async move {
        task.outcome = task.run(start).await;
        drop(task);
    };
    tokio::spawn(Box::pin(run).in_current_span());
}

impl FlightTask {
    async fn run(&self, start: Start) -> Outcome {
        let lease = match start {
            Start::Load(lease) => lease,
            Start::Acquire(deadline) => {
                match acquire(&self.params, deadline, self.first_caller_left()).await {
                    ControlFlow::Continue(lease) => lease,
                    ControlFlow::Break(outcome) => return outcome,
                }
            }
        };
        self.flight.state.lock().has_lease = lease.is_some();
        let started_at = now();
        let Some((finished, is_detached)) = self.first_result(lease.as_ref()).await else {
            return Outcome::StartOver;
        };
        let client = finished.params.client.clone();
        let ended_at = finished.ended_at;
        let (computed, is_overtaken) = release(lease, finished).await;
        Outcome::Loaded(SharedLoad {
            computed,
            token: client.token(),
            valid_until: if is_overtaken { started_at } else { ended_at },
            is_detached,
        })
    }

    async fn first_caller_left(&self) {
        while self.flight.state.lock().roster.is_waiting(FIRST_CALLER) {
            self.flight.changed.notified().await;
        }
    }

    /// Lets callers load until one load has a result. Returns it, and whether its caller had left.
    async fn first_result(&self, lease: Option<&Lease>) -> Option<(FinishedLoad, bool)> {
        let renewals = async {
            match lease {
                Some(lease) => lease.renew_until_lost().await,
                None => pending().await,
            }
        };
        let mut lost_or_overdue = pin!(timeout(self.params.lasts, renewals).fuse());
        let mut detached = JoinSet::new();
        loop {
            let next_start = match self.step(lease.map(Lease::id), &mut detached) {
                Step::Wait(next_start) => next_start,
                Step::End(finished) => return finished.map(|finished| (*finished, false)),
            };
            tokio::select! {
                () = self.flight.changed.notified() => {}
                () = sleep_until(next_start.unwrap_or_else(now)), if next_start.is_some() => {}
                // The running loads continue, because a late result can still be stored.
                _ = &mut lost_or_overdue => self.dismiss_waiters(),
                Some(ended) = detached.join_next() => {
                    // A failure may be due to the caller's leaving, so it is not shared.
                    let finished = ended.ok().filter(|finished| finished.computed.result.is_ok());
                    let mut state = self.flight.state.lock();
                    state.roster.set_detached_load(false);
                    if !state.is_decided && let Some(finished) = finished {
                        state.is_decided = true;
                        return Some((finished, true));
                    }
                }
            }
        }
    }

    /// Acts on what the callers have done since the last step.
    fn step(&self, lease_id: Option<u64>, detached: &mut JoinSet<FinishedLoad>) -> Step {
        let mut state = self.flight.state.lock();
        if state.is_decided || state.roster.is_empty() {
            state.is_decided = true;
            return Step::End(state.finished.take().map(Box::new));
        }
        let now = now();
        let is_additional = state.roster.has_load();
        if let Some(waker) = state.roster.start(now) {
            // A caller that has just left is removed by its seat.
            let _ = waker.send(Turn {
                lease_id,
                is_additional,
            });
        }
        let next_start = state.roster.next_start(now);
        let load = state.detached.take();
        drop(state);
        if let Some(load) = load {
            detached.spawn(load.in_current_span());
        }
        Step::Wait(next_start)
    }

    /// Makes the waiters start over, and admits no others.
    fn dismiss_waiters(&self) {
        self.close();
        self.flight.state.lock().roster.dismiss_waiters();
    }

    fn close(&self) {
        let flights = &self.params.client.shared.loads.flights;
        flights.remove(&self.params.key, &self.flight);
    }
}

impl Drop for FlightTask {
    fn drop(&mut self) {
        // A caller that has the outcome may call again at once, and must not find this flight.
        self.close();
        let outcome = std::mem::replace(&mut self.outcome, Outcome::StartOver);
        self.flight.outcome.send_replace(Some(outcome));
        let mut state = self.flight.state.lock();
        state.is_decided = true;
        state.roster.dismiss_waiters();
        let _unfinished = state.detached.take();
        drop(state);
    }
}
