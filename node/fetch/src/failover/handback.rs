//! Hands the overlay entries that no leader commits to the present one.
//!
//! ```text
//! overlay entry ─► committed as a value, or as a deletion ─► fenced: the key counts as superseded
//! superseded or notified key ─► invalidated, unless it has changed since
//! ```
//! A value is stale because another node may have seen a later one. Only a proxy's response keeps its
//! lifetime, as in any HTTP cache. Its commit is that of a fetch which began at the overlay entry's
//! revision, so apply discards it after any later write or delete. Leaders of every release accept these
//! commands.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::join_all;
use holdfast_proto::{
    Key, Revision, ShardId,
    peer::{self, command::Op, commit_fetch, outcome},
    timeline::{FOREVER, Millis, Phase},
    v1::txn_compare::Condition,
};
use holdfast_raft::{InMemory, Leader, Replica, ScanContent, View};
use holdfast_upstream::directives::millis;

use super::{
    CHECK_INTERVAL, Committer, Failover, PendingFill, outdated::Observation, overlay::Owner,
};
use crate::{
    commands::{COMMIT_TIMEOUT, commit, invalidate_if},
    due::covering_prefixes,
};

/// Maximum concurrent commands, which are batched into shared commits.
const CONCURRENT_COMMANDS: usize = 256;
const PAGE_ROWS: usize = 4_096;
/// The pause after a handback that failed, and between two sweeps of the overlay.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

type Fills = Vec<(Key, Arc<PendingFill>)>;

pub(crate) struct Handback<'a> {
    pub(crate) failover: &'a Failover,
    /// Requests the refreshes of the entries that become stale.
    /// Has the leader refresh a key.
    pub(crate) refresh: Box<dyn Fn(&Key) + Send + Sync + 'a>,
}

impl Handback<'_> {
    /// Hands back each shard that has a leader again.
    pub(crate) async fn run(&self) {
        let Failover { node, overlay, .. } = self.failover;
        let mut reconfigured = node.reconfigured.subscribe();
        loop {
            if !self.failover.has_outage() && overlay.is_empty() {
                self.failover.work_added.notified().await;
            }
            let held = node.replicas.held();
            self.abandon_outages_except(&held);
            let mut orphans = self.sweep(&held);
            let mut handbacks = Vec::new();
            for replica in held.iter().filter(|replica| replica.leader().is_some()) {
                let shard = replica.shard();
                let has_outage = self.failover.outdated.read().outages.contains_key(&shard);
                let fills = orphans.remove(&shard).unwrap_or_default();
                if has_outage || !fills.is_empty() {
                    handbacks.push(self.hand_back(replica, fills, has_outage));
                }
            }
            let has_failed = join_all(handbacks).await.contains(&None);
            node.metrics
                .failover_overlay_bytes(overlay.leaderless_bytes());
            if has_failed {
                tokio::time::sleep(RETRY_PAUSE).await;
            } else {
                tokio::time::sleep(CHECK_INTERVAL).await;
                let _ = tokio::time::timeout(RETRY_PAUSE, reconfigured.changed()).await;
            }
        }
    }

    /// Drops the records of the shards that have moved away. As after a crash, they are not handed back.
    fn abandon_outages_except(&self, held: &[Arc<Replica>]) {
        let is_held = |shard| held.iter().any(|replica| replica.shard() == shard);
        let mut outdated = self.failover.outdated.write();
        outdated.outages.retain(|&shard, _| is_held(shard));
        self.failover.publish_outages(&outdated);
    }

    /// Drops the entries that their leader is done with, and those of the shards that have moved away. Returns the
    /// entries to hand back.
    fn sweep(&self, held: &[Arc<Replica>]) -> BTreeMap<ShardId, Fills> {
        let Failover { node, overlay, .. } = self.failover;
        let now = node.clock.monotonic();
        let rules = node.rules.load();
        let purging = self.failover.purging.lock().clone();
        let led = held
            .iter()
            .map(|replica| (replica.shard(), (replica, replica.leader())));
        let led = BTreeMap::from_iter(led);
        let mut orphans = BTreeMap::<ShardId, Fills>::new();
        // A node that is cut off has a full overlay, and a sweep blocks its readers.
        if led.values().all(|(_, leader)| leader.is_none()) {
            return orphans;
        }
        overlay.retain(|key, entry| {
            let Owner::Replica(shard) = entry.owner else {
                return true;
            };
            let Some(&(replica, leader)) = led.get(&shard) else {
                return false;
            };
            match (entry.committer, leader) {
                (Committer::Leader { .. }, _) if is_stored(replica, key, &entry.fill.view) => false,
                (Committer::Leader { term, until }, Some(leader)) if leader.term <= term => {
                    now < until
                }
                (Committer::Call, _) | (_, None) => true,
                _ if purging.contains_key(&shard) && rules.policy_set().proxy_of(key).is_some() => {
                    true
                }
                _ => {
                    orphans
                        .entry(shard)
                        .or_default()
                        .push((key.clone(), entry.fill.clone()));
                    true
                }
            }
        });
        orphans
    }

    /// Hands back one overlay entry ahead of its turn, for a reader that would otherwise depend on the
    /// upstream. Returns the revision of the stale value.
    pub(crate) async fn hand_back_key(&self, replica: &Replica, key: &Key) -> Option<Revision> {
        let owner = Owner::Replica(replica.shard());
        let own = self.failover.overlay.get(owner, key)?;
        let own = (own.committer == Committer::Nobody).then_some(own.fill)?;
        let fetched_in = own.view.changed();
        let term = replica.leader()?.term;
        self.return_entry(replica, key, &own, term).await;
        catch_up(replica).await?;
        let stored = replica.peek(key).await.ok()??;
        let is_returned = stored.changed() > fetched_in && stored.is_invalidated();
        (is_returned && stored.is_live(replica.now())).then(|| stored.changed())
    }

    /// Returns `None` if something is left to do. Every step may be repeated.
    async fn hand_back(&self, replica: &Replica, fills: Fills, has_outage: bool) -> Option<()> {
        catch_up(replica).await?;
        let leader = replica.leader()?;
        for fills in fills.chunks(CONCURRENT_COMMANDS) {
            let mut commits = Vec::with_capacity(fills.len());
            for (key, fill) in fills {
                commits.push(self.return_entry(replica, key, fill, leader.term));
            }
            join_all(commits).await;
            // A commit of an earlier term is fenced, so the next leader gets all entries again.
            if replica.leader() != Some(leader) {
                return None;
            }
        }
        catch_up(replica).await?;
        for (key, fill) in &fills {
            self.failover.overlay.release(key, fill, None);
        }
        if has_outage {
            self.end_outage(replica, leader).await?;
        }
        Some(())
    }

    /// Invalidates the stored entries that this node knows to be outdated.
    async fn end_outage(&self, replica: &Replica, leader: Leader) -> Option<()> {
        let shard = replica.shard();
        self.invalidate_superseded(replica).await?;
        self.invalidate_outdated(replica).await?;
        // This node's reads rely on the record until its replica has the invalidations.
        catch_up(replica).await?;
        if replica.leader() != Some(leader) {
            return None;
        }
        let mut outdated = self.failover.outdated.write();
        if !outdated.outages.get(&shard)?.superseded.is_empty() {
            return None;
        }
        outdated.outages.remove(&shard);
        self.failover.publish_outages(&outdated);
        Some(())
    }

    /// Commits an overlay entry. If it is refused, the entry that it differs from counts as superseded.
    async fn return_entry(&self, replica: &Replica, key: &Key, fill: &PendingFill, term: u64) {
        let rules = self.failover.node.rules.load_full();
        if rules.policy(key).is_none() {
            return;
        }
        let Ok(stored) = replica.peek(key).await else {
            return;
        };
        let own = self
            .failover
            .with_known_changes(replica, key, fill.view.clone());
        let is_response = rules.policy_set().proxy_of(key).is_some();
        // The change feed may not reach back far enough, so apply has the last word.
        let fence = is_response.then(|| fill.fence(replica, key)).flatten();
        let revision = fence.unwrap_or(own.changed());
        let transit = self.failover.node.time_to_leader(replica);
        if stored
            .as_ref()
            .is_none_or(|stored| stored.changed() <= revision)
            && let Some(result) = result_of(replica, &own, stored.as_ref(), is_response, transit)
        {
            let op = Op::CommitFetch(peer::CommitFetch {
                key: key.clone().into(),
                fetch_started_revision: revision,
                term,
                result: Some(result),
                fetched_by: replica.node_id(),
            });
            if matches!(write(replica, op).await, Some(outcome::Result::Done(_))) {
                if is_response {
                    // Otherwise the end of the outage would invalidate it.
                    self.failover.forget_superseded(replica.shard(), key);
                }
                if stored.is_some() && (!is_response || own.phase(replica.now()) == Phase::Stale) {
                    (self.refresh)(key);
                }
                return;
            }
        }
        if stored.is_some_and(|stored| !has_same_content(&stored, &own)) {
            let at = own.timeline().fetched_at;
            self.failover
                .add_superseded(replica, key, Observation { revision, at });
        }
    }

    async fn invalidate_superseded(&self, replica: &Replica) -> Option<()> {
        let superseded = {
            let outdated = self.failover.outdated.read();
            Vec::from_iter(outdated.outages.get(&replica.shard())?.superseded.clone())
        };
        for batch in superseded.chunks(CONCURRENT_COMMANDS) {
            let mut invalidations = Vec::with_capacity(batch.len());
            for (key, seen) in batch {
                invalidations.push(self.invalidate_if_outdated(replica, key, Some(*seen)));
            }
            if join_all(invalidations).await.contains(&None) {
                return None;
            }
        }
        catch_up(replica).await?;
        let mut outdated = self.failover.outdated.write();
        let outage = outdated.outages.get_mut(&replica.shard())?;
        for (key, seen) in &superseded {
            outage.remove(key, *seen);
        }
        Some(())
    }

    /// Scans for the outdated entries whose keys are not recorded, if there may be any.
    async fn invalidate_outdated(&self, replica: &Replica) -> Option<()> {
        {
            let outdated = self.failover.outdated.read();
            let outage = outdated.outages.get(&replica.shard())?;
            if !outage.has_overflowed && !outdated.notices.has_since(replica.shard(), outage.since)
            {
                return Some(());
            }
        }
        let prefixes = covering_prefixes(self.failover.node.rules.load().policies());
        for prefix in prefixes {
            let mut next = Some(prefix.clone());
            while let Some(from) = next {
                let page = replica.scan(prefix.clone(), from, PAGE_ROWS, ScanContent::Records);
                let page = page.await.ok()?;
                next = page.next;
                for batch in page.entries.chunks(CONCURRENT_COMMANDS) {
                    let mut invalidations = Vec::new();
                    for (key, entry) in batch {
                        if self.failover.outdated_since(replica, key, entry).is_some() {
                            invalidations.push(self.invalidate_if_outdated(replica, key, None));
                        }
                    }
                    if join_all(invalidations).await.contains(&None) {
                        return None;
                    }
                }
            }
        }
        Some(())
    }

    /// Invalidates a stored entry that `seen` supersedes, or that is otherwise known to be outdated.
    /// Returns `None` if that must be tried again.
    async fn invalidate_if_outdated(
        &self,
        replica: &Replica,
        key: &Key,
        seen: Option<Observation>,
    ) -> Option<()> {
        let revision = replica.applied().revision;
        let Some(stored) = replica.peek(key).await.ok()? else {
            return Some(());
        };
        let failover = self.failover;
        let is_outdated = match seen {
            Some(seen) => seen.supersedes(&stored),
            None => failover.outdated_since(replica, key, &stored).is_some(),
        };
        if !is_outdated || stored.is_invalidated() {
            return Some(());
        }
        let op = invalidate_if(key, Condition::UnchangedSince(revision));
        let written = write(replica, op).await?;
        let is_applied = matches!(written, outcome::Result::Txn(txn) if txn.succeeded);
        // The keys of a scan may have no readers, and wait for their next one.
        if is_applied && seen.is_some() {
            (self.refresh)(key);
        }
        is_applied.then_some(())
    }
}

/// Waits until the replica has every acknowledged write.
async fn catch_up(replica: &Replica) -> Option<()> {
    Box::pin(crate::commands::catch_up(replica, COMMIT_TIMEOUT))
        .await
        .ok()
}

async fn write(replica: &Replica, op: Op) -> Option<outcome::Result> {
    match Box::pin(commit(replica, op)).await {
        Ok(result) => result,
        Err(error) => {
            tracing::debug!(%error, "cannot hand back a result of failover mode");
            None
        }
    }
}

/// Returns whether the replica has applied the commit of a leader's fill.
fn is_stored(replica: &Replica, key: &Key, own: &View) -> bool {
    matches!(replica.in_memory(key), InMemory::Found(stored)
        if stored.changed() > own.changed() && stored.content_hash() == own.content_hash())
}

/// Returns the result that stores the overlay's entry `own`, if that improves on `stored`. It is stale unless it
/// `keeps_lifetime`. It reaches the leader after `transit`.
fn result_of(
    replica: &Replica,
    own: &View,
    stored: Option<&View>,
    keeps_lifetime: bool,
    transit: Duration,
) -> Option<commit_fetch::Result> {
    let Some(value) = own.value() else {
        let deletes = stored.is_some_and(|stored| !stored.is_negative());
        return deletes.then(|| commit_fetch::Result::Withdrawn(peer::Withdrawn::default()));
    };
    let now = replica.now() + millis(transit);
    let times = own.timeline();
    // The stale windows start again at the commit, so they lose the time that has already passed.
    let overdue = now.saturating_sub(times.fresh_until);
    let left = |window: Millis| match window {
        FOREVER => FOREVER,
        window => window.saturating_sub(overdue),
    };
    let mut lifetime = peer::Lifetime {
        stale_while_revalidate_ms: left(times.stale_while_revalidate),
        stale_if_error_ms: left(times.stale_if_error),
        keep_ms: times.keep,
        ..peer::Lifetime::default()
    };
    if keeps_lifetime && !own.is_invalidated() {
        let since_fetch = |at: Millis| match at {
            FOREVER => FOREVER,
            at => at.saturating_sub(times.fetched_at),
        };
        lifetime.fresh_ms = if now < times.fresh_until {
            since_fetch(times.fresh_until)
        } else {
            0
        };
        lifetime.refresh_after_ms = since_fetch(times.refresh_at);
        // An entry that is due at its commit would count as invalidated.
        lifetime.min_refresh_interval_ms = 1;
    }
    if lifetime.fresh_ms == 0
        && lifetime.stale_while_revalidate_ms == 0
        && lifetime.stale_if_error_ms == 0
    {
        return None;
    }
    let (lifetime, took_ms) = (Some(lifetime), now.saturating_sub(times.fetched_at));
    let (validators, directives) = (own.validators(), own.directives().map(Box::new));
    match stored.filter(|stored| has_same_content(stored, own)) {
        Some(stored) if stored.phase(now) == Phase::Fresh => None,
        Some(_) => Some(commit_fetch::Result::Revalidated(peer::Revalidated {
            lifetime,
            took_ms,
            content_hash: own.content_hash(),
            validators,
            directives,
            source: own.source(),
            ..peer::Revalidated::default()
        })),
        None => Some(commit_fetch::Result::Fetched(peer::Fetched {
            value,
            content_type: own.content_type().to_owned(),
            tags: own.tags().to_vec(),
            lifetime,
            took_ms,
            validators,
            directives,
            source: own.source(),
            ..peer::Fetched::default()
        })),
    }
}

fn has_same_content(one: &View, other: &View) -> bool {
    if one.is_negative() || other.is_negative() {
        return one.is_negative() == other.is_negative();
    }
    one.content_hash() == other.content_hash()
        && one.content_type() == other.content_type()
        && one.tags().eq(other.tags())
}
