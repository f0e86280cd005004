//! Tracks the keys that a connection reads after CLIENT TRACKING ON, and decides which invalidations may
//! be sent when.
//!
//! A key is tracked before it is read, and is invalidated only once. Its invalidation therefore stays in the
//! inbox until the reply is written: a client that received it first would keep the value forever.

use std::{
    collections::HashMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use holdfast_cache::tracking::{Invalidations, Subscriber};
use holdfast_request::Operations;
use parking_lot::Mutex;

use super::{KeyEffect, Session};
use crate::Resp;

/// The commands whose reads are tracked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TrackingMode {
    All,
    /// Those after CLIENT CACHING YES.
    OptIn,
    /// All but those after CLIENT CACHING NO.
    OptOut,
}

/// The tracking state of one connection.
pub(crate) struct Tracking {
    pub(crate) mode: TrackingMode,
    /// NOLOOP: the client needs no invalidation of a key that it has changed itself.
    pub(crate) skips_own_changes: bool,
    /// CLIENT CACHING has made the next command or MULTI block an exception to the mode.
    pub(crate) has_exception: bool,
    is_command_tracked: bool,
    reads: Arc<TrackedReads>,
    /// The keys that the commands without a reply have tried to write.
    written: HashMap<Bytes, KeyEffect>,
}

/// The part of [`Tracking`] that a script uses on its own thread.
pub(crate) struct TrackedReads {
    subscriber: Subscriber,
    /// A key was tracked for a command whose reply may not have been written yet.
    is_reply_pending: AtomicBool,
}

/// All connections of a node that have tracking on.
#[derive(Default)]
pub(crate) struct TrackingClients(Mutex<Vec<Weak<TrackedReads>>>);

impl Tracking {
    pub(crate) fn new(resp: &Resp, mode: TrackingMode) -> Self {
        let reads = Arc::new(TrackedReads {
            subscriber: resp.cache.tracker().subscribe(),
            is_reply_pending: AtomicBool::new(false),
        });
        resp.tracking_clients.add(&reads);
        Self {
            mode,
            skips_own_changes: false,
            has_exception: false,
            is_command_tracked: false,
            reads,
            written: HashMap::new(),
        }
    }

    /// Returns whether the next commands change nothing here, as long as they only read.
    pub(crate) fn ignores_reads(&self) -> bool {
        self.mode == TrackingMode::OptIn && !self.has_exception
    }

    /// Begins a command that runs alone or leads a batch. Returns whether its reads are tracked.
    pub(crate) fn begin_command(&mut self, keeps_exception: bool) -> bool {
        self.is_command_tracked = match self.mode {
            TrackingMode::All => true,
            TrackingMode::OptIn => self.has_exception,
            TrackingMode::OptOut => !self.has_exception,
        };
        self.has_exception &= keeps_exception;
        self.is_command_tracked
    }

    /// Returns the invalidations that precede the replies of commands that have run, so that the client
    /// has dropped a key when it learns of its own write.
    pub(crate) fn before_replies(&mut self) -> Invalidations {
        let written = std::mem::take(&mut self.written);
        let is_skipped =
            |key: &Bytes| self.skips_own_changes && written.get(key) == Some(&KeyEffect::Changed);
        let (subscriber, mut due) = (&self.reads.subscriber, Invalidations::default());
        if !subscriber.has_invalidations() {
            return due;
        }
        if !self.reads.is_reply_pending.load(Ordering::Acquire) {
            due = subscriber.take_invalidations();
        } else if !written.is_empty() {
            // These are sent again after the replies, one of which may have an older value.
            due = subscriber.peek_invalidations();
            due.keys.retain(|key| written.contains_key(key));
        }
        due.keys.retain(|key| !is_skipped(key));
        due
    }

    /// Returns all invalidations. Every command that has begun must have its reply.
    pub(crate) fn after_replies(&self) -> Invalidations {
        self.reads.is_reply_pending.store(false, Ordering::Release);
        if self.reads.subscriber.has_invalidations() {
            self.reads.subscriber.take_invalidations()
        } else {
            Invalidations::default()
        }
    }

    pub(crate) async fn until_invalidated(&self) {
        std::future::poll_fn(|context| self.reads.subscriber.poll_invalidations(context)).await;
    }

    /// Makes the client drop all its keys.
    pub(crate) fn invalidate_all(&self) {
        self.reads.subscriber.invalidate_all();
    }
}

impl TrackedReads {
    /// Tracks a key that the client may read, and is about to.
    pub(crate) fn track(&self, key: &[u8]) {
        self.is_reply_pending.store(true, Ordering::Release);
        self.subscriber.track_before_read(key);
    }
}

impl TrackingClients {
    /// Makes every client drop its keys whenever the access rules change. Never returns.
    pub(crate) async fn follow_access_rules(&self, operations: &Operations) {
        let mut changed = operations.until_access_changes();
        loop {
            changed.cancelled().await;
            changed = operations.until_access_changes();
            self.invalidate_all();
        }
    }

    pub(super) fn invalidate_all(&self) {
        for reads in self.0.lock().iter().filter_map(Weak::upgrade) {
            reads.subscriber.invalidate_all();
        }
    }

    fn add(&self, reads: &Arc<TrackedReads>) {
        let mut clients = self.0.lock();
        if clients.len() == clients.capacity() {
            clients.retain(|client| client.strong_count() > 0);
        }
        clients.push(Arc::downgrade(reads));
    }
}

impl Session {
    /// Returns where the running command must track its reads, if it must.
    pub(crate) fn tracked_reads(&self) -> Option<Arc<TrackedReads>> {
        let tracking = self.tracking.as_ref()?;
        tracking.is_command_tracked.then(|| tracking.reads.clone())
    }

    /// Tracks keys that the running command is about to read.
    pub(crate) fn track<'k>(&mut self, keys: impl IntoIterator<Item = &'k Bytes>) {
        if let Some(reads) = self.tracked_reads() {
            let admission = self.admission();
            for key in keys.into_iter().filter(|key| admission.may_read(key)) {
                reads.track(key);
            }
        }
    }

    /// Like [`Self::track`], for the commands that join a batch. CLIENT CACHING never applies to them.
    #[inline]
    pub(crate) fn track_batched<'k>(&mut self, keys: impl IntoIterator<Item = &'k Bytes>) {
        if let Some(tracking) = &mut self.tracking {
            tracking.is_command_tracked = tracking.mode != TrackingMode::OptIn;
            self.track(keys);
        }
    }

    /// Invalidates a key for this node's clients, without waiting for the replica to apply the change. Call
    /// it after [`Self::wrote`], so that a read which tracks the key later sees the change.
    #[inline]
    pub(crate) fn invalidate(&mut self, key: &Bytes, effect: KeyEffect) {
        if effect == KeyEffect::Read {
            return;
        }
        self.resp.cache.tracker().invalidate(key);
        if let Some(tracking) = &mut self.tracking {
            let greatest = tracking.written.entry(key.clone()).or_insert(effect);
            *greatest = effect.max(*greatest);
        }
    }
}
