//! The eviction policy of one segment: S3-FIFO (Yang et al., SOSP 2023).
//!
//! ```text
//!             in the ghost queue?
//! new key ──┬─ no ──► small (a tenth of the bytes) ──┬─ read more than once ──► main ──┬─ read since ──► requeued
//!           └─ yes ─► main                           └─ else: out, hash to ghost       └─ else: out
//! ```
//!
//! A read only increments a small counter, and keys that are read once pass through `small` without
//! displacing hot ones.
//!
//! Queues hold key tokens, which the table resolves to entries; a token is stale once its entry is
//! gone. Every entry has a token in its queue, and tokens never greatly outnumber entries, however
//! often a key is deleted and set again.

use std::collections::{HashSet, VecDeque};

use super::{
    entry::Entry,
    table::{KeyToken, QueueKind, Table},
};

/// An entry that leaves `small` with at most this many reads is evicted (the paper's threshold).
const FREQUENCY_COLD: u16 = 1;
/// `small` is kept at a tenth of the segment's bytes.
const SMALL_SHARE: u64 = 10;
/// The minimum capacity of the ghost queue.
const GHOST_MIN: usize = 16;
/// Stale tokens are tolerated until they outnumber the entries by this many.
const STALE_MIN: usize = 16;

/// The eviction order of one segment's entries.
#[derive(Default)]
pub(super) struct Queues {
    small: Queue,
    main: Queue,
    ghost: Ghost,
}

/// A FIFO queue, oldest first.
#[derive(Default)]
struct Queue {
    tokens: VecDeque<KeyToken>,
    /// The total cost of the entries in the queue.
    bytes: u64,
}

impl Queues {
    pub(super) fn bytes(&self) -> u64 {
        self.small.bytes + self.main.bytes
    }

    /// Enqueues a new entry and returns its queue.
    pub(super) fn add(&mut self, token: KeyToken, bytes: u64) -> QueueKind {
        let kind = if self.ghost.forget(token) {
            QueueKind::Main
        } else {
            QueueKind::Small
        };
        let queue = self.queue(kind);
        queue.tokens.push_back(token);
        queue.bytes += bytes;
        kind
    }

    /// Accounts for a removed entry. Its token is dropped when it reaches the front.
    pub(super) fn subtract(&mut self, kind: QueueKind, bytes: u64) {
        self.queue(kind).bytes -= bytes;
    }

    /// Accounts for an overwritten entry, which keeps its position.
    pub(super) fn resize(&mut self, kind: QueueKind, before: u64, now: u64) {
        let queue = self.queue(kind);
        queue.bytes = queue.bytes - before + now;
    }

    /// Returns the entry to evict. The caller removes it from the table.
    ///
    /// Each turn promotes an entry to `main` or decrements a frequency. Concurrent readers
    /// increment frequencies, so `turns_max` guarantees termination.
    pub(super) fn next_victim(
        &mut self,
        table: &Table,
        token_of: impl Fn(&[u8]) -> KeyToken,
    ) -> Option<Entry> {
        let turns_max = (self.small.tokens.len() + self.main.tokens.len()) * 5;
        for turn in 0.. {
            let from = if self.small_is_over() {
                QueueKind::Small
            } else {
                QueueKind::Main
            };
            let token = self.queue(from).tokens.pop_front()?;
            let Some(found) = table.of_token(token, from, &token_of).next() else {
                continue;
            };
            let (stays, frequency) = match from {
                QueueKind::Small => (found.frequency() > FREQUENCY_COLD, 0),
                QueueKind::Main => (found.frequency() > 0, found.frequency().saturating_sub(1)),
            };
            if stays && turn < turns_max {
                let bytes = found.entry.cost();
                self.subtract(from, bytes);
                self.main.tokens.push_back(token);
                self.main.bytes += bytes;
                table.move_to(&found, token, QueueKind::Main, frequency);
                continue;
            }
            if from == QueueKind::Small {
                self.ghost.remember(token, table.len());
            }
            return Some(found.entry);
        }
        None
    }

    /// Drops stale tokens if there are many, and frees the room of entries that are gone.
    pub(super) fn tidy(&mut self, table: &Table, token_of: impl Fn(&[u8]) -> KeyToken) {
        let tokens = self.small.tokens.len() + self.main.tokens.len();
        let has_shrunk = table.shrink(&token_of);
        if !has_shrunk && tokens <= 2 * table.len() + STALE_MIN {
            return;
        }
        for kind in [QueueKind::Small, QueueKind::Main] {
            let mut stood_for = HashSet::new();
            self.queue(kind).tokens.retain(|&token| {
                let mut entries = table.of_token(token, kind, &token_of);
                entries.any(|found| stood_for.insert(found.place()))
            });
        }
        if has_shrunk {
            self.small.tokens.shrink_to_fit();
            self.main.tokens.shrink_to_fit();
            self.ghost = Ghost::default();
        }
    }

    fn small_is_over(&self) -> bool {
        self.main.tokens.is_empty()
            || (!self.small.tokens.is_empty() && self.small.bytes >= self.bytes() / SMALL_SHARE)
    }

    fn queue(&mut self, kind: QueueKind) -> &mut Queue {
        match kind {
            QueueKind::Small => &mut self.small,
            QueueKind::Main => &mut self.main,
        }
    }
}

/// A direct-mapped set of the keys recently evicted from `small`; a collision overwrites. Two keys
/// sharing a token is harmless: one merely enters `main` early.
#[derive(Default)]
struct Ghost(Vec<Option<KeyToken>>);

impl Ghost {
    /// Adds a token, first growing the set to match the segment's number of entries.
    fn remember(&mut self, token: KeyToken, entries: usize) {
        let len = entries.max(GHOST_MIN);
        if self.0.len() < len {
            self.0 = vec![None; len + len / 4];
        }
        let place = token.among(self.0.len());
        self.0[place] = Some(token);
    }

    fn forget(&mut self, token: KeyToken) -> bool {
        let place = token.among(self.0.len());
        let is_known = self.0.get(place) == Some(&Some(token));
        if is_known {
            self.0[place] = None;
        }
        is_known
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::{content_hash, peer::EntryRecord};

    use super::*;

    /// A segment without its lock.
    #[derive(Default)]
    struct Segment {
        queues: Queues,
        table: Table,
    }

    fn token_of(key: &[u8]) -> KeyToken {
        KeyToken::of(content_hash(key))
    }

    impl Segment {
        fn insert(&mut self, name: &str) {
            let entry = Entry::new(name.as_bytes(), &EntryRecord::default(), b"");
            let kind = self.queues.add(token_of(entry.key()), entry.cost());
            self.table.insert(entry, kind, token_of);
        }

        fn read(&mut self, name: &str, times: u8) {
            let key = name.as_bytes();
            (0..times).for_each(|_| drop(self.table.get(token_of(key), key, true)));
        }

        fn remove(&mut self, key: &[u8]) {
            let (entry, kind) = self.table.remove(token_of(key), key).unwrap();
            self.queues.subtract(kind, entry.cost());
        }

        fn evict(&mut self) -> Option<String> {
            let entry = self.queues.next_victim(&self.table, token_of)?;
            self.remove(entry.key());
            Some(String::from_utf8(entry.key().to_vec()).unwrap())
        }

        fn kind(&self, name: &str) -> QueueKind {
            let token = token_of(name.as_bytes());
            let is_current =
                |kind: &QueueKind| self.table.of_token(token, *kind, token_of).next().is_some();
            [QueueKind::Small, QueueKind::Main]
                .into_iter()
                .find(is_current)
                .unwrap()
        }

        fn tokens(&self) -> usize {
            self.queues.small.tokens.len() + self.queues.main.tokens.len()
        }
    }

    #[test]
    fn keys_read_more_than_once_move_to_main_and_the_others_leave_in_order() {
        let mut segment = Segment::default();
        for name in ["a", "b", "c", "d"] {
            segment.insert(name);
        }
        segment.read("a", 2);
        segment.read("b", 1);
        assert_eq!(segment.evict().as_deref(), Some("b"));
        assert_eq!(segment.kind("a"), QueueKind::Main);
        assert_eq!(segment.evict().as_deref(), Some("c"));
        assert_eq!(segment.evict().as_deref(), Some("d"));
        assert_eq!(segment.evict().as_deref(), Some("a"));
        assert_eq!(segment.evict(), None);
        assert_eq!((segment.queues.bytes(), segment.tokens()), (0, 0));
    }

    #[test]
    fn ghost_hit_enters_the_main_queue() {
        let mut segment = Segment::default();
        segment.insert("a");
        segment.insert("b");
        assert_eq!(segment.evict().as_deref(), Some("a"));
        segment.insert("a");
        segment.insert("new");
        assert_eq!(
            (segment.kind("a"), segment.kind("new")),
            (QueueKind::Main, QueueKind::Small)
        );
    }

    #[test]
    fn main_gives_a_read_key_another_round() {
        let mut segment = Segment::default();
        for name in ["a", "b"] {
            segment.insert(name);
            segment.read(name, 2);
        }
        segment.insert("c");
        assert_eq!(segment.evict().as_deref(), Some("c"));
        segment.read("a", 1);
        assert_eq!(
            segment.evict().as_deref(),
            Some("b"),
            "a was read since it came to main"
        );
        assert_eq!(segment.evict().as_deref(), Some("a"));
    }

    #[test]
    fn ghost_queue_is_bounded_and_forgets_oldest() {
        let mut segment = Segment::default();
        for i in 0..20 * GHOST_MIN {
            segment.insert(&format!("key{i}"));
            segment.evict();
        }
        let ghost = &segment.queues.ghost;
        assert!(ghost.0.len() <= GHOST_MIN * 5 / 4);
        let last = token_of(format!("key{}", 20 * GHOST_MIN - 1).as_bytes());
        assert!(ghost.0.contains(&Some(last)));
        let old = (0..10 * GHOST_MIN).map(|i| token_of(format!("key{i}").as_bytes()));
        assert!(old.filter(|token| ghost.0.contains(&Some(*token))).count() < 4);
    }

    #[test]
    fn a_segment_frees_the_room_of_evicted_entries() {
        let mut segment = Segment::default();
        (0..1_000).for_each(|i| segment.insert(&format!("key{i}")));
        (0..990).for_each(|_| drop(segment.evict()));
        segment.queues.tidy(&segment.table, token_of);
        assert!(!segment.table.shrink(token_of));
        assert!(segment.queues.small.tokens.capacity() < 100);
        assert_eq!(std::iter::from_fn(|| segment.evict()).count(), 10);
    }

    #[test]
    fn delete_and_set_churn_leaks_no_tokens() {
        let mut segment = Segment::default();
        segment.insert("b");
        for _ in 0..1_000 {
            segment.insert("a");
            segment.remove(b"a");
            segment.queues.tidy(&segment.table, token_of);
            assert!(segment.tokens() <= 2 + STALE_MIN + 1);
        }
        segment.insert("a");
        segment.queues.tidy(&segment.table, token_of);
        let evicted = [(); 3].map(|()| segment.evict());
        assert_eq!(evicted, [Some("b".into()), Some("a".into()), None]);
        assert_eq!((segment.queues.bytes(), segment.tokens()), (0, 0));
    }
}
