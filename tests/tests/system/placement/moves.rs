//! Moving replicas under load: growing, shrinking, restarts and the loss of a zone.

use std::sync::Arc;

use holdfast_proto::v1::{
    self, cluster_service_client::ClusterServiceClient,
    placement_service_client::PlacementServiceClient,
};
use holdfast_tests::{cluster::Cluster, reads::Readers, writes::Writes};

use super::{MOVES_TIMEOUT, holders, is_settled, placed, start, until_settled, until_status};
use crate::processes;

const ZONES: &[&str] = &["a", "b", "c", "a", "b", "c"];

/// Writers that try one key at a time, and readers that tolerate no failure.
pub(super) struct Load {
    writes: Arc<Writes>,
    readers: Readers,
}

impl Load {
    pub(super) async fn start(cluster: &Cluster, nodes: &[usize]) -> anyhow::Result<Self> {
        Readers::prepare(&cluster.client(nodes[0])).await?;
        for &node in nodes {
            let client = cluster.client(node);
            let is_applied = async || {
                let found = client.get("steady").await;
                found.is_ok_and(|found| found.answer.value.is_some())
            };
            cluster
                .until("the readers' key is everywhere", is_applied)
                .await?;
        }
        let writers = vec![cluster.client_of(nodes)];
        let writes = Arc::new(Writes::start(writers, "key-", 256, &cluster.clock));
        writes.more(100).await?;
        let readers = Readers::start(cluster, nodes, &writes);
        Ok(Self { writes, readers })
    }

    /// Checks that no read failed, and that `node` returns every acknowledged write.
    pub(super) async fn check(self, cluster: &Cluster, node: usize) -> anyhow::Result<()> {
        self.writes.more(100).await?;
        self.readers.stop().await?;
        let writes = Arc::into_inner(self.writes).expect("the readers have ended");
        writes.stop().await.check(&cluster.client(node)).await
    }
}

/// Repeats the removal of a member until it has given up its replicas.
pub(super) async fn remove(cluster: &Cluster, via: usize, node: usize) -> anyhow::Result<()> {
    let mut client = ClusterServiceClient::new(cluster.channel(via));
    let request = v1::RemoveRequest {
        name: cluster.name(node).to_owned(),
        id: None,
    };
    tokio::time::timeout(MOVES_TIMEOUT, async {
        loop {
            match client
                .remove(request.clone())
                .await
                .map_err(|it| (it.code(), it))
            {
                Ok(_) => return Ok(()),
                // The removal ended between two calls.
                Err((_, status)) if is_no_member(&status) => return Ok(()),
                Err((tonic::Code::DeadlineExceeded | tonic::Code::Unavailable, _)) => {}
                Err((_, status)) => return Err(status.into()),
            }
        }
    })
    .await?
}

fn is_no_member(status: &tonic::Status) -> bool {
    let reason = status.metadata().get("holdfast-reason");
    reason.is_some_and(|reason| reason == holdfast_proto::reason::NO_MEMBER)
}

async fn set_replicas(cluster: &Cluster, replicas: u32) -> anyhow::Result<v1::StatusResponse> {
    let request = v1::SetPlacementRequest {
        replicas: Some(replicas),
        ..Default::default()
    };
    let mut client = PlacementServiceClient::new(cluster.channel(0));
    client.set_placement(request).await?;
    let is_done = |status: &v1::StatusResponse| {
        let placement = status.placement.as_ref();
        is_settled(status) && placement.is_some_and(|it| it.replicas == replicas && it.is_balanced)
    };
    until_status(cluster, 0, "the shards have their replicas", is_done).await
}

fn states_on_disk(cluster: &Cluster, node: usize) -> usize {
    let states = std::fs::read_dir(cluster.data_dir(node).join("state"));
    states.map_or(0, Iterator::count)
}

#[tokio::test(flavor = "multi_thread")]
async fn former_holders_delete_replicas_and_get_them_back() -> anyhow::Result<()> {
    let setup = processes()
        .nodes(4, 4)
        .shards(5)
        .slot_rule(holdfast_proto::SlotRule::Redis);
    let mut cluster = setup.start().await?;
    let load = Load::start(&cluster, &[0, 1, 2]).await?;

    set_replicas(&cluster, 3).await?;
    let has_states = async |cluster: &Cluster, count: usize| {
        let all = async || (0..4).all(|node| states_on_disk(cluster, node) == count);
        cluster.until("each node has its states on disk", all).await
    };
    has_states(&cluster, 4).await?;

    // The other members must not take a deleted replica for a lost log.
    cluster.kill(3)?;
    cluster.start_node(3).await?;
    cluster.ready(3).await?;
    assert_eq!(states_on_disk(&cluster, 3), 4);

    // The kill ended the long lease, and a leader whose lease lapses refuses the request.
    cluster.settle().await?;
    let status = set_replicas(&cluster, 0).await?;
    assert!(status.per_shard.iter().all(|shard| shard.voters.len() == 4));
    has_states(&cluster, 5).await?;
    load.check(&cluster, 3).await
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_grows_and_shrinks_under_load() -> anyhow::Result<()> {
    let setup = placed(processes(), 3, 6).nodes(5, 3).zones(ZONES);
    let mut cluster = setup.configure()?;
    for node in 0..3 {
        cluster.start_node(node).await?;
    }
    until_settled(&cluster, 0).await?;
    let load = Load::start(&cluster, &[1, 2]).await?;

    for node in [3, 4] {
        cluster.start_node(node).await?;
        cluster.ready(node).await?;
        assert_eq!(states_on_disk(&cluster, node), 1, "it opens only shard 0");
        cluster
            .client(1)
            .cluster()
            .promote(cluster.name(node))
            .await?;
    }
    // The planner also has no move to make while a new node is slow to report, or is not yet known as a voter.
    let is_candidate = |node: &v1::NodeStatus| {
        node.healthy && matches!(node.role(), v1::Role::Leader | v1::Role::Voter)
    };
    let is_spread = |status: &v1::StatusResponse| {
        status
            .nodes
            .iter()
            .filter(|node| is_candidate(node))
            .count()
            == 5
            && is_settled(status)
            && status
                .placement
                .as_ref()
                .is_some_and(|placement| placement.is_balanced)
    };
    let status = until_status(&cluster, 1, "the new nodes have their share", is_spread).await?;
    let mut replicas: Vec<u32> = status.nodes.iter().map(|node| node.replicas - 1).collect();
    replicas.sort_unstable();
    assert_eq!(replicas, [2, 2, 3, 3, 5], "zone c has one node");

    remove(&cluster, 1, 0).await?;
    let is_gone = |status: &v1::StatusResponse| status.nodes.len() == 4 && is_settled(status);
    let status = until_status(&cluster, 1, "the member is gone", is_gone).await?;
    assert!((1..6).all(|shard| holders(&cluster, &status, shard).contains(&3)));
    load.check(&cluster, 4).await
}

#[tokio::test(flavor = "multi_thread")]
async fn losing_a_zone_loses_nothing() -> anyhow::Result<()> {
    let mut cluster = start(placed(processes(), 6, 5).zones(ZONES)).await?;
    let status = until_settled(&cluster, 1).await?;
    assert_eq!(status.placement.map(|it| it.zone_risks), Some(Vec::new()));
    let load = Load::start(&cluster, &[1, 2]).await?;

    cluster.kill(0)?;
    cluster.kill(3)?;
    load.writes.more(100).await?;

    // A dead member is removed at once, and its replicas are replaced.
    remove(&cluster, 1, 0).await?;
    remove(&cluster, 1, 3).await?;
    let is_repaired = |status: &v1::StatusResponse| {
        let mut voters = status.per_shard.iter().flat_map(|shard| &shard.voters);
        is_settled(status) && voters.all(|name| status.nodes.iter().any(|it| it.name == *name))
    };
    until_status(
        &cluster,
        1,
        "every shard has three live voters",
        is_repaired,
    )
    .await?;
    load.check(&cluster, 5).await
}
