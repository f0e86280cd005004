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

mod group;
mod unlogged;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::FutureExt as _;
use holdfast_proto::{
    Key, Revision, content_hash,
    limits::{FETCH_TIMEOUT_MAX, VALUE_BYTES_MAX},
    peer::{
        self, CommitFetch, Directives, UpstreamRecord, Validators, command::Op, commit_fetch,
        outcome,
    },
    timeline::Millis,
    v1::{FailureClass, Origin},
};
use holdfast_raft::{InMemory, Replica, View};
use tracing::Instrument as _;

pub(crate) use self::group::CommitGroups;
use self::group::{GROUP_DELAY, GROUP_FLIGHTS_MIN};
use super::{
    outcome::{CommitOutcome, FetchOutcome, FetchReport, FetchTimes, Need},
    queue::{FetchCause, FetchQueue, Flight, FlightRequest, HeldSlot, ReadyFlight},
    tags,
    waiter::FetchWaiter,
};
use crate::{
    policy::{
        ExplicitSettings, Matched, OnNotFound, Policy, Window, accept::PreviousValue, directives,
        millis, rules::Rules, source::SourceHash,
    },
    refresh::{Refresher, failover::NO_TERM, is_due},
    telemetry::trace,
    upstream::{CacheDirectives, Content, FetchFailed, FetchParams, Upstream, Value, cause},
};

/// A flight gives up on a key that changes during each of this many attempts.
const ATTEMPTS_MAX: usize = 3;
/// How long a flight waits for a commit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum wait for a commit before waiters get the value unstored, even if `soft_timeout` is
/// 0: the value has arrived, and a commit takes only a few milliseconds.
const COMMIT_WAIT_MIN: Duration = Duration::from_millis(20);
/// How soon a value from a lagging replica is due for another fetch.
const LAGGING_REFRESH_MS: Millis = 5_000;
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
        if let (Some(policy), Some(replica)) = (rules.policy(key), self.replicas.of_key(key)) {
            self.request_refresh_with(policy, replica, key, cause, Need::IfDue);
        }
    }

    /// Refetches a key that its upstream reported as changed. The change may have repaired an earlier
    /// failure, so the key's backoff does not apply.
    pub(crate) fn refetch_changed(self: &Arc<Self>, key: &Key) {
        let rules = self.rules.load();
        if let (Some(policy), Some(replica)) = (rules.policy(key), self.replicas.of_key(key)) {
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

    async fn call(
        &self,
        upstream: &Upstream,
        round: &FetchAttempt<'_>,
        matched: &Matched<'_>,
    ) -> Result<CallResult, FetchFailed> {
        let key = &round.flight.key;
        // A key with invalid tags is refused without a call, like one that yields no valid URL.
        let of_policy = matched.tags(key).ok_or(FailureClass::Refused)?;
        let span = trace::part(|| upstream.span());
        let headers = span.in_scope(trace::headers);
        // Before the check for a gap, which fences the flights that are already marked.
        round.flight.called();
        // A 304 keeps the stored tags, so revalidate only if they still match the policy's.
        let stored = round
            .stored
            .filter(|stored| !round.source.differs_from(stored));
        let known = stored
            .filter(|stored| !self.needs_full_fetch(round, stored))
            .filter(|stored| stored.tags().to_vec().starts_with(&of_policy))
            .filter(|stored| round.can_apply_not_modified(stored))
            .and_then(View::validators)
            .map(|known| tags::marked(&known, &of_policy));
        let (began, asked_at) = (self.clock.monotonic(), round.flight.replica.now());
        let requested_ms = self.clock.wall_ms();
        round.flight.set_conditional(known.is_some());
        let lagging_calls = upstream.lagging_calls();
        let call = upstream.fetch_with_directives(FetchParams {
            key,
            captures: matched.captures.as_slice(),
            headers: &headers,
            known: known.as_ref(),
            is_waited_for: round.flight.has_waiters(),
        });
        let called = tokio::time::timeout(FETCH_TIMEOUT_MAX, Box::pin(call.instrument(span))).await;
        let called = called.unwrap_or(Err(FailureClass::Timeout.into()));
        let may_lag = upstream.lagging_calls() != lagging_calls;
        let http_directives = called.as_ref().ok().and_then(|(_, directives)| *directives);
        let called = called.map(|(fetched, _)| fetched);
        let took = self.clock.monotonic().saturating_sub(began);
        round.queue.metrics.called((&called).into(), took);
        // Log time may run slow. The fetch must not appear to begin earlier than it did, or the
        // read that triggered it would count as a read of the new value.
        let answered_at = round.flight.replica.now();
        let passed = answered_at.saturating_sub(asked_at);
        let took_in_log_time = took.min(Duration::from_millis(passed));
        let mut fetched = match called {
            Err(failed) if !may_lag && self.accepts_not_found(upstream, round, &failed) => {
                return Ok(CallResult::nothing(
                    of_policy,
                    took_in_log_time,
                    answered_at,
                ));
            }
            called => called?,
        };
        // No validator may later confirm a value that may lack a change.
        let validators = fetched.validators.filter(|_| !may_lag);
        let validators = validators.map(|new| tags::marked(&new, &of_policy));
        let own_tags = std::mem::take(&mut fetched.said.tags);
        let can_revalidate = round.flight.replica.can_revalidate();
        let received = http_directives.unwrap_or_else(|| directives::from_said(&fetched.said));
        let inherited = stored
            .filter(|_| fetched.content == Content::Unchanged)
            .and_then(View::directives);
        let directives = directives::merge(inherited.unwrap_or_default(), received);
        let mut said = round.policy.heeded(CacheDirectives {
            age: fetched.said.age,
            no_store: fetched.said.no_store,
            ..directives::resolve(&directives, round.policy, round.explicit)
        });
        let pause = directives::count_date(&mut said, &received, requested_ms);
        // A timeline cannot begin before the epoch, and the excess would count as freshness.
        said.age = said.age.min(Duration::from_millis(asked_at));
        if !can_revalidate {
            said.age = Duration::ZERO;
        }
        directives::limit_to_redirects(&mut said, &received, round.policy);
        let (body, tags) = match fetched.content {
            Content::Unchanged => {
                // "Not modified" is valid only in response to a conditional request.
                let stored = stored.filter(|_| known.is_some());
                let stored = stored.ok_or(FailureClass::Malformed)?;
                (FetchedBody::Same(stored.clone()), stored.tags().to_vec())
            }
            Content::Value(value) => {
                let before = round.live.filter(|live| !live.is_negative()).map(before);
                round.policy.wanted.judge(&value, before)?;
                let tags = tags::joined(of_policy, own_tags).ok_or(FailureClass::Malformed)?;
                let is_known =
                    |stored: &&View| stored.tags().to_vec() == tags && is_same(stored, &value);
                let stored = stored.filter(|stored| !may_lag || stored.validators().is_none());
                match stored.filter(|stored| can_revalidate && is_known(stored)) {
                    Some(stored) => (FetchedBody::Same(stored.clone()), tags),
                    None => (FetchedBody::New(value), tags),
                }
            }
        };
        round.queue.fetch_took(took);
        Ok(CallResult {
            body,
            said,
            pause,
            directives: round.has_directives().then(|| Box::new(directives)),
            validators: validators.filter(|_| can_revalidate),
            tags,
            took: took_in_log_time,
            answered_at,
            may_lag,
        })
    }

    /// Returns whether the value is known or suspected to have changed. Validators can miss a change,
    /// as a `version_query` does if an update leaves its column alone.
    fn needs_full_fetch(&self, round: &FetchAttempt<'_>, stored: &View) -> bool {
        let failures = &round.queue.gate.failures;
        round.flight.need() == Need::Newest
            || stored.is_invalidated()
            || failures.owes_full_fetch(&round.flight.key, stored)
            || self.may_have_changed(&round.policy.upstream, &round.flight.key, stored)
    }

    /// Records whether `no-store` cancels a `stale_if_error` that the operator has asked for.
    fn note_no_store(&self, upstream: &Upstream, round: &FetchAttempt<'_>, came: &CallResult) {
        let is_cancelled = came.said.no_store
            && round.explicit.stale_if_error
            && round.policy.stale_if_error != Window::For(Duration::ZERO);
        let (key, now) = (&round.flight.key, self.clock.monotonic());
        if upstream.no_store.record(key, is_cancelled, now)
            && round
                .queue
                .gate
                .may_warn(round.flight.replica.now())
                .is_some()
        {
            tracing::warn!(
                upstream = upstream.name(),
                policy = round.policy.pattern.as_str(),
                "the origin's no-store cancels stale_if_error, so reads fail as soon as the upstream does; set `origin: ignore` to store its values"
            );
        }
    }

    /// Returns whether `failed` is a "not found" that counts as a result rather than a failure.
    fn accepts_not_found(
        &self,
        upstream: &Upstream,
        round: &FetchAttempt<'_>,
        failed: &FetchFailed,
    ) -> bool {
        let (flight, policy) = (round.flight, round.policy);
        let is_not_found =
            failed.class == FailureClass::Status && matches!(failed.status, 404 | 410);
        if !is_not_found || !flight.replica.can_revalidate() {
            return false;
        }
        let caches_absence = !policy.negative_ttl.is_zero();
        let Some(live) = round.live.filter(|live| !live.is_negative()) else {
            return caches_absence;
        };
        // Without a notification, or a gap that may have hidden one, a 404 may be the upstream's fault.
        let is_notified = (upstream.has_notifications() && live.is_invalidated())
            || self.may_have_changed(&policy.upstream, &flight.key, live);
        let is_deleted = policy.on_not_found == OnNotFound::Negative
            || (!round.explicit.on_not_found && is_notified);
        is_deleted && (caches_absence || round.has_directives())
    }

    /// Deletes the entry that an unstored response supersedes. Returns `None` if the key changed
    /// during the fetch.
    async fn withdraw(
        &self,
        round: &FetchAttempt<'_>,
        came: &CallResult,
        class: FailureClass,
    ) -> Option<FlightResult> {
        // After a 304 the waiters' value is the stored one, so read it before it is deleted.
        let mut response = round.unstored(came, class).await;
        let withdrawn = peer::Withdrawn {
            tags: came.tags.clone(),
        };
        let op = Op::CommitFetch(round.commit(commit_fetch::Result::Withdrawn(withdrawn)));
        let deadline = self.clock.deadline(COMMIT_TIMEOUT);
        let written = round.flight.replica.write(op, None, &deadline).await;
        let revision = match written.map(|outcome| outcome.result) {
            Ok(Some(outcome::Result::Done(done))) => done.revision,
            Ok(Some(outcome::Result::Fenced(_))) => return None,
            result => {
                let result = result.map_or_else(|error| error.to_string(), describe_rejection);
                tracing::warn!(%result, "cannot delete a value that its upstream withdrew");
                return Some(
                    round.failed(class.into(), "the withdrawn value could not be deleted"),
                );
            }
        };
        round.queue.gate.failures.forget(&round.flight.key);
        if matches!(came.body, FetchedBody::Nothing) {
            return Some(round.not_found());
        }
        round.first_is_unstored(class, came.bytes());
        // The flight's own deletion does not make its response outdated.
        if let Some(FetchOutcome::Unstored { started, .. }) = &mut response {
            *started = revision;
        }
        response.map(|outcome| came.report(outcome).into())
    }

    /// Commits the result. If that takes longer than the soft timeout, waiters get the value
    /// unstored in the meantime. `answered` is the monotonic time of the upstream's response.
    async fn store(
        &self,
        round: &FetchAttempt<'_>,
        came: &CallResult,
        answered: Duration,
    ) -> CommitOutcome {
        let (flight, policy) = (round.flight, round.policy);
        if let Some(class) = round.refusal(came) {
            self.metrics.commit("unstored");
            return CommitOutcome::Unstored(class);
        }
        let waited = self.clock.monotonic().saturating_sub(answered);
        let (result, stored_as) = round.result(came, waited);
        let commit = Op::CommitFetch(round.commit(result));
        let deadline = self.clock.deadline(COMMIT_TIMEOUT);
        let mut patience = policy.soft_timeout.max(COMMIT_WAIT_MIN);
        let is_grouped = matches!(came.body, FetchedBody::Same(_))
            && !flight.has_waiters()
            && round.queue.flight_count() >= GROUP_FLIGHTS_MIN;
        let mut write = if is_grouped {
            patience = patience.saturating_add(GROUP_DELAY);
            self.commit_in_group(&flight.replica, commit)
        } else {
            flight.replica.write(commit, None, &deadline).boxed()
        };
        let written = match tokio::time::timeout(patience, &mut write).await {
            Ok(written) => written,
            Err(_) => {
                if let Some(late) = round.unstored(came, FailureClass::Unspecified).await {
                    flight.report(came.report(late));
                }
                write.await
            }
        };
        let (outcome, counted) = match written.map(|outcome| outcome.result) {
            Ok(Some(outcome::Result::Done(done))) => {
                (CommitOutcome::Stored(done.revision), stored_as)
            }
            Ok(Some(outcome::Result::Fenced(_))) => (CommitOutcome::Fenced, "fenced"),
            Ok(other) => {
                let other = describe_rejection(other);
                tracing::warn!(%other, "a fetched value was not stored");
                (CommitOutcome::Unstored(FailureClass::Unspecified), "failed")
            }
            Err(error) => {
                tracing::debug!(%error, "a fetched value was not stored");
                let counted = if error.not_applied() {
                    "unstored"
                } else {
                    "failed"
                };
                (CommitOutcome::Unstored(FailureClass::Unspecified), counted)
            }
        };
        self.metrics.commit(counted);
        outcome
    }
}

/// The result of an upstream call, after applying the policy.
struct CallResult {
    body: FetchedBody,
    said: CacheDirectives,
    /// The least time until a refresh, if an old `Date` has used up most of the lifetime.
    pause: Option<Duration>,
    /// `None` if the cluster cannot store them yet.
    directives: Option<Box<Directives>>,
    validators: Option<Validators>,
    tags: Vec<String>,
    took: Duration,
    /// In log time.
    answered_at: Millis,
    /// It may come from a replica that lacks a notified change.
    may_lag: bool,
}

enum FetchedBody {
    New(Value),
    /// The stored value: the upstream confirmed it, or sent an identical one.
    Same(View),
    Nothing,
}

impl CallResult {
    /// Returns the size of the body that is held until the commit.
    fn bytes(&self) -> usize {
        match &self.body {
            FetchedBody::New(value) => value.body.len(),
            FetchedBody::Same(_) | FetchedBody::Nothing => 0,
        }
    }

    /// Adds this response's times to the outcome that it led to.
    fn report(&self, outcome: FetchOutcome) -> FetchReport {
        let age = millis(self.took.saturating_add(self.said.age));
        let times = FetchTimes {
            fetched_at: self.answered_at.saturating_sub(age),
            answered_at: self.answered_at,
        };
        FetchReport {
            outcome,
            times: Some(times),
        }
    }

    fn nothing(tags: Vec<String>, took: Duration, answered_at: Millis) -> Self {
        Self {
            body: FetchedBody::Nothing,
            said: CacheDirectives::default(),
            pause: None,
            directives: None,
            validators: None,
            tags,
            took,
            answered_at,
            may_lag: false,
        }
    }
}

/// One attempt of a flight.
struct FetchAttempt<'a> {
    flight: &'a Flight,
    queue: &'a FetchQueue,
    policy: &'a Policy,
    explicit: ExplicitSettings,
    source: SourceHash,
    started: Revision,
    /// The stored entry, even if it is kept only for revalidation.
    stored: Option<&'a View>,
    /// The stored entry, if it may be served.
    live: Option<&'a View>,
}

impl FetchAttempt<'_> {
    fn has_directives(&self) -> bool {
        self.flight.replica.feature_level() >= DIRECTIVES_SINCE_LEVEL
    }

    /// A 304 may omit the directives, so an entry stored without them is fetched in full once.
    fn can_apply_not_modified(&self, stored: &View) -> bool {
        stored.directives().is_some() || !self.has_directives()
    }

    /// Returns why the result may not be stored, if so.
    fn refusal(&self, came: &CallResult) -> Option<FailureClass> {
        let bytes_max = self.policy.max_value_bytes.min(VALUE_BYTES_MAX as u64);
        match &came.body {
            _ if came.said.no_store => Some(FailureClass::NoStore),
            FetchedBody::Nothing if self.policy.negative_ttl.is_zero() => {
                Some(FailureClass::Unspecified)
            }
            FetchedBody::New(value) if value.body.len() as u64 > bytes_max => {
                Some(FailureClass::TooLarge)
            }
            _ => None,
        }
    }

    /// Returns whether the stored entry must go although `came` is not stored in its place.
    fn is_withdrawn_by(&self, came: &CallResult) -> bool {
        let is_superseded = |stored: &View| match came.body {
            FetchedBody::Nothing => !stored.is_negative(),
            FetchedBody::New(_) | FetchedBody::Same(_) => came.said.no_store,
        };
        self.stored.is_some_and(is_superseded) && self.has_directives()
    }

    /// Builds the commit's payload and its metric label. An unchanged value only gets a new
    /// lifetime. The value has aged by `waited` since the upstream's response.
    fn result(&self, came: &CallResult, waited: Duration) -> (commit_fetch::Result, &'static str) {
        let usual = self.queue.usual_fetch();
        let mut lifetime =
            self.policy
                .lifetime(&came.said, rand::random(), usual, self.live.is_none());
        if let Some(pause) = came.pause {
            directives::pace(&mut lifetime, came.said.age, pause, self.policy);
        }
        if came.may_lag {
            lifetime.fresh_ms = 0;
            lifetime.refresh_after_ms = lifetime.refresh_after_ms.min(LAGGING_REFRESH_MS);
        }
        let known = match &came.body {
            FetchedBody::Same(stored) => stored.validators(),
            FetchedBody::New(_) | FetchedBody::Nothing => None,
        };
        // Without validators there is no point in keeping the value for revalidation.
        if came.validators.is_none() && known.is_none() {
            lifetime.keep_ms = 0;
        }
        let took_ms = millis(came.took.saturating_add(waited));
        let age_ms = millis(came.said.age);
        let source = self.source.stored(self.flight.replica.feature_level());
        match &came.body {
            FetchedBody::Same(stored) => {
                let new = came
                    .validators
                    .as_ref()
                    .filter(|&new| known.as_ref() != Some(new));
                let revalidated = peer::Revalidated {
                    lifetime: Some(lifetime),
                    took_ms,
                    age_ms,
                    content_hash: stored.content_hash(),
                    validators: new.cloned(),
                    directives: came.directives.clone(),
                    source,
                };
                let result = commit_fetch::Result::Revalidated(revalidated);
                (result, "revalidated")
            }
            FetchedBody::New(value) => {
                let fetched = peer::Fetched {
                    value: value.body.clone(),
                    content_type: value.content_type.clone(),
                    tags: came.tags.clone(),
                    lifetime: Some(lifetime),
                    took_ms,
                    age_ms,
                    validators: came.validators.clone(),
                    directives: came.directives.clone(),
                    source,
                };
                (commit_fetch::Result::Fetched(fetched), "stored")
            }
            FetchedBody::Nothing => {
                let lifetime = self.policy.negative_lifetime(rand::random(), usual);
                let tags = if self.flight.replica.has_barriers() {
                    came.tags.clone()
                } else {
                    Vec::new()
                };
                let not_found = peer::NotFound {
                    lifetime: Some(lifetime),
                    took_ms,
                    tags,
                    source,
                };
                (commit_fetch::Result::NotFound(not_found), "negative")
            }
        }
    }

    /// Returns the outcome for waiters when the value is not stored, or not in time.
    async fn unstored(&self, came: &CallResult, class: FailureClass) -> Option<FetchOutcome> {
        let (value, content_type) = match &came.body {
            FetchedBody::Nothing => return None,
            FetchedBody::New(value) => (value.body.clone(), value.content_type.clone()),
            FetchedBody::Same(_) => {
                let read = self.flight.replica.read(&self.flight.key).await;
                let stored = read.ok().flatten();
                let stored = stored.as_ref()?;
                (stored.value()?, stored.content_type().to_owned())
            }
        };
        Some(FetchOutcome::Unstored {
            value,
            content_type,
            tags: came.tags.clone(),
            started: self.started,
            class,
        })
    }

    /// Records that a key's first value was not stored. No value is lost, but every read costs a call.
    fn first_is_unstored(&self, class: FailureClass, bytes: usize) {
        // A failed commit is logged where it happens.
        if class == FailureClass::Unspecified {
            return;
        }
        let (key, now) = (&self.flight.key, self.flight.replica.now());
        let failure = self.queue.gate.failures.note_unstored(key, class, now);
        // `no-store` is the upstream's choice, and matters only to `note_no_store`.
        if class == FailureClass::TooLarge
            && failure.count.is_power_of_two()
            && let Some(not_told) = self.queue.gate.may_warn(now)
        {
            tracing::warn!(
                upstream = &**self.queue.upstream(),
                key = self.policy.shown(key),
                bytes,
                max_value_bytes = self.policy.max_value_bytes,
                in_a_row = failure.count,
                not_told,
                "a fetched value is too large to store; every read of its key calls the upstream"
            );
        }
    }

    fn failed(&self, failed: FetchFailed, cause: &str) -> FlightResult {
        let now = self.flight.replica.now();
        let (gate, key) = (&self.queue.gate, &self.flight.key);
        let is_owed = |stored| gate.failures.owes_full_fetch(key, stored);
        let owes_full_fetch =
            self.flight.need() == Need::Newest || self.stored.is_some_and(is_owed);
        let noted = gate.failed(key, self.live, self.policy, &failed, now, rand::random());
        if owes_full_fetch {
            gate.failures.owe_full_fetch(key);
        }
        let failure = noted.failure;
        let wait_ms = failure.next_attempt_ms.saturating_sub(now);
        if let Some(not_told) = gate.may_warn(now) {
            tracing::warn!(
                upstream = &**self.queue.upstream(),
                key = self.policy.shown(key),
                failure = %failed,
                cause,
                in_a_row = failure.count,
                next_attempt = ?Duration::from_millis(wait_ms),
                has_value = self.live.is_some(),
                not_told,
                "a fetch failed"
            );
        }
        // An unspecified class means that a commit failed, so replicating the failure would fail too.
        let is_logged = noted.is_logged
            && failure.class != FailureClass::Unspecified
            && self.flight.term != NO_TERM;
        let to_log = is_logged.then(|| {
            self.commit(commit_fetch::Result::Failed(peer::FetchFailed {
                class: failure.class.into(),
                status: failure.status,
                count: failure.count,
                retry_after_ms: wait_ms,
            }))
        });
        FlightResult {
            report: FetchOutcome::Failed(failure).into(),
            to_log,
        }
    }

    /// Records a "not found" that has removed the entry, as the failure of a key without a value.
    fn not_found(&self) -> FlightResult {
        let emptied = FetchAttempt {
            stored: None,
            live: None,
            ..*self
        };
        emptied.failed(
            FetchFailed::NOT_FOUND,
            "the upstream no longer has the value",
        )
    }

    /// Records how late the refresh was, and how long the old value had left.
    fn measure(&self) {
        let Some(live) = self.live.filter(|live| live.origin() != Origin::Plain) else {
            return;
        };
        let (timeline, now) = (live.timeline(), self.flight.replica.now());
        let past = |instant: Millis| Duration::from_millis(now.saturating_sub(instant));
        // A refresh that was requested before the key was due is not measured.
        if now >= timeline.due_at() {
            let runway = timeline.expires_in(now).map(Duration::from_millis);
            self.queue
                .metrics
                .refreshed(past(timeline.due_at()), runway);
        }
    }

    fn commit(&self, result: commit_fetch::Result) -> CommitFetch {
        CommitFetch {
            key: self.flight.key.clone().into(),
            fetch_started_revision: self.started,
            term: self.flight.term,
            result: Some(result),
            fetched_by: self.flight.replica.node_id(),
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

/// Returns whether `value` equals the stored one, so that only its lifetime needs updating.
fn is_same(stored: &View, value: &Value) -> bool {
    !stored.is_negative()
        && stored.size_bytes() == value.body.len() as u64
        && stored.content_type() == value.content_type
        && stored.content_hash() == content_hash(&value.body)
}

fn before(live: &View) -> PreviousValue<'_> {
    PreviousValue {
        content_type: live.content_type(),
        origin: live.origin(),
        is_empty: live.size_bytes() == 0,
    }
}

/// Describes a commit outcome that is neither a success nor a fence, for the log.
fn describe_rejection(result: Option<outcome::Result>) -> String {
    match result {
        Some(outcome::Result::Rejected(rejected)) => rejected.message,
        _ => "unexpected outcome".to_owned(),
    }
}
