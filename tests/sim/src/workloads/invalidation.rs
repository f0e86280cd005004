//! Invalidates and deletes keys, prefixes and tags, and checks that exactly the covered values go stale
//! or disappear.

use futures::future::{join, join_all};

use super::key_group::{
    KeyGroup, reader,
    writer::{self, WriteMix},
};
use crate::world::{Setup, Workload, World};

const KEYS: usize = 8;
const READERS: usize = 4;
const WRITES: WriteMix = WriteMix {
    counter: "invalidation.writes",
    pause_ms: 5..120,
    touch: 0.15,
    removal: 0.3,
    bulk: 0.6,
    ttl: 0.2,
};

pub(crate) struct Invalidation(KeyGroup);

impl Workload for Invalidation {
    const NAME: &'static str = "invalidation";
    const MINIMUMS: &'static [(&'static str, u64)] = &[
        ("invalidation.writes", 200),
        ("invalidation.fresh", 1_000),
        ("invalidation.stale", 300),
        ("invalidation.absent", 1_000),
    ];

    fn new(_: &mut Setup, world: World) -> Self {
        Self(KeyGroup::new("invalidation/".into(), KEYS, |key| {
            world.shard_of(key)
        }))
    }

    async fn run(&self, world: World) {
        let counters = [
            "invalidation.fresh",
            "invalidation.stale",
            "invalidation.absent",
        ];
        let readers = (0..READERS).map(|_| reader::run(world, &self.0, counters));
        join(writer::run(world, &self.0, &WRITES), join_all(readers)).await;
    }

    async fn verify(&self, world: World) {
        self.0.verify(world).await;
    }
}
