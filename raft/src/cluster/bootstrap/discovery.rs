//! Discovers other nodes by sending a `Hello` to every address that the configured names resolve
//! to. Names are resolved again in each round.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use futures::future::join_all;
use holdfast_proto::peer::{
    HelloRequest, HelloResponse, IdentityRecord, NodeState, Standing, Successor,
};

use super::DiscoveredNode;
use crate::{
    cluster::{local::LocalNode, succession},
    transport::{CallError, call_address},
};

pub(crate) const HELLO_TIMEOUT: Duration = Duration::from_millis(700);

/// Returns the other nodes that responded, each once even if it has several addresses, and the
/// error from one address that did not respond.
pub(crate) async fn all(
    local: &LocalNode,
    names: Vec<String>,
) -> (Vec<DiscoveredNode>, Option<String>) {
    let addresses = resolve(names).await;
    let asked = addresses.into_iter().map(|address| async move {
        match ask(local, hello(local), &address.to_string(), HELLO_TIMEOUT).await {
            Ok(hello) => Ok(DiscoveredNode { address, hello }),
            Err(error) => Err(format!("{address}: {error}")),
        }
    });
    let (mut met, mut silent) = (Vec::new(), None);
    for asked in join_all(asked).await {
        match asked {
            Ok(one) => met.push(one),
            Err(why) => silent = silent.or(Some(why)),
        }
    }
    let mut seen = BTreeSet::from([local.identity().incarnation()]);
    met.retain(|met| {
        met.member()
            .is_some_and(|member| seen.insert(member.incarnation))
    });
    (met, silent)
}

/// Returns the addresses of the names that resolve.
pub(crate) async fn resolve(names: Vec<String>) -> BTreeSet<SocketAddr> {
    let resolved = join_all(names.into_iter().map(tokio::net::lookup_host)).await;
    resolved.into_iter().flatten().flatten().collect()
}

/// Sends a `Hello` that asks the peer to verify this node's membership.
pub(crate) async fn greet(
    local: &LocalNode,
    address: &str,
    timeout: Duration,
) -> Option<HelloResponse> {
    ask(local, hello(local), address, timeout).await.ok()
}

/// Sends a `Hello` that only asks for the peer's identity.
pub(crate) async fn probe(
    local: &LocalNode,
    address: &str,
    timeout: Duration,
) -> Option<HelloResponse> {
    let probe = HelloRequest {
        is_probe: true,
        ..hello(local)
    };
    ask(local, probe, address, timeout).await.ok()
}

/// Sends a `Hello` that only announces a successor. Unlike the others, it invites no empty node.
pub(crate) async fn announce(
    local: &LocalNode,
    address: &str,
    successor: Successor,
    timeout: Duration,
) -> Option<HelloResponse> {
    let notice = HelloRequest {
        is_probe: true,
        successor: Some(successor),
        lineage: succession::lineage(local),
        ..Default::default()
    };
    ask(local, notice, address, timeout).await.ok()
}

/// Sends a `Hello` that asks for a node's identity, and neither fences nor invites it. A superseded
/// node responds only to a caller that names its former cluster, `cluster_id`.
pub(crate) async fn inquire(
    local: &LocalNode,
    address: &str,
    cluster_id: &str,
    timeout: Duration,
) -> Option<HelloResponse> {
    let inquiry = HelloRequest {
        is_probe: true,
        cluster_id: cluster_id.to_owned(),
        lineage: succession::lineage(local),
        ..Default::default()
    };
    ask(local, inquiry, address, timeout).await.ok()
}

async fn ask(
    local: &LocalNode,
    hello: HelloRequest,
    address: &str,
    timeout: Duration,
) -> Result<HelloResponse, CallError> {
    let deadline = local.clock().deadline(timeout);
    let reported = hello.last_index.clone();
    let sent = hello.successor.as_ref().map(|it| it.cluster_id.clone());
    let mut response = call_address(address, &local.options().peer_links, &deadline, hello).await?;
    // The peer may have judged the old positions against entries that this process acknowledged since:
    // a delayed handshake can make a leader attribute them to the previous process. Ask again.
    if response.standing() == Standing::LostLog && last_indexes(local) != reported {
        response.set_standing(Standing::Unspecified);
    }
    succession::handle_response(local, sent.as_deref(), &response).await;
    Ok(response)
}

/// Builds the request that describes this node.
fn hello(local: &LocalNode) -> HelloRequest {
    let record = local.identity().record();
    HelloRequest {
        self_: Some(local.myself()),
        state: state_of(&record).into(),
        cluster_id: record
            .cluster
            .map(|cluster| cluster.cluster_id)
            .unwrap_or_default(),
        expect: local.expected_voters(),
        session: local.session(),
        log_is_short: local.held().iter().any(|replica| replica.log_is_short()),
        last_index: last_indexes(local),
        is_probe: false,
        successor: succession::announcement(local),
        lineage: succession::lineage(local),
    }
}

fn last_indexes(local: &LocalNode) -> Vec<u64> {
    // Also of the shards that this node has dropped, or their deletion would look like a lost log.
    let routes = local.opened().map(|opened| opened.routes.all());
    let routes = routes.unwrap_or_default().iter();
    routes.map(|route| route.highest_log_index()).collect()
}

pub(crate) fn state_of(record: &IdentityRecord) -> NodeState {
    match (&record.cluster, &record.accepted) {
        (Some(_), _) => NodeState::Formed,
        (None, Some(_)) => NodeState::Accepted,
        (None, None) => NodeState::Empty,
    }
}
