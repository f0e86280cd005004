//! Runs one call in its own task: waits for its turn, and watches over its exchange with the origin.
//!
//! Silence counts as an outage after `fetch_timeout`, if a response is stored. Unless the configuration sets
//! that timeout, the call goes on, and its late response is stored like any other.

use std::{convert::Infallible, future::pending, sync::Arc, time::Duration};

use holdfast_proto::{
    Revision,
    timeline::{Millis, Phase},
    v1::FailureClass,
};
use holdfast_raft::Replica;
use tracing::Instrument as _;

use super::{
    Fault, OriginCalls,
    fill::Call,
    plan::{KeyRules, Stored},
    table::{CallClaim, Outcome},
    turn::Turn,
};
use crate::{
    refresh::{
        BRIEF_WAIT, FetchCause, FetchOutcome, Need, OriginHealth,
        breaker::{gate::BreakerPermit, replication::KeyFetch},
        fetch::queue::{Flight, FlightRequest},
    },
    telemetry::{
        metrics::upstream::FetchReason,
        trace::{self, Trace},
    },
    upstream::{cause, http::reverse::key},
};

/// Under a configured `max_concurrent`, a call that no reader waits for makes room after this long.
const PREEMPTED_AFTER: Duration = Duration::from_secs(10);
/// A longer gap between two observations of a call is a process pause.
const PAUSE_MIN: Duration = Duration::from_secs(2);

/// A call that is ready to run.
pub(super) struct CallOrder {
    pub(super) claim: CallClaim,
    pub(super) replica: Arc<Replica>,
    pub(super) purpose: Purpose,
    /// A refresh brings the slot of its flight.
    pub(super) turn: Option<Turn>,
}

#[derive(Clone, Copy)]
pub(super) enum Purpose {
    Read {
        /// The request is sent with the caller's own range and validators.
        is_alone: bool,
        /// The request has ruled out a stored response.
        is_forced: bool,
        /// The caller cannot take the body as it arrives.
        needs_whole: bool,
        falls_back: bool,
        /// The stamp of the entry that the read has found, if the call is needless once that changes.
        planned: Option<Option<(Revision, Millis)>>,
    },
    Refresh(Need, FetchReason),
}

impl OriginCalls {
    /// Starts a call's task, in the trace of the request that needs it.
    pub(super) fn start(&self, order: CallOrder) {
        let trace = Trace::of_part(|| {
            let shard = i64::from(order.replica.shard());
            let rules = self.node().rules.load();
            let upstream = rules
                .policy(&order.claim.key)
                .map_or("", |policy| &policy.upstream);
            tracing::info_span!(
                "refresh.fetch",
                holdfast.upstream = upstream,
                holdfast.shard = shard
            )
        });
        let calls = self.clone();
        let cancelled = order.claim.call.cancelled.clone();
        let run = async move {
            cancelled.run_until_cancelled(calls.run(order)).await;
        };
        self.node().spawn("proxy call", trace.within(run));
    }

    async fn run(&self, order: CallOrder) {
        let CallOrder {
            claim,
            replica,
            purpose,
            turn,
        } = order;
        let rules = self.node().rules.load_full();
        let Some(rules) = KeyRules::of(&rules, &claim.key) else {
            return;
        };
        let queue = self.flights.queues.get(&rules.policy.upstream);
        let _in_flight = queue
            .in_flight
            .post(&claim.key, self.node().clock.monotonic());
        let refuse = |fault: Fault, outcome: FetchOutcome| {
            claim.call.publish(|progress| {
                progress.outcome = Some(Outcome::Failed(fault, None));
                progress.report = Some(outcome.into());
            });
        };
        let turn = match turn {
            Some(turn) => Ok(turn),
            None => tokio::select! {
                biased;
                turn = self.wait_to_start(&claim, &rules, purpose) => turn,
                () = claim.call.abandoned(), if !purpose.falls_back() => return,
            },
        };
        let mut turn = match turn {
            Ok(turn) => turn,
            Err(fault) => return refuse(fault, FetchOutcome::Overloaded),
        };
        if matches!(
            purpose,
            Purpose::Read {
                is_alone: false,
                ..
            }
        ) {
            queue.metrics.flight_started();
        }
        let revision = replica.applied().revision;
        let stored = self
            .stored_for(&claim.key, &claim.call.request, &replica, &rules)
            .await;
        if purpose.is_overtaken_by(stored.as_ref(), &replica) {
            return;
        }
        let request = FlightRequest::new(&claim.key, &replica, 0, purpose.need());
        let call = Call {
            calls: self,
            claim: &claim,
            flight: Flight::detached(request),
            queue: &queue,
            rules,
            purpose,
            stored,
            revision,
            stale_after: None,
            position: claim.take_position(),
            began: self.node().clock.monotonic(),
            began_at: replica.now(),
            was_paused: false,
        };
        let permit = match call.admit() {
            Ok(permit) => permit,
            Err(failure) => {
                let fault = Fault::of_refusal(&failure, replica.now());
                return refuse(fault, FetchOutcome::Failed(failure));
            }
        };
        if !turn.begin_call().await {
            return refuse(Fault::OVERLOADED, FetchOutcome::Overloaded);
        }
        Box::pin(call.run(turn, permit)).await;
    }

    async fn wait_to_start(
        &self,
        claim: &CallClaim,
        rules: &KeyRules<'_>,
        purpose: Purpose,
    ) -> Result<Turn, Fault> {
        if let Some(predecessor) = &claim.predecessor {
            predecessor.cancelled().await;
        }
        let cause = match purpose {
            Purpose::Read { is_alone: true, .. } if !rules.proxy.limits.restrict_calls() => None,
            _ if purpose.falls_back() => Some(FetchCause::Requested),
            _ => Some(FetchCause::Miss),
        };
        self.turn(rules, cause).await
    }
}

impl Purpose {
    pub(super) fn is_alone(self) -> bool {
        matches!(self, Self::Read { is_alone: true, .. })
    }

    /// Returns whether a stored response covers for the call, which is then worth making without a reader.
    fn falls_back(self) -> bool {
        matches!(
            self,
            Self::Read {
                falls_back: true,
                ..
            } | Self::Refresh(..)
        )
    }

    fn need(self) -> Need {
        match self {
            Self::Read { .. } => Need::Anew,
            Self::Refresh(need, _) => need,
        }
    }

    /// Returns whether another call has stored a fresh response since the read looked.
    fn is_overtaken_by(self, stored: Option<&Stored>, replica: &Replica) -> bool {
        let Self::Read {
            planned: Some(planned),
            is_forced: false,
            ..
        } = self
        else {
            return false;
        };
        stored.is_some_and(|stored| {
            Some(stored.stamp()) != planned
                && !stored.is_copy()
                && stored.view.phase(replica.now()) == Phase::Fresh
        })
    }
}

impl<'a> Call<'a> {
    /// Checks the upstream's state once more, since the call may have queued.
    fn admit(&self) -> Result<BreakerPermit<'a>, crate::refresh::Failure> {
        let Self {
            calls,
            claim,
            rules,
            ..
        } = self;
        let replica = &self.flight.replica;
        let breakers = &calls.flights.breakers;
        let need = self.purpose.need();
        let mut evidence = if let Purpose::Read { falls_back, .. } = self.purpose {
            let stored = self.stored.as_ref();
            calls.evidence(
                &claim.key,
                &claim.call.request,
                falls_back,
                replica,
                rules,
                stored,
            )
        } else {
            let fetch = KeyFetch {
                key: &claim.key,
                policy: rules.policy,
                view: self.live().map(|stored| &stored.view),
                request: None,
            };
            breakers.evidence(replica, &fetch)
        };
        evidence.overrides_backoff |= need == Need::Newest;
        let now = replica.now();
        if let Some(failure) = OriginHealth::of(&evidence, now).refusal() {
            return Err(failure);
        }
        let record = breakers.key_record(replica, &claim.key, rules.policy);
        let is_outside = evidence.is_spared_by_breaker(now);
        self.queue
            .gate
            .permit(&claim.key, need, is_outside, record.as_ref(), now)
    }

    async fn run(mut self, mut turn: Turn, permit: BreakerPermit<'a>) {
        let start = super::table::Moment {
            revision: self.revision,
            ..self.calls.moment(&self.flight.replica)
        };
        self.began = start.at;
        self.began_at = self.flight.replica.now();
        self.claim
            .call
            .publish(|progress| progress.start = Some(start));
        self.queue.metrics.fetch_began(self.reason());
        if self.purpose.need() == Need::Newest {
            self.rules.upstream.cut_backoff_short();
        }
        let mut permit = Some(permit);
        let span = trace::part(|| self.rules.upstream.span());
        let exchange = cause::capture(self.exchange().instrument(span));
        // Its caller's connection would have closed too, and the response is not expected to be stored.
        let is_disposable = self.purpose.is_alone() && self.live().is_none();
        let is_unwanted = async {
            self.claim.call.abandoned().await;
            if self.claim.call.progress().arriving.is_some() {
                pending::<()>().await;
            }
        };
        let mut observed = Duration::ZERO;
        let (result, causes) = tokio::select! {
            biased;
            exchanged = Box::pin(exchange) => exchanged,
            () = is_unwanted, if is_disposable => return,
            never = self.watch_silence(&mut permit) => match never {},
            never = self.observe_time(&mut observed) => match never {},
            () = self.hold(&mut turn) => (Err(FailureClass::Timeout.into()), cause::Causes::default()),
        };
        self.was_paused = self.elapsed() > observed + PAUSE_MIN;
        Box::pin(self.conclude(result, &causes, turn, permit)).await;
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

    /// Keeps a slow call from blocking the queue. Resolves if the call has to end for that.
    async fn hold(&self, turn: &mut Turn) {
        let call = &self.claim.call;
        let is_configured = self.rules.proxy.limits.has_max_concurrent;
        let held_for = match self.purpose {
            Purpose::Refresh(..) if !is_configured => self.rules.http.fetch_timeout(),
            _ => BRIEF_WAIT,
        };
        loop {
            tokio::time::sleep(held_for).await;
            if !is_configured || call.progress().arriving.is_some() {
                turn.give_back();
                return pending().await;
            }
            if self.elapsed() >= PREEMPTED_AFTER && !call.has_readers() && self.queue.has_tickets()
            {
                return;
            }
        }
    }

    fn reason(&self) -> FetchReason {
        match (self.purpose, self.live()) {
            (Purpose::Refresh(_, reason), _) => reason,
            (Purpose::Read { is_alone: true, .. }, _) => FetchReason::Passed,
            (_, None) => FetchReason::Miss,
            (
                Purpose::Read {
                    is_forced: true, ..
                },
                _,
            ) => FetchReason::Forced,
            (_, Some(stored)) if stored.view.is_invalidated() => FetchReason::Invalidated,
            _ => FetchReason::Read,
        }
    }

    /// Returns whether the call carries a caller's own credentials, and so has a quota of its own.
    pub(super) fn is_callers(&self) -> bool {
        key::is_callers(&self.claim.key)
            && self
                .rules
                .proxy
                .identity(self.rules.http, self.claim.call.request.caller.as_ref())
                == crate::upstream::http::reverse::Identity::Caller
    }
}
