//! Detects replicas that are behind and make no progress.

use std::{collections::HashMap, time::Duration};

use holdfast_proto::ShardId;
use parking_lot::Mutex;

/// The time each lagging replica last advanced: a follower's match index on its leader, or this
/// node's own applied index. The precision depends on how often it is sampled.
#[derive(Default)]
pub(crate) struct StallTracker(Mutex<HashMap<(ShardId, u64), Position>>);

#[derive(Debug, Clone, Copy)]
struct Position {
    index: u64,
    since: Duration,
}

impl StallTracker {
    /// Records a replica's `index` and returns how long it has been stuck there, short of `target`.
    pub(crate) fn stuck_for(
        &self,
        shard: ShardId,
        id: u64,
        index: u64,
        target: u64,
        now: Duration,
    ) -> Duration {
        let mut positions = self.0.lock();
        let fresh = Position { index, since: now };
        let position = positions.entry((shard, id)).or_insert(fresh);
        if index >= target || index != position.index {
            *position = fresh;
        }
        now.saturating_sub(position.since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lagging_member_without_progress_is_stuck() {
        let progress = StallTracker::default();
        let at = |index, target, second| {
            progress
                .stuck_for(0, 2, index, target, Duration::from_secs(second))
                .as_secs()
        };
        assert_eq!(at(5, 5, 10), 0);
        assert_eq!(at(5, 9, 11), 1);
        assert_eq!(at(6, 9, 12), 0, "it moved");
        assert_eq!(at(6, 9, 15), 3);
        assert_eq!(at(9, 9, 16), 0, "it has all");
    }
}
