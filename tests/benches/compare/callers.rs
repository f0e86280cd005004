//! Who asks: one call at a time of one of the servers, always of another key.

use std::sync::LazyLock;

use bytes::Bytes;
use futures::future::BoxFuture;
use holdfast_client::cli::bench::load::Caller;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

use crate::{BATCH, KEYS};

/// Sends one call about a key.
pub(crate) type Call = Box<dyn Fn(Bytes) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// The connections to one server, and its processes.
#[derive(Default)]
pub(crate) struct Fleet {
    /// Shared by the callers in turn.
    pub(crate) calls: Vec<std::sync::Arc<Call>>,
    pub(crate) processes: Vec<u32>,
}

pub(crate) struct Asked {
    call: std::sync::Arc<Call>,
    random: SmallRng,
}

impl Asked {
    pub(crate) fn new(fleet: &Fleet, caller: usize) -> Self {
        Self {
            call: fleet.calls[caller % fleet.calls.len()].clone(),
            random: SmallRng::seed_from_u64(caller as u64),
        }
    }
}

impl Caller for Asked {
    fn call(&mut self) -> impl Future<Output = Result<(), String>> + Send {
        (self.call)(key(self.random.random_range(0..KEYS)))
    }
}

pub(crate) fn key(n: u64) -> Bytes {
    fn name(n: u64) -> String {
        format!("key-{n:012}")
    }
    // Made once: formatting a key takes about as long as looking it up.
    static ASKED: LazyLock<Vec<String>> = LazyLock::new(|| (0..KEYS).map(name).collect());
    match ASKED.get(n as usize) {
        Some(key) => Bytes::from_static(key.as_bytes()),
        None => name(n).into(),
    }
}

/// So many keys from this one on.
pub(crate) fn batch(first: &[u8]) -> Vec<Bytes> {
    let digits = std::str::from_utf8(&first[4..]).unwrap_or_default();
    let first: u64 = digits.parse().unwrap_or_default();
    (first..first + BATCH).map(|n| key(n % KEYS)).collect()
}
