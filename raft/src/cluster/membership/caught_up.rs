//! Who keeps up with a leader, and has done so for long enough to be relied on.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;

use super::{CAUGHT_UP_ENTRIES, entries_behind};
use crate::{replica::Replica, transport::Peers};

/// A member that was level for so long will be.
const LASTING: Duration = Duration::from_secs(5);

/// Since when members have been level with this node, each in a shard that it leads.
#[derive(Debug, Default)]
pub(super) struct Level(Mutex<HashMap<(u32, u64), Duration>>);

impl Level {
    /// To be asked again and again: who is not asked for is not known.
    pub(super) fn is_lasting(&self, group: &Replica, peers: &Peers, member: u64) -> bool {
        let (now, of) = (group.monotonic(), (group.shard(), member));
        let behind = entries_behind(group, peers, member);
        let mut since = self.0.lock();
        if behind.is_none_or(|behind| behind > CAUGHT_UP_ENTRIES) {
            since.remove(&of);
            return false;
        }
        now.saturating_sub(*since.entry(of).or_insert(now)) >= LASTING
    }

    /// From now on it has to show it again.
    pub(super) fn forget(&self, group: &Replica, member: u64) {
        self.0.lock().remove(&(group.shard(), member));
    }
}
