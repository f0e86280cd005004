//! Gets the entry that answers a request from the read path, by way of the `Vary` of its URL's first response.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use holdfast_proto::{Key, v1};
use holdfast_raft::InMemory;
use http::Method;

use super::{
    ProxiedRequest, Proxy,
    step::{Fault, Found, origin_status},
};
use crate::{
    api::dispatch::{Read, Reader},
    cache::read::provenance::{FetchStatus, Provenance},
    error::{Code, Error},
    refresh::ProxyCall,
    request::Operation,
    telemetry::trace::Trace,
    upstream::http::{
        freshness::forbids_stale,
        reverse::{
            ProxyRequest, StoredResponse, UNSHARED_LARGE, UNSHARED_SLOW, UNSHARED_TYPE, is_copy,
        },
    },
};

/// The first response, its variant, and another if that has just changed its `Vary`.
const GETS_MAX: usize = 3;
/// A read's time beyond the policy's `hard_timeout`.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(1);

/// The Gets of one request.
pub(super) struct EntryLookup<'a> {
    proxy: &'a Proxy,
    request: &'a ProxiedRequest,
    trace: &'a Trace,
    /// The key of the variant that the request needs, as far as it is known.
    key: Key,
    /// The response that `key` had in memory, and its version.
    peeked: Option<(u64, StoredResponse)>,
    /// A plain hit does not need it.
    call: OnceLock<Arc<ProxyCall>>,
}

/// The result of a Get.
pub(super) struct Entry {
    pub(super) answer: v1::Answer,
    pub(super) provenance: Provenance,
    /// `None` unless the entry is a response that this caller may get.
    pub(super) response: Option<StoredResponse>,
    pub(super) operation: Option<Arc<Operation>>,
}

impl<'a> EntryLookup<'a> {
    pub(super) fn new(proxy: &'a Proxy, request: &'a ProxiedRequest, trace: &'a Trace) -> Self {
        let mut lookup = Self {
            proxy,
            request,
            trace,
            key: request.access.key.clone(),
            peeked: None,
            call: OnceLock::new(),
        };
        if request.caller.is_some() || request.head.method == Method::POST {
            lookup.key = lookup.call().request.key(&request.access.key);
        }
        let first = lookup.peek();
        match first.as_ref().and_then(|(_, it)| lookup.other_variant(it)) {
            Some(variant) => {
                // It leads to the variants, so it must not be evicted before them.
                proxy.node.refresher.note_read(&lookup.key, false);
                lookup.key = variant;
            }
            None => lookup.peeked = first,
        }
        lookup
    }

    pub(super) fn key(&self) -> &Key {
        &self.key
    }

    pub(super) fn call(&self) -> &Arc<ProxyCall> {
        let request = self.request;
        self.call.get_or_init(|| {
            let mut read = ProxyRequest::new(request.plain_target(), &request.head.headers);
            read.body = (request.head.method == Method::POST).then(|| request.body.clone());
            if let Some(caller) = &request.caller {
                read.set_caller(caller.clone());
            }
            ProxyCall::new(read)
        })
    }

    /// Returns the key of the variant that the request needs, unless that is `response`.
    pub(super) fn other_variant(&self, response: &StoredResponse) -> Option<Key> {
        let request = &response.varies().then(|| self.call())?.request;
        (!response.matches(request))
            .then(|| response.variant_key(&self.request.access.key, request))
    }

    /// Gets the request's variant. A key whose response was streamed a moment ago yields that marker again.
    /// With `has_copy`, a failed fetch does not fail the request, and is not recorded as such.
    pub(super) async fn find(
        &mut self,
        options: &v1::GetRequest,
        has_copy: bool,
    ) -> Result<Entry, Error> {
        let state = self.proxy.node.refresher.proxies();
        for _ in 0..GETS_MAX {
            if self.proxy.cache.purges().is_outdated(&self.key) {
                break;
            }
            if let Some(marker) = state.streamed(&self.key) {
                return Ok(Entry::without_response(UNSHARED_TYPE, Some(marker)));
            }
            let mut entry = self.get(options, has_copy).await?;
            let (answer, peeked) = (&entry.answer, self.peeked.take());
            if let Some((_, response)) = peeked.filter(|(version, _)| *version == answer.version) {
                entry.response = Some(response);
                return Ok(entry);
            }
            entry.response = answer
                .value
                .as_ref()
                .and_then(|value| self.decode(&answer.content_type, value));
            match entry
                .response
                .as_ref()
                .and_then(|it| self.other_variant(it))
            {
                Some(variant) => self.key = variant,
                None => {
                    if let Some(marker) = entry.marker().filter(|it| is_streamed(it)) {
                        state.set_streamed(&self.key, marker);
                    }
                    return Ok(entry);
                }
            }
        }
        Ok(Entry::without_response("", None))
    }

    fn decode(&self, content_type: &str, value: &Bytes) -> Option<StoredResponse> {
        let ProxiedRequest {
            caller,
            settings,
            http,
            ..
        } = self.request;
        let response = StoredResponse::of_entry(&self.key, (content_type, value), caller.as_ref());
        let allows_copy = |copy: &StoredResponse| {
            let policy = self.request.rules.policy(&self.key);
            policy.is_some_and(|policy| settings.allows_copy(&self.key, copy, policy))
        };
        response.filter(|it| {
            !settings.holds_credential(http, it) && (!is_copy(content_type) || allows_copy(it))
        })
    }

    /// Returns a response that is in this node's memory, with its version. Unlike a Get, this never waits for a
    /// variant that the caller does not need.
    fn peek(&self) -> Option<(u64, StoredResponse)> {
        let replica = self.proxy.node.replicas.route(&self.key)?.local()?;
        let InMemory::Found(view) = replica.in_memory(&self.key) else {
            return None;
        };
        Some((
            view.version(),
            self.decode(view.content_type(), &view.value()?)?,
        ))
    }

    async fn get(&self, options: &v1::GetRequest, has_copy: bool) -> Result<Entry, Error> {
        let (cache, admission) = (&*self.proxy.cache, &self.request.admission);
        let mut get = v1::GetRequest {
            key: self.key.as_bytes().clone(),
            ..options.clone()
        };
        if !get.only_if_cached {
            get.set_fetch_on_miss(v1::FetchOnMiss::Sync);
        }
        let read = Reader::new(cache, admission).get_accepted(get, self.trace)?;
        let pending = match read {
            Read::Ready(answer) => return Ok(Entry::cached(answer)),
            Read::Pending(pending) => pending,
        };
        let timeout = admission.elapsed() + self.request.hard_timeout() + TIMEOUT_MARGIN;
        let call = pending.read().map(|_| self.call().clone());
        let wait = async {
            let finished = pending
                .wait(cache, admission.clone(), Some(timeout))
                .await?;
            match finished.error() {
                Some(error) if self.is_callers_error(error) => {
                    finished.record_as(Code::InvalidArgument)
                }
                Some(_) if has_copy => finished.record_as(Code::Ok),
                _ => {}
            }
            finished.buffer(cache).await
        };
        let wait = Box::pin(self.trace.clone().within(ProxyCall::scope(call, wait)));
        let (response, provenance, operation) = wait.await?;
        Ok(Entry {
            answer: response.answer.unwrap_or_default(),
            provenance,
            response: None,
            operation: Some(operation),
        })
    }

    /// With credentials of its own, a caller also has a quota of its own.
    fn is_callers_error(&self, error: &Error) -> bool {
        origin_status(error).is_some_and(|status| match status.as_u16() {
            429 => self.request.caller.is_some(),
            _ => Fault::of_status(status).is_none(),
        })
    }
}

impl Entry {
    /// Classifies the entry, for a request that accepts it up to `max_stale` seconds past its lifetime.
    /// `is_extended` means that `fallback` keeps entries beyond what the origin allows.
    pub(super) fn found(&self, max_stale: Option<u64>, is_extended: bool) -> Found {
        let (answer, state) = (&self.answer, self.answer.state());
        let stale_ms = answer.ttl_ms.map_or(0, |ttl| ttl.min(0).unsigned_abs());
        match &self.response {
            None if answer.value.is_none() => Found::Nothing,
            None if self.marker().is_some() => Found::Unshared,
            None => Found::Unusable,
            Some(_) if is_copy(&answer.content_type) => Found::Copy {
                is_due: state != v1::State::Fresh && self.provenance == Provenance::Cache,
            },
            Some(_) if max_stale.is_some_and(|most| stale_ms > most.saturating_mul(1000)) => {
                Found::Unusable
            }
            Some(response)
                if state == v1::State::StaleOnError
                    && self.is_unconfirmed(response, is_extended) =>
            {
                Found::Unconfirmed
            }
            Some(_) => Found::Response,
        }
    }

    /// Returns whether the origin forbids this stale response, and is not known to be failing.
    fn is_unconfirmed(&self, response: &StoredResponse, is_extended: bool) -> bool {
        let is_error = response.status.is_client_error();
        // A follower learns of a failure from its own fetch before it does from the log.
        let status = match self.provenance {
            Provenance::Upstream(_, FetchStatus::Failed { status }) => Some(status.unwrap_or(0)),
            _ => self.answer.last_error.as_ref().map(|it| it.status),
        };
        let is_not_failing = match status {
            None => matches!(
                self.provenance,
                Provenance::Upstream(_, FetchStatus::Skipped)
            ),
            Some(408 | 429) => false,
            // A denial counts as an outage, unless `withdraw_on` lists it.
            Some(401 | 403 | 451) => is_extended && is_error,
            Some(status) => {
                is_extended && (300..500).contains(&status) && !matches!(status, 404 | 410)
            }
        };
        is_not_failing && (is_error || forbids_stale(&response.headers))
    }

    pub(super) fn marker(&self) -> Option<&[u8]> {
        let value = self.answer.value.as_deref();
        value.filter(|_| self.answer.content_type == UNSHARED_TYPE && !self.answer.stored)
    }

    fn cached(answer: v1::Answer) -> Self {
        Self {
            answer,
            provenance: Provenance::Cache,
            response: None,
            operation: None,
        }
    }

    fn without_response(content_type: &str, value: Option<Bytes>) -> Self {
        Self::cached(v1::Answer {
            content_type: content_type.to_owned(),
            value,
            ..Default::default()
        })
    }
}

fn is_streamed(marker: &[u8]) -> bool {
    [UNSHARED_LARGE, UNSHARED_SLOW].contains(&marker)
}
