//! Applies the commands that acquire, complete and abandon leases.

use holdfast_proto::{
    Key, content_hash,
    limits::{FETCH_TIMEOUT_MAX, LEASES_MAX},
    peer::{
        AbandonLease, AcquireLease, CompleteLease, EntryRecord, LeaseRecord, Leased, LogId,
        Outcome, outcome,
    },
    reason,
    timeline::{Millis, Timeline, after},
    v1::{ChangeCause, Origin},
};

use super::{
    at,
    batch::{ApplyBatch, rejected},
    error::ApplyError,
    failure, key,
};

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
        });
        if is_good {
            return Ok(self.unchanged());
        }
        let old = self.lease(&key);
        if let Some(old) = &old
            && now < old.until_ms
            && !self.is_fenced(&key, entry.as_ref(), old.revision, &[])?
        {
            let is_own = old.id == acquire.id && old.failure.is_none();
            return Ok(leased(log_id, old, is_own));
        }
        if old.is_none() && self.lease_count >= LEASES_MAX {
            return Ok(rejected(reason::OVERLOADED, "too many leases are out"));
        }
        let timeout_max = FETCH_TIMEOUT_MAX.as_millis() as Millis;
        let lease = LeaseRecord {
            id: acquire.id,
            revision: self.applied.revision,
            given_at_ms: now,
            until_ms: after(now, acquire.timeout_ms.min(timeout_max)),
            failure: None,
        };
        let outcome = leased(log_id, &lease, true);
        self.put_lease(&key, Some(lease));
        Ok(outcome)
    }

    /// Stores the holder's value, unless the key changed after the lease was granted.
    pub(crate) fn complete_lease(
        &mut self,
        log_id: LogId,
        complete: &CompleteLease,
    ) -> Result<Outcome, ApplyError> {
        let key = key(log_id, &complete.key)?;
        let entry = self.entry(&key)?;
        let Some(lease) = self.own_lease(&key, complete.id) else {
            return Ok(self.fenced());
        };
        // End the lease even if the value is late or fenced, so that another client can take over.
        self.put_lease(&key, None);
        let now = self.applied.log_time_ms;
        let old = entry.as_ref();
        if now >= lease.until_ms || self.is_fenced(&key, old, lease.revision, &complete.tags)? {
            return Ok(self.fenced());
        }
        let existed = self.live(old).is_some();
        let took_ms = now.saturating_sub(lease.given_at_ms);
        let lifetime = complete.lifetime.unwrap_or_default();
        let mut timeline = Timeline::from_lifetime(now, took_ms, 0, &lifetime);
        if let Some(expires_at) = complete.expires_at_ms {
            timeline.fresh_until = expires_at;
        }
        let value = &complete.value;
        let record = self.stamped(EntryRecord {
            origin: Origin::Fetched.into(),
            size_bytes: value.len() as u64,
            content_hash: content_hash(value),
            content_type: complete.content_type.clone(),
            tags: complete.tags.clone(),
            ..at(timeline)
        });
        self.put_entry(&key, old, record, Some(value));
        self.emit_key_change(ChangeCause::Refresh, &key, old);
        Ok(self.done(existed))
    }

    pub(crate) fn abandon_lease(
        &mut self,
        log_id: LogId,
        abandon: &AbandonLease,
    ) -> Result<Outcome, ApplyError> {
        let key = key(log_id, &abandon.key)?;
        let entry = self.entry(&key)?;
        let now = self.applied.log_time_ms;
        let lease = self.own_lease(&key, abandon.id);
        let Some(lease) = lease.filter(|lease| now < lease.until_ms) else {
            return Ok(self.fenced());
        };
        // The failure does not apply to a key that has changed since.
        if self.is_fenced(&key, entry.as_ref(), lease.revision, &[])? {
            self.put_lease(&key, None);
            return Ok(self.fenced());
        }
        let Some(failed) = &abandon.failed else {
            self.put_lease(&key, None);
            return Ok(self.unchanged());
        };
        let failure = failure(failed, now);
        let rests = LeaseRecord {
            until_ms: failure.next_attempt_ms,
            failure: Some(failure),
            ..lease
        };
        self.put_lease(&key, Some(rests));
        Ok(self.record_failure(&key, entry.as_ref(), failed))
    }

    /// Ends the lease on a key that a client changed, which wakes its waiters.
    pub(crate) fn void_lease(&mut self, key: &Key) {
        if self.lease(key).is_some() {
            self.put_lease(key, None);
        }
    }

    /// Returns the key's lease if it has this ID and has not failed.
    fn own_lease(&self, key: &Key, id: u64) -> Option<LeaseRecord> {
        self.lease(key)
            .filter(|lease| lease.id == id && lease.failure.is_none())
    }
}

fn leased(log_id: LogId, lease: &LeaseRecord, is_own: bool) -> Outcome {
    let leased = Leased {
        until_ms: lease.until_ms,
        index: log_id.index,
    };
    if is_own {
        outcome::Result::Won(leased).into()
    } else {
        outcome::Result::Held(leased).into()
    }
}
