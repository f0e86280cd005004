//! The node's policies and the upstreams that they name, as one reloadable snapshot.
//!
//! A request loads the snapshot once and uses it to the end, so a reload never mixes two
//! configurations.

use std::sync::Arc;

use arc_swap::ArcSwap;
use holdfast_proto::database;
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    policy::{Matched, Policies, Policy},
    upstream::{Upstream, Upstreams},
};

/// An immutable set of policies and upstreams.
#[derive(Debug, Default)]
pub struct Rules {
    policies: Policies,
    upstreams: Upstreams,
    hash: u64,
}

/// The current rules. Call `load_full` once per request, or per batch of background work.
pub type CurrentRules = Arc<ArcSwap<Rules>>;

impl Rules {
    pub fn new(policies: Policies, upstreams: Upstreams) -> Self {
        let hash = xxh3_64(format!("{policies:?}").as_bytes());
        Self {
            policies,
            upstreams,
            hash,
        }
    }

    /// Returns the hash of the policies. It is equal on nodes with the same configuration and version.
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

    /// Returns the policy for a value that is made under a lease.
    pub fn leased(&self, key: &[u8]) -> &Policy {
        self.policies.leased(key)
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

    pub(crate) fn policy_set(&self) -> &Policies {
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
