//! Calls the upstream, and applies the policy to its response.

use std::time::Duration;

use holdfast_policy::{Matched, OnNotFound, Window, accept::PreviousValue, directives};
use holdfast_proto::{
    content_hash,
    limits::{FETCH_TIMEOUT_MAX, TAG_BYTES_MAX, TAGS_MAX},
    peer::{Directives, Validators},
    timeline::Millis,
    v1::FailureClass,
};
use holdfast_raft::View;
use holdfast_telemetry::{metrics::upstream::CallOutcome, trace};
use holdfast_upstream::{CacheDirectives, Content, FetchFailed, FetchParams, Fetched, Value};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::{call_context::CallContext, tags};
use crate::{
    flight::result::{CallFailure, CallResult, CallTimes, FetchedBody},
    outcome::Need,
};

impl<T: Into<FetchFailed>> From<T> for CallFailure {
    fn from(failed: T) -> Self {
        Self {
            failed: failed.into(),
            is_callers: false,
        }
    }
}

impl CallContext<'_> {
    /// Calls the upstream, which cancels `silence` if the call becomes late.
    pub(super) async fn call(
        &self,
        matched: &Matched<'_>,
        silence: &CancellationToken,
    ) -> Result<CallResult, FetchFailed> {
        let (flight, upstream, clock) = (self.flight, self.upstream, &self.node.clock);
        // A key with invalid tags is refused without a call, like one that yields no valid URL.
        let policy_tags = matched.tags(&flight.key).ok_or(FailureClass::Refused)?;
        let span = trace::part(|| upstream.span());
        let headers = span.in_scope(trace::headers);
        // Before the check for a gap, which fences the flights that are already marked.
        flight.reporter.set_called(clock.monotonic());
        let known = self.validators_to_send(&policy_tags);
        let (began, began_at) = (clock.monotonic(), flight.replica.now());
        let requested_ms = clock.wall_ms();
        flight.reporter.set_conditional(known.is_some());
        let lagging_calls = upstream.lagging_calls();
        let standby_misses = upstream.standby_misses();
        let params = FetchParams {
            key: &flight.key,
            captures: matched.captures.as_slice(),
            headers: &headers,
            known: known.as_ref(),
            is_waited_for: flight.reporter.has_waiters(),
            silence: Some(silence),
        };
        let call = upstream.fetch(params);
        let result = tokio::time::timeout(FETCH_TIMEOUT_MAX, call.instrument(span)).await;
        let mut result = result.unwrap_or(Err(FailureClass::Timeout.into()));
        let may_lag = upstream.lagging_calls() != lagging_calls;
        let is_from_primary =
            standby_misses.is_some() && upstream.standby_misses() == standby_misses;
        let mut not_found_tags = Vec::new();
        if let Ok(fetched) = &mut result
            && upstream
                .result_tags()
                .is_some_and(|tags| tags.is_null(fetched))
        {
            not_found_tags = std::mem::take(&mut fetched.said.tags);
            result = Err(FetchFailed::NOT_FOUND.because("the query returned null"));
        }
        let latency = clock.monotonic().saturating_sub(began);
        let outcome = match &result {
            Ok(fetched) if fetched.content == Content::Unchanged => CallOutcome::Unchanged,
            Ok(_) => CallOutcome::Value,
            Err(failed) => CallOutcome::Failed(failed),
        };
        // A late call has been counted as a timeout. Its latency may only be the length of a hang.
        let is_late = flight.is_late();
        if !is_late {
            self.queue.metrics.called(outcome, latency);
        }
        let batched = upstream.take_batched_fetches();
        self.queue.metrics.fetches_batched(batched);
        let times = CallTimes {
            requested_ms,
            began_at,
            latency,
            is_conditional: known.is_some(),
            may_lag,
        };
        let fetched = match result {
            Err(failed) if !may_lag && self.accepts_not_found(&failed, is_from_primary) => {
                let answered_at = flight.replica.now();
                let (tags, no_store) = self.entry_tags(&policy_tags, not_found_tags)?;
                return Ok(CallResult {
                    control: CacheDirectives {
                        no_store,
                        ..CacheDirectives::default()
                    },
                    tags,
                    took: times.took(answered_at),
                    answered_at,
                    ..CallResult::default()
                });
            }
            result => result?,
        };
        let http_directives = fetched.http_directives;
        let result = self.interpret(fetched, http_directives, &policy_tags, times)?;
        if !is_late {
            self.queue.record_latency(latency);
        }
        Ok(result)
    }

    /// Applies the policy to the upstream's response.
    pub fn interpret(
        &self,
        mut fetched: Fetched,
        http_directives: Option<Directives>,
        policy_tags: &[String],
        times: CallTimes,
    ) -> Result<CallResult, FailureClass> {
        let CallTimes {
            requested_ms,
            began_at,
            is_conditional,
            may_lag,
            ..
        } = times;
        let answered_at = self.flight.replica.now();
        // No validator may later confirm a value that may lack a change.
        let validators = fetched.validators.take().filter(|_| !may_lag);
        let validators = validators.map(|new| tags::mix_into(&new, policy_tags));
        let received =
            http_directives.unwrap_or_else(|| directives::from_cache_directives(&fetched.said));
        let (directives, mut control, pause) =
            self.resolve_directives(&fetched, received, requested_ms, began_at);
        let own_tags = match fetched.content {
            Content::Value(_) => fetched.said.tags,
            Content::Unchanged => Vec::new(),
        };
        let (tags, no_store) = self.entry_tags(policy_tags, own_tags)?;
        control.no_store |= no_store;
        let (body, tags) = self.body_and_tags(fetched.content, tags, is_conditional, may_lag)?;
        Ok(CallResult {
            patch: None,
            body,
            control,
            pause,
            directives: Some(Box::new(directives)),
            validators,
            tags,
            took: times.took(answered_at),
            answered_at,
            may_lag,
            is_copy: false,
            repeats_body: false,
        })
    }

    /// Returns the stored entry, unless it came from another source.
    fn stored_from_source(&self) -> Option<&View> {
        self.stored.filter(|it| !self.source.differs_from(it))
    }

    pub fn validators_to_send(&self, policy_tags: &[String]) -> Option<Validators> {
        self.stored_from_source()
            .filter(|stored| !self.needs_full_fetch(stored))
            // A 304 keeps the stored tags, so revalidate only if they still match the policy's.
            .filter(|stored| stored.tags().to_vec().starts_with(policy_tags))
            // A 304 may omit the directives, so an entry stored without them is fetched in full once.
            .filter(|stored| stored.directives().is_some())
            .and_then(View::validators)
            .map(|known| tags::mix_into(&known, policy_tags))
    }

    /// Returns the directives to store, their effect under the policy, and [`CallResult::pause`].
    fn resolve_directives(
        &self,
        fetched: &Fetched,
        received: Directives,
        requested_ms: Millis,
        began_at: Millis,
    ) -> (Directives, CacheDirectives, Option<Duration>) {
        let inherited = self
            .stored_from_source()
            .filter(|_| fetched.content == Content::Unchanged)
            .and_then(View::directives);
        let directives = directives::merge(inherited.unwrap_or_default(), received);
        let mut control = self.policy.heeded(CacheDirectives {
            age: fetched.said.age,
            no_store: fetched.said.no_store,
            ..directives::resolve(&directives, self.policy, self.explicit)
        });
        let pause = directives::count_date(&mut control, &received, requested_ms);
        // A timeline cannot begin before the epoch, and the excess would count as freshness.
        control.age = control.age.min(Duration::from_millis(began_at));
        directives::limit_to_redirects(&mut control, &received, self.policy);
        (directives, control, pause)
    }

    /// Returns a response's tags, and whether they keep it from being stored. Without one of its tags, an
    /// entry would outlive that tag's invalidation. An unstored response keeps them all, so that it does
    /// not reach a reader that arrives after one was invalidated.
    fn entry_tags(
        &self,
        policy_tags: &[String],
        own: Vec<String>,
    ) -> Result<(Vec<String>, bool), FailureClass> {
        let Some(settings) = self.upstream.result_tags() else {
            let merged = tags::merge(policy_tags, own).map_err(|_| FailureClass::Malformed)?;
            return Ok((merged, false));
        };
        let unfit = match tags::merge_or_replace(policy_tags, own, &settings.overflow) {
            Ok(merged) => return Ok((merged, false)),
            Err(unfit) => unfit,
        };
        if let Some(suppressed) = self.queue.gate.may_warn(self.flight.replica.now()) {
            tracing::warn!(
                upstream = self.upstream.name(),
                key = self.logged_key(),
                tags = unfit.len(),
                not_told = suppressed,
                "a result is not stored, because an entry holds at most {TAGS_MAX} tags of 1 to {TAG_BYTES_MAX} bytes; \
                 every read of its key runs the query; set `overflow_tags`, or return fewer tags"
            );
        }
        Ok((unfit, true))
    }

    /// Checks the response's content against the policy, and compares it with the stored value.
    fn body_and_tags(
        &self,
        content: Content,
        tags: Vec<String>,
        is_conditional: bool,
        may_lag: bool,
    ) -> Result<(FetchedBody, Vec<String>), FailureClass> {
        let stored = self.stored_from_source();
        let Content::Value(value) = content else {
            // "Not modified" is valid only in response to a conditional request.
            let stored = stored.filter(|_| is_conditional);
            let stored = stored.ok_or(FailureClass::Malformed)?;
            return Ok((FetchedBody::Same(stored.clone()), stored.tags().to_vec()));
        };
        // A proxy has checked the response's own body.
        if self.proxy.is_none() {
            let before = self.live.filter(|live| !live.is_negative()).map(before);
            self.policy.wanted.judge(&value, before)?;
        }
        let is_known = |stored: &&View| stored.tags().to_vec() == tags && is_same(stored, &value);
        let stored = stored.filter(|stored| !may_lag || stored.validators().is_none());
        match stored.filter(is_known) {
            Some(stored) => Ok((FetchedBody::Same(stored.clone()), tags)),
            None => Ok((FetchedBody::New(value), tags)),
        }
    }

    /// Returns whether a value is new, but has the content type and tags that a revalidation keeps.
    pub fn is_patchable(&self, result: &CallResult) -> bool {
        let (FetchedBody::New(value), Some(stored)) = (&result.body, self.stored) else {
            return false;
        };
        stored.content_type() == value.content_type && stored.tags().to_vec() == result.tags
    }

    /// Returns whether the value is known or suspected to have changed. Validators can miss a change,
    /// as a `version_query` does if an update leaves its column alone.
    fn needs_full_fetch(&self, stored: &View) -> bool {
        let failures = &self.queue.gate.failures;
        self.flight.need() == Need::Newest
            || stored.is_invalidated()
            || failures.owes_full_fetch(&self.flight.key, stored)
            || self.may_have_changed(stored)
    }

    fn may_have_changed(&self, entry: &View) -> bool {
        let shard = self.flight.replica.shard();
        self.queue.gaps.may_have_changed(shard, entry)
    }

    /// Records whether `no-store` cancels a `stale_if_error` that the operator has asked for.
    pub fn note_no_store(&self, is_no_store: bool) {
        let is_cancelled = is_no_store
            // A query's result goes unstored only for its tags.
            && self.upstream.result_tags().is_none()
            && self.explicit.stale_if_error
            && self.policy.stale_if_error != Window::For(Duration::ZERO);
        let (key, now) = (&self.flight.key, self.node.clock.monotonic());
        let (gate, replica) = (&self.queue.gate, &self.flight.replica);
        if self.upstream.no_store.record(key, is_cancelled, now)
            && gate.may_warn(replica.now()).is_some()
        {
            tracing::warn!(
                upstream = self.upstream.name(),
                policy = self.policy.pattern.as_str(),
                "the origin's no-store cancels stale_if_error, so reads fail as soon as the upstream does; set `origin: ignore` to store its values"
            );
        }
    }

    /// Returns whether `failed` is a "not found" that counts as a result rather than a failure.
    /// `is_from_primary` means that a database's primary reported it.
    fn accepts_not_found(&self, failed: &FetchFailed, is_from_primary: bool) -> bool {
        let policy = self.policy;
        let is_not_found =
            failed.class == FailureClass::Status && matches!(failed.status, 404 | 410);
        if !is_not_found {
            return false;
        }
        let caches_absence = !policy.negative_ttl.is_zero();
        let Some(live) = self.live.filter(|live| !live.is_negative()) else {
            return caches_absence;
        };
        // Without a notification, or a gap that may have hidden one, a 404 may be the upstream's fault, and is
        // left to `denials`.
        let is_notified = (self.upstream.has_notifications() && live.is_invalidated())
            || self.may_have_changed(live);
        policy.on_not_found == OnNotFound::Negative
            || (!self.explicit.on_not_found && (is_notified || is_from_primary))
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
