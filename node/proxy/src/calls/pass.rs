//! Calls the origin from this node for a write, or for a read whose response is not to be stored.

use std::{convert::Infallible, future::pending, time::Duration};

use holdfast_fetch::{
    BRIEF_WAIT,
    breaker::{
        health::OriginHealth,
        outage::{Observation, RequestFeatures},
    },
    verdicts::{hold::hold_if_requested, without_hold},
};
use holdfast_proto::{Key, v1::FailureClass};
use holdfast_telemetry::metrics::upstream::{CallOutcome, FetchReason};
use holdfast_upstream::{
    FetchFailed, cause,
    http::reverse::{CallKind, CallerState, Identity, OriginCall, OriginResponse, Upload},
};

use super::{Fault, OriginCalls, entry::KeyRules, failure::is_callers_error};

/// A request that passes through.
pub(crate) struct PassedCall {
    /// The key of its URL.
    pub(crate) url: Key,
    pub(crate) call: OriginCall<'static>,
    /// How long the response's head may take. Each part of an upload starts this time again.
    pub(crate) timeout: Duration,
}

impl OriginCalls {
    /// Passes a request through. `features` runs only in an outage.
    pub(crate) async fn pass(
        &self,
        passed: PassedCall,
        features: &(dyn Fn() -> RequestFeatures + Sync),
    ) -> Result<OriginResponse, Fault> {
        let node = self.node();
        let rules = node.rules.load_full();
        let rules = KeyRules::of(&rules, &passed.url);
        let rules = rules.ok_or(Fault::of_call(&FailureClass::Refused.into()))?;
        let queue = self.flights.queues.get(&rules.policy.upstream);
        let is_callers = passed.call.identity == Identity::Caller;
        let endpoint = rules
            .proxy
            .throttles_by_endpoint()
            .then_some(&passed.url[..]);
        if let Some(first) = node.replicas.replica(0) {
            let now = first.now();
            let record = self
                .flights
                .breakers
                .upstream_record(&first, &rules.policy.upstream);
            let record = if is_callers {
                record.and_then(without_hold)
            } else {
                record
            };
            let mut evidence = queue.gate.evidence(record.as_ref(), features, now);
            let throttled = || {
                queue
                    .gate
                    .throttles
                    .refusal(endpoint.filter(|_| !is_callers)?, now)
            };
            evidence.suspension = evidence.suspension.or_else(throttled);
            evidence.is_outside_outage |= !rules.proxy.breaker_refuses_misses();
            if let Some(failure) = OriginHealth::of(&evidence, now).refusal() {
                return Err(Fault::of_refusal(&failure, now));
            }
        }
        let mut turn = Some(self.turn_in_cluster(&passed.url, &rules).await?);
        let is_write = matches!(passed.call.kind, CallKind::Write { .. });
        queue.metrics.fetch_began(if is_write {
            FetchReason::Write
        } else {
            FetchReason::Passed
        });
        let began = node.clock.monotonic();
        let mut upload = passed.call.upload().map(Upload::progress);
        let mut moved_at = began;
        let timed_out = async {
            while let Some(progress) = &mut upload {
                match tokio::time::timeout(passed.timeout, progress.changed()).await {
                    Ok(Ok(())) => moved_at = node.clock.monotonic(),
                    Ok(Err(_)) => upload = None,
                    Err(_) => return,
                }
            }
            tokio::time::sleep(passed.timeout).await;
        };
        // A long upload is an open stream, which must not starve the other calls.
        let return_turn = async {
            if let Some(upload) = passed.call.upload() {
                tokio::time::sleep(BRIEF_WAIT).await;
                if upload.is_running() {
                    turn = None;
                }
            }
            pending::<Infallible>().await
        };
        let judged = async {
            tokio::select! {
                biased;
                called = rules.http.call(&passed.call) => called,
                () = timed_out => Err(FailureClass::Timeout.into()),
                never = return_turn => match never {},
            }
        };
        let (result, causes) = cause::capture(Box::pin(judged)).await;
        drop(turn);
        let took = node.clock.monotonic().saturating_sub(began);
        let observe = |failed: Option<&FetchFailed>| {
            if let Some(observation) = Observation::of_call(failed, took) {
                queue.gate.outages.record(observation, features, node.now());
            }
        };
        // A caller that has only just sent a part is not to blame for a connection that the origin closes.
        let has_paused = began + took >= moved_at + BRIEF_WAIT.min(passed.timeout / 2);
        let is_left = match passed.call.upload().map(Upload::caller_state) {
            Some(CallerState::Failed) => true,
            Some(CallerState::Silent) => has_paused,
            Some(CallerState::Sending) | None => false,
        };
        let response = result.map_err(|failed: FetchFailed| {
            let fault = Fault {
                status: 0,
                ..Fault::of_call(&failed)
            };
            if is_left {
                queue.metrics.called(CallOutcome::CallersError, took);
                return fault;
            }
            observe(Some(&failed));
            queue.metrics.called(CallOutcome::Failed(&failed), took);
            if queue.gate.may_warn(node.now()).is_some() {
                let upstream = &*rules.policy.upstream;
                tracing::warn!(
                    upstream,
                    cause = causes.of(&failed),
                    "cannot pass a request through"
                );
            }
            fault
        })?;
        let failed = response.as_failure();
        let is_callers =
            is_callers_error(&failed, true, is_callers) || (is_left && failed.status == 408);
        observe((!is_callers).then_some(&failed));
        if is_callers {
            queue.metrics.called(CallOutcome::CallersError, took);
        } else if failed.status < 400 {
            queue.metrics.called(CallOutcome::Value, took);
        } else {
            queue.metrics.called(CallOutcome::Failed(&failed), took);
            hold_if_requested(node, &queue, &failed, endpoint).await;
        }
        Ok(response)
    }
}
