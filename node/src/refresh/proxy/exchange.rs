//! Sends a call's request, reads the response as far as it may be stored, and judges it.

use std::{convert::Infallible, future::pending, sync::Arc, time::Duration};

use holdfast_proto::v1::FailureClass;
use holdfast_raft::Deadline;
use http::{StatusCode, header::RANGE};

use super::{
    Disposition,
    body::{BodyBuffer, BodyWriter, Overflow},
    call::Purpose,
    entry::KeyRules,
    fill::Call,
};
use crate::{
    refresh::BRIEF_WAIT,
    telemetry::trace,
    upstream::{
        FetchFailed,
        http::{
            freshness::ExchangeTimes,
            reverse::{CallKind, OriginCall, StoredResponse, Verdict},
        },
    },
};

/// A body that arrives within this long of its head reaches its callers whole.
pub(super) const READ_AHEAD: Duration = Duration::from_millis(100);

/// The origin's response, as far as the call has read it.
pub(super) struct Exchange {
    pub(super) response: StoredResponse,
    /// The body, if it has not been read to its end.
    pub(super) unread: Option<(Arc<BodyBuffer>, Disposition)>,
    pub(super) verdict: Verdict,
    /// What the response stands for, if the verdict is a failure.
    pub(super) failure: FetchFailed,
    pub(super) is_confirmation: bool,
    pub(super) times: ExchangeTimes,
    pub(super) source: u64,
    /// This node has learned only during the call that another region has taken a write.
    may_lack_write: bool,
}

impl Call<'_> {
    /// Sends the request, and reads the body for as long as it may be stored or has to be checked.
    pub(super) async fn exchange(&self) -> Result<Exchange, FetchFailed> {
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
        let mut exchange = Exchange {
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
            exchange.response = stored.confirmed_by(exchange.response);
            exchange.verdict = self.verdict_of_head(&exchange);
            return Ok(exchange);
        }
        exchange.verdict = self.verdict_of_head(&exchange);
        let is_close_delimited = origin.body.is_close_delimited();
        if is_event_stream && exchange.verdict != Verdict::Fail {
            exchange.verdict = Verdict::Withdraw;
            exchange.unread = Some((
                BodyWriter::new(origin.body, self.calls.node())
                    .buffer
                    .clone(),
                Disposition::Streamed,
            ));
            return Ok(exchange);
        }
        if let Err(failed) = http.check_framing(is_close_delimited) {
            match exchange.verdict {
                Verdict::Fail => {}
                _ if !self.purpose.is_alone() => return Err(failed),
                Verdict::Store | Verdict::Copy => exchange.verdict = Verdict::Relay,
                Verdict::Withdraw | Verdict::Relay => {}
            }
        }
        if let Some(body) = origin.body.take_whole() {
            exchange.response.body = body;
            self.judge_body(&mut exchange, is_close_delimited).await?;
            return Ok(exchange);
        }
        let has_length = origin.body.length().is_some();
        let mut writer = BodyWriter::new(origin.body, self.calls.node());
        self.read_body(&mut exchange, &mut writer, has_length, &deadline)
            .await
            .inspect_err(|failed| http.note_cut_body(origin.endpoint, *failed))?;
        if exchange.unread.is_none() {
            let judged = self.judge_body(&mut exchange, is_close_delimited).await;
            writer.finish(judged);
            judged?;
        }
        Ok(exchange)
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
        exchange: &mut Exchange,
        writer: &mut BodyWriter,
        has_length: bool,
        deadline: &Deadline,
    ) -> Result<(), FetchFailed> {
        let KeyRules { proxy, http, .. } = self.rules;
        let bytes_max = self.store_rules().bytes_max.min(http.max_body_bytes());
        let is_storable = matches!(exchange.verdict, Verdict::Store | Verdict::Copy);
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
        let patience = match exchange.verdict {
            _ if !is_storable && is_streamed && self.live().is_none() => Duration::ZERO,
            _ if !is_storable => BRIEF_WAIT,
            _ if has_length && !must_end => Duration::MAX,
            _ if self.may_be_long_poll(exchange) => {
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
                never = self.announce_later(exchange, &buffer), if is_storable => match never {},
            },
        };
        let (disposition, verdict) = match read {
            Some(Ok(Ok(body))) => {
                exchange.response.body = body;
                return Ok(());
            }
            Some(Err(failed)) if is_storable || exchange.response.status.is_success() => {
                return Err(failed);
            }
            None if is_storable && must_end => return Err(FailureClass::Timeout.into()),
            Some(Ok(Err(Overflow::TooLarge))) => (Disposition::TooLarge, Verdict::Withdraw),
            Some(Ok(Err(Overflow::NoBudget))) => (Disposition::Storable, Verdict::Relay),
            None if is_storable => (Disposition::Streamed, Verdict::Relay),
            None | Some(Err(_)) => (Disposition::Unshared, exchange.verdict),
        };
        if is_storable {
            exchange.verdict = verdict;
        }
        exchange.unread = Some((buffer, disposition));
        Ok(())
    }

    async fn announce_later(&self, exchange: &Exchange, body: &Arc<BodyBuffer>) -> Infallible {
        tokio::time::sleep(READ_AHEAD).await;
        self.announce(exchange, body);
        pending().await
    }

    fn verdict_of_head(&self, exchange: &Exchange) -> Verdict {
        let response = &exchange.response;
        let mut rules = self.store_rules();
        if exchange.is_confirmation {
            // The stored response is no error, whatever it once replaced.
            rules.previous = Default::default();
        }
        let verdict = rules.verdict(response.status, &response.headers, exchange.times);
        let mut per_call = self.listed.call.request.per_call.keys();
        let is_late = self.elapsed() >= self.rules.http.fetch_timeout();
        match verdict {
            Verdict::Store | Verdict::Copy if exchange.may_lack_write => Verdict::Relay,
            Verdict::Store | Verdict::Copy if is_late && self.may_be_long_poll(exchange) => {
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
    fn may_be_long_poll(&self, exchange: &Exchange) -> bool {
        self.stored.is_none() && !exchange.response.states_lifetime(exchange.times)
    }

    /// Corrects the verdict by the whole body, and by the policy's `accept` and `on_empty`.
    async fn judge_body(
        &self,
        exchange: &mut Exchange,
        is_close_delimited: bool,
    ) -> Result<(), FetchFailed> {
        let response = &exchange.response;
        let rules = self.store_rules();
        let is_partial = response.status == StatusCode::PARTIAL_CONTENT && !rules.is_item_range;
        let is_success = response.status.is_success() && exchange.verdict != Verdict::Fail;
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
        exchange.verdict = rules.verdict_after_body(exchange.verdict, response.status, report);
        if is_success && exchange.verdict == Verdict::Fail {
            exchange.failure = FailureClass::Malformed.into();
        } else if is_success && let Err(class) = self.check_policy(response) {
            exchange.verdict = Verdict::Fail;
            exchange.failure = class.into();
        }
        Ok(())
    }
}
