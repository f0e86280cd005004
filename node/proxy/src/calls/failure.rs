//! Records what a call shows about the origin's health, and ends a call that has failed.

use std::{sync::Arc, time::Duration};

use holdfast_fetch::{
    Failure, FetchOutcome, FetchReport,
    breaker::{gate::BreakerPermit, health::indicates_outage, outage::Observation},
    commands::COMMIT_TIMEOUT,
    flight::{
        call_context::{CallContext, FlightResult},
        result::CallFailure,
    },
    verdicts::hold::hold_if_requested,
};
use holdfast_policy::proxy::Disposition;
use holdfast_proto::{Revision, peer::command::Op, v1::FailureClass};
use holdfast_telemetry::metrics::upstream::CallOutcome;
use holdfast_upstream::{
    FetchFailed,
    cause::{self, Causes},
    http::reverse::{Restriction, Verdict},
};

use super::{
    Fault,
    call::{Call, Purpose},
    decide::share::Audience,
    leader::LeaderLink,
    send::JudgedResponse,
    table::{Outcome, Received, Sharing},
};

impl<'a> Call<'a> {
    /// Counts the origin's silence as an outage, unless the call may be a long poll or the origin is only slow.
    pub(super) fn note_silence(&self, permit: &mut Option<BreakerPermit<'a>>) {
        let call = &self.listed.call;
        let now = self.flight.replica.now();
        let is_hang = self.stored.is_some()
            && !self.queue.gate.is_slow(now)
            && (call.progress().arriving.is_none() || self.live().is_some());
        if let Some(permit) = permit.take_if(|_| is_hang) {
            let failed = FetchFailed::from(FailureClass::Timeout);
            self.observe(Some(&failed), self.elapsed(), &Causes::default(), permit);
            self.back_off(failed.into(), &cause::describe(&failed));
        }
        call.publish(|progress| progress.is_silent = true);
        call.settled.cancel();
    }

    pub(super) fn failure_of(
        &self,
        result: &Result<JudgedResponse, FetchFailed>,
    ) -> Option<CallFailure> {
        let failed = match result {
            Ok(judged) if judged.verdict == Verdict::Fail => judged.failure,
            Ok(_) => return None,
            Err(failed) => return Some((*failed).into()),
        };
        let is_relayed = self
            .live()
            .is_none_or(|live| live.is_copy() || live.response.is_none());
        // The denial of a response that was stored before may be due to the upstream's credential.
        let is_answer =
            self.rules.proxy.relays(failed.status) && !matches!(failed.status, 401 | 403);
        Some(CallFailure {
            failed,
            is_callers: is_answer || is_callers_error(&failed, is_relayed, self.is_callers()),
        })
    }

    /// Tells the metrics and the breaker how the call has ended. Without a permit, its silence has been counted.
    pub(super) fn record_health(
        &self,
        result: &Result<JudgedResponse, FetchFailed>,
        failure: Option<CallFailure>,
        causes: &Causes,
        permit: Option<BreakerPermit<'a>>,
    ) {
        let took = self.elapsed();
        let fault = failure
            .filter(|failure| !failure.is_callers)
            .map(|failure| failure.failed);
        let outcome = match (result, &fault) {
            (_, Some(fault)) => CallOutcome::Failed(fault),
            _ if failure.is_some() => CallOutcome::CallersError,
            (Ok(judged), _) if judged.failure.status == 401 && judged.verdict == Verdict::Copy => {
                CallOutcome::CallersError
            }
            (Ok(judged), _) if judged.is_confirmation => CallOutcome::Unchanged,
            (Ok(judged), _) if matches!(judged.failure.status, 404 | 410) => {
                CallOutcome::Failed(&judged.failure)
            }
            _ => CallOutcome::Value,
        };
        self.queue.metrics.called(outcome, took);
        if self.calls.node().is_failing_over(&self.flight.replica) {
            self.calls
                .node()
                .metrics
                .failover_fetched(failure.is_none());
        }
        let is_late = self.listed.call.progress().is_silent;
        let slow = &self.calls.state().slow;
        if fault.is_none() && (is_late || !slow.is_empty()) {
            // One late response after a quick one may only mark the end of a hang.
            let timeout = self.rules.http.fetch_timeout();
            let was_quick = self
                .live_entry()
                .is_some_and(|entry| entry.usual_wait() < timeout);
            slow.set(
                &self.listed.key,
                (is_late && !was_quick).then_some(&self.start.log_time.to_le_bytes()),
            );
        }
        if is_late && fault.is_none() && self.stored.is_some() {
            self.queue
                .gate
                .note_late_response(self.flight.replica.now());
        }
        match permit {
            // An outage that has held a call for so long may be over by now.
            _ if is_late && fault.is_some_and(|fault| fault.status == 0) => {}
            // A late error is no timeout.
            Some(permit) if is_late && fault.is_some() => {
                self.observe(fault.as_ref(), Duration::ZERO, causes, permit);
            }
            Some(permit) => self.observe(fault.as_ref(), took, causes, permit),
            None if fault.as_ref().is_some_and(indicates_outage) => {}
            None => self.record(Observation::Answered(took)),
        }
    }

    pub(super) async fn fail(
        &self,
        judged: Option<JudgedResponse>,
        failure: CallFailure,
        causes: &Causes,
        mut link: LeaderLink,
    ) -> FetchReport {
        let failed = failure.failed;
        let request = &self.listed.call.request;
        if indicates_outage(&failed) {
            self.context().note_outage(&self.calls.flights);
        }
        if !failure.is_callers {
            let endpoint = self
                .rules
                .proxy
                .throttles_by_endpoint()
                .then_some(&self.listed.key[..]);
            hold_if_requested(self.calls.node(), self.queue, &failed, endpoint).await;
        }
        // A redirect or client error may be due to this caller's headers.
        let is_general = |judged: &&JudgedResponse| {
            let restriction = Restriction::of(&judged.response.headers, true, request.is_private());
            (!(300..500).contains(&failed.status)
                || failed.status == 429
                || failed.retry_after.is_some())
                && restriction.is_none()
                && judged.unread.is_none()
        };
        let general = judged.as_ref().filter(is_general);
        let last = match general {
            Some(judged) => Some(judged.response.encode()),
            // The origin may drop only one tenant's requests, so the others must know whose it was.
            None => (failed.class == FailureClass::Incomplete).then(|| request.encode_stored()),
        };
        self.calls
            .state()
            .errors
            .set(&self.listed.key, last.as_deref());
        let now = self.flight.replica.now();
        let report = if failed.status == 0 && self.listed.call.progress().is_silent {
            FetchOutcome::Failed(Failure::unstored(failed.class, 1, now)).into()
        } else {
            self.back_off(failure, &causes.of(&failed))
        };
        let mut fault = Fault::of_call(&failed);
        if judged.is_none() {
            // It is the status of a token's issuer, and says nothing about the request.
            fault.status = 0;
        }
        if let FetchOutcome::Failed(recorded) = &report.outcome {
            fault.retry_in = Fault::of_refusal(recorded, now).retry_in;
            Box::pin(self.share_backoff(&mut link, failure, recorded)).await;
        }
        link.end();
        let sharing = general.map(|_| Sharing {
            audience: Audience::Within(Duration::MAX),
            revision: Revision::MAX,
        });
        let received = judged.map(|judged| Received {
            sharing,
            ..self.received(&judged, Disposition::Unshared)
        });
        let outcome = Outcome::Failed(fault, received.map(Arc::new));
        self.listed
            .call
            .publish(|progress| progress.outcome = Some(outcome));
        report
    }

    fn observe(
        &self,
        fault: Option<&FetchFailed>,
        took: Duration,
        causes: &Causes,
        permit: BreakerPermit<'a>,
    ) {
        if let Some(observation) = Observation::of_call(fault, took) {
            self.record(observation);
        }
        self.flight.set_probe(permit.is_probe());
        if let Some(verdict) = permit.finish(fault, causes, self.flight.replica.now()) {
            self.calls
                .flights
                .breakers
                .replicate_verdict(self.queue, verdict);
        }
    }

    fn record(&self, observation: Observation) {
        let is_read = matches!(self.purpose, Purpose::Read { .. });
        let request = is_read.then_some(&self.listed.call.request);
        let breakers = &self.calls.flights.breakers;
        breakers.observe(&self.listed.key, self.rules.policy, request, observation);
    }

    /// Starts the key's backoff, and replicates it in the background.
    fn back_off(&self, failure: CallFailure, cause: &str) -> FetchReport {
        let context = CallContext {
            term: self.shard.term(self.calls.node()),
            ..self.context()
        };
        let FlightResult { report, to_log } = context.failed(failure, cause);
        if let Some(failure) = to_log {
            let (replicas, shard) = (self.calls.node().replicas.clone(), self.shard.id);
            // No retry: if this is lost, the next call is merely too early.
            self.calls.node().spawn("replicate failure", async move {
                let deadline = replicas.clock().deadline(COMMIT_TIMEOUT);
                if let Some(route) = replicas.route_to(shard)
                    && let Err(error) = route.write(Op::CommitFetch(failure), None, &deadline).await
                {
                    tracing::debug!(%error, "cannot replicate a fetch failure");
                }
            });
        }
        report
    }
}

/// Returns whether a failure says nothing of the upstream's health. `is_relayed` means that the caller
/// gets the origin's response. With credentials of its own, a caller also has a quota of its own.
pub(super) fn is_callers_error(
    failed: &FetchFailed,
    is_relayed: bool,
    has_own_credentials: bool,
) -> bool {
    let is_throttled = failed.status == 429 || failed.retry_after.is_some();
    matches!(failed.status, 400..500)
        && !matches!(failed.status, 404 | 408 | 410)
        && (has_own_credentials || (is_relayed && !is_throttled))
}
