//! Holds a proxy's direct calls to their upstream's health and limits.

use std::{sync::Arc, time::Duration};

use holdfast_proto::{reason, v1::FailureClass};
use holdfast_raft::{Deadline, task};
use http::StatusCode;
use tokio_util::sync::CancellationToken;

use crate::{
    error::{Error, UpstreamFailure},
    refresh::{
        Breakers, FetchQueue, FetchQueues, Flights, NodeContext,
        breaker::{
            health::{BRIEF_WAIT, Evidence, OriginHealth},
            hold::hold_if_requested,
            outage::{Observation, RequestFeatures},
            replication::without_hold,
        },
        fetch::{
            flight::{PACE_EVERY, proxied::is_callers_error},
            leader_check::{LeaderCheck, LeaderState},
        },
    },
    telemetry::metrics::upstream::{CallOutcome, FetchReason},
    upstream::{
        FetchFailed, cause,
        http::{
            Http,
            reverse::{DirectCall, DirectResponse, Identity, judged_status},
        },
    },
};

/// How long a call waits for its turn under the limits.
const TURN_TIMEOUT: Duration = Duration::from_secs(4);

/// A request that passes through, with the terms of its call.
pub(crate) struct DirectRequest {
    pub(crate) call: DirectCall,
    /// It counts towards `max_concurrent`.
    pub(crate) needs_slot: bool,
    /// A stored response is served if it fails, so it does not wait for an origin that hangs.
    pub(crate) has_fallback: bool,
    /// The head waits briefly for the body, because nothing can replace a cut body once the caller has the head.
    pub(crate) reads_ahead: bool,
}

pub(crate) struct DirectCalls<'a> {
    pub(in crate::refresh) node: &'a NodeContext,
    pub(in crate::refresh) queues: &'a FetchQueues,
    pub(in crate::refresh) breakers: &'a Breakers,
    pub(in crate::refresh) flights: &'a Arc<Flights>,
}

impl DirectCalls<'_> {
    /// Passes a request through. An error says whether the origin can have received it. `features`
    /// runs only in an outage.
    pub(crate) async fn call(
        &self,
        upstream: &str,
        http: &Http,
        request: &DirectRequest,
        features: &(dyn Fn() -> RequestFeatures + Sync),
        deadline: &Deadline,
    ) -> Result<DirectResponse, Error> {
        let (call, queue) = (&request.call, self.queues.get(upstream));
        let outages = &queue.gate.outages;
        let mut deadline = deadline.clone();
        if let Some(first) = self.node.replicas.replica(0) {
            let (mut record, now) = (self.breakers.upstream_record(&first, upstream), first.now());
            if call.identity == Identity::Caller {
                record = record.and_then(without_hold);
            }
            let evidence = Evidence {
                silence: outages.silence(features),
                wait_limit: deadline.left(),
                ..queue.gate.evidence(record.as_ref(), Some(features), now)
            };
            match OriginHealth::of(&evidence, now) {
                OriginHealth::Unavailable(failure) => {
                    let wait = Duration::from_millis(failure.next_attempt_ms.saturating_sub(now));
                    return Err(error(upstream, failure.class, Some(wait)).not_applied());
                }
                OriginHealth::Callable { wait } if request.has_fallback => {
                    if wait.is_zero() {
                        return Err(error(upstream, FailureClass::Timeout, None).not_applied());
                    }
                    deadline = deadline.at_most(wait);
                }
                OriginHealth::Callable { .. } => {}
            }
        }
        let turn = async {
            let slot = if request.needs_slot {
                Some(http.direct_slot().await)
            } else {
                None
            };
            self.wait_for_rate(&queue).await;
            slot
        };
        let turn_deadline = deadline.at_most(TURN_TIMEOUT);
        let mut quota = LeaderCheck::of_quota(self.node, upstream, &turn_deadline);
        let turn = tokio::select! {
            biased;
            turn = turn_deadline.limit(turn) => turn,
            never = quota.probe() => match never {},
        };
        let Ok(_slot) = turn else {
            if quota.state() != LeaderState::Live {
                let message = format!(
                    "no leader can reserve a call under the `rate_limit` of upstream `{upstream}`; retry later"
                );
                return Err(Error::new(reason::NO_LEADER, message).not_applied());
            }
            let message = format!(
                "upstream `{upstream}` is at its `rate_limit` or `max_concurrent`; retry later"
            );
            return Err(Error::new(reason::OVERLOADED, message).not_applied());
        };
        queue.metrics.fetch_began(if call.is_write {
            FetchReason::Write
        } else {
            FetchReason::Passed
        });
        let began = self.node.clock.monotonic();
        let exchange = async {
            let called = deadline.limit(http.call_directly(call)).await;
            let mut response = called.unwrap_or(Err(FailureClass::Timeout.into()))?;
            if request.reads_ahead && response.status == StatusCode::OK {
                let read = deadline.at_most(BRIEF_WAIT);
                read.limit(response.read_ahead()).await.unwrap_or(Ok(()))?;
            }
            Ok(response)
        };
        let (result, causes) = cause::capture(Box::pin(exchange)).await;
        let took = self.node.clock.monotonic().saturating_sub(began);
        let observe = |failed: Option<&FetchFailed>| {
            if let Some(observation) = Observation::of_call(failed, took) {
                outages.record(observation, features, self.node.now());
            }
        };
        let response = result.map_err(|failed: FetchFailed| {
            observe(Some(&failed));
            queue.metrics.called(CallOutcome::Failed(&failed), took);
            if queue.gate.may_warn(self.node.now()).is_some() {
                tracing::warn!(
                    upstream,
                    cause = causes.of(&failed),
                    "cannot pass a request through"
                );
            }
            match failed.class {
                // A status can only be a token issuer's.
                FailureClass::Connect | FailureClass::Refused | FailureClass::Status => {
                    error(upstream, failed.class, None).not_applied()
                }
                class => error(upstream, class, None).maybe_applied(),
            }
        })?;
        let status = judged_status(response.status, &response.headers);
        let failed = FetchFailed::from_status(status.as_u16().into(), response.retry_after);
        let is_callers = is_callers_error(&failed, true, call.identity == Identity::Caller);
        observe((!is_callers).then_some(&failed));
        if is_callers {
            queue.metrics.called(CallOutcome::CallersError, took);
        } else if failed.status < 400 {
            queue.metrics.called(CallOutcome::Value, took);
        } else {
            queue.metrics.called(CallOutcome::Failed(&failed), took);
            hold_if_requested(self.node, &queue, &failed).await;
        }
        Ok(response)
    }

    /// Runs `work` even if the request that began it is cancelled. Its token asks it to end.
    pub(crate) fn run_detached<F>(&self, work: impl FnOnce(CancellationToken) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let work = Box::pin(work(self.node.tasks.stopping().clone()));
        self.node.tasks.spawn("proxy", work);
    }

    async fn wait_for_rate(&self, queue: &Arc<FetchQueue>) {
        let mut every = task::every(PACE_EVERY);
        while !queue.try_pace() {
            every.tick().await;
        }
        // The pacing task reserves calls only while there are flights.
        let reserve = async {
            loop {
                self.flights.reserve_calls(queue);
                every.tick().await;
            }
        };
        tokio::select! {
            biased;
            () = async { while !queue.take_call().await {} } => {}
            () = reserve => {}
        }
    }
}

fn error(upstream: &str, class: FailureClass, next_attempt: Option<Duration>) -> Error {
    Error::upstream_failed(UpstreamFailure {
        upstream,
        class,
        status: 0,
        next_attempt,
        has_value: false,
    })
}
