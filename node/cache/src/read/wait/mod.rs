//! Waits for the cluster's fetch of a key, and for this replica to apply the result.
//!
//! No wait exceeds the policy's timeout or the request's deadline, and a reader that gets no value
//! is told why.

mod age;
mod failure;

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_error::Error;
use holdfast_fetch::{
    BRIEF_WAIT, Failure, FetchConsistency, FetchOutcome, FetchReport, FetchTerms, FetchTimes, Need,
    Refresher, fetch_with_leader_check,
};
use holdfast_policy::{
    Policy,
    rules::{CurrentRules, Rules},
};
use holdfast_proto::{
    Key, Revision, reason,
    timeline::Millis,
    v1::{self, FailureClass},
};
use holdfast_raft::{Deadline, Leader, ReadError, Replica, View};
use holdfast_telemetry::metrics::usage::{ReadState, WaitingRead};
use tracing::Instrument as _;

use self::{
    age::{WaitStart, is_fetched, is_outdated, is_too_old},
    failure::FailedRead,
};
use super::{
    answer::{self, UpstreamStatus},
    forward::{ConsistencyGate, Hop},
    freshness::Evaluator,
    options::ReadOptions,
    provenance::{FetchStatus, ForwardReason, Provenance},
};
use crate::{read::freshness::Wait, router::Router};

/// How many fetches a read waits for, if each result is deleted or expires before it can be read.
const FETCHES_MAX: usize = 3;

/// A read of one key, on a replica that meets its consistency requirement.
pub(super) struct KeyRead<'a> {
    pub(super) router: &'a Router,
    pub(super) gate: &'a ConsistencyGate,
    pub(super) evaluator: &'a Evaluator,
    pub(super) refresher: &'a Arc<Refresher>,
    pub(super) current_rules: &'a CurrentRules,
    pub(super) key: &'a Key,
    pub(super) replica: &'a Arc<Replica>,
    pub(super) options: &'a ReadOptions,
    pub(super) rules: &'a Rules,
    pub(super) hop: Hop,
    /// A Redis read can be linearizable although `options` has only its session's token.
    pub(super) is_linearizable: bool,
    pub(super) deadline: &'a Deadline,
}

/// The result of a read that waited for an upstream.
pub(super) enum WaitResult {
    Local(v1::Answer),
    /// The leader answered, because this replica lags or has other policies.
    Leader(v1::BatchGetResponse),
}

enum WaitOutcome {
    /// The fetched entry is on this replica or in the overlay, and is served whatever its phase is by now.
    Stored(View),
    /// No fetch has replaced the entry.
    Unrefreshed {
        view: View,
        /// `None` if the read did not ask for a fetch, because that could not help it.
        status: Option<FetchStatus>,
        /// The entry may lack it, because the log gets a failure late or never.
        failure: Option<Failure>,
    },
    /// Fetched and not stored: the value, its content type and its times.
    Unstored(Bytes, String, Option<FetchTimes>),
    /// The leader served the read, because this replica lags or has other policies.
    Leader(v1::BatchGetResponse),
    /// The origin has answered with 403 or 451, so the stored value is not served.
    Denied(Failure),
    /// No value, although no fetch failed.
    Absent,
    /// No value, and the key has no upstream.
    NoUpstream,
}

/// Whether a read that has an entry waits for a fetch.
enum Patience {
    WaitFor(Duration),
    /// No wait can help.
    ServeNow(WaitOutcome),
}

/// What a reader requires of the fetch that it waits for.
struct FetchRequirement {
    need: Need,
    /// The value stored before the wait. Finding it again does not count as a new value.
    known: Option<View>,
    /// Whether the stored value is served if the fetch fails.
    falls_back: bool,
    /// How long the reader waits.
    limit: Duration,
}

impl KeyRead<'_> {
    /// Waits as the [`Evaluator`] decided, and builds the answer.
    pub(super) async fn resolve(
        &self,
        wait: Wait,
        reason: ForwardReason,
    ) -> Result<(WaitResult, Provenance), Error> {
        let (key, fetching) = (self.key, self.rules.fetching(self.key));
        let policy = fetching.map(|it| it.policy);
        let read = WaitingRead::new(self.options.fetch.counters(self.rules, fetching), key);
        let mut outcome = Box::pin(self.wait(wait, policy)).await?;
        // If the overlay has kept the value, its entry has the age and the lifetime.
        if let WaitOutcome::Unstored(value, ..) = &outcome
            && let Some(view) = self.read_overlay()
            && view.value().as_ref() == Some(value)
        {
            outcome = WaitOutcome::Stored(view);
        }
        // A reload during the wait counts too.
        if let WaitOutcome::Stored(view) | WaitOutcome::Unrefreshed { view, .. } = &mut outcome {
            let rules = self.current_rules.load();
            *view = rules.judge(key, view.clone(), self.replica.now());
        }
        let provenance = match &outcome {
            WaitOutcome::Unrefreshed { status, .. } => status.map_or(Provenance::Cache, |status| {
                Provenance::Upstream(reason, status)
            }),
            WaitOutcome::Leader(_) if policy.is_none() => Provenance::Unknown,
            WaitOutcome::NoUpstream => Provenance::Cache,
            _ => Provenance::Upstream(reason, FetchStatus::Succeeded),
        };
        let now = self.replica.now();
        let answer = match outcome {
            WaitOutcome::Stored(view) => {
                // A value can be stale on arrival. That is no error, and no reason to fetch it again.
                self.refresher.reads().note_served(key, &view, false);
                let mut answer = self.evaluator.stored_answer(key, &view, now, policy);
                if answer.state() == v1::State::StaleOnError {
                    answer.set_state(v1::State::Stale);
                }
                answer
            }
            WaitOutcome::Unrefreshed { view, failure, .. } => {
                let uses_overlay = self.uses_overlay();
                let mut answer = self.evaluator.serve(key, &view, now, policy, uses_overlay);
                answer::note_failure(&mut answer, failure);
                answer
            }
            WaitOutcome::Unstored(value, content_type, times) => {
                self.refresher.note_read(key, false);
                let upstream = policy.map_or("", |policy| &*policy.upstream);
                let age_ms = times.map_or(0, |times| times.age_at(now));
                answer::unstored(value, content_type, age_ms, upstream)
            }
            WaitOutcome::Denied(failure) => {
                let failed = FailedRead {
                    upstream: policy.map_or("", |policy| &policy.upstream),
                    now,
                    is_client_deadline: false,
                    has_value: false,
                };
                return Err(failed.error(FetchOutcome::Failed(failure)));
            }
            WaitOutcome::Absent => answer::miss(self.evaluator.absent_upstream_status(key, policy)),
            WaitOutcome::NoUpstream => answer::miss(UpstreamStatus::default()),
            WaitOutcome::Leader(response) => {
                read.forwarded();
                return Ok((WaitResult::Leader(response), provenance));
            }
        };
        read.settle(ReadState::of(&answer, provenance.is_fetched()));
        Ok((WaitResult::Local(answer), provenance))
    }

    async fn wait(&self, wait: Wait, policy: Option<&Policy>) -> Result<WaitOutcome, Error> {
        let Some(policy) = policy else {
            return self.read_by_leader_policies().await;
        };
        match wait {
            Wait::Miss => self.wait_for_value(policy).await,
            Wait::Refresh(live, limit) => match self.patience(&live, policy, limit) {
                Patience::WaitFor(limit) => self.wait_for_refresh(live, policy, limit).await,
                Patience::ServeNow(served) => Ok(served),
            },
            Wait::Refetch(live) => self.refetch(live, policy).await,
            Wait::NetworkFirst(None) => self.refetch(None, policy).await,
            Wait::NetworkFirst(Some(live)) => {
                let mut outcome = self.revalidate(live, policy).await?;
                // Even a fresh value is only the fallback of this policy.
                if let WaitOutcome::Unrefreshed { status, .. } = &mut outcome {
                    status.get_or_insert(FetchStatus::Skipped);
                }
                Ok(outcome)
            }
            Wait::Revalidation(live) => self.revalidate(live, policy).await,
        }
    }

    /// Returns how much of `limit` to wait for a fetch, or the outcome if no wait can help.
    fn patience(&self, live: &View, policy: &Policy, limit: Duration) -> Patience {
        let unfetched = |failure| WaitOutcome::Unrefreshed {
            view: live.clone(),
            status: None,
            failure,
        };
        let health = self.refresher.origin_health(self.key, live, policy, limit);
        match health.wait() {
            // The origin has answered, and only the commit has failed.
            None if health
                .refusal()
                .is_some_and(|failure| failure.is_of_commit()) =>
            {
                Patience::ServeNow(WaitOutcome::skipped(live.clone()))
            }
            None => Patience::ServeNow(unfetched(health.refusal())),
            Some(_) if !self.uses_overlay() && self.replica.leader().is_none() => {
                Patience::ServeNow(WaitOutcome::skipped(live.clone()))
            }
            Some(wait) => Patience::WaitFor(wait),
        }
    }

    /// Shortens a wait, so that the stored value can still reach the client before its deadline.
    fn before_fallback(&self, limit: Duration) -> Duration {
        limit.min(self.deadline.left() / 10 * 9)
    }

    async fn revalidate(&self, live: View, policy: &Policy) -> Result<WaitOutcome, Error> {
        match self.patience(&live, policy, policy.hard_timeout) {
            Patience::WaitFor(limit) => self.fetch_or_fall_back(Some(live), policy, limit).await,
            Patience::ServeNow(served) => Ok(served),
        }
    }

    /// Waits for a fetch that replaces a value which the request rules out.
    async fn refetch(&self, live: Option<View>, policy: &Policy) -> Result<WaitOutcome, Error> {
        let required = FetchRequirement {
            need: Need::Anew,
            known: live,
            falls_back: false,
            limit: policy.hard_timeout,
        };
        self.wait_for_fetch(policy, &required).await
    }

    /// Returns whether the read is served in failover mode, and may see the overlay.
    fn uses_overlay(&self) -> bool {
        let node = self.refresher.context();
        self.options.fetch.allows_overlay && node.is_key_failing_over(self.replica, self.key)
    }

    /// Returns the overlay's entry for the key, if the read may see it.
    fn read_overlay(&self) -> Option<View> {
        let view = self.refresher.failover().overlaid(self.replica, self.key);
        view.filter(|_| self.options.fetch.allows_overlay)
    }

    /// Reads the key from the overlay or this replica.
    async fn read_local(&self) -> Result<Option<View>, Error> {
        if let Some(view) = self.read_overlay() {
            return Ok(Some(view));
        }
        let (replica, key) = (self.replica, self.key);
        let result = replica.read(key).await;
        let stored = result.map_err(|error| Error::disk(&error))?;
        let failover = self.refresher.failover();
        Ok(stored.map(|view| failover.with_known_changes(replica, key, view)))
    }

    /// Waits for the upstream, and serves the stored value if that fails.
    async fn fetch_or_fall_back(
        &self,
        live: Option<View>,
        policy: &Policy,
        limit: Duration,
    ) -> Result<WaitOutcome, Error> {
        let required = FetchRequirement {
            need: Need::Anew,
            limit,
            falls_back: live.is_some(),
            known: live,
        };
        let outcome = self.wait_for_fetch(policy, &required).await;
        // Read again: the value may have changed or expired during the wait.
        if required.falls_back && matches!(outcome, Err(_) | Ok(WaitOutcome::NoUpstream)) {
            match self.read_local().await? {
                Some(view) if view.is_live(self.replica.now()) => {
                    return Ok(WaitOutcome::skipped(view));
                }
                Some(_) => {}
                None => return Ok(WaitOutcome::Absent),
            }
        }
        outcome
    }

    /// Handles a miss for which this node has no policy. If the leader's policies differ, they decide.
    async fn read_by_leader_policies(&self) -> Result<WaitOutcome, Error> {
        let deciding_leader = self.refresher.judged_by(self.replica, self.rules);
        let Some(leader) = deciding_leader.filter(|_| self.hop == Hop::Allowed) else {
            return Ok(WaitOutcome::NoUpstream);
        };
        match self.forward(leader, self.options).await {
            Ok(response) => Ok(WaitOutcome::Leader(response)),
            Err(error) if error.metadata(reason::UPSTREAM).is_some() => Err(error),
            // Without the leader, this node's policies decide.
            Err(_) => Ok(WaitOutcome::NoUpstream),
        }
    }

    async fn forward(
        &self,
        leader: Leader,
        options: &ReadOptions,
    ) -> Result<v1::BatchGetResponse, Error> {
        let (gate, key) = (self.gate, std::slice::from_ref(self.key));
        let forwarded = gate.forward_read(self.replica, leader, key, options, self.deadline);
        forwarded.await
    }

    fn terms(&self, need: Need, has_fallback: bool) -> FetchTerms {
        let consistency = if self.is_linearizable {
            FetchConsistency::Linearizable
        } else if self.options.fetch.allows_overlay {
            FetchConsistency::Local
        } else {
            FetchConsistency::Leader
        };
        FetchTerms {
            need,
            consistency,
            has_fallback,
        }
    }

    async fn fetch(&self, policy: &Policy, terms: FetchTerms, deadline: &Deadline) -> FetchReport {
        let refresher = self.refresher;
        let fetch = refresher.fetch_for_read(self.key, policy, deadline.left(), terms);
        fetch.await
    }

    /// Waits up to `limit` for the refresh of a value that is no longer served at once, then serves the
    /// stored value.
    async fn wait_for_refresh(
        &self,
        old: View,
        policy: &Policy,
        limit: Duration,
    ) -> Result<WaitOutcome, Error> {
        let began = self.replica.now();
        let wait_timer = self.gate.start_wait("soft_timeout");
        let limit = self.before_fallback(limit);
        let wait_deadline = self.deadline.at_most(limit);
        let fetch = async {
            tokio::select! {
                biased;
                report = self.fetch(policy, self.terms(Need::IfDue, true), &wait_deadline) => report,
                () = self.stays_queued(policy), if limit > policy.soft_timeout => FetchOutcome::Overloaded.into(),
            }
        };
        let FetchReport { outcome, times, .. } =
            Box::pin(fetch).instrument(wait_timer.span()).await;
        let unrefreshed = WaitOutcome::fallback(&outcome, began);
        let is_committed = matches!(outcome, FetchOutcome::Committed { .. });
        // A longer wait that ends in the queue says nothing about the origin.
        let is_unanswered = is_timeout(&outcome, began)
            || (outcome == FetchOutcome::Overloaded && limit < BRIEF_WAIT);
        if is_unanswered {
            self.refresher.note_unanswered(self.key, policy, limit);
        }
        match outcome {
            FetchOutcome::Unstored {
                value,
                content_type,
                ..
            } => return Ok(WaitOutcome::Unstored(value, content_type, times)),
            FetchOutcome::Failed(failure) if failure.is_denial() => {
                return Ok(WaitOutcome::Denied(failure));
            }
            FetchOutcome::Committed { revision } => {
                // If this replica applies it too late, the old value is still within its window.
                let applied = self.replica.wait_for_revision(revision, &wait_deadline);
                let _ = applied.await;
            }
            _ => {}
        }
        let stored = match self.read_local().await {
            // The replica has given up its state during the wait, to make room for a snapshot.
            Err(error) if error.reason() == reason::NOT_READY => {
                return Ok(unrefreshed(old));
            }
            stored => stored?,
        };
        match stored {
            Some(view) if view.is_live(self.replica.now()) => {
                if is_committed && view.changed() != old.changed() {
                    Ok(WaitOutcome::Stored(view))
                } else {
                    Ok(unrefreshed(view))
                }
            }
            // The value expired during the wait, but was servable when the read arrived.
            Some(view) if view.changed() == old.changed() => Ok(unrefreshed(old)),
            _ => self.wait_for_value(policy).await,
        }
    }

    /// Resolves if the key's refresh has not started after a brief wait. The leader refuses at once only
    /// what it can foresee.
    async fn stays_queued(&self, policy: &Policy) {
        tokio::time::sleep(BRIEF_WAIT).await;
        let moment = self.deadline.at_most(BRIEF_WAIT / 4);
        let terms = self.terms(Need::IfDue, true);
        if self.fetch(policy, terms, &moment).await.outcome != FetchOutcome::Overloaded {
            std::future::pending().await
        }
    }

    /// Waits for the cluster-wide fetch of a missing key. Once the upstream is called, the fetch
    /// completes and is stored even if no reader is left.
    async fn wait_for_value(&self, policy: &Policy) -> Result<WaitOutcome, Error> {
        let required = FetchRequirement {
            need: Need::IfDue,
            known: None,
            falls_back: false,
            limit: policy.hard_timeout,
        };
        self.wait_for_fetch(policy, &required).await
    }

    async fn wait_for_fetch(
        &self,
        policy: &Policy,
        required: &FetchRequirement,
    ) -> Result<WaitOutcome, Error> {
        let wait_timer = self.gate.start_wait("miss");
        let start = WaitStart {
            time: self.replica.now(),
            monotonic: self.router.clock().monotonic(),
        };
        let limit = if required.falls_back {
            self.before_fallback(required.limit)
        } else {
            required.limit
        };
        let wait_deadline = self.deadline.at_most(limit);
        let limit = limit.min(self.deadline.left());
        // Whether a timeout is due to the request's deadline rather than the policy's.
        let is_client_deadline = !wait_deadline.is_before(self.deadline);
        let mut need = required.need;
        for _ in 0..FETCHES_MAX {
            let terms = self.terms(need, required.falls_back);
            let fetch = pin!(self.fetch_recent(policy, terms, start, &wait_deadline));
            let fetch = fetch_with_leader_check(
                self.refresher.context(),
                self.replica,
                self.key,
                &policy.upstream,
                &wait_deadline,
                is_client_deadline,
                fetch,
            );
            let FetchReport { outcome, times, .. } = fetch.instrument(wait_timer.span()).await;
            let revision = match outcome {
                FetchOutcome::Committed { revision } => revision,
                FetchOutcome::Unstored {
                    value,
                    content_type,
                    ..
                } => return Ok(WaitOutcome::Unstored(value, content_type, times)),
                FetchOutcome::Failed(failure) if failure.is_denial() => {
                    return Ok(WaitOutcome::Denied(failure));
                }
                FetchOutcome::NoPolicy => return self.wait_by_new_rules(required).await,
                failed => {
                    let began = self.wait_began(start);
                    let is_refetched = failed == FetchOutcome::TimedOut
                        && self.was_refetched(required.known.as_ref()).await;
                    if !is_refetched && required.known.is_some() && is_timeout(&failed, began) {
                        self.refresher.note_unanswered(self.key, policy, limit);
                    }
                    let fallback =
                        self.on_failure(policy, required, failed, is_client_deadline, began);
                    return fallback.await;
                }
            };
            // `fetch_recent` has checked a response. Without one, the entry may be of any age.
            let is_checked = times.is_some();
            let caught_up = self.catch_up_with(revision, is_checked, &wait_deadline);
            if let Some(forwarded) = caught_up.await? {
                return Ok(forwarded);
            }
            let view = self.read_local().await?;
            let now = self.replica.now();
            let Some(view) = view.filter(|view| is_fetched(view, revision, now)) else {
                continue;
            };
            let began = self.wait_began(start);
            let fetch = &self.options.fetch;
            if !is_too_old(&view, fetch, need, revision, is_checked, began) {
                return Ok(WaitOutcome::Stored(view));
            }
            if need != Need::IfDue {
                let fenced = FetchOutcome::Overloaded;
                let fallback = self.on_failure(policy, required, fenced, false, began);
                return fallback.await;
            }
            need = Need::Anew;
        }
        Ok(WaitOutcome::Absent)
    }

    /// Returns whether a fetch has replaced the `known` entry.
    async fn was_refetched(&self, known: Option<&View>) -> bool {
        let fetched_at = |view: &View| view.timeline().fetched_at;
        let stored = self.read_local().await.ok().flatten();
        let live = stored.filter(|view| view.is_live(self.replica.now()));
        live.as_ref().map(fetched_at) > known.map(fetched_at)
    }

    /// Returns the log time at which a wait began, as far as this replica knows by now.
    fn wait_began(&self, start: WaitStart) -> Millis {
        start.revised(self.replica.now(), self.router.clock().monotonic())
    }

    /// Waits for a fetch whose result the read accepts. A flight lasts until its commit ends, so the
    /// first one may hold a response from well before the read began.
    async fn fetch_recent(
        &self,
        policy: &Policy,
        mut terms: FetchTerms,
        start: WaitStart,
        deadline: &Deadline,
    ) -> FetchReport {
        let (fetch, mut is_retry) = (&self.options.fetch, false);
        loop {
            let report = self.fetch(policy, terms, deadline).await;
            let is_committing = match &report.outcome {
                FetchOutcome::Committed { .. } => false,
                FetchOutcome::Unstored { class, .. } => *class == FailureClass::Unspecified,
                _ => return report,
            };
            let began = self.wait_began(start);
            let is_outdated = |times| is_outdated(times, fetch, began);
            if terms.need == Need::Newest || !report.times.is_some_and(is_outdated) {
                return report;
            }
            // Only `Newest` is sure not to join the same flight, but it shares fewer calls.
            terms.need = if is_committing || is_retry {
                Need::Newest
            } else {
                Need::Anew
            };
            is_retry = true;
        }
    }

    /// Waits again under the new policies, if they were reloaded during the wait.
    async fn wait_by_new_rules(&self, required: &FetchRequirement) -> Result<WaitOutcome, Error> {
        let rules = self.current_rules.load_full();
        match rules.policy(self.key) {
            Some(policy) if rules.hash() != self.rules.hash() => {
                let read = KeyRead {
                    rules: &rules,
                    ..*self
                };
                Box::pin(read.wait_for_fetch(policy, required)).await
            }
            _ => Ok(WaitOutcome::NoUpstream),
        }
    }

    /// Waits for this replica to apply a committed fetch. If it lags, the leader serves the read.
    async fn catch_up_with(
        &self,
        revision: Revision,
        is_checked: bool,
        wait_deadline: &Deadline,
    ) -> Result<Option<WaitOutcome>, Error> {
        let short_deadline = &wait_deadline.at_most(self.gate.session_wait());
        let applied = self.replica.wait_for_revision(revision, short_deadline);
        if applied.await.is_ok() {
            return Ok(None);
        }
        let rest = self.replica.wait_for_revision(revision, self.deadline);
        let leader = self.replica.leader().filter(|leader| !leader.is_self);
        let applied = match leader.filter(|_| self.hop == Hop::Allowed) {
            None => rest.await,
            Some(leader) => {
                tokio::pin!(rest);
                tokio::select! {
                    Some(response) = self.forward_after_fetch(leader, revision, is_checked) => {
                        return Ok(Some(WaitOutcome::Leader(response)));
                    }
                    applied = &mut rest => applied,
                    else => Err(ReadError::NoLeader),
                }
            }
        };
        match applied {
            Ok(()) => Ok(None),
            Err(error) => Err(self.router.with_leader_hint(self.replica, error.into())),
        }
    }

    /// Reads the result of a fetch that ended at `revision` from the leader. `is_checked` means that the
    /// read accepts the response stored there. Returns `None` if the leader has no usable answer.
    async fn forward_after_fetch(
        &self,
        leader: Leader,
        revision: Revision,
        is_checked: bool,
    ) -> Option<v1::BatchGetResponse> {
        let mut options = self.options.clone();
        // The read waits for a value, so the leader must not answer with a placeholder.
        options.fetch.fetch_on_miss = v1::FetchOnMiss::Sync;
        let mut required = 0;
        if is_checked && options.fetch.age_limit().is_some() {
            // The limit would make the leader fetch again, so the revision takes its place. A new
            // leader may not have applied that yet.
            options.fetch.max_age = None;
            options.fetch.no_cache = false;
            required = revision;
        }
        let response = self.forward(leader, &options).await.ok()?;
        let reached = response.replica.as_ref().map_or(0, |at| at.revision);
        (reached >= required).then_some(response)
    }

    /// Handles a failed fetch. Serves the fallback or a value that was Set meanwhile, or else fails.
    async fn on_failure(
        &self,
        policy: &Policy,
        required: &FetchRequirement,
        outcome: FetchOutcome,
        is_client_deadline: bool,
        began: Millis,
    ) -> Result<WaitOutcome, Error> {
        let now = self.replica.now();
        let live = self.read_local().await?.filter(|view| view.is_live(now));
        let failed = FailedRead {
            upstream: &policy.upstream,
            now: self.replica.now(),
            is_client_deadline,
            has_value: live.is_some(),
        };
        // An entry can change without getting a recent value: it may be invalidated or touched, or
        // this replica may only now have applied an old write.
        let fetch = &self.options.fetch;
        let is_recent = |view: &View| {
            view.timeline().fetched_at >= began || !fetch.no_cache && fetch.accepts_age(view, now)
        };
        match live {
            Some(view) if required.falls_back || required.is_new(&view) && is_recent(&view) => {
                Ok(WaitOutcome::fallback(&outcome, began)(view))
            }
            _ => Err(self
                .router
                .with_leader_hint(self.replica, failed.error(outcome))),
        }
    }
}

impl WaitOutcome {
    fn skipped(view: View) -> Self {
        Self::Unrefreshed {
            view,
            status: Some(FetchStatus::Skipped),
            failure: None,
        }
    }

    /// Returns a function that serves an entry in place of the fetch of a read that began at `began`.
    fn fallback(outcome: &FetchOutcome, began: Millis) -> impl Fn(View) -> Self + use<> {
        let status = Some(FetchStatus::of_fallback(outcome, began));
        let failure = match outcome {
            FetchOutcome::Failed(failure) => Some(*failure),
            _ => None,
        };
        move |view| Self::Unrefreshed {
            view,
            status,
            failure,
        }
    }
}

impl FetchRequirement {
    fn is_new(&self, view: &View) -> bool {
        let is_known = |known: &View| known.changed() >= view.changed();
        !self.known.as_ref().is_some_and(is_known)
    }
}

/// Returns whether a read that began at `began` has waited for a call that got no response.
fn is_timeout(outcome: &FetchOutcome, began: Millis) -> bool {
    match outcome {
        FetchOutcome::Failed(failure) => {
            failure.class == FailureClass::Timeout && failure.at_ms >= began
        }
        outcome => *outcome == FetchOutcome::TimedOut,
    }
}
