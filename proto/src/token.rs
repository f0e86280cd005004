//! What a session has seen: `{epoch, shard → revision}`, opaque to clients, merged by maximum.

use bytes::{Buf, Bytes};
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};
use smallvec::SmallVec;

use crate::{Revision, ShardId, shard::SLOTS};

/// First byte of an encoded token, so that it can change.
const FORMAT: u8 = 1;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Token {
    epoch: u64,
    /// In the order of the shards, of which there are few.
    seen: SmallVec<[(ShardId, Revision); 2]>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the token is not one of ours")]
pub struct InvalidToken;

impl Token {
    pub fn new(epoch: u64) -> Self {
        Self {
            epoch,
            seen: SmallVec::new(),
        }
    }

    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    pub fn is_empty(&self) -> bool {
        self.seen.is_empty()
    }

    /// 0 if the session has seen nothing of the shard.
    pub fn revision(&self, shard: ShardId) -> Revision {
        self.place(shard).map_or(0, |known| self.seen[known].1)
    }

    /// Where a shard is, or belongs.
    fn place(&self, shard: ShardId) -> Result<usize, usize> {
        self.seen.binary_search_by_key(&shard, |(of, _)| *of)
    }

    /// What it has seen of each shard.
    pub fn seen(&self) -> impl Iterator<Item = (ShardId, Revision)> + '_ {
        self.seen.iter().copied()
    }

    pub fn see(&mut self, shard: ShardId, revision: Revision) {
        match self.place(shard) {
            Ok(known) => self.seen[known].1 = revision.max(self.seen[known].1),
            Err(place) => self.seen.insert(place, (shard, revision)),
        }
    }

    /// Whether merging the other token would change nothing.
    pub fn covers(&self, other: &Token) -> bool {
        let has_seen = |(shard, revision)| {
            self.place(shard)
                .is_ok_and(|known| self.seen[known].1 >= revision)
        };
        self.epoch > other.epoch || self.epoch == other.epoch && other.seen().all(has_seen)
    }

    /// Takes in what another token has seen. A later epoch replaces an earlier one: revisions of
    /// different epochs do not compare.
    pub fn merge(&mut self, other: &Token) {
        if other.epoch > self.epoch {
            *self = other.clone();
        } else if other.epoch == self.epoch {
            for &(shard, revision) in &other.seen {
                self.see(shard, revision);
            }
        }
    }

    pub fn encode(&self) -> Bytes {
        let seen = self
            .seen
            .iter()
            .flat_map(|&(shard, revision)| [shard.into(), revision]);
        let numbers = std::iter::once(self.epoch).chain(seen);
        let length = numbers.clone().map(encoded_len_varint).sum::<usize>();
        // Of just that room, so that it becomes `Bytes` as it is.
        let mut out = Vec::with_capacity(1 + length);
        out.push(FORMAT);
        numbers.for_each(|number| encode_varint(number, &mut out));
        out.into()
    }

    /// No bytes are a token that has seen nothing.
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
            match token.place(shard) {
                Err(place) if shard < u32::from(SLOTS) => {
                    token.seen.insert(place, (shard, revision));
                }
                _ => return Err(InvalidToken),
            }
        }
        Ok(Some(token))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn token() -> impl Strategy<Value = Token> {
        (
            0..3u64,
            proptest::collection::btree_map(0..4096u32, any::<u64>(), 0..8),
        )
            .prop_map(|(epoch, seen)| Token {
                epoch,
                seen: seen.into_iter().collect(),
            })
    }

    #[test]
    fn a_token_of_every_version_is_read() {
        let token = Token {
            epoch: 3,
            seen: [(0, 300), (7, 1)].into_iter().collect(),
        };
        let kept = crate::golden::golden("client/token.1", &token.encode());
        assert_eq!(Token::decode(&kept), Ok(Some(token)));
    }

    proptest! {
        #[test]
        fn a_token_round_trips(token in token()) {
            prop_assert_eq!(Token::decode(&token.encode()), Ok(Some(token)));
        }

        #[test]
        fn decoding_any_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = Token::decode(&bytes);
        }

        #[test]
        fn merging_never_forgets(a in token(), b in token()) {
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
