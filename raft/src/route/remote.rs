//! What the other nodes report about one shard, and the holders and the leader that follow from it.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use arc_swap::{ArcSwap, ArcSwapOption};
use holdfast_proto::{ShardId, peer::ShardReport};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::freshness::{Freshness, LagHistory};
use crate::{
    consensus::{leadership::Leader, proposer::queue::CutOffSignal},
    replica::{CUT_OFF_AFTER, LEADER_WAIT_MAX, RemoteWriter, Replica},
    runtime::task::Tasks,
};

pub(super) struct RemoteShard {
    known: Mutex<HolderTable>,
    holders: ArcSwap<Arc<[u64]>>,
    furthest: ArcSwapOption<ShardReport>,
    leader: watch::Sender<Option<Leader>>,
    is_cut_off: watch::Sender<bool>,
    writer: OnceLock<RemoteWriter>,
}

/// The holders of a remote shard, as they last reported. Instants are monotonic.
struct HolderTable {
    by_node: BTreeMap<u64, Holder>,
    leaderless_since: Option<Duration>,
    unreachable_since: Option<Duration>,
    /// Unlike `unreachable_since`, it also runs while only replicas without the data respond.
    unserved_since: Option<Duration>,
}

/// Another node's replica.
struct Holder {
    report: Arc<ShardReport>,
    rank: HolderRank,
    history: LagHistory,
}

/// Orders the holders for reads, best first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HolderRank {
    pub(super) is_silent: bool,
    pub(super) has_failed: bool,
    /// [`RemoteShard::record`] derives it from the holder's reports.
    pub(super) freshness: Freshness,
    pub(super) is_outside_target: bool,
    pub(super) is_in_other_region: bool,
    /// A replica without a leader falls behind.
    pub(super) lacks_leader: bool,
    pub(super) is_in_other_zone: bool,
    /// Spreads the readers of a shard over equal holders.
    pub(super) spread: u64,
}

impl RemoteShard {
    pub(super) fn new(now: Duration) -> Self {
        Self {
            known: Mutex::new(HolderTable {
                by_node: BTreeMap::new(),
                leaderless_since: Some(now),
                unreachable_since: None,
                unserved_since: None,
            }),
            holders: ArcSwap::from_pointee(Arc::from([])),
            furthest: ArcSwapOption::empty(),
            leader: watch::Sender::new(None),
            is_cut_off: watch::Sender::new(false),
            writer: OnceLock::new(),
        }
    }

    /// Starts forwarding writes, with the timeouts of `first`.
    pub(super) fn start(&self, shard: ShardId, first: &Replica, tasks: &Tasks) {
        self.writer.get_or_init(|| {
            let cut_off = CutOffSignal(self.is_cut_off.subscribe());
            RemoteWriter::start(
                first.forwarding(),
                shard,
                self.leader.subscribe(),
                &cut_off,
                tasks,
            )
        });
    }

    pub(super) fn writer(&self) -> Option<&RemoteWriter> {
        self.writer.get()
    }

    pub(super) fn holders(&self) -> Arc<[u64]> {
        Arc::clone(&self.holders.load())
    }

    /// Returns the nodes that have reported a replica, whether or not it serves.
    pub(super) fn reporters(&self) -> Vec<u64> {
        self.known.lock().by_node.keys().copied().collect()
    }

    pub(super) fn furthest(&self) -> Option<Arc<ShardReport>> {
        self.furthest.load_full()
    }

    pub(super) fn report_of(&self, node: u64) -> Option<Arc<ShardReport>> {
        let known = self.known.lock();
        let holder = known.by_node.get(&node)?;
        (!holder.rank.is_silent).then(|| holder.report.clone())
    }

    pub(super) fn leader(&self) -> Option<Leader> {
        *self.leader.borrow()
    }

    pub(super) async fn leader_changed(&self) {
        // The sender lives as long as `self`.
        let _ = self.leader.subscribe().changed().await;
    }

    pub(super) fn cut_off_for(&self, now: Duration) -> Option<Duration> {
        let is_cut_off = *self.is_cut_off.borrow();
        let since = self.known.lock().leaderless_since;
        Some(now.saturating_sub(since.filter(|_| is_cut_off)?))
    }

    pub(super) fn unserved_since(&self) -> Option<Duration> {
        self.known.lock().unserved_since
    }

    /// Returns the freshness of each holder that responds.
    pub(super) fn freshness(&self) -> BTreeMap<u64, Freshness> {
        let known = self.known.lock();
        let holders = known.by_node.iter();
        let serving = holders.filter(|(_, it)| it.report.is_serving && !it.rank.is_silent);
        serving.map(|(&id, it)| (id, it.rank.freshness)).collect()
    }

    /// Records a node's replica, or with `None` that it has none.
    pub(super) fn record(
        &self,
        node: u64,
        replica: Option<(ShardReport, HolderRank)>,
        lease: Duration,
        now: Duration,
    ) {
        let mut known = self.known.lock();
        let last = known.by_node.remove(&node);
        if let Some((report, mut rank)) = replica {
            let mut history = last.map(|it| it.history).unwrap_or_default();
            // A replica that has yet to serve is expected to lag.
            if report.is_serving {
                rank.freshness = history.observe(&report, lease, now);
            }
            let report = Arc::new(report);
            known.by_node.insert(
                node,
                Holder {
                    report,
                    rank,
                    history,
                },
            );
        }
        self.publish(&mut known, now);
    }

    /// Records that a node did not respond. Its last report still says where the shard was.
    pub(super) fn silence(&self, node: u64, now: Duration) {
        let mut known = self.known.lock();
        if let Some(holder) = known.by_node.get_mut(&node) {
            holder.rank.is_silent = true;
            holder.history = LagHistory::Suspect;
        }
        self.publish(&mut known, now);
    }

    pub(super) fn suspect(&self, node: u64) {
        let mut known = self.known.lock();
        if let Some(holder) = known.by_node.get_mut(&node) {
            holder.rank.has_failed = true;
            if holder.history == LagHistory::Trusted {
                holder.history = LagHistory::Doubted;
            }
            self.holders.store(Arc::new(known.holders()));
        }
    }

    fn publish(&self, known: &mut HolderTable, now: Duration) {
        self.holders.store(Arc::new(known.holders()));
        let reports = known.by_node.values().map(|holder| &holder.report);
        let furthest = reports
            .filter(|report| report.is_serving)
            .max_by_key(|report| (report.applied_index, report.stored_bytes.is_some()));
        if let Some(furthest) = furthest {
            self.furthest.store(Some(furthest.clone()));
        }

        let leader = known.leader();
        let since = |holds: bool, since: Option<Duration>| holds.then(|| since.unwrap_or(now));
        known.leaderless_since = since(leader.is_none(), known.leaderless_since);
        let is_unreachable = known.responding().next().is_none();
        known.unreachable_since = since(is_unreachable, known.unreachable_since);
        let is_unserved = !known.responding().any(|report| report.is_serving);
        known.unserved_since = since(is_unserved, known.unserved_since);
        let has_lasted = |since: Option<Duration>, time| since.is_some_and(|at| now >= at + time);
        let is_cut_off = has_lasted(known.leaderless_since, LEADER_WAIT_MAX)
            || has_lasted(known.unreachable_since, CUT_OFF_AFTER);
        self.leader
            .send_if_modified(|known| std::mem::replace(known, leader) != leader);
        self.is_cut_off
            .send_if_modified(|was| std::mem::replace(was, is_cut_off) != is_cut_off);
    }
}

impl HolderTable {
    fn responding(&self) -> impl Iterator<Item = &ShardReport> {
        let responding = self.by_node.values().filter(|it| !it.rank.is_silent);
        responding.map(|holder| &*holder.report)
    }

    fn holders(&self) -> Arc<[u64]> {
        let serving = self.by_node.iter().filter(|(_, it)| it.report.is_serving);
        let mut ranked: Vec<_> = serving.map(|(&id, holder)| (holder.rank, id)).collect();
        ranked.sort_unstable();
        ranked.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns the leader of the latest term that a responding holder names.
    fn leader(&self) -> Option<Leader> {
        let naming = self.responding().filter(|report| report.leader != 0);
        let latest = naming.max_by_key(|report| report.leader_term)?;
        Some(Leader {
            id: latest.leader,
            term: latest.leader_term,
            is_self: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    const LEASE: Duration = Duration::from_millis(300);

    fn holder(
        leader: u64,
        leader_term: u64,
        is_in_other_zone: bool,
    ) -> Option<(ShardReport, HolderRank)> {
        let report = ShardReport {
            is_serving: true,
            leader,
            leader_term,
            lag_ms: Some(0),
            ..ShardReport::default()
        };
        let rank = HolderRank {
            is_in_other_zone,
            ..HolderRank::default()
        };
        Some((report, rank))
    }

    /// Records the lag and the revision of the far holder 1 and the near holder 2. Returns the first choice.
    fn first_after(shard: &RemoteShard, second: u32, reports: [(u64, u64); 2]) -> u64 {
        for (node, (lag_ms, revision)) in (1..).zip(reports) {
            let (mut report, rank) = holder(1, 2, node == 1).unwrap();
            (report.lag_ms, report.revision) = (Some(lag_ms), revision);
            shard.record(node, Some((report, rank)), LEASE, second * SECOND);
        }
        shard.holders()[0]
    }

    #[test]
    fn nearest_responding_holder_comes_first() {
        let shard = RemoteShard::new(Duration::ZERO);
        assert_eq!(first_after(&shard, 1, [(0, 1); 2]), 2);
        shard.suspect(2);
        assert_eq!(*shard.holders(), [1, 2]);
        assert_eq!(first_after(&shard, 2, [(0, 1); 2]), 2);
        shard.suspect(2);
        assert_eq!(first_after(&shard, 3, [(0, 2), (2_000, 1)]), 1);
        shard.record(2, None, LEASE, 4 * SECOND);
        assert_eq!(*shard.holders(), [1]);
    }

    #[test]
    fn near_holder_is_left_only_while_it_is_far_behind() {
        let shard = RemoteShard::new(Duration::ZERO);
        let lags = [2_000, 4_000, 2_000, 50, 2_000, 50, 50, 50, 50, 2_000];
        let first = |(second, lag)| first_after(&shard, second, [(0, 9), (lag, 5)]);
        let firsts = Vec::from_iter((0..).zip(lags).map(first));
        assert_eq!(firsts, [2, 1, 1, 1, 1, 1, 1, 1, 2, 2]);
    }

    #[test]
    fn holder_that_was_silent_must_catch_up_first() {
        let shard = RemoteShard::new(Duration::ZERO);
        assert_eq!(first_after(&shard, 1, [(0, 5); 2]), 2);
        shard.silence(2, 2 * SECOND);
        assert_eq!(first_after(&shard, 3, [(0, 9), (2_000, 5)]), 1);
    }

    #[test]
    fn stale_holders_are_ordered_by_revision_and_then_by_distance() {
        let shard = RemoteShard::new(Duration::ZERO);
        assert_eq!(first_after(&shard, 1, [(9_000, 9), (60_000, 5)]), 1);
        assert_eq!(first_after(&shard, 2, [(9_000, 9), (60_000, 9)]), 2);
    }

    #[test]
    fn leader_is_that_of_the_latest_term() {
        let shard = RemoteShard::new(Duration::ZERO);
        shard.record(1, holder(1, 2, false), LEASE, SECOND);
        shard.record(2, holder(3, 3, false), LEASE, SECOND);
        assert_eq!(shard.leader().map(|leader| leader.id), Some(3));
    }

    #[test]
    fn shard_without_a_responding_holder_is_soon_cut_off() {
        let shard = RemoteShard::new(Duration::ZERO);
        shard.record(1, holder(1, 2, false), LEASE, SECOND);
        shard.silence(1, 2 * SECOND);
        assert_eq!(shard.leader(), None);
        assert_eq!(shard.cut_off_for(2 * SECOND), None);
        shard.silence(1, 4 * SECOND);
        assert_eq!(shard.cut_off_for(4 * SECOND), Some(2 * SECOND));
        assert_eq!(*shard.holders(), [1], "a silent holder is still tried");
    }

    #[test]
    fn only_a_serving_holder_ends_an_outage() {
        let shard = RemoteShard::new(Duration::ZERO);
        shard.record(1, holder(1, 2, false), LEASE, SECOND);
        assert_eq!(shard.unserved_since(), None);
        shard.silence(1, 2 * SECOND);
        shard.record(2, Some(Default::default()), LEASE, 3 * SECOND);
        assert_eq!(shard.unserved_since(), Some(2 * SECOND));
        shard.record(1, holder(0, 0, false), LEASE, 4 * SECOND);
        assert_eq!(shard.unserved_since(), None);
    }
}
