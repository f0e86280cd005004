//! Runs one call in its own task: waits for its claim, and supervises it until the origin has responded.
//!
//! Silence counts as an outage after `fetch_timeout`, if a response is stored. Unless the configuration sets
//! that timeout, the call goes on, and its late response is stored like any other.

use std::{convert::Infallible, future::pending, time::Duration};

use holdfast_fetch::{
    BRIEF_WAIT, FetchOutcome, Need, OriginHealth,
    breaker::gate::BreakerPermit,
    flight::turn::Turn,
    queue::{Flight, FlightRequest},
    verdicts::KeyFetch,
};
use holdfast_proto::{peer::CallProgress, v1::FailureClass};
use holdfast_telemetry::{
    metrics::{ProxyBudget, upstream::FetchReason},
    trace::{self, Trace},
};
use holdfast_upstream::{cause, http::reverse::key};
use tokio::sync::OwnedSemaphorePermit;
use tracing::Instrument as _;

use super::{
    Fault, OriginCalls,
    call::{Call, CallOrder, Purpose, ShardRevisions},
    claim::Grant,
    decide::route::{Prospect, RunningCall},
    entry::{KeyEntry, KeyRules},
    leader::{LeaderLink, PROGRESS_INTERVAL},
    table::{Moment, Outcome},
};

/// Under a configured `max_concurrent`, a call that no reader waits for makes room after this long.
const PREEMPTED_AFTER: Duration = Duration::from_secs(10);
/// A longer gap between two observations of a call is a process pause.
const PAUSE_MIN: Duration = Duration::from_secs(2);

impl OriginCalls {
    /// Starts a call's task, in the trace of the request that needs it.
    pub(super) fn start(&self, order: CallOrder) {
        let trace = Trace::of_part(|| {
            let shard = i64::from(order.shard.id);
            let rules = self.node().rules.load();
            let upstream = rules
                .policy(&order.listed.key)
                .map_or("", |policy| &policy.upstream);
            tracing::info_span!(
                "refresh.fetch",
                holdfast.upstream = upstream,
                holdfast.shard = shard
            )
        });
        let calls = self.clone();
        let cancelled = order.listed.call.cancelled.clone();
        let run = async move {
            cancelled.run_until_cancelled(calls.run(order)).await;
        };
        self.node().spawn("proxy call", trace.within(run));
    }

    /// Charges a call that no reader waits for, and that holds `body_bytes`. Returns `None` if it has to end.
    pub(super) fn charge_readerless(
        &self,
        rules: &KeyRules<'_>,
        body_bytes: usize,
    ) -> Option<OwnedSemaphorePermit> {
        let permit = self
            .state()
            .readerless
            .try_charge(&rules.policy.upstream, body_bytes);
        if permit.is_none() {
            self.node().operations.budget_exhausted(ProxyBudget::Calls);
        }
        permit
    }

    async fn run(&self, mut order: CallOrder) {
        let turn = order.turn.take();
        let rules = self.node().rules.load_full();
        let Some(rules) = KeyRules::of(&rules, &order.listed.key) else {
            return;
        };
        let call = &order.listed.call;
        let over_budget = async {
            call.abandoned().await;
            // A response that is arriving or committing is charged to other budgets.
            let is_answered = || {
                let progress = call.progress();
                progress.arriving.is_some() || progress.is_committing || progress.outcome.is_some()
            };
            let is_needless = call.start().is_none() && !order.purpose.falls_back();
            if is_answered() {
                pending::<()>().await;
            } else if !is_needless && let Some(_permit) = self.charge_readerless(&rules, 0) {
                pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            () = Box::pin(self.claim_and_call(&order, turn, rules)) => {}
            () = over_budget => {}
        }
    }

    async fn claim_and_call(&self, order: &CallOrder, turn: Option<Turn>, rules: KeyRules<'_>) {
        let CallOrder {
            listed,
            shard,
            purpose,
            ..
        } = order;
        let queue = self.flights.queues.get(&rules.policy.upstream);
        let _in_flight = queue
            .in_flight
            .post(&listed.key, self.node().clock.monotonic());
        let end = |outcome: Outcome, report: FetchOutcome| {
            listed.call.publish(|progress| {
                progress.outcome = Some(outcome);
                progress.report = Some(report.into());
            });
        };
        if let Some(predecessor) = &listed.predecessor {
            predecessor.cancelled().await;
        }
        let Grant {
            mut link,
            revision,
            log_time,
            entry,
            way,
        } = match Box::pin(self.claim(order, turn, &rules)).await {
            Ok(grant) => grant,
            Err(outcome @ Outcome::Failed(..)) => return end(outcome, FetchOutcome::Overloaded),
            Err(outcome) => return end(outcome, FetchOutcome::NotLeading),
        };
        if matches!(purpose, Purpose::Read { .. }) && !purpose.is_alone() {
            queue.metrics.flight_started();
        }
        let own = self.moment(shard);
        let revisions = if entry.as_ref().is_some_and(KeyEntry::is_live) {
            ShardRevisions::default()
        } else {
            self.shard_revisions()
        };
        let call = Call {
            calls: self,
            listed,
            shard: shard.clone(),
            flight: Flight::detached(FlightRequest::new(
                &listed.key,
                &shard.replica,
                0,
                purpose.need(),
            )),
            queue: &queue,
            rules,
            purpose: *purpose,
            stored: entry.map(|entry| entry.open_for(&listed.key, &listed.call.request, &rules)),
            way,
            start: Moment {
                at: own.at,
                log_time: log_time.max(own.log_time),
                revision,
            },
            began_at: shard.replica.now(),
            revisions,
            was_paused: false,
        };
        match call.admit() {
            Ok(permit) => Box::pin(call.run(link, permit)).await,
            Err(failure) => {
                link.end();
                let fault = Fault::of_refusal(&failure, shard.replica.now());
                end(Outcome::Failed(fault, None), FetchOutcome::Failed(failure));
            }
        }
    }
}

impl<'a> Call<'a> {
    /// Checks the upstream's state once more, since the call may have queued.
    fn admit(&self) -> Result<BreakerPermit<'a>, holdfast_fetch::Failure> {
        let Self {
            calls,
            listed,
            rules,
            ..
        } = self;
        let replica = &self.flight.replica;
        let breakers = &calls.flights.breakers;
        let need = self.purpose.need();
        let mut evidence = if let Purpose::Read { falls_back, .. } = self.purpose {
            let stored = self.stored.as_ref();
            calls.evidence(
                &listed.key,
                &listed.call.request,
                falls_back,
                replica,
                rules,
                stored,
            )
        } else {
            let fetch = KeyFetch {
                key: &listed.key,
                policy: rules.policy,
                view: self.live().map(|stored| &stored.entry.view),
                request: None,
            };
            breakers.evidence(replica, &fetch)
        };
        evidence.overrides_backoff |= need == Need::Newest;
        let now = replica.now();
        if let Some(failure) = OriginHealth::of(&evidence, now).refusal() {
            return Err(failure);
        }
        let record = breakers.key_record(replica, &listed.key, rules.policy);
        let is_outside = evidence.is_spared_by_breaker(now);
        self.queue
            .gate
            .permit(&listed.key, need, is_outside, record.as_ref(), now)
    }

    async fn run(mut self, mut link: LeaderLink, permit: BreakerPermit<'a>) {
        self.listed.call.publish(|progress| {
            progress.start = Some(self.start);
            progress.is_silent = false;
        });
        self.queue.metrics.fetch_began(self.reason());
        if self.purpose.need() == Need::Newest {
            self.rules.upstream.cut_backoff_short();
        }
        let mut permit = Some(permit);
        let span = trace::part(|| self.rules.upstream.span());
        let sending = cause::capture(self.send().instrument(span));
        // Its caller's connection would have closed too, and the response is not expected to be stored.
        let is_disposable = self.purpose.is_alone() && self.live().is_none();
        let is_unwanted = async {
            self.listed.call.abandoned().await;
            if self.listed.call.progress().arriving.is_some() {
                pending::<()>().await;
            }
        };
        let mut observed = Duration::ZERO;
        let (result, causes) = tokio::select! {
            biased;
            ended = Box::pin(sending) => ended,
            () = is_unwanted, if is_disposable => return,
            never = self.watch_silence(&mut permit) => match never {},
            never = self.observe_time(&mut observed) => match never {},
            () = self.hold(&mut link) => (Err(FailureClass::Timeout.into()), cause::Causes::default()),
        };
        self.was_paused = self.elapsed() > observed + PAUSE_MIN;
        Box::pin(self.conclude(result, &causes, link, permit)).await;
    }

    /// Reports the origin's silence while the call goes on.
    async fn watch_silence(&self, permit: &mut Option<BreakerPermit<'a>>) -> Infallible {
        if self.rules.proxy.limits.fetch_timeout.is_none() {
            tokio::time::sleep(self.rules.http.fetch_timeout()).await;
            self.note_silence(permit);
        }
        pending().await
    }

    /// Advances `observed` with the call's duration, until a gap shows that the process was paused.
    async fn observe_time(&self, observed: &mut Duration) -> Infallible {
        loop {
            tokio::time::sleep(PAUSE_MIN / 2).await;
            if self.elapsed() > *observed + PAUSE_MIN {
                break;
            }
            *observed = self.elapsed();
        }
        pending().await
    }

    /// Keeps a slow call from blocking others. Resolves if the call has to end for that.
    async fn hold(&self, link: &mut LeaderLink) {
        let call = &self.listed.call;
        let turn_limit = match self.purpose {
            _ if self.rules.proxy.limits.has_max_concurrent => None,
            Purpose::Refresh(..) => Some(self.rules.http.fetch_timeout()),
            Purpose::Read { .. } => Some(BRIEF_WAIT),
        };
        let mut streams_since = None;
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            let elapsed = self.elapsed();
            if call.progress().arriving.is_some() {
                streams_since.get_or_insert(elapsed);
            }
            let running = RunningCall {
                elapsed,
                turn_limit,
                streamed_for: streams_since.map(|since| elapsed - since),
                seems_hung: self.stored.is_some() && call.progress().is_silent,
            };
            let progress = CallProgress {
                keeps_claim: running.keeps_claim() && self.purpose.prospect() == Prospect::Reusable,
                keeps_turn: running.keeps_turn(),
                ..CallProgress::default()
            };
            let Some(is_contended) = link.report(progress).await else {
                return pending().await;
            };
            if is_contended && running.elapsed >= PREEMPTED_AFTER && !call.has_readers() {
                return;
            }
        }
    }

    fn reason(&self) -> FetchReason {
        match (self.purpose, self.live()) {
            (Purpose::Refresh(_, reason), _) => reason,
            _ if self.purpose.is_alone() => FetchReason::Passed,
            (_, None) => FetchReason::Miss,
            (
                Purpose::Read {
                    is_forced: true, ..
                },
                _,
            ) => FetchReason::Forced,
            (_, Some(stored)) if stored.entry.view.is_invalidated() => FetchReason::Invalidated,
            _ => FetchReason::Read,
        }
    }

    /// Returns whether the call carries a caller's own credentials, and so has a quota of its own.
    pub(super) fn is_callers(&self) -> bool {
        key::is_callers(&self.listed.key)
            && self
                .rules
                .proxy
                .identity(self.rules.http, self.listed.call.request.caller.as_ref())
                == holdfast_upstream::http::reverse::Identity::Caller
    }
}
