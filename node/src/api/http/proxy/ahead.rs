//! Fetches in the background with the request of a read, which a scheduled refresh does not have.

use std::{collections::HashSet, sync::Arc, time::Duration};

use holdfast_proto::{Key, timeline::timestamp, v1};
use parking_lot::Mutex;

use super::Proxy;
use crate::{refresh::ProxyCall, request::Call, upstream::http::reverse::ProxyRequest};

/// Beyond this, a later read starts the refresh.
const REFRESHES_MAX: usize = 256;

/// The keys that one proxy is refreshing.
#[derive(Default)]
pub(super) struct CallerRefreshes(Arc<Mutex<HashSet<Key>>>);

/// Holds a key's place until it is dropped.
struct RefreshClaim(Arc<Mutex<HashSet<Key>>>, Key);

impl Proxy {
    /// Starts a refresh if `answer` is due, and its key is neither in flight nor in backoff.
    pub(super) fn refresh_ahead(
        &self,
        key: &Key,
        answer: &v1::Answer,
        request: &ProxyRequest,
        timeout: Duration,
    ) {
        if !answer.refresh_due || answer.refreshing {
            return;
        }
        let instant = |time: prost_types::Timestamp| (time.seconds, time.nanos);
        let next_attempt = answer.last_error.as_ref().and_then(|it| it.next_attempt);
        let now = timestamp(self.node.refresher.context().now());
        if next_attempt.map(instant) > now.map(instant) {
            return;
        }
        self.spawn_get(key, request, true, Duration::ZERO, timeout);
    }

    /// Fetches a key after `delay`, unless it has an entry by then.
    pub(super) fn fetch_later(
        &self,
        key: &Key,
        request: &ProxyRequest,
        delay: Duration,
        timeout: Duration,
    ) {
        self.spawn_get(key, request, false, delay, timeout);
    }

    fn spawn_get(
        &self,
        key: &Key,
        request: &ProxyRequest,
        no_cache: bool,
        delay: Duration,
        timeout: Duration,
    ) {
        let Some(claim) = self.refreshes.claim(key) else {
            return;
        };
        let get = v1::GetRequest {
            key: key.as_bytes().clone(),
            no_cache,
            fetch_on_miss: v1::FetchOnMiss::Sync.into(),
            ..Default::default()
        };
        let (cache, call) = (self.cache.clone(), ProxyCall::new(request.clone()));
        let deadline = self.node.replicas.clock().deadline(delay + timeout);
        let calls = self.node.refresher.direct_calls();
        calls.run_detached(|stop| async move {
            let unmetered = Call::unmetered(&deadline);
            let read = async {
                if !delay.is_zero() {
                    tokio::time::sleep(delay).await;
                }
                ProxyCall::scope(Some(call), cache.reads().get(get, &unmetered)).await
            };
            // The flight records a failure.
            let _ = stop.run_until_cancelled(read).await;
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
