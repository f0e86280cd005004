//! Gets a call the right to start: its claim and its turn, and with them the key's entry and the way to the origin.

use std::time::Duration;

use holdfast_fetch::{BRIEF_WAIT, breaker::outage::Observation, flight::turn::Turn};
use holdfast_policy::proxy::FetchFrom;
use holdfast_proto::{
    peer::{
        Claim, ProxiedReply,
        call_origin_request::Request,
        claim::{Kind, Turn as TurnKind},
    },
    timeline::Millis,
};
use holdfast_upstream::http::reverse::Tunnel;

use super::{
    OriginCalls,
    call::{CallOrder, OriginWay, Purpose},
    decide::route::{self, CallSite, ClaimNeed, Endpoint, LeaderPlace, Prospect},
    entry::{KeyEntry, KeyRules},
    leader::{LeaderLink, Patience, known_entry, tunnel_peer},
    table::{ListedCall, Outcome, SharedCall},
    turn::cause_of,
};

/// The longest that a call waits for an election.
const ELECTION_WAIT_MAX: Duration = Duration::from_secs(2);

/// A call's right to start.
pub(super) struct Grant {
    pub(super) link: LeaderLink,
    /// The revision and the log time of the node that has granted it.
    pub(super) revision: u64,
    pub(super) log_time: Millis,
    pub(super) entry: Option<KeyEntry>,
    pub(super) way: OriginWay,
}

impl OriginCalls {
    /// Waits until a call may start. Returns its outcome if it is not to be made.
    pub(super) async fn claim(
        &self,
        order: &CallOrder,
        mut turn: Option<Turn>,
        rules: &KeyRules<'_>,
    ) -> Result<Grant, Outcome> {
        let CallOrder {
            listed,
            shard,
            planned,
            ..
        } = order;
        let key = &listed.key;
        let (mut kind, turn_kind) = order.purpose.claim(rules);
        let site = self.site_of(order, turn_kind, rules).await;
        let need = route::claim_need(&site);
        let stamp = KeyEntry::stamp_of(planned.as_ref());
        listed.call.publish(|progress| progress.is_claiming = true);
        loop {
            let claim = Claim {
                known: Some(known_entry(key, stamp, !shard.is_held)),
                kind: kind.into(),
                turn: turn_kind.into(),
            };
            let on_wait = |awaits_call| self.note_wait(&listed.call, awaits_call, rules);
            let (mut link, reply) = self
                .send_claim(order, claim, need, turn.take(), &on_wait)
                .await
                .ok_or(Outcome::Unavailable)?;
            if reply.fault.is_some() || reply.is_needless {
                link.recycle();
            }
            if let Some(fault) = reply.fault {
                return Err(Outcome::Failed(fault.into(), None));
            }
            let sent = LeaderLink::receive_entry(self, key, shard, &reply);
            let entry = match shard.held() {
                Some(replica) => {
                    if reply.is_needless && sent.is_none() {
                        let _ = replica
                            .wait_for_revision(reply.applied, &replica.deadline(BRIEF_WAIT))
                            .await;
                    }
                    self.entry(key, replica, rules).await
                }
                None if reply.entry.is_some() => sent,
                None => planned.clone().map(|entry| KeyEntry {
                    read_at: reply.now_ms,
                    ..entry
                }),
            };
            if let Some(entry) = entry.as_ref().filter(|_| reply.has_waited) {
                self.observe_other_call(order, entry, rules);
            }
            let is_backing_off = match &reply.backoff {
                Some(backoff) => self.learn_backoff(key, backoff, rules).await,
                None => false,
            };
            if is_backing_off || order.is_for_other_variant(entry.as_ref(), rules) {
                link.end();
                let found = entry.filter(|_| !shard.is_held).map(Box::new);
                return Err(Outcome::Needless {
                    found,
                    has_waited: false,
                });
            }
            if !reply.is_needless {
                if !reply.has_waited {
                    on_wait(false);
                }
                return Ok(Grant {
                    link,
                    revision: reply.applied,
                    log_time: reply.now_ms,
                    entry,
                    way: self.way_of(order, &site, reply.written_in, rules),
                });
            }
            if KeyEntry::stamp_of(entry.as_ref()) != stamp {
                let found = entry.filter(|_| !shard.is_held).map(Box::new);
                return Err(Outcome::Needless {
                    found,
                    has_waited: reply.has_waited,
                });
            }
            // This replica lags, or has a fill that the leader lacks.
            kind = Kind::Forced;
        }
    }

    /// Learns the origin's health from the entry that another node's call has left behind. That call may have
    /// stored a response or a failure.
    fn observe_other_call(&self, order: &CallOrder, entry: &KeyEntry, rules: &KeyRules<'_>) {
        let ListedCall { key, call, .. } = &order.listed;
        let now = self.node().clock.monotonic();
        let waited = now - call.progress().awaits_call_since.unwrap_or(now);
        let began = order.planned.as_ref().map_or(0, |entry| entry.read_at);
        let gate = &self.flights.queues.get(&rules.policy.upstream).gate;
        let is_refilled = KeyEntry::stamp_of(Some(entry))
            != KeyEntry::stamp_of(order.planned.as_ref())
            && !entry.view.is_invalidated();
        let observation = match gate.failures.last(key, Some(&entry.view)) {
            Some(failure) if failure.at_ms < began => None,
            Some(failure) => Observation::of_failure(&failure, began, waited),
            // That call may have begun long before this node's wait, and before a hang.
            None => is_refilled.then(|| {
                let age = entry
                    .read_at
                    .saturating_sub(entry.view.timeline().fetched_at);
                Observation::Answered(Duration::from_millis(age))
            }),
        };
        if let Some(observation) = observation {
            let breakers = &self.flights.breakers;
            breakers.observe(key, rules.policy, Some(&call.request), observation);
        }
    }

    /// Sends a claim to the leader, or else has this node grant it.
    async fn send_claim(
        &self,
        order: &CallOrder,
        claim: Claim,
        need: ClaimNeed,
        turn: Option<Turn>,
        on_wait: &(dyn Fn(bool) + Sync),
    ) -> Option<(LeaderLink, ProxiedReply)> {
        let shard = &order.shard;
        let request = Request::Claim(claim);
        let patience = if need == ClaimNeed::Required {
            Patience::Long
        } else {
            Patience::Brief
        };
        let deadline = self.node().clock.deadline(ELECTION_WAIT_MAX);
        // A refresh has its turn on this node.
        while need != ClaimNeed::None
            && turn.is_none()
            && shard.leader_place(self.node()) != LeaderPlace::Here
        {
            let mut link = LeaderLink::default();
            if let Some(reply) =
                Box::pin(link.ask_leader(self, shard, request.clone(), patience, on_wait)).await
            {
                return Some((link, reply));
            }
            let route = self.node().replicas.route_to(shard.id)?;
            if need == ClaimNeed::Advisory || deadline.has_passed() || route.cut_off_for().is_some()
            {
                break;
            }
            route.next_leader(&deadline).await;
        }
        on_wait(false);
        let mut link = LeaderLink::here(self, shard.held()?, turn);
        let reply = Box::pin(link.ask_here(request, on_wait)).await?;
        Some((link, reply))
    }

    /// Lets a call's readers count the wait for another node's call as time that the origin has had.
    fn note_wait(&self, call: &SharedCall, awaits_call: bool, rules: &KeyRules<'_>) {
        let now = self.node().clock.monotonic();
        let known = call.progress().awaits_call_since;
        let since = awaits_call.then(|| known.unwrap_or(now));
        let is_silent = since.is_some_and(|since| now >= since + rules.http.fetch_timeout());
        if since != known || is_silent != call.progress().is_silent {
            call.publish(|progress| {
                progress.awaits_call_since = since;
                progress.is_silent = is_silent;
            });
        }
        if is_silent {
            call.settled.cancel();
        }
    }

    async fn site_of(&self, order: &CallOrder, turn: TurnKind, rules: &KeyRules<'_>) -> CallSite {
        let CallOrder { listed, shard, .. } = order;
        let limits = rules.proxy.limits;
        let queue = self.flights.queues.get(&rules.policy.upstream);
        let leader = shard.leader_place(self.node());
        let mut regions = rules.http.regions().peekable();
        // One URL may lead to the nearest region by itself.
        let has_regions = regions.peek().is_some();
        let has_local_endpoint = regions.any(|region| region.is_local)
            || (!has_regions && limits.fetch_from == Some(FetchFrom::Region));
        CallSite {
            leader,
            prospect: order.purpose.prospect(),
            holds_shard: shard.is_held,
            restricts_calls: limits.restrict_calls(),
            fetch_from: limits.fetch_from,
            lacks_turn: leader == LeaderPlace::Near
                && cause_of(turn).is_some_and(|cause| !queue.has_turn_for(cause)),
            has_local_endpoint,
            may_have_missed_write: has_regions
                && shard.is_held
                && self
                    .may_have_missed_write(&listed.key, &shard.replica)
                    .await,
        }
    }

    fn way_of(
        &self,
        order: &CallOrder,
        site: &CallSite,
        written_in: String,
        rules: &KeyRules<'_>,
    ) -> OriginWay {
        let endpoint = route::endpoint(site);
        let leader = order
            .shard
            .leader(self.node())
            .filter(|leader| !leader.is_self);
        let peer = leader.zip(self.node().replicas.peers());
        let member = peer.as_ref().filter(|_| endpoint != Endpoint::Nearest);
        OriginWay {
            region: member.and_then(|(leader, peers)| Some(peers.member(leader.id)?.region)),
            written_in: Some(written_in).filter(|region| !region.is_empty()),
            tunnel: peer.map(|(leader, peers)| Tunnel {
                peer: tunnel_peer(peers, leader, order.shard.id, &rules.policy.upstream),
                is_preferred: endpoint == Endpoint::ThroughLeader,
            }),
        }
    }
}

impl CallOrder {
    /// Returns whether an entry that the read has not seen leads it to another key. A response under this one
    /// would be lost, or would replace that of another caller.
    fn is_for_other_variant(&self, entry: Option<&KeyEntry>, rules: &KeyRules<'_>) -> bool {
        let ListedCall { key, call, .. } = &self.listed;
        let is_unseen = matches!(self.purpose, Purpose::Read { .. })
            && KeyEntry::stamp_of(entry) != KeyEntry::stamp_of(self.planned.as_ref());
        entry.filter(|_| is_unseen).is_some_and(|entry| {
            let stored = entry.clone().open_for(key, &call.request, rules);
            (stored.live()).is_some_and(|live| live.other_selection(&call.request).is_some())
        })
    }
}

impl Purpose {
    pub(super) fn prospect(self) -> Prospect {
        match self {
            Self::Read { prospect, .. } => prospect,
            Self::Refresh(..) => Prospect::Reusable,
        }
    }

    /// Returns the kinds of the call's claim and turn.
    fn claim(self, rules: &KeyRules<'_>) -> (Kind, TurnKind) {
        let Self::Read {
            prospect,
            is_forced,
            falls_back,
            is_hurried,
            ..
        } = self
        else {
            return (Kind::Forced, TurnKind::Unspecified);
        };
        let kind = match prospect {
            Prospect::Reusable if is_forced => Kind::Forced,
            Prospect::Reusable => Kind::Shared,
            Prospect::Unreusable | Prospect::Private => Kind::Unspecified,
        };
        let skips_queue = prospect == Prospect::Private || is_hurried;
        let turn = if skips_queue && !rules.proxy.limits.restrict_calls() {
            TurnKind::Unqueued
        } else if falls_back {
            TurnKind::Revalidation
        } else {
            TurnKind::Miss
        };
        (kind, turn)
    }
}
