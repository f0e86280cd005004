//! The reads of a client.

use std::time::Duration;

use bytes::Bytes;
use holdfast_proto::v1::OnBehind;

use super::Client;
use crate::{
    workloads::history::{
        query::{Query, QueryResponse, ReadMethod},
        record::{KeyRead, Level, Read},
    },
    world::{NodeId, Reply},
};

impl Client<'_> {
    /// Builds a read with this session's token.
    pub(crate) fn query(&self, method: ReadMethod, keys: &[Bytes], level: Level) -> Query {
        let choices = [OnBehind::Unspecified, OnBehind::Error, OnBehind::Serve];
        Query {
            keys: keys.to_vec(),
            method,
            level,
            on_behind: match level {
                Level::Session | Level::Bounded(_) => self.world.pick(&choices),
                Level::Local | Level::Linearizable => OnBehind::Unspecified,
            },
            token: self.token.clone(),
        }
    }

    /// Returns a random consistency level.
    pub(crate) fn any_level(&self) -> Level {
        let bound = Duration::from_millis(self.world.pick(&[10, 100, 300, 2000]));
        let levels = [
            Level::Local,
            Level::Session,
            Level::Session,
            Level::Bounded(bound),
            Level::Linearizable,
        ];
        self.world.pick(&levels)
    }

    pub(crate) async fn read(&mut self, node: NodeId, query: Query) -> Option<QueryResponse> {
        let sent = query.clone();
        let reply = self
            .world
            .request(node, self.timeout(), |cache, call| async move {
                sent.send(&cache, &call).await
            });
        let reply = reply.await;
        self.record_read(&query, reply)
    }

    /// Records a read, and returns its response if it has one.
    pub(crate) fn record_read(
        &mut self,
        query: &Query,
        reply: Reply<QueryResponse>,
    ) -> Option<QueryResponse> {
        let (world, node, session) = (self.world, reply.node, self.session);
        let Query { method, level, .. } = *query;
        let call = format!("c{session} n{node} {method:?} {level:?}");
        let response = match reply.result {
            Ok(response) => response,
            Err(failure) => {
                world.trace(format_args!("{call} {:?}: {failure}", query.keys[0]));
                self.check_failure(&failure);
                return None;
            }
        };
        let replica = &response.replica;
        world.trace(format_args!("{call}: {:?} {replica:?}", response.found));
        self.check_response(query, &response);
        // A stale response is outside the guarantees of its level, but its lag must be true.
        let level = match level {
            _ if replica.stale => Level::Local,
            Level::Bounded(bound) => Level::Bounded(world.true_duration_max(bound)),
            level => level,
        };
        let lag = replica.replica_lag_ms.map(Duration::from_millis);
        let sent = query.token.as_ref().filter(|_| level == Level::Session);
        let results = response.found.iter().map(|(key, found)| KeyRead {
            key: key.clone(),
            found: found.clone(),
            required: sent.map_or(0, |token| token.revision(world.shard_of(key))),
        });
        let shard = world.shard_of(&query.keys[0]);
        let is_one_shard = query.keys.iter().all(|key| world.shard_of(key) == shard);
        self.recorder.history.borrow_mut().reads.push(Read {
            session: (!replica.stale).then_some(session),
            node,
            start: reply.start,
            end: reply.end,
            level,
            isolation: query.isolation(),
            lag: lag.map(|lag| world.true_duration_max(lag)),
            revision: if is_one_shard { replica.revision } else { 0 },
            results: results.collect(),
        });
        self.merge_token(&response.token);
        Some(response)
    }

    /// Repeats a linearizable read until all keys are answered. The caller bounds the time.
    pub(crate) async fn read_until_answered(&mut self, keys: &[Bytes]) {
        loop {
            let query = self.query(ReadMethod::BatchGet, keys, Level::Linearizable);
            let response = self.read(self.world.any_node(), query).await;
            if response.is_some_and(|response| response.found.len() == keys.len()) {
                return;
            }
            self.world.pause(10..100).await;
        }
    }

    /// Checks the guarantees that need no history.
    fn check_response(&self, query: &Query, response: &QueryResponse) {
        let world = self.world;
        if response.replica.stale {
            world.count("history.stale_reads");
            let fails_over = query.level == Level::Session && world.plan().failover_after.is_some();
            let is_allowed = match query.on_behind {
                OnBehind::Serve => true,
                OnBehind::Unspecified => fails_over,
                OnBehind::Error => false,
            };
            if !is_allowed {
                world.violation(format_args!("{query:?} was served stale: {response:?}"));
            }
        } else if let (Level::Session, Some(sent)) = (query.level, &query.token) {
            let mut shards = response.found.iter().map(|(key, _)| world.shard_of(key));
            if shards.any(|shard| response.token.revision(shard) < sent.revision(shard)) {
                world.violation(format_args!(
                    "the token of {query:?} went back: {response:?}"
                ));
            }
        }
    }
}
