//! Applies light entries on the calling async thread, which saves waking a blocking thread whose CPU
//! caches are cold. Light entries take about a millisecond, and never wait for the disk.
//!
//! A reader may evict an entry at any time, so the check passes those that it found to the batch.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_proto::peer::{Command, Outcome, command::Op, commit_fetch};

use super::{batch::ResidentEntries, clients::ClientTable, decode, error::ApplyError, txn};
use crate::state::{
    BarrierCount, Committed, CommittedPayload, Generation, State, memory::Lookup, txn::keys,
};

/// The limit on the entries' size, including the stored values that their commands copy.
const LIGHT_BYTES: usize = 128 << 10;
pub(super) const LIGHT_COMMANDS: usize = 256;

impl State {
    /// Like [`State::apply_batch`], but applies nothing and returns `None` unless `run` is light. May
    /// leave entries decoded in place.
    pub fn apply_inline(
        self: &Arc<Self>,
        run: &mut [Committed],
        is_awaited: bool,
    ) -> Option<Result<Vec<Vec<Outcome>>, ApplyError>> {
        let mut writer = self.writer.try_lock()?;
        let resident = check(&self.generation.load(), &writer.clients, run)?;
        Some(self.apply_locked(&mut writer, run, resident, is_awaited))
    }

    #[cfg(test)]
    pub(crate) fn is_light(&self, run: &mut [Committed]) -> bool {
        let writer = self.writer.lock();
        check(&self.generation.load(), &writer.clients, run).is_some()
    }
}

/// The progress of [`check`] through the commands.
struct LightCheck<'a> {
    generation: &'a Generation,
    clients: &'a ClientTable,
    /// Whether all entries are in memory and no barrier exists, so that a Set needs no lookup.
    is_all_resident: bool,
    bytes: usize,
    resident: ResidentEntries,
}

/// Returns the entries that it had to look up, or `None` if `run` is not light.
fn check(
    generation: &Generation,
    clients: &ClientTable,
    run: &mut [Committed],
) -> Option<ResidentEntries> {
    let sizes = run.iter().map(|one| encoded(one).map(Bytes::len));
    let bytes = sizes.sum::<Option<usize>>()?;
    if bytes > LIGHT_BYTES || !generation.store.takes_at_once() {
        return None;
    }
    let mut light = LightCheck {
        generation,
        clients,
        is_all_resident: generation.memory.has_all()
            && generation.barriers.count() == BarrierCount::default(),
        bytes,
        resident: ResidentEntries::default(),
    };
    let mut items = 0;
    for one in run {
        let entry = decode(one.log_id, encoded(one)?).ok()?;
        items += entry.commands.iter().map(item_count).sum::<usize>();
        let is_light =
            items <= LIGHT_COMMANDS && entry.commands.iter().all(|command| light.admit(command));
        one.payload = CommittedPayload::Decoded(entry);
        if !is_light {
            return None;
        }
    }
    Some(light.resident)
}

impl LightCheck<'_> {
    /// Returns whether the command is light.
    fn admit(&mut self, command: &Command) -> bool {
        // The outcome of a repeated request is read from the store.
        let request = command.request_id.as_ref();
        if request.is_some_and(|request| self.clients.remembers(request)) {
            return false;
        }
        match &command.op {
            Some(Op::Tick(_) | Op::SetPace(_)) => true,
            Some(Op::Set(set)) => self.is_all_resident || self.pin(&set.key, false),
            Some(Op::Txn(transaction)) => {
                let compared = transaction.compare.iter().map(|compare| &compare.key);
                let ops = transaction.then.iter().chain(&transaction.otherwise);
                let mut named = compared.chain(ops.flat_map(keys));
                txn::is_light(transaction)
                    && (self.is_all_resident || named.all(|key| self.pin(key, false)))
            }
            Some(Op::CommitFetch(commit)) => {
                let deletes = matches!(commit.result, Some(commit_fetch::Result::Withdrawn(_)));
                !deletes && self.pin(&commit.key, true)
            }
            _ => false,
        }
    }

    /// Keeps a key's entry for the batch. Returns false if its command would read the store, or copy
    /// too much.
    fn pin(&mut self, key: &Bytes, is_fetch: bool) -> bool {
        let entry = match self.generation.memory.peek(key) {
            Lookup::Found(entry) => Some(entry),
            // A fetch of an absent key is checked against its tombstone.
            Lookup::Absent if !is_fetch => None,
            Lookup::Absent | Lookup::Unknown(_) => return false,
        };
        if let Some(entry) = &entry {
            let (head, barriers) = (entry.head(), &self.generation.barriers);
            let cover = barriers.cover(key, head.changed, entry.tags(&head));
            // Settling a deletion may extend a tombstone.
            if cover.deleted().is_some() {
                return false;
            }
            // A new record is packed with a copy of the value.
            if is_fetch || !cover.is_nothing() {
                self.bytes += entry.value_len();
            }
        }
        self.resident.insert(key.clone(), entry);
        self.bytes <= LIGHT_BYTES
    }
}

fn encoded(committed: &Committed) -> Option<&Bytes> {
    match &committed.payload {
        CommittedPayload::Commands(encoded) => Some(encoded),
        _ => None,
    }
}

/// Returns the number of Sets that cost about as much as the command.
fn item_count(command: &Command) -> usize {
    match &command.op {
        Some(Op::Txn(txn)) => txn.compare.len() + txn.then.len().max(txn.otherwise.len()),
        _ => 1,
    }
}
