//! An entry to import, independent of its source: builds the Set that stores it, and checks whether
//! the cluster already has it.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use holdfast_proto::{content_hash, database::Database};

use super::now;
use crate::{Client, FOREVER, Inspection, Set, State, StoredEntry};

/// The allowed difference between instants, because a relative TTL is off by the source's latency.
const TOLERANCE: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) database: Database,
    /// The source's name for the entry, until [`Self::resolve_key`] makes it the stored key.
    pub(super) key: Vec<u8>,
    pub(super) value: Bytes,
    pub(super) content_type: String,
    pub(super) tags: Vec<String>,
    pub(super) lifetimes: Lifetimes,
    /// When the source saved the value, if the source only holds fallback copies.
    pub(super) saved_at: Option<SystemTime>,
}

/// The three instants that `inspect` reports. `None` means never.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Lifetimes {
    fresh_until: Option<SystemTime>,
    stale_until: Option<SystemTime>,
    expires_at: Option<SystemTime>,
    /// The source gave durations, so the instants are on this machine's clock and not the cluster's.
    is_relative: bool,
}

impl Lifetimes {
    /// Creates lifetimes, and caps each instant at the following one.
    pub(super) fn new(
        fresh_until: Option<SystemTime>,
        stale_until: Option<SystemTime>,
        expires_at: Option<SystemTime>,
    ) -> Self {
        let earliest = |one: Option<SystemTime>, other| one.into_iter().chain(other).min();
        let stale_until = earliest(stale_until, expires_at);
        Self {
            fresh_until: earliest(fresh_until, stale_until),
            stale_until,
            expires_at,
            is_relative: false,
        }
    }

    /// Marks the instants as durations that were added to this machine's clock.
    pub(super) fn relative(self) -> Self {
        Self {
            is_relative: true,
            ..self
        }
    }

    /// Converts the instants to the cluster's clock, as reported in `found`.
    fn in_cluster_time(self, found: &Inspection) -> Self {
        let Some(cluster_now) = found.now.filter(|_| self.is_relative) else {
            return self;
        };
        let local_now = now();
        let convert = |at: Option<SystemTime>| match at?.duration_since(local_now) {
            Ok(left) => cluster_now.checked_add(left),
            Err(past) => cluster_now.checked_sub(past.duration()),
        };
        Self::new(
            convert(self.fresh_until),
            convert(self.stale_until),
            convert(self.expires_at),
        )
    }

    /// Returns the remaining freshness, if the source gave a duration and some of it is left.
    fn ttl(&self) -> Option<Duration> {
        let left = self.fresh_until?.duration_since(now()).ok()?;
        (self.is_relative && !left.is_zero()).then_some(left)
    }

    /// Creates lifetimes that are fresh until `at`, without stale windows.
    pub(super) fn until(at: Option<SystemTime>) -> Self {
        Self::new(None, None, at)
    }

    pub(super) fn expiry(&self) -> Option<SystemTime> {
        self.expires_at
    }

    fn matches(&self, stored: &StoredEntry) -> bool {
        let is_close =
            |expected: Option<SystemTime>, found: Option<SystemTime>| match (expected, found) {
                (Some(expected), Some(found)) => {
                    let difference = expected.duration_since(found);
                    difference.unwrap_or_else(|earlier| earlier.duration()) <= TOLERANCE
                }
                (expected, found) => expected == found,
            };
        is_close(self.fresh_until, stored.fresh_until)
            && is_close(self.stale_until, stored.stale_until)
            && is_close(self.expires_at, stored.expires_at)
    }
}

impl Entry {
    /// Converts the key to its stored form: behind `prefix`, in its database.
    pub(super) fn resolve_key(&mut self, prefix: &[u8]) {
        let name = Bytes::from([prefix, &self.key].concat());
        self.key = self.database.stored(&name).into();
    }

    /// Builds the Set. Both stale windows count from the end of freshness. They are set even if
    /// zero, because the key's policy would otherwise supply its own.
    pub(super) fn set(&self, client: &Client, found: &Inspection) -> Set {
        let lifetimes = self.lifetimes.in_cluster_time(found);
        let mut set = client
            .set(&self.key, self.value.clone())
            .content_type(&self.content_type);
        if let Some(from) = lifetimes.fresh_until {
            set = match self.lifetimes.ttl() {
                Some(ttl) => set.ttl(ttl),
                None => set.expires_at(from),
            };
            set = set
                .stale_while_revalidate(window(from, lifetimes.stale_until))
                .stale_if_error(window(from, lifetimes.expires_at));
        }
        self.tags.iter().fold(set, Set::tag)
    }

    /// Returns whether the cluster already has this entry. Lifetimes are ignored for a value that
    /// an upstream refreshes, because its policy sets them.
    pub(super) fn is_stored(&self, found: &Inspection) -> bool {
        let Some(stored) = found.entry.as_ref().filter(|_| has_value(found)) else {
            return false;
        };
        // A policy adds its own tags to those of a write.
        let has_tags = if found.policy.is_some() {
            self.tags.iter().all(|tag| stored.tags.contains(tag))
        } else {
            stored.tags == self.tags
        };
        stored.content_hash == content_hash(&self.value)
            && found.answer.content_type.as_deref().unwrap_or_default() == self.content_type
            && has_tags
            && (stored.origin != "PLAIN" || self.lifetimes.in_cluster_time(found).matches(stored))
    }
}

/// Returns whether the stored value is newer than the source's.
pub(super) fn is_newer(found: &Inspection, entry: &Entry) -> bool {
    let stored = found.entry.as_ref().filter(|_| has_value(found));
    let stored_at = stored.and_then(|stored| stored.fetched_at);
    entry
        .saved_at
        .is_some_and(|saved_at| stored_at > Some(saved_at))
}

/// Returns whether the key has a value that would be served.
pub(super) fn has_value(found: &Inspection) -> bool {
    !matches!(found.answer.state, State::Miss | State::Negative)
}

fn window(from: SystemTime, until: Option<SystemTime>) -> Duration {
    until.map_or(FOREVER, |until| {
        until.duration_since(from).unwrap_or_default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Option<SystemTime> {
        Some(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))
    }

    #[test]
    fn freshness_is_capped_at_expiry() {
        assert_eq!(Lifetimes::until(at(5)), Lifetimes::new(at(9), at(7), at(5)));
        assert_eq!(Lifetimes::until(None), Lifetimes::default());
        let kept = Lifetimes::new(at(5), at(5), None);
        let from = kept.fresh_until.unwrap();
        assert_eq!(window(from, kept.stale_until), Duration::ZERO);
        assert_eq!(window(from, kept.expires_at), FOREVER);
        let stale = Lifetimes::new(at(5), at(8), at(8));
        assert_eq!(window(from, stale.stale_until), Duration::from_secs(3));
    }
}
