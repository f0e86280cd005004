//! Builds the replies of the hash commands that only read, from the stored value of the hash.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_proto::{
    limits::KEY_BYTES_MAX,
    redis_hash::{self, Field},
};

use crate::{keyspace::Pattern, reply::Reply};

pub(super) const TOO_REPETITIVE: &str =
    "ERR the reply would exceed the size of the hash by more than 1 MiB; request fewer fields";
pub(super) const PATTERN_TOO_LONG: &str =
    "ERR the pattern is too long for a hash of this size; use a shorter one, or HGETALL";

/// By how much the repeated fields of HMGET or HRANDFIELD may exceed the size of the hash.
const REPEATED_BYTES_MAX: usize = 1 << 20;
/// What a repeated field counts as besides its content, so that empty ones are limited too.
const FIELD_OVERHEAD_BYTES: usize = 16;
/// The limit on the pattern's length times that of all names. Matching may take that many steps
/// without yielding.
const MATCH_STEPS_MAX: usize = 1 << 26;
/// The largest hash for which Redis reports the encoding `listpack`.
const LISTPACK_FIELDS_MAX: usize = 512;
const LISTPACK_BYTES_MAX: usize = 64;

/// The part of a hash that a command returns.
#[derive(Debug, Clone)]
pub(super) enum FieldQuery {
    Value(Bytes),
    Values(Vec<Bytes>),
    Exists(Bytes),
    Length(Bytes),
    Count,
    AllNames,
    AllValues,
    All,
    RandomName,
    /// Distinct random fields. With a negative count, they may repeat.
    Sample {
        count: i64,
        with_values: bool,
    },
    /// The fields whose name matches a pattern, or the error for invalid options.
    Scan(Result<Bytes, Reply>),
}

impl FieldQuery {
    /// `hash` is empty for a missing key.
    pub(super) fn reply(&self, hash: &Bytes) -> Reply {
        let bulk = |part: &[u8]| Reply::Bulk(hash.slice_ref(part));
        let pair = |(name, value): Field<'_>| (bulk(name), bulk(value));
        let all = redis_hash::fields(hash);
        match self {
            Self::Value(name) => redis_hash::get(hash, name).map_or(Reply::Null, bulk),
            Self::Values(names) => values(hash, names),
            Self::Exists(name) => Reply::Integer(redis_hash::get(hash, name).is_some().into()),
            Self::Length(name) => Reply::count(redis_hash::get(hash, name).map_or(0, <[u8]>::len)),
            Self::Count => Reply::count(all.count()),
            Self::AllNames => Reply::Array(all.map(|(name, _)| bulk(name)).collect()),
            Self::AllValues => Reply::Array(all.map(|(_, value)| bulk(value)).collect()),
            Self::All => Reply::Pairs(all.map(pair).collect()),
            Self::RandomName => {
                let picked = distinct(all.collect(), 1).pop();
                picked.map_or(Reply::Null, |(name, _)| bulk(name))
            }
            Self::Sample { count, with_values } => match sample(hash, *count, *with_values) {
                None => Reply::error(TOO_REPETITIVE),
                Some(picked) if *with_values => {
                    Reply::Tuples(picked.into_iter().map(pair).collect())
                }
                Some(picked) => {
                    Reply::Array(picked.into_iter().map(|(name, _)| bulk(name)).collect())
                }
            },
            Self::Scan(_) if hash.is_empty() => last_page(Vec::new()),
            Self::Scan(Ok(pattern)) => scan(hash, pattern),
            Self::Scan(Err(error)) => error.clone(),
        }
    }
}

/// Returns the encoding that Redis would choose for a new hash with these fields.
pub(super) fn encoding(hash: &[u8]) -> Reply {
    let is_small = |(index, (name, value)): (usize, Field<'_>)| {
        index < LISTPACK_FIELDS_MAX && name.len().max(value.len()) <= LISTPACK_BYTES_MAX
    };
    Reply::text(if redis_hash::fields(hash).enumerate().all(is_small) {
        "listpack"
    } else {
        "hashtable"
    })
}

fn values(hash: &Bytes, names: &[Bytes]) -> Reply {
    let mut found: BTreeMap<&[u8], Option<&[u8]>> =
        names.iter().map(|name| (&name[..], None)).collect();
    for (name, value) in redis_hash::fields(hash) {
        if let Some(wanted) = found.get_mut(name) {
            *wanted = Some(value);
        }
    }
    let (mut replies, mut bytes) = (Vec::with_capacity(names.len()), 0);
    for name in names {
        let value = found.get(&name[..]).copied().flatten();
        bytes += value.map_or(0, <[u8]>::len);
        if bytes > hash.len() + REPEATED_BYTES_MAX {
            return Reply::error(TOO_REPETITIVE);
        }
        replies.push(Reply::bulk_or_null(value.map(|part| hash.slice_ref(part))));
    }
    Reply::Array(replies)
}

/// Picks the fields of HRANDFIELD. Returns `None` if repeated ones exceed their limit.
fn sample(hash: &[u8], count: i64, with_values: bool) -> Option<Vec<Field<'_>>> {
    let all: Vec<Field<'_>> = redis_hash::fields(hash).collect();
    let wanted = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    if count >= 0 || all.is_empty() {
        return Some(distinct(all, wanted));
    }
    let (mut picked, mut bytes) = (Vec::new(), 0);
    while picked.len() < wanted {
        let (name, value) = all[rand::random_range(0..all.len())];
        bytes += FIELD_OVERHEAD_BYTES + name.len() + if with_values { value.len() } else { 0 };
        if bytes > hash.len() + REPEATED_BYTES_MAX {
            return None;
        }
        picked.push((name, value));
    }
    Some(picked)
}

/// Removes random fields until at most `count` are left.
fn distinct(mut fields: Vec<Field<'_>>, count: usize) -> Vec<Field<'_>> {
    while fields.len() > count {
        let index = rand::random_range(0..fields.len());
        fields.swap_remove(index);
    }
    fields
}

fn scan(hash: &Bytes, pattern: &[u8]) -> Reply {
    let name_bytes: usize = redis_hash::fields(hash).map(|(name, _)| name.len()).sum();
    // `Pattern` ignores what no key is long enough to reach.
    if pattern.len() > KEY_BYTES_MAX || pattern.len().saturating_mul(name_bytes) > MATCH_STEPS_MAX {
        return Reply::error(PATTERN_TOO_LONG);
    }
    let pattern = Pattern::parse(pattern);
    let matching = redis_hash::fields(hash).filter(|(name, _)| pattern.matches(name));
    let parts = matching.flat_map(|(name, value)| [name, value]);
    last_page(
        parts
            .map(|part| Reply::Bulk(hash.slice_ref(part)))
            .collect(),
    )
}

fn last_page(items: Vec<Reply>) -> Reply {
    Reply::Array(vec![Reply::text("0"), Reply::Array(items)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_distinct_unless_the_count_is_negative() {
        let hash = b"1:a,1:1,1:b,1:2,1:c,1:3,";
        let two = sample(hash, 2, false).unwrap();
        assert!(two.len() == 2 && two[0] != two[1]);
        assert_eq!(sample(hash, i64::MAX, false).unwrap().len(), 3);
        let repeated: BTreeMap<_, _> = sample(hash, -500, true).unwrap().into_iter().collect();
        assert_eq!(redis_hash::encode(repeated), hash);
        assert!(sample(b"", -i64::MAX, false).unwrap().is_empty());
    }

    #[test]
    fn short_commands_cannot_cause_unbounded_work() {
        let long = vec![b'a'; 100_000];
        let hash = Bytes::from(redis_hash::encode([
            (&b""[..], &long[..]),
            (&long[..], &b""[..]),
        ]));
        let (count, with_values) = (-i64::MAX, false);
        for (query, error) in [
            (FieldQuery::Values(vec![Bytes::new(); 20]), TOO_REPETITIVE),
            (FieldQuery::Sample { count, with_values }, TOO_REPETITIVE),
            (
                FieldQuery::Scan(Ok("*a".repeat(500).into())),
                PATTERN_TOO_LONG,
            ),
        ] {
            assert_eq!(query.reply(&hash), Reply::error(error));
        }
    }
}
