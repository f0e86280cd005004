//! Decides whether a requested background refresh starts now, waits for a batch, or is not needed.

use std::{sync::Arc, time::Duration};

use holdfast_eviction::access_times::ReadScale;
use holdfast_policy::{Policy, refresh_point::batch_window_ms};
use holdfast_proto::{Key, timeline::Millis};
use holdfast_raft::{InMemory, Replica, View};
use holdfast_upstream::http::reverse::key::is_callers;

use super::Flights;
use crate::{
    demand::{goes_by_rate, is_wanted},
    due::is_due,
    outcome::Need,
    queue::{CollectedKeys, FetchCause, FetchQueue, FetchRank, FlightRequest},
    verdicts::KeyFetch,
};

/// A request to refresh a stored key, for which no caller waits.
#[derive(Clone, Copy)]
struct BackgroundRefresh<'a> {
    policy: &'a Policy,
    replica: &'a Arc<Replica>,
    key: &'a Key,
    cause: FetchCause,
    need: Need,
}

impl Flights {
    /// Like `request_refresh`, for a caller that has the policy and the replica.
    pub(crate) fn request_refresh_with(
        self: &Arc<Self>,
        policy: &Policy,
        replica: &Arc<Replica>,
        key: &Key,
        cause: FetchCause,
        need: Need,
    ) {
        let refresh = BackgroundRefresh {
            policy,
            replica,
            key,
            cause,
            need,
        };
        self.start_refresh(&refresh, true);
    }

    /// Starts a refresh if the key needs one. With `may_collect`, it may wait for a batch first.
    fn start_refresh(self: &Arc<Self>, refresh: &BackgroundRefresh<'_>, may_collect: bool) {
        let BackgroundRefresh {
            policy,
            replica,
            key,
            cause,
            need,
            ..
        } = *refresh;
        // The due entry is about to be replaced. A flight would hold its turn until that commit.
        if need == Need::IfDue && self.failover.pending(replica, key).is_some() {
            return;
        }
        let found = replica.in_memory(key);
        let now = replica.now();
        let view = match found {
            InMemory::Found(view) => Some(self.node.rules.load().judge(key, view, now)),
            // The key was deleted. Its next reader fetches it.
            InMemory::Absent => return,
            // The flight checks the entry on disk.
            InMemory::Unknown => None,
        };
        let queue = self.queues.get(&policy.upstream);
        if let Some(view) = &view
            && (!self.is_needed(refresh, view, now)
                || may_collect && self.collect(refresh, &queue, view))
        {
            return;
        }
        let due_since = view.as_ref().map_or(0, |view| view.timeline().due_at());
        // Leadership may have lapsed only briefly, and the due cursor has already passed the key.
        let Some(term) = replica.leads() else {
            return queue.pass_over(replica.shard(), due_since);
        };
        // If the queue is full, the key is found again in the due index.
        let request = FlightRequest::new(key, replica, term, need).under(policy);
        let request = view.map_or(request, |view| request.replacing(&view));
        self.join_queue(
            &queue,
            request,
            FetchRank::new(policy, cause),
            Some(due_since),
        );
    }

    fn is_needed(&self, refresh: &BackgroundRefresh<'_>, view: &View, now: Millis) -> bool {
        let BackgroundRefresh {
            policy,
            replica,
            key,
            cause,
            need,
        } = *refresh;
        let may_be_fetched = view.is_live(now) || cause == FetchCause::Always;
        if !may_be_fetched || !is_due(view, policy, now) {
            return false;
        }
        let rules = self.node.rules.load();
        if cause == FetchCause::Due
            && !is_wanted(&self.access_times, key, view, rules.policy_set(), now)
        {
            return false;
        }
        // A background fetch lacks a caller's credentials, and no read would use its result.
        let policies = rules.policy_set();
        let needs_caller = policies.proxy_of(key).is_some_and(|proxy| {
            is_callers(key) || proxy.is_for_outages(key, view, policy, policies.explicit(key), now)
        });
        if needs_caller && need == Need::IfDue && cause != FetchCause::Always {
            return false;
        }
        let fetch = KeyFetch {
            key,
            policy,
            view: Some(view),
            request: None,
        };
        self.outcome_without_fetch(replica, &fetch, need, now)
            .is_none()
    }

    /// Holds back a routine refresh if its upstream batches. Returns false if it must start now.
    fn collect(
        self: &Arc<Self>,
        refresh: &BackgroundRefresh<'_>,
        queue: &FetchQueue,
        view: &View,
    ) -> bool {
        let (key, batch_keys) = (refresh.key, queue.limits().batch.keys);
        let ReadScale::Lifetime(lifetime_ms) = ReadScale::of(view) else {
            return false;
        };
        if batch_keys <= 1
            || !goes_by_rate(key, view, self.node.rules.load().policy_set())
            || refresh.need != Need::IfDue
            || view.is_invalidated()
            || view.failure().is_some()
            || queue.in_flight.read(key).is_some()
            || self
                .breakers
                .upstream_record(refresh.replica, queue.upstream())
                .is_some()
        {
            return false;
        }
        let window = Duration::from_millis(batch_window_ms(lifetime_ms));
        let until = self.node.clock.monotonic() + window;
        match queue.collector.add(key, refresh.cause, until, batch_keys) {
            Some(batch) => self.start_collected(batch),
            None => self.joined.notify_one(),
        }
        true
    }

    pub(super) fn start_collected(self: &Arc<Self>, batch: CollectedKeys) {
        let rules = self.node.rules.load_full();
        for (key, &cause) in &batch {
            if let (Some(policy), Some(replica)) = (rules.policy(key), &self.node.replica_of(key)) {
                let refresh = BackgroundRefresh {
                    policy,
                    replica,
                    key,
                    cause,
                    need: Need::IfDue,
                };
                self.start_refresh(&refresh, false);
            }
        }
    }
}
