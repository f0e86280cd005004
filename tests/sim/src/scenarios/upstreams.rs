//! The freshness of fetched values when writes or faults interfere with a fetch.

use anyhow::ensure;
use bytes::Bytes;
use holdfast_proto::v1::{
    self, Consistency, GetRequest, InvalidateRequest, batch_get_result, invalidate_request::Target,
};

use super::{
    TIMEOUT, all_but, leader, ms,
    requests::{answer, get, get_request, read, set, set_request, succeeded},
    script,
};
use crate::{
    workloads::upstream::origin::{Behaviour, Origin},
    world::{NodeId, Script, Setup, UpstreamHealth, World},
};

const KEY: &str = "fetched";

/// Invalidates a key again and again while a `no_cache` read waits. Each fetch is overtaken, and the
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
        let value = refetch_during_invalidations(world, node).await?;
        ensure!(origin.fetches(KEY).len() > 1, "the read caused no fetch");
        ensure!(value != old.value, "the read got the old value {value:?}");
        Ok(())
    })
}

/// A `no_cache` read joins a flight after a Set, which is new to the flight but not to the read.
pub(super) fn no_cache_after_a_set(setup: &mut Setup, world: World) -> Script {
    declare(setup, world);
    script(world, async move {
        let node = leader(world).await;
        world.set_upstream_health(UpstreamHealth::Slow(ms(300)));
        let joiner = async {
            tokio::time::sleep(ms(50)).await;
            succeeded(set(world, node, set_request(KEY, None)).await)?;
            tokio::time::sleep(ms(50)).await;
            refetch_during_invalidations(world, node).await
        };
        let miss = get(world, node, get_request(KEY, Consistency::Local));
        let value = tokio::join!(miss, joiner).1?;
        ensure!(value != Some(KEY.into()), "the read got the Set's value");
        Ok(())
    })
}

/// Returns the value of a `no_cache` read, if it got one, while `KEY` is invalidated every 50 ms.
async fn refetch_during_invalidations(world: World, node: NodeId) -> anyhow::Result<Option<Bytes>> {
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
    tokio::select! {
        reply = get(world, node, request) => Ok(reply.result.ok().and_then(|read| answer(&read).value)),
        error = invalidations => Err(error),
    }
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

/// The follower misses, although the leader has a value that is too old for the request.
pub(super) fn max_age_on_a_lagging_follower(setup: &mut Setup, world: World) -> Script {
    let origin = declare(setup, world);
    script(world, async move {
        let leader = leader(world).await;
        let follower = all_but(leader)[0];
        world.delay_one_way(leader, follower, ms(300));
        let old = read(world, leader, KEY).await?;
        tokio::time::sleep(ms(250)).await;
        let request = GetRequest {
            max_age: ms(100).try_into().ok(),
            ..get_request(KEY, Consistency::Local)
        };
        let new = answer(&succeeded(get(world, follower, request).await)?);
        ensure!(new.value != old.value, "the read got the old value");
        let fetches = origin.fetches(KEY).len();
        ensure!(fetches == 2, "{fetches} fetches");
        Ok(())
    })
}

/// The follower misses a value that is too old for the request, and the leader answers in its place.
pub(super) fn max_age_on_a_forwarded_miss(setup: &mut Setup, world: World) -> Script {
    let request = GetRequest {
        max_age: ms(20).try_into().ok(),
        ..get_request(KEY, Consistency::Local)
    };
    forwarded_refetch(setup, world, request)
}

/// The follower cannot apply the fetch of its `no_cache` read. The leader must not fetch once more.
pub(super) fn no_cache_on_a_forwarded_miss(setup: &mut Setup, world: World) -> Script {
    let request = GetRequest {
        no_cache: true,
        ..get_request(KEY, Consistency::Local)
    };
    forwarded_refetch(setup, world, request)
}

/// Sends `request` to a follower that lacks a 60 ms old value, and expects exactly one new fetch.
fn forwarded_refetch(setup: &mut Setup, world: World, request: GetRequest) -> Script {
    let origin = declare(setup, world);
    script(world, async move {
        let leader = leader(world).await;
        let follower = all_but(leader)[0];
        // A follower that has never been current would forward the read at once.
        read(world, follower, "other").await?;
        // The leader beats at multiples of 50 ms. A delayed beat would hold up the control connection too.
        let since_beat = world.time().as_millis() as u64 % 50;
        tokio::time::sleep(ms(50 - since_beat + 15)).await;
        // Only the log is delayed, so the follower hears of the fetch and forwards 100 ms later.
        let (delayed_at, delay) = (world.time(), ms(400));
        world.delay_one_way(leader, follower, delay);
        let old = read(world, leader, KEY).await?;
        world.heal();
        tokio::time::sleep(ms(60)).await;
        let new = answer(&succeeded(get(world, follower, request).await)?);
        ensure!(
            world.time() < delayed_at + delay,
            "the read waited for the follower's log"
        );
        ensure!(new.value.is_some(), "the read got no value");
        ensure!(new.value != old.value, "the read got the old value");
        let fetches = origin.fetches(KEY).len();
        ensure!(fetches == 2, "{fetches} fetches");
        Ok(())
    })
}

/// A transaction writes both keys while the leader waits for the upstream of one. A joining node
/// forwards an MGET like this, and cannot repeat it as a transaction before it knows the feature level.
pub(super) fn transaction_during_a_forwarded_read(setup: &mut Setup, world: World) -> Script {
    const KEYS: [&str; 2] = ["stored", KEY];
    declare(setup, world);
    script(world, async move {
        let leader = leader(world).await;
        let follower = all_but(leader)[0];
        world.set_upstream_health(UpstreamHealth::Slow(ms(100)));
        // Only the append is delayed, so the follower is behind the token and forwards after 100 ms.
        world.delay_one_way(leader, follower, ms(400));
        let written = succeeded(set(world, leader, set_request(KEYS[0], None)).await)?;
        world.heal();
        let request = v1::BatchGetRequest {
            keys: KEYS.map(Into::into).into(),
            token: written.token,
            ..Default::default()
        };
        let read = world.request(follower, TIMEOUT, |cache, call| async move {
            cache.batch_get(request, &call).await
        });
        let write = async {
            tokio::time::sleep(ms(150)).await;
            let set = |key: &'static str| v1::TxnOp {
                op: Some(v1::txn_op::Op::Set(v1::TxnSet {
                    key: key.into(),
                    value: "new".into(),
                    ..Default::default()
                })),
            };
            let request = v1::TxnRequest {
                then: KEYS.map(set).into(),
                ..Default::default()
            };
            let reply = world.request(leader, TIMEOUT, |cache, call| async move {
                cache.txn(request, &call).await
            });
            succeeded(reply.await)
        };
        let (read, write) = tokio::join!(read, write);
        write?;
        for result in succeeded(read)?.results {
            ensure!(
                matches!(&result.result, Some(batch_get_result::Result::Answer(answer))
                    if answer.value() == b"new"),
                "the read returned {result:?}"
            );
        }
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
