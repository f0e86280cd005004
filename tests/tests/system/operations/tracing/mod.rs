//! A caller's trace propagates through the receiving node, the leader's log and the upstream, and
//! is exported to the collector.

mod exporters;

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddr, TcpListener},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, ensure};
use futures::{StreamExt as _, future::try_join_all};
use holdfast_proto::v1::{self, cache_service_client::CacheServiceClient};
use holdfast_tests::{
    cluster::{Cluster, free_port_and, free_ports, until},
    origin::{Behaviour, Origin},
    speed,
    web::Web,
};
use opentelemetry_proto::tonic::{
    collector::trace::v1::{
        ExportTraceServiceRequest, ExportTraceServiceResponse,
        trace_service_server::{TraceService, TraceServiceServer},
    },
    common::v1::{KeyValue, any_value},
    trace::v1::{ResourceSpans, Span, span::SpanKind, status::StatusCode},
};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::task::JoinHandle;
use tonic::{Request, Response, Status, transport::Server};
use tracing::info;

use crate::processes;

/// The caller's own span, the parent of all.
const CALLER: &str = "b7ad6b7169203331";
const GET: &str = "0af7651916cd43dd8448eb211c80319c";
const SET: &str = "1bf7651916cd43dd8448eb211c80319d";
const UNSAMPLED: &str = "2cf7651916cd43dd8448eb211c80319e";
const FAILED: &str = "3df7651916cd43dd8448eb211c80319f";

const KEY: &str = "key-of-nobodys-business";
const VALUE: &str = "a-value-of-nobodys-business";
const FETCHED: &str = "a-fetched-value-of-nobodys-business";
const SECRET: &str = "a-secret-of-nobodys-business";

/// Takes spans as any collector of OTLP does, and keeps them.
struct Collector {
    address: SocketAddr,
    kept: Arc<Mutex<Vec<ResourceSpans>>>,
    serving: JoinHandle<Result<(), tonic::transport::Error>>,
}

struct SpanRecorder(Arc<Mutex<Vec<ResourceSpans>>>);

#[tonic::async_trait]
impl TraceService for SpanRecorder {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        self.0.lock().extend(request.into_inner().resource_spans);
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    async fn start() -> anyhow::Result<Self> {
        let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let kept = Arc::new(Mutex::default());
        let server =
            Server::builder().add_service(TraceServiceServer::new(SpanRecorder(kept.clone())));
        let accepted = tokio_stream::wrappers::TcpListenerStream::new(listener).boxed();
        let serving = tokio::spawn(server.serve_with_incoming(accepted));
        Ok(Self {
            address,
            kept,
            serving,
        })
    }

    /// Of all traces, from all nodes.
    fn all(&self) -> Vec<Span> {
        let kept = self.kept.lock();
        let spans = kept.iter().flat_map(|spans| &spans.scope_spans);
        spans.flat_map(|scope| scope.spans.clone()).collect()
    }

    /// The spans of one trace that one node sent.
    fn spans(&self, trace: &str, node: &str) -> Vec<Span> {
        let kept = self.kept.lock();
        let of_node = kept.iter().filter(|spans| {
            spans
                .resource
                .as_ref()
                .is_some_and(|of| attribute(&of.attributes, "service.instance.id") == node)
        });
        let spans = of_node
            .flat_map(|spans| &spans.scope_spans)
            .flat_map(|scope| &scope.spans);
        spans
            .filter(|span| hex(&span.trace_id) == trace)
            .cloned()
            .collect()
    }

    /// A span of one trace that one node sent, once it is there.
    async fn span(&self, trace: &str, node: &str, name: &str) -> anyhow::Result<Span> {
        let mut found = None;
        let is_there = async || {
            let mut spans = self.spans(trace, node).into_iter();
            found = spans.find(|span| span.name == name);
            found.is_some()
        };
        let waited = until(&format!("{node} sends a span `{name}`"), is_there).await;
        waited.with_context(|| {
            let sent = self.spans(trace, node).into_iter().map(|span| span.name);
            format!("it sent {:?}", sent.collect::<Vec<_>>())
        })?;
        found.context("no span")
    }

    /// The same, of a part of what another span is about.
    async fn part(&self, whole: &Span, node: &str, name: &str) -> anyhow::Result<Span> {
        let part = self.span(&hex(&whole.trace_id), node, name).await?;
        ensure!(
            part.parent_span_id == whole.span_id,
            "{whole:?} is not the parent of {part:?}"
        );
        Ok(part)
    }

    /// Everything, byte for byte.
    fn bytes(&self) -> Vec<u8> {
        self.kept
            .lock()
            .iter()
            .flat_map(|spans| spans.encode_to_vec())
            .collect()
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

/// Empty if there is none.
fn attribute<'a>(attributes: &'a [KeyValue], key: &str) -> &'a str {
    let found = attributes
        .iter()
        .find(|attribute| attribute.key == key)
        .and_then(|attribute| attribute.value.as_ref()?.value.as_ref());
    match found {
        Some(any_value::Value::StringValue(text)) => text,
        _ => "",
    }
}

fn hex(id: &[u8]) -> String {
    id.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A request inside a trace.
fn traced<T>(message: T, trace: &str, flags: &str) -> anyhow::Result<Request<T>> {
    let mut request = Request::new(message);
    request.metadata_mut().insert(
        "traceparent",
        format!("00-{trace}-{CALLER}-{flags}").parse()?,
    );
    request.set_timeout(Duration::from_secs(10));
    Ok(request)
}

fn get(key: &str) -> v1::GetRequest {
    v1::GetRequest {
        key: format!("user/{key}").into(),
        ..Default::default()
    }
}

/// Starts every node as one that sends its spans to a collector, under its own name.
async fn start(
    cluster: &mut Cluster,
    collector: SocketAddr,
    variables: &[&str],
) -> anyhow::Result<()> {
    for node in 0..cluster.len() {
        let endpoint = format!("OTEL_EXPORTER_OTLP_ENDPOINT=http://{collector}");
        // Spans are found by this attribute, so the node must decode it.
        let name = format!(
            "OTEL_RESOURCE_ATTRIBUTES=service%2Einstance.id={}",
            cluster.name(node)
        );
        let sends = ["env", &endpoint, &name, "OTEL_BSP_SCHEDULE_DELAY=50"];
        cluster
            .start_with(node, &[&sends[..], variables].concat())
            .await?;
    }
    cluster.settle().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxied_request_has_an_http_span() -> anyhow::Result<()> {
    let collector = Collector::start().await?;
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text(FETCHED));
    let listen = free_ports(1)?[0];
    let extra = format!(
        "upstreams: {{api: {{http: {{url: '{}'}}}}}}\nproxies: {{api: {{listen: '{listen}', upstream: api, allow_writes: true}}}}",
        origin.url("/"),
    );
    let mut cluster = processes().nodes(1, 1).extra(extra).configure()?;
    start(&mut cluster, collector.address, &[]).await?;
    for (method, trace) in [("GET", GET), ("POST", SET)] {
        let caller = Web::new(listen).with("traceparent", &format!("00-{trace}-{CALLER}-01"));
        ensure!(caller.send(method.parse()?, "/a", "").await?.status() == 200);
        let name = format!("{method} api");
        let span = collector.span(trace, cluster.name(0), &name).await?;
        assert_eq!(attribute(&span.attributes, "http.request.method"), method);
        let has = |start| {
            span.attributes
                .iter()
                .any(|pair| pair.key.starts_with(start))
        };
        ensure!(has("http.response.status_code") && !has("rpc."), "{span:?}");
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn trace_spans_follower_leader_and_upstream() -> anyhow::Result<()> {
    let collector = Collector::start().await?;
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text(FETCHED));
    origin.respond_at(&format!("/users/broken-{KEY}"), Behaviour::status(500));
    let secrets = tempfile::tempdir()?;
    let file = secrets.path().join("token");
    std::fs::write(&file, SECRET)?;
    let extra = format!(
        "secrets: {{token: {{file: \"{}\"}}}}\nupstreams: {{users: {{http: {{url: \"{}\", headers: {{authorization: \"Bearer ${{secret:token}}\"}}}}}}}}\npolicies: [{{match: \"user/*\", upstream: users, ttl: 1h}}]\nlogging: {{requests: on, redact_keys: true}}",
        file.display(),
        origin.url("/users/{1}"),
    );
    let mut cluster = processes().extra(extra).configure()?;
    let only_what_callers_record = ["OTEL_TRACES_SAMPLER=parentbased_always_off"];
    start(&mut cluster, collector.address, &only_what_callers_record).await?;
    let leader = cluster.leader_of(&[0, 1, 2]).await?;
    let follower = (leader + 1) % 3;
    let terms = cluster.terms().await?;
    let mut cache = CacheServiceClient::new(cluster.channel(follower));
    let follower_log = cluster.log_file(follower);
    let (leader, follower) = (cluster.name(leader), cluster.name(follower));

    info!("--- a trace that its caller does not record goes on, and is not recorded here");
    let answer = cache
        .get(traced(get("unsampled"), UNSAMPLED, "00")?)
        .await?;
    ensure!(answer.into_inner().answer.context("no answer")?.value() == FETCHED.as_bytes());
    let received = passed_on(&origin)?;
    ensure!(
        received.starts_with(&format!("00-{UNSAMPLED}-")) && received.ends_with("-00"),
        "{received}"
    );

    info!("--- a miss at a follower, which the leader fetches");
    let answer = cache.get(traced(get(KEY), GET, "01")?).await?;
    ensure!(answer.into_inner().answer.context("no answer")?.value() == FETCHED.as_bytes());
    let request_span = collector
        .span(GET, follower, "holdfast.v1.CacheService/Get")
        .await?;
    ensure!(
        hex(&request_span.parent_span_id) == CALLER,
        "the caller's span is not the parent of {request_span:?}"
    );
    for (name, value) in [
        ("rpc.system.name", "grpc"),
        ("rpc.method", "holdfast.v1.CacheService/Get"),
        ("rpc.response.status_code", "OK"),
        ("holdfast.state", "FRESH"),
    ] {
        let found = attribute(&request_span.attributes, name);
        ensure!(found == value, "{name} is `{found}`");
    }
    let missed = collector.part(&request_span, follower, "miss").await?;
    let taken = collector.part(&missed, leader, "refresh.question").await?;
    let flight = collector.part(&taken, leader, "refresh.fetch").await?;
    let call = collector.part(&flight, leader, "GET").await?;
    ensure!(
        attribute(&call.attributes, "holdfast.upstream") == "users",
        "{call:?}"
    );
    collector.part(&flight, leader, "raft.propose").await?;
    let received = passed_on(&origin)?;
    ensure!(
        received == format!("00-{GET}-{}-01", hex(&call.span_id)),
        "the upstream received `{received}` of {call:?}"
    );
    cluster.check_calls(origin.calls(), 2, terms).await?;

    info!("--- a write at a follower, which the leader proposes");
    let set = v1::SetRequest {
        key: KEY.into(),
        value: VALUE.into(),
        ..Default::default()
    };
    cache.set(traced(set, SET, "01")?).await?;
    let request_span = collector
        .span(SET, follower, "holdfast.v1.CacheService/Set")
        .await?;
    ensure!(
        hex(&request_span.parent_span_id) == CALLER,
        "the caller's span is not the parent of {request_span:?}"
    );
    let commit = collector.part(&request_span, follower, "commit").await?;
    let taken = collector
        .part(&commit, leader, "holdfast.peer.v1.ReplicaService/Propose")
        .await?;
    let propose = collector.part(&taken, leader, "raft.propose").await?;
    for step in ["raft.sync", "raft.replicate", "raft.apply"] {
        let step = collector.part(&propose, leader, step).await?;
        ensure!(
            step.start_time_unix_nano >= propose.start_time_unix_nano
                && step.end_time_unix_nano <= propose.end_time_unix_nano,
            "{step:?} is not a part of {propose:?}"
        );
    }

    info!("--- the log names what was waited for as the trace does");
    for trace in [GET, SET] {
        let log = std::fs::read_to_string(&follower_log)?;
        let line = log.lines().find(|line| line.contains(trace));
        let line: serde_json::Value = serde_json::from_str(line.context("no line")?)?;
        ensure!(line["trace_id"] == trace && line["code"] == "OK", "{line}");
        let logged = line["waited"].as_str().context("what it waited for")?;
        let logged = logged.split(", ").filter_map(|wait| wait.split(' ').next());
        let spans = collector.spans(trace, follower);
        let waits = spans
            .iter()
            .filter(|span| span.kind() == SpanKind::Internal);
        let waits: BTreeSet<_> = waits.map(|span| span.name.as_str()).collect();
        ensure!(
            logged.collect::<BTreeSet<_>>() == waits,
            "{line}: {waits:?}"
        );
    }

    info!("--- a fetch that fails says so, and not of which key");
    let failed = cache.get(traced(get(&format!("broken-{KEY}")), FAILED, "01")?);
    ensure!(failed.await.is_err());
    let request_span = collector
        .span(FAILED, follower, "holdfast.v1.CacheService/Get")
        .await?;
    let call = collector.span(FAILED, leader, "GET").await?;
    for (span, error) in [(request_span, "UNAVAILABLE"), (call, "status 500")] {
        ensure!(
            attribute(&span.attributes, "error.type") == error
                && span
                    .status
                    .as_ref()
                    .is_some_and(|status| status.code() == StatusCode::Error),
            "{span:?}"
        );
    }

    info!("--- what the collector has seen of what was asked");
    for node in 0..3 {
        ensure!(cluster.stop_node(node).await? == Some(0));
        ensure!(
            collector
                .spans(UNSAMPLED, &format!("node-{}", node + 1))
                .is_empty(),
            "spans of a trace that nobody records"
        );
    }
    let ours = [GET, SET, FAILED];
    for span in collector.all() {
        // Whatever a node does by itself is nobody's trace.
        ensure!(ours.contains(&hex(&span.trace_id).as_str()), "{span:?}");
    }
    let seen = collector.bytes();
    let shows = |text: &str| {
        seen.windows(text.len())
            .any(|bytes| bytes == text.as_bytes())
    };
    ensure!(
        shows("holdfastd") && shows("a fetch failed"),
        "the search finds nothing"
    );
    for hidden in [KEY, VALUE, FETCHED, SECRET] {
        ensure!(!shows(hidden), "`{hidden}` is in a span");
    }
    Ok(())
}

/// One entry of the log serves many writes: its steps are in the trace of one, and linked with all.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_steps_of_a_shared_commit_are_linked_with_each_write() -> anyhow::Result<()> {
    const AT_ONCE: u32 = 64;
    let collector = Collector::start().await?;
    let mut cluster = processes().nodes(1, 1).configure()?;
    start(&mut cluster, collector.address, &[]).await?;
    cluster.leader().await?;
    let cache = CacheServiceClient::new(cluster.channel(0));

    info!("--- writes without a trace, each of which begins one");
    let mut shared = None;
    until("a commit that serves many writes", async || {
        let writes = (0..AT_ONCE).map(|key| {
            let mut cache = cache.clone();
            let set = v1::SetRequest {
                key: format!("key-{key}").into(),
                value: VALUE.into(),
                ..Default::default()
            };
            async move { cache.set(set).await }
        });
        try_join_all(writes).await.expect("every write succeeds");
        let mut proposed = collector.all().into_iter();
        shared = proposed.find(|span| span.name == "raft.propose" && !span.links.is_empty());
        shared.is_some()
    })
    .await?;
    let shared = shared.context("no commit")?;
    let is_linked = |with: &Span, span: &Span| {
        let mut links = span.links.iter();
        links.any(|link| (&link.trace_id, &link.span_id) == (&with.trace_id, &with.span_id))
    };
    until("each of the writes leads to its commit", async || {
        let spans = collector.all();
        let writes = spans.iter().filter(|write| is_linked(write, &shared));
        let linked = writes.filter(|write| write.name == "commit" && is_linked(&shared, write));
        linked.count() == shared.links.len()
    })
    .await?;
    cluster.stop().await
}

/// What the upstream was told last of the trace that it is called in.
fn passed_on(origin: &Origin) -> anyhow::Result<String> {
    let request = origin.last_request().context("no call")?;
    Ok(request
        .headers
        .get("traceparent")
        .context("the upstream received no `traceparent`")?
        .to_str()?
        .to_owned())
}

/// Whoever looks is not to be needed: reads, writes and a stop go on as if nobody did.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unavailable_collector_does_not_affect_the_node() -> anyhow::Result<()> {
    // One takes connections and says nothing, the other's port is nobody's.
    let hangs = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let away = free_port_and(&[])?;
    for collector in [hangs.local_addr()?, away] {
        let mut cluster = processes().nodes(1, 1).configure()?;
        start(&mut cluster, collector, &[]).await?;
        cluster.leader().await?;
        let mut cache = CacheServiceClient::new(cluster.channel(0));
        for _ in 0..100 {
            let set = v1::SetRequest {
                key: KEY.into(),
                value: VALUE.into(),
                ..Default::default()
            };
            cache.set(traced(set, SET, "01")?).await?;
            let get = v1::GetRequest {
                key: KEY.into(),
                ..Default::default()
            };
            let answer = cache
                .get(traced(get, GET, "01")?)
                .await?
                .into_inner()
                .answer
                .context("no answer")?;
            ensure!(
                answer.value.as_deref() == Some(VALUE.as_bytes()),
                "{answer:?}"
            );
        }
        let limit = speed::limit(Duration::from_secs(10));
        let code = tokio::time::timeout(limit, cluster.stop_node(0))
            .await
            .with_context(|| format!("the node has not stopped within {limit:?}"))??;
        ensure!(
            code == Some(0),
            "it exited with {code:?}: {}",
            cluster.log_of(0)
        );
    }
    Ok(())
}
