//! Indexes one shard's watchers by target, so that a change wakes only those that it affects.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    hash::Hash,
    sync::Arc,
};

use bytes::Bytes;
use holdfast_proto::{Key, Revision, Scope, database};
use holdfast_raft::{Change, ChangeKind, KeyChange};
use tokio::sync::Notify;

use crate::target::Target;

pub(crate) type WatcherId = u64;

#[derive(Default)]
pub(crate) struct WatcherIndex {
    watchers: HashMap<WatcherId, Watcher>,
    last_id: WatcherId,
    keys: HashMap<Key, HashSet<WatcherId>>,
    prefixes: HashMap<Bytes, HashSet<WatcherId>>,
    /// The number of watched prefixes of each length.
    lengths: BTreeMap<usize, usize>,
    tags: HashMap<String, HashSet<WatcherId>>,
    all: HashSet<WatcherId>,
    /// Every watcher affected by a change up to this revision has been marked.
    dispatched: Revision,
}

struct Watcher {
    target: Target,
    wake: Arc<Notify>,
    /// The first matching change that has not been reported to the watcher.
    next: Option<Revision>,
    is_replaced: bool,
}

/// A watcher's pending changes in one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PendingChanges {
    /// The first matching change since the previous poll.
    pub(crate) first: Option<Revision>,
    /// The revision up to which changes have been dispatched.
    pub(crate) dispatched: Revision,
    /// A snapshot replaced the watched state.
    pub(crate) is_replaced: bool,
}

impl WatcherIndex {
    pub(crate) fn is_empty(&self) -> bool {
        self.watchers.is_empty()
    }

    pub(crate) fn dispatched(&self) -> Revision {
        self.dispatched
    }

    /// Advances to `revision` without marking any watcher.
    pub(crate) fn advance(&mut self, revision: Revision) {
        self.dispatched = revision;
    }

    /// Registers a watcher that has seen all changes up to `position`.
    pub(crate) fn add(
        &mut self,
        target: Target,
        position: Revision,
        wake: Arc<Notify>,
    ) -> WatcherId {
        self.last_id += 1;
        let id = self.last_id;
        match &target {
            Target::Key(key) => _ = self.keys.entry(key.clone()).or_default().insert(id),
            Target::Many(Scope::All) => _ = self.all.insert(id),
            Target::Many(Scope::Tag(tag)) => {
                _ = self.tags.entry(tag.clone()).or_default().insert(id)
            }
            Target::Many(Scope::Prefix(prefix)) => {
                let watchers = self.prefixes.entry(prefix.clone()).or_default();
                if watchers.is_empty() {
                    *self.lengths.entry(prefix.len()).or_default() += 1;
                }
                watchers.insert(id);
            }
        }
        let watcher = Watcher {
            target,
            wake,
            next: (position < self.dispatched).then_some(position + 1),
            is_replaced: false,
        };
        self.watchers.insert(id, watcher);
        id
    }

    pub(crate) fn remove(&mut self, id: WatcherId) {
        let Some(watcher) = self.watchers.remove(&id) else {
            return;
        };
        match &watcher.target {
            Target::Key(key) => _ = remove_from(&mut self.keys, key, id),
            Target::Many(Scope::All) => _ = self.all.remove(&id),
            Target::Many(Scope::Tag(tag)) => _ = remove_from(&mut self.tags, tag, id),
            Target::Many(Scope::Prefix(prefix)) => {
                if remove_from(&mut self.prefixes, prefix, id)
                    && let Some(count) = self.lengths.get_mut(&prefix.len())
                {
                    *count -= 1;
                    if *count == 0 {
                        self.lengths.remove(&prefix.len());
                    }
                }
            }
        }
    }

    /// Returns the wakers of all watchers.
    pub(crate) fn wakers(&self) -> Vec<Arc<Notify>> {
        self.watchers
            .values()
            .map(|watcher| watcher.wake.clone())
            .collect()
    }

    /// Returns and clears a watcher's pending changes.
    pub(crate) fn take_pending(&mut self, id: WatcherId) -> PendingChanges {
        let watcher = self.watchers.get_mut(&id);
        PendingChanges {
            is_replaced: watcher.as_ref().is_none_or(|watcher| watcher.is_replaced),
            first: watcher.and_then(|watcher| watcher.next.take()),
            dispatched: self.dispatched,
        }
    }

    /// Marks the watchers that a change affects, and adds the newly marked ones to `woken`. `covers`
    /// returns whether a change to a whole scope may affect a target.
    pub(crate) fn mark_affected(
        &mut self,
        change: &Change,
        covers: impl Fn(&Target, &Scope) -> bool,
        woken: &mut Vec<Arc<Notify>>,
    ) {
        match &change.what {
            ChangeKind::Scope { scope, .. } => {
                for watcher in self.watchers.values_mut() {
                    if covers(&watcher.target, scope) {
                        watcher.mark(change.revision, woken);
                    }
                }
            }
            ChangeKind::Key(_) | ChangeKind::Keys(_) => {
                for changed in change.keys() {
                    self.mark_key(changed, change.revision, woken);
                }
            }
        }
        self.dispatched = change.revision;
    }

    fn mark_key(&mut self, changed: &KeyChange, revision: Revision, woken: &mut Vec<Arc<Notify>>) {
        let watchers = &mut self.watchers;
        let mut mark = |ids: &HashSet<WatcherId>| {
            for id in ids {
                if let Some(watcher) = watchers.get_mut(id) {
                    watcher.mark(revision, woken);
                }
            }
        };
        let is_reserved = database::is_reserved(changed.key());
        if !is_reserved {
            mark(&self.all);
        }
        if let Some(ids) = self.keys.get(changed.key()) {
            mark(ids);
        }
        let prefixes = self.lengths.keys();
        for prefix in prefixes.map_while(|&length| changed.key().get(..length)) {
            if database::is_reserved(prefix) == is_reserved
                && let Some(ids) = self.prefixes.get(prefix)
            {
                mark(ids);
            }
        }
        if is_reserved || self.tags.is_empty() {
            return;
        }
        for ids in changed.tags().filter_map(|tag| self.tags.get(tag)) {
            mark(ids);
        }
    }

    /// Records that a snapshot at `revision` replaced the state, and returns all wakers.
    pub(crate) fn mark_replaced(&mut self, revision: Revision) -> Vec<Arc<Notify>> {
        self.dispatched = revision;
        let watchers = self.watchers.values_mut();
        watchers
            .map(|watcher| {
                watcher.is_replaced = true;
                watcher.wake.clone()
            })
            .collect()
    }

    /// Skips to `revision`, and marks every watcher so that it reads the skipped changes itself.
    pub(crate) fn skip_to(&mut self, revision: Revision) -> Vec<Arc<Notify>> {
        let mut woken = Vec::new();
        for watcher in self.watchers.values_mut() {
            watcher.mark(self.dispatched + 1, &mut woken);
        }
        self.dispatched = revision;
        woken
    }
}

impl Watcher {
    fn mark(&mut self, revision: Revision, woken: &mut Vec<Arc<Notify>>) {
        if self.next.is_none() {
            self.next = Some(revision);
            woken.push(self.wake.clone());
        }
    }
}

/// Removes `id`, and returns whether it was the last watcher of that entry.
fn remove_from<T: Hash + Eq>(
    index: &mut HashMap<T, HashSet<WatcherId>>,
    name: &T,
    id: WatcherId,
) -> bool {
    let Some(ids) = index.get_mut(name) else {
        return false;
    };
    ids.remove(&id);
    let is_last = ids.is_empty();
    if is_last {
        index.remove(name);
    }
    is_last
}

#[cfg(test)]
mod tests {
    use holdfast_proto::v1::ChangeCause;

    use super::*;

    fn barrier(revision: Revision) -> Change {
        Change {
            revision,
            at: 0,
            cause: ChangeCause::Barrier,
            what: ChangeKind::Scope {
                scope: Scope::All,
                deletes: false,
            },
        }
    }

    fn targets() -> [Target; 4] {
        [
            Target::Key(Key::new("user/1").unwrap()),
            Target::Many(Scope::prefix("user/").unwrap()),
            Target::Many(Scope::tag("admin").unwrap()),
            Target::Many(Scope::All),
        ]
    }

    #[test]
    fn affected_watcher_wakes_once_until_polled() {
        let mut interests = WatcherIndex::default();
        let wake = Arc::new(Notify::new());
        let [key, prefix, ..] = targets();
        let key = interests.add(key, 0, wake.clone());
        let prefix = interests.add(prefix, 0, wake);
        let is_key = |target: &Target, _: &Scope| matches!(target, Target::Key(_));
        let mut woken = Vec::new();
        for revision in 1..=2 {
            interests.mark_affected(&barrier(revision), is_key, &mut woken);
        }
        assert_eq!(woken.len(), 1);
        let pending = |first| PendingChanges {
            first,
            dispatched: 2,
            is_replaced: false,
        };
        assert_eq!(interests.take_pending(prefix), pending(None));
        assert_eq!(interests.take_pending(key), pending(Some(1)));
        assert_eq!(interests.take_pending(key), pending(None));
        interests.mark_affected(&barrier(3), is_key, &mut woken);
        assert_eq!(
            (woken.len(), interests.take_pending(key).first),
            (2, Some(3))
        );
    }

    #[test]
    fn late_watcher_reads_history() {
        let mut interests = WatcherIndex::default();
        interests.advance(10);
        let [.., all] = targets();
        let behind = interests.add(all.clone(), 7, Arc::default());
        let level = interests.add(all, 10, Arc::default());
        assert_eq!(interests.take_pending(behind).first, Some(8));
        assert_eq!(interests.take_pending(level).first, None);
        // Each watcher reads the changes that the dispatcher skipped.
        assert_eq!(interests.skip_to(50).len(), 2);
        assert_eq!(interests.take_pending(level).first, Some(11));
        interests.mark_replaced(60);
        assert!(interests.take_pending(level).is_replaced);
    }

    #[test]
    fn removed_watchers_leave_the_index_empty() {
        let mut interests = WatcherIndex::default();
        let ids = targets().map(|target| {
            let twice = [(); 2].map(|()| interests.add(target.clone(), 0, Arc::default()));
            assert_ne!(twice[0], twice[1]);
            twice
        });
        ids.into_iter()
            .flatten()
            .for_each(|id| interests.remove(id));
        assert!(interests.is_empty() && interests.keys.is_empty() && interests.all.is_empty());
        assert!(interests.prefixes.is_empty() && interests.tags.is_empty());
        assert!(interests.lengths.is_empty());
    }
}
