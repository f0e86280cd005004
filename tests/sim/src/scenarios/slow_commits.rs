//! What a read gets when the commit of its fetch takes longer than `soft_timeout`.

use std::time::Duration;

use anyhow::ensure;
use futures::future::try_join_all;
use holdfast_proto::v1::Consistency;
use tokio::time::sleep;

use super::{
    NODES,
    fetches::declare,
    leader, ms,
    requests::{answer, get, get_request, succeeded},
    script,
};
use crate::world::{Script, Setup, World};

/// Overlapping misses on every node get versions, both before and after the leader has measured the
/// round trip.
pub(super) fn distant_voters(setup: &mut Setup, world: World, round_trip: Duration) -> Script {
    const MISSES: usize = 12;
    setup.plan.latency = round_trip / 2;
    declare(setup, world, "users", 1, "ttl: 1h");
    script(world, async move {
        for phase in ["early", "late"] {
            leader(world).await;
            let misses = (0..MISSES).map(|number| async move {
                sleep(ms(15 * number as u64)).await;
                let (node, key) = (NODES[number % 3], format!("users/{phase}{number}"));
                let reply = get(world, node, get_request(&key, Consistency::Session)).await;
                let found = answer(&succeeded(reply)?);
                ensure!(found.stored && found.version > 0, "{key} is {found:?}");
                Ok(())
            });
            try_join_all(misses).await?;
            sleep(ms(5_000)).await;
        }
        Ok(())
    })
}
