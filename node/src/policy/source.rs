//! Tells the values that a policy would fetch today from those of an earlier configuration.
//!
//! Each fetched value is stored with a fingerprint of its source. A node treats a value with another
//! fingerprint as invalidated. A value without one, such as a client's, is never affected.

use holdfast_proto::timeline::Millis;
use holdfast_raft::View;
use xxhash_rust::xxh3::xxh3_64;

/// The first feature level at which entries record their source.
const SOURCES_SINCE_LEVEL: u32 = 13;

/// The fingerprint of what a policy fetches. The default, 0, is unknown and outdates nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SourceHash(u32);

impl SourceHash {
    /// The result is stored, so a change to this function invalidates every fetched value.
    pub(crate) fn of(definition: &str) -> Self {
        Self((xxh3_64(definition.as_bytes()) as u32).max(1))
    }

    /// Returns the fingerprint to store with a fetched value.
    pub(crate) fn stored(self, feature_level: u32) -> u32 {
        if feature_level >= SOURCES_SINCE_LEVEL {
            self.0
        } else {
            0
        }
    }

    /// Returns whether the entry came from another source.
    #[inline]
    pub(crate) fn outdates(self, view: &View) -> bool {
        view.source() != self.0 && view.source() != 0 && self.0 != 0
    }

    /// Returns the entry as a reader must see it.
    #[inline]
    pub(crate) fn judge(self, view: View, now: Millis) -> View {
        if self.outdates(&view) {
            view.invalidated(now)
        } else {
            view
        }
    }
}
