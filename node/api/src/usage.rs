//! Measures a node's load, resources and upstream runways, and collects them from all members.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::future::join_all;
use holdfast_fetch::Refresher;
use holdfast_net::resources;
use holdfast_proto::{
    peer::{NodeUsage, ReportUsageRequest},
    timeline::FOREVER,
};
use holdfast_raft::Replicas;
use holdfast_request::Operations;

/// A member that does not respond in time is left out.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The components that usage is read from.
#[derive(Clone)]
pub struct UsageSources {
    pub replicas: Arc<Replicas>,
    pub refresher: Arc<Refresher>,
    pub operations: Arc<Operations>,
}

impl UsageSources {
    /// Returns this node's usage.
    pub fn local(&self) -> NodeUsage {
        let (hits, misses) = self.operations.hits_and_misses();
        let now = self.refresher.context().now();
        let backlogs = self.refresher.stats().backlogs().into_iter();
        let runways = backlogs.filter_map(|backlog| {
            let end = backlog.first_end.filter(|&end| end != FOREVER)?;
            Some((backlog.upstream, end.saturating_sub(now)))
        });
        let peers = self.replicas.peers();
        NodeUsage {
            uptime_ms: u64::try_from(self.operations.uptime().as_millis()).unwrap_or(u64::MAX),
            hits,
            misses,
            refreshes: self.operations.metrics().values_fetched(),
            memory_bytes: resources::resident_bytes().unwrap_or_default(),
            memory_limit_bytes: self.replicas.memory_budget().limit as u64,
            disk_bytes: peers.map_or(0, |peers| peers.disk_used_bytes()),
            disk_limit_bytes: self.replicas.disk_quota(),
            runway_ms: runways.collect(),
        }
    }

    /// Returns the usage of this node and of every member that reports it, by name.
    pub(crate) async fn of_members(&self) -> HashMap<String, NodeUsage> {
        let mut usages = HashMap::from([(self.replicas.options().name.clone(), self.local())]);
        let (Some(peers), Some(first)) = (self.replicas.peers(), self.replicas.replica(0)) else {
            return usages;
        };
        if self.replicas.why_retired().is_some() {
            return usages;
        }
        let deadline = first.deadline(REPORT_TIMEOUT);
        let me = peers.identity().node_id;
        let others = peers.members().into_iter().filter(|member| member.id != me);
        let calls = others.map(|member| {
            let header = first.header(member.id);
            let (peers, deadline) = (&peers, &deadline);
            async move {
                let request = ReportUsageRequest::default();
                let response = peers.call(header, deadline, request).await.ok()?;
                Some((member.name, response.usage?))
            }
        });
        let reported = join_all(calls).await;
        usages.extend(reported.into_iter().flatten());
        usages
    }
}
