//! The times of the change notifications that this node has received, which failover mode applies to
//! its reads. They are kept while there is a leader too, since the node learns of its loss late.

use std::collections::{BTreeSet, HashMap};

use holdfast_proto::{Key, ShardId, timeline::Millis};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// About 2 MiB.
const NOTICES_MAX: usize = 28_000;

/// What a notification names.
#[derive(Clone, Copy)]
pub(super) enum Subject<'a> {
    Key(&'a Key),
    Tag(&'a str),
}

/// The latest notification of each subject, by its hash. A collision only causes a needless fetch.
#[derive(Default)]
pub(super) struct NoticeTable {
    latest: HashMap<u64, (Millis, ShardId)>,
    by_time: BTreeSet<(Millis, u64)>,
    /// The time of the latest notification that was dropped to make room.
    dropped: HashMap<ShardId, Millis>,
    /// The latest subscription, by shard and upstream. Earlier notifications may have been lost.
    subscribed: HashMap<ShardId, HashMap<String, Millis>>,
}

impl Subject<'_> {
    fn hash_in(self, shard: ShardId) -> u64 {
        let seed = u64::from(shard) << 1;
        match self {
            Self::Key(key) => xxh3_64_with_seed(key.as_bytes(), seed),
            Self::Tag(tag) => xxh3_64_with_seed(tag.as_bytes(), seed | 1),
        }
    }
}

impl NoticeTable {
    pub(super) fn add(&mut self, shard: ShardId, subject: Subject<'_>, at: Millis) {
        let hash = subject.hash_in(shard);
        if let Some((earlier, _)) = self.latest.insert(hash, (at, shard)) {
            self.by_time.remove(&(earlier, hash));
        }
        self.by_time.insert((at, hash));
        if self.latest.len() > NOTICES_MAX
            && let Some((_, oldest)) = self.by_time.pop_first()
            && let Some((at, shard)) = self.latest.remove(&oldest)
        {
            let dropped = self.dropped.entry(shard).or_default();
            *dropped = at.max(*dropped);
        }
    }

    pub(super) fn add_subscription(&mut self, shard: ShardId, upstream: &str, at: Millis) {
        let of_shard = self.subscribed.entry(shard).or_default();
        of_shard.insert(upstream.to_owned(), at);
    }

    pub(super) fn notified_at(&self, shard: ShardId, subject: Subject<'_>) -> Option<Millis> {
        self.latest.get(&subject.hash_in(shard)).map(|&(at, _)| at)
    }

    /// Returns the time up to which any of the shard's keys may have been notified.
    pub(super) fn dropped_at(&self, shard: ShardId) -> Option<Millis> {
        self.dropped.get(&shard).copied()
    }

    pub(super) fn subscribed_at(&self, shard: ShardId, upstream: &str) -> Option<Millis> {
        self.subscribed.get(&shard)?.get(upstream).copied()
    }

    /// Returns whether the shard has had a notification at or after `since`.
    pub(super) fn has_since(&self, shard: ShardId, since: Millis) -> bool {
        self.dropped_at(shard).is_some_and(|at| at >= since)
            || self
                .latest
                .values()
                .any(|&(at, of)| of == shard && at >= since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::key;

    #[test]
    fn overflow_keeps_the_time_of_the_dropped_notification() {
        let mut table = NoticeTable::default();
        let hot = key("hot");
        table.add(0, Subject::Key(&hot), 1);
        table.add(1, Subject::Tag("hot"), 2);
        table.add(0, Subject::Key(&hot), 3);
        for number in 1..NOTICES_MAX {
            table.add(0, Subject::Tag(&number.to_string()), 4);
        }
        assert_eq!(table.latest.len(), NOTICES_MAX);
        assert_eq!(table.notified_at(0, Subject::Key(&hot)), Some(3));
        assert_eq!(table.notified_at(1, Subject::Tag("hot")), None);
        assert_eq!([0, 1].map(|shard| table.dropped_at(shard)), [None, Some(2)]);
        assert!(table.has_since(1, 2) && !table.has_since(1, 3));
    }
}
