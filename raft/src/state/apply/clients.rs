//! Request outcomes: what the state remembers of each client's mutations, so that a retry happens
//! once.
//!
//! Bounded three ways, all of them functions of the log alone: 1,024 outcomes a client (the lowest
//! is forgotten, and refused from then on rather than done twice), 100,000 clients (the longest
//! silent is forgotten), 10 idle minutes of log time.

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

use super::effects::Effects;
use crate::{
    state::{
        hash, record,
        record::{BadRecord, ClientId, client_head_key, client_outcome_key},
    },
    storage::{Family, StateStore},
};

/// Idle clients forgotten per log entry: bounds the work of one entry.
const FORGET_PER_ENTRY: usize = 64;

/// The heads of all clients, in memory; their outcomes are in the store.
#[derive(Default)]
pub(crate) struct Clients {
    heads: HashMap<ClientId, Head>,
    /// When each was last seen, or earlier: most requests come from clients that ask again and again, and
    /// only who may be forgotten has to be in his place.
    by_last_seen: BTreeSet<(Millis, ClientId)>,
    /// Those that the run changed that is being applied: each head is written once, at its end.
    changed: Vec<ClientId>,
}

#[derive(Default)]
struct Head {
    record: ClientRecord,
    /// Its place in `by_last_seen`.
    placed_at: Millis,
    /// What it is in the state's hash as, if it is in it.
    hashed: Option<u64>,
    /// In `changed`.
    is_changed: bool,
    /// Outcomes of the run that is being applied: not yet in the store.
    unwritten: Vec<(u64, Outcome)>,
}

/// What is known of a request.
pub(crate) enum Recall {
    New,
    Done(Outcome),
    /// Answered once, long ago.
    Forgotten,
}

impl Clients {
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
            let head = Head {
                placed_at: record.last_seen_ms,
                hashed: Some(hash::client(&client, &record)),
                record,
                ..Default::default()
            };
            clients.heads.insert(client, head);
        }
        Ok(clients)
    }

    /// Whether `recall` would look for its outcome.
    pub(crate) fn remembers(&self, request: &RequestId) -> bool {
        client_id(request)
            .and_then(|client| self.heads.get(&client))
            .is_some_and(|head| head.place_of(request.seq).is_ok())
    }

    /// Looks a request up and notes that its client is alive.
    pub(crate) fn recall(
        &mut self,
        store: &dyn StateStore,
        request: &RequestId,
        now: Millis,
        effects: &mut Effects,
    ) -> io::Result<Recall> {
        let Some(client) = client_id(request) else {
            return Ok(Recall::New);
        };
        let head = self.see(client, now, effects);
        // The client says what it needs no more; it cannot give up what it has not asked yet.
        head.refuse_below(request.done_below.min(request.seq));
        if request.seq < head.record.done_below {
            return Ok(Recall::Forgotten);
        }
        if head.place_of(request.seq).is_err() {
            return Ok(Recall::New);
        }
        let is_it = |(seq, _): &&(u64, Outcome)| *seq == request.seq;
        if let Some((_, outcome)) = head.unwritten.iter().find(is_it) {
            return Ok(Recall::Done(outcome.clone()));
        }
        match store.get(Family::Client, &client_outcome_key(&client, request.seq))? {
            Some(bytes) => Ok(Recall::Done(record::decode("outcome", &bytes)?)),
            None => Err(BadRecord::Damaged {
                what: "outcome",
                reason: "it is listed for its client but missing from the store".into(),
            }
            .into()),
        }
    }

    /// Of a request that `recall` said is new.
    pub(crate) fn remember(
        &mut self,
        request: &RequestId,
        outcome: &Outcome,
        effects: &mut Effects,
    ) {
        let Some(client) = client_id(request) else {
            return;
        };
        let Some(head) = self.heads.get_mut(&client) else {
            return;
        };
        if let Err(place) = head.place_of(request.seq) {
            head.record.seqs.insert(place, request.seq);
            effects.sum.toggle(hash::outcome(&client, request.seq));
        }
        effects.put_new(
            Family::Client,
            &client_outcome_key(&client, request.seq),
            record::encode_short(outcome),
        );
        head.unwritten.push((request.seq, outcome.clone()));
        if let Some(&one_too_many) = head.record.seqs.iter().nth_back(OUTCOMES_PER_CLIENT_MAX) {
            head.refuse_below(one_too_many + 1);
        }
    }

    /// Forgets clients that have been silent too long, a bounded number at a time.
    pub(crate) fn forget_idle(&mut self, now: Millis, effects: &mut Effects) {
        let is_idle = |seen: Millis| seen.saturating_add(CLIENT_IDLE.as_millis() as Millis) <= now;
        for _ in 0..FORGET_PER_ENTRY {
            // Most of the time nobody is idle even as he is placed.
            if !self
                .by_last_seen
                .first()
                .is_some_and(|&(at, _)| is_idle(at))
            {
                return;
            }
            match self.longest_silent() {
                Some((seen, client)) if is_idle(seen) => self.forget(client, effects),
                _ => return,
            }
        }
    }

    /// Brings the state's hash up to date. Many requests of one client change its head; hashed each
    /// time, it would be most of what a request costs.
    pub(crate) fn hash(&mut self, effects: &mut Effects) {
        for client in &self.changed {
            let Some(head) = self.heads.get_mut(client) else {
                continue;
            };
            head.forget_first(client, head.unwanted(), effects);
            let now = hash::client(client, &head.record);
            if let Some(before) = head.hashed.replace(now) {
                effects.sum.toggle(before);
            }
            effects.sum.toggle(now);
        }
    }

    /// Ends a run: what became of each client's head.
    pub(crate) fn finish(&mut self, effects: &mut Effects) {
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

    /// The run's batch is in the store.
    pub(crate) fn written(&mut self) {
        for client in self.changed.drain(..) {
            if let Some(head) = self.heads.get_mut(&client) {
                head.is_changed = false;
                head.unwritten.clear();
            }
        }
    }

    fn see(&mut self, client: ClientId, now: Millis, effects: &mut Effects) -> &mut Head {
        let is_full = self.heads.len() >= CLIENTS_MAX;
        if is_full
            && !self.heads.contains_key(&client)
            && let Some((_, longest_silent)) = self.longest_silent()
        {
            self.forget(longest_silent, effects);
        }
        let head = self.heads.entry(client).or_insert_with(|| {
            self.by_last_seen.insert((now, client));
            Head {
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

    /// The first that is in its place.
    fn longest_silent(&mut self) -> Option<(Millis, ClientId)> {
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

    fn forget(&mut self, client: ClientId, effects: &mut Effects) {
        let Some(mut head) = self.heads.remove(&client) else {
            return;
        };
        self.by_last_seen.remove(&(head.placed_at, client));
        if let Some(hashed) = head.hashed {
            effects.sum.toggle(hashed);
        }
        head.forget_first(&client, head.record.seqs.len(), effects);
        if !head.is_changed {
            self.changed.push(client);
        }
    }
}

impl Head {
    /// Where a request is among the remembered ones, or belongs: most often behind all of them.
    fn place_of(&self, seq: u64) -> Result<usize, usize> {
        let seqs = &self.record.seqs;
        match seqs.last() {
            Some(&last) if last >= seq => seqs.binary_search(&seq),
            _ => Err(seqs.len()),
        }
    }

    /// From now on requests below this one are refused, rather than done twice. They are forgotten at the
    /// end of the run, all at once: each time the rest moves up.
    fn refuse_below(&mut self, seq: u64) {
        self.record.done_below = seq.max(self.record.done_below);
    }

    /// How many of the requests it remembers are refused by now.
    fn unwanted(&self) -> usize {
        let ClientRecord {
            seqs, done_below, ..
        } = &self.record;
        seqs.partition_point(|seq| seq < done_below)
    }

    fn forget_first(&mut self, client: &ClientId, count: usize, effects: &mut Effects) {
        for seq in self.record.seqs.drain(..count) {
            effects.sum.toggle(hash::outcome(client, seq));
            effects.delete(Family::Client, &client_outcome_key(client, seq));
        }
    }
}

/// Requests are checked at the door; one that is not ours to remember is simply done.
fn client_id(request: &RequestId) -> Option<ClientId> {
    ClientId::try_from(request.client.as_ref()).ok()
}
