//! Admits requests and records their outcomes in metrics, traces, the request log and the audit log.

use std::{ops::Deref, sync::Arc, time::Duration};

use holdfast_error::{Code, Error};
use holdfast_net::Caller;
use holdfast_proto::v1::BatchGetResult;
use holdfast_raft::task;
use holdfast_telemetry::{methods::Method, request, trace};
use smallvec::SmallVec;
use tracing::Span;

use crate::{
    Operations,
    auth::{ClientRequest, Permission, Principal, Subject},
    log::Summary,
    lookups::MISS_WAIT,
};

/// The client of one or more requests that arrived together.
#[derive(Debug, Clone)]
pub struct Admission {
    pub(crate) client: Arc<IdentifiedClient>,
    /// The node that admitted the request and forwarded it here.
    pub(crate) via: Option<u64>,
    /// The requests came over a Redis connection. It reserves their bytes before it reads them, and
    /// its client neither sets a deadline nor retries.
    pub(crate) is_redis: bool,
    /// Monotonic time.
    pub(crate) arrived: Duration,
}

/// The result of authenticating a client. Each connection has its own, so that cloning it for a request
/// does not contend with other connections.
#[derive(Debug)]
pub struct IdentifiedClient {
    pub(crate) operations: Arc<Operations>,
    pub(crate) principal: Arc<Principal>,
    /// Set if the credentials are invalid. Every request then fails with this error.
    pub(crate) rejected: Option<Error>,
    pub(crate) caller: Option<Caller>,
}

/// A request that another node admitted and forwarded.
#[derive(Debug)]
pub struct ForwardedRequest {
    pub method: &'static Method,
    pub subject: Subject,
    /// The forwarding node.
    pub via: u64,
    /// The client's name. Only the peer listener reads it from a header.
    pub client: String,
    pub caller: Option<Caller>,
    pub timeout: Duration,
}

/// What the logs show of a request.
#[derive(Debug)]
pub struct RequestInfo {
    pub(crate) method: &'static Method,
    subject: Subject,
    /// Whether the request may change something, and so is audited if an admin sends it.
    is_change: bool,
}

/// Records the outcomes of requests that finish together. Updates the metrics when it is dropped.
pub struct Recorder<'a> {
    admission: &'a Admission,
    /// What the requests waited for, as the request log shows it.
    pub(crate) waited: Vec<(&'static str, Duration)>,
    /// Keeps the requests out of the request log.
    pub(crate) is_quiet: bool,
    /// The latency of the first request, once it is recorded.
    first_took: Option<Duration>,
    /// Follows from `first_took`.
    logs_success: bool,
    counts: SmallVec<(&'static Method, &'static str, Code, u64), 2>,
}

impl Deref for Admission {
    type Target = IdentifiedClient;

    #[inline]
    fn deref(&self) -> &IdentifiedClient {
        &self.client
    }
}

impl Admission {
    pub(crate) fn new(
        operations: &Arc<Operations>,
        caller: Option<Caller>,
        identified: Result<Arc<Principal>, Error>,
    ) -> Self {
        let (principal, rejected) = match identified {
            Ok(principal) => (principal, None),
            Err(error) => (Arc::default(), Some(error)),
        };
        Self::of(Arc::new(IdentifiedClient {
            operations: operations.clone(),
            principal,
            rejected,
            caller,
        }))
    }

    /// Returns the admission for a known client's requests that arrive now.
    pub(crate) fn of(client: Arc<IdentifiedClient>) -> Self {
        Self {
            via: None,
            is_redis: false,
            arrived: client.operations.clock.monotonic(),
            client,
        }
    }

    pub(crate) fn client(&self) -> &Arc<IdentifiedClient> {
        &self.client
    }

    /// Marks the requests as those of a Redis connection.
    pub fn over_redis(mut self) -> Self {
        self.is_redis = true;
        self
    }

    /// Charges a request and checks its permission. A refusal is recorded here.
    #[inline]
    pub fn accept(
        &self,
        method: &'static Method,
        request: &impl ClientRequest,
    ) -> Result<(), Error> {
        for _ in 0..request.cost() {
            self.charge(method)?;
        }
        self.authorize(method, request)
    }

    /// Checks a request's permission without charging it. A refusal is recorded here.
    #[inline]
    pub fn authorize(
        &self,
        method: &'static Method,
        request: &impl ClientRequest,
    ) -> Result<(), Error> {
        let permitted = match &self.rejected {
            Some(error) => Err(error.clone()),
            None => self.principal.check(&request.permission()),
        };
        let subject = || Subject::of_refusal(request, &self.principal);
        permitted.map_err(|error| self.refuse(method, subject(), error))
    }

    /// Charges one request to the rate limit. A refusal is recorded here.
    #[inline]
    pub fn charge(&self, method: &'static Method) -> Result<(), Error> {
        let charged = match &self.rejected {
            Some(error) => Err(error.clone()),
            None => self.principal.charge_request(self.arrived),
        };
        charged.map_err(|error| self.refuse(method, Subject::None, error))
    }

    /// Charges one request if the rate limit allows it. Records no refusal.
    #[inline]
    pub fn try_charge(&self) -> bool {
        self.rejected.is_none() && self.principal.charge_request(self.arrived).is_ok()
    }

    /// Returns how many requests the rate limit would allow now.
    pub fn requests_left(&self) -> usize {
        self.principal.budget().requests_left(self.arrived)
    }

    /// Returns whether the client may read a key. Charges and records nothing.
    #[inline]
    pub fn may_read(&self, key: &[u8]) -> bool {
        self.rejected.is_none() && self.principal.may_read(key)
    }

    /// Charges and records a request that cannot be parsed. Returns the error for its client.
    pub fn reject(&self, method: &'static Method, error: Error) -> Error {
        match self.charge(method) {
            Ok(()) => self.refuse(method, Subject::None, error),
            Err(refused) => refused,
        }
    }

    /// Returns whether the client may send any request at all. Charges and records nothing.
    pub fn is_authenticated(&self) -> bool {
        self.rejected.is_none() && self.principal.check(&Permission::ReadEach).is_ok()
    }

    /// Refuses a client without credentials, even if some keys are public. A refusal is recorded here.
    pub fn require_credentials(&self, method: &'static Method) -> Result<(), Error> {
        let checked = match &self.rejected {
            Some(error) => Err(error.clone()),
            None => self.principal.require_credentials(true),
        };
        checked.map_err(|error| self.refuse(method, Subject::None, error))
    }

    /// Returns whether the client may read every key. Charges and records nothing.
    pub fn may_read_all(&self) -> bool {
        self.rejected.is_none() && self.principal.may_read_all()
    }

    pub fn principal(&self) -> &Principal {
        &self.principal
    }

    pub fn client_name(&self) -> &str {
        self.principal.name()
    }

    pub fn recorder(&self) -> Recorder<'_> {
        Recorder {
            admission: self,
            waited: Vec::new(),
            is_quiet: false,
            first_took: None,
            logs_success: false,
            counts: SmallVec::new(),
        }
    }

    pub fn is_encrypted(&self) -> bool {
        let remote = self.caller.as_ref().and_then(Caller::remote);
        remote.is_some_and(|remote| remote.is_encrypted)
    }

    /// Returns the monotonic time at which the requests arrived.
    pub fn arrived(&self) -> Duration {
        self.arrived
    }

    /// Returns the time since the requests arrived.
    pub fn elapsed(&self) -> Duration {
        let now = self.operations.clock.monotonic();
        now.saturating_sub(self.arrived)
    }

    /// Records a request that will not run.
    #[cold]
    pub(crate) fn refuse(&self, method: &'static Method, subject: Subject, error: Error) -> Error {
        if matches!(error.code(), Code::Unauthenticated | Code::PermissionDenied) {
            self.audit_refusal(method, &subject, &error);
        }
        let (span, info) = (task::request_span(), RequestInfo::unread(method, subject));
        self.recorder()
            .record(method, error.code(), "", Some(&span), || info);
        not_applied(method, error)
    }

    pub(crate) fn audit_refusal(&self, method: &'static Method, subject: &Subject, error: &Error) {
        let summary = self.summary(method, subject, error.code());
        self.operations
            .log
            .refused(self.arrived + summary.took, &summary, error);
    }

    fn summary<'a>(
        &'a self,
        method: &'static Method,
        subject: &'a Subject,
        code: Code,
    ) -> Summary<'a> {
        Summary {
            method,
            client: self.principal.name(),
            via: self.via,
            caller: self.caller.as_ref(),
            subject: Some(subject),
            state: "",
            code: code.name(),
            took: self.elapsed(),
            waited: String::new(),
            trace_id: None,
        }
    }
}

impl ForwardedRequest {
    pub const CLIENT_HEADER: &'static str = "holdfast-client";
}

impl RequestInfo {
    pub fn of(method: &'static Method, request: &impl ClientRequest) -> Self {
        Self {
            method,
            subject: request.subject(),
            is_change: request.permission().is_change(method.is_mutation),
        }
    }

    /// Describes a request that has not been authorized on this node.
    pub(crate) fn unread(method: &'static Method, subject: Subject) -> Self {
        Self {
            method,
            subject,
            is_change: false,
        }
    }

    pub(crate) fn into_subject(self) -> Subject {
        self.subject
    }
}

impl Recorder<'_> {
    /// Notes a wait that all of the requests shared.
    pub fn waited(&mut self, reason: &'static str, time: Duration) {
        self.waited.push((reason, time));
    }

    /// Counts the keys of a BatchGet that memory has answered as hits and misses.
    pub fn count_lookups(&self, results: &[BatchGetResult]) {
        self.admission.operations.lookups.add_batch(results, 0);
    }

    /// The same for keys that have no results of their own.
    pub fn count_keys(&self, hits: usize, misses: usize) {
        self.admission
            .operations
            .lookups
            .add(hits as u64, misses as u64);
    }

    /// Records a successful read that has no span, and nothing to audit.
    #[inline]
    pub fn record_read(
        &mut self,
        method: &'static Method,
        state: &'static str,
        subject: impl FnOnce() -> Subject,
    ) {
        self.measure_first();
        self.count(method, state, Code::Ok);
        if self.logs_success {
            self.log(
                &RequestInfo::unread(method, subject()),
                Code::Ok,
                state,
                None,
            );
        }
    }

    /// Records one request. `state` is empty unless the response has one. `info` is called only if a
    /// log may need it.
    #[inline]
    pub fn record(
        &mut self,
        method: &'static Method,
        code: Code,
        state: &'static str,
        span: Option<&Span>,
        info: impl FnOnce() -> RequestInfo,
    ) {
        self.measure_first();
        // The forwarding node counts a forwarded request, and owns its span.
        if self.admission.via.is_none() {
            self.count(method, state, code);
            if let Some(span) = span {
                request::ended(span, code, state);
            }
        }
        if code != Code::Ok || self.logs_success || self.admission.principal.is_admin() {
            self.log(&info(), code, state, span);
        }
    }

    #[inline]
    fn measure_first(&mut self) {
        if self.first_took.is_none() {
            let took = *self.first_took.insert(self.admission.elapsed());
            self.logs_success = self.admission.operations.log.wants(true, took);
        }
    }

    #[inline]
    fn count(&mut self, method: &'static Method, state: &'static str, code: Code) {
        let same = self.counts.iter_mut().find(|counted| {
            std::ptr::eq(counted.0, method)
                && (std::ptr::eq(counted.1, state) || counted.1 == state)
                && counted.2 == code
        });
        match same {
            Some(counted) => counted.3 += 1,
            None => self.counts.push((method, state, code, 1)),
        }
    }

    fn log(&self, request: &RequestInfo, code: Code, state: &'static str, span: Option<&Span>) {
        let (admission, log) = (self.admission, &self.admission.operations.log);
        let is_audited = request.is_change && admission.principal.is_admin();
        let is_logged = !self.is_quiet
            && (self.logs_success || code != Code::Ok && log.wants(false, Duration::ZERO));
        if !is_audited && !is_logged {
            return;
        }
        let wait = |(reason, time): &(&str, Duration)| format!("{reason} {} ms", time.as_millis());
        let summary = Summary {
            state,
            waited: self.waited.iter().map(wait).collect::<Vec<_>>().join(", "),
            trace_id: span.and_then(trace::id),
            ..admission.summary(request.method, &request.subject, code)
        };
        if is_audited {
            log.done(&summary);
        }
        if is_logged {
            log.request(admission.arrived + summary.took, summary);
        }
    }
}

impl Drop for Recorder<'_> {
    fn drop(&mut self) {
        let took = match (&self.counts[..], self.first_took) {
            ([], _) => return,
            ([(.., 1)], Some(took)) => took,
            _ => self.admission.elapsed(),
        };
        let metrics = &self.admission.operations.metrics;
        for &(method, state, code, count) in &self.counts {
            metrics.requests(method, state, code, took, count);
            if method.name == Method::GET.name {
                let waited = self.waited.iter().any(|(why, _)| *why == MISS_WAIT);
                let lookups = &self.admission.operations.lookups;
                lookups.add_gets(state, waited, count);
            }
        }
    }
}

/// Marks the error of a request that has not run. Only mutations report that.
pub(crate) fn not_applied(method: &Method, error: Error) -> Error {
    if method.is_mutation {
        error.not_applied()
    } else {
        error
    }
}
