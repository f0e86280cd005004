//! Refresh: what is stored is fetched anew because somebody says so, be it fresh or not.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use holdfast_proto::{Key, Revision, ShardId, limits::FETCH_TIMEOUT_MAX, reason, v1};
use holdfast_raft::{Deadline, Replica, ScanContent};

use super::{
    Cache,
    read::{
        answer::last_error,
        options::{ConsistencyParams, ReadOptions},
    },
};
use crate::{
    cache::target::Target,
    error::Error,
    refresh::{Failure, FetchOutcome, Need},
    request::Call,
};

/// Keys that are waited for at a time.
const AT_ONCE: usize = 64;
/// Records of one read.
const ROWS: usize = 4_096;

/// What came of it so far.
#[derive(Default)]
struct Count {
    keys: u64,
    refreshed: u64,
    failed: u64,
    last: Option<Failure>,
    /// The last commit in each shard. The leader has it; this node may not have it yet.
    committed: BTreeMap<ShardId, Revision>,
}

impl Count {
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

/// Part by part, so that however many there are, few are held.
struct Keys {
    cache: Arc<Cache>,
    target: Target,
    /// Those that are still to be read, the last one first, and where.
    left: Vec<Arc<Replica>>,
    from: Option<Bytes>,
}

impl Keys {
    /// The next ones that have an upstream and are stored; `None` at the end.
    async fn next(&mut self) -> Result<Option<Vec<Key>>, Error> {
        let rules = self.cache.rules.load_full();
        while let Some(replica) = self.left.last().cloned() {
            let Some(from) = self.from.take() else {
                self.left.pop();
                self.from = Some(self.target.prefix());
                continue;
            };
            let now = replica.now();
            let part = replica.scan(self.target.prefix(), from, ROWS, ScanContent::Records);
            let part = part.await.map_err(|error| Error::disk(&error))?;
            self.from = part.next;
            let wanted = part.entries.into_iter().filter(|(key, view)| {
                view.is_live(now)
                    && self.target.has(key, view.tags())
                    && rules.policy(key).is_some()
            });
            return Ok(Some(wanted.map(|(key, _)| key).collect()));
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
        let controls = ReadOptions::parse(ConsistencyParams::default())?;
        for replica in &replicas {
            self.seen_here(replica, &controls, &call.deadline).await?;
        }
        let standings: Vec<_> = replicas.iter().map(|replica| replica.standing()).collect();
        let deadline = &call.deadline;
        let count = match target {
            Target::Key(key) => self.refresh_one(key, request.wait, deadline).await?,
            target if request.wait => {
                let mut count = Count::default();
                let mut keys = self.keys(target)?;
                while let Some(part) = keys.next().await? {
                    if deadline.has_passed() {
                        return Err(Error::deadline());
                    }
                    count.keys += part.len() as u64;
                    self.fetch_all(part, deadline, |outcome| count.add(outcome))
                        .await;
                }
                count
            }
            target => self.refresh_behind(target, deadline).await?,
        };
        let positions: Vec<_> = replicas.iter().map(Arc::as_ref).zip(standings).collect();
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
    ) -> Result<Count, Error> {
        if self.rules.load().policy(&key).is_none() {
            let message = "no policy matches this key, so it has no upstream to refresh from";
            return Err(Error::field("key", message));
        }
        let mut count = Count {
            keys: 1,
            ..Count::default()
        };
        if wait {
            count.add(self.clone().fetch_anew(key, deadline.clone()).await);
        } else {
            let (this, deadline) = (self.clone(), self.long_deadline());
            self.run_behind(async move {
                this.fetch_anew(key, deadline).await;
            })?;
        }
        Ok(count)
    }

    /// Counts now; the fetches go on when the caller is gone.
    async fn refresh_behind(
        self: &Arc<Self>,
        target: Target,
        deadline: &Deadline,
    ) -> Result<Count, Error> {
        let mut count = Count::default();
        let mut counted = self.keys(target.clone())?;
        while let Some(part) = counted.next().await? {
            if deadline.has_passed() {
                return Err(Error::deadline());
            }
            count.keys += part.len() as u64;
        }
        let (this, mut keys) = (self.clone(), self.keys(target)?);
        self.run_behind(async move {
            while let Ok(Some(part)) = keys.next().await {
                this.fetch_all(part, &this.long_deadline(), |_| {}).await;
            }
        })?;
        Ok(count)
    }

    fn run_behind(&self, work: impl Future<Output = ()> + Send + 'static) -> Result<(), Error> {
        match self.refresher.run_behind(work) {
            true => Ok(()),
            false => Err(Error::new(
                reason::OVERLOADED,
                "too many background refreshes are in flight; retry later",
            )),
        }
    }

    fn keys(self: &Arc<Self>, target: Target) -> Result<Keys, Error> {
        Ok(Keys {
            cache: self.clone(),
            from: Some(target.prefix()),
            target,
            left: self.all_replicas()?,
        })
    }

    /// A few at a time.
    async fn fetch_all(
        self: &Arc<Self>,
        keys: Vec<Key>,
        deadline: &Deadline,
        mut ended: impl FnMut((ShardId, FetchOutcome)),
    ) {
        let fetches = stream::iter(keys).map(|key| self.clone().fetch_anew(key, deadline.clone()));
        let mut outcomes = fetches.buffer_unordered(AT_ONCE);
        while let Some(outcome) = outcomes.next().await {
            ended(outcome);
        }
    }

    /// With the key's shard.
    async fn fetch_anew(self: Arc<Self>, key: Key, deadline: Deadline) -> (ShardId, FetchOutcome) {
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
