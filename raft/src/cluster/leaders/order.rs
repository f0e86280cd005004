//! Ranks the voters for the leadership of each shard.
//!
//! The order depends only on the shard, the voters and `leader_regions`, not on which voters are
//! alive. Among voters of equal merit, leadership moves only towards the front, so nodes that disagree
//! about a voter's health cannot pass a shard back and forth.

use std::collections::BTreeMap;

use holdfast_proto::{
    ShardId,
    peer::{Member, RosterRecord},
};

pub(super) struct LeaderOrder {
    /// The voters of each preferred region, best first, and then all others. Each is in ID order.
    tiers: Vec<Vec<u64>>,
    /// With placement, each shard's voters in the map's order, which applies within a tier.
    placed: BTreeMap<ShardId, Vec<u64>>,
}

impl LeaderOrder {
    pub(super) fn new<'a>(
        voters: impl IntoIterator<Item = &'a Member>,
        regions: &[String],
    ) -> Self {
        let mut by_rank: BTreeMap<usize, Vec<u64>> = BTreeMap::new();
        for voter in voters {
            let rank = regions.iter().position(|region| *region == voter.region);
            let rank = rank.unwrap_or(regions.len());
            by_rank.entry(rank).or_default().push(voter.id);
        }
        let mut tiers: Vec<Vec<u64>> = by_rank.into_values().collect();
        for tier in &mut tiers {
            tier.sort_unstable();
        }
        Self {
            tiers,
            placed: BTreeMap::new(),
        }
    }

    pub(super) fn of_roster(roster: &RosterRecord, regions: &[String]) -> Self {
        let members = roster.members.iter();
        let voters = members.filter(|member| roster.voters.contains(&member.id));
        let placements = roster.placement.iter().flat_map(|map| map.placements());
        Self {
            placed: placements
                .map(|(shard, it)| (shard, it.voters.clone()))
                .collect(),
            ..Self::new(voters, regions)
        }
    }

    /// Returns all voters, best first. A tier begins with its voter number `shard mod count`. The
    /// quotient picks the next in the same way, which spreads a lost voter's shards over the rest.
    pub(super) fn of_shard(&self, shard: ShardId) -> Vec<u64> {
        let mut order = Vec::new();
        for tier in &self.tiers {
            if let Some(placed) = self.placed.get(&shard) {
                order.extend(placed.iter().filter(|voter| tier.contains(voter)));
                continue;
            }
            let (mut remaining, mut number) = (tier.clone(), shard as usize);
            for count in (1..=tier.len()).rev() {
                order.push(remaining.remove(number % count));
                number /= count;
            }
        }
        order
    }

    /// Returns the voters that rank before `leader`, best first. Without balancing, only those in
    /// better regions count.
    pub(super) fn before(&self, shard: ShardId, leader: u64, balances: bool) -> Vec<u64> {
        let Some(own_tier) = self.tiers.iter().find(|tier| tier.contains(&leader)) else {
            return Vec::new();
        };
        let is_better = |voter: &u64| *voter != leader && (balances || !own_tier.contains(voter));
        let order = self.of_shard(shard).into_iter();
        order.take_while(is_better).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ranks the voters 1, 2, … in the regions given.
    fn order(regions: &[&str], preferred: &[&str]) -> LeaderOrder {
        let voters = regions.iter().zip(1..).map(|(region, id)| Member {
            id,
            region: (*region).to_owned(),
            ..Default::default()
        });
        let voters: Vec<Member> = voters.collect();
        let preferred: Vec<String> = preferred.iter().map(|&one| one.to_owned()).collect();
        LeaderOrder::new(voters.iter().rev(), &preferred)
    }

    /// Counts the shards, of 12, that the voters 1 to 4 lead.
    fn led(order: &LeaderOrder, dead: &[u64]) -> [usize; 4] {
        let leader = |shard| {
            let mut voters = order.of_shard(shard).into_iter();
            voters.find(|voter| !dead.contains(voter))
        };
        [1, 2, 3, 4].map(|id| (0..12).filter(|&shard| leader(shard) == Some(id)).count())
    }

    #[test]
    fn shards_spread_evenly_over_the_live_voters() {
        let order = order(&["", "", ""], &[]);
        assert_eq!(order.of_shard(4), [2, 3, 1]);
        assert_eq!(led(&order, &[]), [4, 4, 4, 0]);
        assert_eq!(led(&order, &[2]), [6, 0, 6, 0]);
    }

    #[test]
    fn shards_spread_within_the_best_live_region() {
        let order = order(&["us", "eu", "ap", "eu"], &["eu", "us"]);
        assert_eq!(led(&order, &[]), [0, 6, 0, 6]);
        assert_eq!(led(&order, &[2]), [0, 0, 0, 12]);
        assert_eq!(led(&order, &[2, 4]), [12, 0, 0, 0]);
    }

    #[test]
    fn only_regions_count_without_balancing() {
        let order = order(&["us", "eu", "ap", "eu"], &["eu", "us"]);
        assert_eq!(order.before(0, 3, false), [2, 4, 1]);
        assert_eq!(order.before(1, 1, false), [4, 2]);
        assert_eq!(order.before(0, 4, true), [2]);
        assert!(order.before(0, 4, false).is_empty());
        assert!(order.before(0, 2, true).is_empty());
        assert!(order.before(0, 9, true).is_empty(), "9 is not a voter");
    }
}
