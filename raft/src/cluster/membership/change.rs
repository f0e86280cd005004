//! Accepts operators' membership changes on any node, runs them on the leader and waits for them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use holdfast_proto::{
    ShardId,
    peer::{
        AdmitMember, ChangeMemberRequest, DrainRequest, ForgetMember, Joined, Member, NodeState,
        Outcome, PromoteMember, RemoveMember, RosterRecord, ShardMap, change_member_request,
        command::Op, outcome,
    },
    reason, v1,
};

use super::{members_of, rules};
use crate::{
    cluster::{
        bootstrap::discovery,
        concurrent::try_concurrently,
        leaders::LeaderBalancer,
        lineage::source,
        local::{LocalNode, OpenReplicas},
        placement::request::{self, Removal},
        propose::{CHANGE_TIMEOUT, propose, unexpected},
        reports::{
            caught_up::{CAUGHT_UP_ENTRIES, entries_behind},
            holders, request_report,
        },
        succession,
    },
    error::{ChangeError, WriteError},
    replica::{ReadRequirement, Replica},
    route::HeldReplicas,
    runtime::clock::Deadline,
    transport::{CallError, Peers},
};

const POLL_EVERY: Duration = Duration::from_millis(50);
const GREETING_TIMEOUT: Duration = Duration::from_secs(2);
/// Short enough for the response to reach a client before its deadline.
const EMPTIED_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a promotion waits for the shards that the member is still copying.
const COPY_TIMEOUT: Duration = Duration::from_secs(2);
const SUSPEND_TIMEOUT: Duration = Duration::from_secs(1);

/// A membership change requested by an operator.
#[derive(Debug, Clone)]
pub(crate) enum MemberChange {
    Add(Member),
    Promote(String),
    Remove {
        name: String,
        /// If set, removes the member only if it has this ID.
        id: Option<u64>,
        /// With placement, does not wait for the member's replicas to move.
        is_forced: bool,
    },
    SetPlacement(v1::SetPlacementRequest),
    TransferLeader(String),
    /// Goes to every member, not to a leader.
    SuspendBalancing,
}

impl TryFrom<Option<change_member_request::Change>> for MemberChange {
    type Error = &'static str;

    fn try_from(change: Option<change_member_request::Change>) -> Result<Self, Self::Error> {
        match change.ok_or("the change is missing")? {
            change_member_request::Change::Add(member) => Ok(Self::Add(member)),
            change_member_request::Change::Promote(name) => Ok(Self::Promote(name)),
            change_member_request::Change::Remove(name) => Ok(Self::Remove {
                name,
                id: None,
                is_forced: false,
            }),
            change_member_request::Change::RemoveMember(RemoveMember { name, id, force }) => {
                let id = (id != 0 || !force).then_some(id);
                Ok(Self::Remove {
                    name,
                    id,
                    is_forced: force,
                })
            }
            change_member_request::Change::SetPlacement(request) => Ok(Self::SetPlacement(request)),
            change_member_request::Change::TransferLeaderTo(name) => Ok(Self::TransferLeader(name)),
            change_member_request::Change::SuspendBalancing(_) => Ok(Self::SuspendBalancing),
        }
    }
}

impl From<MemberChange> for change_member_request::Change {
    fn from(change: MemberChange) -> Self {
        match change {
            MemberChange::Add(member) => Self::Add(member),
            MemberChange::Promote(name) => Self::Promote(name),
            MemberChange::Remove {
                name,
                id: None,
                is_forced: false,
            } => Self::Remove(name),
            MemberChange::Remove {
                name,
                id,
                is_forced,
            } => Self::RemoveMember(RemoveMember {
                name,
                id: id.unwrap_or(0),
                force: is_forced,
            }),
            MemberChange::SetPlacement(request) => Self::SetPlacement(request),
            MemberChange::TransferLeader(name) => Self::TransferLeaderTo(name),
            MemberChange::SuspendBalancing => Self::SuspendBalancing(true),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct ChangeOutcome {
    pub(crate) id: u64,
    /// The name of the new leader, after a transfer.
    pub(crate) leader: String,
    pub(crate) placement: Option<v1::SetPlacementResponse>,
}

/// The response to a join request: admitted, or redirected to the leader's address.
pub(crate) enum Admission {
    Here(Box<Joined>),
    AskLeader(String),
}

pub(crate) struct ChangeCoordinator {
    local: Arc<LocalNode>,
    balancer: Arc<LeaderBalancer>,
    /// Serialises changes to the voters, so that each sees the result of the previous one.
    changing: tokio::sync::Mutex<()>,
}

// ---- on any node ----

impl ChangeCoordinator {
    pub(crate) fn new(local: Arc<LocalNode>, balancer: Arc<LeaderBalancer>) -> Self {
        Self {
            local,
            balancer,
            changing: tokio::sync::Mutex::default(),
        }
    }

    /// Admits a node as a learner: verifies its identity with a `Hello`, which also gives it the
    /// cluster's address, and assigns it an ID.
    pub(crate) async fn add(&self, name: &str, peer_address: &str) -> Result<u64, ChangeError> {
        let answer = discovery::greet(&self.local, peer_address, GREETING_TIMEOUT).await;
        let answer = answer
            .ok_or_else(|| ChangeError::Refused(format!("no node responds at {peer_address}")))?;
        let found = answer.self_.clone().unwrap_or_default();
        if found.name != name {
            return Err(ChangeError::Refused(format!(
                "the node at {peer_address} is `{}`, not `{name}`",
                found.name
            )));
        }
        if answer.state() == NodeState::Formed
            && Some(&answer.cluster_id) != self.local.cluster_id().as_ref()
        {
            return Err(ChangeError::Refused(format!(
                "the node at {peer_address} belongs to another cluster"
            )));
        }
        if let Some(why) = self.local.why_too_old(answer.supported_feature_level) {
            return Err(ChangeError::Refused(why));
        }
        if let Some(why) = self.local.why_needs_disk(&found) {
            return Err(ChangeError::Refused(why));
        }
        // A known member has moved. Using its new address at once may allow a leader to be elected.
        if let Some(peers) = self.local.peers()
            && let Some(known) = peers.member(found.id)
            && known.incarnation == found.incarnation
        {
            peers.roster().meet(&found, answer.session);
        }
        Ok(self.run(0, MemberChange::Add(found)).await?.id)
    }

    /// Asks a node to drain and stop.
    pub(crate) async fn drain(&self, name: &str, deadline: &Deadline) -> Result<(), ChangeError> {
        if name.is_empty() || name == self.local.options().name {
            self.local.ask_to_drain();
            return Ok(());
        }
        let unknown = || ChangeError::NoMember(name.to_owned());
        let peers = self.local.peers().ok_or_else(unknown)?;
        let members = peers.members();
        let member = members.iter().find(|member| member.name == name);
        let header = peers.header(member.ok_or_else(unknown)?.id, 0);
        let call = peers.call(header, deadline, DrainRequest::default()).await;
        let failed =
            |error| ChangeError::Refused(format!("`{name}` could not be drained: {error}"));
        call.map(|_| ()).map_err(failed)
    }

    /// Transfers the leadership of every shard, and suspends balancing. Returns the name of shard
    /// 0's new leader.
    pub(crate) async fn transfer_leader(&self, to: &str) -> Result<String, ChangeError> {
        // Shard 0 goes first, so that a refused request does not suspend balancing.
        let leader = self.transfer_shard(0, to).await?;
        let shards = self.local.shards();
        if shards > 1 {
            self.suspend_balancing().await;
            let moved = (1..shards).filter(|&shard| self.can_lead(shard, to));
            try_concurrently(moved.map(|shard| self.transfer_shard(shard, to))).await?;
        }
        Ok(leader)
    }

    /// Returns false if the map does not make the member `name` a voter of the shard.
    fn can_lead(&self, shard: ShardId, name: &str) -> bool {
        let roster = self.local.first().map(|first| first.state().roster());
        let roster = roster.unwrap_or_default();
        let placement = roster.placement.as_ref().and_then(|map| map.shard(shard));
        let member = roster.members.iter().find(|member| member.name == name);
        placement.zip(member).is_none_or(|(placement, member)| {
            placement.voters.contains(&member.id) && placement.placed_voters.contains(&member.id)
        })
    }

    async fn transfer_shard(&self, shard: ShardId, to: &str) -> Result<String, ChangeError> {
        let deadline = self.local.clock().deadline(CHANGE_TIMEOUT);
        loop {
            let transfer = MemberChange::TransferLeader(to.into());
            let leader = self.run(shard, transfer).await?.leader;
            if to.is_empty() || leader == to {
                return Ok(leader);
            }
            // If a third voter won the election, repeat the transfer from that voter.
            if deadline.has_passed() {
                return Err(ChangeError::Refused(format!(
                    "`{leader}` was elected instead of `{to}`"
                )));
            }
        }
    }

    /// Suspends balancing on all members. Failures are ignored: a member that is unreachable leads
    /// nothing, and one that does not know the request does not balance.
    async fn suspend_balancing(&self) {
        self.balancer.suspend_balancing();
        let Some(peers) = self.local.peers() else {
            return;
        };
        let deadline = peers.clock().deadline(SUSPEND_TIMEOUT);
        let mut others = peers.members();
        others.retain(|member| member.id != peers.identity().node_id);
        let requests = others.iter().map(|member| {
            let request = ChangeMemberRequest {
                header: None,
                change: Some(MemberChange::SuspendBalancing.into()),
            };
            peers.call(peers.header(member.id, 0), &deadline, request)
        });
        join_all(requests).await;
    }

    /// Runs a change on the shard's leader. Roster changes go to shard 0.
    pub(crate) async fn run(
        &self,
        shard: ShardId,
        change: MemberChange,
    ) -> Result<ChangeOutcome, ChangeError> {
        // A superseded sole voter could still commit the change.
        if succession::successor(&self.local).is_some()
            && let Some(why) = self.local.why_retired()
        {
            return Err(ChangeError::Refused(why));
        }
        let deadline = self.local.clock().deadline(CHANGE_TIMEOUT);
        loop {
            let route = self
                .local
                .opened()
                .and_then(|opened| opened.routes.get(shard));
            let (Some(peers), Some(route)) = (self.local.peers(), route) else {
                return Err(ChangeError::Write(WriteError::NoLeader));
            };
            match route.leader() {
                Some(leader) if leader.is_self => return self.run_here(shard, change).await,
                Some(leader) => return ask_leader(&peers, shard, leader.id, change).await,
                None if deadline.has_passed() => {
                    return Err(ChangeError::Write(WriteError::NoLeader));
                }
                None => tokio::time::sleep(POLL_EVERY).await,
            }
        }
    }
}

async fn ask_leader(
    peers: &Peers,
    shard: ShardId,
    leader: u64,
    change: MemberChange,
) -> Result<ChangeOutcome, ChangeError> {
    let request = ChangeMemberRequest {
        header: None,
        change: Some(change.into()),
    };
    let deadline = peers.clock().deadline(CHANGE_TIMEOUT);
    let call = peers.call(peers.header(leader, shard), &deadline, request);
    let answer = call.await.map_err(|error| match error {
        CallError::NeverSent(_) => WriteError::Unreachable,
        error => WriteError::Unknown(error.to_string()),
    })?;
    if !answer.reason.is_empty() {
        return Err(ChangeError::Remote {
            reason: answer.reason,
            message: answer.message,
        });
    }
    Ok(ChangeOutcome {
        id: answer.id,
        leader: answer.leader,
        placement: answer.placement,
    })
}

// ---- on the leader ----

impl ChangeCoordinator {
    /// Assigns an ID to a joining node if this node leads shard 0, and redirects it otherwise.
    pub(crate) async fn admit(&self, member: Member) -> Result<Admission, ChangeError> {
        let (Some(peers), Some(first)) = (self.local.peers(), self.local.first()) else {
            return Err(WriteError::NoLeader.into());
        };
        let leader = first.leader().ok_or(WriteError::NoLeader)?;
        if !leader.is_self {
            let leader = peers.member(leader.id).ok_or(WriteError::NoLeader)?;
            return Ok(Admission::AskLeader(leader.peer_address));
        }
        let id = self.admit_here(first, &peers, member).await?;
        let identity = peers.identity();
        let cluster = self.local.identity().record().cluster.unwrap_or_default();
        let (pending, confirmed) = source::split(&cluster.predecessors);
        Ok(Admission::Here(Box::new(Joined {
            cluster_id: identity.cluster_id.clone(),
            epoch: identity.epoch,
            shards: self.local.shards(),
            node_id: id,
            roster: Some(RosterRecord::clone(&first.state().roster())),
            predecessors: confirmed.to_vec(),
            pending_predecessors: pending.to_vec(),
            hash_tags: cluster.hash_tags,
            redis_slots: cluster.redis_slots,
        })))
    }

    /// Admits a node. A volatile node replaces a volatile member of the same name.
    async fn admit_here(
        &self,
        first: &Replica,
        peers: &Peers,
        member: Member,
    ) -> Result<u64, ChangeError> {
        let replaced = peers
            .members()
            .into_iter()
            .find(|known| known.volatile && member.volatile && known.name == member.name);
        let Some(replaced) = replaced.filter(|known| known.incarnation != member.incarnation)
        else {
            return admit(first, member).await;
        };
        let _one = self.changing.lock().await;
        wait_for_read_index(first).await?;
        self.may_remove(first, &replaced).await?;
        tracing::info!(
            name = member.name,
            id = replaced.id,
            "replacing a member that restarted without data"
        );
        admit(first, member).await
    }

    pub(crate) async fn run_here(
        &self,
        shard: ShardId,
        change: MemberChange,
    ) -> Result<ChangeOutcome, ChangeError> {
        let group = self.local.replica(shard).ok_or(WriteError::NoLeader)?;
        let opened = self.local.opened().ok_or(WriteError::NoLeader)?;
        let first = opened.routes.first();
        match change {
            MemberChange::Add(member) => {
                // An emptied member must not be removed after its admission has succeeded.
                let _one = if request::is_leaving(opened, member.id) {
                    Some(self.changing.lock().await)
                } else {
                    None
                };
                let id = admit(first, member).await?;
                request::cancel_removal(opened, id).await?;
                Ok(changed(id))
            }
            MemberChange::Promote(name) => {
                // Two changes that each leave a quorum may together leave none, so the second must
                // see the result of the first.
                let _one = self.changing.lock().await;
                wait_for_read_index(first).await?;
                self.promote(opened, &name).await.map(changed)
            }
            MemberChange::Remove {
                name,
                id,
                is_forced,
            } => {
                let removed = self.remove(opened, &name, id, is_forced);
                Box::pin(removed).await.map(changed)
            }
            MemberChange::SetPlacement(placement) => {
                let _one = self.changing.lock().await;
                wait_for_read_index(first).await?;
                let planned = request::set_placement(&self.local, opened, placement);
                Ok(ChangeOutcome {
                    placement: Some(Box::pin(planned).await?),
                    ..ChangeOutcome::default()
                })
            }
            MemberChange::TransferLeader(name) => self.transfer(&group, &name).await,
            MemberChange::SuspendBalancing => {
                self.balancer.suspend_balancing();
                Ok(ChangeOutcome::default())
            }
        }
    }

    fn find(&self, first: &Replica, name: &str) -> Result<Member, ChangeError> {
        let mut members = members_of(&self.local, first).into_iter();
        let found = members.find(|member| member.name == name);
        found.ok_or_else(|| ChangeError::NoMember(name.into()))
    }

    async fn promote(&self, opened: &OpenReplicas, name: &str) -> Result<u64, ChangeError> {
        let first = opened.routes.first();
        let member = self.find(first, name)?;
        if member.learner_only {
            return Err(ChangeError::Refused(format!(
                "`{name}` has `node.role: learner` and cannot become a voter"
            )));
        }
        let peers = self.local.peers().ok_or(WriteError::NoLeader)?;
        let behind = entries_behind(first, &peers, member.id);
        if !first.voters().contains(&member.id)
            && behind.is_none_or(|behind| behind > CAUGHT_UP_ENTRIES)
        {
            return Err(ChangeError::Refused(format!(
                "`{name}` has not caught up yet; promote it once it has"
            )));
        }
        let promote = PromoteMember {
            id: member.id,
            instead_of: 0,
        };
        propose(first, Op::PromoteMember(promote)).await?;
        request::cancel_removal(opened, member.id).await?;
        let votes = |group: &Replica| group.settled_voters().contains(&member.id);
        // A copy may take hours, and each shard adds the voter by itself afterwards.
        let votes_and_copies = async {
            loop {
                tokio::time::sleep(COPY_TIMEOUT).await;
                if votes(first) && !holders::has_its_shards(opened, member.id).await {
                    break;
                }
            }
        };
        tokio::select! {
            biased;
            done = self.wait_until(votes) => done?,
            () = votes_and_copies => {}
        }
        Ok(member.id)
    }

    async fn remove(
        &self,
        opened: &OpenReplicas,
        name: &str,
        wanted: Option<u64>,
        is_forced: bool,
    ) -> Result<u64, ChangeError> {
        let first = opened.routes.first();
        let one = self.changing.lock().await;
        wait_for_read_index(first).await?;
        let id = match (self.find(first, name), wanted) {
            // The member is already gone, and another one has its name.
            (Ok(member), Some(id)) if member.id != id => id,
            (Ok(member), _) => {
                if !is_forced
                    && let Removal::OnceEmpty =
                        request::prepare_removal(&self.local, opened, &member).await?
                {
                    // The controller needs the lock to remove the member.
                    drop(one);
                    return await_emptied(first, member.id).await;
                }
                self.forget(first, &member).await?;
                member.id
            }
            // Already out of the roster, but not of every group. A repeated command waits for that.
            (Err(error), _) => {
                let groups = self.roster_groups();
                let id = groups.iter().find_map(|it| it.group().node_named(name));
                id.ok_or(error)?
            }
        };
        tokio::select! {
            biased;
            removed = self.wait_until_removed(id) => removed?,
            () = confirm_own_removal(opened, name), if id == first.node_id() => {}
        }
        Ok(id)
    }

    /// Removes a member that has given up its replicas, unless its removal was cancelled meanwhile.
    pub(crate) async fn remove_emptied(self: Arc<Self>, member: Member) -> Result<(), ChangeError> {
        let opened = self.local.until_opened().await;
        let first = opened.routes.first();
        let _one = self.changing.lock().await;
        wait_for_read_index(first).await?;
        let roster = first.state().roster();
        let is_emptied =
            |map: &ShardMap| map.leaving.contains(&member.id) && map.held_by(member.id) == 0;
        if !roster.placement.as_ref().is_some_and(is_emptied) {
            return Ok(());
        }
        self.forget(first, &member).await?;
        self.wait_until_removed(member.id).await
    }

    async fn forget(&self, first: &Replica, member: &Member) -> Result<(), ChangeError> {
        self.may_remove(first, member).await?;
        let forget = Op::ForgetMember(ForgetMember { id: member.id });
        propose(first, forget).await.map(drop)
    }

    async fn wait_until_removed(&self, id: u64) -> Result<(), ChangeError> {
        self.wait_until(|group| {
            let voters = group.voters().into_iter().chain(group.settled_voters());
            // A node that removes itself may hear of the result only from a peer's verdict.
            let has_retired = id == group.node_id() && self.local.is_retired();
            has_retired || !voters.chain(group.learners()).any(|member| member == id)
        })
        .await
    }

    /// Checks that the removal leaves each group a quorum and the data. It probes the voters, because
    /// a recent heartbeat may be from one that has just died.
    async fn may_remove(&self, first: &Replica, member: &Member) -> Result<(), ChangeError> {
        let members = members_of(&self.local, first);
        let peers = self.local.peers().ok_or(WriteError::NoLeader)?;
        let groups = self.roster_groups();
        let voters = groups.iter().map(|it| BTreeSet::from_iter(it.voters()));
        let affected: Vec<_> = voters.filter(|it| it.contains(&member.id)).collect();
        if affected.is_empty() {
            return Ok(());
        }
        let probes = members.iter().map(|member| {
            let report = request_report(&self.local, &peers, member);
            async move { Some((member.id, report.await?)) }
        });
        let mut reports: BTreeMap<_, _> = join_all(probes).await.into_iter().flatten().collect();
        let alive = reports.keys().copied().collect();
        // Voters that are no longer in the roster are leaving too.
        let stays =
            |voter: &u64| *voter != member.id && members.iter().any(|member| member.id == *voter);
        let keeps_quorum = |voters: &BTreeSet<u64>| {
            let removed = voters.iter().copied().filter(|it| !stays(it)).collect();
            rules::may_remove(voters, &alive, &removed, &member.name).map_err(ChangeError::Refused)
        };
        // Shard 0 comes first, because its refusal names the usual cause.
        affected.iter().take(1).try_for_each(keeps_quorum)?;
        reports.retain(|id, _| stays(id) && first.voters().contains(id));
        let shards = groups.iter().map(|group| group.shard());
        rules::keeps_every_shard(shards, &reports, &member.name).map_err(ChangeError::Refused)?;
        affected.iter().try_for_each(keeps_quorum)
    }

    /// Returns the groups that have the roster's members. With placement, that is only shard 0.
    fn roster_groups(&self) -> HeldReplicas {
        match self
            .local
            .opened()
            .filter(|opened| opened.routes.is_placed())
        {
            Some(opened) => Arc::new([opened.routes.first().clone()]),
            None => self.local.held(),
        }
    }

    async fn wait_until(&self, done: impl Fn(&Replica) -> bool) -> Result<(), ChangeError> {
        let all_done = async {
            while !self.roster_groups().iter().all(|replica| done(replica)) {
                tokio::time::sleep(POLL_EVERY).await;
            }
        };
        tokio::time::timeout(CHANGE_TIMEOUT, all_done)
            .await
            .map_err(|_| ChangeError::Unfinished)
    }

    /// Transfers leadership and returns the new leader, which is another voter if that one won.
    async fn transfer(&self, group: &Replica, name: &str) -> Result<ChangeOutcome, ChangeError> {
        let first = self.local.first().ok_or(WriteError::NoLeader)?;
        let to = if name.is_empty() {
            None
        } else {
            Some(self.find(first, name)?.id)
        };
        let leader = group
            .leader()
            .filter(|leader| leader.is_self)
            .ok_or(WriteError::NoLeader)?;
        let id = if to == Some(leader.id) {
            leader.id
        } else if to.is_some_and(|to| !group.voters().contains(&to)) {
            return Err(ChangeError::Refused(format!("`{name}` is not a voter")));
        } else {
            group
                .hand_over(to)
                .await
                .ok_or_else(|| ChangeError::Refused("no other voter could take over".into()))?
        };
        let members = members_of(&self.local, first);
        let leader = members.into_iter().find(|member| member.id == id);
        Ok(ChangeOutcome {
            id,
            leader: leader.map(|member| member.name).unwrap_or_default(),
            placement: None,
        })
    }
}

fn changed(id: u64) -> ChangeOutcome {
    ChangeOutcome {
        id,
        ..ChangeOutcome::default()
    }
}

/// Returns if shard 0's next leader confirms this node's removal. The groups do not send a learner the entry
/// that drops it, so this node would notice only after a timeout.
async fn confirm_own_removal(opened: &OpenReplicas, name: &str) {
    let first = opened.routes.first();
    let removal = MemberChange::Remove {
        name: name.to_owned(),
        id: Some(first.node_id()),
        is_forced: false,
    };
    loop {
        if let Some(leader) = first.leader().filter(|leader| !leader.is_self) {
            let response = ask_leader(&opened.peers, 0, leader.id, removal.clone()).await;
            if response
                .err()
                .is_none_or(|it| it.reason() == reason::NO_MEMBER)
            {
                return;
            }
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

/// Waits briefly for the removal of a member that is giving up its replicas.
async fn await_emptied(first: &Replica, id: u64) -> Result<u64, ChangeError> {
    let deadline = first.deadline(EMPTIED_TIMEOUT);
    while !first.group().has_released(id) {
        if deadline.has_passed() {
            return Err(ChangeError::Unfinished);
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
    Ok(id)
}

/// Waits for a ReadIndex round. A new leader may not have applied its predecessor's changes yet.
async fn wait_for_read_index(first: &Replica) -> Result<(), ChangeError> {
    first
        .wait_until_seen(
            &ReadRequirement::Everything,
            CHANGE_TIMEOUT,
            &first.deadline(CHANGE_TIMEOUT),
        )
        .await
        .map_err(|_| WriteError::NoLeader.into())
}

async fn admit(first: &Replica, member: Member) -> Result<u64, ChangeError> {
    let admit = AdmitMember {
        member: Some(member),
    };
    match propose(first, Op::AdmitMember(admit)).await? {
        Outcome {
            result: Some(outcome::Result::Admitted(admitted)),
        } => Ok(admitted.id),
        other => Err(unexpected(other)),
    }
}
