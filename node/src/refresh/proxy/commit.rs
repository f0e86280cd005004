//! Commits a call's response, in the order in which the key's calls have started.

use std::time::Duration;

use holdfast_proto::peer::{ValuePatch, command::Op};
use holdfast_raft::View;
use tokio::sync::SemaphorePermit;

use super::{exchange::Exchange, fill::Call, turn::Turn};
use crate::{
    refresh::{
        BRIEF_WAIT, FetchOutcome, FetchReport, ROUNDING_MS, catch_up, commit,
        failover::NO_TERM,
        fetch::flight::{
            attempt::FlightResult,
            call::{CallResult, CallTimes},
        },
    },
    upstream::{
        Content,
        http::reverse::{Fill, ProxyRequest, Verdict, fields},
    },
};

/// A commit is repeated after a change of leader, or after an older fill has fenced it.
const ATTEMPTS: usize = 3;

impl Call<'_> {
    /// Commits in the order of the calls' starts. Without a `prepared` value, it deletes the entry. Without a
    /// leader, the result stays in the overlay.
    pub(super) async fn commit(
        &mut self,
        exchange: &Exchange,
        prepared: Option<CallResult>,
        responded_at: Duration,
        room: Option<SemaphorePermit<'_>>,
        turn: Turn,
    ) -> FetchReport {
        let Self {
            calls,
            claim,
            queue,
            ..
        } = *self;
        let replica = self.flight.replica.clone();
        // Reserve before releasing the slot, so that an origin that responds faster than a quorum commits
        // cannot fill the memory.
        let bytes = prepared.as_ref().map_or(0, CallResult::bytes);
        let _room = match room {
            Some(room) => Some(room),
            None => queue.reserve_commit_budget(bytes).await,
        };
        drop(turn);
        let _committing = claim.fills.committing.acquire().await;
        let mut response = prepared.unwrap_or_else(|| CallResult::withdrawal(self.times(exchange)));
        let mut has_moved = self.skip_own_fills(exchange);
        let mut term = calls.fill_term(&replica);
        let mut result = None;
        for _ in 0..ATTEMPTS {
            if claim.fills.is_superseded(self.position) {
                break;
            }
            // A patch or a revalidation must refer to the committed entry.
            let is_unlogged = self
                .stored
                .as_ref()
                .is_some_and(|stored| stored.pending.is_some());
            if term != NO_TERM && (has_moved || is_unlogged) && !response.control.no_store {
                Box::pin(self.prepare_again(exchange, &mut response)).await;
            }
            // A fill that no reader waits for may join a group.
            let reader = claim
                .call
                .has_readers()
                .then(|| self.flight.reporter.waiter(|| {}));
            // The leader counts the response's age from its own stamp.
            let mut lead = calls.node().time_to_leader(&replica);
            if response.commit_within.is_some() {
                // Rounding must not move the fetch behind the reads of its pending fill.
                lead += Duration::from_millis(ROUNDING_MS);
            }
            let responded_at = responded_at.saturating_sub(lead);
            let attempt = self.attempt(term);
            result = attempt
                .fill(&calls.flights, &response, responded_at, self.rules.all)
                .await;
            drop(reader);
            if self.flight.committed().is_some() || term == NO_TERM {
                break;
            }
            // If the commit was applied after all, it fences its repetition.
            let next_term = calls.fill_term(&replica);
            let is_same_term = next_term == term;
            term = next_term;
            if is_same_term && replica.leads().is_none() {
                // This replica may lack the fill that has fenced this one.
                let _ = Box::pin(catch_up(&replica, BRIEF_WAIT)).await;
            }
            has_moved = self.skip_older_fills(&response);
            if is_same_term && !has_moved {
                break;
            }
            response.commit_within = None;
        }
        if let Some(revision) = self.flight.committed() {
            claim.record_commit(revision);
        }
        let Some(FlightResult { report, to_log }) = result else {
            return FetchOutcome::NotLeading.into();
        };
        if let Some(failure) = to_log {
            let _ = commit(&replica, Op::CommitFetch(failure)).await;
        }
        report
    }

    /// Moves the call's fence past the fills of this node's earlier calls, as long as nothing else has written
    /// the key. Returns whether there were any.
    pub(super) fn skip_own_fills(&mut self, exchange: &Exchange) -> bool {
        let fills = self.claim.call.older_fills();
        if fills.is_empty() {
            return false;
        }
        let began = self.revision;
        let mut tags = self.policy_tags().unwrap_or_default();
        tags.extend(fields::tags(&exchange.response.headers));
        let key = &self.claim.key;
        let replica = &self.flight.replica;
        for fill in fills.into_iter().filter(|fill| *fill > began) {
            let fence = self.stale_after.unwrap_or(self.revision);
            if replica.unchanged_until(key, &tags, self.revision) + 1 >= fill {
                self.revision = fill;
            } else if replica.unwritten_until(key, &tags, fence) + 1 >= fill {
                self.stale_after = Some(fill);
            } else {
                break;
            }
        }
        self.revision > began || self.stale_after.is_some()
    }

    /// Like [`Self::skip_own_fills`], for the older responses that other nodes have committed.
    fn skip_older_fills(&mut self, response: &CallResult) -> bool {
        let fetched_at = response.fetched_at();
        let mut last = None;
        let is_older = |other: &View| {
            let is_older = other.timeline().fetched_at + ROUNDING_MS < fetched_at;
            last = last.max(is_older.then(|| other.changed()));
            is_older
        };
        let replica = &self.flight.replica;
        replica.unchanged_except_until(&self.claim.key, &response.tags, self.revision, is_older);
        self.revision = last.unwrap_or(self.revision);
        last.is_some()
    }

    /// Builds the value again, from the entry that is committed now.
    async fn prepare_again(&mut self, exchange: &Exchange, response: &mut CallResult) {
        let key = &self.claim.key;
        let request = &self.claim.call.request;
        let stored =
            self.calls
                .stored_for_as(None, key, request, &self.flight.replica, &self.rules);
        self.stored = stored.await;
        *response = match self.prepare(exchange) {
            // The wait since the response is counted at the commit.
            Some(prepared) => CallResult {
                took: response.took,
                answered_at: response.answered_at,
                commit_within: response.commit_within,
                ..prepared
            },
            None => CallResult::withdrawal(self.times(exchange)),
        };
    }

    /// Builds the entry's new value. Returns `None` unless the response is to be stored, and fits.
    pub(super) fn prepare(&self, exchange: &Exchange) -> Option<CallResult> {
        let response = &exchange.response;
        let is_copy = exchange.verdict == Verdict::Copy;
        if !is_copy && exchange.verdict != Verdict::Store {
            return None;
        }
        let vary_headers = &self.rules.proxy.vary_headers;
        let sent = &self.claim.call.request;
        // A 304 does not show that this caller would get the same body: two tenants' ETags may be equal.
        let original = exchange.is_confirmation.then(|| response.request());
        let original = original.flatten().map(|original| ProxyRequest {
            caller: sent.caller.clone(),
            ..original
        });
        let request = original
            .as_ref()
            .unwrap_or(sent)
            .for_refresh(|name| response.varies_by(name) || vary_headers.lists(name.as_str()));
        let stored = self
            .stored
            .as_ref()
            .and_then(|stored| stored.response.as_ref());
        let same = stored.filter(|(old, _)| {
            old.status == response.status && old.body == response.body && old.matches(&request)
        });
        let fill = Fill {
            key: &self.claim.key,
            request: &request,
            rules: self.store_rules(),
            times: exchange.times,
            source: exchange.source,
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
