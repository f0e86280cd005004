//! The state hash, which detects divergence: it is equal on all replicas at the same log index.
//!
//! It combines the hashes of all records by their fields rather than their encoding, so an upgrade
//! that adds an unused field does not change it. Apply updates it incrementally, in the same batch
//! as the records. The definition is versioned, and only hashes of the same version are compared.

use std::io;

use holdfast_proto::peer::{
    AppliedRecord, BarrierRecord, ClientRecord, EntryRecord, LeaseRecord, RosterRecord,
    TombstoneRecord,
};
use xxhash_rust::xxh3::xxh3_64;

use super::record::{self, ClientId};
use crate::storage::{Family, StateStore};

/// The version of the hash's definition. Increment it when the inputs or the algorithm change.
pub const VERSION: u32 = 1;

/// The XOR of all record hashes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HashSum(pub u64);

impl HashSum {
    /// Adds a record's hash if it is absent, or removes it if it is present.
    pub(crate) fn toggle(&mut self, record: u64) {
        self.0 ^= record;
    }

    /// Recomputes the sum from all records in the store.
    pub fn of(store: &dyn StateStore) -> io::Result<Self> {
        let mut sum = Self::default();
        for row in store.scan(Family::Entry, b"", None) {
            let (key, bytes) = row?;
            sum.toggle(entry(&key, &record::decode_entry(&bytes)?.record));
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

    /// Returns the state hash: the sum combined with the applied record and the roster.
    pub fn at(self, applied: &AppliedRecord, roster: &RosterRecord) -> u64 {
        let mut fields = FieldHasher::of(b's', b"");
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
        if let Some(map) = &roster.placement {
            fields
                .number(u64::from(b'p'))
                .bytes(&prost::Message::encode_to_vec(map));
        }
        if applied.unfenced_revision != 0 {
            fields.number(applied.unfenced_revision);
        }
        if applied.absent_fence_revision != 0 {
            fields
                .number(u64::from(b'a'))
                .number(applied.absent_fence_revision);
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
            if upstream.held_until_ms != 0 {
                fields.number(upstream.held_until_ms);
            }
        }
        for limit in &applied.rate_limits {
            fields
                .bytes(limit.upstream.as_bytes())
                .number(limit.node_id);
            if let Some(ledger) = &limit.ledger {
                fields
                    .number(ledger.updated_at_ms)
                    .number(ledger.burst_used);
                for group in &ledger.groups {
                    fields.number(group.calls).number(group.started_by_ms);
                }
            }
        }
        fields.digest()
    }
}

pub fn entry(key: &[u8], record: &EntryRecord) -> u64 {
    let mut fields = FieldHasher::of(b'e', key);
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
    // Newer fields count only when set, so a state that does not use them keeps its hash.
    if record.keep_ms != 0 {
        fields.number(u64::from(b'k')).number(record.keep_ms);
    }
    if record.is_negative {
        fields.number(u64::from(b'n'));
    }
    if record.source != 0 {
        fields.number(u64::from(b's')).number(record.source.into());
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

pub fn tombstone(key: &[u8], record: &TombstoneRecord) -> u64 {
    let mut fields = FieldHasher::of(b't', key);
    fields.number(record.revision).number(record.expires_at_ms);
    if let Some(written) = record.written_revision {
        fields.number(written);
    }
    fields.digest()
}

/// Hashes a barrier, given its key in the store.
pub fn barrier(key: &[u8], record: &BarrierRecord) -> u64 {
    let mut fields = FieldHasher::of(b'b', key);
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

pub fn lease(key: &[u8], record: &LeaseRecord) -> u64 {
    let mut fields = FieldHasher::of(b'l', key);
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
    if record.is_overtaken || record.stale_revision != 0 {
        fields.numbers([
            b's'.into(),
            record.is_overtaken.into(),
            record.stale_revision,
        ]);
    }
    for lease in &record.overtaken {
        fields.numbers([lease.id, lease.revision, lease.given_at_ms, lease.until_ms]);
        if lease.has_only_lapsed {
            fields.number(b'l'.into());
        }
    }
    if let Some(renewal) = &record.renewal {
        fields.numbers([renewal.period_ms, renewal.lapses_at_ms, renewal.limit_ms]);
    }
    fields.digest()
}

/// Hashes a client's head. Its outcomes are hashed separately.
pub fn client(id: &ClientId, head: &ClientRecord) -> u64 {
    FieldHasher::of(b'c', id)
        .number(head.last_seen_ms)
        .number(head.done_below)
        .digest()
}

pub fn outcome(id: &ClientId, seq: u64) -> u64 {
    FieldHasher::of(b'o', id).number(seq).digest()
}

/// Buffers one record's fields, in a fixed order, and hashes them at once. Hashing field by field
/// is several times slower.
struct FieldHasher {
    few: [u8; FEW_BYTES],
    len: usize,
    /// All the bytes, once they overflow `few`.
    many: Vec<u8>,
}

/// The inline buffer's size, which is enough for most records.
const FEW_BYTES: usize = 256;

impl FieldHasher {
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

    /// Appends several numbers with one copy.
    #[inline]
    fn numbers<const N: usize>(&mut self, numbers: [u64; N]) -> &mut Self {
        self.rest(numbers.map(u64::to_be_bytes).as_flattened())
    }

    fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.number(bytes.len() as u64).rest(bytes)
    }

    /// Appends bytes without a length prefix.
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
