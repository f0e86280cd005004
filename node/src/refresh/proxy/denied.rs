//! Lets the upstream's [`Denials`](crate::refresh::denials::Denials) decide whether a 403, 404, 410 or 451 ends a
//! stored response. The caller gets the origin's answer in any case.

use std::time::Duration;

use holdfast_proto::{
    peer::{Withdrawn, commit_fetch},
    v1::FailureClass,
};
use holdfast_raft::Replica;

use super::{
    Disposition, EntryRef, Fault, OriginCalls, ProxyRead, Reply, StoredUse,
    exchange::Exchange,
    fill::Call,
    plan::{KeyRules, Stored},
    table::Received,
};
use crate::{
    refresh::{
        BRIEF_WAIT, Failure, FetchOutcome, FetchReport,
        denials::{DenialVerdict, is_denial_status},
        failover::NO_TERM,
    },
    upstream::http::reverse::{judged_status, withdraws},
};

/// A larger denial is not kept in memory until it is confirmed. It then only deletes the stored response.
const REMOVAL_BYTES_MAX: usize = 4 << 10;
const REMOVAL_POLL: Duration = Duration::from_millis(5);

impl Call<'_> {
    /// Returns what a response means for the stored one, or `None` unless it denies that.
    pub(super) async fn judge_denial(&mut self, exchange: &Exchange) -> Option<DenialVerdict> {
        let Self { calls, claim, .. } = *self;
        if !self.may_be_passing_denial(exchange) {
            return None;
        }
        // A demotion refers to the committed entry, and must follow the fills of earlier calls.
        let replica = self.flight.replica.clone();
        let _ = replica
            .deadline(BRIEF_WAIT)
            .limit(calls.flush_key(&claim.key))
            .await;
        self.skip_own_fills(exchange);
        let stored = calls.stored_for(&claim.key, &claim.call.request, &replica, &self.rules);
        self.stored = stored.await;
        let live = self.live().filter(|live| is_good(live))?;
        if live.pending.is_some() {
            return Some(DenialVerdict::Confirmed);
        }
        claim.fills.as_newest(self.position, || ())?;
        let attempt = self.attempt(calls.fill_term(&replica));
        let is_small = |bytes| exchange.unread.is_none() && bytes <= REMOVAL_BYTES_MAX;
        let removal = match self.prepare(exchange) {
            Some(denial) if is_small(denial.bytes()) => attempt.result(&denial, Duration::ZERO).0,
            _ => commit_fetch::Result::Withdrawn(Withdrawn::default()),
        };
        let status = exchange.response.status.as_u16().into();
        let verdict = attempt
            .doubt(&calls.flights, &live.view, status, removal)
            .await;
        if let Some(revision) = self.flight.committed() {
            claim.record_commit(revision);
        }
        Some(verdict)
    }

    /// Gives the call's own reader a denial that has only demoted the stored response.
    pub(super) fn relay_denial(&self, exchange: &Exchange) -> FetchReport {
        self.calls.state().errors.set(&self.claim.key, None);
        let demoted = self.live().map(|stored| stored.view.changed());
        self.claim.call.respond(Received {
            revision: self.flight.committed().or(demoted),
            ..self.received(exchange, Disposition::Unshared)
        });
        let status = exchange.response.status.as_u16().into();
        FetchOutcome::Failed(Failure::denial(status, self.flight.replica.now())).into()
    }

    /// Reports that the origin works, unless a later call of the key already has another answer.
    pub(super) fn note_success(&self, exchange: &Exchange) {
        if exchange.response.status.as_u16() < 400 && !self.claim.fills.is_superseded(self.position)
        {
            self.attempt(NO_TERM)
                .note_success(&self.calls.flights, self.began);
        }
    }

    /// Returns false for the denials whose effect a setting, or the caller's own credential, decides.
    fn may_be_passing_denial(&self, exchange: &Exchange) -> bool {
        let KeyRules {
            proxy, explicit, ..
        } = self.rules;
        let status = judged_status(exchange.response.status, &exchange.response.headers);
        let is_callers = self.claim.call.request.is_private();
        is_denial_status(status.as_u16().into())
            && !withdraws(status, &proxy.withdraw_on, is_callers)
            && !(explicit.on_not_found && matches!(status.as_u16(), 404 | 410))
            && self.live().is_some_and(is_good)
    }
}

impl OriginCalls {
    /// Keeps a read that has failed from falling back on a response that the origin has denied.
    pub(super) async fn enforce_denial(
        &self,
        read: &ProxyRead,
        replica: &Replica,
        rules: &KeyRules<'_>,
        reply: &mut Reply,
    ) {
        let Reply::Failed { fault, entry, .. } = reply else {
            return;
        };
        let denials = &self.flights.queues.get(&rules.policy.upstream).denials;
        if fault.is_rejection() || read.fallback == StoredUse::AtOnce {
            return;
        }
        if fault.is_called {
            denials.failed();
        } else {
            denials.confirm(&read.key);
        }
        if let Some(status) = denials.confirmed_status(&read.key) {
            self.flights.hasten_removals();
            let removed = async {
                while denials.confirmed_status(&read.key).is_some() {
                    tokio::time::sleep(REMOVAL_POLL).await;
                }
            };
            if replica.deadline(BRIEF_WAIT).limit(removed).await.is_err() {
                *reply = Fault {
                    class: FailureClass::Status,
                    status,
                    ..*fault
                }
                .into();
                return;
            }
        }
        // The reader's node may not have applied a removal that followed the read's look at the entry.
        if let Some(EntryRef::Logged(seen)) = entry
            && let Ok(now) = replica.peek(&read.key).await
            && now.as_ref().is_none_or(|view| view.failure().is_none())
        {
            *seen = now.map_or_else(|| replica.applied().revision, |view| view.changed());
        }
    }
}

fn is_good(stored: &Stored) -> bool {
    stored
        .live()
        .is_some_and(|response| response.status.as_u16() < 400)
}
