//! The interface to the deterministic simulation in `tests/sim`, compiled only with
//! `--cfg holdfast_sim`. All nodes then share one thread. Each runs on its own Tokio runtime, whose
//! [`Host`] replaces the network, the blocking threads and the timing of the disk.

mod file;
mod stream;

use std::{cell::RefCell, io, net::SocketAddr, path::Path, rc::Rc};

use futures::future::BoxFuture;
use tokio::{
    runtime::{Handle, Id},
    sync::mpsc,
    task::JoinHandle,
};

pub use self::{
    file::File,
    stream::{Connection, TcpStream},
};

/// The simulated machine that a node runs on.
pub trait Host {
    /// Connects to `host:port`. Never resolves while the other side is unreachable.
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<TcpStream>>;

    /// Returns the incoming connections. Dropping the receiver closes the port.
    fn listen(&self, address: SocketAddr) -> mpsc::Receiver<(TcpStream, SocketAddr)>;

    /// Waits for the handoff to or from a blocking thread.
    fn blocking_delay(&self) -> BoxFuture<'static, ()>;

    /// Waits until the disk accepts a write to the log.
    fn log_writable(&self) -> BoxFuture<'static, ()>;

    /// Waits for a sync of the log.
    fn log_sync(&self) -> BoxFuture<'static, io::Result<()>>;

    /// Decides whether a state store flushes a write unasked, as RocksDB may.
    fn flushes_early(&self) -> bool;

    fn free_bytes(&self) -> u64;

    fn total_bytes(&self) -> u64;

    /// Runs after each key that a replica publishes, where a reader on another thread could run.
    fn key_published(&self);

    /// Decides whether the node refuses the Raft messages of shard 0, so that its map falls behind.
    fn refuses_first_shard(&self) -> bool;

    /// Decides whether the node founds a cluster as 0.1.4 does, with a log that new replicas replay from its start.
    fn founds_at_zero(&self) -> bool;

    /// Counts a peer's call.
    fn count_call(&self, method: &'static str);
}

/// A membership entry of a Raft group.
#[derive(Debug, Default)]
pub struct Configuration {
    /// The entry's term and index.
    pub position: Option<(u64, u64)>,
    /// Of both halves, if it is a joint configuration.
    pub voters: Vec<u64>,
    pub members: Vec<u64>,
}

thread_local! {
    static HOSTS: RefCell<Vec<(Id, Rc<dyn Host>)>> = const { RefCell::new(Vec::new()) };
}

/// Makes `host` the machine of the current runtime.
pub fn attach(host: Rc<dyn Host>) {
    HOSTS.with_borrow_mut(|hosts| hosts.push((Handle::current().id(), host)));
}

/// Returns the machine of the current runtime, which must have one.
pub fn host() -> Rc<dyn Host> {
    try_host().expect("a simulated node runs on a runtime with an attached host")
}

pub fn try_host() -> Option<Rc<dyn Host>> {
    let current = Handle::try_current().ok()?.id();
    HOSTS.with_borrow(|hosts| {
        let (_, host) = hosts.iter().rfind(|(runtime, _)| *runtime == current)?;
        Some(host.clone())
    })
}

/// Runs `work` as a task. Other tasks may run before it starts and before its result arrives.
pub(crate) fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let delay = || futures::future::OptionFuture::from(try_host().map(|it| it.blocking_delay()));
    tokio::spawn(async move {
        delay().await;
        let result = work();
        delay().await;
        result
    })
}

pub fn free_bytes(_directory: &Path) -> io::Result<u64> {
    Ok(host().free_bytes())
}

pub fn total_bytes(_directory: &Path) -> io::Result<u64> {
    Ok(host().total_bytes())
}
