//! An entry as whoever reads it may judge it: settled, so that everything that covers the entry
//! from outside its record already counts. Judging a bare record is this file's alone.

use bytes::Bytes;
use holdfast_proto::{
    Revision,
    peer::{Directives, EntryRecord, FailureRecord, Validators},
    timeline::{Millis, Phase, Timeline},
    v1::Origin,
};

use crate::state::{
    barriers::Cover,
    memory::{Entry, Head, Tags},
};

/// One entry, settled. Cheap to clone.
#[derive(Clone)]
pub struct View {
    entry: Entry,
    /// With what covers the entry.
    head: Head,
}

impl View {
    /// The one place where an entry becomes what its readers see. `None` if a barrier deleted it.
    pub(crate) fn settled(entry: Entry, mut head: Head, cover: &Cover) -> Option<Self> {
        head.timeline = cover.timeline(head.timeline);
        head.changed = cover.changed();
        cover.deleted().is_none().then_some(Self { entry, head })
    }

    /// As the entry was right after its own last change.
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

    /// Past its refresh point, which may come after its lifetime (`min_refresh_interval`), or stale
    /// where nothing is refreshed ahead. A plain entry is nobody's to refresh.
    pub fn is_due(&self, now: Millis) -> bool {
        self.origin() != Origin::Plain && now >= self.head.timeline.due_at()
    }

    /// Returns whether the last change was an invalidation. That moves the refresh point to the time
    /// of the change or earlier, whereas storing a value puts it later. An invalidation by tag or
    /// prefix counts once it is settled.
    pub fn is_invalidated(&self) -> bool {
        self.head.timeline.refresh_at <= self.head.changed_at
    }

    pub fn timeline(&self) -> &Timeline {
        &self.head.timeline
    }

    /// The source said that it has no such thing: what is served is that.
    pub fn is_negative(&self) -> bool {
        self.head.is_negative
    }

    /// `None` if only the record was asked for, or there is none.
    pub fn value(&self) -> Option<Bytes> {
        match self.is_negative() {
            true => None,
            false => self.entry.value(),
        }
    }

    /// Without looking at it; 0 if there is none.
    pub fn value_len(&self) -> usize {
        match self.is_negative() {
            true => 0,
            false => self.entry.value_len(),
        }
    }

    /// The revision of the value.
    pub fn version(&self) -> Revision {
        self.head.version
    }

    /// The revision of the last change of any kind.
    pub fn changed(&self) -> Revision {
        self.head.changed
    }

    pub fn origin(&self) -> Origin {
        self.head.origin
    }

    /// The failed fetches since the value came.
    pub fn failure(&self) -> Option<FailureRecord> {
        self.entry.failure(&self.head)
    }

    /// The node that asked the source last; `None` if none did.
    pub fn fetched_by(&self) -> Option<u64> {
        Some(self.head.fetched_by).filter(|&node| node != 0)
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

    /// What its source may be asked with whether the value is still the same.
    pub fn validators(&self) -> Option<Validators> {
        self.entry.validators(&self.head)
    }

    /// Returns the source's caching instructions, or `None` if they were not recorded.
    pub fn directives(&self) -> Option<Directives> {
        self.entry.directives(&self.head)
    }
}

impl View {
    /// Of a record that nothing outside it covers.
    pub fn with_value(record: &EntryRecord, value: &[u8]) -> Self {
        Self::uncovered(Entry::new(b"", record, value))
    }
}

/// Of a record that nothing outside it covers, without its value.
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
