//! Reports calls to their upstream's [`Denials`](crate::denials::Denials), and acts on its decisions.
//!
//! A key's flight calls [`CallContext::answer_denial`]. A proxy's call relays the origin's response itself, and
//! uses the parts: `note_success`, `note_outage` and `doubt`.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt as _, stream};
use holdfast_policy::{Matched, OnNotFound, rules::Rules};
use holdfast_proto::{
    Key,
    peer::{self, CommitFetch, command::Op, commit_fetch, outcome},
    timeline::{FOREVER, Millis},
    v1::FailureClass,
};
use holdfast_raft::View;
use holdfast_upstream::{CacheDirectives, FetchFailed, directives::millis, http::reverse::is_copy};

use super::{
    Flights,
    call_context::{CallContext, FlightResult},
    result::CallResult,
};
use crate::{
    breaker::health::indicates_outage,
    commands::commit,
    context::NO_TERM,
    denials::{Denial, DenialVerdict, is_denial_status},
    failure::Failure,
    outcome::FetchOutcome,
    queue::FetchQueue,
};

/// How often unconfirmed denials are checked for their end, and failed removals are repeated.
const SETTLE_EVERY: Duration = Duration::from_secs(1);
/// The removals that are committed at once.
const REMOVALS_MAX: usize = 256;

impl CallContext<'_> {
    /// Records that the call, which began at the monotonic time `began`, got a value or a 304.
    pub fn note_success(&self, flights: &Flights, began: Duration) {
        flights.note_success(self.queue, &self.flight.key, began);
    }

    /// Records that the call met an outage. Returns an earlier denial that rules out the stored value as a
    /// fallback.
    pub fn note_outage(&self, flights: &Flights) -> Option<Denial> {
        if self.queue.denials.failed() {
            flights.denials_changed.notify_one();
        }
        self.queue.denials.confirmed(&self.flight.key)
    }

    /// Records a denial of the `live` value, and demotes that if the verdict is `Doubted`. If the denial is
    /// confirmed without another call, `removal` is committed then. It stays in memory, so it must be small.
    pub async fn doubt(
        &self,
        flights: &Flights,
        live: &View,
        status: u32,
        began_at: Millis,
        removal: commit_fetch::Result,
    ) -> DenialVerdict {
        let denial = Denial {
            status,
            at: self.node.clock.monotonic(),
            began_at,
            version: live.version(),
            removal,
        };
        let verdict = self.queue.denials.denied(&self.flight.key, denial);
        flights.denials_changed.notify_one();
        match verdict {
            // The overlay cannot demote a value, and leaves the stored one alone.
            DenialVerdict::Doubted if self.term == NO_TERM => return DenialVerdict::Confirmed,
            // The leader is out of reach, and would know nothing of this node's doubt.
            DenialVerdict::Doubted
                if self.flight.replica.leads().is_none() && !self.queue.denials.denies_all() =>
            {
                return DenialVerdict::Confirmed;
            }
            DenialVerdict::Doubted => {
                self.queue.gate.failures.forget(&self.flight.key);
                if !is_demoted(live) || live.failure().is_some() {
                    self.write(self.demotion(live)).await;
                }
            }
            DenialVerdict::Confirmed | DenialVerdict::CredentialRefused => {}
        }
        verdict
    }

    /// Returns the result of a failed call whose waiters get a denial, or `None` if they get the stored value.
    pub(super) async fn answer_denial(
        &self,
        flights: &Flights,
        failed: &FetchFailed,
        matched: &Matched<'_>,
        rules: &Rules,
    ) -> Option<FlightResult> {
        let key = &self.flight.key;
        let not_found = CallResult {
            tags: matched.tags(key)?,
            answered_at: self.flight.replica.now(),
            ..CallResult::default()
        };
        if indicates_outage(failed) {
            let denial = self.note_outage(flights)?;
            let age = self.node.clock.monotonic().saturating_sub(denial.at);
            let earlier = CallResult {
                answered_at: not_found.answered_at.saturating_sub(millis(age)),
                ..not_found
            };
            let outcome = self.denial_outcome(denial.status, &earlier);
            return Some(earlier.report(outcome).into());
        }
        let live = self.live.filter(|live| !live.is_negative())?;
        let status = failed.status;
        let is_denial = failed.class == FailureClass::Status
            && is_denial_status(status)
            && failed.retry_after.is_none();
        if !is_denial || self.keeps_denied_value(rules) {
            return None;
        }
        let is_stored = is_not_found(status) && self.refusal(&not_found).is_none();
        let removal = if is_stored {
            self.result(&not_found, Duration::ZERO).0
        } else {
            commit_fetch::Result::Withdrawn(peer::Withdrawn::default())
        };
        match self
            .doubt(
                flights,
                live,
                status,
                not_found.answered_at,
                removal.clone(),
            )
            .await
        {
            DenialVerdict::CredentialRefused => return None,
            DenialVerdict::Doubted => {}
            DenialVerdict::Confirmed if is_stored || self.term == NO_TERM => {
                let now = self.node.clock.monotonic();
                let removal = CallResult {
                    control: CacheDirectives {
                        no_store: !is_stored,
                        ..Default::default()
                    },
                    ..not_found.clone()
                };
                let result = self.keep(flights, &removal, now, rules).await;
                if is_stored && result.is_some() {
                    return result;
                }
            }
            DenialVerdict::Confirmed => {
                self.queue.gate.failures.forget(key);
                self.write(removal).await;
            }
        }
        Some(self.denial_outcome(status, &not_found).into())
    }

    /// Returns whether the key's value outlasts every denial. A standby may only lag, and cachish serves its
    /// last value whatever its source answers.
    fn keeps_denied_value(&self, rules: &Rules) -> bool {
        let cachish_keys = &rules.policy_set().node.cachish_keys;
        (self.explicit.on_not_found && self.policy.on_not_found == OnNotFound::KeepOld)
            || self.upstream.standby_misses().is_some()
            || cachish_keys.contains(self.flight.key.as_bytes())
    }

    fn denial_outcome(&self, status: u32, not_found: &CallResult) -> FetchOutcome {
        if !is_not_found(status) {
            return FetchOutcome::Failed(Failure::denial(status, self.flight.replica.now()));
        }
        let mut outcome = self.unstored_not_found(not_found);
        // The flight's own demotion does not make its response outdated.
        if let FetchOutcome::Unstored { started, .. } = &mut outcome
            && !self.flight.is_overtaken()
        {
            *started = self.flight.committed().unwrap_or(self.started);
        }
        outcome
    }

    /// Builds the commit that ends the value's freshness and stale window, and keeps its age and expiry.
    fn demotion(&self, live: &View) -> commit_fetch::Result {
        let timeline = live.timeline();
        let now = self.flight.replica.now();
        let lifetime = peer::Lifetime {
            stale_if_error_ms: timeline.expires_in(now).unwrap_or(FOREVER),
            keep_ms: timeline.keep,
            ..peer::Lifetime::default()
        };
        commit_fetch::Result::Revalidated(peer::Revalidated {
            lifetime: Some(lifetime),
            took_ms: timeline.age(now),
            content_hash: live.content_hash(),
            directives: live.directives().map(Box::new),
            source: live.source(),
            ..peer::Revalidated::default()
        })
    }

    /// Commits a demotion or a removal. If that fails, the next denial repeats it.
    async fn write(&self, result: commit_fetch::Result) {
        match commit(&self.flight.replica, Op::CommitFetch(self.commit(result))).await {
            Ok(Some(outcome::Result::Done(done))) => {
                self.flight.set_committed(done.revision);
                if done.is_overtaken {
                    self.flight.set_overtaken();
                }
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "cannot record that the origin denies a value"),
        }
    }
}

impl Flights {
    /// Like [`CallContext::note_success`], for a call of any node.
    pub fn note_success(&self, queue: &FetchQueue, key: &Key, began: Duration) {
        if queue
            .denials
            .succeeded(key, began, self.node.clock.monotonic())
        {
            self.denials_changed.notify_one();
        }
    }

    /// Has the values whose denial is confirmed removed now.
    pub fn hasten_removals(&self) {
        self.denials_changed.notify_one();
    }

    /// Fetches demoted values again, and removes those whose denial is confirmed.
    pub(crate) async fn settle_denials(self: &Arc<Self>) {
        loop {
            let queues = Arc::clone(&self.queues.all());
            for queue in queues.values() {
                let work = queue.denials.take_work(self.node.clock.monotonic());
                for key in &work.refetch {
                    // Only its caller has the credential for such a response.
                    if !self.node.rules.load().policy_set().is_callers(key) {
                        self.refetch_changed(key);
                    }
                }
                let remove = |(key, denial)| self.remove_denied(queue, key, denial);
                let removals = stream::iter(work.remove);
                removals.for_each_concurrent(REMOVALS_MAX, remove).await;
            }
            let changed = self.denials_changed.notified();
            if queues.values().all(|queue| queue.denials.is_empty()) {
                changed.await;
            } else {
                let _ = tokio::time::timeout(SETTLE_EVERY, changed).await;
            }
        }
    }

    async fn remove_denied(&self, queue: &FetchQueue, key: Key, denial: Denial) {
        let Some(replica) = self.node.replica_of(&key) else {
            return queue.denials.forget(&key);
        };
        let started = replica.applied().revision;
        let (Some(leader), Ok(stored)) = (replica.leader(), replica.peek(&key).await) else {
            return;
        };
        if stored.is_some_and(|view| view.version() == denial.version && is_demoted(&view)) {
            let mut removal = denial.removal;
            let waited_ms = millis(self.node.clock.monotonic().saturating_sub(denial.at));
            // The record may have returned since the denial, so this late answer may only serve an outage.
            let expire = |took_ms: &mut u64, lifetime: &mut Option<peer::Lifetime>| {
                *took_ms += waited_ms;
                *lifetime = lifetime.map(|lifetime| peer::Lifetime {
                    stale_if_error_ms: lifetime.stale_if_error_ms,
                    ..peer::Lifetime::default()
                });
            };
            match &mut removal {
                commit_fetch::Result::NotFound(answer) => {
                    expire(&mut answer.took_ms, &mut answer.lifetime);
                }
                // A copy is never served otherwise.
                commit_fetch::Result::Fetched(answer) if !is_copy(&answer.content_type) => {
                    expire(&mut answer.took_ms, &mut answer.lifetime);
                }
                _ => {}
            }
            let is_withdrawal = matches!(removal, commit_fetch::Result::Withdrawn(_));
            let op = Op::CommitFetch(CommitFetch {
                key: key.clone().into(),
                fetch_started_revision: started,
                term: leader.term,
                result: Some(removal),
                fetched_by: replica.node_id(),
            });
            let Ok(Some(outcome::Result::Done(done))) = commit(&replica, op).await else {
                return;
            };
            if is_withdrawal {
                self.proxies
                    .note_withdrawal(replica.shard(), done.revision, denial.began_at);
            }
        }
        queue.denials.forget(&key);
    }
}

fn is_not_found(status: u32) -> bool {
    matches!(status, 404 | 410)
}

fn is_demoted(view: &View) -> bool {
    view.is_invalidated() && view.timeline().stale_while_revalidate == 0
}
