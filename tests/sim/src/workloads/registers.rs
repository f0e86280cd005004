//! Contends for a few keys with Sets, conditional Sets, Deletes and batches, and checks that they are
//! linearizable, durable and applied at most once.

use std::cell::Cell;

use bytes::Bytes;
use futures::future::{join, join_all};

use super::history::{Change, Client, Command, Condition, Decision, Level, ReadMethod, Recorder};
use crate::world::{NodeId, Setup, Workload, World};

const CLIENTS: usize = 3;
/// The most reads that accompany one write in [`Registers::read_after_write`].
const CONCURRENT_READS_MAX: usize = 6;

pub(crate) struct Registers {
    recorder: Recorder,
    keys: Vec<Bytes>,
}

impl Workload for Registers {
    const NAME: &'static str = "registers";
    const MINIMUMS: &'static [(&'static str, u64)] = &[
        ("registers.sets", 50),
        ("registers.swaps", 10),
        ("registers.conflicts", 5),
        ("registers.deletes", 10),
        ("registers.inserts", 20),
        ("registers.batched_sets", 20),
        ("registers.repeats", 5),
        ("registers.reads", 100),
        ("history.retries_ok", 10),
    ];

    fn new(_: &mut Setup, world: World) -> Self {
        let keys = (0..world.range(2..7)).map(|index| format!("registers/{index}").into());
        Self {
            recorder: Recorder::default(),
            keys: keys.collect(),
        }
    }

    async fn run(&self, world: World) {
        join_all((0..CLIENTS).map(|_| self.run_client(world))).await;
    }

    async fn verify(&self, world: World) {
        self.recorder.verify(world).await;
    }
}

impl Registers {
    async fn run_client(&self, world: World) {
        let mut client = self.recorder.client(world);
        while world.is_running() {
            let (node, key) = (world.any_node(), world.pick(&self.keys));
            match world.index(100) {
                0..15 => {
                    let set = client.set(&key);
                    count(world, "registers.sets", client.write(node, set).await);
                }
                15..22 => {
                    let set = client.set(&key);
                    count(world, "registers.sets", client.write_once(node, set).await);
                }
                22..30 => {
                    let delete = Command::single(key, Change::Delete);
                    count(world, "registers.deletes", client.write(node, delete).await);
                }
                // Nothing overwrites this key, so the final read shows a lost or repeated write.
                30..45 => {
                    let key = format!("registers/once/{}", client.unique());
                    let insert = Command::single(key.into(), Change::Add(1));
                    count(
                        world,
                        "registers.inserts",
                        client.write_once(node, insert).await,
                    );
                }
                45..50 => {
                    let sets = (0..world.range(2..6)).map(|_| client.set(&world.pick(&self.keys)));
                    let sets = sets.collect();
                    world.add(
                        "registers.batched_sets",
                        client.write_batch(node, sets).await,
                    );
                }
                50..58 => world.add("registers.repeats", client.repeat(node).await.into()),
                58..72 => swap(world, &mut client, key).await,
                72..80 => self.read_after_write(world, &mut client, key).await,
                _ => read(world, &mut client, node, key).await,
            }
            world.pause(0..200).await;
        }
    }

    /// Reads a key right after it was written, on a node that has a ReadIndex round in flight. That
    /// round may have started before the write, so the read must not join it.
    async fn read_after_write(&self, world: World, client: &mut Client<'_>, key: Bytes) {
        let reader = world.any_node();
        let writer = world.leader(world.shard_of(&key)).unwrap_or(reader);
        let is_written = Cell::new(false);
        let write = async {
            let set = client.set(&key);
            count(world, "registers.sets", client.write(writer, set).await);
            is_written.set(true);
            read(world, client, reader, key.clone()).await;
        };
        let start_rounds = async {
            let mut other = self.recorder.client(world);
            for _ in 0..CONCURRENT_READS_MAX {
                if !is_written.get() && world.is_running() {
                    read(world, &mut other, reader, key.clone()).await;
                }
            }
        };
        join(write, start_rounds).await;
    }
}

async fn read(world: World, client: &mut Client<'_>, node: NodeId, key: Bytes) {
    let query = client.query(ReadMethod::Get, &[key], Level::Linearizable);
    if client.read(node, query).await.is_some() {
        world.count("registers.reads");
    }
}

/// Reads a key, and replaces it if it has not changed. The read may be outdated.
async fn swap(world: World, client: &mut Client<'_>, key: Bytes) {
    let set = client.set(&key);
    let query = client.query(ReadMethod::Get, &[key], client.any_level());
    let Some(response) = client.read(world.any_node(), query).await else {
        return;
    };
    let condition = match response.found[0].1.version() {
        0 => Condition::Exists(false),
        version => Condition::Version(version),
    };
    world.pause(0..200).await;
    let decision = client.write(world.any_node(), set.when(condition)).await;
    count(world, "registers.swaps", decision);
}

fn count(world: World, applied: &'static str, decision: Option<Decision>) {
    match decision {
        Some(Decision::Applied { .. }) => world.count(applied),
        Some(Decision::Conflict { .. }) => world.count("registers.conflicts"),
        Some(Decision::Aborted) | None => {}
    }
}
