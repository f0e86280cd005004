//! Upstreams as operators see them, and whether they are asked at all.

use std::{collections::BTreeMap, time::Duration};

use futures::future::{join_all, try_join_all};
use holdfast_proto::{
    limits::UPSTREAM_NAME_BYTES_MAX,
    peer::{PauseUpstream, ReportUpstreamsRequest, command::Op, outcome},
    timeline::{Millis, timestamp},
    v1::{self, BreakerState, UpstreamState},
};
use holdfast_raft::Replica;

use super::Cache;
use crate::{error::Error, refresh::GateState, request::Call};

/// A node that does not answer is left out.
const REPORT_TIMEOUT: Duration = Duration::from_millis(400);

/// What the breaker is called, and when an open one lets a call through again.
fn shown(standing: GateState) -> (BreakerState, Option<Millis>) {
    match standing {
        GateState::Open { until } => (BreakerState::Open, Some(until)),
        GateState::HalfOpen => (BreakerState::HalfOpen, None),
        GateState::Closed | GateState::Paused => (BreakerState::Closed, None),
    }
}

fn badness(standing: &GateState) -> u8 {
    match standing {
        GateState::Open { .. } => 2,
        GateState::HalfOpen => 1,
        GateState::Closed | GateState::Paused => 0,
    }
}

impl Cache {
    pub async fn list_upstreams(&self, call: &Call) -> Result<v1::ListResponse, Error> {
        let replicas = self.all_replicas()?;
        let rules = self.rules.load_full();
        let mut upstreams: BTreeMap<String, v1::Upstream> = rules
            .upstreams()
            .map(|upstream| {
                let listed = v1::Upstream {
                    name: upstream.name().to_owned(),
                    kind: upstream.kind().to_owned(),
                    ..Default::default()
                };
                (upstream.name().to_owned(), listed)
            })
            .collect();
        for (name, listed) in &mut upstreams {
            let standings = replicas
                .iter()
                .map(|replica| self.refresher.breaker(name, replica));
            let Some(worst) = standings.max_by_key(badness) else {
                continue;
            };
            listed.paused = replicas
                .iter()
                .any(|replica| replica.upstream(name).is_some_and(|record| record.paused));
            let (breaker, probe_at) = shown(worst);
            listed.breaker = breaker.into();
            listed.probe_at = probe_at.and_then(timestamp);
        }
        let mut reports = self.refresher.upstreams_here();
        let mut unreachable = Vec::new();
        if let Some(first) = replicas.first() {
            for (node, response) in self.reports_of_others(first, call).await? {
                match response {
                    Some(upstreams) => reports.extend(upstreams),
                    None => unreachable.push(node),
                }
            }
        }
        let lacks_leader = replicas.iter().any(|replica| {
            replica
                .leader()
                .is_none_or(|leader| unreachable.contains(&leader.id))
        });
        for report in reports {
            if let Some(listed) = upstreams.get_mut(&report.upstream) {
                listed.nodes.push(report);
            }
        }
        for listed in upstreams.values_mut() {
            listed.nodes.sort_by(|one, other| one.node.cmp(&other.node));
            // Only leaders call upstreams, and an unreachable node may have led until just now.
            let has_succeeded = listed.nodes.iter().any(|at| at.last_success.is_some());
            let is_uncertain = lacks_leader || (!unreachable.is_empty() && !has_succeeded);
            let state = match listed.derive_state() {
                UpstreamState::Ok if is_uncertain => UpstreamState::Unknown,
                state => state,
            };
            listed.state = state.into();
        }
        Ok(v1::ListResponse {
            upstreams: upstreams.into_values().collect(),
        })
    }

    /// Returns the id of every other member with its reports, or `None` if it did not respond.
    async fn reports_of_others(
        &self,
        replica: &Replica,
        call: &Call,
    ) -> Result<Vec<(u64, Option<Vec<v1::UpstreamAtNode>>)>, Error> {
        let peers = self.peers()?;
        let deadline = call.deadline.at_most(REPORT_TIMEOUT);
        let me = peers.identity().node_id;
        let others = peers.members().into_iter().filter(|member| member.id != me);
        let asked = others.map(|member| {
            let header = replica.header(member.id);
            let (peers, deadline) = (&peers, &deadline);
            async move {
                let question = ReportUpstreamsRequest::default();
                let answer = peers.call(header, deadline, question).await;
                (member.id, answer.ok().map(|answer| answer.upstreams))
            }
        });
        Ok(join_all(asked).await)
    }

    /// In every shard; whoever does not know what came of it repeats it.
    pub async fn pause_upstream(
        &self,
        name: String,
        paused: bool,
        call: &Call,
    ) -> Result<(), Error> {
        let replicas = self.all_replicas().map_err(Error::not_applied)?;
        // One that is configured no more may be resumed all the same.
        let is_known = self.rules.load().upstream(&name).is_some()
            || replicas
                .iter()
                .any(|replica| replica.upstream(&name).is_some());
        if !is_known || name.len() > UPSTREAM_NAME_BYTES_MAX {
            let message = format_args!("no upstream `{name}` is configured on this node");
            return Err(Error::field("name", message).not_applied());
        }
        self.all_understand(&replicas, &call.deadline).await?;
        let writes = replicas.iter().map(|replica| {
            let op = Op::PauseUpstream(PauseUpstream {
                upstream: name.clone(),
                paused,
            });
            replica.write(op, None, &call.deadline)
        });
        let written = try_join_all(writes).await;
        let outcomes = written.map_err(|error| Error::from(error).maybe_applied())?;
        for outcome in outcomes {
            if let Some(outcome::Result::Rejected(rejected)) = outcome.result {
                return Err(Error::new(rejected.reason, rejected.message).maybe_applied());
            }
        }
        Ok(())
    }
}
