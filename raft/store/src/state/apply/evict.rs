//! Applies eviction. The leader chooses the entries; apply only keeps their fences.

use holdfast_proto::{
    peer::{Evict, LogId, Outcome},
    timeline::{Millis, after},
    v1::ChangeCause,
};

use super::{batch::ApplyBatch, error::ApplyError, key};
use crate::state::feed::ChangeKind;

/// How long an evicted entry's tombstone is kept. Sweeping it raises the shard's fence, so a short
/// time is safe: it only makes slower fetches start again.
const TOMBSTONE_KEPT_MS: Millis = 60_000;

impl ApplyBatch<'_> {
    /// Removes the entries that have not changed since the leader chose them. A fetch or lease that
    /// started before an entry's last change stays fenced.
    pub(super) fn evict(&mut self, log_id: LogId, evict: &Evict) -> Result<Outcome, ApplyError> {
        let mut removed = Vec::with_capacity(evict.keys.len());
        for chosen in &evict.keys {
            let key = key(log_id, &chosen.key)?;
            if let Some(old) = self.entry(&key)?
                && old.record.changed == chosen.changed
            {
                self.remove_entry(&key, &old, self.applied.revision + 1);
                removed.push((key, old));
            }
        }
        if removed.is_empty() {
            return Ok(self.unchanged());
        }
        self.applied.revision += 1;
        let mut events = Vec::with_capacity(removed.len());
        for (key, old) in removed {
            self.usage.count_eviction(&key);
            events.push(self.key_change(ChangeCause::Evict, &key, Some(&old)));
            let changed = old.record.changed;
            // A tombstone for every eviction could take more space than the cache holds.
            if changed <= evict.fence_revision {
                self.raise_shard_fence(changed);
            } else {
                let until = after(self.applied.log_time_ms, TOMBSTONE_KEPT_MS);
                self.put_tombstone(&key, changed, self.last_write(&old.record), until)?;
            }
        }
        self.emit_change(ChangeCause::Evict, ChangeKind::Keys(events.into()));
        Ok(self.done(true))
    }
}
