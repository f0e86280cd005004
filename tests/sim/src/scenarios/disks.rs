//! A node recovers by itself from a failed sync, and catches up on a disk that is nearly full.

use anyhow::ensure;

use super::{NODES, TIMEOUT, all_but, leader, ms, script, writers::Writers};
use crate::{
    machine::Space,
    world::{Script, Setup, World},
};

/// Fails the first sync of each node after a power loss. It must stop, and its next start must work.
pub(super) async fn failed_sync_during_a_start(world: World) -> anyhow::Result<()> {
    let writers = Writers::new(world);
    let steps = async {
        writers.more(10).await;
        world.crash(&NODES).await;
        for node in NODES {
            world.fail_next_sync(node);
            world.start(node).await;
        }
        writers.more(10).await;
        let failed = world.counted("cluster.failed_syncs");
        ensure!(failed == NODES.len() as u64, "{failed} nodes stopped");
        writers.check(leader(world).await).await
    };
    writers.during(2, steps).await
}

/// The follower needs a snapshot, which does not fit beside its old state.
pub(super) fn nearly_full_follower(setup: &mut Setup, world: World) -> Script {
    setup.plan.log_keep_entries = 2;
    script(world, async move {
        let leader = leader(world).await;
        let follower = all_but(leader)[0];
        let writers = Writers::through(world, vec![leader]);
        let steps = async {
            writers.more(400).await;
            world.stop(follower).await;
            writers.more(40).await;
            Ok(())
        };
        writers.during(4, steps).await?;
        // Lets the leader purge its log.
        tokio::time::sleep(ms(3_000)).await;
        world.set_space(follower, Space::NearlyFull);
        world.start(follower).await;
        let applied = |node| Some(world.node(node)?.replicas.replica(0)?.applied().revision);
        let mut has_discarded = false;
        let has_caught_up = || {
            let replica = world.node(follower).and_then(|up| up.replicas.replica(0));
            has_discarded |= replica.is_some_and(|replica| replica.must_catch_up());
            applied(follower) == applied(leader)
        };
        world
            .until("the follower to catch up", TIMEOUT, has_caught_up)
            .await;
        ensure!(has_discarded, "the follower made no room for a snapshot");
        writers.check(follower).await
    })
}

/// The follower cannot finish an election, so it must not start one.
pub(super) fn full_follower_of_two_voters(setup: &mut Setup, world: World) -> Script {
    setup.plan.voters = 2;
    script(world, async move {
        let leader = leader(world).await;
        let follower = all_but(leader)[0];
        let writers = Writers::through(world, vec![leader]);
        let steps = async {
            writers.more(10).await;
            world.set_space(follower, Space::Exhausted);
            tokio::time::sleep(ms(4_000)).await;
            world.set_space(follower, Space::Plenty);
            let freed = world.time();
            writers.more(1).await;
            let pause = writers.longest_gap_since(freed);
            ensure!(pause < ms(5_000), "writes resumed after {pause:?}");
            Ok(())
        };
        writers.during(4, steps).await?;
        writers.check(leader).await
    })
}

/// The followers' disks hang, so the full leader finds no successor with its whole log.
pub(super) async fn leader_is_briefly_full(world: World) -> anyhow::Result<()> {
    let leader = leader(world).await;
    let writers = Writers::through(world, vec![leader]);
    let stall_followers = |is_stalled| {
        for follower in all_but(leader) {
            world.stall_disk(follower, is_stalled);
        }
    };
    let is_full = || {
        let peers = world.node(leader).and_then(|up| up.replicas.peers());
        peers.is_some_and(|peers| peers.file_system_is_full())
    };
    let steps = async {
        writers.more(10).await;
        stall_followers(true);
        tokio::time::sleep(ms(50)).await;
        world.set_space(leader, Space::Exhausted);
        world.until("the disk to be full", TIMEOUT, is_full).await;
        ensure!(world.leader(0) == Some(leader), "the lease lapsed too soon");
        world.set_space(leader, Space::Plenty);
        world
            .until("the leader to notice the space", ms(500), || !is_full())
            .await;
        stall_followers(false);
        writers.more(10).await;
        Ok(())
    };
    writers.during(4, steps).await?;
    writers.check(leader).await
}
