//! Decides whether the voters' disks can accept values, and moves leadership off a full disk.
//!
//! One voter over its `storage.max_bytes` blocks new values everywhere, because they would not be
//! durable there. A full file system is a local fault: values are accepted while a quorum has free
//! space, and a leader on a full disk transfers leadership. Eviction follows the same rule.

use std::{sync::atomic::Ordering, time::Duration};

use holdfast_proto::peer::Header;

use crate::{
    replica::{Replica, admission::quota::REPLACE_PERCENT},
    storage::space::quorum_capacity,
    transport::PeerView,
};

const FULL_PERMILLE: u32 = 1000;
/// How long a voter's disk report is valid, so that a dead voter does not block writes.
const REPORT_COUNTS_FOR: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DiskStatus {
    HasRoom,
    /// It has reached `storage.max_bytes`.
    OverLimit,
    /// Its file system is full.
    Full,
    /// There is no recent report.
    Unknown,
}

impl DiskStatus {
    fn of(is_over_limit: bool, file_system_is_full: bool) -> Self {
        match (is_over_limit, file_system_is_full) {
            (_, true) => Self::Full,
            (true, false) => Self::OverLimit,
            (false, false) => Self::HasRoom,
        }
    }

    /// Drops a report of an exceeded quota once its voter is unreachable. The voter cannot report the
    /// space that eviction frees, and writes would stop waiting before the report expires.
    fn unless_outdated(self, is_unreachable: impl FnOnce() -> bool) -> Self {
        if self == Self::OverLimit && is_unreachable() {
            Self::Unknown
        } else {
            self
        }
    }
}

/// Returns true if values can be stored, given the disks of all voters.
fn accept_values(disks: &[DiskStatus]) -> bool {
    let count = |of: DiskStatus| disks.iter().filter(|disk| **disk == of).count();
    let quorum = disks.len() / 2 + 1;
    count(DiskStatus::OverLimit) == 0
        && (count(DiskStatus::Full) == 0 || count(DiskStatus::HasRoom) >= quorum)
}

impl Replica {
    /// Returns the logical bytes of all shards above which eviction starts, once a voter has
    /// estimated that. Only the leader has the reports of all voters.
    pub fn disk_capacity(&self) -> Option<u64> {
        let capacity = |voter| {
            if voter == self.node_id() {
                return Some(self.peers.disk_capacity());
            }
            self.recent_view(voter)?;
            self.peers.reported_capacity(self.shard, voter)
        };
        let voters: Vec<_> = self.voters().into_iter().filter_map(capacity).collect();
        let file_systems = voters.iter().map(|voter| voter.file_system_bytes);
        let quotas = voters.iter().map(|voter| voter.quota_bytes);
        let known = quotas.filter(|&bytes| bytes > 0);
        known.chain(quorum_capacity(file_systems.collect())).min()
    }

    /// Returns true if the voters are at most a little over their quotas, and a quorum of their file
    /// systems has space.
    pub(crate) fn takes_replacements(&self) -> bool {
        let limit = REPLACE_PERCENT as u32 * 10;
        let voters = self.voters().into_iter();
        let disks: Vec<_> = voters.map(|voter| self.disk_under(voter, limit)).collect();
        accept_values(&disks)
    }

    /// Returns true if the disk reports known here rule out new values. Deletes and sweeps continue.
    pub fn disk_full(&self) -> bool {
        let disks: Vec<DiskStatus> = self
            .voters()
            .into_iter()
            .map(|voter| self.disk_of(voter))
            .collect();
        !accept_values(&disks)
    }

    /// Returns true if Sets through this node are refused because disks are full. Only the leader
    /// receives all disk reports, so followers adopt its decision.
    pub fn refuses_values(&self) -> bool {
        self.refuses_values.load(Ordering::Relaxed)
    }

    /// Recomputes `refuses_values`, unless another node leads.
    pub(crate) fn update_disk_decision(&self) {
        let expects_space = self.expects_disk_space();
        if self.leader().is_none_or(|leader| leader.is_self) {
            self.refuses_values
                .store(!expects_space && self.disk_full(), Ordering::Relaxed);
        }
    }

    /// Adopts the decision in the leader's heartbeat.
    pub(crate) fn adopt_disk_decision(&self, header: Option<&Header>) {
        if let Some(header) = header {
            self.refuses_values
                .store(header.refuses_values, Ordering::Relaxed);
        }
    }

    /// Transfers leadership if this leader's disk is full and the other voters can do without it.
    pub(crate) async fn hand_over_for_space(&self) {
        let me = self.peers.identity().node_id;
        let leads = self.leader().is_some_and(|leader| leader.is_self);
        if !leads || self.disk_of(me) != DiskStatus::Full || self.disk_full() {
            return;
        }
        let furthest = self
            .voters()
            .into_iter()
            .filter(|&voter| voter != me && self.disk_of(voter) == DiskStatus::HasRoom)
            .max_by_key(|&voter| {
                self.peers
                    .view(self.shard, voter)
                    .map(|view| view.applied_index)
            });
        if let Some(to) = furthest {
            tracing::warn!(
                shard = self.shard,
                to,
                "the disk is full; transferring leadership to a voter with free space"
            );
            self.offer_leadership(to).await;
        }
    }

    /// Returns true if a voter last reported free space and no divergence.
    pub(crate) fn is_fit_to_lead(&self, voter: u64) -> bool {
        let view = self.peers.view(self.shard, voter);
        view.is_some_and(|view| !view.diverged) && self.disk_of(voter) == DiskStatus::HasRoom
    }

    fn disk_of(&self, voter: u64) -> DiskStatus {
        self.disk_under(voter, FULL_PERMILLE)
    }

    fn disk_under(&self, voter: u64, limit_permille: u32) -> DiskStatus {
        let of = |used, is_full| DiskStatus::of(used >= limit_permille, is_full);
        if voter == self.node_id() {
            return of(
                self.peers.disk_used_permille(),
                self.peers.file_system_is_full(),
            );
        }
        self.recent_view(voter).map_or(DiskStatus::Unknown, |view| {
            of(view.disk_used_permille, view.file_system_is_full)
                .unless_outdated(|| self.peers.link_is_down(voter))
        })
    }

    fn recent_view(&self, voter: u64) -> Option<PeerView> {
        let now = self.clock.monotonic();
        let view = self.peers.view(self.shard, voter)?;
        (now.saturating_sub(view.heard_at) < REPORT_COUNTS_FOR).then_some(view)
    }
}

#[cfg(test)]
mod tests {
    use super::{
        DiskStatus::{Full, HasRoom, OverLimit, Unknown},
        *,
    };

    #[test]
    fn one_small_file_system_does_not_shrink_the_cache() {
        assert_eq!(quorum_capacity(vec![5, 900, 800]), Some(800));
        assert_eq!(quorum_capacity(vec![5, 900]), Some(5));
        assert_eq!(quorum_capacity(vec![0, 700, 0]), Some(700));
        assert_eq!(quorum_capacity(vec![0]), None);
    }

    #[test]
    fn unreachable_voter_over_its_quota_blocks_nothing() {
        for is_down in [false, true] {
            let disks = [HasRoom, HasRoom, OverLimit.unless_outdated(|| is_down)];
            assert_eq!(accept_values(&disks), is_down);
        }
        assert_eq!(Full.unless_outdated(|| true), Full);
    }

    #[test]
    fn values_need_quorum_space_and_no_exceeded_quota() {
        for (disks, taken) in [
            (&[HasRoom][..], true),
            (&[Full], false),
            (&[OverLimit], false),
            (&[HasRoom, HasRoom, HasRoom], true),
            (&[HasRoom, Unknown, Unknown], true),
            (&[Full, HasRoom, HasRoom], true),
            (&[Full, HasRoom, Unknown], false),
            (&[Full, Full, HasRoom], false),
            (&[Full, Full, Full], false),
            (&[OverLimit, HasRoom, HasRoom], false),
            (&[Full, OverLimit, HasRoom, HasRoom, HasRoom], false),
            (&[Full, Full, HasRoom, HasRoom, HasRoom], true),
        ] {
            assert_eq!(accept_values(disks), taken, "{disks:?}");
        }
    }
}
