//! All that the fetch engine knows of the HTTP proxies, whose calls it does not make itself.

use std::sync::Arc;

use futures::future::BoxFuture;
use holdfast_policy::rules::Rules;
use holdfast_proto::{Revision, ShardId, timeline::Millis};
use holdfast_telemetry::metrics::upstream::FetchReason;

use super::{Flights, turn::Turn};
use crate::{outcome::FetchReport, queue::Flight};

/// Calls the origins of the HTTP proxies.
pub trait ProxyEngine: Send + Sync {
    /// Runs the flight of a proxy's key. Returns `None` if its waiters need another flight.
    fn refresh<'a>(
        self: Arc<Self>,
        flights: &Arc<Flights>,
        flight: &'a Flight,
        rules: &'a Rules,
        reason: FetchReason,
        turn: Turn,
    ) -> BoxFuture<'a, Option<FetchReport>>;

    /// Returns the revision at which the oldest call for a shard's keys began.
    fn oldest_start(&self, shard: ShardId) -> Option<Revision>;

    /// Records that the deletion at `revision` is the result of a call that began at this log time.
    fn note_withdrawal(&self, shard: ShardId, revision: Revision, started_at: Millis);

    /// Records that the origin's endpoint in `region` has taken a write to the path of a key or prefix.
    fn note_write(&self, key: &[u8], region: &str);
}
