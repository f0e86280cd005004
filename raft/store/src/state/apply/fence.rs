//! Decides what becomes of a fetched or computed value whose key has changed since its fetch or lease
//! began.
//!
//! An invalidation only says that older values are stale. The result is newer than the stored value, so it
//! is stored as stale too. Otherwise a key that is invalidated faster than it is fetched would never update.

use holdfast_proto::{Key, Revision, peer::EntryRecord};

use super::{
    batch::{ApplyBatch, ExistingEntry},
    error::ApplyError,
};
use crate::state::rules::ApplyRule;

/// The strongest change to a key since a fetch or lease began, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Overtaken {
    No,
    /// The result is stored as already invalidated.
    ByInvalidation,
    /// The result is discarded. This is also the verdict if the change is no longer known.
    ByWrite,
}

impl ApplyBatch<'_> {
    /// Judges the changes after `began_at` to the key, and to its old and new tags.
    pub(super) fn overtaken(
        &self,
        key: &Key,
        old: Option<&ExistingEntry>,
        began_at: Revision,
        new_tags: &[String],
    ) -> Result<Overtaken, ApplyError> {
        let in_bulk = self.overtaken_in_bulk(key, old, began_at, new_tags);
        Ok(in_bulk.max(self.overtaken_by_key(key, old, began_at)?))
    }

    /// Judges the barriers and the shard-wide fence.
    pub(super) fn overtaken_in_bulk(
        &self,
        key: &Key,
        old: Option<&ExistingEntry>,
        began_at: Revision,
        new_tags: &[String],
    ) -> Overtaken {
        let (mut invalidated, mut written) = (0, self.applied.unfenced_revision);
        if self.has_barriers_after(began_at) {
            let old_tags = old.map_or(&[][..], |old| &old.record.tags);
            self.each_barrier(key, old_tags.iter().chain(new_tags), |barrier| {
                invalidated = invalidated.max(barrier.invalidated);
                written = written.max(barrier.deleted);
            });
        }
        self.verdict(began_at, invalidated, written)
    }

    /// Judges the key's entry or tombstone.
    pub(super) fn overtaken_by_key(
        &self,
        key: &Key,
        old: Option<&ExistingEntry>,
        began_at: Revision,
    ) -> Result<Overtaken, ApplyError> {
        // An entry is newer than any tombstone for its key, which saves a disk read.
        if let Some(ExistingEntry { record, .. }) = old {
            return Ok(self.verdict(began_at, record.changed, self.last_write(record)));
        }
        let tombstone = self.tombstone(key)?.unwrap_or_default();
        let written = tombstone.written_revision.unwrap_or(tombstone.revision);
        let written = written.max(self.applied.absent_fence_revision);
        Ok(self.verdict(began_at, tombstone.revision, written))
    }

    /// Returns the revision before which a result must not replace the entry. An invalidation has
    /// undone any Touch before it, so only the value counts then.
    pub(super) fn last_write(&self, record: &EntryRecord) -> Revision {
        if self.stores_overtaken() && record.refresh_at_ms <= record.changed_at_ms {
            record.version
        } else {
            record.changed
        }
    }

    pub(super) fn stores_overtaken(&self) -> bool {
        ApplyRule::OvertakenResults.holds_at(self.applied.feature_level)
    }

    fn verdict(&self, began_at: Revision, changed: Revision, written: Revision) -> Overtaken {
        if changed.max(written) <= began_at {
            Overtaken::No
        } else if written <= began_at && self.stores_overtaken() {
            Overtaken::ByInvalidation
        } else {
            Overtaken::ByWrite
        }
    }
}
