//! Runs a query on one shard: on the local replica if it serves, and otherwise on a holder. A query
//! changes nothing, so it is repeated elsewhere if its replica fails or is withdrawn.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_error::{Code, Error};
pub(crate) use holdfast_proto::peer::query_shard_request::Query;
use holdfast_proto::{
    ShardId,
    peer::{QueryShardRequest, QueryShardResponse},
    reason,
};
use holdfast_raft::{CallError, Deadline, ReadPosition, Replica, Route, Routed};

use super::{counts, holder_error, inspect::Inspector, preview, range};
use crate::{
    read::{
        forward::ConsistencyGate,
        options::{ConsistencyParams, ReadOptions},
    },
    relay::{lag_bound, no_holder, while_in_service},
    router::{
        Router,
        position::{ShardPosition, current_at, lag_us},
    },
};

/// How many shards one request queries at a time. Each may hold a chunk of records.
const CONCURRENT_QUERIES: usize = 32;
/// How long statistics wait for a follower to apply the writes that it has acknowledged.
const BEST_EFFORT_WAIT: Duration = Duration::from_millis(100);

/// One shard's answer to a query.
pub(crate) struct ShardAnswer {
    pub(crate) position: ShardPosition,
    pub(crate) response: QueryShardResponse,
}

part! {
    /// Runs queries on any shard, and answers those of other nodes.
    pub struct Fanout {
        router: Router,
        gate: Arc<ConsistencyGate>,
        inspector: Arc<Inspector>,
    }
}

impl Fanout {
    /// Runs a query on `shards`, or on all that store keys, and returns the answers in shard order.
    pub(crate) async fn query_all(
        &self,
        shards: Option<&[ShardId]>,
        query: &Query,
        options: &ReadOptions,
        deadline: &Deadline,
    ) -> Result<Vec<ShardAnswer>, Error> {
        let mut queries = Vec::new();
        for route in self.router.routes_to(shards)? {
            queries.push(self.query(route, query, options, deadline));
        }
        let answers = stream::iter(queries).buffer_unordered(CONCURRENT_QUERIES);
        let mut answers: Vec<ShardAnswer> = answers.try_collect().await?;
        answers.sort_unstable_by_key(|answer| answer.position.shard);
        Ok(answers)
    }

    /// Runs a query on one shard.
    pub(crate) async fn query(
        &self,
        route: &Route,
        query: &Query,
        options: &ReadOptions,
        deadline: &Deadline,
    ) -> Result<ShardAnswer, Error> {
        loop {
            let replica = match route.local() {
                Some(replica) => replica.into_owned(),
                None => {
                    match Box::pin(self.query_holders(route, query, options, deadline)).await? {
                        Routed::Local(replica) => replica,
                        Routed::Remote(answer) => return Ok(answer),
                    }
                }
            };
            let mut answer = Box::pin(self.answer(&replica, query, options, deadline));
            if let Some(answer) = while_in_service(&replica, answer.as_mut()).await {
                return answer;
            }
            if deadline.has_passed() {
                return Err(Error::deadline());
            }
        }
    }

    /// Answers the query of a node that does not hold the shard.
    pub async fn serve(
        &self,
        shard: ShardId,
        request: QueryShardRequest,
        deadline: &Deadline,
    ) -> Result<QueryShardResponse, Error> {
        let consistency = ConsistencyParams::from(&request);
        let query = request.query;
        let query = query.ok_or_else(|| Error::field("query", "missing or unknown"))?;
        let options = ReadOptions::parse(consistency)?;
        self.router.require_peers()?;
        let replica = self.router.route_to(shard).and_then(Route::local);
        let replica = replica.ok_or_else(|| Error::not_here(shard))?;
        let mut answer = Box::pin(self.answer(&replica, &query, &options, deadline));
        let answer = while_in_service(&replica, answer.as_mut()).await;
        let ShardAnswer { position, response } = answer.ok_or_else(|| Error::not_here(shard))??;
        Ok(QueryShardResponse {
            revision: position.read.revision,
            visible_revision: position.visible,
            lag_us: lag_us(&replica, position.read.current_at),
            ..response
        })
    }

    async fn query_holders(
        &self,
        route: &Route,
        query: &Query,
        options: &ReadOptions,
        deadline: &Deadline,
    ) -> Result<Routed<ShardAnswer>, Error> {
        let mut untried = route.holders().len();
        let ask = |holder| {
            untried = untried.saturating_sub(1);
            // A holder beyond the bound has run the query in vain, so it is not asked again and again.
            let is_final = untried == 0 && lag_bound::current().is_some();
            async move {
                let answer = self.query_holder(route, holder, query, options, deadline);
                answer.await.or_else(|failed| {
                    let error = holder_error(&failed).filter(|it| it.reason() == reason::BEHIND);
                    error.filter(|_| is_final).map(Err).ok_or(failed)
                })
            }
        };
        match route.ask(deadline, ask).await {
            Ok(Routed::Local(replica)) => Ok(Routed::Local(replica)),
            Ok(Routed::Remote(answer)) => answer.map(Routed::Remote),
            Err(error) => Err(holder_error(&error).unwrap_or_else(|| no_holder(route, error))),
        }
    }

    /// Returns a holder's answer or final error. Fails if another holder may do better.
    pub(crate) async fn query_holder(
        &self,
        route: &Route,
        holder: u64,
        query: &Query,
        options: &ReadOptions,
        deadline: &Deadline,
    ) -> Result<Result<ShardAnswer, Error>, CallError> {
        let peers = match self.router.require_peers() {
            Ok(peers) => peers,
            Err(error) => return Ok(Err(error)),
        };
        let request = QueryShardRequest {
            header: None,
            consistency: options.params.consistency,
            token: options.params.token.clone(),
            max_staleness: options.params.max_staleness,
            on_behind: options.params.on_behind,
            query: Some(query.clone()),
        };
        let sent_at = self.router.clock().monotonic();
        let response = match peers.call(route.header(holder), deadline, request).await {
            Ok(response) => response,
            Err(failed) => {
                let error = holder_error(&failed).filter(|it| it.code() != Code::Unavailable);
                return error.map(Err).ok_or(failed);
            }
        };
        let is_statistic = matches!(query, Query::CountKeys(count) if count.is_best_effort);
        if let Some(most) = lag_bound::current().filter(|_| !is_statistic) {
            lag_bound::check(response.lag_us.map(Duration::from_micros), most)
                .map_err(|error| CallError::Refused(error.into()))?;
        }
        let position = ShardPosition {
            shard: route.shard(),
            read: ReadPosition {
                revision: response.revision,
                current_at: current_at(sent_at, response.lag_us),
            },
            visible: response.visible_revision,
        };
        Ok(Ok(ShardAnswer { position, response }))
    }

    async fn answer(
        &self,
        replica: &Replica,
        query: &Query,
        options: &ReadOptions,
        deadline: &Deadline,
    ) -> Result<ShardAnswer, Error> {
        let (gate, inspector) = (&self.gate, &self.inspector);
        let is_current = match query {
            // Pauses are shown as far as the replica knows them.
            Query::PausedUpstreams(_) => true,
            Query::CountKeys(count) if count.is_best_effort => {
                let deadline = deadline.at_most(BEST_EFFORT_WAIT);
                let wait = gate.wait_for_local_read(replica, options, &deadline);
                wait.await.unwrap_or(false)
            }
            _ => gate.wait_for_local_read(replica, options, deadline).await?,
        };
        let read_position = replica.read_position();
        let mut response = QueryShardResponse {
            is_stale: !is_current,
            now_ms: options.now(replica),
            ..Default::default()
        };
        match query {
            Query::Rows(range) => {
                (response.rows, response.next_row) = range::read_range(replica, range).await?;
            }
            Query::Preview(request) => {
                response.preview = Some(preview::count_matches(replica, request, deadline).await?);
            }
            Query::Inspect(key) => {
                let inspected = inspector.inspect(replica, key.clone(), options, !is_current);
                response.inspected = Some(inspected.await?);
            }
            Query::CountKeys(_) => response.key_counts = counts::read_counters(replica),
            Query::CountLiveKeys(database) => {
                response.live_keys = counts::count_live_keys(replica, *database).await?;
            }
            Query::PausedUpstreams(upstreams) => {
                let is_paused = |name: &&String| replica.upstream(name).is_some_and(|it| it.paused);
                let paused = upstreams.names.iter().filter(is_paused);
                response.paused_upstreams = paused.cloned().collect();
            }
        }
        let position = ShardPosition::of(replica, read_position);
        Ok(ShardAnswer { position, response })
    }
}
