//! Loads and validates the configuration. Precedence: defaults < file < `HOLDFAST__*` variables <
//! flags.
//!
//! A `Config` is validated as a whole before anything runs. Every error names its source, and no
//! output shows a secret. The environment is passed in, never read from the process.
//!
//! ```text
//! file, variables, flags ─► layers (one tree) ─► fields (types) ─► sections, upstreams, policies ─► Config
//! ```

mod access;
mod address;
mod doors;
mod error;
mod failover;
mod feature_level;
mod fields;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod layers;
mod limits;
mod memory;
mod placement;
mod policies;
mod proxies;
mod quantity;
mod redis;
mod reference;
mod secrets;
mod sections;
mod service;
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

use holdfast_net::tls::ListenerTls;
use holdfast_policy::{Policies, redis::RedisIdentity};
use holdfast_proto::SlotRule;
use holdfast_raft::{Autopilot, Encrypted, MaxFeatureLevel};
use holdfast_request::{Logging, auth::Access};
use holdfast_upstream::{Limits, Spec, secret::Secrets};

pub(crate) use self::placement::PlacementSettings;
pub use self::{
    address::Address,
    doors::Cachish,
    error::{ConfigError, Place, Problem},
    layers::Overrides,
    placement::MEMORY_ENGINE_REFUSAL,
    reference::DEFAULT_YAML,
};

/// A checked configuration.
#[derive(Debug, Clone)]
pub struct Config {
    pub node: Node,
    pub listen: Listen,
    pub advertise: Advertise,
    pub cluster: Cluster,
    pub placement: PlacementSettings,
    pub max_feature_level: MaxFeatureLevel,
    pub redis_identity: RedisIdentity,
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
    /// Settings of the cachish compatibility API.
    pub cachish: Cachish,
    /// Limits on client connections.
    pub limits: holdfast_net::Limits,
    /// If false, `limits.max_connections` follows the memory limit.
    pub sets_max_connections: bool,
    pub places: Places,
    /// The settings as JSON, with possible credentials redacted.
    pub shown: String,
    /// Addresses to dial instead of peers' advertised ones. Only for `dev` and tests.
    pub detours: HashMap<String, SocketAddr>,
    /// The files that it was loaded from, including secrets and certificates.
    pub files: Vec<PathBuf>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    pub name: String,
    /// Empty if there is only one.
    pub region: String,
    /// The zone within the region; empty by default.
    pub zone: String,
    pub role: Role,
    pub data_dir: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Voter,
    /// Replicates all data and never votes.
    Learner,
}

/// Listen addresses. Port 0 selects any free port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listen {
    pub client: SocketAddr,
    pub peer: SocketAddr,
    pub admin: SocketAddr,
    /// The Redis protocol listener, if enabled.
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
    /// The number of nodes that bootstrap it, and its voter limit. 1 without `discover`.
    pub expect: u64,
    /// Peer addresses, which may include this node's.
    pub discover: Vec<Address>,
    /// Takes effect only at bootstrap.
    pub shards: u16,
    /// Takes effect only at bootstrap.
    pub slot_rule: SlotRule,
    /// Preferred regions for leaders, best first.
    pub leader_regions: Vec<String>,
    pub autopilot: Autopilot,
}

/// A configured upstream.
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
    /// The limit for the whole process.
    pub limit: Option<u64>,
    /// The size of the memory tier. Up to half of the memory limit if unset.
    pub max_bytes: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reads {
    /// How long a read waits for its token's revision before going to the leader.
    pub session_wait: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Security {
    /// Listens beyond loopback without TLS and authentication.
    pub insecure: bool,
    /// More names that a node without authentication accepts as `Host`. `*.` begins a pattern.
    pub allowed_hosts: Vec<String>,
}

/// The TLS configuration of each listener; `None` means plaintext.
#[derive(Debug, Clone, Default)]
pub struct Tls {
    pub client: Option<ListenerTls>,
    /// The configurations for accepting and for dialling peers.
    pub peer: Option<(ListenerTls, Arc<Encrypted>)>,
    pub admin: Option<ListenerTls>,
}

/// Graceful shutdown settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Drain {
    /// How long the node keeps serving after it reports not ready, so that load balancers notice.
    pub endpoints_lag: Duration,
}

/// The source locations of settings whose errors may only appear at startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Places {
    pub name: Place,
    pub data_dir: Place,
    pub engine: Place,
    pub(crate) client: Place,
    pub(crate) peer: Place,
    pub(crate) admin: Place,
}

impl Config {
    /// Returns `failover.after`, the time without a leader after which failover mode begins, if the
    /// mode is on.
    pub fn failover_after(&self) -> Option<Duration> {
        self.policies.node.failover.after
    }

    pub fn set_failover_after(&mut self, after: Option<Duration>) {
        self.policies.node.failover.after = after;
    }

    /// Returns the host and port at which clients reach the Redis listener that is bound to `bound`.
    pub fn advertised_resp(&self, bound: SocketAddr) -> (String, u16) {
        match &self.redis_identity.advertise {
            Some(advertised) => advertised.clone(),
            None if bound.ip().is_unspecified() => {
                (self.advertise.client.host.clone(), bound.port())
            }
            None => (bound.ip().to_string(), bound.port()),
        }
    }

    /// Returns the name and the listen address of each HTTP proxy.
    pub fn proxy_listeners(&self) -> impl Iterator<Item = (&str, SocketAddr)> {
        self.policies
            .node
            .proxies
            .iter()
            .map(|proxy| (&*proxy.name, proxy.listen))
    }

    /// Loads and validates a configuration. Of `environment`, it uses the `HOLDFAST__` variables
    /// and those that secrets refer to.
    pub fn load(
        file: Option<&Path>,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
        overrides: &Overrides,
    ) -> Result<Self, ConfigError> {
        let environment = layers::environment(environment);
        let file = file.map(holdfast_proto::input::expand_home);
        let tree = layers::stack(file.as_deref(), &environment, overrides)?;
        let mut config = sections::read(tree, &environment, overrides.is_development())?;
        config.files.extend(file);
        Ok(config)
    }

    /// Returns the settings that differ in `new` and cannot change without a restart.
    pub fn needs_restart_for(&self, new: &Self) -> Vec<&'static str> {
        let storage = Storage {
            max_bytes: new.storage.max_bytes,
            ..self.storage
        };
        let cluster = Cluster {
            expect: new.cluster.expect,
            discover: new.cluster.discover.clone(),
            ..self.cluster.clone()
        };
        let (redis, new_redis) = (&self.redis_identity, &new.redis_identity);
        let formation = |it: PlacementSettings| (it.replicas, it.region_copies);
        let changed = [
            ("`node`", self.node != new.node),
            ("`listen`", self.listen != new.listen),
            (
                "`advertise`",
                self.advertise != new.advertise || redis.advertise != new_redis.advertise,
            ),
            (
                "`cluster`",
                cluster != new.cluster || formation(self.placement) != formation(new.placement),
            ),
            ("`storage`", storage != new.storage),
            ("`memory`", self.memory != new.memory),
            (
                "the names and listeners of `proxies`",
                !self.proxy_listeners().eq(new.proxy_listeners()),
            ),
            ("`reads`", self.reads != new.reads),
            (
                "`redis`",
                self.policies.node.redis != new.policies.node.redis
                    || redis.master_names != new_redis.master_names,
            ),
            (
                "`security.insecure`",
                self.security.insecure != new.security.insecure,
            ),
        ];
        let changed = changed.into_iter().filter(|(_, changed)| *changed);
        changed.map(|(section, _)| section).collect()
    }

    /// Returns the non-loopback listeners that admit anyone, including those that are permissive
    /// during a migration to TLS.
    pub fn open_to_all(&self) -> impl Iterator<Item = SocketAddr> {
        let is_encrypted = |tls: Option<&ListenerTls>| tls.is_some_and(|tls| !tls.or_plain);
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
        let for_clients = self.proxy_listeners().map(|(_, listen)| listen).chain(resp);
        let for_clients: Vec<_> = for_clients.map(|listen| (listen, is_closed[0])).collect();
        let listeners = listeners.chain(for_clients);
        let open = listeners
            .filter(|(listen, is_closed)| !is_closed && !listen.ip().to_canonical().is_loopback());
        open.map(|(listen, _)| listen)
    }

    /// Creates the data directory, accessible only to its owner, and checks that it is writable.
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
        // Permissions are not enough: the file system may be full or read-only.
        let probe = path.join(format!(".write-test-{}", std::process::id()));
        let written =
            std::fs::write(&probe, b"holdfast").and_then(|()| std::fs::remove_file(&probe));
        written.map_err(|error| cannot("written", error))
    }

    /// Returns whether all users of the machine have access to the data directory. An existing
    /// directory keeps its mode, because a volume's mode is managed elsewhere and the node may rely
    /// on its group.
    pub fn data_dir_is_open_to_all(&self) -> bool {
        let found = std::fs::metadata(&self.node.data_dir);
        found.is_ok_and(|found| found.permissions().mode() & 0o007 != 0)
    }
}
