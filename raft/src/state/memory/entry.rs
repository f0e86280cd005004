//! An entry as memory holds it: key, value and record in one allocation, in which what is usual takes
//! no room and numbers are as short as they can be. Shared, never changed in place.
//!
//! ```text
//! lengths of key and value │ key │ value │ marks │ version │ changed at │ what the marks name …
//! ```
//! Instants are told by their distance from the last change. Must never leave the process: the next
//! version may pack differently.

use bytes::{Buf as _, BufMut as _, Bytes};
use holdfast_proto::{
    Revision, content_hash,
    peer::{Directives, EntryRecord, FailureRecord, Validators},
    timeline::{FOREVER, Millis, Timeline},
    v1::Origin,
};
use prost::Message;
use triomphe::ThinArc;

/// What an entry takes beside its own allocation: its place in the table, which is two thirds full, in
/// the order of eviction, and in the ghost.
const PLACE_BYTES: u64 = 25;
/// Of an allocation, for its owners and its length.
const COUNT_BYTES: usize = 2 * size_of::<usize>();
/// The hash of a longer value is kept, that of a shorter one is made again.
const HASHED_AGAIN_MAX: usize = 512;

/// What an entry has that is not usual, with its origin in the lowest bits: the numbers, in the order in
/// which they follow, …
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
/// … and what is longer, behind them.
const FAILURE: u64 = 1 << 18;
const VALIDATORS: u64 = 1 << 11;
const CONTENT_TYPE: u64 = 1 << 19;
const TAGS: u64 = 1 << 10;
const DIRECTIVES: u64 = 1 << 21;
const TEXTS: [u64; 5] = [FAILURE, VALIDATORS, CONTENT_TYPE, TAGS, DIRECTIVES];
const NEGATIVE: u64 = 1 << 20;

/// Content types that are said by their number, from 1 on.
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

pub(crate) type Packed = ThinArc<(), u8>;

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct Entry(pub(crate) Packed);

/// The numbers of an entry.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Head {
    pub version: Revision,
    pub changed: Revision,
    pub changed_at: Millis,
    pub timeline: Timeline,
    pub origin: Origin,
    pub is_negative: bool,
    /// 0 if no node did.
    pub fetched_by: u64,
    pub size_bytes: u64,
    swept_at: Millis,
    content_hash: Option<u64>,
    marks: u64,
    /// Where what is longer begins, from the end.
    texts_len: usize,
}

// ---- packing ----

impl Entry {
    pub(crate) fn new(key: &[u8], record: &EntryRecord, value: &[u8]) -> Self {
        Self::pack(key, record, Some(value), has_hash_of(record, value))
    }

    /// The same where the record is known to have the value's hash.
    pub(crate) fn hashed(key: &[u8], record: &EntryRecord, value: &[u8]) -> Self {
        Self::pack(key, record, Some(value), true)
    }

    /// What the store's record alone says; memory holds no such entry.
    pub(crate) fn without_value(key: &[u8], record: &EntryRecord) -> Self {
        Self::pack(key, record, None, has_hash_of(record, b""))
    }

    /// The same value with new times: a Revalidate, an Invalidate, a failure.
    pub(crate) fn with_record(&self, record: &EntryRecord) -> Self {
        let (key, value, _) = self.parts();
        let has_its_hash = has_hash_of(record, value.unwrap_or_default());
        Self::pack(key, record, value, has_its_hash)
    }

    fn pack(key: &[u8], record: &EntryRecord, value: Option<&[u8]>, has_its_hash: bool) -> Self {
        const NUMBERS_BYTES: usize = 64;
        let bytes = value.unwrap_or_default();
        let mut packed = Vec::with_capacity(key.len() + bytes.len() + NUMBERS_BYTES);
        pack_number(key.len() as u64, &mut packed);
        pack_number(value.map_or(0, |value| value.len() as u64 + 1), &mut packed);
        packed.put_slice(key);
        packed.put_slice(bytes);
        let is_hashed_again = has_its_hash && bytes.len() <= HASHED_AGAIN_MAX;
        pack_record(record, bytes, is_hashed_again, &mut packed);
        Self(Packed::from_header_and_slice((), &packed))
    }
}

/// Of a short value; that of a longer one is not made again.
fn has_hash_of(record: &EntryRecord, value: &[u8]) -> bool {
    value.len() <= HASHED_AGAIN_MAX && record.content_hash == content_hash(value)
}

fn pack_record(record: &EntryRecord, value: &[u8], is_hashed_again: bool, packed: &mut Vec<u8>) {
    let Timeline {
        fetched_at,
        refresh_at,
        fresh_until,
        stale_while_revalidate,
        stale_if_error,
        keep,
    } = Timeline::from(record);
    let instant = |at: Millis| folded(at.wrapping_sub(record.changed_at_ms));
    // For ever is the shortest but none.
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
            record.size_bytes != value.len() as u64,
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
        | marked(FAILURE, record.failure.is_some())
        | marked(VALIDATORS, record.validators.is_some())
        | marked(
            CONTENT_TYPE,
            usual_type == 0 && !record.content_type.is_empty(),
        )
        | marked(TAGS, !record.tags.is_empty())
        | marked(DIRECTIVES, record.directives.is_some())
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
}

/// Seven bits a byte, the lowest first.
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

/// Of a distance in either direction, a small number where it is short.
fn folded(distance: u64) -> u64 {
    let signed = distance as i64;
    ((signed << 1) ^ (signed >> 63)) as u64
}

fn unfolded(folded: u64) -> u64 {
    (folded >> 1) ^ (folded & 1).wrapping_neg()
}

// ---- reading ----

impl Entry {
    /// Its key, its value, and all behind them.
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

    pub(crate) fn value_len(&self) -> usize {
        self.value_slice().len()
    }

    /// Empty if it has none.
    pub(crate) fn value_slice(&self) -> &[u8] {
        self.parts().1.unwrap_or_default()
    }

    /// Shared with the entry, not copied.
    pub(crate) fn value(&self) -> Option<Bytes> {
        self.has_value()
            .then(|| Bytes::from_owner(Value(self.clone())))
    }

    pub(crate) fn version(&self) -> Revision {
        let (_, _, mut rest) = self.parts();
        number(&mut rest);
        number(&mut rest)
    }

    pub(crate) fn head(&self) -> Head {
        let (_, value, mut rest) = self.parts();
        let marks = number(&mut rest);
        let version = number(&mut rest);
        let changed_at = number(&mut rest);
        let mut next = |mark: u64| (marks & mark != 0).then(|| number(&mut rest));
        let instant = |folded: u64| changed_at.wrapping_add(unfolded(folded));
        let duration = |longer: u64| longer.wrapping_sub(1);
        // In the order of their marks.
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
        Head {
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
            marks,
            texts_len: rest.len(),
        }
    }

    /// The record that it was made of. Of what follows, the head is this entry's.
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
            directives: self.directives(&head).map(Box::new),
        }
    }

    pub(crate) fn content_hash(&self, head: &Head) -> u64 {
        head.content_hash
            .unwrap_or_else(|| content_hash(self.value_slice()))
    }

    pub(crate) fn content_type(&self, head: &Head) -> &str {
        match (head.marks >> USUAL_TYPE_SHIFT) as usize & USUAL_TYPES.len() {
            0 => self.text(head, CONTENT_TYPE).map_or("", as_str),
            usual => USUAL_TYPES[usual - 1],
        }
    }

    pub(crate) fn tags(&self, head: &Head) -> Tags<'_> {
        Tags(self.text(head, TAGS).unwrap_or_default())
    }

    pub(crate) fn failure(&self, head: &Head) -> Option<FailureRecord> {
        self.message(head, FAILURE)
    }

    pub(crate) fn validators(&self, head: &Head) -> Option<Validators> {
        self.message(head, VALIDATORS)
    }

    pub(crate) fn directives(&self, head: &Head) -> Option<Directives> {
        self.message(head, DIRECTIVES)
    }

    fn message<M: Message + Default>(&self, head: &Head, mark: u64) -> Option<M> {
        let text = self.text(head, mark)?;
        Some(M::decode(text).expect("it was encoded here"))
    }

    fn text(&self, head: &Head, wanted: u64) -> Option<&[u8]> {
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

    /// Bytes of its allocation.
    pub(crate) fn len(&self) -> usize {
        COUNT_BYTES + self.0.slice.len()
    }

    /// What it counts for in memory.
    pub(super) fn cost(&self) -> u64 {
        // Allocators have four sizes between two powers of two, and of what is large whole pages are used.
        let bytes = self.len();
        let step = (bytes.next_power_of_two() / 8).min(4_096);
        bytes.next_multiple_of(step) as u64 + PLACE_BYTES
    }
}

pub(super) fn key_of(packed: &Packed) -> &[u8] {
    let mut rest = &packed.slice;
    let len = number(&mut rest) as usize;
    number(&mut rest);
    &rest[..len]
}

/// What was packed here: nearly always a byte or two.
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

/// In the order in which they were given.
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

/// The value alone.
struct Value(Entry);

impl AsRef<[u8]> for Value {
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
                     origin in 0..4, fetched_by in 0..5u64, is_negative: bool) -> EntryRecord {
            let [changed_at_ms, fetched_at_ms, refresh_at_ms, fresh_until_ms, stale_while_revalidate_ms, stale_if_error_ms, keep_ms, swept_at_ms] = times;
            EntryRecord {
                version, changed: if is_changed { changed } else { version }, changed_at_ms, fetched_at_ms, refresh_at_ms, fresh_until_ms,
                stale_while_revalidate_ms, stale_if_error_ms, keep_ms, swept_at_ms, origin, fetched_by, is_negative, ..Default::default()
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
        fn what_is_packed_is_there(record in record(), key in proptest::collection::vec(any::<u8>(), 1..200),
                                   value in proptest::collection::vec(any::<u8>(), 0..700), has_own_hash: bool) {
            let record = match has_own_hash {
                true => EntryRecord { content_hash: content_hash(&value), size_bytes: value.len() as u64, ..record },
                false => record,
            };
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
