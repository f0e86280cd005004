//! What a node is told to be: defaults < file < `HOLDFAST__*` variables < flags, checked once,
//! whole, before anything runs.
//!
//! Promises that a `Config` makes sense as it is, that every mistake is reported with its file and
//! line, and that no formatting shows a secret. Must never know how a setting is used, nor read the
//! process's environment by itself.
//!
//! ```text
//! file, variables, flags ─► layers (one tree) ─► fields (types) ─► sections, upstreams, policies ─► Config
//! ```

mod access;
mod address;
mod doors;
mod error;
mod fields;
mod layers;
mod limits;
mod policies;
mod quantity;
mod secrets;
mod sections;
mod shown;
mod tls;
mod tree;
mod upstreams;

#[cfg(test)]
mod tests;

use std::{
    collections::HashMap,
    ffi::OsString,
    net::SocketAddr,
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

pub use self::{
    address::Address,
    doors::Cachish,
    error::{ConfigError, Place, Problem},
    layers::Overrides,
};
use crate::{
    net as serve,
    net::tls::Accepted,
    policy::Policies,
    request::{Logging, auth::Access},
    upstream::{Limits, Spec, secret::Secrets},
};
use holdfast_raft::{Autopilot, Encrypted};

/// Every option with its default, as `holdfastd default-config` prints it.
pub const DEFAULT_YAML: &str = include_str!("../../holdfastd.yaml");

/// A checked configuration.
#[derive(Debug, Clone)]
pub struct Config {
    pub node: Node,
    pub listen: Listen,
    pub advertise: Advertise,
    pub cluster: Cluster,
    pub secrets: Arc<Secrets>,
    /// In the order of the configuration.
    pub upstreams: Vec<Upstream>,
    pub policies: Policies,
    pub storage: Storage,
    pub memory: Memory,
    pub reads: Reads,
    pub security: Security,
    pub tls: Tls,
    pub access: Arc<Access>,
    pub logging: Logging,
    pub drain: Drain,
    /// Of the old clients of cachish.
    pub cachish: Cachish,
    /// What whoever connects may take.
    pub limits: serve::Limits,
    pub places: Places,
    /// What was set, as JSON, without what could be a credential.
    pub shown: String,
    /// Peers that are reached elsewhere than where they say: for `dev` and tests, no setting.
    pub detours: HashMap<String, SocketAddr>,
    /// What it was read from, secrets and certificates included.
    pub files: Vec<PathBuf>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    pub name: String,
    /// Empty if there is only one.
    pub region: String,
    /// Where in its region. Empty if nobody said.
    pub zone: String,
    pub role: Role,
    pub data_dir: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Voter,
    /// Holds everything and never votes.
    Learner,
}

/// A port of 0 takes any that is free.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listen {
    pub client: SocketAddr,
    pub peer: SocketAddr,
    pub admin: SocketAddr,
    /// For clients of Redis, if there are any.
    pub resp: Option<SocketAddr>,
}

/// Where others reach this node. A port of 0 stands for the one that was bound.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Advertise {
    pub client: Address,
    pub peer: Address,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cluster {
    /// How many empty nodes form it, and the most voters it has. 1 without `discover`.
    pub expect: u64,
    /// Peer addresses, this node's own perhaps among them.
    pub discover: Vec<Address>,
    /// Counts only when the cluster is formed.
    pub shards: u16,
    /// Where leaders are wanted, the best region first.
    pub leader_regions: Vec<String>,
    pub autopilot: Autopilot,
}

/// A place where values come from.
#[derive(Debug, Clone)]
pub struct Upstream {
    pub name: String,
    pub spec: Spec,
    pub limits: Limits,
    pub place: Place,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Storage {
    pub engine: Engine,
    /// 80 % of the file system if unset.
    pub max_bytes: Option<u64>,
    pub log_keep_entries: u64,
    pub log_keep_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Engine {
    Rocksdb,
    /// Forgets everything when the node stops.
    Memory,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Memory {
    /// Half of what the cgroup or the machine has if unset.
    pub max_bytes: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reads {
    /// How long a read waits for its token's revision before the leader is asked.
    pub session_wait: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Security {
    /// Listens beyond loopback without TLS and authentication.
    pub insecure: bool,
}

/// How each listener is encrypted; in plain text if unset.
#[derive(Debug, Clone, Default)]
pub struct Tls {
    pub client: Option<Accepted>,
    /// And how peers are dialled.
    pub peer: Option<(Accepted, Arc<Encrypted>)>,
    pub admin: Option<Accepted>,
}

/// How a node ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Drain {
    /// So long it is not ready and answers on, so that load balancers notice.
    pub endpoints_lag: Duration,
}

/// Where the settings stand that may turn out to be unusable only when they are used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Places {
    pub name: Place,
    pub data_dir: Place,
    pub engine: Place,
    pub client: Place,
    pub peer: Place,
    pub admin: Place,
}

impl Config {
    /// `environment` is the process's, whole: of it count the names that begin `HOLDFAST__`, and
    /// those that a secret names.
    pub fn load(
        file: Option<&Path>,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
        overrides: &Overrides,
    ) -> Result<Self, ConfigError> {
        let environment = layers::environment(environment);
        let file = file.map(holdfast_proto::input::expand_home);
        let tree = layers::stack(file.as_deref(), &environment, overrides)?;
        let mut config = sections::read(tree, &environment)?;
        config.files.extend(file);
        Ok(config)
    }

    /// The sections that differ from another configuration's and hold only from a start on.
    pub fn needs_restart_for(&self, new: &Self) -> Vec<&'static str> {
        let changed = [
            ("`node`", self.node != new.node),
            ("`listen`", self.listen != new.listen),
            ("`advertise`", self.advertise != new.advertise),
            ("`cluster`", self.cluster != new.cluster),
            ("`storage`", self.storage != new.storage),
            ("`memory`", self.memory != new.memory),
            ("`reads`", self.reads != new.reads),
            ("`security`", self.security != new.security),
        ];
        let changed = changed.into_iter().filter(|(_, changed)| *changed);
        changed.map(|(section, _)| section).collect()
    }

    /// Listeners beyond loopback that let in whoever comes, also those that do so for the time of a
    /// move to TLS.
    pub fn open_to_all(&self) -> impl Iterator<Item = SocketAddr> {
        let is_encrypted = |tls: Option<&Accepted>| tls.is_some_and(|tls| !tls.or_plain);
        let Tls {
            client,
            peer,
            admin,
        } = &self.tls;
        let is_closed = [
            is_encrypted(client.as_ref()) && !self.access.is_open(),
            is_encrypted(peer.as_ref().map(|(accepted, _)| accepted)),
            is_encrypted(admin.as_ref()),
        ];
        let Listen {
            client,
            peer,
            admin,
            resp,
        } = self.listen;
        let listeners = [client, peer, admin].into_iter().zip(is_closed);
        let listeners = listeners.chain(resp.map(|resp| (resp, is_closed[0])));
        let open = listeners
            .filter(|(listen, is_closed)| !is_closed && !listen.ip().to_canonical().is_loopback());
        open.map(|(listen, _)| listen)
    }

    /// Makes the data directory, for its owner only, and proves that it can be written.
    pub fn check_data_dir(&self) -> Result<(), ConfigError> {
        let path = &self.node.data_dir;
        let cannot = |what: &str, error: std::io::Error| {
            ConfigError::at(
                self.places.data_dir.clone(),
                format!(
                    "data directory `{}` cannot be {what}: {error}",
                    path.display()
                ),
            )
        };
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .map_err(|error| cannot("created", error))?;
        // Permissions alone do not say it: the file system may be full or read-only.
        let probe = path.join(format!(".write-test-{}", std::process::id()));
        let written =
            std::fs::write(&probe, b"holdfast").and_then(|()| std::fs::remove_file(&probe));
        written.map_err(|error| cannot("written", error))
    }

    /// Whether every user of the machine may look into the data directory, or write there. One that
    /// this node did not make keeps its mode: a volume's is somebody else's to say, and its group may
    /// well be this node's.
    pub fn data_dir_is_open_to_all(&self) -> bool {
        let found = std::fs::metadata(&self.node.data_dir);
        found.is_ok_and(|found| found.permissions().mode() & 0o007 != 0)
    }
}
