//! Carries out the verdict on a call's response, and tells its readers.
//!
//! | Verdict | The entry | Who gets the response |
//! |--|--|--|
//! | `Store` | Is replaced | Every reader that may reuse it; without a lifetime, others only if it repeats the stored one |
//! | `Copy` | Becomes a copy for outages | The call's own reader |
//! | `Withdraw` | Is deleted | The call's own reader |
//! | `Relay` | Stays | The call's own reader |
//! | `Fail` | Stays, and backs off | The call's own reader; the others too if it reports an outage |
//!
//! A denial of the stored response first passes through `denied`.

use std::{sync::Arc, time::Duration};

use holdfast_fetch::{
    Failure, FetchOutcome, FetchReport,
    breaker::gate::BreakerPermit,
    denials::DenialVerdict,
    flight::{
        call_context::CallContext,
        result::{CallResult, CallTimes},
    },
    queue::FetchCause,
};
use holdfast_policy::{OnNotFound, OriginHeaders, accept::PreviousValue, proxy::Disposition};
use holdfast_proto::{
    limits::TAGS_MAX,
    peer::ValuePatch,
    v1::{FailureClass, Origin},
};
use holdfast_upstream::{
    Content, FetchFailed, Value,
    cause::Causes,
    directives::millis,
    http::reverse::{
        Fallback, Fill, Previous, ProxyRequest, Restriction, StoreRules, StoredResponse, Verdict,
        fields, key,
    },
};
use http::header::RANGE;

use super::{
    body::BodyBuffer,
    call::{Call, Purpose},
    decide::{
        plan::LiveEntry,
        share::{self, Audience},
    },
    entry::{KeyRules, Stored},
    leader::LeaderLink,
    send::JudgedResponse,
    table::{Received, Sharing},
};

impl<'a> Call<'a> {
    /// Ends the call with what the origin has done.
    pub(super) async fn conclude(
        self,
        mut result: Result<JudgedResponse, FetchFailed>,
        causes: &Causes,
        mut link: LeaderLink,
        permit: Option<BreakerPermit<'a>>,
    ) {
        let mut failure = self.failure_of(&result);
        self.record_health(&result, failure, causes, permit);
        self.listed.call.settled.cancel();
        if let Ok(judged) = &result {
            self.try_lifetimes(judged);
        }
        // Readers that joined after a reload must not get the old source's response.
        let is_redefined = self.context().is_redefined();
        let mut denial = None;
        if let Ok(judged) = &mut result
            && !is_redefined
        {
            if failure.is_none() && judged.response.status.as_u16() < 400 {
                self.context()
                    .note_success(&self.calls.flights, self.start.at);
                link.result.has_succeeded = true;
            }
            denial = Box::pin(self.judge_denial(judged)).await;
            if matches!(denial, Some((DenialVerdict::Confirmed, _))) && failure.take().is_some() {
                judged.verdict = Verdict::Withdraw;
            }
        }
        let report = match (result, failure, denial) {
            (Ok(judged), _, Some((DenialVerdict::Doubted, revision))) => {
                link.end();
                self.relay_denial(&judged, revision)
            }
            (result, Some(failure), _) => {
                Box::pin(self.fail(result.ok(), failure, causes, link)).await
            }
            (Ok(judged), ..) if is_redefined => {
                self.listed
                    .call
                    .respond(self.received(&judged, Disposition::Storable));
                self.flight.set_overtaken();
                FetchOutcome::NotLeading.into()
            }
            (Ok(judged), ..) => match self.variant_key(&judged).await {
                Some(variant) => Box::pin(self.fill_variant(variant, judged, link)).await,
                None => Box::pin(self.fill(judged, link)).await,
            },
            (Err(_), ..) => return,
        };
        let calls = self.calls;
        self.listed
            .call
            .publish(|progress| progress.report = Some(report));
        let is_last = calls.state().calls.of(&self.listed.key).len() == 1;
        if self.flight.is_overtaken() && is_last && matches!(self.purpose, Purpose::Read { .. }) {
            calls
                .flights
                .request_refresh(&self.listed.key, FetchCause::Repeat);
        }
    }

    /// Offers the readers a response whose body is still arriving.
    pub(super) fn announce(&self, judged: &JudgedResponse, body: &Arc<BodyBuffer>) {
        let head = self.prepare(judged).filter(|head| !head.is_copy);
        let disposition = head
            .as_ref()
            .map_or(Disposition::Copied, |_| Disposition::Storable);
        let received = Received {
            body: Some(body.clone()),
            sharing: head.map(|head| self.sharing(&head, None)),
            ..self.received(judged, disposition)
        };
        self.listed
            .call
            .publish(|progress| progress.arriving = Some(Arc::new(received)));
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.calls
            .node()
            .clock
            .monotonic()
            .saturating_sub(self.start.at)
    }

    /// Returns the stored entry, if it may be served.
    pub(super) fn live(&self) -> Option<&Stored> {
        self.stored.as_ref().filter(|stored| stored.entry.is_live())
    }

    pub(super) fn live_entry(&self) -> Option<LiveEntry> {
        let entry = &self.live()?.entry;
        Some(
            self.rules
                .live_entry(&self.listed.key, &entry.view, entry.read_at),
        )
    }

    /// Returns the stored response whose validators the call sends, and their source.
    pub(super) fn response_to_revalidate(
        &self,
    ) -> Result<Option<(&StoredResponse, u64)>, FetchFailed> {
        let request = &self.listed.call.request;
        let known = self.context().validators_to_send(&self.policy_tags()?);
        let stored = self
            .stored
            .as_ref()
            .and_then(|stored| stored.response.as_ref());
        let stored =
            stored.filter(|(response, _)| !self.is_narrowed() && response.matches(request));
        Ok(stored
            .zip(known)
            .map(|((response, _), known)| (response, known.source)))
    }

    pub(super) fn store_rules(&self) -> StoreRules<'a> {
        let KeyRules {
            proxy,
            policy,
            explicit,
            ..
        } = self.rules;
        let request = &self.listed.call.request;
        let live = self.stored.as_ref().and_then(Stored::live);
        let has_window = policy.stale_if_error.as_millis() > 0;
        StoreRules {
            bytes_max: self.context().value_bytes_max(),
            tags_max: TAGS_MAX.saturating_sub(policy.tags.len()),
            honours_origin: policy.origin == OriginHeaders::Honour,
            negative_ttl: policy.negative_ttl,
            previous: match live.map(|live| live.status.as_u16()) {
                Some(..300) => Previous::Success,
                Some(300..400) => Previous::Redirect,
                _ if self.stored.is_some() => Previous::Other,
                _ => Previous::Absent,
            },
            keeps_old: explicit.on_not_found && policy.on_not_found == OnNotFound::KeepOld,
            fallback: if has_window {
                proxy.fallback
            } else {
                Fallback::None
            },
            withdraw_on: &proxy.withdraw_on,
            is_private_cache: request.is_private(),
            is_anonymous: self.rules.http.is_anonymous(request.caller.as_ref()),
            is_narrowed: self.is_narrowed(),
            is_item_range: request.headers.contains_key(RANGE),
            is_graphql: proxy.graphql.matches_path(&request.target)
                && (request.body.is_some() || request.target.contains('?')),
        }
    }

    /// Applies the policy's `accept` and `on_empty` to the body of a successful response.
    pub(super) fn check_policy(&self, response: &StoredResponse) -> Result<(), FailureClass> {
        let live = self.stored.as_ref().and_then(Stored::live);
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
        self.rules.policy.wanted.judge(&body, before)
    }

    fn is_narrowed(&self) -> bool {
        let mut per_call = self.listed.call.request.per_call.keys();
        self.purpose.is_alone() && per_call.any(fields::narrows_response)
    }

    pub(super) fn policy_tags(&self) -> Result<Vec<String>, FailureClass> {
        let key = &self.listed.key;
        let tags = self
            .rules
            .all
            .matched(key)
            .and_then(|matched| matched.tags(key));
        tags.ok_or(FailureClass::Refused)
    }

    pub(super) fn context(&self) -> CallContext<'_> {
        let entry = self.stored.as_ref().map(|stored| &stored.entry);
        self.rules.context(
            self.calls.node(),
            &self.flight,
            self.queue,
            self.start.revision,
            entry,
        )
    }

    /// Commits the response, its copy, or the deletion of the entry that it supersedes.
    pub(super) async fn fill(
        &self,
        mut judged: JudgedResponse,
        mut link: LeaderLink,
    ) -> FetchReport {
        let listed = self.listed;
        let replica = self.flight.replica.clone();
        self.calls.state().errors.set(&listed.key, None);
        let prepared = self
            .prepare(&judged)
            .filter(|prepared| prepared.is_copy || self.context().refusal(prepared).is_none())
            .filter(|_| judged.unread.is_none());
        let disposition = match (&judged.unread, &prepared, judged.verdict) {
            (Some((_, disposition)), ..) => *disposition,
            (_, Some(prepared), _) if prepared.is_copy => Disposition::Copied,
            (_, Some(_), _) => Disposition::Storable,
            (.., Verdict::Store | Verdict::Copy) => {
                judged.verdict = Verdict::Withdraw;
                Disposition::TooLarge
            }
            (.., Verdict::Relay) if !self.is_narrowed() => Disposition::Streamed,
            _ => Disposition::Unshared,
        };
        self.rules.proxy.predict(
            &listed.key,
            &judged.response,
            disposition,
            self.store_rules().bytes_max,
            self.live().is_some(),
        );
        if matches!(disposition, Disposition::Streamed | Disposition::Unshared)
            && listed.call.progress().is_silent
        {
            self.calls.state().note_long_poll(&listed.key);
            link.result.is_long_poll = true;
        }
        self.note_response(&judged, prepared.is_some());
        let unstored =
            FetchOutcome::Failed(Failure::unstored(FailureClass::NoStore, 1, replica.now()));
        let withdraws = judged.verdict == Verdict::Withdraw && self.stored.is_some();
        if prepared.is_none() && !withdraws {
            link.end();
            self.queue.gate.failures.forget(&listed.key);
            self.listed
                .call
                .respond(self.received(&judged, disposition));
            return unstored.into();
        }
        listed
            .call
            .publish(|progress| progress.is_committing = true);
        let reusable = prepared.as_ref().filter(|prepared| !prepared.is_copy);
        let sharing = reusable.map(|prepared| self.sharing(prepared, Some(&judged.response)));
        let is_changing = self.stored.is_some()
            && sharing
                .as_ref()
                .is_some_and(|sharing| sharing.audience == Audience::OwnReader);
        let changing = &self.calls.state().changing;
        if is_changing || !changing.is_empty() {
            changing.set(&listed.key, is_changing.then_some(&[]));
        }
        let received = Received {
            sharing,
            age_ms: reusable.map_or(0, |prepared| millis(prepared.took + prepared.control.age)),
            ..self.received(&judged, disposition)
        };
        let report = self.store(&judged, prepared, received, link).await;
        if disposition == Disposition::Storable {
            report
        } else {
            unstored.into()
        }
    }

    /// Records what a response says beyond its own key.
    fn note_response(&self, judged: &JudgedResponse, is_kept: bool) {
        let KeyRules { proxy, .. } = self.rules;
        let request = &self.listed.call.request;
        let response = &judged.response;
        if is_kept {
            self.queue.record_latency(self.elapsed());
        }
        let restriction = Restriction::of(&response.headers, true, request.is_private());
        let is_no_store =
            judged.verdict == Verdict::Withdraw && restriction == Some(Restriction::NoStore);
        self.context().note_no_store(is_no_store);
        let stored = self
            .stored
            .as_ref()
            .and_then(|stored| stored.response.as_ref());
        if request.caller.is_none()
            && request.body.is_none()
            && proxy.withdraw_on.contains(&response.status)
            && stored.is_some_and(|(stored, _)| stored.varies())
            && let Some(remove) = self.calls.state().on_withdrawal.get()
        {
            remove(key::of_target(&proxy.name, &request.target));
        }
    }

    /// Decides who may share a response. It is `whole` once its body has arrived.
    fn sharing(&self, result: &CallResult, whole: Option<&StoredResponse>) -> Sharing {
        let lifetime = self.context().lifetime(result, false);
        let window_ms = lifetime
            .fresh_ms
            .saturating_add(lifetime.stale_while_revalidate_ms);
        let reusable_for = Duration::from_millis(window_ms).saturating_sub(result.control.age);
        let stored = self
            .stored
            .as_ref()
            .and_then(|stored| stored.response.as_ref());
        let is_repeat = || {
            whole
                .zip(stored)
                .is_some_and(|(new, (old, _))| new.repeats(old))
        };
        Sharing {
            audience: share::audience(reusable_for, is_repeat),
            revision: self.start.revision,
        }
    }

    pub(super) fn received(&self, judged: &JudgedResponse, disposition: Disposition) -> Received {
        Received {
            response: judged.response.clone(),
            body: judged.unread.as_ref().map(|(body, _)| body.clone()),
            disposition,
            sharing: None,
            revision: None,
            pending: None,
            age_ms: 0,
        }
    }

    /// Builds the entry's new value. Returns `None` unless the response is to be stored, and fits.
    pub(super) fn prepare(&self, judged: &JudgedResponse) -> Option<CallResult> {
        let response = &judged.response;
        let is_copy = judged.verdict == Verdict::Copy;
        if !is_copy && judged.verdict != Verdict::Store {
            return None;
        }
        let vary_headers = &self.rules.proxy.vary_headers;
        let sent = &self.listed.call.request;
        // A 304 does not show that this caller would get the same body: two tenants' ETags may be equal.
        let original = judged.is_confirmation.then(|| response.request());
        let original = original.flatten().map(|original| ProxyRequest {
            caller: sent.caller.clone(),
            ..original
        });
        let request = original
            .as_ref()
            .unwrap_or(sent)
            .for_refresh(|name| response.varies_by(name) || vary_headers.lists(name.as_str()));
        let stored = self
            .stored
            .as_ref()
            .and_then(|stored| stored.response.as_ref());
        let same = stored.filter(|(old, _)| {
            old.status == response.status && old.body == response.body && old.matches(&request)
        });
        let fill = Fill {
            key: &self.listed.key,
            request: &request,
            rules: self.store_rules(),
            times: judged.times,
            source: judged.source,
            same_body: same.map(|(_, value)| &value[..]),
        };
        let (fetched, directives) = fill.value(response, is_copy)?;
        let patch = match (&fetched.content, fill.same_body) {
            (Content::Value(new), Some(old)) => Some(ValuePatch::between(old, &new.body)),
            _ => None,
        };
        let context = self.context();
        let tags = self.policy_tags().ok()?;
        let mut result = context
            .interpret(fetched, directives, &tags, self.times(judged))
            .ok()?;
        result.patch = patch.filter(|_| context.is_patchable(&result));
        result.is_copy = is_copy;
        result.repeats_body =
            same.is_some() && response.status.is_success() && !response.body.is_empty();
        Some(result)
    }

    pub(super) fn times(&self, judged: &JudgedResponse) -> CallTimes {
        CallTimes {
            requested_ms: judged.times.requested_ms,
            began_at: self.began_at,
            latency: self.elapsed(),
            is_conditional: false,
            may_lag: self.was_paused,
        }
    }
}
