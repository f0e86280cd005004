//! Decides which requests get the bytes of a budget.
//!
//! Waiters are served in order. A request that fits may pass them, but those that have passed never
//! hold what the first waiter needs. That one therefore waits only for requests that came before it.

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::oneshot;

#[derive(Debug)]
pub(super) struct ByteQueue {
    limit: usize,
    /// The most that requests which have passed a waiter may hold together.
    passed_max: usize,
    taken: Grant,
    next_ticket: u64,
    /// The bytes that each waiter wants, by ticket.
    waiters: BTreeMap<u64, (usize, oneshot::Sender<Grant>)>,
    /// The bytes and tickets of the waiters that may pass.
    by_size: BTreeSet<(usize, u64)>,
}

/// Bytes that must be released to their queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Grant {
    pub(super) bytes: usize,
    /// The part of `bytes` that has passed a waiter.
    passed: usize,
}

impl ByteQueue {
    pub(super) fn new(limit: usize, passed_max: usize) -> Self {
        Self {
            limit,
            passed_max,
            taken: Grant::default(),
            next_ticket: 0,
            waiters: BTreeMap::new(),
            by_size: BTreeSet::new(),
        }
    }

    pub(super) fn used(&self) -> usize {
        self.taken.bytes
    }

    pub(super) fn has_waiters(&self) -> bool {
        !self.waiters.is_empty()
    }

    /// Takes `bytes` if that needs no wait. A request for no bytes only wants its turn, and never passes.
    pub(super) fn try_take(&mut self, bytes: usize) -> Option<Grant> {
        if !self.has_waiters() {
            return self.take_if_free(Grant { bytes, passed: 0 });
        }
        if bytes == 0 || !self.may_pass(bytes) {
            return None;
        }
        let passed = bytes;
        self.take_if_free(Grant { bytes, passed })
    }

    /// Returns whether a later request may keep `grant` too, which passes the waiters like a new grant.
    pub(super) fn try_prolong(&mut self, grant: &mut Grant) -> bool {
        if !self.has_waiters() {
            return true;
        }
        let more = grant.bytes - grant.passed;
        let may_pass = self.may_pass(more);
        if may_pass {
            self.taken.passed += more;
            grant.passed += more;
        }
        may_pass
    }

    /// Queues a request that [`Self::try_take`] has refused. It must [`leave`](Self::leave) with its
    /// ticket before it drops the receiver.
    pub(super) fn enter(&mut self, bytes: usize) -> (u64, oneshot::Receiver<Grant>) {
        let (sender, receiver) = oneshot::channel();
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.waiters.insert(ticket, (bytes, sender));
        if bytes > 0 {
            self.by_size.insert((bytes, ticket));
        }
        (ticket, receiver)
    }

    pub(super) fn leave(&mut self, ticket: u64) {
        if self.remove(ticket).is_some() {
            self.serve_waiters();
        }
    }

    pub(super) fn release(&mut self, grant: Grant) {
        self.taken.bytes -= grant.bytes;
        self.taken.passed -= grant.passed;
        self.serve_waiters();
    }

    fn serve_waiters(&mut self) {
        while let Some((&ticket, &(bytes, _))) = self.waiters.first_key_value()
            && let Some(grant) = self.take_if_free(Grant { bytes, passed: 0 })
        {
            self.serve(ticket, grant);
        }
        while let Some(&(bytes, ticket)) = self.by_size.first()
            && let Some(grant) = self.try_take(bytes)
        {
            self.serve(ticket, grant);
        }
    }

    fn serve(&mut self, ticket: u64, grant: Grant) {
        if let Some(sender) = self.remove(ticket) {
            // A waiter keeps its receiver until it has left.
            let _ = sender.send(grant);
        }
    }

    fn remove(&mut self, ticket: u64) -> Option<oneshot::Sender<Grant>> {
        let (bytes, sender) = self.waiters.remove(&ticket)?;
        self.by_size.remove(&(bytes, ticket));
        Some(sender)
    }

    fn may_pass(&self, bytes: usize) -> bool {
        let first = self.waiters.values().next().map_or(0, |(bytes, _)| *bytes);
        self.taken.passed + bytes <= self.passed_max.min(self.limit - first)
    }

    fn take_if_free(&mut self, grant: Grant) -> Option<Grant> {
        if grant.bytes > self.limit - self.taken.bytes {
            return None;
        }
        self.taken.add(grant);
        Some(grant)
    }
}

impl Grant {
    pub(super) fn add(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.passed += other.passed;
    }

    /// Splits off up to `bytes`.
    pub(super) fn split(&mut self, bytes: usize) -> Self {
        let bytes = bytes.min(self.bytes);
        let passed = bytes.min(self.passed);
        self.bytes -= bytes;
        self.passed -= passed;
        Self { bytes, passed }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_that_fit_pass_without_delaying_the_first_waiter() {
        let mut queue = ByteQueue::new(100, 50);
        let earlier = queue.try_take(50).unwrap();
        assert_eq!(queue.try_take(70), None);
        let (_, mut large) = queue.enter(70);
        let passing: Vec<Grant> = (0..10).map_while(|_| queue.try_take(10)).collect();
        assert_eq!(passing.len(), 3, "the rest is for the waiter");

        let (_, mut small) = queue.enter(10);
        queue.release(passing[0]);
        assert!(small.try_recv().is_ok() && large.try_recv().is_err());
        queue.release(earlier);
        assert_eq!(large.try_recv().unwrap().bytes, 70);
        assert_eq!((queue.used(), queue.has_waiters()), (100, false));
    }

    #[test]
    fn passing_is_limited_to_its_share() {
        for (passed_max, expected) in [(0, 0), (20, 2)] {
            let mut queue = ByteQueue::new(100, passed_max);
            queue.try_take(65).unwrap();
            let _waiter = queue.enter(40);
            let passing = (0..10).map_while(|_| queue.try_take(10));
            assert_eq!(passing.count(), expected);
        }
    }

    #[test]
    fn prolonged_grant_counts_as_passing() {
        let mut queue = ByteQueue::new(100, 50);
        let [mut small, mut large] = [20, 60].map(|bytes| queue.try_take(bytes).unwrap());
        assert!(queue.try_prolong(&mut large));
        let (_, mut waiter) = queue.enter(70);
        assert!(queue.try_prolong(&mut small) && queue.try_prolong(&mut small));
        assert!(!queue.try_prolong(&mut large));
        assert_eq!(queue.try_take(11), None);
        queue.release(large);
        let granted = waiter.try_recv().unwrap();
        for grant in [granted, small.split(5), small] {
            queue.release(grant);
        }
        assert_eq!(queue.taken, Grant::default());
    }

    #[test]
    fn waiter_that_leaves_gives_the_next_its_turn() {
        let mut queue = ByteQueue::new(100, 50);
        queue.try_take(60).unwrap();
        let (ticket, _large) = queue.enter(70);
        assert_eq!(queue.try_take(0), None);
        let (_, mut turn) = queue.enter(0);
        let (_, mut next) = queue.enter(40);
        queue.leave(ticket);
        assert!(turn.try_recv().is_ok() && next.try_recv().is_ok());
        assert_eq!(queue.used(), 100);
    }
}
