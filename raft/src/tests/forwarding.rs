//! Tests of batched write forwarding from a follower to the leader.

use std::{
    collections::BTreeSet,
    future::{pending, ready},
    sync::Arc,
};

use futures::future::join_all;
use holdfast_proto::peer::{
    Command, Set, Txn, TxnGet, TxnOp, command::Op, outcome::Result as OutcomeKind, txn_op,
};

use super::group::{Node, formed, patience, set, stop, until, value, write_on};
use crate::{CallError, Quotas, Replica, WriteError, transport::proposals::ProposalStream};

/// Three nodes, which of them leads, and a follower's replica.
async fn forwarding() -> (Vec<Node>, usize, Arc<Replica>) {
    let (nodes, leader) = formed(3).await;
    let follower = nodes[(leader + 1) % 3].replica();
    (nodes, leader, follower)
}

async fn stream_to(nodes: &[Node], leader: usize) -> ProposalStream {
    let peers = nodes[(leader + 1) % 3].replicas().peers().unwrap();
    let stream = ProposalStream::open(peers, 0, nodes[leader].replica().node_id());
    until("the stream is accepted", || stream.is_open()).await;
    stream
}

fn message(key: &str) -> Vec<Command> {
    vec![Command {
        op: Some(set(key, "v")),
        ..Default::default()
    }]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_that_come_together_go_in_few_messages_and_each_has_its_own_outcome() {
    let (nodes, _, replica) = forwarding().await;
    let deadline = patience();
    let before = replica.applied().index;
    // Every third wants a version that there never was.
    let is_refused = |n: usize| n % 3 == 1;
    let writes = (0..600).map(|n| {
        let op = match set(&format!("k{n}"), "v") {
            Op::Set(set) => Op::Set(Set {
                if_version: is_refused(n).then_some(1 << 40),
                ..set
            }),
            other => other,
        };
        replica.write(op, None, &deadline)
    });
    let mut revisions = BTreeSet::new();
    for (n, outcome) in join_all(writes).await.into_iter().enumerate() {
        match outcome.unwrap().result {
            Some(OutcomeKind::Done(done)) if !is_refused(n) => {
                assert!(revisions.insert(done.revision))
            }
            Some(OutcomeKind::Conflict(_)) if is_refused(n) => {}
            other => panic!("{n}: {other:?}"),
        }
    }
    let entries = replica.applied().index - before;
    assert!(entries < 100, "{entries} entries for 600 writes");
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_with_a_full_quota_refers_a_forwarded_write_to_the_leader() {
    let (nodes, _, follower) = forwarding().await;
    write_on(&follower, set("a", "v")).await;
    let quotas = Arc::new(Quotas::new([Some(1)], |_| Some(0)));
    follower.set_quotas(Some(quotas.clone()));
    until("the quota is full", || quotas.has_full_class()).await;
    let proposer = follower.proposer();
    let outcomes = proposer.propose(message("b").into(), patience().left());
    let outcomes = outcomes.await;
    assert!(
        matches!(outcomes[..], [Err(WriteError::NotLeader { .. })]),
        "{outcomes:?}"
    );
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_share_a_stream_also_to_the_next_leader() {
    let (nodes, leader, follower) = forwarding().await;
    let next = nodes[(leader + 2) % 3].replica().node_id();
    for n in 0..60 {
        if n == 30 {
            let deadline = patience();
            while nodes[leader]
                .replica()
                .hand_over(Some(next))
                .await
                .is_none()
            {
                assert!(!deadline.has_passed(), "nobody takes over");
            }
        }
        write_on(&follower, set("k", "v")).await;
    }
    let calls = nodes.iter().map(|node| node.calls.lock().of("ProposeMany"));
    let calls: usize = calls.sum();
    assert!(calls < 20, "{calls} of 60 writes were calls of their own");
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_streams_costs_no_write_and_is_not_asked_for_one_each_time() {
    let (nodes, leader, follower) = forwarding().await;
    let calls = nodes[leader].calls.clone();
    calls.lock().unknown = Some("StreamPropose");
    let began = follower.monotonic();
    for _ in 0..30 {
        follower
            .write(set("k", "v"), None, &patience())
            .await
            .unwrap();
    }
    let seconds = (follower.monotonic() - began).as_secs() as usize;
    let attempts = calls.lock().of("StreamPropose");
    assert!(
        (1..=seconds + 3).contains(&attempts),
        "{attempts} in {seconds} s"
    );
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_stream_follows_another_and_no_write_fails_between_them() {
    let (nodes, leader, follower) = forwarding().await;
    let deadline = patience();
    let writer = async |_| {
        while nodes[leader].calls.lock().of("StreamPropose") < 3 {
            follower
                .write(set("k", "v"), None, &deadline)
                .await
                .unwrap();
        }
    };
    join_all((0..4).map(writer)).await;
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_message_of_a_stream_has_its_own_answer() {
    let (nodes, leader, _) = forwarding().await;
    let (stream, deadline) = (stream_to(&nodes, leader).await, patience());
    let of = |count| vec![message("k"); count].concat();
    let messages = (1..=20).map(|count| stream.propose(of(count), &deadline, pending()));
    for (count, results) in (1..).zip(join_all(messages).await) {
        assert_eq!(results.unwrap().len(), count);
    }
    stop(nodes).await;
}

/// On one thread, so that the transport takes nothing between two statements.
#[tokio::test]
async fn never_sent_means_never_delivered() {
    let (nodes, leader, _) = forwarding().await;
    let (stream, deadline) = (stream_to(&nodes, leader).await, patience());
    let withdrawn = stream
        .propose(message("withdrawn"), &deadline, ready(()))
        .await;
    assert!(
        matches!(withdrawn, Err(CallError::NeverSent(_))),
        "{withdrawn:?}"
    );

    // Behind it on the same stream.
    stream
        .propose(message("next"), &deadline, pending())
        .await
        .unwrap();
    let leads = nodes[leader].replica();
    assert!(value(&leads, "next").is_some());
    assert_eq!(value(&leads, "withdrawn"), None);

    // It ends the stream at the next message, without a word of that message.
    nodes[leader].replicas().peers().unwrap().retire();
    let sent = stream.propose(message("sent"), &deadline, pending()).await;
    assert!(matches!(sent, Err(CallError::Lost(_))), "{sent:?}");
    stop(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_with_results_beyond_one_message_completes_in_order() {
    let (nodes, _, follower) = forwarding().await;
    write_on(&follower, set("large", &"v".repeat(1 << 20))).await;
    let get = TxnOp {
        op: Some(txn_op::Op::Get(TxnGet {
            key: "large".into(),
            with_value: true,
            guards_next: false,
        })),
    };
    let read = Op::Txn(Txn {
        then: vec![get],
        ..Default::default()
    });
    let ops = (0..20).flat_map(|_| [(read.clone(), None), (set("k", "v"), None)]);
    let batch: Vec<_> = ops.collect();
    let before = follower.write(set("k", "v"), None, &patience()).await;
    let Some(OutcomeKind::Done(before)) = before.unwrap().result else {
        panic!("the Set has no condition");
    };
    let outcomes = follower.write_batch(batch, &patience()).await;
    assert_eq!(outcomes.len(), 40);
    let mut revision = before.revision;
    for outcome in outcomes {
        match outcome.unwrap().result {
            Some(OutcomeKind::Txn(done)) => {
                assert_eq!(done.revision, revision);
                assert_eq!(done.results[0].value.as_ref().unwrap().len(), 1 << 20);
            }
            Some(OutcomeKind::Done(done)) => {
                revision += 1;
                assert_eq!(done.revision, revision);
            }
            other => panic!("{other:?}"),
        }
    }
    stop(nodes).await;
}
