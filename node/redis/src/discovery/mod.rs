//! Tells Redis clients which node to use, as Sentinel or as a cluster, and sends them away from a node
//! that they should leave.
//!
//! ```text
//! exchange (peers' reports) ─► naming (one node for all) ─┬─► sentinel, cluster (replies)
//!                                                         ├─► events (+switch-master)
//!    │                                                    └─► clients (disconnects, refusals)
//!    └─► ranges, masters (one node for each shard) ─► layout (for cluster), redirect (MOVED)
//! ```
//! Every node accepts every command, so the named node is only advice: naming the wrong one, or two at
//! once, loses no write. Nothing here is stored or replicated.

mod askers;
mod clients;
pub(crate) mod cluster;
mod events;
mod exchange;
mod layout;
mod masters;
mod naming;
mod ranges;
mod redirect;
pub(crate) mod sentinel;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use holdfast_cache::ready::Readiness;
use holdfast_policy::redis::{MASTER_NAMES_MAX, RedisMode, is_master_name};
use holdfast_proto::peer::RedisNode;
use holdfast_raft::Replicas;
use parking_lot::Mutex;

use self::{
    askers::Askers,
    clients::{Clients, Probation},
    events::Announcer,
    masters::Masters,
    naming::{Naming, Peer},
    redirect::Redirections,
};
pub(crate) use self::{
    clients::{Client, Restriction},
    events::Subscriptions,
    redirect::Redirector,
};
use crate::session::Session;

/// How much earlier than this node its peers may have named it.
const NAMING_SKEW: Duration = Duration::from_secs(1);

/// This node's view of the cluster's Redis listeners.
pub struct Discovery {
    replicas: Arc<Replicas>,
    readiness: Arc<Readiness>,
    /// `redis.master_names`.
    master_names: Vec<String>,
    mode: RedisMode,
    max_staleness: Option<Duration>,
    state: Mutex<State>,
    /// Mirrors [`Naming::is_cut_off`], so that commands take no lock.
    is_cut_off: AtomicBool,
    redirections: ArcSwap<Redirections>,
    clients: Clients,
}

/// Instants are monotonic.
#[derive(Default)]
pub(crate) struct State {
    /// What this node reports to its peers.
    own: RedisNode,
    peers: BTreeMap<u64, Peer>,
    naming: Naming,
    announcer: Announcer,
    probation: Probation,
    was_stale: bool,
    askers: Askers,
    /// When this node last became the named one.
    named_at: Duration,
    masters: Masters,
    /// The addresses that have asked for the real slot ranges.
    map_askers: Askers,
    /// The members that have not been sent `map_askers` since their latest renewal.
    unrenewed: BTreeSet<u64>,
    /// When `map_askers` must be renewed next.
    renewal_due: Duration,
    /// The members with which a periodic exchange is in flight.
    exchanging: BTreeSet<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Endpoint {
    host: String,
    port: u32,
}

/// The nodes with a Redis listener, as one client is told.
pub(crate) struct Topology {
    /// `None` if the client should ask another node.
    master: Option<AdvertisedNode>,
    others: Vec<AdvertisedNode>,
    /// Shard 0's term.
    epoch: u64,
}

pub(crate) struct AdvertisedNode {
    member: u64,
    /// 40 hexadecimal digits, as in Redis.
    id: String,
    endpoint: Endpoint,
    is_self: bool,
    /// The node responds and serves reads.
    is_up: bool,
}

impl Discovery {
    pub fn new(
        replicas: Arc<Replicas>,
        readiness: Arc<Readiness>,
        (host, port): (String, u16),
        master_names: Vec<String>,
        mode: RedisMode,
        max_staleness: Option<Duration>,
    ) -> Arc<Self> {
        let own = RedisNode {
            host,
            port: port.into(),
            ..RedisNode::default()
        };
        Arc::new(Self {
            replicas,
            readiness,
            master_names,
            mode,
            max_staleness,
            state: Mutex::new(State {
                own,
                ..State::default()
            }),
            is_cut_off: AtomicBool::new(false),
            redirections: ArcSwap::default(),
            clients: Clients::default(),
        })
    }

    fn now(&self) -> Duration {
        self.replicas.clock().monotonic()
    }

    /// Returns whether a replica may be further behind than `redis.max_staleness`.
    fn is_stale(&self) -> bool {
        self.max_staleness.is_some_and(|max| {
            let replicas = self.replicas.serving();
            replicas
                .iter()
                .any(|replica| replica.lag().is_none_or(|lag| lag > max))
        })
    }

    /// Names a node, and acts on any change. Returns this node's report.
    fn update(&self) -> RedisNode {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let Some(first) = self.replicas.replica(0) else {
            return state.own.clone();
        };
        let (me, now, is_stale) = (first.node_id(), self.now(), self.is_stale());
        state.own.leader = first.leader().map_or(0, |leader| leader.id);
        state.own.is_serving = !is_stale && self.readiness.to_read().all_hold();
        self.update_ranges(state, me, now);

        let (was_named, was_cut_off) = (state.own.is_named, state.naming.is_cut_off);
        let (own, voters) = ((me, &state.own), first.voters());
        state.naming.update(now, own, &state.peers, &voters);
        let Naming {
            named, is_cut_off, ..
        } = state.naming;
        state.own.is_named = named == Some(me);
        self.is_cut_off.store(is_cut_off, Ordering::Relaxed);
        if !is_cut_off {
            state.probation.clear();
        }

        state.own.askers_digest = state.askers.digest();
        if state.own.is_named && !was_named {
            state.named_at = now;
        }
        let askers = &state.askers;
        if is_stale && !state.was_stale {
            self.clients.disconnect(|_, _| true);
        } else if is_cut_off && !was_cut_off {
            self.clients
                .disconnect(|address, opened| askers.may_have_sent(address, opened));
        } else if was_named && !state.own.is_named {
            let since = state.named_at.saturating_sub(NAMING_SKEW);
            self.clients.disconnect(|address, opened| {
                // The slot ranges do not depend on the named node.
                opened >= since
                    && askers.may_have_sent(address, opened)
                    && !state.map_askers.may_have_sent(address, opened)
            });
        }
        state.was_stale = is_stale;

        // A node that is cut off must not draw subscribers away from a working majority.
        let report = match named.filter(|_| !is_cut_off) {
            Some(id) if id == me => Some(&state.own),
            Some(id) => state.peers.get(&id).and_then(|peer| peer.report.as_ref()),
            None => None,
        };
        let master = report.map(Endpoint::of);
        if state.announcer.is_news(master.as_ref()) {
            let names = state.master_names(&self.master_names);
            state.announcer.announce(master, &names);
        }
        state.own.clone()
    }

    /// Returns the topology for a client that is about to connect to one of its nodes.
    async fn topology(&self, session: &mut Session) -> Topology {
        let opened = self.now().saturating_sub(session.age());
        // A cluster's seed is often a proxy, which hides the client's address.
        let is_standalone = session.resp.settings.mode == RedisMode::Standalone;
        let address = clients::address(session).filter(|_| is_standalone);
        let told_peers = self
            .state
            .lock()
            .askers
            .note(address, opened, Duration::MAX);
        // The named node must know of the request before the client reaches it.
        let tell_peers = || Box::pin(self.introduce_to_all());
        told_peers.get_or_init(tell_peers).await;
        self.update();

        let mut topology = Topology {
            master: None,
            others: Vec::new(),
            epoch: self.replicas.replica(0).map_or(0, |first| first.term()),
        };
        let Some(peers) = self.replicas.peers() else {
            return topology;
        };
        let (me, now, members) = (peers.identity().node_id, self.now(), peers.members());
        let mut state = self.state.lock();
        let must_try_others = state.naming.is_cut_off && state.probation.holds(session, now);
        for member in members {
            let (report, is_live) = match state.peers.get(&member.id) {
                _ if member.id == me => (Some(&state.own), true),
                Some(peer) => (peer.report.as_ref(), state.naming.is_live(peer, now)),
                None => (None, false),
            };
            let Some(report) = report else { continue };
            let is_master = state.naming.named == Some(member.id) && !must_try_others;
            let node = AdvertisedNode {
                member: member.id,
                id: format!("{:024x}{:016x}", member.incarnation, member.id),
                endpoint: Endpoint::of(report),
                is_self: member.id == me,
                is_up: is_master || (is_live && report.is_serving && !must_try_others),
            };
            if is_master {
                topology.master = Some(node);
            } else {
                topology.others.push(node);
            }
        }
        topology
    }

    /// Remembers a master name that a client used, because announcements must repeat it.
    fn note_master_name(&self, name: &str) {
        let mut state = self.state.lock();
        let used = &mut state.own.master_names;
        if is_master_name(name) && !used.iter().any(|known| known == name) {
            if used.len() >= MASTER_NAMES_MAX {
                used.remove(0);
            }
            used.push(name.to_owned());
        }
    }
}

impl State {
    /// Returns the configured master names, and those that clients have used on any node.
    fn master_names(&self, configured: &[String]) -> BTreeSet<String> {
        let reports = self.peers.values().filter_map(|peer| peer.report.as_ref());
        let used = reports
            .chain([&self.own])
            .flat_map(|report| &report.master_names);
        used.chain(configured).cloned().collect()
    }
}

impl Endpoint {
    fn of(report: &RedisNode) -> Self {
        Self {
            host: report.host.clone(),
            port: report.port,
        }
    }
}

impl Topology {
    /// Returns every node, the master first.
    fn nodes(&self) -> impl Iterator<Item = &AdvertisedNode> {
        self.master.iter().chain(&self.others)
    }
}
