//! Remembers, in memory, the nodes of related clusters that this node has met.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};

use holdfast_proto::peer::{HelloResponse, Successor};
use parking_lot::Mutex;

/// A rival that has been silent for this long has stopped, or is out of reach.
const RIVAL_SILENT_AFTER: Duration = Duration::from_secs(10);
/// The limit on remembered rivals, and on callers.
const REMEMBERED_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct Sightings {
    /// Other successors of a predecessor, by cluster ID, and when each was last heard.
    rivals: Mutex<BTreeMap<String, (Successor, Duration)>>,
    /// Members of unconfirmed predecessors that called this node, by incarnation.
    callers: Mutex<BTreeMap<u64, HelloResponse>>,
    /// The clusters whose members responded in the latest search for a source.
    responding: Mutex<BTreeSet<String>>,
    /// The latest announced successor whose source was slow to respond.
    undecided: Mutex<Option<Successor>>,
}

impl Sightings {
    /// Records contact with a rival at monotonic time `now`. Returns true if it is new.
    pub(crate) fn note_rival(&self, rival: &Successor, now: Duration) -> bool {
        let mut rivals = self.rivals.lock();
        rivals.retain(|_, (_, at)| is_recent(*at, now));
        let is_new = !rivals.contains_key(&rival.cluster_id);
        if is_new && rivals.len() >= REMEMBERED_MAX {
            return false;
        }
        rivals.insert(rival.cluster_id.clone(), (rival.clone(), now));
        is_new
    }

    pub(crate) fn rivals(&self, now: Duration) -> Vec<Successor> {
        let rivals = self.rivals.lock();
        let recent = rivals.values().filter(|(_, at)| is_recent(*at, now));
        recent.map(|(rival, _)| rival.clone()).collect()
    }

    /// Records a caller, as if it had responded to a probe.
    pub(crate) fn note_caller(&self, incarnation: u64, caller: HelloResponse) {
        let mut callers = self.callers.lock();
        if callers.len() < REMEMBERED_MAX {
            callers.insert(incarnation, caller);
        }
    }

    pub(crate) fn take_callers(&self) -> Vec<HelloResponse> {
        let callers = mem::take(&mut *self.callers.lock());
        callers.into_values().collect()
    }

    pub(crate) fn set_responding(&self, responses: &[HelloResponse]) {
        let clusters = responses.iter().map(|hello| hello.cluster_id.clone());
        *self.responding.lock() = clusters.collect();
    }

    pub(crate) fn is_responding(&self, cluster_id: &str) -> bool {
        self.responding.lock().contains(cluster_id)
    }

    /// Keeps an announcement for a longer search for its source. One that this displaces is repeated.
    pub(crate) fn note_undecided(&self, successor: &Successor) {
        *self.undecided.lock() = Some(successor.clone());
    }

    pub(crate) fn take_undecided(&self) -> Option<Successor> {
        self.undecided.lock().take()
    }
}

fn is_recent(at: Duration, now: Duration) -> bool {
    now.saturating_sub(at) < RIVAL_SILENT_AFTER
}
