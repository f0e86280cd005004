//! Applies a raised `stale_if_error` to the values that are already stored.
//!
//! After a start or a policy change, a node scans each shard once, as soon as it leads it. Windows
//! only grow, and those chosen by an origin or a client are left alone.

use std::{
    collections::{HashSet, VecDeque},
    io,
    time::Duration,
};

use bytes::Bytes;
use holdfast_policy::{Policies, rules::Rules};
use holdfast_proto::{
    Key,
    peer::{ExtendStaleIfError, StaleExtension, command::Op},
    timeline::{Millis, after},
    v1::Origin,
};
use holdfast_raft::{Replica, ScanContent, View, task};
use holdfast_upstream::directives::interpret;

use super::outdated::invalidate_other_sources;
use crate::{commands::commit, context::NodeContext, queues::FetchQueues};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(1);
pub(crate) const PAGE_ENTRIES: usize = 512;
/// An entry that changes between the scan and the commit is skipped, so its page is read again.
const PAGE_ATTEMPTS: usize = 3;
/// Keeps a scan that finds nothing to do from competing with requests.
pub(crate) const PAGE_PAUSE: Duration = Duration::from_millis(5);
const PREVIOUS_POLICIES_MAX: usize = 8;

/// The policies to apply, and those they replaced.
struct PolicyHistory {
    hash: u64,
    current: Policies,
    previous: VecDeque<Policies>,
}

/// Scans the shards that this node leads, and again whenever the policies change.
pub(crate) async fn extend_stale_windows(node: &NodeContext, queues: &FetchQueues) {
    let mut history = PolicyHistory::new(&node.rules.load());
    let mut scanned = HashSet::new();
    let mut reconfigured = node.reconfigured.subscribe();
    loop {
        task::until_next(POLL_INTERVAL).await;
        reconfigured.mark_unchanged();
        if history.update(&node.rules.load()) {
            scanned.clear();
        }
        let mut pending = node.replicas.held().to_vec();
        pending.retain(|replica| !scanned.contains(&replica.shard()) && replica.leads().is_some());
        if pending.is_empty() {
            let _ = reconfigured.changed().await;
        }
        for replica in pending {
            if replica.leads().is_none() {
                continue;
            }
            let shard = replica.shard();
            match extend_shard(node, queues, &replica, &history).await {
                Ok(true) => _ = scanned.insert(shard),
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(shard, %error, "cannot apply stale_if_error to stored values; retrying");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }
}

/// Extends a value whose fetch began before a reload, and may have ended after the scan.
pub async fn extend_if_reloaded(
    node: &NodeContext,
    queues: &FetchQueues,
    replica: &Replica,
    key: &Key,
    used: &Rules,
) {
    if node.rules.load().sources_hash() == used.sources_hash() || replica.leads().is_none() {
        return;
    }
    let history = PolicyHistory::new(&node.rules.load());
    let Ok(Some(view)) = replica.peek(key).await else {
        return;
    };
    let entries = [(key.clone(), view)];
    let extended = extend(queues, replica, &entries, &history).await;
    let invalidated = invalidate_other_sources(node, replica, &entries).await;
    if let Err(error) = extended.and(invalidated) {
        tracing::warn!(%error, "cannot apply the reloaded policy to a fetched value");
    }
}

/// Returns `false` if a change of leader or policies interrupted the scan.
async fn extend_shard(
    node: &NodeContext,
    queues: &FetchQueues,
    replica: &Replica,
    history: &PolicyHistory,
) -> io::Result<bool> {
    let mut values = 0;
    for prefix in history.prefixes() {
        let mut next = Some(Bytes::new());
        while let Some(from) = next.take() {
            if replica.leads().is_none() || node.rules.load().hash() != history.hash {
                return Ok(false);
            }
            for _ in 0..PAGE_ATTEMPTS {
                let (prefix, from) = (prefix.clone(), from.clone());
                let page = replica.scan(prefix, from, PAGE_ENTRIES, ScanContent::Records);
                let page = page.await?;
                next = page.next;
                match extend(queues, replica, &page.entries, history).await? {
                    0 => break,
                    count => values += count,
                }
            }
            if next.is_some() {
                tokio::time::sleep(PAGE_PAUSE).await;
            }
        }
    }
    if values > 0 {
        tracing::info!(
            shard = replica.shard(),
            values,
            "extended stale_if_error of stored values"
        );
    }
    Ok(true)
}

/// Commits a longer window for each entry that is due one, and returns their number.
async fn extend(
    queues: &FetchQueues,
    replica: &Replica,
    entries: &[(Key, View)],
    history: &PolicyHistory,
) -> io::Result<usize> {
    let now = replica.now();
    let longer: Vec<(&Key, &View, Millis)> = entries
        .iter()
        .filter_map(|(key, view)| Some((key, view, history.longer_window(key, view, now)?)))
        .collect();
    if longer.is_empty() {
        return Ok(0);
    }
    let entries = longer
        .iter()
        .map(|&(key, view, window)| StaleExtension {
            key: key.as_bytes().clone(),
            changed: view.changed(),
            stale_if_error_ms: window,
        })
        .collect();
    let op = Op::ExtendStaleIfError(ExtendStaleIfError { entries });
    commit(replica, op).await.map_err(io::Error::other)?;
    for &(key, view, window) in &longer {
        if let Some(policy) = history.current.of(key) {
            let mut timeline = *view.timeline();
            timeline.stale_if_error = window;
            let queue = queues.get(&policy.upstream);
            queue.gate.failures.set_expiry(key, timeline.expires_at());
        }
    }
    Ok(longer.len())
}

impl PolicyHistory {
    fn new(rules: &Rules) -> Self {
        Self {
            hash: rules.hash(),
            current: rules.policy_set().clone(),
            previous: VecDeque::new(),
        }
    }

    /// Adopts the policies of `rules`, and returns whether they are new.
    fn update(&mut self, rules: &Rules) -> bool {
        if rules.hash() == self.hash {
            return false;
        }
        self.hash = rules.hash();
        let replaced = std::mem::replace(&mut self.current, rules.policy_set().clone());
        self.previous.push_front(replaced);
        self.previous.truncate(PREVIOUS_POLICIES_MAX);
        true
    }

    /// Returns disjoint key prefixes that cover every entry that may need a longer window.
    fn prefixes(&self) -> Vec<Bytes> {
        // A reload also affects values made under leases, which can have any key.
        if !self.previous.is_empty() {
            return vec![Bytes::new()];
        }
        self.current.fetched_prefixes()
    }

    /// Returns the window that the current policy grants the entry, if it exceeds the stored one.
    fn longer_window(&self, key: &Key, view: &View, now: Millis) -> Option<Millis> {
        let timeline = view.timeline();
        if view.is_negative() || view.origin() == Origin::Plain || now >= timeline.kept_until() {
            return None;
        }
        let stored = timeline.stale_if_error;
        let window = if let Some(recorded) = view.directives() {
            let policy = self.current.of(key)?;
            let control = policy.heeded(interpret(&recorded, self.current.explicit(key)));
            if control.stale_if_error.is_some() {
                return None;
            }
            let window = policy.stale_if_error.as_millis();
            recorded.ends_in_ms.map_or(window, |ends_in| {
                window.min(after(timeline.fetched_at, ends_in).saturating_sub(timeline.fresh_until))
            })
        } else {
            // The entry does not record who chose its window. One that equals a previous policy's is
            // taken to be that policy's, except 0, which is also how a hard expiry is stored.
            let window_of = |policies: &Policies| policies.leased(key).stale_if_error.as_millis();
            if stored == 0 || !self.previous.iter().any(|old| window_of(old) == stored) {
                return None;
            }
            window_of(&self.current)
        };
        (window > stored).then_some(window)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::{
        peer::{Directives, EntryRecord},
        timeline::FOREVER,
    };
    use holdfast_upstream::Upstreams;

    use super::*;
    use crate::test_support::{key, policy};

    #[test]
    fn extension_stops_at_the_expiry_in_the_source() {
        let rules = Rules::new(Policies::from_iter([policy()]), Upstreams::default());
        let window = |ends_in_ms| {
            let view = View::from(EntryRecord {
                origin: Origin::Fetched.into(),
                fetched_at_ms: 1_000,
                fresh_until_ms: 2_000,
                stale_if_error_ms: 500,
                directives: Some(Box::new(Directives {
                    ends_in_ms,
                    ..Default::default()
                })),
                ..Default::default()
            });
            PolicyHistory::new(&rules).longer_window(&key("k"), &view, 2_000)
        };
        assert_eq!(window(None), Some(FOREVER));
        assert_eq!(window(Some(9_000)), Some(8_000));
        assert_eq!(window(Some(1_500)), None);
    }
}
