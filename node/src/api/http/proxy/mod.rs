//! The caching reverse proxy: a front end on the read path, for clients that only change their base URL.
//!
//! ```text
//! guards ─► caller ─► grant ─┬─ shareable GET or HEAD ─► cached ─► stored response ─► selection
//!                            │                             │ cannot be shared
//!                            ├─ any other read ────────► direct
//!                            └─ write ─────────────────► direct ─► invalidation
//! ```
//! A request with credentials of its own neither reads nor fills the cache.

mod cached;
mod caller;
mod direct;
mod invalidation;
mod selection;

use std::{convert::Infallible, sync::Arc};

use holdfast_proto::{Key, reason};
use http::{
    HeaderValue, Method as Verb, Request, Response, StatusCode,
    header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST},
    request::Parts,
    uri::Authority,
};
use http_body::Body as _;
use hyper::body::Incoming;
use serde_json::Map;
use tokio::sync::Semaphore;
use tonic::body::Body;

use super::{SANDBOX_POLICY, is_cross_origin, problem, rest::CACHE_STATUS};
use crate::{
    api::{layer::ResponseBody, usage::UsageSources},
    cache::Cache,
    error::Error,
    net::Caller,
    policy::{proxy::ProxySettings, rules::Rules},
    request::{
        Admission, Operation,
        auth::{ClientRequest, Permission, Subject},
    },
    telemetry::{
        self,
        methods::Method,
        metrics::proxy::{ProxyCounters, ProxyOutcome},
        trace::Trace,
    },
    upstream::http::{
        Http,
        reverse::{Identity, key, links},
    },
};

/// One proxy. Its settings are those of the current rules.
pub(crate) struct Proxy {
    name: Arc<str>,
    cache: Arc<Cache>,
    node: UsageSources,
    /// One permit for each streamed response, shared by the node's proxies.
    streams: Arc<Semaphore>,
    /// One permit for each write whose invalidation is being retried.
    retrying: Semaphore,
    counters: ProxyCounters,
}

/// A request that has been charged and authorized.
struct ProxiedRequest {
    /// Without Holdfast's credentials, and without the upstream's unless `identity` is the caller's.
    head: Parts,
    /// The path and query for the origin.
    target: String,
    access: UrlAccess,
    identity: Identity,
    admission: Admission,
    rules: Arc<Rules>,
    settings: Arc<ProxySettings>,
    http: Arc<Http>,
}

/// The use of a URL, as grants and logs see it.
struct UrlAccess {
    key: Key,
    is_write: bool,
}

/// An origin's response on its way to the caller.
struct ProxiedResponse {
    response: Response<Body>,
    outcome: ProxyOutcome,
    /// Holds the response's capacity until it is sent.
    operation: Option<Arc<Operation>>,
}

impl Proxy {
    /// Creates the named proxies of one node.
    pub(crate) fn all(
        names: Vec<Arc<str>>,
        cache: &Arc<Cache>,
        node: &UsageSources,
    ) -> Vec<Arc<Self>> {
        let streams = node.replicas.memory_budget().responses / direct::STREAM_BYTES;
        let streams = Arc::new(Semaphore::new(streams.max(1)));
        let proxy = |name: Arc<str>| Self {
            counters: node.operations.metrics().proxy(&name),
            name,
            cache: cache.clone(),
            node: node.clone(),
            streams: streams.clone(),
            retrying: Semaphore::new(invalidation::RETRYING_MAX),
        };
        names.into_iter().map(proxy).map(Arc::new).collect()
    }

    pub(crate) async fn serve(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<Response<ResponseBody>, Infallible> {
        let (response, outcome, operation) = match self.respond(request).await {
            Ok(it) => (it.response, it.outcome, it.operation),
            Err(refusal) => (refusal, ProxyOutcome::Failed, None),
        };
        self.counters.count(outcome);
        Ok(response.map(|body| ResponseBody::new(body, operation)))
    }

    async fn respond(
        self: &Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<ProxiedResponse, Response<Body>> {
        if is_cross_origin(&request) {
            return Err(problem::cross_origin());
        }
        let (head, body) = request.into_parts();
        let trace = Trace::of_client(&head.headers, || {
            telemetry::request::span(method_of(is_write(&head)).rpc().unwrap_or_default())
        });
        let request = trace
            .enter(|| self.admit(head))
            .map_err(|refusal| *refusal)?;
        let mut cached = None;
        if request.identity == Identity::Upstream
            && !request.access.is_write
            && body.is_end_stream()
        {
            cached = self.read(&request, &trace).await.map_err(failure)?;
        }
        let mut proxied = match cached {
            Some(cached) => cached,
            None => Box::pin(trace.within(self.pass(&request, body)))
                .await
                .map_err(failure)?,
        };
        let headers = proxied.response.headers_mut();
        links::localize(headers, || own_origin(&request.head));
        // A script in the origin's page would have this origin, and with it the upstream's credential.
        if headers.get(CONTENT_TYPE).is_none_or(may_run_scripts) {
            headers.append(CONTENT_SECURITY_POLICY, SANDBOX_POLICY);
        }
        Ok(proxied)
    }

    fn admit(&self, mut head: Parts) -> Result<ProxiedRequest, Box<Response<Body>>> {
        let rules = self.cache.rules();
        let mut proxies = rules.policy_set().node.proxies.iter();
        let settings = proxies.find(|proxy| proxy.name == self.name);
        let http = settings.and_then(|settings| rules.upstream(&settings.upstream)?.http());
        let (Some(settings), Some(http)) = (settings, http) else {
            return Err(problem::of(Error::internal(
                "the proxy has no HTTP upstream",
                &self.name,
            ))
            .into());
        };
        let is_write = is_write(&head);
        // The response to a TRACE would show the upstream's credential.
        let is_never_allowed = |name| head.method.as_str().eq_ignore_ascii_case(name);
        if is_write
            && ["CONNECT", "TRACE", "TRACK"]
                .into_iter()
                .any(is_never_allowed)
        {
            let detail = "A proxy neither tunnels nor echoes requests.";
            return Err(problem::problem(
                StatusCode::NOT_IMPLEMENTED,
                "Method not supported.",
                detail,
                Map::new(),
            )
            .into());
        }
        if is_write && !settings.allows_writes {
            return Err(problem::not_allowed(&[Verb::GET, Verb::HEAD]).into());
        }
        // The authority of an absolute target is ignored, like `Host`.
        let mut target = match head.uri.query() {
            Some(query) => [head.uri.path(), "?", query].concat(),
            None => head.uri.path().to_owned(),
        };
        let split = http
            .credentials
            .split_query(&target, &settings.credential_parameters);
        let has_own_query = split
            .as_ref()
            .is_some_and(|(_, is_upstreams)| !is_upstreams);
        let operations = &self.node.operations;
        let (admission, identity) =
            caller::identify(&mut head, has_own_query, settings, http, operations);
        let method = method_of(is_write);
        let checked = key::check_target(&target).map_err(|why| Error::field("path", why));
        let checked = checked.and_then(|()| {
            if is_write {
                direct::check_write(&head)
            } else {
                Ok(())
            }
        });
        checked.map_err(|error| problem::of(admission.reject(method, error)))?;
        let key = key::of_target(
            &self.name,
            split.as_ref().map_or(&target, |(plain, _)| plain),
        );
        if let (Some((plain, _)), Identity::Upstream) = (split, identity) {
            target = plain;
        }
        let access = UrlAccess { key, is_write };
        admission.accept(method, &access).map_err(problem::of)?;
        Ok(ProxiedRequest {
            head,
            target,
            access,
            identity,
            admission,
            settings: settings.clone(),
            http: http.clone(),
            rules,
        })
    }
}

impl ClientRequest for UrlAccess {
    fn permission(&self) -> Permission<'_> {
        if self.is_write {
            Permission::Write(&self.key)
        } else {
            Permission::Read(&self.key)
        }
    }

    fn subject(&self) -> Subject {
        Subject::Key(self.key.as_bytes().clone())
    }
}

fn is_write(head: &Parts) -> bool {
    !matches!(head.method, Verb::GET | Verb::HEAD)
}

/// Returns the method under which a request is admitted, counted and logged.
fn method_of(is_write: bool) -> &'static Method {
    if is_write {
        Method::INVALIDATE
    } else {
        Method::GET
    }
}

/// Builds the response for an error, with a gateway's status if the origin gave no response.
fn failure(error: Error) -> Response<Body> {
    let status = match error.metadata(reason::CLASS) {
        Some("TIMEOUT") => StatusCode::GATEWAY_TIMEOUT,
        Some("PAUSED" | "BREAKER") | None => problem::status(&error),
        Some(_) => origin_status(&error).unwrap_or(StatusCode::BAD_GATEWAY),
    };
    problem::with_status(error, status)
}

fn origin_status(error: &Error) -> Option<StatusCode> {
    error.metadata(reason::STATUS)?.parse().ok()
}

/// Returns the scheme and host at which the caller reached the proxy, or nothing if it named no host.
fn own_origin(head: &Parts) -> String {
    let named = || Authority::try_from(head.headers.get(HOST)?.as_bytes()).ok();
    let Some(host) = head.uri.authority().cloned().or_else(named) else {
        return String::new();
    };
    let remote = head.extensions.get::<Caller>().and_then(Caller::remote);
    let is_https = remote.is_some_and(|remote| remote.is_encrypted)
        || head
            .headers
            .get("x-forwarded-proto")
            .is_some_and(|scheme| scheme == "https");
    format!("{}://{host}", if is_https { "https" } else { "http" })
}

/// Returns true for HTML, XML and SVG, whose types all contain these letters.
fn may_run_scripts(content_type: &HeaderValue) -> bool {
    let text = content_type.as_bytes();
    !text.contains(&b'/') || text.windows(2).any(|pair| pair.eq_ignore_ascii_case(b"ml"))
}
