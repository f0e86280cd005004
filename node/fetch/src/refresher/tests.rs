//! Tests of the refresh engine with real in-memory replicas and a real upstream.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use holdfast_policy::{Policies, Policy, Refresh, glob::Glob, rules::Rules};
use holdfast_proto::{
    Key,
    peer::{self, Lifetime, command::Op},
    timeline::FOREVER,
    v1::{FailureClass, Origin as From},
};
use holdfast_upstream::{Limits, Upstreams};
use tokio::task::JoinHandle;

use crate::{
    breaker::BreakerVerdict,
    due::ROUNDING_MS,
    outcome::{FetchConsistency, FetchOutcome, FetchTerms, Need},
    queue::FetchCause,
    test_support::{Node, Origin, PATIENCE, in_time, key, leading, limited, policy, upstream},
};

fn set(text: &str, value: &str) -> Op {
    let lifetime = Lifetime {
        fresh_ms: 60_000,
        refresh_after_ms: 48_000,
        stale_if_error_ms: FOREVER,
        ..Lifetime::default()
    };
    set_as(From::Set, text, value, lifetime)
}

fn plain(text: &str, value: &str) -> Op {
    let lifetime = Lifetime {
        fresh_ms: FOREVER,
        refresh_after_ms: FOREVER,
        ..Lifetime::default()
    };
    set_as(From::Plain, text, value, lifetime)
}

fn set_as(origin: From, text: &str, value: &str, lifetime: Lifetime) -> Op {
    Op::Set(peer::Set {
        key: text.to_owned().into(),
        value: value.to_owned().into(),
        lifetime: Some(lifetime),
        origin: origin.into(),
        ..Default::default()
    })
}

fn is_fetched(outcome: &FetchOutcome) -> bool {
    matches!(
        outcome,
        FetchOutcome::Committed { .. } | FetchOutcome::Unstored { .. }
    )
}

#[track_caller]
fn assert_committed(outcome: FetchOutcome) {
    let is_committed = matches!(outcome, FetchOutcome::Committed { .. });
    assert!(is_committed, "{outcome:?}");
}

#[track_caller]
fn assert_unstored(outcome: FetchOutcome, expected: &str) {
    let is_expected = matches!(&outcome, FetchOutcome::Unstored { value, .. } if value == expected);
    assert!(is_expected, "{outcome:?}");
}

/// Waits for `condition`, and fails the test with `what` after `timeout`.
async fn until(what: &str, timeout: Duration, condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(timeout, poll).await.expect(what);
}

fn request_refresh(node: &Node, text: &str) {
    let flights = &node.refresher.flights;
    flights.request_refresh(&key(text), FetchCause::Requested);
}

fn delete(text: &str) -> Op {
    Op::Delete(peer::Delete {
        key: text.to_owned().into(),
    })
}

fn invalidate(text: &str) -> Op {
    Op::Invalidate(peer::Invalidate {
        key: text.to_owned().into(),
    })
}

/// A reader that has asked before this returns.
async fn reader(node: &Node, text: &str) -> JoinHandle<FetchOutcome> {
    let (refresher, policy, key) = (node.refresher.clone(), node.policy.clone(), key(text));
    let (started, has_started) = tokio::sync::oneshot::channel();
    let reader = tokio::spawn(async move {
        let mut fetch = Box::pin(refresher.fetch(&key, &policy, PATIENCE, Need::IfDue));
        let now = futures::poll!(&mut fetch);
        let _ = started.send(());
        match now {
            std::task::Poll::Ready(outcome) => outcome,
            std::task::Poll::Pending => fetch.await,
        }
    });
    has_started.await.unwrap();
    reader
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hundred_concurrent_first_reads_cause_one_call() {
    let (origin, node) = Node::alone(policy()).await;
    origin.lets_through(0);
    let readers = join_all((0..100).map(|_| reader(&node, "a"))).await;
    origin.called(1).await;
    origin.lets_through(usize::MAX);
    for reader in readers {
        let FetchOutcome::Committed { revision } = reader.await.unwrap() else {
            panic!("not committed")
        };
        assert!(node.replica().applied().revision >= revision);
    }
    assert_eq!(node.value(&key("a")).unwrap(), "a#1");
    // One who comes late has its value without a call.
    assert_committed(node.fetch(&key("a"), PATIENCE).await);
    assert_eq!(origin.calls(), 1);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delete_of_absent_key_fences_its_fetch() {
    let (origin, node) = Node::alone(policy()).await;
    origin.lets_through(0);
    let before = reader(&node, "a").await;
    origin.called(1).await;
    node.write(delete("a")).await;
    let after = reader(&node, "a").await;
    origin.lets_through(usize::MAX);
    assert_unstored(before.await.unwrap(), "a#1");
    assert_committed(after.await.unwrap());
    assert_eq!(node.value(&key("a")).unwrap(), "a#2");
    assert_eq!(origin.calls(), 2);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_unread_key_is_not_refetched() {
    let (origin, node) = Node::alone(policy()).await;
    node.write(set("a", "old")).await;
    node.advance(Duration::from_secs(50)).await;
    origin.lets_through(0);
    request_refresh(&node, "a");
    origin.called(1).await;
    node.write(delete("a")).await;
    // A report that was on its way.
    request_refresh(&node, "b");
    assert!(!node.is_refreshing(&key("b")));
    origin.lets_through(usize::MAX);
    until("it ends", PATIENCE, || !node.is_refreshing(&key("a"))).await;
    assert_eq!((node.value(&key("a")), origin.calls()), (None, 1));
    // Its next reader waits for a fetch as ever.
    assert_committed(node.fetch(&key("a"), PATIENCE).await);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalidate_during_a_fetch_causes_another() {
    let (origin, node) = Node::alone(policy()).await;
    node.write(set("a", "old")).await;
    node.write(invalidate("a")).await;
    origin.lets_through(0);
    let before = reader(&node, "a").await;
    origin.called(1).await;
    node.write(invalidate("a")).await;
    origin.lets_through(1);
    assert_unstored(before.await.unwrap(), "a#1");
    origin.called(2).await;
    assert_eq!(node.value(&key("a")).unwrap(), "a#1");
    assert!(node.view(&key("a")).unwrap().is_invalidated());
    origin.lets_through(usize::MAX);
    node.applied(|node| node.value(&key("a")).unwrap() == "a#2")
        .await;
    node.stop().await;
}

/// Writes to other keys make no reader late.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_readers_from_before_a_change_get_the_overtaken_response() {
    let (origin, nodes) = Node::cluster(3, policy()).await;
    let leader = leading(&nodes).await;
    for (text, at) in [("a", leader), ("b", (leader + 1) % 3)] {
        let (node, calls) = (&nodes[at], origin.calls());
        let write = async |op| {
            let revision = nodes[leader].write(op).await;
            node.applied(|node| node.replica().applied().revision >= revision)
                .await;
        };
        origin.lets_through(calls);
        let first = reader(node, text).await;
        origin.called(calls + 1).await;
        write(set("other", "value")).await;
        let second = reader(node, text).await;
        write(invalidate(text)).await;
        let late = reader(node, text).await;
        origin.lets_through(calls + 1);
        for reader in [first, second] {
            assert_unstored(reader.await.unwrap(), &format!("{text}#1"));
        }
        origin.called(calls + 2).await;
        assert!(!late.is_finished());
        origin.lets_through(usize::MAX);
        assert!(is_fetched(&late.await.unwrap()));
    }
    join_all(nodes.into_iter().map(Node::stop)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn set_during_a_fetch_wins() {
    let (origin, node) = Node::alone(policy()).await;
    origin.lets_through(0);
    let before = reader(&node, "a").await;
    origin.called(1).await;
    let revision = node.write(set("a", "newer")).await;
    origin.lets_through(usize::MAX);
    assert_eq!(before.await.unwrap(), FetchOutcome::Committed { revision });
    assert_eq!(node.value(&key("a")).unwrap(), "newer");
    assert_eq!(origin.calls(), 1);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_value_too_large_to_store_goes_to_no_reader_from_after_a_delete() {
    let policy = Policy {
        max_value_bytes: 2,
        ..policy()
    };
    let (origin, node) = Node::alone(policy).await;
    origin.lets_through(0);
    let before = reader(&node, "a").await;
    origin.called(1).await;
    node.write(delete("a")).await;
    let after = reader(&node, "a").await;
    origin.lets_through(usize::MAX);
    assert_unstored(before.await.unwrap(), "a#1");
    assert_unstored(after.await.unwrap(), "a#2");
    assert_eq!(node.value(&key("a")), None);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_miss_is_not_tried_again_within_error_ttl() {
    let policy = Policy {
        error_ttl: Duration::from_secs(100),
        ..policy()
    };
    let (origin, node) = Node::alone(policy).await;
    origin.answers(500);
    for _ in 0..1_000 {
        let FetchOutcome::Failed(failure) = node.fetch(&key("a"), PATIENCE).await else {
            panic!("no failure")
        };
        assert_eq!(
            (failure.class, failure.status, failure.count),
            (FailureClass::Status, 500, 1)
        );
    }
    assert_eq!(origin.calls(), 1);
    node.advance(Duration::from_secs(101)).await;
    origin.answers(200);
    assert_committed(node.fetch(&key("a"), PATIENCE).await);
    assert_eq!(origin.calls(), 2);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_refresh_keeps_value_until_next_success() {
    let (origin, node) = Node::alone(policy()).await;
    node.write(set("a", "good")).await;
    origin.answers(401);
    node.advance(Duration::from_secs(50)).await;
    node.refresher.note_read(&key("a"), true);
    node.applied(|node| node.view(&key("a")).unwrap().failure().is_some())
        .await;
    let view = node.view(&key("a")).unwrap();
    let failure = view.failure().unwrap();
    assert_eq!(view.value().unwrap(), "good");
    assert_eq!(failure.class(), FailureClass::Status);
    assert_eq!((failure.status, failure.count), (401, 1));
    assert!(node.should_not_wait(&key("a"), &view));
    let outcome = node.fetch(&key("a"), PATIENCE).await;
    assert!(matches!(outcome, FetchOutcome::Failed(_)));
    assert_eq!(origin.calls(), 1);

    origin.answers(200);
    node.advance(Duration::from_secs(4)).await;
    assert!(!node.should_not_wait(&key("a"), &view));
    assert_committed(node.fetch(&key("a"), PATIENCE).await);
    let view = node.view(&key("a")).unwrap();
    assert_eq!(view.value().unwrap(), "a#2");
    assert!(view.failure().is_none());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_that_leave_do_not_end_the_fetch() {
    let (origin, node) = Node::alone(policy()).await;
    origin.lets_through(0);
    let first = reader(&node, "a").await;
    origin.called(1).await;
    first.abort();
    let outcome = node.fetch(&key("a"), Duration::from_millis(1)).await;
    assert_eq!(outcome, FetchOutcome::TimedOut);
    assert!(node.is_refreshing(&key("a")));
    origin.lets_through(usize::MAX);
    node.applied(|node| node.value(&key("a")).is_some()).await;
    assert_eq!(origin.calls(), 1);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(debug_assertions, ignore = "needs an optimized build")]
async fn more_than_24_misses_in_flight_and_10_000_waiting_are_refused_at_once() {
    let (origin, node) = Node::alone(policy()).await;
    origin.lets_through(0);
    let mut readers = Vec::new();
    for n in 0..10_024 {
        readers.push(reader(&node, &format!("k{n}")).await);
    }
    let outcome = node.fetch(&key("more"), PATIENCE).await;
    assert_eq!(outcome, FetchOutcome::Overloaded);
    origin.called(24).await;
    assert_eq!(origin.calls(), 24);
    // Their readers leave: what waited makes room at once, and is never fetched.
    readers.iter().for_each(JoinHandle::abort);
    for reader in readers {
        assert!(reader.await.is_err());
    }
    origin.lets_through(usize::MAX);
    assert!(is_fetched(&node.fetch(&key("more"), PATIENCE).await));
    assert!(origin.calls() <= 25, "{}", origin.calls());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pending_fetch_does_not_retain_request_buffer() {
    let (origin, node) = Node::alone(policy()).await;
    origin.lets_through(0);
    let message = Bytes::from_iter((0..80).flat_map(|n| format!("k{n:09}").into_bytes()));
    for at in (0..message.len()).step_by(10) {
        // As it waits, for as long as the test does.
        let key = Key::new(message.slice(at..at + 10)).unwrap();
        let mut fetch = Box::pin(node.fetch(&key, PATIENCE));
        assert!(futures::poll!(&mut fetch).is_pending());
    }
    // Well before any of the flights ends: a thread that has just begun one may still have it.
    until("the message is freed", PATIENCE / 4, || message.is_unique()).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queued_fetch_ends_with_its_last_reader() {
    let (origin, node) = Node::alone(policy()).await;
    origin.lets_through(0);
    let mut running = Vec::new();
    for n in 0..24 {
        running.push(reader(&node, &format!("k{n}")).await);
    }
    origin.called(24).await;
    let (one, other) = (reader(&node, "a").await, reader(&node, "a").await);
    let outcome = node.fetch(&key("a"), Duration::from_millis(1)).await;
    assert_eq!(outcome, FetchOutcome::Overloaded);
    assert!(node.is_refreshing(&key("a")), "two more wait");
    one.abort();
    other.abort();
    until("it ends", PATIENCE, || !node.is_refreshing(&key("a"))).await;
    assert!(node.is_refreshing(&key("k0")));
    origin.lets_through(usize::MAX);
    for reader in running {
        assert!(is_fetched(&reader.await.unwrap()));
    }
    assert_eq!(origin.calls_of("a"), 0);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_read_keys_are_refreshed_ahead() {
    let (origin, node) = Node::alone(policy()).await;
    for text in ["read", "unread"] {
        node.fetch(&key(text), PATIENCE).await;
    }
    let refreshed = |text: &'static str, value: String| {
        node.applied(move |node| node.value(&key(text)).as_ref() == Some(&value))
    };
    // Its next reader finds it due, and that suffices.
    node.advance(Duration::from_secs(50)).await;
    node.refresher.note_read(&key("unread"), true);
    refreshed("unread", "unread#2".to_owned()).await;
    node.refresher.note_read(&key("read"), true);
    refreshed("read", "read#2".to_owned()).await;

    for call in 3..6 {
        node.refresher.note_read(&key("read"), false);
        node.advance(Duration::from_secs(50)).await;
        refreshed("read", format!("read#{call}")).await;
    }
    assert_eq!((origin.calls_of("read"), origin.calls_of("unread")), (5, 2));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn async_miss_promotes_a_queued_refresh() {
    let (origin, node) = Node::alone(policy()).await;
    let keys: Vec<_> = (0..30).map(|n| n.to_string()).collect();
    for text in &keys {
        node.write(set(text, "old")).await;
    }
    origin.lets_through(0);
    for text in &keys {
        node.write(invalidate(text)).await;
        request_refresh(&node, text);
    }
    // Refreshes get 24 of the 32 turns.
    origin.called(24).await;
    let key = key("29");
    let delete = peer::Delete {
        key: key.as_bytes().clone(),
    };
    node.write(Op::Delete(delete)).await;
    assert!(node.refresher.fetch_behind(&key, &node.policy));
    origin.called(25).await;
    assert_eq!(origin.calls_of("29"), 1);
    node.stop().await;
}

/// The leadership may be lost in the moment in which the breaker opens: then the log never has it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refresh_resumes_after_an_unlogged_breaker_opening() {
    let always = Policy {
        refresh: Refresh::Always,
        ..policy()
    };
    let (_, node) = Node::alone(always).await;
    node.fetch(&key("k"), PATIENCE).await;
    // Until it refreshes ahead.
    node.advance(Duration::from_secs(10)).await;

    let queue = node.refresher.queues.get("u");
    let opens = |n: u32| {
        let (key, now) = (key(&n.to_string()), node.replica().now());
        let permit = queue
            .gate
            .permit(&key, Need::IfDue, false, None, now)
            .expect("it is closed");
        permit.finish(
            Some(&FailureClass::Connect.into()),
            &Default::default(),
            now,
        )
    };
    assert!((0..100).any(|n| opens(n) == Some(BreakerVerdict::Opens)));
    node.write(invalidate("k")).await;
    node.applied(|node| node.value(&key("k")).as_deref() == Some("k#2"))
        .await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denial_that_an_outage_repeats_has_its_age() {
    let (origin, node) = Node::alone(policy()).await;
    let key = key("a");
    let policy = policy();
    node.fetch(&key, PATIENCE).await;
    let terms = FetchTerms::new(Need::Newest, FetchConsistency::Leader);
    let fetch = || (node.refresher).fetch_for_read(&key, &policy, PATIENCE, terms);
    origin.answers(404);
    fetch().await;
    origin.answers(503);
    node.advance(Duration::from_secs(3)).await;
    let report = fetch().await;
    assert!(matches!(report.outcome, FetchOutcome::Unstored { .. }));
    let age_ms = report.times.unwrap().age_at(node.replica().now());
    assert!(age_ms + ROUNDING_MS >= 3_000, "{age_ms} ms");
    node.stop().await;
}

/// While it is ahead of the clocks, log time passes more slowly than fetches do.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clock_rollback_does_not_fake_a_new_read() {
    let (origin, node) = Node::alone(policy()).await;
    node.fetch(&key("a"), PATIENCE).await;
    node.advance(Duration::from_secs(50)).await;
    node.replicas.clock().skew_wall_ms(-60_000);
    // Until the leader has noticed.
    node.advance(Duration::from_millis(100)).await;
    origin.lets_through(0);
    node.refresher.note_read(&key("a"), true);
    origin.called(2).await;
    node.replicas.clock().advance(Duration::from_secs(10));
    origin.lets_through(usize::MAX);
    node.applied(|node| node.value(&key("a")).is_some_and(|value| value == "a#2"))
        .await;
    let view = node.view(&key("a")).unwrap();
    assert!(!node.refresher.access_times.was_read_since(&key("a"), &view));
    node.stop().await;
}

/// Nobody reads them, and nobody asks again for one that was refused.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_refreshes_retry_when_capacity_frees() {
    const KEYS: usize = 200;
    let always = Policy {
        refresh: Refresh::Always,
        ..policy()
    };
    let (origin, node) = Node::alone(always.clone()).await;
    let limits = Limits {
        max_concurrent: 4,
        max_backlog: 10,
        ..Limits::default()
    };
    let upstreams = Upstreams::from_iter([limited("u", &origin, limits)]);
    node.obeys(Rules::new(Policies::from_iter([always]), upstreams));
    for n in 0..KEYS {
        node.write(set(&format!("k{n}"), "old")).await;
    }
    origin.lets_through(0);
    node.advance(Duration::from_secs(50)).await;
    // One turn of four is kept for misses.
    origin.called(3).await;
    origin.lets_through(usize::MAX);
    let is_new = |node: &Node, n: usize| node.value(&key(&format!("k{n}"))).unwrap() != "old";
    node.applied(|node| (0..KEYS).all(|n| is_new(node, n)))
        .await;
    assert_eq!(origin.calls(), KEYS);
    node.stop().await;
}

/// Who has just changed the source wants what it says now.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newest_read_ignores_an_earlier_fetch() {
    let (origin, nodes) = Node::cluster(3, policy()).await;
    let leader = leading(&nodes).await;
    for (text, at) in [("a", leader), ("b", (leader + 1) % 3)] {
        let calls = origin.calls();
        origin.lets_through(calls);
        let before = reader(&nodes[at], text).await;
        origin.called(calls + 1).await;
        let (refresher, policy) = (nodes[at].refresher.clone(), nodes[at].policy.clone());
        let newest = tokio::spawn(async move {
            let key = key(text);
            refresher.fetch(&key, &policy, PATIENCE, Need::Newest).await
        });
        // It waits for the one under way, and no other call may begin meanwhile.
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert_eq!(origin.calls(), calls + 1);
        origin.lets_through(usize::MAX);
        assert!(is_fetched(&before.await.unwrap()));
        assert!(is_fetched(&newest.await.unwrap()));
        assert_eq!(origin.calls_of(text), 2);
    }
    join_all(nodes.into_iter().map(Node::stop)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_of_three_nodes_cause_one_call_and_reads_anywhere_refresh_ahead() {
    let (origin, nodes) = Node::cluster(3, policy()).await;
    origin.lets_through(0);
    let mut readers = Vec::new();
    for n in 0..90 {
        readers.push(reader(&nodes[n % 3], "a").await);
    }
    origin.called(1).await;
    origin.lets_through(usize::MAX);
    for reader in readers {
        assert_committed(reader.await.unwrap());
    }
    assert_eq!(origin.calls(), 1);

    let follower = &nodes[(leading(&nodes).await + 1) % 3];
    follower
        .applied(|node| node.value(&key("a")).is_some())
        .await;
    let term = follower.replica().term();
    follower.replicas.clock().advance(Duration::from_secs(49));
    // Again and again: with the clock moved, the leader and its time are lost for a heartbeat.
    let reads = async {
        let mut every = tokio::time::interval(Duration::from_millis(50));
        loop {
            every.tick().await;
            follower.refresher.note_read(&key("a"), true);
        }
    };
    tokio::select! {
        () = follower.applied(|node| node.value(&key("a")).unwrap() != "a#1") => {}
        () = reads => {}
    }
    // One call, and one more for each leader that was lost before it had stored what it fetched.
    let other_terms = usize::try_from(follower.replica().term() - term).unwrap();
    let calls = origin.calls();
    assert!((2..=2 + other_terms).contains(&calls), "{calls} calls");
    join_all(nodes.into_iter().map(Node::stop)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_get_their_value_though_the_leader_is_lost_in_mid_fetch() {
    let (origin, mut nodes) = Node::cluster(3, policy()).await;
    origin.lets_through(0);
    let lost = nodes.remove(leading(&nodes).await);
    let readers = join_all((0..20).map(|n| reader(&nodes[n % 2], "a"))).await;
    origin.called(1).await;
    lost.stop().await;
    leading(&nodes).await;
    origin.called(2).await;
    origin.lets_through(usize::MAX);
    for reader in readers {
        assert_committed(reader.await.unwrap());
    }
    assert_eq!(origin.calls(), 2);
    join_all(nodes.into_iter().map(Node::stop)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_leader_withholds_an_unstored_value() {
    let policy = Policy {
        max_value_bytes: 2,
        ..policy()
    };
    let (origin, mut nodes) = Node::cluster(3, policy).await;
    let leader = nodes.remove(leading(&nodes).await);
    origin.lets_through(0);
    let waits = reader(&leader, "a").await;
    origin.called(1).await;
    // It goes on leading for as long as it cannot know: meanwhile the others may have another
    // leader, and delete the key.
    join_all(nodes.into_iter().map(Node::stop)).await;
    origin.lets_through(usize::MAX);
    assert_eq!(waits.await.unwrap(), FetchOutcome::NotLeading);
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaderless_fetch_fails_without_calling_upstream() {
    let (origin, mut nodes) = Node::cluster(3, policy()).await;
    let left = nodes.remove(leading(&nodes).await);
    join_all(nodes.into_iter().map(Node::stop)).await;
    let mut leader = left.replica().watch_leader();
    let is_lost = leader.wait_for(Option::is_none);
    in_time("the leader is lost", is_lost).await.unwrap();
    let outcome = left.fetch(&key("a"), Duration::from_millis(300)).await;
    assert_eq!(outcome, FetchOutcome::NotLeading);
    left.refresher.note_read(&key("a"), true);
    assert_eq!(origin.calls(), 0);
    // What was read meanwhile is for the next leader to know.
    left.refresher.stop().await;
    left.refresher.note_read(&key("b"), true);
    let report = left.refresher.access_times.take_report(true);
    left.refresher.reads.report(0, report).await;
    let due = left.refresher.access_times.take_report(true).due;
    assert!(due.iter().any(|(due, _)| *due == key("b")));
    left.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deposed_leaders_readers_move_to_its_successor() {
    let (origin, nodes) = Node::cluster(3, policy()).await;
    origin.lets_through(0);
    let deposed = &nodes[leading(&nodes).await];
    let readers = join_all((0..20).map(|_| reader(deposed, "a"))).await;
    origin.called(1).await;
    let transfer = deposed.replica().hand_over(None);
    transfer.await.expect("another voter takes over");
    origin.called(2).await;
    let queue = deposed.refresher.queues.get("u");
    until("the old term's flight ends", PATIENCE, || queue.is_idle()).await;
    origin.lets_through(usize::MAX);
    for reader in readers {
        assert_committed(reader.await.unwrap());
    }
    assert_eq!(origin.calls(), 2);
    join_all(nodes.into_iter().map(Node::stop)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_forwards_one_request_per_key() {
    let (origin, nodes) = Node::cluster(3, policy()).await;
    let follower = &nodes[(leading(&nodes).await + 1) % 3];
    origin.lets_through(0);
    let mut readers = Vec::new();
    for _ in 0..3_000 {
        readers.push(reader(follower, "a").await);
    }
    origin.called(1).await;
    assert!(follower.is_refreshing(&key("a")));
    let questions = follower.refresher.links.pending_requests();
    assert_eq!(questions, 1);
    // One whose time runs out while the upstream is called says so, once the leader has told it.
    let hurried = async || follower.fetch(&key("a"), Duration::from_millis(1)).await;
    let times_out = async { while hurried().await != FetchOutcome::TimedOut {} };
    tokio::time::timeout(PATIENCE, times_out).await.unwrap();
    origin.lets_through(usize::MAX);
    for reader in readers {
        let outcome = reader.await.unwrap();
        assert!(is_fetched(&outcome), "{outcome:?}");
    }
    assert_eq!(origin.calls(), 1);
    assert!(!follower.is_refreshing(&key("a")));
    join_all(nodes.into_iter().map(Node::stop)).await;
}

/// On the leader and on a follower, with as many misses as one upstream may have.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(debug_assertions, ignore = "needs an optimized build")]
async fn an_upstream_that_hangs_leaves_the_misses_of_another_alone() {
    let healthy = Origin::start().await;
    let (hangs, nodes) = Node::cluster(3, policy()).await;
    let other = Policy {
        pattern: Glob::parse("healthy*").unwrap(),
        upstream: "healthy".into(),
        ..policy()
    };
    for node in &nodes {
        node.obeys(Rules::new(
            Policies::from_iter([other.clone(), policy()]),
            Upstreams::from_iter([upstream("u", &hangs), upstream("healthy", &healthy)]),
        ));
    }
    let leader = leading(&nodes).await;
    hangs.lets_through(0);
    let mut hanging = Vec::new();
    for n in 0..10_024 {
        hanging.push(reader(&nodes[(leader + n % 2) % 3], &format!("k{n}")).await);
    }
    hangs.called(24).await;
    for (n, node) in nodes.iter().enumerate() {
        for read in 0..20 {
            let key = key(&format!("healthy-{n}-{read}"));
            let fetch = node.refresher.fetch(&key, &other, PATIENCE, Need::IfDue);
            let outcome = fetch.await;
            assert!(is_fetched(&outcome), "{outcome:?} at {n}");
        }
    }
    assert_eq!((healthy.calls(), hangs.calls()), (60, 24));
    // What waits there ends with its readers, through the follower too, and makes room.
    hanging.iter().for_each(JoinHandle::abort);
    let queue = nodes[leader].refresher.queues.get("u");
    let is_empty = || queue.backlog().flights_waiting == 0;
    until("they are withdrawn", PATIENCE, is_empty).await;
    hangs.lets_through(usize::MAX);
    let follower = &nodes[(leader + 1) % 3];
    assert!(is_fetched(&follower.fetch(&key("more"), PATIENCE).await));
    assert!(hangs.calls() <= 25 + 24, "{}", hangs.calls());
    join_all(nodes.into_iter().map(Node::stop)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outgoing_leader_transfers_its_access_times() {
    let (_, mut nodes) = Node::cluster(3, policy()).await;
    let leader = nodes.remove(leading(&nodes).await);
    let read = (0..200).map(|n| key(&format!("k{n}")));
    read.clone()
        .for_each(|key| leader.refresher.note_read(&key, false));
    let transfer = leader.replica().hand_over(None);
    transfer.await.expect("another voter");
    leader.stop().await;
    let next = &nodes[leading(&nodes).await];
    let known = |key: &Key| next.refresher.access_times.read_at(key).is_some();
    assert_eq!(read.filter(known).count(), 200);
    join_all(nodes.into_iter().map(Node::stop)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn value_stored_without_policy_is_refreshed() {
    let (_, node) = Node::alone(policy()).await;
    node.write(plain("a", "set")).await;
    request_refresh(&node, "a");
    assert!(!node.is_refreshing(&key("a")), "not before its time");
    node.advance(Duration::from_secs(50)).await;
    node.refresher.note_read(&key("a"), true);
    node.applied(|node| node.value(&key("a")).as_deref() == Some("a#1"))
        .await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_policies_override_follower_policies() {
    let (origin, nodes) = Node::cluster(3, policy()).await;
    let leader = leading(&nodes).await;
    let (leader_node, follower) = (&nodes[leader], &nodes[(leader + 1) % 3]);
    let knows = |node: &Node, differs: bool| {
        let rules = node.refresher.node.rules.load_full();
        node.refresher.judged_by(node.replica(), &rules).is_some() == differs
    };
    until("the policies agree", PATIENCE, || knows(follower, false)).await;

    // The leader was configured first, or last: it has no policy for any key.
    leader_node.obeys(Rules::default());
    let unknown = key("a");
    let outcome = tokio::time::timeout(PATIENCE, follower.fetch(&unknown, 10 * PATIENCE)).await;
    let outcome = outcome.expect("the follower waited for its deadline");
    assert_eq!((outcome, origin.calls()), (FetchOutcome::NoPolicy, 0));
    // The next report tells the follower that its own rules are not what counts.
    follower.refresher.note_read(&key("b"), true);
    until("the policies differ", PATIENCE, || knows(follower, true)).await;
    join_all(nodes.into_iter().map(Node::stop)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_learn_of_flights_and_failures_while_the_refresher_holds_its_locks() {
    let (origin, node) = Node::alone(policy()).await;
    node.write(set("stored", "good")).await;
    origin.answers(500);
    node.fetch(&key("failed"), PATIENCE).await;
    origin.lets_through(0);
    let waiting = reader(&node, "flies").await;
    origin.called(2).await;

    let (refresher, policy) = (&node.refresher, &node.policy);
    let (queue, view) = (
        refresher.queues.get(&policy.upstream),
        node.view(&key("stored")).unwrap(),
    );
    let breakers = &refresher.breakers;
    let (sender, receiver) = std::sync::mpsc::channel();
    let learned = std::thread::scope(|threads| {
        let _locked = (queue.locked(), refresher.links.locked());
        threads.spawn(|| {
            refresher.note_read(&key("stored"), true);
            sender.send([
                refresher.is_refreshing(&key("flies"), policy),
                !refresher.is_refreshing(&key("stored"), policy),
                breakers.why_absent(&key("failed"), policy).is_some(),
                refresher.is_worth_waiting(&key("stored"), &view, policy, PATIENCE),
            ])
        });
        receiver.recv_timeout(PATIENCE)
    });
    assert_eq!(learned, Ok([true; 4]));
    waiting.abort();
    node.stop().await;
}
