//! Assigns keys to shards: `slot = xxh3_64(key) mod 4096`, `shard = table[slot]`. A cluster's
//! [`SlotRule`] may hash only part of the key.

use std::sync::Arc;

/// The number of slots in the key space. It never changes, so moving a shard never rehashes a key.
pub const SLOTS: u16 = 4096;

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
}

/// The part of a key that determines its slot. It is chosen when a cluster forms.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum SlotRule {
    #[default]
    WholeKey,
    /// The bytes between the first `{` and the next `}`, or the whole key if there are none.
    HashTags,
}

impl SlotRule {
    /// Converts the flag that records and peer messages carry.
    pub fn from_flag(hash_tags: bool) -> Self {
        if hash_tags {
            Self::HashTags
        } else {
            Self::WholeKey
        }
    }

    pub fn uses_hash_tags(self) -> bool {
        self == Self::HashTags
    }

    /// Returns the rule's name in the configuration.
    pub fn name(self) -> &'static str {
        match self {
            Self::WholeKey => "whole_key",
            Self::HashTags => "hash_tags",
        }
    }

    pub fn slot_of(self, key: &[u8]) -> Slot {
        match self {
            Self::WholeKey => Slot::of(key),
            Self::HashTags => Slot::of(hash_tag(key).unwrap_or(key)),
        }
    }
}

fn hash_tag(key: &[u8]) -> Option<&[u8]> {
    let rest = &key[key.iter().position(|&byte| byte == b'{')? + 1..];
    let tag = &rest[..rest.iter().position(|&byte| byte == b'}')?];
    (!tag.is_empty()).then_some(tag)
}

/// Maps slots to shards. The mapping is currently always `slot mod shards`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotTable {
    shards: u32,
    table: Arc<[ShardId]>,
    rule: SlotRule,
}

impl SlotTable {
    pub fn even(shards: u32) -> Self {
        let shards = shards.clamp(1, u32::from(SLOTS));
        Self {
            shards,
            table: (0..SLOTS).map(|slot| u32::from(slot) % shards).collect(),
            rule: SlotRule::WholeKey,
        }
    }

    #[must_use]
    pub fn with_rule(self, rule: SlotRule) -> Self {
        Self { rule, ..self }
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
    fn every_shard_owns_slots() {
        for shards in [1, 2, 3, 7, 4096] {
            let table = SlotTable::even(shards);
            let owned: std::collections::BTreeSet<_> = table.table.iter().copied().collect();
            assert_eq!(owned, (0..shards).collect());
        }
    }
}
