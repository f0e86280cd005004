//! Calls the origin for an HTTP proxy: once for each request, and always from the caller's node.
//!
//! ```text
//! wait ─reuse or refuse──────────────────────────────────────────► reply
//!  │ join a call in `table`, or start one                            ▲ head, then body
//!  ▼                                                                 │
//! claim ─"look at this entry"─► wait                                 │
//!  │ "go"                                                            │
//!  ▼                                                                 │
//! run ──► send ─────► body ──────────────────────────────────────────┘
//!                      │ storable
//!                      ▼
//!                    fill ─► handover ─► the leader's pending fills ─► commit ─► log
//! ```
//! `decide` has the rules of each step as pure functions. `leader` carries claims and fills to the shard's leader,
//! which coalesces and commits. `pass` is for writes, and for reads that bypass the cache.
//!
//! - A response depends only on its caller's node and the origin.
//! - A claim is advisory. Losing it costs at most one call for each node.
//! - A call belongs to its own task. No response is dropped and requested again for being slow, large or
//!   unstorable, or because leadership has moved.
//! - A response that may not be reused reaches a second reader only if it repeats the stored one.
//! - No caller paces a fill. A full budget stops storing, and never relaying.

mod backoff;
mod body;
pub(crate) mod call;
mod claim;
mod commit;
mod decide;
mod denied;
mod entry;
mod failure;
mod fill;
mod handover;
mod leader;
mod pass;
mod readerless;
mod recent;
mod refresh;
mod regions;
mod reply;
pub(crate) mod run;
pub(crate) mod send;
mod table;
mod trial;
pub(crate) mod turn;
mod variant;
mod wait;
mod withdrawals;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::BoxFuture;
use holdfast_fetch::{
    FetchReport, Refresher,
    context::NodeContext,
    due::ROUNDING_MS,
    flight::{Flights, proxy_engine::ProxyEngine, turn::Turn},
    queue::Flight,
};
use holdfast_policy::rules::Rules;
use holdfast_proto::{Key, Revision, ShardId, timeline::Millis};
use holdfast_telemetry::metrics::upstream::FetchReason;
use tokio_util::sync::CancellationToken;

pub use self::leader::{CallOriginStream, TunnelStream};
use self::{
    decide::plan::LiveEntry,
    leader::{ClaimTable, StreamPool},
    readerless::ReaderlessBudgets,
    recent::RecentKeys,
    table::ProxiedCalls,
    withdrawals::Withdrawals,
};
pub(crate) use self::{
    pass::PassedCall,
    reply::{EntryRef, Fault, ProxyRead, Relayed, Reply, StoredUse},
};

/// This node's state for the keys of all proxies.
pub struct ProxyState {
    calls: ProxiedCalls,
    /// The calls of all nodes, for the shards that this one leads.
    claims: ClaimTable,
    withdrawals: Withdrawals,
    readerless: ReaderlessBudgets,
    /// For each key whose last call failed: its request, and the error response if all callers may have it.
    errors: RecentKeys,
    /// The keys whose last response came after `fetch_timeout`, unless the one before it was quick. Each has the
    /// log time at which that call began.
    slow: RecentKeys,
    /// The keys whose last response was exclusive, and differed from the one before. Waiting for another reader's
    /// call would only double their latency.
    changing: RecentKeys,
    /// The forms of the URLs whose response was both late and unshareable, as a long poll's is.
    polls: RecentKeys,
    /// For each path that was written: the region of the endpoint that has taken the write.
    writes: RecentKeys,
    peer_streams: StreamPool,
    /// Removes all responses of a URL, which may be in any shard.
    on_withdrawal: OnceLock<Box<dyn Fn(Key) + Send + Sync>>,
}

/// The entry point for a proxy's calls to its origin.
#[derive(Clone)]
pub struct OriginCalls {
    flights: Arc<Flights>,
    state: Arc<ProxyState>,
}

impl ProxyState {
    pub fn new(clock: &holdfast_raft::Clock, memory_limit: usize) -> Self {
        Self {
            calls: ProxiedCalls::default(),
            claims: ClaimTable::default(),
            withdrawals: Withdrawals::new(clock.clone()),
            readerless: ReaderlessBudgets::new(memory_limit),
            errors: RecentKeys::new(clock.clone()),
            slow: RecentKeys::new(clock.clone()),
            changing: RecentKeys::new(clock.clone()),
            polls: RecentKeys::new(clock.clone()),
            writes: RecentKeys::new(clock.clone()),
            peer_streams: StreamPool::default(),
            on_withdrawal: OnceLock::new(),
        }
    }

    fn note_long_poll(&self, key: &Key) {
        self.polls.set(&without_query_values(key), Some(&[]));
    }

    fn is_like_long_poll(&self, key: &Key) -> bool {
        !self.polls.is_empty() && self.polls.get(&without_query_values(key)).is_some()
    }

    /// Returns whether the key's last call was slow, unless another node has since stored a quick response.
    fn was_slow(&self, key: &Key, live: Option<&LiveEntry>, timeout: Duration) -> bool {
        let began_at = self.slow.get(key).and_then(|time| time[..].try_into().ok());
        began_at.map(Millis::from_le_bytes).is_some_and(|began_at| {
            live.is_none_or(|entry| {
                entry.fetched_at <= began_at + ROUNDING_MS || entry.was_slow(timeout)
            })
        })
    }

    /// Returns whether a working origin is expected to be silent for long.
    fn is_slow(&self, key: &Key) -> bool {
        self.slow.get(key).is_some() || self.is_like_long_poll(key)
    }
}

impl ProxyEngine for ProxyState {
    fn refresh<'a>(
        self: Arc<Self>,
        flights: &Arc<Flights>,
        flight: &'a Flight,
        rules: &'a Rules,
        reason: FetchReason,
        turn: Turn,
    ) -> BoxFuture<'a, Option<FetchReport>> {
        let calls = OriginCalls {
            flights: flights.clone(),
            state: self,
        };
        Box::pin(async move { calls.refresh(flight, rules, reason, turn).await })
    }

    fn oldest_start(&self, shard: ShardId) -> Option<Revision> {
        self.calls.oldest_start(shard)
    }

    fn note_withdrawal(&self, shard: ShardId, revision: Revision, started_at: Millis) {
        self.withdrawals.add(shard, revision, started_at);
    }

    fn note_write(&self, key: &[u8], region: &str) {
        self.record_write(key, region);
    }
}

impl OriginCalls {
    /// `state` must be the one that `refresher` was built with.
    pub fn new(refresher: &Refresher, state: Arc<ProxyState>) -> Self {
        Self {
            flights: refresher.flights().clone(),
            state,
        }
    }

    /// Registers the function that removes all variants of a URL, once the origin withdraws one of them.
    pub(crate) fn on_withdrawal(&self, remove: impl Fn(Key) + Send + Sync + 'static) {
        self.state().on_withdrawal.get_or_init(|| Box::new(remove));
    }

    /// Runs `work` even if the request that began it is cancelled. Its token asks it to end.
    pub(crate) fn run_detached<F>(&self, work: impl FnOnce(CancellationToken) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let tasks = &self.node().tasks;
        tasks.spawn("proxy", Box::pin(work(tasks.stopping().clone())));
    }

    fn node(&self) -> &NodeContext {
        &self.flights.node
    }

    fn state(&self) -> &Arc<ProxyState> {
        &self.state
    }
}

/// Each poll of a client has a new cursor, and so a new key.
fn without_query_values(key: &[u8]) -> Vec<u8> {
    let parameters = key.split(|byte| *byte == b'&');
    let names = parameters.flat_map(|text| text.iter().take_while(|byte| **byte != b'='));
    names.copied().collect()
}
