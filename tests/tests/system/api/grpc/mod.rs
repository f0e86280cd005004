//! The gRPC front end, as a generated client sees it.

mod exchange;
mod gzip;
mod session;
mod tracking;
mod trailers;
mod upgraded;
mod watch;

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, future::join_all};
use holdfast_proto::{
    Token, reason,
    v1::{
        self, Consistency, FailureClass, State, batch_get_result::Result as KeyResult,
        cache_service_client::CacheServiceClient, delete_request, invalidate_request,
    },
};
use holdfast_tests::{
    cluster::{Addresses, Cluster, PATIENCE, Place, Setup, metric, until},
    origin::{Answer, Behaviour, Origin},
};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use tonic::{
    Code, Request, Status,
    body::Body,
    transport::{Channel, Endpoint},
};
use tonic_types::StatusExt as _;
use tower::ServiceExt as _;

use crate::in_process;

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);
/// Without a wait for sessions, a follower asks the leader for whatever it lacks.
const CONFIG: &str = "storage: {engine: memory}\nreads: {session_wait: 0s}\n";

/// Calls one node without retries. Each client has its own connection, because the node closes those
/// that were idle while the clock moved.
struct NodeApi(Addresses);

impl NodeApi {
    fn channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.0.client));
        endpoint.unwrap().connect_lazy()
    }

    fn client(&self) -> CacheServiceClient<Channel> {
        CacheServiceClient::new(self.channel())
    }

    /// Returns a client that sends a request's timeout but leaves it to the node. A [`Channel`] also
    /// enforces it, and cancels the call if the node's error takes more than 50 ms to arrive.
    fn client_without_timer(&self) -> CacheServiceClient<Client<HttpConnector, Body>> {
        let http = Client::builder(TokioExecutor::new())
            .http2_only(true)
            .build_http::<Body>();
        let origin = format!("http://{}", self.0.client).parse().unwrap();
        CacheServiceClient::with_origin(http, origin)
    }

    async fn get(
        &self,
        key: &str,
        consistency: Consistency,
        token: &[u8],
    ) -> Result<v1::GetResponse, Status> {
        let request = v1::GetRequest {
            key: key.to_owned().into(),
            consistency: consistency.into(),
            token: token.to_vec().into(),
            ..Default::default()
        };
        Ok(self.client().get(request).await?.into_inner())
    }

    async fn requests(&self, method: &str, state: &str, code: &str) -> u64 {
        let labels = format!("method=\"{method}\",state=\"{state}\",code=\"{code}\"");
        let count = metric(self.0.admin, "holdfast_requests_total", &[&labels]).await;
        count.unwrap() as u64
    }
}

fn setup(nodes: usize) -> Setup {
    in_process().nodes(nodes, nodes).extra(CONFIG)
}

/// Puts `origin` behind the keys `u/*`, with further settings of their policy.
fn behind(origin: &Origin, nodes: usize, policy: &str) -> Setup {
    let url = origin.url("/u/{1}");
    setup(nodes).extra(format!(
        "{CONFIG}upstreams: {{u: {{http: {{url: '{url}'}}, fetch_timeout: 60s}}}}
policies: [{{match: 'u/*', upstream: u, ttl_jitter: 0, stale_if_error: forever{policy}}}]"
    ))
}

async fn start(setup: Setup) -> (Cluster, Vec<NodeApi>) {
    let cluster = setup.start().await.unwrap();
    let nodes = (0..cluster.len()).map(|node| NodeApi(cluster.addresses(node)));
    let nodes = nodes.collect();
    (cluster, nodes)
}

/// Starts an origin that responds with `{path}#{call}`, and counts the calls of each path.
async fn counting_origin() -> Origin {
    let origin = Origin::start().await.unwrap();
    origin.respond(Behaviour::compute(|path, call| {
        Answer::text(format!("{}#{call}", &path[1..]))
    }));
    origin
}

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

async fn get(node: &NodeApi, key: &str) -> v1::Answer {
    node.get(key, Consistency::Unspecified, &[])
        .await
        .unwrap()
        .answer
        .unwrap()
}

async fn get_token(node: &NodeApi) -> Bytes {
    node.get("k", Consistency::Local, &[]).await.unwrap().token
}

async fn delete(node: &NodeApi, key: &str) -> v1::DeleteResponse {
    let target = Some(delete_request::Target::Key(key.to_owned().into()));
    node.client()
        .delete(v1::DeleteRequest {
            target,
            request_id: None,
        })
        .await
        .unwrap()
        .into_inner()
}

async fn invalidate(node: &NodeApi, key: &str) -> v1::InvalidateResponse {
    let target = Some(invalidate_request::Target::Key(key.to_owned().into()));
    node.client()
        .invalidate(v1::InvalidateRequest {
            target,
            request_id: None,
        })
        .await
        .unwrap()
        .into_inner()
}

fn text(answer: &v1::Answer) -> &str {
    std::str::from_utf8(answer.value.as_deref().unwrap()).unwrap()
}

fn details(status: &Status) -> (Code, String, BTreeMap<String, String>) {
    let info = status.get_details_error_info().unwrap();
    assert_eq!(info.domain, reason::DOMAIN);
    (
        status.code(),
        info.reason,
        info.metadata.into_iter().collect(),
    )
}

/// Those in a trace go the way of all other calls.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fast_path_get_matches_the_tonic_path() {
    let (cluster, nodes) = start(setup(1)).await;
    let node = &nodes[0];
    node.client().set(set("k", "v")).await.unwrap();
    let token = get_token(node).await;
    for request in [
        v1::GetRequest {
            key: "k".into(),
            token,
            ..Default::default()
        },
        v1::GetRequest {
            key: "no".into(),
            consistency: Consistency::Local.into(),
            ..Default::default()
        },
        v1::GetRequest::default(),
        v1::GetRequest {
            key: "k".into(),
            token: "nonsense".into(),
            ..Default::default()
        },
    ] {
        let mut answers = Vec::new();
        for is_framed_by_tonic in [false, true] {
            let mut request = Request::new(request.clone());
            if is_framed_by_tonic {
                let identity = "identity".parse().unwrap();
                request.metadata_mut().insert("grpc-encoding", identity);
            }
            answers.push(match node.client().get(request).await {
                Ok(response) => {
                    let (mut metadata, mut found, _) = response.into_parts();
                    metadata.remove("date");
                    found.answer.as_mut().unwrap().age_ms = 0;
                    Ok((format!("{metadata:?}"), found))
                }
                Err(status) => Err(details(&status)),
            });
        }
        assert_eq!(answers[0], answers[1]);
    }
    let counted = |state, code| node.requests("Get", state, code);
    assert_eq!(counted("FRESH", "OK").await, 3);
    assert_eq!(counted("MISS", "OK").await, 2);
    assert_eq!(counted("ERROR", "INVALID_ARGUMENT").await, 4);
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_value_stays_fresh_until_deleted() {
    let (cluster, nodes) = start(setup(1)).await;
    let node = &nodes[0];
    assert_eq!(get(node, "k").await.state(), State::Miss);
    let version = node
        .client()
        .set(set("k", "v"))
        .await
        .unwrap()
        .into_inner()
        .version;
    cluster.clock.advance(YEAR);
    let answer = get(node, "k").await;
    assert_eq!(
        (text(&answer), answer.state(), answer.version),
        ("v", State::Fresh, version)
    );
    assert_eq!(
        (
            answer.ttl_ms,
            answer.expires_in_ms,
            answer.stored,
            answer.upstream.as_str()
        ),
        (None, None, true, "")
    );
    assert!(answer.age_ms >= 365 * 24 * 3600 * 1000, "{}", answer.age_ms);
    assert!(delete(node, "k").await.existed);
    assert!(!delete(node, "k").await.existed);
    assert_eq!(get(node, "k").await.state(), State::Miss);
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn value_passes_through_stale_windows_then_expires() {
    let (cluster, nodes) = start(setup(1)).await;
    let node = &nodes[0];
    let request = v1::SetRequest {
        ttl: seconds(10),
        stale_while_revalidate: seconds(10),
        stale_if_error: seconds(30),
        ..set("k", "v")
    };
    node.client().set(request).await.unwrap();
    for state in [
        State::Fresh,
        State::Stale,
        State::StaleOnError,
        State::StaleOnError,
        State::Miss,
    ] {
        assert_eq!(get(node, "k").await.state(), state);
        cluster.clock.advance(Duration::from_secs(10));
    }
    node.client()
        .set(v1::SetRequest {
            stale_if_error: seconds(30),
            ..set("k", "v")
        })
        .await
        .unwrap();
    assert!(invalidate(node, "k").await.existed);
    assert_eq!(get(node, "k").await.state(), State::StaleOnError);
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conditions_hold_or_nothing_changes_and_a_retry_happens_once() {
    let (cluster, nodes) = start(setup(1)).await;
    let node = &nodes[0];
    let absent = v1::SetRequest {
        if_absent: true,
        ..set("k", "first")
    };
    let version = node
        .client()
        .set(absent.clone())
        .await
        .unwrap()
        .into_inner()
        .version;
    for lost in [
        absent,
        v1::SetRequest {
            if_version: Some(version + 7),
            ..set("k", "second")
        },
    ] {
        let (code, reason, metadata) = details(&node.client().set(lost).await.unwrap_err());
        assert_eq!(
            (code, reason.as_str()),
            (Code::FailedPrecondition, reason::VERSION_CONFLICT)
        );
        assert_eq!(
            (metadata["version"].as_str(), metadata["applied"].as_str()),
            (version.to_string().as_str(), "no")
        );
    }
    assert_eq!(text(&get(node, "k").await), "first");
    let request_id = Some(v1::RequestId {
        client: vec![7; 16].into(),
        seq: 1,
        done_below: 0,
    });
    let once = v1::SetRequest {
        if_version: Some(version),
        request_id,
        ..set("k", "second")
    };
    let first = node.client().set(once.clone()).await.unwrap().into_inner();
    let again = node.client().set(once).await.unwrap().into_inner();
    assert_eq!((first.version, &first.token), (again.version, &again.token));
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_request_names_field_and_changes_nothing() {
    let (cluster, nodes) = start(setup(1)).await;
    let node = &nodes[0];
    let both = v1::SetRequest {
        ttl: seconds(1),
        expires_at: Some(Default::default()),
        ..set("k", "v")
    };
    let large = v1::SetRequest {
        value: vec![0; (1 << 20) + 1].into(),
        ..set("k", "")
    };
    let mistakes = [
        (set("", "v"), Code::InvalidArgument, "key"),
        (
            v1::SetRequest {
                ttl: seconds(-1),
                ..set("k", "v")
            },
            Code::InvalidArgument,
            "ttl",
        ),
        (both, Code::InvalidArgument, "expires_at"),
        (large, Code::ResourceExhausted, "value"),
    ];
    for (request, code, field) in mistakes {
        let (actual, _, metadata) = details(&node.client().set(request).await.unwrap_err());
        assert_eq!(
            (
                actual,
                metadata["field"].as_str(),
                metadata["applied"].as_str()
            ),
            (code, field, "no")
        );
    }
    let scan = v1::ScanRequest {
        limit: 1001,
        ..Default::default()
    };
    assert_eq!(
        details(&node.client().scan(scan).await.unwrap_err()).2["field"],
        "limit"
    );
    let lease = v1::GetRequest {
        key: "k".into(),
        lease: true,
        only_if_cached: true,
        ..Default::default()
    };
    let (code, reason, metadata) = details(&node.client().get(lease).await.unwrap_err());
    assert_eq!(
        (code, reason.as_str(), metadata["field"].as_str()),
        (
            Code::InvalidArgument,
            reason::INVALID_FIELD,
            "only_if_cached"
        )
    );
    let (code, reason, _) = details(
        &node
            .get("k", Consistency::Session, &Token::new(99).encode())
            .await
            .unwrap_err(),
    );
    assert_eq!(
        (code, reason.as_str()),
        (Code::FailedPrecondition, reason::TOKEN_EPOCH)
    );
    assert_eq!(get(node, "k").await.state(), State::Miss);
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_request_body_is_invalid_argument() {
    let (cluster, nodes) = start(setup(1)).await;
    for path in [
        "/holdfast.v1.CacheService/Get",
        "/holdfast.v1.ClusterService/Remove",
    ] {
        let request = http::Request::post(path)
            .header("content-type", "application/grpc")
            .body(Body::empty())
            .unwrap();
        let response = nodes[0].channel().oneshot(request).await.unwrap();
        let (code, reason, _) = details(&Status::from_header_map(response.headers()).unwrap());
        assert_eq!(
            (code, reason.as_str()),
            (Code::InvalidArgument, reason::INVALID_FIELD),
            "{path}"
        );
    }
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_shows_every_live_key_once_in_order_over_all_shards() {
    let (cluster, nodes) = start(setup(1).shards(3)).await;
    let node = &nodes[0];
    let keys: Vec<String> = (0..57).map(|n| format!("s/{n:03}")).collect();
    join_all(keys.iter().map(|key| async move {
        node.client()
            .set(set(key, &"v".repeat(40_000)))
            .await
            .unwrap()
    }))
    .await;
    node.client().set(set("t", "another prefix")).await.unwrap();
    node.client()
        .set(v1::SetRequest {
            ttl: seconds(5),
            ..set("s/0001", "expires")
        })
        .await
        .unwrap();
    cluster.clock.advance(Duration::from_secs(5));

    let (mut seen, mut cursor, mut pages) = (Vec::new(), Default::default(), 0);
    loop {
        let request = v1::ScanRequest {
            prefix: "s/".into(),
            limit: 20,
            cursor,
            ..Default::default()
        };
        let messages: Vec<_> = node
            .client()
            .scan(request)
            .await
            .unwrap()
            .into_inner()
            .try_collect()
            .await
            .unwrap();
        assert!(messages.len() > 1, "20 × 40 kB do not fit one message");
        let (last, others) = messages.split_last().unwrap();
        assert!(
            others
                .iter()
                .all(|message| message.replica.is_none() && message.next_cursor.is_empty())
        );
        assert!(last.replica.is_some() && !last.token.is_empty());
        cursor = last.next_cursor.clone();
        let page: Vec<_> = messages
            .into_iter()
            .flat_map(|message| message.entries)
            .collect();
        assert!(page.len() <= 20);
        seen.extend(
            page.into_iter()
                .map(|entry| String::from_utf8(entry.key.to_vec()).unwrap()),
        );
        pages += 1;
        if cursor.is_empty() {
            break;
        }
    }
    assert_eq!((seen, pages), (keys, 3));

    let request = v1::ScanRequest {
        prefix: "s/".into(),
        limit: 57,
        keys_only: true,
        ..Default::default()
    };
    let messages: Vec<_> = node
        .client()
        .scan(request)
        .await
        .unwrap()
        .into_inner()
        .map(Result::unwrap)
        .collect()
        .await;
    assert_eq!(
        messages
            .iter()
            .map(|message| message.entries.len())
            .sum::<usize>(),
        57
    );
    assert!(
        messages
            .iter()
            .flat_map(|message| &message.entries)
            .all(|entry| entry.answer.as_ref().unwrap().value.is_none())
    );
    assert!(
        messages.last().unwrap().next_cursor.is_empty(),
        "a full page that is the last one says so"
    );
    cluster.stop().await.unwrap();
}

/// A short page is worth more to who waits than an error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timed_out_scan_returns_a_cursor() {
    let (cluster, nodes) = start(setup(1).shards(3)).await;
    let node = &nodes[0];
    let keys: Vec<String> = (0..300).map(|n| format!("s/{n:03}")).collect();
    for keys in keys.chunks(50) {
        let value = "v".repeat(40_000);
        let sets = keys
            .iter()
            .map(|key| async { node.client().set(set(key, &value)).await.unwrap() });
        join_all(sets).await;
    }
    let (mut seen, mut cursor, mut pages) = (Vec::new(), Bytes::new(), 0);
    while pages == 0 || !cursor.is_empty() {
        let request = v1::ScanRequest {
            limit: 1_000,
            cursor,
            ..Default::default()
        };
        let mut page = node.client().scan(request).await.unwrap().into_inner();
        let mut messages = vec![page.try_next().await.unwrap().unwrap()];
        if pages < 2 {
            // Of five seconds, and what is under way holds some of it.
            cluster.clock.advance(Duration::from_secs(4));
        }
        messages.extend(page.try_collect::<Vec<_>>().await.unwrap());
        cursor = messages.last().unwrap().next_cursor.clone();
        let entries = messages.into_iter().flat_map(|message| message.entries);
        seen.extend(entries.map(|entry| String::from_utf8(entry.key.to_vec()).unwrap()));
        pages += 1;
    }
    assert_eq!((seen, pages), (keys, 3));
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_get_has_per_key_results() {
    let (cluster, nodes) = start(setup(1).shards(3)).await;
    let node = &nodes[0];
    let mut lowest = u64::MAX;
    for n in 0..20 {
        let request = set(&format!("k{n}"), &format!("v{n}"));
        let written = node.client().set(request).await.unwrap();
        lowest = lowest.min(written.into_inner().version);
    }
    let keys = (0..20)
        .map(|n| format!("k{n}"))
        .chain(["none".into(), String::new()])
        .map(Into::into)
        .collect();
    let response = node
        .client()
        .batch_get(v1::BatchGetRequest {
            keys,
            ..Default::default()
        })
        .await
        .unwrap()
        .into_inner();
    for (n, result) in response.results.iter().enumerate() {
        match (n, result.result.as_ref().unwrap()) {
            (0..20, KeyResult::Answer(answer)) => assert_eq!(text(answer), format!("v{n}")),
            (20, KeyResult::Answer(answer)) => assert_eq!(answer.state(), State::Miss),
            (21, KeyResult::Error(error)) => assert_eq!(
                (error.code, error.reason.as_str()),
                (3, reason::INVALID_FIELD)
            ),
            (n, other) => panic!("{n}: {other:?}"),
        }
    }
    let token = Token::decode(&response.token).unwrap().unwrap();
    assert!(
        (0..3).all(|shard| token.revision(shard) >= lowest),
        "{token:?}"
    );
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn miss_fetches_and_upstream_failure_serves_stale() {
    let origin = counting_origin().await;
    let (cluster, nodes) = start(behind(&origin, 1, ", stale_while_revalidate: 10min")).await;
    let node = &nodes[0];
    let answer = get(node, "u/a").await;
    assert_eq!(
        (
            text(&answer),
            answer.state(),
            answer.stored,
            answer.upstream.as_str()
        ),
        ("u/a#1", State::Fresh, true, "u")
    );
    assert_eq!(get(node, "u/a").await.version, answer.version);
    assert_eq!(origin.calls(), 1);

    origin.respond(Behaviour::status(503));
    // Past its lifetime, inside stale_while_revalidate: at once, and refreshed behind the reader's
    // back.
    cluster.clock.advance(Duration::from_secs(70));
    assert_eq!(get(node, "u/a").await.state(), State::Stale);
    until("the refresh fails", async || {
        get(node, "u/a").await.last_error.is_some()
    })
    .await
    .unwrap();
    cluster.clock.advance(Duration::from_secs(600));
    let answer = get(node, "u/a").await;
    assert_eq!(
        (text(&answer), answer.state(), answer.refresh_due),
        ("u/a#1", State::StaleOnError, true)
    );
    let failure = answer.last_error.unwrap();
    assert_eq!(
        (failure.class(), failure.status),
        (FailureClass::Status, 503)
    );
    assert!(answer.age_ms >= 670_000);

    let (code, reason, metadata) = details(
        &node
            .get("u/new", Consistency::Local, &[])
            .await
            .unwrap_err(),
    );
    assert_eq!(
        (code, reason.as_str()),
        (Code::Unavailable, reason::UPSTREAM_FAILED)
    );
    assert_eq!(
        (
            metadata["upstream"].as_str(),
            metadata["class"].as_str(),
            metadata["status"].as_str()
        ),
        ("u", "STATUS", "503")
    );
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zero_threshold_refreshes_only_stale_values() {
    let origin = counting_origin().await;
    let (cluster, nodes) = start(behind(
        &origin,
        1,
        ", eager_refresh_threshold: 0, stale_while_revalidate: 10min",
    ))
    .await;
    let node = &nodes[0];
    assert!(!get(node, "u/a").await.refresh_due);
    cluster.clock.advance(Duration::from_secs(59));
    assert!(!get(node, "u/a").await.refresh_due);
    cluster.clock.advance(Duration::from_secs(11));
    let answer = get(node, "u/a").await;
    assert_eq!((answer.state(), answer.refresh_due), (State::Stale, true));
    until("the value is refreshed", async || {
        get(node, "u/a").await.state() == State::Fresh
    })
    .await
    .unwrap();
    assert_eq!(
        (text(&get(node, "u/a").await), origin.calls()),
        ("u/a#2", 2)
    );
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hanging_upstream_serves_stale_and_fails_misses() {
    let origin = counting_origin().await;
    let (cluster, nodes) = start(behind(&origin, 3, "")).await;
    let node = &nodes[0];
    assert_eq!(get(node, "u/a").await.state(), State::Fresh);
    origin.respond(Behaviour::Hang);
    cluster.clock.advance(Duration::from_secs(60 + 600));
    // A heartbeat from before the clock was moved may still be on its way.
    until("the follower sees the new time", async || {
        get(node, "u/a").await.state() == State::StaleOnError
    })
    .await
    .unwrap();

    let mut hurried = Request::new(v1::GetRequest {
        key: "u/other".into(),
        ..Default::default()
    });
    // Half of the default `hard_timeout`.
    hurried.set_timeout(Duration::from_secs(2));
    let mut client = node.client_without_timer();
    let (patient, hurried) = tokio::join!(
        node.get("u/new", Consistency::Local, &[]),
        client.get(hurried)
    );
    let (code, reason, metadata) = details(&patient.unwrap_err());
    let class = metadata.get("class").map(String::as_str);
    assert_eq!(
        (code, reason.as_str(), class),
        (Code::Unavailable, reason::UPSTREAM_FAILED, Some("TIMEOUT"))
    );
    let (code, reason, _) = details(&hurried.unwrap_err());
    assert_eq!(
        (code, reason.as_str()),
        (Code::DeadlineExceeded, reason::DEADLINE)
    );
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inspect_reports_details_without_fetching() {
    let origin = counting_origin().await;
    let (cluster, nodes) = start(behind(&origin, 1, "")).await;
    let node = &nodes[0];
    let inspect = |key: &str| {
        let request = v1::InspectRequest {
            key: key.to_owned().into(),
            ..Default::default()
        };
        async move { node.client().inspect(request).await.unwrap().into_inner() }
    };
    let nothing = inspect("u/a").await;
    assert_eq!(
        (
            nothing.answer.unwrap().state(),
            nothing.entry,
            nothing.policy.unwrap().captures
        ),
        (State::Miss, None, vec!["a".to_owned()])
    );
    assert_eq!(origin.calls(), 0);

    let tags = vec!["blue".to_owned()];
    node.client()
        .set(v1::SetRequest {
            tags: tags.clone(),
            ..set("u/a", "value")
        })
        .await
        .unwrap();
    let there = inspect("u/a").await;
    let entry = there.entry.unwrap();
    assert_eq!(
        (
            entry.origin(),
            entry.size_bytes,
            entry.tags,
            entry.in_memory
        ),
        (v1::Origin::Set, 5, tags, true)
    );
    assert!(entry.refresh_at.is_some() && there.answer.unwrap().value.is_none());
    delete(node, "u/a").await;
    assert!(inspect("u/a").await.tombstone_revision.is_some());
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_takes_any_request_and_names_the_leader() {
    let (cluster, nodes) = start(setup(3)).await;
    let leader = cluster.leader().await.unwrap();
    let leader_address = &cluster.addresses(leader).client.to_string();
    for n in 0..30 {
        let (writer, reader) = (&nodes[n % 3], &nodes[(n + 1) % 3]);
        let written = writer.client().set(set("k", &n.to_string())).await.unwrap();
        let named = written
            .metadata()
            .get(reason::LEADER_HEADER)
            .map(|leader| leader.to_str().unwrap().to_owned());
        assert_eq!(named.as_ref(), (n % 3 != leader).then_some(leader_address));
        // It saw the write, on any node, by its token and without.
        let written_token = written.into_inner().token;
        for (consistency, token) in [
            (Consistency::Session, &written_token[..]),
            (Consistency::Linearizable, &[][..]),
        ] {
            let read = reader.get("k", consistency, token).await.unwrap();
            assert_eq!(text(&read.answer.unwrap()), n.to_string());
            assert!(
                Token::decode(&read.token).unwrap().unwrap().revision(0)
                    >= Token::decode(&written_token).unwrap().unwrap().revision(0)
            );
        }
    }
    // What nobody has seen nobody can show, not even the leader that a follower asks.
    let follower = &nodes[(leader + 1) % 3];
    let mut ahead = Token::decode(&get_token(follower).await).unwrap().unwrap();
    ahead.see(0, u64::MAX);
    let (code, reason, metadata) = details(
        &follower
            .get("k", Consistency::Session, &ahead.encode())
            .await
            .unwrap_err(),
    );
    assert_eq!(
        (code, reason.as_str()),
        (Code::OutOfRange, reason::TOKEN_AHEAD)
    );
    assert_eq!(metadata.get("leader"), None, "the leader itself said so");
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_batch_honors_session_across_shards() {
    let (cluster, nodes) = start(setup(3).shards(3)).await;
    for round in 0..10 {
        let mut session = Token::default();
        let keys: Vec<String> = (0..12).map(|n| format!("k{n}")).collect();
        let value = round.to_string();
        for written in join_all(
            keys.iter()
                .map(|key| async { nodes[0].client().set(set(key, &value)).await.unwrap() }),
        )
        .await
        {
            session.merge(&Token::decode(&written.into_inner().token).unwrap().unwrap());
        }
        let request = v1::BatchGetRequest {
            keys: keys.iter().map(|key| key.clone().into()).collect(),
            token: session.encode(),
            ..Default::default()
        };
        for node in &nodes {
            let read = node
                .client()
                .batch_get(request.clone())
                .await
                .unwrap()
                .into_inner();
            for result in &read.results {
                let Some(KeyResult::Answer(answer)) = &result.result else {
                    panic!("{result:?}")
                };
                assert_eq!(text(answer), value);
            }
            let token = Token::decode(&read.token).unwrap().unwrap();
            assert!(
                (0..3).all(|shard| token.revision(shard) >= session.revision(shard)),
                "{token:?} {session:?}"
            );
        }
    }
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_loss_keeps_local_reads_and_rejects_writes() {
    let setup = Setup {
        place: Place::Processes,
        ..setup(3)
    };
    let (mut cluster, nodes) = start(setup).await;
    let written = nodes[0]
        .client()
        .set(set("k", "v"))
        .await
        .unwrap()
        .into_inner();
    // Each by itself: what one lacks that is asked with a token, the leader answers.
    for node in &nodes {
        let has_value = async || {
            let read = node.get("k", Consistency::Local, &[]).await.unwrap();
            read.answer.unwrap().value.is_some()
        };
        until("the node has the value", has_value).await.unwrap();
    }
    let leader = cluster.leader().await.unwrap();
    // The follower goes first, so that no election can succeed.
    for node in [(leader + 1) % 3, leader] {
        cluster.kill(node).unwrap();
    }
    let left = &nodes[(leader + 2) % 3];
    let is_leaderless = async || {
        let leaders = metric(left.0.admin, "holdfast_has_leader", &[]).await;
        leaders.unwrap() == 0.0
    };
    until("it has no leader", is_leaderless).await.unwrap();

    assert_eq!(
        text(
            &left
                .get("k", Consistency::Local, &[])
                .await
                .unwrap()
                .answer
                .unwrap()
        ),
        "v"
    );
    assert_eq!(
        text(
            &left
                .get("k", Consistency::Session, &written.token)
                .await
                .unwrap()
                .answer
                .unwrap()
        ),
        "v"
    );
    let hurried = |mut request: Request<_>| {
        request.set_timeout(Duration::from_millis(400));
        request
    };
    let (code, _, metadata) = details(
        &left
            .client_without_timer()
            .set(hurried(Request::new(set("k", "w"))))
            .await
            .unwrap_err(),
    );
    assert_eq!(
        (code, metadata["applied"].as_str()),
        (Code::Unavailable, "no")
    );
    let strict = v1::GetRequest {
        key: "k".into(),
        consistency: Consistency::Linearizable.into(),
        ..Default::default()
    };
    let mut strict = Request::new(strict);
    strict.set_timeout(Duration::from_millis(400));
    assert_eq!(
        details(&left.client_without_timer().get(strict).await.unwrap_err()).0,
        Code::Unavailable
    );
    let mut ahead = Token::decode(&written.token).unwrap().unwrap();
    ahead.see(0, u64::MAX);
    let status = left
        .get("k", Consistency::Session, &ahead.encode())
        .await
        .unwrap_err();
    assert_eq!(details(&status).0, Code::Unavailable);
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_misses_coalesce_and_keep_failure_class() {
    let origin = counting_origin().await;
    let (cluster, nodes) = start(behind(&origin, 3, "")).await;
    let readers = (0..60).map(|n| get(&nodes[n % 3], "u/a"));
    for answer in join_all(readers).await {
        assert_eq!((text(&answer), answer.state()), ("u/a#1", State::Fresh));
    }
    assert_eq!(origin.calls(), 1);
    origin.respond(Behaviour::status(403));
    for node in &nodes {
        let (code, _, metadata) = details(
            &node
                .get("u/new", Consistency::Unspecified, &[])
                .await
                .unwrap_err(),
        );
        assert_eq!(
            (
                code,
                metadata["class"].as_str(),
                metadata["status"].as_str()
            ),
            (Code::Unavailable, "STATUS", "403")
        );
    }
    cluster.stop().await.unwrap();
}
