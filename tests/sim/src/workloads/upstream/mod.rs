//! Reads keys through their upstreams while Sets, Deletes and invalidations race with the fetches.
//!
//! A seed runs two of the policies in `profiles`, each with a scripted upstream of its own. `checks`
//! judges each key's history at the end, once refreshes have been seen to resume. Almost half the
//! seeds use `refresh: by_rate`, and also run `rates`.

mod checks;
pub(super) mod group;
pub(crate) mod history;
pub(crate) mod origin;
mod profiles;
mod rates;

use std::time::Duration;

use futures::future::{join, join_all};
use holdfast_proto::v1::{Consistency, State};

use self::{
    checks::{Checker, HAND_OVER, RECONNECT, Tolerance},
    group::{Group, Scope},
    history::{Change, ReadMode, Response},
    profiles::{PROFILES, Profile, RATED, Refresh},
};
use super::key_group::DELAYED_MESSAGE_HOLD;
use crate::world::{FaultKind, NodeId, Setup, Workload, World};

const CLIENTS_PER_GROUP: usize = 4;
/// How long refreshes may take to resume. A new leader spreads overdue ones over 10 seconds.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(25);
/// How long a node waits for the commit of a fetched value.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Upstream {
    groups: [Group; 2],
    /// The keys of `rates`, if the seed uses `by_rate`.
    rated: Option<Group>,
}

impl Upstream {
    /// Uses `by_rate` and the policies that retain their values, so that every check applies. A write rarely
    /// overtakes the fetch from a quick origin.
    pub(crate) fn with_every_check(setup: &mut Setup, world: World) -> Self {
        Self::with(setup, world, [PROFILES[0], PROFILES[1]], true, &[150])
    }

    fn with(
        setup: &mut Setup,
        world: World,
        profiles: [Profile; 2],
        is_by_rate: bool,
        latencies_ms: &[u64],
    ) -> Self {
        let groups = profiles.map(|profile| {
            let profile = if is_by_rate {
                profile.by_rate()
            } else {
                profile
            };
            Group::declare(setup, world, profile, latencies_ms)
        });
        let rated = is_by_rate.then(|| rates::declare(setup, world));
        Self { groups, rated }
    }
}

impl Workload for Upstream {
    const NAME: &'static str = "upstream";
    const MINIMUMS: &'static [(&'static str, u64)] = &[
        ("stored_reads.local", 500),
        ("routed_reads.checked", 5),
        ("steady_values.checked", 2),
        ("rare_keys.checked", 2),
        ("upstream.fresh_reads", 500),
        ("upstream.stale_reads", 50),
        ("upstream.not_modified", 20),
        ("upstream.raced_fetches", 30),
    ];

    fn new(setup: &mut Setup, world: World) -> Self {
        let first = world.index(PROFILES.len());
        let second = (first + 1 + world.index(PROFILES.len() - 1)) % PROFILES.len();
        // Taken from the plan, which the trace shows, and which costs no random number.
        let is_by_rate = setup.plan.duration.as_secs() % 5 < 2;
        Self::with(
            setup,
            world,
            [PROFILES[first], PROFILES[second]],
            is_by_rate,
            &[20, 150, 400],
        )
    }

    async fn run(&self, world: World) {
        let clients = self.groups.iter().flat_map(|group| {
            // With few writes, values live long enough to go stale and expire.
            let writes = world.pick(&[0.05, 0.15, 0.3]);
            (0..CLIENTS_PER_GROUP).map(move |_| client(world, group, writes))
        });
        if let Some(rated) = &self.rated {
            // These readers cause about as much work as the client that they replace.
            join(join_all(clients.skip(1)), rates::run(world, rated)).await;
        } else {
            join_all(clients).await;
        }
    }

    async fn verify(&self, world: World) {
        join_all(self.groups.iter().map(|group| recover(world, group))).await;
        for group in self.groups.iter().chain(&self.rated) {
            let profile = group.profile;
            for (index, key) in group.keys.iter().enumerate() {
                let history = group.take_history(index);
                let checker = Checker {
                    profile,
                    history: &history,
                    tolerance: &|from, to| tolerance(world, profile, from, to),
                };
                world.add("upstream.raced_fetches", checker.raced_fetches());
                for counter in checker.stored_reads() {
                    world.count("stored_reads");
                    world.add("routed_reads", counter.starts_with("routed_reads").into());
                    world.count(counter);
                }
                if let Err(violation) = checker.check() {
                    world.violation(format_args!("{key}: {violation}"));
                }
                if profile.name == RATED.name {
                    rates::verify(world, key, index, &history);
                }
            }
        }
    }
}

async fn client(world: World, group: &Group, writes: f64) {
    while world.is_running() {
        let (node, index) = (world.any_node(), world.index(group.keys.len()));
        if world.chance(writes) {
            let scope = world.pick(&[
                Scope::Key,
                Scope::Key,
                Scope::Key,
                Scope::Prefix,
                Scope::Tag,
            ]);
            match world.range(0..7) {
                0 => group.refresh(node, index).await,
                1 | 2 => group.set(node, index).await,
                3 | 4 if !group.profile.retains_values() => {
                    group.write(node, index, Change::Delete, scope).await;
                }
                _ => group.write(node, index, Change::Invalidate, scope).await,
            }
        } else {
            let consistency = match world.range(0..6) {
                0 => Consistency::Linearizable,
                1 => Consistency::Bounded,
                _ => Consistency::Local,
            };
            let mode = match world.range(0..16) {
                0 => ReadMode::OnlyIfCached,
                1 => ReadMode::AsyncMiss,
                2 => ReadMode::NoCache,
                3 => ReadMode::MaxAge(Duration::from_millis(world.range(100..1_500))),
                _ => ReadMode::Plain,
            };
            let answer = group.read(node, index, consistency, mode).await;
            let is_unstored = answer.is_some_and(|answer| answer.value.is_some() && !answer.stored);
            // The next read is the likeliest to go back from such a value, before any commit ends.
            if consistency == Consistency::Linearizable && is_unstored {
                world.pause(1..5).await;
                group
                    .read(world.any_node(), index, consistency, ReadMode::Plain)
                    .await;
            }
        }
        world.pause(10..250).await;
    }
}

/// Checks that refreshes resume without readers, and then that every node serves new values.
async fn recover(world: World, group: &Group) {
    group.origin.end_irregular_responses();
    let since = world.time();
    let refetches = |key: &str| {
        let mut fetches = group.origin.fetches(key);
        fetches.retain(|fetch| fetch.start > since && matches!(fetch.response, Response::Value(_)));
        fetches.len()
    };
    for (index, key) in group.keys.iter().enumerate() {
        let (node, mode) = (world.any_node(), ReadMode::OnlyIfCached);
        let stored = group.read(node, index, Consistency::Local, mode).await;
        if group.profile.refresh == Refresh::Always
            && stored.is_some_and(|answer| answer.value.is_some())
        {
            while refetches(key) < 2 {
                if world.time() > since + RECOVERY_TIMEOUT {
                    return world.violation(format_args!("{key}: refresh-ahead did not resume"));
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
    let deadline = world.time() + RECOVERY_TIMEOUT;
    let nodes = world.nodes().into_iter();
    join_all(nodes.map(|node| read_new_values(world, group, node, since, deadline))).await;
}

/// Reads each key until the node serves a fresh value that was fetched after `since`.
async fn read_new_values(
    world: World,
    group: &Group,
    node: NodeId,
    since: Duration,
    deadline: Duration,
) {
    for (index, key) in group.keys.iter().enumerate() {
        loop {
            let answer = group
                .read(node, index, Consistency::Local, ReadMode::Plain)
                .await;
            let fresh = answer.filter(|answer| answer.state() == State::Fresh && answer.stored);
            let value = fresh.and_then(|answer| answer.value).map(Response::Value);
            let fetches = group.origin.fetches(key);
            let mut new = fetches.into_iter().filter(|fetch| fetch.start > since);
            if value.is_some_and(|value| new.any(|fetch| fetch.response == value)) {
                break;
            }
            if world.time() > deadline {
                return world.violation(format_args!("{key}: n{node} serves no new value"));
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}

/// Returns how far the nodes' times may be from true time between `from` and `to`.
fn tolerance(world: World, profile: Profile, from: Duration, to: Duration) -> Tolerance {
    /// A node may see a message only in the step after it arrives.
    const STEP: Duration = Duration::from_millis(1);
    let plan = world.plan();
    let usual = Duration::from_millis(200) + 4 * (plan.latency + plan.region_latency);
    let had = |kinds: &[FaultKind], before| world.disturbed(from.saturating_sub(before), to, kinds);
    let may_commit_late = profile.quota.is_some()
        || had(&FaultKind::disruptive(), RECONNECT)
        || had(FaultKind::FULL_DISKS, HAND_OVER);
    // A replica's time stands still after a delayed message from its leader.
    let since = to.saturating_sub(2 * DELAYED_MESSAGE_HOLD);
    let may_hold = world.disturbed(since, to, FaultKind::DELAYS) || had(&[FaultKind::Delay], usual);
    let delivery = plan.latency_max() + STEP;
    let may_reply_late = had(&FaultKind::disruptive(), RECONNECT);
    Tolerance {
        clock: usual + DELAYED_MESSAGE_HOLD * u32::from(may_hold) + 2 * world.clock_spread(),
        commit: usual + COMMIT_TIMEOUT * u32::from(may_commit_late),
        delivery,
        // The ReadIndex round in progress, the leader's own round, and the reply.
        unstored_reply: 5 * delivery + COMMIT_TIMEOUT * u32::from(may_reply_late),
    }
}
