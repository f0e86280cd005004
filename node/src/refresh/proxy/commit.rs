//! Commits a call's response, in the order in which the key's calls have started.

use std::{sync::atomic::Ordering, time::Duration};

use holdfast_proto::{
    Feature,
    peer::{ValuePatch, command::Op},
    timeline::Phase,
};

use super::{Disposition, exchange::Exchange, fill::Call, turn::Turn};
use crate::{
    refresh::{
        BRIEF_WAIT, FetchOutcome, FetchReport, commit,
        failover::NO_TERM,
        fetch::flight::{
            attempt::FlightResult,
            call::{CallResult, CallTimes},
            commit::COMMIT_WAIT_MIN,
        },
    },
    upstream::{
        Content,
        http::reverse::{Fill, Verdict, fields},
    },
};

impl Call<'_> {
    /// Returns how long the readers wait for the commit.
    pub(super) fn commit_wait(&self, disposition: Disposition) -> Duration {
        let replica = &self.flight.replica;
        let policy = self.rules.policy;
        // Until the commit, other nodes serve the replaced response, and a read could go backwards.
        let is_replaced_fresh = self
            .live()
            .is_some_and(|live| !live.is_copy() && live.view.phase(replica.now()) == Phase::Fresh);
        if self.calls.fill_term(replica).is_none() {
            Duration::ZERO
        } else if is_replaced_fresh {
            policy.hard_timeout
        } else if disposition == Disposition::Copied {
            Duration::ZERO
        } else if disposition != Disposition::Unspecified {
            // An outage must not bring back a response that its caller has seen withdrawn.
            replica.pace().round_trip + policy.soft_timeout.max(BRIEF_WAIT)
        } else {
            replica.pace().round_trip + policy.soft_timeout.max(COMMIT_WAIT_MIN)
        }
    }

    /// Commits in the order of the calls' starts. Without a `prepared` value, it deletes the entry.
    pub(super) async fn commit(
        &mut self,
        exchange: &Exchange,
        prepared: Option<CallResult>,
        turn: Turn,
    ) -> FetchReport {
        let Self {
            calls,
            claim,
            queue,
            ..
        } = *self;
        let replica = self.flight.replica.clone();
        let responded_at = calls.node().clock.monotonic();
        // Reserve before releasing the slot, so that an origin that responds faster than a quorum commits
        // cannot fill the memory.
        let bytes = prepared.as_ref().map_or(0, CallResult::bytes);
        let _room = queue.reserve_commit_budget(bytes).await;
        drop(turn);
        claim
            .fills
            .newest
            .fetch_max(self.position, Ordering::Relaxed);
        let _committing = claim.fills.committing.acquire().await;
        let Some(term) = self.commit_term().await else {
            return FetchOutcome::NotLeading.into();
        };
        let has_moved = self.skip_earlier_fills(exchange).await;
        let prepared = prepared.and_then(|prepared| {
            if has_moved {
                self.prepare(exchange)
            } else {
                Some(prepared)
            }
        });
        let response = prepared.unwrap_or_else(|| CallResult::withdrawal(self.times(exchange)));
        // A fill that no reader waits for may join a group.
        let _reader = claim
            .call
            .has_readers()
            .then(|| self.flight.reporter.waiter(|| {}));
        let fill = async |term| {
            let attempt = self.attempt(term);
            attempt
                .fill(&calls.flights, &response, responded_at, self.rules.all)
                .await
        };
        let mut result = fill(term).await;
        // A change of leader has dropped or fenced it. If it was applied after all, it fences its repetition.
        if self.flight.committed().is_none()
            && term != NO_TERM
            && let Some(next) = self.commit_term().await.filter(|next| *next > term)
        {
            result = Box::pin(fill(next)).await;
        }
        claim.fills.revisions.lock().extend(self.flight.committed());
        let Some(FlightResult { report, to_log }) = result else {
            return FetchOutcome::NotLeading.into();
        };
        if let Some(failure) = to_log {
            let _ = commit(&replica, Op::CommitFetch(failure)).await;
        }
        report
    }

    /// Returns the term to commit in, after a brief election, unless a later call has a response.
    async fn commit_term(&self) -> Option<u64> {
        let replica = &self.flight.replica;
        if self.calls.fill_term(replica).is_none() && replica.leader_lost_for().is_none() {
            replica.some_leader(super::ELECTION_WAIT_MAX).await;
        }
        let term = self.calls.fill_term(replica);
        term.filter(|_| !self.claim.fills.is_superseded(self.position))
    }

    /// Moves the call's revision past the fills of earlier calls, as long as nothing else has changed the key.
    /// Returns whether the stored entry has changed by that.
    async fn skip_earlier_fills(&mut self, exchange: &Exchange) -> bool {
        let Self { calls, claim, .. } = *self;
        let replica = &self.flight.replica;
        let fills = claim.fills.revisions.lock().clone();
        let mut tags = self.policy_tags().unwrap_or_default();
        tags.extend(fields::tags(&exchange.response.headers));
        let mut revision = self.revision;
        for fill in fills.into_iter().filter(|fill| *fill > self.revision) {
            if replica.unchanged_until(&claim.key, &tags, revision) + 1 < fill {
                break;
            }
            revision = fill;
        }
        if revision == self.revision {
            return false;
        }
        self.revision = revision;
        self.stored = calls
            .stored_for(&claim.key, &claim.call.request, replica, &self.rules)
            .await;
        true
    }

    /// Builds the entry's new value. Returns `None` unless the response is to be stored, and fits.
    pub(super) fn prepare(&self, exchange: &Exchange) -> Option<CallResult> {
        let response = &exchange.response;
        let is_copy = exchange.verdict == Verdict::Copy;
        if !is_copy && exchange.verdict != Verdict::Store {
            return None;
        }
        let vary_headers = &self.rules.proxy.vary_headers;
        let request = self
            .claim
            .call
            .request
            .for_refresh(|name| response.varies_by(name) || vary_headers.lists(name.as_str()));
        let can_patch = self.flight.replica.supports(Feature::ValuePatches);
        let stored = self
            .stored
            .as_ref()
            .and_then(|stored| stored.response.as_ref());
        let same = stored.filter(|(old, _)| {
            can_patch
                && old.status == response.status
                && old.body == response.body
                && old.matches(&request)
        });
        let fill = Fill {
            key: &self.claim.key,
            request: &request,
            rules: self.store_rules(),
            times: exchange.times,
            source: exchange.source,
            can_patch,
            same_body: same.map(|(_, value)| &value[..]),
        };
        let (fetched, directives) = fill.value(response, is_copy)?;
        let patch = match (&fetched.content, fill.same_body) {
            (Content::Value(new), Some(old)) => Some(ValuePatch::between(old, &new.body)),
            _ => None,
        };
        let attempt = self.attempt(NO_TERM);
        let tags = self.policy_tags().ok()?;
        let mut result = attempt
            .interpret(fetched, directives, &tags, self.times(exchange))
            .ok()?;
        result.patch = patch.filter(|_| attempt.is_patchable(&result));
        result.is_copy = is_copy;
        result.repeats_body =
            same.is_some() && response.status.is_success() && !response.body.is_empty();
        Some(result)
    }

    fn times(&self, exchange: &Exchange) -> CallTimes {
        CallTimes {
            requested_ms: exchange.times.requested_ms,
            began_at: self.began_at,
            latency: self.elapsed(),
            is_conditional: false,
            may_lag: self.was_paused,
        }
    }
}
