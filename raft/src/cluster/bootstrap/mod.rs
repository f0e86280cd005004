//! Bootstraps exactly one cluster from empty nodes, and joins later nodes to it. Each round
//! discovers the other nodes and carries out the step that `rules` decides on.
//!
//! ```text
//! EMPTY ──(all `expect` empty nodes see each other; the least incarnation proposes F)──► ACCEPTED F, durably
//!   │                                                                                      │
//!   └──(sees a formed cluster: joins)──► member      FORMED ◄──(every member of F accepted F)┘
//! ```
//!
//! A node that was superseded joins only the successor, and takes no part in forming a cluster.
//!
//! The result is the node's durable `ClusterRecord`. The caller opens the replicas.

pub(crate) mod discovery;
mod rules;

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    io,
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use holdfast_proto::{
    SlotRule, feature_level,
    peer::{
        AcceptRequest, ClusterRecord, Formation, HelloRequest, JoinRequest, Joined, Member,
        NodeState, join_response,
    },
};
use parking_lot::Mutex;

pub(crate) use self::rules::DiscoveredNode;
use self::{
    discovery::{HELLO_TIMEOUT, state_of},
    rules::{BootstrapStep, History, LocalState},
};
use super::{
    identity::random_cluster_id,
    lineage::epoch,
    local::{LocalNode, Membership},
    succession,
};
use crate::transport::call_address;

const HELLO_EVERY: Duration = Duration::from_millis(150);
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum interval between identical log messages about a wait.
const LOG_REPEAT_EVERY: Duration = Duration::from_secs(10);
/// Nodes never start at the same instant, so waiting for peers is a warning only after this long.
const WARN_AFTER: Duration = Duration::from_secs(60);

/// The bootstrap state of a node that does not belong to a cluster yet.
pub(crate) struct Bootstrap {
    local: Arc<LocalNode>,
    /// Incarnations of the empty nodes with this node's settings that responded in the last round,
    /// including this one.
    sees: Mutex<BTreeSet<u64>>,
    history: Mutex<History>,
    /// The address of a formed cluster to which an operator's `AddMember` invited this node.
    invited_by: Mutex<Option<String>>,
    /// The error from one address that did not respond in the last round.
    silent: Mutex<Option<String>>,
    /// The node that was last asked to admit this one.
    last_asked: Mutex<Option<SocketAddr>>,
    /// When each recent reason for waiting was logged. Members may give different ones in turn.
    logged: Mutex<BTreeMap<String, Duration>>,
    /// When this node started looking for a cluster, on the monotonic clock.
    started: Duration,
}

impl Bootstrap {
    pub(crate) fn new(local: Arc<LocalNode>) -> Self {
        Self {
            started: local.clock().monotonic(),
            local,
            sees: Mutex::default(),
            history: Mutex::default(),
            invited_by: Mutex::default(),
            silent: Mutex::default(),
            last_asked: Mutex::default(),
            logged: Mutex::default(),
        }
    }

    /// Runs until this node durably belongs to a cluster.
    pub(crate) async fn run(&self) -> io::Result<ClusterRecord> {
        let mut every = tokio::time::interval(HELLO_EVERY);
        loop {
            every.tick().await;
            let met = self.discover().await;
            if let Some(cluster) = self.take_step(&met).await? {
                self.local.identity().set_cluster(cluster.clone())?;
                return Ok(cluster);
            }
        }
    }

    /// Changes `expect` and the seeds. See [`History`] for the effect on forming a cluster.
    pub(crate) fn reload(&self, expect: u32, seeds: Vec<String>) {
        let previous = self.local.expected_voters();
        if expect != previous || seeds != self.local.seeds() {
            // First, so that no reader of the new values misses it.
            self.history.lock().record_reload(previous);
            self.local.set_discovery(expect, seeds);
        }
    }

    async fn discover(&self) -> Vec<DiscoveredNode> {
        let invited = self.invited_by.lock().clone();
        let mut names = self.local.seeds();
        names.extend(invited);
        if let Some(successor) = succession::successor(&self.local) {
            names.extend(successor.peer_addresses);
        }
        let (mut met, silent) = discovery::all(&self.local, names).await;
        *self.silent.lock() = silent;
        self.history.lock().record(&met);
        match succession::successor(&self.local) {
            // `sees` stays empty, so no proposal can include this node.
            Some(successor) => met.retain(|met| met.hello.cluster_id == successor.cluster_id),
            None => *self.sees.lock() = rules::candidates(&self.mine(), &met),
        }
        met
    }

    fn mine(&self) -> LocalState {
        LocalState {
            member: self.local.myself(),
            expect: self.local.expected_voters(),
            history: self.history.lock().clone(),
            slot_rule: self.local.configured_slot_rule(),
            placement: *self.local.configured_placement().lock(),
            accepted: self.local.identity().record().accepted,
        }
    }

    async fn take_step(&self, met: &[DiscoveredNode]) -> io::Result<Option<ClusterRecord>> {
        if met.is_empty()
            && let Some(successor) = succession::successor(&self.local)
        {
            let waiting = format!(
                "waiting to join the recovered cluster {}, last seen at {}; if it has moved, add it to `cluster.discover`",
                successor.cluster_id,
                successor.peer_addresses.join(", ")
            );
            self.report_wait(&waiting, false);
            return Ok(None);
        }
        let mut accepted = BTreeSet::new();
        loop {
            match rules::decide(&self.mine(), met, &accepted) {
                BootstrapStep::Join(address) => return Ok(self.join(address, met).await),
                BootstrapStep::Propose(members) => {
                    if !self.propose(members, met)? {
                        return Ok(None);
                    }
                }
                BootstrapStep::RequestAccept { nodes, so_far } => {
                    let before = accepted.len();
                    accepted.extend(self.ask_to_accept(nodes).await);
                    if accepted.len() == before {
                        self.report_wait(&so_far, false);
                        return Ok(None);
                    }
                }
                BootstrapStep::Initialize => return self.founded().map(Some),
                BootstrapStep::Wait(why) => {
                    self.report_wait(&why, rules::is_misconfigured(&self.mine(), met));
                    return Ok(None);
                }
            }
        }
    }

    fn propose(&self, members: Vec<Member>, met: &[DiscoveredNode]) -> io::Result<bool> {
        let epoch = epoch::at(self.local.clock().wall_ms());
        let first_revision = rules::first_revision(met, epoch::founding_revision(epoch));
        #[cfg(holdfast_sim)]
        let first_revision = if crate::runtime::sim::host().founds_at_zero() {
            0
        } else {
            first_revision
        };
        let slot_rule = self.local.configured_slot_rule();
        let formation = Formation {
            cluster_id: random_cluster_id(),
            members,
            shards: self.local.options().shards,
            placement: *self.local.configured_placement().lock(),
            epoch,
            first_revision,
            hash_tags: slot_rule.uses_hash_tags(),
            redis_slots: slot_rule == SlotRule::Redis,
        };
        let accepted = self.local.identity().accept(&formation)?;
        if accepted {
            tracing::info!(
                cluster = formation.cluster_id,
                "proposing to form a cluster of {}",
                formation.members.len()
            );
        }
        Ok(accepted)
    }

    /// Sends the accepted proposal to `nodes`. Returns the incarnations of those that accept it.
    async fn ask_to_accept(&self, nodes: Vec<(u64, SocketAddr)>) -> BTreeSet<u64> {
        let Some(formation) = self.local.identity().record().accepted else {
            return BTreeSet::new();
        };
        let deadline = &self.local.clock().deadline(HELLO_TIMEOUT);
        let links = &self.local.options().peer_links;
        let asked = nodes.into_iter().map(|(incarnation, address)| {
            let request = AcceptRequest {
                formation: Some(formation.clone()),
                proposer: self.local.identity().incarnation(),
            };
            async move {
                let to = address.to_string();
                let answer = call_address(&to, links, deadline, request).await.ok()?;
                if !answer.accepted {
                    tracing::info!(%address, refusal = answer.refusal, "a node has not yet accepted the bootstrap proposal");
                }
                answer.accepted.then_some(incarnation)
            }
        });
        let answers = futures::future::join_all(asked).await;
        answers.into_iter().flatten().collect()
    }

    fn founded(&self) -> io::Result<ClusterRecord> {
        let missing =
            || io::Error::other("the accepted bootstrap proposal does not include this node");
        let record = self.local.identity().record();
        let formation = record.accepted.ok_or_else(missing)?;
        let me = formation
            .members
            .iter()
            .find(|member| member.incarnation == record.incarnation)
            .ok_or_else(missing)?;
        Ok(ClusterRecord {
            cluster_id: formation.cluster_id.clone(),
            epoch: formation.epoch.max(1),
            shards: formation.shards.max(1),
            node_id: me.id,
            founder: true,
            caught_up: true,
            roster: None,
            predecessors: Vec::new(),
            hash_tags: formation.hash_tags,
            redis_slots: formation.redis_slots,
        })
    }

    /// Asks a formed cluster to admit this node.
    async fn join(&self, address: SocketAddr, met: &[DiscoveredNode]) -> Option<ClusterRecord> {
        let formed = met.iter().find(|met| met.address == address);
        if let Some(refusal) = formed.map(|met| &met.hello.refusal)
            && !refusal.is_empty()
        {
            self.report_wait(&format!("the cluster refused this node: {refusal}"), true);
            return None;
        }
        let mut address = self.next_to_ask(address, met).to_string();
        // The first response may redirect to the leader. One redirect is enough.
        for _ in 0..2 {
            let Some(result) = self.ask_to_join(&address).await else {
                self.report_wait(
                    "found a cluster, but it has not responded to the join request",
                    false,
                );
                return None;
            };
            match result {
                join_response::Result::Joined(joined) => return Some(member_of(joined)),
                join_response::Result::LeaderPeerAddress(leader) => address = leader,
                join_response::Result::Refusal(refusal) => {
                    // A cluster that is still electing its leader also refuses.
                    self.report_wait(&format!("the cluster refused this node: {refusal}"), false);
                    return None;
                }
            }
        }
        None
    }

    /// Takes turns among the nodes of `first`'s cluster, because one that is cut off from shard 0 cannot
    /// admit this node. `met` is in the order of the addresses.
    fn next_to_ask(&self, first: SocketAddr, met: &[DiscoveredNode]) -> SocketAddr {
        let formed = met.iter().find(|it| it.address == first);
        let cluster_id = formed.map(|it| &it.hello.cluster_id);
        let mut last_asked = self.last_asked.lock();
        let next = met.iter().find(|it| {
            Some(it.address) > *last_asked
                && Some(&it.hello.cluster_id) == cluster_id
                && it.hello.refusal.is_empty()
        });
        *last_asked.insert(next.map_or(first, |it| it.address))
    }

    async fn ask_to_join(&self, address: &str) -> Option<join_response::Result> {
        let request = JoinRequest {
            member: Some(self.local.myself()),
            supports_hash_tags: true,
            feature_level: feature_level::LATEST,
        };
        let deadline = self.local.clock().deadline(JOIN_TIMEOUT);
        let links = &self.local.options().peer_links;
        let answer = call_address(address, links, &deadline, request).await;
        answer.ok()?.result
    }

    /// Logs what this node is waiting for, when it is new and periodically after that. It is a
    /// warning if an operator must act or the wait has lasted longer than `WARN_AFTER`.
    fn report_wait(&self, what: &str, needs_operator: bool) {
        let silent = self.silent.lock().clone();
        let what = match silent {
            Some(why) => format!("{what} ({why})"),
            None => what.to_owned(),
        };
        self.local.set_membership(Membership::Forming(what.clone()));
        let now = self.local.clock().monotonic();
        let mut logged = self.logged.lock();
        logged.retain(|_, at| now.saturating_sub(*at) <= LOG_REPEAT_EVERY);
        if let Entry::Vacant(entry) = logged.entry(what) {
            let what = entry.key();
            if needs_operator || now.saturating_sub(self.started) > WARN_AFTER {
                tracing::warn!("{what}");
            } else {
                tracing::info!("{what}");
            }
            entry.insert(now);
        }
    }
}

// ---- requests from other nodes ----

impl Bootstrap {
    /// Treats a `Hello` from a cluster member to this empty node as an operator's invitation.
    pub(crate) fn invite(&self, caller: &HelloRequest) {
        let address = caller.self_.as_ref().map(|member| &member.peer_address);
        let is_empty = state_of(&self.local.identity().record()) == NodeState::Empty;
        if let Some(address) = address.filter(|address| !address.is_empty())
            && is_empty
            && caller.state() == NodeState::Formed
        {
            *self.invited_by.lock() = Some(address.clone());
        }
    }

    /// Returns the nodes with which this one would form a cluster. No node proposes a formation that
    /// one of its members does not report here.
    pub(crate) fn sees(&self) -> Vec<u64> {
        let expect = self.local.expected_voters();
        if self.history.lock().why_unsafe(expect).is_some() {
            return Vec::new();
        }
        self.sees.lock().iter().copied().collect()
    }

    /// Durably accepts a proposal, or returns the reason for refusing it. A node only ever accepts one.
    pub(crate) fn accept(
        &self,
        formation: &Formation,
        proposer: u64,
    ) -> io::Result<Result<(), &'static str>> {
        let mine = self.mine();
        let identity = self.local.identity();
        if mine.accepted.is_none() && identity.record().cluster.is_none() {
            let (shards, sees) = (self.local.options().shards, self.sees.lock().clone());
            if let Err(why) = rules::may_accept(&mine, shards, &sees, formation, proposer) {
                return Ok(Err(why));
            }
        }
        Ok(if identity.accept(formation)? {
            Ok(())
        } else {
            Err("this node has accepted another bootstrap proposal")
        })
    }
}

fn member_of(joined: Joined) -> ClusterRecord {
    ClusterRecord {
        cluster_id: joined.cluster_id,
        epoch: joined.epoch,
        shards: joined.shards,
        node_id: joined.node_id,
        founder: false,
        caught_up: false,
        roster: joined.roster,
        predecessors: [joined.pending_predecessors, joined.predecessors].concat(),
        hash_tags: joined.hash_tags,
        redis_slots: joined.redis_slots,
    }
}
