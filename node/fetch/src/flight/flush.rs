//! Commits pending fills ahead of their time, for the requests that see only committed entries.
//!
//! A script that reads through a proxy and then looks at the entry finds it, on any node. This is best effort: a
//! request spends at most half of its time on it, and none without a leader.

use std::{
    collections::BTreeMap,
    slice,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use futures::future::join_all;
use holdfast_proto::{Key, Revision, ShardId, peer::FlushFillsRequest, timeline::Phase};
use holdfast_raft::{Deadline, InMemory, Leader, Route};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::{Flights, group::GROUP_DELAY};
use crate::commands::COMMIT_TIMEOUT;

/// The longest that a request waits for a flush.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The fills that this node is committing, or sending to their leader. Each has a token that its end cancels.
#[derive(Default)]
pub struct RunningCommits {
    by_key: Mutex<BTreeMap<(Key, u64), (ShardId, CancellationToken)>>,
    last_number: AtomicU64,
}

/// Makes flushes wait until it is dropped.
pub struct RunningCommit<'a> {
    commits: &'a RunningCommits,
    id: (Key, u64),
}

impl RunningCommits {
    pub fn begin(&self, key: &Key, shard: ShardId) -> RunningCommit<'_> {
        let id = (
            key.clone(),
            self.last_number.fetch_add(1, Ordering::Relaxed),
        );
        self.by_key
            .lock()
            .insert(id.clone(), (shard, CancellationToken::new()));
        RunningCommit { commits: self, id }
    }

    /// Returns the commits of `keys`, or all if that is empty.
    fn of(&self, keys: &[Key]) -> Vec<(ShardId, CancellationToken)> {
        let by_key = self.by_key.lock();
        if keys.is_empty() {
            return by_key.values().cloned().collect();
        }
        let of_key = |key: &Key| by_key.range((key.clone(), 0)..=(key.clone(), u64::MAX));
        keys.iter()
            .flat_map(of_key)
            .map(|(_, commit)| commit.clone())
            .collect()
    }
}

impl Drop for RunningCommit<'_> {
    fn drop(&mut self) {
        if let Some((_, ended)) = self.commits.by_key.lock().remove(&self.id) {
            ended.cancel();
        }
    }
}

/// Flushes the pending fills of this node and of the shards' leaders.
pub struct FillFlusher<'a> {
    pub(crate) flights: &'a Flights,
}

impl FillFlusher<'_> {
    /// Returns whether some node may have a pending fill of the key.
    pub fn may_be_pending(&self, key: &[u8]) -> bool {
        let node = &self.flights.node;
        let is_fresh = || {
            let (replica, key) = (node.replica_of(key)?, Key::new(key.to_vec()).ok()?);
            let InMemory::Found(view) = replica.in_memory(&key) else {
                return None;
            };
            Some(view.phase(replica.now()) == Phase::Fresh)
        };
        node.rules.load().policy_set().proxy_of(key).is_some() && is_fresh() != Some(true)
    }

    /// Flushes those of the keys that [may be pending](Self::may_be_pending).
    pub async fn flush_keys(&self, keys: Vec<&[u8]>, deadline: &Deadline) {
        let keys = keys.into_iter().filter(|key| self.may_be_pending(key));
        let keys = Vec::from_iter(keys.filter_map(|key| Key::new(key.to_vec()).ok()));
        if !keys.is_empty() {
            let routes = keys
                .iter()
                .filter_map(|key| self.flights.node.replicas.route(key));
            self.flush(routes.collect(), &keys, deadline).await;
        }
    }

    /// Flushes all keys, if a proxy's keys can begin with `prefix`.
    pub async fn flush_prefix(&self, prefix: &[u8], deadline: &Deadline) {
        let rules = self.flights.node.rules.load_full();
        let mut proxies = rules.policy_set().node.proxies.iter();
        if proxies.any(|proxy| proxy.owns(prefix) || proxy.name.as_bytes().starts_with(prefix)) {
            let routes = self.flights.node.replicas.routes().iter();
            self.flush(routes.collect(), &[], deadline).await;
        }
    }

    /// Commits this node's own fills of `keys`, or all if that is empty. Returns a revision that includes them
    /// for each shard that it leads.
    pub async fn flush_own(&self, keys: &[Key]) -> BTreeMap<ShardId, Revision> {
        let node = &self.flights.node;
        self.await_commits(keys).await;
        let mut revisions = BTreeMap::new();
        if keys.is_empty() {
            let held = node.replicas.held();
            let led = held.iter().filter(|replica| replica.leads().is_some());
            revisions.extend(led.map(|replica| (replica.shard(), replica.applied().revision)));
        }
        for key in keys {
            if let Some(replica) = node
                .replica_of(key)
                .filter(|replica| replica.leads().is_some())
            {
                let revision = revisions.entry(replica.shard()).or_default();
                *revision = replica.last_change(key).max(*revision);
            }
        }
        revisions
    }

    /// Serves another node's flush.
    pub async fn serve_flush(&self, request: FlushFillsRequest) -> BTreeMap<ShardId, Revision> {
        if request.revisions.is_empty() {
            let keys = request
                .keys
                .into_iter()
                .filter_map(|key| Key::new(key).ok());
            return self.flush_own(&Vec::from_iter(keys)).await;
        }
        let deadline = self.flights.node.clock.deadline(FLUSH_TIMEOUT);
        self.catch_up_with(request.revisions.into_iter().collect(), &deadline)
            .await;
        BTreeMap::new()
    }

    /// Commits this node's own fills of one key.
    pub async fn flush_key(&self, key: &Key) {
        self.await_commits(slice::from_ref(key)).await;
    }

    async fn flush(&self, routes: Vec<&Route>, keys: &[Key], deadline: &Deadline) {
        let mut by_leader = BTreeMap::<u64, Vec<(&Route, Leader)>>::new();
        for route in routes {
            if let Some(leader) = route.leader().filter(|leader| !leader.is_self) {
                by_leader
                    .entry(leader.id)
                    .or_default()
                    .push((route, leader));
            }
        }
        let deadline = deadline.at_most(FLUSH_TIMEOUT.min(deadline.left() / 2));
        let flush = async {
            // This node may have fetched for a shard that it does not lead.
            self.await_commits(keys).await;
            let leaders = by_leader
                .values()
                .map(|routes| self.flush_leader(routes, keys, &deadline));
            join_all(Vec::from_iter(leaders)).await;
        };
        let _ = deadline.limit(Box::pin(flush)).await;
    }

    /// Flushes the leader of some shards, and waits until the replicas that serve this node have the fills.
    async fn flush_leader(
        &self,
        routes: &[(&Route, Leader)],
        keys: &[Key],
        deadline: &Deadline,
    ) -> Option<()> {
        let &(first, leader) = routes.first()?;
        let peers = self.flights.node.replicas.peers()?;
        let request = FlushFillsRequest {
            keys: keys.iter().map(|key| key.as_bytes().clone()).collect(),
            ..FlushFillsRequest::default()
        };
        let call = peers.call(first.header(leader.id), deadline, request);
        let revisions = tokio::select! {
            biased;
            response = call => response.ok()?.revisions,
            () = first.leader_is_gone(leader) => return None,
        };
        let mut own = BTreeMap::new();
        let mut by_holder = BTreeMap::<u64, FlushFillsRequest>::new();
        for (route, _) in routes {
            let shard = route.shard();
            let Some(&revision) = revisions.get(&shard) else {
                continue;
            };
            if route.local().is_some() {
                own.insert(shard, revision);
            } else if let Some(&holder) = route.holders().first().filter(|id| **id != leader.id) {
                by_holder
                    .entry(holder)
                    .or_default()
                    .revisions
                    .insert(shard, revision);
            }
        }
        let ask = |(holder, request)| peers.call(peers.header(holder, 0), deadline, request);
        join_all(Vec::from_iter(by_holder.into_iter().map(ask))).await;
        self.catch_up_with(own, deadline).await;
        Some(())
    }

    async fn catch_up_with(&self, revisions: BTreeMap<ShardId, Revision>, deadline: &Deadline) {
        for (shard, revision) in revisions {
            // A replica that has never been current may need minutes.
            let replica = self.flights.node.replicas.replica(shard);
            if let Some(replica) = replica.filter(|replica| replica.lag().is_some()) {
                let _ = replica.wait_for_revision(revision, deadline).await;
            }
        }
    }

    async fn await_commits(&self, keys: &[Key]) {
        let deadline = self.flights.node.clock.deadline(COMMIT_TIMEOUT);
        let commits = self.flights.fill_commits.of(keys);
        for (shard, _) in &commits {
            self.flights.commit_groups.hurry(*shard);
        }
        for (shard, ended) in commits {
            while !deadline.has_passed()
                && tokio::time::timeout(GROUP_DELAY, ended.cancelled())
                    .await
                    .is_err()
            {
                // The fill may have joined the next group.
                self.flights.commit_groups.hurry(shard);
            }
        }
    }
}
