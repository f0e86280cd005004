//! Scenarios in which a node joins or leaves while other work is in progress.

use std::{cell::Cell, rc::Rc, sync::Arc};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use futures::{FutureExt as _, future::join};
use holdfast_proto::{
    SlotRule, feature_level,
    v1::{self, txn_op::Op},
};
use holdfast_raft::Replica;

use super::{TIMEOUT, first_replica, leader, ms, script, transfer};
use crate::world::{Node, Script, Setup, World};

/// Reads atomically during each publication on a joining node, whose shards catch up one by one.
pub(super) fn atomic_read_while_joining(setup: &mut Setup, world: World) -> Script {
    const JOINER: usize = 3;
    setup.plan.spares = 1;
    setup.plan.shards = 8;
    setup.plan.slot_rule = SlotRule::HashTags;
    script(world, async move {
        let pair = |tag: u32| ["a", "b"].map(|name| Bytes::from(format!("{{{tag}}}{name}")));
        let mut pairs = (0..1000).map(pair);
        let keys = pairs.find(|keys| world.shard_of(&keys[0]) == 0);
        let keys = keys.context("no hash tag belongs to shard 0")?;

        // The other shards cannot add the node while their leader is cut off from it.
        let first = leader(world).await;
        for other in (0..JOINER).filter(|&other| other != first) {
            world.cut(other, JOINER);
        }
        let reads = Rc::new(Cell::new(0));
        let (count, read_keys) = (reads.clone(), keys.to_vec());
        world.machine(JOINER).on_publish(move || {
            let Some(node) = world.node(JOINER) else {
                return;
            };
            let is_partly_joined = node
                .replicas
                .held()
                .iter()
                .any(|replica| replica.feature_level() < feature_level::FLOOR);
            let first = node.replicas.replica(0);
            if is_partly_joined && first.is_some_and(|first| !first.must_catch_up()) {
                count.set(count.get() + 1);
                let mut read = Box::pin(expect_equal(world, node, read_keys.clone()));
                if read.as_mut().now_or_never().is_none() {
                    tokio::spawn(read);
                }
            }
        });
        let write = async {
            for _ in 0..100 {
                let request = increment_all(&keys);
                let reply = world.request(first, TIMEOUT, |cache, call| async move {
                    cache.txn(request, &call).await
                });
                if let Err(failure) = reply.await.result {
                    world.violation(format_args!("a transaction failed: {failure}"));
                }
                tokio::time::sleep(ms(50)).await;
            }
        };
        join(world.add_member(), write).await;
        ensure!(
            reads.get() >= 20,
            "only {} reads began in time",
            reads.get()
        );
        Ok(())
    })
}

/// Admits nodes while the leader is removed.
pub(super) fn join_during_leader_removal(setup: &mut Setup, world: World) -> Script {
    const JOINERS: usize = 4;
    setup.plan.voters = 2;
    setup.plan.spares = JOINERS;
    setup.plan.latency = ms(20);
    setup.plan.auto_promote = false;
    script(world, async move {
        let removed = leader(world).await;
        let admit = async {
            for _ in 0..JOINERS {
                world.pause(20..120).await;
                world.add_member().await;
            }
        };
        let (removal, ()) = join(world.remove_member(removed, removed), admit).await;
        removal.map_err(anyhow::Error::msg)?;
        let has_all = || {
            let leader = world.leader(0).and_then(|leader| world.node(leader));
            let group = leader.and_then(|leader| leader.replicas.replica(0));
            group.is_some_and(|group| group.voters().len() + group.learners().len() > JOINERS)
        };
        world.until("the new members", TIMEOUT, has_all).await;
        Ok(())
    })
}

/// The leader of two voters loses its messages just after it has handed over for its removal.
pub(super) fn interrupted_removal(
    setup: &mut Setup,
    world: World,
    shards: u16,
    restarts: bool,
) -> Script {
    (setup.plan.voters, setup.plan.shards, setup.plan.latency) = (2, shards, ms(30));
    script(world, async move {
        transfer(world, 0, 0).await?;
        let (id, survivor) = (first_replica(world, 0)?.node_id(), first_replica(world, 1)?);
        let interrupt = async {
            let has_handed_over = || survivor.leads().is_some();
            world.until("the transfer", TIMEOUT, has_handed_over).await;
            world.partition(&[0]);
            world.reset_connections(0);
            let is_cut = || survivor.leader().is_none();
            world.until("the link fails", TIMEOUT, is_cut).await;
        };
        tokio::select! {
            result = world.remove_member(0, 0) => bail!("the removal ended with {result:?}"),
            () = interrupt => ensure!(survivor.voters().contains(&id), "the change is complete"),
        }
        if restarts {
            join(world.stop(0), world.stop(1)).await;
        }
        world.end_all_faults().await;
        let is_removed = || {
            let leads_alone = |it: &Arc<Replica>| {
                it.leads().is_some() && it.voters().len() + it.learners().len() == 1
            };
            (world.node(0)).is_some_and(|it| it.replicas.why_retired().is_some())
                && (world.node(1)).is_some_and(|it| it.replicas.held().iter().all(leads_alone))
        };
        world.until("the removal", TIMEOUT, is_removed).await;
        Ok(())
    })
}

fn increment_all(keys: &[Bytes]) -> v1::TxnRequest {
    let increment = |key: &Bytes| v1::TxnOp {
        op: Some(Op::Add(v1::TxnAdd {
            key: key.clone(),
            delta: 1,
            ttl: None,
        })),
    };
    v1::TxnRequest {
        then: keys.iter().map(increment).collect(),
        ..Default::default()
    }
}

async fn expect_equal(world: World, node: Node, keys: Vec<Bytes>) {
    let request = v1::AtomicGetRequest {
        keys,
        ..Default::default()
    };
    match node.cache.atomic_get(request, &node.call(TIMEOUT)).await {
        Ok(response) if response.answers[0].value == response.answers[1].value => {}
        other => world.violation(format_args!("an atomic read returned {other:?}")),
    }
}
