//! The core of every cluster harness: this crate's unit tests, the server's, and the system tests. It
//! has no stable API, and a node never calls it. It is in every build, because a cargo feature would
//! compile the crate twice.

mod ports;

use std::{io, sync::Arc, time::Duration};

use futures::future::{BoxFuture, try_join_all};
use holdfast_proto::{
    feature_level,
    peer::{Command, LogEntry, RosterRecord},
};
use prost::Message as _;

pub use self::ports::free_port_and;
use super::Replicas;
use crate::{
    cluster::identity,
    consensus::types::Payload,
    replica::{ReadRequirement, Replica},
    route::Route,
    runtime::clock::Clock,
};

/// How long a test waits for anything before it fails.
pub const PATIENCE: Duration = Duration::from_secs(30);
/// A lease that outlasts the scheduling stalls of a busy machine.
const LONG_LEASE: Duration = Duration::from_secs(3);
const POLL_EVERY: Duration = Duration::from_millis(10);
/// Bounds one ReadIndex round, whose leader may be replaced meanwhile.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits for a condition. On timeout, the error names `what`.
pub async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) -> io::Result<()> {
    let waiting = async {
        while !holds().await {
            tokio::time::sleep(POLL_EVERY).await;
        }
    };
    let waited = tokio::time::timeout(PATIENCE, waiting).await;
    waited.map_err(|_| timed_out(what))
}

/// [Settles](Replicas::settle) all members of a cluster, and gives them the long lease.
pub async fn settle(nodes: &[&Replicas]) -> io::Result<()> {
    try_join_all(nodes.iter().map(|node| node.settle())).await?;
    nodes.iter().for_each(|node| node.use_long_lease(true));
    Ok(())
}

/// Returns the commands in a replica's log after `index`.
pub fn logged_commands(replica: &Replica, index: u64) -> BoxFuture<'_, io::Result<Vec<Command>>> {
    Box::pin(async move {
        let mut commands = Vec::new();
        for entry in replica
            .log()
            .entries(index + 1, u64::MAX, usize::MAX)
            .await?
        {
            if let Payload::Normal(batch) = entry.payload {
                commands.extend(LogEntry::decode(batch.encoded)?.commands);
            }
        }
        Ok(commands)
    })
}

impl Replicas {
    /// Waits until this node has caught up, and knows each shard's leader in its preferred place. Call
    /// it on all members at once, because a leader in another place transfers its shard here. They
    /// must all run this version.
    pub fn settle(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let deadline = Clock::system().deadline(PATIENCE);
            while let Some(missing) = self.step_to_settle().await {
                if deadline.has_passed() {
                    return Err(timed_out(&format!("{} {missing}", self.options().name)));
                }
                tokio::time::sleep(POLL_EVERY).await;
            }
            Ok(())
        })
    }

    /// Switches between a lease of several seconds, under which only a transfer changes a leader, and
    /// the production lease. Heartbeats keep their interval, so a running cluster can switch at any time.
    pub fn use_long_lease(&self, is_long: bool) {
        if let Some(opened) = self.local.opened() {
            let min_lease = if is_long { LONG_LEASE } else { Duration::ZERO };
            opened.parts.pace.set_min_lease(min_lease);
        }
    }

    /// Does now what this node's timers would do later, and waits for it.
    pub fn run_background_tasks(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            let held = self.held();
            for replica in held.iter() {
                replica.run_background_tasks().await;
            }
            if let Some(opened) = self.local.opened().filter(|_| self.is_placed()) {
                opened.routes.poll_once().await;
            }
            // A sync also writes the pending commit indexes.
            self.log.measure().await
        })
    }

    /// Returns a future that waits until nothing refers to this node any more, and its files are closed.
    /// Until then, a task of a closed node may still touch them.
    pub fn until_dropped(&self) -> impl Future<Output = io::Result<()>> + use<> {
        let local = Arc::downgrade(&self.local);
        let what = format!("{} is dropped after it stopped", self.options().name);
        let stores = self.stores.clone();
        let data_dir = self.options().data_dir.clone();
        // The count reaches zero before the last owner, on another thread, has released the locks.
        let is_dropped = async move || {
            local.strong_count() == 0
                && !stores.has_open_database()
                && !identity::is_locked(&data_dir)
        };
        async move { until(&what, is_dropped).await }
    }

    /// Returns what this node still waits for, if anything.
    async fn step_to_settle(&self) -> Option<String> {
        let roster = self.first().and_then(|first| {
            let roster = first.state().roster();
            let is_listed = roster.members.iter().any(|it| it.id == first.node_id());
            is_listed.then_some(roster)
        });
        let Some(roster) = roster else {
            return Some("is in the roster".into());
        };
        let mut missing = None;
        for route in self.routes() {
            if let Some(step) = self.step_to_settle_shard(route, &roster).await {
                route.refresh();
                missing.get_or_insert_with(|| format!("{step} of shard {}", route.shard()));
            }
        }
        missing
    }

    async fn step_to_settle_shard(
        &self,
        route: &Route,
        roster: &RosterRecord,
    ) -> Option<&'static str> {
        let (shard, replica) = (route.shard(), route.local());
        let Some(leader) = route.leader() else {
            return Some("knows the leader");
        };
        // A move chooses its own leader, and can take minutes.
        let placement = roster.placement.as_ref().and_then(|map| map.shard(shard));
        if !placement.is_some_and(|it| it.is_moving())
            && let Some(preferred) = self.balancer.preferred_over(shard, leader.id)
        {
            if let Some(replica) = replica.filter(|_| leader.is_self) {
                replica.offer_leadership(preferred).await;
            }
            return Some("follows the preferred leader");
        }
        if route.feature_level() < feature_level::LATEST {
            return Some("sees the latest feature level");
        }
        let replica = replica?;
        let (everything, deadline) = (
            ReadRequirement::Everything,
            replica.deadline(CATCH_UP_TIMEOUT),
        );
        let seen = replica.wait_until_seen(&everything, CATCH_UP_TIMEOUT, &deadline);
        let is_current = seen.await.is_ok()
            && !replica.must_catch_up()
            && replica.leads().is_some() == leader.is_self;
        (!is_current).then_some("has applied the log")
    }
}

fn timed_out(what: &str) -> io::Error {
    let message = format!("waited {} s for: {what}", PATIENCE.as_secs());
    io::Error::new(io::ErrorKind::TimedOut, message)
}
