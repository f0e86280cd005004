//! The call that a flight makes, and what its result means for the log, the waiters and the key's backoff.

use std::time::Duration;

use bytes::Bytes;
use holdfast_policy::{
    Policy, directives,
    proxy::ProxySettings,
    refresh_point::{RefreshPoint, allow_for_a_read, fit_interval, is_same_expiry},
    source::SourceHash,
};
use holdfast_proto::{
    Revision,
    limits::VALUE_BYTES_MAX,
    peer::{self, CommitFetch, commit_fetch},
    timeline::{Millis, after},
    v1::{FailureClass, Origin},
};
use holdfast_raft::View;
use holdfast_telemetry::masking::logged_key;
use holdfast_upstream::{
    BreakerSettings, FetchFailed, Upstream, cause,
    directives::{ExplicitSettings, millis},
    http::reverse::key::is_callers,
};

use super::result::{CallFailure, CallResult, FetchedBody};
use crate::{
    breaker::health::indicates_outage,
    context::{NO_TERM, NodeContext},
    outcome::{FetchOutcome, FetchReport, NOT_FOUND_TYPE, Need},
    queue::{FetchQueue, Flight},
};

/// How soon a value from a lagging replica is due for another fetch.
const LAGGING_REFRESH_MS: Millis = 5_000;

/// The settings and the stored entry with which one call is made and judged.
pub struct CallContext<'a> {
    pub node: &'a NodeContext,
    pub flight: &'a Flight,
    pub queue: &'a FetchQueue,
    pub upstream: &'a Upstream,
    pub policy: &'a Policy,
    pub explicit: ExplicitSettings,
    pub source: SourceHash,
    /// The HTTP proxy whose key this is.
    pub proxy: Option<&'a ProxySettings>,
    /// The term in which the result is committed, or `NO_TERM` in failover mode.
    pub term: u64,
    pub started: Revision,
    /// The call probes an upstream whose breaker is half open.
    pub is_probe: bool,
    /// The stored entry, even if it is kept only for revalidation.
    pub stored: Option<&'a View>,
    /// The stored entry, if it may be served.
    pub live: Option<&'a View>,
}

pub struct FlightResult {
    pub report: FetchReport,
    /// A failure to replicate.
    pub to_log: Option<CommitFetch>,
}

impl<T: Into<FetchReport>> From<T> for FlightResult {
    fn from(report: T) -> Self {
        Self {
            report: report.into(),
            to_log: None,
        }
    }
}

impl CallContext<'_> {
    /// Returns whether a reload has changed what the same upstream fetches for the key.
    pub fn is_redefined(&self) -> bool {
        let rules = self.node.rules.load();
        let (current, source) = rules.policy_set().sourced(&self.flight.key);
        source != self.source && current.is_some_and(|it| it.upstream == self.policy.upstream)
    }

    pub(crate) fn logged_key(&self) -> String {
        logged_key(&self.flight.key, self.policy.redact_keys)
    }

    pub fn value_bytes_max(&self) -> u64 {
        let of_proxy = |proxy: &ProxySettings| proxy.value_bytes_max(self.policy, self.explicit);
        let bytes = self.proxy.map_or(self.policy.max_value_bytes, of_proxy);
        bytes.min(VALUE_BYTES_MAX as u64)
    }

    /// Returns why the result may not be stored, if so.
    pub fn refusal(&self, response: &CallResult) -> Option<FailureClass> {
        let bytes_max = self.value_bytes_max();
        match &response.body {
            _ if response.control.no_store => Some(FailureClass::NoStore),
            FetchedBody::Nothing if self.policy.negative_ttl.is_zero() => {
                Some(FailureClass::Unspecified)
            }
            FetchedBody::New(value) if value.body.len() as u64 > bytes_max => {
                Some(FailureClass::TooLarge)
            }
            _ => None,
        }
    }

    /// Returns whether the stored entry must go although `response` is not stored in its place.
    pub(crate) fn is_withdrawn_by(&self, response: &CallResult) -> bool {
        let is_superseded = |stored: &View| match response.body {
            FetchedBody::Nothing => !stored.is_negative() || response.control.no_store,
            FetchedBody::New(_) | FetchedBody::Same(_) => response.control.no_store,
        };
        self.stored.is_some_and(is_superseded)
    }

    /// Builds the commit's payload and its metric label. An unchanged value only gets a new
    /// lifetime, and a proxy's unchanged response also its new head. The value has aged by `waited`
    /// since the upstream's response.
    pub fn result(
        &self,
        response: &CallResult,
        waited: Duration,
    ) -> (commit_fetch::Result, &'static str) {
        let known = match &response.body {
            FetchedBody::Same(stored) => stored.validators(),
            FetchedBody::New(_) | FetchedBody::Nothing => None,
        };
        let mut lifetime =
            self.lifetime(response, response.validators.is_some() || known.is_some());
        let took_ms = millis(response.took.saturating_add(waited));
        let age_ms = millis(response.control.age);
        self.allow_for_late_commit(&mut lifetime, response, waited);
        let source = self.source.stored();
        let patched = self.stored.filter(|_| response.patch.is_some());
        match (&response.body, patched) {
            (FetchedBody::Same(stored), _) | (_, Some(stored)) => {
                let new = response.validators.as_ref();
                let new = new.filter(|&new| known.as_ref() != Some(new));
                let revalidated = peer::Revalidated {
                    lifetime: Some(lifetime),
                    took_ms,
                    age_ms,
                    content_hash: stored.content_hash(),
                    validators: new.cloned(),
                    directives: response.directives.clone(),
                    patch: response.patch.clone().map(Box::new),
                    source,
                };
                let result = commit_fetch::Result::Revalidated(revalidated);
                (result, "revalidated")
            }
            (FetchedBody::New(value), None) => {
                let fetched = peer::Fetched {
                    value: value.body.clone(),
                    content_type: value.content_type.clone(),
                    tags: response.tags.clone(),
                    lifetime: Some(lifetime),
                    took_ms,
                    age_ms,
                    validators: response.validators.clone(),
                    directives: response.directives.clone(),
                    source,
                };
                (commit_fetch::Result::Fetched(fetched), "stored")
            }
            (FetchedBody::Nothing, None) => {
                let latency = self.queue.average_latency();
                let (point, random) = self.refresh_point(response, false);
                let mut lifetime = self.policy.negative_lifetime_with(point, random, latency);
                // An outage still finds a record deleted. Keys that never had a value are too many to keep.
                let had_value =
                    |live: &View| !live.is_negative() || live.timeline().stale_if_error > 0;
                if self.live.is_some_and(had_value) {
                    lifetime.stale_if_error_ms = self.policy.stale_if_error.as_millis();
                }
                let not_found = peer::NotFound {
                    lifetime: Some(lifetime),
                    took_ms,
                    tags: response.tags.clone(),
                    source,
                };
                (commit_fetch::Result::NotFound(not_found), "negative")
            }
        }
    }

    /// Returns the policy's refresh point, and the random number for the lifetime's jitter.
    fn refresh_point(&self, response: &CallResult, after_miss: bool) -> (RefreshPoint, f64) {
        if !self.explicit.refreshes_by_rate {
            return (RefreshPoint::Early { after_miss }, rand::random());
        }
        // Jitter costs calls, and once is enough to spread keys that were loaded together.
        let is_refetched = self.live.is_some_and(|it| it.origin() == Origin::Fetched);
        let random = if is_refetched { 0.0 } else { rand::random() };
        let caching = (!matches!(response.body, FetchedBody::Nothing)).then_some(&response.control);
        if self.policy.is_short_lived(caching) {
            return (RefreshPoint::Early { after_miss }, random);
        }
        let is_batched = self.upstream.limits().batch.keys > 1;
        (RefreshPoint::Late { is_batched }, random)
    }

    /// Returns the refresh point if the source gives the response the same expiry as the stored value, as a
    /// CDN or a fixed `Expires` does.
    fn repeated_expiry(&self, response: &CallResult) -> Option<RefreshPoint> {
        let (policy, live) = (self.policy, self.live?);
        let stored = policy.heeded(directives::resolve(
            &live.directives()?,
            policy,
            self.explicit,
        ));
        let began_at = response.answered_at.saturating_sub(millis(response.took));
        let fetched_at = began_at.saturating_sub(millis(response.control.age));
        let new = after(fetched_at, policy.source_lifetime(&response.control)?);
        let old_lifetime = stored.lifetime.unwrap_or(policy.ttl);
        let old_lifetime = stored
            .ends_in
            .map_or(old_lifetime, |it| it.min(old_lifetime));
        let old = after(live.timeline().fetched_at, millis(old_lifetime));
        let elapsed = began_at.saturating_sub(live.changed_at());
        let max_age = |directives: &peer::Directives| directives.cache_control?.max_age_ms;
        let ages = max_age(response.directives.as_ref()?).zip(max_age(&live.directives()?));
        let counts_down = ages.is_some_and(|(new, old)| new < old);
        is_same_expiry(old, new, elapsed).then_some(RefreshPoint::AtExpiry { counts_down })
    }

    pub fn lifetime(&self, response: &CallResult, has_validators: bool) -> peer::Lifetime {
        let (point, random) = match self.repeated_expiry(response) {
            Some(point) => (point, 0.0),
            None => self.refresh_point(response, self.live.is_none()),
        };
        // One endpoint can be much slower than its upstream's average.
        let latency = self.queue.average_latency().max(response.took);
        let mut lifetime = self
            .policy
            .lifetime_with(point, &response.control, random, latency);
        if let Some(pause) = response.pause {
            directives::pace(&mut lifetime, response.control.age, pause, self.policy);
        }
        if response.may_lag {
            lifetime.fresh_ms = 0;
            lifetime.refresh_after_ms = lifetime.refresh_after_ms.min(LAGGING_REFRESH_MS);
        }
        // Without validators there is no point in keeping the value for revalidation.
        if !has_validators {
            lifetime.keep_ms = 0;
        }
        self.adjust_lifetime(&mut lifetime, response);
        if response.pause.is_none() {
            self.avoid_waits(&mut lifetime, point, response);
        }
        lifetime
    }

    /// Lets the refresh of a value with little or no stale window end before its readers have to wait.
    fn avoid_waits(
        &self,
        lifetime: &mut peer::Lifetime,
        point: RefreshPoint,
        response: &CallResult,
    ) {
        let needs_read = self.proxy.is_some() && is_callers(&self.flight.key);
        if needs_read
            && lifetime.stale_while_revalidate_ms == 0
            && matches!(point, RefreshPoint::Late { .. })
        {
            allow_for_a_read(lifetime, response.control.age);
        }
        if !self.explicit.min_refresh_interval {
            fit_interval(lifetime, response.control.age, response.took);
        }
    }

    /// Gives the waiters a value that is not stored.
    pub async fn hand_over(
        &self,
        response: &CallResult,
        class: FailureClass,
    ) -> Option<FlightResult> {
        if self.has_changed(response).await {
            return self.overtaken(response, class).await;
        }
        let to_log = self.note_unstored(response, class);
        let outcome = self.unstored(response, class).await;
        let report = response.report(outcome.unwrap_or(FetchOutcome::Overloaded));
        Some(FlightResult { report, to_log })
    }

    /// Records that a value was not stored, and returns the failure to replicate. The key backs off only
    /// if it has an entry. Without one, the next reader may fetch again.
    pub(crate) fn note_unstored(
        &self,
        response: &CallResult,
        class: FailureClass,
    ) -> Option<CommitFetch> {
        if self.live.is_none() {
            self.note_first_unstored(class, response.bytes());
            return None;
        }
        let failed = FetchFailed::from(class);
        self.failed(failed, &cause::describe(&failed)).to_log
    }

    /// Returns the outcome for waiters when the value is not stored, or not in time.
    pub(crate) async fn unstored(
        &self,
        response: &CallResult,
        class: FailureClass,
    ) -> Option<FetchOutcome> {
        let (value, content_type) = match &response.body {
            FetchedBody::Nothing if response.control.no_store => {
                return Some(self.unstored_not_found(response));
            }
            FetchedBody::Nothing => return None,
            FetchedBody::New(value) => (value.body.clone(), value.content_type.clone()),
            FetchedBody::Same(same) => (self.value_of(same).await?, same.content_type().to_owned()),
        };
        Some(FetchOutcome::Unstored {
            value,
            content_type,
            tags: response.tags.clone(),
            started: self.started,
            class,
        })
    }

    /// Returns the outcome for waiters when a "not found" is not stored.
    pub(crate) fn unstored_not_found(&self, response: &CallResult) -> FetchOutcome {
        FetchOutcome::Unstored {
            value: Bytes::new(),
            content_type: NOT_FOUND_TYPE.to_owned(),
            tags: response.tags.clone(),
            started: self.started,
            class: FailureClass::Unspecified,
        }
    }

    /// Returns the value of an entry that the upstream has confirmed, unless it is no longer at hand.
    async fn value_of(&self, same: &View) -> Option<Bytes> {
        if let Some(value) = same.value() {
            return Some(value);
        }
        let stored = self.flight.replica.read(&self.flight.key).await.ok()??;
        stored
            .value()
            .filter(|_| stored.content_hash() == same.content_hash())
    }

    /// Records that a key's first value was not stored. No value is lost, but every read costs a call.
    pub fn note_first_unstored(&self, class: FailureClass, bytes: usize) {
        // A failed commit is logged where it happens.
        if class == FailureClass::Unspecified {
            return;
        }
        let (key, now) = (&self.flight.key, self.flight.replica.now());
        let failure = self.queue.gate.failures.note_unstored(key, class, now);
        // `no-store` is the upstream's choice, and matters only to `note_no_store`.
        if class == FailureClass::TooLarge
            && failure.count.is_power_of_two()
            && let Some(suppressed) = self.queue.gate.may_warn(now)
        {
            tracing::warn!(
                upstream = &**self.queue.upstream(),
                key = self.logged_key(),
                bytes,
                max_value_bytes = self.policy.max_value_bytes,
                in_a_row = failure.count,
                not_told = suppressed,
                "a fetched value is too large to store; every read of its key calls the upstream"
            );
        }
    }

    pub fn failed(&self, failure: impl Into<CallFailure>, cause: &str) -> FlightResult {
        let CallFailure { failed, is_callers } = failure.into();
        let now = self.flight.replica.now();
        let (gate, key) = (&self.queue.gate, &self.flight.key);
        let is_owed = |stored| gate.failures.owes_full_fetch(key, stored);
        let owes_full_fetch =
            self.flight.need() == Need::Newest || self.stored.is_some_and(is_owed);
        let mut policy = self.backoff_policy(now);
        // The breaker spaces its probes. Their keys are often the most read, and a growing backoff would
        // keep them stale long after the outage.
        if self.is_probe && indicates_outage(&failed) {
            policy.to_mut().retry_multiplier = 1.0;
        }
        if let Some(delay) = self.bounded_backoff(&policy, now) {
            let policy = policy.to_mut();
            policy.retry_base = Some(delay);
            policy.retry_multiplier = 1.0;
        }
        let recorded = gate.failed(key, self.live, &policy, &failed, now, rand::random());
        if owes_full_fetch {
            gate.failures.owe_full_fetch(key);
        }
        let failure = recorded.failure;
        let wait_ms = failure.next_attempt_ms.saturating_sub(now);
        if !is_callers && let Some(suppressed) = gate.may_warn(now) {
            tracing::warn!(
                upstream = &**self.queue.upstream(),
                key = self.logged_key(),
                failure = %failed,
                cause,
                in_a_row = failure.count,
                next_attempt = ?Duration::from_millis(wait_ms),
                has_value = self.live.is_some(),
                not_told = suppressed,
                "a fetch failed"
            );
        }
        // After a failed commit, replicating the failure would fail too.
        let is_logged = recorded.is_logged && !failure.is_of_commit() && self.term != NO_TERM;
        let to_log = is_logged.then(|| {
            self.commit(commit_fetch::Result::Failed(peer::FetchFailed {
                class: failure.class.into(),
                status: failure.status,
                count: failure.count,
                retry_after_ms: wait_ms,
            }))
        });
        FlightResult {
            report: FetchOutcome::Failed(failure).into(),
            to_log,
        }
    }

    /// Returns a shorter delay than the policy's, if that would hide the origin's recovery from the
    /// readers of a value past its stale window.
    fn bounded_backoff(&self, policy: &Policy, now: Millis) -> Option<Duration> {
        let live = self.live.filter(|_| !self.explicit.retry_cap)?;
        let window_left = Duration::from_millis(live.timeline().stale_until().saturating_sub(now));
        let longest = window_left.max(BreakerSettings::DEFAULT.open);
        let earlier = self.queue.gate.failures.last(&self.flight.key, self.live);
        let count = earlier.map_or(0, |failure| failure.count).saturating_add(1);
        (policy.retry_delay(count, 1.0) > longest).then_some(longest)
    }

    /// Records a "not found" that has removed the entry, as the failure of a key without a value.
    pub(crate) fn not_found(&self) -> FlightResult {
        let emptied = CallContext {
            stored: None,
            live: None,
            ..*self
        };
        emptied.failed(
            FetchFailed::NOT_FOUND,
            "the upstream no longer has the value",
        )
    }

    /// Records how late the refresh was, and how long the old value had left.
    pub fn measure(&self) {
        let Some(live) = self.live.filter(|live| live.origin() != Origin::Plain) else {
            return;
        };
        let (timeline, now) = (live.timeline(), self.flight.replica.now());
        let past = |instant: Millis| Duration::from_millis(now.saturating_sub(instant));
        // A refresh that was requested before the key was due is not measured.
        if now >= timeline.due_at() {
            let runway = timeline.expires_in(now).map(Duration::from_millis);
            self.queue
                .metrics
                .refreshed(past(timeline.due_at()), runway);
        }
    }

    pub(crate) fn commit(&self, result: commit_fetch::Result) -> CommitFetch {
        CommitFetch {
            key: self.flight.key.clone().into(),
            fetch_started_revision: self.started,
            term: self.term,
            result: Some(result),
            fetched_by: self.flight.replica.node_id(),
        }
    }
}
