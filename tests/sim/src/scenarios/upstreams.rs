//! Reads that require a new value from an upstream.

use anyhow::ensure;
use holdfast_proto::v1::{Consistency, GetRequest, InvalidateRequest, invalidate_request::Target};

use super::{
    TIMEOUT, leader, ms,
    requests::{answer, get, get_request, read, succeeded},
    script,
};
use crate::{
    workloads::upstream::origin::{Behaviour, Origin},
    world::{Script, Setup, UpstreamHealth, World},
};

const KEY: &str = "fetched";

/// Invalidates a key again and again while a `no_cache` read waits. No fetch can be stored, and the
/// old value is not the new one that the read asked for.
pub(super) fn no_cache_during_invalidations(
    setup: &mut Setup,
    world: World,
    health: UpstreamHealth,
) -> Script {
    let behaviour = Behaviour {
        latency_max_ms: 1,
        value_bytes: 0,
        changes: 1.0,
        irregular: 0.0,
        allows_no_store: false,
    };
    let origin = Origin::declare(setup, world, "origin", "", behaviour);
    setup.policy(format!("{{match: {KEY}, upstream: origin, ttl: 1h}}"));
    script(world, async move {
        let node = leader(world).await;
        let old = read(world, node, KEY).await?;
        world.set_upstream_health(health);
        let request = GetRequest {
            no_cache: true,
            ..get_request(KEY, Consistency::Local)
        };
        let invalidations = async {
            loop {
                tokio::time::sleep(ms(50)).await;
                let request = InvalidateRequest {
                    target: Some(Target::Key(KEY.into())),
                    request_id: None,
                };
                let reply = world.request(node, TIMEOUT, |cache, call| async move {
                    cache.invalidate(request, &call).await
                });
                if let Err(error) = succeeded(reply.await) {
                    return error;
                }
            }
        };
        let reply = tokio::select! {
            reply = get(world, node, request) => reply,
            error = invalidations => return Err(error),
        };
        ensure!(origin.fetches(KEY).len() > 1, "the read caused no fetch");
        let value = reply.result.ok().and_then(|read| answer(&read).value);
        ensure!(value != old.value, "the read got the old value {value:?}");
        Ok(())
    })
}
