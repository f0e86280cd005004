//! Records when the last gap in an upstream's change notifications ended, for each shard.

use std::collections::HashMap;

use holdfast_proto::{ShardId, timeline::Millis, v1::Origin};
use holdfast_raft::View;
use parking_lot::Mutex;

#[derive(Default)]
pub(crate) struct NotificationGaps(Mutex<HashMap<ShardId, Millis>>);

impl NotificationGaps {
    pub(crate) fn set_end(&self, shard: ShardId, time: Millis) {
        self.0.lock().insert(shard, time);
    }

    pub(crate) fn retain(&self, is_kept: impl Fn(ShardId) -> bool) {
        self.0.lock().retain(|&shard, _| is_kept(shard));
    }

    /// Returns whether `entry` was fetched before the shard's last gap ended.
    pub(crate) fn may_have_changed(&self, shard: ShardId, entry: &View) -> bool {
        let gap_end = self.0.lock().get(&shard).copied();
        gap_end.is_some_and(|time| was_fetched_before(entry, time))
    }
}

pub(crate) fn was_fetched_before(entry: &View, time: Millis) -> bool {
    entry.origin() == Origin::Fetched && entry.timeline().fetched_at <= time
}
