//! A read-copy-update cell for small values that every request reads. A reader never waits, even
//! for a writer that is descheduled during an update.

use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};

#[derive(Default)]
pub(super) struct Rcu<T>(ArcSwap<T>);

impl<T: Clone> Rcu<T> {
    pub(super) fn new(value: T) -> Self {
        Self(ArcSwap::from_pointee(value))
    }

    pub(super) fn read(&self) -> Guard<Arc<T>> {
        self.0.load()
    }

    pub(super) fn set(&self, value: T) {
        self.0.store(Arc::new(value));
    }

    /// Applies `change`, retrying if another writer intervenes. Returns its last result.
    pub(super) fn update<R>(&self, change: impl Fn(&mut T) -> R) -> R {
        loop {
            let before = self.read();
            let mut value = T::clone(&before);
            let result = change(&mut value);
            if Arc::ptr_eq(&self.0.compare_and_swap(&*before, Arc::new(value)), &before) {
                return result;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_under_way_keeps_nobody_waiting_and_loses_no_other() {
        let number = Rcu::new(1);
        let result = number.update(|value| {
            *value += 10;
            if **number.read() == 1 {
                number.set(2);
            }
            *value
        });
        assert_eq!((result, **number.read()), (12, 12));
    }
}
