//! Changes to the placement, and a node that falls behind in the map.

use std::time::Duration;

use holdfast_proto::{
    peer::{ChangePlacement, RosterRecord, ShardTarget, command::Op, outcome},
    v1::SetPlacementRequest,
};

use crate::world::{FaultKind, NodeId, World};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);

impl World {
    pub(crate) async fn set_placement(
        self,
        via: NodeId,
        request: SetPlacementRequest,
    ) -> Result<(), String> {
        self.begin_fault(FaultKind::Placement, &[via], format_args!("{request:?}"));
        let reply = self.on(via, move |node| async move {
            Ok(node.replicas.set_placement(request).await)
        });
        let result = match reply.await.result {
            Ok(result) => result.map(drop).map_err(|error| error.to_string()),
            Err(failure) => Err(failure.to_string()),
        };
        self.trace(format_args!("placement via n{via}: {result:?}"));
        self.end_faults(&[FaultKind::Placement], Some(via));
        result
    }

    /// Records a target as the planner would, even during a move. Returns true if it took effect.
    pub(crate) async fn retarget(self, target: ShardTarget) -> bool {
        let Some(via) = self.leader(0) else {
            return false;
        };
        self.begin_fault(FaultKind::Retarget, &[via], format_args!("{target:?}"));
        let reply = self.on(via, move |node| async move {
            let roster = node.replicas.applied_roster();
            let change = roster.and_then(|roster| change_to(&roster, target));
            let (Some(first), Some(change)) = (node.replicas.first(), change) else {
                return Ok(false);
            };
            let (change, deadline) = (Op::ChangePlacement(change), first.deadline(COMMAND_TIMEOUT));
            let result = first.write(change, None, &deadline).await;
            Ok(result.is_ok_and(|it| matches!(it.result, Some(outcome::Result::Unchanged(_)))))
        });
        let is_recorded = reply.await.result.unwrap_or(false);
        self.end_faults(&[FaultKind::Retarget], Some(via));
        is_recorded
    }

    /// Makes a node refuse the Raft messages of shard 0, so that its map falls behind, or ends that.
    pub(crate) fn delay_map(self, node: NodeId, is_delayed: bool) {
        self.machine(node).set_refuses_first_shard(is_delayed);
        self.end_faults(&[FaultKind::MapDelay], Some(node));
        if is_delayed {
            self.begin_fault(FaultKind::MapDelay, &[node], "shard 0 is refused");
        }
    }
}

/// Returns `None` without a map, and for a target that the planner could not choose.
fn change_to(roster: &RosterRecord, target: ShardTarget) -> Option<ChangePlacement> {
    let map = roster.placement.as_ref()?;
    let may_vote = |id| roster.voters.contains(id);
    target.voters.iter().all(may_vote).then(|| ChangePlacement {
        if_version: map.version,
        if_roster_version: roster.version,
        shards: map.shards.len() as u32,
        replicas: map.replicas,
        region_copies: map.region_copies,
        paused: map.paused,
        leaving: map.leaving.clone(),
        targets: vec![target],
        founder: None,
    })
}
