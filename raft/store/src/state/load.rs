//! Loads the store into the memory tier in the background. Keys that do not fit are added to the
//! Bloom filter.

use std::{
    io,
    sync::{Arc, mpsc},
};

use bytes::Bytes;
use holdfast_proto::ShardId;

use super::{
    Generation, SharedBudgets, State,
    memory::{FillTickets, LoadOutcome, Memory},
    read::{after, joined, read_entry},
    record,
};
use crate::storage::{Family, StateStore};

impl State {
    /// Starts loading the stored entries into memory. Until that ends, misses read the disk.
    pub(super) fn load_memory(self: &Arc<Self>) {
        if self.is_discarded() {
            return;
        }
        // A new replica need not wait for a thread to learn that every key is absent.
        let generation = self.generation.load();
        let is_empty = || {
            let mut entries = generation.store.scan(Family::Entry, b"", None);
            entries.next().is_none()
        };
        if self.visible() == 0 && is_empty() {
            return generation.memory.loaded();
        }
        let (budgets, shard) = (self.budgets.clone(), self.shard);
        self.read_through(move |generation, keys| {
            if let Err(error) = load(generation, keys, &budgets, shard) {
                tracing::warn!(target: "holdfast_raft::state::load", %error, "cannot finish loading entries into memory; reads fall back to disk");
            }
        });
    }

    /// Starts rebuilding the Bloom filter, which deleted keys have saturated.
    pub(super) fn renew_filter(self: &Arc<Self>) {
        self.read_through(|generation, keys| {
            if let Err(error) = renew_filter(&generation.memory, keys) {
                tracing::warn!(target: "holdfast_raft::state::load", %error, "cannot read the stored keys; more misses will go to disk");
            }
        });
    }

    /// Runs `work` over the store's keys in the background.
    fn read_through(
        self: &Arc<Self>,
        work: impl FnOnce(&Generation, StoredKeys<'_>) + Send + 'static,
    ) {
        let generation = self.generation.load_full();
        let state = Arc::downgrade(self);
        // Detached on purpose: it holds one generation, ends by itself, and stops when the state is
        // gone or replaced.
        drop(holdfast_runtime::task::blocking(move || {
            let is_replaced = || {
                state
                    .upgrade()
                    .is_none_or(|state| !Arc::ptr_eq(&state.generation.load(), &generation))
            };
            let keys = StoredKeys {
                store: generation.store.as_ref(),
                is_replaced: &is_replaced,
            };
            work(&generation, keys);
        }));
    }
}

/// The keys in one generation's store. Iteration stops when the generation is replaced.
struct StoredKeys<'g> {
    store: &'g dyn StateStore,
    is_replaced: &'g dyn Fn() -> bool,
}

impl StoredKeys<'_> {
    /// Visits the keys starting at `from`, and returns whether it reached the end.
    fn each(&self, from: &[u8], mut each: impl FnMut(Bytes)) -> io::Result<bool> {
        const CHECK_EVERY: usize = 1024;
        for (n, row) in self.store.scan(Family::Entry, from, None).enumerate() {
            if n % CHECK_EVERY == 0 && (self.is_replaced)() {
                return Ok(false);
            }
            each(row?.0);
        }
        Ok(true)
    }
}

/// How far the entries were loaded.
enum LoadProgress {
    All,
    /// Continue at this key.
    To(Bytes),
    /// Memory is full; the remaining keys start here.
    Full(Bytes),
}

fn load(
    generation: &Generation,
    keys: StoredKeys<'_>,
    budgets: &SharedBudgets,
    shard: ShardId,
) -> io::Result<()> {
    let mut from = Bytes::new();
    let all = loop {
        let permit = budgets.load_permit(shard);
        if (keys.is_replaced)() {
            break false;
        }
        let progress = load_part(generation, &from)?;
        drop(permit);
        match progress {
            LoadProgress::All => break true,
            LoadProgress::To(next) => from = next,
            // Only the keys are needed from here on.
            LoadProgress::Full(next) => {
                break keys.each(&next, |key| generation.memory.note_stored(&key))?;
            }
        }
    };
    if all {
        generation.memory.loaded();
    }
    Ok(())
}

/// Loads one range of entries. One thread reads ahead while another inserts into memory.
fn load_part(generation: &Generation, from: &[u8]) -> io::Result<LoadProgress> {
    const READ_AHEAD: usize = 4;
    // Tickets must be taken before the store is read.
    let tickets = generation.memory.tickets();
    std::thread::scope(|scope| {
        let (read, rows) = mpsc::sync_channel(READ_AHEAD);
        let reading = scope.spawn(|| read_part(generation.store.as_ref(), from, read));
        let full = rows
            .into_iter()
            .flatten()
            .find_map(|row| load_row(generation, &tickets, row).transpose())
            .transpose()?;
        let next = reading.join().expect("it does not panic")?;
        Ok(match (full, next) {
            (Some(from), _) => LoadProgress::Full(from),
            (None, Some(next)) => LoadProgress::To(next),
            (None, None) => LoadProgress::All,
        })
    })
}

struct RawEntry {
    key: Bytes,
    record: Bytes,
    value: Option<Bytes>,
}

/// Scans records and values side by side in key order, which is several times faster than point
/// reads. Returns the key to resume at, or `None` at the end. Stops early if the receiver is
/// dropped.
fn read_part(
    store: &dyn StateStore,
    from: &[u8],
    read: mpsc::SyncSender<Vec<RawEntry>>,
) -> io::Result<Option<Bytes>> {
    /// Bounds a part: keys that change during it are read again, and it cannot be cancelled.
    const ROWS: usize = 16_384;
    const BYTES: usize = 64 << 20;
    const CHUNK_ROWS: usize = 128;
    const CHUNK_BYTES: usize = 1 << 20;
    let mut records = store.scan(Family::Entry, from, None);
    let mut values = store.scan(Family::Value, from, None).fuse();
    let mut value: Option<(Bytes, Bytes)> = None;
    let (mut together, mut together_bytes, mut bytes) = (Vec::new(), 0, 0);
    let mut next = Bytes::new();
    for _ in 0..ROWS {
        let Some((key, record)) = records.next().transpose()? else {
            let _ = read.send(together);
            return Ok(None);
        };
        // Looking ahead for an inline entry could walk the deletions of all migrated values.
        while !record::is_inline(&record) && value.as_ref().is_none_or(|(of, _)| *of < key) {
            let Some(row) = values.next() else { break };
            value = Some(row?);
        }
        let own = value.as_ref().filter(|(of, _)| *of == key);
        let own = own.map(|(_, value)| value.clone());
        together_bytes += record.len() + own.as_ref().map_or(0, Bytes::len);
        next = after(&key);
        together.push(RawEntry {
            key,
            record,
            value: own,
        });
        if together.len() < CHUNK_ROWS && together_bytes < CHUNK_BYTES {
            continue;
        }
        bytes += std::mem::take(&mut together_bytes);
        let is_taken = read.send(std::mem::take(&mut together)).is_ok();
        if !is_taken || bytes > BYTES {
            return Ok(Some(next));
        }
    }
    let _ = read.send(together);
    Ok(Some(next))
}

/// Loads one entry. Returns the key after it if memory is full.
fn load_row(
    generation: &Generation,
    tickets: &FillTickets,
    row: RawEntry,
) -> io::Result<Option<Bytes>> {
    let RawEntry { key, record, value } = row;
    let row = record::decode_entry(&record)?;
    let loaded = match joined(&key, &row, value)? {
        Some(entry) => generation.memory.load_one_of(tickets, entry),
        None => LoadOutcome::Changed,
    };
    let loaded = match loaded {
        LoadOutcome::Changed => load_again(generation, &key)?,
        loaded => loaded,
    };
    Ok((loaded == LoadOutcome::Full).then(|| after(&key)))
}

/// Rereads an entry that changed while it was being read, until a read is undisturbed.
fn load_again(generation: &Generation, key: &[u8]) -> io::Result<LoadOutcome> {
    loop {
        // The ticket comes before the read.
        let ticket = generation.memory.ticket(key);
        let Some(entry) = read_entry(generation.store.as_ref(), key)? else {
            return Ok(LoadOutcome::Present);
        };
        match generation.memory.load(ticket, entry) {
            LoadOutcome::Changed => {}
            loaded => return Ok(loaded),
        }
    }
}

fn renew_filter(memory: &Memory, keys: StoredKeys<'_>) -> io::Result<()> {
    // Another rebuild may just have finished.
    if !memory.filter_is_saturated() {
        return Ok(());
    }
    let Some(rebuild) = memory.rebuild_filter() else {
        return Ok(());
    };
    let all = keys.each(b"", |key| rebuild.note_stored(&key))?;
    if all {
        rebuild.finish();
    }
    Ok(())
}
