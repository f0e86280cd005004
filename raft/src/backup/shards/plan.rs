//! Decides, as a pure function of the members' answers, which shards to recover, and from what.

use std::collections::BTreeMap;

use holdfast_proto::{
    ShardId,
    peer::{
        RosterRecord, ShardCopy, ShardFounder, ShardMap, ShardPlacement, SurveyShardsResponse,
        SurveyedShard, VoterSet,
    },
    v1::{RecoveryImage, ShardRecovery, ShardSource},
};

use super::position;

/// The members' answers. A silent member has none.
pub(super) struct Survey<'r> {
    pub(super) roster: &'r RosterRecord,
    pub(super) map: &'r ShardMap,
    pub(super) answers: BTreeMap<u64, SurveyShardsResponse>,
}

/// The sources that the operator provides or allows.
#[derive(Clone, Copy)]
pub(super) struct AllowedSources<'i> {
    pub(super) image: Option<&'i RecoveryImage>,
    pub(super) allows_empty: bool,
}

#[derive(Debug, PartialEq)]
pub(super) enum ShardDiagnosis {
    /// The shard has a leader, or can elect one.
    HasQuorum,
    Blocked(String),
    Lost(ChosenSource),
}

/// A shard's best source.
#[derive(Debug, PartialEq)]
pub(super) struct ChosenSource {
    pub(super) source: ShardSource,
    /// The members that can found the shard from it.
    pub(super) founders: Vec<u64>,
    log_time_ms: u64,
    missing_entries: u64,
    /// The size of the upload that it takes.
    size_bytes: u64,
}

impl Survey<'_> {
    /// Plans the shards that have no quorum. Each goes to the founder with the fewest shards.
    pub(super) fn plan(&self, shards: &[ShardId], offer: AllowedSources<'_>) -> Vec<ShardRecovery> {
        // The shards and the bytes that this plan gives to each member.
        let mut assigned: BTreeMap<u64, (usize, u64)> = BTreeMap::new();
        let mut plan = Vec::new();
        for (shard, placement) in self.map.placements().filter(|(it, _)| shards.contains(it)) {
            let blocked = |obstacle| ShardRecovery {
                shard,
                obstacle,
                ..ShardRecovery::default()
            };
            let choice = match self.diagnose(shard, placement, offer) {
                ShardDiagnosis::HasQuorum => continue,
                ShardDiagnosis::Blocked(obstacle) => {
                    plan.push(blocked(obstacle));
                    continue;
                }
                ShardDiagnosis::Lost(choice) => choice,
            };
            let share = |id: u64| assigned.get(&id).copied().unwrap_or_default();
            let has_room = |id: &u64| {
                share(*id).1.saturating_add(choice.size_bytes) <= self.answers[id].disk_quota
            };
            let cost = |&id: &u64| {
                let member = self.roster.members.iter().find(|member| member.id == id);
                let stays_learner = member.is_some_and(|member| member.learner_only);
                let is_learner = !self.roster.voters.contains(&id);
                let is_leaving = self.map.leaving.contains(&id);
                (
                    is_leaving,
                    stays_learner,
                    self.map.held_by(id) + share(id).0,
                    is_learner,
                )
            };
            let Some(founder) = choice
                .founders
                .iter()
                .copied()
                .filter(has_room)
                .min_by_key(cost)
            else {
                let why = "no node has room for it under `storage.max_bytes`; start more nodes";
                plan.push(blocked(why.to_owned()));
                continue;
            };
            let share = assigned.entry(founder).or_default();
            *share = (share.0 + 1, share.1.saturating_add(choice.size_bytes));
            plan.push(ShardRecovery {
                shard,
                obstacle: String::new(),
                source: choice.source.into(),
                founder: self.name(founder).unwrap_or_default().to_owned(),
                generation: placement.generation + u64::from(placement.pending_founder().is_none()),
                log_time_ms: choice.log_time_ms,
                missing_entries: choice.missing_entries,
            });
        }
        plan
    }

    pub(super) fn diagnose(
        &self,
        shard: ShardId,
        placement: &ShardPlacement,
        offer: AllowedSources<'_>,
    ) -> ShardDiagnosis {
        let mut found = self.of_shard(shard);
        let mut awaited = placement.holders.clone();
        if let Some(founder) = placement.pending_founder() {
            found.retain(|&id, _| id == founder.member);
            awaited = vec![founder.member];
        } else if found
            .iter()
            .any(|(&id, it)| it.has_leader || can_win(id, it, &found))
        {
            return ShardDiagnosis::HasQuorum;
        }
        // A silent holder may be part of a quorum, or have the latest writes.
        awaited.retain(|id| !found.contains_key(id));
        if let Some(name) = awaited.into_iter().find_map(|id| self.name(id)) {
            return ShardDiagnosis::Blocked(format!(
                "`{name}` holds it and does not respond; start that node, or run `holdfast member remove --force {name}`"
            ));
        }
        match choose(shard, &found, offer) {
            Some(choice) => ShardDiagnosis::Lost(choice),
            None => ShardDiagnosis::Blocked(
                "no node has its data; give a snapshot with `--from`, or let it start empty with `--empty`".to_owned(),
            ),
        }
    }

    /// Returns the record that makes `member` the shard's founder.
    pub(super) fn founder(
        &self,
        shard: ShardId,
        placement: &ShardPlacement,
        member: u64,
    ) -> ShardFounder {
        let found = self.of_shard(shard);
        let highest = |of: fn(&SurveyedShard) -> u64| found.values().map(|it| of(it)).max();
        let (term, index) = position(placement.placed_at);
        ShardFounder {
            shard,
            member,
            generation: placement.generation + 1,
            highest_term: highest(|it| it.highest_term).unwrap_or(0).max(term),
            highest_index: highest(|it| it.highest_index).unwrap_or(0).max(index),
            highest_revision: highest(|it| it.highest_revision).unwrap_or(0),
        }
    }

    fn of_shard(&self, shard: ShardId) -> SurveyedCopies<'_> {
        let mut found = SurveyedCopies::new();
        for (&id, answer) in &self.answers {
            found.extend(
                answer
                    .shards
                    .iter()
                    .find(|it| it.shard == shard)
                    .map(|it| (id, it)),
            );
        }
        found
    }

    /// Returns `None` for a member that was removed.
    fn name(&self, id: u64) -> Option<&str> {
        let member = self.roster.members.iter().find(|member| member.id == id)?;
        Some(&member.name)
    }
}

/// What each responding member has of one shard.
type SurveyedCopies<'s> = BTreeMap<u64, &'s SurveyedShard>;

/// Returns true if the responding members would elect the member `id`.
fn can_win(id: u64, candidate: &SurveyedShard, found: &SurveyedCopies<'_>) -> bool {
    let grants = |voter: &&u64| {
        let last = found.get(*voter).and_then(|it| it.votes_from);
        last.is_some() && position(last) <= position(candidate.votes_from)
    };
    let has_majority = |set: &VoterSet| set.ids.iter().filter(grants).count() > set.ids.len() / 2;
    candidate.replica.is_some()
        && candidate.votes_from.is_some()
        && candidate.configs.iter().any(|set| set.ids.contains(&id))
        && candidate.configs.iter().all(has_majority)
}

/// Prefers a replica, and then the newer of an epoch and the image.
fn choose(
    shard: ShardId,
    found: &SurveyedCopies<'_>,
    offer: AllowedSources<'_>,
) -> Option<ChosenSource> {
    let anywhere = |source, log_time_ms, size_bytes| ChosenSource {
        source,
        founders: found.keys().copied().collect(),
        log_time_ms,
        missing_entries: 0,
        size_bytes,
    };
    let image = offer
        .image
        .and_then(|image| image.shards.get(shard as usize));
    let image = image.map(|it| anywhere(ShardSource::Image, it.log_time_ms, it.size_bytes));
    let epoch = furthest(ShardSource::Epoch, found, |it| it.epoch);
    // The last of equal sources wins.
    let stored = image
        .into_iter()
        .chain(epoch)
        .max_by_key(|it| it.log_time_ms);
    let empty = offer
        .allows_empty
        .then(|| anywhere(ShardSource::Empty, 0, 0));
    furthest(ShardSource::Replica, found, |it| it.replica)
        .or(stored)
        .or(empty)
}

fn furthest(
    source: ShardSource,
    found: &SurveyedCopies<'_>,
    copy_of: fn(&SurveyedShard) -> Option<ShardCopy>,
) -> Option<ChosenSource> {
    let rank = |copy: &ShardCopy| (copy.epoch, position(copy.last));
    let copies = found
        .iter()
        .filter_map(|(&id, it)| Some((id, copy_of(it)?)));
    let best = copies.clone().map(|(_, copy)| rank(&copy)).max()?;
    let (founders, copies): (Vec<u64>, Vec<ShardCopy>) =
        copies.filter(|(_, it)| rank(it) == best).unzip();
    Some(ChosenSource {
        source,
        founders,
        log_time_ms: copies.iter().map(|it| it.log_time_ms).max()?,
        missing_entries: copies.iter().map(|it| it.missing_entries).max()?,
        size_bytes: 0,
    })
}

#[cfg(test)]
mod tests {
    use holdfast_proto::{
        peer::{LogId, Member},
        v1::RecoveryImageShard,
    };

    use super::*;

    const NOTHING: AllowedSources<'static> = AllowedSources {
        image: None,
        allows_empty: false,
    };

    fn copy(index: u64) -> ShardCopy {
        ShardCopy {
            last: Some(LogId { term: 1, index }),
            log_time_ms: index,
            ..ShardCopy::default()
        }
    }

    fn replica(index: u64, configs: &[&[u64]]) -> SurveyedShard {
        let set = |ids: &&[u64]| VoterSet { ids: ids.to_vec() };
        SurveyedShard {
            replica: Some(copy(index)),
            votes_from: copy(index).last,
            configs: configs.iter().map(set).collect(),
            ..SurveyedShard::default()
        }
    }

    fn image(log_time_ms: u64) -> RecoveryImage {
        let shard = RecoveryImageShard {
            log_time_ms,
            size_bytes: 60,
        };
        RecoveryImage {
            shards: vec![shard; 4],
            ..RecoveryImage::default()
        }
    }

    /// Plans shards 1 to 3, which nodes 1 to 4 held. `members` remain, and `answers` apply to each shard.
    fn plan(
        members: &[u64],
        answers: &[(u64, SurveyedShard)],
        offer: AllowedSources<'_>,
    ) -> Vec<ShardRecovery> {
        let member = |&id: &u64| Member {
            id,
            name: id.to_string(),
            ..Member::default()
        };
        let roster = RosterRecord {
            members: members.iter().map(member).collect(),
            ..RosterRecord::default()
        };
        let placement = ShardPlacement {
            holders: vec![1, 2, 3, 4],
            ..ShardPlacement::default()
        };
        let map = ShardMap {
            shards: vec![placement; 4],
            ..ShardMap::default()
        };
        let answer = |(id, found): &(u64, SurveyedShard)| {
            let shards = (1..=3).map(|shard| SurveyedShard {
                shard,
                ..found.clone()
            });
            let answer = SurveyShardsResponse {
                header: None,
                shards: shards.collect(),
                disk_quota: 100,
            };
            (*id, answer)
        };
        let survey = Survey {
            roster: &roster,
            map: &map,
            answers: answers.iter().map(answer).collect(),
        };
        survey.plan(&[1, 2, 3], offer)
    }

    #[test]
    fn shard_that_can_elect_a_leader_is_left_alone() {
        let voters: &[&[u64]] = &[&[1, 2, 3]];
        assert!(
            plan(
                &[1, 2],
                &[(1, replica(5, voters)), (2, replica(4, voters))],
                NOTHING
            )
            .is_empty()
        );

        let joint: &[&[u64]] = &[&[1, 2, 3], &[2, 3, 4]];
        let answers = [(1, replica(4, voters)), (2, replica(5, joint))];
        let planned = plan(&[1, 2], &answers, NOTHING);
        assert_eq!(
            (planned[0].source(), &*planned[0].founder),
            (ShardSource::Replica, "2")
        );
    }

    #[test]
    fn silent_holder_blocks_the_recovery_until_it_is_removed() {
        let answers = [(1, replica(5, &[&[1, 2, 3]]))];
        assert!(
            plan(&[1, 2], &answers, NOTHING)[0]
                .obstacle
                .contains("--force 2")
        );
        assert_eq!(plan(&[1], &answers, NOTHING)[0].founder, "1");
    }

    #[test]
    fn newest_source_wins_and_empty_needs_consent() {
        let archived = SurveyedShard {
            epoch: Some(copy(5)),
            ..SurveyedShard::default()
        };
        let (older, newer) = (image(5), image(6));
        for (found, image, allows_empty, expected) in [
            (
                replica(1, &[&[1, 2, 3]]),
                Some(&newer),
                true,
                ShardSource::Replica,
            ),
            (archived.clone(), Some(&older), true, ShardSource::Epoch),
            (archived, Some(&newer), true, ShardSource::Image),
            (SurveyedShard::default(), None, true, ShardSource::Empty),
            (
                SurveyedShard::default(),
                None,
                false,
                ShardSource::Unspecified,
            ),
        ] {
            let planned = plan(
                &[1],
                &[(1, found)],
                AllowedSources {
                    image,
                    allows_empty,
                },
            );
            assert_eq!(planned[0].source(), expected);
        }
    }

    #[test]
    fn image_is_spread_over_the_nodes_with_room() {
        let image = image(1);
        let offer = AllowedSources {
            image: Some(&image),
            ..NOTHING
        };
        let planned = plan(
            &[5, 6],
            &[5, 6].map(|id| (id, SurveyedShard::default())),
            offer,
        );
        assert_eq!([&planned[0].founder, &planned[1].founder], ["5", "6"]);
        assert!(planned[2].obstacle.contains("no node has room"));
    }
}
