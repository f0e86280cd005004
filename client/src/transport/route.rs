//! Chooses the node for each attempt: the nearest responsive node for reads, and the leader of the
//! key's shard for mutations, once a response has named it.
//!
//! ```text
//! read     a holder of the key's shard, with placement ─► as without a key
//! no key   last good node among the nearest ─► the other nearest ─► farther nodes ─► end of round
//! write    leader ─► as without a key
//! nearest  same zone ─► same region ─► elsewhere ─► endpoints that are not a member's address
//! ```
//! Until members are discovered, or if discovery is off, only the endpoints are used, in order. An
//! unreachable node is put in backoff and tried only as a last resort. After the backoff it is
//! dialed in the background, like a newly discovered node, so that no call waits for a connection
//! while another node could serve it. If no candidate is connected, they [race](super::race).

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_proto::{ShardLeaders, v1};
use parking_lot::Mutex;

use crate::transport::{
    holders::Holders,
    leaders::{Leaders, Target},
    node::{Connected, Distance, HTTPS, InvalidEndpoint, Node, Reachability, TIME_SLACK},
    retry::CallKind,
    security::Security,
};

/// The maximum remembered leaders that are not known nodes. Shards may have different leaders.
const LEARNED_MAX: usize = 8;
/// The number of nearest nodes that are kept connected for failover.
const STANDBY_MAX: usize = 4;

/// The nodes that a client uses in addition to its endpoints, at their advertised addresses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Follow {
    /// Uses all members, once connected. Reads go to the nearest member that holds their shard, and
    /// writes to its leader.
    #[default]
    Members,
    /// Sends writes to the leader of their shard. Reads use the endpoints, in order.
    Leader,
    /// Uses only the endpoints; followers forward writes to the leader. Choose this if the
    /// advertised addresses are unreachable, for example behind a load balancer.
    Nobody,
}

pub(crate) struct Routes {
    endpoints: Vec<Arc<Node>>,
    connect_timeout: Duration,
    follow: Follow,
    here: Locality,
    security: Security,
    /// A random number that spreads clients over the holders of a shard.
    spread: u16,
    state: Mutex<RoutingState>,
}

/// The client's region and zone. Each is empty if not configured.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Locality {
    pub(crate) region: String,
    pub(crate) zone: String,
}

struct RoutingState {
    /// The candidates for reads, nearest first.
    known: Vec<(Distance, Arc<Node>)>,
    /// The last node that responded.
    preferred: Arc<Node>,
    /// Whether `preferred` was chosen with a latency sample from every nearest node.
    is_chosen: bool,
    leaders: Leaders,
    /// `None` unless a node has reported holders since the members last changed.
    holders: Option<Holders>,
    learned: VecDeque<Arc<Node>>,
    acknowledged_writes: u64,
}

impl Routes {
    /// `endpoints` must not be empty.
    pub(crate) fn new(
        endpoints: &[String],
        connect_timeout: Duration,
        follow: Follow,
        here: Locality,
        mut security: Security,
    ) -> Result<Self, InvalidEndpoint> {
        let encrypted = |endpoint: &&String| endpoint.starts_with(HTTPS);
        if let Some(first) = endpoints.iter().find(encrypted) {
            // Leader addresses in responses have no scheme, so all nodes must use the same one.
            if security.tls.is_none() && !endpoints.iter().all(|endpoint| encrypted(&endpoint)) {
                return Err(InvalidEndpoint::Mixed(first.clone()));
            }
            security.tls.get_or_insert_default();
        }
        let mut nodes: Vec<Arc<Node>> = Vec::with_capacity(endpoints.len());
        for endpoint in endpoints {
            let node = Node::new(endpoint, connect_timeout, false, &security)?;
            if nodes.iter().all(|known| known.address() != node.address()) {
                nodes.push(Arc::new(node));
            }
        }
        let first = nodes.first().expect("the builder refuses an empty list");
        let state = RoutingState {
            known: nodes
                .iter()
                .map(|node| (Distance::Unknown, node.clone()))
                .collect(),
            preferred: first.clone(),
            is_chosen: false,
            leaders: Leaders::default(),
            holders: None,
            learned: VecDeque::new(),
            acknowledged_writes: 0,
        };
        Ok(Self {
            endpoints: nodes,
            connect_timeout,
            follow,
            here,
            security,
            spread: rand::random(),
            state: Mutex::new(state),
        })
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        let addresses = self.endpoints.iter().map(|node| node.address().to_owned());
        addresses.collect()
    }

    /// Returns routes to a single node, with the same connection settings.
    #[cfg(feature = "cli")]
    pub(crate) fn only(&self, address: &str) -> Result<Self, InvalidEndpoint> {
        let endpoints = [address.to_owned()];
        Self::new(
            &endpoints,
            self.connect_timeout,
            Follow::Nobody,
            Locality::default(),
            self.security.clone(),
        )
    }

    pub(crate) fn follows_members(&self) -> bool {
        self.follow == Follow::Members
    }

    /// Returns the next node to try, or `None` if the round is over. A node in backoff or lagging
    /// by more than `lag_max` is tried only if no node was connected to in this round (`asked`).
    pub(crate) fn pick(
        &self,
        target: Target<'_>,
        lag_max: Option<Duration>,
        tried: &[Arc<Node>],
        asked: bool,
    ) -> Option<Arc<Node>> {
        // The fast path for writes, which avoids building the candidate list.
        if target.kind.is_mutation()
            && tried.is_empty()
            && let state = self.state.lock()
            && let Some(first) = state.leaders.of(target).or_else(|| state.nearest())
            && first.reach() == Reachability::Ready
            && !first.is_behind(lag_max)
        {
            return Some(first.clone());
        }
        let candidates = self.candidates(target);
        let mut untried = candidates.iter().filter(|node| !contains(tried, node));
        let does = |node: &&Arc<Node>| !node.is_behind(lag_max);
        let ready = untried
            .clone()
            .filter(does)
            .find(|node| match node.reach() {
                Reachability::Ready => true,
                Reachability::Unproven => {
                    node.dial_in_background(self.connect_timeout);
                    false
                }
                Reachability::InBackoff => false,
            });
        ready
            .or_else(|| {
                untried
                    .clone()
                    .filter(does)
                    .find(|node| !node.is_in_backoff())
            })
            .or_else(|| if asked { None } else { untried.next() })
            .cloned()
    }

    /// Returns the nodes that `pick` could return, in the order in which they should race.
    pub(crate) fn entrants(
        &self,
        target: Target<'_>,
        lag_max: Option<Duration>,
        tried: &[Arc<Node>],
        asked: bool,
    ) -> Vec<Arc<Node>> {
        let is_last_resort = |node: &Node| node.is_in_backoff() || node.is_behind(lag_max);
        let mut nodes = self.candidates(target);
        nodes.retain(|node| !(contains(tried, node) || (asked && is_last_resort(node))));
        // Cached, because other calls change the keys during the sort.
        nodes.sort_by_cached_key(|node| (is_last_resort(node), node.is_down()));
        nodes
    }

    /// Returns true if more than one node could serve the call.
    pub(crate) fn has_choice(&self, target: Target<'_>) -> bool {
        self.candidates(target).len() > 1
    }

    /// Returns true if the node may be a load balancer: it is the only endpoint, and not known as a
    /// member's address.
    pub(crate) fn may_be_balancer(&self, node: &Arc<Node>) -> bool {
        let state = self.state.lock();
        let distance = state.position(node).map(|at| state.known[at].0);
        self.endpoints.len() == 1 && distance == Some(Distance::Unknown)
    }

    /// Requires a probe of every open connection, except to `responsive`. Nodes often fail together,
    /// and an idle connection does not notice.
    pub(crate) fn suspect_all_but(&self, responsive: &[Arc<Node>]) {
        let mut nodes = self.candidates(CallKind::Read.into());
        for leader in self.state.lock().leaders.all() {
            if !contains(&nodes, leader) {
                nodes.push(leader.clone());
            }
        }
        if nodes.len() == 1 {
            return;
        }
        for node in nodes {
            if node.is_connected() && !contains(responsive, &node) {
                node.suspect();
            }
        }
    }

    /// Returns the first choice for reading a key, if it is connected and has not failed.
    pub(crate) fn nearest(&self, key: &[u8]) -> Option<(Arc<Node>, Connected)> {
        let state = self.state.lock();
        let node = self.holder(&state, key).or_else(|| state.nearest())?;
        Some((node.clone(), node.ready_connection()?))
    }

    /// Returns the key by which to route a read of several keys. They have one if they share a shard.
    /// Any other batch is left whole to the nearest node, which asks each holder once.
    pub(crate) fn common_key<'k>(&self, keys: &'k [Bytes]) -> Option<&'k [u8]> {
        let (first, others) = keys.split_first()?;
        let state = self.state.lock();
        let holders = state.holders.as_ref()?;
        holders.share_a_shard(first, others).then_some(&first[..])
    }

    /// Returns an untried node that is ready for a hedged read.
    pub(crate) fn standby(
        &self,
        lag_max: Option<Duration>,
        tried: &[Arc<Node>],
    ) -> Option<Arc<Node>> {
        let mut candidates = self.candidates(CallKind::Read.into()).into_iter();
        candidates.find(|node| {
            !contains(tried, node)
                && node.reach() == Reachability::Ready
                && !node.is_behind(lag_max)
        })
    }

    /// Returns true if the node is a member in the client's region.
    pub(crate) fn is_in_region(&self, node: &Arc<Node>) -> bool {
        let state = self.state.lock();
        let distance = state.position(node).map(|at| state.known[at].0);
        distance.is_some_and(|distance| distance <= Distance::SameRegion)
    }

    /// Returns true if an untried node is not in backoff.
    pub(crate) fn has_other(&self, target: Target<'_>, tried: &[Arc<Node>]) -> bool {
        self.candidates(target)
            .iter()
            .any(|node| !contains(tried, node) && !node.is_in_backoff())
    }

    pub(crate) fn connect_timeout(&self) -> Duration {
        self.connect_timeout
    }

    /// Records a response. Reads stick to the node unless another is nearer. A call to a shard's leader
    /// or holder does not affect where other reads go.
    pub(crate) fn answered<'k>(&self, target: impl Into<Target<'k>>, node: &Arc<Node>) {
        let Target { kind, key } = target.into();
        let mut state = self.state.lock();
        if !kind.is_mutation()
            && let (Some(holders), Some(key)) = (&state.holders, key)
            && holders.includes(key, node)
        {
            return;
        }
        state.acknowledged_writes += u64::from(kind.is_mutation());
        let is_leader = |leader: &Arc<Node>| Arc::ptr_eq(leader, node);
        if kind.is_mutation() && state.leaders.all().any(is_leader) {
            return;
        }
        // An endpoint that is only slow to connect keeps its place in the order of preference.
        if state.position(node).is_some()
            && !Arc::ptr_eq(&state.preferred, node)
            && !state.preferred.is_starting_late()
        {
            state.preferred = node.clone();
        }
    }

    /// Returns the number of mutations that nodes have acknowledged, in all sessions.
    pub(crate) fn acknowledged_writes(&self) -> u64 {
        self.state.lock().acknowledged_writes
    }

    /// Records a timeout, so that other nodes are tried first.
    pub(crate) fn doubt(&self, node: &Arc<Node>) {
        self.not_leader(node);
        let mut state = self.state.lock();
        let Some(at) = state.position(node) else {
            return;
        };
        let distance = state.known[at].0;
        let is_alone = state.known.iter().filter(|known| known.0 == distance);
        // Without a backoff, the only node at its distance would be chosen first again.
        if is_alone.count() == 1 && state.known.len() > 1 {
            node.back_off();
        } else if Arc::ptr_eq(&state.preferred, node) {
            state.prefer_next();
        }
    }

    /// Prefers the next node, after the current one has ended a stream.
    pub(crate) fn move_on(&self) {
        self.state.lock().prefer_next();
    }

    /// Forgets a failed node as a leader, and as a holder.
    pub(crate) fn not_leader(&self, node: &Arc<Node>) {
        let mut state = self.state.lock();
        state.leaders.forget(node);
        if let Some(holders) = &mut state.holders {
            holders.forget(node);
        }
    }

    /// Records the client address of the leader of a call's shard. It is only a hint, so an invalid
    /// address is ignored.
    pub(crate) fn learn_leader(&self, target: Target<'_>, address: &str) {
        if self.follow == Follow::Nobody {
            return;
        }
        let mut state = self.state.lock();
        if let Some(leader) = self.remember(&mut state, address) {
            state.leaders.set(target, leader);
        }
    }

    /// Records how keys map to shards, and the leader and holders of each shard.
    pub(crate) fn learn_shard_leaders(&self, reported: &ShardLeaders) {
        if self.follow == Follow::Nobody {
            return;
        }
        let mut state = self.state.lock();
        let mut nodes = Vec::with_capacity(reported.addresses().len());
        for (index, address) in reported.addresses().iter().enumerate() {
            let leads = reported.leaders().contains(&Some(index));
            nodes.push(leads.then(|| self.remember(&mut state, address)).flatten());
        }
        state.leaders.set_all(reported, &nodes);
        if self.follows_members() {
            state.holders = Holders::new(reported, &state.known, self.spread.into());
        }
    }

    pub(crate) fn knows_shards(&self) -> bool {
        self.state.lock().leaders.knows_shards()
    }

    /// Replaces the known nodes with `members` and the endpoints. Requires a tokio runtime.
    pub(crate) fn learn_members(&self, members: &[v1::Member]) {
        if !self.follows_members() || members.is_empty() {
            return;
        }
        let mut state = self.state.lock();
        let mut known: Vec<(Distance, Arc<Node>)> = Vec::with_capacity(members.len());
        for member in members {
            let node = self.find_or_learn(&state, &member.client_address);
            let node = node.filter(|node| known.iter().all(|(_, known)| !Arc::ptr_eq(known, node)));
            known.extend(node.map(|node| (self.here.distance(member), node)));
        }
        for endpoint in &self.endpoints {
            if known.iter().all(|(_, node)| !Arc::ptr_eq(node, endpoint)) {
                known.push((Distance::Unknown, endpoint.clone()));
            }
        }
        known.sort_by_key(|(distance, _)| *distance);
        for (_, node) in known.iter().take(STANDBY_MAX) {
            if !node.is_connected() && !node.is_in_backoff() {
                node.dial_in_background(self.connect_timeout);
            }
        }
        state.known = known;
        state.holders = None;
        state.choose();
        let leads = |member: &&v1::Member| member.role() == v1::Role::Leader;
        // A member's role is its role in shard 0.
        let first_shard = Target::from(CallKind::Write);
        let leader = members
            .iter()
            .find(leads)
            .filter(|_| state.leaders.of(first_shard).is_none());
        drop(state);
        if let Some(leader) = leader {
            self.learn_leader(first_shard, &leader.client_address);
        }
    }

    /// Returns a leader's node, and keeps its connection and backoff for when it is named again.
    fn remember(&self, state: &mut RoutingState, address: &str) -> Option<Arc<Node>> {
        let leader = self.find_or_learn(state, address)?;
        let is_learned = state.learned.iter().any(|node| Arc::ptr_eq(node, &leader));
        if state.position(&leader).is_none() && !is_learned {
            if state.learned.len() == LEARNED_MAX {
                state.learned.pop_front();
            }
            state.learned.push_back(leader.clone());
        }
        Some(leader)
    }

    fn find_or_learn(&self, state: &RoutingState, address: &str) -> Option<Arc<Node>> {
        let known = state.known.iter().map(|(_, node)| node);
        let mut known = known
            .chain(&self.endpoints)
            .chain(&state.learned)
            .chain(state.leaders.all());
        if let Some(node) = known.find(|node| node.address() == address) {
            return Some(node.clone());
        }
        let node = Node::new(address, self.connect_timeout, true, &self.security);
        node.ok().map(Arc::new)
    }

    #[inline]
    fn holder<'s>(&self, state: &'s RoutingState, key: &[u8]) -> Option<&'s Arc<Node>> {
        let holders = state.holders.as_ref()?;
        holders.nearest(key, &state.preferred, self.connect_timeout)
    }

    fn candidates(&self, target: Target<'_>) -> Vec<Arc<Node>> {
        let state = self.state.lock();
        let mut candidates: Vec<Arc<Node>> = Vec::with_capacity(state.known.len() + 1);
        candidates.extend(state.leaders.of(target).cloned());
        if let Some(key) = target.key.filter(|_| !target.kind.is_mutation()) {
            candidates.extend(self.holder(&state, key).cloned());
        }
        for near in state.known.chunk_by(|one, next| one.0 == next.0) {
            let is_preferred = |known: &(_, Arc<Node>)| Arc::ptr_eq(&known.1, &state.preferred);
            let first = near.iter().position(is_preferred).unwrap_or(0);
            let (before, from) = near.split_at(first);
            for (_, node) in from.iter().chain(before) {
                if !contains(&candidates, node) {
                    candidates.push(node.clone());
                }
            }
        }
        candidates
    }
}

impl RoutingState {
    /// Returns the preferred node, unless another is nearer.
    fn nearest(&self) -> Option<&Arc<Node>> {
        let (distance, first) = self.known.first()?;
        let near = self.known.iter().take_while(|(of, _)| of == distance);
        let preferred = near
            .map(|(_, node)| node)
            .find(|node| Arc::ptr_eq(node, &self.preferred));
        preferred.or(Some(first))
    }

    fn position(&self, node: &Arc<Node>) -> Option<usize> {
        self.known
            .iter()
            .position(|(_, known)| Arc::ptr_eq(known, node))
    }

    /// Prefers the next node in `known`, wrapping around.
    fn prefer_next(&mut self) {
        let preferred = self.preferred.clone();
        let next = self.position(&preferred).map_or(0, |at| at + 1);
        self.preferred = self.known[next % self.known.len()].1.clone();
    }

    /// Prefers a random node among the nearest by locality and then by latency, to spread clients
    /// that have the same endpoints. The choice is then kept.
    fn choose(&mut self) {
        let nearest = self.known[0].0;
        let group = self
            .known
            .iter()
            .filter(|(distance, _)| *distance == nearest);
        let group: Vec<&Arc<Node>> = group.map(|(_, node)| node).collect();
        let fastest = group.iter().filter_map(|node| node.time()).min();
        let limit = fastest.map(|fastest| fastest * 2 + TIME_SLACK);
        let is_near = |node: &&&Arc<Node>| match (node.time(), limit) {
            (Some(time), Some(limit)) => time <= limit,
            (None, Some(_)) => false,
            (_, None) => true,
        };
        let near: Vec<&Arc<Node>> = group.iter().filter(is_near).copied().collect();
        let stays = near.iter().any(|node| Arc::ptr_eq(node, &self.preferred));
        if stays && self.is_chosen {
            return;
        }
        self.is_chosen = group.iter().all(|node| node.time().is_some());
        if !stays || self.is_chosen {
            let chosen = near[rand::random_range(0..near.len())].clone();
            self.preferred = chosen;
        }
    }
}

impl Locality {
    fn distance(&self, member: &v1::Member) -> Distance {
        if self.region != member.region || self.region.is_empty() {
            Distance::Elsewhere
        } else if self.zone == member.zone && !self.zone.is_empty() {
            Distance::SameZone
        } else {
            Distance::SameRegion
        }
    }
}

fn contains(nodes: &[Arc<Node>], node: &Arc<Node>) -> bool {
    nodes.iter().any(|known| Arc::ptr_eq(known, node))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::security::{Credentials, Tls};

    const CONNECT: Duration = Duration::from_secs(1);

    fn routes(endpoints: &[&str]) -> Routes {
        let endpoints: Vec<String> = endpoints
            .iter()
            .map(|&endpoint| endpoint.to_owned())
            .collect();
        Routes::new(
            &endpoints,
            CONNECT,
            Follow::Members,
            Locality::default(),
            Security::default(),
        )
        .unwrap()
    }

    fn keyless() -> Target<'static> {
        CallKind::Write.into()
    }

    fn write_of(key: &str) -> Target<'_> {
        Target {
            kind: CallKind::Write,
            key: Some(key.as_bytes()),
        }
    }

    fn leader(routes: &Routes) -> Arc<Node> {
        routes.state.lock().leaders.of(keyless()).unwrap().clone()
    }

    fn order<'a>(routes: &Routes, target: impl Into<Target<'a>>) -> Vec<String> {
        let target: Target<'a> = target.into();
        let mut tried = Vec::new();
        while let Some(node) = routes.pick(target, None, &tried, false) {
            tried.push(node);
        }
        tried.iter().map(|node| node.address().to_owned()).collect()
    }

    #[test]
    fn mixed_endpoint_schemes_are_rejected() {
        let routes = |endpoints: &[&str], tls: Option<Tls>| {
            let endpoints: Vec<String> = endpoints.iter().map(ToString::to_string).collect();
            let security = Security {
                tls,
                credentials: Credentials::default(),
            };
            let routes = Routes::new(
                &endpoints,
                CONNECT,
                Follow::Members,
                Locality::default(),
                security,
            );
            routes.map(|routes| routes.security.tls.is_some())
        };
        let ca = || Some(Tls::new().ca(""));
        assert_eq!(routes(&["a:1", "http://b:1"], None), Ok(false));
        assert_eq!(routes(&["a:1", "https://b:1"], ca()), Ok(true));
        assert_eq!(
            routes(&["a:1", "https://b:1"], None),
            Err(InvalidEndpoint::Mixed("https://b:1".into()))
        );
        assert_eq!(
            routes(&["http://a:1"], ca()),
            Err(InvalidEndpoint::Plain("http://a:1".into()))
        );
    }

    #[test]
    fn endpoints_are_host_and_port_with_or_without_http() {
        for good in [
            "127.0.0.1:7400",
            "http://a:1",
            "http://a:1/",
            "[::1]:7400",
            "holdfast-0.holdfast:7400",
        ] {
            assert!(
                Node::new(good, CONNECT, false, &Security::default()).is_ok(),
                "{good}"
            );
        }
        for bad in [
            "",
            "a",
            "a:",
            "a:0",
            ":7400",
            "a:70000",
            "https://a:1",
            "ftp://a:1",
            "a:1/path",
            "user@a:1",
            "http://http://a:1",
            "a b:1",
        ] {
            assert!(
                Node::new(bad, CONNECT, false, &Security::default()).is_err(),
                "{bad}"
            );
        }
    }

    #[test]
    fn the_same_endpoint_twice_is_one_node() {
        assert_eq!(
            order(&routes(&["a:1", "http://a:1/", "b:1"]), CallKind::Read),
            ["a:1", "b:1"]
        );
    }

    #[test]
    fn reads_begin_with_the_last_good_node_and_writes_with_the_leader() {
        let routes = routes(&["a:1", "b:1", "c:1"]);
        let b = routes.endpoints[1].clone();
        routes.answered(CallKind::Read, &b);
        assert_eq!(order(&routes, CallKind::Read), ["b:1", "c:1", "a:1"]);
        routes.learn_leader(keyless(), "c:1");
        assert_eq!(
            order(&routes, CallKind::IdempotentWrite),
            ["c:1", "b:1", "a:1"]
        );
        routes.answered(CallKind::Write, &routes.endpoints[2].clone());
        assert_eq!(order(&routes, CallKind::Read), ["b:1", "c:1", "a:1"]);
    }

    #[tokio::test]
    async fn learned_leader_takes_only_writes_once_connected() {
        let routes = routes(&["a:1"]);
        routes.learn_leader(keyless(), "z:9");
        assert_eq!(order(&routes, CallKind::Write), ["a:1", "z:9"]);
        let leader = leader(&routes);
        leader.joined(leader.endpoint.connect_lazy());
        assert_eq!(order(&routes, CallKind::Write), ["z:9", "a:1"]);
        assert_eq!(order(&routes, CallKind::Read), ["a:1"]);
        routes.learn_leader(keyless(), "not an address");
        assert_eq!(order(&routes, CallKind::Write), ["z:9", "a:1"]);
    }

    #[test]
    fn relearned_leader_keeps_its_backoff() {
        let routes = routes(&["a:1"]);
        routes.learn_leader(keyless(), "z:9");
        leader(&routes).back_off();
        routes.learn_leader(keyless(), "a:1");
        routes.learn_leader(keyless(), "z:9");
        assert_eq!(order(&routes, CallKind::Write)[0], "a:1");
    }

    fn sharded(reported: &str) -> Routes {
        let routes = routes(&["a:1", "b:1", "c:1"]);
        routes.learn_shard_leaders(&ShardLeaders::decode(reported).unwrap());
        routes
    }

    // The key `greeting` has slot 1857, and so shard 1 of 4.
    #[test]
    fn write_goes_to_the_leader_of_its_shard() {
        for (reported, key) in [
            ("whole_key;b:1,c:1;0,1,0,0", "greeting"),
            ("hash_tags;b:1,c:1;0,1,0,0", "a{greeting}b"),
            // Redis gives `b` slot 3300, in the first range.
            ("redis;b:1,c:1;0,1,0,0", "a{b}c"),
        ] {
            let routes = sharded(reported);
            assert_eq!(order(&routes, write_of(key)), ["c:1", "a:1", "b:1"]);
            assert_eq!(order(&routes, keyless())[0], "b:1");
            routes.answered(CallKind::Write, &routes.endpoints[2]);
            assert_eq!(order(&routes, CallKind::Read)[0], "a:1");
        }
    }

    fn read_of(key: &str) -> Target<'_> {
        Target {
            kind: CallKind::Read,
            ..write_of(key)
        }
    }

    #[test]
    fn read_goes_to_a_holder_of_its_shard() {
        let routes = sharded("whole_key;b:1,c:1,z:9;0,0,0,0;,BC,A,A");
        let c = &routes.endpoints[2];
        assert_eq!(order(&routes, read_of("greeting")), ["c:1", "a:1", "b:1"]);
        routes.answered(read_of("greeting"), c);
        assert_eq!(order(&routes, CallKind::Read)[0], "a:1");

        let mut keys = vec![Bytes::from("greeting"); 2];
        assert_eq!(routes.common_key(&keys), Some(&b"greeting"[..]));
        keys.extend((0..20).map(|number| Bytes::from(format!("key/{number}"))));
        assert_eq!(routes.common_key(&keys), None);

        // `z:9` is neither a member nor an endpoint.
        c.back_off();
        assert_eq!(order(&routes, read_of("greeting"))[0], "a:1");
    }

    #[test]
    fn failed_holder_is_forgotten() {
        let routes = sharded("whole_key;b:1,c:1;0,0,0,0;,AB,A,A");
        routes.not_leader(&routes.endpoints[1]);
        assert_eq!(order(&routes, read_of("greeting"))[0], "a:1");
    }

    #[tokio::test]
    async fn reads_prefer_holders_in_the_zone_and_stay_in_the_region() {
        let mut routes = routes(&["a:1", "b:1", "c:1", "us:1"]);
        (routes.here.region, routes.here.zone) = ("eu".into(), "1".into());
        let places = [
            ("eu/1", "a:1"),
            ("eu/1", "b:1"),
            ("eu/2", "c:1"),
            ("us/", "us:1"),
        ];
        routes.learn_members(&places.map(|(place, address)| member(place, address)));
        routes.answered(CallKind::Read, &routes.endpoints[0]);
        for (holders, expected) in [("CBA", "b:1"), ("CB", "c:1"), ("C", "a:1")] {
            let reported = format!("whole_key;b:1,c:1,us:1;0,0,0,0;,{holders},A,A");
            routes.learn_shard_leaders(&ShardLeaders::decode(&reported).unwrap());
            assert_eq!(order(&routes, read_of("greeting"))[0], expected);
        }
    }

    #[test]
    fn leader_hint_changes_one_shard() {
        let routes = sharded("whole_key;b:1;0,0,0,0");
        routes.learn_leader(write_of("greeting"), "c:1");
        routes.learn_leader(CallKind::Read.into(), "c:1");
        assert_eq!(order(&routes, write_of("greeting"))[0], "c:1");
        assert_eq!(order(&routes, keyless())[0], "b:1");
    }

    #[test]
    fn node_that_timed_out_leads_no_shard() {
        let routes = sharded("whole_key;b:1,c:1;0,0,1,1");
        routes.doubt(&routes.endpoints[1]);
        assert_eq!(order(&routes, write_of("greeting"))[0], "a:1");
        assert_eq!(order(&routes, keyless())[0], "a:1");
        assert_eq!(routes.state.lock().leaders.all().count(), 2);
    }

    #[test]
    fn leaders_learned_are_bounded() {
        let routes = routes(&["a:1"]);
        for port in 1..100 {
            routes.learn_leader(keyless(), &format!("z:{port}"));
        }
        assert_eq!(routes.state.lock().learned.len(), LEARNED_MAX);
    }

    #[test]
    fn node_in_backoff_is_the_last_resort() {
        let routes = routes(&["a:1", "b:1"]);
        routes.endpoints[0].back_off();
        let first = routes
            .pick(CallKind::Read.into(), None, &[], false)
            .unwrap();
        assert_eq!(first.address(), "b:1");
        assert!(
            routes
                .pick(
                    CallKind::Read.into(),
                    None,
                    std::slice::from_ref(&first),
                    true
                )
                .is_none()
        );
        assert_eq!(
            routes
                .pick(CallKind::Read.into(), None, &[first], false)
                .unwrap()
                .address(),
            "a:1"
        );
        assert!(!routes.has_other(CallKind::Read.into(), &routes.endpoints[1..]));
    }

    #[test]
    fn a_node_that_took_too_long_comes_last() {
        let routes = routes(&["a:1", "b:1"]);
        routes.learn_leader(keyless(), "a:1");
        routes.doubt(&routes.endpoints[0].clone());
        assert_eq!(order(&routes, CallKind::Write), ["b:1", "a:1"]);
    }

    fn member(place: &str, address: &str) -> v1::Member {
        let (region, zone) = place.split_once('/').unwrap();
        v1::Member {
            region: region.into(),
            zone: zone.into(),
            client_address: address.into(),
            ..Default::default()
        }
    }

    #[tokio::test]
    async fn nodes_rank_by_zone_region_and_latency() {
        let mut routes = routes(&["us:1", "service:1"]);
        routes.here = Locality {
            region: "eu".into(),
            zone: "a".into(),
        };
        let members = [
            member("us/a", "us:1"),
            member("eu/b", "b:1"),
            member("eu/c", "c:1"),
            member("eu/a", "a:1"),
        ];
        routes.learn_members(&members);
        // The times that their connections took.
        for (_, node) in &routes.state.lock().known {
            let slow = node.address() == "b:1";
            node.answered(Duration::from_millis(if slow { 40 } else { 3 }));
            node.joined(node.endpoint.connect_lazy());
        }
        routes.learn_members(&members);
        let near = order(&routes, CallKind::Read);
        assert_eq!(
            (near[0].as_str(), &near[3..]),
            ("a:1", ["us:1".to_owned(), "service:1".into()].as_slice())
        );

        // Without one in its zone, the one that takes longer is not chosen in the region.
        for _ in 0..20 {
            routes.state.lock().is_chosen = false;
            routes.learn_members(&members[..3]);
            assert_eq!(
                order(&routes, CallKind::Read),
                ["c:1", "b:1", "us:1", "service:1"]
            );
        }
    }

    #[tokio::test]
    async fn reads_return_to_a_recovered_nearer_node() {
        let mut routes = routes(&["us:1", "eu:1"]);
        routes.here.region = "eu".into();
        routes.learn_members(&[member("us/", "us:1"), member("eu/", "eu:1")]);
        let (far, near) = (routes.endpoints[0].clone(), routes.endpoints[1].clone());
        near.back_off();
        assert_eq!(order(&routes, CallKind::Read)[0], "us:1");
        routes.answered(CallKind::Read, &far);
        near.joined(near.endpoint.connect_lazy());
        assert_eq!(order(&routes, CallKind::Read)[0], "eu:1");
    }

    #[tokio::test]
    async fn lagging_replica_is_the_last_resort() {
        let routes = routes(&["a:1", "b:1"]);
        routes.endpoints[0].lags(Some(Duration::from_secs(3)));
        let first = |lag_max| {
            let picked = routes.pick(CallKind::Read.into(), lag_max, &[], false);
            picked.unwrap().address().to_owned()
        };
        assert_eq!(first(Some(Duration::from_secs(1))), "b:1");
        assert_eq!(first(Some(Duration::from_secs(4))), "a:1");
        assert_eq!(first(None), "a:1");
        routes.endpoints[1].lags(None);
        assert_eq!(first(Some(Duration::from_secs(1))), "a:1");
    }
}
