//! Takes the reads of keys to their shard's leader, which refreshes those that are due. Recording a
//! read never blocks.

mod reports;
mod serve;

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use arc_swap::ArcSwap;
use holdfast_eviction::access_times::{AccessTimes, KeyHash, ReadScale, own_key};
use holdfast_policy::{refresh_point::RATED_LIFETIME_MIN, rules::Rules};
use holdfast_proto::{
    Key, ShardId,
    timeline::Millis,
    v1::{self, Origin},
};
use holdfast_raft::{InMemory, Leader, Replica, View};
use holdfast_upstream::directives::millis;
use tokio::sync::{Mutex, mpsc};

use crate::{
    context::NodeContext, due::ROUNDING_MS, flight::Flights, queue::FetchCause,
    scheduler::due::Scheduler,
};

/// Capacity of the channel of keys that local readers found due. Excess keys are dropped, and the
/// next reader requests them again.
const HINTS: usize = 16_384;

pub struct ReadTracker {
    node: Arc<NodeContext>,
    access_times: Arc<AccessTimes>,
    flights: Arc<Flights>,
    scheduler: Arc<Scheduler>,
    /// Whether a policy lets values that clients set be evicted, so that their reads matter.
    evicts_client_values: AtomicBool,
    hints: mpsc::Sender<Key>,
    hint_receiver: Mutex<mpsc::Receiver<Key>>,
    /// By shard, the leader that has received all of this node's access times.
    reported: ArcSwap<HashMap<ShardId, LastReport>>,
}

/// The leader that last received all access times, and its response.
#[derive(Clone, Copy, PartialEq, Eq)]
struct LastReport {
    leader: Leader,
    /// The hash of the leader's policies.
    policy_hash: u64,
}

impl ReadTracker {
    pub(crate) fn new(
        node: &Arc<NodeContext>,
        access_times: &Arc<AccessTimes>,
        flights: &Arc<Flights>,
        scheduler: &Arc<Scheduler>,
    ) -> Self {
        let (hints, hint_receiver) = mpsc::channel(HINTS);
        let evicts_client_values = node.rules.load().policy_set().evicts_client_values().into();
        Self {
            node: node.clone(),
            access_times: access_times.clone(),
            flights: flights.clone(),
            scheduler: scheduler.clone(),
            evicts_client_values,
            hints,
            hint_receiver: Mutex::new(hint_receiver),
            reported: ArcSwap::default(),
        }
    }

    pub(crate) fn apply_rules(&self, rules: &Rules) {
        let evicts = rules.policy_set().evicts_client_values();
        self.evicts_client_values.store(evicts, Ordering::Relaxed);
    }

    /// Records a read of a key without an upstream, if its entry may be evictable.
    #[inline]
    pub fn note_use(&self, key: &Key, view: &View) {
        if self.may_evict(view) {
            self.note_read(key, false, ReadScale::Unscored);
        }
    }

    /// Prepares the CPU's cache for [`Self::note_hit`], if that is likely to record the read.
    #[inline]
    pub fn prefetch(&self, key: &[u8], has_upstream: bool) {
        if has_upstream || self.evicts_client_values.load(Ordering::Relaxed) {
            self.access_times.prefetch(KeyHash::of(key));
        }
    }

    /// Records a read at `now` of an entry that is not due.
    #[inline]
    pub fn note_hit(
        &self,
        replica: &Replica,
        key: &[u8],
        view: &View,
        has_upstream: bool,
        now: Millis,
    ) {
        if has_upstream || self.may_evict(view) {
            let hashed = KeyHash::of(key);
            if !self.access_times.is_repeated(hashed, false) {
                let scale = if has_upstream {
                    ReadScale::of(view)
                } else {
                    ReadScale::Unscored
                };
                self.record_read(replica, hashed, key, false, now, scale);
            }
        }
    }

    #[inline]
    fn may_evict(&self, view: &View) -> bool {
        view.origin() == Origin::Fetched || self.evicts_client_values.load(Ordering::Relaxed)
    }

    /// Records a read of an entry whose key has an upstream. `due` requests its refresh.
    pub fn note_served(&self, key: &Key, view: &View, due: bool) {
        self.note_read(key, due, ReadScale::of(view));
    }

    /// Like [`Self::note_served`], for an answer that may come from another node.
    pub fn note_answer(&self, key: &Key, answer: &v1::Answer, due: bool) {
        let replica = self.node.replica_of(key);
        let lifetime = answer
            .ttl_ms
            .map(|ttl| answer.age_ms.saturating_add_signed(ttl));
        let scale = match replica.map(|replica| replica.in_memory(key)) {
            Some(InMemory::Found(view)) => ReadScale::of(&view),
            _ => lifetime
                .filter(|_| !answer.refresh_due)
                .map_or(ReadScale::UNKNOWN, ReadScale::Lifetime),
        };
        self.note_read(key, due, scale);
    }

    pub(crate) fn note_read(&self, key: &Key, due: bool, scale: ReadScale) {
        let (times, hashed) = (&self.access_times, KeyHash::of(key));
        if times.is_repeated(hashed, due) {
            return;
        }
        let Some(route) = self.node.replicas.route(key) else {
            return;
        };
        // A read that finds the key due must precede the refresh that it triggers, even if both
        // round to the same millisecond.
        let at = |now: Millis| now.saturating_sub(if due { ROUNDING_MS } else { 0 });
        match &route.local() {
            Some(replica) => self.record_read(replica, hashed, key, due, at(replica.now()), scale),
            None => self.queue_report(hashed, key, due, at(self.node.now()), scale),
        }
    }

    fn record_read(
        &self,
        replica: &Replica,
        hashed: KeyHash,
        key: &[u8],
        due: bool,
        at: Millis,
        scale: ReadScale,
    ) {
        if replica.leads().is_none() {
            self.queue_report(hashed, key, due, at, scale);
            return;
        }
        self.access_times.try_record(hashed, at, scale);
        if due
            && let Some(key) = own_key(key)
            && self.hints.try_send(key).is_err()
        {
            self.access_times.drop_one();
        }
    }

    fn queue_report(&self, hashed: KeyHash, key: &[u8], due: bool, at: Millis, scale: ReadScale) {
        let is_urgent = !due
            && matches!(scale, ReadScale::Lifetime(lifetime) if lifetime <= millis(RATED_LIFETIME_MIN));
        if is_urgent {
            self.access_times.try_report_soon(hashed, key, at, scale);
        } else {
            self.access_times.try_report(hashed, key, due, at, scale);
        }
    }

    /// Requests a background refresh, here if this node leads the key's shard, else by a report.
    pub(crate) fn refresh_on_leader(&self, key: &Key) {
        let Some(route) = self.node.replicas.route(key) else {
            return;
        };
        // A report goes to the next leader, which may be this node.
        match route.local() {
            Some(replica) if replica.leads().is_some() => {
                self.flights.request_refresh(key, FetchCause::Requested)
            }
            Some(replica) => self.access_times.report_due(key, replica.now()),
            None => self.access_times.report_due(key, self.node.now()),
        }
    }

    pub(crate) async fn follow_hints(&self) {
        let mut hint_receiver = self.hint_receiver.lock().await;
        while let Some(key) = hint_receiver.recv().await {
            self.refresh_on_leader(&key);
        }
    }

    /// Returns the shard's leader if its last response to a report named other policies than `rules`.
    pub(crate) fn judged_by(&self, replica: &Replica, rules: &Rules) -> Option<Leader> {
        let last = *self.reported.load().get(&replica.shard())?;
        // Check the leader last: that takes a lock, and every miss gets here.
        let differs = last.policy_hash != rules.hash() && replica.leader() == Some(last.leader);
        differs.then_some(last.leader)
    }
}
