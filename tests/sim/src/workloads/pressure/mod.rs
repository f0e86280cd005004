//! Checks that reading through the cache is never worse than calling the origin: no added failure, no
//! foreign answer, a bounded age, and service through an outage.
//!
//! Each part has upstreams of its own, and all run at once. `churn` changes keys faster than they can be
//! fetched or computed, `flood` exceeds a rate limit, and `outage` breaks an upstream or a part of it.
//! Most seeds also change the leader once, which exempts the reads around it from the bounds on time.

mod churn;
mod client;
mod flood;
mod origin;
mod outage;

use std::time::Duration;

use futures::future::join_all;

use self::{churn::Churn, flood::Flood, outage::Outage};
use crate::world::{FaultKind, Setup, Workload, World};

/// When the clients stop sending requests.
const DURATION: Duration = Duration::from_secs(36);
/// After a change of leader, an election, the followers' reports and the overdue refreshes take this long.
const SETTLING: Duration = Duration::from_secs(3);
/// The default `hard_timeout`, and how long a call may be silent before it counts as failed.
const TIMEOUT: Duration = Duration::from_secs(4);
/// Covers the messages and commits of one read.
const OVERHEAD: Duration = Duration::from_millis(150);

pub(crate) struct Pressure {
    churns: [Churn; 3],
    flood: Flood,
    outage: Outage,
    may_change_leader: bool,
}

impl Pressure {
    /// Chooses the traits under which every check applies, and keeps the leader.
    pub(crate) fn with_every_check(setup: &mut Setup, world: World) -> Self {
        Self {
            churns: [0, 1, 2].map(|index| Churn::overtaking(setup, world, index)),
            flood: Flood::of_misses(setup, world),
            outage: Outage::partial_hang(setup, world),
            may_change_leader: false,
        }
    }
}

impl Workload for Pressure {
    const NAME: &'static str = "pressure";
    const MINIMUMS: &'static [(&'static str, u64)] = &[
        ("faults.crash", 1),
        ("faults.transfer", 1),
        ("churn.overtaken_fetches", 300),
        ("churn.overtaken_leases", 300),
        ("no_added_failure.changing_key", 1_500),
        ("no_added_failure.waited_for_a_change", 400),
        ("no_added_failure.flood", 700),
        ("no_added_failure.beside_an_outage", 500),
        ("no_added_failure.beside_a_partial_outage", 20),
        ("no_foreign_answer", 5_000),
        ("bounded_age.changing_key", 2_000),
        ("bounded_age.own_write", 600),
        ("bounded_age.kept_fresh", 40),
        ("bounded_age.warmed", 2),
        ("bounded_age.beside_an_outage", 500),
        ("outage.served", 400),
        ("outage.did_not_wait", 100),
        ("outage.did_not_wait_for_a_hang", 10),
    ];

    fn new(setup: &mut Setup, world: World) -> Self {
        setup.plan.latency = world.millis(1..4);
        setup.plan.jitter = world.millis(0..3);
        Self {
            churns: [0, 1, 2].map(|index| Churn::declare(setup, world, index)),
            flood: Flood::declare(setup, world),
            outage: Outage::declare(setup, world),
            may_change_leader: true,
        }
    }

    async fn run(&self, world: World) {
        let leader = async {
            if self.may_change_leader {
                change_leader(world).await;
            }
        };
        tokio::join!(
            leader,
            join_all(self.churns.iter().map(Churn::run)),
            self.flood.run(),
            self.outage.run(),
        );
    }

    async fn verify(&self, world: World) {
        let churns = self.churns.iter().map(Churn::check);
        for result in churns.chain([self.flood.check(), self.outage.check()]) {
            if let Err(violation) = result {
                world.violation(format_args!("{violation:#}"));
            }
        }
    }
}

async fn change_leader(world: World) {
    world.pause(5_000..30_000).await;
    let Some(leader) = world.leader(0) else {
        return;
    };
    match world.range(0..3) {
        0 => {}
        1 => _ = world.transfer_leader(leader, (leader + 1) % 3).await,
        _ => {
            world.kill(&[leader]).await;
            world.pause(200..1_500).await;
            world.start(leader).await;
        }
    }
}

/// Returns whether the leader changed between `from` and `to`, or shortly before.
fn is_disturbed(world: World, from: Duration, to: Duration) -> bool {
    let kinds = [FaultKind::Crash, FaultKind::Transfer];
    world.disturbed(from.saturating_sub(SETTLING), to, &kinds)
}

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}
