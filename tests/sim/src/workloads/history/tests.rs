//! Runs the checker on small histories. Times are in milliseconds.

use std::time::Duration;

use super::{
    check::check,
    record::{
        Condition, Found, History, Isolation, KeyRead, KeyWrite, Level, Outcome, Read, Write,
    },
};
use crate::world::Moment;

fn at(millis: u64) -> Moment {
    Moment {
        seq: millis,
        time: Duration::from_millis(millis),
    }
}

fn hit(version: u64, value: &str) -> Found {
    Found::Value(version, value.to_owned())
}

/// Returns an acknowledged write. An empty value deletes its key.
fn txn(span: (u64, u64), revision: u64, changes: &[(&'static str, &str)]) -> Write {
    let changes = changes.iter().map(|&(key, value)| KeyWrite {
        key: key.into(),
        value: (!value.is_empty()).then(|| value.to_owned()),
        replaces: Vec::new(),
    });
    Write {
        session: None,
        start: at(span.0),
        outcome: Outcome::Acknowledged {
            revision,
            end: at(span.1),
        },
        changes: changes.collect(),
    }
}

fn set(span: (u64, u64), revision: u64, value: &str) -> Write {
    txn(span, revision, &[("k", value)])
}

fn failed(start: u64, outcome: Outcome, value: &str) -> Write {
    Write {
        outcome,
        ..set((start, start), 0, value)
    }
}

fn replacing(mut write: Write, condition: Condition) -> Write {
    write.changes[0].replaces.push(condition);
    write
}

fn read_all(start: u64, level: Level, found: &[(&'static str, Found)]) -> Read {
    let results = found.iter().cloned().map(|(key, found)| KeyRead {
        key: key.into(),
        found,
        required: 0,
    });
    Read {
        session: Some(0),
        node: 0,
        start: at(start),
        end: at(start + 5),
        level,
        isolation: Isolation::PerKey,
        lag: None,
        revision: 0,
        results: results.collect(),
    }
}

fn read(start: u64, level: Level, found: Found) -> Read {
    read_all(start, level, &[("k", found)])
}

fn linearizable(start: u64, found: Found) -> Read {
    read(start, Level::Linearizable, found)
}

/// Returns "a" at revision 1, and "b" at revision 2, which is written from 20 to 50.
fn two_sets() -> Vec<Write> {
    vec![set((0, 10), 1, "a"), set((20, 50), 2, "b")]
}

#[track_caller]
fn accepts(writes: Vec<Write>, reads: Vec<Read>) {
    assert_eq!(check(&History { writes, reads }), Ok(()));
}

#[track_caller]
fn rejects(writes: Vec<Write>, reads: Vec<Read>, expected: &str) {
    let violation = check(&History { writes, reads }).unwrap_err();
    assert!(violation.contains(expected), "{violation}");
}

#[test]
fn concurrent_write_becomes_visible_once() {
    let (old, new) = (|| hit(1, "a"), || hit(2, "b"));
    accepts(
        two_sets(),
        vec![linearizable(25, old()), linearizable(35, new())],
    );
    accepts(
        two_sets(),
        vec![linearizable(25, new()), linearizable(28, old())],
    );
    let reads = vec![linearizable(25, new()), linearizable(35, old())];
    rejects(two_sets(), reads, "linearizability");
    rejects(two_sets(), vec![linearizable(60, old())], "linearizability");
    rejects(two_sets(), vec![linearizable(11, new())], "went back");
}

#[test]
fn miss_needs_a_delete() {
    rejects(
        two_sets(),
        vec![linearizable(60, Found::Miss)],
        "linearizability",
    );
    let writes = || vec![set((0, 10), 1, "a"), set((20, 50), 2, "")];
    accepts(writes(), vec![linearizable(25, Found::Miss)]);
    rejects(
        writes(),
        vec![linearizable(11, Found::Miss)],
        "linearizability",
    );
    let reads = vec![linearizable(25, Found::Miss), linearizable(35, hit(1, "a"))];
    rejects(writes(), reads, "linearizability");
}

#[test]
fn revisions_follow_real_time() {
    accepts(vec![set((0, 30), 2, "a"), set((20, 50), 1, "b")], vec![]);
    rejects(
        vec![set((0, 10), 2, "a"), set((20, 50), 1, "b")],
        vec![],
        "went back",
    );
    rejects(
        vec![set((0, 30), 1, "a"), set((20, 50), 1, "b")],
        vec![],
        "share",
    );
}

#[test]
fn unknown_write_applies_at_most_once() {
    let writes = || vec![set((0, 10), 1, "a"), failed(20, Outcome::Unknown, "b")];
    accepts(writes(), vec![linearizable(30, hit(1, "a"))]);
    accepts(
        writes(),
        vec![linearizable(30, hit(1, "a")), linearizable(90, hit(7, "b"))],
    );
    accepts(writes(), vec![linearizable(30, Found::Version(7))]);
    let reads = vec![linearizable(30, hit(2, "b")), linearizable(40, hit(3, "b"))];
    rejects(writes(), reads, "also applied");
}

#[test]
fn value_needs_an_applied_write() {
    let refused = || vec![failed(0, Outcome::NotApplied, "a")];
    rejects(refused(), vec![linearizable(9, hit(1, "a"))], "not applied");
    rejects(
        refused(),
        vec![linearizable(9, hit(1, "b"))],
        "no client wrote",
    );
    rejects(
        refused(),
        vec![linearizable(9, Found::Version(1))],
        "no client wrote",
    );
    rejects(
        two_sets(),
        vec![linearizable(60, hit(2, "a"))],
        "that version is",
    );
}

#[test]
fn conditions_describe_the_previous_write() {
    let cases = [
        (Condition::Version(2), Condition::Version(1)),
        (Condition::Exists(true), Condition::Exists(false)),
        (Condition::UnchangedSince(2), Condition::UnchangedSince(1)),
        (Condition::Number(7), Condition::Number(5)),
    ];
    let writes = |condition| {
        let last = replacing(set((0, 10), 3, "9"), condition);
        vec![set((0, 10), 1, "5"), set((0, 10), 2, "7"), last]
    };
    for (holds, fails) in cases {
        accepts(writes(holds), vec![]);
        rejects(writes(fails), vec![], "implies");
    }
}

#[test]
fn delete_may_find_an_unknown_write() {
    let delete = || replacing(set((20, 30), 2, ""), Condition::Exists(true));
    accepts(vec![failed(0, Outcome::Unknown, "a"), delete()], vec![]);
    rejects(
        vec![failed(40, Outcome::Unknown, "a"), delete()],
        vec![],
        "implies",
    );
    rejects(
        vec![failed(0, Outcome::NotApplied, "a"), delete()],
        vec![],
        "implies",
    );
}

#[test]
fn session_sees_its_own_history() {
    let old = || read(60, Level::Session, hit(1, "a"));
    accepts(two_sets(), vec![old()]);
    let mut writes = two_sets();
    writes[1].session = Some(0);
    rejects(writes, vec![old()], "the session requires");
    let earlier = read(30, Level::Local, hit(2, "b"));
    rejects(two_sets(), vec![earlier, old()], "the session requires");
    let mut with_token = old();
    with_token.results[0].required = 3;
    rejects(two_sets(), vec![with_token], "the session token");
}

#[test]
fn old_value_is_within_its_stated_bounds() {
    let millis = Duration::from_millis;
    let old = |level| read(150, level, hit(1, "a"));
    accepts(two_sets(), vec![old(Level::Bounded(millis(100)))]);
    rejects(
        two_sets(),
        vec![old(Level::Bounded(millis(90)))],
        "staleness",
    );
    let stating = |lag, revision| Read {
        lag: Some(millis(lag)),
        revision,
        ..old(Level::Local)
    };
    accepts(two_sets(), vec![stating(100, 1)]);
    rejects(two_sets(), vec![stating(90, 1)], "stated lag");
    rejects(two_sets(), vec![stating(100, 2)], "stated revision");
}

#[test]
fn atomic_read_shows_whole_transactions() {
    let writes = || {
        vec![
            txn((0, 10), 1, &[("x", "a"), ("y", "b")]),
            txn((20, 50), 2, &[("x", "c"), ("y", "")]),
            txn((20, 50), 3, &[("x", "d")]),
        ]
    };
    let both = |isolation, x, y| {
        let read = read_all(30, Level::Local, &[("x", x), ("y", y)]);
        vec![Read { isolation, ..read }]
    };
    accepts(writes(), both(Isolation::Atomic, hit(1, "a"), hit(1, "b")));
    accepts(writes(), both(Isolation::Atomic, hit(3, "d"), Found::Miss));
    accepts(writes(), both(Isolation::PerKey, hit(2, "c"), hit(1, "b")));
    for x in [hit(2, "c"), hit(3, "d"), Found::Miss] {
        rejects(
            writes(),
            both(Isolation::Atomic, x, hit(1, "b")),
            "atomicity",
        );
    }
    rejects(
        writes(),
        both(Isolation::Atomic, hit(1, "a"), Found::Miss),
        "atomicity",
    );
    rejects(
        writes(),
        both(Isolation::Snapshot, hit(1, "a"), hit(1, "b")),
        "snapshot",
    );
}
