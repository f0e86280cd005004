//! Checks progress: a cluster without faults elects leaders, completes its membership changes and
//! moves, takes writes and brings every member to the same state.

use std::{collections::BTreeSet, future::pending, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use holdfast_proto::{peer::ShardMap, v1};

use super::{Node, NodeId, World, hosts::MemberState, node_name};

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The time for each stage of [`World::settle`].
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

impl World {
    /// Waits until `condition` holds. A timeout is a violation.
    pub(crate) async fn until(
        self,
        what: &str,
        timeout: Duration,
        mut condition: impl FnMut() -> bool,
    ) {
        let attempt = async || condition().then_some(()).ok_or_else(|| what.to_owned());
        self.retry(timeout, POLL_INTERVAL, attempt).await;
    }

    /// Waits until every shard takes a write, and every running member reads it and has the same
    /// state as the others.
    pub(crate) async fn settle(self) {
        let stable = async || self.check_groups();
        self.retry(SETTLE_TIMEOUT, POLL_INTERVAL, stable).await;
        let shards = 0..u32::from(self.plan().shards);
        self.compare_every_index(true);
        join_all(shards.map(|shard| self.settle_shard(shard))).await;
        self.compare_every_index(false);
        self.trace("the cluster has settled");
    }

    async fn settle_shard(self, shard: u32) {
        let index = if self.data_shards().contains(&shard) {
            self.probe(shard).await
        } else {
            self.applied_by_leader(shard)
        };
        let what = format!("the state hashes of shard {shard} were not compared at index {index}");
        let are_compared = || {
            let mut nodes = self.running_nodes();
            nodes.retain(|&node| {
                self.node(node)
                    .is_some_and(|up| up.replicas.replica(shard).is_some())
            });
            let is_compared = |&node: &NodeId| self.compared_index(node, shard) >= index;
            nodes.len() == 1 || nodes.iter().all(is_compared)
        };
        self.until(&what, SETTLE_TIMEOUT, are_compared).await;
    }

    /// Writes a key and reads it on every node. Returns a log index from before the write.
    async fn probe(self, shard: u32) -> u64 {
        let key = self.key_in("settle", shard);
        let value = Bytes::from(self.now().seq.to_string());
        let write = async || self.write_probe(shard, &key, &value).await;
        let index = self.retry(SETTLE_TIMEOUT, RETRY_PAUSE, write).await;

        let check = async |node| {
            let read = async || self.read_probe(node, &key, &value).await;
            self.retry(SETTLE_TIMEOUT, RETRY_PAUSE, read).await;
        };
        join_all(self.running_nodes().into_iter().map(check)).await;
        index
    }

    fn applied_by_leader(self, shard: u32) -> u64 {
        let leader = self.leader(shard).and_then(|leader| self.node(leader));
        let replica = leader.and_then(|leader| leader.replicas.replica(shard));
        replica.map_or(0, |replica| replica.applied().index)
    }

    /// Writes through any node, and returns a log index from before the write.
    async fn write_probe(self, shard: u32, key: &Bytes, value: &Bytes) -> Result<u64, String> {
        // A removal with an unknown outcome may have completed meanwhile.
        self.check_groups()?;
        let (node, index) = (self.any_node(), self.applied_by_leader(shard));
        let request = v1::SetRequest {
            key: key.clone(),
            value: value.clone(),
            ..Default::default()
        };
        let reply = self.request(node, REQUEST_TIMEOUT, |cache, call| async move {
            cache.set(request, &call).await
        });
        match reply.await.result {
            Ok(_) => Ok(index),
            Err(failure) => Err(format!(
                "shard {shard} takes no write on n{node}: {failure}"
            )),
        }
    }

    async fn read_probe(self, node: NodeId, key: &Bytes, value: &Bytes) -> Result<(), String> {
        self.check_groups()?;
        if self.member_state(node) == MemberState::Removed {
            return Ok(());
        }
        let request = v1::GetRequest {
            key: key.clone(),
            consistency: v1::Consistency::Linearizable.into(),
            ..Default::default()
        };
        let reply = self.request(node, REQUEST_TIMEOUT, |cache, call| async move {
            cache.get(request, &call).await
        });
        let response = reply.await.result;
        let response = response.map_err(|failure| format!("n{node} serves no read: {failure}"))?;
        let read = response.answer.unwrap_or_default().value;
        if read.as_ref() != Some(value) {
            self.violation(format_args!(
                "a linearizable read of {key:?} on n{node} returned {read:?} instead of {value:?}"
            ));
        }
        Ok(())
    }

    /// Checks that every Raft group has a leader and matches the roster or the map, and that the
    /// running nodes have joined. Also resolves removals whose outcome was unknown.
    fn check_groups(self) -> Result<(), String> {
        let leader_of = |shard| {
            let leader = self.leader(shard).and_then(|leader| self.node(leader));
            leader.ok_or_else(|| format!("shard {shard} has no leader"))
        };
        let peers = leader_of(0)?.replicas.peers();
        let roster = peers.map(|peers| peers.members()).unwrap_or_default();
        let ids: BTreeSet<u64> = roster.iter().map(|member| member.id).collect();
        for shard in 0..u32::from(self.plan().shards) {
            let placement = self.placement(shard);
            let ids = placement.map_or_else(|| ids.clone(), |it| it.target().collect());
            let replica = leader_of(shard)?.replicas.replica(shard);
            let replica = replica.ok_or("a leader has no replica")?;
            let (voters, learners) = (BTreeSet::from_iter(replica.voters()), replica.learners());
            let members: BTreeSet<u64> = voters.iter().copied().chain(learners).collect();
            if members != ids || voters != replica.settled_voters() {
                return Err(format!(
                    "shard {shard} has the members {members:?} and the voters {voters:?}, instead of the members {ids:?}"
                ));
            }
        }
        for id in self.nodes() {
            let is_listed = roster.iter().any(|member| member.name == node_name(id));
            if !is_listed && self.member_state(id) == MemberState::Leaving {
                self.record_removal(id);
            } else if let Some(node) = self.node(id) {
                let held = node.replicas.held();
                if !is_listed || node.replicas.shards() == 0 {
                    return Err(format!("n{id} has not joined"));
                } else if held.iter().any(|replica| replica.must_catch_up()) {
                    return Err(format!("n{id} has not caught up"));
                }
            }
        }
        match self.shard_map() {
            Some(map) => self.check_moves(&map, &leader_of(0)?),
            None if self.plan().placement.is_some_and(|it| it.replicas > 0) => {
                Err("placement is not enabled".into())
            }
            None => Ok(()),
        }
    }

    /// Checks that the moves have ended: every shard has its voters, and every node only its shards.
    fn check_moves(self, map: &ShardMap, leader: &Node) -> Result<(), String> {
        let roster = leader.replicas.applied_roster().unwrap_or_default();
        // A removal leaves the map before it reaches the leader's peers and the groups.
        let peers = leader.replicas.peers().map(|peers| peers.members());
        if roster.placement.as_ref().map(|own| own.version) != Some(map.version)
            || peers.unwrap_or_default().len() != roster.members.len()
        {
            return Err("the leader of shard 0 does not follow the newest roster".into());
        }
        let staying = roster.voters.iter().filter(|id| !map.leaving.contains(id));
        let staying = staying.count();
        let wanted = match map.replicas as usize {
            0 => staying,
            replicas => replicas,
        };
        // Otherwise the planner waits for an operator.
        let is_planned = !map.paused && staying >= wanted.max(1);
        if is_planned && !map.leaving.is_empty() {
            return Err(format!("the members {:?} have not left", map.leaving));
        }
        for (shard, placement) in map.placements() {
            if placement.is_moving() || is_planned && placement.voters.len() != wanted {
                return Err(format!("shard {shard} still has {placement:?}"));
            }
            for id in self.running_nodes() {
                let Some((member, node)) = self.member_id(id).zip(self.node(id)) else {
                    continue;
                };
                let route = node.replicas.route_to(shard);
                let serves = route.is_some_and(|route| route.local().is_some());
                if [serves, node.replicas.has_state(shard)] != [placement.targets(member); 2] {
                    return Err(format!(
                        "n{id} does not follow {placement:?} in shard {shard}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Repeats `attempt` until it succeeds. After `timeout`, reports its error and never returns.
    async fn retry<T>(
        self,
        timeout: Duration,
        pause: Duration,
        mut attempt: impl AsyncFnMut() -> Result<T, String>,
    ) -> T {
        let deadline = self.time() + timeout;
        loop {
            match attempt().await {
                Ok(value) => return value,
                Err(error) if self.time() >= deadline => {
                    self.violation(format_args!("timed out after {timeout:?}: {error}"));
                    return pending().await;
                }
                Err(_) => tokio::time::sleep(pause).await,
            }
        }
    }
}
