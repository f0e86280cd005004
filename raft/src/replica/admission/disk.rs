//! Decides whether the voters' disks can accept values, and moves leadership off a full disk.
//!
//! One voter over its `storage.max_bytes` blocks new values everywhere, because they would not be
//! durable there. A full file system is a local fault: values are accepted while a quorum has free
//! space, and a leader on a full disk transfers leadership. Eviction follows the same rule.

use std::{sync::Arc, time::Duration};

use crate::{
    replica::{Wiring, group::RaftGroup, leader::Leadership},
    storage::space::quorum_capacity,
};

/// Replacements are accepted up to this share of a quota.
pub(super) const REPLACE_PERCENT: u64 = 120;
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

/// The disk reports of a shard's voters.
pub(crate) struct VoterDisks {
    group: Arc<RaftGroup>,
    leadership: Arc<Leadership>,
}

impl VoterDisks {
    pub(crate) fn new(wiring: &Wiring) -> Self {
        Self {
            group: wiring.group.clone(),
            leadership: wiring.leadership.clone(),
        }
    }

    pub(crate) fn capacity(&self) -> Option<u64> {
        let capacity = |voter| {
            if voter == self.group.node_id() {
                return Some(self.group.peers.disk_capacity());
            }
            self.group.recent_view(voter, REPORT_COUNTS_FOR)?;
            self.group.peers.reported_capacity(self.group.shard, voter)
        };
        let voters = Vec::from_iter(self.group.raft.voter_ids().filter_map(capacity));
        let file_systems = voters.iter().map(|voter| voter.file_system_bytes);
        let quotas = voters.iter().map(|voter| voter.quota_bytes);
        let known = quotas.filter(|&bytes| bytes > 0);
        known.chain(quorum_capacity(file_systems.collect())).min()
    }

    /// Returns true if the voters are at most a little over their quotas, and a quorum of their file
    /// systems has space.
    pub(super) fn accept_replacements(&self) -> bool {
        self.accept_values_under(REPLACE_PERCENT as u32 * 10)
    }

    pub(crate) fn are_full(&self) -> bool {
        !self.accept_values_under(FULL_PERMILLE)
    }

    fn accept_values_under(&self, limit_permille: u32) -> bool {
        let status = |voter| self.status(voter, limit_permille);
        accept_values(&Vec::from_iter(self.group.voters().into_iter().map(status)))
    }

    /// Transfers leadership if this leader's disk is full and the other voters can do without it.
    pub(crate) async fn hand_over_for_space(&self) {
        let status = |voter| self.status(voter, FULL_PERMILLE);
        let leads = self.leadership.leader().is_some_and(|it| it.is_self);
        if !leads || status(self.group.node_id()) != DiskStatus::Full || self.are_full() {
            return;
        }
        let mut voters = self.group.voters();
        voters.retain(|&id| id != self.group.node_id() && status(id) == DiskStatus::HasRoom);
        let progress = |&voter: &u64| self.group.view(voter).map(|view| view.applied_index);
        if let Some(to) = voters.into_iter().max_by_key(progress) {
            tracing::warn!(
                shard = self.group.shard,
                to,
                "the disk is full; transferring leadership to a voter with free space"
            );
            self.leadership.transfer(Some(to), false).await;
        }
    }

    /// Returns true if a voter last reported free space and no divergence.
    pub(crate) fn is_fit_to_lead(&self, voter: u64) -> bool {
        let view = self.group.view(voter);
        view.is_some_and(|view| !view.diverged)
            && self.status(voter, FULL_PERMILLE) == DiskStatus::HasRoom
    }

    fn status(&self, voter: u64, limit_permille: u32) -> DiskStatus {
        let of = |used, is_full| DiskStatus::of(used >= limit_permille, is_full);
        if voter == self.group.node_id() {
            return of(
                self.group.peers.disk_used_permille(),
                self.group.peers.file_system_is_full(),
            );
        }
        let view = self.group.recent_view(voter, REPORT_COUNTS_FOR);
        view.map_or(DiskStatus::Unknown, |view| {
            of(view.disk_used_permille, view.file_system_is_full)
                .unless_outdated(|| self.group.peers.link_is_down(voter))
        })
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
        for (disks, is_accepted) in [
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
            assert_eq!(accept_values(disks), is_accepted, "{disks:?}");
        }
    }
}
