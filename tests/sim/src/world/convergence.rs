//! Checks progress: a cluster without faults elects leaders, completes its membership changes,
//! takes writes and brings every member to the same state.

use std::{collections::BTreeSet, future::pending, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use holdfast_proto::v1;

use super::{NodeId, World, hosts::MemberState, node_name};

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
        let key = self.key_in("settle", shard);
        let value = Bytes::from(self.now().seq.to_string());
        let write = async || self.write_probe(shard, &key, &value).await;
        let index = self.retry(SETTLE_TIMEOUT, RETRY_PAUSE, write).await;

        let check = async |node| {
            let read = async || self.read_probe(node, &key, &value).await;
            self.retry(SETTLE_TIMEOUT, RETRY_PAUSE, read).await;
        };
        join_all(self.running_nodes().into_iter().map(check)).await;

        let what = format!("the state hashes of shard {shard} were not compared at index {index}");
        let are_compared = || {
            let nodes = self.running_nodes();
            let is_compared = |&node: &NodeId| self.compared_index(node, shard) >= index;
            nodes.len() == 1 || nodes.iter().all(is_compared)
        };
        self.until(&what, SETTLE_TIMEOUT, are_compared).await;
    }

    /// Writes through any node, and returns a log index from before the write.
    async fn write_probe(self, shard: u32, key: &Bytes, value: &Bytes) -> Result<u64, String> {
        // A removal with an unknown outcome may have completed meanwhile.
        self.check_groups()?;
        let node = self.any_node();
        let replica = self
            .node(node)
            .and_then(|node| node.replicas.replica(shard));
        let index = replica.map_or(0, |replica| replica.applied().index);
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

    /// Checks that every Raft group has a leader and matches the roster, and that the running nodes
    /// have joined. Also resolves removals whose outcome was unknown.
    fn check_groups(self) -> Result<(), String> {
        let leader_of = |shard| {
            let leader = self.leader(shard).and_then(|leader| self.node(leader));
            leader.ok_or_else(|| format!("shard {shard} has no leader"))
        };
        let peers = leader_of(0)?.replicas.peers();
        let roster = peers.map(|peers| peers.members()).unwrap_or_default();
        let ids: BTreeSet<u64> = roster.iter().map(|member| member.id).collect();
        for shard in 0..u32::from(self.plan().shards) {
            let replica = leader_of(shard)?.replicas.replica(shard);
            let replica = replica.ok_or("a leader has no replica")?;
            let (voters, learners) = (BTreeSet::from_iter(replica.voters()), replica.learners());
            let members: BTreeSet<u64> = voters.iter().copied().chain(learners).collect();
            if members != ids || voters != replica.settled_voters() {
                return Err(format!(
                    "shard {shard} has the members {members:?} and the voters {voters:?}, and the roster is {ids:?}"
                ));
            }
        }
        for id in self.nodes() {
            let is_listed = roster.iter().any(|member| member.name == node_name(id));
            if !is_listed && self.member_state(id) == MemberState::Leaving {
                self.record_removal(id);
            } else if let Some(node) = self.node(id) {
                let replicas = node.replicas.held();
                if !is_listed || node.replicas.shards() == 0 {
                    return Err(format!("n{id} has not joined"));
                } else if replicas.iter().any(|replica| replica.must_catch_up()) {
                    return Err(format!("n{id} has not caught up"));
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
