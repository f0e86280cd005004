//! Lists, pauses and resumes upstreams for operators.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use holdfast_proto::{
    limits::UPSTREAM_NAME_BYTES_MAX,
    peer::{PauseUpstream, ReportUpstreamsRequest, ShareTokenRequest, command::Op, outcome},
    timeline::{Millis, timestamp},
    v1::{self, BreakerState, UpstreamState},
};
use holdfast_raft::Replica;

use super::Cache;
use crate::{error::Error, refresh::GateState, request::Call};

/// A node that does not respond in time is left out.
const REPORT_TIMEOUT: Duration = Duration::from_millis(400);

/// Returns the breaker's API state and, if it is open, the time of the next probe.
fn breaker_status(gate: GateState) -> (BreakerState, Option<Millis>) {
    match gate {
        GateState::Open { until } => (BreakerState::Open, Some(until)),
        GateState::HalfOpen => (BreakerState::HalfOpen, None),
        GateState::Closed | GateState::Paused => (BreakerState::Closed, None),
    }
}

fn severity(gate: &GateState) -> u8 {
    match gate {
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
            let gates = replicas
                .iter()
                .map(|replica| self.refresher.breaker(name, replica));
            let Some(worst) = gates.max_by_key(severity) else {
                continue;
            };
            listed.paused = replicas
                .iter()
                .any(|replica| replica.upstream(name).is_some_and(|record| record.paused));
            let (breaker, probe_at) = breaker_status(worst);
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
        let calls = others.map(|member| {
            let header = replica.header(member.id);
            let (peers, deadline) = (&peers, &deadline);
            async move {
                let request = ReportUpstreamsRequest::default();
                let response = peers.call(header, deadline, request).await;
                (member.id, response.ok().map(|response| response.upstreams))
            }
        });
        Ok(join_all(calls).await)
    }

    /// Answers a peer's request for an OAuth 2 token. Returns `None` if this node has other credentials.
    pub(crate) async fn share_token(&self, request: &ShareTokenRequest) -> Option<Bytes> {
        let tokens = self
            .rules
            .load()
            .upstream(&request.upstream)?
            .tokens
            .clone();
        Box::pin(tokens.serve(request)).await
    }

    /// Pauses or resumes an upstream in every shard. Safe to retry if the outcome is unknown.
    pub async fn pause_upstream(
        &self,
        name: String,
        paused: bool,
        call: &Call,
    ) -> Result<(), Error> {
        self.peers().map_err(Error::not_applied)?;
        let replicas = self.all_replicas().map_err(Error::not_applied)?;
        // An upstream that was removed from the configuration can still be resumed.
        let is_known = self.rules.load().upstream(&name).is_some()
            || replicas
                .iter()
                .any(|replica| replica.upstream(&name).is_some());
        if !is_known || name.len() > UPSTREAM_NAME_BYTES_MAX {
            let message = format_args!("no upstream `{name}` is configured on this node");
            return Err(Error::field("name", message).not_applied());
        }
        if let Some(first) = replicas.first()
            && replicas
                .iter()
                .all(|replica| replica.leader_lost_for().is_some())
        {
            return Err(self.with_outage(first, Error::no_leader().not_applied()));
        }
        self.require_barriers(&replicas, &call.deadline).await?;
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
