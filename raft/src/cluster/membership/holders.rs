//! Counts the members that have a complete copy of the data, by asking them.

use futures::future::join_all;
use holdfast_proto::peer::ReportResponse;

use super::status::request_report;
use crate::cluster::local::LocalNode;

/// Returns the number of other members that respond and hold the data of every shard.
pub(crate) async fn count_others(local: &LocalNode) -> usize {
    let Some(peers) = local.peers() else {
        return 0;
    };
    let (members, mut requests) = (peers.members(), Vec::new());
    for member in &members {
        // A volatile member loses its copy when it restarts.
        if member.id != peers.identity().node_id && !member.volatile {
            requests.push(request_report(local, &peers, member));
        }
    }
    let reports = join_all(requests).await;
    let shards = local.replicas().count();
    let responded = reports.iter().flatten();
    responded.filter(|report| holds_all(report, shards)).count()
}

fn holds_all(report: &ReportResponse, shards: usize) -> bool {
    report.shards.len() == shards && report.shards.iter().all(|shard| shard.holds_data)
}

#[cfg(test)]
mod tests {
    use holdfast_proto::peer::ShardReport;

    use super::*;

    #[test]
    fn member_counts_only_with_the_data_of_every_shard() {
        for (held, counts) in [
            (&[true, true][..], true),
            (&[true, false][..], false),
            (&[true][..], false),
            (&[][..], false),
        ] {
            let shard = |&holds_data: &bool| ShardReport {
                holds_data,
                ..Default::default()
            };
            let report = ReportResponse {
                shards: held.iter().map(shard).collect(),
                ..Default::default()
            };
            assert_eq!(holds_all(&report, 2), counts, "{held:?}");
        }
    }
}
