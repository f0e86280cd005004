//! A configuration taken over while the node runs: policies, upstreams, secrets, certificates, who may
//! ask what and how much, and what is logged, all or nothing.
//!
//! Promises that a wrong one changes nothing and is said; that one which would change what only a
//! start can is refused whole, and named; and that whoever is being answered is answered by the
//! rules he came under. Must never know where a configuration comes from.

use std::sync::Arc;

use holdfast_raft::PeerLinks;

use super::{Node, upstreams};
use crate::{
    api::{admin::DataPolicy, http::cachish::Items},
    config::{Config, ConfigError},
    net::Listeners,
    policy::rules::Rules,
    request::Operations,
    telemetry::metrics::Metrics,
};

/// Why a configuration was not taken over; nothing has changed.
#[derive(Debug, thiserror::Error)]
pub enum ReloadError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("{} cannot be changed at run time; restart the node to apply the change", .0.join(", "))]
    NeedsRestart(Vec<&'static str>),
}

impl Node {
    /// Takes over what needs no restart.
    pub fn reload(&self, new: Config) -> Result<(), ReloadError> {
        let taken = self.take_over(new);
        self.metrics.config_reloaded(taken.is_ok());
        match &taken {
            Ok(()) => tracing::info!("configuration reloaded"),
            Err(error) => {
                tracing::error!(%error, "configuration reload rejected; keeping the previous configuration")
            }
        }
        taken
    }

    /// It could not even be read.
    pub fn reload_failed(&self, error: &ConfigError) {
        self.metrics.config_reloaded(false);
        tracing::error!(%error, "configuration reload rejected; keeping the previous configuration");
    }

    fn take_over(&self, mut new: Config) -> Result<(), ReloadError> {
        let mut config = self.config.lock();
        let fixed = config.needs_restart_for(&new);
        if !fixed.is_empty() {
            return Err(ReloadError::NeedsRestart(fixed));
        }
        let upstreams = upstreams(&new, &self.shared.anew())?;
        new.access = Arc::new(new.access.after(&config.access));
        let names = new.upstreams.iter().map(|upstream| upstream.name.as_str());
        self.metrics.begin_upstreams(names);
        self.rules
            .store(Rules::new(new.policies.clone(), upstreams).into());
        self.refresher.rules_changed();
        let everywhere = Secured {
            cachish: &self.cachish,
            listeners: &self.listeners,
            operations: &self.operations,
            peer_links: &self.peer_links,
            metrics: &self.metrics,
        };
        everywhere.by(&new, self.rules.load_full());
        self.admin_policy.store(DataPolicy::new(&new).into());
        self.diagnosis.configured(&new);
        *config = new;
        Ok(())
    }
}

/// All that lets somebody in, or not.
pub(super) struct Secured<'a> {
    pub(super) cachish: &'a Items,
    pub(super) listeners: &'a Listeners,
    pub(super) operations: &'a Operations,
    pub(super) peer_links: &'a PeerLinks,
    pub(super) metrics: &'a Metrics,
}

impl Secured<'_> {
    /// From the next connection and request on.
    pub(super) fn by(&self, config: &Config, rules: Arc<Rules>) {
        self.cachish.set(config.cachish.clone());
        self.listeners.allow(&config.limits);
        self.operations.allow(config.limits);
        let tls = &config.tls;
        let (accepted, dialled) = tls.peer.clone().unzip();
        self.listeners.client.encrypt(tls.client.clone());
        self.listeners.resp.encrypt(tls.client.clone());
        self.listeners.peer.encrypt(accepted);
        self.listeners.admin.encrypt(tls.admin.clone());
        self.peer_links.encrypt(dialled);
        self.operations
            .set(config.access.clone(), config.logging, rules);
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
