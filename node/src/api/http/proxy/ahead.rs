//! Fetches in the background with the request of a read, which a scheduled refresh does not have.

use std::{collections::HashSet, sync::Arc, time::Duration};

use holdfast_proto::{Key, timeline::timestamp, v1};
use parking_lot::Mutex;

use super::Proxy;
use crate::{
    policy::Policy, refresh::ProxyCall, request::Call, upstream::http::reverse::ProxyRequest,
};

/// Beyond this, a later read starts the refresh.
const REFRESHES_MAX: usize = 256;

/// The keys that one proxy is refreshing.
#[derive(Default)]
pub(super) struct CallerRefreshes(Arc<Mutex<HashSet<Key>>>);

/// Holds a key's place until it is dropped.
struct RefreshClaim(Arc<Mutex<HashSet<Key>>>, Key);

impl Proxy {
    /// Starts the refresh of an answer that is due, unless its key is in flight or in backoff.
    pub(super) fn refresh_ahead(
        &self,
        key: &Key,
        answer: &v1::Answer,
        request: &ProxyRequest,
        timeout: Duration,
    ) {
        if answer.refreshing {
            return;
        }
        let instant = |time: prost_types::Timestamp| (time.seconds, time.nanos);
        let next_attempt = answer.last_error.as_ref().and_then(|it| it.next_attempt);
        let now = timestamp(self.node.refresher.context().now());
        if next_attempt.map(instant) > now.map(instant) {
            return;
        }
        let cache = self.cache.clone();
        let call = ProxyCall::new(request.clone());
        let deadline = self.node.replicas.clock().deadline(timeout);
        let refresh = v1::GetRequest {
            no_cache: true,
            ..get_of(key)
        };
        self.spawn(key, call, async move {
            // The flight records a failure.
            let _ = cache
                .reads()
                .get(refresh, &Call::unmetered(&deadline))
                .await;
        });
    }

    /// Fetches `key`, or `variant` if that holds another request's response, unless it has an entry. This waits
    /// until a failed miss no longer keeps the key from being fetched, and a copy has been committed.
    pub(super) fn fetch_later(
        &self,
        [key, variant]: [Key; 2],
        request: &ProxyRequest,
        policy: &Policy,
    ) {
        let cache = self.cache.clone();
        let call = ProxyCall::new(request.clone());
        let delay = policy.error_ttl;
        let deadline = self
            .node
            .replicas
            .clock()
            .deadline(delay + policy.hard_timeout);
        self.spawn(&variant.clone(), call.clone(), async move {
            tokio::time::sleep(delay).await;
            let unmetered = Call::unmetered(&deadline);
            let first = cache.reads().get(get_of(&key), &unmetered).await;
            let answer = first
                .ok()
                .and_then(|(first, _)| first.answer)
                .unwrap_or_default();
            if answer
                .value
                .is_some_and(|value| call.needs_other_variant(&key, (&answer.content_type, &value)))
            {
                let _ = cache.reads().get(get_of(&variant), &unmetered).await;
            }
        });
    }

    /// Runs `read` on behalf of `call`, unless `key` already has a background read.
    fn spawn(
        &self,
        key: &Key,
        call: Arc<ProxyCall>,
        read: impl Future<Output = ()> + Send + 'static,
    ) {
        let Some(claim) = self.refreshes.claim(key) else {
            return;
        };
        let calls = self.node.refresher.direct_calls();
        calls.run_detached(|stop| async move {
            stop.run_until_cancelled(ProxyCall::scope(Some(call), read))
                .await;
            drop(claim);
        });
    }
}

fn get_of(key: &Key) -> v1::GetRequest {
    v1::GetRequest {
        key: key.as_bytes().clone(),
        fetch_on_miss: v1::FetchOnMiss::Sync.into(),
        ..Default::default()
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
