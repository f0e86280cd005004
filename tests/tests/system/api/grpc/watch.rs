//! Watch, as far as one message after the other shows it.

use tonic::Streaming;

use super::*;

fn request(target: v1::watch_request::Target) -> v1::WatchRequest {
    v1::WatchRequest {
        target: Some(target),
        ..Default::default()
    }
}

fn all() -> v1::WatchRequest {
    request(v1::watch_request::Target::All(true))
}

async fn watch(node: &NodeApi, request: v1::WatchRequest) -> Streaming<v1::WatchResponse> {
    node.client().watch(request).await.unwrap().into_inner()
}

async fn next(watch: &mut Streaming<v1::WatchResponse>) -> v1::WatchResponse {
    let next = tokio::time::timeout(PATIENCE, watch.message()).await;
    next.expect("a message in time").unwrap().unwrap()
}

fn keys(response: &v1::WatchResponse) -> Vec<String> {
    let events = response.events.iter();
    let keys = events.filter_map(|event| match &event.target {
        Some(v1::watch_event::Target::Key(key)) => Some(String::from_utf8_lossy(key).into_owned()),
        _ => None,
    });
    keys.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_sends_initial_and_periodic_progress() {
    let (cluster, nodes) = start(setup(1)).await;
    let node = &nodes[0];
    let mut watched = watch(
        node,
        v1::WatchRequest {
            progress_interval: Some(prost_types::Duration {
                seconds: 0,
                nanos: 100_000_000,
            }),
            ..request(v1::watch_request::Target::Key("a".into()))
        },
    )
    .await;
    let first = next(&mut watched).await;
    assert!(first.events.is_empty() && !first.token.is_empty());
    // What does not concern it is passed, and its token knows.
    let stored = node.client().set(set("b", "v")).await.unwrap().into_inner();
    let passed = async {
        loop {
            let progress = next(&mut watched).await;
            assert!(progress.events.is_empty());
            let token = Token::decode(&progress.token).unwrap().unwrap();
            if token.revision(0) >= stored.version {
                return progress;
            }
        }
    };
    let passed = tokio::time::timeout(PATIENCE, passed).await.unwrap();
    assert!(passed.replica.unwrap().replica_lag_ms.is_some());
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_resumes_from_token_on_another_node() {
    let (cluster, nodes) = start(setup(3)).await;
    let (here, there) = (&nodes[0], &nodes[1]);
    let mut watched = watch(here, all()).await;
    next(&mut watched).await;
    here.client().set(set("a", "v")).await.unwrap();
    let update = next(&mut watched).await;
    assert_eq!(keys(&update), ["a"]);
    drop(watched);
    here.client().set(set("b", "v")).await.unwrap();
    let token = update.token.clone();
    let again = v1::WatchRequest { token, ..all() };
    let mut again = watch(there, again).await;
    // It begins at once, and the other node may not have the change yet.
    let update = loop {
        let message = next(&mut again).await;
        if !message.events.is_empty() {
            break message;
        }
    };
    assert_eq!(keys(&update), ["b"]);
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn initial_state_has_token_only_when_complete() {
    const LARGE: usize = 200 << 10;
    let (cluster, nodes) = start(setup(1)).await;
    let node = &nodes[0];
    for key in ["a", "b", "c", "d"] {
        let large = "v".repeat(LARGE);
        node.client().set(set(key, &large)).await.unwrap();
    }
    for with_values in [true, false] {
        let first_state = v1::WatchRequest {
            first_state: true,
            with_values,
            ..all()
        };
        let mut watched = watch(node, first_state).await;
        let (mut messages, mut update) = (0, Vec::new());
        loop {
            let message = next(&mut watched).await;
            messages += 1;
            update.extend(message.events);
            if !message.token.is_empty() {
                break;
            }
        }
        assert_eq!(update.len(), 4);
        assert_eq!(messages > 1, with_values, "messages are bounded");
        for event in update {
            assert_eq!(event.cause(), v1::ChangeCause::Stored);
            let value = event.answer.unwrap().value;
            assert_eq!(value.map(|value| value.len()), with_values.then_some(LARGE));
        }
    }
    cluster.stop().await.unwrap();
}
