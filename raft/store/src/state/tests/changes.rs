//! Tests the change feed, and a state that a snapshot has put ahead of its log.

use holdfast_proto::Scope;

use super::*;

fn set(key: &str) -> peer::command::Op {
    tagged(key, "v", &[])
}

fn tagged(key: &str, value: &str, tags: &[&str]) -> peer::command::Op {
    peer::command::Op::Set(peer::Set {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        tags: tags.iter().map(|&tag| tag.to_owned()).collect(),
        lifetime: Some(peer::Lifetime::default()),
        ..Default::default()
    })
}

fn delete(key: &str) -> peer::command::Op {
    peer::command::Op::Delete(peer::Delete {
        key: Bytes::copy_from_slice(key.as_bytes()),
    })
}

fn invalidate(key: &str) -> peer::command::Op {
    peer::command::Op::Invalidate(peer::Invalidate {
        key: Bytes::copy_from_slice(key.as_bytes()),
    })
}

/// One line for each change after a revision: `5 SET k=v [tags]`, `6 DELETE -k [tags]`.
fn events(state: &State, after: Revision) -> Vec<String> {
    let (mut events, mut position) = (Vec::new(), after);
    while let Some(part) = state.changes_after(position).unwrap() {
        for change in part.after(position) {
            assert_eq!(change.revision, position + 1, "none is left out");
            position = change.revision;
            let cause = change.cause.as_str_name().replace("CHANGE_CAUSE_", "");
            let what = match &change.what {
                ChangeKind::Scope { scope, deletes } => format!("{scope}, deletes: {deletes}"),
                ChangeKind::Key(_) | ChangeKind::Keys(_) => {
                    let keys = change.keys().iter().map(|changed| {
                        let key = String::from_utf8_lossy(changed.key());
                        let tags: Vec<_> = changed.tags().collect();
                        match changed.view() {
                            None => format!("-{key} {tags:?}"),
                            Some(view) => format!("{key}={:?} {tags:?}", view.value()),
                        }
                    });
                    keys.collect::<Vec<_>>().join(", ")
                }
            };
            events.push(format!("{position} {cause} {what}"));
        }
    }
    assert_eq!(position, state.applied().revision);
    events
}

#[tokio::test]
async fn each_revision_is_published_once_with_cause() {
    let state = empty();
    applied(&state, 1, 1_000, set("before"));
    applied(&state, 1, 1_000, tagged("a", "1", &["old", "both"]));
    applied(&state, 1, 1_000, tagged("a", "2", &["both", "new"]));
    applied(&state, 1, 1_000, peer::command::Op::Tick(peer::Tick {}));
    applied(&state, 1, 1_000, invalidate("a"));
    applied(&state, 1, 1_000, delete("a"));
    applied(&state, 1, 1_000, delete("a"));
    applied(&state, 1, 1_000, invalidate("nothing"));
    let barrier = peer::AddBarrier {
        scope: Some(Scope::Tag("t".into()).into()),
        deletes: true,
    };
    applied(&state, 1, 1_000, peer::command::Op::AddBarrier(barrier));
    applied(&state, 1, 1_000, tagged("b", "1", &["t"]));
    let swept = |key: &'static str, changed| peer::SweepKey {
        key: key.into(),
        changed,
    };
    let sweep = peer::Sweep {
        keys: vec![swept("before", 1), swept("b", 9), swept("a", 3)],
        ..Default::default()
    };
    applied(&state, 1, 9_000, peer::command::Op::Sweep(sweep));
    assert_eq!(
        events(&state, 1),
        [
            r#"2 SET a=Some(b"1") ["old", "both"]"#,
            // Who follows `old` learns that it lost the tag.
            r#"3 SET a=Some(b"2") ["both", "new", "old"]"#,
            // The value is not new.
            r#"4 INVALIDATE a=None ["both", "new"]"#,
            r#"5 DELETE -a ["both", "new"]"#,
            r#"6 DELETE -a []"#,
            r#"7 INVALIDATE -nothing []"#,
            "8 BARRIER keys with the tag t, deletes: true",
            r#"9 SET b=Some(b"1") ["t"]"#,
            r#"10 SWEEP -before [], -b ["t"]"#,
        ]
    );
    assert_eq!(events(&state, 10), [""; 0]);
}

#[tokio::test]
async fn the_changes_of_one_run_come_in_the_order_of_their_revisions() {
    const KEYS: u64 = 50;
    let state = empty();
    let mut newest = state.watch_changes();
    let command = |n: u64| peer::Command {
        op: Some(set(&format!("k{n}"))),
        ..Default::default()
    };
    let entry = peer::LogEntry {
        format: 1,
        stamp_ms: 1_000,
        commands: (1..=KEYS).map(command).collect(),
    };
    let log_id = LogId { term: 1, index: 1 };
    let payload = CommittedPayload::Commands(prost::Message::encode_to_vec(&entry).into());
    state.apply(&[Committed { log_id, payload }]).unwrap();
    newest.changed().await.unwrap();
    assert_eq!(newest.borrow().newest, KEYS);
    let expected = (1..=KEYS).map(|n| format!(r#"{n} SET k{n}=Some(b"v") []"#));
    assert_eq!(events(&state, 0), expected.collect::<Vec<_>>());
}

#[tokio::test]
#[cfg_attr(debug_assertions, ignore = "needs an optimized build")]
async fn lagging_reader_gets_a_compacted_error() {
    const KEPT_MIB: usize = 64;
    let state = empty();
    let value = "v".repeat(1 << 20);
    for n in 0..KEPT_MIB + 20 {
        applied(&state, 1, 1_000, tagged(&n.to_string(), &value, &[]));
    }
    let Compacted { oldest } = state.changes_after(0).unwrap_err();
    let kept = KEPT_MIB + 20 - usize::try_from(oldest).unwrap();
    assert!((KEPT_MIB - 2..=KEPT_MIB).contains(&kept), "{kept}");
    assert_eq!(state.changes_after(oldest - 1).unwrap_err().oldest, oldest);
    assert_eq!(events(&state, oldest).len(), kept);
}

#[tokio::test]
async fn repair_skips_applied_entries_and_restarts_feed() {
    let (right, wrong) = (empty(), empty());
    for state in [&right, &wrong] {
        applied(state, 1, 1_000, set("a"));
    }
    applied(&right, 1, 1_000, set("b"));
    let ahead = right.applied();
    let mut changes = wrong.watch_changes();
    let dir = tempfile::tempdir().unwrap();
    let files = dir.path().join("checkpoint");
    right.checkpoint(&files).unwrap();
    wrong.install(&files, InstallMode::Repair).unwrap();
    assert_eq!(wrong.applied(), ahead);
    // A snapshot does not say what led to it.
    let restarted = FeedPosition {
        newest: ahead.revision,
        restarts: 1,
    };
    assert_eq!(*changes.borrow_and_update(), restarted);
    let compacted = wrong.changes_after(ahead.revision - 1).unwrap_err();
    assert_eq!(compacted.oldest, ahead.revision);
    assert!(!wrong.log_has_caught_up(), "the log is one entry behind");

    // The log brings what the snapshot had: it happens once.
    let log_id = LogId {
        term: 1,
        index: ahead.index,
    };
    let entry = peer::LogEntry {
        format: 1,
        stamp_ms: 1_000,
        commands: vec![peer::Command {
            op: Some(set("b")),
            ..Default::default()
        }],
    };
    let payload = CommittedPayload::Commands(prost::Message::encode_to_vec(&entry).into());
    wrong.apply(&[Committed { log_id, payload }]).unwrap();
    assert_eq!(wrong.applied(), ahead);
    assert!(wrong.log_has_caught_up());

    // What is behind takes the place of nothing.
    let behind = empty();
    applied(&behind, 1, 1_000, set("a"));
    let files = dir.path().join("behind");
    behind.checkpoint(&files).unwrap();
    assert!(wrong.install(&files, InstallMode::Repair).is_err());
}
