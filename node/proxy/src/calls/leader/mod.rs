//! The part of a shard's leader in a proxy's calls, and the way to it.
//!
//! ```text
//! caller's node:  client ─► pool ═══ stream ═══► server ─► session ─► claims     :leader
//!                    └─────── on the leader itself, or without one ──┘
//! ```
//! A `session` answers the requests of one call at a time: its claim, its progress, and its fill. The leader's own
//! calls have a session too, so there is one implementation. A node that cannot reach its leader uses its own.
//! `tunnel` is separate, and only copies bytes.

mod claims;
mod client;
mod pool;
mod server;
mod session;
mod tunnel;

use std::time::Duration;

use holdfast_proto::{
    Key,
    peer::{FetchRefused, KnownEntry},
};
use holdfast_upstream::directives::millis;

pub(super) use self::{
    claims::ClaimTable,
    client::{LeaderLink, Patience},
    pool::StreamPool,
    tunnel::tunnel_peer,
};
pub use self::{server::CallOriginStream, tunnel::TunnelStream};
use super::{Fault, entry::Stamp};

/// How often a call that holds a claim or a turn reports its progress.
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// How often the leader shows that it is still at work.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(200);
/// A stream takes further calls for this long, so that it does not outlast a connection that is draining.
const REUSED_FOR: Duration = Duration::from_secs(1);

pub(super) fn known_entry(
    key: &Key,
    (changed, changed_at_ms): Stamp,
    is_unheld: bool,
) -> KnownEntry {
    KnownEntry {
        key: key.clone().into(),
        changed,
        changed_at_ms,
        is_unheld,
    }
}

impl From<Fault> for FetchRefused {
    fn from(fault: Fault) -> Self {
        Self {
            class: fault.class.into(),
            status: fault.status,
            count: fault.is_called.into(),
            next_attempt_ms: fault.retry_in.map_or(0, millis),
            ..Self::default()
        }
    }
}

impl From<FetchRefused> for Fault {
    fn from(refused: FetchRefused) -> Self {
        Self {
            class: refused.class(),
            status: refused.status,
            is_called: refused.count > 0,
            retry_in: (refused.next_attempt_ms > 0)
                .then(|| Duration::from_millis(refused.next_attempt_ms)),
        }
    }
}
