//! Speculations whose keys change before the commit, and watches of revisions with several keys.

use std::time::Duration;

use bytes::Bytes;
use holdfast_cache::{
    ConcurrentWrites, ExpiryCondition, Mutation, Speculation, Txn, TxnOp, WriteOrder, WriteResult,
};
use holdfast_proto::{
    Token,
    limits::CLIENT_MESSAGE_BYTES_MAX,
    peer::{TxnOutcome, txn_modify::Change},
    timeline::timestamp,
    v1::{
        self, State, cache_service_client::CacheServiceClient, delete_request, invalidate_request,
    },
};
use holdfast_raft::harness::PATIENCE;
use tonic::Streaming;

use super::{Node, alone, channel};

const HOUR: Duration = Duration::from_secs(3_600);

fn set(key: &str, value: &str) -> v1::SetRequest {
    v1::SetRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    }
}

fn seconds(seconds: i64) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds, nanos: 0 })
}

async fn get(node: &Node, key: &'static str) -> v1::Answer {
    let request = v1::GetRequest {
        key: key.into(),
        ..Default::default()
    };
    let mut client = CacheServiceClient::new(channel(node).await);
    let response = client.get(request).await.unwrap();
    response.into_inner().answer.unwrap()
}

fn store(request: v1::SetRequest) -> TxnOp {
    TxnOp::Set {
        request: Box::new(request),
        if_present: false,
        keep_ttl: false,
    }
}

fn read(key: &'static str) -> TxnOp {
    TxnOp::Get {
        key: key.into(),
        with_value: true,
        guards_next: false,
    }
}

fn increment(key: &'static str) -> TxnOp {
    TxnOp::Modify {
        key: key.into(),
        change: Change::Add(1),
        ttl: None,
    }
}

fn transaction(then: Vec<TxnOp>) -> Txn {
    Txn {
        then,
        ..Txn::default()
    }
}

async fn write(node: &Node, mutation: Mutation) -> WriteResult {
    let deadline = node.replicas().clock().deadline(PATIENCE);
    let results = node
        .parts
        .cache
        .writes()
        .write_batch(vec![mutation], WriteOrder::Any, &deadline);
    Box::pin(results).await.remove(0).unwrap()
}

async fn commit(node: &Node, txn: Txn) -> TxnOutcome {
    write(node, Mutation::Txn(Box::new(txn))).await.txn.unwrap()
}

async fn speculate(node: &Node, ops: Vec<TxnOp>) -> Speculation {
    let deadline = node.replicas().clock().deadline(PATIENCE);
    let keys: Vec<Bytes> = ops.iter().flat_map(TxnOp::keys).cloned().collect();
    let mut speculation = node.parts.cache.loader().speculate(Bytes::new());
    Box::pin(speculation.load(&keys, &deadline)).await.unwrap();
    speculation.run(ops).unwrap();
    speculation
}

async fn commits(node: &Node, speculation: Speculation) -> bool {
    commit(node, speculation.into_txn().unwrap())
        .await
        .succeeded
}

/// Stores `k`, and returns a speculation that reads it and increments `n`.
async fn speculate_on_new_value(node: &Node) -> Speculation {
    let request = v1::SetRequest {
        ttl: seconds(1_800),
        stale_if_error: seconds(60),
        tags: vec!["t".into()],
        ..set("k", "v")
    };
    write(node, Mutation::Set(request)).await;
    speculate(node, vec![read("k"), increment("n")]).await
}

async fn watch_all(node: &Node, token: Bytes) -> Streaming<v1::WatchResponse> {
    let request = v1::WatchRequest {
        target: Some(v1::watch_request::Target::All(true)),
        token,
        with_values: true,
        ..Default::default()
    };
    let client = CacheServiceClient::new(channel(node).await);
    let mut client = client.max_decoding_message_size(CLIENT_MESSAGE_BYTES_MAX);
    client.watch(request).await.unwrap().into_inner()
}

/// Returns the next message that has events.
async fn next_events(watch: &mut Streaming<v1::WatchResponse>) -> v1::WatchResponse {
    let next = async {
        loop {
            let message = watch.message().await.unwrap().unwrap();
            if !message.events.is_empty() {
                return message;
            }
        }
    };
    tokio::time::timeout(PATIENCE, next).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn speculation_fails_after_any_change_to_a_key_that_it_read() {
    let dir = tempfile::tempdir().unwrap();
    let running = alone(dir.path()).await;
    let node = &running;
    let changes = [
        Mutation::Set(set("k", "v")),
        Mutation::Touch(v1::TouchRequest {
            key: "k".into(),
            ttl: seconds(900),
            ..Default::default()
        }),
        Mutation::Invalidate(v1::InvalidateRequest {
            target: Some(invalidate_request::Target::Tag("t".into())),
            request_id: None,
        }),
        Mutation::Delete(v1::DeleteRequest {
            target: Some(delete_request::Target::Prefix("k".into())),
            request_id: None,
        }),
    ];
    for change in changes {
        let name = format!("{change:?}");
        let speculation = speculate_on_new_value(node).await;
        write(node, change).await;
        assert!(!commits(node, speculation).await, "{name}");
    }

    let speculation = speculate_on_new_value(node).await;
    node.replicas().clock().advance(HOUR);
    assert!(!commits(node, speculation).await, "the value expired");

    let speculation = speculate(node, vec![read("new"), increment("n")]).await;
    write(node, Mutation::Set(set("new", "v"))).await;
    assert!(!commits(node, speculation).await, "the key was created");

    let speculation = speculate_on_new_value(node).await;
    write(node, Mutation::Set(set("other", "v"))).await;
    assert!(commits(node, speculation).await);
    assert_eq!(get(node, "n").await.value.unwrap(), "1");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blind_write_ignores_changes_and_a_rolled_back_read_does_not() {
    let dir = tempfile::tempdir().unwrap();
    let running = alone(dir.path()).await;
    let node = &running;
    let blind = speculate(node, vec![store(set("n", "10")), increment("n")]).await;
    let mut undone = speculate(node, vec![store(set("kept", "v")), read("k")]).await;
    let savepoint = undone.savepoint();
    undone.run(vec![store(set("k", "undone"))]).unwrap();
    undone.roll_back(savepoint);
    let undone = undone.into_txn().unwrap();
    assert_eq!(undone.then.len(), 1);

    let changes = vec![store(set("n", "0")), store(set("k", "v"))];
    commit(node, transaction(changes)).await;
    assert!(commits(node, blind).await);
    assert_eq!(get(node, "n").await.value.unwrap(), "11");
    assert!(!commit(node, undone).await.succeeded);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expiry_that_passes_before_the_commit_leaves_no_persistent_value() {
    let dir = tempfile::tempdir().unwrap();
    let running = alone(dir.path()).await;
    let node = &running;
    write(node, Mutation::Set(set("n", "5"))).await;
    let expire = TxnOp::Touch {
        request: Box::new(v1::TouchRequest {
            key: "n".into(),
            expires_at: timestamp(node.replicas().clock().wall_ms() + 1_800_000),
            ..Default::default()
        }),
        when: ExpiryCondition::default(),
    };
    let speculation = speculate(node, vec![expire, increment("n")]).await;
    node.replicas().clock().advance(HOUR);
    assert!(commits(node, speculation).await);
    assert_eq!(get(node, "n").await.state(), State::Miss);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_of_half_a_transaction_starts_a_watch_before_it() {
    let dir = tempfile::tempdir().unwrap();
    let running = alone(dir.path()).await;
    let node = &running;
    let before = write(node, Mutation::Set(set("other", "v"))).await;
    let both = transaction(vec![increment("a"), increment("b")]);
    let revision = commit(node, both).await.revision;
    let replica = &node.replicas().replica(0).unwrap();

    let mut seen = ConcurrentWrites::after(before.revision);
    seen.record(&Bytes::from("a"), revision);
    assert_eq!(seen.watch_start(replica, |key| key == b"a"), revision);
    let start = seen.watch_start(replica, |_| true);
    assert_eq!(start, before.revision);
    seen.record(&Bytes::from("b"), revision);
    assert_eq!(seen.watch_start(replica, |_| true), revision);

    let mut token = before.token;
    token.see(0, revision);
    token.set_watch_start(0, start);
    let mut watch = watch_all(node, token.encode()).await;
    assert_eq!(next_events(&mut watch).await.events.len(), 2);
    drop(watch);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_resumed_within_a_large_transaction_misses_no_key() {
    const COPIES: usize = 10;
    let dir = tempfile::tempdir().unwrap();
    let running = alone(dir.path()).await;
    let node = &running;
    let source = set("source", &"x".repeat(1 << 20));
    let before = write(node, Mutation::Set(source)).await;
    let mut watch = watch_all(node, before.token.encode()).await;
    let copy = |number| TxnOp::Copy {
        from: "source".into(),
        to: format!("copy/{number}").into(),
        if_absent: false,
        deletes_source: false,
    };
    let copies = transaction((0..COPIES).map(copy).collect());
    let revision = commit(node, copies).await.revision;

    let first = next_events(&mut watch).await;
    let last = next_events(&mut watch).await;
    assert_eq!(first.events.len() + last.events.len(), COPIES);
    let start = |message: &v1::WatchResponse| {
        let token = Token::decode(&message.token).unwrap().unwrap();
        token.watch_start(0)
    };
    assert_eq!((start(&first), start(&last)), (revision - 1, revision));

    let mut resumed = watch_all(node, first.token).await;
    let again = next_events(&mut resumed).await;
    let rest = next_events(&mut resumed).await;
    assert_eq!(again.events.len() + rest.events.len(), COPIES);
    drop((watch, resumed));
    running.stop().await;
}
