//! The freshness of fetched values when writes or faults interfere with a fetch.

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
    let origin = declare(setup, world);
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

/// Cuts the leader off from its quorum while a fetch returns. The wait for the commit counts towards
/// the value's age.
pub(super) fn late_commit(setup: &mut Setup, world: World) -> Script {
    // The other voter cannot be elected, so the leader keeps its term.
    setup.plan.voters = 2;
    let origin = declare(setup, world);
    script(world, async move {
        let node = leader(world).await;
        world.set_upstream_health(UpstreamHealth::Slow(ms(700)));
        world.partition(&[node]);
        let outage = async {
            tokio::time::sleep(ms(1_300)).await;
            world.heal();
            tokio::time::sleep(ms(1_000)).await;
        };
        tokio::join!(
            get(world, node, get_request(KEY, Consistency::Local)),
            outage
        );
        let now = world.time();
        let age = ms(read(world, node, KEY).await?.age_ms);
        let fetches = origin.fetches(KEY);
        ensure!(fetches.len() == 1, "{} fetches", fetches.len());
        let true_age = now - fetches[0].start;
        ensure!(
            age.abs_diff(true_age) < ms(50),
            "the age is {age:?} instead of {true_age:?}"
        );
        Ok(())
    })
}

/// Gives `KEY` an upstream whose value changes at every call.
fn declare(setup: &mut Setup, world: World) -> Origin {
    let behaviour = Behaviour {
        latency_max_ms: 1,
        value_bytes: 0,
        changes: 1.0,
        irregular: 0.0,
        allows_no_store: false,
    };
    setup.policy(format!("{{match: {KEY}, upstream: origin, ttl: 1h}}"));
    Origin::declare(setup, world, "origin", "", behaviour)
}
