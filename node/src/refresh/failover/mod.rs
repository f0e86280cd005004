//! Failover mode: after `failover.after` without a leader, a node fetches a shard's keys itself.
//!
//! Its flights share the queues, limits and backoff of a leader's. Their results go to an in-memory
//! overlay instead of the log, and so do the circuit breaker's verdicts. An overlay entry hides the
//! stored one only while the mode lasts and the shard stays at the revision of its fetch, so it never
//! hides a later write. When a leader returns, the node hands its results back.

mod handback;
mod notices;
mod outdated;
mod overlay;

use std::{
    collections::{BTreeSet, HashMap},
    io,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use holdfast_proto::{Key, peer::UpstreamRecord, timeline::after};
use holdfast_raft::{InMemory, Replica, View, task};
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use self::{outdated::OutdatedEntries, overlay::Overlay};
use super::{
    Failure, Need, Refresher,
    breaker::{BreakerVerdict, open_for},
    fetch::queue::{FetchCause, FetchQueue, FlightRequest},
};
use crate::policy::{Policy, millis};

/// The term of a flight in failover mode. Every leader's term is higher, so its flights take over.
pub(super) const NO_TERM: u64 = 0;

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// By default, the overlay takes the memory limit divided by this.
const OVERLAY_SHARE: usize = 32;

/// Node-local fetch state for failover mode.
#[derive(Default)]
pub(super) struct FailoverState {
    overlay: Overlay,
    outdated: RwLock<OutdatedEntries>,
    /// Whether `outdated` has an outage, so that other reads take no lock.
    has_outage: AtomicBool,
    outage_noted: Notify,
    /// This node's circuit breaker verdicts that could not be replicated, by upstream.
    breakers: Mutex<HashMap<String, UpstreamRecord>>,
}

impl Refresher {
    /// Returns whether this node serves the replica's shard in failover mode.
    #[inline]
    pub(crate) fn is_failing_over(&self, replica: &Replica) -> bool {
        replica.leaderless_for().is_some_and(|leaderless| {
            let delay = self.rules.load().policy_set().node.failover.after;
            delay.is_some_and(|delay| leaderless >= delay) && replica.is_in_service()
        })
    }

    /// Returns the overlay's entry for a key, which takes the place of the stored one. It may have
    /// expired.
    pub(crate) fn overlaid(&self, replica: &Replica, key: &Key) -> Option<View> {
        if !self.is_failing_over(replica) {
            return None;
        }
        let view = self.failover.overlay.get(key)?;
        (view.changed() == replica.applied().revision)
            .then(|| self.with_known_changes(replica, key, view))
    }

    /// Refreshes a due value into the overlay, in the background. Returns the key's last failure.
    pub(crate) fn refresh_into_overlay(
        self: &Arc<Self>,
        key: &Key,
        view: &View,
        policy: &Policy,
    ) -> Option<Failure> {
        let replica = &self.replica_of(key)?;
        let queue = self.queue(&policy.upstream);
        if !self.is_refreshing(key, policy) && !self.is_failing(replica, key, Some(view), policy) {
            let request = FlightRequest {
                key,
                replica,
                term: NO_TERM,
                rank: policy.rank(FetchCause::Requested),
                need: Need::IfDue,
                due_since: Some(view.timeline().due_at()),
            };
            drop(self.join_queue(&queue, request));
        }
        queue.gate.failures.last(key, Some(view))
    }

    /// Refetches a key that its upstream reported as changed into the overlay, if it has an entry.
    pub(super) fn refetch_into_overlay(
        self: &Arc<Self>,
        replica: &Arc<Replica>,
        key: &Key,
        policy: &Policy,
    ) {
        if matches!(replica.in_memory(key), InMemory::Absent)
            && self.overlaid(replica, key).is_none()
        {
            return;
        }
        let request = FlightRequest {
            key,
            replica,
            term: NO_TERM,
            rank: policy.rank(FetchCause::Requested),
            need: Need::Newest,
            due_since: Some(replica.now()),
        };
        drop(self.join_queue(&self.queue(&policy.upstream), request));
    }

    /// Returns the entry that a flight of `term` would replace.
    pub(super) async fn entry_to_refresh(
        &self,
        replica: &Replica,
        key: &Key,
        term: u64,
    ) -> io::Result<Option<View>> {
        if term != NO_TERM {
            return replica.peek(key).await;
        }
        match self.overlaid(replica, key) {
            Some(view) => Ok(Some(view)),
            // With its value, which a revalidation copies into the overlay.
            None => {
                let stored = replica.read(key).await?;
                Ok(stored.map(|view| self.with_known_changes(replica, key, view)))
            }
        }
    }

    /// Returns whether this node may still run a flight of `term`.
    pub(super) fn may_fetch_in(&self, replica: &Replica, term: u64) -> bool {
        if term == NO_TERM {
            self.is_failing_over(replica)
        } else {
            replica.leads() == Some(term)
        }
    }

    /// Puts an entry into the overlay. Returns false if it is larger than the whole overlay.
    pub(super) fn put_in_overlay(&self, replica: &Replica, key: &Key, view: View) -> bool {
        let (overlay, revision) = (&self.failover.overlay, view.changed());
        let is_kept = overlay.insert(replica.shard(), key, view, self.overlay_bytes_max());
        // Last, so that an entry that arrives just after its shard's handback gets another.
        self.note_outage(replica, revision);
        is_kept
    }

    fn overlay_bytes_max(&self) -> usize {
        match self.rules.load().policy_set().node.failover.max_bytes {
            Some(bytes) => usize::try_from(bytes).unwrap_or(usize::MAX),
            None => self.replicas.memory_budget().limit / OVERLAY_SHARE,
        }
    }

    /// Returns this node's last verdict on an upstream, if it could not be replicated.
    pub(super) fn kept_verdict(&self, name: &str) -> Option<UpstreamRecord> {
        self.failover.breakers.lock().get(name).cloned()
    }

    /// Records a breaker's verdict in memory, while the shard that should hold it has no leader.
    pub(super) fn keep_verdict(&self, queue: &FetchQueue, verdict: BreakerVerdict) {
        let (name, now) = (queue.upstream().to_string(), self.now());
        let mut breakers = self.failover.breakers.lock();
        let record = breakers.entry(name).or_default();
        match (verdict, queue.gate.breaker()) {
            (BreakerVerdict::Opens, Some(settings)) => {
                if record.probe_at_ms == 0 {
                    record.failing_since_ms = now;
                }
                let failing_ms = now.saturating_sub(record.failing_since_ms);
                let open = open_for(&settings, Duration::from_millis(failing_ms));
                record.probe_at_ms = after(now, millis(open));
            }
            _ => *record = UpstreamRecord::default(),
        }
    }

    /// Reports shards that enter or leave the mode.
    pub(super) async fn follow_failover(self: Arc<Self>) {
        let mut active = BTreeSet::new();
        let mut reconfigured = self.reconfigured.subscribe();
        loop {
            task::until_next(CHECK_INTERVAL).await;
            reconfigured.mark_unchanged();
            let delay = self.rules.load().policy_set().node.failover.after;
            let mut lacks_leader = false;
            let was_active = std::mem::take(&mut active);
            for replica in self.replicas.held().iter() {
                lacks_leader |= replica.watch_leader().borrow().is_none();
                replica.set_leader_wait(delay);
                let revision = replica.applied().revision;
                if self.is_failing_over(replica) {
                    self.note_outage(replica, revision);
                    active.insert(replica.shard());
                }
            }
            for &shard in active.difference(&was_active) {
                tracing::warn!(
                    shard,
                    "entering failover mode: without a leader, reads may be stale and fetched values are not stored"
                );
                // A former leader's flights cannot commit, and would block their keys.
                self.end_flights(shard, Some(NO_TERM));
                self.metrics.failover_active(shard, true);
            }
            for &shard in was_active.difference(&active) {
                tracing::info!(shard, "leaving failover mode");
                self.metrics.failover_active(shard, false);
            }
            if active != was_active {
                self.reconfigured.send_replace(());
            }
            let FailoverState {
                overlay, breakers, ..
            } = &self.failover;
            let first = self.breaker_replica();
            if active.is_empty() && first.is_none_or(|first| first.leaderless_for().is_none()) {
                breakers.lock().clear();
            }
            self.metrics.failover_overlay_bytes(overlay.bytes());
            if !lacks_leader && active.is_empty() {
                let _ = reconfigured.changed().await;
            }
        }
    }
}
