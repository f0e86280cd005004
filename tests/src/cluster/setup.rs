//! Test cluster settings, and the node configuration files generated from them.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::AtomicBool},
};

use anyhow::Context;
use holdfast_client::Tls;
use holdfast_proto::SlotRule;
use holdfast_raft::{Clock, harness::free_port_and};
use holdfast_upstream::Source;
use tracing_subscriber::EnvFilter;

use super::{Addresses, Cluster, Slot};

/// A file system without a disk.
const MEMORY: &str = "/dev/shm";

/// The programs under test.
#[derive(Debug, Clone, Copy)]
pub struct Programs {
    pub holdfastd: &'static str,
    pub holdfast: &'static str,
}

/// Where nodes run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    InProcess,
    Processes,
}

/// The settings of a test cluster.
#[derive(Debug, Clone)]
pub struct Setup {
    pub programs: Programs,
    pub place: Place,
    /// The number of nodes to configure.
    pub nodes: usize,
    pub expect: usize,
    pub shards: u32,
    /// Each node's discovery addresses. Defaults to the nodes' peer addresses.
    pub discover: Option<Vec<Vec<SocketAddr>>>,
    /// Each node's advertised address. Defaults to its peer address.
    pub advertise: Option<Vec<SocketAddr>>,
    /// Each node's advertised client address, used together with `advertise`.
    pub advertise_clients: Option<Vec<SocketAddr>>,
    /// Nodes with `node.role: learner`.
    pub learners: Vec<usize>,
    /// Each node's region. If set, each node also gets its own zone.
    pub regions: &'static [&'static str],
    /// `cluster.leader_regions`.
    pub leader_regions: &'static [&'static str],
    /// The contents of `cluster.autopilot`.
    pub autopilot: &'static str,
    /// Data directories in memory, for tests that measure something else than the disk.
    pub in_memory: bool,
    /// Further sections of every node's configuration file: upstreams, policies, storage, …
    pub extra: String,
    /// The TLS settings and token of the cluster's clients.
    pub tls: Option<Tls>,
    pub token: String,
    /// Whether nodes also listen for RESP clients.
    pub has_resp: bool,
    /// `cluster.slot_rule`.
    pub slot_rule: SlotRule,
    /// Further keys of every node's `cluster` section.
    pub cluster_keys: String,
    /// Each node's zone. It replaces the one that `regions` gives.
    pub zones: &'static [&'static str],
    /// Replaces every upstream of in-process nodes.
    pub source: Option<Arc<dyn Source>>,
}

impl Setup {
    pub fn new(programs: Programs, place: Place) -> Self {
        Self {
            programs,
            place,
            nodes: 3,
            expect: 3,
            shards: 1,
            discover: None,
            advertise: None,
            advertise_clients: None,
            learners: Vec::new(),
            regions: &[],
            leader_regions: &[],
            autopilot: "",
            in_memory: false,
            extra: String::new(),
            tls: None,
            token: String::new(),
            has_resp: false,
            slot_rule: SlotRule::WholeKey,
            cluster_keys: String::new(),
            zones: &[],
            source: None,
        }
    }

    pub fn extra(self, yaml: impl Into<String>) -> Self {
        Self {
            extra: yaml.into(),
            ..self
        }
    }

    /// Sets the clients' credentials, for a cluster that requires them.
    pub fn secured(self, tls: Tls, token: impl Into<String>) -> Self {
        Self {
            tls: Some(tls),
            token: token.into(),
            ..self
        }
    }

    /// Replaces all configured upstreams with an in-process source.
    pub fn source(self, source: Arc<dyn Source>) -> Self {
        Self {
            source: Some(source),
            ..self
        }
    }

    pub fn resp(self) -> Self {
        Self {
            has_resp: true,
            ..self
        }
    }

    /// Syncs take no time: the data directories are in memory.
    pub fn in_memory(self) -> Self {
        Self {
            in_memory: true,
            ..self
        }
    }

    pub fn shards(self, shards: u32) -> Self {
        Self { shards, ..self }
    }

    /// Forms the cluster with `cluster.slot_rule: hash_tags`.
    pub fn hash_tags(self) -> Self {
        self.slot_rule(SlotRule::HashTags)
    }

    pub fn slot_rule(self, slot_rule: SlotRule) -> Self {
        Self { slot_rule, ..self }
    }

    /// Adds keys to the `cluster` section, as in `replicas: 3`.
    pub fn cluster_keys(mut self, keys: &str) -> Self {
        self.cluster_keys += &format!(", {keys}");
        self
    }

    pub fn zones(self, zones: &'static [&'static str]) -> Self {
        Self { zones, ..self }
    }

    pub fn nodes(self, nodes: usize, expect: usize) -> Self {
        Self {
            nodes,
            expect,
            ..self
        }
    }

    /// Uses these addresses for both advertising and discovery.
    pub fn behind(self, addresses: &[SocketAddr]) -> Self {
        Self {
            discover: Some(vec![addresses.to_vec(); self.nodes]),
            advertise: Some(addresses.to_vec()),
            ..self
        }
    }

    /// Sets each node's discovery addresses.
    pub fn discover(self, discover: Vec<Vec<SocketAddr>>) -> Self {
        Self {
            discover: Some(discover),
            ..self
        }
    }

    pub fn learners(self, learners: &[usize]) -> Self {
        Self {
            learners: learners.to_vec(),
            ..self
        }
    }

    pub fn regions(self, regions: &'static [&'static str]) -> Self {
        Self { regions, ..self }
    }

    pub fn leader_regions(self, leader_regions: &'static [&'static str]) -> Self {
        Self {
            leader_regions,
            ..self
        }
    }

    pub fn autopilot(self, autopilot: &'static str) -> Self {
        Self { autopilot, ..self }
    }

    /// Configures and starts all nodes, and [settles](Cluster::settle) the cluster.
    pub async fn start(self) -> anyhow::Result<Cluster> {
        let mut cluster = self.configure()?;
        for node in 0..cluster.nodes.len() {
            cluster.start_node(node).await?;
        }
        cluster.settle().await?;
        Ok(cluster)
    }

    /// Writes the configuration files, starts nothing.
    pub fn configure(self) -> anyhow::Result<Cluster> {
        log_to_the_test();
        let dir = match self.in_memory {
            true => tempfile::tempdir_in(MEMORY).context(MEMORY)?,
            false => tempfile::tempdir()?,
        };
        let ports = free_ports(self.nodes * 4)?;
        let addresses_of: Vec<Addresses> = ports
            .chunks(4)
            .map(|ports| Addresses {
                client: ports[0],
                peer: ports[1],
                admin: ports[2],
                resp: ports[3],
            })
            .collect();
        let clock = Clock::system();
        let mut nodes = Vec::new();
        for (number, &addresses) in addresses_of.iter().enumerate() {
            let name = format!("node-{}", number + 1);
            let data_dir = dir.path().join(&name);
            let discover = peers_of(&self, number, &addresses_of);
            let role = if self.learners.contains(&number) {
                "learner"
            } else {
                "voter"
            };
            let region = self.regions.get(number);
            let zone = self.zones.get(number).map(ToString::to_string);
            let zone = zone.or_else(|| region.map(|_| format!("z{number}")));
            let place = region
                .map(|region| format!(", region: {region}"))
                .unwrap_or_default()
                + &zone
                    .map(|zone| format!(", zone: {zone}"))
                    .unwrap_or_default();
            let client = match &self.advertise_clients {
                Some(clients) => format!(", client: \"{}\"", clients[number]),
                None => String::new(),
            };
            let advertise = self
                .advertise
                .as_ref()
                .map_or_else(String::new, |advertise| {
                    format!("advertise: {{peer: \"{}\"{client}}}\n", advertise[number])
                });
            let leaders = match self.leader_regions {
                [] => String::new(),
                regions => format!(", leader_regions: [{}]", regions.join(", ")),
            };
            let autopilot = match self.autopilot {
                "" => String::new(),
                keys => format!(", autopilot: {{{keys}}}"),
            };
            let slot_rule = match self.slot_rule {
                SlotRule::WholeKey => String::new(),
                rule => format!(", slot_rule: {}", rule.name()),
            };
            let resp = match self.has_resp {
                true => format!(", resp: \"{}\"", addresses.resp),
                false => String::new(),
            };
            let config = format!(
                "node: {{name: {name}, role: {role}{place}, data_dir: \"{}\"}}\n{advertise}listen: {{client: \"{}\", peer: \"{}\", admin: \"{}\"{resp}}}\ncluster: {{expect: {}, discover: [{}], shards: {}{slot_rule}{leaders}{autopilot}{}}}\n{}\n",
                data_dir.display(),
                addresses.client,
                addresses.peer,
                addresses.admin,
                self.expect,
                discover.join(", "),
                self.shards,
                self.cluster_keys,
                self.extra,
            );
            let file = dir.path().join(format!("{name}.yaml"));
            std::fs::write(&file, config)?;
            nodes.push(Slot {
                name,
                file,
                data_dir,
                addresses,
                clock: clock.of_another_machine(),
                running: None,
            });
        }
        Ok(Cluster {
            setup: self,
            dir,
            sockets: tempfile::tempdir()?,
            nodes,
            has_long_lease: AtomicBool::new(false),
            clock,
        })
    }
}

fn peers_of(setup: &Setup, number: usize, addresses: &[Addresses]) -> Vec<String> {
    let peers: Vec<SocketAddr> = match &setup.discover {
        Some(discover) => discover[number].clone(),
        None if setup.expect == 1 && setup.nodes == 1 => Vec::new(),
        None => addresses.iter().map(|addresses| addresses.peer).collect(),
    };
    peers.iter().map(|peer| format!("\"{peer}\"")).collect()
}

/// Returns ports that are free, and stay so while their node is stopped.
pub fn free_ports(count: usize) -> anyhow::Result<Vec<SocketAddr>> {
    (0..count).map(|_| Ok(free_port_and(&[])?)).collect()
}

/// A test that fails is shown with its steps, and with what nodes in this process complain of.
fn log_to_the_test() {
    let steps_and_warnings = EnvFilter::new("warn,system=info,upgrade=info");
    let logged = tracing_subscriber::fmt()
        .with_env_filter(steps_and_warnings)
        .with_test_writer();
    // The first test of the process does it for all.
    let _ = logged.try_init();
}
