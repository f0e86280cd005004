//! The simulated network: ordered byte streams over links that can be slow or blocked in one
//! direction.

use std::{
    collections::BTreeMap, io, net::SocketAddr, ops::RangeInclusive, sync::Arc, time::Duration,
};

use holdfast_raft::sim::TcpStream;
use parking_lot::Mutex;
use rand::{SeedableRng as _, rngs::StdRng};
use tokio::sync::mpsc;
use xxhash_rust::xxh3::Xxh3;

use super::{
    Machine,
    determinism::now,
    draw_millis,
    stream::{Endpoint, Stream},
    uplink::Uplink,
};

const BACKLOG: usize = 1024;
/// How often a connection attempt checks whether its link works again.
const SYN_INTERVAL: Duration = Duration::from_millis(100);

/// The network between all machines. Clones share it.
#[derive(Clone)]
pub(crate) struct Network(pub(super) Arc<Mutex<State>>);

pub(super) struct State {
    random: StdRng,
    links: BTreeMap<(usize, usize), Link>,
    pub(super) uplinks: BTreeMap<usize, Uplink>,
    /// The machines without power, which neither send nor refuse anything.
    pub(super) unpowered: Vec<usize>,
    listeners: BTreeMap<SocketAddr, mpsc::Sender<(TcpStream, SocketAddr)>>,
    /// The dialling and the accepting end of each connection.
    pub(super) connections: BTreeMap<u64, [Endpoint; 2]>,
    next_connection: u64,
    pub(super) digest: Xxh3,
}

/// One direction between two machines.
struct Link {
    latency: RangeInclusive<Duration>,
    is_blocked: bool,
    refuses_dials: bool,
    /// When the link was last blocked, unblocked or reset.
    changed_at: Option<Duration>,
}

impl Network {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(State {
            random: StdRng::seed_from_u64(seed),
            links: BTreeMap::new(),
            uplinks: BTreeMap::new(),
            unpowered: Vec::new(),
            listeners: BTreeMap::new(),
            connections: BTreeMap::new(),
            next_connection: 0,
            digest: Xxh3::new(),
        })))
    }

    /// Sets the one-way latency of later writes. A connection still delivers them in order.
    pub(crate) fn set_latency(&self, from: usize, to: usize, latency: RangeInclusive<Duration>) {
        self.0.lock().link(from, to).latency = latency;
    }

    /// Holds all bytes in one direction, as TCP does by retransmitting. New connections hang.
    pub(crate) fn block(&self, from: usize, to: usize) {
        self.0.lock().link(from, to).set_blocked(true);
    }

    /// Resets the connections that `from` has dialled to `to`, and refuses new ones until `unblock`.
    pub(crate) fn refuse_dials(&self, from: usize, to: usize) {
        let mut state = self.0.lock();
        state.link(from, to).refuses_dials = true;
        let connections = state.connections.values_mut();
        let dialled = connections.filter(|[near, far]| (near.machine, far.machine) == (from, to));
        dialled.flatten().for_each(Endpoint::reset);
    }

    pub(crate) fn uplink<T>(&self, machine: usize, access: impl FnOnce(&mut Uplink) -> T) -> T {
        access(self.0.lock().uplinks.entry(machine).or_default())
    }

    pub(crate) fn unblock(&self, from: usize, to: usize) {
        let mut state = self.0.lock();
        state.link(from, to).refuses_dials = false;
        if !state.link(from, to).set_blocked(false) {
            return;
        }
        let ends = state.connections.values_mut().flatten();
        ends.filter(|end| end.machine == to)
            .for_each(Endpoint::wake);
    }

    /// Returns whether both machines have power, and their link works in both directions.
    pub(crate) fn connects(&self, a: usize, b: usize) -> bool {
        self.0.lock().connects(a, b)
    }

    /// Returns when either direction of a link was last blocked, unblocked or reset.
    pub(crate) fn changed_at(&self, a: usize, b: usize) -> Option<Duration> {
        let mut state = self.0.lock();
        state.link(a, b).changed_at.max(state.link(b, a).changed_at)
    }

    /// Resets all connections between two machines, and returns their number.
    pub(crate) fn reset(&self, a: usize, b: usize) -> usize {
        self.0.lock().link(a, b).changed_at = Some(now());
        let mut count = 0;
        for ends in self.0.lock().connections.values_mut() {
            if [[a, b], [b, a]].contains(&[ends[0].machine, ends[1].machine]) {
                ends.iter_mut().for_each(Endpoint::reset);
                count += 1;
            }
        }
        count
    }

    /// Returns a hash of every byte sent so far, with its connection and time of arrival.
    pub(crate) fn digest(&self) -> u64 {
        self.0.lock().digest.digest()
    }

    pub(super) fn set_powered(&self, machine: usize, is_powered: bool) {
        let unpowered = &mut self.0.lock().unpowered;
        unpowered.retain(|other| *other != machine);
        if !is_powered {
            unpowered.push(machine);
        }
    }

    pub(crate) fn listen(&self, address: SocketAddr) -> mpsc::Receiver<(TcpStream, SocketAddr)> {
        let (listener, incoming) = mpsc::channel(BACKLOG);
        self.0.lock().listeners.insert(address, listener);
        incoming
    }

    /// Connects after one round trip. The caller bounds the wait for an unreachable machine.
    pub(crate) async fn connect(self, from: usize, address: String) -> io::Result<TcpStream> {
        let address: SocketAddr = address.parse().map_err(io::Error::other)?;
        let to = Machine::index_of(address).ok_or(io::ErrorKind::HostUnreachable)?;
        loop {
            let round_trip = self.0.lock().round_trip(from, to);
            tokio::time::sleep(round_trip).await;
            if self.0.lock().connects(from, to) {
                break;
            }
            tokio::time::sleep(SYN_INTERVAL).await;
        }
        let listener = self.0.lock().listeners.get(&address).cloned();
        let listener = listener.filter(|_| !self.0.lock().link(from, to).refuses_dials);
        let slot = listener.and_then(|listener| listener.try_reserve_owned().ok());
        let slot = slot.ok_or(io::ErrorKind::ConnectionRefused)?;
        let id = self.0.lock().open(from, to);
        let [dialled, accepted] = Stream::pair(&self, id).map(TcpStream::new);
        slot.send((accepted, SocketAddr::new(Machine::ip(from), 0)));
        Ok(dialled)
    }
}

impl Link {
    /// Returns true if that is a change.
    fn set_blocked(&mut self, is_blocked: bool) -> bool {
        let has_changed = std::mem::replace(&mut self.is_blocked, is_blocked) != is_blocked;
        if has_changed {
            self.changed_at = Some(now());
        }
        has_changed
    }
}

impl State {
    pub(super) fn is_blocked(&mut self, from: usize, to: usize) -> bool {
        self.link(from, to).is_blocked
    }

    pub(super) fn latency(&mut self, from: usize, to: usize) -> Duration {
        let latency = self.link(from, to).latency.clone();
        draw_millis(&mut self.random, &latency)
    }

    fn round_trip(&mut self, from: usize, to: usize) -> Duration {
        self.latency(from, to) + self.latency(to, from)
    }

    pub(super) fn connects(&mut self, a: usize, b: usize) -> bool {
        let is_down = self.unpowered.contains(&a) || self.unpowered.contains(&b);
        !is_down && !self.is_blocked(a, b) && !self.is_blocked(b, a)
    }

    fn open(&mut self, from: usize, to: usize) -> u64 {
        self.next_connection += 1;
        let ends = [from, to].map(Endpoint::new);
        self.connections.insert(self.next_connection, ends);
        self.next_connection
    }

    fn link(&mut self, from: usize, to: usize) -> &mut Link {
        self.links.entry((from, to)).or_insert(Link {
            latency: Duration::ZERO..=Duration::from_millis(1),
            is_blocked: false,
            refuses_dials: false,
            changed_at: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    /// Returns a network without latency, and a connection from machine 0 to machine 1.
    async fn connected() -> (Network, TcpStream, TcpStream) {
        let network = Network::new(1);
        network.set_latency(0, 1, Duration::ZERO..=Duration::ZERO);
        network.set_latency(1, 0, Duration::ZERO..=Duration::ZERO);
        let address = Machine::peer_address(1);
        let mut incoming = network.listen(address.parse().unwrap());
        let dialled = network.clone().connect(0, address).await.unwrap();
        let (accepted, _) = incoming.recv().await.unwrap();
        (network, dialled, accepted)
    }

    #[tokio::test]
    async fn blocked_link_holds_one_direction_and_loses_nothing() {
        let (network, mut dialled, mut accepted) = connected().await;
        network.block(0, 1);
        dialled.write_u8(1).await.unwrap();
        dialled.write_u8(2).await.unwrap();
        accepted.write_u8(3).await.unwrap();
        assert!(accepted.read_u8().now_or_never().is_none());
        assert_eq!(dialled.read_u8().await.unwrap(), 3);
        network.unblock(0, 1);
        assert_eq!(accepted.read_u16().await.unwrap(), 0x0102);
    }

    #[tokio::test]
    async fn power_loss_is_silent_until_the_machine_is_back() {
        let (network, mut dialled, accepted) = connected().await;
        network.set_powered(1, false);
        drop(accepted);
        dialled.write_u8(1).await.unwrap();
        assert!(dialled.read_u8().now_or_never().is_none());
        network.set_powered(1, true);
        dialled.write_u8(2).await.unwrap();
        let error = dialled.read_u8().await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }
}
