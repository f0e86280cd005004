//! Joins the local results of a batch with the cluster's results for the other keys.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_proto::{Revision, ShardId, Token};

use super::{
    entry::{Origin, grow_older},
    instant::{Instant, now},
};
use crate::{Answer, Batch, Replica};

pub(crate) struct LocalResults {
    /// One for each key of the batch.
    answers: Vec<Option<Answer>>,
    served_at: Instant,
    /// Claims only what holds for all results.
    replica: Replica,
    token: Token,
    /// A watch from the batch's token must start no later than one from any of its parts.
    watch_starts: BTreeMap<ShardId, Revision>,
    last_origin: Option<Arc<Origin>>,
}

impl LocalResults {
    pub(super) fn new(keys: usize, replica: Replica, served_at: Instant) -> Self {
        Self {
            answers: vec![None; keys],
            served_at,
            replica,
            token: Token::default(),
            watch_starts: BTreeMap::new(),
            last_origin: None,
        }
    }

    pub(super) fn add(&mut self, index: usize, answer: Answer, origin: &Arc<Origin>) {
        self.replica.lag = self.replica.lag.max(answer.verified_within);
        self.answers[index] = Some(answer);
        let last = self.last_origin.as_ref();
        if last.is_none_or(|last| !Arc::ptr_eq(last, origin)) {
            self.merge(&origin.replica, origin.token.get());
            self.last_origin = Some(origin.clone());
        }
    }

    /// Returns the batch's keys that have no local result.
    pub(crate) fn missing(&self, keys: Vec<Bytes>) -> Vec<Bytes> {
        let keys = keys.into_iter().zip(&self.answers);
        keys.filter_map(|(key, answer)| answer.is_none().then_some(key))
            .collect()
    }

    /// Returns the whole batch. `remote` is the response for the [`missing`](Self::missing) keys.
    pub(crate) fn complete(mut self, remote: Option<Batch>) -> Batch {
        let remote = remote.map_or_else(Vec::new, |remote| {
            self.add_wait();
            self.merge(&remote.replica, &remote.token);
            let lags = self.replica.lag.zip(remote.replica.lag);
            self.replica.lag = lags.map(|(local, remote)| local.max(remote));
            remote.results
        });
        for (shard, start) in self.watch_starts {
            self.token.set_watch_start(shard, start);
        }
        let mut results = Vec::with_capacity(self.answers.len());
        let mut remote = remote.into_iter();
        for local in self.answers {
            results.extend(local.map(Ok).or_else(|| remote.next()));
        }
        Batch {
            results,
            replica: self.replica,
            token: self.token,
        }
    }

    /// Counts the wait for the cluster against the local results.
    fn add_wait(&mut self) {
        let now = now();
        let waited = now.proven_since(self.served_at);
        let add = |within: Duration| Some(waited? + within);
        self.replica.lag = self.replica.lag.and_then(add);
        for answer in self.answers.iter_mut().flatten() {
            grow_older(answer, now.since(self.served_at));
            answer.verified_within = answer.verified_within.and_then(add);
        }
    }

    fn merge(&mut self, replica: &Replica, token: &Token) {
        self.replica.revision = self.replica.revision.min(replica.revision);
        self.replica.stale |= replica.stale;
        if token.epoch() > self.token.epoch() {
            self.watch_starts.clear();
        }
        self.token.merge(token);
        if token.epoch() == self.token.epoch() {
            for (shard, _) in token.seen() {
                let start = self.watch_starts.entry(shard).or_insert(Revision::MAX);
                *start = token.watch_start(shard).min(*start);
            }
        }
    }
}
