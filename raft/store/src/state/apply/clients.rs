//! Deduplicates retried writes by remembering the outcomes of each client's requests.
//!
//! The limits depend only on the log: 1,024 outcomes per client (the lowest sequence number is
//! dropped, and then rejected rather than applied twice), 100,000 clients (the least recently seen
//! is dropped), and 10 idle minutes of log time. An outcome takes at most 4 KiB in the store, and is
//! in memory only during its own batch.

use std::{
    collections::{BTreeSet, HashMap},
    io,
};

use holdfast_proto::{
    limits::{CLIENT_IDLE, CLIENTS_MAX, OUTCOMES_PER_CLIENT_MAX},
    peer::{ClientRecord, Outcome},
    timeline::Millis,
    v1::RequestId,
};
use prost::Message as _;

use super::effects::BatchEffects;
use crate::{
    state::{
        hash,
        record::{self, BadRecord, ClientId, client_head_key, client_outcome_key},
    },
    storage::{Family, StateStore},
};

/// Idle clients forgotten per log entry: bounds the work of one entry.
const FORGET_PER_ENTRY: usize = 64;
/// The logical size of a head, and of an outcome without long results.
const ROW_BYTES: usize = 64;
const SHORT_OUTCOME_BYTES: usize = 32;

/// The head records of all clients. Their outcomes stay in the store.
#[derive(Default)]
pub(crate) struct ClientTable {
    heads: HashMap<ClientId, ClientHead>,
    /// Clients by last-seen time, updated lazily: most requests come from active clients, and only
    /// a candidate for removal needs an exact position.
    by_last_seen: BTreeSet<(Millis, ClientId)>,
    /// Clients changed by the current batch. Each head is written once, when the batch ends.
    changed: Vec<ClientId>,
    /// The sum of the heads' `counted_bytes`.
    bytes: u64,
}

#[derive(Default)]
struct ClientHead {
    record: ClientRecord,
    /// The time under which the client is listed in `by_last_seen`.
    placed_at: Millis,
    /// The head's current contribution to the state hash, if any.
    hashed: Option<u64>,
    /// Whether the client is listed in `changed`.
    is_changed: bool,
    /// Outcomes of the current batch, which are not in the store yet.
    unwritten: Vec<(u64, Outcome)>,
    /// The sequence numbers and sizes of long outcomes. Those from before a restart count as short.
    long_outcomes: Vec<(u64, usize)>,
    counted_bytes: u64,
}

/// The result of looking up a request ID.
pub(crate) enum DedupLookup {
    New,
    Done(Outcome),
    /// The request was completed, but its outcome is no longer kept.
    Forgotten,
}

impl ClientTable {
    pub(crate) fn load(store: &dyn StateStore) -> io::Result<Self> {
        let mut clients = Self::default();
        for row in store.scan(Family::Client, b"h", Some(b"i")) {
            let (key, bytes) = row?;
            let record: ClientRecord = record::decode("client", &bytes)?;
            let client = key
                .get(1..)
                .and_then(|id| ClientId::try_from(id).ok())
                .ok_or_else(|| BadRecord::Damaged {
                    what: "client",
                    reason: "its key is not a client id".into(),
                })?;
            clients.by_last_seen.insert((record.last_seen_ms, client));
            let mut head = ClientHead {
                placed_at: record.last_seen_ms,
                hashed: Some(hash::client(&client, &record)),
                record,
                ..Default::default()
            };
            head.recount(&mut clients.bytes);
            clients.heads.insert(client, head);
        }
        Ok(clients)
    }

    /// Returns the logical size of all heads and outcomes, as of the last batch.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns whether the request's outcome is listed, so that `recall` may read the store.
    pub(crate) fn remembers(&self, request: &RequestId) -> bool {
        client_id(request)
            .and_then(|client| self.heads.get(&client))
            .is_some_and(|head| head.position_of(request.seq).is_ok())
    }

    /// Looks up a request and marks its client as seen.
    pub(crate) fn recall(
        &mut self,
        store: &dyn StateStore,
        request: &RequestId,
        now: Millis,
        effects: &mut BatchEffects,
    ) -> io::Result<DedupLookup> {
        let Some(client) = client_id(request) else {
            return Ok(DedupLookup::New);
        };
        let head = self.see(client, now, effects);
        // The client reports which outcomes it no longer needs, up to the current request at most.
        head.refuse_below(request.done_below.min(request.seq));
        if request.seq < head.record.done_below {
            return Ok(DedupLookup::Forgotten);
        }
        if head.position_of(request.seq).is_err() {
            return Ok(DedupLookup::New);
        }
        let is_it = |(seq, _): &&(u64, Outcome)| *seq == request.seq;
        if let Some((_, outcome)) = head.unwritten.iter().find(is_it) {
            return Ok(DedupLookup::Done(outcome.clone()));
        }
        match store.get(Family::Client, &client_outcome_key(&client, request.seq))? {
            Some(bytes) => Ok(DedupLookup::Done(record::decode("outcome", &bytes)?)),
            None => Err(BadRecord::Damaged {
                what: "outcome",
                reason: "it is listed for its client but missing from the store".into(),
            }
            .into()),
        }
    }

    /// Records the outcome of a request that `recall` reported as new.
    pub(crate) fn remember(
        &mut self,
        request: &RequestId,
        outcome: &Outcome,
        effects: &mut BatchEffects,
    ) {
        let Some(client) = client_id(request) else {
            return;
        };
        let Some(head) = self.heads.get_mut(&client) else {
            return;
        };
        if let Err(place) = head.position_of(request.seq) {
            head.record.seqs.insert(place, request.seq);
            effects.sum.toggle(hash::outcome(&client, request.seq));
        }
        effects.put_new(
            Family::Client,
            &client_outcome_key(&client, request.seq),
            record::encode_short(outcome),
        );
        head.unwritten.push((request.seq, outcome.clone()));
        let size = outcome.encoded_len();
        if size > SHORT_OUTCOME_BYTES {
            head.long_outcomes.push((request.seq, size));
        }
        if let Some(&one_too_many) = head.record.seqs.iter().nth_back(OUTCOMES_PER_CLIENT_MAX) {
            head.refuse_below(one_too_many + 1);
        }
    }

    /// Removes a bounded number of idle clients.
    pub(crate) fn forget_idle(&mut self, now: Millis, effects: &mut BatchEffects) {
        let is_idle =
            |seen_at: Millis| seen_at.saturating_add(CLIENT_IDLE.as_millis() as Millis) <= now;
        for _ in 0..FORGET_PER_ENTRY {
            // Fast path: usually no client is idle, even by its outdated position.
            if !self
                .by_last_seen
                .first()
                .is_some_and(|&(at, _)| is_idle(at))
            {
                return;
            }
            match self.least_recent() {
                Some((seen_at, client)) if is_idle(seen_at) => self.forget(client, effects),
                _ => return,
            }
        }
    }

    /// Updates the state hash for changed heads. Hashing a head on every request would dominate the
    /// request's cost.
    pub(crate) fn hash(&mut self, effects: &mut BatchEffects) {
        for client in &self.changed {
            let Some(head) = self.heads.get_mut(client) else {
                continue;
            };
            head.forget_first(client, head.unwanted(), effects);
            head.recount(&mut self.bytes);
            let now = hash::client(client, &head.record);
            if let Some(before) = head.hashed.replace(now) {
                effects.sum.toggle(before);
            }
            effects.sum.toggle(now);
        }
    }

    /// Writes or deletes the changed heads at the end of a batch.
    pub(crate) fn finish(&mut self, effects: &mut BatchEffects) {
        self.hash(effects);
        for client in &self.changed {
            match self.heads.get(client) {
                Some(head) => effects.put(
                    Family::Client,
                    &client_head_key(client),
                    record::encode(&head.record),
                ),
                None => effects.delete(Family::Client, &client_head_key(client)),
            }
        }
    }

    /// Clears the per-batch state once the batch is in the store.
    pub(crate) fn written(&mut self) {
        for client in self.changed.drain(..) {
            if let Some(head) = self.heads.get_mut(&client) {
                head.is_changed = false;
                head.unwritten.clear();
            }
        }
    }

    fn see(
        &mut self,
        client: ClientId,
        now: Millis,
        effects: &mut BatchEffects,
    ) -> &mut ClientHead {
        let is_full = self.heads.len() >= CLIENTS_MAX;
        if is_full
            && !self.heads.contains_key(&client)
            && let Some((_, least_recent)) = self.least_recent()
        {
            self.forget(least_recent, effects);
        }
        let head = self.heads.entry(client).or_insert_with(|| {
            self.by_last_seen.insert((now, client));
            ClientHead {
                placed_at: now,
                ..Default::default()
            }
        });
        head.record.last_seen_ms = now;
        if !std::mem::replace(&mut head.is_changed, true) {
            self.changed.push(client);
        }
        head
    }

    /// Returns the least recently seen client, correcting outdated positions on the way.
    fn least_recent(&mut self) -> Option<(Millis, ClientId)> {
        loop {
            let &(at, client) = self.by_last_seen.first()?;
            match self.heads.get_mut(&client) {
                Some(head) if head.record.last_seen_ms != at => {
                    head.placed_at = head.record.last_seen_ms;
                    self.by_last_seen.pop_first();
                    self.by_last_seen.insert((head.placed_at, client));
                }
                _ => return Some((at, client)),
            }
        }
    }

    fn forget(&mut self, client: ClientId, effects: &mut BatchEffects) {
        let Some(mut head) = self.heads.remove(&client) else {
            return;
        };
        self.by_last_seen.remove(&(head.placed_at, client));
        self.bytes -= head.counted_bytes;
        if let Some(hashed) = head.hashed {
            effects.sum.toggle(hashed);
        }
        head.forget_first(&client, head.record.seqs.len(), effects);
        if !head.is_changed {
            self.changed.push(client);
        }
    }
}

impl ClientHead {
    /// Searches the remembered sequence numbers. A new one usually belongs at the end.
    fn position_of(&self, seq: u64) -> Result<usize, usize> {
        let seqs = &self.record.seqs;
        match seqs.last() {
            Some(&last) if last >= seq => seqs.binary_search(&seq),
            _ => Err(seqs.len()),
        }
    }

    /// Rejects requests below `seq` from now on, rather than applying them twice. Their outcomes
    /// are removed together at the end of the batch, because each removal shifts the rest.
    fn refuse_below(&mut self, seq: u64) {
        self.record.done_below = seq.max(self.record.done_below);
    }

    /// Returns the number of remembered requests below `done_below`.
    fn unwanted(&self) -> usize {
        let ClientRecord {
            seqs, done_below, ..
        } = &self.record;
        seqs.partition_point(|seq| seq < done_below)
    }

    /// Updates this client's part of `total_bytes`.
    fn recount(&mut self, total_bytes: &mut u64) {
        let done_below = self.record.done_below;
        self.long_outcomes.retain(|(seq, _)| *seq >= done_below);
        let long: usize = self.long_outcomes.iter().map(|(_, size)| size).sum();
        let bytes = ((1 + self.record.seqs.len()) * ROW_BYTES + long) as u64;
        *total_bytes = *total_bytes + bytes - self.counted_bytes;
        self.counted_bytes = bytes;
    }

    fn forget_first(&mut self, client: &ClientId, count: usize, effects: &mut BatchEffects) {
        for seq in self.record.seqs.drain(..count) {
            effects.sum.toggle(hash::outcome(client, seq));
            effects.delete(Family::Client, &client_outcome_key(client, seq));
        }
    }
}

/// Parses the client ID, which the API validates. A request without one is not deduplicated.
fn client_id(request: &RequestId) -> Option<ClientId> {
    ClientId::try_from(request.client.as_ref()).ok()
}
