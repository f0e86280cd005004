//! The replica's eviction API: the shard's usage and quotas, its entries in pages, and the command.
//! The caller decides which entries go.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_proto::{
    Key, Revision,
    database::Database,
    peer::{EntryRecord, Evict, SweepKey, command::Op, outcome},
    timeline::Millis,
    v1::Origin,
};

use super::Replica;
use crate::{
    error::WriteError,
    runtime::task::blocking_io,
    state::{
        record,
        usage::{KeyCount, Quotas, Usage, entry_bytes, record_bytes},
    },
    storage::Family,
};

const PAGE_ENTRIES: usize = 2_048;
const EVICT_TIMEOUT: Duration = Duration::from_secs(5);

/// A stored entry as of its own last change, ignoring barriers.
#[derive(Debug, Clone)]
pub struct EntryInfo {
    pub key: Key,
    /// The logical size, as [`Usage`] counts it.
    pub bytes: u64,
    /// The part of `bytes` that counts towards the quota of its class.
    pub quota_bytes: u64,
    pub origin: Origin,
    pub changed: Revision,
    pub changed_at: Millis,
    /// Whether its last fetch failed.
    pub has_failure: bool,
    /// Whether it records that the upstream has no such key.
    pub is_negative: bool,
}

/// Entries in key order.
#[derive(Debug, Default)]
pub struct EntryPage {
    pub entries: Vec<EntryInfo>,
    /// The start of the next page; `None` at the end.
    pub next: Option<Bytes>,
}

impl Replica {
    /// Returns the logical size of the shard's entries, once they have been counted after a start.
    pub fn usage(&self) -> Option<Usage> {
        self.state.usage(self.quotas.classes().as_ref())
    }

    /// Returns the number of entries that this replica has evicted since it started.
    pub fn evicted_entries(&self) -> u64 {
        self.state.evicted_entries()
    }

    /// Returns the number of expired entries that this replica has removed since it started.
    pub fn expired_entries(&self) -> u64 {
        self.state.expired_entries()
    }

    /// Returns the shard's values in a database, once they are counted. A value counts until it is
    /// removed, which is shortly after it expires or a bulk delete covers it. A flush counts at once.
    pub fn key_count(&self, database: Database) -> Option<KeyCount> {
        self.state.key_count(database)
    }

    /// Replaces the quotas. They take effect once the entries have been counted under them.
    pub fn set_quotas(&self, quotas: Option<Arc<Quotas>>) {
        self.quotas.set_classes(quotas);
    }

    /// Returns true if this node has refused a write at the quota of a class of [`Quotas`], and the
    /// class has been full since. All of a node's replicas give the same answer.
    pub fn quota_refuses(&self, class: usize) -> bool {
        let quotas = self.quotas.classes();
        quotas.as_deref().is_some_and(|it| it.refuses(class))
    }

    /// Returns the logical bytes of all shards above which eviction starts, once a voter has
    /// estimated that. Only the leader has the reports of all voters.
    pub fn disk_capacity(&self) -> Option<u64> {
        self.quotas.disks.capacity()
    }

    /// Returns true if the disk reports known here rule out new values. Deletes and sweeps continue.
    pub fn disk_full(&self) -> bool {
        self.quotas.disks.are_full()
    }

    /// Returns true if Sets through this node are refused because disks are full. Only the leader
    /// receives all disk reports, so followers adopt its decision.
    pub fn refuses_values(&self) -> bool {
        self.quotas.refuses_values()
    }

    /// Returns a page of the entries under `prefix`, starting at `from`. Reads no `Value` rows.
    pub async fn entry_page(&self, prefix: Bytes, from: Bytes) -> io::Result<EntryPage> {
        let generation = self.state.generation();
        blocking_io(move || {
            let (start, end) = (from.max(prefix.clone()), prefix_end(&prefix));
            let mut page = EntryPage::default();
            for row in generation.store.scan(Family::Entry, &start, end.as_deref()) {
                let (key, bytes) = row?;
                if page.entries.len() == PAGE_ENTRIES {
                    page.next = Some(key);
                    break;
                }
                let entry = record::decode_entry(&bytes)?.record;
                page.entries
                    .extend(Key::new(key).ok().map(|key| EntryInfo::new(key, &entry)));
            }
            Ok(page)
        })
        .await
    }

    /// Evicts entries, and returns those that had not changed and are gone. `oldest_fetch` is the
    /// revision at which the shard's oldest running fetch started. Fails unless this node leads.
    pub async fn evict(
        &self,
        mut entries: Vec<EntryInfo>,
        oldest_fetch: Option<Revision>,
    ) -> Result<Vec<EntryInfo>, WriteError> {
        let chosen = |entry: &EntryInfo| SweepKey {
            key: entry.key.as_bytes().clone(),
            changed: entry.changed,
        };
        let applied = self.applied();
        let oldest_lease = self.state.generation().leases.oldest(applied.log_time);
        let running = oldest_fetch.into_iter().chain(oldest_lease);
        let op = Op::Evict(Evict {
            keys: entries.iter().map(chosen).collect(),
            fence_revision: running.fold(applied.revision, Revision::min),
        });
        self.quotas
            .record_eviction(entries.iter().map(|entry| &entry.key));
        let outcome = self.proposer.propose_own(op, EVICT_TIMEOUT).await?;
        let Some(outcome::Result::Done(done)) = outcome.result else {
            return Ok(Vec::new());
        };
        // The change lists the removed keys in the order of the command.
        let before = done.revision.saturating_sub(1);
        if let Ok(Some(part)) = self.changes_after(before)
            && let Some(change) = part.after(before).first()
        {
            let mut removed = change.keys().iter().peekable();
            entries.retain(|entry| removed.next_if(|gone| gone.key() == &*entry.key).is_some());
        }
        Ok(entries)
    }
}

impl EntryInfo {
    fn new(key: Key, entry: &EntryRecord) -> Self {
        Self {
            bytes: record_bytes(&key, entry),
            quota_bytes: entry_bytes(&key, entry.size_bytes),
            origin: entry.origin(),
            changed: entry.changed,
            changed_at: entry.changed_at_ms,
            has_failure: entry.failure.is_some(),
            is_negative: entry.is_negative,
            key,
        }
    }
}

/// Returns the first key after all those with this prefix, if there is one.
fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|&byte| byte < u8::MAX)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat())
}
