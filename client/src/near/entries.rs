//! A near cache's entries and the proof of their staleness bound. Uses no network and no clock.
//!
//! ```text
//! watch    position ───────────── events ──► position'                 no event in between is missed
//! probe    sent at t ──► a replica with lag L at position P
//!          once position >= P, every write acknowledged by t - L was delivered: verified as of then
//! fill     starts at position ──► the response reflects R ──► kept, unless an event after R affects it
//! ```
//! Every instant is taken from this process's clock before the request is sent, so neither a slow
//! network nor a paused process can make an entry look newer than it is.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use holdfast_proto::{Revision, Scope, ShardId, Token};

use super::instant::Instant;
use crate::{Answer, Event, Found, State, Subject, Ttl};

/// The memory overhead of an entry, in addition to its key and value.
const ENTRY_BYTES: usize = 384;
/// The maximum number of probes that the watch has not reached yet.
const PROBES_MAX: usize = 16;

pub(super) struct EntryStore {
    bytes_max: usize,
    bytes: usize,
    entries: HashMap<Bytes, Entry>,
    /// The keys, least recently used first.
    used: BTreeMap<u64, Bytes>,
    uses: u64,
    /// The reads in flight whose results may be cached, by fill number.
    fills: HashMap<u64, PendingFill>,
    watch: WatchProgress,
}

#[derive(Default)]
struct WatchProgress {
    /// The position after all delivered events, or `None` if no watch has a position.
    position: Option<Token>,
    /// Every write acknowledged by this instant was delivered.
    verified_at: Option<Instant>,
    probes: VecDeque<Probe>,
}

/// A replica's report that position `seen` includes every write acknowledged by `current_at`.
struct Probe {
    current_at: Instant,
    seen: Token,
}

struct Entry {
    answer: Answer,
    /// An instant before the read was sent.
    asked_at: Instant,
    /// The responding replica had every write acknowledged by this instant.
    current_at: Option<Instant>,
    shard: ShardId,
    /// The entry reflects every change up to this revision.
    reflects: Revision,
    /// Whether a later change may have affected the entry.
    is_doubtful: bool,
    is_renewing: bool,
    use_number: u64,
}

/// A read in flight whose result may be cached.
struct PendingFill {
    key: Bytes,
    began_at: Token,
    /// The events since the read started that may affect the key.
    events: Token,
}

/// The result of a lookup in the near cache.
pub(super) struct CachedLookup {
    /// The cached result, with its age and TTL adjusted to the present.
    pub(super) answer: Answer,
    /// The staleness bound, or `None` if none can be proven.
    pub(super) within: Option<Duration>,
    pub(super) shard: ShardId,
    /// A session that has seen a later revision must not use the result.
    pub(super) seen: Revision,
    /// Whether the entry is within its TTL. Otherwise it is served only if the cluster is
    /// unavailable.
    pub(super) is_fresh: bool,
    /// Whether this caller should read the key again because most of its TTL has passed. The
    /// cluster does not refresh keys that nobody reads.
    pub(super) is_due: bool,
}

impl EntryStore {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            bytes: 0,
            entries: HashMap::new(),
            used: BTreeMap::new(),
            uses: 0,
            fills: HashMap::new(),
            watch: WatchProgress::default(),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    // ---- reading ----

    pub(super) fn look_up(&mut self, key: &[u8], now: Instant) -> Option<CachedLookup> {
        let (key, entry) = self.entries.get_key_value(key)?;
        let key = key.clone();
        self.uses += 1;
        self.used.remove(&entry.use_number);
        self.used.insert(self.uses, key.clone());
        let entry = self.entries.get_mut(&key)?;
        entry.use_number = self.uses;

        let held_for = now.since(entry.asked_at);
        let mut answer = entry.answer.clone();
        if answer.expires_in.is_some_and(|left| left <= held_for) {
            self.remove(&key);
            return None;
        }
        answer.age += held_for;
        answer.expires_in = answer.expires_in.map(|left| left - held_for);
        let mut is_due = false;
        if let Some(Ttl::Left(left)) = answer.ttl {
            answer.ttl = Some(match left.checked_sub(held_for) {
                Some(left) if !left.is_zero() => Ttl::Left(left),
                _ => Ttl::Past(held_for - left),
            });
            is_due = held_for > left / 4 * 3;
        }
        let is_fresh = matches!(answer.state, State::Fresh | State::Negative)
            && !entry.is_doubtful
            && !matches!(answer.ttl, Some(Ttl::Past(_)));
        if !is_fresh && answer.state == State::Fresh {
            answer.state = State::Stale;
        }
        let position = self.watch.position.as_ref();
        let current_at = self.watch.verified_at.max(entry.current_at);
        // After a possible pause the entry's age is unknown too, so a probe cannot verify it.
        let has_known_age = now.proven_since(entry.asked_at).is_some();
        let is_due = is_due && !std::mem::replace(&mut entry.is_renewing, is_due);
        Some(CachedLookup {
            answer,
            within: current_at
                .filter(|_| !entry.is_doubtful && position.is_some() && has_known_age)
                .and_then(|at| now.proven_since(at)),
            shard: entry.shard,
            seen: position
                .map_or(0, |position| position.revision(entry.shard))
                .max(entry.reflects),
            is_fresh,
            is_due,
        })
    }

    // ---- filling ----

    /// Starts a fill. Returns its number and the position that the read must reflect, or `None` if
    /// there is no watch.
    pub(super) fn begin(&mut self, key: &Bytes) -> Option<(u64, Token)> {
        let position = self.watch.position.clone()?;
        self.uses += 1;
        let filling = PendingFill {
            key: key.clone(),
            began_at: position.clone(),
            events: Token::new(position.epoch()),
        };
        self.fills.insert(self.uses, filling);
        Some((self.uses, position))
    }

    /// Discards a fill that failed or was cancelled.
    pub(super) fn give_up(&mut self, fill: u64) {
        self.fills.remove(&fill);
    }

    /// Caches a result, unless it may already be outdated.
    pub(super) fn finish(&mut self, fill: u64, found: &Found, asked_at: Instant) {
        // Losing the watch clears the fills, because they may have missed events.
        let Some(filling) = self.fills.remove(&fill) else {
            return;
        };
        let (key, reflects) = (filling.key, found.replica.revision);
        let is_known = self.entries.get(&key).is_some_and(|known| {
            // A concurrent read has already cached a newer result.
            !known.is_doubtful && known.reflects > reflects
        });
        if is_known {
            return;
        }
        self.remove(&key);
        let mut shards = found.token.seen();
        let (Some((shard, _)), None) = (shards.next(), shards.next()) else {
            return;
        };
        let is_same_epoch = found.token.epoch() == filling.began_at.epoch();
        let is_news = filling.events.revision(shard) > reflects;
        if !is_same_epoch || is_news || reflects < filling.began_at.revision(shard) {
            return;
        }
        // A miss may precede a first fetch, so it is not cached. Stale values are kept for outages.
        let is_something = found.answer.is_hit() || found.answer.state == State::Negative;
        if !is_something || !found.answer.stored || found.replica.stale {
            return;
        }
        self.uses += 1;
        let entry = Entry {
            answer: found.answer.clone(),
            asked_at,
            current_at: found.replica.lag.and_then(|lag| asked_at.checked_sub(lag)),
            shard,
            reflects,
            is_doubtful: false,
            is_renewing: false,
            use_number: self.uses,
        };
        self.bytes += size_of(&key, &entry);
        self.used.insert(self.uses, key.clone());
        self.entries.insert(key, entry);
        while self.bytes > self.bytes_max {
            let Some((_, oldest)) = self.used.first_key_value() else {
                break;
            };
            let oldest = oldest.clone();
            self.remove(&oldest);
        }
    }

    // ---- watching ----

    /// Applies a watch message.
    pub(super) fn apply_events(&mut self, events: &[Event], position: Option<Token>) {
        for event in events {
            self.concerns(event);
        }
        if let Some(position) = position {
            self.watch.position = Some(position);
            self.verify();
        }
    }

    /// Records a probe: position `seen` includes every write acknowledged by `current_at`.
    pub(super) fn probed(&mut self, current_at: Instant, seen: Token) {
        // When full, keep the older probes, because the watch reaches them first.
        if self.watch.probes.len() < PROBES_MAX {
            self.watch.probes.push_back(Probe { current_at, seen });
        }
        self.verify();
    }

    /// Marks every entry as unverified, because events may have been missed.
    pub(super) fn lost(&mut self) {
        self.watch = WatchProgress::default();
        self.fills.clear();
        self.entries
            .values_mut()
            .for_each(|entry| entry.is_doubtful = true);
    }

    fn verify(&mut self) {
        let WatchProgress {
            position: Some(position),
            verified_at,
            probes,
        } = &mut self.watch
        else {
            return;
        };
        probes.retain(|probe| {
            let has_reached = position.epoch() == probe.seen.epoch()
                && probe
                    .seen
                    .seen()
                    .all(|(shard, seen)| position.revision(shard) >= seen);
            if has_reached {
                *verified_at = (*verified_at).max(Some(probe.current_at));
            }
            !has_reached && position.epoch() == probe.seen.epoch()
        });
    }

    fn concerns(&mut self, event: &Event) {
        let (shard, revision) = (event.shard, event.revision);
        for filling in self.fills.values_mut() {
            if may_concern(&event.subject, &filling.key) {
                filling.events.see(shard, revision);
            }
        }
        let is_older = |entry: &Entry| entry.shard == shard && entry.reflects < revision;
        let mut removed = Vec::new();
        let mut doubt = |key: &Bytes, entry: &mut Entry| {
            entry.is_doubtful = true;
            // Tags are not tracked, so a removal by tag only marks entries as doubtful.
            if event.removed && is_certain(&event.subject) {
                removed.push(key.clone());
            }
        };
        match &event.subject {
            Subject::Key(key) => {
                if let Some(entry) = self.entries.get_mut(key).filter(|entry| is_older(entry)) {
                    doubt(key, entry);
                }
            }
            subject => {
                let entries = self.entries.iter_mut();
                entries
                    .filter(|(key, entry)| is_older(entry) && may_concern(subject, key))
                    .for_each(|(key, entry)| doubt(key, entry));
            }
        }
        removed.iter().for_each(|key| self.remove(key));
    }

    fn remove(&mut self, key: &Bytes) {
        if let Some(entry) = self.entries.remove(key) {
            self.bytes -= size_of(key, &entry);
            self.used.remove(&entry.use_number);
        }
    }
}

fn size_of(key: &Bytes, entry: &Entry) -> usize {
    key.len() + entry.answer.value.as_ref().map_or(0, Bytes::len) + ENTRY_BYTES
}

fn may_concern(subject: &Subject, key: &Bytes) -> bool {
    match subject {
        Subject::Key(own) => own == key,
        Subject::Many(Scope::Prefix(prefix)) => key.starts_with(prefix),
        Subject::Many(Scope::All | Scope::Tag(_)) | Subject::Unnamed => true,
    }
}

fn is_certain(subject: &Subject) -> bool {
    !matches!(subject, Subject::Many(Scope::Tag(_)) | Subject::Unnamed)
}

#[cfg(test)]
mod tests {
    use holdfast_proto::v1;

    use super::*;
    use crate::{near::instant::now, ops::watch::Cause};

    const SECOND: Duration = Duration::from_secs(1);

    fn token(revision: Revision) -> Token {
        let mut token = Token::new(1);
        token.see(0, revision);
        token
    }

    /// A fresh value for a minute, as a replica at `revision` has it, which was current just now.
    fn found(value: &'static str, revision: Revision) -> Found {
        Found::from_wire(v1::GetResponse {
            answer: Some(v1::Answer {
                value: Some(value.into()),
                state: v1::State::Fresh.into(),
                version: revision,
                ttl_ms: Some(60_000),
                stored: true,
                ..Default::default()
            }),
            replica: Some(v1::Replica {
                revision,
                replica_lag_ms: Some(0),
                ..Default::default()
            }),
            token: token(revision).encode(),
            lease: None,
        })
        .unwrap()
    }

    fn event(subject: Subject, revision: Revision, removed: bool) -> Event {
        Event {
            cause: Cause::Set,
            subject,
            shard: 0,
            revision,
            at: None,
            removed,
            answer: None,
            tags: Vec::new(),
        }
    }

    fn set(key: &'static str, revision: Revision) -> Event {
        event(Subject::Key(key.into()), revision, false)
    }

    fn store(at: Revision) -> EntryStore {
        let mut store = EntryStore::new(1 << 20);
        store.apply_events(&[], Some(token(at)));
        store
    }

    fn fill(store: &mut EntryStore, key: &'static str, value: &'static str, revision: Revision) {
        let (fill, _) = store.begin(&key.into()).unwrap();
        store.finish(fill, &found(value, revision), now());
    }

    #[test]
    fn fill_older_than_an_event_is_discarded() {
        let mut store = store(5);
        let (slow, seen) = store.begin(&"k".into()).unwrap();
        assert_eq!(seen, token(5));
        store.apply_events(&[set("k", 7), set("other", 8)], Some(token(8)));
        store.finish(slow, &found("old", 6), now());
        assert!(store.look_up(b"k", now()).is_none());

        // One that has it already is.
        let (fill, _) = store.begin(&"k".into()).unwrap();
        store.apply_events(&[set("k", 9)], Some(token(9)));
        store.finish(fill, &found("new", 9), now());
        assert!(store.look_up(b"k", now()).unwrap().within.is_some());
        // A replica that is behind the watch says nothing of what was told before.
        let (behind, _) = store.begin(&"l".into()).unwrap();
        store.finish(behind, &found("old", 8), now());
        assert!(store.look_up(b"l", now()).is_none());
    }

    #[test]
    fn verification_waits_for_watch_to_reach_probe() {
        let mut store = store(5);
        let began = now();
        fill(&mut store, "k", "v", 5);
        let within =
            |store: &mut EntryStore, after| store.look_up(b"k", began + after).unwrap().within;
        assert!(within(&mut store, 10 * SECOND) >= Some(9 * SECOND));

        store.probed(began + 8 * SECOND, token(6));
        assert!(
            within(&mut store, 10 * SECOND) >= Some(9 * SECOND),
            "6 was not told"
        );
        store.apply_events(&[], Some(token(6)));
        assert_eq!(within(&mut store, 10 * SECOND), Some(2 * SECOND));
        // Another epoch's revisions say nothing.
        let mut restored = Token::new(2);
        restored.see(0, 1);
        store.probed(began + 9 * SECOND, restored);
        assert_eq!(within(&mut store, 10 * SECOND), Some(2 * SECOND));
    }

    #[test]
    fn wall_clock_jump_unverifies_an_entry_until_it_is_read_again() {
        let mut store = store(5);
        fill(&mut store, "k", "v", 5);
        let woke_at = (now() + SECOND).with_wall_jump(3_600 * SECOND);
        store.probed(woke_at, token(5));
        let known = store.look_up(b"k", woke_at).expect("kept for an outage");
        assert_eq!(known.within, None);

        let (fill, _) = store.begin(&"k".into()).unwrap();
        store.finish(fill, &found("v", 5), woke_at);
        let known = store.look_up(b"k", woke_at + SECOND).unwrap();
        assert_eq!(known.within, Some(SECOND));
    }

    #[test]
    fn lost_watch_keeps_entries_but_unverifies_them() {
        let mut store = store(5);
        fill(&mut store, "k", "v", 5);
        let (fill_under_way, _) = store.begin(&"l".into()).unwrap();
        store.lost();
        let known = store.look_up(b"k", now()).unwrap();
        assert!(known.within.is_none() && !known.is_fresh);
        assert_eq!(known.answer.value, Some("v".into()));
        assert!(store.begin(&"k".into()).is_none());
        store.apply_events(&[], Some(token(9)));
        store.finish(fill_under_way, &found("v", 9), now());
        assert!(
            store.look_up(b"l", now()).is_none(),
            "it began under another watch"
        );
        assert!(store.look_up(b"k", now()).unwrap().within.is_none());
    }

    #[test]
    fn bulk_event_affects_every_possible_match() {
        let mut store = store(5);
        let doubted = |store: &mut EntryStore, key: &str| {
            let known = store.look_up(key.as_bytes(), now());
            known.map(|known| known.within.is_none())
        };
        for key in ["a/1", "b/1"] {
            fill(&mut store, key, "v", 5);
        }
        let many = |scope| Subject::Many(scope);
        store.apply_events(&[event(many(Scope::Prefix("a/".into())), 6, false)], None);
        assert_eq!(doubted(&mut store, "a/1"), Some(true));
        assert_eq!(doubted(&mut store, "b/1"), Some(false));
        // Nobody knows who has the tag.
        store.apply_events(&[event(many(Scope::Tag("t".into())), 7, true)], None);
        assert_eq!(doubted(&mut store, "b/1"), Some(true));
        store.apply_events(&[event(many(Scope::All), 8, true)], None);
        assert_eq!(
            (doubted(&mut store, "a/1"), store.len(), store.bytes()),
            (None, 0, 0)
        );
    }

    #[test]
    fn entries_age_and_least_recent_is_evicted() {
        let mut store = store(5);
        let began = now();
        fill(&mut store, "k", "v", 5);
        let known = store.look_up(b"k", began + 50 * SECOND).unwrap();
        assert!(known.is_fresh && known.is_due && known.answer.age >= 49 * SECOND);
        assert!(
            !store.look_up(b"k", began + 50 * SECOND).unwrap().is_due,
            "once"
        );
        let known = store.look_up(b"k", began + 61 * SECOND).unwrap();
        assert_eq!((known.is_fresh, known.answer.state), (false, State::Stale));

        store.bytes_max = 2 * (ENTRY_BYTES + 2);
        fill(&mut store, "l", "v", 5);
        store.look_up(b"k", began);
        fill(&mut store, "m", "v", 5);
        assert!(store.look_up(b"l", began).is_none());
        assert!(store.look_up(b"k", began).is_some() && store.look_up(b"m", began).is_some());
        assert_eq!(store.bytes(), store.bytes_max);
    }
}
