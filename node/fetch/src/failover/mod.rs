//! Failover mode: after `failover.after` without a leader, a node fetches a shard's keys itself.
//!
//! Its flights share the queues, limits and backoff of a leader's. Their results go to an in-memory
//! overlay instead of the log, and so do the circuit breaker's verdicts. An overlay entry hides the
//! stored one only while the mode lasts and its key has no newer change, so it never hides a later
//! write. When a leader returns, the node hands its results back.
//!
//! The overlay also holds the proxies' pending fills, which need no failover mode.
//!
//! A shard that the node does not hold enters the mode after as long without a response from a holder.
//! Its reads and flights then run on a [stand-in](NodeContext::stand_in). Their results belong to that
//! outage alone. No revision orders them against the shard's writes, so they are never handed back.

pub(crate) mod handback;
mod notices;
mod outdated;
mod overlay;
mod pending;

use std::{
    collections::{BTreeSet, HashMap},
    io,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use holdfast_proto::{Key, Revision, ShardId};
use holdfast_raft::{Replica, View, task};
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

pub(crate) use self::overlay::Committer;
pub use self::overlay::PendingFill;
use self::{
    outdated::OutdatedEntries,
    overlay::{Overlaid, Overlay, Owner},
};
use crate::{
    context::{NO_TERM, NodeContext, UnheldOutage},
    queues::FetchQueues,
    verdicts::Breakers,
};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How often an idle node with placement looks for shards whose holders are silent.
const ROUTE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// By default, the overlay takes the memory limit divided by this.
const OVERLAY_SHARE: usize = 32;

/// Node-local fetch state for failover mode.
pub struct Failover {
    node: Arc<NodeContext>,
    overlay: Overlay,
    outdated: RwLock<OutdatedEntries>,
    /// Whether `outdated` has an outage, so that other reads take no lock.
    has_outage: AtomicBool,
    /// Wakes the handback.
    work_added: Notify,
    /// For each shard: the last monotonic time at which its replica was cut off, and its revision then.
    cuts: Mutex<HashMap<ShardId, (Duration, Revision)>>,
    /// For each shard, the number of tasks that retry its purges.
    purging: Mutex<HashMap<ShardId, usize>>,
}

impl Failover {
    pub(crate) fn new(node: Arc<NodeContext>) -> Self {
        Self {
            node,
            overlay: Overlay::default(),
            outdated: RwLock::default(),
            has_outage: AtomicBool::new(false),
            work_added: Notify::new(),
            cuts: Mutex::default(),
            purging: Mutex::default(),
        }
    }

    /// Returns the overlay's entry for a key, which takes the place of the stored one. It may have
    /// expired.
    pub fn overlaid(&self, replica: &Replica, key: &Key) -> Option<View> {
        if let Some(route) = self.node.stands_in_for(replica, key) {
            let owner = Owner::Unheld(self.node.unheld_outage(route)?);
            // The stand-in's writes are to other keys, so the entry is current at each of its revisions.
            let view = self.overlay.get(owner, key)?.fill.view.clone();
            let view = view.changed_in(replica.applied().revision);
            return Some(match self.notified_since(replica, key, &view) {
                Some(at) => view.invalidated(at),
                None => view,
            });
        }
        if !self.node.is_failing_over(replica) {
            return None;
        }
        Some(self.pending(replica, key)?.view.clone())
    }

    /// Returns the entry that a flight of `term` would replace.
    pub(crate) async fn entry_to_refresh(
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

    /// Returns a shard's revision at the end of its last cut, if that was less than `within` ago.
    pub fn recent_cut(&self, shard: ShardId, within: Duration) -> Option<Revision> {
        let (at, revision) = *self.cuts.lock().get(&shard)?;
        (self.node.clock.monotonic() < at + within).then_some(revision)
    }

    /// Returns whether this node may still run a flight of `term`.
    pub(crate) fn may_fetch_in(&self, replica: &Replica, key: &Key, term: u64) -> bool {
        if term == NO_TERM {
            self.node.is_key_failing_over(replica, key)
        } else {
            replica.leads() == Some(term)
        }
    }

    /// Puts an entry that was fetched without a leader into the overlay. Returns false if it is larger than
    /// the whole overlay.
    pub(crate) fn put_in_overlay(
        &self,
        replica: &Replica,
        key: &Key,
        fill: Arc<PendingFill>,
    ) -> bool {
        let revision = fill.view.changed();
        let insert = |owner| self.insert(owner, key, fill, Committer::Nobody);
        if let Some(route) = self.node.stands_in_for(replica, key) {
            let outage = self.node.unheld_outage(route);
            return outage.map(Owner::Unheld).is_none_or(insert);
        }
        let is_kept = insert(Owner::Replica(replica.shard()));
        // Last, so that an entry that arrives just after its shard's handback gets another.
        if self.node.is_failing_over(replica) {
            self.note_outage(replica, revision);
        }
        is_kept
    }

    fn insert(
        &self,
        owner: Owner,
        key: &Key,
        fill: Arc<PendingFill>,
        committer: Committer,
    ) -> bool {
        let overlaid = Overlaid {
            owner,
            committer,
            fill,
        };
        let is_kept = self.overlay.insert(key, overlaid, self.overlay_bytes_max());
        if committer != Committer::Call {
            self.work_added.notify_one();
        }
        is_kept
    }

    fn overlay_bytes_max(&self) -> usize {
        match self.node.rules.load().policy_set().node.failover.max_bytes {
            Some(bytes) => usize::try_from(bytes).unwrap_or(usize::MAX),
            None => self.node.replicas.memory_budget().limit / OVERLAY_SHARE,
        }
    }

    /// Drops the flights and the entries of the outages that have ended.
    fn forget_unheld_except(&self, lasting: &[UnheldOutage], queues: &FetchQueues) {
        // The readers of the other outages start their flights again.
        let leader = self.node.replicas.first().and_then(|first| first.leader());
        queues.end_flights(0, leader.filter(|it| it.is_self).map(|it| it.term));
        self.overlay.retain(|_, entry| match entry.owner {
            Owner::Replica(_) => true,
            Owner::Unheld(outage) => lasting.contains(&outage),
        });
    }

    /// Reports shards that enter or leave the mode.
    pub(crate) async fn follow_mode(&self, queues: &FetchQueues, breakers: &Breakers) {
        let (mut active, mut unheld) = (BTreeSet::new(), Vec::new());
        let mut reconfigured = self.node.reconfigured.subscribe();
        loop {
            task::until_next(CHECK_INTERVAL).await;
            reconfigured.mark_unchanged();
            let delay = self.node.rules.load().policy_set().node.failover.after;
            let follows_routes = delay.is_some() && self.node.replicas.is_placed();
            let mut routes = self.node.replicas.routes().iter();
            let mut lacks_leader = follows_routes && routes.any(|it| it.unserved_since().is_some());
            let was_active = std::mem::take(&mut active);
            for replica in self.node.replicas.held().iter() {
                lacks_leader |= replica.watch_leader().borrow().is_none();
                replica.set_leader_wait(delay);
                let revision = replica.applied().revision;
                if replica.cut_off_for().is_some() {
                    let now = self.node.clock.monotonic();
                    self.cuts.lock().insert(replica.shard(), (now, revision));
                }
                if self.node.is_failing_over(replica) {
                    self.note_outage(replica, revision);
                    active.insert(replica.shard());
                }
            }
            let were_unheld = std::mem::replace(&mut unheld, self.node.unheld_outages());
            if were_unheld.iter().any(|outage| !unheld.contains(outage)) {
                self.forget_unheld_except(&unheld, queues);
            }
            active.extend(unheld.iter().map(|outage| outage.shard));
            for &shard in active.difference(&was_active) {
                tracing::warn!(
                    shard,
                    "entering failover mode: without a leader, reads may be stale and fetched values are not stored"
                );
                // A former leader's flights cannot commit, and would block their keys.
                queues.end_flights(shard, Some(NO_TERM));
                self.node.metrics.failover_active(shard, true);
            }
            for &shard in was_active.difference(&active) {
                tracing::info!(shard, "leaving failover mode");
                self.node.metrics.failover_active(shard, false);
            }
            if active != was_active {
                self.node.reconfigured.send_replace(());
            }
            if active.is_empty() {
                breakers.clear_kept_verdicts();
            }
            let bytes = self.overlay.leaderless_bytes();
            self.node.metrics.failover_overlay_bytes(bytes);
            if !lacks_leader && active.is_empty() {
                tokio::select! {
                    _ = reconfigured.changed() => {}
                    () = task::until_next(ROUTE_CHECK_INTERVAL), if follows_routes => {}
                }
            }
        }
    }
}
