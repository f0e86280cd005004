//! Tests that Touch resets a value's TTL and stale windows and changes nothing else.

use holdfast_proto::peer::{command::Op, outcome};

use super::*;
use crate::state::read::read_entry;

const LIFETIME: peer::Lifetime = peer::Lifetime {
    fresh_ms: 1_000,
    refresh_after_ms: u64::MAX,
    stale_while_revalidate_ms: 0,
    stale_if_error_ms: 500,
    min_refresh_interval_ms: 0,
    keep_ms: 0,
};

fn set(value: &'static str) -> Op {
    Op::Set(peer::Set {
        key: "k".into(),
        value: value.into(),
        tags: vec!["t".into()],
        lifetime: Some(LIFETIME),
        ..Default::default()
    })
}

fn touch(fresh_ms: u64, if_version: Option<Revision>) -> Op {
    Op::Touch(peer::Touch {
        key: "k".into(),
        lifetime: Some(peer::Lifetime {
            fresh_ms,
            stale_if_error_ms: 0,
            ..LIFETIME
        }),
        expires_at_ms: None,
        if_version,
    })
}

fn record(state: &Arc<State>) -> Option<peer::EntryRecord> {
    let entry = read_entry(state.generation().store.as_ref(), b"k").unwrap()?;
    assert_eq!(entry.value().as_deref(), Some(&b"v"[..]));
    Some(entry.record())
}

fn done(revision: Revision, existed: bool) -> Option<outcome::Result> {
    Some(outcome::Result::Done(peer::Done {
        revision,
        existed,
        is_overtaken: false,
    }))
}

#[tokio::test]
async fn touch_changes_only_the_lifetime() {
    let state = empty();
    applied(&state, 1, 1_000, set("v"));
    let before = record(&state).unwrap();

    assert_eq!(
        applied(&state, 1, 1_900, touch(5_000, Some(1))),
        done(2, true)
    );
    let after = record(&state).unwrap();
    assert_eq!(
        after,
        peer::EntryRecord {
            changed: 2,
            changed_at_ms: 1_900,
            fresh_until_ms: 6_900,
            stale_if_error_ms: 0,
            swept_at_ms: after.swept_at_ms,
            ..before
        }
    );
}

#[tokio::test]
async fn touch_skips_missing_or_mismatched_entries() {
    let state = empty();
    assert_eq!(
        applied(&state, 1, 1_000, touch(5_000, None)),
        done(0, false)
    );
    applied(&state, 1, 1_000, set("v"));
    let conflict = peer::Conflict {
        version: 1,
        revision: 1,
    };
    let conflict = Some(outcome::Result::Conflict(conflict));
    assert_eq!(applied(&state, 1, 1_100, touch(5_000, Some(7))), conflict);
    // Past its last instant, though it is not swept yet.
    assert_eq!(
        applied(&state, 1, 2_500, touch(5_000, None)),
        done(1, false)
    );
    assert_eq!(record(&state).unwrap().fresh_until_ms, 2_000);
}

#[tokio::test]
async fn overwrites_leave_one_due_row_and_no_buffered_deletions() {
    let stores = Stores::memory();
    let state = State::open(&stores, 0, 1 << 20).unwrap();
    let overwrite = |stamp_ms| {
        let set = peer::Set {
            key: "k".into(),
            value: "v".into(),
            lifetime: Some(peer::Lifetime::default()),
            ..Default::default()
        };
        applied(&state, 1, stamp_ms, Op::Set(set));
    };
    let due_times = || {
        let store = state.store();
        let rows = store.scan(crate::storage::Family::Due, b"x", None);
        let time = |row: &Bytes| record::parse_due_key(row).unwrap().0;
        rows.map(|row| time(&row.unwrap().0)).collect::<Vec<_>>()
    };
    overwrite(1_000);
    let first = due_times()[0];
    state.flush().unwrap();
    (1_001..2_000).for_each(overwrite);
    assert_eq!(due_times(), [first + 999]);
    let buffered = stores.write_behind_bytes();
    assert!(buffered < 10_000, "{buffered} bytes");
    state.flush().unwrap();
    assert_eq!(due_times(), [first + 999]);
}
