//! Tests with a known but unreachable leader: a write fails as not applied, and a bounded-staleness
//! read does not wait for it.

use std::time::Duration;

use futures::FutureExt as _;
use holdfast_proto::peer::{ProposeRequest, SetPace, command::Op};

use super::group::{formed, patience, set};
use crate::{CallError, ReadError, ReadRequirement, WriteError};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_to_unreachable_leader_is_not_applied() {
    let (mut nodes, leader) = formed(3).await;
    let (asked, third) = ((leader + 1) % 3, (leader + 2) % 3);
    let replica = nodes[asked].replica();
    replica
        .write(set("k", "1"), None, &patience())
        .await
        .expect("forwarded");

    // Nobody is left to elect another one.
    nodes[third].stop().await;
    let id = replica.leader().expect("it was just heard of").id;
    nodes[leader].stop().await;
    let peers = nodes[asked].replicas().peers().expect("a member");
    let deadline = patience();
    loop {
        let header = peers.header(id, 0);
        let asked = peers.call(header, &deadline, ProposeRequest::default());
        if let Err(CallError::NeverSent(_)) = asked.await {
            break;
        }
        assert!(!deadline.has_passed(), "its port is closed");
    }

    let soon = replica.deadline(Duration::from_millis(200));
    let failed = replica.write(set("k", "2"), None, &soon).await;
    let error = failed.expect_err("nobody leads");
    assert!(error.not_applied(), "{error:?}");
    assert!(
        matches!(error, WriteError::Unreachable | WriteError::NoLeader),
        "{error:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bounded_read_fails_fast_on_silent_leader() {
    const WAIT: Duration = Duration::from_millis(200);
    let (mut nodes, leader) = formed(3).await;
    let replica = nodes[(leader + 1) % 3].replica();
    // A silent leader counts for ten seconds.
    let slow = SetPace {
        sync_ms: 2_000,
        round_trip_ms: 0,
    };
    let deadline = patience();
    while replica.pace().sync < Duration::from_secs(2) {
        assert!(!deadline.has_passed(), "the pace is set");
        let _ = replica.write(Op::SetPace(slow), None, &deadline).await;
    }
    nodes[(leader + 2) % 3].stop().await;
    nodes[leader].stop().await;
    // The length of the silence is what is tested: a longer one changes nothing.
    tokio::time::sleep(WAIT * 10).await;

    let (seen, deadline) = (ReadRequirement::Within(WAIT), patience());
    let read = replica
        .wait_until_seen(&seen, WAIT, &deadline)
        .now_or_never();
    assert!(
        matches!(read, Some(Err(ReadError::TooOld { .. }))),
        "{read:?}"
    );
}
