//! The hash of a state, by which replicas find that they have parted: equal on all replicas at the
//! same log index.
//!
//! It is a sum over what the state holds, each record by its meaning, not by its encoding: an
//! upgrade that adds a field which nobody uses yet changes nothing. Apply keeps it up in the same
//! batch as the records, at the cost of the records that change. What counts in it has a version:
//! only hashes of one version are compared.

use std::io;

use holdfast_proto::peer::{
    AppliedRecord, BarrierRecord, ClientRecord, EntryRecord, LeaseRecord, RosterRecord,
    TombstoneRecord,
};
use xxhash_rust::xxh3::xxh3_64;

use super::record::{self, ClientId};
use crate::storage::{Family, StateStore};

/// What is summed up, and how. Whoever changes it counts it up.
pub(crate) const VERSION: u32 = 1;

/// The sum over the records. Each counts once, so that taking one out is adding it again.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Sum(pub(crate) u64);

impl Sum {
    /// Adds what was not in it, or takes out what was.
    pub(crate) fn toggle(&mut self, record: u64) {
        self.0 ^= record;
    }

    /// From the records themselves: what apply would have come to.
    pub(crate) fn of(store: &dyn StateStore) -> io::Result<Self> {
        let mut sum = Self::default();
        for row in store.scan(Family::Entry, b"", None) {
            let (key, bytes) = row?;
            sum.toggle(entry(&key, &record::decode("entry", &bytes)?));
        }
        for row in store.scan(Family::Tombstone, b"", None) {
            let (key, bytes) = row?;
            sum.toggle(tombstone(&key, &record::decode("tombstone", &bytes)?));
        }
        for row in store.scan(Family::Barrier, b"", None) {
            let (key, bytes) = row?;
            sum.toggle(barrier(&key, &record::decode("barrier", &bytes)?));
        }
        for row in store.scan(Family::Lease, b"", None) {
            let (key, bytes) = row?;
            sum.toggle(lease(&key, &record::decode("lease", &bytes)?));
        }
        for row in store.scan(Family::Client, b"h", Some(b"i")) {
            let (key, bytes) = row?;
            let head: ClientRecord = record::decode("client", &bytes)?;
            let Some(Ok(id)) = key.get(1..).map(ClientId::try_from) else {
                continue;
            };
            sum.toggle(client(&id, &head));
            head.seqs
                .iter()
                .for_each(|&seq| sum.toggle(outcome(&id, seq)));
        }
        Ok(sum)
    }

    /// With what is not a record of its own.
    pub(crate) fn at(self, applied: &AppliedRecord, roster: &RosterRecord) -> u64 {
        let mut fields = Fields::of(b's', b"");
        fields
            .number(self.0)
            .number(applied.revision)
            .number(applied.log_time_ms)
            .number(applied.feature_level.into())
            .number(roster.next_id);
        roster
            .members
            .iter()
            .for_each(|member| _ = fields.number(member.id).number(member.incarnation));
        roster
            .voters
            .iter()
            .for_each(|&voter| _ = fields.number(voter));
        if applied.unfenced_revision != 0 {
            fields.number(applied.unfenced_revision);
        }
        if applied.settled_revision != 0 {
            fields
                .number(u64::from(b's'))
                .number(applied.settled_revision);
        }
        for upstream in &applied.upstreams {
            fields
                .bytes(upstream.name.as_bytes())
                .number(upstream.paused.into())
                .number(upstream.probe_at_ms);
        }
        fields.digest()
    }
}

pub(crate) fn entry(key: &[u8], record: &EntryRecord) -> u64 {
    let mut fields = Fields::of(b'e', key);
    let content_type = record.content_type.as_bytes();
    fields
        .numbers([
            record.version,
            record.changed,
            record.changed_at_ms,
            record.fetched_at_ms,
            record.refresh_at_ms,
            record.fresh_until_ms,
            record.stale_while_revalidate_ms,
            record.stale_if_error_ms,
            record.origin as u64,
            record.size_bytes,
            record.content_hash,
            content_type.len() as u64,
        ])
        .rest(content_type);
    record
        .tags
        .iter()
        .for_each(|tag| _ = fields.bytes(tag.as_bytes()));
    if let Some(failure) = &record.failure {
        fields
            .number(failure.class as u64)
            .number(failure.status.into())
            .number(failure.count.into())
            .number(failure.at_ms)
            .number(failure.next_attempt_ms);
    }
    // What was added later counts only where it is used: a state without it has the hash it had.
    if record.keep_ms != 0 {
        fields.number(u64::from(b'k')).number(record.keep_ms);
    }
    if record.is_negative {
        fields.number(u64::from(b'n'));
    }
    if let Some(validators) = &record.validators {
        fields
            .number(u64::from(b'v'))
            .bytes(validators.etag.as_bytes())
            .bytes(validators.last_modified.as_bytes())
            .number(validators.source);
    }
    if let Some(directives) = &record.directives {
        let control = directives.cache_control.unwrap_or_default();
        fields.numbers([
            b'd'.into(),
            directives.cache_control.is_some().into(),
            control.must_revalidate.into(),
            control.has_s_maxage.into(),
        ]);
        for time in [
            control.max_age_ms,
            control.stale_while_revalidate_ms,
            control.stale_if_error_ms,
            directives.expires_ms,
            directives.date_ms,
            directives.ends_in_ms,
        ] {
            fields.numbers([time.is_some().into(), time.unwrap_or(0)]);
        }
    }
    fields.digest()
}

pub(crate) fn tombstone(key: &[u8], record: &TombstoneRecord) -> u64 {
    Fields::of(b't', key)
        .number(record.revision)
        .number(record.expires_at_ms)
        .digest()
}

/// By the barrier's key.
pub(crate) fn barrier(key: &[u8], record: &BarrierRecord) -> u64 {
    let mut fields = Fields::of(b'b', key);
    fields
        .number(record.invalidated)
        .number(record.invalidated_at_ms)
        .number(record.deleted)
        .number(record.deleted_at_ms);
    for earlier in &record.earlier {
        fields.number(earlier.revision).number(earlier.at_ms);
    }
    fields.digest()
}

pub(crate) fn lease(key: &[u8], record: &LeaseRecord) -> u64 {
    let mut fields = Fields::of(b'l', key);
    fields
        .number(record.id)
        .number(record.revision)
        .number(record.given_at_ms)
        .number(record.until_ms);
    if let Some(failure) = &record.failure {
        fields
            .number(failure.class as u64)
            .number(failure.count.into())
            .number(failure.at_ms);
    }
    fields.digest()
}

/// Without what is remembered of its requests, which counts one by one.
pub(crate) fn client(id: &ClientId, head: &ClientRecord) -> u64 {
    Fields::of(b'c', id)
        .number(head.last_seen_ms)
        .number(head.done_below)
        .digest()
}

pub(crate) fn outcome(id: &ClientId, seq: u64) -> u64 {
    Fields::of(b'o', id).number(seq).digest()
}

/// The fields of one record, in an order that never changes. Together first: hashed field by field, a
/// record would take several times as long.
struct Fields {
    few: [u8; FEW_BYTES],
    len: usize,
    /// All of them, once they are more.
    many: Vec<u8>,
}

/// Most records have less.
const FEW_BYTES: usize = 256;

impl Fields {
    #[inline]
    fn of(kind: u8, key: &[u8]) -> Self {
        let mut fields = Self {
            few: [0; FEW_BYTES],
            len: 0,
            many: Vec::new(),
        };
        fields.numbers([kind.into(), key.len() as u64]).rest(key);
        fields
    }

    fn number(&mut self, number: u64) -> &mut Self {
        self.numbers([number])
    }

    /// In one go, where there are many.
    #[inline]
    fn numbers<const N: usize>(&mut self, numbers: [u64; N]) -> &mut Self {
        self.rest(numbers.map(u64::to_be_bytes).as_flattened())
    }

    fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.number(bytes.len() as u64).rest(bytes)
    }

    /// Whose length is there already.
    #[inline]
    fn rest(&mut self, bytes: &[u8]) -> &mut Self {
        let end = self.len + bytes.len();
        match self.few.get_mut(self.len..end) {
            Some(room) => room.copy_from_slice(bytes),
            None => self.more(bytes),
        }
        self.len = end;
        self
    }

    fn more(&mut self, bytes: &[u8]) {
        if self.many.is_empty() {
            self.many.extend_from_slice(&self.few[..self.len]);
        }
        self.many.extend_from_slice(bytes);
    }

    fn digest(&self) -> u64 {
        xxh3_64(self.few.get(..self.len).unwrap_or(&self.many))
    }
}
