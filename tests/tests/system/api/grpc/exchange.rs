//! Many calls over one stream.

use std::collections::HashMap;

use futures::StreamExt as _;
use holdfast_proto::{
    Token, reason,
    v1::{self, exchange_call::Call, exchange_reply::Reply},
};
use holdfast_tests::origin::Behaviour;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::{NodeApi, behind, counting_origin, details, set, setup, start};

struct Exchange {
    calls: mpsc::Sender<v1::ExchangeRequest>,
    replies: Streaming<v1::ExchangeResponse>,
}

impl Exchange {
    async fn with(node: &NodeApi) -> Self {
        let (calls, sent) = mpsc::channel(8);
        let sent = ReceiverStream::new(sent);
        let replies = node.client().exchange(sent).await.unwrap().into_inner();
        Self { calls, replies }
    }

    fn ask(&self, calls: impl IntoIterator<Item = (u64, Call)>) {
        let calls = calls.into_iter().map(|(id, call)| v1::ExchangeCall {
            id,
            call: Some(call),
            ..Default::default()
        });
        let calls = calls.collect();
        let sent = self.calls.try_send(v1::ExchangeRequest { calls });
        sent.expect("the stream takes it");
    }

    async fn next(&mut self) -> Result<v1::ExchangeResponse, Status> {
        let next = tokio::time::timeout(super::PATIENCE, self.replies.next());
        next.await.expect("a message").expect("no end")
    }

    /// By their calls, as they would be by themselves.
    async fn replies(&mut self, count: usize) -> HashMap<u64, Reply> {
        let mut replies = HashMap::new();
        while replies.len() < count {
            let message = self.next().await.unwrap();
            for v1::ExchangeReply { id, reply, .. } in message.replies {
                let reply = match reply.unwrap() {
                    Reply::Answer(answer) => Reply::Get(Box::new(v1::GetResponse {
                        answer: Some(answer),
                        replica: message.replica.clone(),
                        token: message.token.clone(),
                        lease: None,
                    })),
                    reply => reply,
                };
                assert!(replies.insert(id, reply).is_none(), "{id} twice");
            }
        }
        replies
    }
}

fn get(key: &str) -> Call {
    Call::Get(v1::GetRequest {
        key: key.to_owned().into(),
        ..Default::default()
    })
}

fn value_of(reply: &Reply) -> Option<&[u8]> {
    match reply {
        Reply::Get(get) => get.answer.as_ref().unwrap().value.as_deref(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streamed_calls_behave_like_unary_calls() {
    let (cluster, nodes) = start(setup(1)).await;
    let node = &nodes[0];
    let mut exchange = Exchange::with(node).await;
    exchange.ask([]);
    assert!(exchange.next().await.unwrap().replies.is_empty());

    exchange.ask((0..300).map(|n| (n, Call::Set(set(&format!("k{n}"), &format!("v{n}"))))));
    let stored = exchange.replies(300).await;
    assert!(stored.values().all(|reply| matches!(reply, Reply::Set(_))));

    exchange.ask((0..301).map(|n| (n, get(&format!("k{n}")))));
    let found = exchange.replies(301).await;
    for n in 0..300 {
        assert_eq!(value_of(&found[&n]), Some(format!("v{n}").as_bytes()));
    }
    assert_eq!(value_of(&found[&300]), None);
    let alone = node.get("k7", v1::Consistency::Unspecified, &[]).await;
    let alone = alone.unwrap();
    let Reply::Get(shared) = &found[&7] else {
        panic!()
    };
    // The shared token also requires the changes behind the other answers of its message.
    let [of_all, of_one] =
        [&shared.token, &alone.token].map(|token| Token::decode(token).unwrap().unwrap());
    assert!(of_all.covers(&of_one));
    assert_eq!(of_all.watch_start(0), of_one.watch_start(0));
    assert_eq!(
        shared.answer.as_ref().unwrap().version,
        alone.answer.unwrap().version
    );

    let wrong = v1::SetRequest {
        if_version: Some(1 << 40),
        ..set("k1", "v")
    };
    exchange.ask([(1, get("")), (2, Call::Set(wrong))]);
    let refused = exchange.replies(2).await;
    let why = |id| match &refused[&id] {
        Reply::Error(error) => (error.code, error.reason.clone(), error.metadata.clone()),
        other => panic!("{other:?}"),
    };
    let (code, reason, metadata) = why(1);
    assert_eq!((code, &*reason), (3, reason::INVALID_FIELD));
    assert_eq!(metadata["field"], "key");
    let (code, reason, metadata) = why(2);
    assert_eq!((code, &*reason), (9, reason::VERSION_CONFLICT));
    assert_eq!(metadata["applied"], "no");
    let counted = |state, code| node.requests("Get", state, code);
    assert_eq!(counted("FRESH", "OK").await, 301);
    assert_eq!(counted("ERROR", "INVALID_ARGUMENT").await, 1);
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_call_does_not_block_the_stream() {
    let origin = counting_origin().await;
    origin.respond(Behaviour::Hang);
    let (cluster, nodes) = start(behind(&origin, 1, "")).await;
    let node = &nodes[0];
    let mut exchange = Exchange::with(node).await;
    exchange.ask([(1, get("u/1")), (2, get("k"))]);
    let first = exchange.next().await.unwrap();
    assert_eq!(first.replies.len(), 1);
    assert_eq!(first.replies[0].id, 2);
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_calls_than_a_message_may_have_end_the_stream() {
    let (cluster, nodes) = start(setup(1)).await;
    let mut exchange = Exchange::with(&nodes[0]).await;
    exchange.ask((0..1025).map(|n| (n, get("k"))));
    let (code, _, metadata) = details(&exchange.next().await.unwrap_err());
    assert_eq!(
        (code, &*metadata["field"]),
        (Code::InvalidArgument, "calls")
    );
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn linearizable_gets_of_a_stream_see_every_write_before_them_on_any_node() {
    let origin = counting_origin().await;
    let (cluster, nodes) = start(behind(&origin, 3, "")).await;
    let linearizable = |key: &str| match get(key) {
        Call::Get(get) => Call::Get(v1::GetRequest {
            consistency: v1::Consistency::Linearizable.into(),
            ..get
        }),
        other => panic!("{other:?}"),
    };
    let mut exchanges = Vec::new();
    for node in &nodes {
        let mut exchange = Exchange::with(node).await;
        // Who asks is known from then on.
        exchange.ask([(0, get("k"))]);
        exchange.replies(1).await;
        exchanges.push(exchange);
    }
    for n in 0..30 {
        let writer = nodes[n % 3].client();
        let value = n.to_string();
        let written = writer.clone().set(set("k", &value)).await.unwrap();
        let written = written.into_inner();
        for exchange in &mut exchanges {
            exchange.ask((0..100).map(|id| (id, linearizable("k"))));
            let found = exchange.replies(100).await;
            for reply in found.values() {
                assert_eq!(value_of(reply), Some(value.as_bytes()));
                let Reply::Get(get) = reply else { panic!() };
                let seen = Token::decode(&get.token).unwrap().unwrap();
                assert!(seen.revision(0) >= written.version);
            }
        }
    }

    // What memory does not answer goes its own way.
    let exchange = &mut exchanges[0];
    exchange.ask([
        (1, linearizable("u/1")),
        (2, linearizable("")),
        (3, linearizable("k")),
    ]);
    let found = exchange.replies(3).await;
    assert_eq!(value_of(&found[&1]), Some(&b"u/1#1"[..]));
    assert!(matches!(&found[&2], Reply::Error(error) if error.metadata["field"] == "key"));
    assert_eq!(value_of(&found[&3]), Some(&b"29"[..]));
    drop(exchanges);
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batched_sets_have_individual_outcomes() {
    let (cluster, nodes) = start(setup(3).shards(2)).await;
    for (n, node) in nodes.iter().enumerate() {
        let mut exchange = Exchange::with(node).await;
        // Who asks is known from then on.
        exchange.ask([(0, get("k"))]);
        exchange.replies(1).await;

        let key = |id: u64| format!("{n}/{id}");
        let named = |id| v1::SetRequest {
            request_id: Some(v1::RequestId {
                client: vec![n as u8; 16].into(),
                seq: 1,
                done_below: 0,
            }),
            ..set(&key(id), "named")
        };
        let conflicting = v1::SetRequest {
            if_version: Some(1 << 40),
            ..set(&key(1), "never")
        };
        let large = set(&key(3), &"v".repeat(100 << 10));
        let usual = (10..100).map(|id| (id, set(&key(id), "v")));
        let special = [
            (1, conflicting),
            (2, set("", "v")),
            (3, large),
            (4, named(4)),
            (5, named(4)),
        ];
        let sets = special.into_iter().chain(usual);
        exchange.ask(sets.map(|(id, set)| (id, Call::Set(set))));
        let replies = exchange.replies(95).await;

        let reason = |id| match &replies[&id] {
            Reply::Error(error) => &*error.reason,
            other => panic!("{other:?}"),
        };
        assert_eq!(
            [reason(1), reason(2)],
            ["VERSION_CONFLICT", "INVALID_FIELD"]
        );
        let stored = |id| match &replies[&id] {
            Reply::Set(stored) => stored,
            other => panic!("{other:?}"),
        };
        assert_eq!(stored(4).version, stored(5).version, "it happened once");
        for id in (3..5).chain(10..100) {
            let (key, token) = (key(id), &stored(id).token);
            let found = node.get(&key, v1::Consistency::Session, token).await;
            let answer = found.unwrap().answer.unwrap();
            assert_eq!(answer.version, stored(id).version);
        }
        let counted = |state, code| node.requests("Set", state, code);
        assert_eq!(counted("", "OK").await, 93);
        assert_eq!(counted("ERROR", "FAILED_PRECONDITION").await, 1);
        assert_eq!(counted("ERROR", "INVALID_ARGUMENT").await, 1);
    }
    cluster.stop().await.unwrap();
}
