//! Refresh: refetches stored entries in full on request, whether or not they are fresh.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use holdfast_proto::{Key, Revision, ShardId, limits::FETCH_TIMEOUT_MAX, reason, v1};
use holdfast_raft::{Deadline, Replica, ScanContent};

use super::{
    Cache,
    read::{answer::last_error, options::ReadOptions},
    target::Target,
};
use crate::{
    error::Error,
    refresh::{Failure, FetchOutcome, Need},
    request::Call,
};

/// The maximum number of fetches that one request has in flight.
const FETCH_CONCURRENCY: usize = 64;
/// Records per storage read.
const SCAN_ROWS: usize = 4_096;

#[derive(Default)]
struct RefreshTotals {
    keys: u64,
    refreshed: u64,
    failed: u64,
    last: Option<Failure>,
    /// The last commit in each shard. The leader has it; this node may not have it yet.
    committed: BTreeMap<ShardId, Revision>,
}

impl RefreshTotals {
    fn add(&mut self, (shard, outcome): (ShardId, FetchOutcome)) {
        match outcome {
            FetchOutcome::Committed { revision } => {
                self.refreshed += 1;
                let last = self.committed.entry(shard).or_default();
                *last = revision.max(*last);
            }
            FetchOutcome::Unstored { .. } => self.refreshed += 1,
            FetchOutcome::Failed(failure) => {
                self.failed += 1;
                self.last = Some(failure);
            }
            _ => self.failed += 1,
        }
    }
}

/// Scans a target's keys in chunks, so that memory use is bounded.
struct KeyScanner {
    cache: Arc<Cache>,
    target: Target,
    /// The shards still to scan. The last is the current one, and continues at `from`.
    left: Vec<Arc<Replica>>,
    from: Option<Bytes>,
}

impl KeyScanner {
    /// Returns the next stored keys that have an upstream, or `None` at the end.
    async fn next(&mut self) -> Result<Option<Vec<Key>>, Error> {
        let rules = self.cache.rules.load_full();
        while let Some(replica) = self.left.last().cloned() {
            let Some(from) = self.from.take() else {
                self.left.pop();
                self.from = Some(self.target.prefix());
                continue;
            };
            let now = replica.now();
            let chunk = replica.scan(self.target.prefix(), from, SCAN_ROWS, ScanContent::Records);
            let chunk = chunk.await.map_err(|error| Error::disk(&error))?;
            self.from = chunk.next;
            let matching = chunk.entries.into_iter().filter(|(key, view)| {
                view.is_live(now)
                    && self.target.has(key, view.tags())
                    && rules.policy(key).is_some()
            });
            return Ok(Some(matching.map(|(key, _)| key).collect()));
        }
        Ok(None)
    }
}

impl Cache {
    pub async fn refresh(
        self: &Arc<Self>,
        request: v1::RefreshRequest,
        call: &Call,
    ) -> Result<v1::RefreshResponse, Error> {
        let target = Target::try_from(request.target)?;
        let peers = self.peers()?;
        let replicas = self.all_replicas()?;
        let options = ReadOptions::default();
        for replica in &replicas {
            self.wait_for_local_read(replica, &options, &call.deadline)
                .await?;
        }
        let positions: Vec<_> = replicas
            .iter()
            .map(|replica| (&**replica, replica.standing()))
            .collect();
        let deadline = &call.deadline;
        let count = match target {
            Target::Key(key) => self.refresh_one(key, request.wait, deadline).await?,
            target if request.wait => {
                let mut count = RefreshTotals::default();
                let mut keys = self.keys(target)?;
                while let Some(chunk) = keys.next().await? {
                    if deadline.has_passed() {
                        return Err(Error::deadline());
                    }
                    count.keys += chunk.len() as u64;
                    self.fetch_all(chunk, deadline, |outcome| count.add(outcome))
                        .await;
                }
                count
            }
            target => self.refresh_in_background(target, deadline).await?,
        };
        let (replica, mut token) = self.position(&peers, &positions);
        for (shard, revision) in count.committed {
            token.see(shard, revision);
            token.set_watch_start(shard, revision);
        }
        Ok(v1::RefreshResponse {
            keys: count.keys,
            refreshed: count.refreshed,
            failed: count.failed,
            last_error: count.last.map(last_error),
            replica: Some(replica),
            token: token.encode(),
        })
    }

    async fn refresh_one(
        self: &Arc<Self>,
        key: Key,
        wait: bool,
        deadline: &Deadline,
    ) -> Result<RefreshTotals, Error> {
        if self.rules.load().policy(&key).is_none() {
            let message = "no policy matches this key, so it has no upstream to refresh from";
            return Err(Error::field("key", message));
        }
        let mut count = RefreshTotals {
            keys: 1,
            ..RefreshTotals::default()
        };
        if wait {
            count.add(self.clone().refetch(key, deadline.clone()).await);
        } else {
            let (this, deadline) = (self.clone(), self.long_deadline());
            self.run_in_background(async move {
                this.refetch(key, deadline).await;
            })?;
        }
        Ok(count)
    }

    /// Counts the keys, then fetches them in a task that outlives the request.
    async fn refresh_in_background(
        self: &Arc<Self>,
        target: Target,
        deadline: &Deadline,
    ) -> Result<RefreshTotals, Error> {
        let mut count = RefreshTotals::default();
        let mut counted = self.keys(target.clone())?;
        while let Some(chunk) = counted.next().await? {
            if deadline.has_passed() {
                return Err(Error::deadline());
            }
            count.keys += chunk.len() as u64;
        }
        let (this, mut keys) = (self.clone(), self.keys(target)?);
        self.run_in_background(async move {
            while let Ok(Some(chunk)) = keys.next().await {
                this.fetch_all(chunk, &this.long_deadline(), |_| {}).await;
            }
        })?;
        Ok(count)
    }

    fn run_in_background(
        &self,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), Error> {
        if self.refresher.run_behind(work) {
            Ok(())
        } else {
            Err(Error::new(
                reason::OVERLOADED,
                "too many background refreshes are in flight; retry later",
            ))
        }
    }

    fn keys(self: &Arc<Self>, target: Target) -> Result<KeyScanner, Error> {
        Ok(KeyScanner {
            cache: self.clone(),
            from: Some(target.prefix()),
            target,
            left: self.all_replicas()?,
        })
    }

    /// Fetches `keys`, at most `FETCH_CONCURRENCY` at a time.
    async fn fetch_all(
        self: &Arc<Self>,
        keys: Vec<Key>,
        deadline: &Deadline,
        mut ended: impl FnMut((ShardId, FetchOutcome)),
    ) {
        let fetches = stream::iter(keys).map(|key| self.clone().refetch(key, deadline.clone()));
        let mut outcomes = fetches.buffer_unordered(FETCH_CONCURRENCY);
        while let Some(outcome) = outcomes.next().await {
            ended(outcome);
        }
    }

    /// Fetches a key, and returns its shard with the outcome.
    async fn refetch(self: Arc<Self>, key: Key, deadline: Deadline) -> (ShardId, FetchOutcome) {
        let rules = self.rules.load_full();
        let outcome = match rules.policy(&key) {
            Some(policy) => {
                let left = deadline.left();
                self.refresher.fetch(&key, policy, left, Need::Newest).await
            }
            None => FetchOutcome::NoPolicy,
        };
        let replica = self.replicas.of_key(&key);
        let shard = replica.map(|replica| replica.shard()).unwrap_or_default();
        (shard, outcome)
    }

    fn long_deadline(&self) -> Deadline {
        self.replicas.clock().deadline(FETCH_TIMEOUT_MAX)
    }
}
