//! The feed of a replica: what every command did that has a revision, in the order of revisions and
//! none left out, for whoever follows. The newest changes are kept, so that somebody who followed
//! another replica goes on here.
//!
//! ```text
//! apply ─► part ─► part ─► part          each change once, shared by all who read
//!          └ begins                └ newest
//! ```
//! Promises that nobody who follows holds up apply, or costs memory: who is further behind than what
//! is kept is told so. A snapshot brings a state and not what led to it: with it the feed begins
//! anew. Must never know who follows.

use std::{collections::VecDeque, mem, sync::Arc};

use bytes::Bytes;
use holdfast_proto::{Key, Revision, Scope, peer::EntryRecord, timeline::Millis, v1::ChangeCause};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{memory::Entry, read::view::View};

/// Of changes, with their keys and values.
const KEPT_BYTES: usize = 64 << 20;
/// A part is closed when it has so many: they go together, and who reads one keeps it alive.
const PART_BYTES: usize = 256 << 10;

/// What one command did. Two in a row have revisions in a row.
#[derive(Debug)]
pub struct Change {
    pub revision: Revision,
    /// Log time.
    pub at: Millis,
    pub cause: ChangeCause,
    pub what: What,
}

#[derive(Debug)]
pub enum What {
    Key(KeyChange),
    /// Of one sweep.
    Keys(Box<[KeyChange]>),
    /// All that was in the scope and has not changed since.
    Scope {
        scope: Scope,
        deletes: bool,
    },
}

/// What became of one key.
pub struct KeyChange {
    /// With its value if that is new; of what is gone the key alone.
    entry: Entry,
    is_stored: bool,
    /// What the entry had before and has no more.
    lost_tags: Box<[String]>,
}

/// Some changes in a row; there is one at least.
#[derive(Debug)]
pub struct Part {
    changes: Box<[Change]>,
    bytes: usize,
}

/// How far a feed is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FeedPosition {
    pub newest: Revision,
    /// How often it began anew: what was read before says nothing of what comes.
    pub restarts: u64,
}

/// What came after a revision is not all kept any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("changes are retained only from revision {oldest}")]
pub struct Compacted {
    /// All that came after this one is.
    pub oldest: Revision,
}

pub(super) struct Feed {
    history: Mutex<History>,
    position: watch::Sender<FeedPosition>,
}

struct History {
    parts: VecDeque<Arc<Part>>,
    bytes: usize,
    /// All changes after it are here.
    begins: Revision,
}

impl Feed {
    /// Of a state that is at this revision.
    pub(super) fn new(at: Revision) -> Self {
        let position = FeedPosition {
            newest: at,
            restarts: 0,
        };
        Self {
            history: Mutex::new(History::from(at)),
            position: watch::Sender::new(position),
        }
    }

    /// What one run did. Call once it can be read, and before the next one's.
    pub(super) fn tell(&self, changes: Vec<Change>) {
        let Some(newest) = changes.last().map(|change| change.revision) else {
            return;
        };
        self.history.lock().add(changes);
        self.position
            .send_modify(|position| position.newest = newest);
    }

    /// Another state took the place of the one before.
    pub(super) fn restart(&self, at: Revision) {
        *self.history.lock() = History::from(at);
        self.position.send_modify(|position| {
            position.newest = at;
            position.restarts += 1;
        });
    }

    pub(super) fn watch(&self) -> watch::Receiver<FeedPosition> {
        self.position.subscribe()
    }

    /// The part in which the change after this revision is; `None` if there is none yet.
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

impl History {
    fn from(at: Revision) -> Self {
        Self {
            parts: VecDeque::new(),
            bytes: 0,
            begins: at,
        }
    }

    fn add(&mut self, changes: Vec<Change>) {
        let (mut part, mut bytes) = (Vec::with_capacity(changes.len()), 0);
        for change in changes {
            bytes += change.bytes();
            part.push(change);
            if bytes >= PART_BYTES {
                self.close(mem::take(&mut part), mem::take(&mut bytes));
            }
        }
        if !part.is_empty() {
            self.close(part, bytes);
        }
        while self.bytes > KEPT_BYTES
            && let Some(oldest) = self.parts.pop_front()
        {
            self.bytes -= oldest.bytes;
            self.begins = oldest.last();
        }
    }

    fn close(&mut self, changes: Vec<Change>, bytes: usize) {
        self.bytes += bytes;
        let changes = changes.into_boxed_slice();
        self.parts.push_back(Arc::new(Part { changes, bytes }));
    }
}

impl Part {
    fn last(&self) -> Revision {
        self.changes.last().map_or(0, |change| change.revision)
    }

    /// Those of its changes that came after this revision.
    pub fn after(&self, revision: Revision) -> &[Change] {
        let passed = |change: &Change| change.revision <= revision;
        &self.changes[self.changes.partition_point(passed)..]
    }
}

impl Change {
    fn bytes(&self) -> usize {
        size_of::<Self>()
            + match &self.what {
                What::Key(key) => key.bytes(),
                What::Keys(keys) => keys.iter().map(KeyChange::bytes).sum(),
                What::Scope { scope, .. } => match scope {
                    Scope::All => 0,
                    Scope::Prefix(prefix) => prefix.len(),
                    Scope::Tag(tag) => tag.len(),
                },
            }
    }

    /// The keys that it names; none if it is one of a scope.
    pub fn keys(&self) -> &[KeyChange] {
        match &self.what {
            What::Key(key) => std::slice::from_ref(key),
            What::Keys(keys) => keys,
            What::Scope { .. } => &[],
        }
    }
}

impl KeyChange {
    /// `entry` is what is stored now, `old_tags` what it had before, `revision` this change's.
    pub(super) fn new(
        key: &Key,
        entry: Option<&Entry>,
        old_tags: &[String],
        revision: Revision,
    ) -> Self {
        let is_stored = entry.is_some();
        let entry = match entry {
            Some(entry) if entry.version() == revision => entry.clone(),
            // Its value came with an earlier change, which may be forgotten before this one.
            Some(entry) => Entry::without_value(key, &entry.record()),
            None => Entry::without_value(key, &EntryRecord::default()),
        };
        let is_lost = |tag: &&String| entry.tags(&entry.head()).all(|kept| kept != **tag);
        Self {
            lost_tags: old_tags.iter().filter(is_lost).cloned().collect(),
            is_stored,
            entry,
        }
    }

    pub fn key(&self) -> &[u8] {
        self.entry.key()
    }

    pub fn owned_key(&self) -> Key {
        Key::new(Bytes::copy_from_slice(self.key())).expect("it was a key before")
    }

    /// As the entry was after it; `None` if there was none.
    pub fn view(&self) -> Option<View> {
        self.is_stored.then(|| View::uncovered(self.entry.clone()))
    }

    /// What the entry has, and what it had right before.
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

/// Without what is stored.
impl std::fmt::Debug for KeyChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeyChange")
            .field("key", &self.key().escape_ascii().to_string())
            .field("is_stored", &self.is_stored)
            .finish_non_exhaustive()
    }
}
