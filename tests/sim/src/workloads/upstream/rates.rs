//! Reads keys under `refresh: by_rate`, some steadily and the others once or in one burst. Nothing
//! writes them, and their upstream has no breaker and no limit that they reach.

use std::{ops::Range, time::Duration};

use futures::future::{join, join_all};
use holdfast_proto::v1::Consistency;
use tokio::time::sleep;

use super::{
    checks::RateChecker,
    group::{Group, VALUE_BYTES},
    history::{KeyHistory, ReadMode},
    origin::Behaviour,
    profiles::RATED,
};
use crate::world::{Setup, World};

const STEADY_KEYS: usize = 4;
/// Longer than an eighth of the TTL, so that each read counts, and much longer than the time for which a
/// value is due, so that few reads trigger a refresh.
const STEADY_PAUSE_MS: Range<u64> = 520..800;
const RARE_KEYS: usize = 6;
/// Enough for a refresh if each of them counted.
const BURST_READS: usize = 7;
/// Longer than the 50 ms within which a node drops repeated reads.
const BURST_PAUSE: Duration = Duration::from_millis(55);

pub(super) fn declare(setup: &mut Setup, world: World) -> Group {
    let behaviour = Behaviour {
        latency_max_ms: 20,
        value_bytes: VALUE_BYTES,
        changes: RATED.changes,
        irregular: 0.0,
        allows_no_store: false,
    };
    let (limits, count) = ("breaker: off, limits_per: node", STEADY_KEYS + RARE_KEYS);
    Group::new(setup, world, RATED, behaviour, limits, count)
}

pub(super) async fn run(world: World, group: &Group) {
    let steady = (0..STEADY_KEYS).map(|index| read_steadily(world, group, index));
    join(join_all(steady), read_rarely(world, group)).await;
}

/// Checks when one of the group's keys was fetched, and counts what was checked or exempt.
pub(super) fn verify(world: World, key: &str, index: usize, history: &KeyHistory) {
    let checker = RateChecker {
        history,
        faults: &world.faults(),
        elections: &world.elections(world.shard_of(key.as_bytes())),
        clock_spread: world.clock_spread(),
        now: world.time(),
    };
    let (total, verdicts) = if index < STEADY_KEYS {
        ("steady_values", checker.check_steady_key())
    } else {
        ("rare_keys", Vec::from_iter(checker.check_rare_key()))
    };
    for verdict in verdicts {
        world.count(total);
        match verdict {
            Ok(counter) => world.count(counter),
            Err(violation) => world.violation(format_args!("{key}: {violation}")),
        }
    }
}

/// Stays on one node for as long as that answers, so that the leader may see none of the reads itself.
async fn read_steadily(world: World, group: &Group, index: usize) {
    world.pause(0..2_000).await;
    let mut node = world.any_node();
    while world.is_running() {
        let read = group.read(node, index, Consistency::Local, ReadMode::Plain);
        if read.await.is_none() {
            node = world.any_node();
        }
        world.pause(STEADY_PAUSE_MS).await;
    }
}

async fn read_rarely(world: World, group: &Group) {
    for index in STEADY_KEYS..STEADY_KEYS + RARE_KEYS {
        if !world.is_running() {
            return;
        }
        world.pause(1_000..3_500).await;
        let node = world.any_node();
        for _ in 0..world.pick(&[1, BURST_READS]) {
            let read = group.read(node, index, Consistency::Local, ReadMode::Plain);
            if !world.is_running() || read.await.is_none() {
                break;
            }
            sleep(BURST_PAUSE).await;
        }
    }
}
