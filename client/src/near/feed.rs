//! Applies the messages of one tracked Exchange stream to a near cache.

use std::{
    cell::LazyCell,
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use bytes::Bytes;
use holdfast_proto::{
    Token,
    limits::BATCH_KEYS_MAX,
    v1::{self, batch_get_result, exchange_call::Call, exchange_reply::Reply},
};

use super::{
    entry::{Entry, Origin, StreamState, Tracking},
    instant::{Instant, now},
    store::NearStore,
};

/// Exists while its stream is open. Dropping it voids the stream's entries.
pub(crate) struct StreamFeed {
    store: Weak<NearStore>,
    stream: Arc<StreamState>,
    sync_interval: Duration,
    /// When the latest answered call was sent.
    answered_at: Option<Instant>,
}

/// The details of a call that the feed needs once its reply arrives.
pub(crate) struct TrackedCall {
    pub(super) keys: Vec<Bytes>,
    pub(super) sent_at: Instant,
}

impl TrackedCall {
    /// Describes a call that is about to be sent.
    pub(crate) fn new(call: &Call) -> Self {
        let keys = match call {
            Call::Get(get) => vec![get.key.clone()],
            Call::BatchGet(batch) => batch.keys.clone(),
            _ => Vec::new(),
        };
        Self {
            keys,
            sent_at: now(),
        }
    }
}

impl StreamFeed {
    pub(crate) fn new(store: &Arc<NearStore>) -> Self {
        store.open_streams.fetch_add(1, Ordering::AcqRel);
        Self {
            store: Arc::downgrade(store),
            stream: Arc::default(),
            sync_interval: store.options.sync_interval(),
            answered_at: None,
        }
    }

    pub(crate) fn sync_interval(&self) -> Duration {
        self.sync_interval
    }

    /// Returns the syncs to send now, or `None` if the cache no longer exists.
    pub(crate) fn syncs(&self) -> Option<Vec<v1::SyncRequest>> {
        if self.store.strong_count() == 0 {
            return None;
        }
        let read_keys = std::mem::take(&mut *self.stream.read_keys.lock());
        let sync = |keys: &[Bytes]| v1::SyncRequest {
            read_keys: keys.to_vec(),
        };
        let mut syncs: Vec<_> = read_keys.chunks(BATCH_KEYS_MAX).map(sync).collect();
        if syncs.is_empty() && self.has_entries() {
            syncs.push(v1::SyncRequest::default());
        }
        Some(syncs)
    }

    /// Applies a message. `calls` has the call of each reply, in order.
    ///
    /// Other threads serve hits meanwhile. The new proof therefore comes after the invalidations, and
    /// before the new entries, whose shards the old proof may not cover.
    pub(crate) fn apply(&mut self, message: &v1::ExchangeResponse, calls: &[Option<&TrackedCall>]) {
        let Some(store) = self.store.upgrade() else {
            return;
        };
        let latest = calls.iter().flatten().map(|call| call.sent_at).max();
        self.answered_at = self.answered_at.max(latest);
        match &message.tracking {
            Some(tracking) => {
                self.invalidate(&store, tracking);
                self.prove(tracking);
            }
            None => self.stream.current_at.set(None),
        }
        let shared = LazyCell::new(|| origin(message.replica.as_ref(), &message.token));
        for (reply, call) in message.replies.iter().zip(calls) {
            let Some(call) = call else { continue };
            let origin = LazyCell::new(|| match &reply.reply {
                Some(Reply::Get(get)) => origin(get.replica.as_ref(), &get.token),
                Some(Reply::BatchGet(batch)) => origin(batch.replica.as_ref(), &batch.token),
                _ => (*shared).clone(),
            });
            for (index, key) in call.keys.iter().enumerate() {
                if let Some(keep_ms @ 1..) = reply.keep_ms.get(index).copied()
                    && let Some(answer) = answer(reply, index)
                    && let Some(origin) = (*origin).clone()
                {
                    let tracking = Some(Tracking {
                        stream: self.stream.clone(),
                        keep: Duration::from_millis(keep_ms.into()),
                    });
                    let entry = Entry::new(answer.clone().into(), origin, call.sent_at, tracking);
                    store.table.insert(key, entry);
                } else {
                    store.untrack(key);
                }
            }
        }
    }

    fn invalidate(&self, store: &NearStore, tracking: &v1::Tracking) {
        let all = tracking.invalidate_all.then(|| self.keys(store));
        let keys = all.as_ref().unwrap_or(&tracking.invalidated);
        let now = LazyCell::new(now);
        for key in keys {
            store.invalidate(key, &self.stream, *now);
        }
    }

    fn prove(&self, tracking: &v1::Tracking) {
        let Ok(Some(position)) = Token::decode(&tracking.position) else {
            return self.stream.current_at.set(None);
        };
        self.stream.position.replace(position);
        let lag = tracking.lag_ms.map(Duration::from_millis);
        let proof = self.answered_at.zip(lag);
        let current_at = proof.and_then(|(answered_at, lag)| answered_at.checked_sub(lag));
        self.stream.current_at.set(current_at);
    }

    fn has_entries(&self) -> bool {
        Arc::strong_count(&self.stream) > 1
    }

    fn keys(&self, store: &NearStore) -> Vec<Bytes> {
        if !self.has_entries() {
            return Vec::new();
        }
        let is_own = |entry: &Entry| entry.belongs_to(&self.stream);
        store.table.keys_where(is_own)
    }
}

impl Drop for StreamFeed {
    fn drop(&mut self) {
        self.stream.current_at.set(None);
        if let Some(store) = self.store.upgrade() {
            store.open_streams.fetch_sub(1, Ordering::AcqRel);
            for key in self.keys(&store) {
                store.untrack(&key);
            }
        }
    }
}

/// Returns `None` for a malformed response, which the caller reports.
fn origin(replica: Option<&v1::Replica>, token: &[u8]) -> Option<Arc<Origin>> {
    let token = Token::decode(token).ok()??;
    Some(Origin::new(replica?.clone().into(), token))
}

fn answer(reply: &v1::ExchangeReply, index: usize) -> Option<&v1::Answer> {
    match reply.reply.as_ref()? {
        Reply::Answer(answer) => Some(answer),
        Reply::Get(get) => get.answer.as_ref(),
        Reply::BatchGet(batch) => match batch.results.get(index)?.result.as_ref()? {
            batch_get_result::Result::Answer(answer) => Some(answer),
            batch_get_result::Result::Error(_) => None,
        },
        _ => None,
    }
}
