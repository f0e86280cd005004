//! Detects a *foreign* cluster: one that runs at a `discover` address or a member's address, or that
//! has this node's address among its own. Recoveries of one cluster are left to `succession`.
//!
//! Both clusters accept writes, and neither gives way. Both report the contact while it lasts.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::future::join_all;
use holdfast_proto::{
    peer::{HelloRequest, HelloResponse, NodeState, Successor},
    v1::NodeProblem,
    verdict::Condition,
};

use super::{bootstrap::discovery, local::LocalNode, succession};
use crate::{runtime::task::until_next, transport::call_address};

const PROBE_EVERY: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// An address that belongs to this cluster is probed once in this many rounds.
const OWN_ROUNDS: usize = 60;

/// Records contact with the node at `address` if its cluster is foreign, and returns whether it is.
pub(super) fn meet(
    local: &LocalNode,
    address: &str,
    cluster_id: &str,
    lineage: Option<&Successor>,
) -> bool {
    let Some(own_id) = local.cluster_id() else {
        return false;
    };
    let own_lineage = succession::lineage(local);
    let is_foreign = !cluster_id.is_empty()
        && family(&own_id, own_lineage.as_ref()).is_disjoint(&family(cluster_id, lineage));
    if is_foreign {
        let now = local.clock().monotonic();
        local.foreign_nodes().note(address, cluster_id, now);
    }
    is_foreign
}

/// Describes each foreign cluster with which this node is in contact.
pub(super) fn problems(local: &LocalNode) -> impl Iterator<Item = NodeProblem> {
    let clusters = local.foreign_nodes().clusters(local.clock().monotonic());
    clusters.into_iter().map(move |(cluster_id, addresses)| {
        let name = &local.options().name;
        let addresses = addresses.join(", ");
        let text =
            format!("{name} is in contact with another cluster, {cluster_id}, at {addresses}");
        NodeProblem::of_condition(Condition::ForeignCluster, text).about(cluster_id)
    })
}

/// Probes the `discover` addresses at which no member is known. Members get a `Hello` anyway.
pub(crate) async fn probe_discovery(local: Arc<LocalNode>) {
    let peers = &local.until_opened().await.peers;
    loop {
        let mut own = BTreeSet::<String>::new();
        for _ in 0..OWN_ROUNDS {
            until_next(PROBE_EVERY).await;
            if peers.is_closed() {
                continue;
            }
            let members = peers.members();
            let is_member =
                |address: &str| members.iter().any(|member| member.peer_address == address);
            let mut names = local.seeds();
            names.retain(|name| !is_member(name));
            let addresses = discovery::resolve(names).await;
            let addresses = addresses.iter().map(ToString::to_string);
            let unknown: Vec<_> = addresses
                .filter(|address| !is_member(address) && !own.contains(address))
                .collect();
            let found = join_all(unknown.iter().map(|address| visit(&local, address))).await;
            for (address, cluster_id) in unknown.into_iter().zip(found) {
                if cluster_id.as_ref() == Some(&peers.identity().cluster_id) {
                    own.insert(address);
                }
            }
        }
    }
}

/// Returns the cluster of the node at `address`. Only a foreign node gets this node's identity,
/// because an empty one would take that for an invitation.
async fn visit(local: &LocalNode, address: &str) -> Option<String> {
    let anonymous = HelloRequest {
        is_probe: true,
        ..Default::default()
    };
    let found = call(local, address, anonymous.clone()).await?;
    if meet(local, address, &found.cluster_id, found.lineage.as_ref()) {
        let introduction = HelloRequest {
            self_: Some(local.myself()),
            state: NodeState::Formed.into(),
            cluster_id: local.cluster_id()?,
            ..anonymous
        };
        call(local, address, introduction).await;
    }
    Some(found.cluster_id)
}

async fn call(local: &LocalNode, address: &str, hello: HelloRequest) -> Option<HelloResponse> {
    let links = &local.options().peer_links;
    let deadline = local.clock().deadline(PROBE_TIMEOUT);
    call_address(address, links, &deadline, hello).await.ok()
}

/// Returns a cluster and its predecessors.
fn family<'c>(cluster_id: &'c str, lineage: Option<&'c Successor>) -> BTreeSet<&'c str> {
    let predecessors = lineage
        .into_iter()
        .flat_map(|successor| &successor.replaces);
    predecessors
        .map(String::as_str)
        .chain([cluster_id])
        .collect()
}
