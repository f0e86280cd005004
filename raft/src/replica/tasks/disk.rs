//! Decides whether the voters' disks can accept values, and moves leadership off a full disk.
//!
//! One voter over its `storage.max_bytes` blocks new values everywhere, because they would not be
//! durable there. A full file system is a local fault: values are accepted while a quorum has free
//! space, and a leader on a full disk transfers leadership.

use std::{sync::atomic::Ordering, time::Duration};

use holdfast_proto::peer::Header;

use crate::replica::Replica;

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
    fn of(used_permille: u32, file_system_is_full: bool) -> Self {
        match (used_permille >= FULL_PERMILLE, file_system_is_full) {
            (_, true) => Self::Full,
            (true, false) => Self::OverLimit,
            (false, false) => Self::HasRoom,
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
        if self.leader().is_none_or(|leader| leader.is_self) {
            self.refuses_values
                .store(self.disk_full(), Ordering::Relaxed);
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
            self.hand_over(Some(to)).await;
        }
    }

    /// Returns true if a voter last reported free space and no divergence.
    pub(crate) fn is_fit_to_lead(&self, voter: u64) -> bool {
        let view = self.peers.view(self.shard, voter);
        view.is_some_and(|view| !view.diverged) && self.disk_of(voter) == DiskStatus::HasRoom
    }

    fn disk_of(&self, voter: u64) -> DiskStatus {
        if voter == self.peers.identity().node_id {
            let peers = &self.peers;
            return DiskStatus::of(peers.disk_used_permille(), peers.file_system_is_full());
        }
        let now = self.clock.monotonic();
        match self.peers.view(self.shard, voter) {
            Some(view) if now.saturating_sub(view.heard_at) < REPORT_COUNTS_FOR => {
                DiskStatus::of(view.disk_used_permille, view.file_system_is_full)
            }
            _ => DiskStatus::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        DiskStatus::{Full, HasRoom, OverLimit, Unknown},
        *,
    };

    #[test]
    fn values_go_on_where_a_quorum_has_room_and_nobody_is_over_its_limit() {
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
