//! Lets the upstream's [`Denials`](holdfast_fetch::denials::Denials) decide whether a 403, 404, 410 or 451 ends a
//! stored response. The caller gets the origin's answer in any case.
//!
//! The leader keeps the doubts, so a node asks it about a denial, and before it falls back on a response in doubt.

use std::{sync::Arc, time::Duration};

use holdfast_fetch::{
    BRIEF_WAIT, Failure, FetchOutcome, FetchReport, Need,
    denials::{DenialVerdict, is_denial_status},
    flight::call_context::CallContext,
    queue::{Flight, FlightRequest},
};
use holdfast_policy::proxy::Disposition;
use holdfast_proto::{
    Key, Revision,
    peer::{
        FallbackQuery, ProxiedReply, call_origin_request::Request,
        proxied_reply::Result as FillResult,
    },
};
use holdfast_raft::Replica;
use holdfast_upstream::http::reverse::{judged_status, withdraws};

use super::{
    EntryRef, Fault, OriginCalls,
    call::Call,
    commit::KeyFill,
    decide::{route::LeaderPlace, store::FillOrder},
    entry::{KeyEntry, KeyRules, KeyShard, Stored},
    leader::{LeaderLink, Patience, known_entry},
    send::JudgedResponse,
    table::Received,
};

/// A larger denial is not kept in memory until it is confirmed. It then only deletes the stored response.
const REMOVAL_BYTES_MAX: usize = 4 << 10;
const REMOVAL_POLL: Duration = Duration::from_millis(5);

impl Call<'_> {
    /// Returns what a response means for the stored one and the revision of its demotion, or `None` unless it
    /// denies that.
    pub(super) async fn judge_denial(
        &self,
        judged: &JudgedResponse,
    ) -> Option<(DenialVerdict, Option<Revision>)> {
        let Self {
            calls,
            listed,
            shard,
            ..
        } = self;
        if !self.may_be_passing_denial(judged) {
            return None;
        }
        listed
            .call
            .publish(|progress| progress.is_committing = true);
        // The leader must have the fills of this node's earlier calls.
        let _ = shard
            .replica
            .deadline(BRIEF_WAIT)
            .limit(calls.flights.fills().flush_key(&listed.key))
            .await;
        let is_small = |bytes| judged.unread.is_none() && bytes <= REMOVAL_BYTES_MAX;
        let removal = self
            .prepare(judged)
            .filter(|denial| is_small(denial.bytes()));
        let removal = self.fill_of(removal.as_ref());
        let status = judged.response.status.as_u16().into();
        let request = Request::Denial(removal.whole().unwrap_or(removal).to_message(status, None));
        let reply = calls.ask_once(shard, request, true).await?;
        let verdict = match reply.result() {
            FillResult::DenialDoubted => DenialVerdict::Doubted,
            FillResult::CredentialRefused => DenialVerdict::CredentialRefused,
            _ => DenialVerdict::Confirmed,
        };
        Some((verdict, (reply.applied > 0).then_some(reply.applied)))
    }

    /// Gives the call's own reader a denial that has only demoted the stored response.
    pub(super) fn relay_denial(
        &self,
        judged: &JudgedResponse,
        revision: Option<Revision>,
    ) -> FetchReport {
        self.calls.state().errors.set(&self.listed.key, None);
        self.queue.gate.failures.forget(&self.listed.key);
        self.listed.call.respond(Received {
            revision,
            ..self.received(judged, Disposition::Unshared)
        });
        let status = judged.response.status.as_u16().into();
        FetchOutcome::Failed(Failure::denial(status, self.flight.replica.now())).into()
    }

    /// Returns false for the denials whose effect a setting, or the caller's own credential, decides.
    fn may_be_passing_denial(&self, judged: &JudgedResponse) -> bool {
        let KeyRules {
            proxy, explicit, ..
        } = self.rules;
        let status = judged_status(judged.response.status, &judged.response.headers);
        let is_callers = self.listed.call.request.is_private();
        is_denial_status(status.as_u16().into())
            && !withdraws(status, &proxy.withdraw_on, is_callers)
            && !(explicit.on_not_found && matches!(status.as_u16(), 404 | 410))
            && self.live().is_some_and(is_good)
    }
}

impl OriginCalls {
    /// Finds the entry for a read that an outage has failed. Fails if the origin has denied the stored response.
    pub(super) async fn find_fallback(
        &self,
        key: &Key,
        shard: &KeyShard,
        planned: Option<&KeyEntry>,
        fault: Fault,
    ) -> Result<Option<EntryRef>, Fault> {
        let may_be_demoted = planned.is_some_and(|entry| entry.view.is_invalidated());
        // The leader may have a later response, which another node has fetched.
        let may_be_behind = fault.is_called && shard.leader_place(self.node()) == LeaderPlace::Near;
        if shard.is_held
            && planned.is_none()
            && self.flights.failover.pending(&shard.replica, key).is_none()
        {
            // A commit on this node may yet bring an entry.
            let _ = shard
                .replica
                .deadline(BRIEF_WAIT)
                .limit(self.flights.fills().flush_key(key))
                .await;
        }
        let query = Request::Fallback(FallbackQuery {
            known: Some(known_entry(key, KeyEntry::stamp_of(planned), false)),
            is_called: fault.is_called,
        });
        let reply = self
            .ask_once(shard, query, may_be_demoted || may_be_behind)
            .await
            .unwrap_or_default();
        if let Some(denial) = reply.fault {
            return Err(Fault {
                class: denial.class(),
                status: denial.status,
                ..fault
            });
        }
        Ok(match LeaderLink::receive_entry(self, key, shard, &reply) {
            // The overlay has it now.
            Some(_) if shard.is_held => None,
            Some(entry) => Some(entry.reference()),
            None if reply.entry.is_some() => Some(EntryRef::Logged(reply.applied)),
            None => planned.filter(|_| !shard.is_held).map(KeyEntry::reference),
        })
    }

    /// Judges the denial of a key's entry, and demotes that while the denial is in doubt.
    pub(super) async fn doubt(
        &self,
        replica: &Arc<Replica>,
        removal: KeyFill,
        status: u32,
        rules: &KeyRules<'_>,
    ) -> (DenialVerdict, Option<Revision>) {
        let key = &removal.key;
        // A demotion refers to the committed entry.
        let _ = replica
            .deadline(BRIEF_WAIT)
            .limit(self.flights.fills().flush_key(key))
            .await;
        let (order, revision) = self.order_of(replica, &removal).await;
        let entry = self.entry(key, replica, rules).await;
        let is_demotable = |entry: &KeyEntry| {
            entry.is_live() && entry.pending.is_none() && order <= FillOrder::Invalidated
        };
        let Some(entry) = entry.filter(is_demotable) else {
            return (DenialVerdict::Confirmed, None);
        };
        let flight = Flight::detached(FlightRequest::new(key, replica, 0, Need::Anew));
        let queue = self.flights.queues.get(&rules.policy.upstream);
        let context = CallContext {
            term: KeyShard::held_by(replica).term(self.node()),
            ..rules.context(self.node(), &flight, &queue, revision, Some(&entry))
        };
        let verdict = context
            .doubt(
                &self.flights,
                &entry.view,
                status,
                removal.started_at,
                removal.result.clone(),
            )
            .await;
        (verdict, flight.committed().or(Some(entry.view.changed())))
    }

    /// Ends the doubts that an outage settles. Returns the status of a denial whose response is still stored.
    pub(super) async fn enforce_denial(
        &self,
        key: &Key,
        replica: &Replica,
        is_called: bool,
        rules: &KeyRules<'_>,
    ) -> Option<u32> {
        let denials = &self.flights.queues.get(&rules.policy.upstream).denials;
        let has_removals = if is_called {
            denials.failed()
        } else {
            denials.confirm(key)
        };
        if has_removals {
            self.flights.hasten_removals();
        }
        let deadline = replica.deadline(BRIEF_WAIT);
        while denials.confirmed_status(key).is_some() && !deadline.has_passed() {
            tokio::time::sleep(REMOVAL_POLL).await;
        }
        denials.confirmed_status(key)
    }

    /// Sends a request that holds nothing to the leader if that `is_wanted`. This node answers it otherwise.
    async fn ask_once(
        &self,
        shard: &KeyShard,
        request: Request,
        is_wanted: bool,
    ) -> Option<ProxiedReply> {
        let mut link = LeaderLink::default();
        if is_wanted
            && let Some(reply) =
                Box::pin(link.ask_leader(self, shard, request.clone(), Patience::Brief, &|_| {}))
                    .await
        {
            link.recycle();
            return Some(reply);
        }
        Box::pin(LeaderLink::here(self, shard.held()?, None).ask_here(request, &|_| {})).await
    }
}

fn is_good(stored: &Stored) -> bool {
    stored
        .live()
        .is_some_and(|response| response.status.as_u16() < 400)
}
