//! Builds the entry that a fetch would store, for a node that has no leader to commit it.

use holdfast_proto::{
    Revision, content_hash,
    peer::{EntryRecord, Lifetime, commit_fetch},
    timeline::{Millis, Timeline},
    v1::Origin,
};

use super::view::View;

impl View {
    /// Returns the entry that `result` would replace `previous` with at `now`. Its version is 0,
    /// which no stored entry has, and it counts as changed at `revision`. A withdrawal yields an
    /// expired entry. Returns `None` for a failure, or a revalidation without the previous value.
    pub fn unlogged(
        result: &commit_fetch::Result,
        previous: Option<&Self>,
        revision: Revision,
        now: Millis,
    ) -> Option<Self> {
        let record = |took_ms: Millis, age_ms: Millis, lifetime: Option<Lifetime>| {
            let timeline =
                Timeline::from_lifetime(now, took_ms, age_ms, &lifetime.unwrap_or_default());
            EntryRecord {
                changed: revision,
                changed_at_ms: now,
                origin: Origin::Fetched.into(),
                fetched_at_ms: timeline.fetched_at,
                refresh_at_ms: timeline.refresh_at,
                fresh_until_ms: timeline.fresh_until,
                stale_while_revalidate_ms: timeline.stale_while_revalidate,
                stale_if_error_ms: timeline.stale_if_error,
                keep_ms: timeline.keep,
                ..EntryRecord::default()
            }
        };
        let (record, value) = match result {
            commit_fetch::Result::Fetched(fetched) => {
                let record = EntryRecord {
                    content_type: fetched.content_type.clone(),
                    tags: fetched.tags.clone(),
                    validators: fetched.validators.clone().map(Box::new),
                    directives: fetched.directives.clone(),
                    source: fetched.source,
                    ..record(fetched.took_ms, fetched.age_ms, fetched.lifetime)
                };
                (record, Some(fetched.value.clone()))
            }
            commit_fetch::Result::Revalidated(new) => {
                let previous = previous?;
                let (value, validators) = match &new.patch {
                    Some(patch) => (patch.apply(&previous.value()?), None),
                    None => (previous.value(), previous.validators()),
                };
                let validators = new.validators.clone().or(validators);
                let record = EntryRecord {
                    content_type: previous.content_type().to_owned(),
                    tags: previous.tags().to_vec(),
                    validators: validators.map(Box::new),
                    directives: new.directives.clone(),
                    source: new.source,
                    ..record(new.took_ms, new.age_ms, new.lifetime)
                };
                (record, Some(value?))
            }
            commit_fetch::Result::NotFound(not_found) => {
                let record = EntryRecord {
                    source: not_found.source,
                    ..record(not_found.took_ms, 0, not_found.lifetime)
                };
                (record, None)
            }
            commit_fetch::Result::Withdrawn(_) => {
                let expired = EntryRecord {
                    fresh_until_ms: 0,
                    ..record(0, 0, None)
                };
                (expired, None)
            }
            commit_fetch::Result::Failed(_) => return None,
        };
        let bytes: &[u8] = value.as_deref().unwrap_or_default();
        let record = EntryRecord {
            size_bytes: bytes.len() as u64,
            content_hash: content_hash(bytes),
            is_negative: value.is_none(),
            ..record
        };
        Some(Self::with_value(&record, bytes))
    }
}
