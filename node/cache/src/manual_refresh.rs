//! Refresh: refetches stored entries in full on request, whether or not they are fresh.
//!
//! The nodes that hold the target's shards do the work, one after another. The holder of a proxy's URL
//! also has the URL's variants refreshed.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use futures::{
    FutureExt as _, StreamExt as _,
    future::{join, select_all},
    stream,
};
use holdfast_error::Error;
use holdfast_fetch::{FetchOutcome, Need, Refresher};
use holdfast_policy::rules::CurrentRules;
use holdfast_proto::{
    Key, Revision, ShardId, Token,
    limits::FETCH_TIMEOUT_MAX,
    peer::{
        Invalidate, RelayedRefresh, RelayedRefreshResult, command::Op, key_call::Request,
        key_reply::Response, outcome,
    },
    reason, v1,
};
use holdfast_raft::{Deadline, Replica, Route, ScanContent};
use holdfast_request::Call;

use crate::{
    merge_replica_info,
    read::{answer::last_error, forward::ConsistencyGate, options::ReadOptions},
    relay::{Relay, unexpected_response},
    router::{Router, tokens::SessionTokens},
    target::Target,
    write::purge::{Purge, PurgeEffect, PurgeTarget, Purges, variants},
};

/// The maximum number of fetches that one request has in flight.
const FETCH_CONCURRENCY: usize = 64;
/// The maximum number of shards that refresh a URL's variants at once.
const VARIANT_SHARD_CONCURRENCY: usize = 8;
/// Records per storage read.
const SCAN_ROWS: usize = 4_096;

#[derive(Default)]
struct RefreshTotals {
    keys: u64,
    refreshed: u64,
    failed: u64,
    last: Option<v1::LastError>,
    /// The last commit in each shard. The leader has it; this node may not have it yet.
    committed: BTreeMap<ShardId, Revision>,
}

impl RefreshTotals {
    fn add(&mut self, (shard, outcome): (ShardId, FetchOutcome)) {
        match outcome {
            FetchOutcome::Committed { revision } => {
                self.refreshed += 1;
                self.add_commit(shard, revision);
            }
            FetchOutcome::Unstored { .. } => self.refreshed += 1,
            FetchOutcome::Failed(failure) => {
                self.failed += 1;
                self.last = Some(last_error(failure));
            }
            _ => self.failed += 1,
        }
    }

    /// Adds one shard's variants to the totals of their URL. It remains one key, which fails if any of
    /// them does.
    fn add_variants(&mut self, variants: v1::RefreshResponse) {
        if variants.failed > 0 {
            (self.refreshed, self.failed) = (0, 1);
            self.last = self.last.take().or(variants.last_error);
        }
        if variants.refreshed > 0
            && let Ok(Some(token)) = Token::decode(&variants.token)
        {
            for (shard, revision) in token.seen() {
                self.add_commit(shard, revision);
            }
        }
    }

    fn add_commit(&mut self, shard: ShardId, revision: Revision) {
        let last = self.committed.entry(shard).or_default();
        *last = revision.max(*last);
    }
}

/// Scans a target's keys in chunks, so that memory use is bounded.
struct KeyScanner {
    rules: CurrentRules,
    target: Target,
    /// The shards still to scan. The last is the current one, and continues at `from`.
    left: Vec<Arc<Replica>>,
    from: Option<Bytes>,
}

impl KeyScanner {
    /// Returns the next stored keys that have an upstream, or `None` at the end.
    async fn next(&mut self) -> Result<Option<Vec<Key>>, Error> {
        let rules = self.rules.load_full();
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

part! {
    /// Runs Refresh requests, for clients and for other nodes.
    pub(crate) struct ManualRefresh {
        router: Router,
        tokens: Arc<SessionTokens>,
        rules: CurrentRules,
        refresher: Arc<Refresher>,
        gate: Arc<ConsistencyGate>,
        relay: Arc<Relay>,
        purges: Arc<Purges>,
    }
}

impl ManualRefresh {
    pub(crate) async fn refresh(
        &self,
        request: v1::RefreshRequest,
        call: &Call,
    ) -> Result<v1::RefreshResponse, Error> {
        let target = Target::try_from(request.target.clone())?;
        self.router.require_peers()?;
        let fills = self.refresher.fills();
        Box::pin(fills.flush_prefix(&target.prefix(), &call.deadline)).await;
        let revisions = self.tokens.shard_revisions();
        let mut shards: Vec<ShardId> = (0..self.router.shards()).collect();
        if let (Target::Key(key), true) = (&target, self.router.is_placed()) {
            shards = vec![self.router.route_of(key)?.shard()];
        }
        let response = self.refresh_shards(&request, shards, &call.deadline);
        let mut response = response.await?;
        let token = Token::decode(&response.token)?.unwrap_or_default();
        response.token = token.with_other_shards(&revisions).encode();
        Ok(response)
    }

    /// Has each shard refreshed by one of its holders. A holder takes all the shards that it can,
    /// because it runs only a few background refreshes at once.
    async fn refresh_shards(
        &self,
        request: &v1::RefreshRequest,
        mut shards: Vec<ShardId>,
        deadline: &Deadline,
    ) -> Result<v1::RefreshResponse, Error> {
        let (mut total, mut token) = (v1::RefreshResponse::default(), Token::default());
        while let Some(&first) = shards.first() {
            let route = self.router.route_to(first);
            let route = route.ok_or_else(|| Error::not_here(first))?;
            let relayed = Request::Refresh(RelayedRefresh {
                request: Some(request.clone()),
                shards: shards.clone(),
            });
            let part = match self.relay.call(route, relayed, deadline).await? {
                Response::Refresh(part) if part.shards.contains(&first) => part,
                _ => return Err(unexpected_response()),
            };
            shards.retain(|shard| !part.shards.contains(shard));
            let part = part.response.unwrap_or_default();
            token.merge(&Token::decode(&part.token)?.unwrap_or_default());
            total.keys += part.keys;
            total.refreshed += part.refreshed;
            total.failed += part.failed;
            total.last_error = part.last_error.or(total.last_error);
            total.replica = match (total.replica, part.replica) {
                (Some(one), Some(other)) => Some(merge_replica_info(one, &other)),
                (one, other) => one.or(other),
            };
        }
        total.token = token.encode();
        Ok(total)
    }

    /// Refreshes the target in those of the shards that this node serves.
    pub(crate) async fn serve_refresh(
        self: &Arc<Self>,
        relayed: RelayedRefresh,
        deadline: &Deadline,
    ) -> Result<Response, Error> {
        let mut replicas = self.router.serving().to_vec();
        replicas.retain(|replica| relayed.shards.contains(&replica.shard()));
        if replicas.is_empty() {
            return Ok(Response::NotHeld(true));
        }
        let mut withdrawals = Vec::with_capacity(replicas.len());
        for replica in &replicas {
            withdrawals.push(Box::pin(replica.withdrawn()));
        }
        let request = relayed.request.unwrap_or_default();
        let response = tokio::select! {
            biased;
            _ = select_all(withdrawals) => None,
            response = self.refresh_replicas(request, &replicas, deadline) => Some(response),
        };
        let is_served = replicas.iter().all(|replica| replica.is_in_service());
        Ok(match response.filter(|_| is_served) {
            Some(response) => Response::Refresh(RelayedRefreshResult {
                response: Some(response?),
                shards: replicas.iter().map(|replica| replica.shard()).collect(),
            }),
            None => Response::NotHeld(true),
        })
    }

    async fn refresh_replicas(
        self: &Arc<Self>,
        request: v1::RefreshRequest,
        replicas: &[Arc<Replica>],
        deadline: &Deadline,
    ) -> Result<v1::RefreshResponse, Error> {
        let target = Target::try_from(request.target.clone())?;
        let peers = self.router.require_peers()?;
        let options = ReadOptions::default();
        for replica in replicas {
            self.gate
                .wait_for_local_read(replica, &options, deadline)
                .await?;
        }
        let positions = replicas.iter().map(|it| (&**it, it.read_position()));
        let positions: Vec<_> = positions.collect();
        let count = match target {
            Target::Key(key) => self.refresh_one(key, request.wait, deadline).await?,
            target if request.wait => {
                let mut count = RefreshTotals::default();
                let mut keys = self.keys(target, replicas);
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
            target => {
                self.refresh_in_background(request, target, replicas, deadline)
                    .await?
            }
        };
        let (replica, mut token) = self.router.position(&peers, &positions);
        for (shard, revision) in count.committed {
            token.see(shard, revision);
            token.set_watch_start(shard, revision);
        }
        Ok(v1::RefreshResponse {
            keys: count.keys,
            refreshed: count.refreshed,
            failed: count.failed,
            last_error: count.last,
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
        let mut count = RefreshTotals::default();
        if wait {
            count = self.refetch_with_variants(key, deadline).await;
        } else {
            let (this, deadline) = (self.clone(), self.long_deadline());
            self.run_in_background(async move {
                this.refetch_with_variants(key, &deadline).await;
            })?;
        }
        Ok(RefreshTotals { keys: 1, ..count })
    }

    async fn refetch_with_variants(
        self: &Arc<Self>,
        key: Key,
        deadline: &Deadline,
    ) -> RefreshTotals {
        let mut shards = Vec::new();
        let variants = variants::of_key(key.as_bytes(), &self.rules.load());
        if let Some(PurgeTarget::Prefix(prefix)) = variants {
            // The response must not be late because of a shard that does not respond.
            let deadline = deadline.at_most(deadline.left() / 8 * 7);
            for shard in self.router.data_shards() {
                let refresh = self.refresh_variants(shard, prefix.clone(), deadline.clone());
                shards.push(refresh.boxed());
            }
        }
        let variants = stream::iter(shards).buffer_unordered(VARIANT_SHARD_CONCURRENCY);
        let own = self.clone().refetch(key, deadline.clone());
        let (outcome, variants) = join(own, variants.collect::<Vec<_>>().boxed()).await;
        let mut count = RefreshTotals::default();
        count.add(outcome);
        for variants in variants.into_iter().flatten() {
            count.add_variants(variants);
        }
        count
    }

    /// Refreshes a URL's variants in one shard. If the shard is unavailable, they become stale once it
    /// returns.
    async fn refresh_variants(
        &self,
        shard: ShardId,
        prefix: Key,
        deadline: Deadline,
    ) -> Option<v1::RefreshResponse> {
        let request = v1::RefreshRequest {
            target: Some(v1::refresh_request::Target::Prefix(prefix.clone().into())),
            wait: true,
        };
        if self.router.route_to(shard)?.leader().is_some()
            && let Ok(response) = self.refresh_shards(&request, vec![shard], &deadline).await
        {
            return Some(response);
        }
        let purge = Purge {
            target: PurgeTarget::Prefix(prefix),
            effect: PurgeEffect::Invalidate,
            written_in: None,
        };
        self.purges.defer(shard, &[purge], None);
        None
    }

    /// Counts the keys, then fetches them in a task that outlives the request.
    async fn refresh_in_background(
        self: &Arc<Self>,
        request: v1::RefreshRequest,
        target: Target,
        replicas: &[Arc<Replica>],
        deadline: &Deadline,
    ) -> Result<RefreshTotals, Error> {
        let mut count = RefreshTotals::default();
        let mut keys = self.keys(target.clone(), replicas);
        while let Some(chunk) = keys.next().await? {
            if deadline.has_passed() {
                return Err(Error::deadline());
            }
            count.keys += chunk.len() as u64;
        }
        let (this, replicas) = (self.clone(), replicas.to_vec());
        self.run_in_background(async move {
            let mut moved = Vec::new();
            for replica in replicas {
                let mut keys = this.keys(target.clone(), std::slice::from_ref(&replica));
                while replica.is_in_service()
                    && let Ok(Some(chunk)) = keys.next().await
                {
                    this.fetch_all(chunk, &this.long_deadline(), |_| {}).await;
                }
                if !replica.is_in_service() {
                    moved.push(replica.shard());
                }
            }
            let deadline = this.long_deadline();
            if let Err(error) = this.refresh_shards(&request, moved, &deadline).await {
                tracing::warn!(%error, "cannot finish a refresh in shards that have moved");
            }
        })?;
        Ok(count)
    }

    fn run_in_background(
        &self,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), Error> {
        if self.refresher.run_behind(work) {
            return Ok(());
        }
        let message = "too many background refreshes are in flight; retry later";
        Err(Error::new(reason::OVERLOADED, message))
    }

    fn keys(&self, target: Target, replicas: &[Arc<Replica>]) -> KeyScanner {
        KeyScanner {
            rules: self.rules.clone(),
            from: Some(target.prefix()),
            target,
            left: replicas.to_vec(),
        }
    }

    /// Fetches `keys`, at most `FETCH_CONCURRENCY` at a time.
    async fn fetch_all(
        self: &Arc<Self>,
        keys: Vec<Key>,
        deadline: &Deadline,
        mut on_outcome: impl FnMut((ShardId, FetchOutcome)),
    ) {
        let fetches = stream::iter(keys).map(|key| self.clone().renew(key, deadline.clone()));
        let mut outcomes = fetches.buffer_unordered(FETCH_CONCURRENCY);
        while let Some(outcome) = outcomes.next().await {
            on_outcome(outcome);
        }
    }

    /// Like [`Self::refetch`], but invalidates a proxy's entry for one caller, who alone can fetch it.
    async fn renew(self: Arc<Self>, key: Key, deadline: Deadline) -> (ShardId, FetchOutcome) {
        let is_per_caller = self.rules.load().policy_set().is_callers(&key);
        let Some(route) = self.router.route(&key).filter(|_| is_per_caller) else {
            return self.clone().refetch(key, deadline).await;
        };
        let op = Op::Invalidate(Invalidate { key: key.into() });
        let written = Box::pin(route.write(op, None, &deadline)).await;
        let outcome = match written.map(|written| written.result) {
            Ok(Some(outcome::Result::Done(done))) => FetchOutcome::Committed {
                revision: done.revision,
            },
            _ => FetchOutcome::NotLeading,
        };
        (route.shard(), outcome)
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
        let shard = self.router.route(&key).map_or(0, Route::shard);
        (shard, outcome)
    }

    fn long_deadline(&self) -> Deadline {
        self.router.clock().deadline(FETCH_TIMEOUT_MAX)
    }
}
