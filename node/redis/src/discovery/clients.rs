//! Sends clients away from a node that is stale, cut off or no longer named.
//!
//! A node that is cut off cannot tell whether a majority works elsewhere or it is the last one left.
//! Its clients can: it names no node to them for a while, and those that find nothing better come back.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use holdfast_net::Caller;
use holdfast_policy::redis::RedisMode;
use holdfast_proto::Slot;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::{Discovery, Endpoint, askers::Askers, redirect::moved};
use crate::{
    reply::Reply,
    session::Session,
    table::{self, Kind},
};

/// How long an address counts as a cluster client's after its last connection.
pub(super) const ADDRESS_LIFETIME: Duration = Duration::from_secs(600);

/// The same if the node closed the connection, because it was idle or the node was stale or cut off. Its
/// client may still have the map.
pub(super) const PAUSED_ADDRESS_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// How long a node that is cut off makes a client try other nodes.
const PROBATION: Duration = Duration::from_secs(2);
/// The limit on remembered client addresses.
const PROBATIONS_MAX: usize = 16_384;
const STALE: &str =
    "MASTERDOWN this node is further behind than `redis.max_staleness`; connect to another node";

/// Why a node refuses some commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Restriction {
    Stale,
    CutOff,
}

/// A connection's entry in [`Clients`], which it leaves when dropped.
pub(crate) struct Client {
    discovery: Arc<Discovery>,
    id: u64,
    caller: Caller,
    link: Arc<Link>,
}

/// The open connections, by session ID.
#[derive(Default)]
pub(super) struct Clients(Mutex<HashMap<u64, Arc<Link>>>);

struct Link {
    address: Option<IpAddr>,
    /// Monotonic time.
    opened: Duration,
    /// The connection only asks or listens for the topology, and so stays open.
    is_sentinel: AtomicBool,
    /// The client may have been sent here by the real slot ranges.
    is_cluster_client: AtomicBool,
    leave: CancellationToken,
}

/// Until when each client address must try other nodes, in monotonic time.
#[derive(Default)]
pub(super) struct Probation(HashMap<Option<IpAddr>, Duration>);

impl Client {
    pub(crate) fn register(session: &Session) -> Self {
        let (discovery, id) = (session.resp.discovery.clone(), session.id);
        // Held until the link is listed, so that it cannot miss news of its address.
        let state = discovery.state.lock();
        let (address, opened) = (address(session), discovery.now());
        let link = Arc::new(Link {
            address,
            opened,
            is_cluster_client: AtomicBool::new(state.map_askers.may_have_sent(address, opened)),
            is_sentinel: AtomicBool::new(false),
            leave: CancellationToken::new(),
        });
        discovery.clients.0.lock().insert(id, link.clone());
        drop(state);
        Self {
            discovery,
            id,
            caller: session.caller.clone(),
            link,
        }
    }

    /// Returns a token that is cancelled when the connection should close.
    pub(crate) fn leave_token(&self) -> CancellationToken {
        self.link.leave.clone()
    }

    #[inline]
    pub(crate) fn set_sentinel(&self, is_sentinel: bool) {
        self.link.is_sentinel.store(is_sentinel, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn is_cluster_client(&self) -> bool {
        self.link.is_cluster_client.load(Ordering::Relaxed)
    }

    /// Returns what applies to commands that start now. Staleness is measured here, and not in the
    /// background, so that the bound also holds right after a pause of the process.
    #[inline]
    pub(crate) fn restriction(&self) -> Option<Restriction> {
        if self.discovery.is_stale() {
            return Some(Restriction::Stale);
        }
        let is_cut_off = self.discovery.is_cut_off.load(Ordering::Relaxed);
        is_cut_off.then_some(Restriction::CutOff)
    }

    /// Returns the error for a command that must not run, and may mark the session as closing.
    pub(crate) fn refusal(
        &self,
        restriction: Restriction,
        session: &mut Session,
        in_multi: bool,
        words: &[Bytes],
    ) -> Option<Reply> {
        let spec = table::check(words).ok()?;
        let needs_quorum = matches!(spec.kind, Kind::Write | Kind::Script)
            || matches!(
                spec.name,
                "MULTI" | "EXEC" | "WATCH" | "FLUSHDB" | "FLUSHALL"
            );
        if restriction == Restriction::Stale {
            let is_refused = match spec.name {
                "SELECT" => false,
                "PING" => !self.link.is_sentinel.load(Ordering::Relaxed),
                _ => needs_quorum || matches!(spec.kind, Kind::Read | Kind::Keyspace),
            };
            return is_refused.then(|| send_away(session, STALE.to_owned()));
        }
        // The command would wait for a leader in vain. The error makes its client look for another node.
        if !needs_quorum || !session.is_authenticated() {
            return None;
        }
        let key = match spec.kind {
            _ if in_multi => None,
            Kind::Write => words.get(1),
            Kind::Script if words.get(2).is_some_and(|keys| keys[..] != *b"0") => words.get(3),
            _ => None,
        };
        // A shard can have its quorum on the side of a partition where shard 0 has none.
        let route = key.and_then(|key| self.discovery.replicas.route(key));
        let leader = route.and_then(|route| route.leader());
        if self.discovery.slot_table().is_some() && leader.is_some_and(|leader| leader.is_self) {
            return None;
        }
        let mut state = self.discovery.state.lock();
        if !state
            .askers
            .may_have_sent(self.link.address, self.link.opened)
        {
            return None;
        }
        let now = self.discovery.now();
        state.probation.restart(session, now);
        let why = "this node cannot reach a quorum; connect to another node";
        if session.resp.settings.mode == RedisMode::Standalone {
            return Some(send_away(session, format!("READONLY {why}")));
        }
        // Some cluster clients reload the topology only after a redirection.
        let silent = state
            .peers
            .values()
            .filter(|peer| !peer.is_stopped && !state.naming.is_live(peer, now));
        let target = silent
            .filter_map(|peer| peer.report.as_ref())
            .find(|report| report.is_serving);
        if let (Some(key), Some(target)) = (key, target.map(Endpoint::of)) {
            return Some(moved(Slot::of_redis_name(key), &target));
        }
        Some(send_away(session, format!("CLUSTERDOWN {why}")))
    }

    fn is_closed_by_node(&self) -> bool {
        self.link.leave.is_cancelled() || self.caller.is_asked_to_leave() || self.caller.is_ended()
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        if self.is_cluster_client() {
            let lifetime = if self.is_closed_by_node() {
                PAUSED_ADDRESS_LIFETIME
            } else {
                ADDRESS_LIFETIME
            };
            let (mut state, now) = (self.discovery.state.lock(), self.discovery.now());
            state.map_askers.renew(self.link.address, now + lifetime);
        }
        self.discovery.clients.0.lock().remove(&self.id);
    }
}

impl Clients {
    pub(super) fn is_cluster_client(&self, session: u64) -> bool {
        let links = self.0.lock();
        let link = links.get(&session);
        link.is_some_and(|link| link.is_cluster_client.load(Ordering::Relaxed))
    }

    pub(super) fn cluster_client_addresses(&self) -> Vec<Option<IpAddr>> {
        let links = self.0.lock();
        let marked = links
            .values()
            .filter(|link| link.is_cluster_client.load(Ordering::Relaxed));
        marked.map(|link| link.address).collect()
    }

    pub(super) fn mark_cluster_client(&self, session: u64) {
        if let Some(link) = self.0.lock().get(&session) {
            link.is_cluster_client.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn mark_cluster_clients(&self, map_askers: &Askers) {
        for link in self.0.lock().values() {
            if map_askers.may_have_sent(link.address, link.opened) {
                link.is_cluster_client.store(true, Ordering::Relaxed);
            }
        }
    }

    /// Closes the data connections that `must_leave` selects by address and time of opening.
    pub(super) fn disconnect(&self, must_leave: impl Fn(Option<IpAddr>, Duration) -> bool) {
        for link in self.0.lock().values() {
            if must_leave(link.address, link.opened) && !link.is_sentinel.load(Ordering::Relaxed) {
                link.leave.cancel();
            }
        }
    }
}

impl Probation {
    /// Returns whether the client must still try other nodes. Its first request starts the period.
    pub(super) fn holds(&mut self, session: &Session, now: Duration) -> bool {
        match self.0.get(&address(session)) {
            Some(until) => now < *until,
            None => {
                self.restart(session, now);
                true
            }
        }
    }

    pub(super) fn clear(&mut self) {
        self.0 = HashMap::new();
    }

    fn restart(&mut self, session: &Session, now: Duration) {
        if self.0.len() >= PROBATIONS_MAX {
            self.clear();
        }
        self.0.insert(address(session), now + PROBATION);
    }
}

pub(super) fn address(session: &Session) -> Option<IpAddr> {
    session
        .caller
        .remote()
        .map(|remote| remote.address.ip().to_canonical())
}

/// Returns `error` as the connection's last reply.
fn send_away(session: &mut Session, error: String) -> Reply {
    session.is_closing = true;
    session.caller.ask_to_leave();
    Reply::error(error)
}
