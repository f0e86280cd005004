//! Holds a proxy's direct calls to their upstream's pause, breaker and limits.

use std::{sync::Arc, time::Duration};

use holdfast_proto::{reason, v1::FailureClass};
use holdfast_raft::{Deadline, task};
use tokio_util::sync::CancellationToken;

use crate::{
    error::{Error, UpstreamFailure},
    refresh::{PACE_EVERY, Refresher, fetch::queue::FetchQueue},
    telemetry::metrics::upstream::CallOutcome,
    upstream::{
        FetchFailed, cause,
        http::{
            Http,
            reverse::{DirectCall, DirectResponse, Identity},
        },
    },
};

/// How long a call waits for its turn under the limits.
const TURN_TIMEOUT: Duration = Duration::from_secs(4);

impl Refresher {
    /// Passes a request through. An error says whether the origin can have received it.
    pub(crate) async fn call_directly(
        self: &Arc<Self>,
        upstream: &str,
        http: &Http,
        call: &DirectCall,
        deadline: &Deadline,
    ) -> Result<DirectResponse, Error> {
        let queue = self.queue(upstream);
        let error = |class, next_attempt| {
            Error::upstream_failed(UpstreamFailure {
                upstream,
                class,
                status: 0,
                next_attempt,
                has_value: false,
            })
        };
        if let Some(first) = self.replicas.replica(0) {
            let (record, now) = (self.upstream_record(&first, upstream), first.now());
            if let Some(failure) = queue.gate.suspended(record.as_ref(), now) {
                let wait = Duration::from_millis(failure.next_attempt_ms.saturating_sub(now));
                return Err(error(failure.class, Some(wait)).not_applied());
            }
        }
        let turn = async {
            let slot = http.direct_slot().await;
            self.wait_for_rate(&queue).await;
            slot
        };
        let _slot = deadline
            .at_most(TURN_TIMEOUT)
            .limit(turn)
            .await
            .map_err(|_| {
                let message = format!(
                    "upstream `{upstream}` is at its `rate_limit` or `max_concurrent`; retry later"
                );
                Error::new(reason::OVERLOADED, message).not_applied()
            })?;
        let began = self.clock.monotonic();
        let (called, causes) =
            cause::capture(deadline.limit(Box::pin(http.call_directly(call)))).await;
        let took = self.clock.monotonic().saturating_sub(began);
        let response = called
            .unwrap_or(Err(FailureClass::Timeout.into()))
            .map_err(|failed| {
                queue.metrics.called(CallOutcome::Failed(&failed), took);
                if queue.gate.may_warn(self.now()).is_some() {
                    tracing::warn!(
                        upstream,
                        cause = causes.of(&failed),
                        "cannot pass a request through"
                    );
                }
                match failed.class {
                    // A status can only be a token issuer's.
                    FailureClass::Connect | FailureClass::Refused | FailureClass::Status => {
                        error(failed.class, None).not_applied()
                    }
                    class => error(class, None).maybe_applied(),
                }
            })?;
        let failed =
            FetchFailed::from_status(response.status.as_u16().into(), response.retry_after);
        let outcome = if failed.status < 400 {
            CallOutcome::Value
        } else {
            CallOutcome::Failed(&failed)
        };
        queue.metrics.called(outcome, took);
        // A caller who has used up a quota of their own must not stop the others.
        if call.identity == Identity::Upstream {
            self.hold_if_requested(&queue, &failed).await;
        }
        Ok(response)
    }

    /// Runs `work` even if the request that began it is cancelled. Its token asks it to end.
    pub(crate) fn run_detached<F>(&self, work: impl FnOnce(CancellationToken) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.tasks
            .spawn("proxied write", Box::pin(work(self.stop.clone())));
    }

    async fn wait_for_rate(self: &Arc<Self>, queue: &Arc<FetchQueue>) {
        let mut every = task::every(PACE_EVERY);
        while !queue.try_pace() {
            every.tick().await;
        }
        // The pacing task reserves calls only while there are flights.
        let reserve = async {
            loop {
                self.reserve_calls(queue);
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
