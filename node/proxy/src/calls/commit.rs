//! Commits the result of a call. The leader does that for pending fills and withdrawals, and the caller's node for
//! the others.
//!
//! `apply` refuses a result after any change to its key. The change feed shows which of those changes were only
//! earlier calls' fills or invalidations, so the commit can name a later revision than its call's.

use std::{sync::Arc, time::Duration};

use holdfast_fetch::{
    BRIEF_WAIT, PendingFill,
    commands::catch_up,
    context::NO_TERM,
    due::ROUNDING_MS,
    failover::Failover,
    flight::{commit::describe_rejection, group::Urgency, proxied::allow_for_delay},
};
use holdfast_proto::{
    Key, Revision,
    peer::{CommitFetch, Fetched, Lifetime, ProxiedFill, command::Op, commit_fetch, outcome},
    timeline::Millis,
};
use holdfast_raft::{EntryChange, Leader, Replica, View};
use holdfast_upstream::directives::millis;

use super::{
    OriginCalls,
    decide::store::{self, FillOrder, FillTimes},
    entry::KeyShard,
};

/// A commit is repeated after a change of leader, or after an earlier call's fill has fenced it.
const ATTEMPTS: usize = 6;

/// A call's result for its key's entry: a value, a revalidation or a deletion.
#[derive(Clone)]
pub(super) struct KeyFill {
    pub(super) key: Key,
    /// The revision at which the call began.
    pub(super) revision: Revision,
    /// The log time at which it did.
    pub(super) started_at: Millis,
    pub(super) result: commit_fetch::Result,
    /// The entry that a revalidation refers to.
    pub(super) base: Option<View>,
    pub(super) fetched_by: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FillOutcome {
    /// This leader serves the fill, and commits it later.
    Pending(Leader),
    Stored(Revision),
    /// An invalidation has overtaken it.
    StoredStale(Revision),
    Superseded,
    Refused,
    NoLeader,
    Failed,
}

/// Keeps a fill in the overlay until it is dropped.
pub(super) struct ServedFill<'a> {
    failover: &'a Failover,
    replica: &'a Replica,
    key: &'a Key,
    fill: Arc<PendingFill>,
    pub(super) outcome: FillOutcome,
}

impl OriginCalls {
    /// Commits a fill. With a group `within` the given time, unless that fails. Without a leader, nothing is written.
    pub(super) async fn commit(
        &self,
        replica: &Arc<Replica>,
        fill: &KeyFill,
        mut within: Option<Duration>,
    ) -> FillOutcome {
        let (node, groups) = (self.node(), &self.flights.commit_groups);
        let mut outcome = FillOutcome::Failed;
        let mut last_attempt = None;
        let mut is_unapplied = false;
        for _ in 0..ATTEMPTS {
            let (order, revision) = self.order_of(replica, fill).await;
            let term = KeyShard::held_by(replica).term(node);
            outcome = match order {
                FillOrder::Superseded => FillOutcome::Superseded,
                FillOrder::Deleted | FillOrder::Overwritten => FillOutcome::Refused,
                _ if term == NO_TERM => return FillOutcome::NoLeader,
                _ => outcome,
            };
            if order > FillOrder::Invalidated {
                break;
            }
            let lacks_base = fill.lacks_base(replica).await;
            if last_attempt.replace((term, revision, lacks_base))
                == Some((term, revision, lacks_base))
            {
                break;
            }
            // The leader counts the response's age from its own stamp. Rounding must not move the fetch
            // behind the reads of its pending fill.
            let lead_ms = millis(node.time_to_leader(replica)) + within.map_or(0, |_| ROUNDING_MS);
            let whole = lacks_base.then(|| fill.whole()).flatten();
            let mut result = whole
                .as_ref()
                .unwrap_or(fill)
                .result_at(replica.now() + lead_ms);
            let is_stale = order == FillOrder::Invalidated;
            if let Some((.., lifetime)) = times_of(&mut result).filter(|_| is_stale) {
                // An entry that is due at its commit counts as invalidated.
                lifetime.fresh_ms = 0;
                lifetime.refresh_after_ms = 0;
                lifetime.min_refresh_interval_ms = 0;
            }
            let op = Op::CommitFetch(CommitFetch {
                term,
                ..fill.to_commit(result, revision)
            });
            groups.replace(replica.shard(), &fill.key);
            let urgency = within.take().map_or(Urgency::Now, Urgency::Fill);
            outcome = match groups.commit(node, replica, op, urgency).await {
                None => return FillOutcome::Superseded,
                Some(Ok(Some(outcome::Result::Done(done)))) if done.is_overtaken || is_stale => {
                    FillOutcome::StoredStale(done.revision)
                }
                Some(Ok(Some(outcome::Result::Done(done)))) => FillOutcome::Stored(done.revision),
                Some(Ok(Some(outcome::Result::Fenced(_)))) => FillOutcome::Refused,
                Some(Ok(other)) => {
                    let other = describe_rejection(other);
                    tracing::warn!(%other, "a fetched value was not stored");
                    FillOutcome::Failed
                }
                Some(Err(error)) => {
                    tracing::debug!(%error, "a fetched value was not stored");
                    is_unapplied = error.not_applied();
                    FillOutcome::Failed
                }
            };
            match outcome {
                FillOutcome::Stored(_) | FillOutcome::StoredStale(_) => break,
                FillOutcome::Failed if KeyShard::held_by(replica).term(node) == term => break,
                // This replica may lack the change that has fenced the fill.
                FillOutcome::Refused if replica.leads().is_none() => {
                    _ = Box::pin(catch_up(replica, BRIEF_WAIT)).await
                }
                _ => {}
            }
        }
        if fill.is_withdrawal() {
            if let Some(revision) = outcome.revision() {
                let withdrawals = &self.state().withdrawals;
                withdrawals.add(replica.shard(), revision, fill.started_at);
            }
            return outcome;
        }
        node.metrics.commit(match (outcome, &fill.result) {
            (FillOutcome::Failed, _) if is_unapplied => "unstored",
            (FillOutcome::Failed, _) => "failed",
            (FillOutcome::Refused | FillOutcome::Superseded, _) => "fenced",
            (_, commit_fetch::Result::Revalidated(_)) => "revalidated",
            _ => "stored",
        });
        outcome
    }

    /// Judges a fill by this node's state. Also returns the revision up to which that verdict holds.
    pub(super) async fn order_of(
        &self,
        replica: &Replica,
        fill: &KeyFill,
    ) -> (FillOrder, Revision) {
        let mut tags = match &fill.result {
            commit_fetch::Result::Fetched(fetched) => fetched.tags.clone(),
            _ => Vec::new(),
        };
        tags.extend(fill.base.iter().flat_map(|base| base.tags().to_vec()));
        if self.is_superseded(replica, fill) {
            return (FillOrder::Superseded, fill.revision);
        }
        // Reading the feed costs as much as the shard has changed during the call.
        if !replica.changed_since(&fill.key, &tags, fill.revision).await {
            return (FillOrder::Current, fill.revision);
        }
        let (changes, until) = replica.changes_of(&fill.key, &tags, fill.revision);
        let withdrawals = &self.state().withdrawals;
        let changes = changes
            .into_iter()
            .map(|(revision, change)| withdrawals.get(replica.shard(), revision).unwrap_or(change));
        (store::order(fill.times(), changes), until)
    }

    /// Serves a fill ahead of its commit, unless a later call's is being served.
    pub(super) fn serve_fill<'a>(
        &'a self,
        replica: &'a Replica,
        fill: &'a KeyFill,
        pending: &Arc<PendingFill>,
    ) -> Option<ServedFill<'a>> {
        if self.is_superseded(replica, fill) {
            return None;
        }
        let failover = &*self.flights.failover;
        failover.add_own(replica, &fill.key, pending);
        Some(ServedFill {
            failover,
            replica,
            key: &fill.key,
            fill: pending.clone(),
            outcome: FillOutcome::Failed,
        })
    }

    /// Returns whether other calls can find a fill that is being served. A change to its key hides it, so it must
    /// then neither wait for a group nor give up its claim.
    pub(super) fn is_visible(&self, replica: &Replica, fill: &KeyFill) -> bool {
        self.flights.failover.pending(replica, &fill.key).is_some()
    }

    fn is_superseded(&self, replica: &Replica, fill: &KeyFill) -> bool {
        let pending = self.flights.failover.pending(replica, &fill.key);
        let change = pending.map(|pending| EntryChange::fetch_of(&pending.view));
        store::order(fill.times(), change) == FillOrder::Superseded
    }
}

impl KeyFill {
    /// Returns `None` unless the message has a valid key and a result.
    pub(super) fn of_message(message: ProxiedFill) -> Option<Self> {
        let commit = message.commit?;
        Some(Self {
            // A slice would keep the whole message alive.
            key: Key::new(commit.key.to_vec()).ok()?,
            revision: commit.fetch_started_revision,
            started_at: message.started_at_ms,
            result: commit.result?,
            base: None,
            fetched_by: commit.fetched_by,
        })
    }

    pub(super) fn to_message(&self, status: u32, within: Option<Duration>) -> ProxiedFill {
        ProxiedFill {
            commit: Some(self.to_commit(self.result.clone(), self.revision)),
            started_at_ms: self.started_at,
            commit_within_ms: within.map(millis),
            status,
        }
    }

    /// Builds the entry that a commit at `now` would store.
    pub(super) fn view_at(&self, now: Millis) -> Option<View> {
        View::unlogged(&self.result_at(now), self.base.as_ref(), self.revision, now)
    }

    pub(super) fn is_withdrawal(&self) -> bool {
        matches!(self.result, commit_fetch::Result::Withdrawn(_))
    }

    /// Returns the size of the value that waits for the commit.
    pub(super) fn bytes(&self) -> usize {
        match &self.result {
            commit_fetch::Result::Fetched(fetched) => fetched.value.len(),
            _ => 0,
        }
    }

    /// Returns the hash of the value that a revalidation refers to.
    pub(super) fn base_hash(&self) -> Option<u64> {
        match &self.result {
            commit_fetch::Result::Revalidated(revalidated) => Some(revalidated.content_hash),
            _ => None,
        }
    }

    /// Turns a revalidation into the value that results from it.
    pub(super) fn whole(&self) -> Option<Self> {
        let commit_fetch::Result::Revalidated(revalidated) = &self.result else {
            return None;
        };
        let view = self.view_at(self.started_at)?;
        let result = commit_fetch::Result::Fetched(Fetched {
            value: view.value()?,
            content_type: view.content_type().to_owned(),
            tags: view.tags().to_vec(),
            lifetime: revalidated.lifetime,
            took_ms: revalidated.took_ms,
            age_ms: revalidated.age_ms,
            validators: view.validators(),
            directives: revalidated.directives.clone(),
            source: revalidated.source,
        });
        Some(Self {
            result,
            ..self.clone()
        })
    }

    /// Returns whether the fill revalidates another entry than the committed one.
    async fn lacks_base(&self, replica: &Replica) -> bool {
        let Some(hash) = self.base_hash() else {
            return false;
        };
        let committed = replica.peek(&self.key).await.ok().flatten();
        committed.is_none_or(|view| view.content_hash() != hash)
    }

    /// Returns the result, with all the time until `now` counted towards its age.
    fn result_at(&self, now: Millis) -> commit_fetch::Result {
        let mut result = self.result.clone();
        if let Some((took_ms, age_ms, lifetime)) = times_of(&mut result) {
            let delay_ms = now.saturating_sub(self.started_at).saturating_sub(*took_ms);
            *took_ms += delay_ms;
            allow_for_delay(lifetime, took_ms.saturating_add(age_ms), delay_ms);
        }
        result
    }

    fn times(&self) -> FillTimes {
        let age_ms = match &self.result {
            commit_fetch::Result::Fetched(fetched) => fetched.age_ms,
            commit_fetch::Result::Revalidated(revalidated) => revalidated.age_ms,
            _ => 0,
        };
        FillTimes {
            started_at: self.started_at,
            fetched_at: self.started_at.saturating_sub(age_ms),
        }
    }

    fn to_commit(&self, result: commit_fetch::Result, revision: Revision) -> CommitFetch {
        CommitFetch {
            key: self.key.clone().into(),
            fetch_started_revision: revision,
            term: NO_TERM,
            result: Some(result),
            fetched_by: self.fetched_by,
        }
    }
}

impl FillOutcome {
    pub(super) fn revision(self) -> Option<Revision> {
        match self {
            Self::Stored(revision) | Self::StoredStale(revision) => Some(revision),
            _ => None,
        }
    }
}

impl Drop for ServedFill<'_> {
    fn drop(&mut self) {
        let is_unapplied = self.outcome.revision() > Some(self.replica.applied().revision);
        let leader = match self.outcome {
            FillOutcome::Pending(leader) => Some(leader),
            _ => is_unapplied.then(|| self.replica.leader()).flatten(),
        };
        self.failover.release_own(self.key, &self.fill, leader);
    }
}

/// Returns the duration of a response's call, its age before that, and its lifetime.
fn times_of(result: &mut commit_fetch::Result) -> Option<(&mut Millis, Millis, &mut Lifetime)> {
    match result {
        commit_fetch::Result::Fetched(new) => {
            Some((&mut new.took_ms, new.age_ms, new.lifetime.as_mut()?))
        }
        commit_fetch::Result::Revalidated(new) => {
            Some((&mut new.took_ms, new.age_ms, new.lifetime.as_mut()?))
        }
        _ => None,
    }
}
