//! The gRPC response metadata that tells clients which node leads each shard.
//!
//! ```text
//! whole_key;10.0.0.1:7400,10.0.0.2:7400;0,1,,0
//! ```
//! The parts are the slot rule, the leaders' client addresses, and for each shard an index into those
//! addresses, which is empty if the leader is unknown. The value is only a hint: any node accepts any
//! write.

use crate::{SLOTS, SlotRule, SlotTable};

/// A cluster's slot rule and the leader of each of its shards, as one node knows them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardLeaders {
    rule: SlotRule,
    addresses: Vec<String>,
    /// For each shard, a valid index into `addresses`.
    leaders: Vec<Option<usize>>,
}

impl ShardLeaders {
    /// The name of the response metadata.
    pub const HEADER: &str = "holdfast-shard-leaders";

    /// Takes the node ID of each shard's leader, and looks up the client address of each node once.
    pub fn new(
        rule: SlotRule,
        leader_ids: impl IntoIterator<Item = Option<u64>>,
        address_of: impl Fn(u64) -> Option<String>,
    ) -> Self {
        let (mut ids, mut addresses) = (Vec::new(), Vec::new());
        let mut index_of = |id: u64| {
            if let Some(known) = ids.iter().position(|&known: &u64| known == id) {
                return Some(known);
            }
            addresses.push(address_of(id).filter(|address| !address.contains([';', ',']))?);
            ids.push(id);
            Some(ids.len() - 1)
        };
        let leaders = leader_ids.into_iter().map(|id| index_of(id?)).collect();
        Self {
            rule,
            addresses,
            leaders,
        }
    }

    /// Builds the table that maps keys to these shards.
    pub fn slot_table(&self) -> SlotTable {
        SlotTable::new(self.leaders.len() as u32, self.rule)
    }

    pub fn rule(&self) -> SlotRule {
        self.rule
    }

    /// Returns the client addresses of the nodes that lead a shard.
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Returns, for each shard, its leader's index in [`Self::addresses`].
    pub fn leaders(&self) -> &[Option<usize>] {
        &self.leaders
    }

    pub fn encode(&self) -> String {
        let mut text = format!("{};{};", self.rule.name(), self.addresses.join(","));
        for (shard, leader) in self.leaders.iter().enumerate() {
            if shard > 0 {
                text.push(',');
            }
            if let Some(index) = leader {
                text.push_str(&index.to_string());
            }
        }
        text
    }

    /// Returns `None` if the text is malformed or names an unknown rule. Ignores further parts, which a
    /// later release may add.
    pub fn decode(text: &str) -> Option<Self> {
        let mut parts = text.split(';');
        let (name, addresses, indexes) = (parts.next()?, parts.next()?, parts.next()?);
        let rule = SlotRule::from_name(name)?;
        let addresses: Vec<String> = addresses.split_terminator(',').map(str::to_owned).collect();
        let mut leaders = Vec::new();
        for index in indexes.split(',') {
            if index.is_empty() {
                leaders.push(None);
            } else {
                let index: usize = index.parse().ok()?;
                addresses.get(index)?;
                leaders.push(Some(index));
            }
        }
        (leaders.len() <= usize::from(SLOTS)).then_some(Self {
            rule,
            addresses,
            leaders,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_is_sent_once() {
        let ids = [Some(7), Some(3), None, Some(7), Some(9)];
        let address_of = |id: u64| (id != 9).then(|| format!("[::1]:{id}"));
        let leaders = ShardLeaders::new(SlotRule::HashTags, ids, address_of);
        assert_eq!(leaders.encode(), "hash_tags;[::1]:7,[::1]:3;0,1,,0,");
        assert_eq!(leaders.slot_table().shards(), 5);
        assert_eq!(ShardLeaders::decode(&leaders.encode()), Some(leaders));
    }

    #[test]
    fn malformed_text_is_ignored() {
        let too_many = format!("whole_key;;{}", ",".repeat(usize::from(SLOTS)));
        for text in [
            "",
            "whole_key;a:1",
            "ranges;a:1;0,0",
            "whole_key;a:1;0,1",
            "whole_key;a:1;0,x",
            too_many.as_str(),
        ] {
            assert_eq!(ShardLeaders::decode(text), None, "{text}");
        }
        assert!(ShardLeaders::decode("whole_key;;,;later").is_some());
    }
}
