//! The node's policies and the upstreams that they name, as one reloadable snapshot.
//!
//! A request loads the snapshot once and uses it to the end, so a reload never mixes two
//! configurations.

use std::sync::Arc;

use arc_swap::ArcSwap;
use holdfast_proto::{
    database,
    timeline::{Millis, Phase},
    v1::Origin,
};
use holdfast_raft::View;
use holdfast_telemetry::metrics::{Metrics, usage::UpstreamReads};
use holdfast_upstream::{Upstream, Upstreams, directives::millis, http::reverse::is_copy};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    Matched, Policies, Policy, directives,
    proxy::ProxySettings,
    source::{SourceHash, SourceHistory},
    write::WriteRules,
};

/// An immutable set of policies and upstreams.
#[derive(Debug, Default)]
pub struct Rules {
    policies: Policies,
    upstreams: Upstreams,
    hash: u64,
    sources_hash: u64,
    history: SourceHistory,
    /// By the position of a policy. A proxy counts its own reads, since one may take several Gets.
    policy_reads: Box<[Option<Arc<UpstreamReads>>]>,
    /// By the position of a proxy.
    proxy_reads: Box<[Arc<UpstreamReads>]>,
}

/// The policy of a key with an upstream.
#[derive(Clone, Copy)]
pub struct FetchingPolicy<'a> {
    pub policy: &'a Policy,
    pub position: usize,
    pub source: SourceHash,
}

/// The current rules. Call `load_full` once per request, or per batch of background work.
pub type CurrentRules = Arc<ArcSwap<Rules>>;

impl Rules {
    pub fn new(policies: Policies, upstreams: Upstreams) -> Self {
        let hash = xxh3_64(format!("{:?} {:?}", policies.declared, policies.others).as_bytes());
        let sources_hash = xxh3_64(format!("{hash} {:?}", policies.sources).as_bytes());
        Self {
            policies,
            upstreams,
            hash,
            sources_hash,
            history: SourceHistory::default(),
            policy_reads: Box::default(),
            proxy_reads: Box::default(),
        }
    }

    pub fn with_history(self, history: SourceHistory) -> Self {
        Self { history, ..self }
    }

    /// Resolves the read counters of each policy and proxy, so that no read has to look them up by name.
    pub fn with_counters(self, metrics: &Metrics) -> Self {
        let proxies = &self.policies.node.proxies;
        let of_policy = |policy: &Policy| {
            let prefix = policy.pattern.literal_prefix();
            let is_served_by = |proxy: &Arc<ProxySettings>| {
                proxy.upstream == policy.upstream
                    && (proxy.owns(&prefix) || proxy.name.as_bytes().starts_with(&prefix))
            };
            let is_counted = policy.has_upstream() && !proxies.iter().any(is_served_by);
            is_counted.then(|| metrics.upstream_reads(&policy.upstream))
        };
        let of_proxy = |proxy: &Arc<ProxySettings>| metrics.upstream_reads(&proxy.upstream);
        Self {
            policy_reads: self.policies.iter().map(of_policy).collect(),
            proxy_reads: proxies.iter().map(of_proxy).collect(),
            ..self
        }
    }

    /// Returns the rules that replace these at a reload.
    pub fn reloaded(&self, policies: Policies, upstreams: Upstreams) -> Self {
        let history = self
            .history
            .after(&self.policies.sources, &policies.sources);
        Self::new(policies, upstreams).with_history(history)
    }

    /// Returns whether a reload has changed any source at or after this log time.
    pub fn sources_changed_since(&self, since: Millis) -> bool {
        self.history.changed_at.is_some_and(|at| at >= since)
    }

    /// Returns the hash of the policies and of what they fetch, in which nodes may differ.
    pub fn sources_hash(&self) -> u64 {
        self.sources_hash
    }

    /// Returns the hash of the policies. It is equal on nodes with the same policies.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    pub fn current(self) -> CurrentRules {
        Arc::new(ArcSwap::from_pointee(self))
    }

    /// `None` for a key without upstream.
    pub fn policy(&self, key: &[u8]) -> Option<&Policy> {
        self.policies.of(key)
    }

    /// Like `policy`, with all that a read needs.
    #[inline]
    pub fn fetching(&self, key: &[u8]) -> Option<FetchingPolicy<'_>> {
        self.policies.fetching(key)
    }

    /// Returns the counters for the reads under the policy at `position`.
    #[inline]
    pub fn policy_reads(&self, position: usize) -> Option<&UpstreamReads> {
        self.policy_reads.get(position)?.as_deref()
    }

    /// Returns the counters for the reads through the proxy at `position`.
    pub fn proxy_reads(&self, position: usize) -> Option<&UpstreamReads> {
        self.proxy_reads.get(position).map(Arc::as_ref)
    }

    /// Returns the policy for a value that is made under a lease.
    pub fn leased(&self, key: &[u8]) -> &Policy {
        self.policies.leased(key)
    }

    /// Returns the fingerprint of what the key's policy fetches.
    pub fn source(&self, key: &[u8]) -> SourceHash {
        self.policies.sourced(key).1
    }

    /// Returns whether the entry came from a source that this node has given up for its key.
    pub fn outdates(&self, key: &[u8], view: &View) -> bool {
        view.source() != 0 && self.source(key).differs_from(view) && self.history.includes(view)
    }

    /// Returns the entry as a reader must see it: invalidated, if it is outdated.
    pub fn judge(&self, key: &[u8], view: View, now: Millis) -> View {
        if view.source() == 0 {
            return view;
        }
        self.judge_against(self.source(key), view, now)
    }

    /// Like `judge`, for a caller that has the key's source.
    #[inline]
    pub fn judge_against(&self, source: SourceHash, view: View, now: Millis) -> View {
        if source.differs_from(&view) && self.history.includes(&view) {
            view.invalidated(now)
        } else {
            view
        }
    }

    /// Returns whether an invalidation has ended the entry's stale window. Only one that the policy sets
    /// outlasts it.
    pub fn ends_at_invalidation(&self, key: &[u8], view: &View, now: Millis) -> bool {
        view.is_invalidated()
            && view.phase(now) != Phase::Fresh
            && !self.policies.explicit(key).stale_while_revalidate
    }

    /// Returns whether a stale entry may be served only after a fetch has failed.
    pub fn must_revalidate(&self, key: &[u8], view: &View, policy: &Policy, now: Millis) -> bool {
        let phase = view.phase(now);
        if phase == Phase::Fresh || is_copy(view.content_type()) {
            return false;
        }
        let is_required_by_proxy = |proxy: &ProxySettings| {
            let explicit = self.policies.explicit(key);
            proxy.is_for_outages(key, view, policy, explicit, now)
                || proxy.is_superseded(view)
                || self.ends_at_invalidation(key, view, now)
        };
        let is_required_by_origin = || {
            let stored = view.directives();
            stored.is_some_and(|stored| directives::must_revalidate(&stored, policy))
                && view.failure().is_none()
        };
        self.policies
            .proxy_of(key)
            .is_some_and(is_required_by_proxy)
            || (phase == Phase::StaleOnError && is_required_by_origin())
    }

    /// Returns whether `no_cache` or `network_first` may call the upstream: not while the stored value is
    /// fresh and was fetched within the policy's `min_recheck_interval`.
    pub fn may_recheck(&self, key: &[u8], live: Option<&View>, now: Millis) -> bool {
        let is_fetched =
            |view: &&View| view.origin() == Origin::Fetched && view.phase(now) == Phase::Fresh;
        let Some(view) = live.filter(is_fetched) else {
            return true;
        };
        // `fetched_at` includes the origin's `Age`. An entry that has directives was last changed by its fetch.
        let checked_at = if view.directives().is_some() {
            view.changed_at()
        } else {
            view.timeline().fetched_at
        };
        let interval = self.policy_set().explicit(key).min_recheck_interval;
        now.saturating_sub(checked_at) >= millis(interval)
    }

    /// Returns the rules for a value that a client writes.
    pub fn for_write(&self, key: &[u8]) -> WriteRules<'_> {
        self.policies.for_write(key)
    }

    /// Returns whether logs show a hash of this key, whichever database it is in.
    pub fn redacts(&self, key: &[u8]) -> bool {
        self.policies
            .first(database::name(key))
            .is_some_and(|policy| policy.redact_keys)
    }

    /// Like `policy`, but with the pattern's captures.
    pub fn matched<'a>(&'a self, key: &'a [u8]) -> Option<Matched<'a>> {
        self.policies.find(key)
    }

    pub fn policy_set(&self) -> &Policies {
        &self.policies
    }

    pub fn policies(&self) -> impl Iterator<Item = &Policy> {
        self.policies.iter()
    }

    /// In the order of their names.
    pub fn upstreams(&self) -> impl Iterator<Item = &Arc<Upstream>> {
        self.upstreams.iter()
    }

    pub fn upstream(&self, name: &str) -> Option<&Arc<Upstream>> {
        self.upstreams.get(name)
    }
}
