//! An operator removes a member of a cluster with placement, or cancels the removal.

use anyhow::{Context as _, ensure};
use tokio::time::sleep;

use super::{
    TIMEOUT, ms,
    placement::{place, remove, repeat},
    recovery::remove_forcibly,
    script,
    targets::{SHARD, id_of, move_to, pause_planner, replica_of, request},
    transfer,
};
use crate::world::{Script, Setup, World, node_name};

/// The member loses its last replica while its promotion is being committed.
pub(super) fn late_promotion(setup: &mut Setup, world: World) -> Script {
    let leaving = 3;
    place(setup, 4, 1);
    script(world, async move {
        pause_planner(world, true).await?;
        move_to(world, &[0, 1, leaving]).await?;
        transfer(world, 0, 0).await?;
        let id = id_of(world, leaving)?;
        let removal = world.on(0, move |via| async move {
            Ok(via.replicas.remove(&node_name(leaving), None).await)
        });
        ensure!(
            removal.await.result.is_ok_and(|it| it.is_err()),
            "the member was removed during a pause"
        );

        // Each commit then takes longer than a round of the planner.
        (0..4).for_each(|node| world.slow_disk(node, Some(ms(300))));
        request(world, &[0, 1, 2]).await?;
        let group = replica_of(world, 0)?;
        let is_dropped = || !group.voters().contains(&id) && group.learners().is_empty();
        world.until("the last step", TIMEOUT, is_dropped).await;
        let is_holder = || {
            world
                .placement(SHARD)
                .is_some_and(|it| it.holders.contains(&id))
        };
        sleep(ms(400)).await;
        ensure!(is_holder(), "the move ended before the promotion");
        let promoted = world.promote(0, leaving).await;
        promoted.map_err(anyhow::Error::msg)?;
        ensure!(!is_holder(), "the move ended after the promotion");

        (0..4).for_each(|node| world.slow_disk(node, None));
        sleep(ms(3_000)).await;
        let members = world.node(0).context("n0 is down")?.replicas.members();
        ensure!(
            members.iter().any(|member| member.id == id),
            "the member was removed after its promotion"
        );
        Ok(())
    })
}

/// The cluster has fewer voters than each shard should have, which a learner's removal does not change.
pub(super) fn learner_of_two_voters(setup: &mut Setup, world: World) -> Script {
    let (dead, learner) = (2, 3);
    place(setup, 3, 1);
    setup.plan.learners = 1;
    setup.plan.regions = vec![0, 0, 0, 1];
    script(world, async move {
        pause_planner(world, false).await?;
        world.crash(&[dead]).await;
        repeat(world, async || remove_forcibly(world, dead).await).await?;
        world.record_removal(dead);
        let (placement, id) = (world.placement(SHARD), id_of(world, learner)?);
        ensure!(
            placement.is_some_and(|it| it.holders.contains(&id)),
            "the learner holds nothing"
        );
        remove(world, learner).await
    })
}
