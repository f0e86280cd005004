//! Answers a read through the cache: from the stored response, or by one call to the origin.
//!
//! If the origin fails, a stored response that the read has passed over is served after all.

use std::{sync::Arc, time::Duration};

use holdfast_cache::{
    PurgeEffect,
    read::provenance::{FetchStatus, ForwardReason, Provenance},
};
use holdfast_error::{Code, Error};
use holdfast_http::cache_control::CacheControl;
use holdfast_policy::{Read, proxy::Disposition};
use holdfast_proto::v1;
use holdfast_request::{Answered, Operation};
use holdfast_telemetry::{metrics::proxy::Unprotected, trace::Trace};
use holdfast_upstream::http::reverse::{Fallback, READ_AHEAD_BYTES, is_answer};
use http::{Method, StatusCode, header::CONTENT_LENGTH};

use super::{
    ProxiedRequest, ProxiedResponse, Proxy, ProxyError,
    lookup::{Entry, EntryLookup},
    pass::PassTerms,
    respond::{Responder, not_cached},
};
use crate::calls::{EntryRef, Fault, ProxyRead, Relayed, Reply, StoredUse};

/// The URL's first response, its variant, another if that has just changed its `Vary`, and one to spare.
const ROUNDS_MAX: usize = 4;

/// One read of a request whose treatment is the cache.
pub(super) struct CachedRead<'a> {
    proxy: &'a Arc<Proxy>,
    request: &'a ProxiedRequest,
    trace: &'a Trace,
    control: CacheControl,
    lookup: EntryLookup<'a>,
    /// The entry that the cluster offers has turned out to be of no use.
    is_outdated: bool,
    /// The whole response is too large for the caller's range to be cut from it.
    sends_range: bool,
    /// Lets the read return to its own call. It is 0 until the read needs one.
    id: u64,
}

/// What a read remembers of the stored entry while it waits for the origin. The value would take buffer space.
#[derive(Clone, Copy)]
struct PassedOver {
    reason: ForwardReason,
    /// It is a copy for outages that is too young to rewrite.
    is_recent_copy: bool,
}

/// How one lookup ends, with its call if it needs one.
enum Round {
    Respond(ProxiedResponse),
    LookAgain,
}

/// How a wait for the origin ends.
enum OriginWait {
    Ended(Round),
    /// The read has left its call for a stored response that is gone by now, and must return to that call.
    FallbackLost,
}

impl From<Option<ProxiedResponse>> for Round {
    fn from(served: Option<ProxiedResponse>) -> Self {
        served.map_or(Self::LookAgain, Self::Respond)
    }
}

impl<'a> CachedRead<'a> {
    pub(super) fn new(
        proxy: &'a Arc<Proxy>,
        request: &'a ProxiedRequest,
        trace: &'a Trace,
    ) -> Self {
        Self {
            proxy,
            request,
            trace,
            control: CacheControl::of(&request.head.headers),
            lookup: EntryLookup::new(proxy, request, trace),
            is_outdated: false,
            sends_range: false,
            id: 0,
        }
    }

    /// Answers the read without waiting, if it takes any fresh response and one is in memory. Otherwise
    /// nothing is counted.
    pub(super) fn fresh_hit(&self) -> Option<ProxiedResponse> {
        let control = &self.control;
        if control.no_cache || control.only_if_cached || control.max_age.is_some() {
            return None;
        }
        if self.is_head() && self.lookup.of_head().has_own_response() {
            return None;
        }
        let (entry, operation) = self.lookup.fresh_hit()?;
        Some(self.responder().stored(entry, Provenance::Cache, operation))
    }

    /// `upload` holds the capacity of the request's body.
    pub(super) async fn run(
        mut self,
        upload: Option<Operation>,
    ) -> Result<ProxiedResponse, ProxyError> {
        let operation = self.request.operation(upload)?;
        let result = self.answer(&operation).await;
        operation.ended(
            result
                .as_ref()
                .map_or_else(|failure| failure.error.code(), |_| Code::Ok),
            "",
        );
        result
    }

    async fn answer(&mut self, operation: &Arc<Operation>) -> Result<ProxiedResponse, ProxyError> {
        self.id = rand::random();
        self.lookup.choose_key();
        if self.is_head() {
            if let Some(served) = Box::pin(self.serve_head_from_get(operation)).await? {
                return Ok(served);
            }
            self.lookup = self.lookup.of_head();
        }
        for _ in 0..ROUNDS_MAX {
            if let Round::Respond(response) = self.look_up_or_call(operation).await? {
                return Ok(response);
            }
        }
        self.pass(operation).await
    }

    fn is_head(&self) -> bool {
        self.request.head.method == Method::HEAD
    }

    /// Answers a HEAD from the response to GET, if it can. An earlier HEAD may have got that response or its
    /// own, so the older of the two is passed over.
    async fn serve_head_from_get(
        &mut self,
        operation: &Arc<Operation>,
    ) -> Result<Option<ProxiedResponse>, Error> {
        let whole = self.lookup.find(operation, None).await.ok().flatten();
        let Some(whole) = whole.filter(|whole| !whole.is_copy()) else {
            return Ok(None);
        };
        let own = self.lookup.of_head().find(operation, None).await;
        let own_age_ms = own.ok().flatten().map(|own| own.answer.age_ms);
        let age_ms = whole.answer.age_ms;
        if own_age_ms.is_some_and(|own_age_ms| own_age_ms < age_ms) {
            return Ok(None);
        }
        // Other nodes cannot see a pending fill, and would still serve the response to HEAD.
        if self.accepts(&whole) && (whole.pending.is_none() || own_age_ms.is_none()) {
            return self.serve(whole, Provenance::Cache, operation).await;
        }
        if own_age_ms.is_some() {
            let max_age = self.control.max_age.unwrap_or(u64::MAX);
            self.control.max_age = Some(max_age.min(age_ms / 1000));
        }
        Ok(None)
    }

    async fn look_up_or_call(&mut self, operation: &Arc<Operation>) -> Result<Round, ProxyError> {
        let mut found = self.lookup.find(operation, None).await;
        // Scripts use `only-if-cached` to learn that a response is stored.
        let may_be_pending =
            |entry: &Entry| entry.pending.is_some() || entry.answer.state() != v1::State::Fresh;
        if self.control.only_if_cached
            && found
                .as_ref()
                .is_ok_and(|entry| entry.as_ref().is_none_or(may_be_pending))
        {
            let fills = self.proxy.node.refresher.fills();
            let key = self.lookup.key().clone();
            Box::pin(fills.flush_keys(vec![&key], &operation.call().deadline)).await;
            found = self.lookup.find(operation, None).await;
        }
        let entry = match found {
            Err(error) if self.control.only_if_cached => return Err(error.into()),
            // The origin may well work, although the cluster does not.
            found => found.ok().flatten(),
        };
        let entry = match entry {
            Some(entry) if self.accepts(&entry) => {
                return Ok(Round::from(
                    self.serve(entry, Provenance::Cache, operation).await?,
                ));
            }
            _ if self.control.only_if_cached => {
                self.request.count_as_miss();
                return Ok(Round::Respond(not_cached()));
            }
            entry => entry,
        };
        let passed_over = self.passed_over(entry.as_ref());
        let mut read = self.read(entry.as_ref(), passed_over);
        drop(entry);
        loop {
            if let OriginWait::Ended(round) = self.call(&read, passed_over, operation).await? {
                return Ok(round);
            }
            self.is_outdated = true;
            read.is_outdated = true;
            read.has_stored = false;
            read.fallback = StoredUse::Never;
        }
    }

    async fn call(
        &mut self,
        read: &ProxyRead,
        passed_over: PassedOver,
        operation: &Arc<Operation>,
    ) -> Result<OriginWait, ProxyError> {
        operation.release_buffers();
        let calls = &self.proxy.node.calls;
        let forward = calls.forward(read);
        let reply = self
            .trace
            .clone()
            .within(operation.wait_for_origin(Box::pin(forward)));
        let fetched = Provenance::Upstream(passed_over.reason, FetchStatus::Succeeded);
        let next = match reply.await? {
            Reply::OtherVariant(selection) => {
                self.lookup.turn_to_variant(&selection);
                Ok(Round::LookAgain)
            }
            Reply::Stored {
                entry: EntryRef::Pending(fill),
                is_fetched: true,
            } => match self.lookup.fetched(fill) {
                Some(entry) => Ok(Round::from(self.serve(entry, fetched, operation).await?)),
                None => Ok(Round::LookAgain),
            },
            Reply::Stored { entry, is_fetched } => {
                let provenance = if is_fetched {
                    fetched
                } else {
                    Provenance::Cache
                };
                let served = self.serve_at(entry, provenance, operation).await?;
                self.is_outdated |= served.is_none() && *self.lookup.key() == read.key;
                Ok(Round::from(served))
            }
            Reply::Response { relayed, revision } => {
                if let Some(revision) = revision
                    && relayed.disposition == Disposition::Stored
                    && let Ok(Some(served)) = self
                        .serve_at(EntryRef::Logged(revision), fetched, operation)
                        .await
                {
                    return Ok(OriginWait::Ended(Round::Respond(served)));
                }
                self.lookup.follow(revision).await;
                self.relay(relayed, read, passed_over, operation).await
            }
            Reply::Failed {
                fault,
                relayed,
                entry,
            } => {
                // The search for a stored response may turn to another key.
                let called = self.lookup.clone();
                let stored = self.fall_back(&fault, entry, passed_over.reason, operation);
                if let Some(served) = Box::pin(stored).await {
                    return Ok(OriginWait::Ended(Round::Respond(served)));
                }
                if fault.class == v1::FailureClass::Timeout && self.may_wait_longer(read) {
                    self.lookup = called;
                    return Ok(OriginWait::FallbackLost);
                }
                let failed = self.responder().failure(&fault, relayed, operation);
                Ok(Round::Respond(failed?))
            }
            Reply::Unavailable => Ok(Round::Respond(Box::pin(self.pass(operation)).await?)),
        };
        next.map(OriginWait::Ended)
    }

    /// Returns whether an entry is served without any further decision.
    fn accepts(&self, entry: &Entry) -> bool {
        let answer = &entry.answer;
        let max_age = self.control.max_age.filter(|seconds| *seconds > 0);
        let is_young = max_age.is_none_or(|seconds| answer.age_ms <= seconds.saturating_mul(1000));
        if entry.is_copy()
            || self.is_too_stale(entry)
            || !is_young
            || self.pending_purge(Some(entry)).is_some()
        {
            return false;
        }
        let policy = self.request.rules.policy(self.lookup.key());
        self.control.only_if_cached
            || (answer.state() == v1::State::Fresh
                && self.max_age() != Some(Duration::ZERO)
                && policy.is_some_and(|policy| policy.read != Read::NetworkFirst))
    }

    fn is_too_stale(&self, entry: &Entry) -> bool {
        let stale_ms = entry
            .answer
            .ttl_ms
            .map_or(0, |ttl| ttl.min(0).unsigned_abs());
        let most = self.control.max_stale.filter(|_| !self.control.no_cache);
        !entry.is_copy() && most.is_some_and(|most| stale_ms > most.saturating_mul(1000))
    }

    fn max_age(&self) -> Option<Duration> {
        let seconds = if self.control.no_cache {
            Some(0)
        } else {
            self.control.max_age
        };
        seconds.map(Duration::from_secs)
    }

    fn pending_purge(&self, entry: Option<&Entry>) -> Option<PurgeEffect> {
        self.lookup
            .pending_purge(entry.and_then(|entry| entry.pending.as_deref()))
    }

    fn passed_over(&self, entry: Option<&Entry>) -> PassedOver {
        let is_fresh = entry.is_some_and(|entry| entry.answer.state() == v1::State::Fresh);
        let reason = match entry {
            None => ForwardReason::Miss,
            Some(_) if !is_fresh => ForwardReason::Stale,
            Some(_) if self.max_age().is_some() => ForwardReason::Request,
            Some(_) => ForwardReason::Policy,
        };
        PassedOver {
            reason,
            is_recent_copy: is_fresh && entry.is_some_and(Entry::is_copy),
        }
    }

    fn read(&self, entry: Option<&Entry>, passed_over: PassedOver) -> ProxyRead {
        let key = self.lookup.key();
        let purge = self.pending_purge(entry);
        let is_too_stale = entry.is_some_and(|entry| self.is_too_stale(entry));
        let fallback = match purge {
            _ if !self.may_fall_back() || is_too_stale || self.is_outdated => StoredUse::Never,
            None => StoredUse::AfterWait,
            // The stored response lacks a write, so it replaces only a failure, and not a slow response.
            Some(PurgeEffect::Supersede) => StoredUse::AfterFailure,
            Some(_) => StoredUse::Never,
        };
        let is_unshared = passed_over.is_recent_copy || self.request.settings().is_unshared(key);
        ProxyRead {
            key: key.clone(),
            request: self.lookup.to_read(),
            max_age: self.max_age(),
            is_outdated: self.is_outdated || is_too_stale || purge.is_some(),
            is_alone: is_unshared || self.sends_range,
            has_stored: entry.is_some() || self.lookup.has_alternative_in_memory(),
            fallback,
            id: self.id,
        }
    }

    /// Returns whether the stored response is served if a newer one, which the caller asked for, cannot be
    /// fetched. Against `no-cache`, that takes `fallback` or an explicit `stale_if_error`.
    fn may_fall_back(&self) -> bool {
        let ProxiedRequest { rules, access, .. } = self.request;
        !self.control.no_cache
            || self.request.settings().fallback != Fallback::None
            || rules.policy_set().explicit(&access.key).stale_if_error
    }

    fn may_wait_longer(&self, read: &ProxyRead) -> bool {
        let limit = self.request.explicit_timeout();
        read.fallback == StoredUse::AfterWait
            && self.request.admission.elapsed()
                < limit.unwrap_or(self.request.settings().response_timeout)
    }

    /// Serves the response that the read has `found`, or a later one.
    async fn serve_at(
        &mut self,
        found: EntryRef,
        provenance: Provenance,
        operation: &Arc<Operation>,
    ) -> Result<Option<ProxiedResponse>, Error> {
        let entry = self.lookup.find(operation, Some(found)).await?;
        match entry.filter(|entry| !entry.is_copy() && self.pending_purge(Some(entry)).is_none()) {
            Some(entry) => self.serve(entry, provenance, operation).await,
            None => Ok(None),
        }
    }

    /// Serves an entry once it has buffer space. Returns `None` if it is gone by then.
    async fn serve(
        &self,
        entry: Entry,
        provenance: Provenance,
        operation: &Arc<Operation>,
    ) -> Result<Option<ProxiedResponse>, Error> {
        let entry = self.lookup.buffer(entry, operation).await?;
        Ok(entry.map(|entry| self.send(entry, provenance, operation)))
    }

    fn send(
        &self,
        mut entry: Entry,
        provenance: Provenance,
        operation: &Arc<Operation>,
    ) -> ProxiedResponse {
        if provenance.is_fetched() {
            self.mark_as_fetched(&mut entry.answer);
        }
        if !self.control.only_if_cached {
            self.proxy.note_served(&self.lookup, &entry, provenance);
        }
        operation.ended(Code::Ok, Answered::state(&entry.answer));
        self.responder()
            .stored(entry, provenance, Some(operation.clone()))
    }

    fn mark_as_fetched(&self, answer: &mut v1::Answer) {
        if answer.state() == v1::State::StaleOnError {
            // A response without a lifetime is expired on arrival, and the caller still has the origin's latest.
            answer.set_state(v1::State::Fresh);
            answer.ttl_ms = Some(0);
        }
    }

    /// Serves a stored response in place of a failure, if the fault and the request allow that.
    async fn fall_back(
        &mut self,
        fault: &Fault,
        found: Option<EntryRef>,
        reason: ForwardReason,
        operation: &Arc<Operation>,
    ) -> Option<ProxiedResponse> {
        let explicit = self.request.rules.policy_set().explicit(self.lookup.key());
        // Only `on_not_found: keep_old` hides a 404.
        let is_gone = matches!(fault.status, 404 | 410) && !explicit.on_not_found;
        if is_gone || !self.may_fall_back() {
            return None;
        }
        let may_be_behind = found.is_some();
        let mut own = self.lookup.find(operation, found).await;
        if own.is_err() && may_be_behind {
            own = self.lookup.find(operation, None).await;
        }
        let entry = match own {
            Ok(Some(entry)) => entry,
            _ if fault.is_rejection() => return None,
            _ => self.lookup.find_alternative(operation).await?,
        };
        let settings = self.request.settings();
        if self.is_too_stale(&entry) || !fault.allows_stored(settings, entry.is_copy()) {
            return None;
        }
        let status = FetchStatus::Failed {
            status: (fault.status != 0).then_some(fault.status),
        };
        let mut entry = self.lookup.buffer(entry, operation).await.ok()??;
        let mut provenance = Provenance::Cache;
        if entry.is_copy() || self.pending_purge(Some(&entry)).is_some() {
            // A copy's own lifetime only paces its rewrites, and a write has ended the other's.
            entry.answer.set_state(v1::State::StaleOnError);
            entry.answer.ttl_ms = None;
            provenance = Provenance::Upstream(ForwardReason::Stale, status);
        } else if fault.is_called {
            provenance = Provenance::Upstream(reason, status);
        }
        Some(self.send(entry, provenance, operation))
    }

    /// Gives the caller a response that it does not get from the cache.
    async fn relay(
        &mut self,
        mut relayed: Relayed,
        read: &ProxyRead,
        passed_over: PassedOver,
        operation: &Arc<Operation>,
    ) -> Result<Round, ProxyError> {
        let is_whole = relayed.response.status == StatusCode::OK;
        if is_whole
            && !relayed.is_complete
            && read.widens_range()
            && self.request.head.method == Method::GET
        {
            let length = relayed.response.headers.get(CONTENT_LENGTH);
            let length = length.and_then(|length| length.to_str().ok()?.parse::<usize>().ok());
            // A response that may yet be stored has outlasted the read's own timeout.
            let is_overdue = relayed.disposition == Disposition::Storable;
            if is_overdue || length.is_none_or(|length| length > READ_AHEAD_BYTES) {
                // The one deliberate second call: the caller wants a small part of a large response.
                self.sends_range = true;
                self.id = rand::random();
                return Ok(Round::LookAgain);
            }
            // The range is cut from a small body once that has arrived.
            relayed.is_complete = true;
        }
        self.proxy.node.refresher.note_read(&read.key, false);
        let responder = self.responder();
        let response = responder.relayed(
            relayed,
            passed_over.reason,
            passed_over.is_recent_copy,
            operation,
        );
        Ok(Round::Respond(response.await?))
    }

    /// Passes the request through, because its shard is out of reach.
    async fn pass(&mut self, operation: &Arc<Operation>) -> Result<ProxiedResponse, ProxyError> {
        let stored = self.lookup.find(operation, None).await;
        let has_fallback = self.may_fall_back() && stored.is_ok_and(|entry| entry.is_some());
        operation.release_buffers();
        let terms = if has_fallback {
            PassTerms::WithFallback
        } else {
            PassTerms::Plain
        };
        let passed = self.proxy.pass(self.request, operation, None, terms);
        let passed = self.trace.clone().within(passed).await;
        let fault = match &passed {
            Ok(passed) => passed.outage(),
            Err(failure) => failure.fault,
        };
        if let Some(fault) = fault.filter(|_| has_fallback)
            && let Some(served) = self
                .fall_back(&fault, None, ForwardReason::Stale, operation)
                .await
        {
            return Ok(served);
        }
        let passed = passed?;
        if is_answer(passed.response.status()) {
            self.proxy
                .count_protection(self.request, Some(Unprotected::Other));
        }
        Ok(passed)
    }

    fn responder(&self) -> Responder<'a> {
        Responder {
            proxy: self.proxy,
            request: self.request,
            is_counted: !self.control.only_if_cached,
        }
    }
}
