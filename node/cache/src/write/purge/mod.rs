//! Deletes or invalidates a proxy's outdated responses, which may be in any shard.
//!
//! ```text
//! purges ─► one log entry per shard ─┬─► committed
//!                                    └─► the shard's backlog ─► one task retries it
//! ```
//! Each shard succeeds or fails on its own, so an unavailable one neither fails the caller nor makes
//! another shard repeat a purge. A shard has a backlog exactly while its task runs.

mod backlog;
mod remote;
pub(crate) mod variants;

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::join_all;
use holdfast_error::Error;
use holdfast_fetch::Refresher;
use holdfast_proto::{
    Key, Revision, Scope, ShardId, Token,
    limits::ENTRY_COMMANDS_MAX,
    peer::{AddBarrier, Delete, Invalidate, command::Op},
};
use holdfast_raft::{Deadline, Route};
use holdfast_upstream::http::reverse::key;
use parking_lot::RwLock;

use self::backlog::Backlog;
use super::{mutation_outcome, propagation::Propagation};
use crate::router::{Router, tokens::SessionTokens};

const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);
/// A leader that is lost leaves the first attempt's outcome unknown. Its successor takes the second.
const ATTEMPTS: usize = 2;
/// The time from the start of a failed attempt to the next.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const RETRIES_FOR: Duration = Duration::from_secs(600);
/// The purges that all backlogs hold together, unless that leaves a shard less than one log entry.
const BACKLOGS_MAX: usize = 16_384;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Purge {
    pub target: PurgeTarget,
    pub effect: PurgeEffect,
    /// The region of the endpoint that has taken the write, if the origin has others.
    pub written_in: Option<Arc<str>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum PurgeTarget {
    Key(Key),
    /// Ends with `/`, `?` or `#`.
    Prefix(Key),
}

/// Each effect includes the one before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PurgeEffect {
    /// The responses become stale.
    Invalidate,
    /// Until their shard has applied that, this node serves them only in an outage.
    Supersede,
    Delete,
}

part! {
    /// Commits purges, and retries them in the shards that fail.
    pub struct Purges {
        router: Router,
        tokens: Arc<SessionTokens>,
        refresher: Arc<Refresher>,
        propagation: Arc<Propagation>,
        /// Spares readers the lock while there is no backlog.
        has_backlog: AtomicBool = AtomicBool::new(false),
        /// The purges that each shard has yet to commit or apply.
        backlogs: RwLock<HashMap<ShardId, Backlog>> = RwLock::default(),
    }
}

impl PurgeTarget {
    fn key(&self) -> &Key {
        let (Self::Key(key) | Self::Prefix(key)) = self;
        key
    }

    /// Returns `None` for a key that is too long to have variants.
    pub fn variants_of(url: &Key) -> Option<Self> {
        Key::new(key::variant_prefix(url)).ok().map(Self::Prefix)
    }
}

impl Purge {
    fn op(&self) -> Op {
        let deletes = self.effect == PurgeEffect::Delete;
        match self.target.clone() {
            PurgeTarget::Key(key) if deletes => Op::Delete(Delete { key: key.into() }),
            PurgeTarget::Key(key) => Op::Invalidate(Invalidate { key: key.into() }),
            PurgeTarget::Prefix(prefix) => Op::AddBarrier(AddBarrier {
                scope: Some(Scope::Prefix(prefix.into()).into()),
                deletes,
            }),
        }
    }
}

impl Purges {
    /// Commits purges, and waits briefly until the members have applied them. Fails only if this node
    /// does not belong to a cluster.
    pub async fn publish(self: &Arc<Self>, purges: &[Purge]) -> Result<(), Error> {
        let deadline = self.router.clock().deadline(COMMIT_TIMEOUT);
        let peers = self.router.require_peers()?;
        if let Some(announce) = self.announce(purges) {
            // It needs no commit, and so arrives ahead of the purges.
            self.refresher.context().spawn("announce write", announce);
        }
        let delegated = self.delegate(&peers, purges, &deadline).await;
        let is_unconfirmed = |id| delegated.is_none() || !peers.is_in_another_region(id);
        let token = match &delegated {
            Some(token) => token.clone(),
            None => self.commit(purges, &deadline).await?,
        };
        for shard in self.propagation.wait_for(&token, is_unconfirmed).await {
            let mut unapplied = self.for_shard(shard, purges);
            unapplied.retain(|purge| purge.effect > PurgeEffect::Invalidate);
            self.defer(shard, &unapplied, Some(token.revision(shard)));
        }
        Ok(())
    }

    /// Returns the strongest effect on `key` that its shard has not applied, of the purges that were deferred at
    /// the monotonic time `since` or later.
    #[inline]
    pub fn pending_since(&self, key: &Key, since: Duration) -> Option<PurgeEffect> {
        if !self.has_backlog.load(Ordering::Acquire) {
            return None;
        }
        let shard = self.router.route(key)?.shard();
        self.backlogs
            .read()
            .get(&shard)?
            .effect_on(key, since + RETRIES_FOR)
    }

    /// Adds purges to a shard's backlog. `committed` is their revision, if they only have to be applied.
    pub(crate) fn defer(
        self: &Arc<Self>,
        shard: ShardId,
        purges: &[Purge],
        committed: Option<Revision>,
    ) {
        if purges.is_empty() {
            return;
        }
        let expires_at = self.router.clock().monotonic() + RETRIES_FOR;
        let mut backlogs = self.backlogs.write();
        let is_new = !backlogs.contains_key(&shard);
        let share = BACKLOGS_MAX / self.router.data_shards().len().max(1);
        let backlog = backlogs.entry(shard).or_default();
        for purge in purges {
            backlog.add(purge, committed, expires_at, share.max(ENTRY_COMMANDS_MAX));
        }
        self.has_backlog.store(true, Ordering::Release);
        drop(backlogs);
        if is_new {
            let node = self.refresher.context();
            node.spawn("retry purges", self.clone().retry(shard));
        }
    }

    /// Commits in each shard, and defers what fails. The token covers the rest.
    async fn commit(
        self: &Arc<Self>,
        purges: &[Purge],
        deadline: &Deadline,
    ) -> Result<Token, Error> {
        let epoch = self.router.require_peers()?.identity().epoch;
        let routes = self.router.data_routes()?;
        let mut commits = Vec::with_capacity(routes.len());
        for route in routes {
            commits.push(self.commit_shard(route, purges, deadline));
        }
        let revisions = join_all(commits).await;
        let mut token = Token::new(epoch);
        for (route, revision) in routes.iter().zip(revisions) {
            if let Some(revision) = revision {
                token.merge(&self.tokens.write_token(epoch, route.shard(), revision));
            }
        }
        Ok(token)
    }

    /// Returns the revision of the last purge that was committed.
    async fn commit_shard(
        self: &Arc<Self>,
        route: &Route,
        purges: &[Purge],
        deadline: &Deadline,
    ) -> Option<Revision> {
        let shard = route.shard();
        let mut purges = self.for_shard(shard, purges);
        let is_stalled = (self.backlogs.read().get(&shard)).is_some_and(|it| it.is_stalled);
        let mut committed = None;
        for _ in 0..if is_stalled { 0 } else { ATTEMPTS } {
            let revisions = self.send(route, &purges, deadline).await;
            committed = revisions.iter().copied().fold(committed, Option::max);
            let mut results = revisions.iter();
            purges.retain(|_| results.next().is_none_or(Option::is_none));
            if purges.is_empty() || route.leader().is_none() {
                break;
            }
        }
        self.defer(shard, &purges, None);
        committed
    }

    fn for_shard(&self, shard: ShardId, purges: &[Purge]) -> Vec<Purge> {
        let applies = |purge: &&Purge| match &purge.target {
            PurgeTarget::Key(key) => self.router.route(key).map(Route::shard) == Some(shard),
            PurgeTarget::Prefix(_) => true,
        };
        purges.iter().filter(applies).cloned().collect()
    }

    /// Returns the revision of each purge, or `None` if it failed.
    async fn send(
        &self,
        route: &Route,
        purges: &[Purge],
        deadline: &Deadline,
    ) -> Vec<Option<Revision>> {
        let mut revisions = Vec::with_capacity(purges.len());
        for chunk in purges.chunks(ENTRY_COMMANDS_MAX) {
            let commands = chunk.iter().map(|purge| (purge.op(), None)).collect();
            let outcomes = route.write_batch(commands, deadline).await;
            for (purge, outcome) in chunk.iter().zip(outcomes) {
                let done = outcome.ok().and_then(|it| mutation_outcome(it).ok());
                if let PurgeTarget::Key(key) = &purge.target
                    && purge.effect == PurgeEffect::Invalidate
                    && done.is_some_and(|done| done.existed)
                {
                    self.refresher.refresh_invalidated(key);
                }
                revisions.push(done.map(|done| done.revision));
            }
        }
        revisions
    }

    /// Works off a shard's backlog, one log entry at a time.
    async fn retry(self: Arc<Self>, shard: ShardId) {
        let clock = self.router.clock();
        let _hold = self.refresher.failover().hold_handback(shard);
        while let Some(purges) = self.next_attempt(shard) {
            let interval = clock.deadline(RETRY_INTERVAL);
            let revisions = match self.router.route_to(shard) {
                Some(route) => {
                    // The members have missed the first announcement if this node was cut off.
                    if let Some(announce) = route.leader().and_then(|_| self.announce(&purges)) {
                        let _ = interval.limit(announce).await;
                    }
                    let deadline = clock.deadline(COMMIT_TIMEOUT);
                    self.send(route, &purges, &deadline).await
                }
                None => vec![None; purges.len()],
            };
            let has_failed = revisions.contains(&None);
            let committed = self.backlogs.write().get_mut(&shard).and_then(|backlog| {
                backlog.is_stalled = has_failed && interval.has_passed();
                backlog.record(&purges, &revisions);
                backlog.last_committed()
            });
            if let Some(revision) = committed
                && self.is_applied(shard, revision).await
                && let Some(backlog) = self.backlogs.write().get_mut(&shard)
            {
                backlog.remove_applied(revision);
            }
            if has_failed || purges.is_empty() {
                tokio::time::sleep(interval.left()).await;
            }
        }
    }

    /// Returns the purges to send next, or `None` once the backlog is empty and has been removed.
    fn next_attempt(&self, shard: ShardId) -> Option<Vec<Purge>> {
        let mut backlogs = self.backlogs.write();
        let backlog = backlogs.get_mut(&shard)?;
        let abandoned = backlog.expire(self.router.clock().monotonic());
        if !abandoned.is_empty() {
            self.refresher.failover().drop_outdated(|key, fill| {
                abandoned.effect_on(key, fill.began + RETRIES_FOR) > Some(PurgeEffect::Invalidate)
            });
            tracing::warn!(
                shard,
                abandoned = abandoned.len(),
                "cannot remove a proxy's outdated responses; they are served until their next refresh"
            );
        }
        if !backlog.is_empty() {
            return Some(backlog.take_queued(ENTRY_COMMANDS_MAX));
        }
        backlogs.remove(&shard);
        self.has_backlog
            .store(!backlogs.is_empty(), Ordering::Release);
        None
    }

    async fn is_applied(&self, shard: ShardId, revision: Revision) -> bool {
        let Ok(peers) = self.router.require_peers() else {
            return false;
        };
        let epoch = peers.identity().epoch;
        let token = self.tokens.write_token(epoch, shard, revision);
        self.propagation.wait_for(&token, |_| true).await.is_empty()
    }
}
