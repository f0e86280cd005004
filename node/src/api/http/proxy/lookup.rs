//! Gets the entry that answers a request from the read path, by way of the `Vary` of its URL's first response.
//!
//! Each account has a first response of its own. No request gets a response to another account, whatever its key.

use std::{
    borrow::Cow,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use holdfast_proto::{Key, Token, v1};
use holdfast_raft::InMemory;
use http::{HeaderMap, Method};

use super::{
    ProxiedRequest, Proxy,
    step::{Fault, Found, origin_status},
};
use crate::{
    api::dispatch::{Read, Reader, SMALL_VALUE_BYTES},
    cache::{
        PurgeEffect,
        read::{
            hits::{HitBatch, PlainAnswer, StagedKey},
            provenance::{FetchStatus, Provenance},
        },
    },
    error::{Code, Error},
    policy::proxy::ProxySettings,
    refresh::{BRIEF_WAIT, ProxyCall, is_outage_status},
    request::{Answered, Delivery, Operation, ReplySpace, RequestInfo},
    telemetry::{methods, trace::Trace},
    upstream::http::{
        freshness::forbids_stale,
        reverse::{
            EncodedResponse, Fallback, StoredResponse, UNSHARED_COPIED, UNSHARED_LARGE,
            UNSHARED_SLOW, UNSHARED_TYPE, is_copy, selection_for,
        },
    },
};

/// The first response, its variant, and another if that has just changed its `Vary`.
const GETS_MAX: usize = 3;
/// A read's time beyond the policy's `hard_timeout`.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(1);
/// A copy's commit is polled, because this node may not hold its shard.
const COPY_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The Gets of one request.
pub(super) struct EntryLookup<'a> {
    proxy: &'a Proxy,
    request: &'a ProxiedRequest,
    trace: &'a Trace,
    /// The account that the keys include, if they are those of earlier settings.
    earlier_account: Option<Vec<u8>>,
    /// The strongest unapplied purge that does not hide an entry.
    tolerated_purge: PurgeEffect,
    /// The key of the variant that the request needs, as far as it is known.
    key: Cow<'a, Key>,
    /// The response that `key` had in memory, and its version.
    peeked: Option<(u64, EncodedResponse)>,
    /// The request's age up to which it waits for the copy that its fetch has announced.
    copy_deadline: Option<Duration>,
    /// A fresh hit does not need it.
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
        Self {
            proxy,
            request,
            trace,
            earlier_account: None,
            tolerated_purge: PurgeEffect::Invalidate,
            key: Cow::Borrowed(&request.access.key),
            peeked: None,
            copy_deadline: None,
            call: OnceLock::new(),
        }
    }

    /// Runs only the first stage of the read path. Counts the read if that finds the request's variant fresh,
    /// and there is buffer space for it.
    pub(super) fn fresh_hit(&self) -> Option<Entry> {
        let url = &*self.first_key();
        let mut hits = self.proxy.cache.hits().batch(&Token::default());
        let staged = hits.stage(url)?;
        let plain = hits.look_up(&staged);
        let first = match &plain {
            Some(plain) => self.read_plain(url, plain)?,
            None => self.peek(url)?.1,
        };
        let Some(selection) = first.other_selection(&self.request.head.headers) else {
            return self.accept(url, (&hits, &staged, &plain?), &first);
        };
        let variant = self.variant_key(&selection);
        let staged = hits.stage(&variant)?;
        let plain = hits.look_up(&staged)?;
        let response = self.read_plain(&variant, &plain);
        let response = response
            .filter(|it| it.has_selection(&selection) || self.other_variant(it).is_none())?;
        let entry = self.accept(&variant, (&hits, &staged, &plain), &response)?;
        self.keep_first_response(url);
        Some(entry)
    }

    /// Turns to a response that earlier settings have stored under another key, if one is in memory. It stays in
    /// use, so that a reload does not empty the cache.
    pub(super) fn follow_earlier_settings(&mut self) {
        let mut lookups = self.earlier_lookups().into_iter();
        if let Some(earlier) = lookups.find(Self::has_own_response) {
            *self = earlier;
        }
    }

    /// Turns to the variant that the first response leads to. Returns false if that is not in memory.
    pub(super) fn follow_first_response(&mut self) -> bool {
        self.key = self.first_key();
        let first = self.peek(&self.key);
        let is_found = first.is_some();
        match first.as_ref().and_then(|(_, it)| self.other_variant(it)) {
            Some(variant) => {
                self.keep_first_response(&self.key);
                self.key = Cow::Owned(variant);
            }
            // A shared response must keep the buffer that its Get is charged for.
            None => self.peeked = first.filter(|_| self.delivery() != Delivery::InPlace),
        }
        is_found
    }

    /// Turns to another key of the request, if that has an entry which may be served after `fault`.
    pub(super) async fn find_alternative(&mut self, get: &v1::GetRequest, fault: Fault) -> bool {
        for mut other in self.alternatives() {
            other.tolerate_superseded();
            let entry = other.find(get, false).await;
            if entry.is_ok_and(|entry| fault.allows(entry.found(None, None))) {
                *self = other;
                return true;
            }
        }
        false
    }

    pub(super) fn has_alternative_in_memory(&self) -> bool {
        self.alternatives().iter().any(Self::has_own_response)
    }

    pub(super) fn is_keyed_by_account(&self) -> bool {
        self.earlier_account.is_none()
    }

    /// Returns the key of the request's variant, for a response with these headers.
    pub(super) fn variant_for(&self, response: &HeaderMap) -> Key {
        self.variant_key(&selection_for(response, &self.request.head.headers))
    }

    /// Returns lookups by the other keys that may hold the request's response: those of variants whose first
    /// response is gone, and those of earlier settings.
    fn alternatives(&self) -> Vec<Self> {
        let new = || Self::new(self.proxy, self.request, self.trace);
        let mut lookups = Vec::new();
        if self.key == self.first_key() {
            for selection in self.proxy.varies.selections(&self.request.head.headers) {
                let key = Cow::Owned(self.variant_key(&selection));
                lookups.push(Self { key, ..new() });
            }
        }
        lookups.extend(self.earlier_lookups());
        let widest = self
            .request
            .settings()
            .widest_account(&self.request.head.headers);
        if widest != self.keyed_account() {
            lookups.push(self.keyed_by(widest));
        }
        lookups
    }

    /// Returns lookups by the keys from before `vary_headers: all`, and from before any header counted.
    fn earlier_lookups(&self) -> Vec<Self> {
        let named = self
            .request
            .settings()
            .named_account(&self.request.head.headers);
        let mut accounts = vec![named, Vec::new()];
        accounts.dedup();
        accounts.retain(|account| account != self.keyed_account());
        accounts
            .into_iter()
            .map(|account| self.keyed_by(account))
            .collect()
    }

    fn keyed_by(&self, account: Vec<u8>) -> Self {
        let mut earlier = Self::new(self.proxy, self.request, self.trace);
        earlier.earlier_account = Some(account);
        earlier.follow_first_response();
        earlier
    }

    fn has_own_response(&self) -> bool {
        self.peek(&self.key)
            .is_some_and(|(_, response)| self.is_own(&response))
    }

    /// Lets later Gets find a response that a write has made stale before the cluster knows of that.
    /// Returns whether the current key has such a write.
    pub(super) fn tolerate_superseded(&mut self) -> bool {
        self.tolerated_purge = PurgeEffect::Supersede;
        self.proxy.cache.purges().pending(&self.key) == Some(PurgeEffect::Supersede)
    }

    pub(super) fn key(&self) -> &Key {
        &self.key
    }

    pub(super) fn call(&self) -> &Arc<ProxyCall> {
        self.call
            .get_or_init(|| ProxyCall::new(self.request.to_read()))
    }

    /// Returns the call, if a Get has waited on its behalf.
    pub(super) fn existing_call(&self) -> Option<&Arc<ProxyCall>> {
        self.call.get()
    }

    /// Returns the key of the variant that the request needs, unless that is `response`.
    pub(super) fn other_variant(&self, response: &EncodedResponse) -> Option<Key> {
        Some(self.variant_key(&response.other_selection(&self.request.head.headers)?))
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
            if self.is_purged(&self.key) {
                break;
            }
            if let Some(marker) = state.streamed(&self.key) {
                return Ok(Entry::without_response(UNSHARED_TYPE, Some(marker)));
            }
            let mut entry = self.get(options, has_copy).await?;
            let (answer, peeked) = (&entry.answer, self.peeked.take());
            if let Some((_, response)) = peeked.filter(|(version, _)| *version == answer.version) {
                entry.response = self.decode_own(&response);
                return Ok(entry);
            }
            let value = answer.value.clone();
            let response = value.and_then(|it| self.read(&self.key, &answer.content_type, it));
            match response.as_ref().and_then(|it| self.other_variant(it)) {
                Some(variant) => self.key = Cow::Owned(variant),
                None => {
                    entry.response = response.and_then(|response| self.decode_own(&response));
                    match entry.marker() {
                        Some(marker @ (UNSHARED_LARGE | UNSHARED_SLOW)) => {
                            state.set_streamed(&self.key, marker)
                        }
                        Some(UNSHARED_COPIED) => self.copy_deadline = self.commit_deadline(),
                        _ => {}
                    }
                    return Ok(entry);
                }
            }
        }
        Ok(Entry::without_response("", None))
    }

    pub(super) fn expects_copy(&self) -> bool {
        self.copy_deadline.is_some()
    }

    /// Waits briefly for the expected copy, or until it turns out to be another variant's.
    pub(super) async fn wait_for_copy(&self, get: &v1::GetRequest) {
        let is_missing = |entry: Entry| entry.answer.value.is_none();
        while Some(self.request.admission.elapsed()) < self.copy_deadline
            && self.get(get, false).await.is_ok_and(is_missing)
        {
            tokio::time::sleep(COPY_POLL_INTERVAL).await;
        }
    }

    fn commit_deadline(&self) -> Option<Duration> {
        let policy = self.request.rules.policy(&self.key)?;
        let wait = policy.soft_timeout.max(BRIEF_WAIT);
        let deadline = self.request.admission.elapsed().saturating_add(wait);
        Some(deadline.min(policy.hard_timeout))
    }

    fn is_purged(&self, key: &Key) -> bool {
        self.proxy.cache.purges().pending(key) > Some(self.tolerated_purge)
    }

    fn keyed_account(&self) -> &[u8] {
        self.earlier_account
            .as_deref()
            .unwrap_or_else(|| self.request.account())
    }

    fn first_key(&self) -> Cow<'a, Key> {
        if self.is_shared_get() && self.keyed_account().is_empty() {
            Cow::Borrowed(&self.request.access.key)
        } else {
            Cow::Owned(self.variant_key(b""))
        }
    }

    fn variant_key(&self, selection: &[u8]) -> Key {
        let url = &self.request.access.key;
        let selection = match (self.keyed_account(), selection) {
            ([], only) | (only, []) => Cow::Borrowed(only),
            (account, _) => Cow::Owned([account, selection].concat()),
        };
        self.request.selectors().variant_key(url, &selection)
    }

    /// Decodes a response, unless it is another account's.
    fn decode_own(&self, response: &EncodedResponse) -> Option<StoredResponse> {
        self.is_own(response).then(|| response.decode())?
    }

    fn is_own(&self, response: &EncodedResponse) -> bool {
        self.request.settings().stored_account(response.request()) == self.request.account()
    }

    fn is_shared_get(&self) -> bool {
        self.request.caller.is_none() && self.request.head.method != Method::POST
    }

    /// A caller's own response is decrypted, and so copied.
    fn delivery(&self) -> Delivery {
        match self.request.caller {
            _ if self.request.head.method == Method::HEAD => Delivery::Omitted,
            Some(_) => Delivery::Copied,
            None => Delivery::InPlace,
        }
    }

    /// The first response leads to the variants, so it must not be evicted before them.
    fn keep_first_response(&self, first: &Key) {
        self.proxy.node.refresher.note_read(first, false);
    }

    /// Turns a plain hit of `key` into the result of a Get, and records that.
    fn accept(
        &self,
        key: &Key,
        (hits, staged, plain): (&HitBatch<'_>, &StagedKey<'_>, &PlainAnswer),
        response: &EncodedResponse,
    ) -> Option<Entry> {
        let (view, admission) = (plain.view.as_ref()?, &self.request.admission);
        if self.is_purged(key) || self.proxy.node.refresher.proxies().streamed(key).is_some() {
            return None;
        }
        let (response, bytes) = (self.decode_own(response)?, view.value_len());
        let mut space = ReplySpace::default();
        if bytes > SMALL_VALUE_BYTES {
            let (value, timeout) = (view.value()?, Some(self.timeout()));
            if !space.try_add_value(
                admission,
                (view.version(), &value),
                self.delivery(),
                timeout,
            ) {
                return None;
            }
        }
        hits.accept(staged, plain);
        let (timeline, now) = (view.timeline(), hits.now(staged));
        let answer = v1::Answer {
            state: v1::State::Fresh.into(),
            version: view.version(),
            age_ms: timeline.age(now),
            ttl_ms: timeline.ttl(now),
            expires_in_ms: timeline.expires_in(now),
            stored: true,
            ..Default::default()
        };
        let (method, state) = (methods::Method::GET, Answered::state(&answer));
        let info = || RequestInfo::of(method, &get_of(key, &v1::GetRequest::default()));
        let span = self.trace.span();
        admission
            .recorder()
            .record(method, Code::Ok, state, span, info);
        Some(Entry {
            answer,
            provenance: Provenance::Cache,
            response: Some(response),
            operation: space.take(),
        })
    }

    /// Returns the response in the entry of `key`, if the caller may get it.
    fn read(&self, key: &Key, content_type: &str, value: Bytes) -> Option<EncodedResponse> {
        let (request, settings) = (self.request, self.request.settings());
        let caller = request.caller.as_ref();
        let response = EncodedResponse::of_entry(key, (content_type, value), caller)?;
        self.proxy.varies.note(&response);
        let allows_copy = || {
            let judged = response.decode().zip(request.rules.policy(key));
            judged.is_some_and(|(copy, policy)| settings.allows_copy(key, &copy, policy))
        };
        let is_usable = !settings.holds_credential(request.http(), response.request())
            && (!is_copy(content_type) || allows_copy());
        is_usable.then_some(response)
    }

    /// Returns the response of a plain hit, unless that is a copy for outages.
    fn read_plain(&self, key: &Key, plain: &PlainAnswer) -> Option<EncodedResponse> {
        let view = plain.view.as_ref();
        let view = view.filter(|view| !is_copy(view.content_type()))?;
        self.read(key, view.content_type(), view.value()?)
    }

    /// Returns a response that is in this node's memory, with its version. Unlike a Get, this never waits for a
    /// variant that the caller does not need.
    fn peek(&self, key: &Key) -> Option<(u64, EncodedResponse)> {
        let replica = self.proxy.node.replicas.route(key)?.local()?;
        let InMemory::Found(view) = replica.in_memory(key) else {
            return None;
        };
        let response = self.read(key, view.content_type(), view.value()?)?;
        Some((view.version(), response))
    }

    fn timeout(&self) -> Duration {
        self.request.admission.elapsed() + self.request.hard_timeout() + TIMEOUT_MARGIN
    }

    async fn get(&self, options: &v1::GetRequest, has_copy: bool) -> Result<Entry, Error> {
        let (cache, admission) = (&*self.proxy.cache, &self.request.admission);
        let get = get_of(&self.key, options);
        let read = Reader::new(cache, admission).get_accepted(get, self.trace)?;
        let pending = match read {
            Read::Ready(answer) => return Ok(Entry::cached(answer)),
            Read::Pending(pending) => pending,
        };
        let timeout = self.timeout();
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
            finished.buffer(cache, self.delivery()).await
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
            status => !is_outage_status(status.into()),
        })
    }
}

impl Entry {
    /// Classifies the entry, for a request that accepts it up to `max_stale` seconds past its lifetime.
    /// Without `settings`, the request does not allow the origin to confirm it.
    pub(super) fn found(&self, max_stale: Option<u64>, settings: Option<&ProxySettings>) -> Found {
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
                if settings.is_some_and(|settings| self.is_unconfirmed(response, settings)) =>
            {
                Found::Unconfirmed
            }
            Some(_) => Found::Response,
        }
    }

    /// Returns whether this is a stale response that only an outage would excuse, and there is none.
    fn is_unconfirmed(&self, response: &StoredResponse, settings: &ProxySettings) -> bool {
        let state = self.answer.state();
        // A follower learns of a failure from its own fetch before it does from the log.
        let failed_with = match self.provenance {
            _ if state == v1::State::Fresh || self.provenance.is_fetched() => return false,
            Provenance::Upstream(_, FetchStatus::Failed { status }) => Some(status.unwrap_or(0)),
            _ => self.answer.last_error.as_ref().map(|error| error.status),
        };
        let is_error = response.status.is_client_error();
        let is_strict =
            state == v1::State::StaleOnError && (is_error || forbids_stale(&response.headers));
        let is_extended = is_strict && settings.fallback != Fallback::None;
        match failed_with {
            // The cluster could not fetch.
            None => {
                // Within the stale window, only a write or the request itself makes a read wait.
                let is_superseded = state == v1::State::Stale;
                matches!(self.provenance, Provenance::Upstream(..))
                    && (is_strict || is_superseded || settings.bypasses_queue())
            }
            Some(status) if settings.relays(status) => true,
            Some(status) if is_outage_status(status) => false,
            // Under version 1, a denial counts as an outage unless `withdraw_on` lists it.
            Some(401 | 403 | 451) => is_extended && is_error,
            Some(status) => is_extended && status >= 300 && !matches!(status, 404 | 410),
        }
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

fn get_of(key: &Key, options: &v1::GetRequest) -> v1::GetRequest {
    let mut get = v1::GetRequest {
        key: key.as_bytes().clone(),
        ..options.clone()
    };
    if !get.only_if_cached {
        get.set_fetch_on_miss(v1::FetchOnMiss::Sync);
    }
    get
}
