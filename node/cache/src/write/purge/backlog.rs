//! The purges that one shard has not committed, or that this node has not seen it apply.
//!
//! Purges of the same target are merged. Beyond the capacity, all of a proxy's responses in the shard
//! become stale, so that more of them count as outdated, never fewer.

use std::{collections::HashMap, sync::Arc, time::Duration};

use holdfast_proto::{Key, Revision};

use super::{Purge, PurgeEffect, PurgeTarget};

#[derive(Default)]
pub(super) struct Backlog {
    pending: HashMap<PurgeTarget, PendingPurge>,
    /// The last attempt took long to fail, so callers do not wait for one of their own.
    pub(super) is_stalled: bool,
}

struct PendingPurge {
    effect: PurgeEffect,
    written_in: Option<Arc<str>>,
    stage: PurgeStage,
    /// On the monotonic clock.
    expires_at: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PurgeStage {
    Queued,
    Sent,
    Committed(Revision),
}

impl Backlog {
    pub(super) fn add(
        &mut self,
        purge: &Purge,
        committed: Option<Revision>,
        expires_at: Duration,
        capacity: usize,
    ) {
        let Purge {
            mut target,
            mut effect,
            written_in,
        } = purge.clone();
        if self.pending.len() >= capacity && !self.pending.contains_key(&target) {
            target = prefixes(purge.target.key(), b"/").next().unwrap_or(target);
            effect = effect.min(PurgeEffect::Supersede);
        }
        let stage = committed.map_or(PurgeStage::Queued, PurgeStage::Committed);
        let pending = self.pending.entry(target).or_insert(PendingPurge {
            effect,
            written_in: None,
            stage,
            expires_at,
        });
        pending.effect = pending.effect.max(effect);
        pending.written_in = written_in.or(pending.written_in.take());
        pending.expires_at = expires_at;
        pending.stage = match (pending.stage, committed) {
            (PurgeStage::Committed(old), Some(new)) => PurgeStage::Committed(old.max(new)),
            // A command in flight may be older than the change behind this purge.
            _ => PurgeStage::Queued,
        };
    }

    pub(super) fn len(&self) -> usize {
        self.pending.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns the strongest effect of the purges that cover `key`, and expire at `not_before` or later.
    pub(super) fn effect_on(&self, key: &Key, not_before: Duration) -> Option<PurgeEffect> {
        let targets = prefixes(key, b"/?#").chain([PurgeTarget::Key(key.clone())]);
        let pending = targets.filter_map(|target| self.pending.get(&target));
        let pending = pending.filter(|pending| pending.expires_at >= not_before);
        pending.map(|pending| pending.effect).max()
    }

    /// Marks up to `count` purges as sent, and returns them.
    pub(super) fn take_queued(&mut self, count: usize) -> Vec<Purge> {
        let pending = self.pending.iter_mut();
        let queued = pending.filter(|(_, pending)| pending.stage == PurgeStage::Queued);
        let sent = queued.take(count).map(|(target, pending)| {
            pending.stage = PurgeStage::Sent;
            Purge {
                target: target.clone(),
                effect: pending.effect,
                written_in: pending.written_in.clone(),
            }
        });
        sent.collect()
    }

    /// Records the revision of each purge that was sent, or with `None` that it failed.
    pub(super) fn record(&mut self, sent: &[Purge], revisions: &[Option<Revision>]) {
        for (purge, revision) in sent.iter().zip(revisions) {
            if let Some(pending) = self.pending.get_mut(&purge.target)
                && pending.stage == PurgeStage::Sent
            {
                pending.stage = revision.map_or(PurgeStage::Queued, PurgeStage::Committed);
            }
        }
    }

    pub(super) fn last_committed(&self) -> Option<Revision> {
        let pending = self.pending.values();
        pending.filter_map(PendingPurge::revision).max()
    }

    pub(super) fn remove_applied(&mut self, applied: Revision) {
        self.pending
            .retain(|_, pending| pending.revision().is_none_or(|revision| revision > applied));
    }

    /// Removes the expired purges, and returns those that were never committed.
    pub(super) fn expire(&mut self, now: Duration) -> Self {
        let expired = self.pending.extract_if(|_, it| it.expires_at <= now);
        Self {
            pending: expired.filter(|(_, it)| it.revision().is_none()).collect(),
            is_stalled: false,
        }
    }
}

impl PendingPurge {
    fn revision(&self) -> Option<Revision> {
        match self.stage {
            PurgeStage::Committed(revision) => Some(revision),
            PurgeStage::Queued | PurgeStage::Sent => None,
        }
    }
}

/// Returns the prefixes of `key` that end with one of the delimiters, shortest first.
fn prefixes(key: &Key, delimiters: &[u8]) -> impl Iterator<Item = PurgeTarget> {
    let ends = (0..key.len()).filter(move |&end| delimiters.contains(&key[end]));
    ends.filter_map(move |end| Key::new(key.as_bytes().slice(..=end)).ok())
        .map(PurgeTarget::Prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXPIRY: Duration = Duration::from_secs(600);
    const CAPACITY: usize = 4;

    impl Backlog {
        fn supersedes(&self, key: &Key) -> bool {
            self.effect_on(key, Duration::ZERO) > Some(PurgeEffect::Invalidate)
        }
    }

    fn key(text: &str) -> Key {
        Key::new(text.to_owned()).unwrap()
    }

    fn add(backlog: &mut Backlog, prefix: &str, effect: PurgeEffect) -> Purge {
        let target = PurgeTarget::Prefix(key(prefix));
        let purge = Purge {
            target,
            effect,
            written_in: None,
        };
        backlog.add(&purge, None, EXPIRY, CAPACITY);
        purge
    }

    #[test]
    fn purge_is_sent_until_committed_and_kept_until_applied() {
        let mut backlog = Backlog::default();
        add(&mut backlog, "api/a#", PurgeEffect::Delete);
        for revision in [None, Some(7)] {
            let sent = backlog.take_queued(10);
            assert_eq!(sent.len(), 1);
            backlog.record(&sent, &[revision]);
        }
        assert_eq!(backlog.take_queued(10), []);
        backlog.remove_applied(6);
        assert!(backlog.supersedes(&key("api/a#1")));
        assert!(!backlog.supersedes(&key("api/ab#1")));
        backlog.remove_applied(7);
        assert!(backlog.is_empty());
    }

    #[test]
    fn purge_that_arrives_during_an_attempt_is_sent_again() {
        let mut backlog = Backlog::default();
        add(&mut backlog, "api/a#", PurgeEffect::Invalidate);
        assert!(!backlog.supersedes(&key("api/a#1")));
        let sent = backlog.take_queued(10);
        let later = add(&mut backlog, "api/a#", PurgeEffect::Delete);
        backlog.record(&sent, &[Some(7)]);
        backlog.remove_applied(7);
        assert_eq!(backlog.take_queued(10), [later]);
    }

    #[test]
    fn full_backlog_makes_the_whole_proxy_stale() {
        let mut backlog = Backlog::default();
        for number in 0..1000 {
            let prefix = format!("api/a/{number}#");
            add(&mut backlog, &prefix, PurgeEffect::Delete);
        }
        assert!(backlog.supersedes(&key("api/a/999#1")));
        assert!(!backlog.supersedes(&key("other/a/999#1")));
        let sent = backlog.take_queued(1000);
        assert_eq!(sent.len(), CAPACITY + 1);
        assert!(sent.contains(&Purge {
            target: PurgeTarget::Prefix(key("api/")),
            effect: PurgeEffect::Supersede,
            written_in: None,
        }));
        assert_eq!(backlog.expire(EXPIRY / 2).len(), 0);
        assert_eq!(backlog.expire(EXPIRY).len(), CAPACITY + 1);
    }
}
