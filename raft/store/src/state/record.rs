//! The on-disk keys and records of the state. A layout is never changed in place: each record's
//! first byte is its format, and an unknown format stops the replica.
//!
//! | family      | key                              | record                                                   |
//! |-------------|----------------------------------|----------------------------------------------------------|
//! | `Entry`     | the key                          | `EntryRecord`                                            |
//! | `Entry`     | the key                          | format 2: length (u16 BE), inline value, `EntryRecord`   |
//! | `Value`     | the key                          | the value before the record's patch, unless it is inline |
//! | `Due`       | kind, instant (u64 BE), the key  | nothing: the index of scheduled work                     |
//! | `Due`       | `g`, the tag's length (u16 BE), the tag, the key | nothing: the tag index                   |
//! | `Barrier`   | `a`, or `p` and the prefix, or `t` and the tag | `BarrierRecord`                            |
//! | `Lease`     | the key                          | `LeaseRecord`                                            |
//! | `Tombstone` | the key                          | `TombstoneRecord`                                        |
//! | `Client`    | `h`, client                      | `ClientRecord`: the head of one client's outcomes        |
//! | `Client`    | `o`, client, seq (u64 BE)        | `Outcome`                                                |
//! | `System`    | `applied`                        | `AppliedRecord`                                          |
//! | `System`    | `roster`                         | `RosterRecord`, in shard 0                               |
//! | `System`    | `tag-index`                      | `TagIndexRecord`                                         |
//! | `System`    | `cluster`                        | `ClusterRecord`: the id alone                            |

use bytes::{BufMut, Bytes, BytesMut};
use holdfast_proto::{
    Scope, codec,
    limits::CLIENT_ID_BYTES,
    peer::{EntryRecord, FailureRecord},
    timeline::{FOREVER, Millis, Timeline, after},
    v1::Origin,
};
use prost::Message;

use crate::storage::{Record, ShortBytes};

/// The format byte of all records, except entries with an inline value.
pub const FORMAT: u8 = 1;
/// The format byte of an `Entry` row that also holds the value.
const INLINE_FORMAT: u8 = 2;
/// The largest inline value. This is part of the format: a larger one always has a `Value` row.
const INLINE_BYTES_MAX: u64 = 1023;

pub const APPLIED: &[u8] = b"applied";
pub const ROSTER: &[u8] = b"roster";
/// Present if the state has diverged from the majority, or was discarded.
pub const DIVERGED: &[u8] = b"diverged";
pub const CLUSTER: &[u8] = b"cluster";
pub(crate) const TAG_INDEX: &[u8] = b"tag-index";
/// The first byte of the tag index's rows, which differs from every `DueKind`.
const TAG_ROW: u8 = b'g';

pub(crate) type ClientId = [u8; CLIENT_ID_BYTES];

#[derive(Debug, thiserror::Error)]
pub enum BadRecord {
    #[error("a {what} record has format {format}, which this version cannot read")]
    UnknownFormat { what: &'static str, format: u8 },
    #[error("a {what} record is damaged: {reason}")]
    Damaged { what: &'static str, reason: String },
}

impl BadRecord {
    pub(crate) fn mismatched_value() -> Self {
        Self::Damaged {
            what: "value",
            reason: "its hash does not match its entry".into(),
        }
    }
}

impl From<BadRecord> for std::io::Error {
    fn from(bad: BadRecord) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, bad)
    }
}

/// The kind of work that a `Due` row schedules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum DueKind {
    /// The entry may be refreshed from this time on.
    Refresh = b'r',
    /// The entry can be removed, or its row is early and must be refiled.
    Expire = b'x',
    /// The tombstone can be removed.
    Tombstone = b't',
    /// The barrier has outlasted any fetch. The row ends with the barrier's key.
    Barrier = b'b',
}

/// A decoded row of the `Entry` family.
pub struct EntryRow {
    pub record: EntryRecord,
    /// `None` if the value has a row in the `Value` family.
    pub inline_value: Option<Bytes>,
}

pub fn encode<M: Message>(record: &M) -> Bytes {
    codec::encoded(&[FORMAT], record).into()
}

/// Like `encode`, but does not allocate for a short record.
pub(crate) fn encode_short<M: Message>(record: &M) -> Record {
    let mut bytes = ShortBytes::new();
    bytes.resize(1 + record.encoded_len(), FORMAT);
    record.encode_raw(&mut &mut bytes[1..]);
    Record::Short(bytes)
}

pub fn decode<M: Message + Default>(what: &'static str, bytes: &Bytes) -> Result<M, BadRecord> {
    let body = body(what, bytes)?;
    M::decode(body).map_err(|error| BadRecord::Damaged {
        what,
        reason: error.to_string(),
    })
}

/// Decodes the result of a store lookup.
pub fn decode_optional<M: Message + Default>(
    what: &'static str,
    bytes: Option<Bytes>,
) -> std::io::Result<Option<M>> {
    Ok(bytes.map(|bytes| decode(what, &bytes)).transpose()?)
}

/// Returns whether an entry's value is small enough for its `Entry` row.
pub(crate) fn fits_inline(record: &EntryRecord) -> bool {
    record.size_bytes <= INLINE_BYTES_MAX
}

/// Encodes the only row of an entry that `fits_inline`.
pub fn encode_inline(record: &EntryRecord, value: &[u8]) -> Bytes {
    let mut out = Vec::<u8>::with_capacity(3 + value.len() + record.encoded_len());
    out.put_u8(INLINE_FORMAT);
    out.put_u16(value.len() as u16);
    out.put_slice(value);
    record.encode_raw(&mut out);
    out.into()
}

/// Returns whether an encoded `Entry` row holds its value.
pub(crate) fn is_inline(row: &[u8]) -> bool {
    row.first() == Some(&INLINE_FORMAT)
}

/// Decodes an `Entry` row of either format.
pub fn decode_entry(row: &Bytes) -> Result<EntryRow, BadRecord> {
    if !is_inline(row) {
        return Ok(EntryRow {
            record: decode("entry", row)?,
            inline_value: None,
        });
    }
    let damaged = |reason: String| BadRecord::Damaged {
        what: "entry",
        reason,
    };
    let (value, record) = row[1..]
        .split_first_chunk::<2>()
        .and_then(|(len, rest)| rest.split_at_checked(usize::from(u16::from_be_bytes(*len))))
        .ok_or_else(|| damaged("its value is truncated".into()))?;
    Ok(EntryRow {
        record: EntryRecord::decode(record).map_err(|error| damaged(error.to_string()))?,
        inline_value: Some(row.slice_ref(value)),
    })
}

pub fn encode_value(value: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(1 + value.len());
    out.put_u8(FORMAT);
    out.put_slice(value);
    out.freeze()
}

pub fn decode_value(bytes: &Bytes) -> Result<Bytes, BadRecord> {
    body("value", bytes)
}

fn body(what: &'static str, bytes: &Bytes) -> Result<Bytes, BadRecord> {
    match bytes.first() {
        Some(&FORMAT) => Ok(bytes.slice(1..)),
        Some(&format) => Err(BadRecord::UnknownFormat { what, format }),
        None => Err(BadRecord::Damaged {
            what,
            reason: "it is empty".into(),
        }),
    }
}

pub fn due_key(kind: DueKind, at: Millis, key: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(9 + key.len());
    out.put_u8(kind as u8);
    out.put_u64(at);
    out.put_slice(key);
    out.freeze()
}

/// Splits a `Due` row's key into its time and the entry's key.
pub fn parse_due_key(row: &Bytes) -> Option<(Millis, Bytes)> {
    let at = row.get(1..9)?.try_into().ok()?;
    Some((u64::from_be_bytes(at), row.slice(9..)))
}

/// Returns the tag index's row for an entry, or with an empty `key` the prefix of a tag's rows.
pub fn tag_key(tag: &str, key: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(3 + tag.len() + key.len());
    out.put_u8(TAG_ROW);
    out.put_u16(tag.len() as u16);
    out.put_slice(tag.as_bytes());
    out.put_slice(key);
    out.freeze()
}

/// Returns the smallest key that follows all keys with this prefix; `None` if there is none.
pub(crate) fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|&byte| byte != u8::MAX)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end)
}

pub fn barrier_key(scope: &Scope) -> Bytes {
    let (kind, of) = match scope {
        Scope::All => (b'a', &b""[..]),
        Scope::Prefix(prefix) => (b'p', &prefix[..]),
        Scope::Tag(tag) => (b't', tag.as_bytes()),
    };
    [&[kind], of].concat().into()
}

pub fn barrier_scope(key: &Bytes) -> Result<Scope, BadRecord> {
    let damaged = || BadRecord::Damaged {
        what: "barrier",
        reason: "its key names no scope".into(),
    };
    let of = || key.slice(1..);
    let scope = match key.first() {
        Some(b'a') => Ok(Scope::All),
        Some(b'p') => Scope::prefix(of()),
        Some(b't') => Scope::tag(std::str::from_utf8(&of()).map_err(|_| damaged())?),
        _ => return Err(damaged()),
    };
    scope.map_err(|_| damaged())
}

pub fn client_head_key(client: &ClientId) -> Bytes {
    [b"h".as_slice(), client].concat().into()
}

pub fn client_outcome_key(client: &ClientId, seq: u64) -> [u8; 1 + CLIENT_ID_BYTES + 8] {
    let mut key = [b'o'; _];
    key[1..=CLIENT_ID_BYTES].copy_from_slice(client);
    key[1 + CLIENT_ID_BYTES..].copy_from_slice(&seq.to_be_bytes());
    key
}

/// Returns when the entry may next be refreshed: its refresh point, or the next attempt after a
/// failure. Returns `FOREVER` for a plain entry.
pub(crate) fn refresh_at(record: &EntryRecord) -> Millis {
    if record.origin() == Origin::Plain {
        return FOREVER;
    }
    let next_attempt = record
        .failure
        .as_ref()
        .map_or(0, |failure: &FailureRecord| failure.next_attempt_ms);
    record.refresh_at_ms.max(next_attempt)
}

/// An entry's expiry row may be late by 1/64 of the time it is kept past its TTL. A value that is
/// refreshed every minute and kept for a month then moves its row twice a day.
const SWEPT_LATER: Millis = 64;

/// Returns the time for an entry's expiry row, reusing `old` if it is within the allowed delay. 0
/// means the exact time at which the entry stops being kept.
pub(crate) fn swept_at(old: Option<Millis>, new: &EntryRecord) -> Millis {
    let timeline = Timeline::from(new);
    let ends = timeline.kept_until();
    let later = ends.saturating_sub(timeline.fresh_until) / SWEPT_LATER;
    let latest = after(ends, later);
    let at = old.filter(|old| (ends..=latest).contains(old));
    at.or(Some(latest)).filter(|&at| at != ends).unwrap_or(0)
}

/// Refiling copies the value in memory, which for a larger one costs more than moving the row.
const REFILED_BYTES_MAX: u64 = 16 << 10;

/// Returns whether an expiry row may stay at `at` although `new` expires later.
pub(crate) fn keeps_early_row(at: Millis, new: &EntryRecord, now: Millis) -> bool {
    let ends = Timeline::from(new).kept_until();
    // The sweep's cursor may have passed a row that is due.
    now < at
        && at < ends
        && ends != FOREVER
        && new.size_bytes <= REFILED_BYTES_MAX
        // A refresh comes about once per lifetime, so each one would cause a refiling.
        && new.origin() != Origin::Fetched
}

/// Returns whether an entry's expiry row is both early and due.
pub(crate) fn needs_refiling(record: &EntryRecord, now: Millis) -> bool {
    let [_, (_, at)] = due_rows(record);
    at <= now && at < Timeline::from(record).kept_until()
}

/// Returns an entry's due index rows, with `FOREVER` for an absent one. They depend only on the
/// record, so apply can remove the rows that it wrote.
pub(crate) fn due_rows(record: &EntryRecord) -> [(DueKind, Millis); 2] {
    let ends = match record.swept_at_ms {
        0 => Timeline::from(record).kept_until(),
        swept_at => swept_at,
    };
    [
        (DueKind::Refresh, refresh_at(record)),
        (DueKind::Expire, ends),
    ]
}

#[cfg(test)]
mod tests {
    use holdfast_proto::peer::{AppliedRecord, TombstoneRecord};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn due_rows_sort_by_instant_and_round_trip(a in any::<u64>(), b in any::<u64>(), key in proptest::collection::vec(any::<u8>(), 1..40)) {
            let (row_a, row_b) = (due_key(DueKind::Refresh, a, &key), due_key(DueKind::Refresh, b, &key));
            prop_assert_eq!(a.cmp(&b), row_a.cmp(&row_b));
            prop_assert_eq!(parse_due_key(&row_a), Some((a, Bytes::from(key))));
        }

        #[test]
        fn a_prefix_range_holds_exactly_the_keys_with_the_prefix(prefix in proptest::collection::vec(253..=255u8, 0..3), key in proptest::collection::vec(253..=255u8, 0..4)) {
            let is_within = key >= prefix && prefix_end(&prefix).is_none_or(|end| key < end);
            prop_assert_eq!(is_within, key.starts_with(&prefix));
        }

        #[test]
        fn records_round_trip(version in any::<u64>(), revision in any::<u64>(), tags in proptest::collection::vec(".*", 0..4)) {
            let entry = EntryRecord { version, tags, ..Default::default() };
            prop_assert_eq!(decode::<EntryRecord>("entry", &encode(&entry)).unwrap(), entry);
            let tombstone = TombstoneRecord { revision, expires_at_ms: version, written_revision: Some(version) };
            prop_assert_eq!(decode::<TombstoneRecord>("tombstone", &encode(&tombstone)).unwrap(), tombstone);
        }
    }

    #[test]
    fn long_retention_sweep_moves_rarely_and_never_early() {
        const DAY: Millis = 86_400_000;
        let fetched = |fresh_until_ms, stale_if_error_ms| EntryRecord {
            fresh_until_ms,
            stale_if_error_ms,
            ..Default::default()
        };
        let (mut at, mut moves) = (None, 0);
        for now in (0..DAY).step_by(60_000) {
            let record = fetched(now, 30 * DAY);
            let ends = Timeline::from(&record).kept_until();
            let row = match swept_at(at, &record) {
                0 => ends,
                later => later,
            };
            assert!((ends..=ends + DAY).contains(&row), "{row} for {ends}");
            moves += u32::from(at.replace(row) != Some(row));
        }
        assert_eq!(moves, 3);
        // What is shortened goes in its own time, what is kept for nothing at once, and what is for
        // ever never.
        assert!(swept_at(at, &fetched(DAY, 60_000)) < DAY + 62_000);
        assert_eq!(swept_at(at, &fetched(DAY, 0)), 0);
        assert_eq!(swept_at(None, &fetched(DAY, FOREVER)), 0);
    }

    #[test]
    fn truncated_or_newer_entry_row_is_an_error() {
        let row = encode_inline(&EntryRecord::default(), b"value");
        assert_eq!(decode_entry(&row).unwrap().inline_value.unwrap(), "value");
        for len in 0..row.len() {
            assert!(decode_entry(&row.slice(..len)).is_err(), "{len} bytes");
        }
        assert!(matches!(
            decode_entry(&Bytes::from_static(&[3])),
            Err(BadRecord::UnknownFormat { format: 3, .. })
        ));
    }

    #[test]
    fn barrier_key_encodes_its_scope() {
        for scope in [
            Scope::All,
            Scope::prefix(&b"a/\xff"[..]).unwrap(),
            Scope::tag("a").unwrap(),
        ] {
            assert_eq!(barrier_scope(&barrier_key(&scope)).unwrap(), scope);
        }
        assert!(barrier_scope(&Bytes::new()).is_err());
        assert!(barrier_scope(&Bytes::from_static(b"t\xff")).is_err());
    }

    #[test]
    fn a_record_of_an_unknown_format_is_an_error_and_never_skipped() {
        let mut bytes = encode(&AppliedRecord::default()).to_vec();
        bytes[0] = FORMAT + 1;
        assert!(matches!(
            decode::<AppliedRecord>("applied", &bytes.into()),
            Err(BadRecord::UnknownFormat { format: 2, .. })
        ));
        assert!(matches!(
            decode_value(&Bytes::new()),
            Err(BadRecord::Damaged { .. })
        ));
    }
}
