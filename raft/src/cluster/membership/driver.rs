//! Changes each Raft group that this node leads towards its target, one step at a time. The map has the
//! target of a placed shard. Every other shard has the roster's members.
//!
//! A step is conditional on the term and the membership that the leader had before it read the target
//! linearizably. A delayed step therefore cannot undo one that followed a newer target.

use std::{collections::BTreeSet, io, sync::Arc, time::Duration};

use holdfast_proto::peer::{MarkPlaced, RosterRecord, ShardPlacement, command::Op};
use tokio::sync::Semaphore;

use super::{
    group::{GroupChange, GroupMembership},
    step::{self, GroupProgress, Step},
};
use crate::{
    cluster::{
        concurrent::SHARDS_AT_ONCE,
        leaders,
        local::{LocalNode, OpenReplicas},
        reports::caught_up::{CAUGHT_UP_ENTRIES, entries_behind},
    },
    consensus::types::LogId,
    replica::{ReadRequirement, Replica},
    runtime::task::until_next,
};

const STEP_EVERY: Duration = Duration::from_millis(100);
/// How often a group that has reached its target is examined although no change was reported.
const IDLE_EVERY: Duration = Duration::from_secs(10);
const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a former holder may go on serving before it is removed from the group all the same.
const LINGER_MAX: Duration = Duration::from_secs(5);

/// A group's latest membership, from the Raft core.
struct GroupState {
    membership: GroupMembership,
    entry: Option<LogId>,
    is_committed: bool,
}

impl GroupState {
    fn index(&self) -> u64 {
        self.entry.map_or(0, |id| id.index())
    }
}

struct GroupDriver<'o> {
    local: &'o LocalNode,
    opened: &'o OpenReplicas,
    group: Arc<Replica>,
    /// The voter that the last step asked to take over.
    successor: Option<u64>,
    /// The monotonic time since which the group has had its target's voters, and former members.
    lingers_since: Option<Duration>,
}

/// Drives the group of every replica for as long as the node runs.
pub(crate) async fn drive_all(local: Arc<LocalNode>) {
    let opened = local.until_opened().await;
    let permits = Semaphore::new(SHARDS_AT_ONCE);
    let drive = |group: Arc<Replica>| {
        let driver = GroupDriver {
            local: &local,
            opened,
            group,
            successor: None,
            lingers_since: None,
        };
        driver.run(&permits)
    };
    opened.routes.for_each(drive).await;
}

impl GroupDriver<'_> {
    async fn run(mut self, permits: &Semaphore) {
        let shard = self.group.shard();
        let (mut leads, mut map) = (self.group.watch_leads(), self.opened.routes.watch_map());
        let mut rosters = self.opened.rosters.subscribe();
        let mut members = self.group.group().watch();
        loop {
            let Ok(Some(term)) = leads.wait_for(Option::is_some).await.map(|term| *term) else {
                return;
            };
            let permit = permits.acquire().await;
            map.mark_unchanged();
            rosters.mark_unchanged();
            // Without a quorum, a change never completes.
            let is_idle = match tokio::time::timeout(STEP_TIMEOUT, self.step(term)).await {
                Ok(Ok(is_idle)) => is_idle,
                Ok(Err(error)) => {
                    tracing::debug!(%error, shard, "a membership change failed");
                    false
                }
                Err(_) => {
                    tracing::warn!(shard, "a membership change is still in progress");
                    false
                }
            };
            drop(permit);
            tokio::select! {
                () = until_next(if is_idle { IDLE_EVERY } else { STEP_EVERY }) => {}
                _ = map.changed(), if is_idle => {}
                _ = rosters.changed(), if is_idle => {}
                Ok(()) = members.changed(), if is_idle => {}
            }
        }
    }

    /// Takes one step as the leader of `term`. Returns true if none is left.
    async fn step(&mut self, term: u64) -> io::Result<bool> {
        let first = self.opened.routes.first();
        let state = self.group_state().await?;
        // Once shard 0 has dropped this node, it cannot read the target.
        let is_leaving = self.opened.peers.roster().is_leaving(first.node_id());
        if is_leaving && first.leader().is_none() {
            self.group.hand_over(None).await;
            return Ok(false);
        }
        let step = if state.membership.is_joint {
            Step::Change(GroupChange::FinishVoters)
        } else {
            match self.decide(&state, &first.state().roster()) {
                None => return Ok(!is_leaving),
                Some((Step::Wait, _)) => return Ok(false),
                Some(_) => {}
            }
            let deadline = first.deadline(STEP_TIMEOUT);
            let caught_up =
                first.wait_until_seen(&ReadRequirement::Everything, STEP_TIMEOUT, &deadline);
            caught_up.await.map_err(io::Error::other)?;
            match self.decide(&state, &first.state().roster()) {
                None => return Ok(!is_leaving),
                Some((Step::Reached, generation)) => {
                    self.mark_placed(term, &state, generation).await?;
                    return Ok(false);
                }
                Some((step, _)) => step,
            }
        };
        match step {
            Step::Change(step) => self.change(term, &state, step).await?,
            Step::HandOver(to) => self.hand_over(to).await,
            Step::Wait | Step::Reached => {}
        }
        Ok(false)
    }

    /// Hands over to `to`, or to any voter if the last attempt with `to` failed.
    async fn hand_over(&mut self, to: u64) {
        self.successor = (self.successor != Some(to)).then_some(to);
        if self.group.hand_over(self.successor).await.is_some() {
            self.successor = None;
        }
    }

    /// Returns the next step and the target's generation, or `None` if nothing is left to do.
    fn decide(&mut self, state: &GroupState, roster: &RosterRecord) -> Option<(Step, u64)> {
        let shard = self.group.shard();
        match &roster.placement {
            Some(map) if shard != 0 => self.follow_map(state, roster, map.shard(shard)?),
            // The leader has yet to apply the first roster.
            _ if roster.members.is_empty() => Some((Step::Wait, 0)),
            _ => Some((self.follow_roster(state, roster)?, 0)),
        }
    }

    fn follow_roster(&self, state: &GroupState, roster: &RosterRecord) -> Option<Step> {
        let (group, mut progress) = (&state.membership, self.progress(state));
        // A member that has applied the latest membership has all that was written before it was added.
        let has_shard = |id: &u64| {
            let view = self.opened.peers.view(self.group.shard(), *id);
            view.is_some_and(|it| {
                it.applied_index >= state.index() && !it.diverged && !it.log_is_short
            })
        };
        progress
            .complete
            .extend(group.present().into_iter().filter(has_shard));
        let needed = self.needed_by_other_shards(group, roster, &progress);
        let (mut target, is_final) = step::roster_target(group, roster, &progress, &needed);
        if !target.voters.contains(&progress.leader) {
            let (peers, regions) = (&self.opened.peers, &self.local.options().leader_regions);
            let best = leaders::successor_in_roster(&self.group, peers, roster, regions);
            target.voters.sort_by_key(|&id| Some(id) != best);
        }
        match step::next_step(group, &target, roster, &progress) {
            Step::Reached => (!is_final).then_some(Step::Wait),
            step => Some(step),
        }
    }

    /// Returns the removed members that shard 0 must keep, because they may still lead another shard and
    /// have to read its target. With placement, a member gives up its shards before it is removed.
    fn needed_by_other_shards(
        &self,
        group: &GroupMembership,
        roster: &RosterRecord,
        progress: &GroupProgress,
    ) -> BTreeSet<u64> {
        if self.group.shard() != 0 || roster.placement.is_some() {
            return BTreeSet::new();
        }
        let held = self.opened.routes.held();
        let may_vote = |id: &u64| {
            let mut others = held.iter().filter(|it| it.shard() != 0);
            // A replica that is catching up may not know its voters.
            let is_alive = progress.current.contains(id);
            others.any(|it| it.voters().contains(id) || (is_alive && it.must_catch_up()))
        };
        let is_removed = |id: &u64| roster.members.iter().all(|member| member.id != *id);
        group
            .present()
            .into_iter()
            .filter(is_removed)
            .filter(may_vote)
            .collect()
    }

    fn follow_map(
        &mut self,
        state: &GroupState,
        roster: &RosterRecord,
        target: &ShardPlacement,
    ) -> Option<(Step, u64)> {
        let group = &state.membership;
        // The group from before a recovery may regain a quorum, if removed voters return.
        let founder = target.pending_founder();
        if founder.is_some_and(|founder| !group.voters.iter().eq([&founder.member])) {
            return None;
        }
        let lingers = target.voters.iter().copied().collect::<BTreeSet<_>>() == group.voters
            && group.learners.iter().any(|&id| !target.targets(id));
        let now = self.group.monotonic();
        let mut progress = self.reported_progress(state, target);
        if !target.voters.contains(&progress.leader) {
            progress.cut_off = self.worse_connected();
        }
        let is_complete = |id| group.voters.contains(&id) || progress.complete.contains(&id);
        let is_copied = target.destinations().all(is_complete);
        self.lingers_since = (lingers && is_copied).then(|| self.lingers_since.unwrap_or(now));
        if self.lingers_since.is_some_and(|at| now >= at + LINGER_MAX) {
            progress.serving.clear();
        }
        let step = step::next_step(group, target, roster, &progress);
        if step == Step::Wait {
            // Members that have yet to answer for this step.
            let awaited = target.holders.iter().copied();
            let is_awaited = |id: &u64| !progress.complete.contains(id) || !target.targets(*id);
            let reports = self.opened.routes.reports();
            reports.hurry(awaited.filter(is_awaited));
        }
        (step != Step::Reached || target.is_moving()).then_some((step, target.generation))
    }

    /// Returns the progress that replication alone shows.
    fn progress(&self, state: &GroupState) -> GroupProgress {
        let me = self.group.node_id();
        let is_current = |id: &u64| {
            let behind = entries_behind(&self.group, &self.opened.peers, *id);
            behind.is_some_and(|behind| behind <= CAUGHT_UP_ENTRIES)
        };
        let current = state.membership.present().into_iter().filter(is_current);
        GroupProgress {
            leader: me,
            opened: [me].into(),
            current: current.chain([me]).collect(),
            complete: [me].into(),
            ..GroupProgress::default()
        }
    }

    /// Adds the holders' reports, because a placed shard's replicas come and go.
    fn reported_progress(&self, state: &GroupState, target: &ShardPlacement) -> GroupProgress {
        let mut progress = self.progress(state);
        let route = self.opened.routes.get(self.group.shard());
        let (matched, entry) = (self.group.group().matched(), state.index());
        for &id in &target.holders {
            let Some(report) = route.and_then(|route| route.report_of(id)) else {
                continue;
            };
            progress.serving.extend(report.is_serving.then_some(id));
            if report.generation < target.generation {
                continue;
            }
            progress.opened.insert(id);
            // With that entry in its log, the member does not delete its replica under an older map.
            let has_entry = matched.iter().any(|&(of, at)| of == id && at >= entry);
            // A member that is added again holds data at once, but only from before its removal.
            let view = self.opened.peers.view(self.group.shard(), id);
            let has_applied = view.is_some_and(|view| view.applied_index >= entry);
            if report.holds_data && has_entry && has_applied {
                progress.complete.insert(id);
            }
        }
        progress
    }

    /// Returns the shard's voters that reach fewer members than this node.
    fn worse_connected(&self) -> BTreeSet<u64> {
        let cut_off = self.opened.peers.cut_off(&self.group.voters());
        let own = cut_off.get(&self.group.node_id());
        let worse =
            (cut_off.iter()).filter(|(_, it)| own.is_some_and(|own| it.at_least > own.at_least));
        worse.map(|(&id, _)| id).collect()
    }

    async fn group_state(&self) -> io::Result<GroupState> {
        let state = self.group.raft().with_raft_state(|state| {
            let memberships = &state.membership_state;
            let (latest, committed) = (memberships.effective(), memberships.committed());
            GroupState {
                membership: GroupMembership::of(latest.membership()),
                entry: *latest.log_id(),
                is_committed: latest.log_id() == committed.log_id(),
            }
        });
        state.await.map_err(io::Error::other)
    }

    async fn change(&self, term: u64, state: &GroupState, step: GroupChange) -> io::Result<()> {
        if !state.is_committed {
            return Ok(());
        }
        tracing::info!(shard = self.group.shard(), %step, "changing a shard's members");
        step.commit(self.group.raft(), &state.membership, term, state.entry)
            .await
    }

    async fn mark_placed(&self, term: u64, state: &GroupState, generation: u64) -> io::Result<()> {
        let group = &self.group;
        // A later leader is then elected after the map was read, and reads no older target.
        let is_confirmed = group.confirm_leadership().await.is_ok() && group.term() == term;
        let entry = state.index();
        let applied = group.state().applied_record().last_applied;
        let placed_at = applied.filter(|applied| applied.term == term && applied.index >= entry);
        if !is_confirmed || !state.is_committed || placed_at.is_none() {
            return Ok(());
        }
        let placed = Op::MarkPlaced(MarkPlaced {
            shard: group.shard(),
            generation,
            placed_at,
        });
        let first = self.opened.routes.first();
        let deadline = first.deadline(STEP_TIMEOUT);
        let written = first.write(placed, None, &deadline).await;
        written.map(drop).map_err(io::Error::other)
    }
}
