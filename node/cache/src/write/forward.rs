//! Forwards Sets to a leader whose policies differ from this node's, as during a rolling change of the
//! configuration. The leader's policies then decide the value's times and its size limit.

use futures::future::join_all;
use holdfast_error::{Error, error_of};
use holdfast_policy::rules::Rules;
use holdfast_proto::{Token, peer::ForwardSetRequest, reason, v1};
use holdfast_raft::{CallError, Deadline, Leader, Route};
use holdfast_request::Call;

use super::{Mutation, WriteOrder, WritePath, WriteResult, single_result};
use crate::Acknowledged;

impl WritePath {
    /// Commits a Set that another node forwarded. It is not forwarded again.
    pub async fn set_for_peer(
        &self,
        request: v1::SetRequest,
        call: &Call,
    ) -> Result<v1::SetResponse, Error> {
        let replica = self.router.route(&request.key).and_then(Route::local);
        if replica.is_none_or(|replica| replica.leads().is_none()) {
            return Err(Error::no_leader().not_applied());
        }
        let rules = self.rules.load_full();
        let results = self.commit(vec![Mutation::Set(request)], &rules, &call.deadline);
        single_result(results.await)
            .map(|written| Acknowledged::<v1::SetResponse>::from(written).response)
    }

    /// Returns whether one of the mutations is a Set that must be forwarded.
    pub(super) fn needs_leader_policies(&self, mutations: &[Mutation], rules: &Rules) -> bool {
        let mut checked = Vec::new();
        mutations.iter().any(|mutation| {
            let Mutation::Set(set) = mutation else {
                return false;
            };
            let route = self.router.route(&set.key);
            let Some(route) = route.filter(|route| !checked.contains(&route.shard())) else {
                return false;
            };
            checked.push(route.shard());
            self.leader_with_other_policies(route, rules).is_some()
        })
    }

    fn leader_with_other_policies(&self, route: &Route, rules: &Rules) -> Option<Leader> {
        if let Some(replica) = route.local() {
            return self.refresher.judged_by(&replica, rules);
        }
        let leader = route.leader()?;
        (route.policy_hash_of(leader.id)? != rules.hash()).then_some(leader)
    }

    /// Writes each mutation separately, because the forwarding RPC takes one Set.
    pub(super) async fn write_each(
        &self,
        mutations: Vec<Mutation>,
        order: WriteOrder,
        rules: &Rules,
        deadline: &Deadline,
    ) -> Vec<Result<WriteResult, Error>> {
        let mut writes = Vec::with_capacity(mutations.len());
        for mutation in mutations {
            writes.push(Box::pin(self.write_or_forward(mutation, rules, deadline)));
        }
        if order == WriteOrder::Any {
            return join_all(writes).await;
        }
        let mut results = Vec::with_capacity(writes.len());
        for write in writes {
            results.push(write.await);
        }
        results
    }

    async fn write_or_forward(
        &self,
        mutation: Mutation,
        rules: &Rules,
        deadline: &Deadline,
    ) -> Result<WriteResult, Error> {
        while let Mutation::Set(request) = &mutation
            && let Some(route) = self.router.route(&request.key)
            && let Some(leader) = self.leader_with_other_policies(route, rules)
        {
            match self.forward_set(route, leader, request, deadline).await {
                // The node was unreachable or no longer leads, so the next leader decides.
                Err(error) if error.is_not_applied() && error.reason() == reason::NO_LEADER => {
                    route.next_leader(deadline).await;
                    if deadline.has_passed() {
                        return Err(error);
                    }
                }
                result => return result,
            }
        }
        single_result(self.commit(vec![mutation], rules, deadline).await)
    }

    async fn forward_set(
        &self,
        route: &Route,
        leader: Leader,
        request: &v1::SetRequest,
        deadline: &Deadline,
    ) -> Result<WriteResult, Error> {
        let peers = self.router.require_peers().map_err(Error::not_applied)?;
        let message = ForwardSetRequest {
            header: None,
            set: Some(request.clone()),
        };
        let header = route.header(leader.id);
        let result = peers.call(header, deadline, message).await;
        let response = result.map_err(|error| match error {
            CallError::NeverSent(_) => Error::no_leader().not_applied(),
            CallError::Refused(status) => {
                error_of(&status).unwrap_or_else(|| Error::no_leader().maybe_applied())
            }
            CallError::Timeout => Error::deadline().maybe_applied(),
            CallError::GivenUp | CallError::Lost(_) => Error::no_leader().maybe_applied(),
        })?;
        let response = response.set.ok_or_else(|| {
            Error::internal(
                "the leader returned an empty response to a forwarded Set",
                "the result is missing",
            )
            .maybe_applied()
        })?;
        let token = Token::decode(&response.token);
        Ok(WriteResult {
            revision: response.version,
            // A Set's response does not report it.
            existed: false,
            replica: response.replica.unwrap_or_default(),
            token: token
                .map_err(|invalid| Error::from(invalid).maybe_applied())?
                .unwrap_or_default(),
            leader: self.router.client_address_of(route.leader()),
            txn: None,
        })
    }
}
