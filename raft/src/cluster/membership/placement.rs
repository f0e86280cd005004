//! Moves leadership back to the preferred regions once a voter there can take over.

use std::{sync::Arc, time::Duration};

use super::{caught_up::CaughtUpTracker, reconcile::group_of, rules};
use crate::{
    cluster::local::{LocalNode, OpenReplicas},
    replica::Replica,
    runtime::task::every,
};

const LOOK_EVERY: Duration = Duration::from_millis(200);

pub(crate) struct LeaderPlacement {
    local: Arc<LocalNode>,
    caught_up: CaughtUpTracker,
}

impl LeaderPlacement {
    pub(crate) fn new(local: Arc<LocalNode>) -> Self {
        Self {
            local,
            caught_up: CaughtUpTracker::default(),
        }
    }

    /// Transfers the leadership of shards that a better region should lead. Never returns.
    pub(crate) async fn keep(self: Arc<Self>) {
        if self.local.options().leader_regions.is_empty() {
            return std::future::pending().await;
        }
        let mut every = every(LOOK_EVERY);
        loop {
            every.tick().await;
            let Some(opened) = self.local.opened() else {
                continue;
            };
            for group in opened.replicas() {
                if group.leads().is_some() && !group.changes_voters() {
                    self.place(opened, group).await;
                }
            }
        }
    }

    async fn place(&self, opened: &OpenReplicas, group: &Replica) {
        let me = opened.peers.identity().node_id;
        let members = group_of(group);
        let preferred = &self.local.options().leader_regions;
        let better = rules::better_leaders(me, &members.voters, &members.members, preferred);
        // Check every candidate, because each check also updates its timer.
        let ready: Vec<u64> = better
            .into_iter()
            .filter(|&voter| self.caught_up.is_stable(group, &opened.peers, voter))
            .collect();
        // A voter that gave up leadership over its disk or state would do so again.
        let Some(voter) = ready.into_iter().find(|&voter| group.is_fit_to_lead(voter)) else {
            return;
        };
        // Restart its timer, so that a voter that refuses is not asked again at once.
        self.caught_up.forget(group, voter);
        let shard = group.shard();
        let leader = group.hand_over(Some(voter)).await;
        if leader == Some(voter) {
            tracing::info!(shard, leader, "transferred leadership to a preferred voter");
        } else {
            tracing::warn!(shard, voter, leader, "leadership transfer failed");
        }
    }
}
