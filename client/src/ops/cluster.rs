//! The admin API for the cluster's status and membership. These mutations carry no request ID, so
//! they are not retried if the outcome is unknown.

use std::time::Duration;

use holdfast_proto::{Revision, limits::CLIENT_MESSAGE_BYTES_MAX, v1, verdict};

use crate::{
    Client, Diagnosis, Error, PlacementStatus, Role, SavedSnapshot, SetPlacement, ShardMove,
    ops::placement,
    transport::{
        connection::Connection,
        retry::CallKind,
        stub::{Channel, timed},
    },
    types::answer::non_empty,
};

/// The admin API for the cluster. Created by [`Client::cluster`].
#[derive(Debug, Clone, Copy)]
pub struct Cluster<'a> {
    client: &'a Client,
}

/// The cluster's status as seen by the responding node.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ClusterStatus {
    pub cluster_id: String,
    pub epoch: u64,
    pub shards: u32,
    /// The name of shard 0's leader.
    pub leader: Option<String>,
    pub nodes: Vec<NodeStatus>,
    pub per_shard: Vec<ShardStatus>,
    /// The configured number of voters.
    pub expect: u32,
    /// The names of recently removed members, oldest first.
    pub removed: Vec<String>,
    /// `None` unless placement was enabled.
    pub placement: Option<PlacementStatus>,
    /// The cluster's feature level.
    pub feature_level: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeStatus {
    pub name: String,
    pub id: u64,
    /// The node's role in shard 0.
    pub role: Role,
    pub region: String,
    /// The node's zone within its region.
    pub zone: String,
    /// The last revision applied by the node's replica of shard 0.
    pub revision: Revision,
    /// The number of committed log entries of shard 0 that the node has not applied. With placement,
    /// that of its replica that is furthest behind.
    pub lag: u64,
    /// An upper bound on how far the node's reads lag behind the leaders, or `None` if unknown.
    pub replica_lag: Option<Duration>,
    /// The node's software version.
    pub version: String,
    /// Whether the node responds, is caught up and reports no problems.
    pub healthy: bool,
    pub client_address: String,
    pub peer_address: String,
    /// Human-readable reasons why the node is unhealthy. Also listed, although they do not make
    /// a node unhealthy, are failover mode and conditions such as a rejected reload.
    pub problems: Vec<String>,
    /// A hash of the node's configured policies, or 0 if it does not respond.
    pub policy_hash: u64,
    /// Whether the node's policies differ from those of shard 0's leader.
    pub policies_differ: bool,
    /// Whether the node is configured never to vote.
    pub learner_only: bool,
    /// With placement: the number of replicas on this node.
    pub replicas: u32,
    /// With placement: the logical size of those replicas.
    pub stored_bytes: u64,
    /// With placement: the logical bytes that the node can hold before eviction must start, or 0 if
    /// unknown.
    pub capacity_bytes: u64,
    /// The highest feature level of the node's release, or 0 if unknown.
    pub supported_feature_level: u32,
    /// The node's `cluster.max_feature_level`.
    pub max_feature_level: Option<u32>,
    pub(crate) problem_details: Vec<v1::NodeProblem>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardStatus {
    pub shard: u32,
    pub leader: Option<String>,
    pub term: u64,
    pub revision: Revision,
    pub voters: Vec<String>,
    pub learners: Vec<String>,
    /// How far log time is ahead of the voters' clocks. If the responding node is not the leader,
    /// it compares with its own clock.
    pub log_time_ahead_ms: i64,
    /// With placement: the logical size of the shard's entries.
    pub stored_bytes: u64,
    /// The number of voters that placement gives the shard, or 0 if its voters are the cluster's.
    pub wanted_voters: u32,
    /// The move that is changing the shard's members.
    pub moving: Option<ShardMove>,
}

impl<'a> Cluster<'a> {
    pub(crate) fn new(client: &'a Client) -> Self {
        Self { client }
    }

    /// Returns the cluster's status. Works without a leader or quorum.
    pub async fn status(self) -> Result<ClusterStatus, Error> {
        Ok(self.status_message().await?.into())
    }

    pub(crate) async fn status_message(self) -> Result<v1::StatusResponse, Error> {
        let request = v1::StatusRequest {};
        let send = |wire, request| async move { stub(wire).status(request).await };
        self.client.admin(CallKind::Read, request, send).await
    }

    /// Like [`Self::status`], but passes over nodes that have not joined or are out of service. If no
    /// other responds, fails with such a node's reason.
    #[cfg(feature = "cli")]
    pub(crate) async fn member_status(self) -> Result<ClusterStatus, Error> {
        let send = |wire, request| async move {
            let mut stub = stub(wire);
            let status = stub.status(request).await?;
            if !status.get_ref().per_shard.is_empty() {
                return Ok(status);
            }
            // The status has no place for the reason, but the member list fails with it.
            let members = match stub.watch_members(v1::WatchMembersRequest {}).await {
                Ok(members) => members.into_inner().message().await,
                Err(error) => Err(error),
            };
            Err(match members {
                Err(why) if why.code() == tonic::Code::Unavailable => why,
                _ => tonic::Status::unavailable(
                    "this node is not a cluster member; ask another node",
                ),
            })
        };
        let status = self
            .client
            .admin(CallKind::Read, v1::StatusRequest {}, send);
        Ok(status.await?.into())
    }

    /// Adds a node as a learner and returns its ID. Nodes usually join automatically.
    pub async fn add_member(self, name: &str, peer_address: &str) -> Result<u64, Error> {
        let request = v1::AddMemberRequest {
            name: name.to_owned(),
            peer_address: peer_address.to_owned(),
        };
        let send = |wire, request| async move { stub(wire).add_member(request).await };
        let response = self.client.admin(CallKind::Write, request, send).await?;
        Ok(response.id)
    }

    /// Promotes a learner to a voter once it has caught up.
    pub async fn promote(self, name: &str) -> Result<(), Error> {
        let request = v1::PromoteRequest {
            name: name.to_owned(),
        };
        let send = |wire, request| async move { stub(wire).promote(request).await };
        self.client.admin(CallKind::Write, request, send).await?;
        Ok(())
    }

    /// Removes a member. Its ID is never reused.
    ///
    /// With placement, a member that responds first gives up its replicas, and the call fails with
    /// [`Error::Deadline`] until it has: repeat it. [`Self::promote`] or [`Self::add_member`] cancels
    /// such a removal.
    pub async fn remove(self, name: &str) -> Result<(), Error> {
        self.remove_one(name, None).await
    }

    /// Removes a member only if it has this ID. A node that rejoined under the same name is kept.
    pub async fn remove_id(self, name: &str, id: u64) -> Result<(), Error> {
        self.remove_one(name, Some(id)).await
    }

    /// Removes a member without moving its replicas first, even if a placed shard then has too few
    /// voters or no quorum. Shard 0 must still keep its quorum.
    pub async fn remove_forcibly(self, name: &str) -> Result<(), Error> {
        let request = v1::ForceRemoveRequest {
            name: name.to_owned(),
            id: None,
        };
        let send = |wire, request| async move { placement::stub(wire).force_remove(request).await };
        self.client.admin(CallKind::Write, request, send).await?;
        Ok(())
    }

    async fn remove_one(self, name: &str, id: Option<u64>) -> Result<(), Error> {
        let request = v1::RemoveRequest {
            name: name.to_owned(),
            id,
        };
        let send = |wire, request| async move { stub(wire).remove(request).await };
        self.client.admin(CallKind::Write, request, send).await?;
        Ok(())
    }

    /// Starts a request that enables or changes the placement of shards on subsets of the nodes.
    pub fn set_placement(self) -> SetPlacement<'a> {
        SetPlacement::new(self.client)
    }

    /// Starts the recovery of shards that have lost their quorum, in a cluster with placement.
    pub fn recover_shards(self) -> crate::RecoverShards<'a> {
        crate::RecoverShards::new(self.client)
    }

    /// Stops new moves from starting. Those in progress finish.
    pub async fn pause_placement(self) -> Result<(), Error> {
        self.set_placement().paused(true).apply().await?;
        Ok(())
    }

    /// Lets moves start again.
    pub async fn resume_placement(self) -> Result<(), Error> {
        self.set_placement().paused(false).apply().await?;
        Ok(())
    }

    /// Transfers leadership to the named voter, or to the most up-to-date one. Returns the new
    /// leader's name.
    pub async fn transfer_leader(self, to: Option<&str>) -> Result<String, Error> {
        let request = v1::TransferLeaderRequest {
            to: to.unwrap_or_default().to_owned(),
        };
        let send = |wire, request| async move { stub(wire).transfer_leader(request).await };
        let response = self.client.admin(CallKind::Write, request, send).await?;
        Ok(response.leader)
    }

    /// Shuts a node down gracefully, as SIGTERM does. An empty `name` means the node that receives
    /// the request. Returns once the shutdown has started.
    pub async fn drain(self, name: &str) -> Result<(), Error> {
        let request = v1::DrainRequest {
            name: name.to_owned(),
        };
        let send = |wire, request| async move { stub(wire).drain(request).await };
        self.client.admin(CallKind::Write, request, send).await?;
        Ok(())
    }

    /// Streams a snapshot file of all stored data, from which `holdfastd restore` creates a new
    /// cluster.
    ///
    /// Any node can save its data, and keeps serving meanwhile. If the node can reach a quorum, the
    /// snapshot includes every write acknowledged before the call.
    pub async fn save_snapshot(self) -> Result<SavedSnapshot, Error> {
        let request = v1::SaveSnapshotRequest {};
        let send = |wire, request| async move { stub(wire).save_snapshot(request).await };
        let parts = self.client.admin(CallKind::Read, request, send).await?;
        Ok(SavedSnapshot::new(parts))
    }

    /// Collects diagnostics from the responding node. They contain no secrets or cached values.
    pub async fn diagnose(self) -> Result<Diagnosis, Error> {
        let deadline = self.client.deadline(None);
        let parts = self
            .client
            .call(CallKind::Read, deadline, |channel, left| async move {
                stub(channel)
                    .diagnose(timed(v1::DiagnoseRequest {}, left))
                    .await
            });
        let diagnosis = Diagnosis::read(parts.await?);
        let diagnosis = tokio::time::timeout(deadline.left(), diagnosis).await;
        diagnosis.map_err(|_| Error::deadline(deadline.total(), None))?
    }
}

impl ClusterStatus {
    /// Returns the problems that threaten the cluster's guarantees: shards without a leader,
    /// fewer voters than expected, and voters that are unreachable, lagging or not participating.
    /// Without a leader, it also names the nodes in failover mode. Empty if there are none.
    pub fn problems(&self) -> Vec<String> {
        // A node that reports only itself is out of service, and knows nothing about the leaders.
        if let [node] = self.nodes.as_slice()
            && self.per_shard.is_empty()
            && !node.problems.is_empty()
        {
            return node.problems.clone();
        }
        let mut problems = Vec::new();
        if self.leader.is_none() && self.per_shard.iter().all(|shard| shard.shard != 0) {
            problems.push("shard 0 has no leader".to_owned());
        }
        let leaderless = self
            .per_shard
            .iter()
            .filter(|shard| shard.leader.is_none() || (shard.shard == 0 && self.leader.is_none()));
        problems.extend(leaderless.map(|shard| format!("shard {} has no leader", shard.shard)));
        if !problems.is_empty() {
            let in_failover =
                |node: &&NodeStatus| node.healthy && node.has_problem(v1::ProblemKind::Failover);
            let nodes = self.nodes.iter().filter(in_failover);
            let describe =
                |node: &NodeStatus| format!("node {}: {}", node.name, verdict::IN_FAILOVER);
            problems.extend(nodes.map(describe));
        }
        let shards = self.per_shard.iter();
        let unplaced = shards.filter(|shard| shard.wanted_voters == 0);
        let voters = unplaced.map(|shard| shard.voters.len());
        problems.extend(verdict::missing_voters(voters, self.expect));
        // Only a node that responded has a version.
        problems.extend(self.missing_shard_voters(|node| !node.version.is_empty()));
        let votes = |node: &NodeStatus| {
            matches!(node.role, Role::Leader | Role::Voter)
                || self
                    .per_shard
                    .iter()
                    .any(|shard| shard.voters.contains(&node.name))
        };
        let unhealthy = |node: &&NodeStatus| !node.healthy && votes(node);
        for node in self.nodes.iter().filter(unhealthy) {
            let of_node = |problem: &String| format!("voter {}: {problem}", node.name);
            problems.extend(node.problems.iter().map(of_node));
            if node.problems.is_empty() {
                problems.push(format!("voter {} is not healthy", node.name));
            }
        }
        problems
    }

    /// Describes the placed shards that have too few voters for which `works` holds.
    pub(crate) fn missing_shard_voters(
        &self,
        works: impl Fn(&NodeStatus) -> bool,
    ) -> Option<String> {
        verdict::missing_shard_voters(self.per_shard.iter().map(|shard| {
            let working = self.voters_of(shard).filter(|node| works(node)).count();
            (shard.shard, working, shard.wanted_voters)
        }))
    }

    /// Returns the shard's voters that are still members of the cluster.
    pub(crate) fn voters_of<'s>(
        &'s self,
        shard: &'s ShardStatus,
    ) -> impl Iterator<Item = &'s NodeStatus> {
        let nodes = self.nodes.iter();
        nodes.filter(move |node| shard.voters.contains(&node.name))
    }
}

impl NodeStatus {
    pub(crate) fn has_problem(&self, kind: v1::ProblemKind) -> bool {
        let mut problems = self.problem_details.iter();
        problems.any(|problem| problem.kind() == kind)
    }
}

impl From<v1::StatusResponse> for ClusterStatus {
    fn from(status: v1::StatusResponse) -> Self {
        Self {
            cluster_id: status.cluster_id,
            epoch: status.epoch,
            shards: status.shards,
            leader: non_empty(status.leader),
            nodes: status.nodes.into_iter().map(Into::into).collect(),
            per_shard: status.per_shard.into_iter().map(Into::into).collect(),
            expect: status.expect,
            removed: status.removed,
            placement: status.placement.map(Into::into),
            feature_level: status.feature_level,
        }
    }
}

impl From<v1::NodeStatus> for NodeStatus {
    fn from(node: v1::NodeStatus) -> Self {
        Self {
            name: node.name,
            id: node.id,
            role: node.role.into(),
            region: node.region,
            zone: node.zone,
            revision: node.revision,
            lag: node.lag,
            replica_lag: node.replica_lag_ms.map(Duration::from_millis),
            version: node.version,
            healthy: node.healthy,
            client_address: node.client_address,
            peer_address: node.peer_address,
            problems: node.problems,
            policy_hash: node.policy_hash,
            policies_differ: node.policies_differ,
            learner_only: node.learner_only,
            replicas: node.replicas,
            stored_bytes: node.stored_bytes,
            capacity_bytes: node.capacity_bytes,
            supported_feature_level: node.supported_feature_level,
            max_feature_level: node.max_feature_level,
            problem_details: node.problem_details,
        }
    }
}

impl From<v1::ShardStatus> for ShardStatus {
    fn from(shard: v1::ShardStatus) -> Self {
        Self {
            shard: shard.shard,
            leader: non_empty(shard.leader),
            term: shard.term,
            revision: shard.revision,
            voters: shard.voters,
            learners: shard.learners,
            log_time_ahead_ms: shard.log_time_ahead_ms,
            stored_bytes: shard.stored_bytes,
            wanted_voters: shard.wanted_voters,
            moving: shard.r#move.map(Into::into),
        }
    }
}

pub(crate) fn stub(wire: Connection) -> v1::cluster_service_client::ClusterServiceClient<Channel> {
    v1::cluster_service_client::ClusterServiceClient::new(wire.channel())
        .max_decoding_message_size(CLIENT_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(CLIENT_MESSAGE_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(leader: &str, nodes: &[(&str, v1::Role, bool)]) -> ClusterStatus {
        let node = |&(name, role, healthy): &(&str, v1::Role, bool)| v1::NodeStatus {
            name: name.into(),
            role: role as i32,
            healthy,
            ..Default::default()
        };
        let per_shard = vec![v1::ShardStatus {
            leader: leader.into(),
            ..Default::default()
        }];
        v1::StatusResponse {
            leader: leader.into(),
            nodes: nodes.iter().map(node).collect(),
            per_shard,
            ..Default::default()
        }
        .into()
    }

    #[test]
    fn placed_shard_is_degraded_without_its_voters() {
        let placed = crate::test_support::operators::placed_status();
        let mut status = ClusterStatus::from(placed);
        assert_eq!(status.problems(), [""; 0]);
        status.per_shard[1].voters.pop();
        assert_eq!(
            status.problems(),
            ["shard 1 has only 2 of 3 working voters"]
        );
        (status.nodes[3].healthy, status.nodes[3].version) = (false, String::new());
        assert_eq!(
            status.problems(),
            [
                "shards 1, 2 have fewer than 3 working voters",
                "voter d is not healthy"
            ]
        );
    }

    #[test]
    fn a_cluster_is_degraded_without_a_leader_or_with_a_silent_voter_only() {
        use v1::Role::{Leader, Learner, Voter};
        assert!(
            status(
                "a",
                &[
                    ("a", Leader, true),
                    ("b", Voter, true),
                    ("c", Learner, false)
                ]
            )
            .problems()
            .is_empty()
        );
        assert_eq!(
            status("", &[("a", Voter, true)]).problems(),
            ["shard 0 has no leader"]
        );
        assert_eq!(
            status("a", &[("a", Leader, true), ("b", Voter, false)]).problems(),
            ["voter b is not healthy"]
        );
    }
}
