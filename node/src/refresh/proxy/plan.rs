//! Decides whether a read reuses the stored response, is refused, or calls the origin, and how long it waits.
//!
//! By default, earlier failures refuse only a read that has a stored response to be served.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_proto::{
    Key, Revision,
    timeline::{Millis, Phase},
    v1::FailureClass,
};
use holdfast_raft::{Replica, View};

use super::{Disposition, EntryRef, Fault, OriginCalls, ProxyRead, Relayed, Reply, StoredUse};
use crate::{
    policy::{
        ExplicitSettings, Policy, Read, RetryAfterScope, millis, proxy::ProxySettings, rules::Rules,
    },
    refresh::{
        BRIEF_WAIT, Failure, OriginHealth, PendingFill,
        breaker::{health::Evidence, replication::KeyFetch},
        failover::NO_TERM,
    },
    upstream::{
        Upstream,
        http::{
            Http,
            reverse::{CallerCredentials, ProxyRequest, StoredResponse, is_copy},
        },
    },
};

/// Covers the jitter of a quick origin, and a new connection to it.
const LATENCY_MARGIN: Duration = Duration::from_millis(100);

/// The settings that apply to one key of a proxy.
#[derive(Clone, Copy)]
pub(super) struct KeyRules<'a> {
    pub(super) all: &'a Rules,
    pub(super) proxy: &'a ProxySettings,
    pub(super) policy: &'a Policy,
    pub(super) explicit: ExplicitSettings,
    pub(super) upstream: &'a Upstream,
    pub(super) http: &'a Http,
}

/// A key's entry.
pub(super) struct Stored {
    pub(super) view: View,
    pub(super) is_live: bool,
    /// The response and the value that holds it, unless the request may not have them.
    pub(super) response: Option<(StoredResponse, Bytes)>,
    /// Set if the entry is not committed yet.
    pub(super) pending: Option<Arc<PendingFill>>,
}

/// The terms on which a read waits for a call.
pub(super) struct WaitTerms {
    /// A stored response is served if the call fails.
    pub(super) falls_back: bool,
    /// How long the read waits for the origin, before it takes that response.
    pub(super) patience: Option<Duration>,
    /// How long it would wait if no request had timed out.
    wait_limit: Duration,
    /// How long it waits for the call to start, before it takes that response.
    pub(super) queue_patience: Option<Duration>,
    /// How long before the read a call may have begun, if its response is to be of use.
    pub(super) tolerance: Duration,
    /// The stored response was never reusable, so each read costs a call.
    pub(super) is_unreusable: bool,
}

impl<'a> KeyRules<'a> {
    pub(super) fn of(all: &'a Rules, key: &Key) -> Option<Self> {
        let policy = all.policy(key)?;
        let upstream = all.upstream(&policy.upstream)?;
        Some(Self {
            all,
            proxy: all.policy_set().proxy_of(key)?,
            policy,
            explicit: all.policy_set().explicit(key),
            upstream,
            http: upstream.http()?,
        })
    }

    /// Returns how long a call may take to get a response.
    pub(super) fn call_timeout(&self) -> Duration {
        let default = self.proxy.response_timeout.max(self.policy.hard_timeout);
        self.proxy.limits.fetch_timeout.unwrap_or(default)
    }

    /// Returns whether two requests are so alike that the failure of one stands for the other. Errors
    /// rarely have `Vary`, although the origin may fail for one tenant only.
    pub(super) fn fail_alike(&self, one: &ProxyRequest, other: &ProxyRequest, status: u32) -> bool {
        let lasting = |request: &ProxyRequest| request.for_refresh(|_| false).headers;
        // A timeout may be due to a deadline in the headers of one call.
        one.headers == other.headers
            || (!matches!(status, 408 | 504) && lasting(one) == lasting(other))
    }
}

impl WaitTerms {
    /// Returns whether timeouts of other requests have cut the read's wait short.
    pub(super) fn is_shortened(&self) -> bool {
        self.patience.is_some_and(|wait| wait < self.wait_limit)
    }
}

impl Stored {
    /// Returns the response, if it may be served.
    pub(super) fn live(&self) -> Option<&StoredResponse> {
        let response = self.response.as_ref().filter(|_| self.is_live);
        response.map(|(response, _)| response)
    }

    pub(super) fn is_copy(&self) -> bool {
        is_copy(self.view.content_type())
    }

    pub(super) fn entry(&self) -> EntryRef {
        let logged = || EntryRef::Logged(self.view.changed());
        self.pending.clone().map_or_else(logged, EntryRef::Pending)
    }

    /// Identifies the entry's last change. Pending fills can share a revision.
    pub(super) fn stamp(&self) -> (Revision, Millis) {
        (self.view.changed(), self.view.changed_at())
    }

    /// Returns whether the response is kept only for outages, as one with `no-cache` is.
    fn is_unreusable(&self) -> bool {
        let view = &self.view;
        self.is_copy()
            || (!view.is_invalidated() && view.timeline().stale_until() <= view.changed_at())
    }
}

impl OriginCalls {
    /// Plans a read by what a follower knows, before it asks the leader. Returns `None` without a stored response.
    pub(super) async fn plan_as_follower(
        &self,
        read: &ProxyRead,
        replica: &Replica,
        rules: &KeyRules<'_>,
    ) -> Option<ControlFlow<Reply, WaitTerms>> {
        if !read.has_stored || read.fallback == StoredUse::Unspecified {
            return None;
        }
        let stored = self
            .stored_for(&read.key, &read.request, replica, rules)
            .await?;
        stored.live()?;
        Some(self.plan(read, replica, rules, Some(&stored)))
    }

    /// Returns the term in which this node would commit a fill, or `NO_TERM` if there is no leader.
    pub(super) fn fill_term(&self, replica: &Replica) -> u64 {
        let term = replica.leads().or_else(|| Some(replica.leader()?.term));
        term.unwrap_or(NO_TERM)
    }

    /// Reads a key's entry, which may be a pending fill. One that cannot be read counts as absent.
    pub(super) async fn stored(
        &self,
        key: &Key,
        caller: Option<&CallerCredentials>,
        replica: &Replica,
        rules: &KeyRules<'_>,
    ) -> Option<Stored> {
        let pending = self.flights.failover.pending(replica, key);
        self.stored_as(pending, key, caller, replica, rules).await
    }

    /// Like [`Self::stored`], but without a `pending` fill it reads the committed entry.
    async fn stored_as(
        &self,
        pending: Option<Arc<PendingFill>>,
        key: &Key,
        caller: Option<&CallerCredentials>,
        replica: &Replica,
        rules: &KeyRules<'_>,
    ) -> Option<Stored> {
        let view = match &pending {
            Some(fill) => fill.view.clone(),
            None => {
                let view = replica.read(key).await.ok()??;
                self.flights.failover.with_known_changes(replica, key, view)
            }
        };
        let now = replica.now();
        let view = rules.all.judge(key, view, now);
        let response = view.value().and_then(|value| {
            let response = StoredResponse::of_entry(key, (view.content_type(), &value), caller);
            Some((response?, value))
        });
        Some(Stored {
            is_live: view.is_live(now),
            view,
            response,
            pending,
        })
    }

    /// Like [`Self::stored`], without a response that earlier settings have stored and these would not.
    pub(super) async fn stored_for(
        &self,
        key: &Key,
        request: &ProxyRequest,
        replica: &Replica,
        rules: &KeyRules<'_>,
    ) -> Option<Stored> {
        let pending = self.flights.failover.pending(replica, key);
        self.stored_for_as(pending, key, request, replica, rules)
            .await
    }

    /// Like [`Self::stored_for`], but without a `pending` fill it reads the committed entry.
    pub(super) async fn stored_for_as(
        &self,
        pending: Option<Arc<PendingFill>>,
        key: &Key,
        request: &ProxyRequest,
        replica: &Replica,
        rules: &KeyRules<'_>,
    ) -> Option<Stored> {
        let KeyRules { proxy, .. } = rules;
        let mut stored = self
            .stored_as(pending, key, request.caller.as_ref(), replica, rules)
            .await?;
        let is_copy = stored.is_copy();
        stored.response.take_if(|(response, _)| {
            proxy.holds_credential(rules.http, response.request_text())
                || proxy.stored_account(response.request_text()) != proxy.account(&request.headers)
                || (is_copy && !proxy.allows_copy(key, response, rules.policy))
        });
        Some(stored)
    }

    pub(super) fn plan(
        &self,
        read: &ProxyRead,
        replica: &Replica,
        rules: &KeyRules<'_>,
        stored: Option<&Stored>,
    ) -> ControlFlow<Reply, WaitTerms> {
        // The leader's pending fill can be ahead of this node's log time.
        let pending = stored.and_then(|stored| stored.pending.as_ref());
        let filled_at = pending.map_or(0, |fill| fill.view.changed_at());
        let now = replica.now().max(filled_at);
        let live = stored.filter(|stored| stored.live().is_some());
        let other = live.and_then(|stored| stored.live()?.other_selection(&read.request));
        if let Some(selection) = other
            && self.state().calls.running_for(read).is_none()
        {
            return ControlFlow::Break(Reply::OtherVariant(selection));
        }
        let limit = match live.map(|stored| (stored, wait_limit(read, rules, stored, now))) {
            Some((_, Some(limit))) => limit,
            Some((stored, None)) => {
                return ControlFlow::Break(Reply::Stored {
                    entry: stored.entry(),
                    is_fetched: false,
                });
            }
            None => rules.policy.hard_timeout,
        };
        let falls_back =
            read.fallback != StoredUse::Unspecified && (live.is_some() || read.has_stored);
        let evidence = Evidence {
            wait_limit: limit,
            // A response under another key, such as the GET's for a HEAD, predicts nothing.
            usual_wait: live.map_or(BRIEF_WAIT, |stored| usual_wait(&stored.view)),
            ..self.evidence(&read.key, &read.request, falls_back, replica, rules, stored)
        };
        let wait = match OriginHealth::of(&evidence, now) {
            OriginHealth::Callable { wait } => wait,
            OriginHealth::Unavailable(failure) => {
                return ControlFlow::Break(Reply::Failed {
                    fault: Fault::of_refusal(&failure, now),
                    relayed: self.last_error(&read.key, &failure),
                    entry: live.map(Stored::entry),
                });
            }
        };
        let patience = match read.fallback {
            StoredUse::AtOnce => Some(Duration::ZERO),
            StoredUse::AfterWait if falls_back => {
                Some(read.wait_max.map_or(wait, |max| wait.min(max)))
            }
            _ => None,
        };
        // Time in the default queue is no outage. Under a configured limit, the stored response is the
        // better way to keep that limit.
        let is_routine = live.is_some_and(|stored| !must_wait(read, rules, stored, now));
        let queue_patience = match patience {
            Some(wait) if wait < rules.policy.hard_timeout => Some(wait),
            _ if !rules.proxy.limits.restrict_calls() => None,
            Some(wait) if is_routine => Some(wait.min(BRIEF_WAIT)),
            patience => patience,
        };
        let reusable_for = live.map_or(Duration::MAX, reuse_window);
        ControlFlow::Continue(WaitTerms {
            falls_back,
            patience,
            wait_limit: limit,
            queue_patience,
            tolerance: reusable_for.min(read.tolerance()),
            is_unreusable: live.is_some_and(Stored::is_unreusable),
        })
    }

    /// Gathers what this node knows about the origin of a caller's request.
    pub(super) fn evidence(
        &self,
        key: &Key,
        request: &ProxyRequest,
        falls_back: bool,
        replica: &Replica,
        rules: &KeyRules<'_>,
        stored: Option<&Stored>,
    ) -> Evidence {
        let KeyRules { proxy, policy, .. } = *rules;
        let fetch = KeyFetch {
            key,
            policy,
            view: stored
                .filter(|stored| stored.is_live)
                .map(|stored| &stored.view),
            request: Some(request),
        };
        let mut evidence = self.flights.breakers.evidence_for_reader(replica, &fetch);
        let now = replica.now();
        let fallback = stored.filter(|stored| falls_back && stored.live().is_some());
        evidence.overrides_backoff = evidence.key_failure.is_some_and(|failure| match fallback {
            // The origin has answered, and only the commit of its response or withdrawal has failed.
            _ if failure.is_of_commit() || failure.class == FailureClass::NoStore => true,
            Some(stored) => {
                !Fault::of_refusal(&failure, now).allows_stored(proxy, stored.is_copy())
            }
            None => !self.refuses_miss(key, request, rules, &failure),
        });
        evidence.is_outside_outage |= !falls_back && !proxy.breaker_refuses_misses();
        evidence
    }

    /// Returns whether a key's backoff holds back a request for which nothing would be served.
    fn refuses_miss(
        &self,
        key: &Key,
        request: &ProxyRequest,
        rules: &KeyRules<'_>,
        failure: &Failure,
    ) -> bool {
        let KeyRules { proxy, .. } = rules;
        let is_throttled = matches!(failure.status, 429 | 503)
            && proxy.limits.retry_after == Some(RetryAfterScope::Key);
        let is_configured = rules.explicit.error_ttl || is_throttled;
        let is_outage = match failure.class {
            // It may have been a long poll's.
            FailureClass::Timeout => proxy.limits.fetch_timeout.is_some(),
            FailureClass::TooLarge => false,
            _ => !Fault::of_refusal(failure, 0).is_rejection(),
        };
        let is_alike = |last: Bytes| {
            let sent = ProxyRequest::decode(&last);
            sent.is_some_and(|sent| rules.fail_alike(&sent, request, failure.status))
                && StoredResponse::decode(&last).is_none_or(|error| error.matches(request))
        };
        is_configured && is_outage && self.state().errors.get(key).is_none_or(is_alike)
    }

    /// Returns the origin's response that has caused a key's backoff.
    fn last_error(&self, key: &Key, failure: &Failure) -> Option<Relayed> {
        let last = self.state().errors.get(key).filter(|_| failure.count > 0)?;
        Some(Relayed::whole(
            StoredResponse::decode(&last)?,
            Disposition::Unshared,
        ))
    }

    /// Returns whether the key's responses are unshareable, as far as this node has seen.
    pub(super) fn is_unshared(
        &self,
        rules: &KeyRules<'_>,
        key: &Key,
        stored: Option<&Stored>,
    ) -> bool {
        rules.proxy.is_unshared(key)
            || self.state().changing.get(key).is_some()
            || stored.map_or_else(|| self.state().is_like_long_poll(key), Stored::is_copy)
    }
}

impl ProxyRead {
    /// Returns the greatest age of a response that the request accepts.
    pub(super) fn tolerance(&self) -> Duration {
        match self.max_age {
            _ if self.is_outdated => Duration::ZERO,
            max_age => max_age.unwrap_or(Duration::MAX),
        }
    }
}

/// Returns how long a read waits for a new response, or `None` if it reuses the stored one.
fn wait_limit(
    read: &ProxyRead,
    rules: &KeyRules<'_>,
    stored: &Stored,
    now: Millis,
) -> Option<Duration> {
    if must_wait(read, rules, stored, now) {
        Some(rules.policy.hard_timeout)
    } else if read.fallback == StoredUse::AtOnce {
        stored.view.is_due(now).then_some(Duration::ZERO)
    } else {
        let is_expired = stored.view.phase(now) == Phase::StaleOnError;
        is_expired.then(|| rules.policy.refresh_wait())
    }
}

/// Returns whether the request, the policy or the response allows the stored response only after a failure.
fn must_wait(read: &ProxyRead, rules: &KeyRules<'_>, stored: &Stored, now: Millis) -> bool {
    let view = &stored.view;
    let is_rechecked =
        read.max_age == Some(Duration::ZERO) || rules.policy.read == Read::NetworkFirst;
    let is_too_old = |age: Duration| !age.is_zero() && view.timeline().age(now) > millis(age);
    read.is_outdated
        || stored.is_copy()
        || (is_rechecked && rules.all.may_recheck(&read.key, Some(view), now))
        || read.max_age.is_some_and(is_too_old)
        || rules
            .all
            .must_revalidate(&read.key, view, rules.policy, now)
}

/// Predicts how long a working origin needs, from the call that has stored the entry. An `Age` header or a
/// later change of the entry can only lengthen the prediction.
pub(super) fn usual_wait(view: &View) -> Duration {
    let took = view.changed_at().saturating_sub(view.timeline().fetched_at);
    Duration::from_millis(took.saturating_mul(2)).saturating_add(LATENCY_MARGIN)
}

/// Predicts for how long the key's next response may be reused.
fn reuse_window(stored: &Stored) -> Duration {
    let view = &stored.view;
    // Its timeline still spans the duration of its call.
    if stored.is_unreusable() {
        return Duration::ZERO;
    }
    // An invalidation has cut the timeline short.
    if view.is_invalidated() && view.timeline().fresh_until > view.timeline().fetched_at {
        return Duration::MAX;
    }
    let timeline = view.timeline();
    Duration::from_millis(timeline.stale_until().saturating_sub(timeline.fetched_at))
}
