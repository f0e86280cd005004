//! Builds, sends and traces the requests of scenarios.

use std::time::Duration;

use anyhow::{anyhow, ensure};
use bytes::Bytes;
use holdfast_proto::{
    limits::DEADLINE_DEFAULT,
    v1::{Answer, Consistency, GetRequest, GetResponse, SetRequest, SetResponse},
};

use crate::world::{NodeId, Reply, World, node_name};

/// Returns a Set whose value is its key.
pub(super) fn set_request(key: &str, ttl: Option<Duration>) -> SetRequest {
    SetRequest {
        key: Bytes::from(key.to_owned()),
        value: Bytes::from(key.to_owned()),
        ttl: ttl.and_then(|ttl| ttl.try_into().ok()),
        ..Default::default()
    }
}

/// Returns a Get. A BOUNDED one allows [`MAX_STALENESS`].
pub(super) fn get_request(key: &str, consistency: Consistency) -> GetRequest {
    let is_bounded = consistency == Consistency::Bounded;
    GetRequest {
        key: Bytes::from(key.to_owned()),
        consistency: consistency.into(),
        max_staleness: MAX_STALENESS.try_into().ok().filter(|_| is_bounded),
        ..Default::default()
    }
}

pub(super) const MAX_STALENESS: Duration = Duration::from_secs(1);

pub(super) async fn set(world: World, node: NodeId, request: SetRequest) -> Reply<SetResponse> {
    let key = request.key.clone();
    let reply = world.request(node, DEADLINE_DEFAULT, |cache, call| async move {
        Ok(cache.set(request, &call).await?.response)
    });
    let reply = reply.await;
    let result = reply.result.as_ref();
    let result = result.map(|set| set.version).map_err(|fail| fail.reason());
    world.trace(format_args!("n{node} set {key:?}: {result:?}"));
    reply
}

pub(super) async fn get(world: World, node: NodeId, request: GetRequest) -> Reply<GetResponse> {
    let (key, consistency) = (request.key.clone(), request.consistency());
    let reply = world.request(node, DEADLINE_DEFAULT, |cache, call| async move {
        cache.get(request, &call).await
    });
    let reply = reply.await;
    let result = reply.result.as_ref();
    let result = result.map(|read| answer(read).version);
    let result = result.map_err(|failure| failure.reason());
    world.trace(format_args!(
        "n{node} get {key:?} {consistency:?}: {result:?}"
    ));
    reply
}

/// Reads a key linearizably.
pub(super) async fn read(world: World, node: NodeId, key: &str) -> anyhow::Result<Answer> {
    let reply = get(world, node, get_request(key, Consistency::Linearizable)).await;
    Ok(answer(&succeeded(reply)?))
}

/// Checks that the cluster's status on `via` reports a problem of `node`.
pub(super) async fn ensure_problem(
    world: World,
    via: NodeId,
    node: NodeId,
    text: &str,
) -> anyhow::Result<()> {
    let status = world.on(via, |via| async move { Ok(via.replicas.status().await) });
    let mut nodes = succeeded(status.await)?.nodes;
    nodes.retain(|listed| listed.name == node_name(node));
    let mut problems = nodes.iter().flat_map(|listed| &listed.problems);
    ensure!(problems.any(|it| it.contains(text)), "{nodes:?}");
    Ok(())
}

pub(super) fn answer(response: &GetResponse) -> Answer {
    response.answer.clone().unwrap_or_default()
}

/// Returns the response of a request that must not fail.
pub(super) fn succeeded<T>(reply: Reply<T>) -> anyhow::Result<T> {
    let Reply { node, result, .. } = reply;
    result.map_err(|failure| anyhow!("a request to n{node} failed: {failure}"))
}
