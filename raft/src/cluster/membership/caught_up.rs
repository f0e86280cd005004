//! Tracks which members have stayed caught up with the leader for long enough to be relied on.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;

use super::{CAUGHT_UP_ENTRIES, entries_behind};
use crate::{replica::Replica, transport::Peers};

/// How long a member must stay caught up.
pub(crate) const STABLE_FOR: Duration = Duration::from_secs(5);

/// The time since which each member has been caught up, per shard that this node leads.
#[derive(Debug, Default)]
pub(super) struct CaughtUpTracker(Mutex<HashMap<(u32, u64), Duration>>);

impl CaughtUpTracker {
    /// Returns true if `member` has stayed caught up. Call it regularly: each call is a sample.
    pub(super) fn is_stable(&self, group: &Replica, peers: &Peers, member: u64) -> bool {
        let (now, of) = (group.monotonic(), (group.shard(), member));
        let behind = entries_behind(group, peers, member);
        let mut since = self.0.lock();
        if behind.is_none_or(|behind| behind > CAUGHT_UP_ENTRIES) {
            since.remove(&of);
            return false;
        }
        now.saturating_sub(*since.entry(of).or_insert(now)) >= STABLE_FOR
    }
}
