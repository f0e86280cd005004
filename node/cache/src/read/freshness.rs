//! Decides whether a stored entry is served, or what the read waits for.
//!
//! | Entry | Result |
//! |--|--|
//! | any, with `only_if_cached` | the entry or MISS; no fetch |
//! | absent or expired | MISS without an upstream; otherwise a wait of up to `hard_timeout`, or PLACEHOLDER |
//! | fresh or stale | the entry; past its refresh point, the refresher is told |
//! | stale, and it must be revalidated | a wait; the entry only if the upstream fails |
//! | past `stale_while_revalidate`, or invalidated under a policy that sets none | a wait for its refresh, then the entry |
//!
//! A read with an entry does not wait while the origin is failing for it.
//! In failover mode, the overlay's entry takes the place of the stored one if the read allows that.
//! An entry from a source that this node has given up counts as invalidated.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_error::Error;
use holdfast_fetch::{Refresher, due::is_due};
use holdfast_policy::{
    Policy, Read,
    rules::{CurrentRules, FetchingPolicy, Rules},
};
use holdfast_proto::{
    Key,
    peer::TxnOpResult,
    timeline::{Millis, Phase},
    v1,
};
use holdfast_raft::{Replica, View};
use holdfast_telemetry::metrics::{Metrics, usage::ReadState};
use holdfast_upstream::http::reverse::is_response;

use super::{
    ShardRead, Stage,
    answer::{self, UpstreamStatus},
    hits::is_plain_hit,
    options::FetchOptions,
    session::{last_change, reflects_replica},
};
use crate::{checked_key, read::provenance::ForwardReason};

part! {
    /// Turns stored entries into answers, and reports the reads to the refresher.
    pub(crate) struct Evaluator {
        rules: CurrentRules,
        refresher: Arc<Refresher>,
        metrics: Arc<Metrics>,
    }
}

impl Evaluator {
    /// Evaluates an entry like [`Self::evaluate`], and records the change that the answer reflects.
    #[inline]
    pub(super) fn evaluate_in_session(
        &self,
        shard: &mut ShardRead,
        rules: &Rules,
        fetch: &FetchOptions,
        key: &Key,
        view: Option<View>,
    ) -> Result<v1::Answer, Stage> {
        let fetching = rules.fetching(key);
        let changed = last_change(&shard.replica, key, view.as_ref());
        let (replica, now) = (&**shard.replica, shard.now);
        if fetch.takes_any_fresh_value()
            && let Some(view) = &view
            && is_plain_hit(&self.refresher, replica, fetching, view, now)
        {
            let reads = self.refresher.reads();
            reads.note_hit(replica, key, view, fetching.is_some(), now);
            if let Some(reads) = fetch.counters(rules, fetching) {
                reads.count(ReadState::Fresh, key);
            }
            shard.local_keys += 1;
            shard.require(changed);
            let status = self.upstream_status(key, false, fetching.map(|it| it.policy));
            return Ok(answer::stored(view, now, status));
        }
        let evaluated = self.evaluate(shard, rules, fetching, fetch, key, view);
        if let (Some(reads), Ok(answer)) = (fetch.counters(rules, fetching), &evaluated) {
            reads.count(ReadState::of(answer, false), key);
        }
        if evaluated.as_ref().is_ok_and(reflects_replica) {
            shard.require(changed);
        }
        evaluated
    }

    /// Returns the answer for an entry, or the stage in which the read waits for the upstream.
    #[inline]
    fn evaluate(
        &self,
        shard: &mut ShardRead,
        rules: &Rules,
        fetching: Option<FetchingPolicy<'_>>,
        fetch: &FetchOptions,
        key: &Key,
        view: Option<View>,
    ) -> Result<v1::Answer, Stage> {
        shard.local_keys += 1;
        let (now, policy) = (shard.now, fetching.map(|it| it.policy));
        let source = fetching.map(|it| it.source).unwrap_or_default();
        let node = self.refresher.context();
        let is_failing_over = policy.is_some() && node.is_key_failing_over(&shard.replica, key);
        let uses_overlay = is_failing_over && fetch.allows_overlay;
        let may_fetch = uses_overlay || !is_failing_over;
        let view = self.current_view(&shard.replica, key, view, uses_overlay);
        let view = view.map(|view| rules.judge_against(source, view, now));
        let phase = view.as_ref().map(|view| view.phase(now));
        let live = view.filter(|view| view.is_live(now));
        let is_young = |view: &View| fetch.accepts_age(view, now);
        if fetch.only_if_cached {
            return Ok(match live.filter(is_young) {
                Some(view) => self.stored_answer(key, &view, now, policy),
                None => answer::miss(self.absent_upstream_status(key, policy)),
            });
        }
        let wait = match (live, policy) {
            (None, Some(policy)) if fetch.is_async(policy) => {
                let refreshing = may_fetch && self.refresher.fetch_behind(key, policy);
                let status = UpstreamStatus {
                    refreshing,
                    ..self.absent_upstream_status(key, Some(policy))
                };
                return Ok(answer::placeholder(policy, status));
            }
            (live, Some(_)) if fetch.no_cache && rules.may_recheck(key, live.as_ref(), now) => {
                Wait::Refetch(live)
            }
            (Some(live), Some(_)) if !is_young(&live) => Wait::Refetch(Some(live)),
            (live, Some(policy))
                if policy.read == Read::NetworkFirst
                    && rules.may_recheck(key, live.as_ref(), now) =>
            {
                Wait::NetworkFirst(live)
            }
            (Some(live), Some(policy))
                if rules.must_revalidate(key, &live, policy, now)
                    && self.may_wait(key, &live, policy, policy.hard_timeout) =>
            {
                Wait::Revalidation(live)
            }
            (Some(live), Some(policy))
                if (phase == Some(Phase::StaleOnError)
                    || rules.ends_at_invalidation(key, &live, now))
                    && may_fetch
                    && let limit = refresh_wait(fetch, policy)
                    && self.may_wait(key, &live, policy, limit) =>
            {
                Wait::Refresh(live, limit)
            }
            (Some(live), policy) if is_young(&live) => {
                return Ok(self.serve(key, &live, now, policy, uses_overlay));
            }
            (_, Some(_)) => Wait::Miss,
            (_, None) => {
                let compare = || self.refresher.judged_by(&shard.replica, rules).is_some();
                // The leader's policies may give the key an upstream.
                if !*shard.leader_policies_differ.get_or_insert_with(compare) {
                    return Ok(answer::miss(UpstreamStatus::default()));
                }
                Wait::Miss
            }
        };
        let reason = wait.reason(phase);
        Err(Stage::Upstream(Box::new(wait), reason))
    }

    /// Applies the changes that the refresher knows to a stored entry, or replaces it with the overlay's.
    #[inline]
    fn current_view(
        &self,
        replica: &Replica,
        key: &Key,
        view: Option<View>,
        uses_overlay: bool,
    ) -> Option<View> {
        let failover = self.refresher.failover();
        let view = view.map(|view| failover.with_known_changes(replica, key, view));
        let overlaid = uses_overlay.then(|| failover.overlaid(replica, key));
        overlaid.flatten().or(view)
    }

    /// Returns whether a read of a stale value goes on to wait.
    fn may_wait(&self, key: &Key, view: &View, policy: &Policy, limit: Duration) -> bool {
        !limit.is_zero() && self.refresher.is_worth_waiting(key, view, policy, limit)
    }

    /// Returns the upstream status of a key that has a value. `due` means past its refresh point.
    pub(crate) fn upstream_status<'p>(
        &self,
        key: &Key,
        due: bool,
        policy: Option<&'p Policy>,
    ) -> UpstreamStatus<'p> {
        match policy {
            Some(policy) => UpstreamStatus {
                upstream: &policy.upstream,
                refreshing: due && self.refresher.is_refreshing(key, policy),
                failure: due
                    .then(|| self.refresher.breakers().restriction(key, policy))
                    .flatten(),
            },
            None => UpstreamStatus::default(),
        }
    }

    /// Returns the upstream status of a key that has no value.
    pub(crate) fn absent_upstream_status<'p>(
        &self,
        key: &Key,
        policy: Option<&'p Policy>,
    ) -> UpstreamStatus<'p> {
        match policy {
            Some(policy) => UpstreamStatus {
                upstream: &policy.upstream,
                refreshing: self.refresher.is_refreshing(key, policy),
                failure: self.refresher.breakers().why_absent(key, policy),
            },
            None => UpstreamStatus::default(),
        }
    }

    /// Builds the answer for a stored entry, and reports the read to the refresher.
    #[inline]
    pub(super) fn serve(
        &self,
        key: &Key,
        view: &View,
        now: Millis,
        policy: Option<&Policy>,
        uses_overlay: bool,
    ) -> v1::Answer {
        if let Some(policy) = policy {
            // A refresh hint is useless during backoff.
            let failure = view.failure();
            let is_held_back = failure.is_some_and(|failure| now < failure.next_attempt_ms);
            let due = is_due(view, policy, now);
            let reads = self.refresher.reads();
            reads.note_served(key, view, due && !is_held_back);
            if due && uses_overlay {
                // Failures in failover mode are not recorded in the entry.
                let flights = self.refresher.flights();
                let failure = flights.refresh_into_overlay(key, view, policy);
                let mut served = self.stored_answer(key, view, now, Some(policy));
                if let Some(failure) = failure {
                    served.last_error = Some(Box::new(answer::last_error(failure)));
                }
                return served;
            }
        }
        self.stored_answer(key, view, now, policy)
    }

    /// Builds the answer for a stored entry without triggering a refresh.
    #[inline]
    pub(crate) fn stored_answer(
        &self,
        key: &Key,
        view: &View,
        now: Millis,
        policy: Option<&Policy>,
    ) -> v1::Answer {
        if policy.is_none() {
            self.refresher.reads().note_use(key, view);
        }
        let due = policy.map_or_else(
            // Readers of a value computed under a lease need to know when it is due.
            || view.is_due(now),
            |policy| is_due(view, policy, now),
        );
        let fresh_until = view.timeline().fresh_until;
        // A proxy also reads responses that it does not serve, and so counts those that it does by itself.
        if now >= fresh_until && !is_response(view.content_type()) {
            let past = Duration::from_millis(now - fresh_until);
            self.metrics.served_stale(past);
        }
        v1::Answer {
            refresh_due: due,
            ..answer::stored(view, now, self.upstream_status(key, due, policy))
        }
    }

    /// Builds the answer for a Get that a transaction ran at the log time `at`.
    pub(crate) fn txn_answer(
        &self,
        key: Bytes,
        result: TxnOpResult,
        at: Millis,
    ) -> Result<v1::Answer, Error> {
        let key = checked_key(key)?;
        let rules = self.rules.load_full();
        let policy = rules.policy(&key);
        Ok(match result.entry {
            Some(entry) => v1::Answer {
                value: result.value,
                ..self.stored_answer(&key, &rules.judge(&key, View::from(*entry), at), at, policy)
            },
            None => answer::miss(self.absent_upstream_status(&key, policy)),
        })
    }
}

/// Returns how long a read waits for the refresh of a value that is no longer served at once.
fn refresh_wait(fetch: &FetchOptions, policy: &Policy) -> Duration {
    // Such a read would not even wait without a value.
    if fetch.is_async(policy) {
        policy.soft_timeout
    } else {
        policy.refresh_wait()
    }
}

/// Why a read waits for the upstream, with the value that is stored meanwhile.
pub(crate) enum Wait {
    /// No value can be served.
    Miss,
    /// The value is invalidated, or past `stale_while_revalidate`. It is served if the fetch takes longer than this.
    Refresh(View, Duration),
    /// The request rules out the stored value.
    Refetch(Option<View>),
    /// The policy asks the upstream first, and falls back to the stored value.
    NetworkFirst(Option<View>),
    /// The stale value may be served only if the upstream fails.
    Revalidation(View),
}

impl Wait {
    /// Returns why the read asks for a fetch, given the phase of the stored entry.
    pub(super) fn reason(&self, phase: Option<Phase>) -> ForwardReason {
        match (phase, self) {
            (None, _) => ForwardReason::Miss,
            (Some(Phase::Fresh), Self::NetworkFirst(_)) => ForwardReason::Policy,
            (Some(Phase::Fresh), _) => ForwardReason::Request,
            (Some(_), _) => ForwardReason::Stale,
        }
    }
}
