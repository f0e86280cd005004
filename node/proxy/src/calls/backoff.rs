//! Lets one node's failed call hold back the misses of others, where the origin or the settings ask for a delay.
//!
//! An entry's failure is replicated with it. A key without one has its failure only in memory, so the leader
//! keeps that, and passes it on with each claim.

use std::time::Duration;

use holdfast_fetch::{Failure, flight::result::CallFailure, verdicts::hold::hold_if_requested};
use holdfast_policy::RetryAfterScope;
use holdfast_proto::{
    Key,
    peer::{FetchRefused, KeyBackoff, call_origin_request::Request},
    timeline::Millis,
};
use holdfast_upstream::{FetchFailed, directives::millis};

use super::{
    Fault, OriginCalls,
    call::Call,
    decide::route::LeaderPlace,
    entry::KeyRules,
    leader::{LeaderLink, Patience},
};

impl KeyRules<'_> {
    /// Returns whether the settings let a key's failure with this status refuse its next misses.
    pub(super) fn delays_misses(&self, status: u32) -> bool {
        let is_throttled = matches!(status, 429 | 503)
            && self.proxy.limits.retry_after == Some(RetryAfterScope::Key);
        self.explicit.error_ttl || is_throttled
    }
}

impl Call<'_> {
    /// Tells the leader of the call's failure, if other nodes have to heed it.
    pub(super) async fn share_backoff(
        &self,
        link: &mut LeaderLink,
        cause: CallFailure,
        failure: &Failure,
    ) {
        let Self {
            calls,
            listed,
            shard,
            rules,
            ..
        } = self;
        let retry_after = cause.failed.retry_after.filter(|_| !cause.is_callers);
        let delays_misses = self.live().is_none() && rules.delays_misses(failure.status);
        let is_asked = shard.leader_place(calls.node()) == LeaderPlace::Near
            || rules.proxy.limits.restrict_calls();
        if is_asked && (retry_after.is_some() || delays_misses) {
            let request = Request::Backoff(KeyBackoff {
                retry_after_ms: retry_after.map(millis),
                ..calls.describe_backoff(&listed.key, failure)
            });
            link.ask_leader(calls, shard, request, Patience::Brief, &|_| {})
                .await;
        }
    }
}

impl OriginCalls {
    /// Records another node's failure. Returns whether it was news, and can refuse the key's misses.
    pub(super) async fn learn_backoff(
        &self,
        key: &Key,
        backoff: &KeyBackoff,
        rules: &KeyRules<'_>,
    ) -> bool {
        let sent = backoff.failure.unwrap_or_default();
        let queue = self.flights.queues.get(&rules.policy.upstream);
        if let Some(delay) = backoff.retry_after_ms.map(Duration::from_millis) {
            let failed = FetchFailed::from_status(sent.status, Some(delay));
            let endpoint = rules.proxy.throttles_by_endpoint().then_some(&key[..]);
            hold_if_requested(self.node(), &queue, &failed, endpoint).await;
        }
        let known = queue.gate.failures.last(key, None);
        let is_news =
            rules.delays_misses(sent.status) && known.is_none_or(|known| known.at_ms < sent.at_ms);
        if is_news {
            let failure = Failure {
                class: sent.class(),
                status: sent.status,
                count: sent.count,
                at_ms: sent.at_ms,
                next_attempt_ms: sent.next_attempt_ms,
            };
            queue.gate.failures.remember(key, failure);
            let response = Some(&backoff.response[..]).filter(|response| !response.is_empty());
            self.state().errors.set(key, response);
        }
        is_news
    }

    /// Returns the backoff that a claim's node has to know of. Fails while the key's endpoint is throttled.
    pub(super) fn backoff_of(
        &self,
        key: &Key,
        rules: &KeyRules<'_>,
        now: Millis,
    ) -> Result<Option<KeyBackoff>, Fault> {
        let gate = &self.flights.queues.get(&rules.policy.upstream).gate;
        if rules.proxy.throttles_by_endpoint()
            && !rules.all.policy_set().is_callers(key)
            && let Some(failure) = gate.throttles.refusal(key, now)
        {
            return Err(Fault::of_refusal(&failure, now));
        }
        let failure = gate.failures.last(key, None);
        let failure = failure
            .filter(|failure| now < failure.next_attempt_ms && rules.delays_misses(failure.status));
        Ok(failure.map(|failure| self.describe_backoff(key, &failure)))
    }

    fn describe_backoff(&self, key: &Key, failure: &Failure) -> KeyBackoff {
        KeyBackoff {
            key: key.clone().into(),
            failure: Some(FetchRefused {
                class: failure.class.into(),
                status: failure.status,
                count: failure.count,
                at_ms: failure.at_ms,
                next_attempt_ms: failure.next_attempt_ms,
                ..FetchRefused::default()
            }),
            response: self.state().errors.get(key).unwrap_or_default(),
            retry_after_ms: None,
        }
    }
}
