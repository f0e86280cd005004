//! The `Hello` handshake between members. A node greets every member that has not verified its
//! current process, at startup and whenever a peer restarts, and verifies the nodes that greet it.
//!
//! ```text
//! Hello ─► a member? ─► another process at its old address? ─► acknowledged log entries lost?
//!          no: Removed  yes: Copy; no: it has moved            yes: LostLog
//! ```
//! A `Hello` also carries address changes. While there is no leader, `discover` is resolved
//! repeatedly, so that nodes find each other even if all addresses changed. A negative verdict
//! takes this node out of service for good: it stops serving data and reports why.
//!
//! Each response carries the roster, so a node that is cut off from shard 0 still learns of new members.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use holdfast_proto::peer::{self, HelloRequest, HelloResponse, Member, RosterRecord, Standing};
use openraft::type_config::async_runtime::watch::WatchReceiver as _;
use tokio::sync::watch;

use crate::{
    cluster::{
        bootstrap::discovery::{self, HELLO_TIMEOUT},
        foreign,
        local::{LocalNode, OpenReplicas},
    },
    replica::{ReadRequirement, Replica},
    runtime::task::{blocking_io, every, until_next},
    transport::{Peers, feature_limit::why_too_old},
};

/// How often to check for members that are due a `Hello` while a handshake is incomplete.
const GREET_EVERY: Duration = Duration::from_millis(50);
/// How often to check otherwise. A rejected message starts a handshake at once.
const IDLE_GREET_EVERY: Duration = Duration::from_millis(200);
/// Longer than `HELLO_TIMEOUT`, because the peer may first probe an address that does not respond.
const GREETING_TIMEOUT: Duration = Duration::from_millis(2500);
/// The initial backoff for a member that has not responded or not yet confirmed this node.
const RETRY_FIRST: Duration = Duration::from_millis(50);
const RETRY_LAST: Duration = Duration::from_secs(1);
const SEARCH_EVERY: Duration = Duration::from_millis(500);
/// How long shard 0 gets to confirm the roster before this node asks its peers for a newer one.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(500);
/// The minimum interval between two records of a shard's acknowledged positions.
const NOTE_EVERY: Duration = Duration::from_millis(50);
const WRITE_EVERY: Duration = Duration::from_secs(1);

pub(crate) struct HelloExchange {
    local: Arc<LocalNode>,
    /// The latest caller of this cluster whose ID is newer than this node's roster.
    newcomer: watch::Sender<Member>,
}

/// The result of verifying a node that sent a `Hello`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct HelloVerdict {
    pub(crate) standing: Standing,
    /// Empty for a member in good standing.
    pub(crate) reason: String,
}

impl HelloVerdict {
    fn new(standing: Standing, reason: impl Into<String>) -> Self {
        Self {
            standing,
            reason: reason.into(),
        }
    }

    fn member() -> Self {
        Self::new(Standing::Member, "")
    }
}

// ---- sending `Hello` ----

impl HelloExchange {
    pub(crate) fn new(local: Arc<LocalNode>) -> Self {
        Self {
            local,
            newcomer: watch::Sender::default(),
        }
    }

    /// Greets each member that is due a `Hello`. Never returns.
    pub(crate) async fn greet(self: Arc<Self>) {
        let opened = self.local.until_opened().await;
        let mut greetings = FuturesUnordered::new();
        let mut busy = HashSet::new();
        let mut retries: HashMap<u64, HelloBackoff> = HashMap::new();
        loop {
            let now = self.local.clock().monotonic();
            let roster = opened.peers.roster();
            let unverified = roster.to_greet(opened.peers.identity().node_id);
            let period = if unverified.is_empty() {
                IDLE_GREET_EVERY
            } else {
                GREET_EVERY
            };
            for member in unverified {
                let is_due = retries.get(&member.id).is_none_or(|retry| retry.at <= now);
                if is_due && busy.insert(member.id) {
                    greetings.push(self.greet_one(member, GREETING_TIMEOUT));
                }
            }
            tokio::select! {
                Some(id) = greetings.next() => {
                    busy.remove(&id);
                    if roster.is_to_greet(id) {
                        retries.entry(id).or_default().later(now);
                    } else {
                        retries.remove(&id);
                    }
                }
                () = until_next(period) => {}
                () = roster.greeting_is_due() => {}
            }
        }
    }

    /// Greets a member and returns its ID. A different node may respond at its address.
    async fn greet_one(&self, member: Member, timeout: Duration) -> u64 {
        let address = &member.peer_address;
        if let Some(answer) = discovery::greet(&self.local, address, timeout).await {
            self.handle_response(address, answer).await;
        }
        member.id
    }

    async fn greet_all(&self, peers: &Peers, timeout: Duration) {
        let members = peers.members().into_iter();
        let others = members.filter(|member| member.id != peers.identity().node_id);
        join_all(others.map(|member| self.greet_one(member, timeout))).await;
    }

    /// Greets all members and the `discover` addresses while no leader is known. All addresses may
    /// have changed, or this node may have been removed since it was last verified.
    pub(crate) async fn search(self: Arc<Self>) {
        let mut every = every(SEARCH_EVERY);
        loop {
            every.tick().await;
            let (Some(opened), Some(first)) = (self.local.opened(), self.local.first()) else {
                continue;
            };
            if first.leader().is_some() || opened.peers.is_closed() {
                continue;
            }
            self.greet_all(&opened.peers, GREETING_TIMEOUT).await;
            for met in discovery::all(&self.local, self.local.seeds()).await.0 {
                self.handle_response(&met.address.to_string(), met.hello)
                    .await;
            }
        }
    }

    /// Looks for a newer roster whenever an unknown node of this cluster calls. The sources are tried in
    /// order of trust: shard 0, the known members, and the caller, which may have missed its removal.
    pub(crate) async fn look_up_newcomers(self: Arc<Self>) {
        let opened = self.local.until_opened().await;
        let (peers, first) = (&opened.peers, opened.routes.first());
        let mut newcomers = self.newcomer.subscribe();
        while newcomers.changed().await.is_ok() {
            let newcomer = newcomers.borrow_and_update().clone();
            let is_unknown = || peers.roster().is_unknown(newcomer.id);
            let deadline = first.deadline(CONFIRM_TIMEOUT);
            let confirmed =
                first.wait_until_seen(&ReadRequirement::Everything, CONFIRM_TIMEOUT, &deadline);
            if peers.is_closed() || !is_unknown() || confirmed.await.is_ok() {
                continue;
            }
            self.greet_all(peers, HELLO_TIMEOUT).await;
            // A probe asks for no verdict, so an unverified node cannot take this one out of service.
            let address = &newcomer.peer_address;
            if is_unknown()
                && let Some(answer) = discovery::probe(&self.local, address, GREETING_TIMEOUT).await
                && let Some(roster) =
                    roster_for(answer, &peers.identity().cluster_id, &peers.members())
                && roster.members.iter().any(|it| it.id == first.node_id())
            {
                peers.roster().learn(&roster);
            }
        }
    }

    /// Handles the response to a `Hello` that was sent to `dialled`.
    async fn handle_response(&self, dialled: &str, answer: HelloResponse) {
        let (Some(opened), Some(member)) = (self.local.opened(), answer.self_.clone()) else {
            return;
        };
        let (peers, roster) = (&opened.peers, opened.peers.roster());
        if answer.cluster_id != peers.identity().cluster_id {
            let lineage = answer.lineage.as_ref();
            foreign::meet(&self.local, dialled, &answer.cluster_id, lineage);
            let refusal = &answer.refusal;
            // A node that this response has just fenced has logged a better remedy.
            if !refusal.is_empty() && !self.local.is_retired() && peers.is_news(refusal) {
                tracing::warn!(address = dialled, %refusal, "discovered a node of another cluster");
            }
            return;
        }
        if is_refused_as_old(peers, &answer) {
            return;
        }
        if let Some(newer) = &answer.roster {
            roster.learn(newer);
        }
        let Some(known) = roster
            .member(member.id)
            .filter(|known| known.incarnation == member.incarnation)
        else {
            return;
        };
        if known.peer_address == dialled {
            roster.meet(&member, answer.session);
        } else {
            let found = self.locate(peers, &known, &member, answer.session).await;
            if found.standing == Standing::Member {
                roster.meet(&member, answer.session);
            }
        }
        match answer.standing() {
            Standing::Member => roster.mark_verified_by(member.id, answer.session),
            Standing::Unspecified => {}
            standing => {
                let reason = format!("{} (reports `{}`)", answer.standing_reason, member.name);
                self.local.retire(standing, reason);
            }
        }
    }
}

/// Returns an unverified node's roster if it is of this cluster, and has the `known` members at their
/// known addresses. A cluster that runs on copies of the data directories has the same IDs, but has
/// moved some members.
fn roster_for(answer: HelloResponse, cluster_id: &str, known: &[Member]) -> Option<RosterRecord> {
    let differs = |listed: &Member| {
        let same_id = known.iter().find(|it| it.id == listed.id);
        same_id.is_some_and(|it| {
            it.incarnation != listed.incarnation || it.peer_address != listed.peer_address
        })
    };
    let roster = answer.roster?;
    (answer.cluster_id == cluster_id && !roster.members.iter().any(differs)).then_some(roster)
}

/// The backoff before a member is greeted again.
#[derive(Debug, Clone, Copy, Default)]
struct HelloBackoff {
    at: Duration,
    pause: Duration,
}

impl HelloBackoff {
    fn later(&mut self, now: Duration) {
        self.pause = (self.pause * 2).clamp(RETRY_FIRST, RETRY_LAST);
        self.at = now + self.pause;
    }
}

// ---- receiving `Hello` ----

impl HelloExchange {
    /// Verifies a caller that belongs to a cluster. Records its address and session if it is a member.
    pub(crate) async fn judge(&self, hello: &HelloRequest) -> HelloVerdict {
        let (Some(opened), Some(member)) = (self.local.opened(), &hello.self_) else {
            return HelloVerdict::new(Standing::Unspecified, "this node has no cluster");
        };
        let (peers, roster) = (&opened.peers, opened.peers.roster());
        let cluster_id = &peers.identity().cluster_id;
        if hello.cluster_id != *cluster_id {
            return HelloVerdict::new(Standing::Unspecified, "it belongs to another cluster");
        }
        if roster.is_unknown(member.id) {
            self.newcomer.send_replace(member.clone());
        }
        let Some(known) = roster.member(member.id) else {
            return if roster.is_removed(member.id) && is_removal_committed(opened, member.id) {
                HelloVerdict::new(
                    Standing::Removed,
                    format!("this node was removed from cluster {cluster_id}"),
                )
            } else {
                HelloVerdict::new(
                    Standing::Unspecified,
                    "its id is not in the member list yet",
                )
            };
        };
        if known.incarnation != member.incarnation {
            return HelloVerdict::new(
                Standing::Copy,
                format!(
                    "node id {} belongs to another node, `{}`",
                    member.id, known.name
                ),
            );
        }
        let verdict = self.locate(peers, &known, member, hello.session).await;
        let lost = peers
            .acknowledged()
            .lost(member.id, hello.session, &hello.last_index);
        match (verdict.standing, lost) {
            (Standing::Member, Some((shard, index))) => {
                let lost = format!(
                    "its log of shard {shard} lost entries that it had acknowledged, up to index {index}"
                );
                roster.refuse(member.id, lost.clone());
                HelloVerdict::new(Standing::LostLog, lost)
            }
            (Standing::Member, None) => {
                roster.meet(member, hello.session);
                verdict
            }
            _ => verdict,
        }
    }

    /// Verifies that the process is the member: no other process with its identity runs at the
    /// known address, and it responds at the address it claims.
    async fn locate(
        &self,
        peers: &Peers,
        known: &Member,
        member: &Member,
        session: u64,
    ) -> HelloVerdict {
        let roster = peers.roster();
        if roster.session(member.id) == Some(session) && known == member {
            return HelloVerdict::member();
        }
        let mut found = self.process_at(&known.peer_address, member).await;
        let session_of = |found: &Option<HelloResponse>| found.as_ref().map(|hello| hello.session);
        if let Some(other) = session_of(&found).filter(|&other| other != session) {
            // Keep talking to the process at the known address, wherever it was last seen.
            roster.meet(known, other);
            let reason = format!(
                "another process with the identity of `{}` is running at {}",
                member.name, known.peer_address
            );
            return HelloVerdict::new(Standing::Copy, reason);
        }
        if known.peer_address != member.peer_address && found.is_none() {
            found = self.process_at(&member.peer_address, member).await;
            if session_of(&found) != Some(session) {
                return HelloVerdict::new(
                    Standing::Unspecified,
                    format!("it does not respond at {}", member.peer_address),
                );
            }
            tracing::info!(
                name = member.name,
                from = known.peer_address,
                to = member.peer_address,
                "a member's address changed"
            );
        }
        // Only a response names the sender's feature level. An older release may be a member as long as
        // the data is below the floor, and this node must not win its vote.
        let may_be_too_old = match &found {
            Some(hello) => is_refused_as_old(peers, hello),
            None => self
                .local
                .serving()
                .iter()
                .any(|replica| replica.awaits_floor()),
        };
        if may_be_too_old {
            return HelloVerdict::new(Standing::Unspecified, "its release may be too old");
        }
        HelloVerdict::member()
    }

    /// Returns the response of the member's process at `address`.
    async fn process_at(&self, address: &str, member: &Member) -> Option<HelloResponse> {
        let answer = discovery::probe(&self.local, address, HELLO_TIMEOUT).await?;
        let found = answer.self_.as_ref()?;
        (found.id == member.id && found.incarnation == member.incarnation).then_some(answer)
    }
}

/// Returns true, and logs why, if a member's release is too old for a handshake.
fn is_refused_as_old(peers: &Peers, hello: &HelloResponse) -> bool {
    let refusal = why_too_old(hello);
    if let Some(refusal) = refusal.as_ref().filter(|refusal| peers.is_news(refusal)) {
        tracing::error!(%refusal, "a peer was refused");
    }
    refusal.is_some()
}

/// Checks this node's own replicas, because the verdict is final: a roster learned from a peer drops a
/// member before the Raft groups do.
fn is_removal_committed(opened: &OpenReplicas, id: u64) -> bool {
    id < opened.routes.first().state().roster().next_id && opened.has_released(id)
}

// ---- acknowledged log positions ----

impl HelloExchange {
    /// Records each member's acknowledged position in the shards that this node leads.
    pub(crate) async fn note_acknowledged(self: Arc<Self>) {
        let opened = self.local.until_opened().await;
        let note = |group| note_progress(opened, group);
        opened.routes.for_each(note).await;
    }

    /// Persists the acknowledged positions when they change.
    pub(crate) async fn write_acknowledged(self: Arc<Self>) {
        let mut every = every(WRITE_EVERY);
        let mut written = None;
        loop {
            every.tick().await;
            let (Some(opened), Some(dir)) = (self.local.opened(), self.local.durable_dir()) else {
                continue;
            };
            let record = opened.peers.acknowledged().record();
            if written.as_ref() == Some(&record) {
                continue;
            }
            let (peers, dir) = (opened.peers.clone(), dir.to_owned());
            match blocking_io(move || peers.acknowledged().write(&dir)).await {
                Ok(()) => written = Some(record),
                Err(error) => {
                    tracing::warn!(%error, "cannot record the voters' acknowledged log positions")
                }
            }
        }
    }
}

/// Records a shard's acknowledged positions whenever Raft reports progress.
async fn note_progress(opened: &OpenReplicas, replica: Arc<Replica>) {
    let mut metrics = replica.raft().metrics();
    loop {
        let positions = acknowledged(opened, &replica);
        opened.peers.acknowledged().note(&positions);
        until_next(NOTE_EVERY).await;
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Returns the highest committed index that each member has acknowledged to this leader.
fn acknowledged(opened: &OpenReplicas, replica: &Replica) -> Vec<peer::Acknowledged> {
    let me = opened.peers.identity();
    let of = |(id, index)| {
        let session = if id == me.node_id {
            me.session
        } else {
            opened.peers.roster().session(id)?
        };
        Some(peer::Acknowledged {
            shard: replica.shard(),
            id,
            session,
            index,
        })
    };
    let committed = replica.applied().index;
    let matched = replica.group().matched().into_iter();
    let positions = matched.map(|(id, index)| (id, index.min(committed)));
    positions.filter(|it| it.1 > 0).filter_map(of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roster_of_another_cluster_or_of_a_copy_is_ignored() {
        let member = |id, incarnation, address: &str| Member {
            id,
            incarnation,
            peer_address: address.into(),
            ..Member::default()
        };
        let known = [member(1, 11, "n1:7401"), member(2, 22, "n2:7401")];
        let is_adopted = |cluster_id: &str, second| {
            let answer = HelloResponse {
                cluster_id: cluster_id.into(),
                roster: Some(RosterRecord {
                    members: vec![known[0].clone(), second, member(3, 33, "n3:7401")],
                    ..RosterRecord::default()
                }),
                ..HelloResponse::default()
            };
            roster_for(answer, "own", &known).is_some()
        };
        assert!(is_adopted("own", member(2, 22, "n2:7401")));
        assert!(!is_adopted("other", member(2, 22, "n2:7401")));
        assert!(!is_adopted("own", member(2, 22, "copy:7401")));
        assert!(!is_adopted("own", member(2, 23, "n2:7401")));
    }
}
