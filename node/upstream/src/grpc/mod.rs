//! The `grpc` upstream: a client for a user-provided `holdfast.v1.LoaderService`.
//!
//! ```text
//! Batches ─► Load        one key
//!         └► LoadBatch ─┬► one result per key
//!                       └► unimplemented, or response too large: split in half, down to one key
//! ```
//! A failure of one key does not fail the others, and split batches still respect `max_concurrent`.
//! Failures are reported by status code only; the loader's message is never passed on.

mod link;
mod request;
#[cfg(test)]
mod transport_tests;

use std::{
    error::Error as _,
    fmt,
    future::pending,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{
    FutureExt as _,
    future::{BoxFuture, join},
};
use holdfast_proto::{
    timeline::Millis,
    v1::{FailureClass, LoadBatchRequest, loader_service_client::LoaderServiceClient},
};
use holdfast_runtime::clock::{Clock, Deadline};
use http::{
    Uri,
    header::{self, HeaderMap, HeaderName, HeaderValue},
    uri::Scheme,
};
use tonic::{
    Code, Extensions, Request, Response, Status, codec::CompressionEncoding, metadata::MetadataMap,
};
use url::{Position, Url};
use xxhash_rust::xxh3::xxh3_64;

use self::{
    link::{Connection, LoaderLink, Unprocessed},
    request::KeyRequest,
};
use super::{
    Bounds, FetchFailed, Fetched, InvalidUpstream, Kind, Parts, Source,
    batches::{BatchKey, BatchSource, Batches},
    calls::{Calls, retiring_connection},
    cause,
    http::USER_AGENT,
    secret::Secrets,
    template::{Refused, TextTemplate},
    tls::Tls,
};

/// Allowance for the keys, tags and etags in a response.
const OVERHEAD_BYTES: u64 = 256 << 10;
/// How long to load keys singly after LoadBatch was unimplemented. An upgrade may add it.
const WITHOUT_BATCHES_FOR_MS: Millis = 60_000;
/// Maximum number of times that one call is repeated.
const RETRIES_MAX: u32 = 16;
/// The first retry is immediate, and each further one waits this much longer.
const RETRY_STEP: Duration = Duration::from_millis(5);

/// The configuration of a gRPC upstream.
#[derive(Debug, Clone)]
pub struct GrpcSpec {
    pub url: LoaderUrl,
    /// Sent with each call.
    pub metadata: Vec<(String, TextTemplate)>,
    pub tls: Tls,
    pub bounds: Bounds,
}

/// A loader's scheme, host and port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoaderUrl(Uri);

/// An invalid loader URL. The error omits the URL, which may contain a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid loader address: expected http:// or https:// with a host and port, such as https://loader.example.com:50051"
)]
pub struct InvalidUrl;

/// Why a gRPC upstream cannot be built.
#[derive(Debug, thiserror::Error)]
pub enum InvalidGrpc {
    #[error("metadata `{0}` is reserved and cannot be configured")]
    Reserved(String),
    #[error(
        "metadata `{0}` cannot refer to the key, because one call may carry several keys; the loader receives them in the request"
    )]
    OfAKey(String),
    #[error("metadata `{name}`: {reason}")]
    Unfit { name: String, reason: Refused },
    #[error("cannot build the TLS client")]
    Tls(#[from] rustls::Error),
}

#[derive(Debug)]
struct Loader {
    name: String,
    url: LoaderUrl,
    bounds: Bounds,
    metadata: HeaderMap,
    /// Hash of the URL and metadata templates. It is stored, so their `Debug` output must not change.
    config_hash: u64,
    link: LoaderLink,
    /// Limits concurrent calls, since one batch may split into several.
    calls: Arc<Calls>,
    /// LoadBatch is skipped until this time, in ms on the monotonic clock.
    without_batches_until: AtomicU64,
    clock: Clock,
}

/// The headers and deadline shared by all calls for one batch.
struct CallContext {
    headers: HeaderMap,
    deadline: Deadline,
    /// A split batch returns the results that it has by this time, if any, so that they do not count as silent.
    partial_deadline: Deadline,
    has_result: AtomicBool,
}

/// Why a call returned no response.
enum CallError {
    /// The connection could not be established or was lost, for this reason.
    Transport(String),
    Status(Status),
}

impl From<CallError> for FetchFailed {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Transport(cause) => Self::from(FailureClass::Connect).because(cause),
            CallError::Status(status) => request::status_failure(&status),
        }
    }
}

type Client = LoaderServiceClient<Connection>;
type Method<Q, A> = fn(Client, Request<Q>) -> BoxFuture<'static, Result<Response<A>, Status>>;
type KeyResult = Result<Fetched, FetchFailed>;

impl LoaderUrl {
    pub fn parse(text: &str) -> Result<Self, InvalidUrl> {
        let url = Url::parse(text).map_err(|_| InvalidUrl)?;
        let is_address = ["http", "https"].contains(&url.scheme())
            && url.username().is_empty()
            && url.password().is_none()
            && matches!(&url[Position::BeforePath..], "" | "/");
        let address = is_address.then(|| url[..Position::BeforePath].parse().ok());
        address.flatten().map(Self).ok_or(InvalidUrl)
    }

    pub fn is_encrypted(&self) -> bool {
        self.0.scheme() == Some(&Scheme::HTTPS)
    }
}

impl fmt::Display for LoaderUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Kind for GrpcSpec {
    fn name(&self) -> &'static str {
        "grpc"
    }

    fn bounds(&self) -> Bounds {
        self.bounds
    }

    fn files(&self) -> &[PathBuf] {
        &self.tls.files
    }

    /// Empty, because a loader receives all captures, however many there are.
    fn captures(&self) -> Vec<(String, usize)> {
        Vec::new()
    }

    fn build(&self, parts: Parts<'_>) -> Result<Arc<dyn Source>, InvalidUpstream> {
        let loader = Loader::new(self, parts)?;
        Ok(Arc::new(Batches::new(loader, self.bounds, parts)))
    }
}

impl Loader {
    fn new(spec: &GrpcSpec, parts: Parts<'_>) -> Result<Self, InvalidGrpc> {
        let clock = parts.shared.clock.clone();
        let tls = if spec.url.is_encrypted() {
            Some(spec.tls.client(&parts.shared.system_roots)?)
        } else {
            None
        };
        let connect_timeout = spec.bounds.connect_timeout;
        Ok(Self {
            name: parts.name.to_owned(),
            metadata: metadata(&spec.metadata, parts.secrets)?,
            config_hash: xxh3_64(format!("{} {:?}", spec.url, spec.metadata).as_bytes()),
            link: LoaderLink::new(spec.url.0.clone(), tls, connect_timeout, clock.clone()),
            url: spec.url.clone(),
            bounds: spec.bounds,
            calls: parts.calls(spec.bounds),
            without_batches_until: AtomicU64::new(0),
            clock,
        })
    }

    /// Returns one result per key, in order.
    fn load_all<'a>(
        &'a self,
        batch: &'a [BatchKey],
        context: &'a CallContext,
    ) -> BoxFuture<'a, Vec<KeyResult>> {
        let load = async move {
            if let [one] = batch {
                return vec![self.load(one, context).await];
            }
            if let Some(answers) = self.load_batch(batch, context).await {
                return answers;
            }
            let (some, others) = batch.split_at(batch.len() / 2);
            let (some, others) = (self.load_all(some, context), self.load_all(others, context));
            let (some, others) = join(some, others).await;
            [some, others].concat()
        };
        load.boxed()
    }

    async fn load(&self, item: &BatchKey, context: &CallContext) -> KeyResult {
        let message = KeyRequest::of(item, self.config_hash);
        let loaded = self.call(message.request.clone(), context, |mut client, request| {
            async move { client.load(request).await }.boxed()
        });
        // Time out a hanging key early enough to return the other keys' results.
        let delays_others = async {
            let _ = context.partial_deadline.limit(pending::<()>()).await;
            if !context.has_result.load(Ordering::Relaxed) {
                pending::<()>().await;
            }
        };
        let loaded = tokio::select! {
            biased;
            loaded = context.deadline.limit(loaded) => loaded,
            () = delays_others => return Err(FailureClass::Timeout.into()),
        };
        match loaded.map_err(|_| FailureClass::Timeout)? {
            Ok(response) => message.parse_response(response),
            Err(error) => Err(error.into()),
        }
    }

    /// Calls LoadBatch. Returns `None` if the batch must be split.
    async fn load_batch(
        &self,
        batch: &[BatchKey],
        context: &CallContext,
    ) -> Option<Vec<KeyResult>> {
        if self.clock.monotonic_ms() < self.without_batches_until.load(Ordering::Relaxed) {
            return None;
        }
        let key_requests = batch
            .iter()
            .map(|one| KeyRequest::of(one, self.config_hash));
        let key_requests: Vec<KeyRequest> = key_requests.collect();
        let requests = key_requests.iter().map(|one| one.request.clone()).collect();
        let message = LoadBatchRequest { requests };
        let loaded = self.call(message, context, |mut client, request| {
            async move { client.load_batch(request).await }.boxed()
        });
        match loaded.await {
            Ok(response) => Some(request::parse_batch(&key_requests, response)),
            Err(CallError::Status(status)) if status.code() == Code::Unimplemented => {
                let until = self.clock.monotonic_ms() + WITHOUT_BATCHES_FOR_MS;
                if self.without_batches_until.swap(until, Ordering::Relaxed) == 0 {
                    let upstream = self.name.as_str();
                    tracing::info!(
                        upstream,
                        "the loader does not implement LoadBatch; loading keys one at a time"
                    );
                }
                None
            }
            // The response is too large, or the loader failed the whole batch for one missing key.
            Err(CallError::Status(status))
                if matches!(status.code(), Code::OutOfRange | Code::NotFound) =>
            {
                None
            }
            Err(error) => Some(vec![Err(error.into()); batch.len()]),
        }
    }

    /// Makes one call within `max_concurrent`.
    async fn call<Q: Clone, A>(
        &self,
        message: Q,
        context: &CallContext,
        method: Method<Q, A>,
    ) -> Result<A, CallError> {
        let permit = self.calls.acquire().await;
        let sent = self.send(message, context, method);
        let answered = permit.run(sent, Result::is_ok, || {}).await;
        let cancelled = || Err(CallError::Status(Status::deadline_exceeded("")));
        answered
            .unwrap_or_else(cancelled)
            .inspect(|_| context.has_result.store(true, Ordering::Relaxed))
    }

    /// Sends one request. Repeats it if the loader never saw it (gRFC A6), or if a reused connection
    /// closes without a response: loaders restart, and loading has no side effects.
    async fn send<Q: Clone, A>(
        &self,
        message: Q,
        context: &CallContext,
        method: Method<Q, A>,
    ) -> Result<A, CallError> {
        let began_at = self.clock.monotonic();
        let mut retries = 0;
        loop {
            let mut lease = self.link.checkout().await.map_err(CallError::Transport)?;
            let client = Client::with_origin(lease.connection.clone(), self.url.0.clone())
                .accept_compressed(CompressionEncoding::Gzip)
                .max_decoding_message_size(self.message_bytes_max());
            let answered = method(client, context.request(message.clone()));
            let answered =
                retiring_connection(self.bounds.fetch_timeout, answered, || lease.retire()).await;
            match answered {
                // A status with a source comes from the transport, not from the loader.
                Err(status) if status.source().is_some() => {
                    let cause = status.source().map(cause::chain).unwrap_or_default();
                    tracing::debug!(
                        upstream = self.name,
                        cause,
                        "a call ended without a response"
                    );
                    let unprocessed = Unprocessed::of(&status);
                    lease.is_dead = unprocessed != Some(Unprocessed::StreamRefused);
                    let is_repeatable = unprocessed.is_some() || lease.dialled_at < began_at;
                    if !is_repeatable || retries == RETRIES_MAX || context.deadline.has_passed() {
                        return Err(CallError::Transport(cause));
                    }
                }
                answered => {
                    lease.is_dead = false;
                    if let Err(status) = &answered {
                        tracing::debug!(upstream = self.name, code = ?status.code(),
                            "a call failed"
                        );
                    }
                    return answered
                        .map(Response::into_inner)
                        .map_err(|status| CallError::Status(unify_too_large(status)));
                }
            }
            drop(lease);
            tokio::time::sleep(RETRY_STEP * retries).await;
            retries += 1;
        }
    }

    /// Returns the size limit for a response, single or batched.
    fn message_bytes_max(&self) -> usize {
        usize::try_from(self.bounds.max_body_bytes + OVERHEAD_BYTES).unwrap_or(usize::MAX)
    }
}

impl BatchSource for Loader {
    fn fetch_batch<'a>(
        &'a self,
        batch: &'a [BatchKey],
        headers: &'a HeaderMap,
    ) -> BoxFuture<'a, Result<Vec<KeyResult>, FetchFailed>> {
        let mut context = CallContext {
            headers: HeaderMap::from_iter([(header::USER_AGENT, USER_AGENT)]),
            deadline: self.clock.deadline(self.bounds.time_limit() * 9 / 10),
            partial_deadline: self.clock.deadline(self.bounds.fetch_timeout * 9 / 10),
            has_result: AtomicBool::new(false),
        };
        context.headers.extend(headers.clone());
        context.headers.extend(self.metadata.clone());
        async move { Ok(self.load_all(batch, &context).await) }.boxed()
    }
}

impl CallContext {
    fn request<Q>(&self, message: Q) -> Request<Q> {
        let metadata = MetadataMap::from_headers(self.headers.clone());
        let mut request = Request::from_parts(metadata, Extensions::new(), message);
        request.set_timeout(self.deadline.left());
        request
    }
}

/// Gives a message that exceeds the limit after decompression the code of any other oversized one.
/// tonic's own code for it is the one with which a loader asks for fewer calls.
fn unify_too_large(status: Status) -> Status {
    if status.code() == Code::ResourceExhausted
        && status
            .message()
            .starts_with("Error decompressing: size limit")
    {
        Status::out_of_range(status.message())
    } else {
        status
    }
}

/// Builds the configured metadata. All values are marked sensitive, to keep them out of logs.
fn metadata(
    configured: &[(String, TextTemplate)],
    secrets: &Secrets,
) -> Result<HeaderMap, InvalidGrpc> {
    let mut metadata = HeaderMap::new();
    for (text, template) in configured {
        let name = HeaderName::from_bytes(text.as_bytes());
        let name = name.ok().filter(|name| !is_reserved(name));
        let name = name.ok_or_else(|| InvalidGrpc::Reserved(text.clone()))?;
        if template.depends_on_key() {
            return Err(InvalidGrpc::OfAKey(text.clone()));
        }
        let unfit = |reason| InvalidGrpc::Unfit {
            name: text.clone(),
            reason,
        };
        let filled = template.fill(b"", &[], secrets).map_err(unfit)?;
        let mut value = HeaderValue::from_str(&filled).map_err(|_| unfit(Refused::Control))?;
        value.set_sensitive(true);
        metadata.insert(name, value);
    }
    Ok(metadata)
}

/// Returns whether HTTP/2 or gRPC sets this header, or it is binary metadata that needs base64.
fn is_reserved(name: &HeaderName) -> bool {
    const OURS: [HeaderName; 7] = [
        header::HOST,
        header::CONNECTION,
        header::CONTENT_LENGTH,
        header::CONTENT_TYPE,
        header::TE,
        header::TRANSFER_ENCODING,
        header::UPGRADE,
    ];
    OURS.contains(name) || name.as_str().starts_with("grpc-") || name.as_str().ends_with("-bin")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::secret::Secret;

    #[test]
    fn a_loaders_url_is_an_address_and_nothing_more() {
        let parse = |text: &str| LoaderUrl::parse(text).map(|url| url.to_string());
        for (text, address) in [
            (
                "https://Loader.example.com:50051",
                "https://loader.example.com:50051/",
            ),
            ("http://[::1]:7/", "http://[::1]:7/"),
            ("https://loader", "https://loader/"),
        ] {
            assert_eq!(parse(text).unwrap(), address);
            assert_eq!(
                LoaderUrl::parse(text).unwrap().is_encrypted(),
                text.starts_with("https")
            );
        }
        for wrong in [
            "",
            "loader:50051",
            "grpc://loader:50051",
            "http://loader:50051/{key}",
            "http://loader:50051/?a",
            "http://loader:50051/#a",
            "http://me:secret@loader:50051",
            "http://me@loader:50051",
        ] {
            assert_eq!(parse(wrong), Err(InvalidUrl), "{wrong}");
        }
    }

    #[test]
    fn metadata_is_validated_and_redacted() {
        let mut secrets = Secrets::default();
        secrets.insert("token", Secret::new("hunter2"));
        secrets.insert("broken", Secret::new("a\nb"));
        let metadata = |name: &str, value: &str| {
            let template = TextTemplate::parse(value).unwrap();
            metadata(&[(name.to_owned(), template)], &secrets)
        };
        let filled = metadata("Authorization", "Bearer ${secret:token}").unwrap();
        assert_eq!(filled["authorization"], "Bearer hunter2");
        assert!(!format!("{filled:?}").contains("hunter2"));
        for name in ["grpc-timeout", "Content-Type", "te", "trace-bin", "a b"] {
            let refused = metadata(name, "v").unwrap_err().to_string();
            assert!(refused.contains("cannot be configured"), "{refused}");
        }
        let refused = metadata("x", "{1}").unwrap_err().to_string();
        assert!(refused.contains("cannot refer to the key"), "{refused}");
        for value in ["${secret:none}", "${secret:broken}"] {
            let refused = metadata("x", value).unwrap_err().to_string();
            assert!(refused.starts_with("metadata `x`: "), "{refused}");
        }
    }
}
