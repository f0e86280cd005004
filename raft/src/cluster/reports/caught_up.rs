//! Tracks which members have stayed caught up with the leader for long enough to be relied on.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;

use crate::{replica::Replica, transport::Peers};

/// A member at most this many entries behind the leader is caught up.
pub(crate) const CAUGHT_UP_ENTRIES: u64 = 1000;
/// A member heard from within this time is alive.
const ALIVE_WITHIN: Duration = Duration::from_secs(1);
/// How long a member must stay caught up.
pub(crate) const STABLE_FOR: Duration = Duration::from_secs(5);

/// The time since which each member has been caught up, per shard that this node leads.
#[derive(Debug, Default)]
pub(crate) struct CaughtUpTracker(Mutex<HashMap<(u32, u64), Duration>>);

impl CaughtUpTracker {
    /// Returns true if `member` has stayed caught up. Call it regularly: each call is a sample.
    pub(crate) fn is_stable(&self, group: &Replica, peers: &Peers, member: u64) -> bool {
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

/// Returns how far a member lags behind this leader, or `None` if it is not alive.
pub(crate) fn entries_behind(replica: &Replica, peers: &Peers, member: u64) -> Option<u64> {
    let view = peers.view(replica.shard(), member)?;
    let is_alive = replica.monotonic().saturating_sub(view.heard_at) < ALIVE_WITHIN;
    is_alive.then(|| replica.applied().index.saturating_sub(view.applied_index))
}
