//! Tracks which entries this node knows to be outdated while no leader can invalidate them: those that
//! it saw replaced or deleted, and those that a notification named. Its reads see them as invalidated
//! until [`handback`](super::handback) has put that into the log.
//!
//! Both records are bounded. Beyond the bound, more entries count as outdated, never fewer.

use std::{collections::HashMap, sync::atomic::Ordering};

use holdfast_proto::{
    Key, Revision, ShardId,
    timeline::{Millis, after},
    v1::Origin,
};
use holdfast_raft::{Replica, View};
use holdfast_upstream::{Upstream, UpstreamEvent, directives::millis};

use super::{
    Failover,
    notices::{NoticeTable, Subject},
};
use crate::due::ROUNDING_MS;

/// A leader may have failed to apply the notifications of this long before its loss.
const UNAPPLIED_MS: Millis = 5_000;
/// The superseded keys may take the overlay's size divided by this, in addition to it.
const SUPERSEDED_SHARE: usize = 4;
/// A superseded key's slot in a table that may be half empty, and its allocation's overhead.
const KEY_OVERHEAD_BYTES: usize = 128;

#[derive(Default)]
pub(super) struct OutdatedEntries {
    pub(super) notices: NoticeTable,
    /// The shards that are in failover mode, or not handed back yet.
    pub(super) outages: HashMap<ShardId, Outage>,
}

/// One shard's time in failover mode.
pub(super) struct Outage {
    /// Notifications from this time on may be missing from the replica.
    pub(super) since: Millis,
    /// The replica's last revision in the mode.
    pub(super) revision: Revision,
    pub(super) superseded: HashMap<Key, Observation>,
    superseded_bytes: usize,
    /// A superseded key did not fit, so any entry up to `revision` may be one.
    pub(super) has_overflowed: bool,
    /// When the outage was first recorded.
    began_at: Millis,
}

/// When this node saw that the upstream no longer has a key's stored value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Observation {
    pub(super) revision: Revision,
    pub(super) at: Millis,
}

impl Observation {
    /// Returns whether `stored` is older. A leader that this node could not reach may have fetched
    /// it after the revision, but a client's later write always wins.
    pub(super) fn supersedes(self, stored: &View) -> bool {
        let is_later_write = stored.origin() != Origin::Fetched && stored.version() > self.revision;
        stored.changed() <= self.revision
            || (stored.timeline().fetched_at <= self.at && !is_later_write)
    }
}

impl Outage {
    pub(super) fn remove(&mut self, key: &Key, seen: Observation) {
        if self.superseded.get(key) == Some(&seen) {
            self.superseded.remove(key);
            self.superseded_bytes -= size_of_key(key);
        }
    }

    /// Returns when the stored entry was superseded, if it was.
    fn superseded_at(&self, key: &Key, stored: &View) -> Option<Millis> {
        match self.superseded.get(key) {
            Some(seen) if stored.changed() <= seen.revision => Some(seen.at),
            _ => self.has_overflowed.then_some(self.began_at),
        }
    }
}

impl OutdatedEntries {
    /// Returns the times of the notifications that came after an entry's fetch, and may concern it.
    fn notifications_of(
        &self,
        shard: ShardId,
        key: &Key,
        view: &View,
        upstream: &Upstream,
        follows_gaps: bool,
    ) -> impl Iterator<Item = Millis> {
        let (notices, may_be_notified) = (&self.notices, upstream.has_notifications());
        let of_key = [
            notices.notified_at(shard, Subject::Key(key)),
            notices.dropped_at(shard).filter(|_| may_be_notified),
            notices
                .subscribed_at(shard, upstream.name())
                .filter(|_| follows_gaps),
        ];
        let of_tags = view
            .tags()
            .map(move |tag| notices.notified_at(shard, Subject::Tag(tag)));
        let fetched_at = view.timeline().fetched_at;
        let notified = of_key.into_iter().chain(of_tags).flatten();
        notified.filter(move |&at| fetched_at <= after(at, ROUNDING_MS))
    }
}

impl Failover {
    /// Returns `view` as invalidated if this node knows that it is outdated.
    #[inline]
    pub fn with_known_changes(&self, replica: &Replica, key: &Key, view: View) -> View {
        if !self.has_outage() {
            return view;
        }
        match self.outdated_since(replica, key, &view) {
            Some(at) => view.invalidated(at),
            None => view,
        }
    }

    /// Returns whether the stored entry is outdated, and the leader may not know that yet.
    pub(crate) async fn awaits_handback(&self, replica: &Replica, key: &Key) -> bool {
        if !self.has_outage() {
            return false;
        }
        let stored = replica.peek(key).await.ok().flatten();
        stored.is_some_and(|stored| self.outdated_since(replica, key, &stored).is_some())
    }

    /// Records that the upstream no longer has the value that is stored for `key`.
    pub(crate) fn note_superseded(&self, replica: &Replica, key: &Key, revision: Revision) {
        if self.node.stands_in_for(replica, key).is_some() {
            return;
        }
        self.note_outage(replica, revision);
        let at = replica.now();
        self.add_superseded(replica, key, Observation { revision, at });
    }

    pub(super) fn add_superseded(&self, replica: &Replica, key: &Key, seen: Observation) {
        let bytes_max = self.overlay_bytes_max() / SUPERSEDED_SHARE;
        let mut outdated = self.outdated.write();
        let outages = &mut outdated.outages;
        let bytes: usize = outages.values().map(|outage| outage.superseded_bytes).sum();
        let Some(outage) = outages.get_mut(&replica.shard()) else {
            return;
        };
        if let Some(known) = outage.superseded.get_mut(key) {
            known.revision = known.revision.max(seen.revision);
            known.at = known.at.max(seen.at);
        } else if bytes + size_of_key(key) <= bytes_max {
            outage.superseded_bytes += size_of_key(key);
            outage.superseded.insert(key.clone(), seen);
        } else {
            outage.has_overflowed = true;
        }
    }

    /// Undoes [`Self::note_superseded`], once the entry has been replaced.
    pub(super) fn forget_superseded(&self, shard: ShardId, key: &Key) {
        if let Some(outage) = self.outdated.write().outages.get_mut(&shard)
            && let Some(&seen) = outage.superseded.get(key)
        {
            outage.remove(key, seen);
        }
    }

    /// Records that the shard was in failover mode at `revision`.
    pub(super) fn note_outage(&self, replica: &Replica, revision: Revision) {
        let unheard = replica.leaderless_for().max(replica.lag());
        let now = replica.now();
        let mut outdated = self.outdated.write();
        let outage = outdated.outages.entry(replica.shard());
        let outage = outage.or_insert_with(|| Outage {
            since: now.saturating_sub(after(unheard.map_or(0, millis), UNAPPLIED_MS)),
            revision,
            superseded: HashMap::new(),
            superseded_bytes: 0,
            has_overflowed: false,
            began_at: now,
        });
        outage.revision = outage.revision.max(revision);
        self.publish_outages(&outdated);
        self.work_added.notify_one();
    }

    /// Updates `has_outage`, while the caller holds the write lock.
    pub(super) fn publish_outages(&self, outdated: &OutdatedEntries) {
        let has_outage = !outdated.outages.is_empty();
        self.has_outage.store(has_outage, Ordering::Release);
    }

    /// Returns the time from which an entry, stored or overlaid, is known to be outdated.
    pub(super) fn outdated_since(
        &self,
        replica: &Replica,
        key: &Key,
        view: &View,
    ) -> Option<Millis> {
        let rules = self.node.rules.load();
        let upstream = rules.upstream(&rules.policy(key)?.upstream)?;
        let (shard, is_failing_over) = (replica.shard(), self.node.is_failing_over(replica));
        let outdated = self.outdated.read();
        let outage = outdated.outages.get(&shard)?;
        if view.changed() > outage.revision {
            return None;
        }
        // A leader recovers from its own gaps, and leaves clients' values alone too.
        let follows_gaps = is_failing_over && view.origin() == Origin::Fetched;
        let notified = outdated.notifications_of(shard, key, view, upstream, follows_gaps);
        let notified = notified.filter(|&at| at >= outage.since);
        let is_stored = view.version() != 0;
        let superseded = outage.superseded_at(key, view).filter(|_| is_stored);
        notified.chain(superseded).min()
    }

    /// Like `outdated_since`, for an entry of a shard that this node does not hold. Its notifications
    /// are recorded for the stand-in.
    pub(super) fn notified_since(&self, first: &Replica, key: &Key, view: &View) -> Option<Millis> {
        let rules = self.node.rules.load();
        let upstream = rules.upstream(&rules.policy(key)?.upstream)?;
        let outdated = self.outdated.read();
        let notified = outdated.notifications_of(first.shard(), key, view, upstream, true);
        notified.min()
    }

    /// Returns whether any shard is in failover mode, or not handed back yet.
    #[inline]
    pub fn has_outage(&self) -> bool {
        self.has_outage.load(Ordering::Acquire)
    }

    /// Records a notification for one shard. Returns its key, if it has one that belongs to `upstream`.
    pub(crate) fn add_notice<'e>(
        &self,
        upstream: &str,
        replica: &Replica,
        event: &'e UpstreamEvent,
    ) -> Option<&'e Key> {
        let rules = self.node.rules.load();
        // A reload that turns the mode on subscribes again, which covers the time before it.
        rules.policy_set().node.failover.after?;
        let (shard, now) = (replica.shard(), replica.now());
        let mut outdated = self.outdated.write();
        match event {
            UpstreamEvent::Subscribed => outdated.notices.add_subscription(shard, upstream, now),
            UpstreamEvent::TagChanged(tag) => outdated.notices.add(shard, Subject::Tag(tag), now),
            UpstreamEvent::Changed(key) if *rules.policy(key)?.upstream == *upstream => {
                outdated.notices.add(shard, Subject::Key(key), now);
                return Some(key);
            }
            _ => {}
        }
        None
    }
}

fn size_of_key(key: &Key) -> usize {
    KEY_OVERHEAD_BYTES + key.as_bytes().len()
}
