//! Applies a new configuration to a running node: policies, upstreams, secrets, certificates,
//! access rules, limits, the disk quota, the move rate, the feature level, discovery, failover mode and logging.
//!
//! A reload is all or nothing. An invalid configuration, or one that changes a setting that needs a
//! restart, is rejected and logged. Requests in flight finish under the rules they started with.

use std::sync::Arc;

use holdfast_api::admin::DataPolicy;
use holdfast_config::{Config, ConfigError};
use holdfast_http::hosts::AllowedHosts;
use holdfast_raft::MaxFeatureLevel;

use super::{Node, NodeComponents, discovery_settings, disk, engine, memory, upstreams};

/// Why a reload was rejected. The previous configuration stays in effect.
#[derive(Debug, thiserror::Error)]
pub enum ReloadError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("{} cannot be changed at run time; restart the node to apply the change", .0.join(", "))]
    NeedsRestart(Vec<&'static str>),
}

impl Node {
    /// Applies a new configuration, unless it is invalid or needs a restart.
    pub fn reload(&self, new: Config) -> Result<(), ReloadError> {
        let taken = self.try_reload(new);
        self.parts.metrics.config_reloaded(taken.is_ok());
        match &taken {
            Ok(()) => tracing::info!("configuration reloaded"),
            Err(error) => {
                tracing::error!(%error, "configuration reload rejected; keeping the previous configuration")
            }
        }
        taken
    }

    /// Logs and counts a configuration that failed to load.
    pub fn reload_failed(&self, error: &ConfigError) {
        self.parts.metrics.config_reloaded(false);
        tracing::error!(%error, "configuration reload rejected; keeping the previous configuration");
    }

    fn try_reload(&self, mut new: Config) -> Result<(), ReloadError> {
        let mut config = self.config.lock();
        let fixed = config.needs_restart_for(&new);
        if !fixed.is_empty() {
            return Err(ReloadError::NeedsRestart(fixed));
        }
        let upstreams = upstreams(&new, &self.parts.shared.for_reload())?;
        let disk_quota = disk::quota(&new, engine(&new)?).map_err(|error| {
            let reason =
                format!("cannot read the size of the data directory's file system: {error}");
            ConfigError::at(new.places.data_dir.clone(), reason)
        })?;
        disk::set_quota(&self.parts.replicas, disk_quota);
        self.parts.replicas.set_move_rate(new.placement.move_rate);
        self.parts
            .replicas
            .set_max_feature_level(new.max_feature_level);
        let (expect, discover) = discovery_settings(&new);
        self.parts.replicas.set_discovery(expect, discover);
        new.access = Arc::new(new.access.after(&config.access));
        let names = new.upstreams.iter().map(|upstream| upstream.name.as_str());
        self.parts.metrics.init_upstreams(names);
        let rules = self
            .parts
            .rules
            .load()
            .reloaded(new.policies.clone(), upstreams)
            .with_counters(&self.parts.metrics);
        self.parts.rules.store(rules.into());
        self.parts.refresher.rules_changed();
        self.parts.apply_security(&new);
        self.admin_policy.store(DataPolicy::new(&new).into());
        self.parts.diagnosis.set_config(&new);
        *config = new;
        Ok(())
    }
}

impl NodeComponents {
    /// Applies the configuration's TLS, limits and access rules to new connections and requests.
    pub(super) fn apply_security(&self, config: &Config) {
        let rules = self.rules.load_full();
        self.cachish.set(config.cachish.clone());
        self.allowed_hosts.store(allowed_hosts(config).into());
        self.replicas.set_failover_after(config.failover_after());
        self.listeners.allow(&memory::listener_limits(config));
        self.operations.allow(config.limits);
        let tls = &config.tls;
        let (accepted, dialled) = tls.peer.clone().unzip();
        self.listeners.client.encrypt(tls.client.clone());
        self.listeners.resp.encrypt(tls.client.clone());
        if config.proxy_listeners().next().is_some() {
            self.listeners.proxy.encrypt(tls.client.clone());
        }
        self.listeners.peer.encrypt(accepted);
        self.listeners.admin.encrypt(tls.admin.clone());
        self.peer_links.encrypt(dialled);
        self.operations
            .set(config.access.clone(), config.logging, rules);
        if config.max_feature_level == MaxFeatureLevel::Present {
            tracing::warn!(
                "the file of `cluster.max_feature_level` is missing or empty, so the feature level cannot rise; write a level or `none` to it"
            );
        }
        let open: Vec<String> = config.open_to_all().map(|open| open.to_string()).collect();
        self.metrics.insecure(!open.is_empty());
        if !open.is_empty() {
            tracing::warn!(
                listen = open.join(", "),
                "listening beyond loopback without enforcing TLS and authentication, because `security.insecure` or `mode: permissive` is set"
            );
        }
    }
}

/// Returns the names by which clients may address a node without authentication.
fn allowed_hosts(config: &Config) -> AllowedHosts {
    if config.security.insecure || !config.access.is_open() {
        return AllowedHosts::Any;
    }
    let advertised = [&config.advertise.client.host, &config.advertise.peer.host];
    let of_redis = config.redis_identity.advertise.iter().map(|(host, _)| host);
    let own = advertised.into_iter().chain(of_redis);
    let names = own.chain([&config.node.name]);
    AllowedHosts::Listed(
        names
            .chain(&config.security.allowed_hosts)
            .cloned()
            .collect(),
    )
}
