//! The records that Set, Touch and Invalidate produce, alone or in a transaction.

use holdfast_proto::{
    Revision, content_hash,
    peer::{EntryRecord, Lifetime, Set, Touch},
    timeline::{Millis, Phase, Timeline},
};

/// The revision and log time of a write.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stamp {
    pub(crate) revision: Revision,
    pub(crate) now: Millis,
}

impl Stamp {
    /// Returns the record of a new value, with only its version and times filled in.
    pub(crate) fn new_value(self, timeline: Timeline) -> EntryRecord {
        EntryRecord {
            version: self.revision,
            changed: self.revision,
            changed_at_ms: self.now,
            ..at(timeline)
        }
    }

    /// Returns the record that a Set stores. It takes the times of `kept` if that is given.
    pub(crate) fn set(self, set: &Set, kept: Option<&EntryRecord>) -> EntryRecord {
        let timeline = match kept {
            Some(kept) => self.kept_timeline(kept),
            None => self.new_timeline(set.lifetime, set.expires_at_ms),
        };
        EntryRecord {
            origin: set.origin,
            size_bytes: set.value.len() as u64,
            content_hash: content_hash(&set.value),
            content_type: set.content_type.clone(),
            tags: set.tags.clone(),
            ..self.new_value(timeline)
        }
    }

    /// Resets an entry's TTL and stale windows. Its value, version and age do not change.
    pub(crate) fn touch(self, touch: &Touch, live: &EntryRecord) -> EntryRecord {
        let timeline = self.new_timeline(touch.lifetime, touch.expires_at_ms);
        EntryRecord {
            changed: self.revision,
            changed_at_ms: self.now,
            refresh_at_ms: timeline.refresh_at,
            fresh_until_ms: timeline.fresh_until,
            stale_while_revalidate_ms: timeline.stale_while_revalidate,
            stale_if_error_ms: timeline.stale_if_error,
            keep_ms: timeline.keep,
            directives: None,
            ..live.clone()
        }
    }

    pub(crate) fn invalidate(self, old: &EntryRecord) -> EntryRecord {
        let timeline = Timeline::from(old).invalidated(self.now);
        EntryRecord {
            changed: self.revision,
            changed_at_ms: self.now,
            refresh_at_ms: timeline.refresh_at,
            fresh_until_ms: timeline.fresh_until,
            ..old.clone()
        }
    }

    /// Builds the timeline for a lifetime that a client supplied.
    pub(crate) fn new_timeline(
        self,
        lifetime: Option<Lifetime>,
        expires_at_ms: Option<Millis>,
    ) -> Timeline {
        let mut timeline = Timeline::from_lifetime(self.now, 0, 0, &lifetime.unwrap_or_default());
        if let Some(expires_at) = expires_at_ms {
            timeline.fresh_until = expires_at;
        }
        timeline
    }

    /// Builds the timeline of a new value that expires as `kept` does.
    pub(crate) fn kept_timeline(self, kept: &EntryRecord) -> Timeline {
        Timeline {
            fetched_at: self.now,
            ..Timeline::from(kept)
        }
    }
}

/// Returns whether the record has a value that has not expired.
pub(crate) fn is_live(record: &EntryRecord, now: Millis) -> bool {
    !record.is_negative && Timeline::from(record).phase(now) != Phase::Expired
}

/// Returns whether a Set's conditions hold. `live_version` is 0 for a key without a value.
pub(crate) fn may_set(set: &Set, live_version: Revision) -> bool {
    set.if_version.is_none_or(|wanted| wanted == live_version)
        && (!set.if_absent || live_version == 0)
}

/// Returns whether a Touch's condition holds.
pub(crate) fn may_touch(touch: &Touch, live_version: Revision) -> bool {
    touch.if_version.is_none_or(|wanted| wanted == live_version)
}

/// Returns a record with only its times filled in.
pub(crate) fn at(timeline: Timeline) -> EntryRecord {
    EntryRecord {
        fetched_at_ms: timeline.fetched_at,
        refresh_at_ms: timeline.refresh_at,
        fresh_until_ms: timeline.fresh_until,
        stale_while_revalidate_ms: timeline.stale_while_revalidate,
        stale_if_error_ms: timeline.stale_if_error,
        keep_ms: timeline.keep,
        ..Default::default()
    }
}
