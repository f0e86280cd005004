//! The parts of the node that the refresh engine runs on. They hold none of its state.

use std::{borrow::Cow, sync::Arc, time::Duration};

use holdfast_policy::rules::{CurrentRules, Rules};
use holdfast_proto::{ShardId, timeline::Millis};
use holdfast_raft::{Clock, Membership, Replica, Replicas, Route, task::Tasks};
use holdfast_request::Operations;
use holdfast_telemetry::metrics::Metrics;
use tokio::sync::watch;

/// The term of a flight in failover mode. Every leader's term is higher, so its flights take over.
pub const NO_TERM: u64 = 0;

pub struct NodeContext {
    pub replicas: Arc<Replicas>,
    pub rules: CurrentRules,
    pub metrics: Arc<Metrics>,
    pub operations: Arc<Operations>,
    pub clock: Clock,
    pub tasks: Tasks,
    /// Signals a reload of the rules.
    pub(crate) reloaded: watch::Sender<()>,
    /// Signals a reload, a replica that opens or closes, and a change in leadership or failover mode.
    pub(crate) reconfigured: watch::Sender<()>,
}

/// One period of failover mode for a shard that this node does not hold. It ends when a holder responds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnheldOutage {
    pub(crate) shard: ShardId,
    pub(crate) since: Duration,
}

impl NodeContext {
    /// Returns the current time according to this node's first replica.
    pub fn now(&self) -> Millis {
        self.replicas.first().map_or(0, |replica| replica.now())
    }

    pub fn current_rules(&self) -> Arc<Rules> {
        self.rules.load_full()
    }

    /// Returns the names of the configured upstreams.
    pub fn upstream_names(&self) -> Vec<String> {
        let rules = self.rules.load();
        let names = rules.upstreams().map(|upstream| upstream.name().to_owned());
        names.collect()
    }

    /// Returns whether this node serves the replica's shard in failover mode.
    #[inline]
    pub fn is_failing_over(&self, replica: &Replica) -> bool {
        replica.leaderless_for().is_some_and(|leaderless| {
            let delay = self.rules.load().policy_set().node.failover.after;
            delay.is_some_and(|delay| leaderless >= delay) && replica.is_in_service()
        })
    }

    /// Like `is_failing_over`, for a key that is read on its own replica or on a [stand-in](Self::stand_in).
    #[inline]
    pub fn is_key_failing_over(&self, replica: &Replica, key: &[u8]) -> bool {
        match self.stands_in_for(replica, key) {
            Some(route) => self.unheld_outage(route).is_some(),
            None => self.is_failing_over(replica),
        }
    }

    /// Returns the shard's outage, if this node serves it in failover mode without a replica.
    pub fn unheld_outage(&self, route: &Route) -> Option<UnheldOutage> {
        let delay = self.rules.load().policy_set().node.failover.after?;
        let (shard, since) = (route.shard(), route.unserved_since()?);
        let has_lasted = self.replicas.clock().monotonic() >= since + delay;
        has_lasted.then_some(UnheldOutage { shard, since })
    }

    pub(crate) fn unheld_outages(&self) -> Vec<UnheldOutage> {
        let routes = self.replicas.routes().iter();
        routes.filter_map(|it| self.unheld_outage(it)).collect()
    }

    /// Returns shard 0's replica if this node fetches the key in failover mode without holding its shard.
    /// That replica has the time and the upstreams' state, and finds every key of another shard absent.
    /// A proxy passes its reads through instead.
    pub fn stand_in(&self, key: &[u8]) -> Option<&Arc<Replica>> {
        self.unheld_outage(self.replicas.route(key)?)?;
        let rules = self.rules.load();
        let is_fetched = rules.policy(key).is_some() && rules.policy_set().proxy_of(key).is_none();
        self.replicas.first().filter(|_| is_fetched)
    }

    /// Returns the key's route if `replica` only stands in for its shard.
    #[inline]
    pub(crate) fn stands_in_for(&self, replica: &Replica, key: &[u8]) -> Option<&Route> {
        if replica.shard() != 0 || !self.replicas.is_placed() {
            return None;
        }
        let shard = self.replicas.slot_table()?.shard_of(key);
        self.replicas.route_to(shard).filter(|_| shard != 0)
    }

    pub(crate) fn has_upstreams(&self) -> bool {
        self.rules.load().upstreams().next().is_some()
    }

    /// Returns the replica that serves a key on this node, if there is one.
    #[inline]
    pub(crate) fn replica_of(&self, key: &[u8]) -> Option<Cow<'_, Arc<Replica>>> {
        self.replicas.route(key)?.local()
    }

    /// Like `replica_of`, or else the key's [stand-in](Self::stand_in).
    pub(crate) fn replica_or_stand_in(&self, key: &[u8]) -> Option<Cow<'_, Arc<Replica>>> {
        let local = self.replica_of(key);
        local.or_else(|| self.stand_in(key).map(Cow::Borrowed))
    }

    /// Like `replica_of`, or else shard 0's, which also has the time and the upstreams' state.
    pub(crate) fn replica_or_first(&self, key: &[u8]) -> Option<Cow<'_, Arc<Replica>>> {
        let local = self.replicas.route(key)?.local();
        local.or_else(|| self.replicas.first().map(Cow::Borrowed))
    }

    /// Returns the serving replicas of the shards that have slots.
    pub(crate) fn data_replicas(&self) -> Vec<Arc<Replica>> {
        let (shards, serving) = (self.replicas.data_shards(), self.replicas.serving());
        let with_slots = serving.iter().filter(|it| shards.contains(&it.shard()));
        with_slots.cloned().collect()
    }

    /// Returns whether a member is in another region than this node.
    pub fn is_far(&self, member: u64) -> bool {
        let peers = self.replicas.borrowed_peers();
        peers.is_some_and(|peers| peers.is_in_another_region(member))
    }

    /// Estimates how long a command takes from this node to a shard's leader.
    pub fn time_to_leader(&self, replica: &Replica) -> Duration {
        let leader = replica.leader().filter(|leader| !leader.is_self);
        let known = leader.zip(self.replicas.borrowed_peers());
        known.map_or(Duration::ZERO, |(leader, peers)| {
            peers.round_trip(leader.id) / 2
        })
    }

    /// Waits until this node is a member. Returns `false` if the membership channel closes first.
    pub(crate) async fn wait_for_membership(&self) -> bool {
        let mut membership = self.replicas.membership();
        let joined = membership.wait_for(|now| *now == Membership::Member);
        joined.await.is_ok()
    }

    /// Spawns a task outside the caller's span, which is cancelled when the node stops.
    pub fn spawn(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        let stop = self.tasks.stopping().clone();
        let work = stop.run_until_cancelled_owned(Box::pin(work));
        self.tasks.spawn_apart(name, async { _ = work.await });
    }

    /// Signals each change of a shard's leadership.
    pub(crate) async fn signal_leadership(&self, replica: &Replica) {
        let (mut leader, mut leads) = (replica.watch_leader(), replica.watch_leads());
        loop {
            self.reconfigured.send_replace(());
            tokio::select! {
                changed = leader.changed() => if changed.is_err() { return },
                changed = leads.changed() => if changed.is_err() { return },
            }
        }
    }
}
