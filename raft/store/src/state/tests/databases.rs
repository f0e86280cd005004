//! Tests that barriers and scans respect databases, and of the counts of each database.

use bytes::Bytes;
use holdfast_proto::{
    Key, Scope,
    database::{Database, MARKER},
    peer::{self, command::Op},
    timeline::FOREVER,
};

use super::{applied, empty};
use crate::state::{ScanContent, State};

fn stored(database: u8, name: &'static str) -> Bytes {
    Database::new(database).unwrap().stored(&Bytes::from(name))
}

fn raise(level: u32) -> Op {
    Op::RaiseFeatureLevel(peer::RaiseFeatureLevel { level })
}

fn set(key: &Bytes, fresh_ms: u64) -> Op {
    Op::Set(peer::Set {
        key: key.clone(),
        value: "v".into(),
        tags: vec!["tag".into()],
        lifetime: Some(peer::Lifetime {
            fresh_ms,
            ..Default::default()
        }),
        ..Default::default()
    })
}

fn delete(scope: Scope) -> Op {
    Op::AddBarrier(peer::AddBarrier {
        scope: Some(scope.into()),
        deletes: true,
    })
}

fn settle(key: &Bytes) -> Op {
    Op::Settle(peer::Settle {
        keys: vec![key.clone()],
        settled_revision: 0,
    })
}

fn exists(state: &State, key: &Bytes) -> bool {
    let key = Key::new(key.clone()).unwrap();
    state.get(&key).unwrap().is_some()
}

#[tokio::test]
async fn barriers_spare_other_databases_from_level_10_on() {
    let key = stored(1, "k");
    let prefix = |length: usize| Scope::Prefix(key.slice(..length));
    for (scope, is_reserved) in [
        (Scope::All, false),
        (Scope::tag("tag").unwrap(), false),
        (prefix(MARKER.len() - 1), false),
        (prefix(MARKER.len()), true),
        (prefix(key.len()), true),
    ] {
        for level in [9, 10] {
            let state = empty();
            let survives = level == 10 && !is_reserved;
            for op in [raise(level), set(&key, FOREVER), delete(scope.clone())] {
                applied(&state, 1, 1_000, op);
            }
            assert_eq!(exists(&state, &key), survives, "{scope} at {level}");
            applied(&state, 1, 1_000, settle(&key));
            assert_eq!(exists(&state, &key), survives, "{scope} at {level}");
        }
    }
}

#[tokio::test]
async fn scan_of_database_0_skips_the_others() {
    let state = empty();
    let last = Bytes::from_static(b"\xff\xffz");
    let keys = [stored(0, "a"), stored(1, "a"), stored(2, "a"), last];
    for key in &keys {
        applied(&state, 1, 1_000, set(key, FOREVER));
    }
    let scan = |prefix: &[u8], limit: usize| {
        let (mut found, mut next) = (Vec::new(), Some(Bytes::new()));
        while let Some(from) = next {
            let page = state.scan(prefix, &from, limit, ScanContent::Records);
            let page = page.unwrap();
            found.extend(page.entries.iter().map(|(key, _)| key.as_bytes().clone()));
            next = page.next;
        }
        found
    };
    for limit in [1, 10] {
        assert_eq!(scan(b"", limit), [keys[0].clone(), keys[3].clone()]);
        assert_eq!(scan(b"\xff", limit), keys[3..]);
        assert!(scan(&MARKER[..6], limit).is_empty());
        assert_eq!(scan(MARKER, limit), keys[1..3]);
        assert_eq!(scan(&stored(1, ""), limit), keys[1..2]);
    }
}

#[tokio::test]
async fn counts_follow_a_flush_whenever_the_store_is_scanned() {
    let [zero, old, rewritten, new] =
        [(0, "k"), (1, "old"), (1, "rewritten"), (1, "new")].map(|(db, name)| stored(db, name));
    let ops = [
        raise(10),
        set(&zero, FOREVER),
        set(&old, 9_000),
        set(&rewritten, 9_000),
        delete(Scope::Prefix(stored(1, ""))),
        set(&rewritten, FOREVER),
        set(&new, 1_000),
        set(&new, 5_000),
        settle(&old),
    ];
    for scanned_after in 0..ops.len() {
        let state = empty();
        for (index, op) in ops.iter().enumerate() {
            applied(&state, 1, 1_000, op.clone());
            if index == scanned_after {
                state.count_usage(None).unwrap();
            }
        }
        let counts = [0, 1, 2].map(|number| {
            let count = state.key_count(Database::new(number).unwrap()).unwrap();
            (count.keys(), count.expiring(), count.mean_ttl(1_000))
        });
        let expected = [(1, 0, 0), (2, 1, 5_000), (0, 0, 0)];
        assert_eq!(counts, expected, "scanned after {scanned_after}");
    }
}
