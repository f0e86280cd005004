//! Who watches what in one shard, so that a change finds those whom it concerns, and wakes nobody
//! else. Knows no replica and no task.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    hash::Hash,
    sync::Arc,
};

use bytes::Bytes;
use holdfast_proto::{Key, Revision, Scope};
use holdfast_raft::{Change, ChangeKind, KeyChange};
use tokio::sync::Notify;

use crate::cache::target::Target;

/// Names a watcher here.
pub(crate) type Id = u64;

#[derive(Default)]
pub(crate) struct Interests {
    watchers: HashMap<Id, Watcher>,
    last_id: Id,
    keys: HashMap<Key, HashSet<Id>>,
    prefixes: HashMap<Bytes, HashSet<Id>>,
    /// How many of the prefixes have a length.
    lengths: BTreeMap<usize, usize>,
    tags: HashMap<String, HashSet<Id>>,
    all: HashSet<Id>,
    /// Whomever a change up to here concerns knows that there is one.
    passed: Revision,
}

struct Watcher {
    target: Target,
    wake: Arc<Notify>,
    /// The first change that concerns it and that it has not been told of.
    next: Option<Revision>,
    is_cut: bool,
}

/// What a watcher learns of the shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct News {
    /// The first change that concerns it since it asked last.
    pub(crate) first: Option<Revision>,
    /// There is no other one up to here.
    pub(crate) passed: Revision,
    /// Another state took the place of the one that it watched.
    pub(crate) is_cut: bool,
}

impl Interests {
    pub(crate) fn is_empty(&self) -> bool {
        self.watchers.is_empty()
    }

    pub(crate) fn passed(&self) -> Revision {
        self.passed
    }

    /// Nobody needs to know what came before.
    pub(crate) fn pass(&mut self, revision: Revision) {
        self.passed = revision;
    }

    /// `position`: what the watcher knows already.
    pub(crate) fn add(&mut self, target: Target, position: Revision, wake: Arc<Notify>) -> Id {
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
            next: (position < self.passed).then_some(position + 1),
            is_cut: false,
        };
        self.watchers.insert(id, watcher);
        id
    }

    pub(crate) fn remove(&mut self, id: Id) {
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

    /// What there is for a watcher, once.
    pub(crate) fn take_news(&mut self, id: Id) -> News {
        let watcher = self.watchers.get_mut(&id);
        News {
            is_cut: watcher.as_ref().is_none_or(|watcher| watcher.is_cut),
            first: watcher.and_then(|watcher| watcher.next.take()),
            passed: self.passed,
        }
    }

    /// Marks whomever the change concerns; in `woken` those who did not know of one yet. `covers`
    /// says whether a key may be in a scope that was changed as a whole.
    pub(crate) fn note(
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
                    self.note_key(changed, change.revision, woken);
                }
            }
        }
        self.passed = change.revision;
    }

    fn note_key(&mut self, changed: &KeyChange, revision: Revision, woken: &mut Vec<Arc<Notify>>) {
        let watchers = &mut self.watchers;
        let mut mark = |ids: &HashSet<Id>| {
            for id in ids {
                if let Some(watcher) = watchers.get_mut(id) {
                    watcher.mark(revision, woken);
                }
            }
        };
        mark(&self.all);
        if let Some(ids) = self.keys.get(changed.key()) {
            mark(ids);
        }
        let prefixes = self.lengths.keys();
        for prefix in prefixes.map_while(|&length| changed.key().get(..length)) {
            if let Some(ids) = self.prefixes.get(prefix) {
                mark(ids);
            }
        }
        if self.tags.is_empty() {
            return;
        }
        for ids in changed.tags().filter_map(|tag| self.tags.get(tag)) {
            mark(ids);
        }
    }

    /// Another state took the place of the one before, and is at this revision.
    pub(crate) fn cut(&mut self, revision: Revision) -> Vec<Arc<Notify>> {
        self.passed = revision;
        let watchers = self.watchers.values_mut();
        watchers
            .map(|watcher| {
                watcher.is_cut = true;
                watcher.wake.clone()
            })
            .collect()
    }

    /// Everybody has to look for himself, from what all know on.
    pub(crate) fn skip_to(&mut self, revision: Revision) -> Vec<Arc<Notify>> {
        let mut woken = Vec::new();
        for watcher in self.watchers.values_mut() {
            watcher.mark(self.passed + 1, &mut woken);
        }
        self.passed = revision;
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

/// Whether it was the last one there.
fn remove_from<T: Hash + Eq>(by: &mut HashMap<T, HashSet<Id>>, what: &T, id: Id) -> bool {
    let Some(ids) = by.get_mut(what) else {
        return false;
    };
    ids.remove(&id);
    let is_last = ids.is_empty();
    if is_last {
        by.remove(what);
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
    fn who_is_concerned_is_woken_once_until_it_has_looked() {
        let mut interests = Interests::default();
        let wake = Arc::new(Notify::new());
        let [key, prefix, ..] = targets();
        let key = interests.add(key, 0, wake.clone());
        let prefix = interests.add(prefix, 0, wake);
        let is_key = |target: &Target, _: &Scope| matches!(target, Target::Key(_));
        let mut woken = Vec::new();
        for revision in 1..=2 {
            interests.note(&barrier(revision), is_key, &mut woken);
        }
        assert_eq!(woken.len(), 1);
        let news = |first| News {
            first,
            passed: 2,
            is_cut: false,
        };
        assert_eq!(interests.take_news(prefix), news(None));
        assert_eq!(interests.take_news(key), news(Some(1)));
        assert_eq!(interests.take_news(key), news(None));
        interests.note(&barrier(3), is_key, &mut woken);
        assert_eq!((woken.len(), interests.take_news(key).first), (2, Some(3)));
    }

    #[test]
    fn who_begins_behind_what_was_passed_looks_for_itself() {
        let mut interests = Interests::default();
        interests.pass(10);
        let [.., all] = targets();
        let behind = interests.add(all.clone(), 7, Arc::default());
        let level = interests.add(all, 10, Arc::default());
        assert_eq!(interests.take_news(behind).first, Some(8));
        assert_eq!(interests.take_news(level).first, None);
        // What this side was too slow for is for each to find out.
        assert_eq!(interests.skip_to(50).len(), 2);
        assert_eq!(interests.take_news(level).first, Some(11));
        interests.cut(60);
        assert!(interests.take_news(level).is_cut);
    }

    #[test]
    fn nothing_is_left_of_who_is_gone() {
        let mut interests = Interests::default();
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
