//! Propagates W3C Trace Context from clients to peers and upstreams.
//!
//! ```text
//! client ─► this node ─► the leader ─► the upstream      each hop receives its parent span
//! ```
//! A trace is propagated even if this node does not record it, and then creates no spans. Upstreams
//! receive only the trace's ids. Keys, values and credentials never enter a trace.

use std::sync::OnceLock;

use futures::future::Either;
use holdfast_raft::task::request_span;
use http::{HeaderMap, HeaderName, HeaderValue};
use opentelemetry::{
    Context,
    propagation::{Extractor, Injector, TextMapPropagator},
    trace::TraceContextExt as _,
};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use tokio::task::futures::TaskLocalFuture;
use tonic::metadata::{MetadataKey, MetadataMap};
use tracing::{Instrument as _, Span, instrument::Instrumented};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

use crate::sampling::{Sampling, TraceParent};

/// A longer value in a message is ignored: parsing can allocate 16 times its size.
const TRACEPARENT_BYTES_MAX: usize = 512;

static TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
/// Vendor-specific trace data (§3.3).
static TRACE_STATE: HeaderName = HeaderName::from_static("tracestate");

/// Process-wide, like the span subscriber. Unset if spans are not exported.
pub(crate) static SAMPLING: OnceLock<Sampling> = OnceLock::new();

tokio::task_local! {
    /// The caller's `traceparent`, while its trace is not recorded here.
    static PASSED_ON: HeaderValue;
}

/// The trace context of a unit of work.
#[derive(Debug, Clone)]
pub enum Trace {
    /// Not part of a trace.
    Outside,
    /// Not recorded here. The caller's `traceparent` is forwarded.
    PassedOn(HeaderValue),
    Recorded(Span),
}

/// A future that runs in a trace context.
pub type Within<F> = Either<Instrumented<F>, TaskLocalFuture<HeaderValue, F>>;

impl Trace {
    /// Returns the context of a client request. A request without a trace may start one.
    pub fn of_client(headers: &HeaderMap, span: impl FnOnce() -> Span) -> Self {
        let incoming = || headers.get(&TRACEPARENT).and_then(TraceParent::of);
        let is_recorded = SAMPLING
            .get()
            .is_some_and(|sampling| sampling.takes(incoming()));
        Self::begin(headers, is_recorded, span)
    }

    /// Like `of_client`, for a call on a stream, which carries `traceparent` as a field.
    pub fn of_call(traceparent: &str, span: impl FnOnce() -> Span) -> Self {
        if traceparent.is_empty() && SAMPLING.get().is_none() {
            return Self::Outside;
        }
        Self::of_client(&headers_of(traceparent), span)
    }

    /// Returns the context of a peer request, which is recorded if the peer records it.
    pub fn of_peer(headers: &HeaderMap, span: impl FnOnce() -> Span) -> Self {
        let incoming = headers.get(&TRACEPARENT).and_then(TraceParent::of);
        let is_recorded =
            incoming.is_some_and(|incoming| incoming.is_recorded) && SAMPLING.get().is_some();
        Self::begin(headers, is_recorded, span)
    }

    fn begin(headers: &HeaderMap, is_recorded: bool, span: impl FnOnce() -> Span) -> Self {
        if is_recorded {
            let span = span();
            // Fails only without an OpenTelemetry layer, and then there is no trace to continue.
            let _ = span.set_parent(extract(headers));
            return Self::Recorded(span);
        }
        let parent = headers.get(&TRACEPARENT).cloned();
        parent.map_or(Self::Outside, Self::PassedOn)
    }

    /// Returns the current context.
    pub fn here() -> Self {
        let span = request_span();
        if !span.is_none() {
            return Self::Recorded(span);
        }
        let passed_on = PASSED_ON.try_with(HeaderValue::clone);
        passed_on.map_or(Self::Outside, Self::PassedOn)
    }

    /// Returns the context for a sub-task, with its own span if the trace is recorded.
    pub fn of_part(span: impl FnOnce() -> Span) -> Self {
        match Self::here() {
            Self::Recorded(_) => Self::Recorded(span()),
            elsewhere => elsewhere,
        }
    }

    /// Returns the span if the trace is recorded on this node.
    pub fn span(&self) -> Option<&Span> {
        match self {
            Self::Recorded(span) => Some(span),
            Self::Outside | Self::PassedOn(_) => None,
        }
    }

    pub fn within<F: Future>(self, work: F) -> Within<F> {
        match self {
            Self::Outside => Either::Left(work.instrument(Span::none())),
            Self::Recorded(span) => Either::Left(work.instrument(span)),
            Self::PassedOn(parent) => Either::Right(PASSED_ON.scope(parent, work)),
        }
    }

    /// Like `within`, for synchronous work.
    pub fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        match self {
            Self::Outside => work(),
            Self::Recorded(span) => span.in_scope(work),
            Self::PassedOn(parent) => PASSED_ON.sync_scope(parent.clone(), work),
        }
    }

    /// Writes the context into an outgoing request.
    fn inject(&self, carrier: &mut dyn Injector) {
        let context = match self {
            Self::Outside => return,
            Self::Recorded(span) => span.context(),
            // Parsed and re-encoded, because a client can send anything.
            Self::PassedOn(parent) => {
                let header = (TRACEPARENT.clone(), parent.clone());
                extract(&HeaderMap::from_iter([header]))
            }
        };
        TraceContextPropagator::new().inject_context(&context, carrier);
    }
}

/// Creates a child span if the current trace is recorded, and a disabled span otherwise.
pub fn part(span: impl FnOnce() -> Span) -> Span {
    if request_span().is_none() {
        Span::none()
    } else {
        span()
    }
}

/// Returns the span's trace id, as collectors display it.
pub fn id(span: &Span) -> Option<String> {
    if span.is_none() {
        return None;
    }
    let context = span.context();
    let known = context.span().span_context().clone();
    known.is_valid().then(|| known.trace_id().to_string())
}

/// Returns the trace headers for an upstream request. Omits `tracestate`, because clients control it
/// and it would reach the upstream alongside this node's credentials.
pub fn headers() -> HeaderMap {
    let mut headers = HeaderMap::new();
    Trace::here().inject(&mut Headers(&mut headers));
    headers.remove(&TRACE_STATE);
    headers
}

/// Adds the current context to a request to a peer.
pub fn outgoing(metadata: &mut MetadataMap) {
    Trace::here().inject(&mut Metadata(metadata));
}

/// Returns the `traceparent` for one request on a peer stream, or an empty string outside a trace.
pub fn traceparent() -> String {
    let headers = headers();
    let parent = headers.get(&TRACEPARENT);
    let parent = parent.and_then(|value| value.to_str().ok());
    parent.unwrap_or_default().to_owned()
}

/// Returns the context of one fetch request on a peer stream.
pub fn of_question(traceparent: &str) -> Trace {
    Trace::of_peer(&headers_of(traceparent), || {
        tracing::info_span!("refresh.question", otel.kind = "server")
    })
}

fn headers_of(traceparent: &str) -> HeaderMap {
    if !(1..=TRACEPARENT_BYTES_MAX).contains(&traceparent.len()) {
        return HeaderMap::new();
    }
    let parent = HeaderValue::from_str(traceparent).ok();
    let header = parent.map(|parent| (TRACEPARENT.clone(), parent));
    header.into_iter().collect()
}

fn extract(headers: &HeaderMap) -> Context {
    TraceContextPropagator::new().extract_with_context(&Context::new(), &Incoming(headers))
}

struct Headers<'a>(&'a mut HeaderMap);

impl Injector for Headers<'_> {
    fn set(&mut self, name: &str, value: String) {
        // The propagator's own output is a valid header, but a caller's `tracestate` may not be.
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) {
            self.0.insert(name, value);
        }
    }
}

struct Metadata<'a>(&'a mut MetadataMap);

impl Injector for Metadata<'_> {
    fn set(&mut self, name: &str, value: String) {
        if let (Ok(name), Ok(value)) = (MetadataKey::from_bytes(name.as_bytes()), value.try_into())
        {
            self.0.insert(name, value);
        }
    }
}

struct Incoming<'a>(&'a HeaderMap);

impl Extractor for Incoming<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(HeaderName::as_str).collect()
    }
}

#[cfg(test)]
mod tests {
    use opentelemetry::trace::TracerProvider as _;
    use opentelemetry_sdk::trace::SdkTracerProvider;
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    const UNRECORDED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";
    const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-";

    /// For this thread only: a subscriber of the process is `main`'s alone.
    fn traced<T>(work: impl FnOnce() -> T) -> T {
        let provider = SdkTracerProvider::builder().build();
        let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), work)
    }

    fn request(parent: &'static str) -> HeaderMap {
        let pairs = [("traceparent", parent), ("tracestate", "vendor=made-up")];
        let pairs = pairs.map(|(name, value)| {
            let name = HeaderName::from_static(name);
            (name, HeaderValue::from_static(value))
        });
        HeaderMap::from_iter(pairs)
    }

    /// What a node and an upstream are told.
    fn propagated(trace: &Trace) -> (MetadataMap, HeaderMap) {
        let mut metadata = MetadataMap::new();
        let headers = trace.enter(|| {
            outgoing(&mut metadata);
            headers()
        });
        (metadata, headers)
    }

    #[test]
    fn trace_propagates_to_peers_and_upstreams() {
        let (metadata, headers) = traced(|| {
            let trace = Trace::begin(&request(PARENT), true, || tracing::info_span!("request"));
            propagated(&trace)
        });
        for passed_on in [
            headers["traceparent"].to_str().unwrap(),
            metadata.get("traceparent").unwrap().to_str().unwrap(),
        ] {
            assert!(
                passed_on.starts_with(TRACE) && passed_on.ends_with("-01"),
                "{passed_on}"
            );
            assert_ne!(
                passed_on, PARENT,
                "the parent is this node's span, not the caller's"
            );
        }
        // What the client wrote into it reaches our nodes, and no upstream.
        assert!(metadata.contains_key("tracestate") && !headers.contains_key("tracestate"));
    }

    #[test]
    fn unsampled_trace_propagates_without_a_span() {
        for traceparent in [UNRECORDED, PARENT] {
            // Nobody takes spans in this process.
            let trace = Trace::of_client(&request(traceparent), || panic!("a span for nobody"));
            let (metadata, headers) = propagated(&trace);
            assert_eq!(metadata.get("traceparent").unwrap(), traceparent);
            assert_eq!(headers["traceparent"], traceparent);
            assert!(!headers.contains_key("tracestate"));
            assert!(trace.enter(request_span).is_none());
        }
    }

    #[test]
    fn without_a_trace_nothing_is_passed_on() {
        let made_up = request("made up");
        for headers in [&HeaderMap::new(), &made_up] {
            let trace = Trace::of_client(headers, Span::none);
            let (metadata, headers) = propagated(&trace);
            assert!(metadata.is_empty() && headers.is_empty());
        }
        assert!(traceparent().is_empty());
        assert!(matches!(of_question(""), Trace::Outside));
    }

    #[test]
    fn oversized_traceparent_is_ignored() {
        let trace = Trace::of_call(&"-".repeat(1 << 20), Span::none);
        assert!(matches!(trace, Trace::Outside));
    }

    /// A duty has no end, and nobody waits for it.
    #[test]
    fn background_task_is_outside_any_trace() {
        traced(|| {
            let duty = tracing::info_span!(target: holdfast_raft::task::DUTY, "duty");
            let here = duty.in_scope(Trace::here);
            assert!(matches!(here, Trace::Outside), "{here:?}");
        });
    }
}
