//! Calls the upstream for a key of an HTTP proxy: picks the request to send, and hands over a response
//! that is not stored.

use bytes::Bytes;
use holdfast_proto::{
    limits::{TAGS_MAX, VALUE_BYTES_MAX},
    v1::{FailureClass, Origin},
};
use http::HeaderMap;

use super::attempt::FetchAttempt;
use crate::{
    policy::{OnNotFound, OriginHeaders, accept::PreviousValue, proxy::ProxySettings},
    refresh::ProxyState,
    upstream::{
        Content, FetchFailed, FetchParams, FetchResult, Value,
        http::reverse::{
            ProxyRequest, RESPONSE_TYPE, SharedFetch, StoreRules, StoredResponse, Unstored, key,
        },
    },
};

impl FetchAttempt<'_> {
    pub(super) async fn fetch_proxied(
        &self,
        proxies: &ProxyState,
        proxy: &ProxySettings,
        params: FetchParams<'_>,
    ) -> FetchResult {
        let (key, policy) = (params.key, self.policy);
        let http = self.upstream.http().ok_or(FailureClass::Refused)?;
        let stored = stored_response(self).await;
        let live = stored.as_ref().filter(|_| self.live.is_some());
        // A caller who needs another variant must not replace this one.
        let call = proxies.first_call(key);
        let call = call.filter(|call| live.is_none_or(|live| live.matches(&call.request)));
        let of_key = || {
            let target = str::from_utf8(&key[proxy.name.len()..]).ok()?;
            Some(ProxyRequest::new(target, &HeaderMap::new()))
        };
        // A client may have Set the stored request, to reach a URL for which it has no grant.
        let is_for_key = |request: &ProxyRequest| {
            key::of_target(&proxy.name, &request.target)[..]
                == *key::url_of_variant(key).unwrap_or(key)
        };
        let request = call.as_ref().map(|call| call.request.clone());
        let request = request
            .or_else(|| stored.as_ref()?.request())
            .filter(is_for_key);
        let request = request.or_else(of_key).ok_or(FailureClass::Refused)?;
        let good = live.filter(|live| live.status.as_u16() < 400);
        let fetch = SharedFetch {
            params,
            request: &request,
            stored: stored.as_ref().filter(|stored| stored.matches(&request)),
            rules: StoreRules {
                bytes_max: policy.max_value_bytes.min(VALUE_BYTES_MAX as u64),
                tags_max: TAGS_MAX.saturating_sub(policy.tags.len()),
                honours_origin: policy.origin == OriginHeaders::Honour,
                negative_ttl: policy.negative_ttl,
                has_good_response: good.is_some(),
                has_success: good.is_some_and(|good| good.status.is_success()),
                keeps_old: self.explicit.on_not_found && policy.on_not_found == OnNotFound::KeepOld,
                drop_headers: &proxy.drop_headers,
            },
            unstored: Default::default(),
        };
        let mut result = http.fetch_shared(&fetch).await;
        let mut unstored = fetch.unstored.into_inner();
        if let Ok((fetched, _)) = &result
            && let Content::Value(value) = &fetched.content
        {
            let response = match &unstored {
                Some(Unstored::Private(response)) => response,
                _ => &value.body,
            };
            if let Err(class) = judge(self, response, good) {
                unstored.get_or_insert_with(|| Unstored::Error(value.body.clone()));
                result = Err(FetchFailed::from(class));
            }
        }
        let error = match &unstored {
            Some(Unstored::Error(response)) if result.is_err() => Some(&response[..]),
            _ => None,
        };
        proxies.set_error_response(key, error);
        if let (Some(Unstored::Private(response)), Some(call)) = (unstored, call) {
            call.set_private_response(response);
        }
        result
    }
}

/// Reads the response of the entry that the attempt refreshes.
async fn stored_response(attempt: &FetchAttempt<'_>) -> Option<StoredResponse> {
    let view = attempt
        .stored
        .filter(|view| view.content_type() == RESPONSE_TYPE)?;
    let value = match view.value() {
        Some(value) => value,
        None => {
            let read = attempt
                .flight
                .replica
                .read(&attempt.flight.key)
                .await
                .ok()?;
            read.filter(|read| read.version() == view.version())?
                .value()?
        }
    };
    StoredResponse::decode(&value)
}

/// Applies the policy's `accept` and `on_empty` to the body of a successful response.
fn judge(
    attempt: &FetchAttempt<'_>,
    encoded: &Bytes,
    good: Option<&StoredResponse>,
) -> Result<(), FailureClass> {
    let response = StoredResponse::decode(encoded);
    let Some(response) = response.filter(|response| response.status.is_success()) else {
        return Ok(());
    };
    let before = good
        .filter(|good| good.status.is_success())
        .map(|good| PreviousValue {
            content_type: good.content_type(),
            origin: Origin::Fetched,
            is_empty: good.body.is_empty(),
        });
    let body = Value {
        content_type: response.content_type().to_owned(),
        body: response.body,
    };
    attempt.policy.wanted.judge(&body, before)
}
