//! Answers a shareable GET or HEAD through the read path.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use holdfast_proto::{Key, reason, v1};
use holdfast_raft::InMemory;
use http::{
    HeaderValue, StatusCode,
    header::{AGE, CACHE_CONTROL, IF_MATCH, IF_UNMODIFIED_SINCE},
};
use serde_json::Map;

use super::{CACHE_STATUS, ProxiedRequest, ProxiedResponse, Proxy, origin_status, selection};
use crate::{
    api::{
        dispatch::{Read, Reader},
        http::{headers::CacheControl, problem, rest::write_cache_status},
    },
    cache::read::provenance::{FetchStatus, Provenance},
    error::Error,
    refresh::ProxyCall,
    request::Operation,
    telemetry::{metrics::proxy::ProxyOutcome, trace::Trace},
    upstream::http::reverse::{
        ProxyRequest, RESPONSE_TYPE, StoredResponse, UNSHARED_STREAM, UNSHARED_TYPE, fields,
    },
};

/// The URL's key, its variant, a newer response, and the stored one if that fetch fails.
const READS_MAX: usize = 4;
/// A read's time beyond the policy's `hard_timeout`.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(1);

/// The reads of one request.
struct CachedRead<'a> {
    proxy: &'a Proxy,
    request: &'a ProxiedRequest,
    trace: &'a Trace,
    /// A plain hit does not need it.
    call: OnceLock<Arc<ProxyCall>>,
}

/// The result of one Get.
struct KeyAnswer {
    answer: v1::Answer,
    provenance: Provenance,
    operation: Option<Arc<Operation>>,
}

impl Proxy {
    /// Returns `None` if the request has to be passed through.
    pub(super) async fn read(
        &self,
        request: &ProxiedRequest,
        trace: &Trace,
    ) -> Result<Option<ProxiedResponse>, Error> {
        let headers = &request.head.headers;
        let control = CacheControl::of(headers);
        // Only an origin can evaluate these preconditions (RFC 9111 §4.3.2).
        let needs_origin = headers.contains_key(IF_MATCH)
            || headers.contains_key(IF_UNMODIFIED_SINCE)
            || fields::members(headers, CACHE_CONTROL)
                .any(|it| it.eq_ignore_ascii_case(b"no-store"));
        let mut found = None;
        if !needs_origin {
            let read = CachedRead {
                proxy: self,
                request,
                trace,
                call: OnceLock::new(),
            };
            found = read.run(&control).await?;
        }
        Ok(found.or_else(|| control.only_if_cached.then(not_cached)))
    }
}

impl CachedRead<'_> {
    async fn run(&self, control: &CacheControl) -> Result<Option<ProxiedResponse>, Error> {
        let url = &self.request.access.key;
        let state = self.proxy.node.refresher.proxies();
        let mut first = self.peek(url);
        let variant = first
            .as_ref()
            .and_then(|(_, first)| self.other_variant(first));
        if variant.is_some() {
            // It leads to the variants, so it must not be evicted before them.
            self.proxy.node.refresher.note_read(url, false);
            first = None;
        }
        let mut key = variant.unwrap_or_else(|| url.clone());
        let mut get = v1::GetRequest {
            only_if_cached: control.only_if_cached,
            ..Default::default()
        };
        get.no_cache = !get.only_if_cached && (control.no_cache || control.max_age == Some(0));
        let max_age = control.max_age.filter(|seconds| *seconds > 0);
        get.max_age =
            max_age.and_then(|seconds| Duration::from_secs(seconds.min(1 << 31)).try_into().ok());
        let mut failed = None;
        for _ in 0..READS_MAX {
            if state.must_pass_through(&key, url) {
                break;
            }
            let found = match self.get(&key, &get).await {
                Ok(found) => found,
                Err(error) if failed.is_none() && self.may_fall_back(&get, control) => {
                    failed = Some(error);
                    get = v1::GetRequest {
                        only_if_cached: true,
                        ..Default::default()
                    };
                    continue;
                }
                Err(error) => return self.relay(&key, failed.unwrap_or(error)),
            };
            let Some(value) = &found.answer.value else {
                break;
            };
            if found.answer.content_type == UNSHARED_TYPE {
                if value == UNSHARED_STREAM && !found.answer.stored {
                    state.set_too_large(&key);
                }
                return Ok(self.unstored(self.call().take_private_response()));
            }
            let response = match first.take() {
                Some((version, response)) if version == found.answer.version => Some(response),
                _ => {
                    let response = StoredResponse::decode(value)
                        .filter(|_| found.answer.content_type == RESPONSE_TYPE);
                    if let Some(variant) = response.as_ref().and_then(|it| self.other_variant(it)) {
                        key = variant;
                        continue;
                    }
                    response
                }
            };
            let stale_ms = found
                .answer
                .ttl_ms
                .map_or(0, |ttl| ttl.min(0).unsigned_abs());
            let is_too_stale = control
                .max_stale
                .is_some_and(|most| stale_ms > most.saturating_mul(1000));
            match response {
                Some(response) if !is_too_stale || get.no_cache => {
                    return Ok(Some(self.stored(response, found)));
                }
                _ if get.no_cache || get.only_if_cached => break,
                // Also replaces a value that a client has Set, and that is no response.
                _ => get.no_cache = true,
            }
        }
        failed.map_or(Ok(None), |error| self.relay(&key, error))
    }

    fn call(&self) -> &Arc<ProxyCall> {
        let request = self.request;
        self.call.get_or_init(|| {
            ProxyCall::new(ProxyRequest::new(&request.target, &request.head.headers))
        })
    }

    /// Returns a response that is in this node's memory, with its version. Unlike a Get, this never waits for a
    /// variant that the caller does not need.
    fn peek(&self, key: &Key) -> Option<(u64, StoredResponse)> {
        match self.proxy.node.replicas.route(key)?.local()?.in_memory(key) {
            InMemory::Found(view) if view.content_type() == RESPONSE_TYPE => {
                Some((view.version(), StoredResponse::decode(&view.value()?)?))
            }
            _ => None,
        }
    }

    /// Returns the key of the variant that the request needs, unless that is `response`.
    fn other_variant(&self, response: &StoredResponse) -> Option<Key> {
        let request = &response.varies().then(|| self.call())?.request;
        (!response.matches(request))
            .then(|| response.variant_key(&self.request.access.key, request))
    }

    async fn get(&self, key: &Key, options: &v1::GetRequest) -> Result<KeyAnswer, Error> {
        let (cache, admission) = (&*self.proxy.cache, &self.request.admission);
        let mut get = v1::GetRequest {
            key: key.as_bytes().clone(),
            ..options.clone()
        };
        if !get.only_if_cached {
            get.set_fetch_on_miss(v1::FetchOnMiss::Sync);
        }
        let read = Reader::new(cache, admission).get_accepted(get, self.trace)?;
        let pending = match read {
            Read::Ready(answer) => {
                return Ok(KeyAnswer {
                    answer,
                    provenance: Provenance::Cache,
                    operation: None,
                });
            }
            Read::Pending(pending) => pending,
        };
        let policy = self.request.rules.policy(key);
        let timeout =
            policy.map(|policy| admission.elapsed() + policy.hard_timeout + TIMEOUT_MARGIN);
        let call = pending.read().map(|_| self.call().clone());
        let wait = async {
            pending
                .wait(cache, admission.clone(), timeout)
                .await?
                .buffer(cache)
                .await
        };
        let wait = Box::pin(self.trace.clone().within(ProxyCall::scope(call, wait)));
        let (response, provenance, operation) = wait.await?;
        Ok(KeyAnswer {
            answer: response.answer.unwrap_or_default(),
            provenance,
            operation: Some(operation),
        })
    }

    /// Returns whether the stored response is served if a newer one, which the caller asked for,
    /// cannot be fetched. Against `no-cache`, that takes an explicit `stale_if_error`.
    fn may_fall_back(&self, get: &v1::GetRequest, control: &CacheControl) -> bool {
        let explicit = self
            .request
            .rules
            .policy_set()
            .explicit(&self.request.access.key);
        (get.no_cache || get.max_age.is_some()) && (!control.no_cache || explicit.stale_if_error)
    }

    /// Returns the origin's own response to a failed fetch.
    fn relay(&self, key: &Key, error: Error) -> Result<Option<ProxiedResponse>, Error> {
        let Some(class) = error.metadata(reason::CLASS) else {
            return Err(error);
        };
        let shared = || {
            let state = self.proxy.node.refresher.proxies();
            state.error_response(key).filter(|_| class != "TIMEOUT")
        };
        let response = self.unstored(self.call().take_private_response().or_else(shared));
        // The origin has responded, but to another caller, or the leader did not have the request.
        let needs_own_call = matches!(
            class,
            "STATUS" | "NO_STORE" | "REFUSED" | "CONTENT_TYPE" | "EMPTY"
        );
        // Such calls would defeat the key's backoff.
        let is_outage =
            origin_status(&error).is_some_and(|status| status.is_server_error() || status == 429);
        if response.is_some() || (needs_own_call && !is_outage) {
            Ok(response)
        } else {
            Err(error)
        }
    }

    fn stored(&self, mut response: StoredResponse, found: KeyAnswer) -> ProxiedResponse {
        let mut status = String::with_capacity(64);
        write_cache_status(&mut status, &found.answer, found.provenance);
        if let Ok(status) = HeaderValue::try_from(status) {
            response.headers.append(CACHE_STATUS, status);
        }
        response
            .headers
            .insert(AGE, (found.answer.age_ms / 1000).into());
        ProxiedResponse {
            response: selection::respond(&self.request.head, response),
            outcome: match (found.provenance, found.answer.state()) {
                (Provenance::Upstream(_, FetchStatus::Succeeded), _) => ProxyOutcome::Fetched,
                (_, v1::State::Fresh) => ProxyOutcome::Hit,
                _ => ProxyOutcome::Stale,
            },
            operation: found.operation,
        }
    }

    fn unstored(&self, encoded: Option<Bytes>) -> Option<ProxiedResponse> {
        let response = StoredResponse::decode(&encoded?);
        let mut response = response.filter(|response| self.other_variant(response).is_none())?;
        response
            .headers
            .append(CACHE_STATUS, HeaderValue::from_static("Holdfast; fwd=miss"));
        // Without buffer space, the response is fetched again and streamed.
        let operation =
            Operation::for_response(self.request.admission.clone(), response.body.len())?;
        Some(ProxiedResponse {
            response: selection::respond(&self.request.head, response),
            outcome: ProxyOutcome::Fetched,
            operation: Some(operation),
        })
    }
}

/// RFC 9111 §5.2.1.7.
fn not_cached() -> ProxiedResponse {
    let detail = "The request has `only-if-cached`, and no stored response satisfies it.";
    ProxiedResponse {
        response: problem::problem(
            StatusCode::GATEWAY_TIMEOUT,
            "The URL is not cached.",
            detail,
            Map::new(),
        ),
        outcome: ProxyOutcome::Failed,
        operation: None,
    }
}
