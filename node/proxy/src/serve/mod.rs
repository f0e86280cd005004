//! Answers a proxy's callers, from the read path or through a call to the origin.
//!
//! ```text
//! connection ─► upload ─► caller ─► treatment ─┬─ cache ─► cached ─► respond ─► selection, response_body
//!                                              ├─ pass ──► pass ─► response_body
//!                                              └─ write ─► pass ─► invalidation
//! ```
//! A miss takes these steps:
//!
//! 1. `cached` has `lookup` find the stored response for the request's variant. A fresh one is served.
//! 2. Otherwise it describes the read, and hands it to `crate::calls::OriginCalls::forward`. That calls the
//!    origin once from this node, decides what becomes of the response, and stores it if it may.
//! 3. The reply says what to serve: the stored response, the origin's as it arrives, or the stored one in place
//!    of a failure. `respond` adds the cache's headers, and `selection` applies a range or validators.

mod ahead;
mod cached;
mod caller;
mod caller_body;
mod connection;
mod invalidation;
mod lookup;
mod loops;
mod pass;
mod protection;
mod respond;
pub(crate) mod response_body;
mod selection;
mod treatment;
mod upload;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use arc_swap::Guard;
use holdfast_cache::Cache;
use holdfast_error::{Code, Error};
use holdfast_fetch::{Refresher, RequestFeatures, is_outage_status};
use holdfast_http::{cache_control::CacheControl, problem};
use holdfast_policy::{proxy::ProxySettings, rules::Rules};
use holdfast_proto::{Key, limits::FETCH_TIMEOUT_MAX, v1::FailureClass};
use holdfast_raft::Replicas;
use holdfast_request::{
    Admission, HttpSession, Operation, Operations, RequestInfo,
    auth::{ClientRequest, Permission, Subject},
};
use holdfast_telemetry::{
    methods::Method,
    metrics::{
        proxy::{ProxyCounters, ProxyOutcome, Unprotected},
        usage::ReadState,
    },
};
use holdfast_upstream::{
    FetchFailed,
    http::{
        Http,
        reverse::{
            CallerCredentials, KnownVaries, PostBody, ProxyRequest, Upload, fields, is_answer,
            judged_status, key,
        },
    },
};
use http::{
    HeaderValue, Method as Verb, Response, StatusCode,
    header::{ALLOW, HOST},
    request::Parts,
    uri::Authority,
};
use serde_json::Map;
use tokio::sync::Semaphore;
use tonic::body::Body;

pub use self::connection::ProxyConnection;
use self::{
    ahead::CallerRefreshes,
    caller::RequestCredentials,
    pass::PassTerms,
    protection::{BodyHash, LinkSampler, MissHistory, PostHistory},
    respond::not_cached,
    treatment::{RequestParts, Treatment, treatment},
};
use crate::calls::{Fault, OriginCalls};

const ADMITTED: &str = "the request was admitted under these rules";

/// The parts of the node that its proxies run on.
#[derive(Clone)]
pub struct ProxyContext {
    pub replicas: Arc<Replicas>,
    pub refresher: Arc<Refresher>,
    pub calls: OriginCalls,
    pub operations: Arc<Operations>,
}

/// One proxy. Its settings are those of the current rules.
pub struct Proxy {
    name: Arc<str>,
    cache: Arc<Cache>,
    node: ProxyContext,
    refreshes: CallerRefreshes,
    varies: KnownVaries,
    /// One permit for each write whose invalidation is being retried.
    retrying: Semaphore,
    counters: ProxyCounters,
    misses: MissHistory,
    posts: PostHistory,
    links: LinkSampler,
}

/// A request that has been charged and authorized.
pub(crate) struct ProxiedRequest {
    /// Without Holdfast's credentials, and without the upstream's unless the caller has its own. For a
    /// cached read, those that a fetch would store are only in `caller`.
    head: Parts,
    /// The path and query for the origin.
    target: String,
    /// The target without credentials and ignored parameters, if it has any.
    plain: Option<String>,
    /// The plain target with digests in place of the values that may be secrets, if it has any.
    hidden: Option<String>,
    body: PostBody,
    /// Set if a POST's body streams to the origin, and so is not in `body`.
    streamed_body: Option<BodyHash>,
    access: UrlAccess,
    /// Whether credentials other than Holdfast's have yet to be sorted.
    has_credentials: bool,
    caller: Option<CallerCredentials>,
    /// See [`Self::account`].
    account: OnceLock<Vec<u8>>,
    admission: Admission,
    rules: Guard<Arc<Rules>>,
    /// The proxy's position among those of `rules`.
    position: usize,
}

/// The use of a URL, as grants and logs see it.
struct UrlAccess {
    key: Key,
    is_write: bool,
}

/// An origin's response on its way to the caller.
pub(crate) struct ProxiedResponse {
    response: Response<Body>,
    outcome: ProxyOutcome,
    /// How it counts among the upstream's reads, if it does.
    read: Option<ReadState>,
    /// Holds the response's capacity until it is sent.
    operation: Option<Arc<Operation>>,
}

/// Why a request has no response of the origin.
pub(crate) struct ProxyError {
    error: Error,
    /// Set unless this node itself has failed.
    fault: Option<Fault>,
}

impl Proxy {
    /// Creates the named proxies of one node.
    pub fn all(names: Vec<Arc<str>>, cache: &Arc<Cache>, node: &ProxyContext) -> Vec<Arc<Self>> {
        let remover = invalidation::url_remover(cache, &node.refresher);
        node.calls.on_withdrawal(remover);
        let proxy = |name: Arc<str>| Self {
            counters: node.operations.metrics().proxy(&name),
            name,
            cache: cache.clone(),
            node: node.clone(),
            refreshes: CallerRefreshes::default(),
            varies: KnownVaries::default(),
            misses: MissHistory::default(),
            posts: PostHistory::default(),
            links: LinkSampler::default(),
            retrying: Semaphore::new(invalidation::RETRYING_MAX),
        };
        names.into_iter().map(proxy).map(Arc::new).collect()
    }

    async fn pass_uncached(
        self: &Arc<Self>,
        request: &ProxiedRequest,
        upload: Option<Operation>,
        streamed: Option<Upload>,
        treatment: Treatment,
    ) -> Result<ProxiedResponse, ProxyError> {
        if !request.changes_origin() {
            request.count_as_miss();
        }
        let cause = match treatment {
            Treatment::Pass(_) if CacheControl::of(&request.head.headers).only_if_cached => {
                return Ok(not_cached());
            }
            Treatment::Pass(cause) => cause,
            _ => request.exposure_of_method(),
        };
        let operation = request.operation(upload)?;
        let passed = self
            .pass(request, &operation, streamed, PassTerms::Plain)
            .await;
        operation.ended(
            passed
                .as_ref()
                .map_or_else(|failure| failure.error.code(), |_| Code::Ok),
            "",
        );
        let mut proxied = passed?;
        self.watch_post(request, &mut proxied.response);
        let status = proxied.response.status();
        // A signature covers the proxy's host, so the origin usually rejects it.
        let is_missigned = cause == Some(Unprotected::Signed)
            && matches!(status.as_u16(), 401 | 403)
            && !proxied.is_outage();
        if is_missigned || (cause.is_some() && is_answer(status)) {
            self.count_protection(request, cause);
        }
        Ok(proxied)
    }

    /// Counts a read as failed and unprotected if it has no response, or one that reports an outage.
    fn note_failed_read(
        &self,
        request: &ProxiedRequest,
        treatment: Treatment,
        proxied: Option<&mut ProxiedResponse>,
    ) {
        let cause = match treatment {
            Treatment::Cache => Some(Unprotected::Failed),
            Treatment::Pass(cause) => cause,
            Treatment::Write => return,
        };
        if let Some(proxied) = proxied {
            if proxied.read.is_none() || !proxied.is_outage() {
                return;
            }
            proxied.outcome = ProxyOutcome::Failed;
            proxied.read = Some(ReadState::Failed);
        }
        if cause.is_some() {
            self.count_protection(request, cause);
        }
    }

    /// Checks all that the head of a request shows.
    fn admit(
        &self,
        session: &HttpSession,
        mut head: Parts,
    ) -> Result<ProxiedRequest, Box<Response<Body>>> {
        let rules = self.cache.rules();
        let mut proxies = rules.policy_set().node.proxies.iter();
        let position = proxies.position(|proxy| proxy.name == self.name);
        let found = position.and_then(|at| Some((at, proxy_at(&rules, at)?)));
        let Some((position, (settings, http))) = found else {
            return Err(problem::of(Error::internal(
                "the proxy has no HTTP upstream",
                &self.name,
            ))
            .into());
        };
        settings.translate_list(&mut head);
        // The response to a TRACE would show the upstream's credential.
        let is_never_allowed = |name| head.method.as_str().eq_ignore_ascii_case(name);
        if is_write(&head)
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
        // The authority of an absolute target is ignored, like `Host`.
        let (path, query) = (head.uri.path(), head.uri.query());
        let mut target = String::with_capacity(path.len() + query.map_or(0, |it| it.len() + 1));
        target.push_str(path);
        if let Some(query) = query {
            target.extend(["?", query]);
        }
        // In S3, a dot is part of the object's name.
        if !http.is_s3() {
            target = key::without_dots(target);
        }
        let may_be_read =
            !is_write(&head) || (head.method == Verb::POST && settings.may_read_by_post(&target));
        let credentials = RequestCredentials {
            settings,
            http,
            headers: &mut head.headers,
            target: &mut target,
        };
        let (token, has_credentials) = credentials.take_token(session);
        let admission = session.admission(token.as_deref());
        if !may_be_read && !settings.allows_writes {
            if head.method != Verb::POST {
                return Err(writes_not_allowed("Allowed methods: GET, HEAD."));
            }
            let key = settings.url_key(http, &target);
            // A stranger must not put URLs or advice before the operator.
            if key::check_target(&target).is_ok() && admission.may_read(&key) {
                self.count_refused(&key);
            }
            return Err(writes_not_allowed(
                "Allowed methods: GET, HEAD. If this POST changes nothing, add its path to the proxy's `post_reads` or `graphql`.",
            ));
        }
        if let Err(why) = key::check_target(&target) {
            let error = admission.reject(method_of(!may_be_read), Error::field("path", why));
            return Err(problem::of(error).into());
        }
        let may_differ = has_credentials || !settings.ignore_parameters.0.is_empty();
        let plain = may_differ.then(|| settings.plain_target(http, &target));
        let plain = plain.flatten();
        let hidden = settings.hide_secrets(plain.as_deref().unwrap_or(&target));
        let stored = hidden.as_ref().or(plain.as_ref()).unwrap_or(&target);
        let key = key::of_target(&self.name, stored);
        // For a client that may only write, no POST is a read.
        let is_write = !may_be_read
            || (is_write(&head) && settings.allows_writes && !admission.may_read(&key));
        if is_write {
            let checked = pass::check_write(&head);
            checked.map_err(|error| problem::of(admission.reject(method_of(true), error)))?;
        }
        let access = UrlAccess { key, is_write };
        admission
            .accept(method_of(is_write), &access)
            .map_err(problem::of)?;
        Ok(ProxiedRequest {
            head,
            target,
            plain,
            hidden,
            body: PostBody::default(),
            streamed_body: None,
            account: OnceLock::new(),
            access,
            has_credentials,
            caller: None,
            admission,
            position,
            rules,
        })
    }
}

impl ProxiedRequest {
    fn settings(&self) -> &Arc<ProxySettings> {
        &self.rules.policy_set().node.proxies[self.position]
    }

    fn http(&self) -> &Arc<Http> {
        proxy_at(&self.rules, self.position).expect(ADMITTED).1
    }

    fn plain_target(&self) -> &str {
        self.plain.as_deref().unwrap_or(&self.target)
    }

    /// Returns whether the response goes to a cache that only this caller uses.
    fn is_private(&self) -> bool {
        let caller = self.caller.as_ref();
        caller.is_some_and(CallerCredentials::are_private)
    }

    /// Returns the selection of the headers that choose an account.
    fn account(&self) -> &[u8] {
        self.account
            .get_or_init(|| self.settings().account(&self.head.headers))
    }

    /// Returns the body of a POST that is a read.
    fn posted(&self) -> Option<&PostBody> {
        let is_posted = self.head.method == Verb::POST && !self.access.is_write;
        is_posted.then_some(&self.body)
    }

    /// Returns the operation that holds the request's capacity. `upload` already holds that of its body.
    fn operation(&self, upload: Option<Operation>) -> Result<Arc<Operation>, Error> {
        let method = method_of(self.access.is_write);
        let mut operation = match upload {
            Some(operation) => operation,
            None => self.start_operation(method)?,
        };
        operation.add(RequestInfo::of(method, &self.access), 0)?;
        Ok(Arc::new(operation))
    }

    fn start_operation(&self, method: &'static Method) -> Result<Operation, Error> {
        // A large stored response may wait for its buffer space for as long as other downloads take.
        let timeout = self.settings().response_timeout + FETCH_TIMEOUT_MAX;
        Operation::start_proxied(self.admission.clone(), method, timeout)
    }

    /// Returns the request as a cached read sends it.
    fn to_read(&self) -> ProxyRequest {
        let mut headers = self.head.headers.clone();
        for name in self
            .caller
            .iter()
            .flat_map(|caller| caller.headers().keys())
        {
            headers.remove(name);
        }
        let target = self.hidden.as_deref().unwrap_or(self.plain_target());
        ProxyRequest {
            body: self.posted().map(PostBody::to_bytes),
            caller: self.caller.clone(),
            ..ProxyRequest::new(target, headers)
        }
    }

    fn features(&self) -> RequestFeatures {
        RequestFeatures::of(&self.access.key, Some((self.settings(), &self.to_read())))
    }

    fn hard_timeout(&self) -> Duration {
        let policy = self.rules.policy(&self.access.key);
        policy.map_or(Duration::ZERO, |policy| policy.hard_timeout)
    }

    /// Returns the timeout that the configuration sets for this read, if it sets one.
    fn explicit_timeout(&self) -> Option<Duration> {
        let key = &self.access.key;
        let explicit = self.rules.policy_set().explicit(key);
        self.settings()
            .explicit_timeout(self.rules.policy(key)?, explicit)
    }

    /// Returns false for a safe method, which outdates nothing even if it needs a write grant.
    fn changes_origin(&self) -> bool {
        let is_safe = match self.head.method.as_str() {
            "OPTIONS" => true,
            // The other safe methods of IANA's registry.
            "PROPFIND" | "QUERY" | "REPORT" | "SEARCH" => {
                !fields::overrides_method(&self.head.headers)
            }
            _ => false,
        };
        self.access.is_write && !is_safe
    }

    /// Counts a read as a miss of the node's hit ratio, if it waits for no call of the cache.
    fn count_as_miss(&self) {
        self.admission.recorder().count_keys(0, 1);
    }

    /// Counts a read for its upstream, given its response unless it has failed.
    fn count_read(&self, response: Option<&ProxiedResponse>) {
        let reads = self.rules.proxy_reads(self.position);
        let state = response.map_or(Some(ReadState::Failed), |it| it.read);
        match reads.filter(|_| !self.changes_origin()).zip(state) {
            // The URL of a request that bypasses the cache is no key, and may be private.
            Some((reads, state @ (ReadState::Passed | ReadState::Failed))) => {
                reads.count_without_key(state);
            }
            // A variant's key would tell callers apart.
            Some((reads, state)) => reads.count(state, &self.access.key),
            None => {}
        }
    }

    /// Records a request that fails before it has an operation that would.
    fn record_failure(&self, error: &Error) {
        let method = method_of(self.access.is_write);
        let info = || RequestInfo::of(method, &self.access);
        self.admission
            .recorder()
            .record(method, error.code(), "", None, info);
    }

    /// Sorts the credentials of a complete request, and chooses its treatment. A request that was admitted
    /// as a read, but turns out to be a write, is checked again.
    fn decide(&mut self, proxy: &Proxy) -> Result<Treatment, Box<Response<Body>>> {
        let (settings, http) = proxy_at(&self.rules, self.position).expect(ADMITTED);
        let mut body = self.body.to_bytes();
        if let Err(why) = http.accept_aws_request(&mut self.head, &mut body) {
            let error = Error::field("body", why);
            self.record_failure(&error);
            return Err(problem::of(error).into());
        }
        self.body = body.into();
        let secret_target = self.hidden.as_ref().map(|_| self.plain_target().to_owned());
        if self.has_credentials || secret_target.is_some() {
            let credentials = RequestCredentials {
                settings,
                http,
                headers: &mut self.head.headers,
                target: &mut self.target,
            };
            self.caller = credentials.take_own(secret_target);
        }
        if self.access.is_write {
            return Ok(Treatment::Write);
        }
        let parts = RequestParts {
            method: &self.head.method,
            target: self.plain_target(),
            headers: &self.head.headers,
            body: &self.body,
            caller: self.caller.as_ref(),
        };
        let treatment = treatment(settings, &parts);
        if treatment == Treatment::Write {
            if !settings.allows_writes {
                if self.head.method == Verb::POST {
                    proxy.count_protection(self, Some(Unprotected::NotRead));
                }
                let why = parts.check_read(settings).err().unwrap_or_default();
                return Err(writes_not_allowed(&format!(
                    "The request counts as a write, because {why}."
                )));
            }
            self.access.is_write = true;
            let authorized = self.admission.authorize(method_of(true), &self.access);
            authorized.map_err(problem::of)?;
            let checked = pass::check_write(&self.head);
            checked
                .inspect_err(|error| self.record_failure(error))
                .map_err(problem::of)?;
        } else if let (Treatment::Cache, Some(caller)) = (treatment, &self.caller) {
            for name in caller
                .headers()
                .keys()
                .filter(|name| fields::is_shared(name))
            {
                self.head.headers.remove(name);
            }
        }
        if treatment == Treatment::Cache {
            selection::prefer_identity(&mut self.head);
        }
        Ok(treatment)
    }
}

impl ProxiedResponse {
    fn is_outage(&self) -> bool {
        self.read == Some(ReadState::Failed) || self.outage().is_some()
    }

    /// Returns the outage that the status reports.
    fn outage(&self) -> Option<Fault> {
        let status = judged_status(self.response.status(), self.response.headers());
        let status = status.as_u16().into();
        is_outage_status(status).then(|| Fault::of_call(&FetchFailed::from_status(status, None)))
    }
}

impl ProxyError {
    fn of_fault(fault: Fault, upstream: &str) -> Self {
        Self {
            error: fault.to_error(upstream),
            fault: Some(fault),
        }
    }

    /// Builds the response, with a gateway's status if the origin gave none.
    fn into_response(self) -> Response<Body> {
        let status = match self.fault.map(|fault| (fault.class, fault.status)) {
            Some((FailureClass::Timeout, _)) => StatusCode::GATEWAY_TIMEOUT,
            None
            | Some((
                FailureClass::Paused
                | FailureClass::Breaker
                | FailureClass::Overloaded
                | FailureClass::Unspecified,
                _,
            )) => problem::status(&self.error),
            Some((_, status)) => u16::try_from(status)
                .ok()
                .and_then(|status| StatusCode::from_u16(status).ok())
                .unwrap_or(StatusCode::BAD_GATEWAY),
        };
        problem::with_status(self.error, status)
    }
}

impl From<Error> for ProxyError {
    fn from(error: Error) -> Self {
        Self { error, fault: None }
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

/// Returns the settings and the upstream of the proxy at `position`.
fn proxy_at(rules: &Rules, position: usize) -> Option<(&ProxySettings, &Arc<Http>)> {
    let settings = rules.policy_set().node.proxies.get(position)?;
    Some((&**settings, rules.upstream(&settings.upstream)?.http()?))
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

fn writes_not_allowed(why: &str) -> Box<Response<Body>> {
    let mut response = problem::problem(
        StatusCode::METHOD_NOT_ALLOWED,
        "Method not allowed for this path.",
        &format!("{why} To pass writes to the origin, set `allow_writes: true` on the proxy."),
        Map::new(),
    );
    response
        .headers_mut()
        .insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
    response.into()
}

/// Returns the host and port at which the caller reached the proxy.
pub(super) fn own_host(head: &Parts) -> Option<Authority> {
    let named = || Authority::try_from(head.headers.get(HOST)?.as_bytes()).ok();
    head.uri.authority().cloned().or_else(named)
}
