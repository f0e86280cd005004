//! Which keys `refresh: by_rate` fetches unasked, and when.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_proto::v1::{Answer, Consistency, State};
use tokio::{task::spawn_local, time::sleep};

use super::{
    NODES, all_but, leader, ms,
    requests::{answer, get, get_request, succeeded},
    script, transfer,
};
use crate::{
    workloads::upstream::origin::{Behaviour, Origin},
    world::{NodeId, Script, Setup, World},
};

const TTL: Duration = ms(4_000);
/// The fetch time and 150 ms, with room for rounding.
const LEAD_MAX: Duration = ms(170);
/// Longer than the lead, so that a refresh that waits for the next read is too late.
const READ_PAUSE: Duration = ms(700);
const STEADY: &str = "rated/steady";
const QUICK_AND_CHANGING: Behaviour = Behaviour {
    latency_max_ms: 1,
    value_bytes: 0,
    changes: 1.0,
    irregular: 0.0,
    allows_no_store: false,
};

/// A follower's reads keep a key fresh across a transfer and the loss of the leader. A new leader's own
/// count of them would be too low for its first refresh.
pub(super) fn by_rate(setup: &mut Setup, world: World) -> Script {
    let origin = Origin::declare(setup, world, "origin", "", QUICK_AND_CHANGING);
    setup.policy(format!(
        "{{match: 'rated/*', upstream: origin, ttl: {TTL:?}, refresh: by_rate}}"
    ));
    script(world, async move {
        let first = leader(world).await;
        let (follower, second) = (all_but(first)[0], all_but(first)[1]);
        local_read(world, follower, "rated/once").await?;
        for _ in 0..7 {
            local_read(world, first, "rated/burst").await?;
            sleep(ms(55)).await;
        }
        // The leader learns of one read a second, so it expects one per lifetime after about 6 s.
        for _ in 0..10 {
            succeeded(get(world, follower, get_request(STEADY, Consistency::Local)).await)?;
            sleep(READ_PAUSE).await;
        }
        let refresh = async || read_until_refreshed(world, follower, &origin).await;
        refresh().await.context("under the first leader")?;
        transfer(world, first, second).await?;
        refresh().await.context("after a transfer")?;
        world.kill(&[second]).await;
        refresh().await.context("after the leader was killed")?;
        for key in ["rated/once", "rated/burst"] {
            let fetches = origin.fetches(key).len();
            ensure!(fetches == 1, "{key} was fetched {fetches} times");
        }
        Ok(())
    })
}

/// Each node is restarted in turn, and every key is then refreshed. A follower that is read whenever it is up has
/// only fresh values.
pub(super) fn rolling_restart(setup: &mut Setup, world: World) -> Script {
    const KEYS: usize = 200;
    let origin = Origin::declare(setup, world, "origin", "", QUICK_AND_CHANGING);
    setup.policy("{match: 'rated/*', upstream: origin, ttl: 20s, ttl_jitter: 0}".to_owned());
    script(world, async move {
        let reader = all_but(leader(world).await)[0];
        let keys = Vec::from_iter((0..KEYS).map(|number| format!("rated/{number}")));
        let read_until = async |is_done: &dyn Fn() -> bool| {
            while !is_done() {
                for key in &keys {
                    local_read(world, reader, key).await?;
                }
                sleep(ms(200)).await;
            }
            anyhow::Ok(())
        };
        let have_fetches = |count| keys.iter().all(|key| origin.fetches(key).len() >= count);
        read_until(&|| have_fetches(1)).await?;
        for (round, node) in NODES.into_iter().enumerate() {
            let restart = spawn_local(async move {
                world.stop(node).await;
                world.start(node).await;
                leader(world).await;
            });
            if node != reader {
                read_until(&|| restart.is_finished()).await?;
            }
            restart.await?;
            read_until(&|| have_fetches(round + 2)).await?;
            // The next stop must not fall between a refresh and its commit.
            sleep(ms(1_000)).await;
        }
        Ok(())
    })
}

/// Checks that the key stays fresh until it has a new value, and that this was fetched late.
async fn read_until_refreshed(world: World, node: NodeId, origin: &Origin) -> anyhow::Result<()> {
    let old = local_read(world, node, STEADY).await?;
    let mut new = old.clone();
    while new.value == old.value {
        sleep(pause_after(&new)).await;
        new = local_read(world, node, STEADY).await?;
    }
    let fetches = origin.fetches(STEADY);
    let [.., before, last] = fetches.as_slice() else {
        anyhow::bail!("the value changed without a refresh");
    };
    let interval = last.start - before.start;
    ensure!(
        (TTL - LEAD_MAX..TTL).contains(&interval),
        "the value was refreshed after {interval:?}"
    );
    Ok(())
}

/// Returns a pause that does not end while the value is due, because that read would start the refresh.
fn pause_after(read: &Answer) -> Duration {
    let fresh_for = ms(read.ttl_ms.unwrap_or_default().unsigned_abs());
    if (READ_PAUSE..READ_PAUSE + LEAD_MAX).contains(&fresh_for) {
        READ_PAUSE + LEAD_MAX
    } else {
        READ_PAUSE
    }
}

/// Reads a key, and expects a fresh value.
async fn local_read(world: World, node: NodeId, key: &str) -> anyhow::Result<Answer> {
    let read = answer(&succeeded(
        get(world, node, get_request(key, Consistency::Local)).await,
    )?);
    ensure!(read.state() == State::Fresh, "{key} is {:?}", read.state());
    Ok(read)
}
