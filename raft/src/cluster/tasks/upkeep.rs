//! Keeps the roster, the peer list and the Raft groups' feature levels in step with each other.
//! The groups are examined only after the roster or one of them has changed, or while work remains.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use holdfast_proto::peer::{
    AdmitMember, Member, RaiseFeatureLevel, Retired, RosterRecord, Standing, command::Op,
};

use super::NodeMaintenance;
use crate::{
    cluster::{concurrent::concurrently, local::OpenReplicas, propose::propose, reports::health},
    replica::Replica,
    runtime::task::{self, every},
};

const MAINTAIN_EVERY: Duration = Duration::from_millis(200);
/// The replicas' progress is sampled once in this many rounds.
const SAMPLE_ROUNDS: u32 = 5;
/// The groups are examined once in this many rounds even if no change was reported.
const RECHECK_ROUNDS: u32 = 50;
/// A member may have lowered its limit or been rolled back since it advertised a feature level.
const LEVEL_VALID_FOR: Duration = Duration::from_secs(2);

impl NodeMaintenance {
    pub(crate) async fn maintain(self: Arc<Self>) {
        let opened = self.local.until_opened().await;
        let first = opened.routes.first();
        let mut every = every(MAINTAIN_EVERY);
        // The applied and the learned roster of the previous round.
        let mut known = None;
        let mut is_settled = false;
        let mut known_level = self.current_level(opened);
        for round in (0..RECHECK_ROUNDS).cycle() {
            every.tick().await;
            let rosters = (first.state().roster(), opened.peers.roster().snapshot());
            let has_changed = self.groups_changed.swap(false, Ordering::AcqRel);
            let is_new = known.as_ref() != Some(&rosters);
            if is_new {
                opened.rosters.send_replace(());
                known = Some(rosters);
            }
            if is_new || has_changed || round == 0 || !is_settled {
                is_settled = self.maintain_groups(opened).await;
            }
            if round.is_multiple_of(SAMPLE_ROUNDS) {
                let level = self.current_level(opened);
                log_rise(std::mem::replace(&mut known_level, level), level);
                // Sample progress regularly, whether or not anyone requests the status.
                let _ = health::own_problems(&self.local, opened);
                let _ = health::peer_problems(&self.local, opened);
            }
            let roster = first.state().roster();
            if first.leads().is_some() && !roster.members.is_empty() {
                self.write_announced(opened, first, &roster).await;
                self.promoter.step(opened, first, &roster).await;
            }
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

    /// Notes each change of a group's members or leader, for `maintain`.
    pub(crate) async fn watch_groups(self: Arc<Self>) {
        let opened = self.local.until_opened().await;
        let note = || self.note_groups_changed();
        let watch =
            |group: Arc<Replica>| async move { group.leadership().on_group_change(note).await };
        opened.routes.for_each(watch).await;
    }

    /// Returns the cluster's feature level, or `None` while this node may still replay earlier ones.
    fn current_level(&self, opened: &OpenReplicas) -> Option<u32> {
        let level = self.local.feature_level();
        (level > 0 && !opened.routes.first().must_catch_up()).then_some(level)
    }

    pub(crate) fn note_groups_changed(&self) {
        self.groups_changed.store(true, Ordering::Release);
    }

    /// Takes one step in every group. Returns true if none needs another.
    async fn maintain_groups(&self, opened: &OpenReplicas) -> bool {
        self.update_peers(opened);
        let is_caught_up = self.note_caught_up(opened).await;
        let own_level = self.local.feature_limit().advertised();
        let has_own_level = raise_feature_levels(opened, own_level).await;
        is_caught_up && has_own_level
    }

    /// Updates the peer list from shard 0's applied roster and from the Raft groups, which may know
    /// a member earlier or need it for longer.
    pub(super) fn update_peers(&self, opened: &OpenReplicas) {
        let first = opened.routes.first();
        let roster = first.state().roster();
        if roster.members.is_empty() {
            return;
        }
        opened.routes.learn_map(roster.placement.as_ref());
        let held = opened.routes.held();
        let groups = held.iter().flat_map(|it| it.group().participants());
        let groups: Vec<Member> = groups.collect();
        let me = opened.peers.identity().node_id;
        if me < roster.next_id && roster.members.iter().all(|member| member.id != me) {
            let reason = format!(
                "this node was removed from cluster {}",
                opened.peers.identity().cluster_id
            );
            if opened.has_released(me) {
                self.local.retire(Standing::Removed, reason);
            } else {
                // The remaining voters may need its vote or its log to commit the removal.
                self.local.show_retired(Retired {
                    standing: Standing::Removed.into(),
                    reason: self.local.with_remedy(Standing::Removed, &reason),
                });
            }
        }
        opened.peers.roster().set(&roster, groups);
        let is_member = |id| opened.peers.member(id).is_some();
        opened.peers.acknowledged().keep_only(is_member);
    }

    /// Records that all replicas have caught up since the node joined. Returns true once that is
    /// recorded.
    async fn note_caught_up(&self, opened: &OpenReplicas) -> bool {
        let Some(mut cluster) = self.local.identity().record().cluster else {
            return false;
        };
        // An arriving replica has a mark of its own.
        let is_behind = |it: &Arc<Replica>| !it.is_arriving() && it.must_catch_up();
        if cluster.caught_up || opened.routes.held().iter().any(is_behind) {
            return cluster.caught_up;
        }
        cluster.caught_up = true;
        let local = self.local.clone();
        let recorded = task::blocking_io(move || local.identity().set_cluster(cluster)).await;
        if let Err(error) = &recorded {
            tracing::warn!(%error, "cannot record that this node has caught up");
        }
        recorded.is_ok()
    }
}

fn log_rise(previous: Option<u32>, level: Option<u32>) {
    if let (Some(previous), Some(level)) = (previous, level)
        && level > previous
    {
        tracing::info!(
            previous,
            feature_level = level,
            "the cluster's feature level has risen; releases below it can no longer join, open this data directory or restore new snapshots"
        );
    }
}

/// Raises each led shard's feature level to what all members advertise. Nothing above it is written.
/// Returns true if all of them were already at this node's `own_level`.
async fn raise_feature_levels(opened: &OpenReplicas, own_level: u32) -> bool {
    let held = opened.routes.held();
    let below = held
        .iter()
        .filter(|replica| replica.leads().is_some() && replica.feature_level() < own_level);
    let raised = concurrently(below.map(|replica| raise_feature_level(opened, replica, own_level)));
    raised.await.is_empty()
}

async fn raise_feature_level(opened: &OpenReplicas, replica: &Replica, own_level: u32) {
    let level = level_of_peers(opened, replica).min(own_level);
    if replica.feature_level() < level {
        let op = Op::RaiseFeatureLevel(RaiseFeatureLevel { level });
        // On failure, the next round retries.
        let _ = replica.proposer().propose_own(op, MAINTAIN_EVERY).await;
    }
}

/// Returns the highest feature level that every other member of the shard is known to accept.
fn level_of_peers(opened: &OpenReplicas, replica: &Replica) -> u32 {
    let me = opened.peers.identity().node_id;
    let members = replica.voters().into_iter().chain(replica.learners());
    let advertised_by = |id| {
        let view = replica.group().recent_view(id, LEVEL_VALID_FOR);
        view.map_or(0, |view| view.feature_level)
    };
    let others = members.filter(|&id| id != me).map(advertised_by);
    let level = others.min().unwrap_or(u32::MAX);
    // With placement, the shard may move to any member, and only shard 0 has them all.
    if replica.shard() != 0 && opened.routes.is_placed() {
        return level.min(opened.routes.first().feature_level());
    }
    level
}
