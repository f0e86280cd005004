//! The steps around every client request, whatever its protocol.
//!
//! An `Admission` identifies the client, charges its rate limit, checks its permissions and records
//! the outcome. A request that has to wait also gets an [`Operation`], which holds its capacity and
//! its deadline. Each request is charged once and recorded once.

mod admission;
pub mod auth;
mod begin;
mod byte_budget;
mod capacity;
mod log;
mod lookups;
mod operation;
mod permit_holders;
pub mod raft_events;
mod reply_space;
mod response;
mod session;
#[cfg(holdfast_sim)]
mod sim;
mod value_charges;
mod watch_buffers;

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use holdfast_policy::rules::Rules;
use holdfast_proto::limits::DEADLINE_DEFAULT;
use holdfast_raft::{Clock, MemoryBudget, stripe::StripedArc, task};
use holdfast_telemetry::{
    methods::Kind,
    metrics::{Metrics, ProxyBudget},
};
use tokio_util::sync::CancellationToken;

pub use self::{
    admission::{Admission, ForwardedRequest, Recorder, RequestInfo},
    byte_budget::{ByteBudget, GrowingReservation, Reservation, UPLOAD_PAUSE, slow_upload_bytes},
    capacity::{Limits, Load, Permit, ResponseReservation},
    log::{Logged, Logging},
    operation::{
        Call, Operation,
        waits::{Waiting, note_upstream_waits, waiting_for},
    },
    reply_space::ReplySpace,
    response::Answered,
    session::{ClientSession, HttpSession},
    value_charges::Delivery,
};
use self::{auth::Access, log::RequestLog, lookups::LookupCounts};

/// How often the node looks for clients that do not read their responses.
const LATE_CLIENT_INTERVAL: Duration = Duration::from_secs(1);

/// The state that all requests of a node share.
#[derive(Debug)]
pub struct Operations {
    load: StripedArc<Load>,
    timeouts: ArcSwap<holdfast_net::Limits>,
    metrics: Arc<Metrics>,
    clock: Clock,
    access: ArcSwap<Access>,
    /// Cancelled and replaced when the access rules change.
    access_changed: ArcSwap<CancellationToken>,
    log: RequestLog,
    lookups: LookupCounts,
    /// The monotonic time at which the node started.
    started: Duration,
}

impl Operations {
    pub fn new(limits: Limits, metrics: Arc<Metrics>, clock: Clock) -> Arc<Self> {
        Self::with_load(Load::new(limits, clock.clone()), metrics, clock)
    }

    /// Like [`new`](Self::new) with the default limits, but takes the bytes from a node's budgets.
    pub fn with_budget(budget: MemoryBudget, metrics: Arc<Metrics>, clock: Clock) -> Arc<Self> {
        let limits = Limits {
            request_bytes: budget.requests,
            answer_bytes: budget.responses,
            ..Limits::default()
        };
        let load = Load::with_bytes(
            limits,
            budget.disk_reads,
            budget.watch_queues,
            clock.clone(),
        );
        Self::with_load(load, metrics, clock)
    }

    fn with_load(load: Arc<Load>, metrics: Arc<Metrics>, clock: Clock) -> Arc<Self> {
        Arc::new(Self {
            load: StripedArc::new(load),
            timeouts: ArcSwap::default(),
            metrics,
            started: clock.monotonic(),
            clock,
            access: ArcSwap::default(),
            access_changed: ArcSwap::default(),
            log: RequestLog::default(),
            lookups: LookupCounts::default(),
        })
    }

    /// Applies a configuration to later requests. If the access rules changed, endless streams end,
    /// so that their clients authenticate again.
    pub fn set(&self, access: Arc<Access>, logging: Logging, rules: Arc<Rules>) {
        let before = self.access.swap(access.clone());
        if before != access {
            self.access_changed.swap(Arc::default()).cancel();
        }
        self.log.set(logging, rules);
    }

    /// Returns a token that is cancelled when the access rules next change.
    pub fn until_access_changes(&self) -> CancellationToken {
        CancellationToken::clone(&self.access_changed.load())
    }

    /// Applies the listeners' timeouts to later requests.
    pub fn allow(&self, limits: holdfast_net::Limits) {
        self.timeouts.store(Arc::new(limits));
    }

    /// Disconnects clients that do not read their responses. Never returns.
    pub async fn disconnect_slow_clients(self: Arc<Self>) {
        let mut every = task::every(LATE_CLIENT_INTERVAL);
        loop {
            every.tick().await;
            self.load
                .disconnect_slow_clients(self.timeouts.load().send_timeout);
        }
    }

    /// Waits for `bytes` of response buffers, for a reply outside any operation. As with a read, a
    /// client that leaves the reply unread is disconnected. Returns `None` if the buffers stay full.
    pub async fn reserve_reply(
        &self,
        bytes: usize,
        caller: holdfast_net::Caller,
    ) -> Option<Permit> {
        let admitted = Permit::admit(&self.load, Kind::Read, DEADLINE_DEFAULT, Some(caller));
        let permit = admitted.ok()?.with_patience(true);
        let deadline = self.clock.deadline(DEADLINE_DEFAULT);
        permit.reserve_response(bytes, &deadline).await.ok()?;
        Some(permit)
    }

    /// Reserves the read buffers of a body that a proxy relays, without waiting.
    pub fn try_reserve_relay(&self, bytes: usize) -> Option<Reservation> {
        let mut reserved = Reservation::default();
        if !self.load.relays().try_cover(&mut reserved, bytes) {
            self.budget_exhausted(ProxyBudget::Relays);
            return None;
        }
        Some(reserved)
    }

    /// Has `holdfast check` name a budget for the next minute, and counts its refusal.
    pub fn budget_exhausted(&self, budget: ProxyBudget) {
        self.metrics
            .budget_exhausted(budget, self.clock.monotonic());
    }

    /// Returns how long the body of a request may take.
    pub fn request_timeout(&self) -> Duration {
        self.timeouts.load().request_timeout
    }

    pub fn load(&self) -> &Load {
        &self.load
    }

    /// Returns the cache hits and misses since the node started.
    pub fn hits_and_misses(&self) -> (u64, u64) {
        self.lookups.hits_and_misses()
    }

    pub fn uptime(&self) -> Duration {
        self.clock.monotonic().saturating_sub(self.started)
    }

    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    pub fn clock(&self) -> &Clock {
        &self.clock
    }
}

/// Limits that no test reaches.
#[cfg(test)]
const LOOSE_LIMITS: holdfast_net::ListenerLimits = holdfast_net::ListenerLimits {
    connections_max: usize::MAX,
    descriptors_max: u64::MAX,
    streams_max: 2048,
    header_bytes_max: 16 << 10,
    handshake: Duration::from_secs(10),
    keeps_unused: false,
    idle: Duration::from_secs(600),
    busy: None,
    needs_pings: true,
    age: None,
};
