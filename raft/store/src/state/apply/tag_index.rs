//! Maintains the tag index, with which the leader finds the entries that a tag barrier covers.
//!
//! Every change of an entry's tags updates the index. Entries from before its feature level are
//! added by the leader's [`IndexTags`] commands, and the index is used only once those have ended.

use bytes::Bytes;
use holdfast_proto::peer::{IndexTags, LogId, Outcome, TagIndexRecord};

use super::{batch::ApplyBatch, error::ApplyError, key};
use crate::{
    state::{
        record::{self, FORMAT},
        rules::ApplyRule,
    },
    storage::Family,
};

impl ApplyBatch<'_> {
    /// Updates a key's rows, skipping those that do not change.
    pub(super) fn move_tag_rows(&mut self, key: &[u8], old: &[String], new: &[String]) {
        if !ApplyRule::TagIndex.holds_at(self.applied.feature_level) || old == new {
            return;
        }
        for tag in old.iter().filter(|tag| !new.contains(tag)) {
            self.effects.delete(Family::Due, &record::tag_key(tag, key));
        }
        for tag in new.iter().filter(|tag| !old.contains(tag)) {
            let row = record::tag_key(tag, key);
            self.effects
                .put(Family::Due, &row, Bytes::from_static(&[FORMAT]));
        }
    }

    /// Indexes entries by the tags that they have now, and records the backfill's progress.
    pub(super) fn index_tags(
        &mut self,
        log_id: LogId,
        index: &IndexTags,
    ) -> Result<Outcome, ApplyError> {
        for bytes in &index.keys {
            let key = key(log_id, bytes)?;
            if let Some(entry) = self.entry(&key)? {
                self.move_tag_rows(&key, &[], &entry.record.tags);
            }
        }
        if let Some(progress) = &index.progress {
            self.put_tag_index_progress(progress);
        }
        Ok(self.unchanged())
    }

    /// Skips the backfill in a shard that has never had an entry.
    pub(super) fn complete_empty_tag_index(&mut self) {
        if ApplyRule::TagIndex.holds_at(self.applied.feature_level) && self.applied.revision == 0 {
            self.put_tag_index_progress(&TagIndexRecord {
                next: Bytes::new(),
                is_complete: true,
            });
        }
    }

    fn put_tag_index_progress(&mut self, progress: &TagIndexRecord) {
        self.effects
            .put(Family::System, record::TAG_INDEX, record::encode(progress));
    }
}
