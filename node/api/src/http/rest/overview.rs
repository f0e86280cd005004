//! `GET /v1/overview`: the verdict of `holdfast check` and the usage of every node, for the web
//! page. Needs admin access, and works without a leader or quorum.

use std::collections::HashMap;

use holdfast_error::Error;
use holdfast_http::admitted::AdmittedRequest;
use holdfast_proto::{
    peer::NodeUsage,
    timeline::Millis,
    v1,
    verdict::{self, Severity},
};
use holdfast_request::{Answered, Call};
use http::{Response, StatusCode};
use serde_json::{Map, Value, json};
use tonic::body::Body;

use super::{HttpHandler, contract};

/// The status and usage reports that this node collected for one response.
struct Overview {
    node: String,
    status: v1::StatusResponse,
    list: v1::ListResponse,
    lifetimes: v1::SuggestLifetimesResponse,
    /// By node name.
    usages: HashMap<String, NodeUsage>,
}

impl Answered for Overview {}

pub(super) async fn get(
    handler: &HttpHandler,
    admitted: AdmittedRequest,
) -> Result<Response<Body>, Error> {
    admitted.authorize(&v1::StatusRequest {})?;
    let gather = Overview::gather(handler, admitted.operation.call());
    let overview = admitted.operation.run(Box::pin(gather)).await?;
    let mut fields = overview.to_json();
    fields.insert("proxies".into(), proxies(handler));
    Ok(super::json(StatusCode::OK, fields))
}

/// Describes this node's HTTP proxies.
fn proxies(handler: &HttpHandler) -> Value {
    let rules = handler.cache.rules();
    let proxies = rules.policy_set().node.proxies.iter().map(|proxy| {
        let counters = handler.usage.operations.metrics().proxy(&proxy.name);
        json!({
            "name": *proxy.name,
            "listen": proxy.listen.to_string(),
            "upstream": *proxy.upstream,
            "allow_writes": proxy.allows_writes,
            "requests": counters.totals().collect::<Value>(),
        })
    });
    proxies.collect()
}

impl Overview {
    async fn gather(handler: &HttpHandler, call: &Call) -> Result<Self, Error> {
        let (mut status, list, usages) = tokio::join!(
            Box::pin(handler.replicas.status()),
            Box::pin(handler.cache.list_upstreams_with_advice(call)),
            Box::pin(handler.usage.of_members()),
        );
        let node = handler.replicas.options().name.clone();
        // A node that is out of service cannot reach its peers, so they would all appear to be down.
        if let Some(why) = handler.replicas.retirement() {
            status.per_shard.clear();
            status.placement = None;
            status.nodes = vec![v1::NodeStatus {
                name: node.clone(),
                region: handler.replicas.options().region.clone(),
                problems: vec![why.text.clone()],
                problem_details: vec![why],
                ..Default::default()
            }];
        }
        let (list, lifetimes) = if status.per_shard.is_empty() {
            Default::default()
        } else {
            list?
        };
        Ok(Self {
            node,
            status,
            list,
            lifetimes,
            usages,
        })
    }

    fn to_json(&self) -> Map<String, Value> {
        let (status, upstreams) = (&self.status, &self.list.upstreams);
        let findings = verdict::findings(status, upstreams, verdict::LAG_MAX);
        let summary = match findings.first() {
            Some(worst) => worst.problem.clone(),
            None => verdict::healthy_summary(status, upstreams),
        };
        let nodes = status.nodes.iter().map(|node| self.node_json(node));
        let runways = upstreams.iter().map(
            |upstream| json!({"name": upstream.name, "runway_ms": self.runway(&upstream.name)}),
        );
        let fields = [
            ("node", json!(self.node)),
            ("verdict", json!(Severity::of(&findings))),
            ("summary", json!(summary)),
            ("findings", json!(findings)),
            ("quorum", self.quorum_json()),
            ("nodes", Value::Array(nodes.collect())),
            ("upstreams", Value::Array(runways.collect())),
            (
                "cluster",
                Value::Object(contract::of("StatusResponse", status)),
            ),
            (
                "upstream_status",
                Value::Object(contract::of("ListResponse", &self.list)),
            ),
            (
                "lifetimes",
                Value::Object(contract::of("SuggestLifetimesResponse", &self.lifetimes)),
            ),
        ];
        let fields = fields.into_iter();
        fields
            .map(|(name, value)| (name.to_owned(), value))
            .collect()
    }

    /// Describes the shard that is closest to losing its quorum.
    fn quorum_json(&self) -> Value {
        let shards = self.status.per_shard.iter().map(|shard| {
            let reachable = verdict::reachable_voters(&self.status, shard);
            let (voters, needed) = (shard.voters.len(), shard.voters.len() / 2 + 1);
            // A leader proves a quorum, even of voters that this node cannot reach.
            let is_intact = reachable >= needed || !shard.leader.is_empty();
            (is_intact, reachable, voters, needed)
        });
        // With placement, the shards differ in how many voters they have.
        let closest = shards.min_by_key(|&(is_intact, reachable, voters, needed)| {
            (is_intact, reachable as i64 - needed as i64, voters)
        });
        closest.map_or(Value::Null, |(intact, reachable, voters, needed)| {
            json!({"voters": voters, "reachable": reachable, "needed": needed, "intact": intact})
        })
    }

    fn node_json(&self, node: &v1::NodeStatus) -> Value {
        let in_failover = node.has_problem(v1::ProblemKind::Failover);
        let usage = self.usages.get(&node.name).map(|usage| {
            json!({
                "uptime_ms": usage.uptime_ms,
                "hits": usage.hits,
                "misses": usage.misses,
                "refreshes": usage.refreshes,
                "memory_bytes": usage.memory_bytes,
                "memory_limit_bytes": usage.memory_limit_bytes,
                "disk_bytes": usage.disk_bytes,
                "disk_limit_bytes": usage.disk_limit_bytes,
                "failover": in_failover,
            })
        });
        json!({"name": node.name, "usage": usage})
    }

    /// Returns the shortest runway of an upstream that a leader knows, or any node while a shard has
    /// no leader that responds.
    fn runway(&self, upstream: &str) -> Option<Millis> {
        let shards = &self.status.per_shard;
        let has_leaders = shards.iter().all(|it| self.usages.contains_key(&it.leader));
        let leads = |node: &str| shards.iter().any(|it| it.leader == node);
        self.usages
            .iter()
            .filter(|(node, _)| !has_leaders || leads(node.as_str()))
            .flat_map(|(_, usage)| &usage.runway_ms)
            .filter(|(name, _)| name.as_str() == upstream)
            .map(|(_, &left)| left)
            .min()
    }
}
