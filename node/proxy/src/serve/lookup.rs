//! Finds the stored response that answers a request, by way of the `Vary` of its URL's first response. It never
//! waits for the origin.
//!
//! Each account has a first response of its own. No request gets a response to another account, whatever its key.

use std::{borrow::Cow, future::ready, sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_cache::{
    PurgeEffect,
    dispatch::SMALL_VALUE_BYTES,
    read::{
        hits::{HitBatch, PlainAnswer, StagedKey},
        provenance::Provenance,
    },
};
use holdfast_error::{Code, Error};
use holdfast_fetch::{BRIEF_WAIT, PendingFill};
use holdfast_policy::proxy::ProxySettings;
use holdfast_proto::{Key, Revision, Token, v1};
use holdfast_raft::{InMemory, View};
use holdfast_request::{Answered, Delivery, Operation, ReplySpace, RequestInfo};
use holdfast_telemetry::{methods, trace::Trace};
use holdfast_upstream::http::reverse::{
    EncodedResponse, ProxyRequest, RequestSelectors, StoredResponse, is_copy,
};
use http::Method;

use super::{ProxiedRequest, Proxy};
use crate::calls::EntryRef;

/// The first response, its variant, and another if that has just changed its `Vary`.
const GETS_MAX: usize = 3;
/// How long the holders of a shard may be silent before a lookup fails at once. The origin can still be asked.
const HOLDER_PATIENCE: Duration = Duration::from_secs(1);

/// The Gets of one request.
#[derive(Clone)]
pub(super) struct EntryLookup<'a> {
    proxy: &'a Proxy,
    request: &'a ProxiedRequest,
    trace: &'a Trace,
    /// The account that the keys include, if they are those of earlier settings.
    earlier_account: Option<Vec<u8>>,
    /// The keys are those of responses to HEAD.
    is_head: bool,
    /// The key of the variant that the request needs, as far as it is known.
    key: Cow<'a, Key>,
}

/// A stored response that the caller may get.
pub(super) struct Entry {
    pub(super) answer: v1::Answer,
    pub(super) response: StoredResponse,
    /// Set if it is not committed yet.
    pub(super) pending: Option<Arc<PendingFill>>,
}

impl<'a> EntryLookup<'a> {
    pub(super) fn new(proxy: &'a Proxy, request: &'a ProxiedRequest, trace: &'a Trace) -> Self {
        Self {
            proxy,
            request,
            trace,
            earlier_account: None,
            is_head: false,
            key: Cow::Borrowed(&request.access.key),
        }
    }

    /// Runs only the first stage of the read path. Counts the read if that finds the request's variant fresh,
    /// and there is buffer space for it.
    pub(super) fn fresh_hit(&self) -> Option<(Entry, Option<Arc<Operation>>)> {
        let url = &*self.first_key();
        let mut hits = self.proxy.cache.hits().batch(&Token::default());
        let staged = hits.stage(url)?;
        let plain = hits.look_up(&staged);
        let first = match &plain {
            Some(plain) => self.read_plain(url, plain)?,
            None => self.peek(url)?,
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

    /// Turns to the key that this node's memory leads to. A response that earlier settings have stored under
    /// another key stays in use, so that a reload does not empty the cache.
    pub(super) fn choose_key(&mut self) {
        if !self.follow_first_response()
            && let Some(earlier) = self
                .earlier_lookups()
                .into_iter()
                .find(Self::has_own_response)
        {
            *self = earlier;
        }
    }

    /// Returns the lookup of the URL's response to HEAD.
    pub(super) fn of_head(&self) -> Self {
        let mut head = Self::new(self.proxy, self.request, self.trace);
        head.is_head = true;
        head.follow_first_response();
        head
    }

    pub(super) fn turn_to_variant(&mut self, selection: &[u8]) {
        self.key = Cow::Owned(self.variant_key(selection));
    }

    pub(super) fn settings(&self) -> &ProxySettings {
        self.request.settings()
    }

    pub(super) fn key(&self) -> &Key {
        &self.key
    }

    pub(super) fn is_callers(&self) -> bool {
        self.request.caller.is_some()
    }

    /// Returns the request that fills the key.
    pub(super) fn to_read(&self) -> ProxyRequest {
        ProxyRequest {
            is_head: self.is_head,
            ..self.request.to_read()
        }
    }

    /// Gets the request's variant. Its entry is no older than `found`, which another node may have replied with.
    pub(super) async fn find(
        &mut self,
        operation: &Arc<Operation>,
        mut found: Option<EntryRef>,
    ) -> Result<Option<Entry>, Error> {
        for _ in 0..GETS_MAX {
            let (pending, revision) = match found.take() {
                Some(EntryRef::Pending(fill)) => (Some(fill), None),
                Some(EntryRef::Logged(revision)) => {
                    (self.pending(&self.key, revision), Some(revision))
                }
                None => (self.pending(&self.key, 0), None),
            };
            if self.pending_purge(pending.as_deref()) > Some(PurgeEffect::Supersede) {
                break;
            }
            let answer = match &pending {
                Some(fill) => {
                    let answer = self.answer_of(&fill.view);
                    if answer.expires_in_ms == Some(0) {
                        break;
                    }
                    answer
                }
                None => {
                    let (response, _) = operation.wait(self.get(operation, revision)).await?;
                    response.answer.unwrap_or_default()
                }
            };
            let Some(response) = self.response_of(&answer) else {
                break;
            };
            match self.other_variant(&response) {
                Some(variant) => self.key = Cow::Owned(variant),
                None => {
                    let response = self.decode_own(&response);
                    return Ok(response.map(|response| Entry {
                        answer,
                        response,
                        pending,
                    }));
                }
            }
        }
        Ok(None)
    }

    /// Returns the entry of the fill that this read has fetched.
    pub(super) fn fetched(&self, fill: Arc<PendingFill>) -> Option<Entry> {
        let answer = self.answer_of(&fill.view);
        Some(Entry {
            response: self.response_of(&answer)?.decode()?,
            answer,
            pending: Some(fill),
        })
    }

    /// Describes a pending fill of the key as a stored entry.
    fn answer_of(&self, view: &View) -> v1::Answer {
        self.proxy.cache.reads().answer_of_fill(&self.key, view)
    }

    /// Returns the effect of a write that has outdated the key, or its `fill`, if the cluster does not know of
    /// that yet.
    pub(super) fn pending_purge(&self, fill: Option<&PendingFill>) -> Option<PurgeEffect> {
        let since = fill.map_or(Duration::ZERO, |fill| fill.began);
        let pending = self.proxy.cache.purges().pending_since(&self.key, since);
        pending.filter(|effect| *effect > PurgeEffect::Invalidate)
    }

    /// Turns to another key of the request, if that has an entry.
    pub(super) async fn find_alternative(&mut self, operation: &Arc<Operation>) -> Option<Entry> {
        for mut other in self.alternatives() {
            if let Ok(Some(entry)) = other.find(operation, None).await {
                *self = other;
                return Some(entry);
            }
        }
        None
    }

    pub(super) fn has_alternative_in_memory(&self) -> bool {
        self.alternatives().iter().any(Self::has_own_response)
    }

    /// Waits for the buffer space of an entry's response. Returns `None` if the entry is gone by then.
    pub(super) async fn buffer(
        &self,
        entry: Entry,
        operation: &Arc<Operation>,
    ) -> Result<Option<Entry>, Error> {
        if entry
            .answer
            .value
            .as_ref()
            .is_none_or(|value| value.len() <= SMALL_VALUE_BYTES)
        {
            return Ok(Some(entry));
        }
        let Entry {
            answer,
            response,
            pending,
        } = entry;
        // It would keep the value in memory during a wait.
        drop(response);
        let found = |answer| {
            let response = v1::GetResponse {
                answer: Some(answer),
                ..Default::default()
            };
            Ok((response, Provenance::Cache))
        };
        let again = || async {
            match &pending {
                Some(fill) => found(self.answer_of(&fill.view)),
                None => self.get(operation, None).await,
            }
        };
        let buffered = operation.buffer_read(self.delivery(), ready(found(answer)), again);
        let (buffered, _) = operation.wait(Box::pin(buffered)).await?;
        let answer = buffered.answer.unwrap_or_default();
        let response = self
            .response_of(&answer)
            .filter(|response| self.other_variant(response).is_none());
        let response = response.and_then(|response| self.decode_own(&response));
        Ok(response.map(|response| Entry {
            answer,
            response,
            pending,
        }))
    }

    /// Waits briefly until this node has applied a change to the key, so that its next read does not go back.
    pub(super) async fn follow(&self, revision: Option<Revision>) {
        let replica = self
            .proxy
            .node
            .replicas
            .route(&self.key)
            .and_then(|route| route.local());
        if let Some((replica, revision)) = replica.zip(revision) {
            let _ = replica
                .wait_for_revision(revision, &replica.deadline(BRIEF_WAIT))
                .await;
        }
    }

    /// Turns to the variant that the first response leads to. Returns false if that is not in memory.
    fn follow_first_response(&mut self) -> bool {
        self.key = self.first_key();
        let first = self.peek(&self.key);
        if let Some(variant) = first.as_ref().and_then(|first| self.other_variant(first)) {
            self.keep_first_response(&self.key);
            self.key = Cow::Owned(variant);
        }
        first.is_some()
    }

    /// Returns lookups by the other keys that may hold the request's response: those of variants whose first
    /// response is gone, those of earlier settings, and for a HEAD that of the whole response.
    fn alternatives(&self) -> Vec<Self> {
        let new = || Self {
            is_head: self.is_head,
            ..Self::new(self.proxy, self.request, self.trace)
        };
        let mut lookups = Vec::new();
        if self.is_head {
            let mut whole = Self::new(self.proxy, self.request, self.trace);
            whole.choose_key();
            lookups.push(whole);
        }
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

    pub(super) fn has_own_response(&self) -> bool {
        self.peek(&self.key)
            .is_some_and(|response| self.is_own(&response))
    }

    /// Returns the key of the variant that the request needs, unless that is `response`.
    fn other_variant(&self, response: &EncodedResponse) -> Option<Key> {
        Some(self.variant_key(&response.other_selection(&self.request.head.headers)?))
    }

    fn keyed_account(&self) -> &[u8] {
        self.earlier_account
            .as_deref()
            .unwrap_or_else(|| self.request.account())
    }

    fn first_key(&self) -> Cow<'a, Key> {
        if self.is_shared_get() && !self.is_head && self.keyed_account().is_empty() {
            Cow::Borrowed(&self.request.access.key)
        } else {
            Cow::Owned(self.variant_key(b""))
        }
    }

    fn variant_key(&self, selection: &[u8]) -> Key {
        let selectors = RequestSelectors {
            headers: &self.request.head.headers,
            account: self.keyed_account(),
            is_head: self.is_head,
            body: self.request.posted(),
            caller: self.request.caller.as_ref(),
        };
        selectors.variant_key(&self.request.access.key, selection)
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
    ) -> Option<(Entry, Option<Arc<Operation>>)> {
        let (view, admission) = (plain.view.as_ref()?, &self.request.admission);
        if self.proxy.cache.purges().pending_since(key, Duration::ZERO)
            > Some(PurgeEffect::Invalidate)
        {
            return None;
        }
        // An older response of another node can be committed while a newer one is pending.
        if self.pending(key, 0).is_some() {
            return None;
        }
        let (response, bytes) = (self.decode_own(response)?, view.value_len());
        let mut space = ReplySpace::default();
        if bytes > SMALL_VALUE_BYTES {
            let (value, timeout) = (
                view.value()?,
                Some(self.request.hard_timeout() + BRIEF_WAIT),
            );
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
        let info = || RequestInfo::of(method, &get_of(key));
        let span = self.trace.span();
        admission
            .recorder()
            .record(method, Code::Ok, state, span, info);
        Some((
            Entry {
                answer,
                response,
                pending: None,
            },
            space.take(),
        ))
    }

    fn response_of(&self, answer: &v1::Answer) -> Option<EncodedResponse> {
        self.read(&self.key, &answer.content_type, answer.value.clone()?)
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

    /// Returns a response that is in this node's memory.
    fn peek(&self, key: &Key) -> Option<EncodedResponse> {
        if let Some(fill) = self.pending(key, 0) {
            return self.read(key, fill.view.content_type(), fill.view.value()?);
        }
        let replica = self.proxy.node.replicas.route(key)?.local()?;
        let InMemory::Found(view) = replica.in_memory(key) else {
            return None;
        };
        self.read(key, view.content_type(), view.value()?)
    }

    /// Returns this node's pending fill of a key, if its replica has reached `revision`.
    fn pending(&self, key: &Key, revision: Revision) -> Option<Arc<PendingFill>> {
        let failover = self.proxy.node.refresher.failover();
        if !failover.has_pending() {
            return None;
        }
        let replica = self.proxy.node.replicas.route(key)?.local()?;
        let has_reached = revision == 0 || replica.applied().revision >= revision;
        has_reached.then(|| failover.pending(&replica, key))?
    }

    async fn get(
        &self,
        operation: &Operation,
        revision: Option<Revision>,
    ) -> Result<(v1::GetResponse, Provenance), Error> {
        let replicas = &self.proxy.node.replicas;
        let route = replicas.route(&self.key);
        if let Some(route) = route.filter(|route| route.unserved_for() >= Some(HOLDER_PATIENCE)) {
            route.refresh();
            return Err(Error::no_leader());
        }
        let mut get = get_of(&self.key);
        if let (Some(revision), Some(route), Some(peers)) = (revision, route, replicas.peers()) {
            let mut token = Token::new(peers.identity().epoch);
            token.see(route.shard(), revision);
            get.token = token.encode();
        }
        let mut call = operation.call().clone();
        call.deadline = replicas
            .clock()
            .deadline(self.request.hard_timeout() + BRIEF_WAIT);
        let read = Box::pin(self.proxy.cache.reads().get_committed(get, &call));
        self.trace.clone().within(read).await
    }
}

impl Entry {
    pub(super) fn is_copy(&self) -> bool {
        is_copy(&self.answer.content_type)
    }
}

fn get_of(key: &Key) -> v1::GetRequest {
    v1::GetRequest {
        key: key.as_bytes().clone(),
        only_if_cached: true,
        ..Default::default()
    }
}
