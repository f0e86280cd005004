//! Counts the values of each database.
//!
//! A barrier that deletes a whole database resets its counter at once, and the entries that it covers
//! are ignored when they are removed later. Any other entry counts until apply removes it, which is
//! shortly after it expires or a narrower barrier deletes it.

use std::{cmp::Ordering, ops::AddAssign};

use bytes::Bytes;
use holdfast_proto::{
    Revision, Scope,
    database::{self, DATABASES, Database, MARKER},
    peer::EntryRecord,
    timeline::{FOREVER, Millis, Timeline},
};

use super::unsigned;
use crate::state::barriers::Barriers;

/// The values in one database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyCount {
    /// Negative while changes have been added and the initial scan has not.
    keys: i64,
    expiring: i64,
    /// The sum of the expiry times of the expiring values.
    expiry_sum: i128,
}

/// The counts of all databases, or a change to them.
#[derive(Default)]
pub(super) struct KeyCounters([DatabaseCounter; DATABASES as usize]);

#[derive(Clone, Copy, Default)]
struct DatabaseCounter {
    /// The revision of the last flush. Older entries do not count.
    flushed: Revision,
    count: KeyCount,
}

impl KeyCount {
    /// Returns the number of values.
    pub fn keys(&self) -> u64 {
        unsigned(self.keys)
    }

    /// Returns the number of values that have an expiry.
    pub fn expiring(&self) -> u64 {
        unsigned(self.expiring)
    }

    /// Returns the mean remaining lifetime of the values that have an expiry, or 0 if there are none.
    pub fn mean_ttl(&self, now: Millis) -> Millis {
        let mean = self.expiry_sum.checked_div(self.expiring.into());
        let mean = mean.and_then(|mean| Millis::try_from(mean).ok());
        mean.unwrap_or(0).saturating_sub(now)
    }
}

impl AddAssign for KeyCount {
    fn add_assign(&mut self, other: Self) {
        self.keys += other.keys;
        self.expiring += other.expiring;
        self.expiry_sum += other.expiry_sum;
    }
}

impl KeyCounters {
    /// Returns empty counters that ignore the entries which these barriers have flushed.
    pub(super) fn after(barriers: &Barriers) -> Self {
        let prefixes = (1..DATABASES).filter_map(Database::new);
        let prefixes = prefixes.map(|database| database.stored(&Bytes::new()));
        let prefixes = prefixes.chain([Bytes::from_static(MARKER)]);
        let mut counters = Self::default();
        for scope in prefixes.map(Scope::Prefix).chain([Scope::All]) {
            if let Some(barrier) = barriers.get(&scope) {
                counters.flush(&scope, barrier.deleted);
            }
        }
        counters
    }

    /// Returns empty counters that ignore the same entries as these.
    pub(super) fn zeroed(&self) -> Self {
        Self(self.0.map(|counter| DatabaseCounter::new(counter.flushed)))
    }

    pub(super) fn of(&self, database: Database) -> KeyCount {
        self.0[usize::from(database.number())].count
    }

    /// Adds an entry if `sign` is 1, and subtracts it if `sign` is -1.
    #[inline]
    pub(super) fn count(&mut self, key: &[u8], record: &EntryRecord, sign: i64) {
        let (database, _) = Database::split(key);
        let counter = &mut self.0[usize::from(database.number())];
        let has_no_database = database == Database::DEFAULT && database::is_reserved(key);
        if record.is_negative || record.changed < counter.flushed || has_no_database {
            return;
        }
        counter.count.keys += sign;
        let expires_at = Timeline::from(record).expires_at();
        if expires_at != FOREVER {
            counter.count.expiring += sign;
            counter.count.expiry_sum += i128::from(sign) * i128::from(expires_at);
        }
    }

    /// Resets the counters of the databases that lie entirely within a deleted scope.
    pub(super) fn flush(&mut self, scope: &Scope, revision: Revision) {
        let databases = match scope {
            Scope::All => 0..1,
            Scope::Prefix(prefix) => match prefix.strip_prefix(MARKER) {
                Some([]) => 1..DATABASES,
                Some(&[number @ 1..DATABASES]) => number..number + 1,
                _ => return,
            },
            Scope::Tag(_) => return,
        };
        for number in databases {
            let counter = &mut self.0[usize::from(number)];
            if revision > counter.flushed {
                *counter = DatabaseCounter::new(revision);
            }
        }
    }

    /// Adds a change. The counts of whichever side has missed a flush are obsolete.
    pub(super) fn merge(&mut self, change: &Self) {
        for (own, change) in self.0.iter_mut().zip(&change.0) {
            match change.flushed.cmp(&own.flushed) {
                Ordering::Greater => *own = *change,
                Ordering::Equal => own.count += change.count,
                Ordering::Less => {}
            }
        }
    }
}

impl DatabaseCounter {
    fn new(flushed: Revision) -> Self {
        Self {
            flushed,
            count: KeyCount::default(),
        }
    }
}
