//! Decides whether a recovered cluster may fence its predecessor.
//!
//! A recovery consumes its *source*, the node on which it ran. If the source is still a member of the
//! predecessor, the recovery ran on a copy and must fence nothing. A silent source may only be
//! restarting, so the less a recovery looks like one in place, the longer it waits for the source.

use std::time::Duration;

use holdfast_proto::peer::{
    HelloResponse, Member, Predecessor, RecoverySource, RosterRecord, SourceCheck,
};

/// How long the predecessor's nodes must respond without the source, if they had no quorum at first.
const WAIT_WITHOUT_QUORUM: Duration = Duration::from_secs(10);
/// The same if they had one. Such a cluster needed no recovery.
const WAIT_WITH_QUORUM: Duration = Duration::from_secs(60);
/// The most that the time between two responses adds to either wait.
const CONTACT_STEP_MAX: Duration = Duration::from_secs(4);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SourceVerdict {
    /// The recovery ran on a copy, or on data that the predecessor had given up, for the given reason.
    Copy(&'static str),
    /// The check has come this far.
    Reached(SourceCheck),
}

pub(crate) const SOURCE_IS_LIVE: &str = "the node whose data was recovered is still its member";

/// The time for which a predecessor's nodes have responded. A break in contact pauses it.
#[derive(Default)]
pub(crate) struct ContactTime {
    total: Duration,
    last: Option<Duration>,
}

impl ContactTime {
    /// Records a response at monotonic time `now`.
    pub(crate) fn note(&mut self, now: Duration) {
        if let Some(last) = self.last.replace(now) {
            self.total += now.saturating_sub(last).min(CONTACT_STEP_MAX);
        }
    }

    pub(crate) fn total(&self) -> Duration {
        self.total
    }
}

/// Returns the predecessor's source, unless it is known to be gone.
pub(crate) fn unconfirmed(old: &Predecessor) -> Option<&RecoverySource> {
    let source = old.source.as_ref()?;
    (source.check() != SourceCheck::Confirmed).then_some(source)
}

/// Splits predecessors into those that must not be fenced yet, and the later ones that may be. An
/// unconfirmed recovery may be a copy, which inherits no right to fence.
pub(crate) fn split(predecessors: &[Predecessor]) -> (&[Predecessor], &[Predecessor]) {
    let last = predecessors
        .iter()
        .rposition(|old| unconfirmed(old).is_some());
    predecessors.split_at(last.map_or(0, |index| index + 1))
}

/// Returns true if `me` has taken over both the source's own data directory and its address.
pub(crate) fn is_in_place(source: &RecoverySource, me: &Member) -> bool {
    let is_me = |node: &Member| node.name == me.name && node.peer_address == me.peer_address;
    !source.is_copy && source.member.as_ref().is_some_and(is_me)
}

/// Advances the check of `source`. `members` are the responses of the predecessor's members, whose
/// nodes have been responding for `contact`. `me` is the node that decides.
pub(crate) fn decide(
    source: &RecoverySource,
    me: &Member,
    members: &[&HelloResponse],
    contact: Duration,
) -> SourceVerdict {
    let node = source.member.clone().unwrap_or_default();
    let responding = || members.iter().filter_map(|hello| hello.self_.as_ref());
    if responding().any(|member| member.incarnation == node.incarnation) {
        return SourceVerdict::Copy(SOURCE_IS_LIVE);
    }
    let wait = match source.check() {
        SourceCheck::Unspecified => {
            let responds = |id: &&u64| responding().any(|member| member.id == **id);
            let has_quorum =
                source.voters.iter().filter(responds).count() > source.voters.len() / 2;
            let mut rosters = members.iter().filter_map(|hello| hello.roster.as_ref());
            if rosters.any(|roster| has_removed(roster, &node)) {
                return SourceVerdict::Copy("it has removed the node whose data was recovered");
            }
            return first_verdict(source, me, has_quorum);
        }
        SourceCheck::QuorumLost => WAIT_WITHOUT_QUORUM,
        SourceCheck::QuorumRunning => WAIT_WITH_QUORUM,
        SourceCheck::Confirmed => Duration::ZERO,
    };
    SourceVerdict::Reached(if contact >= wait {
        SourceCheck::Confirmed
    } else {
        source.check()
    })
}

fn first_verdict(source: &RecoverySource, me: &Member, has_quorum: bool) -> SourceVerdict {
    if is_in_place(source, me) {
        SourceVerdict::Reached(SourceCheck::Confirmed)
    } else if !has_quorum {
        SourceVerdict::Reached(SourceCheck::QuorumLost)
    } else if source.is_copy {
        SourceVerdict::Copy("it still runs, and the recovered data directory is a copy")
    } else {
        SourceVerdict::Reached(SourceCheck::QuorumRunning)
    }
}

fn has_removed(roster: &RosterRecord, node: &Member) -> bool {
    node.id < roster.next_id && roster.members.iter().all(|member| member.id != node.id)
}

#[cfg(test)]
mod tests {
    use SourceCheck::{Confirmed, QuorumLost, QuorumRunning, Unspecified};
    use SourceVerdict::Reached;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    fn member(id: u64) -> Member {
        Member {
            id,
            name: format!("n{id}"),
            incarnation: 100 + id,
            peer_address: format!("n{id}:7401"),
            ..Default::default()
        }
    }

    /// Returns node 3 of three voters as a source.
    fn source(is_copy: bool, check: SourceCheck) -> RecoverySource {
        RecoverySource {
            member: Some(member(3)),
            voters: vec![1, 2, 3],
            is_copy,
            check: check.into(),
        }
    }

    fn moved() -> Member {
        Member {
            peer_address: "elsewhere:7401".into(),
            ..member(3)
        }
    }

    fn verdict(
        source: &RecoverySource,
        me: &Member,
        ids: &[u64],
        contact: Duration,
    ) -> SourceVerdict {
        let hello = |&id: &u64| HelloResponse {
            self_: Some(member(id)),
            ..Default::default()
        };
        let responses: Vec<_> = ids.iter().map(hello).collect();
        decide(source, me, &responses.iter().collect::<Vec<_>>(), contact)
    }

    #[test]
    fn live_source_always_proves_a_copy() {
        for check in [Unspecified, QuorumLost, QuorumRunning] {
            for me in [member(3), moved()] {
                let found = verdict(&source(false, check), &me, &[3], HOUR);
                assert_eq!(found, SourceVerdict::Copy(SOURCE_IS_LIVE));
            }
        }
    }

    #[test]
    fn only_a_recovery_in_place_fences_at_once() {
        let first = |is_copy, me: Member, ids: &[u64]| {
            verdict(&source(is_copy, Unspecified), &me, ids, HOUR)
        };
        assert_eq!(first(false, member(3), &[]), Reached(Confirmed));
        assert_eq!(first(false, member(3), &[1, 2]), Reached(Confirmed));
        assert_eq!(first(false, moved(), &[1, 2]), Reached(QuorumRunning));
        // Node 4 is a learner.
        assert_eq!(first(false, moved(), &[1, 4]), Reached(QuorumLost));
        for me in [member(3), moved()] {
            assert_eq!(first(true, me.clone(), &[1]), Reached(QuorumLost));
            assert!(matches!(first(true, me, &[1, 2]), SourceVerdict::Copy(_)));
        }
    }

    #[test]
    fn removed_member_fences_nothing() {
        let hello = HelloResponse {
            self_: Some(member(1)),
            roster: Some(RosterRecord {
                next_id: 6,
                members: [1, 4, 5].map(member).into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        for is_copy in [false, true] {
            for me in [member(3), moved()] {
                let found = decide(&source(is_copy, Unspecified), &me, &[&hello], HOUR);
                assert!(matches!(found, SourceVerdict::Copy(_)));
            }
        }
    }

    #[test]
    fn silent_source_is_confirmed_after_a_wait() {
        for (check, wait) in [
            (QuorumLost, WAIT_WITHOUT_QUORUM),
            (QuorumRunning, WAIT_WITH_QUORUM),
        ] {
            let after = |contact| verdict(&source(false, check), &moved(), &[1, 2], contact);
            assert_eq!(after(wait / 2), Reached(check));
            assert_eq!(after(wait), Reached(Confirmed));
        }
    }

    #[test]
    fn unconfirmed_recovery_holds_back_the_earlier_ones() {
        let old = |check: Option<SourceCheck>| Predecessor {
            source: check.map(|check| source(false, check)),
            ..Default::default()
        };
        let all = [None, Some(QuorumLost), Some(Confirmed), None].map(old);
        assert_eq!(split(&all), all.split_at(2));
        assert_eq!(split(&all[2..]).1.len(), 2);
    }

    #[test]
    fn broken_contact_adds_up_without_its_breaks() {
        let mut contact = ContactTime::default();
        contact.note(HOUR);
        assert_eq!(contact.total(), Duration::ZERO);
        contact.note(HOUR * 2);
        assert!(contact.total() < WAIT_WITHOUT_QUORUM);
        contact.note(HOUR * 3);
        contact.note(HOUR * 4);
        assert!(contact.total() >= WAIT_WITHOUT_QUORUM);
    }
}
