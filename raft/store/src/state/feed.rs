//! The change feed: one change per revision, in order and without gaps. Recent changes are retained
//! so that a watcher can resume here after following another replica.
//!
//! ```text
//! apply ─► part ─► part ─► part          each change is stored once and shared by all readers
//!          └ begins                └ newest
//! ```
//! Watchers never block apply or add to retention; one that falls behind the retained changes gets
//! [`Compacted`]. A snapshot carries no history, so installing one restarts the feed.
//!
//! The feeds of a node share one [`HistoryBudget`], which drops the oldest part of any of them. Its
//! lock is taken before a feed's.

use std::{collections::VecDeque, mem, sync::Arc};

use bytes::Bytes;
use holdfast_proto::{Key, Revision, Scope, peer::EntryRecord, timeline::Millis, v1::ChangeCause};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{memory::Entry, read::view::View};

/// The size at which a part is closed. A part is dropped as a whole, and a reader keeps it alive.
const PART_BYTES: usize = 256 << 10;
/// A part's own allocation and its places in the queues.
const PART_OVERHEAD_BYTES: usize = 80;

/// The effect of one command. Consecutive changes have consecutive revisions.
#[derive(Debug)]
pub struct Change {
    pub revision: Revision,
    /// Log time.
    pub at: Millis,
    /// The keys of a transaction may each have another; see [`KeyChange::cause`].
    pub cause: ChangeCause,
    pub what: ChangeKind,
}

#[derive(Debug)]
pub enum ChangeKind {
    Key(KeyChange),
    /// The keys that one sweep, eviction or transaction changed.
    Keys(Box<[KeyChange]>),
    /// All entries in the scope that have not changed since.
    Scope {
        scope: Scope,
        deletes: bool,
    },
}

/// A change to one key.
pub struct KeyChange {
    /// Includes the value only if it is new. For a removed entry, holds only the key.
    entry: Entry,
    is_stored: bool,
    cause: ChangeCause,
    /// The tags that this change removed from the entry.
    lost_tags: Box<[String]>,
}

/// One or more consecutive changes.
#[derive(Debug)]
pub struct Part {
    changes: Box<[Change]>,
    bytes: usize,
}

/// The current position of a feed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FeedPosition {
    pub newest: Revision,
    /// The number of restarts. Changes after a restart do not continue those before it.
    pub restarts: u64,
}

/// The requested changes are no longer all retained.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("changes are retained only from revision {oldest}")]
pub struct Compacted {
    /// All changes after this revision are retained.
    pub oldest: Revision,
}

pub(super) struct Feed {
    history: Arc<Mutex<FeedHistory>>,
    budget: Arc<HistoryBudget>,
    position: watch::Sender<FeedPosition>,
}

/// Limits the size of the changes that a node's feeds retain, including keys and values.
pub(super) struct HistoryBudget {
    limit: usize,
    retained: Mutex<RetainedParts>,
}

#[derive(Default)]
struct RetainedParts {
    /// The history that holds each retained part, oldest part first.
    owners: VecDeque<Arc<Mutex<FeedHistory>>>,
    bytes: usize,
}

struct FeedHistory {
    parts: VecDeque<Arc<Part>>,
    /// All changes after this revision are retained.
    begins: Revision,
}

impl Feed {
    /// Creates the feed of a state at revision `at`.
    pub(super) fn new(at: Revision, budget: Arc<HistoryBudget>) -> Self {
        let position = FeedPosition {
            newest: at,
            restarts: 0,
        };
        Self {
            history: Arc::new(Mutex::new(FeedHistory::from(at))),
            budget,
            position: watch::Sender::new(position),
        }
    }

    /// Appends a batch's changes. Call this after the batch is readable and before the next one.
    pub(super) fn append(&self, changes: Vec<Change>) {
        let Some(newest) = changes.last().map(|change| change.revision) else {
            return;
        };
        self.budget.add(&self.history, Part::split(changes));
        self.position
            .send_modify(|position| position.newest = newest);
    }

    /// Discards the history because a snapshot replaced the state.
    pub(super) fn restart(&self, at: Revision) {
        self.budget.clear(&self.history, at);
        self.position.send_modify(|position| {
            position.newest = at;
            position.restarts += 1;
        });
    }

    pub(super) fn watch(&self) -> watch::Receiver<FeedPosition> {
        self.position.subscribe()
    }

    /// Returns the part with the first change after `revision`; `None` if there is none yet.
    pub(super) fn after(&self, revision: Revision) -> Result<Option<Arc<Part>>, Compacted> {
        let history = self.history.lock();
        if revision < history.begins {
            return Err(Compacted {
                oldest: history.begins,
            });
        }
        let next = history
            .parts
            .partition_point(|part| part.last() <= revision);
        Ok(history.parts.get(next).cloned())
    }
}

impl HistoryBudget {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            limit,
            retained: Mutex::default(),
        }
    }

    pub(super) fn used(&self) -> usize {
        self.retained.lock().bytes
    }

    /// Appends `parts` to `history` and drops older parts to make room. The new parts stay even if
    /// they exceed the limit, because no watcher has seen them yet.
    fn add(&self, history: &Arc<Mutex<FeedHistory>>, parts: Vec<Arc<Part>>) {
        // Declared first, so that the parts are freed after the locks are released.
        let mut dropped = Vec::new();
        let mut retained = self.retained.lock();
        retained.bytes += parts.iter().map(|part| part.bytes).sum::<usize>();
        while retained.bytes > self.limit
            && let Some(owner) = retained.owners.pop_front()
        {
            let mut owner = owner.lock();
            if let Some(oldest) = owner.parts.pop_front() {
                owner.begins = oldest.last();
                retained.bytes -= oldest.bytes;
                dropped.push(oldest);
            }
        }
        let owners = parts.iter().map(|_| history.clone());
        retained.owners.extend(owners);
        history.lock().parts.extend(parts);
    }

    /// Empties `history`, which then begins at revision `at`.
    fn clear(&self, history: &Arc<Mutex<FeedHistory>>, at: Revision) {
        let mut retained = self.retained.lock();
        let old = mem::replace(&mut *history.lock(), FeedHistory::from(at));
        retained.owners.retain(|owner| !Arc::ptr_eq(owner, history));
        retained.bytes -= old.parts.iter().map(|part| part.bytes).sum::<usize>();
        drop(retained);
    }
}

impl FeedHistory {
    fn from(at: Revision) -> Self {
        Self {
            parts: VecDeque::new(),
            begins: at,
        }
    }
}

impl Part {
    fn split(changes: Vec<Change>) -> Vec<Arc<Self>> {
        let close = |changes: Vec<Change>, bytes: usize| {
            Arc::new(Self {
                changes: changes.into_boxed_slice(),
                bytes: bytes + PART_OVERHEAD_BYTES,
            })
        };
        let mut parts = Vec::new();
        let (mut part, mut bytes) = (Vec::with_capacity(changes.len()), 0);
        for change in changes {
            bytes += change.bytes();
            part.push(change);
            if bytes >= PART_BYTES {
                parts.push(close(mem::take(&mut part), mem::take(&mut bytes)));
            }
        }
        if !part.is_empty() {
            parts.push(close(part, bytes));
        }
        parts
    }

    fn last(&self) -> Revision {
        self.changes.last().map_or(0, |change| change.revision)
    }

    /// Returns the changes in this part after `revision`.
    pub fn after(&self, revision: Revision) -> &[Change] {
        let passed = |change: &Change| change.revision <= revision;
        &self.changes[self.changes.partition_point(passed)..]
    }
}

impl Change {
    fn bytes(&self) -> usize {
        size_of::<Self>()
            + match &self.what {
                ChangeKind::Key(key) => key.bytes(),
                ChangeKind::Keys(keys) => {
                    size_of_val(&**keys) + keys.iter().map(KeyChange::bytes).sum::<usize>()
                }
                ChangeKind::Scope { scope, .. } => match scope {
                    Scope::All => 0,
                    Scope::Prefix(prefix) => prefix.len(),
                    Scope::Tag(tag) => tag.len(),
                },
            }
    }

    /// Returns the changed keys; empty for a change to a scope.
    pub fn keys(&self) -> &[KeyChange] {
        match &self.what {
            ChangeKind::Key(key) => std::slice::from_ref(key),
            ChangeKind::Keys(keys) => keys,
            ChangeKind::Scope { .. } => &[],
        }
    }
}

impl KeyChange {
    /// `entry` is the new entry, `old_tags` the previous tags, and `revision` that of this change.
    pub(super) fn new(
        cause: ChangeCause,
        key: &Key,
        entry: Option<&Entry>,
        old_tags: &[String],
        revision: Revision,
    ) -> Self {
        let is_stored = entry.is_some();
        let entry = match entry {
            Some(entry) if entry.version() == revision => entry.clone(),
            // The value belongs to an earlier change, which may be dropped before this one.
            Some(entry) => Entry::without_value(key, &entry.record()),
            None => Entry::without_value(key, &EntryRecord::default()),
        };
        let is_lost = |tag: &&String| entry.tags(&entry.head()).all(|kept| kept != **tag);
        Self {
            lost_tags: old_tags.iter().filter(is_lost).cloned().collect(),
            is_stored,
            cause,
            entry,
        }
    }

    pub fn cause(&self) -> ChangeCause {
        self.cause
    }

    pub fn key(&self) -> &[u8] {
        self.entry.key()
    }

    pub fn owned_key(&self) -> Key {
        Key::new(Bytes::copy_from_slice(self.key())).expect("it was a key before")
    }

    /// Returns the entry after the change; `None` if there is none.
    pub fn view(&self) -> Option<View> {
        self.is_stored.then(|| View::uncovered(self.entry.clone()))
    }

    /// Returns the entry's tags from both before and after the change.
    pub fn tags(&self) -> impl Iterator<Item = &str> {
        let tags = self.entry.tags(&self.entry.head());
        tags.chain(self.lost_tags.iter().map(String::as_str))
    }

    fn bytes(&self) -> usize {
        let lost = self
            .lost_tags
            .iter()
            .map(|tag| tag.len() + size_of::<String>());
        self.entry.len() + lost.sum::<usize>()
    }
}

/// Omits the stored data.
impl std::fmt::Debug for KeyChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeyChange")
            .field("key", &self.key().escape_ascii().to_string())
            .field("is_stored", &self.is_stored)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append(feed: &Feed, revision: Revision) {
        feed.append(vec![Change {
            revision,
            at: 0,
            cause: ChangeCause::default(),
            what: ChangeKind::Scope {
                scope: Scope::All,
                deletes: true,
            },
        }]);
    }

    #[test]
    fn feeds_share_one_budget_and_lose_the_oldest_part_first() {
        let part = size_of::<Change>() + PART_OVERHEAD_BYTES;
        let budget = Arc::new(HistoryBudget::new(3 * part));
        let [one, other] = [0, 0].map(|at| Feed::new(at, budget.clone()));
        append(&one, 1);
        append(&other, 1);
        append(&one, 2);
        append(&other, 2);
        assert_eq!(budget.used(), 3 * part);
        assert_eq!(one.after(0).unwrap_err(), Compacted { oldest: 1 });
        assert!(one.after(1).unwrap().is_some());
        assert!(other.after(0).unwrap().is_some());

        other.restart(9);
        assert_eq!(budget.used(), part);
        append(&other, 10);
        append(&other, 11);
        append(&other, 12);
        assert_eq!(one.after(1).unwrap_err(), Compacted { oldest: 2 });
        assert!(one.after(2).unwrap().is_none());
        assert!(other.after(9).unwrap().is_some());
    }

    #[test]
    fn newest_batch_is_retained_beyond_the_budget() {
        let feed = Feed::new(0, Arc::new(HistoryBudget::new(1)));
        append(&feed, 1);
        append(&feed, 2);
        assert_eq!(feed.after(0).unwrap_err(), Compacted { oldest: 1 });
        assert!(feed.after(1).unwrap().is_some());
    }
}
