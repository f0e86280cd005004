//! Session tokens. A token holds an epoch and the highest revision that the session has seen in
//! each shard. It is opaque to clients, and tokens merge by maximum.
//!
//! A token is also a watch position. That differs from the session's revision in shards that the
//! operation did not touch, where a read returned older entries than the shard's newest, and where
//! writes were applied during a read. The differences are encoded as *watch hints*: pairs with shard
//! numbers that no cluster has. They stay valid when merged by maximum, so a client need not know them.

use bytes::{Buf, Bytes};
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};
use smallvec::SmallVec;

use crate::{Revision, ShardId, shard::SLOTS};

/// The first byte of an encoded token, which versions the format.
const FORMAT: u8 = 1;

/// Pairs from this number on are watch hints. A hint's number is its base plus the shard.
const HINTS: u32 = 2560;
/// A read was served behind the session's furthest read. The value is that read's position, followed
/// by [`LAG_BITS`] for the lag, so that a merge keeps the largest lag behind the furthest position.
const LAGGING: u32 = HINTS;
/// Where a watch starts in a shard that the token has seen less far.
const SKIP_TO: u32 = HINTS + Token::SHARDS_MAX;
/// Where a watch starts in a shard that the token has not seen.
const UNSEEN_START: u32 = HINTS + 2 * Token::SHARDS_MAX;
/// Where a watch starts in a shard that the token has seen further.
const REWIND_TO: u32 = HINTS + 3 * Token::SHARDS_MAX;
/// The seen revision that `REWIND_TO` belongs to. Seeing a later one cancels the rewind.
const REWIND_FROM: u32 = HINTS + 4 * Token::SHARDS_MAX;
const LAG_BITS: u32 = 20;
/// Stands for this lag or any larger one. The watch then starts at the required revision.
const LAG_MAX: Revision = (1 << LAG_BITS) - 1;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Token {
    epoch: u64,
    /// Sorted by shard. There are usually few entries.
    seen: SmallVec<(ShardId, Revision), 1>,
    /// Sorted by number; only those that are in effect. With one shard, a read's token mostly has one.
    hints: SmallVec<(u32, Revision), 1>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid session token")]
pub struct InvalidToken;

impl Token {
    /// The most shards for which a token can hold a watch position.
    pub const SHARDS_MAX: u32 = 256;

    pub fn new(epoch: u64) -> Self {
        Self {
            epoch,
            seen: SmallVec::new(),
            hints: SmallVec::new(),
        }
    }

    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    pub fn is_empty(&self) -> bool {
        self.seen.is_empty()
    }

    /// Returns the highest revision seen in the shard, or 0 if there is none.
    pub fn revision(&self, shard: ShardId) -> Revision {
        self.search(shard).map_or(0, |index| self.seen[index].1)
    }

    /// Returns the shard's index in `seen`, or the index at which to insert it.
    fn search(&self, shard: ShardId) -> Result<usize, usize> {
        self.seen.binary_search_by_key(&shard, |(id, _)| *id)
    }

    /// Returns the highest revision seen in each shard.
    pub fn seen(&self) -> impl Iterator<Item = (ShardId, Revision)> + '_ {
        self.seen.iter().copied()
    }

    pub fn see(&mut self, shard: ShardId, revision: Revision) {
        self.raise(shard, revision);
        self.drop_obsolete_hints();
    }

    fn raise(&mut self, shard: ShardId, revision: Revision) {
        match self.search(shard) {
            Ok(index) => self.seen[index].1 = revision.max(self.seen[index].1),
            Err(index) => self.seen.insert(index, (shard, revision)),
        }
    }

    /// Returns the revision after which a watch from this token begins; 0 if the token has none.
    pub fn watch_start(&self, shard: ShardId) -> Revision {
        let hint = |base| hint(&self.hints, base, shard);
        let start = [SKIP_TO, REWIND_TO, UNSEEN_START]
            .into_iter()
            .find_map(hint);
        let start = start.unwrap_or_else(|| self.revision(shard));
        match hint(LAGGING).map(|lagging| (lagging >> LAG_BITS, lagging & LAG_MAX)) {
            None => start,
            Some((_, LAG_MAX)) => start.min(self.revision(shard)),
            Some((furthest, lag)) => start.min(furthest.saturating_sub(lag)),
        }
    }

    /// Returns the furthest position at which the session read a shard; 0 if the token requires that.
    #[inline]
    pub fn furthest_read(&self, shard: ShardId) -> Revision {
        let hint = |base| hint(&self.hints, base, shard).unwrap_or(0);
        hint(SKIP_TO).max(hint(LAGGING) >> LAG_BITS)
    }

    /// Keeps the watch start if this token is merged into a session that has read up to `furthest`.
    /// A watch from the merged token would otherwise skip the changes that this replica lacks. A
    /// response beyond `furthest` moves the start again.
    ///
    /// From 2^44 on, as after a restore, a position leaves no room for the lag in one hint. The token
    /// then requires `furthest` and rewinds from there, which clients of every release merge correctly.
    pub fn note_lag(&mut self, shard: ShardId, furthest: Revision) {
        if self.revision(shard) >= furthest
            || shard >= Self::SHARDS_MAX
            || self.search(shard).is_err()
        {
            return;
        }
        let start = self.watch_start(shard);
        if start >= furthest {
            return;
        }
        if let Some(shifted) = furthest.checked_mul(1 << LAG_BITS) {
            self.raise_hint(LAGGING + shard, shifted | (furthest - start).min(LAG_MAX));
        } else {
            self.raise(shard, furthest);
            self.set_watch_start(shard, start);
        }
    }

    /// Makes a watch begin after `start` in a shard that the token has seen. What the token requires
    /// of reads does not change.
    pub fn set_watch_start(&mut self, shard: ShardId, start: Revision) {
        if shard >= Self::SHARDS_MAX {
            return;
        }
        let [skip, to, from] = [SKIP_TO, REWIND_TO, REWIND_FROM].map(|base| base + shard);
        self.hints
            .retain(|hint| ![LAGGING + shard, skip, to, from].contains(&hint.0));
        let seen = self.revision(shard);
        if start < seen {
            self.raise_hint(to, start);
            self.raise_hint(from, seen);
        } else if start > seen && self.search(shard).is_ok() {
            self.raise_hint(skip, start);
        }
    }

    /// Lowers what the token requires of reads in a shard to at most `revision`. The watch start does
    /// not move.
    pub fn narrow(&mut self, shard: ShardId, revision: Revision) {
        if let Ok(index) = self.search(shard)
            && revision < self.seen[index].1
            && shard < Self::SHARDS_MAX
        {
            let start = self.watch_start(shard);
            self.seen[index].1 = revision;
            self.set_watch_start(shard, start);
        }
    }

    /// Makes a watch begin after these revisions in the shards that the token has not seen.
    #[must_use]
    pub fn with_other_shards(mut self, revisions: &[(ShardId, Revision)]) -> Self {
        self.hints.reserve(revisions.len());
        for &(shard, revision) in revisions {
            if revision > 0 && shard < Self::SHARDS_MAX && self.search(shard).is_err() {
                self.raise_hint(UNSEEN_START + shard, revision);
            }
        }
        self
    }

    fn raise_hint(&mut self, number: u32, revision: Revision) {
        match self.hints.binary_search_by_key(&number, |hint| hint.0) {
            Ok(index) => self.hints[index].1 = revision.max(self.hints[index].1),
            Err(index) => self.hints.insert(index, (number, revision)),
        }
    }

    fn drop_obsolete_hints(&mut self) {
        let is_in_effect = |&(number, revision): &(u32, Revision)| {
            let shard = number % Self::SHARDS_MAX;
            match number - shard {
                LAGGING => {
                    let furthest = revision >> LAG_BITS;
                    self.search(shard)
                        .is_ok_and(|index| self.seen[index].1 < furthest)
                        && self.furthest_read(shard) == furthest
                }
                SKIP_TO => self
                    .search(shard)
                    .is_ok_and(|index| self.seen[index].1 < revision),
                UNSEEN_START => self.search(shard).is_err(),
                REWIND_TO | REWIND_FROM => {
                    let seen = self.revision(shard);
                    hint(&self.hints, REWIND_FROM, shard) == Some(seen)
                        && hint(&self.hints, REWIND_TO, shard).is_some_and(|to| to < seen)
                }
                _ => false,
            }
        };
        if !self.hints.iter().all(is_in_effect) {
            self.hints = self.hints.iter().copied().filter(is_in_effect).collect();
        }
    }

    /// Returns whether this token has seen everything that the other has.
    pub fn covers(&self, other: &Token) -> bool {
        let has_seen = |(shard, revision)| {
            self.search(shard)
                .is_ok_and(|index| self.seen[index].1 >= revision)
        };
        self.epoch > other.epoch || self.epoch == other.epoch && other.seen().all(has_seen)
    }

    /// Merges another token into this one. A later epoch replaces an earlier one, because revisions
    /// of different epochs are not comparable.
    pub fn merge(&mut self, other: &Token) {
        if other.epoch > self.epoch {
            *self = other.clone();
        } else if other.epoch == self.epoch {
            for &(shard, revision) in &other.seen {
                self.raise(shard, revision);
            }
            for &(number, revision) in &other.hints {
                self.raise_hint(number, revision);
            }
            self.drop_obsolete_hints();
        }
    }

    pub fn encode(&self) -> Bytes {
        self.encode_with(&self.hints)
    }

    /// Encodes only what a read needs: the required revisions, and the positions of earlier reads.
    pub fn encode_for_read(&self) -> Bytes {
        let needed = self.hints.partition_point(|hint| hint.0 < UNSEEN_START);
        self.encode_with(&self.hints[..needed])
    }

    fn encode_with(&self, hints: &[(u32, Revision)]) -> Bytes {
        let seen = self
            .seen
            .iter()
            .chain(hints)
            .flat_map(|&(shard, revision)| [shard.into(), revision]);
        let numbers = std::iter::once(self.epoch).chain(seen);
        let length = numbers.clone().map(encoded_len_varint).sum::<usize>();
        // With the exact capacity, the conversion to `Bytes` needs no further allocation.
        let mut out = Vec::with_capacity(1 + length);
        out.push(FORMAT);
        numbers.for_each(|number| encode_varint(number, &mut out));
        out.into()
    }

    /// Decodes a token. Returns `None` for empty input, which stands for a new session.
    pub fn decode(mut bytes: &[u8]) -> Result<Option<Self>, InvalidToken> {
        if bytes.is_empty() {
            return Ok(None);
        }
        if bytes.get_u8() != FORMAT {
            return Err(InvalidToken);
        }
        let varint = |bytes: &mut &[u8]| decode_varint(bytes).map_err(|_| InvalidToken);
        let mut token = Self::new(varint(&mut bytes)?);
        while !bytes.is_empty() {
            let shard = u32::try_from(varint(&mut bytes)?).map_err(|_| InvalidToken)?;
            let revision = varint(&mut bytes)?;
            match token.search(shard) {
                Err(index) if shard < HINTS => token.seen.insert(index, (shard, revision)),
                Err(_) if shard < u32::from(SLOTS) => token.raise_hint(shard, revision),
                _ => return Err(InvalidToken),
            }
        }
        token.drop_obsolete_hints();
        Ok(Some(token))
    }
}

fn hint(hints: &[(u32, Revision)], base: u32, shard: ShardId) -> Option<Revision> {
    let number = (shard < Token::SHARDS_MAX).then(|| base + shard)?;
    let index = hints.binary_search_by_key(&number, |hint| hint.0).ok()?;
    Some(hints[index].1)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn token() -> impl Strategy<Value = Token> {
        let pairs = || {
            let shard = prop_oneof![0..4u32, 0..HINTS];
            proptest::collection::vec((shard, prop_oneof![0..4u64, any::<u64>()]), 0..8)
        };
        (0..3u64, pairs(), pairs(), pairs()).prop_map(|(epoch, seen, starts, others)| {
            let mut token = Token::new(epoch);
            for (shard, revision) in seen {
                token.see(shard, revision);
            }
            for (shard, start) in starts {
                token.set_watch_start(shard, start);
            }
            token.with_other_shards(&others)
        })
    }

    /// Merges like an older client, which treats every pair as a shard.
    fn merged_by_older_client(tokens: [&Token; 2]) -> Bytes {
        let mut merged = Token::new(tokens[0].epoch);
        for token in tokens {
            for &(number, revision) in token.seen.iter().chain(&token.hints) {
                merged.raise(number, revision);
            }
        }
        merged.encode()
    }

    #[test]
    fn watch_hints_move_the_watch_start_but_not_the_session() {
        let mut plain = Token::new(1);
        plain.see(0, 8);
        let mut token = plain.clone().with_other_shards(&[(0, 2), (1, 30)]);
        token.set_watch_start(0, 5);
        assert_eq!([0, 1, 2].map(|shard| token.watch_start(shard)), [5, 30, 0]);
        assert_eq!(token.seen().collect::<Vec<_>>(), [(0, 8)]);
        assert_eq!(token.encode_for_read(), plain.encode());
        assert!(plain.covers(&token));
        assert_eq!(
            token.encode()[..],
            *b"\x01\x01\x00\x08\x81\x18\x1e\x80\x1a\x05\x80\x1c\x08"
        );

        token.see(0, 9);
        token.see(1, 20);
        assert_eq!([0, 1].map(|shard| token.watch_start(shard)), [9, 20]);
    }

    fn read_token(required: Revision, start: Revision) -> Token {
        let mut token = Token::new(1);
        token.see(0, start);
        token.narrow(0, required);
        token
    }

    #[test]
    fn narrowing_keeps_the_watch_start() {
        let token = read_token(5, 100);
        assert_eq!((token.revision(0), token.watch_start(0)), (5, 100));
        assert_eq!(token.encode()[..], *b"\x01\x01\x00\x05\x80\x16\x64");
        assert_eq!(token.encode_for_read(), token.encode());
        assert_eq!(read_token(200, 100).revision(0), 100);

        for required in [5, 90, 95] {
            let mut rewound = read_token(100, 100);
            rewound.set_watch_start(0, 90);
            rewound.narrow(0, required);
            assert_eq!(
                (rewound.revision(0), rewound.watch_start(0)),
                (required, 90)
            );
        }
    }

    #[test]
    fn merged_token_starts_after_the_later_operation() {
        for (other, expected) in [
            (read_token(3, 120), (5, 120)),
            (read_token(50, 50), (50, 100)),
            (read_token(110, 110), (110, 110)),
        ] {
            let mut token = read_token(5, 100);
            token.merge(&other);
            assert_eq!((token.revision(0), token.watch_start(0)), expected);
        }
    }

    #[test]
    fn merged_token_keeps_a_lagging_replicas_watch_start() {
        let far = 2 * LAG_MAX;
        let mut session = read_token(5, 100);
        for (position, expected) in [(90, 90), (80, 80), (95, 80), (far, far), (100, 5)] {
            let request = Token::decode(&session.encode_for_read()).unwrap().unwrap();
            let mut response = read_token(5, position);
            response.note_lag(0, request.furthest_read(0));
            let by_older_client = merged_by_older_client([&session, &response]);
            session.merge(&Token::decode(&response.encode()).unwrap().unwrap());
            assert_eq!((session.revision(0), session.watch_start(0)), (5, expected));
            assert_eq!(Token::decode(&by_older_client), Ok(Some(session.clone())));
        }
        session.see(0, far + 1);
        assert_eq!(session, read_token(far + 1, far + 1));
    }

    #[test]
    fn lagging_watch_start_survives_large_revisions() {
        let base: Revision = 1_800_000_000_000_000;
        let mut session = read_token(5, base + 100);
        for (position, expected) in [(90, 90), (100, 90), (110, 110), (105, 105)] {
            let request = Token::decode(&session.encode_for_read()).unwrap().unwrap();
            let mut response = read_token(request.revision(0), base + position);
            response.note_lag(0, request.furthest_read(0));
            let by_older_client = merged_by_older_client([&session, &response]);
            session.merge(&Token::decode(&response.encode()).unwrap().unwrap());
            assert_eq!(session.watch_start(0), base + expected, "at {position}");
            assert_eq!(Token::decode(&by_older_client), Ok(Some(session.clone())));
        }
    }

    /// Programs have stored these tokens of watches.
    #[test]
    fn decoding_drops_padding() {
        let mut position = Token::new(1);
        position.see(0, 100);
        let repeated_start = b"\x01\x01\x00\x64\x80\x16\x64";
        let rewinds_and_mark = b"\x80\x1a\x64\x80\x1c\x64\xff\x1f\x01";
        for padding in [&[][..], rewinds_and_mark] {
            let encoded = [&repeated_start[..], padding].concat();
            assert_eq!(Token::decode(&encoded), Ok(Some(position.clone())));
        }
    }

    #[test]
    fn reads_tokens_of_every_version() {
        let token = Token {
            epoch: 3,
            seen: [(0, 300), (7, 1)].into_iter().collect(),
            hints: SmallVec::new(),
        };
        let stored = crate::test_support::golden("client/token.1", &token.encode());
        assert_eq!(Token::decode(&stored), Ok(Some(token)));
    }

    proptest! {
        #[test]
        fn token_round_trips(token in token()) {
            prop_assert_eq!(Token::decode(&token.encode()), Ok(Some(token)));
        }

        #[test]
        fn decoding_any_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = Token::decode(&bytes);
        }

        #[test]
        fn older_clients_merge_to_the_same_token(a in token(), b in token()) {
            let b = Token { epoch: a.epoch, ..b };
            let mut merged = a.clone();
            merged.merge(&b);
            prop_assert_eq!(Token::decode(&merged_by_older_client([&a, &b])), Ok(Some(merged)));
        }

        #[test]
        fn merge_is_monotonic_and_idempotent(a in token(), b in token()) {
            let mut merged = a.clone();
            merged.merge(&b);
            for from in [&a, &b] {
                if from.epoch == merged.epoch {
                    for &(shard, revision) in &from.seen {
                        prop_assert!(merged.revision(shard) >= revision);
                    }
                }
            }
            let mut again = merged.clone();
            again.merge(&a);
            again.merge(&b);
            prop_assert_eq!(again, merged);
        }
    }
}
