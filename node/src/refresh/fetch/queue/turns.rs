//! Queues calls that are no flights, such as those of a proxy's callers, for the same slots as flights.

use std::{sync::atomic::Ordering, time::Duration};

use holdfast_proto::Key;
use tokio::sync::oneshot;

use super::{FetchCause, FetchQueue, FetchRank, ReadyFlight, slots::SlotAdmission};
use crate::refresh::demand::Demand;

/// A place in the queue.
pub(crate) struct Ticket {
    /// Stands for a key in the queue. Its random part keeps it apart from every real key.
    name: Key,
    /// Resolves when the call has a slot, and fails if the queue is full.
    pub(crate) granted: oneshot::Receiver<()>,
}

impl FetchQueue {
    /// Asks for a slot for a caller who waits for `patience`. Also returns the flights that must be started.
    pub(crate) fn request_turn(
        &self,
        rank: FetchRank,
        patience: Duration,
    ) -> (Ticket, Vec<ReadyFlight>) {
        let name = rand::random::<[u8; 16]>().to_vec();
        let name = Key::new(name).expect("a key may be 16 bytes long");
        let (grant, granted) = oneshot::channel();
        let queue_time = self.queue_time(patience);
        let now = self.clock.monotonic();
        let ready =
            self.take_ready(
                |table| match table.slots.enter(&name, rank, Demand::AWAITED, now) {
                    SlotAdmission::Running => _ = grant.send(()),
                    SlotAdmission::Refused => {}
                    SlotAdmission::Queued { instead_of } => {
                        table.displace(instead_of);
                        table.slots.expect_reader(&name, now, queue_time);
                        table.tickets.insert(name.clone(), grant);
                    }
                },
            );
        (Ticket { name, granted }, ready)
    }

    /// Takes a ticket out of the queue. It may have been granted a slot just before.
    pub(crate) fn withdraw_turn(&self, ticket: &Ticket) {
        let mut table = self.flights.lock();
        if table.tickets.remove(&ticket.name).is_some() {
            table.slots.withdraw(&ticket.name);
            self.count(&table);
        }
    }

    /// Releases a slot, and returns the flights that can start.
    pub(crate) fn end_turn(&self, cause: FetchCause, has_called: bool) -> Vec<ReadyFlight> {
        self.take_ready(|table| {
            if has_called {
                table.slots.leave(cause);
            } else {
                table.slots.leave_without_call(cause);
            }
        })
    }

    /// Returns whether only the rate limit keeps a call with this cause waiting.
    pub(crate) fn has_slot_for(&self, cause: FetchCause) -> bool {
        self.flights.lock().slots.is_free_for(cause)
    }

    /// Returns whether a caller waits for a slot.
    pub(crate) fn has_tickets(&self) -> bool {
        !self.flights.lock().tickets.is_empty()
    }

    /// Returns how many calls have ended while they held a slot.
    pub(crate) fn finished_calls(&self) -> u64 {
        self.finished_calls.load(Ordering::Relaxed)
    }

    pub(crate) fn note_finished_call(&self) {
        self.finished_calls.fetch_add(1, Ordering::Relaxed);
    }
}
