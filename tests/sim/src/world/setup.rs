//! The settings that workloads and scenarios contribute before any node starts, and the resulting configuration.

use std::{collections::BTreeMap, sync::Arc};

use futures::future::LocalBoxFuture;
use holdfast_config::Config;
use holdfast_upstream::Source;

use super::{NodeId, Plan, World, node_name};
use crate::machine::Machine;

/// Clients that check guarantees while random faults occur. Several workloads share a run, so each
/// uses its own key prefix.
pub(crate) trait Workload: Sized + 'static {
    const NAME: &'static str;
    /// Counters, and the least that each must reach per 10 seeds of a search that run this workload.
    /// The fixed set must reach each of them once.
    const MINIMUMS: &'static [(&'static str, u64)];

    fn new(setup: &mut Setup, world: World) -> Self;

    /// Sends requests while [`World::is_running`].
    async fn run(&self, world: World);

    /// Runs the final checks, after the faults have ended and the cluster has converged.
    async fn verify(&self, world: World);
}

/// A test with scripted faults.
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    /// Adjusts [`Plan::calm`] and the configuration, and returns the script.
    pub(crate) build: fn(&mut Setup, World) -> Script,
}

/// The steps of a run, which begin once the cluster has formed.
pub(crate) type Script = LocalBoxFuture<'static, ()>;

pub(crate) struct Setup {
    pub(crate) plan: Plan,
    policies: Vec<String>,
    sources: Vec<(String, SourceFactory)>,
    /// YAML values by their dotted path.
    settings: BTreeMap<String, String>,
}

type SourceFactory = Box<dyn Fn(NodeId) -> Arc<dyn Source>>;

impl Setup {
    pub(crate) fn new(plan: Plan) -> Self {
        Self {
            plan,
            policies: Vec::new(),
            sources: Vec::new(),
            settings: BTreeMap::new(),
        }
    }

    /// Appends a policy, written as a YAML flow mapping.
    pub(crate) fn policy(&mut self, yaml: impl Into<String>) {
        self.policies.push(yaml.into());
    }

    /// Declares an upstream. `limits` holds its other keys, as in `fetch_timeout: 1s, breaker: off`.
    /// Each start of a node calls `source`.
    pub(crate) fn upstream(
        &mut self,
        name: &str,
        limits: &str,
        source: impl Fn(NodeId) -> Arc<dyn Source> + 'static,
    ) {
        // The source replaces this placeholder, which is never dialled.
        let http = "http: {url: 'http://upstream.invalid/{key}'}";
        self.set(
            &format!("upstreams.{name}"),
            format!("{{{http}, {limits}}}"),
        );
        self.sources.push((name.to_owned(), Box::new(source)));
    }

    /// Sets a configuration key on all nodes, overriding the plan.
    pub(crate) fn set(&mut self, path: &str, yaml: impl Into<String>) {
        self.settings.insert(path.to_owned(), yaml.into());
    }

    pub(crate) fn has_upstreams(&self) -> bool {
        !self.sources.is_empty()
    }

    pub(super) fn config(
        &self,
        node: NodeId,
        machine: &Machine,
        discover: &[NodeId],
    ) -> anyhow::Result<Config> {
        let mut settings = self.planned_settings(node, discover);
        settings.extend(self.settings.clone());
        let settings = settings.iter().map(|(path, yaml)| (&**path, &**yaml));
        let sources = self.sources.iter();
        let sources = sources.map(|(name, source)| (name.clone(), source(node)));
        let mut config = machine.config(&nest(settings.collect()), &Vec::from_iter(sources))?;
        if let Some(bytes) = self.plan.memory_bytes {
            config.memory.max_bytes = Some(bytes);
            config.memory.limit = Some(bytes + holdfast_raft::MemoryBudget::OVERHEAD_MIN as u64);
        }
        Ok(config)
    }

    fn planned_settings(&self, node: NodeId, discover: &[NodeId]) -> BTreeMap<String, String> {
        let plan = &self.plan;
        let discover = Vec::from_iter(discover.iter().map(|&node| Machine::peer_address(node)));
        // Spares that are cut off from the cluster must be too few to form one of their own.
        let expect = if node < plan.voters {
            plan.voters
        } else {
            plan.voters.max(plan.spares + 1)
        };
        let mut settings = vec![
            ("node.name", node_name(node)),
            ("node.region", format!("r{}", plan.region(node))),
            ("cluster.expect", expect.to_string()),
            ("cluster.discover", format!("{discover:?}")),
            ("cluster.shards", plan.shards.to_string()),
            ("cluster.slot_rule", plan.slot_rule.name().into()),
            ("cluster.autopilot.promote", plan.auto_promote.to_string()),
            (
                "storage.log_keep_entries",
                plan.log_keep_entries.to_string(),
            ),
            ("policies", format!("[{}]", self.policies.join(", "))),
        ];
        if plan.is_learner(node) {
            settings.push(("node.role", "learner".into()));
        }
        if let Some(zone) = plan.zones.get(node) {
            settings.push(("node.zone", format!("z{zone}")));
        }
        if let Some(placement) = plan.placement.filter(|it| it.replicas > 0) {
            settings.push(("cluster.replicas", placement.replicas.to_string()));
            settings.push(("cluster.region_copies", placement.region_copies.to_string()));
        }
        if let Some(region) = plan.leader_region {
            settings.push(("cluster.leader_regions", format!("[r{region}]")));
        }
        if let Some(after) = plan.failover_after {
            settings.push(("failover.after", format!("{}ms", after.as_millis())));
        }
        let settings = settings.into_iter();
        settings.map(|(path, yaml)| (path.into(), yaml)).collect()
    }
}

/// Renders values with dotted paths as nested YAML flow mappings.
fn nest(settings: Vec<(&str, &str)>) -> String {
    let mut entries = Vec::new();
    let mut sections: BTreeMap<&str, Vec<(&str, &str)>> = BTreeMap::new();
    for (path, yaml) in settings {
        match path.split_once('.') {
            Some((section, rest)) => sections.entry(section).or_default().push((rest, yaml)),
            None => entries.push(format!("{path}: {yaml}")),
        }
    }
    for (section, settings) in sections {
        entries.push(format!("{section}: {}", nest(settings)));
    }
    format!("{{{}}}", entries.join(", "))
}
