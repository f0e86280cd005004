//! Reading every key of a state in the background: what fits comes into memory, and what does not is
//! noted in memory's filter.

use std::{
    io,
    sync::{Arc, mpsc},
};

use bytes::Bytes;

use super::{
    Generation, State,
    memory::{FillTickets, Loaded, Memory},
    read::{after, joined, read_entry},
    record,
};
use crate::storage::{Family, StateStore};

impl State {
    /// Brings the stored entries into memory in the background. Until it ends, a look-up that finds
    /// nothing asks the disk.
    pub(super) fn load_memory(self: &Arc<Self>) {
        self.read_through(|generation, keys| {
            if let Err(error) = load(generation, keys) {
                tracing::warn!(%error, "cannot finish loading entries into memory; reads fall back to disk");
            }
        });
    }

    /// Keys that came and went wear out what memory knows of the store's keys.
    pub(super) fn renew_filter(self: &Arc<Self>) {
        self.read_through(|generation, keys| {
            if let Err(error) = renew_filter(&generation.memory, keys) {
                tracing::warn!(%error, "cannot read the stored keys; more misses will go to disk");
            }
        });
    }

    /// Reads every key of the store in the background.
    fn read_through(self: &Arc<Self>, work: impl FnOnce(&Generation, Keys<'_>) + Send + 'static) {
        let generation = self.generation.load_full();
        let state = Arc::downgrade(self);
        // Detached on purpose: it holds one generation, ends by itself, and stops when the state is
        // gone or replaced.
        drop(crate::runtime::task::blocking(move || {
            let is_replaced = || {
                state
                    .upgrade()
                    .is_none_or(|state| !Arc::ptr_eq(&state.generation.load(), &generation))
            };
            let keys = Keys {
                store: generation.store.as_ref(),
                is_replaced: &is_replaced,
            };
            work(&generation, keys);
        }));
    }
}

/// The keys of one generation's store, read for as long as it is the state's.
struct Keys<'g> {
    store: &'g dyn StateStore,
    is_replaced: &'g dyn Fn() -> bool,
}

impl Keys<'_> {
    /// Whether all of them were, from this one on.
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
enum Passed {
    All,
    /// Up to this key, and it goes on.
    To(Bytes),
    /// Up to this key, and there is no more room.
    Full(Bytes),
}

fn load(generation: &Generation, keys: Keys<'_>) -> io::Result<()> {
    let mut from = Bytes::new();
    let all = loop {
        if (keys.is_replaced)() {
            break false;
        }
        match load_part(generation, &from)? {
            Passed::All => break true,
            Passed::To(next) => from = next,
            // Now the values need not be read.
            Passed::Full(next) => {
                break keys.each(&next, |key| generation.memory.note_stored(&key))?;
            }
        }
    };
    if all {
        generation.memory.loaded();
    }
    Ok(())
}

/// One thread reads ahead while another brings into memory what it has read.
fn load_part(generation: &Generation, from: &[u8]) -> io::Result<Passed> {
    const READ_AHEAD: usize = 8;
    // Before the store is read.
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
            (Some(from), _) => Passed::Full(from),
            (None, Some(next)) => Passed::To(next),
            (None, None) => Passed::All,
        })
    })
}

struct Row {
    key: Bytes,
    record: Bytes,
    value: Option<Bytes>,
}

/// Reads records and values side by side, as both are in the order of their keys: several times as fast
/// as one by one. Returns where it stopped, if that is not the end; it stops also when nobody takes what
/// is read.
fn read_part(
    store: &dyn StateStore,
    from: &[u8],
    read: mpsc::SyncSender<Vec<Row>>,
) -> io::Result<Option<Bytes>> {
    /// What changes while they are read is read again, and nobody looks whether they are still wanted.
    const ROWS: usize = 16_384;
    const BYTES: usize = 64 << 20;
    const TOGETHER_ROWS: usize = 128;
    const TOGETHER_BYTES: usize = 1 << 20;
    let mut records = store.scan(Family::Entry, from, None);
    let mut values = store.scan(Family::Value, from, None);
    let mut value = values.next().transpose()?;
    let (mut together, mut together_bytes, mut bytes) = (Vec::new(), 0, 0);
    let mut next = Bytes::new();
    for _ in 0..ROWS {
        let Some((key, record)) = records.next().transpose()? else {
            let _ = read.send(together);
            return Ok(None);
        };
        while value.as_ref().is_some_and(|(of, _)| *of < key) {
            value = values.next().transpose()?;
        }
        let own = value.as_ref().filter(|(of, _)| *of == key);
        let own = own.map(|(_, value)| value.clone());
        together_bytes += own.as_ref().map_or(0, Bytes::len);
        next = after(&key);
        together.push(Row {
            key,
            record,
            value: own,
        });
        if together.len() < TOGETHER_ROWS && together_bytes < TOGETHER_BYTES {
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

/// Returns the key behind it if there is no more room.
fn load_row(generation: &Generation, tickets: &FillTickets, row: Row) -> io::Result<Option<Bytes>> {
    let Row { key, record, value } = row;
    let record = record::decode("entry", &record)?;
    let loaded = match joined(&key, &record, value)? {
        Some(entry) => generation.memory.load_one_of(tickets, entry),
        None => Loaded::Changed,
    };
    let loaded = match loaded {
        Loaded::Changed => load_again(generation, &key)?,
        loaded => loaded,
    };
    Ok((loaded == Loaded::Full).then(|| after(&key)))
}

/// One that changed while it was read, until it does not.
fn load_again(generation: &Generation, key: &[u8]) -> io::Result<Loaded> {
    loop {
        // The ticket comes before the read.
        let ticket = generation.memory.ticket(key);
        let Some(entry) = read_entry(generation.store.as_ref(), key)? else {
            return Ok(Loaded::Present);
        };
        match generation.memory.load(ticket, entry) {
            Loaded::Changed => {}
            loaded => return Ok(loaded),
        }
    }
}

fn renew_filter(memory: &Memory, keys: Keys<'_>) -> io::Result<()> {
    // Another one may just have ended.
    if !memory.filter_is_worn() {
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
