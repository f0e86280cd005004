//! Keeps the responses that callers read fresh.
//!
//! The leader refreshes most entries by itself. A caller's own entry, and any entry of a node that is cut off, is
//! refreshed with the request of a read instead.

use std::{collections::HashSet, sync::Arc, time::Duration};

use holdfast_cache::read::provenance::Provenance;
use holdfast_proto::{Key, timeline::timestamp, v1};
use http::HeaderName;
use parking_lot::Mutex;

use super::{
    Proxy,
    lookup::{Entry, EntryLookup},
};
use crate::calls::{ProxyRead, StoredUse};

/// Beyond this, a later read starts the refresh.
const REFRESHES_MAX: usize = 1024;
/// The reads of a key ask for its refresh no more often than this.
const REQUEST_INTERVAL: Duration = Duration::from_millis(200);

/// The keys whose refresh one proxy has just asked for.
#[derive(Default)]
pub(super) struct CallerRefreshes(Arc<Mutex<HashSet<Key>>>);

/// Holds a key's place until it is dropped.
struct RefreshClaim(Arc<Mutex<HashSet<Key>>>, Key);

impl Proxy {
    /// Records the read of an entry, and asks for its refresh if that is due.
    pub(super) fn note_served(
        &self,
        lookup: &EntryLookup<'_>,
        entry: &Entry,
        provenance: Provenance,
    ) {
        let refresher = &self.node.refresher;
        let answer = &entry.answer;
        let key = lookup.key();
        // A response can be due on arrival, and a read of an expired one has already asked for a call.
        let is_reused =
            provenance == Provenance::Cache && answer.state() != v1::State::StaleOnError;
        let is_due = answer.refresh_due && is_reused && !self.is_held_back(answer);
        refresher.reads().note_answer(key, answer, is_due);
        let is_stale = answer.state() != v1::State::Fresh && !entry.is_copy();
        if let Some(past) = answer.ttl_ms.filter(|ttl| *ttl <= 0 && is_stale) {
            let metrics = self.node.operations.metrics();
            metrics.served_stale(Duration::from_millis(past.unsigned_abs()));
        }
        let is_cut_off = || {
            let replica = self
                .node
                .replicas
                .route(key)
                .and_then(|route| route.local());
            replica.is_some_and(|replica| {
                replica.cut_off_for().is_some() || refresher.context().is_failing_over(&replica)
            })
        };
        if is_due && !answer.refreshing && (lookup.is_callers() || is_cut_off()) {
            self.refresh_with(lookup, entry);
        }
    }

    fn is_held_back(&self, answer: &v1::Answer) -> bool {
        let instant = |time: prost_types::Timestamp| (time.seconds, time.nanos);
        let failure = answer.last_error.as_ref().filter(|error| error.count > 0);
        let next_attempt = failure.and_then(|error| error.next_attempt);
        let now = timestamp(self.node.refresher.context().now());
        next_attempt.map(instant) > now.map(instant)
    }

    fn refresh_with(&self, lookup: &EntryLookup<'_>, entry: &Entry) {
        let Some(claim) = self.refreshes.claim(lookup.key()) else {
            return;
        };
        let listed = &lookup.settings().vary_headers;
        let selects =
            |name: &HeaderName| entry.response.varies_by(name) || listed.lists(name.as_str());
        let read = ProxyRead {
            key: lookup.key().clone(),
            request: lookup.to_read().for_refresh(selects),
            max_age: None,
            is_outdated: false,
            is_alone: false,
            has_stored: true,
            fallback: StoredUse::AtOnce,
            id: 0,
        };
        let calls = self.node.calls.clone();
        calls.clone().run_detached(|stop| async move {
            let refresh = async {
                // The call records a failure.
                drop(calls.forward(&read).await);
                tokio::time::sleep(REQUEST_INTERVAL).await;
            };
            stop.run_until_cancelled(refresh).await;
            drop(claim);
        });
    }
}

impl CallerRefreshes {
    fn claim(&self, key: &Key) -> Option<RefreshClaim> {
        let mut keys = self.0.lock();
        let is_claimed = keys.len() < REFRESHES_MAX && keys.insert(key.clone());
        is_claimed.then(|| RefreshClaim(self.0.clone(), key.clone()))
    }
}

impl Drop for RefreshClaim {
    fn drop(&mut self) {
        self.0.lock().remove(&self.1);
    }
}
