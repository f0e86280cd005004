//! Queues calls that are no flights, such as those of a proxy's callers, for the same turns as flights.

use std::{sync::atomic::Ordering, time::Duration};

use holdfast_proto::Key;
use tokio::sync::oneshot;

use super::{FetchCause, FetchQueue, FetchRank, ReadyFlight, pool::TurnAdmission};
use crate::demand::Demand;

/// A place in the queue.
pub struct TurnRequest {
    /// Stands for a key in the queue. Its random part keeps it apart from every real key.
    name: Key,
    /// Resolves when the call has a turn, and fails if the queue is full.
    pub granted: oneshot::Receiver<()>,
}

impl FetchQueue {
    /// Asks for a turn for a caller who waits for `patience`. Also returns the flights that must be started.
    pub fn request_turn(
        &self,
        rank: FetchRank,
        patience: Duration,
    ) -> (TurnRequest, Vec<ReadyFlight>) {
        let name = rand::random::<[u8; 16]>().to_vec();
        let name = Key::new(name).expect("a key may be 16 bytes long");
        let (grant, granted) = oneshot::channel();
        let queue_time = self.queue_time(patience);
        let now = self.clock.monotonic();
        let ready =
            self.take_ready(
                |table| match table.turns.enter(&name, rank, Demand::AWAITED, now) {
                    TurnAdmission::Running => _ = grant.send(()),
                    TurnAdmission::Refused => {}
                    TurnAdmission::Queued { instead_of } => {
                        table.displace(instead_of);
                        table.turns.expect_reader(&name, now, queue_time);
                        table.turn_requests.insert(name.clone(), grant);
                    }
                },
            );
        (TurnRequest { name, granted }, ready)
    }

    /// Takes a turn request out of the queue. It may have been granted a turn just before.
    pub fn withdraw_turn(&self, request: &TurnRequest) {
        let mut table = self.flights.lock();
        if table.turn_requests.remove(&request.name).is_some() {
            table.turns.withdraw(&request.name);
            self.count(&table);
        }
    }

    /// Releases a turn, and returns the flights that can start.
    pub(crate) fn end_turn(&self, cause: FetchCause, has_called: bool) -> Vec<ReadyFlight> {
        self.take_ready(|table| {
            if has_called {
                table.turns.leave(cause);
            } else {
                table.turns.leave_without_call(cause);
            }
        })
    }

    /// Returns whether only the rate limit keeps a call with this cause waiting.
    pub fn has_turn_for(&self, cause: FetchCause) -> bool {
        self.flights.lock().turns.is_free_for(cause)
    }

    /// Returns whether a caller waits for a turn.
    pub(crate) fn has_turn_requests(&self) -> bool {
        !self.flights.lock().turn_requests.is_empty()
    }

    /// Returns how many calls have ended while they held a turn.
    pub fn finished_calls(&self) -> u64 {
        self.finished_calls.load(Ordering::Relaxed)
    }

    pub(crate) fn note_finished_call(&self) {
        self.finished_calls.fetch_add(1, Ordering::Relaxed);
    }
}
