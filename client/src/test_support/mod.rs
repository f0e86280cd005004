//! Scripted gRPC servers, and tests of routing and retries against them. Use them only for
//! responses that a real cluster cannot produce on demand; cluster behaviour is tested with
//! clusters.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt as _, stream::BoxStream};
use holdfast_proto::{
    Token, reason,
    v1::{self, cache_service_server::CacheServiceServer},
};
use parking_lot::Mutex;
use tonic::{Code, Request, Response, Status, Streaming, transport::server::TcpIncoming};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::{
    Applied, Client, Consistency, Error, Follow, builder::Builder, transport::retry::CallKind,
};

#[cfg(feature = "cli")]
pub(crate) mod operators;
mod outages;

/// How long a test waits for anything before it fails.
const PATIENCE: Duration = Duration::from_secs(20);

/// What a node does with the next call; with none left it answers well.
pub(crate) enum Step {
    Fail(Status),
    /// Answers well, and names the leader.
    Hint(String),
    Hang,
}

pub(crate) struct MockNode {
    address: String,
    script: Arc<Script>,
    server: tokio::task::JoinHandle<()>,
}

#[derive(Default)]
struct Script {
    steps: Mutex<VecDeque<Step>>,
    seen: Mutex<Vec<Seen>>,
    /// What every Get answers; a miss if not said.
    answer: Mutex<Option<v1::Answer>>,
    /// The messages of each page to come.
    pages: Mutex<VecDeque<Vec<v1::ScanResponse>>>,
    /// The revisions of what the next watch is told, before the node lets go of it.
    changes: Mutex<Vec<u64>>,
    #[cfg(feature = "cli")]
    operators: operators::Script,
}

/// A call as it arrived.
#[derive(Debug, Clone)]
struct Seen {
    request_id: Option<v1::RequestId>,
    token: Bytes,
    timeout: Option<String>,
}

#[derive(Clone)]
struct Service(Arc<Script>);

impl MockNode {
    pub(crate) async fn start(steps: impl IntoIterator<Item = Step>) -> Self {
        Self::serve(
            tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(),
            steps,
        )
    }

    fn serve(listener: tokio::net::TcpListener, steps: impl IntoIterator<Item = Step>) -> Self {
        let script = Arc::new(Script {
            steps: Mutex::new(steps.into_iter().collect()),
            ..Script::default()
        });
        let address = listener.local_addr().unwrap().to_string();
        let service = Service(script.clone());
        let server = tokio::spawn(async move {
            let server = tonic::transport::Server::builder()
                .add_service(CacheServiceServer::new(service.clone()));
            #[cfg(feature = "cli")]
            let server = operators::serve(server, service);
            server
                .serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true)))
                .await
                .unwrap();
        });
        Self {
            address,
            script,
            server,
        }
    }

    pub(crate) fn answer(&self, answer: v1::Answer) {
        *self.script.answer.lock() = Some(answer);
    }

    /// The messages of a further page.
    pub(crate) fn page(&self, messages: Vec<v1::ScanResponse>) {
        self.script.pages.lock().push_back(messages);
    }

    fn changes(&self, revisions: impl IntoIterator<Item = u64>) {
        *self.script.changes.lock() = revisions.into_iter().collect();
    }

    fn calls(&self) -> usize {
        self.script.seen.lock().len()
    }

    fn seen(&self) -> Vec<Seen> {
        self.script.seen.lock().clone()
    }
}

impl Drop for MockNode {
    fn drop(&mut self) {
        self.server.abort();
    }
}

impl Service {
    async fn step<M, R>(
        &self,
        request: &Request<M>,
        seen: Seen,
        answer: R,
    ) -> Result<Response<R>, Status> {
        let timeout = request
            .metadata()
            .get("grpc-timeout")
            .map(|value| value.to_str().unwrap().to_owned());
        self.0.seen.lock().push(Seen { timeout, ..seen });
        let step = self.0.steps.lock().pop_front();
        match step {
            None => Ok(Response::new(answer)),
            Some(Step::Fail(status)) => Err(status),
            Some(Step::Hint(leader)) => {
                let mut response = Response::new(answer);
                response
                    .metadata_mut()
                    .insert(reason::LEADER_HEADER, leader.parse().unwrap());
                Ok(response)
            }
            Some(Step::Hang) => std::future::pending().await,
        }
    }
}

fn seen(request_id: Option<v1::RequestId>, token: Bytes) -> Seen {
    Seen {
        request_id,
        token,
        timeout: None,
    }
}

pub(crate) fn token(revision: u64) -> Token {
    let mut token = Token::new(1);
    token.see(0, revision);
    token
}

fn not_scripted<R>() -> Result<Response<R>, Status> {
    Err(Status::unimplemented("not scripted"))
}

#[tonic::async_trait]
impl v1::cache_service_server::CacheService for Service {
    async fn get(
        &self,
        request: Request<v1::GetRequest>,
    ) -> Result<Response<v1::GetResponse>, Status> {
        let seen = seen(None, request.get_ref().token.clone());
        let miss = || v1::Answer {
            state: v1::State::Miss as i32,
            ..Default::default()
        };
        let answer = self.0.answer.lock().clone().unwrap_or_else(miss);
        let response = v1::GetResponse {
            answer: Some(answer),
            replica: Some(v1::Replica::default()),
            token: token(1).encode(),
            lease: None,
        };
        self.step(&request, seen, response).await
    }

    async fn complete_lease(
        &self,
        request: Request<v1::CompleteLeaseRequest>,
    ) -> Result<Response<v1::CompleteLeaseResponse>, Status> {
        let seen = seen(request.get_ref().request_id.clone(), Bytes::new());
        let response = v1::CompleteLeaseResponse::default();
        self.step(&request, seen, response).await
    }

    async fn abandon_lease(
        &self,
        request: Request<v1::AbandonLeaseRequest>,
    ) -> Result<Response<v1::AbandonLeaseResponse>, Status> {
        let seen = seen(request.get_ref().request_id.clone(), Bytes::new());
        let response = v1::AbandonLeaseResponse::default();
        self.step(&request, seen, response).await
    }

    async fn set(
        &self,
        request: Request<v1::SetRequest>,
    ) -> Result<Response<v1::SetResponse>, Status> {
        let seen = seen(request.get_ref().request_id.clone(), Bytes::new());
        let response = v1::SetResponse {
            version: 7,
            replica: Some(v1::Replica::default()),
            token: token(7).encode(),
        };
        self.step(&request, seen, response).await
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteRequest>,
    ) -> Result<Response<v1::DeleteResponse>, Status> {
        let seen = seen(request.get_ref().request_id.clone(), Bytes::new());
        let response = v1::DeleteResponse {
            existed: true,
            replica: Some(v1::Replica::default()),
            token: token(8).encode(),
        };
        self.step(&request, seen, response).await
    }

    async fn batch_get(
        &self,
        _: Request<v1::BatchGetRequest>,
    ) -> Result<Response<v1::BatchGetResponse>, Status> {
        not_scripted()
    }

    async fn touch(
        &self,
        _: Request<v1::TouchRequest>,
    ) -> Result<Response<v1::TouchResponse>, Status> {
        not_scripted()
    }

    async fn invalidate(
        &self,
        _: Request<v1::InvalidateRequest>,
    ) -> Result<Response<v1::InvalidateResponse>, Status> {
        not_scripted()
    }

    async fn refresh(
        &self,
        _: Request<v1::RefreshRequest>,
    ) -> Result<Response<v1::RefreshResponse>, Status> {
        not_scripted()
    }

    async fn inspect(
        &self,
        _: Request<v1::InspectRequest>,
    ) -> Result<Response<v1::InspectResponse>, Status> {
        not_scripted()
    }

    type ScanStream = BoxStream<'static, Result<v1::ScanResponse, Status>>;

    async fn scan(
        &self,
        _: Request<v1::ScanRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        let messages = self.0.pages.lock().pop_front().unwrap_or_default();
        Ok(Response::new(Box::pin(futures::stream::iter(
            messages.into_iter().map(Ok),
        ))))
    }

    type ExchangeStream = BoxStream<'static, Result<v1::ExchangeResponse, Status>>;

    /// As a node of before: each call is seen by itself.
    async fn exchange(
        &self,
        _: Request<Streaming<v1::ExchangeRequest>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        not_scripted()
    }

    type WatchStream = BoxStream<'static, Result<v1::WatchResponse, Status>>;

    /// A message for each revision that the script has left, and then the end.
    async fn watch(
        &self,
        request: Request<v1::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let seen = seen(None, request.get_ref().token.clone());
        let messages: Vec<_> = std::mem::take(&mut *self.0.changes.lock())
            .into_iter()
            .map(|revision| {
                Ok(v1::WatchResponse {
                    events: vec![v1::WatchEvent {
                        revision,
                        ..Default::default()
                    }],
                    token: token(revision).encode(),
                    replica: Some(v1::Replica::default()),
                })
            })
            .collect();
        let messages: Self::WatchStream = Box::pin(futures::stream::iter(messages));
        self.step(&request, seen, messages).await
    }
}

fn out_of_range() -> Step {
    Step::Fail(Status::with_error_details(
        Code::OutOfRange,
        "words",
        ErrorDetails::with_error_info(reason::COMPACTED, reason::DOMAIN, HashMap::new()),
    ))
}

fn unavailable(why: &str, metadata: &[(&str, &str)]) -> Step {
    let metadata: HashMap<String, String> = metadata
        .iter()
        .map(|&(k, v)| (k.into(), v.into()))
        .collect();
    Step::Fail(Status::with_error_details(
        Code::Unavailable,
        "words",
        ErrorDetails::with_error_info(why, reason::DOMAIN, metadata),
    ))
}

fn no() -> Step {
    unavailable(reason::NO_LEADER, &[(reason::APPLIED, reason::APPLIED_NO)])
}

fn unknown() -> Step {
    unavailable(
        reason::NO_QUORUM,
        &[(reason::APPLIED, reason::APPLIED_UNKNOWN)],
    )
}

fn builder(nodes: &[&MockNode]) -> Builder {
    Client::builder()
        .endpoints(nodes.iter().map(|node| node.address.clone()))
        .follow(Follow::Leader)
}

pub(crate) fn client(nodes: &[&MockNode]) -> Client {
    builder(nodes).build().unwrap()
}

/// An address where nobody listens.
async fn nobody() -> String {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    // The socket never listens. It stays bound, so that no other test's server gets its port.
    let socket = Box::leak(Box::new(socket));
    socket.local_addr().unwrap().to_string()
}

/// A node that dies with its first request unanswered.
async fn breaks_off() -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let node = MockNode::start([Step::Hang]).await;
    tokio::spawn(async move {
        let (mut near, _) = listener.accept().await.unwrap();
        let mut far = tokio::net::TcpStream::connect(&node.address).await.unwrap();
        near.set_nodelay(true).unwrap();
        far.set_nodelay(true).unwrap();
        let request_arrived = async {
            while node.calls() == 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::select! {
            _ = tokio::io::copy_bidirectional(&mut near, &mut far) => {}
            () = request_arrived => {}
        }
    });
    address
}

#[tokio::test]
async fn a_write_without_request_id_is_not_sent_again_when_its_outcome_is_unknown() {
    let (a, b) = (
        MockNode::start([unknown()]).await,
        MockNode::start([]).await,
    );
    let error = builder(&[&a, &b])
        .request_ids(false)
        .build()
        .unwrap()
        .set("k", "v")
        .await
        .unwrap_err();
    assert_eq!(
        (error.applied(), error.reason()),
        (Applied::Unknown, reason::NO_QUORUM)
    );
    assert_eq!((a.calls(), b.calls()), (1, 0));
    assert_eq!(a.seen()[0].request_id, None);
}

#[tokio::test]
async fn a_write_without_request_id_is_sent_again_when_it_did_not_happen() {
    let (a, b) = (MockNode::start([no()]).await, MockNode::start([]).await);
    let stored = builder(&[&a, &b])
        .request_ids(false)
        .build()
        .unwrap()
        .set("k", "v")
        .await
        .unwrap();
    assert_eq!((stored.version, a.calls(), b.calls()), (7, 1, 1));
}

#[tokio::test]
async fn every_try_of_a_mutation_carries_the_same_request_id() {
    let a = MockNode::start([unknown(), no(), unknown()]).await;
    let client = client(&[&a]);
    client.delete("k").await.unwrap();
    let ids: Vec<_> = a
        .seen()
        .into_iter()
        .map(|seen| seen.request_id.unwrap())
        .collect();
    assert_eq!(ids.len(), 4);
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");

    client.set("k", "v").await.unwrap();
    let next = a.seen()[4].request_id.clone().unwrap();
    assert_eq!((next.seq, next.done_below), (2, 2));
    assert_eq!(next.client, ids[0].client);
}

#[tokio::test]
async fn once_unknown_a_mutation_is_never_reported_as_not_applied() {
    let a = MockNode::start([unknown(), no(), no()]).await;
    let error = builder(&[&a])
        .retries(2)
        .build()
        .unwrap()
        .set("k", "v")
        .await
        .unwrap_err();
    assert_eq!(
        (error.reason(), error.applied()),
        (reason::NO_LEADER, Applied::Unknown)
    );
    assert_eq!(a.calls(), 3);
}

#[tokio::test]
async fn lost_connection_retries_only_with_request_id() {
    let b = MockNode::start([]).await;
    let to = |address: String| {
        let builder = Client::builder().endpoints([address, b.address.clone()]);
        builder.follow(Follow::Leader)
    };
    let error = to(breaks_off().await)
        .request_ids(false)
        .build()
        .unwrap()
        .set("k", "v")
        .await
        .unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
    assert_eq!(
        (error.applied(), error.reason(), b.calls()),
        (Applied::Unknown, "CONNECTION", 0)
    );

    assert_eq!(
        to(breaks_off().await)
            .build()
            .unwrap()
            .set("k", "v")
            .await
            .unwrap()
            .version,
        7
    );
    assert_eq!(b.calls(), 1);
}

#[tokio::test]
async fn only_writes_follow_the_leader_hint() {
    let leader = MockNode::start([]).await;
    let a = MockNode::start([Step::Hint(leader.address.clone())]).await;
    let client = client(&[&a]);
    // Until the connection to an address that was only heard of stands, writes go on as before.
    let mut writes = 0;
    while leader.calls() == 0 {
        client.set("k", "v").await.unwrap();
        writes += 1;
        assert!(writes < 10_000, "no write ever went to the leader");
    }
    client.get("k").await.unwrap();
    assert_eq!((a.calls(), leader.calls()), (writes, 1));
}

#[tokio::test]
async fn a_client_that_does_not_follow_the_leader_stays_with_its_endpoints() {
    let leader = MockNode::start([]).await;
    let a = MockNode::start([Step::Hint(leader.address.clone())]).await;
    let client = builder(&[&a]).follow(Follow::Nobody).build().unwrap();
    for _ in 0..100 {
        client.set("k", "v").await.unwrap();
    }
    assert_eq!((a.calls(), leader.calls()), (100, 0));
}

/// An address whose packets vanish: a listener that accepts nobody and whose queue is full.
async fn black_hole() -> (String, Vec<tokio::net::TcpStream>) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(1).unwrap();
    let address = listener.local_addr().unwrap();
    let mut queued = Vec::new();
    let timeout = Duration::from_millis(200);
    while let Ok(connected) =
        tokio::time::timeout(timeout, tokio::net::TcpStream::connect(address)).await
    {
        queued.push(connected.unwrap());
        assert!(queued.len() < 100, "the queue never fills");
    }
    // The listener stays open for as long as the test runs.
    std::mem::forget(listener);
    (address.to_string(), queued)
}

#[tokio::test]
async fn blackholed_leader_does_not_stall_writes() {
    const CONNECT: Duration = Duration::from_secs(30);
    let (address, _queued) = black_hole().await;
    let a = MockNode::start([Step::Hint(address.clone()), Step::Hint(address)]).await;
    let client = builder(&[&a])
        .connect_timeout(CONNECT)
        .timeout(CONNECT)
        .build()
        .unwrap();
    let writes = async {
        for _ in 0..20 {
            client.set("k", "v").await.unwrap();
        }
    };
    tokio::time::timeout(CONNECT / 3, writes)
        .await
        .expect("a write waited for the connection to the leader");
    assert_eq!(a.calls(), 20);
}

#[tokio::test]
async fn next_call_skips_a_failed_node() {
    // It refuses connections until it listens.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let a = MockNode::start([]).await;
    let endpoints = [socket.local_addr().unwrap().to_string(), a.address.clone()];
    let builder = Client::builder().endpoints(endpoints).hedging(false);
    let client = builder.build().unwrap();
    client.get("k").await.unwrap();
    // Its first backoff is over, and it would answer a call that tried it first.
    tokio::time::sleep(Duration::from_millis(400)).await;
    let failed = MockNode::serve(socket.listen(8).unwrap(), []);
    client.get("k").await.unwrap();
    assert_eq!((failed.calls(), a.calls()), (0, 2));
}

#[tokio::test]
async fn sessions_share_request_ids_but_not_tokens() {
    let a = MockNode::start([]).await;
    let client = client(&[&a]);
    let (ada, bob) = (client.session(), client.session());
    ada.set("k", "v").await.unwrap();
    bob.get("k").await.unwrap();
    ada.get("k").await.unwrap();
    bob.set("k", "v").await.unwrap();
    let seen = a.seen();
    assert!(!ada.token().is_empty() && client.token().is_empty());
    assert_eq!(seen[1].token, Bytes::new(), "Bob has seen nothing");
    assert_ne!(seen[2].token, Bytes::new());
    let ids = [0, 3].map(|call| seen[call].request_id.clone().unwrap());
    assert_eq!(ids[0].client, ids[1].client);
    assert_eq!((ids[0].seq, ids[1].seq), (1, 2));

    let bob = bob.continue_session(&ada.export_session()).unwrap();
    assert!(client.continue_session("no token").is_err());
    bob.get("k").await.unwrap();
    assert_eq!(a.seen()[4].token, seen[2].token, "one that goes on");
}

#[tokio::test]
async fn refused_write_follows_leader_hint_immediately() {
    let leader = MockNode::start([]).await;
    let metadata = [
        (reason::APPLIED, reason::APPLIED_NO),
        (reason::LEADER, leader.address.as_str()),
    ];
    let a = MockNode::start([unavailable(reason::NO_LEADER, &metadata)]).await;
    let client = builder(&[&a]).retries(0).build().unwrap();
    client.set("k", "v").await.unwrap();
    assert_eq!((a.calls(), leader.calls()), (1, 1));
}

#[tokio::test]
async fn unreachable_leader_does_not_fail_writes() {
    let a = MockNode::start([Step::Hint(nobody().await)]).await;
    let client = client(&[&a]);
    client.set("k", "v").await.unwrap();
    client.set("k", "v").await.unwrap();
    assert_eq!(a.calls(), 2);
}

#[tokio::test]
async fn a_dead_first_endpoint_fails_over() {
    let b = MockNode::start([]).await;
    let client = Client::builder()
        .endpoints([nobody().await, b.address.clone()])
        .retries(0)
        .build()
        .unwrap();
    client.get("k").await.unwrap();
    client.set("k", "v").await.unwrap();
    assert_eq!(b.calls(), 2);
}

#[tokio::test]
async fn node_death_between_calls_fails_no_request() {
    let b = MockNode::start([]).await;
    let mortal = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let a = mortal.spawn(MockNode::start([])).await.unwrap();
    // Nor does a slow machine make it ask twice.
    let client = builder(&[&a, &b])
        .retries(0)
        .hedging(false)
        .build()
        .unwrap();
    client.get("k").await.unwrap();
    mortal.shutdown_background();
    client.set("k", "v").await.unwrap();
    client.get("k").await.unwrap();
    assert_eq!((a.calls(), b.calls()), (1, 2));
}

#[tokio::test]
async fn read_fails_over_and_demotes_silent_node() {
    let (a, b) = (
        MockNode::start([Step::Hang]).await,
        MockNode::start([]).await,
    );
    let client = builder(&[&a, &b])
        .hedging(false)
        .timeout(Duration::from_secs(6))
        .build()
        .unwrap();
    client.get("k").await.unwrap();
    client.get("k").await.unwrap();
    assert_eq!((a.calls(), b.calls()), (1, 2));
}

#[tokio::test]
async fn slow_read_is_hedged_to_another_node() {
    let silent = std::iter::repeat_with(|| Step::Hang).take(10);
    let (a, b) = (MockNode::start(silent).await, MockNode::start([]).await);
    let client = client(&[&a, &b]);
    for _ in 0..20 {
        // Without hedging, the first attempt would take half of the timeout.
        let read = client.get("k").timeout(10 * PATIENCE).into_future();
        let read = tokio::time::timeout(PATIENCE, read).await;
        read.expect("the read waited for the silent node").unwrap();
    }
    assert!((1..10).contains(&a.calls()), "{} calls", a.calls());
    assert_eq!(b.calls(), 20);
}

#[cfg(feature = "cli")]
#[tokio::test]
async fn client_discovers_members_and_reads_the_nearest() {
    let (asked, near) = (MockNode::start([]).await, MockNode::start([]).await);
    let member = |name: &str, region: &str, node: &MockNode| v1::Member {
        name: name.into(),
        region: region.into(),
        client_address: node.address.clone(),
        ..Default::default()
    };
    asked.members(vec![member("a", "us", &asked), member("b", "eu", &near)]);
    let client = builder(&[&asked]).follow(Follow::Members).region("eu");
    let client = client.build().unwrap();
    let mut reads = 0;
    while near.calls() == 0 {
        client.get("k").await.unwrap();
        reads += 1;
        assert!(reads < 100_000, "no read ever went to the nearest");
    }
    let names: Vec<_> = client
        .members()
        .into_iter()
        .map(|member| member.name)
        .collect();
    assert_eq!(names, ["a", "b"]);
    let before = asked.calls();
    client.get("k").await.unwrap();
    assert_eq!((asked.calls(), near.calls()), (before, 2));
}

#[tokio::test]
async fn read_fails_over_from_an_unavailable_node() {
    let (a, b) = (
        MockNode::start([unavailable(reason::NOT_READY, &[])]).await,
        MockNode::start([]).await,
    );
    let client = builder(&[&a, &b]).retries(0).build().unwrap();
    client.get("k").await.unwrap();
    client.get("k").await.unwrap();
    assert_eq!(
        (a.calls(), b.calls()),
        (1, 2),
        "the last good node is asked first"
    );
}

#[tokio::test]
async fn a_permanent_error_is_not_tried_again() {
    let details = ErrorDetails::with_error_info(
        reason::INVALID_FIELD,
        reason::DOMAIN,
        HashMap::from([("field".into(), "key".into())]),
    );
    let fail = Step::Fail(Status::with_error_details(
        Code::InvalidArgument,
        "the key is empty",
        details,
    ));
    let (a, b) = (MockNode::start([fail]).await, MockNode::start([]).await);
    let error = client(&[&a, &b]).get("").await.unwrap_err();
    assert_eq!(error.field(), Some("key"));
    assert_eq!((a.calls(), b.calls()), (1, 0));
}

#[tokio::test]
async fn exhausted_retries_report_the_server_error() {
    let a = MockNode::start(std::iter::repeat_with(no).take(10)).await;
    let client = Client::builder()
        .endpoints([a.address.clone(), nobody().await])
        .retries(2)
        .build()
        .unwrap();
    let error = client.set("k", "v").await.unwrap_err();
    assert_eq!(
        (error.reason(), error.applied(), a.calls()),
        (reason::NO_LEADER, Applied::No, 3)
    );
}

#[tokio::test]
async fn each_attempt_sends_the_remaining_timeout() {
    let a = MockNode::start([no(), no()]).await;
    client(&[&a])
        .set("k", "v")
        .timeout(Duration::from_secs(60))
        .await
        .unwrap();
    let sent: Vec<u64> = a
        .seen()
        .iter()
        .map(|seen| {
            let timeout = seen.timeout.clone().unwrap();
            timeout
                .strip_suffix('u')
                .expect("between 0.1 s and 100 s it is in microseconds")
                .parse()
                .unwrap()
        })
        .collect();
    assert!(
        sent[0] <= 60_000_000 && sent[0] > sent[1] && sent[1] > sent[2],
        "{sent:?}"
    );
}

#[tokio::test]
async fn timeout_after_send_leaves_write_unknown() {
    let a = MockNode::start([Step::Hang]).await;
    let client = client(&[&a]);
    let routes = &client.shared.routes;
    for node in routes.entrants(CallKind::Read.into(), None, &[], false) {
        node.connected(PATIENCE).await.unwrap();
    }
    let error = client
        .set("k", "v")
        .timeout(Duration::from_millis(100))
        .await
        .unwrap_err();
    assert!(matches!(error, Error::Deadline { .. }), "{error:?}");
    assert_eq!(error.applied(), Applied::Unknown);
}

#[tokio::test]
async fn timed_out_retry_reports_the_previous_error() {
    let a = MockNode::start([unavailable(reason::NO_LEADER, &[]), Step::Hang]).await;
    let error = client(&[&a])
        .get("k")
        .timeout(Duration::from_secs(3))
        .await
        .unwrap_err();
    assert_eq!((error.reason(), a.calls()), (reason::NO_LEADER, 2));
}

#[tokio::test]
async fn unconnected_write_is_not_applied() {
    let client = Client::builder()
        .endpoints([nobody().await])
        .retries(1)
        .build()
        .unwrap();
    let error = client.set("k", "v").await.unwrap_err();
    assert!(matches!(error, Error::Connect { .. }), "{error:?}");
    assert_eq!(error.applied(), Applied::No);
    assert!(error.to_string().contains("refused"), "{error}");
}

#[tokio::test]
async fn session_read_sends_the_write_token() {
    let a = MockNode::start([]).await;
    let client = client(&[&a]);
    client.set("k", "v").await.unwrap();
    client.get("k").await.unwrap();
    client
        .get("k")
        .consistency(Consistency::Local)
        .await
        .unwrap();
    assert_eq!(Token::decode(&a.seen()[1].token), Ok(Some(token(7))));
    assert!(a.seen()[2].token.is_empty());
    assert_eq!(
        client.token(),
        token(7),
        "an answer that saw less takes nothing away"
    );
}

#[tokio::test]
async fn old_epoch_token_is_dropped_after_error() {
    let details =
        ErrorDetails::with_error_info(reason::TOKEN_EPOCH, reason::DOMAIN, HashMap::new());
    let a = MockNode::start([Step::Fail(Status::with_error_details(
        Code::FailedPrecondition,
        "",
        details,
    ))])
    .await;
    let client = client(&[&a]);
    client.see(&token(9));
    assert!(matches!(
        client.get("k").await,
        Err(Error::TokenEpoch { .. })
    ));
    client.get("k").await.unwrap();
    assert!(a.seen()[1].token.is_empty());
}

#[tokio::test]
async fn a_page_is_whole_or_an_error() {
    let entry = |key: &'static str| v1::ScanEntry {
        key: key.into(),
        answer: Some(v1::Answer::default()),
        entry: None,
    };
    let first = v1::ScanResponse {
        entries: vec![entry("a"), entry("b")],
        ..Default::default()
    };
    let last = v1::ScanResponse {
        entries: vec![entry("c")],
        next_cursor: "next".into(),
        replica: Some(v1::Replica::default()),
        token: token(3).encode(),
    };
    let a = MockNode::start([]).await;
    let client = client(&[&a]);

    a.page(vec![first.clone(), last]);
    let page = client.scan().prefix("").await.unwrap();
    let keys: Vec<_> = page.entries.iter().map(|entry| entry.key.clone()).collect();
    assert_eq!(
        (keys, page.next_cursor),
        (
            vec!["a".into(), "b".into(), "c".into()],
            Some("next".into())
        )
    );
    assert_eq!(client.token(), token(3));

    a.page(vec![first]);
    assert!(matches!(client.scan().await, Err(Error::Internal { .. })));
}

#[tokio::test]
async fn scan_stream_follows_pages_and_keeps_cursor() {
    use futures::{StreamExt as _, TryStreamExt as _};

    let page = |key: &'static str, next_cursor: &'static str| {
        vec![v1::ScanResponse {
            entries: vec![v1::ScanEntry {
                key: key.into(),
                answer: Some(v1::Answer::default()),
                entry: None,
            }],
            next_cursor: next_cursor.into(),
            replica: Some(v1::Replica::default()),
            token: token(3).encode(),
        }]
    };
    let a = MockNode::start([]).await;
    let client = client(&[&a]);

    a.page(page("a", "2"));
    a.page(page("b", "3"));
    a.page(page("c", ""));
    let mut stream = client.scan().stream();
    let keys: Vec<_> = (&mut stream)
        .map_ok(|entry| entry.key)
        .try_collect()
        .await
        .unwrap();
    assert_eq!(
        (keys, stream.cursor()),
        (vec!["a".into(), "b".into(), "c".into()], None)
    );

    // The third page fails.
    a.page(page("a", "2"));
    a.page(page("b", "3"));
    let mut stream = client.scan().stream();
    let read: Vec<_> = (&mut stream).map(|entry| entry.is_ok()).collect().await;
    assert_eq!(read, [true, true, false]);
    assert_eq!(stream.cursor(), Some(&"3".into()));
}

#[tokio::test]
async fn watch_resumes_on_another_node() {
    let (a, b, c) = (
        MockNode::start([]).await,
        MockNode::start([out_of_range()]).await,
        MockNode::start([]).await,
    );
    a.changes([3, 4]);
    c.changes([5]);
    let client = client(&[&a, &b, &c]);
    let mut watch = client.watch("k").after(token(2)).stream();
    for revision in 3..=4 {
        let watched = watch.next().await.unwrap().unwrap();
        assert_eq!(watched.events[0].revision, revision);
        assert_eq!(watched.token, Some(token(revision)));
    }
    // The first one has nothing more to tell, the second one does not know that far back.
    drop(a);
    let watched = watch.next().await.unwrap().unwrap();
    assert_eq!(watched.events[0].revision, 5);
    assert_eq!(
        (b.calls(), c.seen()[0].token.clone()),
        (1, token(4).encode())
    );
    assert_eq!(client.token(), token(5), "reads see what was told");
}

#[tokio::test]
async fn watch_fails_when_every_node_has_compacted() {
    let (a, b) = (
        MockNode::start([out_of_range()]).await,
        MockNode::start([out_of_range()]).await,
    );
    let mut watch = client(&[&a, &b]).watch("k").after(token(1)).stream();
    let error = watch.next().await.unwrap().unwrap_err();
    assert!(matches!(error, Error::OutOfRange { .. }), "{error:?}");
    assert_eq!(
        (error.reason(), error.is_retryable()),
        (reason::COMPACTED, false)
    );
    assert_eq!((a.calls(), b.calls()), (1, 1));
    assert!(watch.next().await.is_none());
}
