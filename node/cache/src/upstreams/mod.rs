//! Lists, pauses and resumes upstreams for operators.

mod remedy;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use holdfast_error::Error;
use holdfast_fetch::{GateState, Refresher};
use holdfast_policy::rules::CurrentRules;
use holdfast_proto::{
    limits::UPSTREAM_NAME_BYTES_MAX,
    peer::{
        PauseUpstream, ReportUpstreamsRequest, ReportUpstreamsResponse, ShareTokenRequest,
        UpstreamNames, command::Op, outcome, query_shard_request::Query,
    },
    timeline::{Millis, timestamp},
    v1::{self, BreakerState, UpstreamState},
};
use holdfast_raft::{Deadline, Replica, Route};
use holdfast_request::Call;
use holdfast_telemetry::metrics::{protection, usage};

use crate::{fanout::query::Fanout, read::options::ReadOptions, router::Router};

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

part! {
    /// Serves the requests that concern an upstream as a whole.
    pub struct UpstreamAdmin {
        router: Router,
        rules: CurrentRules,
        refresher: Arc<Refresher>,
        fanout: Arc<Fanout>,
    }
}

impl UpstreamAdmin {
    /// Returns the upstreams, and the lifetimes that their proxies' traffic suggests.
    pub(crate) async fn list(
        &self,
        call: &Call,
    ) -> Result<(v1::ListResponse, v1::SuggestLifetimesResponse), Error> {
        let first = self.router.first();
        let first = first.ok_or_else(|| Error::not_ready(self.router.why_retired()))?;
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
        let names = upstreams.keys().cloned().collect();
        let deadline = call.deadline.at_most(REPORT_TIMEOUT);
        let ((paused, knows_all_shards), others) = tokio::join!(
            self.paused_upstreams(names, &deadline),
            self.reports_of_others(first, call)
        );
        // With placement, shard 0 has the breakers of all shards.
        let replicas = self.router.serving();
        for (name, listed) in &mut upstreams {
            listed.paused = paused.contains(name);
            let gates = replicas
                .iter()
                .map(|replica| self.refresher.breakers().state(name, replica));
            let Some(worst) = gates.max_by_key(severity) else {
                continue;
            };
            let (breaker, probe_at) = breaker_status(worst);
            listed.breaker = breaker.into();
            listed.probe_at = probe_at.and_then(timestamp);
        }
        let mut reports = self.refresher.stats().statuses();
        let mut proxies = self.refresher.stats().proxy_reports();
        let mut usages = vec![self.refresher.stats().usage_reports()];
        let mut unreachable = Vec::new();
        for (node, response) in others? {
            match response {
                Some(response) => {
                    reports.extend(response.upstreams);
                    proxies.extend(response.proxies);
                    usages.push(response.usage);
                }
                None => unreachable.push(node),
            }
        }
        let mut leaders = self.router.routes().iter().map(Route::leader);
        let lacks_leader = !knows_all_shards
            || leaders.any(|leader| leader.is_none_or(|it| unreachable.contains(&it.id)));
        for report in reports {
            if let Some(listed) = upstreams.get_mut(&report.upstream) {
                listed.nodes.push(report);
            }
        }
        let is_visible = |key: &[u8]| call.principal().may_read(key) && !rules.redacts(key);
        let presenter = protection::CausePresenter {
            is_visible: &is_visible,
            fitted_remedy: &|cause, example| remedy::fitted(&rules, cause, example),
        };
        // Once the operator has set a lifetime, the suggestion has served its purpose.
        let lacks_lifetime = |key: &[u8]| {
            is_visible(key) && rules.policy(key).is_some_and(|policy| policy.ttl.is_zero())
        };
        let mut suggestions = Vec::new();
        for listed in upstreams.values_mut() {
            let own = Vec::from_iter(usages.iter().filter_map(|node| node.get(&listed.name)));
            listed.usage = Some(usage::sum(&own, usages.len() + unreachable.len()));
            listed.hot_keys = usage::hottest(&own, is_visible);
            suggestions.extend(usage::suggest_lifetimes(&listed.name, &own, lacks_lifetime));
            listed.nodes.sort_by(|one, other| one.node.cmp(&other.node));
            listed.proxies = protection::of_upstream(&listed.name, &proxies, &presenter);
            // Only leaders call upstreams, and an unreachable node may have led until just now.
            let has_succeeded = listed.nodes.iter().any(|at| at.last_success.is_some());
            let is_uncertain = lacks_leader || (!unreachable.is_empty() && !has_succeeded);
            let state = match listed.derive_state() {
                UpstreamState::Ok if is_uncertain => UpstreamState::Unknown,
                state => state,
            };
            listed.state = state.into();
        }
        let upstreams = upstreams.into_values().collect();
        Ok((
            v1::ListResponse { upstreams },
            v1::SuggestLifetimesResponse { suggestions },
        ))
    }

    /// Returns those of the upstreams that are paused in any shard, and whether every shard answered.
    async fn paused_upstreams(
        &self,
        names: Vec<String>,
        deadline: &Deadline,
    ) -> (BTreeSet<String>, bool) {
        let query = Query::PausedUpstreams(UpstreamNames { names });
        let (options, mut queries) = (ReadOptions::default(), Vec::new());
        for route in self.router.routes() {
            queries.push(self.fanout.query(route, &query, &options, deadline));
        }
        let answers = join_all(queries).await;
        let is_complete = answers.iter().all(Result::is_ok);
        let answers = answers.into_iter().flatten();
        let paused = answers.flat_map(|answer| answer.response.paused_upstreams);
        (paused.collect(), is_complete)
    }

    /// Returns the id of every other member with its reports, or `None` if it did not respond.
    async fn reports_of_others(
        &self,
        replica: &Replica,
        call: &Call,
    ) -> Result<Vec<(u64, Option<ReportUpstreamsResponse>)>, Error> {
        let peers = self.router.require_peers()?;
        let deadline = call.deadline.at_most(REPORT_TIMEOUT);
        let me = peers.identity().node_id;
        let others = peers.members().into_iter().filter(|member| member.id != me);
        let calls = others.map(|member| {
            let header = replica.header(member.id);
            let (peers, deadline) = (&peers, &deadline);
            async move {
                let request = ReportUpstreamsRequest::default();
                let response = peers.call(header, deadline, request).await;
                (member.id, response.ok())
            }
        });
        Ok(join_all(calls).await)
    }

    /// Answers a peer's request for an OAuth 2 token. Returns `None` if this node has other credentials.
    pub async fn share_token(&self, request: &ShareTokenRequest) -> Option<Bytes> {
        let rules = self.rules.load_full();
        let tokens = rules.upstream(&request.upstream)?.tokens.clone();
        drop(rules);
        Box::pin(tokens.serve(request)).await
    }

    pub(crate) async fn pause(&self, name: String, paused: bool, call: &Call) -> Result<(), Error> {
        self.router.require_peers().map_err(Error::not_applied)?;
        let routes = self.router.routes();
        let Some(first) = self.router.first() else {
            return Err(Error::not_ready(self.router.why_retired()).not_applied());
        };
        if name.len() > UPSTREAM_NAME_BYTES_MAX || !self.knows_upstream(&name, call).await {
            let message = format_args!("no upstream `{name}` is configured on this node");
            return Err(Error::field("name", message).not_applied());
        }
        let has_lost_leader = |route: &Route| match route.local() {
            Some(replica) => replica.leader_lost_for().is_some(),
            None => route.cut_off_for().is_some(),
        };
        if routes.iter().all(has_lost_leader) {
            return Err(self
                .router
                .with_outage(first, Error::no_leader().not_applied()));
        }
        let writes = routes.iter().map(|route| {
            let op = Op::PauseUpstream(PauseUpstream {
                upstream: name.clone(),
                paused,
            });
            route.write(op, None, &call.deadline)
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

    /// Returns whether an upstream is configured, or was removed from the configuration and can still
    /// be resumed.
    async fn knows_upstream(&self, name: &str, call: &Call) -> bool {
        let has_record = |replica: &Arc<Replica>| replica.upstream(name).is_some();
        if self.rules.load().upstream(name).is_some() || self.router.held().iter().any(has_record) {
            return true;
        }
        let paused = self.paused_upstreams(vec![name.to_owned()], &call.deadline);
        !paused.await.0.is_empty()
    }
}
