//! Lets the LINEARIZABLE Gets that arrive together on a stream share one ReadIndex round. A round
//! starts only after all of its Gets have arrived.

use std::{
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use holdfast_cache::{Cache, dispatch::PendingGet};
use holdfast_raft::Clock;
use holdfast_request::{Admission, waiting_for};

use super::CallHeader;

/// If a round takes longer, each Get continues under its own deadline.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct ReadIndexRounds {
    next: Vec<(CallHeader, Box<PendingGet>)>,
    running: FuturesUnordered<BoxFuture<'static, Round>>,
    /// A round whose replies did not fit into one message.
    finished: Option<Round>,
}

pub(super) struct Round {
    pub(super) admission: Admission,
    pub(super) gets: std::vec::IntoIter<(CallHeader, Box<PendingGet>)>,
    /// The replicas have applied every write that was acknowledged before the Gets arrived.
    pub(super) is_confirmed: bool,
}

impl ReadIndexRounds {
    pub(super) fn push(&mut self, header: CallHeader, get: Box<PendingGet>) {
        self.next.push((header, get));
    }

    /// Starts a round for the Gets that were pushed. Returns false if there are none.
    pub(super) fn start(&mut self, cache: &Cache, admission: &Admission, clock: &Clock) -> bool {
        if self.next.is_empty() {
            return false;
        }
        let (gets, admission) = (std::mem::take(&mut self.next), admission.clone());
        let timeouts = gets.iter().filter_map(|(header, _)| header.timeout);
        let timeout = timeouts.fold(ROUND_TIMEOUT, |shortest, timeout| shortest.min(timeout / 2));
        let reads: Vec<_> = gets.iter().filter_map(|(_, get)| get.read()).collect();
        let confirmed = cache.reads().read_index(&reads, clock.deadline(timeout));
        let traces = gets.iter().filter_map(|(header, _)| header.trace.span());
        let spans: Vec<_> = traces
            .map(|span| span.in_scope(|| waiting_for("read_index")))
            .collect();
        let round = async move {
            let is_confirmed = confirmed.await;
            drop(spans);
            Round {
                admission,
                gets: gets.into_iter(),
                is_confirmed,
            }
        };
        self.running.push(round.boxed());
        true
    }

    /// Returns a finished round.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Option<Round> {
        if self.finished.is_some() || self.running.is_empty() {
            return self.finished.take();
        }
        match self.running.poll_next_unpin(context) {
            Poll::Ready(round) => round,
            Poll::Pending => None,
        }
    }

    /// Keeps a round for the next [`Self::poll`], if it has Gets left.
    pub(super) fn put_back(&mut self, round: Round) {
        self.finished = (round.gets.len() > 0).then_some(round);
    }
}
