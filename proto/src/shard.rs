//! Assigns keys to shards: a cluster's [`SlotRule`] gives a key's slot, and its [`SlotTable`] the
//! slot's shard.

use std::{
    ops::{Range, RangeInclusive},
    sync::Arc,
};

use crate::{database, peer};

/// The number of slots under the rules that hash with XXH3. It never changes, so moving a shard never
/// rehashes a key.
pub const SLOTS: u16 = 4096;
/// The number of slots in Redis Cluster, and under [`SlotRule::Redis`].
pub const REDIS_SLOTS: u16 = 16_384;

pub type ShardId = u32;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Slot(pub u16);

impl Slot {
    pub fn of(key: &[u8]) -> Self {
        Self::of_hash(xxhash_rust::xxh3::xxh3_64(key))
    }

    /// Returns the slot of a key with this XXH3-64 hash.
    pub fn of_hash(hash: u64) -> Self {
        Self((hash % u64::from(SLOTS)) as u16)
    }

    /// Returns the slot that Redis Cluster gives a key with this name.
    pub fn of_redis_name(name: &[u8]) -> Self {
        Self(crc16(hash_tag(name).unwrap_or(name)) % REDIS_SLOTS)
    }
}

/// How a key determines its slot. It is chosen when a cluster forms.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum SlotRule {
    #[default]
    WholeKey,
    /// The bytes between the first `{` and the next `}`, or the whole key if there are none.
    HashTags,
    /// The slot that Redis Cluster gives the key's name, whatever its database. Shard 0 has no slots.
    Redis,
}

/// A shard count that a [`SlotRule`] cannot use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the slot rule `redis` needs at least 2 shards, because shard 0 stores no keys")]
#[non_exhaustive]
pub struct TooFewShards;

impl SlotRule {
    /// Every rule.
    pub const ALL: &[Self] = &[Self::WholeKey, Self::HashTags, Self::Redis];

    /// Returns the rule with this [name](Self::name).
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|rule| rule.name() == name)
    }

    /// Converts the `hash_tags` flag alone. To read a record or peer message, use its `slot_rule`.
    pub fn from_flag(hash_tags: bool) -> Self {
        if hash_tags {
            Self::HashTags
        } else {
            Self::WholeKey
        }
    }

    pub fn uses_hash_tags(self) -> bool {
        self != Self::WholeKey
    }

    /// Checks that a cluster with this rule can have `shards` shards.
    pub fn check_shards(self, shards: u32) -> Result<(), TooFewShards> {
        if self == Self::Redis && shards < 2 {
            return Err(TooFewShards);
        }
        Ok(())
    }

    /// Returns the number of slots.
    pub fn slots(self) -> u16 {
        match self {
            Self::WholeKey | Self::HashTags => SLOTS,
            Self::Redis => REDIS_SLOTS,
        }
    }

    /// Returns the rule's name in the configuration.
    pub fn name(self) -> &'static str {
        match self {
            Self::WholeKey => "whole_key",
            Self::HashTags => "hash_tags",
            Self::Redis => "redis",
        }
    }

    pub fn slot_of(self, key: &[u8]) -> Slot {
        match self {
            Self::WholeKey => Slot::of(key),
            Self::HashTags => Slot::of(hash_tag(key).unwrap_or(key)),
            Self::Redis => Slot::of_redis_name(database::name(key)),
        }
    }
}

macro_rules! slot_rule_of {
    ($($message:ident),*) => {$(
        impl peer::$message {
            /// Returns the rule that `hash_tags` and `redis_slots` stand for.
            pub fn slot_rule(&self) -> SlotRule {
                if self.redis_slots {
                    SlotRule::Redis
                } else {
                    SlotRule::from_flag(self.hash_tags)
                }
            }
        }
    )*};
}

slot_rule_of!(ClusterRecord, Formation, HelloResponse, ImageHeader);

/// Computes CRC-16/XMODEM.
fn crc16(bytes: &[u8]) -> u16 {
    const TABLE: [u16; 256] = {
        let mut table = [0; 256];
        let mut byte = 0;
        while byte < table.len() {
            let (mut crc, mut bit) = ((byte as u16) << 8, 0);
            while bit < 8 {
                crc = (crc << 1) ^ if crc & 0x8000 == 0 { 0 } else { 0x1021 };
                bit += 1;
            }
            table[byte] = crc;
            byte += 1;
        }
        table
    };
    bytes.iter().fold(0, |crc: u16, &byte| {
        (crc << 8) ^ TABLE[usize::from((crc >> 8) as u8 ^ byte)]
    })
}

fn hash_tag(key: &[u8]) -> Option<&[u8]> {
    let rest = &key[key.iter().position(|&byte| byte == b'{')? + 1..];
    let tag = &rest[..rest.iter().position(|&byte| byte == b'}')?];
    (!tag.is_empty()).then_some(tag)
}

/// Maps slots to shards: `slot mod shards`, or under [`SlotRule::Redis`] one contiguous range for each
/// shard from 1 on. Stored data and clients depend on both mappings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotTable {
    shards: u32,
    table: Arc<[ShardId]>,
    rule: SlotRule,
}

impl SlotTable {
    pub fn even(shards: u32) -> Self {
        Self::new(shards, SlotRule::WholeKey)
    }

    pub fn new(shards: u32, rule: SlotRule) -> Self {
        let shards = shards.clamp(1, u32::from(SLOTS));
        let first = first_data_shard(shards, rule);
        let shard_of = |slot: u32| match rule {
            SlotRule::WholeKey | SlotRule::HashTags => slot % shards,
            SlotRule::Redis => first + slot * (shards - first) / u32::from(REDIS_SLOTS),
        };
        Self {
            shards,
            table: (0..u32::from(rule.slots())).map(shard_of).collect(),
            rule,
        }
    }

    #[must_use]
    pub fn with_rule(self, rule: SlotRule) -> Self {
        Self::new(self.shards, rule)
    }

    pub fn rule(&self) -> SlotRule {
        self.rule
    }

    /// Returns whether one transaction may use all of `keys`. With several shards they must share a
    /// slot, even if they share a shard, so that no later assignment of slots can separate them.
    pub fn can_combine<'a>(&self, keys: impl IntoIterator<Item = &'a [u8]>) -> bool {
        if self.shards == 1 {
            return true;
        }
        let mut slots = keys.into_iter().map(|key| self.rule.slot_of(key));
        let first = slots.next();
        slots.all(|slot| Some(slot) == first)
    }

    pub fn shards(&self) -> u32 {
        self.shards
    }

    /// Returns the shards that own slots, and so store keys.
    pub fn data_shards(&self) -> Range<ShardId> {
        first_data_shard(self.shards, self.rule)..self.shards
    }

    /// Returns each run of consecutive slots that one shard owns, in order.
    pub fn slot_ranges(&self) -> impl Iterator<Item = (RangeInclusive<u16>, ShardId)> + '_ {
        let runs = self.table.chunk_by(|a, b| a == b);
        runs.scan(0, |next: &mut u16, run| {
            let first = *next;
            *next += run.len() as u16;
            Some((first..=*next - 1, run[0]))
        })
    }

    pub fn shard_of(&self, key: &[u8]) -> ShardId {
        if self.shards == 1 {
            return 0;
        }
        self.table[usize::from(self.rule.slot_of(key).0)]
    }

    /// Returns the shard of a key with this xxh3_64 under [`SlotRule::WholeKey`].
    pub fn shard_of_hash(&self, hash: u64) -> ShardId {
        self.shard_of_slot(Slot::of_hash(hash))
    }

    pub fn shard_of_slot(&self, slot: Slot) -> ShardId {
        self.table[usize::from(slot.0)]
    }
}

/// A table with a single shard uses it, so that every key has a shard under any rule.
fn first_data_shard(shards: u32, rule: SlotRule) -> ShardId {
    ShardId::from(rule == SlotRule::Redis && shards > 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stored data and clients depend on this hash, so it must never change.
    #[test]
    fn slot_hash_is_frozen() {
        assert_eq!(Slot::of(b"greeting"), Slot(1857));
        assert_eq!(SlotTable::even(1).shard_of(b"greeting"), 0);
        assert_eq!(SlotTable::even(3).shard_of(b"greeting"), 1857 % 3);
    }

    #[test]
    fn hash_tag_is_the_first_nonempty_pair_of_braces() {
        for (key, hashed) in [
            ("{greeting}", "greeting"),
            ("a{greeting}b{other}", "greeting"),
            ("}{greeting}", "greeting"),
            ("a{{b}}", "{b"),
            ("a{}{b}", "a{}{b}"),
            ("a{b", "a{b"),
            ("greeting", "greeting"),
        ] {
            let key = key.as_bytes();
            assert_eq!(SlotRule::HashTags.slot_of(key), Slot::of(hashed.as_bytes()));
            assert_eq!(SlotRule::WholeKey.slot_of(key), Slot::of(key));
        }
    }

    #[test]
    fn keys_combine_within_one_slot_or_a_single_shard() {
        let (tagged, other) = ([&b"{a}1"[..], b"{a}2"], [&b"{a}1"[..], b"{b}1"]);
        let table = SlotTable::even(2).with_rule(SlotRule::HashTags);
        assert!(table.can_combine(tagged) && !table.can_combine(other));
        assert!(!SlotTable::even(2).can_combine(tagged));
        assert!(SlotTable::even(1).can_combine(other));
    }

    #[test]
    fn redis_slots_ignore_the_database() {
        let other = database::Database::new(3).unwrap();
        for (name, slot) in [("foo", 12_182), ("{}a", 10_875), ("a{b}c", 3300), ("", 0)] {
            let name = bytes::Bytes::from(name);
            assert_eq!(SlotRule::Redis.slot_of(&name), Slot(slot));
            assert_eq!(SlotRule::Redis.slot_of(&other.stored(&name)), Slot(slot));
        }
    }

    #[test]
    fn redis_ranges_are_frozen() {
        let table = SlotTable::even(4).with_rule(SlotRule::Redis);
        let ranges: Vec<_> = table.slot_ranges().collect();
        assert_eq!(
            ranges,
            [(0..=5461, 1), (5462..=10_922, 2), (10_923..=16_383, 3)]
        );
        assert_eq!((table.data_shards(), table.shard_of(b"foo")), (1..4, 3));
    }

    #[test]
    fn every_data_shard_owns_slots() {
        for &rule in SlotRule::ALL {
            for shards in [1, 2, 3, 7, 4096] {
                let table = SlotTable::new(shards, rule);
                let owned: std::collections::BTreeSet<_> = table.table.iter().copied().collect();
                assert_eq!(owned, table.data_shards().collect());
                assert!(rule == SlotRule::Redis || table.data_shards() == (0..shards));
            }
        }
    }
}
