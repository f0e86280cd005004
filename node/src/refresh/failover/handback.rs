//! Hands what a node learned in failover mode to the returning leader.
//!
//! ```text
//! overlay entry ─► committed as a stale value, or as a deletion ─► fenced: the key counts as superseded
//! superseded or notified key ─► invalidated, unless it has changed since
//! ```
//! A value is stale because another node may have seen a later one. Its commit is that of a fetch
//! which began at the overlay entry's revision, so apply discards it after any later write or delete.
//! Leaders of every release accept these commands.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use holdfast_proto::{
    Feature, Key, Revision,
    peer::{self, command::Op, commit_fetch, outcome},
    timeline::{FOREVER, Millis, Phase},
    v1::txn_compare::Condition,
};
use holdfast_raft::{Replica, ScanContent, View};

use super::{CHECK_INTERVAL, Failover, outdated::Observation, overlay::Owner};
use crate::refresh::{COMMIT_TIMEOUT, ReadTracker, commit, covering_prefixes, invalidate_if};

/// Maximum concurrent commands, which are batched into shared commits.
const CONCURRENT_COMMANDS: usize = 256;
const PAGE_ROWS: usize = 4_096;
/// The pause after a handback that failed.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

pub(crate) struct Handback<'a> {
    pub(in crate::refresh) failover: &'a Failover,
    /// Requests the refreshes of the entries that become stale.
    pub(in crate::refresh) reads: &'a ReadTracker,
}

impl Handback<'_> {
    /// Hands back each shard that has left failover mode.
    pub(crate) async fn run(&self) {
        let Failover { node, overlay, .. } = self.failover;
        loop {
            if !self.failover.has_outage() {
                self.failover.outage_noted.notified().await;
            }
            let (held, mut handbacks) = (node.replicas.held(), Vec::new());
            self.abandon_outages_except(&held);
            for replica in held.iter() {
                let shard = replica.shard();
                let has_outage = self.failover.outdated.read().outages.contains_key(&shard);
                if has_outage && replica.leader().is_some() {
                    handbacks.push(self.hand_back(replica));
                }
            }
            let has_failed = join_all(handbacks).await.contains(&None);
            node.metrics.failover_overlay_bytes(overlay.bytes());
            let pause = if has_failed {
                RETRY_PAUSE
            } else {
                CHECK_INTERVAL
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Drops the results of the shards that have moved away. As after a crash, they are not handed back.
    fn abandon_outages_except(&self, held: &[Arc<Replica>]) {
        let is_held = |shard| held.iter().any(|replica| replica.shard() == shard);
        let mut outdated = self.failover.outdated.write();
        let outages = outdated.outages.len();
        outdated.outages.retain(|&shard, _| is_held(shard));
        if outdated.outages.len() < outages {
            self.failover.publish_outages(&outdated);
            drop(outdated);
            self.failover.overlay.retain_shards(is_held);
        }
    }

    /// Hands back one overlay entry ahead of its turn, for a reader that would otherwise depend on the
    /// upstream. Returns the revision of the stale value.
    pub(crate) async fn hand_back_key(&self, replica: &Replica, key: &Key) -> Option<Revision> {
        let owner = Owner::Replica(replica.shard());
        let fetched_in = self.failover.overlay.get(owner, key)?.changed();
        let term = replica.leader()?.term;
        self.return_entry(replica, key, term).await;
        catch_up(replica).await?;
        let stored = replica.peek(key).await.ok()??;
        let is_returned = stored.changed() > fetched_in && stored.is_invalidated();
        (is_returned && stored.is_live(replica.now())).then(|| stored.changed())
    }

    /// Returns `None` if something is left to do. Every step may be repeated.
    async fn hand_back(&self, replica: &Replica) -> Option<()> {
        let shard = replica.shard();
        catch_up(replica).await?;
        let leader = replica.leader()?;
        let keys = self.failover.overlay.keys_of(shard);
        for keys in keys.chunks(CONCURRENT_COMMANDS) {
            let mut commits = Vec::with_capacity(keys.len());
            for key in keys {
                commits.push(self.return_entry(replica, key, leader.term));
            }
            join_all(commits).await;
            // A commit of an earlier term is fenced, so the next leader gets all entries again.
            if replica.leader() != Some(leader) {
                return None;
            }
        }
        self.failover.overlay.retain_shards(|other| other != shard);
        catch_up(replica).await?;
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
    async fn return_entry(&self, replica: &Replica, key: &Key, term: u64) {
        let has_policy = self.failover.node.rules.load().policy(key).is_some();
        let owner = Owner::Replica(replica.shard());
        let Some(own) = self.failover.overlay.get(owner, key).filter(|_| has_policy) else {
            return;
        };
        let Ok(stored) = replica.peek(key).await else {
            return;
        };
        let revision = own.changed();
        if stored
            .as_ref()
            .is_none_or(|stored| stored.changed() <= revision)
            && let Some(result) = stale_result(replica, &own, stored.as_ref())
        {
            let op = Op::CommitFetch(peer::CommitFetch {
                key: key.clone().into(),
                fetch_started_revision: revision,
                term,
                result: Some(result),
                fetched_by: replica.node_id(),
            });
            if matches!(write(replica, op).await, Some(outcome::Result::Done(_))) {
                if stored.is_some() {
                    self.reads.refresh_on_leader(key);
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
        let op = if replica.can_txn() {
            invalidate_if(key, Condition::UnchangedSince(revision))
        } else {
            let key = key.as_bytes().clone();
            Op::Invalidate(peer::Invalidate { key })
        };
        let is_applied = match write(replica, op).await? {
            outcome::Result::Txn(txn) => txn.succeeded,
            other => matches!(other, outcome::Result::Done(_)),
        };
        // The keys of a scan may have no readers, and wait for their next one.
        if is_applied && seen.is_some() {
            self.reads.refresh_on_leader(key);
        }
        is_applied.then_some(())
    }
}

/// Waits until the replica has every acknowledged write.
async fn catch_up(replica: &Replica) -> Option<()> {
    Box::pin(crate::refresh::catch_up(replica, COMMIT_TIMEOUT))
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

/// Returns the result that stores the overlay's entry `own` as stale, if that improves on `stored`.
fn stale_result(
    replica: &Replica,
    own: &View,
    stored: Option<&View>,
) -> Option<commit_fetch::Result> {
    let Some(value) = own.value() else {
        let deletes = stored.is_some_and(|stored| !stored.is_negative())
            && replica.supports(Feature::Directives);
        return deletes.then(|| commit_fetch::Result::Withdrawn(peer::Withdrawn::default()));
    };
    let (now, times) = (replica.now(), own.timeline());
    // The stale windows start again at the commit, so they lose the time that has already passed.
    let overdue = now.saturating_sub(times.fresh_until);
    let left = |window: Millis| match window {
        FOREVER => FOREVER,
        window => window.saturating_sub(overdue),
    };
    let lifetime = peer::Lifetime {
        stale_while_revalidate_ms: left(times.stale_while_revalidate),
        stale_if_error_ms: left(times.stale_if_error),
        keep_ms: times.keep,
        ..peer::Lifetime::default()
    };
    if lifetime.stale_while_revalidate_ms == 0 && lifetime.stale_if_error_ms == 0 {
        return None;
    }
    let (lifetime, took_ms) = (Some(lifetime), now.saturating_sub(times.fetched_at));
    let (validators, directives) = (own.validators(), own.directives().map(Box::new));
    match stored.filter(|stored| has_same_content(stored, own)) {
        Some(stored) if stored.phase(now) == Phase::Fresh => None,
        Some(_) if replica.can_revalidate() => {
            Some(commit_fetch::Result::Revalidated(peer::Revalidated {
                lifetime,
                took_ms,
                content_hash: own.content_hash(),
                validators,
                directives,
                source: own.source(),
                ..peer::Revalidated::default()
            }))
        }
        _ => Some(commit_fetch::Result::Fetched(peer::Fetched {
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
