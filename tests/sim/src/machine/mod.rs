//! Simulated machines, which run the real server. This module schedules their runtimes, and
//! supplies their clocks, entropy, disks and network.

mod clocks;
pub(crate) mod determinism;
mod disk;
mod network;
mod node;
mod scheduler;
mod stream;
mod uplink;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    fs, io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    ops::RangeInclusive,
    path::PathBuf,
    rc::Rc,
    time::Duration,
};

use futures::future::BoxFuture;
use holdfast_raft::{
    Clock,
    sim::{Host, TcpStream},
};
use rand::{RngExt as _, rngs::StdRng};
use tokio::sync::mpsc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::clocks::Clocks;
pub(crate) use self::{
    clocks::Freeze,
    disk::{Disk, Space},
    network::Network,
    node::{Handles, RunningNode},
    scheduler::{Scheduler, on_task_end},
};

const PEER_PORT: u16 = 7001;

/// The state that survives a restart: the address, disk and clocks. Clones share one machine.
#[derive(Clone)]
pub(crate) struct Machine(Rc<Hardware>);

struct Hardware {
    index: usize,
    network: Network,
    disk: Disk,
    clocks: RefCell<Clocks>,
    skew_ms: Cell<i64>,
    /// The clock of the node that started last.
    clock: RefCell<Option<Clock>>,
    lost_power: Cell<bool>,
    has_small_buffers: Cell<bool>,
    founds_at_zero: Cell<bool>,
    refuses_first_shard: Cell<bool>,
    /// The peers' calls, by method.
    calls: RefCell<BTreeMap<&'static str, usize>>,
    publish_hooks: RefCell<Vec<Rc<dyn Fn()>>>,
}

impl Machine {
    pub(crate) fn new(index: usize, network: &Network, seed: u64) -> Self {
        Self(Rc::new(Hardware {
            index,
            network: network.clone(),
            disk: Disk::new(xxh3_64_with_seed(&index.to_le_bytes(), seed)),
            clocks: RefCell::default(),
            skew_ms: Cell::new(0),
            clock: RefCell::default(),
            lost_power: Cell::new(false),
            has_small_buffers: Cell::new(false),
            founds_at_zero: Cell::new(false),
            refuses_first_shard: Cell::new(false),
            calls: RefCell::default(),
            publish_hooks: RefCell::default(),
        }))
    }

    pub(crate) fn peer_address(index: usize) -> String {
        Self::address(index, PEER_PORT).to_string()
    }

    pub(crate) fn address(index: usize, port: u16) -> SocketAddr {
        SocketAddr::new(Self::ip(index), port)
    }

    /// Turns the crash of the host that must follow into a power loss: peers hear nothing, and
    /// unsynced writes may be lost. Otherwise a crash only kills the process.
    pub(crate) fn cut_power(&self) {
        self.0.lost_power.set(true);
        self.0.network.set_powered(self.0.index, false);
    }

    /// Replaces the disk with an empty one. The node must be down.
    pub(crate) fn wipe(&self) -> io::Result<()> {
        self.0.disk.wipe();
        fs::remove_dir_all(self.data_dir())
    }

    /// Steps the wall clock. The skew survives restarts.
    pub(crate) fn step_clock(&self, by_ms: i64) {
        self.0.skew_ms.update(|skew| skew + by_ms);
        if let Some(clock) = &*self.0.clock.borrow() {
            clock.skew_wall_ms(by_ms);
        }
    }

    pub(crate) fn clock_skew_ms(&self) -> i64 {
        self.0.skew_ms.get()
    }

    /// Makes the clocks run faster than true time, or slower if `ppm` is negative.
    pub(crate) fn set_drift(&self, ppm: i64) {
        self.0.clocks.borrow_mut().drift_ppm = ppm;
    }

    /// Returns the time that drift has added to the clocks or dropped from them so far.
    pub(crate) fn drifted(&self) -> Duration {
        Duration::from_millis(self.0.clocks.borrow().drifted_ms)
    }

    /// Freezes the machine, or resumes it. Its connections stay open.
    pub(crate) fn set_freeze(&self, freeze: Option<Freeze>) {
        self.0.clocks.borrow_mut().freeze = freeze;
    }

    pub(crate) fn is_frozen(&self) -> bool {
        self.0.clocks.borrow().freeze.is_some()
    }

    pub(crate) fn disk(&self) -> &Disk {
        &self.0.disk
    }

    /// Makes later nodes drain their write-behind buffers and read their logs from disk often.
    pub(crate) fn shrink_buffers(&self) {
        self.0.has_small_buffers.set(true);
    }

    pub(crate) fn found_at_zero(&self) {
        self.0.founds_at_zero.set(true);
    }

    pub(crate) fn set_refuses_first_shard(&self, refuses: bool) {
        self.0.refuses_first_shard.set(refuses);
    }

    pub(crate) fn refuses_first_shard(&self) -> bool {
        self.0.refuses_first_shard.get()
    }

    /// Returns how often peers have called `Append`, `Beat` or `InstallSnapshot`.
    pub(crate) fn calls(&self, method: &str) -> usize {
        self.0.calls.borrow().get(method).copied().unwrap_or(0)
    }

    /// Runs `hook` after each key that a replica on this machine publishes, in the middle of a batch.
    pub(crate) fn on_publish(&self, hook: impl Fn() + 'static) {
        self.0.publish_hooks.borrow_mut().push(Rc::new(hook));
    }

    /// Returns a loopback address, on which a node needs neither TLS nor authentication.
    fn ip(index: usize) -> IpAddr {
        let host = u8::try_from(index + 1).expect("there are at most 255 machines");
        Ipv4Addr::new(127, 0, 1, host).into()
    }

    fn index_of(address: SocketAddr) -> Option<usize> {
        (0..usize::from(u8::MAX)).find(|&index| Self::ip(index) == address.ip())
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        format!("machine-{}", self.0.index).into()
    }
}

impl Host for Hardware {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<TcpStream>> {
        Box::pin(self.network.clone().connect(self.index, address.to_owned()))
    }

    fn listen(&self, address: SocketAddr) -> mpsc::Receiver<(TcpStream, SocketAddr)> {
        // A machine has one address, also for a listener that all nodes configure alike.
        let address = Machine::address(self.index, address.port());
        self.network.listen(address)
    }

    fn blocking_delay(&self) -> BoxFuture<'static, ()> {
        Box::pin(self.disk.clone().blocking_delay())
    }

    fn log_writable(&self) -> BoxFuture<'static, ()> {
        Box::pin(self.disk.clone().writable())
    }

    fn log_sync(&self) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(self.disk.clone().sync())
    }

    fn flushes_early(&self) -> bool {
        self.disk.flushes_early()
    }

    fn free_bytes(&self) -> u64 {
        self.disk.free_bytes()
    }

    fn total_bytes(&self) -> u64 {
        disk::TOTAL_BYTES
    }

    fn refuses_first_shard(&self) -> bool {
        self.refuses_first_shard.get()
    }

    fn founds_at_zero(&self) -> bool {
        self.founds_at_zero.get()
    }

    fn count_call(&self, method: &'static str) {
        *self.calls.borrow_mut().entry(method).or_default() += 1;
    }

    fn key_published(&self) {
        let hooks = self.publish_hooks.borrow().clone();
        hooks.iter().for_each(|hook| hook());
    }
}

/// Draws a duration in whole milliseconds, the resolution of simulated time.
fn draw_millis(random: &mut StdRng, range: &RangeInclusive<Duration>) -> Duration {
    let [least, most] = [range.start(), range.end()].map(|bound| bound.as_millis() as u64);
    Duration::from_millis(random.random_range(least..=most))
}
