//! A reader's view of an entry, with the effects of barriers applied. Code outside this module must
//! evaluate entries through a view, never through a bare record.

use bytes::Bytes;
use holdfast_proto::{
    Revision,
    peer::{Directives, EntryRecord, FailureRecord, Validators},
    timeline::{Millis, Phase, Timeline},
    v1::Origin,
};

use crate::state::{
    barriers::BarrierCover,
    memory::{Entry, EntryHead, Tags},
};

/// An entry with the effects of barriers applied. Cheap to clone.
#[derive(Clone)]
pub struct View {
    entry: Entry,
    /// Includes the effects of barriers.
    head: EntryHead,
}

impl View {
    /// Applies barriers to an entry. Returns `None` if one of them deleted it.
    #[inline]
    pub(in crate::state) fn settled(
        entry: Entry,
        mut head: EntryHead,
        cover: &BarrierCover,
    ) -> Option<Self> {
        head.timeline = cover.timeline(head.timeline);
        head.changed = cover.changed();
        head.changed_at = cover.changed_at(head.changed_at);
        cover.deleted().is_none().then_some(Self { entry, head })
    }

    /// Returns the entry as of its own last change, ignoring barriers.
    pub(crate) fn uncovered(entry: Entry) -> Self {
        Self {
            head: entry.head(),
            entry,
        }
    }

    pub fn phase(&self, now: Millis) -> Phase {
        self.head.timeline.phase(now)
    }

    /// Whether its value may still be served.
    pub fn is_live(&self, now: Millis) -> bool {
        self.phase(now) != Phase::Expired
    }

    /// Returns whether the entry is past its refresh point, which `min_refresh_interval` may put
    /// after its TTL, or is stale if it is not refreshed ahead. A plain entry is never due.
    pub fn is_due(&self, now: Millis) -> bool {
        self.origin() != Origin::Plain && now >= self.head.timeline.due_at()
    }

    /// Returns whether the last change was an invalidation. That moves the refresh point to the time
    /// of the change or earlier, whereas storing a value puts it later. A barrier that is not
    /// settled yet shows in the revision.
    pub fn is_invalidated(&self) -> bool {
        self.head.timeline.refresh_at <= self.head.changed_at
            || self.head.changed != self.entry.head().changed
    }

    /// Returns the view as an invalidation at `at` would leave it, but with its revisions unchanged.
    pub fn invalidated(mut self, at: Millis) -> Self {
        self.head.timeline = self.head.timeline.invalidated(at);
        self.head.changed_at = self.head.changed_at.max(at);
        self
    }

    /// Returns the view as if its last change had been at `revision`.
    pub fn changed_in(mut self, revision: Revision) -> Self {
        self.head.changed = revision;
        self
    }

    /// Returns the record with the effects of barriers, for loading into a transaction's overlay.
    pub fn record(&self) -> EntryRecord {
        EntryRecord {
            changed: self.head.changed,
            refresh_at_ms: self.head.timeline.refresh_at,
            fresh_until_ms: self.head.timeline.fresh_until,
            patch: None,
            ..self.entry.record()
        }
    }

    pub fn timeline(&self) -> &Timeline {
        &self.head.timeline
    }

    /// Returns whether the entry caches an upstream's "not found".
    pub fn is_negative(&self) -> bool {
        self.head.is_negative
    }

    /// Returns the value; `None` for a negative entry or if only the record was read.
    pub fn value(&self) -> Option<Bytes> {
        if self.is_negative() {
            None
        } else {
            self.entry.value()
        }
    }

    /// Borrows the value; empty if there is none.
    pub fn value_slice(&self) -> &[u8] {
        if self.is_negative() {
            &[]
        } else {
            self.entry.value_slice()
        }
    }

    /// Returns the value's length; 0 if there is no value.
    pub fn value_len(&self) -> usize {
        self.value_slice().len()
    }

    /// The revision of the value.
    pub fn version(&self) -> Revision {
        self.head.version
    }

    /// The revision of the last change of any kind.
    pub fn changed(&self) -> Revision {
        self.head.changed
    }

    /// Returns the log time of the last change of any kind.
    pub fn changed_at(&self) -> Millis {
        self.head.changed_at
    }

    pub fn origin(&self) -> Origin {
        self.head.origin
    }

    /// Returns the record of fetches that failed since the value was stored.
    pub fn failure(&self) -> Option<FailureRecord> {
        self.entry.failure(&self.head)
    }

    /// Returns the node that last fetched the value, if any.
    pub fn fetched_by(&self) -> Option<u64> {
        Some(self.head.fetched_by).filter(|&node| node != 0)
    }

    /// Returns the fingerprint of the upstream definition that the value was fetched with, or 0.
    pub fn source(&self) -> u32 {
        self.head.source
    }

    pub fn content_type(&self) -> &str {
        self.entry.content_type(&self.head)
    }

    pub fn tags(&self) -> Tags<'_> {
        self.entry.tags(&self.head)
    }

    pub fn size_bytes(&self) -> u64 {
        self.head.size_bytes
    }

    pub fn content_hash(&self) -> u64 {
        self.entry.content_hash(&self.head)
    }

    /// Returns the validators for a conditional request to the upstream.
    pub fn validators(&self) -> Option<Validators> {
        self.entry.validators(&self.head)
    }

    /// Returns the source's caching instructions, or `None` if they were not recorded.
    pub fn directives(&self) -> Option<Directives> {
        self.entry.directives(&self.head)
    }
}

impl View {
    /// Creates a view of a record and its value, ignoring barriers.
    pub fn with_value(record: &EntryRecord, value: &[u8]) -> Self {
        Self::uncovered(Entry::new(b"", record, value))
    }
}

/// Creates a view of a record without its value, ignoring barriers.
impl From<EntryRecord> for View {
    fn from(record: EntryRecord) -> Self {
        Self::uncovered(Entry::without_value(b"", &record))
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::timeline::FOREVER;

    use super::*;

    fn view(origin: Origin, refresh_at_ms: Millis, fresh_until_ms: Millis) -> View {
        View::from(EntryRecord {
            origin: origin.into(),
            refresh_at_ms,
            fresh_until_ms,
            ..Default::default()
        })
    }

    #[test]
    fn a_value_is_due_at_its_refresh_point_or_else_when_it_is_stale() {
        assert!(!view(Origin::Fetched, 1_800, 2_000).is_due(1_799));
        assert!(view(Origin::Fetched, 1_800, 2_000).is_due(1_800));
        assert!(!view(Origin::Fetched, FOREVER, 2_000).is_due(1_999));
        assert!(view(Origin::Fetched, FOREVER, 2_000).is_due(2_000));
        // min_refresh_interval is longer than the lifetime.
        assert!(!view(Origin::Fetched, 5_000, 2_000).is_due(2_000));
        assert!(!view(Origin::Plain, 1_800, 2_000).is_due(2_000));
    }

    #[test]
    fn a_value_is_live_until_the_end_of_its_stale_windows() {
        let view = View::from(EntryRecord {
            fresh_until_ms: 2_000,
            stale_if_error_ms: 1_000,
            ..Default::default()
        });
        assert!(view.is_live(2_999) && !view.is_live(3_000));
    }
}
