//! This node's limits on the cluster's feature level.
//!
//! A node advertises no level above its limit, and leaders raise a shard's level only to what all members
//! advertise. One member's limit therefore holds the cluster. The exception is the rise to
//! [`FLOOR`], which needs only a quorum, because older data takes no writes before it.

use std::sync::atomic::{AtomicU32, Ordering};

use holdfast_proto::{
    feature_level::{FLOOR, LATEST},
    peer::HelloResponse,
};

use crate::state::State;

/// The value of `cluster.max_feature_level`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum MaxFeatureLevel {
    #[default]
    Unlimited,
    /// The level does not rise above this one.
    Level(u32),
    /// The level does not rise at all.
    Present,
}

/// Returns the reason why this node does not work with the sender of `hello`, if its release is below
/// [`FLOOR`]. The advertised level cannot tell, because it follows the sender's limit.
pub(crate) fn why_too_old(hello: &HelloResponse) -> Option<String> {
    let name = &hello.self_.as_ref()?.name;
    (hello.supported_feature_level < FLOOR).then(|| {
        format!(
            "`{name}` runs a release that does not support feature level {FLOOR}; upgrade the cluster to 0.1.4 first, or stop all nodes and upgrade them together"
        )
    })
}

/// A [`MaxFeatureLevel`] that a reload can replace while responses read it.
pub(crate) struct FeatureLimit(AtomicU32);

const UNLIMITED: u32 = u32::MAX;
const PRESENT: u32 = 0;

impl Default for FeatureLimit {
    fn default() -> Self {
        Self(AtomicU32::new(UNLIMITED))
    }
}

impl FeatureLimit {
    pub(crate) fn set(&self, limit: MaxFeatureLevel) {
        let encoded = match limit {
            MaxFeatureLevel::Unlimited => UNLIMITED,
            MaxFeatureLevel::Level(level) => level,
            MaxFeatureLevel::Present => PRESENT,
        };
        self.0.store(encoded, Ordering::Relaxed);
    }

    /// Returns the level to tell peers.
    pub(crate) fn advertised(&self) -> u32 {
        self.0.load(Ordering::Relaxed).clamp(1, LATEST)
    }

    /// Returns true if this node may raise data to [`FLOOR`]. A shard that is still empty has nothing
    /// to roll back to.
    pub(crate) fn allows_floor(&self, state: &State) -> bool {
        self.advertised() >= FLOOR || state.applied().revision == 0
    }

    /// Returns the limit to show for a cluster that is at `level`.
    pub(crate) fn shown(&self, level: u32) -> Option<u32> {
        match self.0.load(Ordering::Relaxed) {
            UNLIMITED => None,
            PRESENT => Some(level),
            limit => Some(limit),
        }
    }
}
