//! Connects the callers of an HTTP proxy to the flights of its keys.
//!
//! A key does not hold a whole request. A caller therefore reads within the scope of a [`ProxyCall`],
//! which follows its wait to the leader's flight. A response that is not stored returns the same way
//! and is never part of an outcome, so no other reader of the key can see a private one.

pub(super) mod direct;
mod recent;

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use holdfast_proto::{Key, timeline::Millis, v1::FailureClass};
use holdfast_raft::View;
use parking_lot::Mutex;

use self::recent::RecentKeys;
use super::{Failure, FetchOutcome};
use crate::upstream::http::reverse::{ProxyRequest, StoredResponse};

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
    /// The markers of the keys whose reads pass through, because their responses have to be streamed.
    bypassed: RecentKeys,
    /// The forms of the URLs whose last response took longer than a fetch may.
    slow: RecentKeys,
    /// Removes all responses of a URL, which may be in any shard.
    on_withdrawal: OnceLock<Box<dyn Fn(Key) + Send + Sync>>,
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

    /// Returns whether the entry is a response whose `Vary` only leads this caller to another key.
    pub(crate) fn needs_other_variant(&self, key: &Key, entry: (&str, &Bytes)) -> bool {
        let response = StoredResponse::of_entry(key, entry, self.request.caller.as_ref());
        response.is_some_and(|response| !response.matches(&self.request))
    }

    pub(crate) fn needs_other_variant_than(&self, key: &Key, view: &View) -> bool {
        view.value()
            .is_some_and(|value| self.needs_other_variant(key, (view.content_type(), &value)))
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
            bypassed: RecentKeys::new(clock.clone()),
            slow: RecentKeys::new(clock.clone()),
            on_withdrawal: OnceLock::new(),
        }
    }

    pub(crate) fn error_response(&self, key: &[u8]) -> Option<Bytes> {
        self.errors.get(key)
    }

    /// Records the origin's error response to a key's last fetch, or that there was none.
    pub(crate) fn set_error_response(&self, key: &[u8], response: Option<&[u8]>) {
        self.errors.set(key, response);
    }

    /// Returns the marker of a key whose response was streamed a moment ago.
    pub(crate) fn streamed(&self, key: &[u8]) -> Option<Bytes> {
        self.bypassed.get(key)
    }

    pub(crate) fn set_streamed(&self, key: &[u8], marker: &[u8]) {
        self.bypassed.set(key, Some(marker));
    }

    pub(crate) fn is_slow(&self, url_form: impl FnOnce() -> Vec<u8>) -> bool {
        !self.slow.is_empty() && self.slow.get(&url_form()).is_some()
    }

    pub(crate) fn set_slow(&self, url_form: &[u8], is_slow: bool) {
        self.slow.set(url_form, is_slow.then_some(&[][..]));
    }

    pub(crate) fn on_withdrawal(&self, remove: impl Fn(Key) + Send + Sync + 'static) {
        self.on_withdrawal.get_or_init(|| Box::new(remove));
    }

    /// Reports that the origin has withdrawn a response that has other variants.
    pub(super) fn withdraw_url(&self, url: Key) {
        if let Some(remove) = self.on_withdrawal.get() {
            remove(url);
        }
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
    if outcome.is_marker() && ProxyCall::current().is_none() {
        *outcome = FetchOutcome::Failed(Failure::unstored(FailureClass::NoStore, 1, now()));
    }
}
