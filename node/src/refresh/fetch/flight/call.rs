//! Calls the upstream for one attempt, and applies the policy to its response.

use std::time::Duration;

use futures::FutureExt as _;
use holdfast_proto::{
    content_hash,
    limits::FETCH_TIMEOUT_MAX,
    peer::{Directives, Validators},
    timeline::Millis,
    v1::FailureClass,
};
use holdfast_raft::View;
use tracing::Instrument as _;

use super::FetchAttempt;
use crate::{
    policy::{Matched, OnNotFound, Window, accept::PreviousValue, directives, millis},
    refresh::{
        Refresher,
        fetch::{
            outcome::{FetchOutcome, FetchReport, FetchTimes, Need},
            tags,
        },
    },
    telemetry::trace,
    upstream::{
        CacheDirectives, Content, FetchFailed, FetchParams, Upstream, Value,
        http::reverse::{UNSHARED_NO_STORE, UNSHARED_TYPE},
    },
};

/// The result of an upstream call, after applying the policy.
pub(super) struct CallResult {
    pub(super) body: FetchedBody,
    pub(super) said: CacheDirectives,
    /// The least time until a refresh, if an old `Date` has used up most of the lifetime.
    pub(super) pause: Option<Duration>,
    /// `None` if the cluster cannot store them yet.
    pub(super) directives: Option<Box<Directives>>,
    pub(super) validators: Option<Validators>,
    pub(super) tags: Vec<String>,
    pub(super) took: Duration,
    /// In log time.
    pub(super) answered_at: Millis,
    /// It may come from a replica that lacks a notified change.
    pub(super) may_lag: bool,
}

pub(super) enum FetchedBody {
    New(Value),
    /// The stored value: the upstream confirmed it, or sent an identical one.
    Same(View),
    Nothing,
}

impl CallResult {
    /// Returns the size of the body that is held until the commit.
    pub(super) fn bytes(&self) -> usize {
        match &self.body {
            FetchedBody::New(value) => value.body.len(),
            FetchedBody::Same(_) | FetchedBody::Nothing => 0,
        }
    }

    /// Adds this response's times to the outcome that it led to.
    pub(super) fn report(&self, outcome: FetchOutcome) -> FetchReport {
        let age = millis(self.took.saturating_add(self.said.age));
        let times = FetchTimes {
            fetched_at: self.answered_at.saturating_sub(age),
            answered_at: self.answered_at,
        };
        FetchReport {
            outcome,
            times: Some(times),
        }
    }

    fn nothing(tags: Vec<String>, took: Duration, answered_at: Millis) -> Self {
        Self {
            body: FetchedBody::Nothing,
            said: CacheDirectives::default(),
            pause: None,
            directives: None,
            validators: None,
            tags,
            took,
            answered_at,
            may_lag: false,
        }
    }
}

impl Refresher {
    pub(super) async fn call(
        &self,
        upstream: &Upstream,
        round: &FetchAttempt<'_>,
        matched: &Matched<'_>,
    ) -> Result<CallResult, FetchFailed> {
        let key = &round.flight.key;
        // A key with invalid tags is refused without a call, like one that yields no valid URL.
        let of_policy = matched.tags(key).ok_or(FailureClass::Refused)?;
        let span = trace::part(|| upstream.span());
        let headers = span.in_scope(trace::headers);
        // Before the check for a gap, which fences the flights that are already marked.
        round.flight.called();
        // A 304 keeps the stored tags, so revalidate only if they still match the policy's.
        let stored = round
            .stored
            .filter(|stored| !round.source.differs_from(stored));
        let known = stored
            .filter(|stored| !self.needs_full_fetch(round, stored))
            .filter(|stored| stored.tags().to_vec().starts_with(&of_policy))
            .filter(|stored| round.can_apply_not_modified(stored))
            .and_then(View::validators)
            .map(|known| tags::marked(&known, &of_policy));
        let (began, asked_at) = (self.clock.monotonic(), round.flight.replica.now());
        let requested_ms = self.clock.wall_ms();
        round.flight.set_conditional(known.is_some());
        let lagging_calls = upstream.lagging_calls();
        let params = FetchParams {
            key,
            captures: matched.captures.as_slice(),
            headers: &headers,
            known: known.as_ref(),
            is_waited_for: round.flight.has_waiters(),
        };
        let call = match round.proxy {
            Some(proxy) => self.fetch_proxied(upstream, proxy, round, params).boxed(),
            None => upstream.fetch_with_directives(params).boxed(),
        };
        let called = tokio::time::timeout(FETCH_TIMEOUT_MAX, call.instrument(span)).await;
        let called = called.unwrap_or(Err(FailureClass::Timeout.into()));
        let may_lag = upstream.lagging_calls() != lagging_calls;
        let http_directives = called.as_ref().ok().and_then(|(_, directives)| *directives);
        let called = called.map(|(fetched, _)| fetched);
        let took = self.clock.monotonic().saturating_sub(began);
        round.queue.metrics.called((&called).into(), took);
        // Log time may run slow. The fetch must not appear to begin earlier than it did, or the
        // read that triggered it would count as a read of the new value.
        let answered_at = round.flight.replica.now();
        let passed = answered_at.saturating_sub(asked_at);
        let took_in_log_time = took.min(Duration::from_millis(passed));
        let mut fetched = match called {
            Err(failed) if !may_lag && self.accepts_not_found(upstream, round, &failed) => {
                return Ok(CallResult::nothing(
                    of_policy,
                    took_in_log_time,
                    answered_at,
                ));
            }
            called => called?,
        };
        // No validator may later confirm a value that may lack a change.
        let validators = fetched.validators.filter(|_| !may_lag);
        let validators = validators.map(|new| tags::marked(&new, &of_policy));
        let own_tags = std::mem::take(&mut fetched.said.tags);
        let can_revalidate = round.flight.replica.can_revalidate();
        let received =
            http_directives.unwrap_or_else(|| directives::from_cache_directives(&fetched.said));
        let inherited = stored
            .filter(|_| fetched.content == Content::Unchanged)
            .and_then(View::directives);
        let directives = directives::merge(inherited.unwrap_or_default(), received);
        let mut said = round.policy.heeded(CacheDirectives {
            age: fetched.said.age,
            no_store: fetched.said.no_store,
            ..directives::resolve(&directives, round.policy, round.explicit)
        });
        let pause = directives::count_date(&mut said, &received, requested_ms);
        // A timeline cannot begin before the epoch, and the excess would count as freshness.
        said.age = said.age.min(Duration::from_millis(asked_at));
        if !can_revalidate {
            said.age = Duration::ZERO;
        }
        directives::limit_to_redirects(&mut said, &received, round.policy);
        let (body, tags) = match fetched.content {
            Content::Unchanged => {
                // "Not modified" is valid only in response to a conditional request.
                let stored = stored.filter(|_| known.is_some());
                let stored = stored.ok_or(FailureClass::Malformed)?;
                (FetchedBody::Same(stored.clone()), stored.tags().to_vec())
            }
            Content::Value(value) => {
                if round.proxy.is_some() {
                    // The response's own body has been judged. No policy stores the marker.
                    said.no_store |= value.content_type == UNSHARED_TYPE;
                } else {
                    let before = round.live.filter(|live| !live.is_negative()).map(before);
                    round.policy.wanted.judge(&value, before)?;
                }
                let tags = tags::joined(of_policy, own_tags).ok_or(FailureClass::Malformed)?;
                let is_known =
                    |stored: &&View| stored.tags().to_vec() == tags && is_same(stored, &value);
                let stored = stored.filter(|stored| !may_lag || stored.validators().is_none());
                match stored.filter(|stored| can_revalidate && is_known(stored)) {
                    Some(stored) => (FetchedBody::Same(stored.clone()), tags),
                    None => (FetchedBody::New(value), tags),
                }
            }
        };
        round.queue.fetch_took(took);
        Ok(CallResult {
            body,
            said,
            pause,
            directives: round.has_directives().then(|| Box::new(directives)),
            validators: validators.filter(|_| can_revalidate),
            tags,
            took: took_in_log_time,
            answered_at,
            may_lag,
        })
    }

    /// Returns whether the value is known or suspected to have changed. Validators can miss a change,
    /// as a `version_query` does if an update leaves its column alone.
    fn needs_full_fetch(&self, round: &FetchAttempt<'_>, stored: &View) -> bool {
        let failures = &round.queue.gate.failures;
        round.flight.need() == Need::Newest
            || stored.is_invalidated()
            || failures.owes_full_fetch(&round.flight.key, stored)
            || self.may_have_changed(&round.policy.upstream, &round.flight.key, stored)
    }

    /// Records whether `no-store` cancels a `stale_if_error` that the operator has asked for.
    pub(super) fn note_no_store(
        &self,
        upstream: &Upstream,
        round: &FetchAttempt<'_>,
        came: &CallResult,
    ) {
        // A proxy also passes on private and large responses, which `origin: ignore` would not store.
        let is_other = round.proxy.is_some()
            && !matches!(&came.body, FetchedBody::New(marker) if marker.body == UNSHARED_NO_STORE);
        let is_cancelled = came.said.no_store
            && !is_other
            && round.explicit.stale_if_error
            && round.policy.stale_if_error != Window::For(Duration::ZERO);
        let (key, now) = (&round.flight.key, self.clock.monotonic());
        if upstream.no_store.record(key, is_cancelled, now)
            && round
                .queue
                .gate
                .may_warn(round.flight.replica.now())
                .is_some()
        {
            tracing::warn!(
                upstream = upstream.name(),
                policy = round.policy.pattern.as_str(),
                "the origin's no-store cancels stale_if_error, so reads fail as soon as the upstream does; set `origin: ignore` to store its values"
            );
        }
    }

    /// Returns whether `failed` is a "not found" that counts as a result rather than a failure.
    fn accepts_not_found(
        &self,
        upstream: &Upstream,
        round: &FetchAttempt<'_>,
        failed: &FetchFailed,
    ) -> bool {
        let (flight, policy) = (round.flight, round.policy);
        let is_not_found =
            failed.class == FailureClass::Status && matches!(failed.status, 404 | 410);
        // A proxy stores the origin's own response instead.
        if !is_not_found || round.proxy.is_some() || !flight.replica.can_revalidate() {
            return false;
        }
        let caches_absence = !policy.negative_ttl.is_zero();
        let Some(live) = round.live.filter(|live| !live.is_negative()) else {
            return caches_absence;
        };
        // Without a notification, or a gap that may have hidden one, a 404 may be the upstream's fault.
        let is_notified = (upstream.has_notifications() && live.is_invalidated())
            || self.may_have_changed(&policy.upstream, &flight.key, live);
        let is_deleted = policy.on_not_found == OnNotFound::Negative
            || (!round.explicit.on_not_found && is_notified);
        is_deleted && (caches_absence || round.has_directives())
    }
}

/// Returns whether `value` equals the stored one, so that only its lifetime needs updating.
fn is_same(stored: &View, value: &Value) -> bool {
    !stored.is_negative()
        && stored.size_bytes() == value.body.len() as u64
        && stored.content_type() == value.content_type
        && stored.content_hash() == content_hash(&value.body)
}

fn before(live: &View) -> PreviousValue<'_> {
    PreviousValue {
        content_type: live.content_type(),
        origin: live.origin(),
        is_empty: live.size_bytes() == 0,
    }
}
