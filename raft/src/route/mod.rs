//! Routes requests to shards. Each shard has one [`Route`], which outlives this node's replicas of it.
//!
//! ```text
//! request ─► route ─► local replica, if it serves
//!                  └► a holder (reads) or the leader (writes), as the peers' reports name them
//! ```
//! Routes come from reports and not from the shard map, so they need no quorum in shard 0. They are
//! hints: a node that no longer serves a shard refuses its requests without applying them.

mod freshness;
mod poll;
mod read;
mod remote;
mod table;
mod write;

use std::{
    borrow::Cow,
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::{ArcSwap, ArcSwapOption, Guard};
use holdfast_proto::{
    Revision, ShardId,
    peer::{Header, ShardReport},
};

pub(crate) use self::table::RouteTable;
use self::{
    freshness::{Freshness, is_far_behind},
    poll::PeerReports,
    remote::RemoteShard,
};
pub use self::{read::Routed, table::HeldReplicas};
use crate::{
    consensus::leadership::Leader,
    replica::{RETRY_PAUSE, Replica},
    runtime::clock::Deadline,
    state::usage::Usage,
    transport::Peers,
};

/// The way from this node to one shard.
pub struct Route {
    shard: ShardId,
    peers: Arc<Peers>,
    /// The replica that was open at startup. Requests borrow it, which takes no reference count.
    initial: OnceLock<Arc<Replica>>,
    /// The same replica, for [`Self::guard`].
    initial_guarded: OnceLock<ArcSwap<Replica>>,
    initial_serves: AtomicBool,
    /// The open replica, whether or not it serves.
    open: ArcSwapOption<Replica>,
    /// The highest log index of this node's former replicas.
    former_index: AtomicU64,
    remote: RemoteShard,
    reports: Arc<PeerReports>,
}

impl Route {
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Returns the replica that serves this node's requests. Without placement there always is one.
    /// With it, there is none while a replica arrives, or once it is [withdrawn](Replica::withdrawn).
    #[inline]
    pub fn local(&self) -> Option<Cow<'_, Arc<Replica>>> {
        if self.initial_serves.load(Ordering::Acquire) {
            return self.initial.get().map(Cow::Borrowed);
        }
        let open = self.open.load_full()?;
        open.is_in_service().then_some(Cow::Owned(open))
    }

    /// Returns a handle to a replica of this route that does not borrow the route. For the initial replica,
    /// it takes no reference count while the thread has few guards.
    #[inline]
    pub fn guard(&self, replica: &Arc<Replica>) -> Guard<Arc<Replica>> {
        let initial = self.initial_guarded.get().map(|initial| initial.load());
        let initial = initial.filter(|initial| Arc::ptr_eq(initial, replica));
        initial.unwrap_or_else(|| Guard::from_inner(replica.clone()))
    }

    /// Returns the other nodes that serve the shard: those that respond first, then those that are
    /// current, and then the nearest. The order is stable, so this node's reads stay with one holder.
    pub fn holders(&self) -> Arc<[u64]> {
        self.remote.holders()
    }

    /// Returns the holders that clients should read from, starting with this node if it is one. Those that
    /// are far behind are left out, unless no other responds.
    pub fn holders_for_clients(&self) -> Vec<u64> {
        let mut is_behind = BTreeMap::new();
        for (id, freshness) in self.remote.freshness() {
            is_behind.insert(id, matches!(freshness, Freshness::Behind(_)));
        }
        let mut ids = self.holders().to_vec();
        if let Some(replica) = self.local() {
            ids.insert(0, replica.node_id());
            is_behind.insert(replica.node_id(), lags(&replica));
        }
        if is_behind.values().any(|is_behind| !is_behind) {
            ids.retain(|id| is_behind.get(id) != Some(&true));
        }
        ids
    }

    /// Another holder that is far behind tells its own clients.
    fn has_lagging_holder(&self) -> bool {
        let mut others = self.remote.freshness().into_values();
        self.local().is_some_and(|replica| lags(&replica))
            || others.any(|it| it == Freshness::Recovering)
    }

    /// Reports that a request to `holder` failed. It comes last until it reports that it is current.
    pub fn holder_failed(&self, holder: u64) {
        self.remote.suspect(holder);
        self.refresh();
    }

    /// Returns the shard's leader, as the local replica or else the holders know it.
    pub fn leader(&self) -> Option<Leader> {
        match self.local() {
            Some(replica) => replica.leader(),
            None => self.remote.leader(),
        }
    }

    /// Resolves once `leader` is no longer known as the shard's leader.
    pub async fn leader_is_gone(&self, leader: Leader) {
        while self.leader() == Some(leader) {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Pauses briefly before a retry, while the holders are asked for news.
    pub async fn next_leader(&self, deadline: &Deadline) {
        if let Some(replica) = self.local() {
            return replica.next_leader(deadline).await;
        }
        self.refresh();
        let pause = deadline.at_most(RETRY_PAUSE);
        let _ = pause.limit(self.remote.leader_changed()).await;
    }

    /// Returns how long the shard has had no leader, once requests have stopped waiting for one.
    pub fn cut_off_for(&self) -> Option<Duration> {
        match self.local() {
            Some(replica) => replica.cut_off_for(),
            None => self.remote.cut_off_for(self.peers.clock().monotonic()),
        }
    }

    /// Returns the monotonic time since which no holder has responded, unless the shard serves here.
    pub fn unserved_since(&self) -> Option<Duration> {
        match self.local() {
            Some(_) => None,
            None => self.remote.unserved_since(),
        }
    }

    /// Returns the time that has passed since [`Self::unserved_since`].
    pub fn unserved_for(&self) -> Option<Duration> {
        let since = self.unserved_since()?;
        Some(self.peers.clock().monotonic().saturating_sub(since))
    }

    /// Returns the latest report of the other holder that is furthest ahead. It is about a second
    /// old, or older if no holder responds.
    pub fn report(&self) -> Option<Arc<ShardReport>> {
        self.remote.furthest()
    }

    /// Returns the shard's feature level, or 0 if no holder has reported it.
    pub fn feature_level(&self) -> u32 {
        match self.local() {
            Some(replica) => replica.feature_level(),
            None => self.report().map_or(0, |report| report.feature_level),
        }
    }

    /// Returns a revision that the shard has reached, or `None` if no holder has reported one.
    pub fn revision(&self) -> Option<Revision> {
        match self.local() {
            Some(replica) => Some(replica.applied().revision),
            None => Some(self.report()?.revision),
        }
    }

    /// Returns the logical size of the shard's entries, once a holder has counted them. Another
    /// holder counts the classes of its own policies.
    pub fn usage(&self) -> Option<Usage> {
        if let Some(replica) = self.local() {
            return replica.usage();
        }
        let report = self.report()?;
        Some(Usage {
            total_bytes: report.stored_bytes?,
            class_bytes: report.class_bytes.clone(),
        })
    }

    /// Returns the bytes under each policy's quota, as counted here or by a responding holder whose
    /// policies have this hash. Other policies have other classes.
    pub fn class_bytes(&self, policy_hash: u64) -> Option<Vec<u64>> {
        let local = self.local().and_then(|replica| replica.usage());
        let local = local.map(|usage| usage.class_bytes);
        local.filter(|bytes| !bytes.is_empty()).or_else(|| {
            let holders = self.holders();
            let reports = holders
                .iter()
                .filter(|&&holder| self.policy_hash_of(holder) == Some(policy_hash))
                .filter_map(|&holder| self.report_of(holder))
                .filter(|report| !report.class_bytes.is_empty());
            let furthest = reports.max_by_key(|report| report.applied_index)?;
            Some(furthest.class_bytes.clone())
        })
    }

    /// Returns true if the shard serves here, or one of its holders responds.
    pub fn is_reachable(&self) -> bool {
        self.local().is_some() || self.holders().iter().any(|&id| self.responds(id))
    }

    /// Returns the hash of a member's policies, from its latest report.
    pub fn policy_hash_of(&self, member: u64) -> Option<u64> {
        self.reports.policy_hash(member)
    }

    /// Returns the header for a request to a peer about this shard.
    pub fn header(&self, to: u64) -> Header {
        self.peers.header(to, self.shard)
    }

    /// Returns the open replica, even if it does not serve.
    pub(crate) fn replica(&self) -> Option<Cow<'_, Arc<Replica>>> {
        self.local()
            .or_else(|| self.open.load_full().map(Cow::Owned))
    }

    /// Returns a member's latest report of this shard, if it responds and has a replica.
    pub(crate) fn report_of(&self, member: u64) -> Option<Arc<ShardReport>> {
        self.remote.report_of(member)
    }

    /// Returns the highest index that any of this node's replicas of the shard has reached.
    pub(crate) fn highest_log_index(&self) -> u64 {
        // In this order, because a replica is recorded as a former one before it is removed.
        let open = self.open.load_full();
        let open = open.map_or(0, |replica| replica.highest_log_index());
        open.max(self.former_index.load(Ordering::Acquire))
    }

    pub(crate) fn note_log_index(&self, index: u64) {
        self.former_index.fetch_max(index, Ordering::AcqRel);
    }

    /// Asks the holders for new reports at once, or all members if none responds.
    pub fn refresh(&self) {
        let holders = self.remote.reporters();
        if holders.iter().any(|&id| self.reports.is_reachable(id)) {
            self.reports.hurry(holders);
        } else {
            self.reports.hurry_all();
        }
    }
}

fn lags(replica: &Replica) -> bool {
    is_far_behind(replica.lag(), replica.pace().lease())
}
