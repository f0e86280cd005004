//! Calls the upstream for a key of an HTTP proxy: picks the request to send, hands over a response
//! that is not stored, and keeps copies for outages.

use std::{borrow::Cow, time::Duration};

use bytes::Bytes;
use holdfast_proto::{
    Feature,
    limits::TAGS_MAX,
    peer::{Directives, Lifetime, ValuePatch, command::Op, outcome},
    timeline::{FOREVER, Millis, Phase, after},
    v1::{FailureClass, Origin},
};
use holdfast_raft::View;
use http::HeaderMap;

use super::{
    attempt::FetchAttempt,
    call::{CallFailure, CallResult},
};
use crate::{
    policy::{
        ConfigVersion, OnNotFound, OriginHeaders, Policy, accept::PreviousValue, directives,
        millis, proxy::ProxySettings,
    },
    refresh::{Need, ProxyCall, ProxyState, commit},
    upstream::{
        Content, FetchFailed, FetchParams, Fetched, Value,
        http::{
            Http,
            reverse::{
                CallerCredentials, Fallback, Identity, PostBody, Previous, ProxyRequest,
                SharedFetch, StoreRules, StoredResponse, Unstored, is_copy, key, unshared,
            },
        },
    },
};

/// A copy is rewritten no faster than this many bytes a second, besides `min_refresh_interval`.
const COPY_BYTES_PER_SECOND: u32 = 256 << 10;

/// How a proxy's response relates to the stored one.
#[derive(Default)]
pub(super) struct Revalidation {
    /// The origin responded with 304.
    pub(super) is_confirmed: bool,
    /// The origin responded with 404 or 410, which a proxy takes for a value.
    pub(super) not_found: Option<FetchFailed>,
    /// Turns the stored value into the new one, if they have the same status and body.
    pub(super) patch: Option<ValuePatch>,
}

impl FetchAttempt<'_> {
    pub(super) async fn fetch_proxied(
        &self,
        proxies: &ProxyState,
        proxy: &ProxySettings,
        params: FetchParams<'_>,
        revalidation: &mut Revalidation,
    ) -> Result<(Fetched, Option<Directives>), CallFailure> {
        let key = params.key;
        let http = self.upstream.http().ok_or(FailureClass::Refused)?;
        let call = proxies.first_call(key);
        let caller = call.as_ref().and_then(|call| call.request.caller.clone());
        let (mut stored, stored_value) = self.stored_response(caller.as_ref()).await.unzip();
        if stored
            .take_if(|it| proxy.holds_credential(http, it.request_text()))
            .is_some()
            && call.is_none()
        {
            return Ok(unshared(b""));
        }
        // An earlier release, or earlier settings, may have stored another account's response here.
        if let Some(call) = &call {
            let account = proxy.account(&call.request.headers);
            stored.take_if(|stored| proxy.stored_account(stored.request_text()) != account);
        }
        let live = stored.as_ref().filter(|_| self.live.is_some());
        // A caller who needs another variant must not replace this one.
        let call = call.filter(|call| live.is_none_or(|live| live.matches(&call.request)));
        let request = self.request(proxy, http, call.as_deref(), stored.as_ref(), caller);
        let request = request.ok_or(FailureClass::Refused)?;
        let identity = proxy.identity(http, request.caller.as_ref());
        let fetch = SharedFetch {
            params,
            request: &request,
            identity,
            stored: stored.as_ref().filter(|stored| stored.matches(&request)),
            stored_value: stored_value.as_deref(),
            can_patch: self.flight.replica.supports(Feature::ValuePatches),
            rules: self.store_rules(proxy, &request, live),
            drop_headers: &proxy.drop_headers,
            is_graphql: proxy.graphql.matches_path(&request.target)
                && (request.body.is_some() || request.target.contains('?')),
            unstored: Default::default(),
            response: Default::default(),
            is_confirmed: Default::default(),
        };
        let mut result = http.fetch_shared(&fetch).await;
        let mut unstored = fetch.unstored.into_inner();
        revalidation.is_confirmed = fetch.is_confirmed.into_inner();
        if let Ok((
            Fetched {
                content: Content::Value(value),
                ..
            },
            _,
        )) = &result
            && let Some(response) = fetch.response.into_inner()
        {
            let status = response.status.as_u16().into();
            revalidation.not_found =
                matches!(status, 404 | 410).then(|| FetchFailed::from_status(status, None));
            let is_unchanged =
                |old: &StoredResponse| old.status == response.status && old.body == response.body;
            if fetch.can_patch && fetch.stored.is_some_and(is_unchanged) {
                let old = fetch.stored_value;
                revalidation.patch = old.map(|old| ValuePatch::between(old, &value.body));
            }
            let is_shared_get = request.caller.is_none() && request.body.is_none();
            if let Err(class) = self.judge(&response, live) {
                unstored.get_or_insert_with(|| Unstored::Error(response.encode()));
                result = Err(class.into());
            } else if is_shared_get
                && proxy.withdraw_on.contains(&response.status)
                && stored.as_ref().is_some_and(StoredResponse::varies)
            {
                proxies.withdraw_url(key::of_target(&proxy.name, &request.target));
            }
        }
        let error = match (&unstored, &result) {
            (Some(Unstored::Error(response)), Err(_)) => Some(response.clone()),
            // The origin may drop only one tenant's requests, so the others must know whose it was.
            (None, Err(failed))
                if failed.class == FailureClass::Incomplete
                    && proxy.version >= ConfigVersion::V2 =>
            {
                Some(StoredResponse::missing(&request).encode())
            }
            _ => None,
        };
        proxies.set_error_response(key, error.as_deref());
        // Without a response, the status is a token issuer's.
        let has_response = unstored.is_some();
        let is_relayed = has_response
            && self
                .live
                .is_none_or(|live| is_copy(live.content_type()) || stored.is_none());
        if let (Some(Unstored::Private(response)), Some(call)) = (unstored, call) {
            call.set_private_response(response);
        }
        // The denial of a response that was stored before may be due to the upstream's credential.
        let is_answer =
            |status| has_response && proxy.relays(status) && !matches!(status, 401 | 403);
        result.map_err(|failed| CallFailure {
            is_callers: is_callers_error(&failed, is_relayed, identity == Identity::Caller)
                || is_answer(failed.status),
            failed,
        })
    }

    /// Returns whether a working origin may have caused the failure, by holding the request open on
    /// purpose. The caller then sends it again with a longer timeout.
    pub(super) fn may_be_long_poll(&self, failed: &FetchFailed) -> bool {
        failed.class == FailureClass::Timeout
            && self.stored.is_none()
            && (self.proxy).is_some_and(|proxy| proxy.limits.fetch_timeout.is_none())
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
        } else if proxy.version >= ConfigVersion::V2 && self.states_only_lifetime(response) {
            lifetime.stale_while_revalidate_ms = 0;
            if let Some(pause) = response.pause {
                directives::pace(lifetime, response.control.age, pause, self.policy);
            }
        }
        if proxy.fallback != Fallback::None {
            lifetime.stale_if_error_ms = lifetime.stale_if_error_ms.max(window_ms);
        }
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
    pub(super) fn has_recent_copy(&self) -> bool {
        let now = self.flight.replica.now();
        self.live
            .is_some_and(|live| is_copy(live.content_type()) && live.phase(now) == Phase::Fresh)
    }

    /// Returns whether a proxy stores the response, but must ask the origin before each reuse.
    pub(super) fn is_single_use(&self, response: &CallResult) -> bool {
        let is_candidate = self.proxy.is_some()
            && !response.control.no_store
            && response.control.lifetime == Some(Duration::ZERO);
        if !is_candidate {
            return false;
        }
        // The policy may still give it a lifetime or a stale window.
        let lifetime = self.lifetime(response, false);
        lifetime.fresh_ms <= millis(response.control.age) && lifetime.stale_while_revalidate_ms == 0
    }

    /// Returns whether a response that is never reused, as with `no-cache`, would replace a recent one.
    pub(super) fn is_rewrite_too_soon(&self, response: &CallResult) -> bool {
        let is_recent = |live: &View| {
            live.timeline().stale_until() <= live.changed_at()
                && !live.is_invalidated()
                && live.failure().is_none()
                && self.flight.replica.now()
                    < after(live.changed_at(), self.rewrite_pause_ms(response))
        };
        self.proxy.is_some_and(|it| it.fallback != Fallback::None)
            && response.control.lifetime == Some(Duration::ZERO)
            && self.flight.need() != Need::Newest
            && self.live.is_some_and(is_recent)
    }

    /// Returns the policy for the key's backoff. Without an entry that is only kept for outages, reads
    /// would find the origin's recovery after `error_ttl`, so they also do with one.
    pub(super) fn backoff_policy(&self, now: Millis) -> Cow<'_, Policy> {
        let (key, policy) = (&self.flight.key, self.policy);
        match self.proxy.zip(self.live) {
            Some((proxy, live)) if proxy.is_for_outages(key, live, policy, now) => {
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

    /// Commits a copy. If that fails, the origin has still withdrawn the response that it would replace.
    pub(super) async fn store_copy(&self, response: &CallResult) {
        let (result, label) = self.result(response, Duration::ZERO);
        let written = commit(&self.flight.replica, Op::CommitFetch(self.commit(result))).await;
        let label = match written {
            Ok(Some(outcome::Result::Done(_))) => label,
            Ok(Some(outcome::Result::Fenced(_))) => "fenced",
            _ => {
                if self.live.is_some_and(|live| !is_copy(live.content_type())) {
                    self.withdraw(response, FailureClass::NoStore).await;
                }
                "failed"
            }
        };
        self.node.metrics.commit(label);
    }

    /// Returns the waiting caller's request, the stored one, or a plain GET of the key's URL.
    fn request(
        &self,
        proxy: &ProxySettings,
        http: &Http,
        call: Option<&ProxyCall>,
        stored: Option<&StoredResponse>,
        caller: Option<CallerCredentials>,
    ) -> Option<ProxyRequest> {
        let key = &self.flight.key;
        let of_entry = || {
            let request = stored?.request()?;
            // A client may have Set it, to make a request for which it has no grant.
            let body = request.body.clone().map(PostBody::from);
            let is_read = proxy.is_read(&request.target, &request.headers, body.as_ref());
            is_read.then_some(ProxyRequest { caller, ..request })
        };
        let of_key = || {
            let target = str::from_utf8(&key[proxy.name.len()..]).ok()?;
            let request = ProxyRequest::new(target, HeaderMap::new());
            let is_plain =
                key::check_target(target).is_ok() && !proxy.has_credential(http, &request);
            (is_plain && proxy.is_read(target, &request.headers, None)).then_some(request)
        };
        let request = call.map(|call| call.request.clone()).or_else(of_entry);
        // A node that has yet to reload may share what this one takes for a credential.
        let is_fit =
            |it: &ProxyRequest| it.is_for(&proxy.name, key) && !proxy.has_credential(http, it);
        request
            .filter(is_fit)
            .or_else(|| of_key().filter(|_| call.is_none()))
    }

    fn store_rules<'p>(
        &self,
        proxy: &'p ProxySettings,
        request: &ProxyRequest,
        live: Option<&StoredResponse>,
    ) -> StoreRules<'p> {
        let policy = self.policy;
        let has_window = policy.stale_if_error.as_millis() > 0;
        StoreRules {
            bytes_max: self.value_bytes_max(),
            tags_max: TAGS_MAX.saturating_sub(policy.tags.len()),
            honours_origin: policy.origin == OriginHeaders::Honour,
            negative_ttl: policy.negative_ttl,
            previous: match live.map(|live| live.status.as_u16()) {
                Some(..300) => Previous::Success,
                Some(300..400) => Previous::Redirect,
                _ if self.stored.is_some() => Previous::Other,
                _ => Previous::Absent,
            },
            keeps_old: self.explicit.on_not_found && policy.on_not_found == OnNotFound::KeepOld,
            fallback: if has_window {
                proxy.fallback
            } else {
                Fallback::None
            },
            withdraw_on: &proxy.withdraw_on,
            is_private_cache: request.caller.is_some(),
        }
    }

    /// Reads the response of the entry that the attempt refreshes, and the value that holds it.
    async fn stored_response(
        &self,
        caller: Option<&CallerCredentials>,
    ) -> Option<(StoredResponse, Bytes)> {
        let (view, key) = (self.stored?, &self.flight.key);
        let value = match view.value() {
            Some(value) => value,
            None => {
                let read = self.flight.replica.read(key).await.ok()?;
                let is_same = |read: &View| read.version() == view.version();
                read.filter(is_same)?.value()?
            }
        };
        let response = StoredResponse::of_entry(key, (view.content_type(), &value), caller)?;
        Some((response, value))
    }

    /// Applies the policy's `accept` and `on_empty` to the body of a successful response.
    fn judge(
        &self,
        response: &StoredResponse,
        live: Option<&StoredResponse>,
    ) -> Result<(), FailureClass> {
        if !response.status.is_success() {
            return Ok(());
        }
        let before = live
            .filter(|live| live.status.is_success())
            .map(|good| PreviousValue {
                content_type: good.content_type(),
                origin: Origin::Fetched,
                is_empty: good.body.is_empty(),
            });
        let body = Value {
            content_type: response.content_type().to_owned(),
            body: response.body.clone(),
        };
        self.policy.wanted.judge(&body, before)
    }
}

/// Returns whether a failure says nothing of the upstream's health. `is_relayed` means that the caller
/// gets the origin's response. With credentials of its own, a caller also has a quota of its own.
pub(in crate::refresh) fn is_callers_error(
    failed: &FetchFailed,
    is_relayed: bool,
    has_own_credentials: bool,
) -> bool {
    let is_throttled = failed.status == 429 || failed.retry_after.is_some();
    matches!(failed.status, 400..500)
        && !matches!(failed.status, 404 | 408 | 410)
        && (has_own_credentials || (is_relayed && !is_throttled))
}
