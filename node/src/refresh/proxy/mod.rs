//! Connects the callers of an HTTP proxy to the flights of its keys.
//!
//! A key does not hold a whole request. A caller therefore reads within the scope of a [`ProxyCall`],
//! which follows its wait to the leader's flight. A response that is not stored returns the same way
//! and is never part of an outcome, so no other reader of the key can see a private one.

pub(super) mod direct;
mod recent;

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use bytes::Bytes;
use holdfast_proto::{Key, timeline::Millis, v1::FailureClass};
use parking_lot::Mutex;

use self::recent::RecentKeys;
use super::{Failure, FetchOutcome};
use crate::upstream::http::reverse::{ProxyRequest, UNSHARED_TYPE};

tokio::task_local! {
    static CURRENT: Option<Arc<ProxyCall>>;
}

/// The request of one caller who may wait for a fetch.
pub(crate) struct ProxyCall {
    pub(crate) request: ProxyRequest,
    private_response: Mutex<Option<Bytes>>,
}

/// This node's state for the keys of all proxies.
pub(crate) struct ProxyState {
    /// The calls that wait for each key's flight on this node, oldest first.
    waiting: Mutex<HashMap<Key, BTreeMap<u64, Arc<ProxyCall>>>>,
    /// The origin's error response, for keys whose last fetch ended with one.
    errors: RecentKeys,
    /// Keys whose reads pass through, because they are too large to store.
    bypassed: RecentKeys,
    /// URLs that a write has changed, and whose invalidation this node has not applied.
    outdated: RecentKeys,
}

/// Offers a call to its key's flight until it is dropped.
pub(super) struct WaitingCall<'a> {
    state: &'a ProxyState,
    key: &'a Key,
    number: u64,
}

impl ProxyCall {
    pub(crate) fn new(request: ProxyRequest) -> Arc<Self> {
        Arc::new(Self {
            request,
            private_response: Mutex::default(),
        })
    }

    /// Runs `read` on behalf of `call`.
    pub(crate) fn scope<F: Future>(
        call: Option<Arc<Self>>,
        read: F,
    ) -> impl Future<Output = F::Output> {
        CURRENT.scope(call, read)
    }

    pub(crate) fn take_private_response(&self) -> Option<Bytes> {
        self.private_response.lock().take()
    }

    pub(crate) fn set_private_response(&self, response: Bytes) {
        *self.private_response.lock() = Some(response);
    }

    pub(crate) fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Clone::clone).ok().flatten()
    }
}

impl ProxyState {
    pub(super) fn new(clock: &holdfast_raft::Clock) -> Self {
        Self {
            waiting: Mutex::default(),
            errors: RecentKeys::new(clock.clone()),
            outdated: RecentKeys::new(clock.clone()),
            bypassed: RecentKeys::new(clock.clone()),
        }
    }

    pub(crate) fn error_response(&self, key: &[u8]) -> Option<Bytes> {
        self.errors.get(key)
    }

    /// Records the origin's error response to a key's last fetch, or that there was none.
    pub(crate) fn set_error_response(&self, key: &[u8], response: Option<&[u8]>) {
        self.errors.set(key, response);
    }

    /// Returns whether a read of `key`, which is `url` or one of its variants, must go to the origin.
    pub(crate) fn must_pass_through(&self, key: &[u8], url: &[u8]) -> bool {
        self.bypassed.get(key).is_some() || self.outdated.get(url).is_some()
    }

    pub(crate) fn set_too_large(&self, key: &[u8]) {
        self.bypassed.set(key, Some(b""));
    }

    pub(crate) fn set_outdated(&self, url: &[u8], is_outdated: bool) {
        self.outdated.set(url, is_outdated.then_some(b""));
    }

    /// Offers the current task's call, if it has one.
    pub(super) fn offer<'a>(&'a self, key: &'a Key) -> Option<WaitingCall<'a>> {
        let call = ProxyCall::current()?;
        let mut waiting = self.waiting.lock();
        let calls = waiting.entry(key.clone()).or_default();
        let number = calls.last_key_value().map_or(0, |(last, _)| last + 1);
        calls.insert(number, call);
        Some(WaitingCall {
            state: self,
            key,
            number,
        })
    }

    /// Returns the call that has waited longest for a key.
    pub(super) fn first_call(&self, key: &Key) -> Option<Arc<ProxyCall>> {
        self.waiting.lock().get(key)?.values().next().cloned()
    }
}

impl Drop for WaitingCall<'_> {
    fn drop(&mut self) {
        let mut waiting = self.state.waiting.lock();
        if let Some(calls) = waiting.get_mut(self.key) {
            calls.remove(&self.number);
            if calls.is_empty() {
                waiting.remove(self.key);
            }
        }
    }
}

/// Turns the marker of an unshared response into a failure, for a reader that is not a proxy's caller.
pub(super) fn hide_marker(outcome: &mut FetchOutcome, now: impl FnOnce() -> Millis) {
    if matches!(outcome, FetchOutcome::Unstored { content_type, .. } if content_type == UNSHARED_TYPE)
        && ProxyCall::current().is_none()
    {
        *outcome = FetchOutcome::Failed(Failure::unstored(FailureClass::NoStore, 1, now()));
    }
}
