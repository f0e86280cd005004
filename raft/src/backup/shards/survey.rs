//! Describes what this node has of some shards, for the node that plans their recovery.

use std::{io, sync::Arc};

use holdfast_proto::{
    ShardId,
    peer::{ShardCopy, SurveyShardsResponse, SurveyedShard},
};

use super::{epochs::EpochArchive, has_data, position};
use crate::{cluster::local::OpenReplicas, route::Route, runtime::task};

pub(in crate::backup) async fn describe(
    opened: &OpenReplicas,
    epochs: &Arc<EpochArchive>,
    shards: Vec<ShardId>,
    disk_quota: u64,
) -> io::Result<SurveyShardsResponse> {
    let (epochs, requested) = (epochs.clone(), shards.clone());
    let mut archived = task::blocking_io(move || epochs.find(&requested)).await?;
    let routes = shards.iter().filter_map(|&shard| opened.routes.get(shard));
    let shards = routes.map(|route| SurveyedShard {
        epoch: archived.remove(&route.shard()).map(|(_, copy)| copy),
        ..describe_replica(opened, route)
    });
    Ok(SurveyShardsResponse {
        header: None,
        shards: shards.collect(),
        disk_quota,
    })
}

fn describe_replica(opened: &OpenReplicas, route: &Route) -> SurveyedShard {
    let (shard, reported) = (route.shard(), route.report().unwrap_or_default());
    let acknowledged = opened.peers.acknowledged().furthest(shard).unwrap_or(0);
    // The last report may be from a holder that is lost.
    let known = SurveyedShard {
        shard,
        highest_term: reported.term,
        highest_index: route
            .highest_log_index()
            .max(acknowledged)
            .max(reported.applied_index),
        highest_revision: reported.revision,
        ..SurveyedShard::default()
    };
    let Some(replica) = route.replica() else {
        return known;
    };
    let (applied, last) = (replica.applied(), replica.last_log_id());
    let copy = ShardCopy {
        epoch: opened.peers.identity().epoch,
        last,
        log_time_ms: applied.log_time,
        missing_entries: acknowledged
            .max(reported.applied_index)
            .saturating_sub(position(last).1),
    };
    let may_vote = !replica.log_is_short() && !replica.is_arriving();
    SurveyedShard {
        replica: has_data(&replica).then_some(copy),
        votes_from: may_vote.then(|| last.unwrap_or_default()),
        configs: replica.group().voter_sets(),
        has_leader: replica.leader().is_some(),
        highest_term: known.highest_term.max(replica.term()),
        highest_revision: known.highest_revision.max(applied.revision),
        ..known
    }
}
