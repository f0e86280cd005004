//! `holdfastd dev`: a whole cluster and a demo upstream in one process, or with a child process for
//! each node. For evaluation and development only.
//!
//! ```text
//! node i: clients at port + 10·(i−1), peers at +1, admin at +2, `--proxy` at +3
//! region 1: voters ──── 80 ms round trip ──── regions 2…: learners
//! ```

mod banner;
pub mod distance;
mod processes;
mod upstream;

use std::{
    collections::HashMap,
    future, io,
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures::future::{join_all, select_all, try_join_all};
use holdfast_config::{Config, ConfigError, Engine, Overrides, Place};
use holdfast_net::{BoundSocket, ListenError, resources};
use holdfast_raft::Clock;
use serde_json::json;

use self::{
    banner::Banner,
    distance::LatencyProxy,
    upstream::{DEMO, DemoUpstream},
};
use super::process::{CliError, Signals, load, path_parser};
use crate::server::{Node, StartError, resident_target};

const PORTS_PER_NODE: u16 = 10;
const PROXY_OFFSET: u16 = 3;
/// The name of the proxy and the upstream of `--proxy`.
const PROXY: &str = "api";
const NODES_MAX: u16 = 9;
/// The round-trip time between two regions, typical of an ocean crossing.
const ROUND_TRIP: Duration = Duration::from_millis(80);
/// `failover.after` with several regions, unless the configuration sets it.
const FAILOVER_AFTER: Duration = Duration::from_secs(10);
/// The share of the file system that the nodes may fill together.
const DISK_SHARE_PERCENT: u64 = 80;
/// How often to check whether the cluster has bootstrapped.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=i64::from(NODES_MAX)))]
    nodes: u16,
    /// Number of simulated regions, 80 ms apart; the first has the voters, the others have learners.
    /// Several regions turn on failover mode
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=i64::from(NODES_MAX)))]
    regions: u16,
    /// Number of shards
    #[arg(long, value_name = "COUNT")]
    shards: Option<u16>,
    /// The part of a key that selects its shard: whole_key, hash_tags or redis
    #[arg(long, value_name = "RULE")]
    slot_rule: Option<String>,
    /// Voters per shard: all, 3 or 5. With 3 or 5, each node holds only some of the shards
    #[arg(long, value_name = "COUNT")]
    replicas: Option<String>,
    /// Client port of the first node; each further node adds 10. A node's peer port is its client
    /// port + 1, and its admin port is + 2
    #[arg(long, default_value_t = 7400, value_parser = clap::value_parser!(u16).range(1..=i64::from(u16::MAX - NODES_MAX * PORTS_PER_NODE)))]
    port: u16,
    /// Directory for the nodes' data; defaults to a temporary directory that is removed on exit
    #[arg(long, value_name = "DIR", value_parser = path_parser())]
    data_dir: Option<PathBuf>,
    /// Configuration file (YAML) for all nodes; `dev` overrides names, addresses and directories
    #[arg(long, value_name = "FILE", value_parser = path_parser())]
    config: Option<PathBuf>,
    /// Fetch matching keys from a URL, such as 'user/*=http://127.0.0.1:8000/users/{1}'
    #[arg(long, value_name = "GLOB=URL", value_parser = parse_upstream)]
    upstream: Vec<UpstreamArgument>,
    /// Put a caching proxy in front of the HTTP API at this base URL, on each node's client port + 3. It uses `fallback: public`
    #[arg(long, value_name = "URL")]
    proxy: Option<String>,
    /// How long the proxy reuses a response that states no lifetime, such as 30s. By default, it asks the API
    /// every time, and serves the last response only in an outage
    #[arg(long, value_name = "DURATION", requires = "proxy")]
    default_ttl: Option<String>,
    /// Run each node in its own process, so that you can kill it. NAME.pid in the data directory holds its process ID
    #[arg(long)]
    processes: bool,
    #[command(flatten)]
    child: processes::ChildArguments,
}

/// A failure to set up the development cluster.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DemoError {
    #[error("cannot start the demo upstream: {0}")]
    Upstream(io::Error),
    #[error("cannot start the simulated link between regions: {0}")]
    Distance(io::Error),
    #[error("cannot create the temporary directory {}: {error}", dir.display())]
    Directory { dir: PathBuf, error: io::Error },
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct UpstreamArgument {
    glob: String,
    url: String,
}

/// The nodes' parent data directory: the user's, or a temporary one that is removed on drop.
struct DataDir {
    path: PathBuf,
    is_temporary: bool,
}

impl From<DemoError> for CliError {
    fn from(error: DemoError) -> Self {
        Self::Ended(error.to_string())
    }
}

pub(crate) async fn run(arguments: Arguments) -> Result<(), CliError> {
    resources::raise_descriptors();
    let mut signals = Signals::new()?;
    let data_dir = || DataDir::open(arguments.data_dir.as_deref());
    if let Some((number, demo)) = arguments.child.assignment() {
        let config = arguments.config_of(number, &data_dir()?.path, &arguments.upstreams(demo))?;
        let configs = vec![(number, config)];
        let ready = processes::report_ready;
        let stop = processes::parent_stops()?;
        return run_nodes(&arguments, configs, &mut signals, ready, stop).await;
    }
    arguments.check_regions()?;
    arguments.check_ports().map_err(StartError::from)?;
    let demo = DemoUpstream::start(Clock::system())
        .await
        .map_err(DemoError::Upstream)?;
    let data_dir = data_dir()?;
    let overrides = arguments.upstreams(demo.address());
    let mut configs = Vec::new();
    for number in 1..=arguments.nodes {
        let config = arguments.config_of(number, &data_dir.path, &overrides)?;
        configs.push((number, config));
    }
    let banner = Banner::new(&arguments, &configs[0].1.policies);

    let outcome = if arguments.processes {
        let demo = demo.address();
        processes::run(&arguments, &data_dir.path, demo, banner, &mut signals).await
    } else {
        let ready = || banner.print();
        run_nodes(&arguments, configs, &mut signals, ready, future::pending()).await
    };
    demo.stop().await;
    outcome
}

/// Runs these numbered nodes in this process, until a signal arrives or `stop` completes.
async fn run_nodes(
    arguments: &Arguments,
    mut configs: Vec<(u16, Config)>,
    signals: &mut Signals,
    on_ready: impl FnOnce(),
    stop: impl Future<Output = ()>,
) -> Result<(), CliError> {
    let clock = Clock::system();
    let proxies = arguments
        .proxies(&clock)
        .await
        .map_err(DemoError::Distance)?;
    for (number, config) in &mut configs {
        config.detours = arguments.detours(*number, &proxies);
    }
    let configs: Vec<Config> = configs.into_iter().map(|(_, config)| config).collect();
    let limits = configs.iter().map(resident_target);
    super::allocators::start_releasing(limits.sum()).map_err(StartError::Threads)?;

    let mut nodes = Vec::new();
    let outcome = tokio::select! {
        outcome = start_and_watch(configs, &clock, &mut nodes, on_ready) => outcome,
        () = signals.received() => Ok(()),
        () = stop => Ok(()),
    };
    tokio::select! {
        _ = join_all(nodes.into_iter().map(Node::stop_without_transfer)) => {}
        () = signals.received() => {}
    }
    join_all(proxies.into_iter().map(LatencyProxy::stop)).await;
    outcome
}

/// Starts the nodes, reports when they are ready and stops each node that is drained. Returns when no
/// node is left or one fails.
async fn start_and_watch(
    configs: Vec<Config>,
    clock: &Clock,
    nodes: &mut Vec<Node>,
    on_ready: impl FnOnce(),
) -> Result<(), CliError> {
    for config in configs {
        nodes.push(Node::start(config, clock.clone()).await?);
    }
    let formed = async {
        while !nodes
            .iter()
            .all(|node| node.readiness().to_write().all_hold())
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        why = first_failure(nodes) => return Err(CliError::Ended(why)),
        () = formed => {}
    }
    on_ready();
    while !nodes.is_empty() {
        let drained = select_all(nodes.iter().map(|node| Box::pin(node.asked_to_drain())));
        let drained = tokio::select! {
            why = first_failure(nodes) => return Err(CliError::Ended(why)),
            ((), drained, _) = drained => drained,
        };
        nodes.remove(drained).stop().await;
    }
    Ok(())
}

/// Waits for any node to fail and returns the reason.
async fn first_failure(nodes: &[Node]) -> String {
    select_all(nodes.iter().map(|node| Box::pin(node.failed())))
        .await
        .0
}

impl Arguments {
    /// Returns the address `offset` ports above the client port of node `number`.
    fn address(&self, number: u16, offset: u16) -> SocketAddr {
        let port = self.port + PORTS_PER_NODE * (number - 1) + offset;
        SocketAddr::from((Ipv4Addr::LOCALHOST, port))
    }

    fn peer(&self, number: u16) -> SocketAddr {
        self.address(number, 1)
    }

    /// Returns the number of nodes in the first region: odd if possible, and leaving at least one
    /// node for each other region.
    fn voters(&self) -> u16 {
        let share = self.nodes.div_ceil(self.regions);
        (share | 1).min(self.nodes - (self.regions - 1))
    }

    fn region(&self, number: u16) -> u16 {
        match number.checked_sub(self.voters() + 1) {
            Some(learner) => 2 + learner % (self.regions - 1),
            None => 1,
        }
    }

    fn check_regions(&self) -> Result<(), ConfigError> {
        if self.regions <= self.nodes {
            return Ok(());
        }
        let reason = format!(
            "{} regions need at least as many nodes; raise --nodes",
            self.regions
        );
        Err(ConfigError::at(Place::Flag("--regions".into()), reason))
    }

    /// Starts a proxy in front of each node if there is more than one region.
    async fn proxies(&self, clock: &Clock) -> io::Result<Vec<LatencyProxy>> {
        let numbers = (1..=self.nodes).filter(|_| self.regions > 1);
        let proxies =
            numbers.map(|number| LatencyProxy::start(self.peer(number), ROUND_TRIP, clock.clone()));
        try_join_all(proxies).await
    }

    /// Maps the peer addresses of nodes in other regions than node `number` to their proxies.
    fn detours(&self, number: u16, proxies: &[LatencyProxy]) -> HashMap<String, SocketAddr> {
        let others = (1..=self.nodes).zip(proxies);
        let far = others.filter(|&(other, _)| self.region(other) != self.region(number));
        far.map(|(other, proxy)| (self.peer(other).to_string(), proxy.address()))
            .collect()
    }

    /// Reports a port in use before any node starts. The ports are released again for the nodes to
    /// bind.
    fn check_ports(&self) -> Result<(), ListenError> {
        for number in 1..=self.nodes {
            for (purpose, offset) in [("clients", 0), ("peers", 1), ("probes and metrics", 2)] {
                BoundSocket::bind(purpose, self.address(number, offset))?;
            }
        }
        Ok(())
    }

    fn config_of(
        &self,
        number: u16,
        data_dir: &Path,
        upstreams: &Overrides,
    ) -> Result<Config, ConfigError> {
        let at = |offset| self.address(number, offset).to_string();
        let peers: Vec<String> = (1..=self.nodes)
            .map(|number| self.peer(number).to_string())
            .collect();
        let name = node_name(number);
        let mut overrides = upstreams
            .clone()
            .for_development()
            .text(
                "--data-dir",
                "node.data_dir",
                data_dir.join(&name).to_string_lossy(),
            )
            .text("--nodes", "node.name", name)
            .text("--port", "listen.client", at(0))
            .text("--port", "listen.peer", at(1))
            .text("--port", "listen.admin", at(2))
            .yaml(
                "--port",
                "advertise",
                json!({ "client": at(0), "peer": at(1) }).to_string(),
            )
            .yaml("--nodes", "cluster.expect", self.voters().to_string())
            .yaml("--nodes", "cluster.discover", json!(peers).to_string());
        if let Some(shards) = self.shards {
            overrides = overrides.yaml("--shards", "cluster.shards", shards.to_string());
        }
        if let Some(rule) = &self.slot_rule {
            overrides = overrides.text("--slot-rule", "cluster.slot_rule", rule);
        }
        if let Some(replicas) = &self.replicas {
            overrides = overrides.text("--replicas", "cluster.replicas", replicas);
        }
        if let Some(ttl) = &self.default_ttl {
            let setting = format!("proxies.{PROXY}.default_ttl");
            overrides = overrides.text("--default-ttl", &setting, ttl);
        }
        let overrides = match self.regions {
            1 => overrides,
            _ => {
                let region = self.region(number);
                let role = if region == 1 { "voter" } else { "learner" };
                overrides
                    .text("--regions", "node.region", format!("region-{region}"))
                    .text("--regions", "node.role", role)
            }
        };
        let overrides = match &self.proxy {
            None => overrides,
            Some(url) => overrides
                .text("--proxy", &format!("upstreams.{PROXY}.http.url"), url)
                .text("--proxy", &format!("proxies.{PROXY}.upstream"), PROXY)
                .text(
                    "--proxy",
                    &format!("proxies.{PROXY}.listen"),
                    self.address(1, PROXY_OFFSET).to_string(),
                )
                .yaml("--proxy", &format!("proxies.{PROXY}.allow_writes"), "true"),
        };
        let mut config = load(self.config.as_deref(), &overrides)?;
        // The file's proxies, too, need another port on each node.
        for proxy in config.policies.node.proxies.iter_mut().map(Arc::make_mut) {
            let port = proxy.listen.port();
            if port != 0 {
                proxy
                    .listen
                    .set_port(port.saturating_add(PORTS_PER_NODE * (number - 1)));
            }
        }
        if self.regions > 1 && config.failover_after().is_none() {
            config.set_failover_after(Some(FAILOVER_AFTER));
        }
        self.share(&mut config, data_dir);
        Ok(config)
    }

    /// Divides the memory limit and the default disk limit among the nodes.
    fn share(&self, config: &mut Config, data_dir: &Path) {
        let nodes = u64::from(self.nodes);
        // `memory.max_bytes` is per node, and so is the limit that it implies.
        if config.memory.limit.is_some() || config.memory.max_bytes.is_none() {
            let limit = config.memory.limit.unwrap_or_else(resources::memory_bytes);
            config.memory.limit = Some(limit / nodes);
        }
        // The memory engine's quota follows from the memory limit.
        let uses_disk = cfg!(feature = "rocksdb") && config.storage.engine == Engine::Rocksdb;
        if uses_disk && config.storage.max_bytes.is_none() {
            config.storage.max_bytes = resources::disk_bytes(data_dir)
                .ok()
                .map(|bytes| bytes / 100 * DISK_SHARE_PERCENT / nodes);
        }
    }

    /// Adds the `--upstream` upstreams and the demo upstream. Their policies match before those of
    /// the configuration file.
    fn upstreams(&self, demo: SocketAddr) -> Overrides {
        let demo_url = format!("http://{demo}/{{1:path}}");
        let mut overrides = Overrides::default().yaml(
            "the demo",
            &format!("upstreams.{DEMO}"),
            json!({ "http": { "url": demo_url } }).to_string(),
        );
        let mut policies = Vec::new();
        for (number, argument) in self.upstream.iter().enumerate() {
            let name = format!("dev-{}", number + 1);
            let http = json!({ "http": { "url": argument.url } });
            overrides =
                overrides.yaml("--upstream", &format!("upstreams.{name}"), http.to_string());
            policies.push(json!({ "match": argument.glob, "upstream": name, "ttl": "10s" }));
        }
        if !policies.is_empty() {
            overrides = overrides.prepend("--upstream", "policies", json!(policies).to_string());
        }
        // Prepended last, so it matches first and the banner's examples always work.
        let policy = json!([{ "match": format!("{DEMO}/*"), "upstream": DEMO, "ttl": "10s", "ttl_jitter": 0 }]);
        overrides.prepend("the demo", "policies", policy.to_string())
    }
}

impl DataDir {
    fn open(named: Option<&Path>) -> Result<Self, CliError> {
        let (path, is_temporary) = match named {
            Some(path) => (path.to_owned(), false),
            None => (
                std::env::temp_dir().join(format!("holdfast-dev-{:016x}", rand::random::<u64>())),
                true,
            ),
        };
        let made = std::fs::DirBuilder::new()
            .recursive(!is_temporary)
            .mode(0o700)
            .create(&path);
        match made {
            Ok(()) => Ok(Self { path, is_temporary }),
            Err(error) if is_temporary => Err(DemoError::Directory { dir: path, error }.into()),
            Err(error) => {
                let reason = format!("cannot create data directory `{}`: {error}", path.display());
                Err(ConfigError::at(Place::Flag("--data-dir".into()), reason).into())
            }
        }
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        if self.is_temporary
            && let Err(error) = std::fs::remove_dir_all(&self.path)
        {
            tracing::warn!(%error, dir = %self.path.display(), "cannot remove the temporary directory");
        }
    }
}

fn node_name(number: u16) -> String {
    format!("holdfast-{number}")
}

/// Splits at the first `=http`, because both sides may contain other equals signs.
fn parse_upstream(text: &str) -> Result<UpstreamArgument, String> {
    let at = ["=http://", "=https://"]
        .into_iter()
        .filter_map(|sign| text.find(sign))
        .min();
    let (glob, url) = at
        .map(|at| text.split_at(at))
        .filter(|(glob, _)| !glob.is_empty())
        .ok_or("expected GLOB=URL, such as 'user/*=http://127.0.0.1:8000/users/{1}'")?;
    Ok(UpstreamArgument {
        glob: glob.into(),
        url: url[1..].into(),
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        dev: Arguments,
    }

    fn arguments(line: &[&str]) -> Arguments {
        Line::try_parse_from([&["dev"], line].concat()).unwrap().dev
    }

    #[test]
    fn each_node_has_its_ports_and_knows_the_others() {
        let arguments = arguments(&["--nodes", "3", "--port", "9000"]);
        let dir = tempfile::tempdir().unwrap();
        let config = arguments
            .config_of(3, dir.path(), &Overrides::default())
            .unwrap();
        assert_eq!(config.node.name, "holdfast-3");
        let ports = [
            config.listen.client.port(),
            config.listen.peer.port(),
            config.listen.admin.port(),
        ];
        assert_eq!(ports, [9020, 9021, 9022]);
        let discover: Vec<String> = config
            .cluster
            .discover
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(
            discover,
            ["127.0.0.1:9001", "127.0.0.1:9011", "127.0.0.1:9021"]
        );
        assert_eq!(
            (config.cluster.expect, config.node.data_dir),
            (3, dir.path().join("holdfast-3"))
        );
    }

    #[test]
    fn voters_are_in_the_first_region_and_each_other_one_has_a_learner() {
        let regions = |nodes: &str, regions: &str| {
            let arguments = arguments(&["--nodes", nodes, "--regions", regions]);
            let numbers = 1..=arguments.nodes;
            numbers
                .map(|number| arguments.region(number))
                .collect::<Vec<_>>()
        };
        assert_eq!(regions("5", "2"), [1, 1, 1, 2, 2]);
        assert_eq!(regions("5", "3"), [1, 1, 1, 2, 3]);
        assert_eq!(regions("3", "1"), [1, 1, 1]);
        assert_eq!(regions("2", "2"), [1, 2]);
        assert_eq!(regions("9", "2"), [1, 1, 1, 1, 1, 2, 2, 2, 2]);
        let too_many = arguments(&["--nodes", "2", "--regions", "3"]);
        assert!(too_many.check_regions().is_err());
    }

    #[test]
    fn placement_flags_are_validated_like_the_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let config =
            |line: &[&str]| arguments(line).config_of(1, dir.path(), &Overrides::default());
        let placed = config(&["--shards", "7", "--slot-rule", "redis", "--replicas", "3"]).unwrap();
        assert_eq!((placed.cluster.shards, placed.placement.replicas), (7, 3));
        assert_eq!(placed.cluster.slot_rule.name(), "redis");
        let error = config(&["--replicas", "3"]).unwrap_err().to_string();
        assert!(
            error.contains("--replicas") && error.contains("more than one shard"),
            "{error}"
        );
    }

    #[test]
    fn several_regions_turn_on_failover_mode() {
        let dir = tempfile::tempdir().unwrap();
        for (regions, after) in [("1", None), ("2", Some(FAILOVER_AFTER))] {
            let config = arguments(&["--nodes", "5", "--regions", regions])
                .config_of(5, dir.path(), &Overrides::default())
                .unwrap();
            assert_eq!(config.failover_after(), after);
        }
    }

    #[test]
    fn an_upstream_of_the_command_line_has_a_policy() {
        let arguments = arguments(&[
            "--upstream",
            "user/*=http://127.0.0.1:8000/users/{1}?a=b",
            "--upstream",
            "*=http://127.0.0.1:8000/{key}",
        ]);
        let dir = tempfile::tempdir().unwrap();
        let overrides = arguments.upstreams(SocketAddr::from(([127, 0, 0, 1], 1)));
        let config = arguments.config_of(1, dir.path(), &overrides).unwrap();
        let found = |key: &[u8]| {
            config
                .policies
                .find(key)
                .map(|matched| matched.policy.upstream.to_string())
        };
        assert_eq!(found(b"user/7").as_deref(), Some("dev-1"));
        assert_eq!(
            found(b"demo/7").as_deref(),
            Some(DEMO),
            "what the banner says holds"
        );
        assert_eq!(found(b"else").as_deref(), Some("dev-2"));
    }

    #[test]
    fn an_upstream_needs_a_glob_and_a_url() {
        assert_eq!(
            parse_upstream("a=b/*=http://h/{1}?x=http://y").unwrap(),
            UpstreamArgument {
                glob: "a=b/*".into(),
                url: "http://h/{1}?x=http://y".into()
            }
        );
        for bad in ["user/*", "=http://h/", "user/*=ftp://h/"] {
            assert!(parse_upstream(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_temporary_directory_is_removed_and_a_named_one_kept() {
        let ours = DataDir::open(None).unwrap();
        let path = ours.path.clone();
        assert!(path.is_dir());
        drop(ours);
        assert!(!path.exists());
        let named = tempfile::tempdir().unwrap();
        drop(DataDir::open(Some(named.path())).unwrap());
        assert!(named.path().is_dir());
    }
}
