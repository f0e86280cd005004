//! Hands a call's result to the log, and its response to the readers: as a pending fill, or after its commit.

use std::{convert::Infallible, future, pin::pin, sync::atomic::Ordering, time::Duration};

use holdfast_fetch::{
    FetchOutcome, FetchReport, PendingFill, flight::result::CallResult,
    reload::extend::extend_if_reloaded,
};
use holdfast_policy::proxy::Disposition;
use holdfast_proto::{
    peer::{CallProgress, Withdrawn, commit_fetch},
    timeline::Millis,
    v1::FailureClass,
};
use holdfast_upstream::directives::millis;
use tokio::sync::SemaphorePermit;

use super::{
    call::Call,
    commit::{FillOutcome, KeyFill},
    decide::{
        route::Prospect,
        share::Audience,
        store::{self, FillOrder, Handover, Uncommitted},
    },
    leader::{LeaderLink, PROGRESS_INTERVAL},
    send::JudgedResponse,
    table::Received,
};

/// A larger body takes longer to send than to commit, and the next one may need its buffer.
const PENDING_BYTES_MAX: usize = 1 << 20;
/// How long other nodes wait for a commit, before they call the origin themselves.
const CLAIM_EXTENSION_MAX: Duration = Duration::from_secs(3);

impl Call<'_> {
    /// Commits the `prepared` value, or else the entry's deletion, and gives the readers their response.
    pub(super) async fn store(
        &self,
        judged: &JudgedResponse,
        prepared: Option<CallResult>,
        mut received: Received,
        mut link: LeaderLink,
    ) -> FetchReport {
        let Self {
            calls,
            listed,
            shard,
            ..
        } = self;
        let responded_at = calls.node().clock.monotonic();
        if let Some(prepared) = &prepared
            && let Some(skipped) = self.context().skip(prepared).await
        {
            link.end();
            listed.call.respond(received);
            return skipped;
        }
        let _running = calls.flights.fill_commits.begin(&listed.key, shard.id);
        let fill = self.fill_of(prepared.as_ref());
        let bytes = prepared.as_ref().map_or(0, CallResult::bytes);
        let room = self.queue.try_reserve_commit_budget(bytes);
        let may_be_pending =
            received.sharing.is_some() && room.is_some() && bytes <= PENDING_BYTES_MAX;
        let view = may_be_pending
            .then(|| fill.view_at(self.log_time()))
            .flatten();
        let pending = view.map(|view| PendingFill::new(view, self.start.at));
        let (within, wait) = match store::handover(&self.uncommitted(&received, pending.is_some()))
        {
            Handover::Pending { within, wait } => (Some(within), wait),
            Handover::Commit { wait } => (None, wait),
        };
        let serve = || calls.serve_fill(shard.held()?, &fill, pending.as_ref()?);
        // Other nodes' claims may find a pending fill as soon as this call's has ended.
        let mut served = (within.is_some() || wait.is_zero()).then(serve).flatten();
        let status = judged.response.status.as_u16().into();
        let mut deliver = pin!(self.deliver(&fill, status, within, link, room.ok_or(bytes)));
        let mut outcome = None;
        if !wait.is_zero() {
            outcome = tokio::time::timeout(wait, &mut deliver).await.ok();
        }
        match outcome {
            None | Some(FillOutcome::Pending(_)) => {
                served = served.or_else(serve);
                received.pending = pending.clone();
            }
            Some(outcome) => note_commit(&mut received, outcome),
        }
        // Without a leader, the overlay must have the result before a reader can come back.
        let mut received = Some(received);
        if outcome != Some(FillOutcome::NoLeader) {
            received
                .take()
                .into_iter()
                .for_each(|received| listed.call.respond(received));
        }
        let outcome = match outcome {
            Some(outcome) => outcome,
            None => deliver.await,
        };
        if let Some(served) = &mut served {
            served.outcome = outcome;
        }
        let result = prepared.unwrap_or_else(|| CallResult::withdrawal(self.times(judged)));
        let report = Box::pin(self.report(&result, outcome, responded_at)).await;
        received
            .into_iter()
            .for_each(|received| listed.call.respond(received));
        report
    }

    /// Returns the commit of a value, or else that of the entry's deletion.
    pub(super) fn fill_of(&self, prepared: Option<&CallResult>) -> KeyFill {
        let (result, lag) = match prepared {
            Some(prepared) => (
                self.context().result(prepared, Duration::ZERO).0,
                Duration::ZERO,
            ),
            // A follower's log time lags. That must not let an earlier call's response outlive a denial.
            None => (
                commit_fetch::Result::Withdrawn(Withdrawn::default()),
                self.calls.node().time_to_leader(&self.shard.replica),
            ),
        };
        KeyFill {
            key: self.listed.key.clone(),
            revision: self.start.revision,
            started_at: self.start.log_time + millis(lag),
            result,
            base: self.stored.as_ref().map(|stored| stored.entry.view.clone()),
            fetched_by: self.shard.replica.node_id(),
        }
    }

    /// Has the fill committed. Without `room` in the commit budget, it has the number of bytes to wait for.
    async fn deliver(
        &self,
        fill: &KeyFill,
        status: u32,
        within: Option<Duration>,
        mut link: LeaderLink,
        room: Result<SemaphorePermit<'_>, usize>,
    ) -> FillOutcome {
        let Self { calls, shard, .. } = self;
        // An origin that responds faster than a quorum commits must not fill the memory.
        let _room = match room {
            Ok(room) => Some(room),
            Err(bytes) => {
                link.end();
                let Some(_waiting) = calls.charge_readerless(&self.rules, bytes) else {
                    return FillOutcome::Failed;
                };
                self.queue.reserve_commit_budget(bytes).await
            }
        };
        if (within.is_some() || self.needs_leader(fill).await)
            && let Some(outcome) =
                Box::pin(calls.send_fill(shard, &mut link, fill, status, within)).await
        {
            return outcome;
        }
        let Some(replica) = shard.held() else {
            return FillOutcome::Failed;
        };
        let within =
            within.filter(|_| replica.leads().is_some() && calls.is_visible(replica, fill));
        // Only the commit shows other nodes a response that is no pending fill of the leader.
        let hold_claim = async {
            let progress = CallProgress {
                keeps_claim: true,
                has_ended: true,
                ..CallProgress::default()
            };
            let deadline = replica.deadline(CLAIM_EXTENSION_MAX);
            while within.is_none()
                && !deadline.has_passed()
                && link.report(progress).await.is_some()
            {
                tokio::time::sleep(PROGRESS_INTERVAL).await;
            }
            link.end();
            future::pending::<Infallible>().await
        };
        let outcome = tokio::select! {
            biased;
            never = hold_claim => match never {},
            outcome = Box::pin(calls.commit(replica, fill, within)) => outcome,
        };
        link.end();
        outcome
    }

    /// Returns whether another node has to commit a fill. Only the leader can tell a withdrawal from a write.
    async fn needs_leader(&self, fill: &KeyFill) -> bool {
        let Some(replica) = self.shard.held() else {
            return true;
        };
        // Two nodes that held large bodies could wait for each other's commit budget.
        if replica.leads().is_some() || fill.bytes() > PENDING_BYTES_MAX {
            return false;
        }
        fill.is_withdrawal() || self.calls.order_of(replica, fill).await.0 == FillOrder::Deleted
    }

    /// Records the outcome of a fill, and describes it for a flight that waits for the call.
    async fn report(
        &self,
        result: &CallResult,
        outcome: FillOutcome,
        responded_at: Duration,
    ) -> FetchReport {
        let Self {
            calls,
            listed,
            shard,
            ..
        } = self;
        let context = self.context();
        let is_value = !result.is_copy && !result.control.no_store;
        if !matches!(outcome, FillOutcome::Failed | FillOutcome::NoLeader) {
            // Another call may have failed while the fill was pending.
            let responded_at = self.began_at + millis(responded_at.saturating_sub(self.start.at));
            let failures = &self.queue.gate.failures;
            failures.forget_until(&listed.key, responded_at);
        }
        let ended = match outcome {
            FillOutcome::NoLeader => {
                Some(context.store_in_overlay(&calls.flights.failover, result, responded_at))
            }
            FillOutcome::Failed if result.is_copy => {
                // The origin has still withdrawn the response that the copy would replace.
                if let Some(replica) = shard
                    .held()
                    .filter(|_| self.live().is_some_and(|live| !live.is_copy()))
                {
                    calls.commit(replica, &self.fill_of(None), None).await;
                }
                None
            }
            FillOutcome::Failed if !is_value => Some(context.failed(
                FailureClass::NoStore,
                "the withdrawn value could not be deleted",
            )),
            FillOutcome::Stored(_) if result.control.no_store => {
                context.note_first_unstored(FailureClass::NoStore, 0);
                None
            }
            _ if !is_value || !shard.is_held => None,
            FillOutcome::Stored(revision) => {
                context.measure();
                let (node, queues) = (calls.node(), &calls.flights.queues);
                extend_if_reloaded(node, queues, &shard.replica, &listed.key, self.rules.all).await;
                Some(result.report(FetchOutcome::Committed { revision }).into())
            }
            FillOutcome::StoredStale(_) => {
                context.overtaken(result, FailureClass::Unspecified).await
            }
            FillOutcome::Refused => context.fenced(result).await,
            FillOutcome::Failed => context.hand_over(result, FailureClass::Unspecified).await,
            FillOutcome::Pending(_) | FillOutcome::Superseded => None,
        };
        ended.map_or(FetchOutcome::NotLeading.into(), |ended| ended.report)
    }

    fn uncommitted(&self, received: &Received, may_be_pending: bool) -> Uncommitted {
        let Self {
            calls,
            listed,
            shard,
            rules,
            ..
        } = self;
        // Another call may have changed the entry during this one.
        let present = shard
            .held()
            .and_then(|replica| calls.entry_reusable_for(&listed.key, replica, rules));
        let at_start = || {
            let view = self.stored.as_ref()?.entry.view.clone();
            Some(rules.reusable_for(&listed.key, view, self.log_time()))
        };
        Uncommitted {
            disposition: received.disposition,
            pending_lifetime: may_be_pending.then(|| match received.audience() {
                Audience::Within(lifetime) => lifetime,
                Audience::OwnReader => Duration::ZERO,
            }),
            replaced_lifetime: present.or_else(at_start).unwrap_or_default(),
            is_urgent: listed.call.is_awaited.load(Ordering::Relaxed)
                || listed.call.request.is_head,
            // A node without the shard cannot keep a fill for its next read.
            replaces_entry: self.stored.is_some() && shard.is_held,
            leader: shard.leader_place(calls.node()),
            claim_trip: shard
                .held()
                .filter(|_| self.purpose.prospect() == Prospect::Reusable)
                .map(|replica| 2 * calls.node().time_to_leader(replica)),
            round_trip: shard.replica.pace().round_trip,
            soft_timeout: rules.policy.soft_timeout,
            hard_timeout: rules.policy.hard_timeout,
        }
    }

    /// Returns the present log time of the key's shard.
    fn log_time(&self) -> Millis {
        let since_start = self.shard.replica.now().saturating_sub(self.began_at);
        self.start.log_time + since_start
    }
}

/// Lets the readers take a response from its committed entry, which they share with later hits.
fn note_commit(received: &mut Received, outcome: FillOutcome) {
    received.revision = outcome.revision();
    if let (Some(sharing), FillOutcome::Stored(revision)) = (&mut received.sharing, outcome) {
        sharing.revision = revision;
        // Without a lifetime, the entry may hold another caller's response by then.
        if matches!(sharing.audience, Audience::Within(lifetime) if !lifetime.is_zero()) {
            received.disposition = Disposition::Stored;
        }
    }
}
