//! Allocates request IDs for mutations and tracks those in flight. All sessions of a client share
//! one client ID, because the cluster remembers outcomes for fewer clients than a web server has
//! users.

use std::collections::VecDeque;

use bytes::Bytes;
use holdfast_proto::{
    limits::{CLIENT_ID_BYTES, OUTCOMES_PER_CLIENT_MAX},
    v1::RequestId,
};
use parking_lot::Mutex;
use tokio::sync::Notify;

pub(crate) struct RequestIds {
    /// 16 random bytes, drawn once per client.
    client: Bytes,
    numbers: Mutex<SequenceWindow>,
    /// Notified when the oldest mutation ends while the window is full.
    ended: Notify,
}

/// A sliding window over the sequence numbers.
struct SequenceWindow {
    /// The oldest sequence number in flight, or the next one if none is.
    done_below: u64,
    /// One flag for each sequence number from `done_below` on.
    has_ended: VecDeque<bool>,
}

/// The request ID of a mutation in flight. Drop it when the outcome is known or the call is
/// cancelled; the mutation is never sent again after that.
pub(crate) struct RequestIdGuard<'a> {
    mutations: &'a RequestIds,
    seq: u64,
    done_below: u64,
}

impl RequestIds {
    pub(crate) fn new() -> Self {
        Self {
            client: Bytes::copy_from_slice(&rand::random::<[u8; CLIENT_ID_BYTES]>()),
            numbers: Mutex::new(SequenceWindow {
                done_below: 1,
                has_ended: VecDeque::new(),
            }),
            ended: Notify::new(),
        }
    }

    /// Allocates a request ID, waiting while the window is full. The cluster remembers a limited
    /// number of outcomes per client, and forgetting the oldest would let its retry apply twice.
    pub(crate) async fn begin(&self) -> RequestIdGuard<'_> {
        loop {
            // Register before checking, so that a notification in between is not missed.
            let ended = self.ended.notified();
            if let Some(mutation) = self.begin_now() {
                return mutation;
            }
            ended.await;
        }
    }

    /// Allocates a request ID, or returns `None` if the window is full.
    pub(crate) fn begin_now(&self) -> Option<RequestIdGuard<'_>> {
        let mut numbers = self.numbers.lock();
        if numbers.has_ended.len() >= OUTCOMES_PER_CLIENT_MAX {
            return None;
        }
        let done_below = numbers.done_below;
        let seq = done_below + numbers.has_ended.len() as u64;
        numbers.has_ended.push_back(false);
        Some(RequestIdGuard {
            mutations: self,
            seq,
            done_below,
        })
    }
}

impl RequestIdGuard<'_> {
    /// Returns the request ID, which is the same for every attempt.
    pub(crate) fn id(&self) -> RequestId {
        RequestId {
            client: self.mutations.client.clone(),
            seq: self.seq,
            done_below: self.done_below,
        }
    }
}

impl Drop for RequestIdGuard<'_> {
    fn drop(&mut self) {
        let mut numbers = self.mutations.numbers.lock();
        let was_full = numbers.has_ended.len() >= OUTCOMES_PER_CLIENT_MAX;
        let place = (self.seq - numbers.done_below) as usize;
        numbers.has_ended[place] = true;
        while numbers.has_ended.pop_front_if(|ended| *ended).is_some() {
            numbers.done_below += 1;
        }
        drop(numbers);
        if was_full && place == 0 {
            self.mutations.ended.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn done_below_is_the_lowest_mutation_still_in_flight() {
        let mutations = RequestIds::new();
        let first = mutations.begin().await;
        let second = mutations.begin().await;
        assert_eq!((first.id().seq, first.id().done_below), (1, 1));
        assert_eq!((second.id().seq, second.id().done_below), (2, 1));
        drop(first);
        let third = mutations.begin().await;
        assert_eq!((third.id().seq, third.id().done_below), (3, 2));
        drop((second, third));
        assert_eq!(mutations.begin().await.id().done_below, 4);
    }

    #[tokio::test]
    async fn two_clients_have_different_names_of_16_bytes() {
        let (a, b) = (RequestIds::new(), RequestIds::new());
        assert_eq!(a.begin().await.id().client.len(), 16);
        assert_ne!(a.begin().await.id().client, b.begin().await.id().client);
    }

    #[tokio::test]
    async fn outstanding_request_ids_are_bounded() {
        let mutations = RequestIds::new();
        let oldest = mutations.begin().await;
        for _ in 1..OUTCOMES_PER_CLIENT_MAX {
            mutations.begin().await;
        }
        assert!(mutations.begin_now().is_none());
        let (next, ()) = tokio::join!(mutations.begin(), async { drop(oldest) });
        assert_eq!(next.id().done_below, next.id().seq);
    }
}
