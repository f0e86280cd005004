//! Fuzzes policy patterns and Redis patterns, with a backtracking matcher as the reference.

use std::collections::HashSet;

use holdfast_policy::glob::Glob;
use holdfast_proto::{fuzz::first_line, limits::KEY_BYTES_MAX};

use crate::keyspace::Pattern;

/// The reference matcher recurses once per byte, so it gets no longer pattern or key.
const REFERENCE_BYTES_MAX: usize = 64;

/// Matches one byte against the class after a `[`. Also returns the pattern after the class.
type MatchClass = fn(&[u8], u8) -> (bool, &[u8]);

/// Matches a key against a pattern in both dialects. The lines are the pattern, a second pattern
/// that it may cover, and the key. Returns whether the first is a valid policy pattern.
pub fn glob(input: &[u8]) -> bool {
    let (pattern, rest) = first_line(input);
    let (other, key) = first_line(rest);
    let key = &key[..key.len().min(KEY_BYTES_MAX)];
    let is_short = pattern.len().max(key.len()) <= REFERENCE_BYTES_MAX;
    let reference = |class| backtrack(pattern, key, class, &mut HashSet::new());

    let redis = Pattern::parse(pattern);
    let is_match = redis.matches(key);
    assert!(!is_match || key.starts_with(&redis.literal_prefix()));
    if is_short {
        assert_eq!(is_match, reference(redis_class).is_some());
    }

    let parse = |text| Glob::parse(str::from_utf8(text).ok()?).ok();
    let Some(glob) = parse(pattern) else {
        return false;
    };
    let captures = glob.captures(key).map(|found| found.as_slice().to_vec());
    assert_eq!(glob.matches(key), captures.is_some());
    assert!(captures.is_none() || key.starts_with(&glob.literal_prefix()));
    if is_short {
        assert_eq!(captures, reference(policy_class));
    }
    // Grants rely on this: a false positive would give a client keys that it may not have.
    if let Some(other) = parse(other)
        && other.matches(key)
        && glob.covers(&other)
    {
        assert!(captures.is_some(), "{glob} does not cover {other}");
    }
    true
}

/// Returns the captures, each as short as the rest of the pattern allows. `tried` has the lengths
/// of the patterns and keys that did not match.
fn backtrack<'k>(
    pattern: &[u8],
    key: &'k [u8],
    class: MatchClass,
    tried: &mut HashSet<(usize, usize)>,
) -> Option<Vec<&'k [u8]>> {
    let (is_match, rest) = match (pattern, key) {
        ([], []) => return Some(Vec::new()),
        ([b'*', ..], _) if !tried.insert((pattern.len(), key.len())) => return None,
        ([b'*', rest @ ..], _) => {
            return (0..=key.len()).find_map(|length| {
                let mut captures = backtrack(rest, &key[length..], class, tried)?;
                captures.insert(0, &key[..length]);
                Some(captures)
            });
        }
        ([], _) | (_, []) => return None,
        ([b'?', rest @ ..], _) => (true, rest),
        ([b'[', rest @ ..], [byte, ..]) => class(rest, *byte),
        (_, [byte, ..]) => {
            let (literal, rest) = literal(pattern);
            (literal == *byte, rest)
        }
    };
    is_match.then(|| backtrack(rest, &key[1..], class, tried))?
}

fn policy_class(class: &[u8], byte: u8) -> (bool, &[u8]) {
    let is_negated = class[0] == b'!';
    let (mut rest, mut found) = (&class[usize::from(is_negated)..], false);
    while rest[0] != b']' {
        let (low, after) = literal(rest);
        let (high, after) = match after {
            [b'-', next, ..] if *next != b']' => literal(&after[1..]),
            _ => (low, after),
        };
        found |= (low..=high).contains(&byte);
        rest = after;
    }
    (found != is_negated, &rest[1..])
}

fn redis_class(class: &[u8], byte: u8) -> (bool, &[u8]) {
    let is_negated = class.starts_with(b"^");
    let (mut rest, mut found) = (&class[usize::from(is_negated)..], false);
    while !matches!(rest, [] | [b']', ..]) {
        let (one, other, after) = match *rest {
            [one, b'-', other, ..] if one != b'\\' => (one, other, &rest[3..]),
            _ => {
                let (only, after) = literal(rest);
                (only, only, after)
            }
        };
        found |= (one.min(other)..=one.max(other)).contains(&byte);
        rest = after;
    }
    (found != is_negated, rest.get(1..).unwrap_or_default())
}

/// Splits off the first byte, which may be escaped.
fn literal(pattern: &[u8]) -> (u8, &[u8]) {
    let at = usize::from(matches!(pattern, [b'\\', _, ..]));
    (pattern[at], &pattern[at + 1..])
}
