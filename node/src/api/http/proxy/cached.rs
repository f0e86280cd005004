//! Answers a read through the cache, by the [`step`] for what it finds there.
//!
//! If the cache cannot answer, the read goes to the origin. If the origin then fails, a stored entry
//! that the read has passed over is served after all.

use std::{sync::Arc, time::Duration};

use holdfast_proto::{reason, v1};
use http::{
    HeaderMap, HeaderValue, StatusCode,
    header::{AGE, VARY},
};
use serde_json::Map;

use super::{
    CACHE_STATUS, ProxiedRequest, ProxiedResponse, Proxy,
    direct::PassTerms,
    lookup::{Entry, EntryLookup},
    selection,
    step::{Fault, Found, Step, is_outage, origin_status, step},
    unshared::{self, UnsharedRecord},
};
use crate::{
    api::http::{headers::CacheControl, problem, rest::write_cache_status},
    cache::read::provenance::{FetchStatus, ForwardReason, Provenance},
    error::Error,
    policy::ConfigVersion,
    refresh::BRIEF_WAIT,
    request::{Operation, Permit},
    telemetry::{
        metrics::{
            proxy::{ProxyOutcome, Unprotected},
            usage::ReadState,
        },
        trace::Trace,
    },
    upstream::{
        Bounds,
        http::reverse::{
            EncodedResponse, Fallback, ProxyRequest, UNSHARED_LARGE, UNSHARED_SLOW, is_answer,
            judged_status, withdraws,
        },
    },
};

/// One read of a request whose treatment is the cache.
pub(super) struct CachedRead<'a> {
    proxy: &'a Arc<Proxy>,
    request: &'a ProxiedRequest,
    trace: &'a Trace,
    control: CacheControl,
    lookup: EntryLookup<'a>,
    /// Whether a Get found nothing stored, so that the read would have failed in an outage.
    has_missed: bool,
}

/// Why the response to a failed fetch is not relayed.
enum Unrelayed {
    /// This node does not have it.
    Unknown,
    /// It answers a different request, so this one may well succeed.
    Foreign,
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
            has_missed: false,
        }
    }

    /// Answers the read without waiting, if it takes any fresh response and one is in memory. Otherwise
    /// nothing is counted.
    pub(super) fn fresh_hit(&self) -> Option<Result<ProxiedResponse, Error>> {
        let control = &self.control;
        if control.no_cache || control.only_if_cached || control.max_age.is_some() {
            return None;
        }
        Some(self.serve(self.lookup.fresh_hit()?))
    }

    /// `upload` holds the capacity of the request's body.
    pub(super) async fn run(mut self, upload: Option<Operation>) -> Result<ProxiedResponse, Error> {
        // A body that waits for a fetch must not take the slot of a request that the cache answers.
        let parked = upload
            .as_ref()
            .and_then(|it| it.call().permit())
            .map(Permit::park);
        if !self.lookup.follow_first_response() {
            if !self.control.only_if_cached && self.unshared_record().is_known() {
                drop(parked);
                return Box::pin(self.pass_unshared(upload)).await;
            }
            self.lookup.follow_earlier_settings();
        }
        let get = requested_get(&self.control);
        if self.is_likely_slow().await {
            drop(parked);
            let timeout = self.request.explicit_timeout();
            return Box::pin(self.pass_slowly(upload, timeout, true)).await;
        }
        let (mut found, mut entry) = self.find(&get, false).await;
        let passed_over = found;
        if step(found, !get.no_cache && !get.only_if_cached) == Step::Fetch {
            let fetch = v1::GetRequest {
                no_cache: true,
                ..Default::default()
            };
            (found, entry) = Box::pin(self.find(&fetch, found != Found::Unusable)).await;
        }
        drop(parked);
        let entry = match (step(found, false), entry) {
            (Step::Serve, Ok(entry)) => return self.serve(entry),
            (_, entry) => entry,
        };
        // Whether an entry may be stored that the read would get if the origin fails.
        let has_fallback = match (passed_over, found) {
            (_, Found::Copy { .. } | Found::Unconfirmed)
            | (Found::Copy { .. }, Found::Failure(_) | Found::Unshared) => true,
            (_, Found::Unshared) => self.request.settings().is_graphql(&self.request.access.key),
            // A write has ruled the entry out.
            (_, Found::Nothing) if !get.only_if_cached => {
                self.lookup.tolerate_superseded();
                let (stored, _) = Box::pin(self.find(&stored_get(), false)).await;
                Fault::Outage.allows(stored)
            }
            (Found::Failure(_), _) => {
                (get.no_cache || get.max_age.is_some()) && self.may_fall_back()
            }
            _ => false,
        };
        let policies = self.request.rules.policy_set();
        if has_fallback
            && found == Found::Failure(Fault::Queued)
            && policies.can_pass_through(&self.request.access.key)
        {
            found = Found::Failure(Fault::Cluster);
        }
        let proxied = Box::pin(self.without_cache(found, entry, has_fallback, upload)).await?;
        let (status, headers) = (proxied.response.status(), proxied.response.headers());
        // The copy that the URL's first fetch has left may be another variant's.
        if passed_over == Found::Unshared
            && headers.contains_key(VARY)
            && self.request.exposure_of_unshared(status, headers).is_none()
        {
            self.store_later(&proxied);
        }
        Ok(proxied)
    }

    async fn find(
        &mut self,
        get: &v1::GetRequest,
        has_copy: bool,
    ) -> (Found, Result<Entry, Error>) {
        let entry = self.lookup.find(get, has_copy).await;
        let miss = Provenance::Upstream(ForwardReason::Miss, FetchStatus::Succeeded);
        self.has_missed |= entry.as_ref().is_ok_and(|entry| entry.provenance == miss);
        let found = match &entry {
            Ok(entry) => entry.found(
                self.control.max_stale.filter(|_| !get.no_cache),
                (!get.only_if_cached).then_some(&**self.request.settings()),
            ),
            Err(error) => Found::Failure(Fault::of(error)),
        };
        (found, entry)
    }

    /// Answers a read that has found no response to serve.
    async fn without_cache(
        &mut self,
        found: Found,
        entry: Result<Entry, Error>,
        has_fallback: bool,
        upload: Option<Operation>,
    ) -> Result<ProxiedResponse, Error> {
        if self.control.only_if_cached {
            return entry.map(|_| not_cached());
        }
        let streamed = match entry.as_ref().ok().and_then(Entry::marker) {
            Some(UNSHARED_LARGE) => Some(Unprotected::TooLarge),
            Some(UNSHARED_SLOW) => Some(Unprotected::Streamed),
            _ => None,
        };
        // An entry holds buffer space, which must not wait for the origin.
        let error = entry.err();
        if let Found::Failure(fault) = found
            && let Some(stored) = self.excused(fault, error.as_ref(), has_fallback).await
        {
            return Ok(stored);
        }
        let relayed = self.relayed(error.as_ref());
        if let Found::Failure(fault @ (Fault::Outage | Fault::Timeout)) = found
            && self.may_fall_back()
            && self.lookup.find_alternative(&stored_get(), fault).await
        {
            // The failed fetch may have sent another variant's request, so this one gets a call of its own,
            // unless its explicit timeout has already passed.
            let is_worth_a_call = match fault {
                Fault::Timeout => self.request.explicit_timeout().is_none(),
                _ => matches!(relayed, Err(Unrelayed::Foreign)),
            };
            if is_worth_a_call && self.lookup.is_keyed_by_account() {
                return self.pass_or_fall_back(upload).await;
            }
            let status = error.as_ref().and_then(origin_status);
            if let Some(stored) = self.fall_back(fault, status).await {
                return Ok(stored);
            }
        }
        // The failed fetch may have sent another caller's request.
        let may_be_storable = found == Found::Failure(Fault::Outage)
            || error.as_ref().and_then(origin_status).is_some();
        let proxied = match (relayed, step(found, false), error) {
            // A body may report an outage although the status is 200.
            (Ok(mut relayed), Step::RelayOrFail, _) => {
                relayed.read = Some(ReadState::Failed);
                return Ok(relayed);
            }
            (Ok(relayed), ..) => relayed,
            (Err(Unrelayed::Unknown), Step::RelayOrFail, Some(error)) => return Err(error),
            (_, Step::PassSlowly, Some(error)) => {
                let timeout = self.request.explicit_timeout();
                let left =
                    timeout.map(|limit| limit.saturating_sub(self.request.admission.elapsed()));
                let is_limited = found == Found::Failure(Fault::Queued)
                    && self.request.settings().limits.restrict_calls();
                if is_limited || left.is_some_and(|left| left < BRIEF_WAIT) {
                    return Err(error);
                }
                let has_failed = found == Found::Failure(Fault::Timeout);
                return self.pass_slowly(upload, left, has_failed).await;
            }
            _ if has_fallback && streamed.is_none() => return self.pass_or_fall_back(upload).await,
            _ if self.lookup.expects_copy() => {
                let passed = self.pass(upload, PassTerms::BeforeCopy).await;
                if self.has_failed(&passed) {
                    return self.replace_failure(passed).await;
                }
                passed?
            }
            _ => self.pass(upload, PassTerms::Plain).await?,
        };
        let (status, headers) = (proxied.response.status(), proxied.response.headers());
        if found == Found::Unshared && self.withdraws(status, headers) {
            self.proxy.follow_withdrawal(self.lookup.key()).await;
        }
        if may_be_storable {
            self.store_later(&proxied);
        }
        let cause = match found {
            Found::Nothing | Found::Failure(Fault::Cluster) => Some(Unprotected::Other),
            _ => streamed.or_else(|| self.request.exposure_of_unshared(status, headers)),
        };
        if found == Found::Unshared && is_answer(status) {
            // Only a fetch gives up on an origin that hangs in time to serve another variant.
            let cause = cause.filter(|_| !self.lookup.has_alternative_in_memory());
            self.unshared_record().note(cause);
        }
        self.count_protection(status, cause);
        Ok(proxied)
    }

    fn unshared_record(&self) -> UnsharedRecord<'_> {
        let now = self.proxy.node.replicas.clock().monotonic();
        UnsharedRecord::of(self.request, self.lookup.key(), now)
    }

    /// Passes through a read whose last responses could not be shared. If this one can, a fetch follows.
    async fn pass_unshared(&mut self, upload: Option<Operation>) -> Result<ProxiedResponse, Error> {
        let terms = PassTerms::Unshared(self.request.explicit_timeout());
        let passed = self.pass(upload, terms).await;
        if self.has_failed(&passed) {
            self.unshared_record().note(None);
            if !self.may_fall_back() {
                return passed;
            }
            // A response may be stored that is not in this node's memory, or that is under another key.
            let get = stored_get();
            Box::pin(self.lookup.find_alternative(&get, Fault::Outage)).await;
            return Box::pin(self.replace_failure(passed)).await;
        }
        let mut passed = passed?;
        let (status, headers) = (passed.response.status(), passed.response.headers());
        let cause = self.request.exposure_of_unshared(status, headers);
        self.count_protection(status, cause);
        let withdraws = self.withdraws(status, headers);
        if withdraws || !is_answer(status) || !unshared::is_restriction(cause) {
            self.unshared_record().note(None);
            self.store_later(&passed);
        }
        if withdraws {
            self.proxy.withdraw(self.lookup.key()).await;
        }
        passed.outcome = ProxyOutcome::Fetched;
        passed.read = Some(ReadState::Miss);
        Ok(passed)
    }

    /// Records whether the read is protected from an outage, unless its response is an error.
    fn count_protection(&self, status: StatusCode, cause: Option<Unprotected>) {
        match cause {
            _ if !is_answer(status) => {}
            None if self.has_missed => self.proxy.count_miss(self.request),
            _ => self.proxy.count_protection(self.request, cause),
        }
    }

    async fn pass(
        &self,
        upload: Option<Operation>,
        terms: PassTerms,
    ) -> Result<ProxiedResponse, Error> {
        let pass = self.proxy.pass(self.request, upload, terms);
        self.trace.clone().within(pass).await
    }

    /// Returns whether nothing is stored, and the last request like this one outlasted a fetch.
    async fn is_likely_slow(&mut self) -> bool {
        let state = self.proxy.node.refresher.proxies();
        !self.control.only_if_cached
            && state.is_slow(|| self.request.url_form())
            && self.find(&stored_get(), false).await.0 == Found::Nothing
    }

    /// Passes through a read that no fetch can wait for, such as a long poll. Its response is not stored,
    /// because it may only say that nothing has happened yet. If it is quick after all, as when a hang has
    /// ended, and `may_store` is set, a fetch follows.
    async fn pass_slowly(
        &self,
        upload: Option<Operation>,
        timeout: Option<Duration>,
        may_store: bool,
    ) -> Result<ProxiedResponse, Error> {
        let began = self.request.admission.elapsed();
        let passed = self.pass(upload, PassTerms::Slow(timeout)).await;
        let took = self.request.admission.elapsed().saturating_sub(began);
        let status = passed.as_ref().ok().map(|passed| passed.response.status());
        // With a `fetch_timeout` of its own, a fetch can outlast its reader and store the response.
        let is_quick = took <= Bounds::default().fetch_timeout;
        let is_slow = !is_quick
            && self.request.settings().limits.fetch_timeout.is_none()
            && status.is_some_and(|status| !is_outage(status));
        let state = self.proxy.node.refresher.proxies();
        state.set_slow(&self.request.url_form(), is_slow);
        if let Some(status) = status {
            self.count_protection(status, Some(Unprotected::Streamed));
        }
        if let Ok(passed) = &passed
            && may_store
            && is_quick
        {
            self.store_later(passed);
        }
        passed
    }

    /// Fetches a request whose successful response has passed through, so that the next outage finds one.
    fn store_later(&self, proxied: &ProxiedResponse) {
        let key = self.lookup.key();
        let response = &proxied.response;
        let settings = self.request.settings();
        // A limit that is set for version 1 may have no call to spare.
        let may_add_call =
            settings.version >= ConfigVersion::V2 || !settings.limits.restrict_calls();
        if may_add_call
            && matches!(proxied.outcome, ProxyOutcome::Passed)
            && response.status().is_success()
            && let Some(policy) = self.request.rules.policy(key)
        {
            let keys = [key.clone(), self.lookup.variant_for(response.headers())];
            self.proxy
                .fetch_later(keys, &self.lookup.call().request, policy);
        }
    }

    /// Passes the request through, and serves the stored entry if that fails.
    async fn pass_or_fall_back(
        &mut self,
        upload: Option<Operation>,
    ) -> Result<ProxiedResponse, Error> {
        let terms = if self.lookup.tolerate_superseded() {
            PassTerms::AfterWrite
        } else {
            PassTerms::WithFallback
        };
        let passed = self.pass(upload, terms).await;
        if self.has_failed(&passed) {
            return self.replace_failure(passed).await;
        }
        let passed = passed?;
        let status = passed.response.status();
        if self.withdraws(status, passed.response.headers()) {
            self.proxy.withdraw(self.lookup.key()).await;
        } else {
            self.count_protection(status, None);
        }
        Ok(passed)
    }

    /// Returns whether a request that passed through has met an outage.
    fn has_failed(&self, passed: &Result<ProxiedResponse, Error>) -> bool {
        let Ok(passed) = passed else {
            return true;
        };
        passed.is_outage() && !self.withdraws(passed.response.status(), passed.response.headers())
    }

    /// Serves the stored entry, if there is one, in place of a request that failed as it passed through.
    async fn replace_failure(
        &mut self,
        failed: Result<ProxiedResponse, Error>,
    ) -> Result<ProxiedResponse, Error> {
        let status = failed.as_ref().ok().map(|failed| failed.response.status());
        self.lookup.wait_for_copy(&stored_get()).await;
        self.fall_back(Fault::Outage, status)
            .await
            .map_or(failed, Ok)
    }

    fn withdraws(&self, status: StatusCode, headers: &HeaderMap) -> bool {
        let withdraw_on = &self.request.settings().withdraw_on;
        withdraws(
            judged_status(status, headers),
            withdraw_on,
            self.request.caller.is_some(),
        )
    }

    /// Returns the stored response that a failed Get may be answered with after all.
    async fn excused(
        &mut self,
        fault: Fault,
        error: Option<&Error>,
        has_fallback: bool,
    ) -> Option<ProxiedResponse> {
        let status = error.and_then(origin_status);
        let is_relayed =
            |status: StatusCode| self.request.settings().relays(status.as_u16().into());
        if !has_fallback || fault == Fault::Cluster || status.is_some_and(is_relayed) {
            return None;
        }
        self.fall_back(fault, status).await
    }

    /// Serves the stored entry in place of a response with `status`, if the fault allows that.
    async fn fall_back(
        &mut self,
        fault: Fault,
        status: Option<StatusCode>,
    ) -> Option<ProxiedResponse> {
        let is_superseded = self.lookup.tolerate_superseded();
        let (found, entry) = self.find(&stored_get(), false).await;
        let mut entry = entry.ok().filter(|_| fault.allows(found))?;
        if found != Found::Response || is_superseded {
            // A copy's own lifetime only paces its rewrites, and a write has ended the other's.
            entry.answer.set_state(v1::State::StaleOnError);
            entry.answer.ttl_ms = None;
            let status = status.map(|status| status.as_u16().into());
            entry.provenance =
                Provenance::Upstream(ForwardReason::Stale, FetchStatus::Failed { status });
        }
        entry.answer.refresh_due = false;
        self.serve(entry).ok()
    }

    /// Returns whether the stored response is served if a newer one, which the caller asked for, cannot be
    /// fetched. Against `no-cache`, that takes `fallback` or an explicit `stale_if_error`.
    fn may_fall_back(&self) -> bool {
        let ProxiedRequest { rules, access, .. } = self.request;
        !self.control.no_cache
            || self.request.settings().fallback != Fallback::None
            || rules.policy_set().explicit(&access.key).stale_if_error
    }

    fn serve(&self, entry: Entry) -> Result<ProxiedResponse, Error> {
        let Entry {
            answer,
            provenance,
            response,
            operation,
        } = entry;
        let mut response = response
            .ok_or_else(|| Error::internal("an entry has no response", &self.proxy.name))?;
        if self.request.caller.is_some() && answer.refresh_due && !self.control.only_if_cached {
            let request = &self.lookup.call().request;
            self.proxy.refresh_ahead(
                self.lookup.key(),
                &answer,
                request,
                self.request.hard_timeout(),
            );
        }
        let cause = self.request.exposure_of_stored(&answer, &response);
        let is_new = cause.is_none() && provenance.is_fetched();
        if !(is_new && self.proxy.count_body_links(self.request, &response)) {
            self.count_protection(response.status, cause);
        }
        let mut status = String::with_capacity(64);
        write_cache_status(&mut status, &answer, provenance);
        if let Ok(status) = HeaderValue::try_from(status) {
            response.headers.append(CACHE_STATUS, status);
        }
        response.headers.insert(AGE, (answer.age_ms / 1000).into());
        Ok(ProxiedResponse {
            response: selection::respond(&self.request.head, response),
            outcome: match (provenance, answer.state()) {
                (Provenance::Upstream(_, FetchStatus::Succeeded), _) => ProxyOutcome::Fetched,
                (_, v1::State::Fresh) => ProxyOutcome::Hit,
                _ => ProxyOutcome::Stale,
            },
            read: (!self.control.only_if_cached)
                .then(|| ReadState::of(&answer, provenance.is_fetched())),
            operation,
        })
    }

    /// Returns the origin's response to this caller's fetch, or its last error response for all callers.
    fn relayed(&self, error: Option<&Error>) -> Result<ProxiedResponse, Unrelayed> {
        let shared = || {
            error?
                .metadata(reason::CLASS)
                .filter(|class| *class != "TIMEOUT")?;
            let state = self.proxy.node.refresher.proxies();
            state.error_response(self.lookup.key())
        };
        let call = self.lookup.existing_call();
        let encoded = call
            .and_then(|call| call.take_private_response())
            .or_else(shared);
        let response = encoded.and_then(|encoded| EncodedResponse::read(encoded, true));
        let response = response.ok_or(Unrelayed::Unknown)?;
        if self.lookup.other_variant(&response).is_some() {
            return Err(Unrelayed::Foreign);
        }
        let mut response = response.decode().ok_or(Unrelayed::Unknown)?;
        // Errors rarely have `Vary`, although the origin may fail for one tenant only.
        let is_same = |sent: ProxyRequest| sent.headers == self.lookup.call().request.headers;
        if self.request.settings().version >= ConfigVersion::V2
            && !response.request().is_some_and(is_same)
        {
            return Err(Unrelayed::Foreign);
        }
        if response.is_missing() {
            return Err(Unrelayed::Unknown);
        }
        response
            .headers
            .append(CACHE_STATUS, HeaderValue::from_static("Holdfast; fwd=miss"));
        // Without buffer space, the response is fetched again and streamed.
        let operation =
            Operation::for_response(self.request.admission.clone(), response.body.len());
        Ok(ProxiedResponse {
            operation: Some(operation.ok_or(Unrelayed::Unknown)?),
            response: selection::respond(&self.request.head, response),
            outcome: ProxyOutcome::Fetched,
            read: Some(ReadState::Miss),
        })
    }
}

fn stored_get() -> v1::GetRequest {
    v1::GetRequest {
        only_if_cached: true,
        ..Default::default()
    }
}

/// Translates a request's directives into the options of a Get.
fn requested_get(control: &CacheControl) -> v1::GetRequest {
    let max_age = control.max_age.filter(|seconds| *seconds > 0);
    v1::GetRequest {
        only_if_cached: control.only_if_cached,
        no_cache: !control.only_if_cached && (control.no_cache || control.max_age == Some(0)),
        max_age: max_age
            .and_then(|seconds| Duration::from_secs(seconds.min(1 << 31)).try_into().ok()),
        ..Default::default()
    }
}

/// RFC 9111 §5.2.1.7.
pub(super) fn not_cached() -> ProxiedResponse {
    let detail = "The request has `only-if-cached`, and no stored response satisfies it.";
    ProxiedResponse {
        response: problem::problem(
            StatusCode::GATEWAY_TIMEOUT,
            "The URL is not cached.",
            detail,
            Map::new(),
        ),
        outcome: ProxyOutcome::Failed,
        read: None,
        operation: None,
    }
}
