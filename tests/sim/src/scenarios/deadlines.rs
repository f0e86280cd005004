//! A node that cannot reach a quorum ends each call by the call's deadline.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_proto::{
    limits::DEADLINE_DEFAULT,
    v1::{BatchGetRequest, Consistency, DeleteRequest, batch_get_result, delete_request::Target},
};

use super::{
    NODES, all_but, leader, ms,
    requests::{get_request, set, set_request, succeeded},
};
use crate::{
    machine::Freeze,
    world::{NodeId, World},
};

const KEY: &str = "key";
const HASTY: Duration = ms(400);
/// Timers round up to milliseconds. The world abandons a call much later than this.
const ROUNDING: Duration = ms(5);

pub(super) async fn without_a_quorum(world: World) -> anyhow::Result<()> {
    let first = leader(world).await;
    for node in all_but(first) {
        world.freeze(node, Freeze::Process);
    }
    for timeout in [HASTY, HASTY, HASTY, DEADLINE_DEFAULT] {
        let ended = calls_fail(world, first, timeout).await;
        ended.context("on a leader with frozen followers")?;
    }
    world.end_all_faults().await;
    world.settle().await;

    let second = leader(world).await;
    let follower = all_but(second)[0];
    succeeded(set(world, follower, set_request(KEY, None)).await)?;
    // Without the third node, no election ends the wait.
    for node in all_but(follower) {
        world.freeze(node, Freeze::Process);
    }
    let ended = calls_fail(world, follower, HASTY).await;
    ended.context("on the follower of a frozen leader")?;
    world.end_all_faults().await;

    world.kill(&NODES).await;
    world.start(follower).await;
    for _ in 0..3 {
        let ended = calls_fail(world, follower, ms(1_000)).await;
        ended.context("on a node that restarted alone")?;
    }
    Ok(())
}

/// Sends each kind of call that needs a quorum at the same time.
async fn calls_fail(world: World, node: NodeId, timeout: Duration) -> anyhow::Result<()> {
    let set = world.request(node, timeout, |cache, call| async move {
        cache.set(set_request(KEY, None), &call).await.map(|_| true)
    });
    let delete = world.request(node, timeout, |cache, call| async move {
        let request = DeleteRequest {
            target: Some(Target::Key(KEY.into())),
            ..Default::default()
        };
        cache.delete(request, &call).await.map(|_| true)
    });
    let get = world.request(node, timeout, |cache, call| async move {
        let request = get_request(KEY, Consistency::Linearizable);
        cache.get(request, &call).await.map(|_| true)
    });
    let batch = world.request(node, timeout, |cache, call| async move {
        let request = BatchGetRequest {
            keys: vec![KEY.into(), "other".into()],
            consistency: Consistency::Linearizable.into(),
            ..Default::default()
        };
        let mut results = cache.batch_get(request, &call).await?.results.into_iter();
        Ok(results.any(|key| !matches!(key.result, Some(batch_get_result::Result::Error(_)))))
    });
    let (set, delete, get, batch) = tokio::join!(set, delete, get, batch);
    for (method, reply) in [
        ("Set", set),
        ("Delete", delete),
        ("Get", get),
        ("BatchGet", batch),
    ] {
        let took = reply.end.time - reply.start.time;
        let result = reply.result;
        world.trace(format_args!("{method} took {took:?}: {result:?}"));
        ensure!(
            !matches!(result, Ok(true)) && took <= timeout + ROUNDING,
            "a {method} with a timeout of {timeout:?} ended after {took:?} with {result:?}"
        );
    }
    Ok(())
}
