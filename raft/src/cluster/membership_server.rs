//! The gRPC service for bootstrap, joins and membership changes, served on the peer listener.

use std::sync::Arc;

use holdfast_proto::{
    SlotRule, feature_level,
    peer::{
        AcceptRequest, AcceptResponse, ChangeMemberRequest, ChangeMemberResponse, ClusterRecord,
        DrainRequest, DrainResponse, HelloRequest, HelloResponse, JoinRequest, JoinResponse,
        Member, NodeState, Predecessor, ReportRequest, ReportResponse, join_response,
        membership_service_server::MembershipService,
    },
};
use tonic::{Request, Response, Status};

use super::{
    bootstrap::{Bootstrap, discovery::state_of},
    foreign,
    lineage::source,
    local::LocalNode,
    membership::{Admission, ChangeCoordinator, HelloExchange, MemberChange},
    reports,
    succession::{self, rivals},
};
use crate::transport::Peers;

#[derive(Clone)]
pub struct MembershipServer {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) bootstrap: Arc<Bootstrap>,
    pub(crate) changes: Arc<ChangeCoordinator>,
    pub(crate) contact: Arc<HelloExchange>,
}

impl MembershipServer {
    fn peers(&self) -> Result<Arc<Peers>, Status> {
        let not_formed = || Status::unavailable("this node does not belong to a cluster yet");
        self.local.peers().ok_or_else(not_formed)
    }

    /// Returns the reason why `caller` cannot become a member, or an empty string.
    fn refusal(&self, caller: &Member) -> String {
        let Some(peers) = self.local.peers() else {
            return String::new();
        };
        if let Some(why) = self.local.why_needs_disk(caller) {
            return why;
        }
        let members = peers.members();
        let taken = members.iter().find(|member| {
            member.incarnation != caller.incarnation
                && (member.name == caller.name || member.peer_address == caller.peer_address)
                && !is_replaced(member, caller)
        });
        let Some(member) = taken else {
            return String::new();
        };
        let options = self.local.options();
        let refusal = format!(
            "`{}` at {} is already a member with a different data directory; if that data is lost, run `holdfast member replace {}` on another member, such as `{}` (--endpoints {})",
            member.name, member.peer_address, member.name, options.name, options.client_address
        );
        if peers.is_news(&refusal) {
            tracing::warn!(name = caller.name, address = caller.peer_address, %refusal, "a node was refused");
        }
        refusal
    }

    /// Returns the reason for refusing the sender of a `Hello`, or an empty string.
    fn hello_refusal(&self, caller: &HelloRequest, cluster: &ClusterRecord) -> String {
        let cluster_id = cluster.cluster_id.as_str();
        let member = caller.self_.clone().unwrap_or_default();
        if caller.state() != NodeState::Formed {
            return self.refusal(&member);
        }
        if caller.cluster_id == cluster_id {
            return String::new();
        }
        let (name, theirs) = (&member.name, &caller.cluster_id);
        let lineage = caller.lineage.as_ref();
        foreign::meet(&self.local, &member.peer_address, theirs, lineage);
        let (pending, confirmed) = source::split(&cluster.predecessors);
        let is_theirs = |old: &Predecessor| old.cluster_id == *theirs;
        let known_rivals = rivals::current(&self.local);
        let refusal = if confirmed.iter().any(is_theirs) {
            format!(
                "`{name}` belongs to cluster {theirs}, which a recovery replaced with cluster {cluster_id}"
            )
        } else if pending.iter().any(is_theirs) {
            format!(
                "`{name}` belongs to cluster {theirs}, from which cluster {cluster_id} was recovered. It is fenced unless the recovery turns out to have run on a copy"
            )
        } else if known_rivals.iter().any(|rival| rival.cluster_id == *theirs) {
            rivals::describe(&self.local, theirs)
        } else {
            // Both sides log this, so it must not tell either to give way.
            format!(
                "cluster ID mismatch: `{}` belongs to cluster {cluster_id}, and `{name}` to {theirs}. If the clusters are meant to be separate, correct their addresses and `cluster.discover`. Otherwise choose one to keep, and start the other's nodes with empty data directories",
                self.local.options().name
            )
        };
        if self
            .local
            .peers()
            .is_some_and(|peers| peers.is_news(&refusal))
        {
            tracing::warn!(name = member.name, address = member.peer_address, %refusal, "a node was refused");
        }
        refusal
    }
}

/// Returns true if `caller` is a volatile member that restarted with a new incarnation.
fn is_replaced(member: &Member, caller: &Member) -> bool {
    member.volatile && caller.volatile && member.name == caller.name
}

holdfast_proto::serve! {
    impl MembershipService for MembershipServer {
        fn hello(HelloRequest) -> HelloResponse;
        fn accept(AcceptRequest) -> AcceptResponse;
        fn join(JoinRequest) -> JoinResponse;
        fn change_member(ChangeMemberRequest) -> ChangeMemberResponse;
        fn report(ReportRequest) -> ReportResponse;
        fn drain(DrainRequest) -> DrainResponse;
    }
}

impl MembershipServer {
    async fn hello(
        &self,
        request: Request<HelloRequest>,
    ) -> Result<Response<HelloResponse>, Status> {
        let caller = request.into_inner();
        let source_is_live = succession::handle_request(&self.local, &caller).await;
        let successor = succession::announcement(&self.local);
        let is_former_member = successor
            .as_ref()
            .is_some_and(|successor| successor.replaces.contains(&caller.cluster_id));
        if self.local.is_closing() || self.local.is_retired() {
            if !is_former_member {
                return Err(Status::unavailable(
                    "this node is not an active member of a cluster",
                ));
            }
            return Ok(Response::new(HelloResponse {
                successor,
                ..Default::default()
            }));
        }
        self.bootstrap.invite(&caller);
        let record = self.local.identity().record();
        let state = state_of(&record);
        let (cluster_id, refusal) = match record.cluster {
            Some(cluster) => {
                let refusal = self.hello_refusal(&caller, &cluster);
                (cluster.cluster_id, refusal)
            }
            None => Default::default(),
        };
        let is_colleague = caller.state() == NodeState::Formed && state == NodeState::Formed;
        let verdict = if is_colleague && refusal.is_empty() && !caller.is_probe {
            Some(self.contact.judge(&caller).await)
        } else {
            None
        };
        let (peers, slot_rule) = (self.local.peers(), self.local.configured_slot_rule());
        Ok(Response::new(HelloResponse {
            self_: Some(self.local.myself()),
            state: state.into(),
            cluster_id,
            expect: self.local.expected_voters(),
            sees: self.bootstrap.sees(),
            formation: record.accepted,
            refusal,
            session: self.local.session(),
            roster: peers.map(|peers| peers.roster().snapshot()),
            standing: verdict
                .as_ref()
                .map_or(0, |verdict| verdict.standing.into()),
            standing_reason: verdict.map(|verdict| verdict.reason).unwrap_or_default(),
            feature_level: self.local.feature_limit().advertised(),
            supported_feature_level: feature_level::LATEST,
            supports_first_revision: true,
            hash_tags: slot_rule.uses_hash_tags(),
            redis_slots: slot_rule == SlotRule::Redis,
            successor,
            lineage: succession::lineage(&self.local),
            source_is_live,
            copies: record.copies,
            placement: *self.local.configured_placement().lock(),
        }))
    }

    async fn accept(
        &self,
        request: Request<AcceptRequest>,
    ) -> Result<Response<AcceptResponse>, Status> {
        let request = request.into_inner();
        let formation = request
            .formation
            .ok_or_else(|| Status::invalid_argument("the bootstrap proposal is missing"))?;
        let accepted = self.bootstrap.accept(&formation, request.proposer);
        let accepted = accepted.map_err(|error| {
            Status::unavailable(format!("cannot persist the bootstrap proposal: {error}"))
        })?;
        Ok(Response::new(AcceptResponse {
            accepted: accepted.is_ok(),
            refusal: accepted.err().unwrap_or_default().into(),
        }))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let request = request.into_inner();
        let member = request
            .member
            .ok_or_else(|| Status::invalid_argument("the member is missing"))?;
        let refusal = self.refusal(&member);
        let result = if !refusal.is_empty() {
            join_response::Result::Refusal(refusal)
        } else if let Some(why) = self.local.why_too_old(request.feature_level) {
            join_response::Result::Refusal(why)
        } else {
            let members = self
                .local
                .peers()
                .map(|it| it.members())
                .unwrap_or_default();
            let is_restart = members.iter().any(|known| is_replaced(known, &member));
            match self.changes.admit(member).await {
                Ok(Admission::Here(joined)) => join_response::Result::Joined(*joined),
                Ok(Admission::AskLeader(address)) => {
                    join_response::Result::LeaderPeerAddress(address)
                }
                Err(error) if is_restart => join_response::Result::Refusal(format!(
                    "{error}. A node on the memory engine rejoins only while the other voters have a quorum. If too many have restarted for that, restart the remaining members too, such as `{}`: all then form a new, empty cluster",
                    self.local.options().name
                )),
                Err(error) => join_response::Result::Refusal(error.to_string()),
            }
        };
        Ok(Response::new(JoinResponse {
            result: Some(result),
        }))
    }

    async fn change_member(
        &self,
        request: Request<ChangeMemberRequest>,
    ) -> Result<Response<ChangeMemberResponse>, Status> {
        let request = request.into_inner();
        let peers = self.peers()?;
        let shard = peers.check(request.header.as_ref())?.shard;
        let change = MemberChange::try_from(request.change).map_err(Status::invalid_argument)?;
        let mut response = ChangeMemberResponse::default();
        match self.changes.run_here(shard, change).await {
            Ok(changed) => {
                (response.id, response.leader) = (changed.id, changed.leader);
                response.placement = changed.placement;
            }
            Err(error) => {
                response.reason = error.reason().to_owned();
                response.message = error.to_string();
            }
        }
        response.header = Some(peers.reply(None));
        Ok(Response::new(response))
    }

    async fn report(
        &self,
        request: Request<ReportRequest>,
    ) -> Result<Response<ReportResponse>, Status> {
        let request = request.into_inner();
        self.peers()?.check(request.header.as_ref())?;
        let mut response = if request.routes_only {
            reports::report_routes(&self.local)
        } else {
            reports::report(&self.local)
        };
        if request.measures_unevictable {
            reports::unevictable::add_to(&mut response, &self.local).await;
        }
        Ok(Response::new(response))
    }

    async fn drain(
        &self,
        request: Request<DrainRequest>,
    ) -> Result<Response<DrainResponse>, Status> {
        let peers = self.peers()?;
        peers.check(request.into_inner().header.as_ref())?;
        self.local.ask_to_drain();
        Ok(Response::new(DrainResponse {
            header: Some(peers.reply(None)),
        }))
    }
}
