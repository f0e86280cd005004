//! Answers the requests of one node's calls, in turn. It holds their claim and their turn.

use std::{pin::pin, sync::Arc, time::Duration};

use holdfast_fetch::{PendingFill, denials::DenialVerdict, flight::turn::Turn};
use holdfast_proto::{
    Key,
    peer::{
        CallProgress, Claim, FallbackQuery, FetchRefused, KnownEntry, LeaderEntry, ProxiedFill,
        ProxiedReply,
        call_origin_request::Request,
        claim::{Kind, Turn as TurnKind},
        proxied_reply::Result as FillResult,
    },
    timeline::Phase,
    v1::FailureClass,
};
use holdfast_raft::Replica;
use holdfast_upstream::http::reverse::is_copy;
use tokio::sync::oneshot;

use super::{
    KEEPALIVE_INTERVAL,
    claims::{HeldClaim, OtherClaim},
};
use crate::calls::{
    Fault, OriginCalls,
    commit::{FillOutcome, KeyFill},
    entry::{KeyEntry, KeyRules, KeyShard},
    turn::cause_of,
};

pub(super) struct Session {
    calls: OriginCalls,
    replica: Arc<Replica>,
    /// The node whose calls these are.
    from: u64,
    claim: Option<HeldClaim>,
    turn: Option<Turn>,
    /// The key of the present call, and the monotonic time at which it was granted.
    call: Option<(Key, Duration)>,
}

impl Session {
    pub(super) fn new(
        calls: &OriginCalls,
        replica: &Arc<Replica>,
        from: u64,
        turn: Option<Turn>,
    ) -> Self {
        Self {
            calls: calls.clone(),
            replica: replica.clone(),
            from,
            claim: None,
            turn,
            call: None,
        }
    }

    pub(super) fn leads(&self) -> bool {
        self.replica.leads().is_some()
    }

    pub(super) fn holds_nothing(&self) -> bool {
        self.claim.is_none() && self.turn.is_none()
    }

    /// Returns `None` for a key that this node's settings or shard lack. While a claim waits for another node's
    /// running call, `on_wait` is told so again and again.
    pub(super) async fn answer(
        &mut self,
        request: Request,
        on_wait: &(dyn Fn(bool) + Sync),
    ) -> Option<ProxiedReply> {
        let rules = self.calls.node().rules.load_full();
        let shard = self.replica.shard();
        let calls = self.calls.clone();
        let rules_of = |key: &Key| {
            let is_here = calls.node().replicas.route(key)?.shard() == shard;
            KeyRules::of(&rules, key).filter(|_| is_here)
        };
        // A slice would keep the whole message alive.
        let key_of = |known: &KnownEntry| Key::new(known.key.to_vec()).ok();
        let answered = match request {
            Request::Turn(url) => {
                let rules = KeyRules::of(&rules, &Key::new(url).ok()?)?;
                self.take_turn(&rules, TurnKind::Unqueued)
                    .await
                    .map(|()| ProxiedReply::default())
            }
            Request::Claim(claim) => {
                let key = key_of(claim.known.as_ref()?)?;
                self.grant(&key, &claim, &rules_of(&key)?, on_wait).await
            }
            Request::Progress(progress) => Ok(self.note_progress(progress)),
            Request::Fill(message) => {
                let within = message.commit_within_ms.map(Duration::from_millis);
                let has_succeeded = message.status < 400;
                let fill = KeyFill::of_message(message)?;
                let rules = rules_of(&fill.key)?;
                Ok(self.take_fill(fill, within, has_succeeded, &rules).await)
            }
            Request::Denial(message @ ProxiedFill { status, .. }) => {
                let fill = KeyFill::of_message(message)?;
                let rules = rules_of(&fill.key)?;
                let (verdict, revision) = calls.doubt(&self.replica, fill, status, &rules).await;
                let result = match verdict {
                    DenialVerdict::Confirmed => FillResult::DenialConfirmed,
                    DenialVerdict::Doubted => FillResult::DenialDoubted,
                    DenialVerdict::CredentialRefused => FillResult::CredentialRefused,
                };
                Ok(reply_with(result, revision))
            }
            Request::Backoff(backoff) => {
                let key = Key::new(backoff.key.to_vec()).ok()?;
                calls.learn_backoff(&key, &backoff, &rules_of(&key)?).await;
                Ok(ProxiedReply::default())
            }
            Request::Fallback(FallbackQuery { known, is_called }) => {
                let known = known?;
                let key = key_of(&known)?;
                self.find_fallback(&key, &known, is_called, &rules_of(&key)?)
                    .await
            }
        };
        Some(answered.unwrap_or_else(|fault| {
            self.release();
            ProxiedReply {
                fault: Some(FetchRefused::from(fault)),
                ..ProxiedReply::default()
            }
        }))
    }

    pub(super) fn note_progress(&mut self, progress: CallProgress) -> ProxiedReply {
        if let Some(claim) = self.claim.take_if(|_| !progress.keeps_claim) {
            claim.give_back();
        }
        if let Some(mut turn) = self.turn.take_if(|_| !progress.keeps_turn)
            && !progress.has_ended
        {
            turn.give_back();
        }
        if let Some((key, began)) = &self.call {
            if progress.has_succeeded {
                self.note_success(key, *began);
            }
            if progress.is_long_poll {
                self.calls.state().note_long_poll(key);
            }
        }
        ProxiedReply {
            is_contended: self.turn.as_ref().is_some_and(Turn::is_contended),
            ..ProxiedReply::default()
        }
    }

    pub(super) fn release(&mut self) {
        self.claim = None;
        self.note_progress(CallProgress::default());
    }

    async fn grant(
        &mut self,
        key: &Key,
        claim: &Claim,
        rules: &KeyRules<'_>,
        on_wait: &(dyn Fn(bool) + Sync),
    ) -> Result<ProxiedReply, Fault> {
        let known = claim.known.clone().unwrap_or_default();
        let is_shared = claim.kind() == Kind::Shared;
        // A node without the shard cannot tell whether its readers may join its own calls.
        let node = (!known.is_unheld).then_some(self.from);
        let mut may_wait = true;
        let mut has_waited = false;
        self.call = None;
        while claim.kind() != Kind::Unspecified && self.claim.is_none() {
            let mut seen = u64::MAX;
            if is_shared {
                let entry = self.calls.entry(key, &self.replica, rules).await;
                if differs(entry.as_ref(), &known) {
                    return Ok(ProxiedReply {
                        is_needless: true,
                        has_waited,
                        ..self.describe(entry, &known)
                    });
                }
                // After a call that has stored nothing, all that waited for it start at once.
                if may_wait {
                    match self.other_claim(key, node, entry, rules).await {
                        Some((other, true)) => {
                            has_waited = self.wait_for(other, rules, on_wait).await;
                            may_wait = false;
                            continue;
                        }
                        other => seen = other.map_or(0, |(other, _)| other.number),
                    }
                }
            }
            self.claim = self.calls.state().claims.add(key, node, seen);
        }
        if claim.turn() != TurnKind::Unspecified {
            let mut turn = pin!(self.calls.turn(rules, cause_of(claim.turn())));
            let turn = match tokio::time::timeout(KEEPALIVE_INTERVAL, &mut turn).await {
                Ok(turn) => turn,
                Err(_) => {
                    on_wait(false);
                    turn.await
                }
            };
            self.turn = Some(turn?);
        }
        let start = self.calls.moment(&KeyShard::held_by(&self.replica));
        let mut reply = ProxiedReply::default();
        // The caller's own replica has the entry, unless it lags.
        if is_shared || known.is_unheld {
            let entry = self.calls.entry(key, &self.replica, rules).await;
            let is_fresh = |entry: &KeyEntry| {
                entry.view.phase(entry.read_at) == Phase::Fresh
                    && !is_copy(entry.view.content_type())
            };
            let is_needless = is_shared
                && differs(entry.as_ref(), &known)
                && entry.as_ref().is_some_and(is_fresh);
            reply = ProxiedReply {
                is_needless,
                ..self.describe(entry, &known)
            };
            if is_needless {
                self.release();
                return Ok(reply);
            }
        }
        if self.is_remote() {
            reply.backoff = self.calls.backoff_of(key, rules, self.replica.now())?;
        }
        self.begin_call().await?;
        self.claim.iter().for_each(|claim| claim.set_start(start));
        self.call = Some((key.clone(), start.at));
        Ok(ProxiedReply {
            applied: start.revision,
            now_ms: self.replica.now(),
            has_waited,
            written_in: self.calls.state().written_in(key).unwrap_or_default(),
            ..reply
        })
    }

    /// Returns the key's latest claim by another node, and whether its response would be of use.
    async fn other_claim(
        &self,
        key: &Key,
        node: Option<u64>,
        entry: Option<KeyEntry>,
        rules: &KeyRules<'_>,
    ) -> Option<(OtherClaim, bool)> {
        let other = self.calls.state().claims.held_by_other(key, node)?;
        let mut is_useful = entry.is_some() || !self.calls.state().is_like_long_poll(key);
        if let Some(start) = other.start() {
            let tags = entry
                .map(|entry| entry.view.tags().to_vec())
                .unwrap_or_default();
            // After a long silence, the origin may have hung and recovered since.
            is_useful &= self.calls.node().clock.monotonic()
                < start.at + rules.http.fetch_timeout()
                && !self.replica.changed_since(key, &tags, start.revision).await;
        }
        Some((other, is_useful))
    }

    /// Waits for the end of another node's claim. Returns false if that node was lost.
    async fn wait_for(
        &self,
        mut other: OtherClaim,
        rules: &KeyRules<'_>,
        on_wait: &(dyn Fn(bool) + Sync),
    ) -> bool {
        self.calls
            .flights
            .queues
            .get(&rules.policy.upstream)
            .metrics
            .flight_joined();
        other.started().await;
        let mut released = pin!(other.released());
        loop {
            on_wait(true);
            if let Ok(is_returned) = tokio::time::timeout(KEEPALIVE_INTERVAL, &mut released).await {
                // The origin has had the time until an answer or a silence, but not that of a lost node.
                on_wait(is_returned);
                return is_returned;
            }
        }
    }

    async fn take_turn(&mut self, rules: &KeyRules<'_>, kind: TurnKind) -> Result<(), Fault> {
        self.turn = Some(self.calls.turn(rules, cause_of(kind)).await?);
        self.begin_call().await
    }

    async fn begin_call(&mut self) -> Result<(), Fault> {
        let has_call = match &mut self.turn {
            Some(turn) => turn.begin_call().await,
            None => true,
        };
        has_call.then_some(()).ok_or(Fault::OVERLOADED)
    }

    /// Commits another node's fill in a task of its own, and replies once that is pending or has ended.
    async fn take_fill(
        &mut self,
        mut fill: KeyFill,
        within: Option<Duration>,
        has_succeeded: bool,
        rules: &KeyRules<'_>,
    ) -> ProxiedReply {
        self.turn = None;
        let claim = self.claim.take();
        let (calls, replica) = (self.calls.clone(), self.replica.clone());
        if has_succeeded {
            let took = Duration::from_millis(replica.now().saturating_sub(fill.started_at));
            self.note_success(
                &fill.key,
                calls.node().clock.monotonic().saturating_sub(took),
            );
        }
        let entry = calls.entry(&fill.key, &replica, rules).await;
        let replaced = entry
            .as_ref()
            .map(|entry| rules.reusable_for(&fill.key, entry.view.clone(), entry.read_at));
        // The sender may not have known of a response that other nodes can reuse.
        let within = within.filter(|_| replaced.is_none_or(|lifetime| lifetime.is_zero()));
        fill.base = entry.map(|entry| entry.view);
        if fill.base_hash().is_some_and(|hash| {
            fill.base
                .as_ref()
                .is_none_or(|base| base.content_hash() != hash)
        }) {
            self.claim = claim;
            return reply_with(FillResult::Refused, None);
        }
        let queue = calls.flights.queues.get(&rules.policy.upstream);
        let (reply, replied) = oneshot::channel();
        self.calls.node().spawn("commit fill", async move {
            let _running = calls.flights.fill_commits.begin(&fill.key, replica.shard());
            // A withdrawn response is served for as long as its deletion waits.
            let _room = if fill.is_withdrawal() {
                None
            } else {
                queue.reserve_commit_budget(fill.bytes()).await
            };
            let view = within.and_then(|_| fill.view_at(replica.now()));
            let pending = view.map(|view| PendingFill::new(view, Duration::ZERO));
            let served = pending.and_then(|pending| calls.serve_fill(&replica, &fill, &pending));
            let served = served.filter(|_| calls.is_visible(&replica, &fill));
            let commit = calls.commit(&replica, &fill, within.filter(|_| served.is_some()));
            match served {
                Some(mut served) => {
                    claim.into_iter().for_each(HeldClaim::give_back);
                    let _ = reply.send(reply_with(FillResult::Pending, None));
                    served.outcome = commit.await;
                }
                None => {
                    let _ = reply.send(reply_of(commit.await));
                    claim.into_iter().for_each(HeldClaim::give_back);
                }
            }
        });
        replied.await.unwrap_or_default()
    }

    async fn find_fallback(
        &self,
        key: &Key,
        known: &KnownEntry,
        is_called: bool,
        rules: &KeyRules<'_>,
    ) -> Result<ProxiedReply, Fault> {
        if let Some(status) = self
            .calls
            .enforce_denial(key, &self.replica, is_called, rules)
            .await
        {
            return Err(Fault {
                class: FailureClass::Status,
                status,
                is_called,
                retry_in: None,
            });
        }
        let entry = self
            .calls
            .entry_after_commit(key, &self.replica, rules)
            .await;
        Ok(self.describe(entry, known))
    }

    /// Returns a reply with the entry, unless the other node knows that or can read it.
    fn describe(&self, entry: Option<KeyEntry>, known: &KnownEntry) -> ProxiedReply {
        let is_news = self.is_remote() && differs(entry.as_ref(), known);
        let sent = entry.filter(|entry| is_news && (known.is_unheld || entry.pending.is_some()));
        let sent = sent.map(|KeyEntry { view, pending, .. }| {
            // A barrier's invalidation shows only in the view.
            let mut record = view.record();
            record.changed_at_ms = view.changed_at();
            if view.is_invalidated() {
                record.refresh_at_ms = record.refresh_at_ms.min(record.changed_at_ms);
            }
            LeaderEntry {
                record: Some(record),
                value: view.value().unwrap_or_default(),
                is_pending: pending.is_some(),
            }
        });
        ProxiedReply {
            applied: self.replica.applied().revision,
            now_ms: self.replica.now(),
            entry: is_news.then(|| sent.unwrap_or_default()),
            ..ProxiedReply::default()
        }
    }

    /// Records another node's success. This node's own calls do that themselves.
    fn note_success(&self, key: &Key, began: Duration) {
        let rules = self.calls.node().rules.load();
        if let Some(policy) = rules.policy(key).filter(|_| self.is_remote()) {
            let flights = &self.calls.flights;
            let queue = flights.queues.get(&policy.upstream);
            queue.gate.failures.forget(key);
            flights.note_success(&queue, key, began);
        }
    }

    fn is_remote(&self) -> bool {
        self.from != self.replica.node_id()
    }
}

fn differs(entry: Option<&KeyEntry>, known: &KnownEntry) -> bool {
    KeyEntry::stamp_of(entry) != (known.changed, known.changed_at_ms)
}

fn reply_of(outcome: FillOutcome) -> ProxiedReply {
    let result = match outcome {
        FillOutcome::Pending(_) => FillResult::Pending,
        FillOutcome::Stored(_) => FillResult::Stored,
        FillOutcome::StoredStale(_) => FillResult::StoredStale,
        FillOutcome::Superseded => FillResult::Superseded,
        FillOutcome::Refused => FillResult::Refused,
        FillOutcome::NoLeader | FillOutcome::Failed => FillResult::Unspecified,
    };
    reply_with(result, outcome.revision())
}

fn reply_with(result: FillResult, revision: Option<u64>) -> ProxiedReply {
    ProxiedReply {
        result: result.into(),
        applied: revision.unwrap_or(0),
        ..ProxiedReply::default()
    }
}
