//! Finds the shard of a request, and explains why a request cannot reach it.

pub(crate) mod leaders;
pub(crate) mod position;
pub(crate) mod tokens;

use std::{borrow::Cow, ops::Deref, sync::Arc};

use bytes::Bytes;
use holdfast_error::{Code, Error};
use holdfast_proto::{ShardId, reason, timeline::Millis};
use holdfast_raft::{Leader, Peers, Replica, Replicas, Route};

use crate::{not_caught_up, with_leaderless};

/// This node's [`Replicas`], with the errors that a client receives when one is unavailable.
#[derive(Clone)]
pub struct Router(Arc<Replicas>);

impl Deref for Router {
    type Target = Replicas;

    #[inline]
    fn deref(&self) -> &Replicas {
        &self.0
    }
}

impl Router {
    pub(crate) fn new(replicas: Arc<Replicas>) -> Self {
        Self(replicas)
    }

    #[inline]
    pub(crate) fn route_of(&self, key: &[u8]) -> Result<&Route, Error> {
        let route = self.0.route(key);
        route.ok_or_else(|| Error::not_ready(self.0.why_retired()))
    }

    pub fn require_peers(&self) -> Result<Arc<Peers>, Error> {
        self.borrow_peers().cloned()
    }

    pub(crate) fn borrow_peers(&self) -> Result<&Arc<Peers>, Error> {
        match self.0.why_retired() {
            Some(why) => Err(Error::not_ready(Some(why))),
            None => self
                .0
                .borrowed_peers()
                .ok_or_else(|| Error::not_ready(None)),
        }
    }

    /// Returns the route's replica in a cluster without placement. It is never withdrawn, so a request
    /// can use it directly instead of through the relay.
    pub(crate) fn permanent_replica<'r>(&self, route: &'r Route) -> Option<Cow<'r, Arc<Replica>>> {
        route.local().filter(|_| !self.0.is_placed())
    }

    /// Returns a shard's log time. Shard 0 supplies it for a shard that this node does not hold.
    pub(crate) fn time_of(&self, route: &Route) -> Millis {
        match route.local() {
            Some(replica) => replica.now(),
            None => self.0.first().map_or(0, |first| first.now()),
        }
    }

    pub(crate) fn client_address_of(&self, leader: Option<Leader>) -> Option<String> {
        let leader = leader.filter(|leader| !leader.is_self)?;
        Some(self.0.peers()?.member(leader.id)?.client_address)
    }

    /// Adds the shard's leader, or how long it has had none, to an UNAVAILABLE error.
    pub(crate) fn with_leader_hint(&self, replica: &Replica, error: Error) -> Error {
        match error.code() {
            Code::Unavailable => {
                let error = error.with_leader(self.client_address_of(replica.leader()));
                self.with_outage(replica, error)
            }
            _ => error,
        }
    }

    /// Adds `leaderless_ms` to an error that is due to a long-lost leader, so that the client can
    /// stop retrying.
    pub(crate) fn with_outage(&self, replica: &Replica, error: Error) -> Error {
        let leaderless = match error.reason() {
            reason::NO_LEADER | reason::NO_QUORUM => replica.cut_off_for(),
            // Failover mode may yet serve this read.
            reason::BEHIND => replica.leader_lost_for(),
            _ => None,
        };
        with_leaderless(error, leaderless)
    }

    /// Returns the routes to the shards that store keys. Under the `redis` slot rule, shard 0 does not.
    pub(crate) fn data_routes(&self) -> Result<&[Route], Error> {
        let shards = self.0.slot_table().map(|table| table.data_shards());
        let routes = self.0.routes();
        let routes = shards.and_then(|it| routes.get(it.start as usize..it.end as usize));
        routes.ok_or_else(|| Error::not_ready(self.0.why_retired()))
    }

    /// Returns the routes to `shards`, or with `None` to all that store keys, in shard order.
    pub(crate) fn routes_to(&self, shards: Option<&[ShardId]>) -> Result<Vec<&Route>, Error> {
        let is_selected = |route: &&Route| shards.is_none_or(|it| it.contains(&route.shard()));
        Ok(self.data_routes()?.iter().filter(is_selected).collect())
    }

    /// Fails if the replica has not caught up since it joined. For requests that are not forwarded.
    pub(crate) fn check_caught_up(&self, replica: &Replica) -> Result<(), Error> {
        if !replica.must_catch_up() {
            return Ok(());
        }
        Err(self.with_leader_hint(replica, not_caught_up()))
    }

    pub fn is_remote(&self, key: &[u8]) -> bool {
        let route = self.0.route(key);
        route.is_some_and(|route| route.local().is_none())
    }

    /// Returns whether all keys belong to one shard, which this node does not hold. Only then could the
    /// client have saved a hop.
    pub fn routes_whole(&self, keys: &[Bytes]) -> bool {
        if !self.0.is_placed() {
            return false;
        }
        let mut routes = keys.iter().map(|key| self.0.route(key));
        let Some(first) = routes.next().flatten() else {
            return false;
        };
        first.local().is_none() && routes.all(|it| it.map(Route::shard) == Some(first.shard()))
    }

    /// Returns whether a lookup of the key would have to wait for the disk.
    pub fn needs_disk(&self, key: &[u8]) -> bool {
        let replica = self.0.route(key).and_then(Route::local);
        replica.is_some_and(|replica| replica.needs_disk(key))
    }

    /// Returns whether this node knows a leader for every shard.
    pub fn knows_all_leaders(&self) -> bool {
        let mut routes = self.0.routes().iter();
        routes.all(|route| route.leader().is_some())
    }

    /// Returns whether one transaction may use all of `keys`.
    pub fn can_combine_keys<'a>(&self, keys: impl IntoIterator<Item = &'a Bytes>) -> bool {
        self.0.can_combine(keys.into_iter().map(|key| &key[..]))
    }
}
