//! Checks that writes succeed during faults, wherever enough of the cluster works.
//!
//! A voter *works* if it runs, has its data, has not been removed on request, and its disk is neither
//! stalled nor short of space.
//!
//! A *hub* is a working voter that reaches a majority of the voters, counting itself and only working
//! ones. If one hub reaches every voter that any hub reaches, writes must succeed through all of those.
//! Otherwise no leader suits everyone, and they must succeed through a majority. Raft needs a hub whose
//! log is as recent as that majority's, and one among the new voters while the voters change.
//!
//! With placement, this holds for each shard and its own voters. Writes must then also succeed through
//! a node without the shard, if it reaches all of those voters. A node that is cut off from shard 0
//! need not work with the members that were admitted since.

use std::{cell::Cell, collections::BTreeSet, future::pending, sync::Arc, time::Duration};

use futures::{StreamExt as _, future::try_join_all, stream::FuturesUnordered};
use holdfast_error::Error;
use holdfast_proto::v1::{self, Role};
use holdfast_raft::Replica;
use tokio::time::sleep;

use super::{Failure, FaultKind, Moment, Node, NodeId, World, hosts::MemberState};

/// The bound with sound disks and links: the default deadline of a client's call.
const WRITE_BOUND: Duration = Duration::from_secs(5);
/// The timeouts grow with slow syncs and slow links, and stay long for the rest of a run.
const SYNCS_PER_FAILOVER: u32 = 16;
const LATENCIES_PER_FAILOVER: u32 = 20;
/// A check that takes longer has seen writes pause.
const PAUSE_MIN: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

thread_local! {
    /// The slowest sync and the longest one-way latency that faults have caused so far.
    static SYNC_TIME_MAX: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static LATENCY_MAX: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Writes must succeed through `needed` of the `nodes`.
#[derive(Debug, Default, PartialEq, Eq)]
struct Writable {
    nodes: Vec<NodeId>,
    needed: usize,
    /// The counter of the reason for which the shard, or one node, is exempt.
    exemption: Option<&'static str>,
}

impl Writable {
    fn exempt(counter: &'static str) -> Self {
        Self {
            exemption: Some(counter),
            ..Self::default()
        }
    }
}

impl World {
    /// Waits until every shard has taken a write through each voter that must accept them, and reports
    /// a violation after the bound. Starts again whenever a fault begins or ends.
    pub(crate) async fn check_liveness(self) {
        loop {
            let writable = || Vec::from_iter(self.data_shards().map(|it| self.writable_nodes(it)));
            let observe = || (self.last_disruption(), writable());
            let (before, began) = (observe(), self.time());
            let changes = async {
                while observe() == before {
                    sleep(POLL_INTERVAL).await;
                }
            };
            let nodes = Vec::from_iter(before.1.iter().map(|writable| &writable.nodes));
            let shards = before.1.iter().zip(self.data_shards());
            let writes =
                try_join_all(shards.map(|(writable, shard)| self.write_through(writable, shard)));
            let result = tokio::select! {
                biased;
                () = changes => continue,
                result = writes => result,
            };
            match result {
                Err(_) if observe() != before => continue,
                Err(error) => {
                    self.violation(format_args!("{error}, although the nodes {nodes:?} work"));
                    pending::<()>().await;
                }
                Ok(_) if nodes.iter().all(|of_shard| of_shard.is_empty()) => {}
                Ok(_) => {
                    let took = self.time() - began;
                    self.trace(format_args!("writes through {nodes:?} took {took:?}"));
                    self.count("liveness.checks");
                    self.add("liveness.pauses", (took >= PAUSE_MIN).into());
                }
            }
            for writable in &before.1 {
                self.count("shards");
                self.count(writable.exemption.unwrap_or("shards.checked"));
            }
            return;
        }
    }

    /// Returns the IDs of a shard's voters, unless a running replica disagrees or is changing them.
    pub(crate) fn agreed_voters(self, shard: u32) -> Option<BTreeSet<u64>> {
        let mut views: BTreeSet<BTreeSet<u64>> = BTreeSet::new();
        for node in self.nodes().into_iter().filter_map(|node| self.node(node)) {
            for replica in self.alike(&node, shard) {
                views.extend([
                    BTreeSet::from_iter(replica.voters()),
                    replica.settled_voters(),
                ]);
            }
        }
        // A replica that is joining knows no voters yet.
        views.remove(&BTreeSet::new());
        views.pop_first().filter(|_| views.is_empty())
    }

    pub(crate) fn record_sync_time(self, time: Duration) {
        SYNC_TIME_MAX.set(SYNC_TIME_MAX.get().max(time));
    }

    pub(crate) fn record_latency(self, latency: Duration) {
        LATENCY_MAX.set(LATENCY_MAX.get().max(latency));
    }

    /// Returns when a fault that can hold up writes last began or ended.
    fn last_disruption(self) -> Option<Moment> {
        let (kinds, faults) = (FaultKind::disruptive(), self.faults().into_iter());
        let faults = faults.filter(|fault| kinds.contains(&fault.kind));
        faults.map(|fault| fault.end.unwrap_or(fault.start)).max()
    }

    /// Returns a node's replicas that have the same members as `shard`.
    fn alike(self, node: &Node, shard: u32) -> Vec<Arc<Replica>> {
        let mut replicas = node.replicas.serving().to_vec();
        if self.shard_map().is_some() {
            replicas.retain(|replica| replica.shard() == shard);
        }
        replicas
    }

    fn writable_nodes(self, shard: u32) -> Writable {
        let working = self.working_nodes(shard);
        let mut writable = self.writable_voters(shard, &working);
        if writable.needed == 0 || writable.needed < writable.nodes.len() {
            return writable;
        }
        let (voters, network) = (writable.nodes.clone(), self.network());
        for node in working {
            let forwards = self.routes_shard(node, shard)
                && !voters.contains(&node)
                && voters.iter().all(|&to| network.connects(node, to));
            let is_unknown = |&to: &NodeId| self.may_refuse(to, node) || self.may_refuse(node, to);
            if forwards && voters.iter().any(is_unknown) {
                writable.exemption = Some("shards.exempt.unknown_member");
            } else if forwards {
                writable.nodes.push(node);
                writable.needed += 1;
            }
        }
        writable
    }

    fn writable_voters(self, shard: u32, working: &[NodeId]) -> Writable {
        let network = self.network();
        let connects = |a, b| network.connects(a, b);
        let mut of_quorums = Vec::new();
        for voters in self.quorums(shard) {
            let mut working = working.to_vec();
            working.retain(|&node| self.member_id(node).is_some_and(|id| voters.contains(&id)));
            let writable = writable(voters.len(), &working, connects);
            if writable.needed == 0 {
                return Writable::exempt("shards.exempt.no_quorum");
            }
            let log_of = |&node: &NodeId| (node, self.attainable_log(node, shard));
            let logs = Vec::from_iter(working.iter().map(log_of));
            if !has_candidate(voters.len(), &logs, connects) {
                return Writable::exempt("shards.exempt.no_candidate");
            }
            of_quorums.push(writable);
        }
        if of_quorums.len() <= 1 {
            let none = || Writable::exempt("shards.exempt.no_quorum");
            return of_quorums.pop().unwrap_or_else(none);
        }
        // Across a broken link, each set of voters may need another leader.
        let nodes = BTreeSet::from_iter(of_quorums.into_iter().flat_map(|it| it.nodes));
        let reaches_all = |&a: &NodeId| nodes.iter().all(|&b| a == b || connects(a, b));
        if !nodes.iter().all(reaches_all) {
            return Writable::exempt("shards.exempt.changing_voters");
        }
        Writable {
            needed: nodes.len(),
            nodes: nodes.into_iter().collect(),
            exemption: None,
        }
    }

    /// Returns each set of voters whose majority a shard may need: that of the latest configuration that
    /// a running replica knows to be committed, and those of later entries. Older views do not matter.
    fn quorums(self, shard: u32) -> BTreeSet<BTreeSet<u64>> {
        let nodes = self.nodes().into_iter().filter_map(|node| self.node(node));
        let with_replica = |up: Node| Some((up.replicas.replica(shard)?, up.replicas));
        let replicas: Vec<_> = nodes.filter_map(with_replica).collect();
        let committed = |replica: &Replica| {
            let [committed, _] = replica.configurations_after(None);
            committed?.position
        };
        let latest = replicas.iter().filter_map(|(it, _)| committed(it)).max();
        let mut quorums = BTreeSet::new();
        for (replica, of_node) in replicas.iter().filter(|_| latest.is_some()) {
            let [_, pending] = replica.configurations_after(latest);
            if committed(replica) == latest {
                quorums.insert(replica.settled_voters());
            } else if pending.is_none() {
                continue;
            }
            let next = of_node.next_voters(shard);
            quorums.insert(next.unwrap_or_else(|| replica.settled_voters()));
        }
        quorums
    }

    fn working_nodes(self, shard: u32) -> Vec<NodeId> {
        let mut working = self.running_nodes();
        working.retain(|&node| {
            let machine = self.machine(node);
            let has_data = self.node(node).is_some_and(|up| {
                self.alike(&up, shard)
                    .iter()
                    .all(|one| !one.must_catch_up())
            });
            // A node stops serving when it learns of its removal, before every shard has dropped its vote.
            let has_left = self.member_state(node) == MemberState::Leaving
                && (self.node(node)).is_some_and(|up| up.replicas.why_retired().is_some());
            self.member_id(node).is_some()
                && !has_left
                && !(shard == 0 && machine.refuses_first_shard())
                && has_data
                && !machine.is_frozen()
                && machine.disk().is_working()
        });
        working
    }

    /// Returns the rank of a node's log, once it has the entries of any leader that it still follows.
    fn attainable_log(self, node: NodeId, shard: u32) -> Option<(u64, u64)> {
        let term = self.node(node)?.replicas.replica(shard)?.term();
        let log_of = |source: NodeId| {
            let replicas = self.node(source)?.replicas;
            let replica = replicas.replica(shard)?;
            let replicates = replica.role() == Role::Leader
                && replica.term() >= term
                && self.network().connects(source, node);
            (replicas.log_rank(shard)).filter(|_| source == node || replicates)
        };
        let sources = self.working_nodes(shard).into_iter();
        sources.filter_map(log_of).max()
    }

    /// Returns true if `node` is cut off from shard 0, which has admitted `peer` since.
    fn may_refuse(self, node: NodeId, peer: NodeId) -> bool {
        let follows = |leader| {
            let first = self.writable_voters(0, &self.working_nodes(0));
            first.nodes.contains(&leader)
                && (leader == node || self.network().connects(node, leader))
                && !self.machine(node).refuses_first_shard()
        };
        self.missed_admission(node, peer, self.time().saturating_sub(POLL_INTERVAL))
            && !self.leader(0).is_some_and(follows)
    }

    async fn write_through(self, writable: &Writable, shard: u32) -> Result<(), String> {
        let writes = writable
            .nodes
            .iter()
            .map(|&node| self.write_within_bound(node, shard));
        let mut writes: FuturesUnordered<_> = writes.collect();
        let mut succeeded = 0;
        while succeeded < writable.needed
            && let Some(result) = writes.next().await
        {
            match result {
                Ok(()) => succeeded += 1,
                Err(error) if succeeded + writes.len() < writable.needed => return Err(error),
                Err(_) => {}
            }
        }
        Ok(())
    }

    async fn write_within_bound(self, node: NodeId, shard: u32) -> Result<(), String> {
        let bound = WRITE_BOUND
            + SYNC_TIME_MAX.get() * SYNCS_PER_FAILOVER
            + LATENCY_MAX.get() * LATENCIES_PER_FAILOVER;
        let deadline = self.time() + bound;
        loop {
            let Err(failure) = self.write_once(node, shard, deadline - self.time()).await else {
                return Ok(());
            };
            sleep(RETRY_PAUSE).await;
            if self.time() >= deadline {
                return Err(format!(
                    "shard {shard} took no write through n{node} for {bound:?} ({failure})"
                ));
            }
        }
    }

    async fn write_once(self, node: NodeId, shard: u32, timeout: Duration) -> Result<(), Failure> {
        let key = self.key_in("liveness", shard);
        // One full voter makes the whole cluster refuse values, by design.
        let refuses_values = self.disturbed(
            self.time().saturating_sub(RETRY_PAUSE),
            self.time(),
            FaultKind::FULL_DISKS,
        );
        let reply = self.on(node, move |node| async move {
            let call = node.call(timeout);
            if refuses_values {
                let request = v1::DeleteRequest {
                    target: Some(v1::delete_request::Target::Key(key)),
                    request_id: None,
                };
                node.cache.delete(request, &call).await.map(drop)
            } else {
                let request = v1::SetRequest {
                    value: key.clone(),
                    key,
                    ..Default::default()
                };
                node.cache.set(request, &call).await.map(drop)
            }
        });
        let reply = tokio::time::timeout(timeout + RETRY_PAUSE, reply).await;
        reply.map_or_else(
            |_| Err(Failure::Error(Error::deadline())),
            |reply| reply.result,
        )
    }
}

fn writable(
    voter_count: usize,
    working: &[NodeId],
    connects: impl Fn(NodeId, NodeId) -> bool,
) -> Writable {
    let reach = |&node: &NodeId| -> BTreeSet<NodeId> {
        let others = working.iter().copied();
        others
            .filter(|&other| other == node || connects(node, other))
            .collect()
    };
    let hubs = working.iter().map(reach);
    let hubs: Vec<_> = hubs
        .filter(|reached| reached.len() > voter_count / 2)
        .collect();
    let voters: BTreeSet<NodeId> = hubs.iter().flatten().copied().collect();
    let needed = if hubs.is_empty() || hubs.contains(&voters) {
        voters.len()
    } else {
        voter_count / 2 + 1
    };
    Writable {
        nodes: voters.into_iter().collect(),
        needed,
        exemption: None,
    }
}

fn has_candidate<Rank: Ord>(
    voter_count: usize,
    logs: &[(NodeId, Rank)],
    connects: impl Fn(NodeId, NodeId) -> bool,
) -> bool {
    logs.iter().any(|(candidate, own)| {
        let grants = |(voter, theirs): &&(NodeId, Rank)| {
            voter == candidate || connects(*candidate, *voter) && theirs <= own
        };
        logs.iter().filter(grants).count() > voter_count / 2
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn without_links(
        voters: usize,
        working: &[NodeId],
        broken: &[[NodeId; 2]],
    ) -> (Vec<NodeId>, usize) {
        let writable = writable(voters, working, |a, b| {
            !broken.contains(&[a.min(b), a.max(b)])
        });
        (writable.nodes, writable.needed)
    }

    #[test]
    fn one_broken_link_excuses_no_voter() {
        assert_eq!(without_links(3, &[0, 1, 2], &[[0, 2]]), (vec![0, 1, 2], 3));
    }

    #[test]
    fn minority_is_excused() {
        assert_eq!(
            without_links(3, &[0, 1, 2], &[[0, 1], [0, 2]]),
            (vec![1, 2], 2)
        );
        assert_eq!(without_links(3, &[0, 2], &[[0, 2]]), (vec![], 0));
        assert_eq!(without_links(4, &[0, 1], &[]), (vec![], 0));
    }

    #[test]
    fn majority_suffices_if_no_leader_suits_all() {
        let all = vec![0, 1, 2, 3];
        assert_eq!(without_links(4, &all, &[[0, 1], [2, 3]]), (all.clone(), 3));
    }

    #[test]
    fn only_hub_needs_a_recent_log() {
        let through_1 = |a: NodeId, b: NodeId| a == 1 || b == 1;
        assert!(has_candidate(4, &[(0, 7), (1, 7), (2, 6)], through_1));
        assert!(!has_candidate(4, &[(0, 7), (1, 6), (2, 6)], through_1));
        assert!(has_candidate(3, &[(0, 7), (1, 6), (2, 6)], through_1));
    }
}
