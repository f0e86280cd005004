//! The gRPC response metadata that tells clients which nodes lead and hold each shard.
//!
//! ```text
//! whole_key;10.0.0.1:7400,10.0.0.2:7400;0,1,,0
//! redis;10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400;0,1,1;,BA,BC
//! ```
//! The parts are the slot rule, client addresses, and for each shard its leader's index into those
//! addresses, which is empty if the leader is unknown. With placement, a fourth part lists each shard's
//! holders, with one base64 digit for each index. The value is only a hint: any node accepts any request.

use crate::{SLOTS, SlotRule, SlotTable};

/// The digits of URL-safe base64. Holders at later addresses are not reported.
const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

/// A cluster's slot rule and the leader and holders of each of its shards, as one node knows them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardLeaders {
    rule: SlotRule,
    addresses: Vec<String>,
    /// For each shard, a valid index into `addresses`.
    leaders: Vec<Option<usize>>,
    /// Empty, or for each shard valid indexes into `addresses` and [`DIGITS`].
    holders: Vec<Vec<usize>>,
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
        Self::with_holders(rule, leader_ids, [], address_of)
    }

    /// Like [`Self::new`], and also takes the node IDs of each shard's holders, nearest first. An empty
    /// list means that any node will do.
    pub fn with_holders(
        rule: SlotRule,
        leader_ids: impl IntoIterator<Item = Option<u64>>,
        holder_ids: impl IntoIterator<Item = Vec<u64>>,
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
        let leaders: Vec<_> = leader_ids.into_iter().map(|id| index_of(id?)).collect();
        let mut holders: Vec<Vec<usize>> = Vec::new();
        for shard in holder_ids {
            let indexes = shard.into_iter().filter_map(&mut index_of);
            holders.push(indexes.filter(|&index| index < DIGITS.len()).collect());
        }
        if !holders.is_empty() {
            holders.resize(leaders.len(), Vec::new());
        }
        Self {
            rule,
            addresses,
            leaders,
            holders,
        }
    }

    /// Builds the table that maps keys to these shards.
    pub fn slot_table(&self) -> SlotTable {
        SlotTable::new(self.leaders.len() as u32, self.rule)
    }

    pub fn rule(&self) -> SlotRule {
        self.rule
    }

    /// Returns the client addresses of the nodes that lead or hold a shard.
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Returns, for each shard, its leader's index in [`Self::addresses`].
    pub fn leaders(&self) -> &[Option<usize>] {
        &self.leaders
    }

    /// Returns, for each shard, its holders' indexes in [`Self::addresses`], nearest to the reporting
    /// node first. Empty without placement.
    pub fn holders(&self) -> &[Vec<usize>] {
        &self.holders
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
        for (shard, holders) in self.holders.iter().enumerate() {
            text.push(if shard == 0 { ';' } else { ',' });
            text.extend(holders.iter().map(|&index| char::from(DIGITS[index])));
        }
        text
    }

    /// Returns `None` if the text is malformed or names an unknown rule. Ignores holders that it cannot
    /// read, and further parts, which a later release may add.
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
        let holders = parts
            .next()
            .and_then(|text| decode_holders(text, addresses.len()))
            .filter(|holders| holders.len() == leaders.len());
        (leaders.len() <= usize::from(SLOTS)).then_some(Self {
            rule,
            addresses,
            leaders,
            holders: holders.unwrap_or_default(),
        })
    }
}

fn decode_holders(text: &str, addresses: usize) -> Option<Vec<Vec<usize>>> {
    let index = |digit: u8| DIGITS.iter().take(addresses).position(|&it| it == digit);
    let shards = text.split(',');
    shards
        .map(|shard| shard.bytes().map(index).collect())
        .collect()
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
    fn holders_follow_the_leaders() {
        let holders = [vec![], vec![3, 5, 7], vec![5]];
        let address_of = |id: u64| Some(format!("n:{id}"));
        let ids = [Some(7), Some(3), None];
        let placed = ShardLeaders::with_holders(SlotRule::WholeKey, ids, holders, address_of);
        assert_eq!(placed.encode(), "whole_key;n:7,n:3,n:5;0,1,;,BCA,C");
        assert_eq!(ShardLeaders::decode(&placed.encode()), Some(placed));
        for unreadable in ["A", "A,B", "A,?", "A,A,A"] {
            let decoded = ShardLeaders::decode(&format!("whole_key;a:1;0,0;{unreadable}"));
            assert!(decoded.unwrap().holders().is_empty(), "{unreadable}");
        }
    }

    /// gRPC libraries refuse more than 8 KiB of metadata.
    #[test]
    fn largest_cluster_fits_in_metadata() {
        let leaders = (0..256).map(|shard| Some(shard % 30));
        let holders =
            (0..256).map(|shard| (shard..shard + 7).map(|id| id % 30).collect::<Vec<u64>>());
        let address_of = |id| Some(format!("holdfast-{id}.holdfast-headless.cache.svc:7400"));
        let placed = ShardLeaders::with_holders(SlotRule::HashTags, leaders, holders, address_of);
        assert!(placed.encode().len() < 4_200, "{}", placed.encode().len());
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
