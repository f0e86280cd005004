//! Recovers from gaps in change notifications: a reconnect, an election, a move, a restart or a reload.
//!
//! After a gap, the shard's leader refetches every fresh entry that was fetched before it, in full,
//! recently read entries first. The fetches go through the upstream's queue at low priority, so its
//! limits apply. Entries are not invalidated up front: most are unchanged, and a policy without stale
//! windows would lose all of them. Stale entries are refetched by their next reader, and values
//! written by clients keep their lifetime.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, stream};
use holdfast_policy::{Policy, rules::Rules};
use holdfast_proto::{
    Key,
    timeline::{Millis, Phase},
    v1::FailureClass,
};
use holdfast_raft::{Replica, ScanContent, View};
use tokio::sync::Notify;

use super::{CONCURRENT_INVALIDATIONS, ChangeListener};
use crate::{
    due::covering_prefixes,
    failure::Failure,
    outcome::{FetchOutcome, Need},
    queue::{FetchCause, FetchQueue, FetchRank, FlightRequest, was_fetched_before},
};

const PAGE_ROWS: usize = 4_096;
/// Backoff between passes that leave entries behind.
const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// Gap recovery for one upstream in one shard, under one set of rules.
pub(super) struct GapRecovery {
    pub(super) listener: Arc<ChangeListener>,
    pub(super) rules: Arc<Rules>,
    pub(super) queue: Arc<FetchQueue>,
    pub(super) replica: Arc<Replica>,
    /// Signals that notifications may have been lost. Recovery starts once this node leads.
    pub(super) gap: Arc<Notify>,
}

/// The end of a gap: entries fetched after `time` are current for as long as `term` lasts.
#[derive(Clone, Copy)]
struct GapEnd {
    term: u64,
    time: Millis,
    /// Only the first pass overrides the keys' backoff, as the lost notifications would have.
    need: Need,
}

/// The result of revalidating one or more entries, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Progress {
    Done,
    /// Some entries need another pass.
    Incomplete,
    /// No entry can be revalidated at present.
    Blocked,
}

impl GapRecovery {
    /// Recovers from each reported gap and, after the first, from each election that this node wins.
    pub(super) async fn run(self) {
        let mut leads = self.replica.watch_leads();
        self.gap.notified().await;
        loop {
            let Ok(Some(term)) = leads.wait_for(Option::is_some).await.map(|term| *term) else {
                return;
            };
            let mut end = self.end_gap(term).await;
            let mut backoff = RETRY_MIN;
            loop {
                // A new gap does not interrupt a pass, or frequent gaps would starve the last keys.
                let progress = self.pass(end).await;
                if progress != Progress::Blocked {
                    end.need = Need::Anew;
                }
                tokio::time::sleep(RETRY_MIN).await;
                let retry = async {
                    tokio::time::sleep(backoff).await;
                    while self.is_blocked(end) {
                        tokio::time::sleep(RETRY_MIN).await;
                    }
                };
                let elected = leads.wait_for(|now| now.is_some_and(|now| now != term));
                tokio::select! {
                    () = self.gap.notified() => break,
                    is_closed = async { elected.await.is_err() } => if is_closed { return } else { break },
                    () = retry, if progress != Progress::Done => {}
                }
                backoff = (backoff * 2).min(RETRY_MAX);
            }
        }
    }

    async fn end_gap(&self, term: u64) -> GapEnd {
        // This recovery covers every gap reported so far.
        self.gap.notified().now_or_never();
        let (upstream, shard) = (self.queue.upstream(), self.replica.shard());
        let time = self.replica.now();
        self.queue.gaps.set_end(shard, time);
        // These fetches may have read the old value, and would store it behind the scan.
        let in_flight = self.queue.called_keys(shard);
        let fenced = stream::iter(in_flight).for_each_concurrent(
            CONCURRENT_INVALIDATIONS,
            |key| async move {
                if !self.listener.apply_change(upstream, &key).await {
                    self.gap.notify_one();
                }
            },
        );
        fenced.await;
        let need = Need::Newest;
        GapEnd { term, time, need }
    }

    async fn pass(&self, end: GapEnd) -> Progress {
        // Timestamps are in milliseconds, and a refetched entry must be newer than the gap.
        tokio::time::sleep(Duration::from_millis(2)).await;
        let mut progress = Progress::Done;
        for only_read in [true, false] {
            for prefix in self.prefixes() {
                progress = progress.max(self.scan(end, prefix, only_read).await);
                if progress == Progress::Blocked {
                    return progress;
                }
            }
        }
        progress
    }

    /// Revalidates the entries under `prefix`: all of them, or only those that were read recently.
    async fn scan(&self, end: GapEnd, prefix: Bytes, only_read: bool) -> Progress {
        let (replica, limits) = (&self.replica, self.queue.limits());
        // Enough to fill a batch, while most turns stay free for readers.
        let concurrency = (limits.max_concurrent / 4).max(limits.batch.keys).max(1);
        let mut progress = Progress::Done;
        let mut next = Some(prefix.clone());
        while let Some(from) = next {
            let page = replica.scan(prefix.clone(), from, PAGE_ROWS, ScanContent::Records);
            let page = match page.await {
                Ok(page) => page,
                Err(error) => {
                    tracing::warn!(%error, "cannot scan the entries to revalidate");
                    return Progress::Blocked;
                }
            };
            next = page.next;
            let mut keys = Vec::new();
            for (key, entry) in page.entries {
                if self.is_affected(end, &entry)
                    && (!only_read || self.listener.access_times.read_at(&key).is_some())
                {
                    keys.push(key);
                }
            }
            let fetches = stream::iter(keys).map(|key| self.revalidate(end, key));
            let mut results = fetches.buffer_unordered(concurrency);
            while let Some(result) = results.next().await {
                progress = progress.max(result);
                if progress == Progress::Blocked {
                    return progress;
                }
            }
        }
        progress
    }

    async fn revalidate(&self, end: GapEnd, key: Key) -> Progress {
        let upstream = self.queue.upstream();
        let policy = self.rules.policy(&key);
        let Some(policy) = policy.filter(|policy| policy.upstream == *upstream) else {
            return Progress::Done;
        };
        // Under a rate limit, the page may have been read long ago.
        match self.replica.peek(&key).await {
            Ok(Some(entry)) if self.is_affected(end, &entry) => {}
            Ok(_) => return Progress::Done,
            Err(_) => return Progress::Blocked,
        }
        if self.is_blocked(end) {
            return Progress::Blocked;
        }
        let is_outdated = match self.fetch(end, &key, policy).await {
            Some(FetchOutcome::Committed { .. }) => return Progress::Done,
            // A change overtook the fetch. The next pass sees whether the entry is still affected.
            Some(FetchOutcome::Unstored {
                started, ref tags, ..
            }) if self.replica.changed_since(&key, tags, started).await => {
                return Progress::Incomplete;
            }
            // The cluster cannot commit, so further fetches would be wasted.
            Some(FetchOutcome::Unstored {
                class: FailureClass::Unspecified,
                ..
            }) => return Progress::Blocked,
            Some(FetchOutcome::Unstored { .. }) => true,
            Some(FetchOutcome::Failed(failure)) => !is_outage(&failure),
            _ => false,
        };
        // The upstream no longer returns the stored value, so it must not stay fresh.
        if is_outdated && self.listener.apply_change(upstream, &key).await {
            Progress::Done
        } else {
            Progress::Incomplete
        }
    }

    /// Returns the final outcome of a fetch, or `None` if the upstream was not called.
    async fn fetch(&self, end: GapEnd, key: &Key, policy: &Policy) -> Option<FetchOutcome> {
        let request = FlightRequest::new(key, &self.replica, end.term, end.need);
        let (flights, rank) = (
            &self.listener.flights,
            FetchRank::new(policy, FetchCause::Recovery),
        );
        let mut waiter = flights.join_queue(&self.queue, request, rank, None)?;
        waiter.ended().await;
        waiter.outcome().filter(|_| waiter.is_called())
    }

    fn is_affected(&self, end: GapEnd, entry: &View) -> bool {
        was_fetched_before(entry, end.time) && entry.phase(self.replica.now()) == Phase::Fresh
    }

    fn is_blocked(&self, end: GapEnd) -> bool {
        let (breakers, now) = (&self.listener.breakers, self.replica.now());
        let is_suspended = breakers.is_suspended(&self.queue, &self.replica, now);
        self.replica.leads() != Some(end.term) || is_suspended
    }

    /// Returns disjoint prefixes that cover all keys of the upstream.
    fn prefixes(&self) -> Vec<Bytes> {
        let policies = self.rules.policies();
        covering_prefixes(policies.filter(|policy| policy.upstream == *self.queue.upstream()))
    }
}

/// Returns whether a failure says nothing about the key's value.
fn is_outage(failure: &Failure) -> bool {
    match failure.class {
        FailureClass::Connect
        | FailureClass::Timeout
        | FailureClass::Incomplete
        | FailureClass::Overloaded => true,
        FailureClass::Status => failure.status >= 500,
        _ => false,
    }
}
