//! Sets and touches values with short lifetimes, and checks that they expire on time on every node.

use futures::future::{join, join_all};

use super::key_group::{
    KeyGroup, reader,
    writer::{self, WriteMix},
};
use crate::world::{Setup, Workload, World};

const KEYS: usize = 8;
const READERS: usize = 4;
const WRITES: WriteMix = WriteMix {
    counter: "expiry.writes",
    pause_ms: 20..300,
    touch: 0.3,
    removal: 0.05,
    bulk: 0.0,
    ttl: 0.9,
};

pub(crate) struct Expiry(KeyGroup);

impl Workload for Expiry {
    const NAME: &'static str = "expiry";
    const MINIMUMS: &'static [(&'static str, u64)] = &[
        ("expiry.writes", 200),
        ("expiry.fresh", 1_000),
        ("expiry.stale", 300),
        ("expiry.absent", 1_000),
    ];

    fn new(_: &mut Setup, world: World) -> Self {
        Self(KeyGroup::new("expiry/".into(), KEYS, |key| {
            world.shard_of(key)
        }))
    }

    async fn run(&self, world: World) {
        let counters = ["expiry.fresh", "expiry.stale", "expiry.absent"];
        let readers = (0..READERS).map(|_| reader::run(world, &self.0, counters));
        join(writer::run(world, &self.0, &WRITES), join_all(readers)).await;
    }

    async fn verify(&self, world: World) {
        self.0.verify(world).await;
    }
}
