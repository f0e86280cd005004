//! The in-memory form of an entry: key, value and record in one shared, immutable allocation.
//! Fields with their usual value are omitted, and numbers are varints.
//!
//! ```text
//! lengths of key and value │ key │ value │ marks │ version │ changed at │ fields flagged in marks …
//! ```
//! Timestamps are stored relative to the last change. The layout must never leave the process,
//! because it may differ between versions.

use bytes::{Buf as _, BufMut as _, Bytes};
use holdfast_proto::{
    Revision, content_hash,
    peer::{Directives, EntryRecord, FailureRecord, Validators, ValuePatch},
    timeline::{FOREVER, Millis, Timeline},
    v1::Origin,
};
use prost::Message;
use triomphe::ThinArc;

use crate::state::record::fits_inline;

/// Overhead per entry outside its allocation: its slots in the table, which is two thirds full, in
/// an eviction queue and in the ghost queue.
const OVERHEAD_BYTES: u64 = 27;
/// The allocation's header: reference count and length.
const COUNT_BYTES: usize = 2 * size_of::<usize>();
/// Content hashes of values up to this length are recomputed rather than stored.
const REHASH_BYTES_MAX: usize = 512;

/// Marks: flags for the fields that are present, with the origin in the lowest bits. The numeric
/// fields come first, in their packed order.
const ORIGIN: u64 = 0b11;
const ENDS: u64 = 1 << 2;
const REFRESHED: u64 = 1 << 3;
const FETCHED_EARLIER: u64 = 1 << 4;
const STALE_WHILE_REVALIDATE: u64 = 1 << 5;
const STALE_IF_ERROR: u64 = 1 << 6;
const FETCHED_BY: u64 = 1 << 12;
const KEPT: u64 = 1 << 13;
const CHANGED_SINCE: u64 = 1 << 14;
const SIZE: u64 = 1 << 15;
const SWEPT_LATER: u64 = 1 << 16;
const CONTENT_HASH: u64 = 1 << 17;
const SOURCE: u64 = 1 << 25;
/// The variable-length fields, which follow the numbers.
const FAILURE: u64 = 1 << 18;
const VALIDATORS: u64 = 1 << 11;
const CONTENT_TYPE: u64 = 1 << 19;
const TAGS: u64 = 1 << 10;
const DIRECTIVES: u64 = 1 << 21;
/// Packed without its middle if the entry has the value, which contains it.
const PATCH: u64 = 1 << 23;
const TEXTS: [u64; 6] = [FAILURE, VALIDATORS, CONTENT_TYPE, TAGS, DIRECTIVES, PATCH];
const NEGATIVE: u64 = 1 << 20;
/// The value would fit inline, but has a `Value` row because it was written below feature level 15.
const SPLIT: u64 = 1 << 22;

/// Common content types are stored in the marks as a 1-based index.
const USUAL_TYPE_SHIFT: u32 = 7;
const USUAL_TYPES: [&str; 7] = [
    "application/json",
    "application/json; charset=utf-8",
    "application/octet-stream",
    "application/x-protobuf",
    "text/html; charset=utf-8",
    "text/plain",
    "text/plain; charset=utf-8",
];

pub(crate) type PackedEntry = ThinArc<(), u8>;

/// A packed entry. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Entry(pub(crate) PackedEntry);

/// The unpacked numeric fields of an entry.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EntryHead {
    pub version: Revision,
    pub changed: Revision,
    pub changed_at: Millis,
    pub timeline: Timeline,
    pub origin: Origin,
    pub is_negative: bool,
    /// The ID of the node that fetched the value; 0 if none.
    pub fetched_by: u64,
    pub size_bytes: u64,
    pub source: u32,
    swept_at: Millis,
    content_hash: Option<u64>,
    marks: u64,
    /// The length of the variable-length fields at the end of the entry.
    texts_len: usize,
}

// ---- packing ----

impl Entry {
    pub(crate) fn new(key: &[u8], record: &EntryRecord, value: &[u8]) -> Self {
        Self::pack(key, record, Some(value), has_hash_of(record, value), false)
    }

    /// Like `new`, for a record whose content hash is known to match the value.
    pub(crate) fn hashed(key: &[u8], record: &EntryRecord, value: &[u8]) -> Self {
        Self::pack(key, record, Some(value), true, false)
    }

    /// Packs an entry that has a `Value` row in the store. A `value` must match the content hash.
    pub(crate) fn split(key: &[u8], record: &EntryRecord, value: Option<&[u8]>) -> Self {
        Self::pack(key, record, value, value.is_some(), fits_inline(record))
    }

    /// Packs only a record. The memory tier never holds such an entry.
    pub(crate) fn without_value(key: &[u8], record: &EntryRecord) -> Self {
        Self::pack(key, record, None, has_hash_of(record, b""), false)
    }

    /// Returns the same value with a new record, as after a revalidation, invalidation or failure.
    pub(crate) fn with_record(&self, record: &EntryRecord) -> Self {
        let (key, value, _) = self.parts();
        let has_its_hash = has_hash_of(record, value.unwrap_or_default());
        Self::pack(key, record, value, has_its_hash, self.is_marked(SPLIT))
    }

    fn pack(
        key: &[u8],
        record: &EntryRecord,
        value: Option<&[u8]>,
        has_its_hash: bool,
        is_split: bool,
    ) -> Self {
        const NUMBERS_BYTES: usize = 64;
        let bytes = value.unwrap_or_default();
        let mut packed = Vec::with_capacity(key.len() + bytes.len() + NUMBERS_BYTES);
        pack_number(key.len() as u64, &mut packed);
        pack_number(value.map_or(0, |value| value.len() as u64 + 1), &mut packed);
        packed.put_slice(key);
        packed.put_slice(bytes);
        let is_hashed_again = has_its_hash && bytes.len() <= REHASH_BYTES_MAX;
        pack_record(record, value, is_hashed_again, is_split, &mut packed);
        Self(PackedEntry::from_header_and_slice((), &packed))
    }
}

/// Returns whether the value is short enough to rehash and matches the record's content hash.
fn has_hash_of(record: &EntryRecord, value: &[u8]) -> bool {
    value.len() <= REHASH_BYTES_MAX && record.content_hash == content_hash(value)
}

fn pack_record(
    record: &EntryRecord,
    value: Option<&[u8]>,
    is_hashed_again: bool,
    is_split: bool,
    packed: &mut Vec<u8>,
) {
    let Timeline {
        fetched_at,
        refresh_at,
        fresh_until,
        stale_while_revalidate,
        stale_if_error,
        keep,
    } = Timeline::from(record);
    let instant = |at: Millis| zigzag(at.wrapping_sub(record.changed_at_ms));
    // Wraps `FOREVER` to 0, which packs into one byte.
    let duration = |ms: Millis| ms.wrapping_add(1);
    let numbers = [
        (ENDS, fresh_until != FOREVER, instant(fresh_until)),
        (REFRESHED, refresh_at != FOREVER, instant(refresh_at)),
        (
            FETCHED_EARLIER,
            fetched_at != record.changed_at_ms,
            instant(fetched_at),
        ),
        (
            STALE_WHILE_REVALIDATE,
            stale_while_revalidate != 0,
            duration(stale_while_revalidate),
        ),
        (
            STALE_IF_ERROR,
            stale_if_error != 0,
            duration(stale_if_error),
        ),
        (FETCHED_BY, record.fetched_by != 0, record.fetched_by),
        (KEPT, keep != 0, duration(keep)),
        (
            CHANGED_SINCE,
            record.changed != record.version,
            record.changed.wrapping_sub(record.version),
        ),
        (
            SIZE,
            record.size_bytes != value.map_or(0, <[u8]>::len) as u64,
            record.size_bytes,
        ),
        (
            SWEPT_LATER,
            record.swept_at_ms != 0,
            instant(record.swept_at_ms),
        ),
    ];
    let usual_type = USUAL_TYPES
        .iter()
        .position(|usual| *usual == record.content_type)
        .map_or(0, |position| position as u64 + 1);
    let marked = |mark: u64, is_there: bool| if is_there { mark } else { 0 };
    let marks = numbers
        .iter()
        .map(|&(mark, is_there, _)| marked(mark, is_there))
        .fold(0, |marks, mark| marks | mark)
        | record.origin() as u64 & ORIGIN
        | usual_type << USUAL_TYPE_SHIFT
        | marked(CONTENT_HASH, !is_hashed_again)
        | marked(SOURCE, record.source != 0)
        | marked(FAILURE, record.failure.is_some())
        | marked(VALIDATORS, record.validators.is_some())
        | marked(
            CONTENT_TYPE,
            usual_type == 0 && !record.content_type.is_empty(),
        )
        | marked(TAGS, !record.tags.is_empty())
        | marked(DIRECTIVES, record.directives.is_some())
        | marked(PATCH, record.patch.is_some())
        | marked(SPLIT, is_split)
        | marked(NEGATIVE, record.is_negative);

    pack_number(marks, packed);
    pack_number(record.version, packed);
    pack_number(record.changed_at_ms, packed);
    for (_, _, number) in numbers.iter().filter(|(_, is_there, _)| *is_there) {
        pack_number(*number, packed);
    }
    if marks & CONTENT_HASH != 0 {
        packed.put_u64(record.content_hash);
    }
    if marks & SOURCE != 0 {
        packed.put_u32(record.source);
    }
    if let Some(failure) = &record.failure {
        pack_text(&failure.encode_to_vec(), packed);
    }
    if let Some(validators) = &record.validators {
        pack_text(&validators.encode_to_vec(), packed);
    }
    if marks & CONTENT_TYPE != 0 {
        pack_text(record.content_type.as_bytes(), packed);
    }
    if marks & TAGS != 0 {
        let mut tags = Vec::new();
        for tag in &record.tags {
            pack_text(tag.as_bytes(), &mut tags);
        }
        pack_text(&tags, packed);
    }
    if let Some(directives) = &record.directives {
        pack_text(&directives.encode_to_vec(), packed);
    }
    if let Some(patch) = &record.patch {
        let mut patch = ValuePatch::clone(patch);
        if value.is_some() {
            patch.middle.clear();
        }
        pack_text(&patch.encode_to_vec(), packed);
    }
}

/// Appends a varint: seven bits per byte, lowest first.
fn pack_number(mut number: u64, packed: &mut Vec<u8>) {
    while number >= 0x80 {
        packed.push(number as u8 | 0x80);
        number >>= 7;
    }
    packed.push(number as u8);
}

fn pack_text(text: &[u8], packed: &mut Vec<u8>) {
    pack_number(text.len() as u64, packed);
    packed.put_slice(text);
}

/// Zigzag-encodes a signed offset, so that small offsets of either sign pack into few bytes.
fn zigzag(distance: u64) -> u64 {
    let signed = distance as i64;
    ((signed << 1) ^ (signed >> 63)) as u64
}

fn unzigzag(zigzag: u64) -> u64 {
    (zigzag >> 1) ^ (zigzag & 1).wrapping_neg()
}

// ---- reading ----

impl Entry {
    /// Splits the entry into its key, its value and the packed record.
    fn parts(&self) -> (&[u8], Option<&[u8]>, &[u8]) {
        let mut rest = &self.0.slice;
        let key_len = number(&mut rest) as usize;
        let value_len = (number(&mut rest) as usize).checked_sub(1);
        let (key, rest) = rest.split_at(key_len);
        let (value, rest) = rest.split_at(value_len.unwrap_or(0));
        (key, value_len.map(|_| value), rest)
    }

    pub(crate) fn key(&self) -> &[u8] {
        key_of(&self.0)
    }

    pub(crate) fn has_value(&self) -> bool {
        self.parts().1.is_some()
    }

    /// Returns whether the store has a `Value` row for this entry, given its own record.
    pub(crate) fn has_value_row(&self, record: &EntryRecord) -> bool {
        !fits_inline(record) || self.is_marked(SPLIT)
    }

    fn is_marked(&self, mark: u64) -> bool {
        let (_, _, mut rest) = self.parts();
        number(&mut rest) & mark != 0
    }

    pub(crate) fn value_len(&self) -> usize {
        self.value_slice().len()
    }

    /// Returns the value, or an empty slice if there is none.
    pub(crate) fn value_slice(&self) -> &[u8] {
        self.parts().1.unwrap_or_default()
    }

    /// Returns the value without copying it.
    pub(crate) fn value(&self) -> Option<Bytes> {
        self.has_value()
            .then(|| Bytes::from_owner(ValueOwner(self.clone())))
    }

    pub(crate) fn version(&self) -> Revision {
        let (_, _, mut rest) = self.parts();
        number(&mut rest);
        number(&mut rest)
    }

    pub(crate) fn head(&self) -> EntryHead {
        let (_, value, mut rest) = self.parts();
        let marks = number(&mut rest);
        let version = number(&mut rest);
        let changed_at = number(&mut rest);
        let mut next = |mark: u64| (marks & mark != 0).then(|| number(&mut rest));
        let instant = |zigzag: u64| changed_at.wrapping_add(unzigzag(zigzag));
        let duration = |longer: u64| longer.wrapping_sub(1);
        // The order must match `pack_record`.
        let fresh_until = next(ENDS).map_or(FOREVER, instant);
        let refresh_at = next(REFRESHED).map_or(FOREVER, instant);
        let fetched_at = next(FETCHED_EARLIER).map_or(changed_at, instant);
        let stale_while_revalidate = next(STALE_WHILE_REVALIDATE).map_or(0, duration);
        let stale_if_error = next(STALE_IF_ERROR).map_or(0, duration);
        let fetched_by = next(FETCHED_BY).unwrap_or(0);
        let keep = next(KEPT).map_or(0, duration);
        let changed = version.wrapping_add(next(CHANGED_SINCE).unwrap_or(0));
        let size_bytes = next(SIZE).unwrap_or(value.map_or(0, <[u8]>::len) as u64);
        let swept_at = next(SWEPT_LATER).map_or(0, instant);
        EntryHead {
            version,
            changed,
            changed_at,
            timeline: Timeline {
                fetched_at,
                refresh_at,
                fresh_until,
                stale_while_revalidate,
                stale_if_error,
                keep,
            },
            origin: Origin::try_from((marks & ORIGIN) as i32).unwrap_or_default(),
            is_negative: marks & NEGATIVE != 0,
            fetched_by,
            size_bytes,
            swept_at,
            content_hash: (marks & CONTENT_HASH != 0).then(|| rest.get_u64()),
            source: if marks & SOURCE == 0 {
                0
            } else {
                rest.get_u32()
            },
            marks,
            texts_len: rest.len(),
        }
    }

    /// Unpacks the whole record. The accessors below must be given this entry's own head.
    pub(crate) fn record(&self) -> EntryRecord {
        let head = self.head();
        EntryRecord {
            version: head.version,
            changed: head.changed,
            changed_at_ms: head.changed_at,
            origin: head.origin.into(),
            fetched_at_ms: head.timeline.fetched_at,
            refresh_at_ms: head.timeline.refresh_at,
            fresh_until_ms: head.timeline.fresh_until,
            stale_while_revalidate_ms: head.timeline.stale_while_revalidate,
            stale_if_error_ms: head.timeline.stale_if_error,
            size_bytes: head.size_bytes,
            content_hash: self.content_hash(&head),
            content_type: self.content_type(&head).to_owned(),
            tags: self.tags(&head).to_vec(),
            failure: self.failure(&head),
            keep_ms: head.timeline.keep,
            validators: self.validators(&head).map(Box::new),
            is_negative: head.is_negative,
            fetched_by: head.fetched_by,
            swept_at_ms: head.swept_at,
            source: head.source,
            directives: self.directives(&head).map(Box::new),
            patch: self.patch(&head).map(Box::new),
        }
    }

    pub(crate) fn content_hash(&self, head: &EntryHead) -> u64 {
        head.content_hash
            .unwrap_or_else(|| content_hash(self.value_slice()))
    }

    pub(crate) fn content_type(&self, head: &EntryHead) -> &str {
        match (head.marks >> USUAL_TYPE_SHIFT) as usize & USUAL_TYPES.len() {
            0 => self.text(head, CONTENT_TYPE).map_or("", as_str),
            usual => USUAL_TYPES[usual - 1],
        }
    }

    pub(crate) fn tags(&self, head: &EntryHead) -> Tags<'_> {
        Tags(self.text(head, TAGS).unwrap_or_default())
    }

    pub(crate) fn failure(&self, head: &EntryHead) -> Option<FailureRecord> {
        self.message(head, FAILURE)
    }

    pub(crate) fn validators(&self, head: &EntryHead) -> Option<Validators> {
        self.message(head, VALIDATORS)
    }

    pub(crate) fn directives(&self, head: &EntryHead) -> Option<Directives> {
        self.message(head, DIRECTIVES)
    }

    fn patch(&self, head: &EntryHead) -> Option<ValuePatch> {
        let patch: ValuePatch = self.message(head, PATCH)?;
        match self.parts().1 {
            Some(value) => patch.yielding(value),
            None => Some(patch),
        }
    }

    fn message<M: Message + Default>(&self, head: &EntryHead, mark: u64) -> Option<M> {
        let text = self.text(head, mark)?;
        Some(M::decode(text).expect("it was encoded here"))
    }

    fn text(&self, head: &EntryHead, wanted: u64) -> Option<&[u8]> {
        if head.marks & wanted == 0 {
            return None;
        }
        let mut rest = &self.0.slice[self.0.slice.len() - head.texts_len..];
        TEXTS
            .into_iter()
            .filter(|mark| head.marks & mark != 0)
            .map(|mark| (mark, text(&mut rest)))
            .find_map(|(mark, text)| (mark == wanted).then_some(text))
    }

    /// Returns the size of the allocation in bytes.
    pub(crate) fn len(&self) -> usize {
        COUNT_BYTES + self.0.slice.len()
    }

    /// Returns the bytes charged to the memory budget.
    pub(super) fn cost(&self) -> u64 {
        // Allocators have four size classes per power of two, and use whole pages for large sizes.
        let bytes = self.len();
        let step = (bytes.next_power_of_two() / 8).min(4_096);
        bytes.next_multiple_of(step) as u64 + OVERHEAD_BYTES
    }
}

pub(super) fn key_of(packed: &PackedEntry) -> &[u8] {
    let mut rest = &packed.slice;
    let len = number(&mut rest) as usize;
    number(&mut rest);
    &rest[..len]
}

/// Reads a varint written by `pack_number`, which is nearly always one or two bytes.
#[inline]
fn number(rest: &mut &[u8]) -> u64 {
    let (mut number, mut shift) = (0, 0);
    loop {
        let (&byte, behind) = rest.split_first().expect("it was packed here");
        *rest = behind;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return number;
        }
        shift += 7;
    }
}

fn text<'e>(rest: &mut &'e [u8]) -> &'e [u8] {
    let len = number(rest) as usize;
    let (text, behind) = rest.split_at(len);
    *rest = behind;
    text
}

fn as_str(text: &[u8]) -> &str {
    std::str::from_utf8(text).expect("it was packed as a string")
}

/// An iterator over an entry's tags, in their original order.
#[derive(Debug, Clone, Default)]
pub struct Tags<'e>(&'e [u8]);

impl Tags<'_> {
    pub fn to_vec(&self) -> Vec<String> {
        self.clone().map(str::to_owned).collect()
    }
}

impl<'e> Iterator for Tags<'e> {
    type Item = &'e str;

    fn next(&mut self) -> Option<&'e str> {
        (!self.0.is_empty()).then(|| as_str(text(&mut self.0)))
    }
}

/// Exposes an entry's value as the owner of a `Bytes`.
struct ValueOwner(Entry);

impl AsRef<[u8]> for ValueOwner {
    fn as_ref(&self) -> &[u8] {
        self.0.value_slice()
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::v1::FailureClass;
    use proptest::prelude::*;

    use super::*;

    fn millis() -> impl Strategy<Value = Millis> {
        prop_oneof![
            Just(0),
            Just(FOREVER),
            1_700_000_000_000..1_800_000_000_000u64,
            any::<u64>()
        ]
    }

    prop_compose! {
        fn numbers()(version in any::<u64>(), changed in any::<u64>(), is_changed: bool, times in proptest::array::uniform8(millis()),
                     origin in 0..4, fetched_by in 0..5u64, source in 0..3u32, is_negative: bool) -> EntryRecord {
            let [changed_at_ms, fetched_at_ms, refresh_at_ms, fresh_until_ms, stale_while_revalidate_ms, stale_if_error_ms, keep_ms, swept_at_ms] = times;
            EntryRecord {
                version, changed: if is_changed { changed } else { version }, changed_at_ms, fetched_at_ms, refresh_at_ms, fresh_until_ms,
                stale_while_revalidate_ms, stale_if_error_ms, keep_ms, swept_at_ms, origin, fetched_by, source, is_negative, ..Default::default()
            }
        }
    }

    prop_compose! {
        fn record()(numbers in numbers(), size_bytes in 0..700u64, content_hash in any::<u64>(), usual in 0..USUAL_TYPES.len(),
                    content_type in prop_oneof![Just(None), ".*".prop_map(Some)], tags in proptest::collection::vec(".*", 0..4),
                    failed: bool, etag in proptest::option::of(".*"), ends: Option<Option<u64>>) -> EntryRecord {
            let failure = FailureRecord { class: FailureClass::Timeout.into(), status: 503, count: 7, at_ms: 5, next_attempt_ms: 9 };
            EntryRecord {
                size_bytes, content_hash,
                content_type: content_type.unwrap_or_else(|| USUAL_TYPES[usual].to_owned()),
                tags,
                failure: failed.then_some(failure),
                validators: etag.map(|etag| Box::new(Validators { etag, last_modified: "then".into(), source: 3 })),
                directives: ends.map(|ends_in_ms| Box::new(Directives { ends_in_ms, ..Default::default() })),
                ..numbers
            }
        }
    }

    proptest! {
        #[test]
        fn packed_entry_round_trips(record in record(), key in proptest::collection::vec(any::<u8>(), 1..200),
                                   value in proptest::collection::vec(any::<u8>(), 0..700), has_own_hash: bool) {
            let record = if has_own_hash { EntryRecord { content_hash: content_hash(&value), size_bytes: value.len() as u64, ..record } } else { record };
            let entry = Entry::new(&key, &record, &value);
            prop_assert_eq!(&entry.record(), &record);
            prop_assert_eq!((entry.key(), entry.value(), entry.value_len()), (&key[..], Some(Bytes::from(value.clone())), value.len()));

            let bare = Entry::without_value(&key, &record);
            prop_assert_eq!((bare.record(), bare.key(), bare.value()), (record.clone(), &key[..], None));

            let later = EntryRecord { changed: 5, tags: vec!["new".into()], ..record };
            let changed = entry.with_record(&later);
            prop_assert_eq!((changed.record(), changed.value()), (later, Some(Bytes::from(value))));
        }
    }

    #[test]
    fn patch_shares_the_bytes_of_the_value() {
        let value = [[1; 1_000], [7; 1_000]].concat();
        let plain = EntryRecord {
            size_bytes: 2_000,
            ..Default::default()
        };
        let patched = EntryRecord {
            patch: Some(Box::new(ValuePatch::between(&[7; 1_000], &value))),
            ..plain.clone()
        };
        let entry = Entry::new(b"k", &patched, &value);
        assert_eq!(entry.record(), patched);
        assert_eq!(Entry::without_value(b"k", &patched).record(), patched);
        assert!(entry.len() <= Entry::new(b"k", &plain, &value).len() + 8);
    }

    #[test]
    fn a_plain_entry_takes_little_more_than_its_key_and_value() {
        let value = [7; 100];
        let record = EntryRecord {
            version: 1_000_000,
            changed: 1_000_000,
            changed_at_ms: 1_800_000_000_000,
            fetched_at_ms: 1_800_000_000_000,
            refresh_at_ms: FOREVER,
            fresh_until_ms: FOREVER,
            origin: Origin::Plain.into(),
            size_bytes: 100,
            content_hash: content_hash(&value),
            content_type: "application/json".into(),
            ..Default::default()
        };
        let entry = Entry::new(&[b'k'; 16], &record, &value);
        let own = COUNT_BYTES + entry.0.slice.len() - 116;
        assert!(own <= 30, "{own} bytes beside key and value");
    }
}
