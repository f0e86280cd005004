//! The entries of one near cache, which all its sessions and streams share. Uses no network.

use std::{
    collections::HashSet,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    NearCacheOptions,
    batch::LocalResults,
    entry::{ENTRY_BYTES, Entry, Origin, StreamState},
    instant::{Instant, now},
    table::EntryTable,
};
use crate::{Answer, Found, State, session::Session};

pub(crate) struct NearStore {
    pub(super) options: NearCacheOptions,
    pub(super) table: EntryTable,
    pub(super) open_streams: AtomicUsize,
    /// Whether an entry that is no longer tracked stays as a fallback for an outage.
    keeps_fallbacks: bool,
    /// The fallbacks that were invalidated before their time, and so may have been deleted.
    doubted: Mutex<HashSet<Bytes>>,
}

impl NearStore {
    pub(crate) fn new(options: NearCacheOptions) -> Self {
        Self {
            options,
            table: EntryTable::new(options.bytes_max),
            open_streams: AtomicUsize::new(0),
            keeps_fallbacks: false,
            doubted: Mutex::default(),
        }
    }

    pub(super) fn with_fallbacks(options: NearCacheOptions) -> Self {
        Self {
            keeps_fallbacks: true,
            ..Self::new(options)
        }
    }

    /// Serves a Get if the key's entry allows it, and advances the session as the cluster's response did.
    #[inline]
    pub(crate) fn get(&self, key: &[u8], session: &Session) -> Option<Found> {
        self.hit(key, session, now(), |answer, origin| {
            session.see_shared(&origin.token);
            Found {
                replica: origin.replica_of(&answer),
                token: origin.token.get().clone(),
                answer,
            }
        })
    }

    /// Like [`Self::get`], for the keys of a batch. Returns `None` if it can serve none of them.
    pub(crate) fn get_many(&self, keys: &[Bytes], session: &Session) -> Option<LocalResults> {
        let now = now();
        let mut results: Option<LocalResults> = None;
        for (index, key) in keys.iter().enumerate() {
            self.hit(key, session, now, |answer, origin| {
                session.see_shared(&origin.token);
                let start = || LocalResults::new(keys.len(), origin.replica_of(&answer), now);
                let results = results.get_or_insert_with(start);
                results.add(index, answer, origin);
            });
        }
        results
    }

    /// Calls `serve` with the key's result, if it is proven current and is not behind the session.
    #[inline]
    pub(super) fn hit<T>(
        &self,
        key: &[u8],
        session: &Session,
        now: Instant,
        serve: impl FnOnce(Answer, &Arc<Origin>) -> T,
    ) -> Option<T> {
        // The entry's lock keeps its stream from passing an invalidation of the key during the checks.
        self.table.read(key, |key, entry| {
            let answer = entry.hit(key, session, self.options.staleness_max, now)?;
            Some(serve(answer, &entry.origin))
        })
    }

    /// Applies a stream's invalidation. An entry from another stream gets its own.
    pub(super) fn invalidate(&self, key: &[u8], stream: &Arc<StreamState>, now: Instant) {
        self.table.retain(key, |entry| {
            if !entry.belongs_to(stream) {
                return true;
            }
            let held_for = now.since(entry.sent_at);
            let is_early = entry.tracking.take().is_some_and(|of| held_for < of.keep);
            if self.keeps_fallbacks && is_early {
                let mut doubted = self.doubted.lock();
                if doubted.len() <= self.options.bytes_max / ENTRY_BYTES {
                    doubted.insert(Bytes::copy_from_slice(key));
                }
            }
            self.keeps_fallbacks
        });
    }

    /// Stops serving a key as current, whichever stream it is from.
    pub(super) fn untrack(&self, key: &[u8]) {
        self.table.retain(key, |entry| {
            entry.tracking = None;
            self.keeps_fallbacks
        });
    }

    pub(super) fn is_watching(&self) -> bool {
        self.open_streams.load(Ordering::Acquire) > 0
    }

    // ---- fallbacks ----

    /// Returns the key's result without a proof, unless it has expired.
    pub(super) fn fallback(&self, key: &[u8], now: Instant) -> Option<Answer> {
        let answer = self.table.read(key, |_, entry| Some(entry.fallback(now)))?;
        if answer.is_none() {
            self.table.retain(key, |entry| entry.sent_at > now);
        }
        answer
    }

    /// Makes a read's result the key's fallback, unless that read or a later one has left an entry.
    pub(super) fn remember(&self, key: &[u8], found: &Found, sent_at: Instant) {
        let is_newer = |entry: &Entry| entry.sent_at >= sent_at;
        let answer = &found.answer;
        let is_something = answer.is_hit() || answer.state == State::Negative;
        if !is_something || !answer.stored || found.replica.stale {
            self.table.retain(key, |entry| is_newer(entry));
        } else if self.table.read(key, |_, entry| Some(is_newer(entry))) != Some(true) {
            let origin = Origin::new(found.replica.clone(), found.token.clone());
            let entry = Entry::new(answer.clone(), origin, sent_at, None);
            self.table.insert(key, entry);
        }
    }

    /// Returns the fallbacks that may have been deleted, except those that were read again.
    pub(super) fn take_doubted(&self) -> Vec<Bytes> {
        let doubted = std::mem::take(&mut *self.doubted.lock());
        let is_untracked = |_: &Bytes, entry: &Entry| Some(entry.tracking.is_none());
        let is_fallback = |key: &Bytes| self.table.read(key, is_untracked) == Some(true);
        doubted.into_iter().filter(is_fallback).collect()
    }
}
