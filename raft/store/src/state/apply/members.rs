//! Applies membership commands to the roster, which is kept in shard 0.

use holdfast_proto::{
    peer::{Admitted, LogId, Member, Outcome, PromoteMember, RemovedMember, RosterRecord, outcome},
    reason,
};

use super::{
    batch::{ApplyBatch, rejected},
    error::ApplyError,
};

/// Removed members that the roster remembers by their incarnation.
const REMOVED_MAX: usize = 256;

impl ApplyBatch<'_> {
    /// Adds a member. IDs come from a counter and are never reused; a repeated request from the
    /// same incarnation gets the same ID.
    pub(crate) fn admit_member(
        &mut self,
        log_id: LogId,
        member: Option<&Member>,
    ) -> Result<Outcome, ApplyError> {
        let member = member.ok_or(ApplyError::UnknownCommand {
            index: log_id.index,
        })?;
        let mut roster = self.roster();
        roster.version += 1;
        let same = |known: &&mut Member| known.incarnation == member.incarnation;
        if let Some(known) = roster.members.iter_mut().find(same) {
            let id = known.id;
            *known = Member {
                id,
                ..member.clone()
            };
            self.roster = Some(roster);
            return Ok(outcome::Result::Admitted(Admitted { id }).into());
        }
        let was_removed = |removed: &RemovedMember| removed.incarnation == member.incarnation;
        if member.id != 0 || roster.removed.iter().any(was_removed) {
            let message = format!(
                "`{}` was removed: to let it join again as a new member, remove its data directory first",
                member.name
            );
            return Ok(rejected(reason::MEMBERSHIP, &message));
        }
        // A volatile member loses its data on restart, so a volatile namesake replaces it.
        let is_replaced =
            |known: &&Member| known.name == member.name && known.volatile && member.volatile;
        if let Some(replaced) = roster.members.iter().find(is_replaced) {
            let id = replaced.id;
            forget(&mut roster, id);
        }
        let conflicts = |known: &&Member| {
            known.name == member.name || known.peer_address == member.peer_address
        };
        if let Some(known) = roster.members.iter().find(conflicts) {
            let message = format!(
                "a member `{}` at {} exists with another incarnation: run `holdfast member remove {}` if it is gone for good",
                known.name, known.peer_address, known.name
            );
            return Ok(rejected(reason::MEMBERSHIP, &message));
        }
        let id = roster.next_id;
        roster.next_id += 1;
        roster.members.push(Member {
            id,
            ..member.clone()
        });
        self.roster = Some(roster);
        Ok(outcome::Result::Admitted(Admitted { id }).into())
    }

    pub(crate) fn promote_member(
        &mut self,
        &PromoteMember { id, instead_of }: &PromoteMember,
    ) -> Outcome {
        let mut roster = self.roster();
        if !roster.members.iter().any(|member| member.id == id) {
            let message = format!("there is no member with id {id}");
            return rejected(reason::NO_MEMBER, &message);
        }
        if !roster.voters.contains(&id) {
            roster.voters.retain(|&voter| voter != instead_of);
            roster.voters.push(id);
            roster.version += 1;
        }
        self.roster = Some(roster);
        self.unchanged()
    }

    pub(crate) fn forget_member(&mut self, id: u64) -> Outcome {
        let mut roster = self.roster();
        roster.version += 1;
        forget(&mut roster, id);
        self.roster = Some(roster);
        self.unchanged()
    }
}

/// Removes a member permanently. Its ID is never reused, and its data directory cannot rejoin.
fn forget(roster: &mut RosterRecord, id: u64) {
    let Some(at) = roster.members.iter().position(|member| member.id == id) else {
        return;
    };
    let removed = roster.members.remove(at);
    roster.voters.retain(|&voter| voter != id);
    if let Some(map) = &mut roster.placement {
        super::placement::forget(map, id, &roster.members);
    }
    roster.removed.push(RemovedMember {
        id,
        incarnation: removed.incarnation,
        name: removed.name,
    });
    let too_many = roster.removed.len().saturating_sub(REMOVED_MAX);
    roster.removed.drain(..too_many);
}
