//! Moves each Raft group that this node leads towards its target, one step at a time.
//!
//! A step is conditional on the term and the membership that the leader had before it read the map
//! linearizably. A delayed step therefore cannot undo one that followed a newer target.

use std::{collections::BTreeSet, io, sync::Arc, time::Duration};

use holdfast_proto::peer::{MarkPlaced, RosterRecord, ShardPlacement, command::Op};
use openraft::Precondition;

use super::step::{self, MoveProgress, MoveStep};
use crate::{
    cluster::{
        local::{LocalNode, OpenReplicas},
        membership::{
            CAUGHT_UP_ENTRIES, entries_behind,
            rules::{GroupMembership, ReconcileStep},
        },
    },
    consensus::types::{CommittedLeaderId, LogId},
    replica::{ReadRequirement, Replica},
    runtime::task::until_next,
};

const STEP_EVERY: Duration = Duration::from_millis(100);
/// How often a group that has reached its target is compared with the roster's addresses.
const IDLE_EVERY: Duration = Duration::from_secs(2);
const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a former holder may go on serving before it is removed from the group all the same.
const LINGER_MAX: Duration = Duration::from_secs(5);

/// A group's latest membership, from the Raft core.
struct GroupState {
    membership: GroupMembership,
    entry: Option<LogId>,
    is_committed: bool,
}

struct MoveDriver<'o> {
    opened: &'o OpenReplicas,
    group: Arc<Replica>,
    /// The monotonic time since which the group has had its target's voters, and former members.
    lingers_since: Option<Duration>,
}

/// Drives the moves of every replica for as long as the node runs.
pub(crate) async fn drive_all(local: Arc<LocalNode>) {
    let opened = local.until_opened().await;
    opened.routes.until_placed().await;
    let drive = |group: Arc<Replica>| {
        let driver = MoveDriver {
            opened,
            group,
            lingers_since: None,
        };
        driver.run()
    };
    opened.routes.for_each(drive).await;
}

impl MoveDriver<'_> {
    async fn run(mut self) {
        let shard = self.group.shard();
        if shard == 0 {
            return;
        }
        let (mut leads, mut map) = (self.group.watch_leads(), self.opened.routes.watch_map());
        loop {
            let Ok(Some(term)) = leads.wait_for(Option::is_some).await.map(|term| *term) else {
                return;
            };
            map.mark_unchanged();
            // Without a quorum, a change never completes.
            let is_idle = match tokio::time::timeout(STEP_TIMEOUT, self.step(term)).await {
                Ok(Ok(is_idle)) => is_idle,
                Ok(Err(error)) => {
                    tracing::debug!(%error, shard, "a step of a move failed");
                    false
                }
                Err(_) => {
                    tracing::warn!(shard, "a step of a move is still in progress");
                    false
                }
            };
            tokio::select! {
                () = until_next(if is_idle { IDLE_EVERY } else { STEP_EVERY }) => {}
                _ = map.changed(), if is_idle => {}
            }
        }
    }

    /// Takes one step as the leader of `term`. Returns true if none is left.
    async fn step(&mut self, term: u64) -> io::Result<bool> {
        let first = self.opened.routes.first();
        let state = self.group_state().await?;
        // Once shard 0 has dropped this node, it cannot read the map.
        if self.opened.peers.roster().is_leaving(first.node_id()) && first.leader().is_none() {
            self.group.hand_over(None).await;
            return Ok(false);
        }
        let step = if state.membership.is_joint {
            MoveStep::Change(ReconcileStep::FinishVoters)
        } else {
            match self.decide(&state, &first.state().roster()) {
                None => return Ok(true),
                Some((MoveStep::Wait, _)) => return Ok(false),
                Some(_) => {}
            }
            let deadline = first.deadline(STEP_TIMEOUT);
            let caught_up =
                first.wait_until_seen(&ReadRequirement::Everything, STEP_TIMEOUT, &deadline);
            caught_up.await.map_err(io::Error::other)?;
            match self.decide(&state, &first.state().roster()) {
                None => return Ok(true),
                Some((MoveStep::Reached, generation)) => {
                    self.mark_placed(term, &state, generation).await?;
                    return Ok(false);
                }
                Some((step, _)) => step,
            }
        };
        match step {
            MoveStep::Change(step) => self.change(term, &state, step).await?,
            MoveStep::HandOver(to) => _ = self.group.hand_over(Some(to)).await,
            MoveStep::Wait | MoveStep::Reached => {}
        }
        Ok(false)
    }

    /// Returns the next step and the target's generation, or `None` if nothing is left to do.
    fn decide(&mut self, state: &GroupState, roster: &RosterRecord) -> Option<(MoveStep, u64)> {
        let target = roster.placement.as_ref()?.shard(self.group.shard())?;
        let group = &state.membership;
        // The group from before a recovery may regain a quorum, if removed voters return.
        let founder = target.pending_founder();
        if founder.is_some_and(|founder| !group.voters.iter().eq([&founder.member])) {
            return None;
        }
        let lingers = target.voters.iter().copied().collect::<BTreeSet<_>>() == group.voters
            && group.learners.iter().any(|&id| !target.targets(id));
        let now = self.group.monotonic();
        let mut progress = self.progress(state, target);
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
        if step == MoveStep::Wait {
            // Members that have yet to answer for this step.
            let awaited = target.holders.iter().copied();
            let is_awaited = |id: &u64| !progress.complete.contains(id) || !target.targets(*id);
            let reports = self.opened.routes.reports();
            reports.hurry(awaited.filter(is_awaited));
        }
        (step != MoveStep::Reached || target.is_moving()).then_some((step, target.generation))
    }

    fn progress(&self, state: &GroupState, target: &ShardPlacement) -> MoveProgress {
        let (group, me) = (&self.group, self.group.node_id());
        let mut progress = MoveProgress {
            leader: me,
            opened: [me].into(),
            current: [me].into(),
            complete: [me].into(),
            serving: BTreeSet::new(),
            cut_off: BTreeSet::new(),
        };
        let route = self.opened.routes.get(group.shard());
        let (matched, entry) = (
            group.group().matched(),
            state.entry.map_or(0, |id| id.index()),
        );
        for &id in &target.holders {
            let behind = entries_behind(group, &self.opened.peers, id);
            if behind.is_some_and(|behind| behind <= CAUGHT_UP_ENTRIES) {
                progress.current.insert(id);
            }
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
            if report.holds_data && has_entry {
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

    async fn change(&self, term: u64, state: &GroupState, step: ReconcileStep) -> io::Result<()> {
        if !state.is_committed {
            return Ok(());
        }
        tracing::info!(shard = self.group.shard(), %step, "changing a shard's members");
        let unchanged = [
            Precondition::CommittedLeaderId {
                committed_leader_id: CommittedLeaderId::new(term),
            },
            Precondition::LastMembershipLogId {
                last_membership_log_id: state.entry,
            },
        ];
        let (change, retain) = step.into_change();
        let raft = self.group.raft();
        let changed = raft.change_membership_if(change, retain, unchanged).await;
        changed.map(drop).map_err(io::Error::other)
    }

    async fn mark_placed(&self, term: u64, state: &GroupState, generation: u64) -> io::Result<()> {
        let group = &self.group;
        // A later leader is then elected after the map was read, and reads no older target.
        let is_confirmed = group.confirm_leadership().await.is_ok() && group.term() == term;
        let entry = state.entry.map_or(0, |id| id.index());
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
