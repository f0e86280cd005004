//! Carries a read to the leader and its reply back. A stream carries one read at a time.
//!
//! The leader shows that it is still waiting, so a read stays with a node that has merely handed over its
//! leadership. It sends a body only as far as the other node's credit allows, and so at the caller's pace.

mod client;
mod pool;
mod server;

use std::time::Duration;

use holdfast_proto::peer::FetchRefused;

pub(super) use self::pool::StreamPool;
pub(crate) use self::{client::HeldResponse, server::CallOriginStream};
use super::Fault;
use crate::{policy::millis, upstream::http::reverse::READ_AHEAD_BYTES};

/// How often the leader shows that it is still waiting.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(250);
/// A stream takes further reads for this long, so that it does not outlast a connection that is draining.
const REUSED_FOR: Duration = Duration::from_secs(1);
/// The part of a body that needs no credit.
const FREE_BYTES: usize = READ_AHEAD_BYTES;

/// Why the leader has not replied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PeerFailure {
    NotLeading,
    /// It may have called the origin.
    Lost,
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
