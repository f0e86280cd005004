//! The streams that carry the reads of near caches. Each cache has its own on a connection, so that
//! other calls pay nothing for the tracking.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use holdfast_proto::v1::{self, exchange_call::Call};
use parking_lot::Mutex;
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tonic::{Status, Streaming};

use super::{Dispatch, ExchangeStream, SlotState, StreamSlot, TRACKING_VERSION};
use crate::{
    near::{NearStore, StreamFeed},
    transport::{deadline::now, stub::Channel},
};

/// For this long after a stream was requested, reads wait for it so that their results are kept.
const OPENING_WAIT: Duration = Duration::from_millis(100);
/// The delay before a node without tracking is asked again. It may have been upgraded.
const UPGRADE_CHECK_DELAY: Duration = Duration::from_secs(60);

/// The tracked streams of one connection.
pub(crate) struct TrackedStreams {
    channel: Channel,
    takes_large: bool,
    slots: Mutex<Vec<Arc<StreamSlot>>>,
}

/// The near cache whose reads a slot carries.
pub(super) struct TrackedFor {
    store: Weak<NearStore>,
    takes_large: bool,
}

/// The near cache's end of an open stream.
pub(super) struct Follower {
    pub(super) feed: StreamFeed,
    syncs: Interval,
}

impl TrackedStreams {
    pub(crate) fn new(channel: Channel, takes_large: bool) -> Self {
        Self {
            channel,
            takes_large,
            slots: Mutex::default(),
        }
    }

    /// Offers a call to the cache's stream, and opens that for later calls if necessary.
    pub(crate) fn send(
        &self,
        store: &Arc<NearStore>,
        call: Call,
        traceparent: String,
        left: Duration,
        due: Option<Instant>,
    ) -> Dispatch {
        let slot = self.slot(store);
        match slot.open(&self.channel) {
            Some(stream) => slot.send(&stream, call, traceparent, left, due),
            None => Dispatch::Unary(Box::new(call)),
        }
    }

    /// Opens the cache's stream, and waits briefly if it is new. A proxy may be buffering it.
    pub(crate) async fn prepare(&self, store: &Arc<NearStore>, left: Duration) {
        let slot = self.slot(store);
        let changed = slot.changed.notified();
        slot.open(&self.channel);
        let wait = match *slot.state.lock() {
            SlotState::Opening(_, since) => OPENING_WAIT.saturating_sub(since.elapsed()),
            _ => Duration::ZERO,
        };
        if !wait.is_zero() {
            let _ = tokio::time::timeout(wait.min(left / 4), changed).await;
        }
    }

    fn slot(&self, store: &Arc<NearStore>) -> Arc<StreamSlot> {
        let mut slots = self.slots.lock();
        let is_own = |of: &TrackedFor| std::ptr::eq(of.store.as_ptr(), Arc::as_ptr(store));
        if let Some(slot) = slots
            .iter()
            .find(|slot| slot.tracked_for.iter().any(is_own))
        {
            return slot.clone();
        }
        let is_in_use = |of: &TrackedFor| of.store.strong_count() > 0;
        slots.retain(|slot| slot.tracked_for.iter().any(is_in_use));
        let slot = Arc::new(StreamSlot {
            tracked_for: Some(TrackedFor {
                store: Arc::downgrade(store),
                takes_large: self.takes_large,
            }),
            ..StreamSlot::default()
        });
        slots.push(slot.clone());
        slot
    }
}

impl Drop for TrackedStreams {
    /// Ends the streams, whose syncs would keep the connection open.
    fn drop(&mut self) {
        for slot in self.slots.get_mut() {
            let stream = match &*slot.state.lock() {
                SlotState::Opening(stream, _) | SlotState::Open(stream) => stream.clone(),
                _ => continue,
            };
            slot.retire(&stream, SlotState::default());
        }
    }
}

impl TrackedFor {
    /// Starts to track after the node's first response, or retires the stream if that is not possible.
    pub(super) fn follow(
        &self,
        slot: &StreamSlot,
        stream: &Arc<ExchangeStream>,
    ) -> Option<Follower> {
        let mut calls = stream.0.lock();
        calls.is_tracked = true;
        calls.takes_large = self.takes_large;
        let can_track = calls.version >= TRACKING_VERSION;
        drop(calls);
        let Some(store) = self.store.upgrade().filter(|_| can_track) else {
            let until = now() + UPGRADE_CHECK_DELAY;
            slot.retire(stream, SlotState::InBackoff { until });
            return None;
        };
        let feed = StreamFeed::new(&store);
        let mut syncs = tokio::time::interval(feed.sync_interval());
        syncs.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Some(Follower { feed, syncs })
    }
}

impl Follower {
    /// Waits for the next message, and sends the syncs that become due meanwhile.
    pub(super) async fn next_message(
        &mut self,
        slot: &StreamSlot,
        stream: &Arc<ExchangeStream>,
        messages: &mut Streaming<v1::ExchangeResponse>,
    ) -> Result<Option<v1::ExchangeResponse>, Status> {
        loop {
            tokio::select! {
                biased;
                _ = self.syncs.tick() => self.sync(slot, stream),
                message = messages.message() => return message,
            }
        }
    }

    fn sync(&self, slot: &StreamSlot, stream: &Arc<ExchangeStream>) {
        let Some(syncs) = self.feed.syncs() else {
            return slot.retire(stream, SlotState::default());
        };
        for sync in syncs {
            // The feed takes the proof from the reply's message, so no caller waits for the reply.
            let left = self.feed.sync_interval();
            slot.send(stream, Call::Sync(sync), String::new(), left, None);
        }
    }
}
