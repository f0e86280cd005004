//! Withdraws a node from readiness while one of its replicas cannot catch up.
//!
//! With several shards every node follows some leader, so all of them can be stuck at once. They then
//! stay ready, because old values are better than no endpoint. A node reports that it is stuck before
//! it asks the others, so the last one to become stuck never withdraws.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use holdfast_proto::peer::{Member, ReportResponse};

use super::NodeMaintenance;
use crate::{
    cluster::{local::OpenReplicas, membership::request_report},
    runtime::task::every,
};

const SAMPLE_EVERY: Duration = Duration::from_millis(500);

impl NodeMaintenance {
    /// Returns why this node should get no traffic although it could serve its old state.
    pub(crate) fn why_withdrawn(&self) -> Option<String> {
        self.withdrawal.lock().clone()
    }

    pub(crate) async fn withdraw_while_stuck(self: Arc<Self>) {
        let opened = self.local.until_opened().await;
        let mut every = every(SAMPLE_EVERY);
        loop {
            every.tick().await;
            let why = self.decide_withdrawal(opened).await;
            *self.withdrawal.lock() = why;
        }
    }

    async fn decide_withdrawal(&self, opened: &OpenReplicas) -> Option<String> {
        let catch_up = self.local.catch_up();
        let replicas = opened.replicas();
        let stuck: Vec<_> = replicas
            .filter(|replica| catch_up.sample(replica))
            .collect();
        let first = stuck.first()?;
        let (shard, cause) = (first.shard(), catch_up.cause(first.shard())?);
        let Some(leader) = first.leader() else {
            // The last decision holds during an election.
            return self.why_withdrawn();
        };
        let ask = |member: Member| async move {
            let report = request_report(&self.local, &opened.peers, &member).await?;
            Some((member.id, report))
        };
        let reports = join_all(opened.peers.members().into_iter().map(ask)).await;
        let reports: Vec<_> = reports.into_iter().flatten().collect();
        (!is_everyone_stuck(&reports, leader.id))
            .then(|| format!("cannot catch up with the leader of shard {shard}: {cause}"))
    }
}

/// Returns true if every member that responded is stuck too. A leader that did not respond may serve.
fn is_everyone_stuck(reports: &[(u64, ReportResponse)], leader: u64) -> bool {
    reports.iter().any(|(id, _)| *id == leader) && reports.iter().all(|(_, report)| report.is_stuck)
}
