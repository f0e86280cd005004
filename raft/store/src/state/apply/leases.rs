//! Applies the commands that acquire, renew, complete and abandon leases.

use holdfast_proto::{
    Key, Revision, content_hash,
    limits::{FETCH_TIMEOUT_MAX, LEASES_MAX},
    peer::{
        AbandonLease, AcquireLease, CompleteLease, EntryRecord, LeaseRecord, LeaseRenewal, Leased,
        LogId, Outcome, OvertakenLease, RenewLease, outcome,
    },
    reason,
    timeline::{Millis, Timeline, after},
    v1::{ChangeCause, Origin},
};

use super::{
    at,
    batch::{ApplyBatch, ExistingEntry, rejected},
    error::ApplyError,
    failure,
    fence::Overtaken,
    key, mark_overtaken,
};
use crate::state::leases::{expires_at, lapses_at};

/// A key keeps this many overtaken holders. Later ones lose their lease, because the oldest finish first.
const OVERTAKEN_MAX: usize = 16;

impl ApplyBatch<'_> {
    pub(crate) fn acquire_lease(
        &mut self,
        log_id: LogId,
        acquire: &AcquireLease,
    ) -> Result<Outcome, ApplyError> {
        let key = key(log_id, &acquire.key)?;
        let entry = self.entry(&key)?;
        let now = self.applied.log_time_ms;
        let is_good = entry.as_ref().is_some_and(|entry| {
            let timeline = Timeline::from(&entry.record);
            now < timeline.due_at().min(timeline.expires_at())
                && !(entry.record.is_negative && acquire.replaces_negative)
        });
        if is_good {
            return Ok(self.unchanged());
        }
        let timeout_max = FETCH_TIMEOUT_MAX.as_millis() as Millis;
        let mut lease = LeaseRecord {
            id: acquire.id,
            revision: self.applied.revision,
            given_at_ms: now,
            until_ms: after(now, acquire.timeout_ms.min(timeout_max)),
            ..LeaseRecord::default()
        };
        if acquire.renewal_ms != 0 {
            lease.renewal = Some(LeaseRenewal {
                period_ms: acquire.renewal_ms,
                lapses_at_ms: after(now, acquire.renewal_ms).min(lease.until_ms),
                limit_ms: lease.until_ms,
            });
            lease.until_ms = after(now, timeout_max);
        }
        if let Some(old) = self.lease(&key) {
            let overtaken = self.lease_overtaken(&key, entry.as_ref(), &old, &[])?;
            if now < lapses_at(&old) && overtaken == Overtaken::No {
                return Ok(leased(log_id, &old, is_held_by(&old, acquire.id)));
            }
            if overtaken != Overtaken::ByWrite {
                lease.stale_revision = old.stale_revision;
                lease.overtaken = holders(&old, overtaken == Overtaken::No);
                lease.overtaken.retain(|holder| now < holder.until_ms);
                lease.overtaken.truncate(OVERTAKEN_MAX);
            }
        } else if self.lease_count >= LEASES_MAX {
            return Ok(rejected(reason::OVERLOADED, "too many leases are out"));
        }
        let outcome = leased(log_id, &lease, true);
        self.put_lease(&key, Some(lease));
        Ok(outcome)
    }

    /// Renews the current lease, even one that has lapsed but has not passed on.
    pub(crate) fn renew_lease(
        &mut self,
        log_id: LogId,
        renew: &RenewLease,
    ) -> Result<Outcome, ApplyError> {
        let key = key(log_id, &renew.key)?;
        let entry = self.entry(&key)?;
        let now = self.applied.log_time_ms;
        let Some(mut lease) = self.lease(&key).filter(|lease| is_held_by(lease, renew.id)) else {
            return Ok(self.fenced());
        };
        let overtaken = self.lease_overtaken(&key, entry.as_ref(), &lease, &[])?;
        if now >= expires_at(&lease) || overtaken != Overtaken::No {
            return Ok(self.fenced());
        }
        let outcome = leased(log_id, &lease, true);
        if let Some(renewal) = &mut lease.renewal {
            renewal.lapses_at_ms = after(now, renewal.period_ms).min(renewal.limit_ms);
            self.put_lease(&key, Some(lease));
        }
        Ok(outcome)
    }

    /// Stores a holder's value, unless the key was written after its lease was granted.
    pub(crate) fn complete_lease(
        &mut self,
        log_id: LogId,
        complete: &CompleteLease,
    ) -> Result<Outcome, ApplyError> {
        let key = key(log_id, &complete.key)?;
        let entry = self.entry(&key)?;
        // End the lease even if the value is late or fenced, so that another client can take over.
        let Some(lease) = self.end_lease(&key, complete.id) else {
            return Ok(self.fenced());
        };
        let now = self.applied.log_time_ms;
        let old = entry.as_ref();
        let overtaken = self.lease_overtaken(&key, old, &lease, &complete.tags)?;
        if now >= lease.until_ms || overtaken == Overtaken::ByWrite {
            return Ok(self.fenced());
        }
        let existed = self.live(old).is_some();
        let took_ms = now.saturating_sub(lease.given_at_ms);
        let lifetime = complete.lifetime.unwrap_or_default();
        let mut timeline = Timeline::from_lifetime(now, took_ms, 0, &lifetime);
        if let Some(expires_at) = complete.expires_at_ms {
            timeline.fresh_until = expires_at;
        }
        let is_overtaken = overtaken == Overtaken::ByInvalidation;
        if is_overtaken {
            timeline = timeline.invalidated(now);
        }
        let value = &complete.value;
        let record = self.stamped(EntryRecord {
            origin: Origin::Fetched.into(),
            size_bytes: value.len() as u64,
            content_hash: content_hash(value),
            content_type: complete.content_type.clone(),
            tags: complete.tags.clone(),
            is_negative: complete.is_negative,
            ..at(timeline)
        });
        self.put_entry(&key, old, record, Some(value));
        self.keep_later_holders(&key, &lease);
        self.emit_key_change(ChangeCause::Refresh, &key, old);
        Ok(mark_overtaken(self.done(existed), is_overtaken))
    }

    pub(crate) fn abandon_lease(
        &mut self,
        log_id: LogId,
        abandon: &AbandonLease,
    ) -> Result<Outcome, ApplyError> {
        let key = key(log_id, &abandon.key)?;
        let entry = self.entry(&key)?;
        let now = self.applied.log_time_ms;
        let is_running = |it: &OvertakenLease| it.id == abandon.id && now < it.until_ms;
        let lease = self.lease(&key);
        let lease = lease.filter(|lease| holders(lease, false).iter().any(is_running));
        let is_current = lease.as_ref().is_some_and(|lease| lease.id == abandon.id);
        let Some(lease) = lease.and_then(|_| self.end_lease(&key, abandon.id)) else {
            return Ok(self.fenced());
        };
        let failed = match self.lease_overtaken(&key, entry.as_ref(), &lease, &[])? {
            // A backoff would replace the lease of a later holder.
            Overtaken::No => abandon.failed.as_ref().filter(|_| is_current),
            // The failure does not apply to a key that has changed since.
            Overtaken::ByInvalidation => return Ok(mark_overtaken(self.done(true), true)),
            Overtaken::ByWrite => return Ok(self.fenced()),
        };
        let Some(failed) = failed else {
            return Ok(self.unchanged());
        };
        let failure = failure(failed, now);
        let rests = LeaseRecord {
            until_ms: failure.next_attempt_ms,
            failure: Some(failure),
            renewal: None,
            ..lease
        };
        self.put_lease(&key, Some(rests));
        Ok(self.record_failure(&key, entry.as_ref(), failed))
    }

    /// Ends the leases on a key that a client wrote, which wakes its waiters.
    pub(super) fn void_lease(&mut self, key: &Key) {
        if self.lease(key).is_some() {
            self.put_lease(key, None);
        }
    }

    /// Frees the lease on a key that a client invalidated for the next caller, which wakes its waiters.
    pub(super) fn overtake_lease(&mut self, key: &Key) {
        let may_be_fresh = |lease: &LeaseRecord| {
            !lease.is_overtaken || lease.overtaken.iter().any(|holder| holder.has_only_lapsed)
        };
        if let Some(mut lease) = self.lease(key).filter(may_be_fresh) {
            lease.is_overtaken = true;
            for holder in &mut lease.overtaken {
                holder.has_only_lapsed = false;
            }
            self.put_lease(key, Some(lease));
        }
    }

    fn lease_overtaken(
        &self,
        key: &Key,
        old: Option<&ExistingEntry>,
        lease: &LeaseRecord,
        new_tags: &[String],
    ) -> Result<Overtaken, ApplyError> {
        let by_key = self.overtaken_by_key(key, old, lease.revision.max(lease.stale_revision))?;
        let overtaken = by_key.max(self.overtaken_in_bulk(key, old, lease.revision, new_tags));
        Ok(if lease.is_overtaken {
            overtaken.max(Overtaken::ByInvalidation)
        } else {
            overtaken
        })
    }

    /// Removes and returns the lease of one holder. The key's other holders keep theirs.
    fn end_lease(&mut self, key: &Key, id: u64) -> Option<LeaseRecord> {
        let mut lease = self.lease(key)?;
        if is_held_by(&lease, id) {
            let previous = lease
                .overtaken
                .split_last()
                .map(|(last, rest)| LeaseRecord {
                    overtaken: rest.to_vec(),
                    ..record_of(last, lease.stale_revision)
                });
            self.put_lease(key, previous);
            return Some(lease);
        }
        let index = lease.overtaken.iter().position(|it| it.id == id)?;
        let ended = record_of(&lease.overtaken.remove(index), lease.stale_revision);
        self.put_lease(key, Some(lease));
        Some(ended)
    }

    /// Voids the leases from before `completed`, whose values are older than the one just stored.
    fn keep_later_holders(&mut self, key: &Key, completed: &LeaseRecord) {
        let Some(mut lease) = self.lease(key) else {
            return;
        };
        lease.stale_revision = self.applied.revision;
        lease
            .overtaken
            .retain(|it| it.revision > completed.revision);
        let is_later = lease.revision > completed.revision;
        self.put_lease(key, is_later.then_some(lease));
    }
}

fn is_held_by(lease: &LeaseRecord, id: u64) -> bool {
    lease.id == id && lease.failure.is_none()
}

/// Returns the clients that may still complete, oldest first. `is_unchanged` means that the key has not
/// changed since the last one's grant.
fn holders(lease: &LeaseRecord, is_unchanged: bool) -> Vec<OvertakenLease> {
    let last = lease.failure.is_none().then_some(OvertakenLease {
        id: lease.id,
        revision: lease.revision,
        given_at_ms: lease.given_at_ms,
        until_ms: lease.until_ms,
        has_only_lapsed: is_unchanged && lease.renewal.is_some(),
    });
    lease.overtaken.iter().copied().chain(last).collect()
}

fn record_of(holder: &OvertakenLease, stale_revision: Revision) -> LeaseRecord {
    LeaseRecord {
        id: holder.id,
        revision: holder.revision,
        given_at_ms: holder.given_at_ms,
        until_ms: holder.until_ms,
        is_overtaken: !holder.has_only_lapsed,
        stale_revision,
        // Its holder has stopped renewing, so the lease stays free for the next caller.
        renewal: holder.has_only_lapsed.then(LeaseRenewal::default),
        ..LeaseRecord::default()
    }
}

fn leased(log_id: LogId, lease: &LeaseRecord, is_own: bool) -> Outcome {
    let leased = Leased {
        until_ms: expires_at(lease),
        index: log_id.index,
    };
    if is_own {
        outcome::Result::Won(leased).into()
    } else {
        outcome::Result::Held(leased).into()
    }
}
