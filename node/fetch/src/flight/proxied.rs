//! Applies a proxy's settings to a call: lifetimes, backoff, and the pace at which entries are rewritten.

use std::{borrow::Cow, time::Duration};

use holdfast_policy::{Policy, directives};
use holdfast_proto::{
    peer::Lifetime,
    timeline::{FOREVER, Millis, Phase, after},
    v1::FailureClass,
};
use holdfast_raft::View;
use holdfast_upstream::{
    directives::millis,
    http::reverse::{Fallback, is_copy},
};

use super::{call_context::CallContext, result::CallResult};
use crate::outcome::{FetchOutcome, FetchReport, Need};

/// A copy is rewritten no faster than this many bytes a second, besides `min_refresh_interval`.
const COPY_BYTES_PER_SECOND: u32 = 256 << 10;

impl CallContext<'_> {
    /// Returns the report for a response that would only rewrite a recent one, or `None` if it must be committed.
    pub async fn skip(&self, response: &CallResult) -> Option<FetchReport> {
        let skips = if response.is_copy {
            self.has_recent_copy()
        } else {
            self.is_rewrite_too_soon(response)
        };
        if !skips {
            return None;
        }
        self.queue.gate.failures.forget(&self.flight.key);
        let outcome = self.unstored(response, FailureClass::Unspecified).await;
        Some(response.report(outcome.unwrap_or(FetchOutcome::NotLeading)))
    }

    /// Applies a proxy's settings to the lifetime of a response.
    pub(super) fn adjust_lifetime(&self, lifetime: &mut Lifetime, response: &CallResult) {
        let Some(proxy) = self.proxy else { return };
        let window_ms = self.policy.stale_if_error.as_millis();
        if response.is_copy {
            // A fresh copy is one that is too young to rewrite. No read waits for a stale one.
            *lifetime = Lifetime {
                fresh_ms: self.rewrite_pause_ms(response),
                refresh_after_ms: FOREVER,
                stale_while_revalidate_ms: window_ms,
                ..Lifetime::default()
            };
            lifetime.min_refresh_interval_ms = lifetime.fresh_ms;
        } else if proxy.is_graphql(&self.flight.key) {
            // A write only makes it stale, and must be seen by the next read.
            lifetime.stale_while_revalidate_ms = 0;
        } else if self.has_strict_ttl(response) {
            lifetime.stale_while_revalidate_ms = 0;
        } else if self.states_only_lifetime(response) {
            lifetime.stale_while_revalidate_ms = 0;
            if let Some(pause) = response.pause {
                directives::pace(lifetime, response.control.age, pause, self.policy);
            }
        }
        if proxy.fallback != Fallback::None {
            lifetime.stale_if_error_ms = lifetime.stale_if_error_ms.max(window_ms);
        }
    }

    /// Takes from a lifetime what the response has lost on this node. Apply would restart its stale window.
    pub(super) fn allow_for_late_commit(
        &self,
        lifetime: &mut Lifetime,
        response: &CallResult,
        waited: Duration,
    ) {
        if self.proxy.is_none() {
            return;
        }
        let took = response.took.saturating_add(waited);
        let age_ms = millis(took.saturating_add(response.control.age));
        let delay_ms = millis(if response.may_lag { took } else { waited });
        allow_for_delay(lifetime, age_ms, delay_ms);
    }

    fn has_strict_ttl(&self, response: &CallResult) -> bool {
        response.control.lifetime.is_none()
            && directives::has_strict_ttl(
                response.directives.as_deref(),
                self.policy,
                self.explicit,
            )
    }

    /// Returns whether the origin states a lifetime, and neither it nor the policy states a stale window.
    fn states_only_lifetime(&self, response: &CallResult) -> bool {
        let control = response
            .directives
            .as_ref()
            .and_then(|received| received.cache_control);
        response.control.lifetime.is_some()
            && !self.explicit.stale_while_revalidate
            && control.is_none_or(|control| control.stale_while_revalidate_ms.is_none())
    }

    /// Returns whether the entry is a copy that is too young to rewrite.
    fn has_recent_copy(&self) -> bool {
        let now = self.flight.replica.now();
        self.live
            .is_some_and(|live| is_copy(live.content_type()) && live.phase(now) == Phase::Fresh)
    }

    /// Returns whether a response that is never reused, as with `no-cache`, would replace a recent one. Under
    /// `default_ttl: 0s` a new body always does, so that an outage finds the last response.
    fn is_rewrite_too_soon(&self, response: &CallResult) -> bool {
        let is_recent = |live: &View| {
            live.timeline().stale_until() <= live.changed_at()
                && !live.is_invalidated()
                && live.failure().is_none()
                && self.flight.replica.now()
                    < after(live.changed_at(), self.rewrite_pause_ms(response))
        };
        let is_no_cache = self
            .proxy
            .is_some_and(|proxy| proxy.fallback != Fallback::None)
            && response.control.lifetime == Some(Duration::ZERO);
        let is_repeated =
            response.repeats_body && self.policy.ttl.is_zero() && self.has_strict_ttl(response);
        (is_no_cache || is_repeated)
            && self.flight.need() != Need::Newest
            && self.live.is_some_and(is_recent)
    }

    /// Returns the policy for the key's backoff. Without an entry that is only kept for outages, reads
    /// would find the origin's recovery after `error_ttl`, so they also do with one.
    pub(super) fn backoff_policy(&self, now: Millis) -> Cow<'_, Policy> {
        let (key, policy) = (&self.flight.key, self.policy);
        match self.proxy.zip(self.live) {
            Some((proxy, live)) if proxy.is_for_outages(key, live, policy, self.explicit, now) => {
                Cow::Owned(Policy {
                    retry_base: Some(policy.error_ttl),
                    retry_multiplier: 1.0,
                    ..policy.clone()
                })
            }
            _ => Cow::Borrowed(policy),
        }
    }

    fn rewrite_pause_ms(&self, response: &CallResult) -> Millis {
        let pause = Duration::from_secs(response.bytes() as u64) / COPY_BYTES_PER_SECOND;
        millis(self.policy.min_refresh_interval.max(pause))
    }
}

/// Takes from a lifetime what a response of this age has lost in the last `delay_ms`.
pub fn allow_for_delay(lifetime: &mut Lifetime, age_ms: Millis, delay_ms: Millis) {
    let overdue_ms = age_ms.saturating_sub(lifetime.fresh_ms).min(delay_ms);
    if lifetime.stale_while_revalidate_ms != FOREVER {
        lifetime.stale_while_revalidate_ms = lifetime
            .stale_while_revalidate_ms
            .saturating_sub(overdue_ms);
    }
    if overdue_ms > lifetime.min_refresh_interval_ms {
        lifetime.fresh_ms = 0;
    }
}
