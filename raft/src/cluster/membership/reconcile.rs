//! Reconciles each Raft group that this node leads with the roster, one change at a time.

use std::{io, sync::Arc, time::Duration};

use holdfast_proto::peer::{AdmitMember, Member, RosterRecord, command::Op};
use openraft::type_config::async_runtime::watch::WatchReceiver as _;

use super::{
    promotions::AutoPromoter,
    propose,
    rules::{self, GroupMembership, ReconcileStep},
};
use crate::{
    cluster::{
        concurrent::concurrently,
        local::{LocalNode, OpenReplicas},
    },
    replica::{ReadRequirement, Replica},
};

/// The timeout of one step.
const RECONCILE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Reconciler {
    local: Arc<LocalNode>,
    promotions: AutoPromoter,
}

impl Reconciler {
    pub(crate) fn new(local: Arc<LocalNode>) -> Self {
        Self {
            promotions: AutoPromoter::new(local.clone()),
            local,
        }
    }

    /// Takes one step in each group that this node leads. Returns true if there is nothing to do
    /// until the roster or a group changes.
    pub(crate) async fn step_groups(&self, opened: &OpenReplicas) -> bool {
        let first = opened.routes.first();
        let roster = first.state().roster();
        if roster.members.is_empty() {
            return false;
        }
        let is_leaving = opened.peers.roster().is_leaving(first.node_id());
        let held = opened.routes.held();
        let led = held
            .iter()
            .filter(|group| group.leads().is_some() && follows(group, &roster));
        let steps = concurrently(led.map(|group| step_group(first, group, &roster, is_leaving)));
        let has_stepped = steps.await.contains(&true);
        !is_leaving && !has_stepped
    }

    /// On shard 0's leader, updates the members' addresses and promotes learners.
    pub(crate) async fn step_roster(&self, opened: &OpenReplicas, first: &Replica) {
        let roster = first.state().roster();
        if first.leads().is_some() && !roster.members.is_empty() {
            self.write_announced(opened, first, &roster).await;
            self.promotions.step(opened, first, &roster).await;
        }
    }

    /// Updates the roster entries of members whose addresses or settings changed. That includes
    /// this node, which may have no peers.
    async fn write_announced(&self, opened: &OpenReplicas, first: &Replica, roster: &RosterRecord) {
        let myself = self.local.myself();
        let differs = |known: &Member| known.id == myself.id && *known != myself;
        let moved = roster.members.iter().any(differs).then_some(myself);
        for member in opened.peers.roster().announced().into_iter().chain(moved) {
            tracing::info!(
                name = member.name,
                address = member.peer_address,
                "a member's addresses or role changed"
            );
            let name = member.name.clone();
            let described = Op::AdmitMember(AdmitMember {
                member: Some(member),
            });
            if let Err(error) = propose(first, described).await {
                tracing::warn!(%error, name, "cannot record a member's addresses");
            }
        }
    }
}

/// Returns true if the group follows the roster, and not the shard map.
fn follows(group: &Replica, roster: &RosterRecord) -> bool {
    group.shard() == 0 || roster.placement.is_none()
}

/// Returns true if the group needed a step.
async fn step_group(
    first: &Replica,
    group: &Replica,
    roster: &RosterRecord,
    is_leaving: bool,
) -> bool {
    // Once shard 0 has dropped this node, it cannot confirm the roster and so cannot change a group.
    if is_leaving && first.leader().is_none() && group.shard() != 0 {
        group.hand_over(None).await;
        return true;
    }
    let differs = rules::next_step(&group_of(group), roster).is_some();
    if differs {
        reconcile(first, group).await;
    }
    differs
}

fn group_of(group: &Replica) -> GroupMembership {
    let metrics = group.raft().metrics();
    GroupMembership::of(metrics.borrow_watched().membership_config.membership())
}

async fn reconcile(first: &Replica, group: &Replica) {
    // This node's replica of shard 0 may lag, and acting on a stale roster could undo a change.
    let deadline = first.deadline(RECONCILE_TIMEOUT);
    let caught_up =
        first.wait_until_seen(&ReadRequirement::Everything, RECONCILE_TIMEOUT, &deadline);
    if caught_up.await.is_err() {
        return;
    }
    let roster = first.state().roster();
    let membership = group_of(group);
    // A leader that has removed itself leads for another moment. Its successor takes the next step.
    if !membership.members.contains_key(&group.node_id()) || !follows(group, &roster) {
        return;
    }
    let Some(step) = rules::next_step(&membership, &roster) else {
        return;
    };
    tracing::info!(shard = group.shard(), %step, "changing cluster membership");
    // Without a quorum a change never completes, and this task has other work.
    match tokio::time::timeout(RECONCILE_TIMEOUT, take(group, step)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            tracing::warn!(%error, shard = group.shard(), "a membership change failed")
        }
        Err(_) => tracing::warn!(
            shard = group.shard(),
            "a membership change is still in progress"
        ),
    }
}

async fn take(group: &Replica, step: ReconcileStep) -> io::Result<()> {
    let (change, retain) = step.into_change();
    let changed = group.raft().change_membership(change, retain).await;
    changed.map(|_| ()).map_err(io::Error::other)
}
