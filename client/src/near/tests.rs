//! The rules of a near cache, with scripted messages and chosen instants.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_proto::{
    Revision, Token,
    v1::{self, exchange_reply::Reply},
};

use super::{
    NearCacheOptions, NearStore, StreamFeed, TrackedCall,
    instant::{Instant, now},
};
use crate::{
    Answer, Batch, Found, State, Ttl, session::Session, test_support::token, transport::deadline,
};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);
const KEEP: Duration = Duration::from_secs(40);

/// A store with one stream. Times count from `began`.
struct Rig {
    store: Arc<NearStore>,
    feed: StreamFeed,
    session: Session,
    began: Instant,
}

impl Rig {
    fn new(store: NearStore) -> Self {
        let store = Arc::new(store);
        Self {
            feed: StreamFeed::new(&store),
            store,
            session: Session::default(),
            began: now(),
        }
    }

    fn plain() -> Self {
        Self::new(NearStore::new(NearCacheOptions::new()))
    }

    /// Applies the reply to a read of `key`, which was last changed at `revision`.
    fn read(&mut self, key: &'static str, revision: Revision, keep: Duration) {
        let reply = v1::ExchangeReply {
            reply: Some(Reply::Get(Box::new(response(revision)))),
            keep_ms: vec![keep.as_millis() as u32],
            ..Default::default()
        };
        self.reply(reply, vec![key.into()], tracking(revision), self.began);
    }

    fn sync(&mut self, tracking: v1::Tracking, sent_at: Instant) {
        self.reply(v1::ExchangeReply::default(), Vec::new(), tracking, sent_at);
    }

    fn reply(
        &mut self,
        reply: v1::ExchangeReply,
        keys: Vec<Bytes>,
        tracking: v1::Tracking,
        sent_at: Instant,
    ) {
        let message = v1::ExchangeResponse {
            replies: vec![reply],
            tracking: Some(tracking),
            ..Default::default()
        };
        let call = TrackedCall { keys, sent_at };
        self.feed.apply(&message, &[Some(&call)]);
    }

    fn invalidate(&mut self, key: &'static str) {
        let tracking = v1::Tracking {
            invalidated: vec![key.into()],
            ..tracking(9)
        };
        self.sync(tracking, self.began);
    }

    fn hit_at(&self, key: &str, now: Instant) -> Option<Answer> {
        let store = &self.store;
        store.hit(key.as_bytes(), &self.session, now, |answer, _| answer)
    }

    fn has(&self, key: &str) -> bool {
        self.hit_at(key, self.began).is_some()
    }
}

/// Options with which a stall of the machine does not fail a hit at the real time.
fn patient() -> NearCacheOptions {
    NearCacheOptions::new().max_staleness(HOUR)
}

fn response(revision: Revision) -> v1::GetResponse {
    v1::GetResponse {
        answer: Some(v1::Answer {
            value: Some("v".into()),
            state: v1::State::Fresh.into(),
            version: revision,
            ttl_ms: Some(60_000),
            expires_in_ms: Some(120_000),
            stored: true,
            ..Default::default()
        }),
        replica: Some(v1::Replica::default()),
        token: token(revision).encode(),
        lease: None,
    }
}

fn tracking(revision: Revision) -> v1::Tracking {
    v1::Tracking {
        lag_ms: Some(0),
        position: token(revision).encode(),
        ..Default::default()
    }
}

#[test]
fn entry_needs_a_recent_proof_and_ends_with_its_time() {
    let mut rig = Rig::plain();
    let began = rig.began;
    rig.read("k", 5, KEEP);
    let hit = rig.hit_at("k", began + SECOND).unwrap();
    assert_eq!((hit.verified_within, hit.is_near), (Some(SECOND), true));
    assert_eq!((hit.age, hit.ttl), (SECOND, Some(Ttl::Left(59 * SECOND))));
    assert!(rig.hit_at("k", began + 3 * SECOND).is_none());

    let lagging = |lag_ms| v1::Tracking {
        lag_ms,
        ..tracking(5)
    };
    rig.sync(lagging(Some(1000)), began + 3 * SECOND);
    let hit = rig.hit_at("k", began + 3 * SECOND).unwrap();
    assert_eq!(hit.verified_within, Some(SECOND));
    rig.sync(lagging(None), began + 3 * SECOND);
    assert!(rig.hit_at("k", began + 3 * SECOND).is_none());

    rig.sync(tracking(5), began + KEEP);
    assert!(rig.hit_at("k", began + (KEEP - SECOND)).is_some());
    assert!(rig.hit_at("k", began + KEEP).is_none());
}

#[test]
fn wall_clock_jump_voids_an_entry_until_it_is_read_again() {
    let mut rig = Rig::plain();
    rig.read("k", 5, KEEP);
    rig.began = (rig.began + SECOND).with_wall_jump(HOUR);
    rig.sync(tracking(5), rig.began);
    assert!(!rig.has("k"));
    rig.read("k", 5, KEEP);
    assert!(rig.has("k"));
}

#[test]
fn hit_waits_for_the_stream_to_reach_the_session() {
    let mut rig = Rig::plain();
    rig.read("k", 5, KEEP);
    let mut other_shard = Token::new(1);
    other_shard.see(1, 100);
    rig.session.see(&other_shard);
    assert!(rig.has("k"));
    rig.session.see(&token(6));
    assert!(!rig.has("k"));
    rig.sync(tracking(6), rig.began);
    assert!(rig.has("k"));

    let mut restored = Token::new(2);
    restored.see(0, 1);
    rig.session.see(&restored);
    assert!(!rig.has("k"));
}

#[test]
fn hit_advances_each_session() {
    let mut rig = Rig::new(NearStore::new(patient()));
    rig.read("k", 5, HOUR);
    for session in [&rig.session, &Session::default(), &rig.session] {
        session.forget_epoch(1);
        assert!(rig.store.get(b"k", session).is_some());
        assert_eq!(session.token().revision(0), 5);
    }
}

#[test]
fn stream_voids_only_its_own_entries() {
    let mut rig = Rig::plain();
    rig.read("first", 5, KEEP);
    let first_feed = std::mem::replace(&mut rig.feed, StreamFeed::new(&rig.store));
    for key in ["named", "untracked", "other"] {
        rig.read(key, 5, KEEP);
    }
    rig.invalidate("first");
    rig.invalidate("named");
    rig.read("untracked", 9, Duration::ZERO);
    let kept = ["first", "named", "untracked", "other"].map(|key| rig.has(key));
    assert_eq!(kept, [true, false, false, true]);

    let all = v1::Tracking {
        invalidate_all: true,
        ..tracking(9)
    };
    rig.sync(all, rig.began);
    assert!(rig.has("first") && !rig.has("other"));
    // After the earlier hit is reported, a stream without entries sends nothing.
    assert_eq!(rig.feed.syncs().map(|syncs| syncs.len()), Some(1));
    assert_eq!(rig.feed.syncs(), Some(Vec::new()));
    drop(first_feed);
    assert_eq!((rig.store.table.len(), rig.store.table.bytes()), (0, 0));
}

#[test]
fn hits_are_reported_once_in_an_eighth_of_a_life() {
    let mut rig = Rig::new(NearStore::new(patient()));
    rig.read("k", 5, KEEP);
    let reported = |after: &[u32]| {
        for &seconds in after {
            assert!(rig.hit_at("k", rig.began + seconds * SECOND).is_some());
        }
        rig.feed.syncs().unwrap()[0].read_keys.len()
    };
    let counts = [&[][..], &[0, 1], &[4], &[5, 6]].map(reported);
    assert_eq!(counts, [0, 1, 0, 1]);
}

#[test]
fn eviction_spares_used_entries() {
    let mut one = Rig::plain();
    one.read("k", 5, KEEP);
    let bytes_max = 2 * one.store.table.bytes();
    let mut rig = Rig::new(NearStore::new(NearCacheOptions::new().max_bytes(bytes_max)));
    for key in ["k", "k", "l"] {
        rig.read(key, 5, KEEP);
    }
    assert!(rig.has("k"));
    rig.read("m", 5, KEEP);
    assert_eq!(["k", "l", "m"].map(|key| rig.has(key)), [true, false, true]);
    // Nor does a new entry give way if all others are in use.
    rig.read("n", 5, KEEP);
    assert!(rig.has("n"));
    assert_eq!(rig.store.table.bytes(), bytes_max);
}

#[test]
fn batch_keeps_its_order_and_its_earliest_watch_start() {
    let mut rig = Rig::new(NearStore::new(patient()));
    rig.read("a", 5, HOUR);
    rig.read("c", 6, HOUR);
    let keys: Vec<Bytes> = ["a", "b", "c"].map(Bytes::from).into();
    let local = rig.store.get_many(&keys, &rig.session).unwrap();
    assert_eq!(local.missing(keys), ["b"]);
    let found = Found::from_wire(response(9), deadline::now()).unwrap();
    let batch = local.complete(Some(Batch {
        results: vec![Ok(found.answer)],
        replica: found.replica,
        token: found.token,
    }));
    let answers = batch.results.iter().flatten();
    let sources: Vec<_> = answers.map(|of| (of.version, of.is_near)).collect();
    assert_eq!(sources, [(5, true), (9, false), (6, true)]);
    assert_eq!(
        (batch.token.revision(0), batch.token.watch_start(0)),
        (9, 5)
    );
}

#[test]
fn fallback_outlasts_its_tracking_but_not_its_expiry_or_a_miss() {
    let mut rig = Rig::new(NearStore::with_fallbacks(patient()));
    for key in ["expired", "deleted", "read again"] {
        rig.read(key, 5, HOUR);
    }
    rig.invalidate("deleted");
    rig.invalidate("read again");
    rig.read("read again", 9, HOUR);
    assert_eq!(rig.store.take_doubted(), ["deleted"]);
    assert!(!rig.has("deleted"));

    let Rig { store, began, .. } = rig;
    let kept = store.fallback(b"deleted", began).unwrap();
    assert_eq!((kept.state, kept.verified_within), (State::Stale, None));
    let mut miss = response(9);
    miss.answer = Some(v1::Answer::default());
    let miss = Found::from_wire(miss, deadline::now()).unwrap();
    store.remember(b"deleted", &miss, began + SECOND);
    assert!(store.fallback(b"deleted", began).is_none());
    assert!(store.fallback(b"expired", began + 119 * SECOND).is_some());
    assert!(store.fallback(b"expired", began + 120 * SECOND).is_none());
    assert_eq!(store.table.len(), 1);
}
