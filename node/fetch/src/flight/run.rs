//! Runs one flight.
//!
//! ```text
//! note the revision ─► still needed? ─► upstream ─► commit ─┬─► stored or revalidated: waiters get its revision
//!                                                           ├─► not stored, or slow: waiters get the value itself
//!                                                           └─► overtaken: only earlier waiters get it
//! ```
//! No waiter gets a value that was fetched before a change that its client could know of.
//! A failed fetch leaves the stored value unchanged, unless the origin has denied it. A flight always ends, and once running it
//! continues even if all its waiters leave. If the upstream is silent, they get a timeout, and the flight goes on as a
//! late one.

use std::{future::pending, pin::pin, sync::Arc, time::Duration};

use holdfast_policy::{Matched, Policies, rules::Rules};
use holdfast_proto::{
    Key,
    peer::{CommitFetch, command::Op},
    timeline::Millis,
    v1::FailureClass,
};
use holdfast_raft::{Replica, View};
use holdfast_telemetry::metrics::upstream::{CallOutcome, FetchReason};
use holdfast_upstream::{
    FetchFailed, Upstream,
    cause::{self, Causes},
    http::reverse::{is_copy, key},
};
use tokio_util::sync::CancellationToken;

use super::{
    Flights,
    call_context::{CallContext, FlightResult},
    result::{CallResult, FetchedBody},
    turn::Turn,
};
use crate::{
    breaker::{gate::BreakerPermit, health::indicates_outage, outage::Observation},
    commands::commit,
    context::NO_TERM,
    demand::is_wanted,
    failure::Failure,
    outcome::{FetchOutcome, Need},
    queue::{FetchCause, FetchQueue, Flight},
    verdicts::{KeyFetch, hold::hold_if_requested},
};

/// Releases the flight's turn and its claim on the key, however the flight ends.
struct RunningFlight<'a> {
    flights: &'a Arc<Flights>,
    queue: &'a Arc<FetchQueue>,
    flight: &'a Arc<Flight>,
    cause: FetchCause,
    /// Has its turn until the upstream has responded or gone silent.
    turn: Turn,
}

pub(super) async fn run(
    flights: Arc<Flights>,
    queue: Arc<FetchQueue>,
    flight: Arc<Flight>,
    cause: FetchCause,
) {
    let mut running = RunningFlight {
        flights: &flights,
        queue: &queue,
        flight: &flight,
        cause,
        turn: Turn::new(&flights, &queue, Some(cause)),
    };
    queue.metrics.flight_started();
    let fetch = async {
        let Some(result) = Box::pin(running.fetch_if_needed()).await else {
            return;
        };
        flight.reporter.report(result.report);
        // Hold the turn meanwhile, so that an upstream that fails fast cannot fill the proposer's
        // queue.
        if let Some(failure) = result.to_log {
            replicate_failure(flight.replica.clone(), failure).await;
        }
    };
    // Shutdown also ends all flights this way.
    tokio::select! {
        () = flight.ended() => {}
        () = fetch => {}
    }
}

impl RunningFlight<'_> {
    /// Reads the entry, and fetches the key if that is still needed and allowed. Returns `None`, like
    /// the later steps, if the waiters need another flight.
    async fn fetch_if_needed(&mut self) -> Option<FlightResult> {
        let (flights, queue, flight) = (self.flights, self.queue, self.flight);
        let (key, replica) = (&flight.key, &flight.replica);
        let rules = flights.node.rules.load_full();
        let Some((matched, upstream)) = source(&rules, queue, key) else {
            return Some(FetchOutcome::NoPolicy.into());
        };
        if flights.failover.pending(replica, key).is_some() && flight.term != NO_TERM {
            Box::pin(flights.fills().flush_key(key)).await;
        }
        let started = flight.mark_start();
        let stored = flights.failover.entry_to_refresh(replica, key, flight.term);
        let stored = match stored.await {
            Ok(stored) if flights.failover.may_fetch_in(replica, key, flight.term) => stored,
            // Leadership may have lapsed only briefly, and nothing else would request the key again.
            Ok(_) => {
                queue.give_back(flight);
                return Some(FetchOutcome::NotLeading.into());
            }
            Err(error) => {
                tracing::warn!(%error, "fetch aborted: cannot read the state");
                return Some(FetchOutcome::NotLeading.into());
            }
        };
        let now = replica.now();
        let stored = stored.map(|view| rules.judge(key, view, now));
        let live = stored.as_ref().filter(|stored| stored.is_live(now));
        let may_be_absent = flight.may_be_absent(stored.is_some());
        let explicit = rules.policy_set().explicit(key);
        let is_unread = live.is_some_and(|view| self.is_unread(view, rules.policy_set(), now));
        if let Some(outcome) = outcome_if_unwanted(live, may_be_absent, is_unread) {
            return Some(outcome.into());
        }
        let (policy, need) = (matched.policy, flight.need());
        let proxy = rules.policy_set().proxy_of(key);
        if proxy.is_some()
            && let Some(outcome) = outcome_without_caller(key, live, need, now)
        {
            return Some(outcome.into());
        }
        let fetch = KeyFetch {
            key,
            policy,
            view: live,
            request: None,
        };
        if let Some(outcome) = flights.outcome_without_fetch(replica, &fetch, need, now) {
            return Some(outcome.into());
        }
        if proxy.is_some() {
            let turn = std::mem::replace(&mut self.turn, Turn::new(flights, queue, None));
            let proxies = flights.proxies.clone();
            let refresh = proxies.refresh(flights, flight, &rules, self.reason(live), turn);
            return Some(refresh.await?.into());
        }
        let evidence = flights.breakers.evidence(replica, &fetch);
        // A new leader has seen no failure yet, and would start all due refreshes at once.
        let is_for_reader = self.cause > FetchCause::Due || flight.reporter.has_waiters();
        let is_outside = is_for_reader && evidence.is_spared_by_breaker(now);
        let record = flights.breakers.key_record(replica, key, policy);
        let permit = match queue
            .gate
            .permit(key, need, is_outside, record.as_ref(), now)
        {
            Ok(permit) => permit,
            Err(failure) => return Some(FetchOutcome::Failed(failure).into()),
        };
        if !self.turn.begin_call().await {
            queue.give_back(flight);
            drop(permit);
            return Some(FetchOutcome::Overloaded.into());
        }
        queue.metrics.fetch_began(self.reason(live));
        if need == Need::Newest {
            upstream.cut_backoff_short();
        }
        let context = CallContext {
            node: &flights.node,
            flight,
            queue,
            upstream,
            policy,
            explicit,
            source: rules.source(key),
            proxy: None,
            term: flight.term,
            started,
            is_probe: permit.is_probe(),
            stored: stored.as_ref(),
            live,
        };
        self.fetch(&context, &matched, permit, &rules).await
    }

    /// Calls the upstream. Its silence is a failure like any other, except that the call goes on.
    async fn fetch(
        &mut self,
        context: &CallContext<'_>,
        matched: &Matched<'_>,
        permit: BreakerPermit<'_>,
        rules: &Rules,
    ) -> Option<FlightResult> {
        let clock = &context.node.clock;
        let began = clock.monotonic();
        let elapsed = || clock.monotonic().saturating_sub(began);
        let silence = CancellationToken::new();
        let mut call = pin!(cause::capture(Box::pin(context.call(matched, &silence))));
        let ended = tokio::select! {
            biased;
            ended = &mut call => Some(ended),
            () = silence.cancelled() => None,
        };
        if let Some((result, causes)) = ended {
            self.record_health(context, result.as_ref().err(), &causes, elapsed(), permit);
            return self
                .conclude(context, matched, (result, causes), began, rules)
                .await;
        }
        let (timeout, causes) = (FetchFailed::from(FailureClass::Timeout), Causes::default());
        self.queue
            .metrics
            .called(CallOutcome::Failed(&timeout), elapsed());
        self.record_health(context, Some(&timeout), &causes, elapsed(), permit);
        let failure = self.conclude(context, matched, (Err(timeout), causes), began, rules);
        let failure = Box::pin(failure).await?;
        self.go_on_late(failure);
        let (result, causes) = call.await;
        if !result.as_ref().is_err_and(indicates_outage) {
            let answered = Observation::Answered(elapsed());
            self.flights
                .breakers
                .observe(&self.flight.key, context.policy, None, answered);
        }
        Box::pin(self.conclude(context, matched, (result, causes), began, rules)).await
    }

    /// Tells the breaker how a call has ended.
    fn record_health(
        &self,
        context: &CallContext<'_>,
        fault: Option<&FetchFailed>,
        causes: &Causes,
        took: Duration,
        permit: BreakerPermit<'_>,
    ) {
        let (breakers, flight) = (&self.flights.breakers, self.flight);
        if let Some(observation) = Observation::of_call(fault, took) {
            breakers.observe(&flight.key, context.policy, None, observation);
        }
        if let Some(verdict) = permit.finish(fault, causes, flight.replica.now()) {
            breakers.replicate_verdict(self.queue, verdict);
        }
        if flight.term == NO_TERM {
            context.node.metrics.failover_fetched(fault.is_none());
        }
    }

    /// Gives the waiters the failure, and makes way for a successor.
    fn go_on_late(&mut self, failure: FlightResult) {
        let (flights, flight) = (self.flights, self.flight);
        flight.reporter.report(failure.report);
        if let Some(failure) = failure.to_log {
            let replicate = replicate_failure(flight.replica.clone(), failure);
            flights.node.spawn("replicate failure", replicate);
        }
        self.turn.give_back();
        self.queue.set_late(flight);
        self.request_successor();
    }

    /// Records the result of the call that started at `began`, in the log or the overlay.
    async fn conclude(
        &mut self,
        context: &CallContext<'_>,
        matched: &Matched<'_>,
        (result, causes): (Result<CallResult, FetchFailed>, Causes),
        began: Duration,
        rules: &Rules,
    ) -> Option<FlightResult> {
        let (flights, queue, flight) = (self.flights, self.queue, self.flight);
        // Readers that joined after a reload must not get the old source's response.
        if context.is_redefined() {
            flight.set_overtaken();
            return None;
        }
        if !result.as_ref().is_err_and(indicates_outage) && !queue.claim_response(flight) {
            return pending().await;
        }
        let response = match result {
            Ok(response) => response,
            // Its silence has been counted, and an outage that has held a call for so long may be over.
            Err(failed) if flight.is_late() && indicates_outage(&failed) => {
                hold_if_requested(&flights.node, queue, &failed, None).await;
                return None;
            }
            Err(failed) => {
                hold_if_requested(&flights.node, queue, &failed, None).await;
                let denial =
                    Box::pin(context.answer_denial(flights, &failed, matched, rules)).await;
                return denial.or_else(|| Some(context.failed(failed, &causes.of(&failed))));
            }
        };
        if !matches!(response.body, FetchedBody::Nothing) {
            context.note_success(flights, began);
        }
        context.note_no_store(response.control.no_store);
        let responded_at = flights.node.clock.monotonic();
        let mut _room = None;
        if flight.term != NO_TERM {
            // Reserve before releasing the turn, so that an upstream that responds faster than a
            // quorum commits cannot fill the memory.
            _room = queue.reserve_commit_budget(response.bytes()).await;
            // The commit puts no load on the upstream.
            self.turn.give_back();
        }
        context.keep(flights, &response, responded_at, rules).await
    }

    /// Returns whether only the scheduler wants the flight, and the key has had too few reads. The
    /// scheduler cannot tell that for an entry that is not in memory, or foresee it for a queued one.
    fn is_unread(&self, live: &View, policies: &Policies, now: Millis) -> bool {
        let (access_times, key) = (&self.flights.access_times, &self.flight.key);
        self.cause == FetchCause::Due
            && !self.flight.reporter.has_waiters()
            && !is_wanted(access_times, key, live, policies, now)
    }

    fn reason(&self, live: Option<&View>) -> FetchReason {
        match self.cause {
            FetchCause::Miss => FetchReason::Miss,
            FetchCause::Warm => FetchReason::Warm,
            _ if self.flight.need() != Need::IfDue => FetchReason::Forced,
            _ if live.is_some_and(View::is_invalidated) => FetchReason::Invalidated,
            FetchCause::Requested => FetchReason::Read,
            FetchCause::Recovery | FetchCause::Always | FetchCause::Due | FetchCause::Repeat => {
                FetchReason::Scheduled
            }
        }
    }

    /// Requests another flight for the requests that this one has not served.
    fn request_successor(&self) {
        let (flights, key) = (self.flights, &self.flight.key);
        match self.flight.take_unserved_need() {
            Some(Need::Newest) => flights.refetch_changed(key),
            Some(_) => flights.request_refresh(key, FetchCause::Requested),
            None if !self.flight.is_overtaken() => {}
            None if self.flight.is_always => flights.request_refresh(key, FetchCause::Always),
            // Otherwise invalidations of its tag would keep refreshing a key that has no readers.
            None if self.cause == FetchCause::Repeat => {}
            None => flights.request_refresh(key, FetchCause::Repeat),
        }
    }
}

impl Drop for RunningFlight<'_> {
    fn drop(&mut self) {
        // A waiter that starts over must find the turn free.
        self.turn.give_back();
        self.queue.leave(self.flight);
        self.request_successor();
    }
}

/// Does not retry: if the failure is lost, the next leader merely fetches once too early.
async fn replicate_failure(replica: Arc<Replica>, failure: CommitFetch) {
    if let Err(error) = commit(&replica, Op::CommitFetch(failure)).await {
        tracing::debug!(%error, "cannot replicate a fetch failure");
    }
}

/// Returns the key's policy and upstream, or `None` if a reload has moved it off this queue's upstream.
fn source<'a>(
    rules: &'a Rules,
    queue: &FetchQueue,
    key: &'a Key,
) -> Option<(Matched<'a>, &'a Arc<Upstream>)> {
    let matched = rules.matched(key)?;
    let upstream = rules.upstream(&matched.policy.upstream)?;
    (matched.policy.upstream == *queue.upstream()).then_some((matched, upstream))
}

/// Returns the outcome of a flight whose reason is gone.
fn outcome_if_unwanted(
    live: Option<&View>,
    may_be_absent: bool,
    is_unread: bool,
) -> Option<FetchOutcome> {
    match live {
        // The entry to refresh is gone. A reader that has just missed it gets this outcome and retries.
        None => (!may_be_absent).then_some(FetchOutcome::NotLeading),
        Some(view) => is_unread.then(|| FetchOutcome::Committed {
            revision: view.changed(),
        }),
    }
}

/// Returns the outcome of a flight for a proxy's key, if it needs a caller's request and has none.
fn outcome_without_caller(
    key: &Key,
    live: Option<&View>,
    need: Need,
    now: Millis,
) -> Option<FetchOutcome> {
    let is_callers = key::is_callers(key);
    match live {
        Some(view) if need == Need::IfDue && (is_callers || is_copy(view.content_type())) => {
            Some(FetchOutcome::Committed {
                revision: view.changed(),
            })
        }
        _ => is_callers
            .then(|| FetchOutcome::Failed(Failure::unstored(FailureClass::Refused, 0, now))),
    }
}
