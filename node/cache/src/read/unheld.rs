//! Answers the reads of a shard whose holders have long been silent, without waiting for them.
//!
//! In failover mode, a key with an upstream takes the ordinary read path on a stand-in replica, where
//! only the overlay can have it. Every other read fails. This node cannot know that a key is absent, so
//! it never reports a miss.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use holdfast_error::Error;
use holdfast_fetch::Refresher;
use holdfast_policy::rules::CurrentRules;
use holdfast_proto::{
    reason,
    v1::{self, batch_get_result::Result as KeyResult},
};
use holdfast_raft::{CallError, Deadline, ReadRequirement, Route};

use super::{
    ShardRead, Stage,
    batch_get::slot,
    forward::{ConsistencyGate, Hop},
    freshness::Evaluator,
    options::{ConsistencyParams, FetchOptions, ReadOptions},
    provenance::Provenance,
    wait::{KeyRead, WaitResult},
};
use crate::{checked_key, relay::no_holder, router::Router};

part! {
    /// Serves the shards that this node does not hold, while it reaches no holder.
    pub(crate) struct UnheldReads {
        router: Router,
        rules: CurrentRules,
        refresher: Arc<Refresher>,
        gate: Arc<ConsistencyGate>,
        evaluator: Arc<Evaluator>,
    }
}

impl UnheldReads {
    /// Returns whether a read is answered here. The holders are then polled early, because the read
    /// would not notice their return.
    pub(super) fn skips_holders(&self, route: &Route) -> bool {
        let skips = self.refresher.context().unheld_outage(route).is_some();
        if skips {
            route.refresh();
        }
        skips
    }

    pub(super) async fn get(
        &self,
        route: &Route,
        request: &v1::GetRequest,
        deadline: &Deadline,
    ) -> Result<(v1::GetResponse, Provenance), Error> {
        if request.lease {
            return Err(unavailable(route));
        }
        let options = ReadOptions::parse(ConsistencyParams::from(request))?;
        let options = options.with(FetchOptions::of(request)?)?;
        let (replica, token) = self.position(route, &options)?;
        let read = self.read_key(route, &request.key, &options, deadline);
        let (answer, provenance) = read.await?;
        let response = v1::GetResponse {
            answer: Some(answer),
            replica: Some(replica),
            token,
            lease: None,
        };
        Ok((response, provenance))
    }

    /// Fails as a whole if each key would need a holder.
    pub(super) async fn batch_get(
        &self,
        route: &Route,
        keys: &[Bytes],
        options: &ReadOptions,
        deadline: &Deadline,
    ) -> Result<v1::BatchGetResponse, Error> {
        let (replica, token) = self.position(route, options)?;
        let mut reads = Vec::with_capacity(keys.len());
        for key in keys {
            reads.push(self.read_key(route, key, options, deadline));
        }
        let reads = join_all(reads).await;
        let needs_holder = |error: &Error| error.reason() == reason::NO_LEADER;
        if reads.iter().all(|it| it.as_ref().is_err_and(needs_holder)) {
            return Err(unavailable(route));
        }
        let results = reads.into_iter().map(|read| match read {
            Ok((answer, _)) => slot(KeyResult::Answer(answer)),
            Err(error) => slot(KeyResult::Error(error.into())),
        });
        Ok(v1::BatchGetResponse {
            results: results.collect(),
            replica: Some(replica),
            token,
        })
    }

    /// Describes this node as a replica at revision 0, and returns the response's token. Fails if
    /// failover mode would not serve the read from such a replica.
    fn position(
        &self,
        route: &Route,
        options: &ReadOptions,
    ) -> Result<(v1::Replica, Bytes), Error> {
        let (peers, first) = (self.router.require_peers()?, self.router.first_replica());
        let (mut replica, mut token) = self.router.merge_positions(&peers, first, []);
        replica.replica_lag_ms = None;
        if !options.fetch.allows_overlay {
            return Err(unavailable(route));
        }
        if let ReadRequirement::Token(session) = &options.requirement {
            let required = session.revision(route.shard());
            replica.stale = required > 0;
            let rejects_stale = options.params.on_behind == i32::from(v1::OnBehind::Error);
            if session.epoch() != token.epoch() || replica.stale && rejects_stale {
                return Err(unavailable(route));
            }
            // A client may keep only its latest token, and a holder must still show it its writes.
            if replica.stale {
                token.see(route.shard(), required);
            }
        }
        Ok((replica, token.encode()))
    }

    async fn read_key(
        &self,
        route: &Route,
        key: &Bytes,
        options: &ReadOptions,
        deadline: &Deadline,
    ) -> Result<(v1::Answer, Provenance), Error> {
        let (key, rules) = (&checked_key(key.clone())?, &*self.rules.load_full());
        let replica = self.refresher.context().stand_in(key);
        let replica = replica.ok_or_else(|| unavailable(route))?;
        let (evaluator, mut shard) = (&self.evaluator, ShardRead::new(replica.clone()));
        let read = match evaluator.evaluate_in_session(&mut shard, rules, &options.fetch, key, None)
        {
            Ok(answer) => (WaitResult::Local(answer), Provenance::Cache),
            Err(Stage::Upstream(wait, reason)) => {
                let read = KeyRead {
                    router: &self.router,
                    gate: &self.gate,
                    evaluator,
                    refresher: &self.refresher,
                    current_rules: &self.rules,
                    key,
                    replica,
                    options,
                    rules,
                    // The stand-in's leader knows nothing of the key.
                    hop: Hop::Forwarded,
                    is_linearizable: false,
                    deadline,
                };
                read.resolve(*wait, reason).await?
            }
            Err(_) => return Err(unavailable(route)),
        };
        match read {
            (WaitResult::Local(answer), provenance) if answer.state() != v1::State::Miss => {
                Ok((answer, provenance))
            }
            _ => Err(unavailable(route)),
        }
    }
}

fn unavailable(route: &Route) -> Error {
    let cause = CallError::NeverSent("its holders do not respond".to_owned());
    no_holder(route, cause)
}
