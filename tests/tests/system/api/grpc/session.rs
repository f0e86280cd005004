//! Session tokens in request and response metadata.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use holdfast_proto::v1::{exchange_call::Call, exchange_reply::Reply};
use tonic::{Response, metadata::MetadataMap};

use super::*;

const TOKEN: &str = "holdfast-token-bin";

/// Builds a request with one header line for each value.
fn with_headers<T>(message: T, values: &[String]) -> Request<T> {
    let mut headers = http::HeaderMap::new();
    for value in values {
        headers.append(TOKEN, value.parse().unwrap());
    }
    let metadata = MetadataMap::from_headers(headers);
    Request::from_parts(metadata, http::Extensions::new(), message)
}

fn with_token<T>(message: T, token: &[u8]) -> Request<T> {
    with_headers(message, &[STANDARD.encode(token)])
}

fn merged<T>(response: &Response<T>) -> Bytes {
    let value = response.metadata().get_bin(TOKEN).unwrap();
    value.to_bytes().unwrap()
}

fn decoded(token: &[u8]) -> Token {
    Token::decode(token).unwrap().unwrap()
}

fn read(key: &str) -> v1::GetRequest {
    v1::GetRequest {
        key: key.to_owned().into(),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn response_metadata_covers_every_shard_of_the_session() {
    let (cluster, nodes) = start(setup(1).shards(3)).await;
    let mut client = nodes[0].client();
    let (mut session, mut expected, mut singles) = (Bytes::new(), Token::default(), Vec::new());
    for index in 0..24 {
        let request = with_token(set(&format!("k{index}"), "v"), &session);
        let response = client.set(request).await.unwrap();
        session = merged(&response);
        expected.merge(&decoded(&response.get_ref().token));
        assert_eq!(decoded(&session), expected);
        singles.push(STANDARD.encode(&response.get_ref().token));
    }
    assert_eq!(expected.seen().count(), 3);

    for values in [vec![singles.join(", ")], singles] {
        let response = client.get(with_headers(read("k0"), &values)).await;
        assert!(decoded(&merged(&response.unwrap())).covers(&expected));
    }
    let in_field = v1::GetRequest {
        token: session,
        ..read("k0")
    };
    let response = client.get(with_token(in_field, b"")).await.unwrap();
    assert!(decoded(&merged(&response)).covers(&expected));

    let response = client.get(read("k0")).await.unwrap();
    assert!(response.metadata().get_bin(TOKEN).is_none());
    cluster.stop().await.unwrap();
}

/// A read that requires the token cannot succeed, because no replica has reached it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_require_the_tokens_in_the_metadata() {
    let (cluster, nodes) = start(setup(1)).await;
    let node = &nodes[0];
    let mut ahead = decoded(&get_token(node).await);
    ahead.see(0, u64::MAX);
    let ahead = ahead.encode();
    let mut client = node.client();

    let mut framed_by_tonic = with_token(read("k"), &ahead);
    let identity = "identity".parse().unwrap();
    framed_by_tonic
        .metadata_mut()
        .insert("grpc-encoding", identity);
    let batch = v1::BatchGetRequest {
        keys: vec!["k".into()],
        ..Default::default()
    };
    let inspect = v1::InspectRequest {
        key: "k".into(),
        ..Default::default()
    };
    let scan = v1::ScanRequest::default();
    for status in [
        client.get(with_token(read("k"), &ahead)).await.err(),
        client.get(framed_by_tonic).await.err(),
        client.inspect(with_token(inspect, &ahead)).await.err(),
        client.scan(with_token(scan, &ahead)).await.err(),
    ] {
        assert_eq!(details(&status.unwrap()).1, reason::TOKEN_AHEAD);
    }
    let in_field = v1::BatchGetRequest {
        token: ahead.clone(),
        ..batch.clone()
    };
    let mut outcomes = Vec::new();
    for request in [
        Request::new(batch.clone()),
        Request::new(in_field),
        with_token(batch, &ahead),
    ] {
        let response = client.batch_get(request).await;
        let results = response.map(|response| response.into_inner().results);
        outcomes.push(results.is_ok_and(|all| matches!(all[0].result, Some(KeyResult::Answer(_)))));
    }
    assert_eq!(outcomes, [true, false, false]);

    let calls = vec![v1::ExchangeCall {
        call: Some(Call::Get(read("k"))),
        ..Default::default()
    }];
    let messages = futures::stream::iter([v1::ExchangeRequest { calls }]);
    let replies = client.exchange(with_token(messages, &ahead)).await;
    let message = replies.unwrap().into_inner().message().await;
    let reply = message.unwrap().unwrap().replies.remove(0).reply;
    assert!(matches!(reply, Some(Reply::Error(error)) if error.reason == reason::TOKEN_AHEAD));
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_starts_at_the_session_unless_it_resumes() {
    let (cluster, nodes) = start(setup(1)).await;
    let mut client = nodes[0].client();
    let mut tokens = Vec::new();
    for key in ["a", "b", "c"] {
        tokens.push(client.set(set(key, "v")).await.unwrap().into_inner().token);
    }
    for (token, expected) in [(Bytes::new(), "c"), (tokens[0].clone(), "b")] {
        let request = v1::WatchRequest {
            target: Some(v1::watch_request::Target::All(true)),
            token,
            ..Default::default()
        };
        let response = client.watch(with_token(request, &tokens[1])).await;
        let mut stream = response.unwrap().into_inner();
        let first = async {
            loop {
                let message = stream.message().await.unwrap().unwrap();
                if let Some(event) = message.events.into_iter().next() {
                    return event.target;
                }
            }
        };
        let first = tokio::time::timeout(PATIENCE, first).await.unwrap();
        assert_eq!(first, Some(v1::watch_event::Target::Key(expected.into())));
    }
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_metadata_fails_before_the_write() {
    let (cluster, nodes) = start(setup(1)).await;
    let node = &nodes[0];
    let mut client = node.client();
    let valid = STANDARD.encode(get_token(node).await);
    for values in [
        vec!["not base64!".to_owned()],
        vec![valid.clone(), STANDARD.encode("not a token")],
        vec![vec![valid; 129].join(",")],
    ] {
        for status in [
            client.set(with_headers(set("k", "v"), &values)).await.err(),
            client.get(with_headers(read("k"), &values)).await.err(),
        ] {
            let (code, _, metadata) = details(&status.unwrap());
            assert_eq!(code, Code::InvalidArgument);
            assert_eq!((&*metadata["field"], &*metadata["applied"]), (TOKEN, "no"));
        }
    }
    assert_eq!(get(node, "k").await.state(), State::Miss);
    cluster.stop().await.unwrap();
}
