//! Starts and runs flights. A flight is the one fetch of a key that all its waiters share.
//!
//! ```text
//! note the revision ─► still needed? ─► upstream ─► commit ─┬─► stored or revalidated: waiters get its revision
//!        ▲                                                  ├─► not stored, or slow: waiters get the value itself
//!        └──────────────── the key changed meanwhile ◄──────┘   (fenced)
//! ```
//! No response contains a value fetched before a Delete or Invalidate that the client could know of.
//! A failed fetch leaves the stored value unchanged. A flight always ends, and once running it
//! continues even if all its waiters leave.

mod attempt;
mod call;
mod commit;
mod group;
mod proxied;
mod unlogged;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use holdfast_proto::{
    Key,
    peer::{CommitFetch, UpstreamRecord, command::Op},
    timeline::Millis,
};
use holdfast_raft::{InMemory, Replica, View};

pub(crate) use self::group::CommitGroups;
use self::{
    attempt::FetchAttempt,
    call::{CallResult, FetchedBody},
};
use super::{
    outcome::{CommitOutcome, FetchOutcome, FetchReport, Need},
    queue::{FetchCause, FetchQueue, Flight, FlightRequest, HeldSlot, ReadyFlight},
    waiter::FetchWaiter,
};
use crate::{
    policy::{Matched, Policy, rules::Rules},
    refresh::{Refresher, failover::NO_TERM, is_due},
    upstream::{Upstream, cause},
};

/// A flight gives up on a key that changes during each of this many attempts.
const ATTEMPTS_MAX: usize = 3;
/// How long a flight waits for a commit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The feature level that has `Directives` and `Withdrawn`.
pub(in crate::refresh) const DIRECTIVES_SINCE_LEVEL: u32 = 8;

/// Releases a running flight's slot and its claim on the key, however the flight ends.
struct FlightGuard<'a> {
    refresher: &'a Arc<Refresher>,
    queue: &'a Arc<FetchQueue>,
    flight: &'a Arc<Flight>,
    cause: FetchCause,
    /// True until the upstream has responded.
    has_slot: AtomicBool,
    /// Whether the upstream was called.
    has_asked: AtomicBool,
}

struct FlightResult {
    report: FetchReport,
    /// A failure to replicate.
    to_log: Option<CommitFetch>,
}

impl Drop for FlightGuard<'_> {
    fn drop(&mut self) {
        let holds = self.has_slot.load(Ordering::Relaxed).then(|| HeldSlot {
            cause: self.cause,
            asked: self.has_asked.load(Ordering::Relaxed),
        });
        let left = self.queue.leave(self.flight, holds);
        self.refresher.run_flights(self.queue, left.ready);
        if left.is_notified {
            self.refresher.refetch_changed(&self.flight.key);
        } else if left.is_wanted_again {
            self.refresher
                .request_refresh(&self.flight.key, FetchCause::Requested);
        }
    }
}

impl FlightGuard<'_> {
    /// Marks the start of an upstream call. The first uses the flight's initial slot; a retry takes one.
    fn asks(&self) {
        if !self.has_asked.swap(true, Ordering::Relaxed) {
            self.queue.asked();
        }
        if !self.has_slot.swap(true, Ordering::Relaxed) {
            self.queue.retake_slot(self.cause);
        }
    }

    /// Releases the slot: the commit that follows puts no load on the upstream.
    fn answered(&self) {
        if self.has_slot.swap(false, Ordering::Relaxed) {
            let ready = self.queue.answered(self.cause);
            self.refresher.run_flights(self.queue, ready);
        }
    }
}

impl Refresher {
    /// Requests a background refresh, if this node leads and the key needs one.
    pub(crate) fn request_refresh(self: &Arc<Self>, key: &Key, cause: FetchCause) {
        let rules = self.rules.load();
        if let (Some(policy), Some(replica)) = (rules.policy(key), &self.replica_of(key)) {
            self.request_refresh_with(policy, replica, key, cause, Need::IfDue);
        }
    }

    /// Refetches a key that its upstream reported as changed. The change may have repaired an earlier
    /// failure, so the key's backoff does not apply.
    pub(crate) fn refetch_changed(self: &Arc<Self>, key: &Key) {
        let rules = self.rules.load();
        if let (Some(policy), Some(replica)) = (rules.policy(key), &self.replica_of(key)) {
            if self.is_failing_over(replica) {
                return self.refetch_into_overlay(replica, key, policy);
            }
            self.request_refresh_with(policy, replica, key, FetchCause::Requested, Need::Newest);
        }
    }

    /// Like `request_refresh`, for a caller that has the policy and the replica.
    pub(crate) fn request_refresh_with(
        self: &Arc<Self>,
        policy: &Policy,
        replica: &Arc<Replica>,
        key: &Key,
        cause: FetchCause,
        need: Need,
    ) {
        let queue = self.queue(&policy.upstream);
        let now = replica.now();
        let due_since = match replica.in_memory(key) {
            InMemory::Found(view) => {
                let view = self.rules.load().judge(key, view, now);
                let may_be_fetched = view.is_live(now) || cause == FetchCause::Always;
                let record = self.upstream_record(replica, &policy.upstream);
                let (live, record) = (Some(&view), record.as_ref());
                let skipped =
                    || outcome_without_fetch(&queue, key, policy, live, record, now, need);
                if !may_be_fetched || !is_due(&view, policy, now) || skipped().is_some() {
                    return;
                }
                view.timeline().due_at()
            }
            // The key was deleted. Its next reader fetches it.
            InMemory::Absent => return,
            // The flight checks the entry on disk.
            InMemory::Unknown => 0,
        };
        // Leadership may have lapsed only briefly, and the due cursor has already passed the key.
        let Some(term) = replica.leads() else {
            return queue.pass_over(replica.shard(), due_since);
        };
        // If the queue is full, the key is found again in the due index.
        let request = FlightRequest {
            key,
            replica,
            term,
            rank: policy.rank(cause),
            need,
            due_since: Some(due_since),
        };
        drop(self.join_queue(&queue, request));
    }

    /// Joins or queues the key's flight. Returns `None` for a background refresh or if the queue is full.
    pub(crate) fn join_queue(
        self: &Arc<Self>,
        queue: &Arc<FetchQueue>,
        request: FlightRequest<'_>,
    ) -> Option<FetchWaiter> {
        let joined = queue.join(request);
        self.flight_joined.notify_one();
        self.run_flights(queue, joined.ready);
        if joined.is_joined {
            queue.metrics.flight_joined();
        }
        if joined.is_refused {
            queue.metrics.flight_refused();
        }
        joined.waiter
    }

    /// Starts flights that have a slot.
    pub(crate) fn run_flights(self: &Arc<Self>, queue: &Arc<FetchQueue>, ready: Vec<ReadyFlight>) {
        for ReadyFlight { flight, cause } in ready {
            // This can be reached while the runtime shuts down.
            if self.stop.is_cancelled() || tokio::runtime::Handle::try_current().is_err() {
                flight.end(FetchOutcome::NotLeading);
                continue;
            }
            let trace = flight.trace.clone();
            let run = Box::pin(self.clone().run(queue.clone(), flight, cause));
            // Detach it from the caller, which may be an unrelated flight that just freed the slot.
            self.tasks.spawn_apart("flight", trace.within(run));
        }
    }

    async fn run(self: Arc<Self>, queue: Arc<FetchQueue>, flight: Arc<Flight>, cause: FetchCause) {
        let running = FlightGuard {
            refresher: &self,
            queue: &queue,
            flight: &flight,
            cause,
            has_slot: AtomicBool::new(true),
            has_asked: AtomicBool::new(false),
        };
        queue.metrics.flight_started();
        let fetched = async {
            let ended = Box::pin(self.rounds(&running)).await;
            flight.report(ended.report);
            // Hold the slot meanwhile, so that an upstream that fails fast cannot fill the
            // proposer's queue.
            if let Some(commit) = ended.to_log {
                self.log_failure(&flight, commit).await;
            }
        };
        // Shutdown also ends all flights this way.
        tokio::select! {
            () = flight.ended() => {}
            () = fetched => {}
        }
    }

    async fn log_failure(&self, flight: &Flight, commit: CommitFetch) {
        let op = Op::CommitFetch(commit);
        // No retry: if this is lost, the next leader merely fetches once too early.
        let deadline = self.clock.deadline(COMMIT_TIMEOUT);
        if let Err(error) = flight.replica.write(op, None, &deadline).await {
            tracing::debug!(%error, "cannot replicate a fetch failure");
        }
    }

    async fn rounds(&self, running: &FlightGuard<'_>) -> FlightResult {
        let (queue, flight) = (&**running.queue, &**running.flight);
        let first_revision = flight.replica.applied().revision;
        for _ in 0..ATTEMPTS_MAX {
            let rules = self.rules.load_full();
            let Some((matched, upstream)) = source(&rules, queue, &flight.key) else {
                return FetchOutcome::NoPolicy.into();
            };
            let started = flight.begin_attempt();
            let stored = self.entry_to_refresh(&flight.replica, &flight.key, flight.term);
            let stored = match stored.await {
                Ok(stored) if self.may_fetch_in(&flight.replica, flight.term) => stored,
                // Leadership may have lapsed only briefly, and nothing else would request the key again.
                Ok(_) => {
                    queue.give_back(flight);
                    return FetchOutcome::NotLeading.into();
                }
                Err(error) => {
                    tracing::warn!(%error, "fetch aborted: cannot read the state");
                    return FetchOutcome::NotLeading.into();
                }
            };
            let now = flight.replica.now();
            let stored = stored.map(|view| rules.judge(&flight.key, view, now));
            let live = stored.clone().filter(|stored| stored.is_live(now));
            // The entry to refresh is gone. A reader that has just missed it gets this outcome and
            // retries.
            if live.is_none() && !flight.may_be_absent(stored.is_some()) {
                return FetchOutcome::NotLeading.into();
            }
            if let Some(view) = &live
                && running.cause == FetchCause::Due
                && !flight.has_waiters()
                && !self.was_read_since(&flight.key, view)
            {
                // The entry was not in memory, so the scheduler knew of a read but not of the fetch time.
                let revision = view.changed();
                return FetchOutcome::Committed { revision }.into();
            }
            let (key, policy, need) = (&flight.key, matched.policy, flight.need());
            let record = self.upstream_record(&flight.replica, &policy.upstream);
            let record = record.as_ref();
            if let Some(outcome) =
                outcome_without_fetch(queue, key, policy, live.as_ref(), record, now, need)
            {
                return outcome.into();
            }
            let permit = match queue.gate.permit(key, need, record, now) {
                Ok(permit) => permit,
                Err(refused) => return FetchOutcome::Failed(refused).into(),
            };
            let round = FetchAttempt {
                flight,
                queue,
                policy: matched.policy,
                explicit: rules.policy_set().explicit(key),
                source: rules.source(key),
                proxy: rules.policy_set().proxy_of(key),
                started,
                stored: stored.as_ref(),
                live: live.as_ref(),
            };
            if !queue.take_call().await {
                queue.give_back(flight);
                break;
            }
            running.asks();
            if need == Need::Newest {
                upstream.cut_backoff_short();
            }
            let call = Box::pin(self.call(upstream, &round, &matched));
            let (called, causes) = cause::capture(call).await;
            if let Some(verdict) =
                permit.finish(called.as_ref().err(), &causes, flight.replica.now())
            {
                self.replicate_verdict(queue, verdict);
            }
            if flight.term == NO_TERM {
                self.metrics.failover_fetched(called.is_ok());
            }
            // Readers that joined after a reload must not get the old source's response.
            if self.is_redefined(key, policy, round.source) {
                continue;
            }
            let came = match called {
                Ok(came) => came,
                Err(failed) => {
                    let FlightGuard {
                        refresher, queue, ..
                    } = running;
                    refresher.hold_if_requested(queue, &failed).await;
                    return round.failed(failed, &causes.of(&failed));
                }
            };
            self.note_no_store(upstream, &round, &came);
            if flight.term == NO_TERM {
                return self.store_in_overlay(&round, &came);
            }
            // Reserve before releasing the slot, so that an upstream that responds faster than a
            // quorum commits cannot fill the memory.
            let answered = self.clock.monotonic();
            let _room = queue.reserve_commit_budget(came.bytes()).await;
            running.answered();
            match self.store(&round, &came, answered).await {
                CommitOutcome::Stored(revision) => {
                    queue.gate.failures.forget(&flight.key);
                    round.measure();
                    self.extend_if_reloaded(&flight.replica, key, &rules).await;
                    return came.report(FetchOutcome::Committed { revision }).into();
                }
                CommitOutcome::Unstored(class) if round.is_withdrawn_by(&came) => {
                    if let Some(ended) = self.withdraw(&round, &came, class).await {
                        return ended;
                    }
                }
                CommitOutcome::Unstored(class)
                    if !flight
                        .replica
                        .changed_since(&flight.key, &came.tags, started)
                        .await =>
                {
                    // Back off only if there is an entry. Without one, the next reader may fetch
                    // again.
                    let held_back = live
                        .as_ref()
                        .map(|_| round.failed(class.into(), &cause::describe(&class.into())));
                    if held_back.is_none() {
                        round.first_is_unstored(class, came.bytes());
                    }
                    let outcome = round.unstored(&came, class).await;
                    return FlightResult {
                        report: came.report(outcome.unwrap_or(FetchOutcome::Overloaded)),
                        to_log: held_back.and_then(|ended| ended.to_log),
                    };
                }
                CommitOutcome::Unstored(_) | CommitOutcome::Fenced => {}
            }
        }
        // A waiter that requires a new value must not get the one that it has ruled out.
        let is_enough = |view: &View| {
            view.is_live(flight.replica.now())
                && (flight.need() == Need::IfDue || view.version() > first_revision)
        };
        match flight.replica.peek(&flight.key).await {
            Ok(Some(live)) if is_enough(&live) => FetchOutcome::Committed {
                revision: live.changed(),
            }
            .into(),
            _ => FetchOutcome::Overloaded.into(),
        }
    }
}

impl From<FetchOutcome> for FlightResult {
    fn from(outcome: FetchOutcome) -> Self {
        FetchReport::from(outcome).into()
    }
}

impl From<FetchReport> for FlightResult {
    fn from(report: FetchReport) -> Self {
        Self {
            report,
            to_log: None,
        }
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

/// Returns the outcome if there is nothing to fetch: the entry is not due, or the gate blocks the key.
pub(crate) fn outcome_without_fetch(
    queue: &FetchQueue,
    key: &Key,
    policy: &Policy,
    live: Option<&View>,
    record: Option<&UpstreamRecord>,
    now: Millis,
    need: Need,
) -> Option<FetchOutcome> {
    match live {
        Some(view) if need == Need::IfDue && !is_due(view, policy, now) => {
            Some(FetchOutcome::Committed {
                revision: view.changed(),
            })
        }
        // An explicit refresh ignores the key's backoff.
        _ if need == Need::Newest => queue.gate.suspended(record, now).map(FetchOutcome::Failed),
        _ => queue
            .gate
            .closed_by(key, live, record, now)
            .map(FetchOutcome::Failed),
    }
}
