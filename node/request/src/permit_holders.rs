//! The clients that hold permits, so that those which do not read their responses can be disconnected.

use std::{sync::Arc, time::Duration};

use holdfast_net::Caller;
use holdfast_raft::stripe::{Stripe, Striped};
use parking_lot::Mutex;

/// A longer list frees its memory once it is empty.
const KEPT_PLACES_MAX: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct PermitHolders(Striped<Mutex<HolderList>>);

/// A client's place among the holders, removed on drop.
#[derive(Debug)]
pub(crate) struct HolderEntry {
    list: Arc<Stripe<Mutex<HolderList>>>,
    index: usize,
}

/// The holders of the permits that one thread has issued. The pools bound their number.
#[derive(Debug, Default)]
struct HolderList {
    /// Each client, and the monotonic time after which it may be disconnected.
    places: Vec<Option<(Caller, Duration)>>,
    /// The places that no [`HolderEntry`] refers to.
    vacant: Vec<usize>,
}

impl PermitHolders {
    pub(crate) fn add(&self, caller: Caller, until: Duration) -> HolderEntry {
        let list = self.0.own().clone();
        let index = list.lock().insert(caller, until);
        HolderEntry { list, index }
    }

    /// Removes and returns the clients whose time has ended by a monotonic `instant`.
    pub(crate) fn take_due_by(&self, instant: Duration) -> Vec<Caller> {
        let mut due = Vec::new();
        for list in self.0.iter() {
            for place in &mut list.lock().places {
                let taken = place.take_if(|(_, until)| *until <= instant);
                due.extend(taken.map(|(caller, _)| caller));
            }
        }
        due
    }
}

impl HolderEntry {
    pub(crate) fn set_until(&self, instant: Duration) {
        if let Some((_, until)) = &mut self.list.lock().places[self.index] {
            *until = instant;
        }
    }
}

impl Drop for HolderEntry {
    fn drop(&mut self) {
        let mut list = self.list.lock();
        list.places[self.index] = None;
        list.vacant.push(self.index);
        if list.places.len() > KEPT_PLACES_MAX && list.vacant.len() == list.places.len() {
            *list = HolderList::default();
        }
    }
}

impl HolderList {
    fn insert(&mut self, caller: Caller, until: Duration) -> usize {
        let index = self.vacant.pop().unwrap_or_else(|| {
            self.places.push(None);
            self.places.len() - 1
        });
        self.places[index] = Some((caller, until));
        index
    }
}
