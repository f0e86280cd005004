//! The write path. Every Set, Touch, Delete, Invalidate and Txn is part of a batch, which is validated,
//! split by shard, and committed as one log entry per shard. The writes to one shard keep their order.

mod forward;
mod mutation;
pub(crate) mod pause;
pub(crate) mod propagation;
pub(crate) mod purge;

use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use holdfast_error::Error;
use holdfast_fetch::Refresher;
use holdfast_policy::rules::{CurrentRules, Rules};
use holdfast_proto::{
    Key, Revision, ShardId,
    limits::CLIENT_ID_BYTES,
    peer::{AddBarrier, Delete, Done, Invalidate, Outcome, Rejected, command::Op, outcome},
    reason, v1,
};
use holdfast_raft::{Deadline, Peers, Route, WriteError};
use holdfast_request::{Call, waiting_for};
use tracing::Instrument as _;

pub use self::mutation::{Mutation, WriteResult};
use self::{
    pause::WritePauses,
    purge::{Purges, variants},
};
use crate::{
    merge_replica_info,
    router::{Router, tokens::SessionTokens},
    set::{CheckedSet, CheckedTouch},
    target::Target,
    txn::{Txn, TxnOp, cross_slot, resolve},
    with_leaderless,
};

/// Whether the client depends on the order of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteOrder {
    Any,
    Sequential,
}

/// The commands of a batch, by shard.
#[derive(Default)]
struct WritePlan<'a> {
    /// The room to reserve for the first shard, which mostly gets all commands.
    shard_capacity: usize,
    shards: Vec<ShardWrites<'a>>,
    refreshes: Vec<Invalidation>,
}

/// An invalidation of a key that has an upstream.
struct Invalidation {
    /// The mutation's index in the batch.
    index: usize,
    key: Key,
    /// In a transaction: whether the operation is in `then`, and its index in that branch.
    operation: Option<(bool, usize)>,
}

struct ShardWrites<'a> {
    route: &'a Route,
    /// The index in the batch of each command.
    indexes: Vec<usize>,
    commands: Vec<(Op, Option<v1::RequestId>)>,
}

part! {
    /// Validates and commits mutations.
    pub struct WritePath {
        router: Router,
        tokens: Arc<SessionTokens>,
        rules: CurrentRules,
        refresher: Arc<Refresher>,
        pauses: Arc<WritePauses>,
        purges: Arc<Purges>,
    }
}

impl WritePath {
    /// Commits at most `ENTRY_COMMANDS_MAX` mutations, and returns their results in order.
    pub async fn write_batch(
        &self,
        mutations: Vec<Mutation>,
        order: WriteOrder,
        deadline: &Deadline,
    ) -> Vec<Result<WriteResult, Error>> {
        let pauses = self.pauses.covering(&mutations);
        if !pauses.is_empty() {
            Box::pin(pause::wait(pauses, deadline)).await;
        }
        let rules = self.rules.load_full();
        if !rules.policy_set().node.proxies.is_empty() {
            // The result says whether the key existed.
            let keys = mutations
                .iter()
                .filter_map(|mutation| Some(&mutation.key()?[..]));
            let fills = self.refresher.fills();
            let keys = keys.collect();
            Box::pin(fills.flush_keys(keys, deadline)).await;
        }
        let variants = variants::of_batch(&mutations, &rules);
        let mut results = if self.needs_leader_policies(&mutations, &rules) {
            Box::pin(self.write_each(mutations, order, &rules, deadline)).await
        } else {
            self.commit(mutations, &rules, deadline).await
        };
        if !variants.is_empty() {
            Box::pin(self.purges.purge_variants(variants, &mut results, deadline)).await;
        }
        results
    }

    /// Returns the shard of a mutation that can join a batch without delaying it. Other mutations span
    /// all shards.
    pub fn batching_shard(&self, mutation: &Mutation) -> Option<ShardId> {
        self.router.route(mutation.key()?).map(Route::shard)
    }

    pub(crate) async fn write_one<T: From<WriteResult>>(
        &self,
        mutation: Mutation,
        call: &Call,
    ) -> Result<T, Error> {
        let results = self.write_batch(vec![mutation], WriteOrder::Any, &call.deadline);
        single_result(results.await).map(T::from)
    }

    /// Commits mutations by this node's policies.
    async fn commit(
        &self,
        mutations: Vec<Mutation>,
        rules: &Rules,
        deadline: &Deadline,
    ) -> Vec<Result<WriteResult, Error>> {
        let mut results: Vec<_> = mutations.iter().map(|_| None).collect();
        let mut plan = WritePlan {
            shard_capacity: mutations.len(),
            ..WritePlan::default()
        };
        for (index, mutation) in mutations.into_iter().enumerate() {
            if let Err(error) = self.plan(&mut plan, index, mutation, rules) {
                results[index] = Some(Err(error.not_applied()));
            }
        }
        let peers = match self.router.require_peers().map_err(Error::not_applied) {
            Ok(peers) => peers,
            Err(error) => {
                let refuse = |result: Option<_>| result.unwrap_or_else(|| Err(error.clone()));
                return results.into_iter().map(refuse).collect();
            }
        };
        let revisions = self.tokens.shard_revisions();
        let mut commits = Vec::with_capacity(plan.shards.len());
        for shard in plan.shards {
            commits.push(self.commit_shard(shard, &revisions, &peers, deadline));
        }
        for (indexes, committed) in join_all(commits).await {
            for (index, result) in indexes.into_iter().zip(committed) {
                results[index] = Some(match results[index].take() {
                    Some(other_shards) => combine(other_shards, result),
                    None => result,
                });
            }
        }
        // The next reader should find the new value, however late it comes.
        for invalidation in plan.refreshes {
            if let Some(Ok(written)) = &results[invalidation.index]
                && invalidation.found_value(written)
            {
                self.refresher.refresh_invalidated(&invalidation.key);
            }
        }
        results.into_iter().map(single_result).collect()
    }

    /// Validates a mutation and adds its commands to the plan.
    fn plan<'a>(
        &'a self,
        plan: &mut WritePlan<'a>,
        index: usize,
        mutation: Mutation,
        rules: &Rules,
    ) -> Result<(), Error> {
        let (target, request_id, deletes) = match mutation {
            Mutation::Set(request) => {
                let (route, op, request_id) = self.set_command(request, rules)?;
                plan.push(route, index, op, request_id);
                return Ok(());
            }
            Mutation::Touch(mut request) => {
                let request_id = check_request_id(request.request_id.take())?;
                let touch = CheckedTouch::check(request)?;
                let route = self.router.route_of(touch.key())?;
                let policy = rules.policy(touch.key());
                let touch = touch.into_touch(policy, self.router.time_of(route), rand::random());
                plan.push(route, index, Op::Touch(touch), request_id);
                return Ok(());
            }
            Mutation::Txn(txn) => return self.plan_txn(plan, index, *txn, rules),
            Mutation::Delete(delete) => (Target::try_from(delete.target)?, delete.request_id, true),
            Mutation::Invalidate(request) => {
                (Target::try_from(request.target)?, request.request_id, false)
            }
        };
        let request_id = check_request_id(request_id)?;
        match target {
            Target::Key(key) => {
                let route = self.router.route_of(&key)?;
                let op = if deletes {
                    Op::Delete(Delete { key: key.into() })
                } else {
                    plan.note_invalidation(index, key.as_bytes(), None, rules);
                    Op::Invalidate(Invalidate { key: key.into() })
                };
                plan.push(route, index, op, request_id);
            }
            Target::Many(scope) => {
                let routes = self.router.data_routes()?;
                let scope = Some(scope.into());
                let op = Op::AddBarrier(AddBarrier { scope, deletes });
                for route in routes {
                    plan.push(route, index, op.clone(), request_id.clone());
                }
            }
        }
        Ok(())
    }

    /// Validates a Set, and returns its route, its command and its request ID.
    #[inline]
    fn set_command(
        &self,
        mut request: v1::SetRequest,
        rules: &Rules,
    ) -> Result<(&Route, Op, Option<v1::RequestId>), Error> {
        let request_id = check_request_id(request.request_id.take())?;
        let set = CheckedSet::check(request)?;
        let (route, rules) = (self.router.route_of(set.key())?, rules.for_write(set.key()));
        // Only a policy's times depend on the clock and on jitter.
        let policy = rules.timing();
        let (now, random) =
            policy.map_or((0, 0.0), |_| (self.router.time_of(route), rand::random()));
        let set = set.into_set(rules, now, random)?;
        Ok((route, Op::Set(set), request_id))
    }

    fn plan_txn<'a>(
        &'a self,
        plan: &mut WritePlan<'a>,
        index: usize,
        mut txn: Txn,
        rules: &Rules,
    ) -> Result<(), Error> {
        let request_id = check_request_id(txn.request_id.take())?;
        let first = txn.keys().next().ok_or_else(|| {
            Error::field("then", "at least one comparison or operation is required")
        })?;
        let route = self.router.route_of(first)?;
        let is_one_slot = self.router.can_combine_keys(txn.keys());
        plan.note_invalidations(index, &txn, rules);
        // An invalid key is reported as such, although it has a slot of its own.
        let command = resolve::command(txn, rules, self.router.time_of(route))?;
        if !is_one_slot {
            return Err(cross_slot());
        }
        plan.push(route, index, Op::Txn(command), request_id);
        Ok(())
    }

    /// Returns the indexes of a shard's commands in their batch, and their results.
    async fn commit_shard<'a>(
        &'a self,
        shard: ShardWrites<'a>,
        revisions: &'a [(ShardId, Revision)],
        peers: &'a Peers,
        deadline: &Deadline,
    ) -> (
        Vec<usize>,
        impl Iterator<Item = Result<WriteResult, Error>> + use<'a>,
    ) {
        let (route, waiting) = (shard.route, waiting_for("commit"));
        let outcomes = route.write_batch(shard.commands, deadline);
        let outcomes = outcomes.instrument(waiting.span()).await;
        let acknowledge = self.acknowledger(peers, route, revisions);
        let results = outcomes.into_iter().map(move |outcome| match outcome {
            Ok(outcome) => acknowledge(outcome),
            Err(failed) => Err(self.write_error(peers, route, failed)),
        });
        (shard.indexes, results)
    }

    /// Commits a lease command, whose outcomes differ from a mutation's.
    pub(crate) async fn propose(
        &self,
        peers: &Peers,
        route: &Route,
        op: Op,
        request_id: Option<v1::RequestId>,
        deadline: &Deadline,
    ) -> Result<Outcome, Error> {
        let waiting = waiting_for("commit");
        let write = route.write(op, request_id, deadline);
        let outcome = write.instrument(waiting.span()).await;
        outcome.map_err(|failed| self.write_error(peers, route, failed))
    }

    /// Returns a function that turns the outcomes of one log entry into results. `revisions` are those
    /// of all shards before the write.
    pub(crate) fn acknowledger<'a>(
        &'a self,
        peers: &Peers,
        route: &Route,
        revisions: &'a [(ShardId, Revision)],
    ) -> impl Fn(Outcome) -> Result<WriteResult, Error> + use<'a> {
        let (router, local) = (&self.router, route.local());
        let leader = router.client_address_of(route.leader());
        let position = match &local {
            Some(replica) => {
                router
                    .position(peers, &[(replica, replica.read_position())])
                    .0
            }
            // This node has no role in the shard, and no lag that could be known.
            None => v1::Replica {
                replica_lag_ms: None,
                ..router.position(peers, &[]).0
            },
        };
        let (epoch, shard, is_held) = (peers.identity().epoch, route.shard(), local.is_some());
        move |outcome| {
            let mut replica = position.clone();
            let (revision, existed, txn) = match outcome.result {
                Some(outcome::Result::Txn(txn)) => {
                    // Clients pass this to `unchanged_since`, so it must not be later than the reads.
                    replica.revision = txn.revision;
                    let existed = txn.results.iter().any(|result| result.existed);
                    (txn.revision, existed, Some(txn))
                }
                result => {
                    let Done {
                        revision, existed, ..
                    } = mutation_outcome(Outcome { result })
                        .map_err(|error| error.with_leader(leader.clone()))?;
                    (revision, existed, None)
                }
            };
            if !is_held {
                replica.revision = revision;
            }
            let token = self.tokens.write_token(epoch, shard, revision);
            Ok(WriteResult {
                revision,
                existed,
                replica,
                txn,
                token: token.with_other_shards(revisions),
                leader: leader.clone(),
            })
        }
    }

    fn write_error(&self, peers: &Peers, route: &Route, failed: WriteError) -> Error {
        let hint = failed.leader().and_then(|id| peers.member(id));
        let hint = hint.map(|member| member.client_address);
        let leader = hint.or_else(|| self.router.client_address_of(route.leader()));
        let error = Error::from(failed).with_leader(leader);
        let is_outage = matches!(error.reason(), reason::NO_LEADER | reason::NO_QUORUM);
        with_leaderless(error, route.cut_off_for().filter(|_| is_outage))
    }
}

impl<'a> WritePlan<'a> {
    fn push(&mut self, route: &'a Route, index: usize, op: Op, id: Option<v1::RequestId>) {
        let is_same = |shard: &ShardWrites<'_>| std::ptr::eq(shard.route, route);
        let shard = match self.shards.iter().position(is_same) {
            Some(known) => &mut self.shards[known],
            None => self.shards.push_mut(ShardWrites {
                route,
                indexes: Vec::with_capacity(self.shard_capacity),
                commands: Vec::with_capacity(std::mem::take(&mut self.shard_capacity)),
            }),
        };
        shard.indexes.push(index);
        shard.commands.push((op, id));
    }

    fn note_invalidations(&mut self, index: usize, txn: &Txn, rules: &Rules) {
        for (is_then, ops) in [(true, &txn.then), (false, &txn.otherwise)] {
            for (position, op) in ops.iter().enumerate() {
                if let TxnOp::Invalidate(key) = op {
                    self.note_invalidation(index, key, Some((is_then, position)), rules);
                }
            }
        }
    }

    fn note_invalidation(
        &mut self,
        index: usize,
        key: &Bytes,
        operation: Option<(bool, usize)>,
        rules: &Rules,
    ) {
        if rules.policy(key).is_some()
            && let Ok(key) = Key::new(key.clone())
        {
            self.refreshes.push(Invalidation {
                index,
                key,
                operation,
            });
        }
    }
}

impl Invalidation {
    /// Returns whether the invalidation ran and found a value.
    fn found_value(&self, written: &WriteResult) -> bool {
        match (self.operation, &written.txn) {
            (Some((is_then, position)), Some(txn)) => {
                let result = txn.results.get(position);
                txn.succeeded == is_then
                    && (txn.results_dropped || result.is_some_and(|result| result.existed))
            }
            _ => written.existed,
        }
    }
}

/// Combines the results of one mutation in two shards. It is reported as not applied only if it was
/// applied in neither.
fn combine(
    one: Result<WriteResult, Error>,
    other: Result<WriteResult, Error>,
) -> Result<WriteResult, Error> {
    match (one, other) {
        (Ok(mut one), Ok(other)) => {
            one.token.merge(&other.token);
            one.replica = merge_replica_info(one.replica, &other.replica);
            Ok(one)
        }
        (Ok(_), Err(error)) | (Err(error), Ok(_)) => Err(error.maybe_applied()),
        (Err(error), Err(other)) if other.is_not_applied() => Err(error),
        (Err(_), Err(error)) => Err(error),
    }
}

/// Returns the result of a single mutation. It has none if the node has no shards yet.
fn single_result(
    results: impl IntoIterator<Item = Result<WriteResult, Error>>,
) -> Result<WriteResult, Error> {
    let result = results.into_iter().next();
    result.unwrap_or_else(|| Err(Error::not_ready(None).not_applied()))
}

fn mutation_outcome(outcome: Outcome) -> Result<Done, Error> {
    match outcome.result {
        Some(outcome::Result::Done(done)) => Ok(done),
        Some(outcome::Result::Conflict(conflict)) => Err(Error::conflict(conflict.version)),
        Some(outcome::Result::Rejected(rejected)) => Err(rejection_error(rejected)),
        other => Err(Error::internal(
            "a write produced an unexpected outcome",
            format!("{other:?}"),
        )
        .maybe_applied()),
    }
}

/// Converts a rejection by `apply`: either there are too many commands of this kind, or the outcome
/// of the request id is no longer retained, in which case the command may have been applied.
pub(crate) fn rejection_error(rejected: Rejected) -> Error {
    let error = Error::new(rejected.reason, rejected.message);
    match error.reason() {
        reason::INVALID_FIELD => error.with(reason::FIELD, "request_id").maybe_applied(),
        reason::OVERLOADED => error.not_applied(),
        _ => error.maybe_applied(),
    }
}

pub(crate) fn check_request_id(
    request_id: Option<v1::RequestId>,
) -> Result<Option<v1::RequestId>, Error> {
    let Some(id) = request_id else {
        return Ok(None);
    };
    if id.client.len() != CLIENT_ID_BYTES {
        return Err(Error::field(
            "request_id.client",
            format_args!(
                "must be {CLIENT_ID_BYTES} bytes long, not {}",
                id.client.len()
            ),
        ));
    }
    if id.seq == 0 {
        return Err(Error::field("request_id.seq", "must be at least 1"));
    }
    if id.done_below > id.seq {
        let message = "must not exceed `seq`, because the outcome of this request is not known yet";
        return Err(Error::field("request_id.done_below", message));
    }
    Ok(Some(id))
}

#[cfg(test)]
mod tests {
    use holdfast_error::Code;
    use holdfast_proto::peer::{Conflict, Fenced};

    use super::*;

    fn id(client: usize, seq: u64, done_below: u64) -> Option<v1::RequestId> {
        Some(v1::RequestId {
            client: vec![7; client].into(),
            seq,
            done_below,
        })
    }

    #[test]
    fn a_request_id_is_16_bytes_and_counts_from_1() {
        let field = |id| {
            check_request_id(id)
                .err()
                .map(|error| error.metadata("field").unwrap().to_owned())
        };
        assert_eq!(field(None), None);
        assert_eq!(field(id(16, 1, 0)), None);
        assert_eq!(field(id(16, 3, 3)), None);
        assert_eq!(field(id(15, 1, 0)).as_deref(), Some("request_id.client"));
        assert_eq!(field(id(0, 1, 0)).as_deref(), Some("request_id.client"));
        assert_eq!(field(id(16, 0, 0)).as_deref(), Some("request_id.seq"));
        assert_eq!(
            field(id(16, 3, 4)).as_deref(),
            Some("request_id.done_below")
        );
    }

    #[test]
    fn outcome_reports_whether_the_write_applied() {
        let ok = Done {
            revision: 9,
            existed: true,
            is_overtaken: false,
        };
        assert_eq!(
            mutation_outcome(outcome::Result::Done(ok).into()).unwrap(),
            ok
        );

        let conflict = Conflict {
            version: 4,
            revision: 9,
        };
        let conflict = mutation_outcome(outcome::Result::Conflict(conflict).into()).unwrap_err();
        assert_eq!(
            (conflict.code(), conflict.reason()),
            (Code::FailedPrecondition, reason::VERSION_CONFLICT)
        );
        assert_eq!(
            (conflict.metadata("version"), conflict.metadata("applied")),
            (Some("4"), Some("no"))
        );

        let forgotten = Rejected {
            reason: reason::INVALID_FIELD.into(),
            message: "request_id: forgotten".into(),
        };
        let forgotten = mutation_outcome(outcome::Result::Rejected(forgotten).into()).unwrap_err();
        assert_eq!(
            (forgotten.code(), forgotten.metadata("applied")),
            (Code::InvalidArgument, Some("unknown"))
        );

        let too_many = Rejected {
            reason: reason::OVERLOADED.into(),
            message: "too many".into(),
        };
        let too_many = mutation_outcome(outcome::Result::Rejected(too_many).into()).unwrap_err();
        assert_eq!(
            (too_many.code(), too_many.metadata("applied")),
            (Code::ResourceExhausted, Some("no"))
        );

        let odd =
            mutation_outcome(outcome::Result::Fenced(Fenced { revision: 9 }).into()).unwrap_err();
        assert_eq!(
            (odd.code(), odd.metadata("applied")),
            (Code::Internal, Some("unknown"))
        );
    }
}
