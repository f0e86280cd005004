//! Sends a call's request, reads the response as far as it may be stored, and judges it.

use std::{convert::Infallible, future::pending, sync::Arc, time::Duration};

use holdfast_fetch::BRIEF_WAIT;
use holdfast_policy::proxy::Disposition;
use holdfast_proto::v1::FailureClass;
use holdfast_raft::Deadline;
use holdfast_telemetry::trace;
use holdfast_upstream::{
    FetchFailed,
    http::{
        freshness::ResponseTimes,
        reverse::{CallKind, OriginCall, StoredResponse, Verdict},
    },
};
use http::{StatusCode, header::RANGE};

use super::{
    body::{BodyBuffer, BodyWriter, Overflow},
    call::{Call, Purpose},
    entry::KeyRules,
};

/// A body that arrives within this long of its head reaches its callers whole.
pub(super) const READ_AHEAD: Duration = Duration::from_millis(100);

/// The origin's response, as far as the call has read it.
pub(super) struct JudgedResponse {
    pub(super) response: StoredResponse,
    /// The body, if it has not been read to its end.
    pub(super) unread: Option<(Arc<BodyBuffer>, Disposition)>,
    pub(super) verdict: Verdict,
    /// What the response stands for, if the verdict is a failure.
    pub(super) failure: FetchFailed,
    pub(super) is_confirmation: bool,
    pub(super) times: ResponseTimes,
    pub(super) source: u64,
    /// This node has learned only during the call that another region has taken a write.
    may_lack_write: bool,
}

impl Call<'_> {
    /// Sends the request, and reads the body for as long as it may be stored or has to be checked.
    pub(super) async fn send(&self) -> Result<JudgedResponse, FetchFailed> {
        let KeyRules { proxy, http, .. } = self.rules;
        let request = &self.listed.call.request;
        let (target, mut headers) = request.to_send(!self.purpose.is_alone());
        headers.extend(trace::headers());
        let revalidated = self.response_to_revalidate()?;
        let written_in = self.written_in();
        let call = OriginCall {
            method: request.method(),
            target,
            headers,
            body: request.body.clone().unwrap_or_default(),
            identity: proxy.identity(http, request.caller.as_ref()),
            kind: CallKind::Fetch(revalidated.map(|(stored, source)| (&stored.headers, source))),
            read_ahead: READ_AHEAD,
            idle_timeout: proxy.idle_timeout,
            is_slow: self.calls.state().is_slow(&self.listed.key),
            region: written_in.as_deref().or(self.way.region.as_deref()),
            tunnel: self.way.tunnel.clone(),
        };
        let clock = &self.calls.node().clock;
        let deadline = clock.deadline(self.rules.call_timeout());
        let called = deadline.limit(http.call(&call)).await;
        let mut origin = called.map_err(|_| FailureClass::Timeout)??;
        for name in &proxy.drop_headers {
            origin.headers.remove(name);
        }
        let failure = origin.as_failure();
        let is_event_stream = origin.is_event_stream();
        let mut judged = JudgedResponse {
            response: StoredResponse::head_of(request, &mut origin),
            unread: None,
            verdict: Verdict::Relay,
            failure,
            is_confirmation: origin.is_confirmation,
            times: origin.times,
            source: origin.source,
            may_lack_write: self.written_in().is_some_and(|now| {
                Some(&now) != written_in.as_ref()
                    && Some(&*now) != http.region_among_several(origin.endpoint)
            }),
        };
        if let Some((stored, _)) = revalidated.filter(|_| origin.is_confirmation) {
            judged.response = stored.confirmed_by(judged.response);
            judged.verdict = self.verdict_of_head(&judged);
            return Ok(judged);
        }
        judged.verdict = self.verdict_of_head(&judged);
        let is_close_delimited = origin.body.is_close_delimited();
        if is_event_stream && judged.verdict != Verdict::Fail {
            judged.verdict = Verdict::Withdraw;
            judged.unread = Some((
                BodyWriter::new(origin.body, self.calls.node())
                    .buffer
                    .clone(),
                Disposition::Streamed,
            ));
            return Ok(judged);
        }
        if let Err(failed) = http.check_framing(is_close_delimited) {
            match judged.verdict {
                Verdict::Fail => {}
                _ if !self.purpose.is_alone() => return Err(failed),
                Verdict::Store | Verdict::Copy => judged.verdict = Verdict::Relay,
                Verdict::Withdraw | Verdict::Relay => {}
            }
        }
        if let Some(body) = origin.body.take_whole() {
            judged.response.body = body;
            self.judge_body(&mut judged, is_close_delimited).await?;
            return Ok(judged);
        }
        let has_length = origin.body.length().is_some();
        let mut writer = BodyWriter::new(origin.body, self.calls.node());
        self.read_body(&mut judged, &mut writer, has_length, &deadline)
            .await
            .inspect_err(|failed| http.note_cut_body(origin.endpoint, *failed))?;
        if judged.unread.is_none() {
            let result = self.judge_body(&mut judged, is_close_delimited).await;
            writer.finish(result);
            result?;
        }
        Ok(judged)
    }

    /// Returns the region whose endpoint the call prefers, because it has taken the path's last write. A response
    /// for one caller comes from that caller's region, as it would directly.
    fn written_in(&self) -> Option<String> {
        let is_local = self.purpose.is_alone() && !self.rules.proxy.limits.restrict_calls();
        let known = || self.calls.state().written_in(&self.listed.key);
        (!is_local).then(|| known().or_else(|| self.way.written_in.clone()))?
    }

    /// Buffers a body that has not arrived with its head, while readers who can take it so stream it.
    async fn read_body(
        &self,
        judged: &mut JudgedResponse,
        writer: &mut BodyWriter,
        has_length: bool,
        deadline: &Deadline,
    ) -> Result<(), FetchFailed> {
        let KeyRules { proxy, http, .. } = self.rules;
        let bytes_max = self.store_rules().bytes_max.min(http.max_body_bytes());
        let is_storable = matches!(judged.verdict, Verdict::Store | Verdict::Copy);
        let is_streamed = matches!(
            self.purpose,
            Purpose::Read {
                needs_whole: false,
                ..
            }
        );
        // A configured timeout covers the body, unless a caller is taking that as it arrives.
        let must_end =
            !is_streamed && self.live().is_some() && proxy.limits.fetch_timeout.is_some();
        let patience = match judged.verdict {
            _ if !is_storable && is_streamed && self.live().is_none() => Duration::ZERO,
            _ if !is_storable => BRIEF_WAIT,
            _ if has_length && !must_end => Duration::MAX,
            _ if self.may_be_long_poll(judged) => {
                http.fetch_timeout().saturating_sub(self.elapsed())
            }
            _ if must_end => deadline.left(),
            _ => deadline.left().max(proxy.response_timeout),
        };
        let buffer = writer.buffer.clone();
        let read = match writer.reserve(http, bytes_max) {
            Err(overflow) => Some(Ok(Err(overflow))),
            Ok(()) if patience.is_zero() => None,
            Ok(()) => tokio::select! {
                biased;
                read = tokio::time::timeout(patience, writer.read(http, bytes_max)) => read.ok(),
                never = self.announce_later(judged, &buffer), if is_storable => match never {},
            },
        };
        let (disposition, verdict) = match read {
            Some(Ok(Ok(body))) => {
                judged.response.body = body;
                return Ok(());
            }
            Some(Err(failed)) if is_storable || judged.response.status.is_success() => {
                return Err(failed);
            }
            None if is_storable && must_end => return Err(FailureClass::Timeout.into()),
            Some(Ok(Err(Overflow::TooLarge))) => (Disposition::TooLarge, Verdict::Withdraw),
            Some(Ok(Err(Overflow::NoBudget))) => (Disposition::Storable, Verdict::Relay),
            None if is_storable => (Disposition::Streamed, Verdict::Relay),
            None | Some(Err(_)) => (Disposition::Unshared, judged.verdict),
        };
        if is_storable {
            judged.verdict = verdict;
        }
        judged.unread = Some((buffer, disposition));
        Ok(())
    }

    async fn announce_later(&self, judged: &JudgedResponse, body: &Arc<BodyBuffer>) -> Infallible {
        tokio::time::sleep(READ_AHEAD).await;
        self.announce(judged, body);
        pending().await
    }

    fn verdict_of_head(&self, judged: &JudgedResponse) -> Verdict {
        let response = &judged.response;
        let mut rules = self.store_rules();
        if judged.is_confirmation {
            // The stored response is no error, whatever it once replaced.
            rules.previous = Default::default();
        }
        let verdict = rules.verdict(response.status, &response.headers, judged.times);
        let mut per_call = self.listed.call.request.per_call.keys();
        let is_late = self.elapsed() >= self.rules.http.fetch_timeout();
        match verdict {
            Verdict::Store | Verdict::Copy if judged.may_lack_write => Verdict::Relay,
            Verdict::Store | Verdict::Copy if is_late && self.may_be_long_poll(judged) => {
                Verdict::Relay
            }
            // No key covers the headers of one call.
            _ if per_call.any(|name| name != RANGE && response.varies_by(name)) => {
                rules.without_reuse(verdict)
            }
            verdict => verdict,
        }
    }

    /// Returns whether a slow response may only say that nothing has happened yet. Were it stored, the next
    /// poll would be served it as soon as that poll is slow.
    fn may_be_long_poll(&self, judged: &JudgedResponse) -> bool {
        self.stored.is_none() && !judged.response.states_lifetime(judged.times)
    }

    /// Corrects the verdict by the whole body, and by the policy's `accept` and `on_empty`.
    async fn judge_body(
        &self,
        judged: &mut JudgedResponse,
        is_close_delimited: bool,
    ) -> Result<(), FetchFailed> {
        let response = &judged.response;
        let rules = self.store_rules();
        let is_partial = response.status == StatusCode::PARTIAL_CONTENT && !rules.is_item_range;
        let is_success = response.status.is_success() && judged.verdict != Verdict::Fail;
        let may_be_not_found = rules.is_graphql && response.status == StatusCode::BAD_REQUEST;
        if self.listed.call.request.is_head || is_partial || !(is_success || may_be_not_found) {
            return Ok(());
        }
        let http = self.rules.http;
        let report = http.body_report(
            &response.headers,
            &response.body,
            is_close_delimited,
            rules.is_graphql,
        );
        let report = match report.await {
            Err(_) if !is_success => return Ok(()),
            report => report?,
        };
        judged.verdict = rules.verdict_after_body(judged.verdict, response.status, report);
        if is_success && judged.verdict == Verdict::Fail {
            judged.failure = FailureClass::Malformed.into();
        } else if is_success && let Err(class) = self.check_policy(response) {
            judged.verdict = Verdict::Fail;
            judged.failure = class.into();
        }
        Ok(())
    }
}
