//! Leadership goes back to the regions that it is wanted in, once a voter there can take it.

use std::{sync::Arc, time::Duration};

use super::{caught_up::Level, reconcile::group_of, rules};
use crate::{
    cluster::local::{Local, Opened},
    replica::Replica,
    runtime::task::every,
};

const LOOK_EVERY: Duration = Duration::from_millis(200);

pub(crate) struct Placement {
    local: Arc<Local>,
    level: Level,
}

impl Placement {
    pub(crate) fn new(local: Arc<Local>) -> Self {
        Self {
            local,
            level: Level::default(),
        }
    }

    /// Hands on what this node leads and another region should, for ever.
    pub(crate) async fn keep(&self) {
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

    async fn place(&self, opened: &Opened, group: &Replica) {
        let me = opened.peers.identity().node_id;
        let members = group_of(group);
        let preferred = &self.local.options().leader_regions;
        let better = rules::better_leaders(me, &members.voters, &members.members, preferred);
        // All are asked for, so that the time of each is kept.
        let ready: Vec<u64> = better
            .into_iter()
            .filter(|&voter| self.level.is_lasting(group, &opened.peers, voter))
            .collect();
        // Whoever handed over because of its disk or its state would do so again.
        let Some(voter) = ready.into_iter().find(|&voter| group.is_fit_to_lead(voter)) else {
            return;
        };
        // Whether or not it takes over: one that refuses is not asked again at once.
        self.level.forget(group, voter);
        let shard = group.shard();
        let leader = group.hand_over(Some(voter)).await;
        if leader == Some(voter) {
            tracing::info!(shard, leader, "transferred leadership to a preferred voter");
        } else {
            tracing::warn!(shard, voter, leader, "leadership transfer failed");
        }
    }
}
