//! An idle shard logs few ticks, and everything that needs log time still happens.

use std::time::Duration;

use anyhow::ensure;
use tokio::time::sleep;

use super::{
    first_replica, ms,
    requests::{read, set, set_request, succeeded},
    script,
};
use crate::world::{Script, Setup, World};

const IDLE_TICK: Duration = Duration::from_secs(30);
/// Long enough for the sweep to find the shard idle.
const TTL: Duration = Duration::from_secs(4);

pub(super) fn idle_shard(setup: &mut Setup, world: World) -> Script {
    setup.plan.voters = 1;
    script(world, async move {
        let replica = first_replica(world, 0)?;
        sleep(IDLE_TICK / 2).await;
        let before = replica.applied().index;
        sleep(IDLE_TICK).await;
        let entries = replica.applied().index - before;
        ensure!(entries == 1, "{entries} entries in one interval");

        // The rest ends before the next idle tick.
        let has_ticked = || replica.applied().index > before + 1;
        world.until("an idle tick", IDLE_TICK, has_ticked).await;
        sleep(ms(2_000)).await;
        let read_at = replica.now();
        read(world, 0, "key").await?;
        let is_renewed = || replica.applied().log_time >= read_at;
        let what = "a tick after a linearizable read";
        world.until(what, ms(100), is_renewed).await;

        succeeded(set(world, 0, set_request("key", Some(TTL))).await)?;
        let is_swept = || replica.expired_entries() == 1;
        world.until("the sweep", 2 * TTL, is_swept).await;
        ensure!(read(world, 0, "key").await?.value.is_none(), "it remains");
        Ok(())
    })
}
