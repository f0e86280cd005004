//! The calls in flight, by key. It lists flights and a proxy's calls alike.
//!
//! A call whose upstream has gone silent stays listed and goes on, while a successor starts beside it.

use std::{collections::HashMap, sync::Arc};

use holdfast_proto::{Key, Revision, ShardId};
use smallvec::SmallVec;

/// Each key's calls, oldest first.
pub struct CallTable<C>(HashMap<Key, SmallVec<C, 1>>);

/// A call that a [`CallTable`] can list and cancel.
pub trait TableCall {
    fn shard(&self) -> ShardId;
    /// Returns the revision at which the call began, unless it is still queued.
    fn started(&self) -> Option<Revision>;
    /// Returns whether the call has timed out, and still has no response.
    fn is_silent(&self) -> bool;
    fn has_readers(&self) -> bool;
    fn cancel(&self);
}

impl<C: TableCall> TableCall for Arc<C> {
    fn shard(&self) -> ShardId {
        C::shard(self)
    }

    fn started(&self) -> Option<Revision> {
        C::started(self)
    }

    fn is_silent(&self) -> bool {
        C::is_silent(self)
    }

    fn has_readers(&self) -> bool {
        C::has_readers(self)
    }

    fn cancel(&self) {
        C::cancel(self);
    }
}

impl<C> Default for CallTable<C> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<C: TableCall> CallTable<C> {
    pub fn of(&self, key: &Key) -> &[C] {
        self.0.get(key).map_or(&[], |calls| calls)
    }

    pub(crate) fn of_mut(&mut self, key: &Key) -> &mut [C] {
        self.0.get_mut(key).map_or(&mut [], |calls| calls)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &C> {
        self.0.values().flatten()
    }

    /// Returns the number of keys that have calls.
    pub(crate) fn key_count(&self) -> usize {
        self.0.len()
    }

    /// Returns the revision at which the oldest call for a shard's keys began.
    pub fn oldest_start(&self, shard: ShardId) -> Option<Revision> {
        let of_shard = self.all().filter(|call| call.shard() == shard);
        of_shard.filter_map(C::started).min()
    }

    pub fn add(&mut self, key: Key, call: C) {
        self.0.entry(key).or_default().push(call);
    }

    /// Removes the key's first call that matches.
    pub fn remove(&mut self, key: &Key, matches: impl FnMut(&C) -> bool) -> Option<C> {
        let calls = self.0.get_mut(key)?;
        let call = calls.remove(calls.iter().position(matches)?);
        if calls.is_empty() {
            self.0.remove(key);
        }
        Some(call)
    }

    /// Cancels and removes a key's silent calls that have no readers, except two. If the upstream is only slow, the
    /// oldest gets the first response. If that one is lost in a hang, the newest does.
    pub fn limit_silent(&mut self, key: &Key) {
        let Some(calls) = self.0.get_mut(key) else {
            return;
        };
        let oldest = calls.iter().position(C::is_silent);
        let Some((oldest, newest)) = oldest.zip(calls.iter().rposition(C::is_silent)) else {
            return;
        };
        for index in (oldest + 1..newest).rev() {
            if calls[index].is_silent() && !calls[index].has_readers() {
                calls.remove(index).cancel();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// `s` is silent, `w` is silent and has a reader, `r` runs, and `q` is queued.
    struct Call {
        state: char,
        revision: Revision,
        is_cancelled: Cell<bool>,
    }

    impl TableCall for &Call {
        fn shard(&self) -> ShardId {
            1
        }

        fn started(&self) -> Option<Revision> {
            (self.state != 'q').then_some(self.revision)
        }

        fn is_silent(&self) -> bool {
            matches!(self.state, 's' | 'w')
        }

        fn has_readers(&self) -> bool {
            self.state == 'w'
        }

        fn cancel(&self) {
            self.is_cancelled.set(true);
        }
    }

    fn calls(states: &str) -> Vec<Call> {
        let call = |(state, revision)| Call {
            state,
            revision,
            is_cancelled: Cell::new(false),
        };
        states.chars().zip(0..).map(call).collect()
    }

    fn table<'a>(key: &Key, calls: &'a [Call]) -> CallTable<&'a Call> {
        let mut table = CallTable::default();
        calls.iter().for_each(|call| table.add(key.clone(), call));
        table
    }

    #[test]
    fn key_keeps_its_oldest_and_newest_silent_call() {
        let key = Key::new("a").unwrap();
        for (states, kept) in [
            ("", vec![]),
            ("ssr", vec![0, 1, 2]),
            ("ssss", vec![0, 3]),
            ("rswrssq", vec![0, 1, 2, 3, 5, 6]),
        ] {
            let calls = calls(states);
            let mut table = table(&key, &calls);
            table.limit_silent(&key);
            let listed = table.of(&key).iter().map(|call| call.revision);
            assert_eq!(Vec::from_iter(listed), kept, "{states}");
            for call in &calls {
                assert_eq!(call.is_cancelled.get(), !kept.contains(&call.revision));
            }
        }
    }

    #[test]
    fn silent_call_holds_the_oldest_start_until_it_is_removed() {
        let key = Key::new("a").unwrap();
        let calls = calls("qsr");
        let mut table = table(&key, &calls);
        assert_eq!(table.oldest_start(2), None);
        for oldest in [Some(1), Some(1), Some(2)] {
            assert_eq!(table.oldest_start(1), oldest);
            assert!(table.remove(&key, |_| true).is_some());
        }
        assert_eq!(table.key_count(), 0);
    }
}
