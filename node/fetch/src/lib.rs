//! The fetch engine: gets values from upstreams, on a miss and ahead of expiry, and commits them.
//!
//! ```text
//! a miss on a follower ─► remote ────┐
//! a miss on the leader ──────────────┼─► queue ─turn─► flight ─call─► upstream
//! reads ─► scheduler: a due key ─────┘                   │
//!                                 breaker, verdicts ◄────┴─► the log, or failover's overlay
//! ```
//! A *flight* is the one fetch of a key that all its readers share. It waits in its upstream's queue for a *turn*,
//! and then makes a *call*. [`Refresher`] builds the parts, and gives each the others that it uses.
//!
//! - Only the leader of a key's shard starts flights, except in failover mode. It runs at most one for each key and
//!   term, besides those whose call has gone silent.
//! - A fetch that fails, or that a newer write overtakes, leaves the stored value unchanged.
//! - The index of due keys, failures, breaker changes and pauses are replicated. A new leader therefore continues at
//!   once, and does not flood an upstream that is already failing.
//! - All queues and waits are bounded.
//!
//! The HTTP proxies make their own calls, under this crate's turns and breakers. The engine knows them only through
//! [`flight::proxy_engine::ProxyEngine`].

pub mod breaker;
pub mod commands;
pub mod context;
pub mod demand;
pub mod denials;
pub mod due;
pub mod failover;
mod failure;
pub mod flight;
mod outcome;
pub mod queue;
mod queues;
mod reads;
mod refresher;
pub mod reload;
pub mod remote;
mod scheduler;
mod stats;
mod status_map;
#[cfg(test)]
mod test_support;
pub mod tokens;
pub mod verdicts;

pub use self::{
    breaker::{
        GateState,
        health::{BRIEF_WAIT, OriginHealth},
        outage::RequestFeatures,
    },
    failover::PendingFill,
    failure::{Failure, is_outage_status},
    outcome::{
        FetchConsistency, FetchOutcome, FetchReport, FetchTerms, FetchTimes, NOT_FOUND_TYPE, Need,
    },
    refresher::Refresher,
    remote::{leader_check::fetch_with_leader_check, server::FetchResponseStream},
};
