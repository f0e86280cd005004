//! Requests in flight: their capacity, their deadline, and the buffers for their responses.

pub(crate) mod waits;

use std::{
    iter,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::Poll,
    time::Duration,
};

use bytes::Bytes;
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use holdfast_error::{Code, Error};
use holdfast_proto::{
    limits::{DEADLINE_DEFAULT, FETCH_TIMEOUT_MAX, SCAN_MESSAGE_BYTES, VALUE_BYTES_DEFAULT},
    reason,
};
use holdfast_raft::{Clock, Deadline, task};
use holdfast_telemetry::methods::{Kind, Method};
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio_util::sync::CancellationToken;
use tracing::Span;

use self::waits::Waits;
use crate::{
    admission::{Admission, RequestInfo, not_applied},
    auth::{ClientRequest, Principal, Subject},
    byte_budget::{Full, STALL_TIMEOUT},
    capacity::Permit,
    lookups::MISS_WAIT,
    response::Answered,
    value_charges::{Delivery, ValueId},
};

/// The share of a client's timeout that is reserved for sending the response, and its maximum.
const RESERVE_SHARE: u32 = 8;
const RESERVE_MAX: Duration = Duration::from_millis(50);
/// No request takes longer than the longest fetch.
const TIMEOUT_MAX: Duration = FETCH_TIMEOUT_MAX;
/// An operator's change continues without its request, so the request need not hold a permit long.
const OPERATOR_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// How many forbidden keys of one BatchGet get a line of their own in the audit log.
const AUDITED_KEYS_MAX: usize = 10;
const RESPONSE_BUFFERS_FULL: &str = "response buffers are full; retry later";

/// One request in flight, or one batch of writes. Holds its capacity until it is dropped.
///
/// ```text
/// 0                           handler's   response's  client's deadline
/// |------------------------------|-----------|---------|
///                                | reserve/2 | reserve/2
/// ```
/// The handler's deadline is before the client's, so that its response, which says whether a write
/// was applied, still arrives. If the handler overruns, the outcome is reported as unknown.
#[derive(Debug)]
pub struct Operation {
    admission: Admission,
    method: &'static Method,
    /// The requests whose outcomes have not been recorded yet.
    requests: Mutex<SmallVec<RequestInfo, 1>>,
    respond_by: Deadline,
    request_is_complete: AtomicBool,
    /// The bytes charged to the client's limit on bytes in flight.
    held: AtomicUsize,
    span: Span,
    pub(crate) waits: Waits,
    pub(crate) call: Call,
}

/// The part of an [`Operation`] that its handler uses.
#[derive(Debug, Clone)]
pub struct Call {
    pub deadline: Deadline,
    /// `None` for a part of a request that is already authorized.
    admission: Option<Admission>,
    pub(crate) access_changed: Option<CancellationToken>,
    /// `None` for a forwarded request, which holds capacity on the forwarding node.
    permit: Option<Arc<Permit>>,
}

impl Operation {
    /// Reserves capacity for one request, which the caller must [`add`](Self::add). `timeout` counts
    /// from the request's arrival. A refusal is recorded here.
    pub fn start(
        admission: Admission,
        method: &'static Method,
        timeout: Option<Duration>,
    ) -> Result<Self, Error> {
        Self::try_start(admission, method, timeout)
            .map_err(|admission| admission.refuse(method, Subject::None, too_many()))
    }

    /// Like [`Self::start`], for a proxy's request. That may take longer than any other, and its client can be
    /// found stalled only after [`Self::wait_for_client`].
    pub fn start_proxied(
        admission: Admission,
        method: &'static Method,
        timeout: Duration,
    ) -> Result<Self, Error> {
        let mut operation = Self::start(admission, method, Some(timeout))?;
        (operation.call.deadline, operation.respond_by) = deadlines(&operation.admission, timeout);
        operation.wait_for_node();
        Ok(operation)
    }

    /// Like [`Self::start`], but returns the admission instead of recording a refusal.
    pub fn try_start(
        admission: Admission,
        method: &'static Method,
        timeout: Option<Duration>,
    ) -> Result<Self, Admission> {
        let is_patient = timeout.is_none() || admission.is_redis;
        let timeout = bounded(method, timeout);
        let mut permit = None;
        if admission.via.is_none() {
            let held_for = match method.kind {
                Kind::Transfer => STALL_TIMEOUT,
                _ => timeout,
            };
            let load = &admission.operations.load;
            match Permit::admit(load, method.kind, held_for, admission.caller.clone()) {
                Ok(admitted) => permit = Some(Arc::new(admitted.with_patience(is_patient))),
                Err(Full) => return Err(admission),
            }
        }
        let (deadline, respond_by) = deadlines(&admission, timeout);
        Ok(Self {
            method,
            requests: Mutex::default(),
            respond_by,
            request_is_complete: AtomicBool::new(false),
            held: AtomicUsize::new(0),
            span: task::request_span(),
            waits: Waits::default(),
            call: Call {
                deadline,
                admission: Some(admission.clone()),
                access_changed: None,
                permit,
            },
            admission,
        })
    }

    /// Holds one more response of `bytes`, in an operation that holds nothing else, if `reserve` gets its
    /// buffer space.
    pub(crate) fn try_add_response(
        &self,
        bytes: usize,
        reserve: impl FnOnce(&Permit) -> Result<(), Full>,
    ) -> bool {
        let budget = self.admission.principal.budget();
        // Only a client's sole response may exceed its limit, so the earlier ones count as others'.
        if !budget.hold(0, bytes) {
            return false;
        }
        let permit = self.call.permit();
        let is_reserved = permit.is_none_or(|permit| reserve(permit).is_ok());
        if is_reserved {
            self.held.fetch_add(bytes, Ordering::Relaxed);
        } else {
            budget.release(bytes);
        }
        is_reserved
    }

    /// Adds an accepted request of `bytes`, and reserves its capacity. A refusal is recorded here.
    pub fn add(&mut self, request: RequestInfo, bytes: usize) -> Result<(), Error> {
        let is_first = self.requests.get_mut().is_empty();
        let permit = self.call.permit().filter(|_| !is_first);
        let admitted = permit
            .map_or(Ok(()), Permit::grow)
            .map_err(|Full| too_many());
        if let Err(error) = admitted.and_then(|()| self.reserve_request_bytes(bytes)) {
            let method = request.method;
            return Err(self.admission.refuse(method, request.into_subject(), error));
        }
        self.requests.get_mut().push(request);
        Ok(())
    }

    /// Makes room for a number of requests.
    pub fn reserve(&mut self, requests: usize) {
        self.requests.get_mut().reserve(requests);
    }

    /// Replaces the timeout that the operation was started with.
    pub fn set_timeout(&mut self, timeout: Option<Duration>) {
        (self.call.deadline, self.respond_by) =
            deadlines(&self.admission, bounded(self.method, timeout));
    }

    /// Checks the permission for a request that was started before its body was read, and charges what
    /// it costs beyond one request.
    pub fn authorize(&self, request: &impl ClientRequest) -> Result<(), Error> {
        let (info, permitted) = match self.admission.principal.check(&request.permission()) {
            Ok(()) => (RequestInfo::of(self.method, request), Ok(())),
            Err(error) => {
                let subject = Subject::of_refusal(request, &self.admission.principal);
                let error = self.audit_refusal(&subject, error);
                (RequestInfo::unread(self.method, subject), Err(error))
            }
        };
        if let Some(unread) = self.requests.lock().first_mut() {
            *unread = info;
        }
        permitted?;
        for _ in 1..request.cost() {
            let charged = self
                .admission
                .principal
                .charge_request(self.clock().monotonic());
            charged.map_err(|error| not_applied(self.method, error))?;
        }
        Ok(())
    }

    /// Refuses an anonymous caller whom no request body could entitle to this method.
    pub fn require_credentials(&self) -> Result<(), Error> {
        let principal = &self.admission.principal;
        let checked = principal.require_credentials(self.method.is_mutation);
        checked.map_err(|error| self.audit_refusal(&Subject::None, error))
    }

    /// Audits the forbidden keys of a BatchGet: the first few by name, the others as a count.
    pub fn audit_forbidden_keys(&self, keys: &[&Bytes]) {
        let first = keys
            .first()
            .map(|key| self.admission.principal.check_read(key));
        let Some(Err(error)) = first else {
            return;
        };
        let (named, more) = keys.split_at(keys.len().min(AUDITED_KEYS_MAX));
        let named = named.iter().map(|&key| Subject::Key(key.clone()));
        let more = (!more.is_empty()).then_some(Subject::Keys(more.len()));
        for subject in named.chain(more) {
            self.admission.audit_refusal(self.method, &subject, &error);
        }
    }

    pub fn method(&self) -> &'static Method {
        self.method
    }

    pub fn call(&self) -> &Call {
        &self.call
    }

    /// Returns how many keys have waited for their upstream.
    pub fn upstream_waits(&self) -> u64 {
        self.waits.misses()
    }

    /// Runs `work` until the deadline, and records its result.
    pub async fn run<T: Answered>(
        self: &Arc<Self>,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let result = self.wait(work).await;
        match &result {
            Ok(response) => {
                // The forwarding node counts a forwarded request.
                if let Some(results) = response.batch_results()
                    && self.admission.via.is_none()
                {
                    let lookups = &self.admission.operations.lookups;
                    lookups.add_batch(results, self.waits.misses());
                }
                for answer in response.answers() {
                    let lookups = &self.admission.operations.lookups;
                    lookups.add_gets(Answered::state(answer), false, 1);
                }
                self.ended(Code::Ok, response.state());
            }
            Err(error) => self.ended(error.code(), ""),
        }
        result
    }

    /// Runs a batch. `work` returns one result for each added request, in order.
    pub async fn run_batch<T>(
        self: &Arc<Self>,
        work: impl Future<Output = Vec<Result<T, Error>>>,
    ) -> Vec<Result<T, Error>> {
        let count = self.requests.lock().len();
        let results = match self.wait(async { Ok(work.await) }).await {
            Ok(results) => results,
            Err(error) => (0..count).map(|_| Err(error.clone())).collect(),
        };
        let code =
            |result: &Result<T, Error>| result.as_ref().map_or_else(Error::code, |_| Code::Ok);
        self.record(results.iter().map(code), "");
        results
    }

    /// Runs a read, and reserves buffer space for its response.
    pub async fn run_read<T, F>(self: &Arc<Self>, read: impl Fn() -> F) -> Result<T, Error>
    where
        T: Answered,
        F: Future<Output = Result<T, Error>>,
    {
        self.run_read_as(Delivery::Copied, read).await
    }

    /// Like [`run_read`](Self::run_read), for a response that may need no copy of its value.
    pub async fn run_read_as<T, F>(
        self: &Arc<Self>,
        delivery: Delivery,
        read: impl Fn() -> F,
    ) -> Result<T, Error>
    where
        T: Answered,
        F: Future<Output = Result<T, Error>>,
    {
        self.run_read_from(delivery, Box::pin(read()), read).await
    }

    /// Like [`run_read_as`](Self::run_read_as), for a read that has begun. If the response buffers are full,
    /// a response whose values are not reserved is dropped and read `again` once there is space.
    /// Otherwise clients that do not read could pin any amount of memory.
    pub async fn run_read_from<T, F>(
        self: &Arc<Self>,
        delivery: Delivery,
        read: impl Future<Output = Result<T, Error>>,
        again: impl FnOnce() -> F,
    ) -> Result<T, Error>
    where
        T: Answered,
        F: Future<Output = Result<T, Error>>,
    {
        self.run(Box::pin(self.buffer_read(delivery, read, again)))
            .await
    }

    /// Does the work of [`run_read_from`](Self::run_read_from), without a deadline and without recording it.
    pub async fn buffer_read<T, F>(
        &self,
        delivery: Delivery,
        read: impl Future<Output = Result<T, Error>>,
        again: impl FnOnce() -> F,
    ) -> Result<T, Error>
    where
        T: Answered,
        F: Future<Output = Result<T, Error>>,
    {
        let mut response = read.await?;
        let bytes = response.bytes();
        self.hold(bytes)?;
        let Some(permit) = self.call.permit() else {
            return Ok(response);
        };
        if !try_buffer(permit, &mut response, delivery, false) {
            let shared = shared_value(&mut response, delivery).map(|(id, _)| id);
            if permit.holds_read() {
                self.wait_for_buffers(bytes, shared).await?;
            } else {
                drop(response);
                self.wait_for_buffers(bytes, shared).await?;
                response = Box::pin(again()).await?;
            }
            if !try_buffer(permit, &mut response, delivery, true) {
                let bytes = response.bytes();
                self.reserve_response(bytes).await?;
                // The response has its space either way, and this lets later ones share it.
                try_buffer(permit, &mut response, delivery, true);
            }
        }
        permit.release_read();
        Ok(response)
    }

    /// Gives up the space that a read has reserved for a value which it does not send.
    pub fn release_buffers(&self) {
        if let Some(permit) = self.call.permit() {
            permit.release_read();
            permit.shrink_response(0);
        }
    }

    /// Starts the time within which the client must read what it has been sent.
    pub fn wait_for_client(&self) {
        if let Some(permit) = self.call.permit() {
            permit.note_progress();
        }
    }

    /// Stops that time, while the node has nothing to send.
    pub fn wait_for_node(&self) {
        if let Some(permit) = self.call.permit() {
            permit.suspend_reading_time();
        }
    }

    /// Moves the request to the pool of waiting ones, until the result is dropped.
    pub fn park(&self) -> Result<impl Sized, Error> {
        let parked = self.call.permit().map(Permit::park).transpose();
        parked.map_err(|Full| self.overloaded("too many requests are waiting; retry later"))
    }

    /// Runs a proxy's call to its origin, which has timeouts of its own. It counts as a miss unless it ends
    /// at once.
    pub async fn wait_for_origin<T>(
        self: &Arc<Self>,
        mut call: impl Future<Output = T> + Unpin,
    ) -> Result<T, Error> {
        if let Poll::Ready(done) = futures::poll!(&mut call) {
            return Ok(done);
        }
        let _parked = self.park()?;
        let waited = async {
            let _waiting = waits::waiting_for(MISS_WAIT);
            call.await
        };
        Ok(waits::measured(self.clone(), waited).await)
    }

    /// Waits until the response has `bytes` of buffer space.
    pub async fn reserve_response(&self, bytes: usize) -> Result<(), Error> {
        let reserved = self.call.reserve_response(bytes).await;
        reserved.map_err(|error| not_applied(self.method, error))
    }

    /// Waits for `bytes` of buffer space, or for the space of a `shared` value.
    async fn wait_for_buffers(&self, bytes: usize, shared: Option<ValueId>) -> Result<(), Error> {
        let Some((permit, id)) = self.call.permit().zip(shared) else {
            return self.reserve_response(bytes).await;
        };
        let waited = Box::pin(permit.wait_for_value(id, &self.call.deadline)).await;
        waited.map_err(|Full| self.overloaded(RESPONSE_BUFFERS_FULL))
    }

    /// Runs a request with a streaming response, and records it when the stream ends.
    pub async fn run_stream<T: Answered + Send + 'static>(
        self: &Arc<Self>,
        work: impl Future<Output = Result<BoxStream<'static, Result<T, Error>>, Error>>,
    ) -> Result<BoxStream<'static, Result<T, Error>>, Error> {
        self.mark_request_complete();
        // An endless stream would hold these bytes for ever.
        if self.method.kind != Kind::Endless {
            self.hold(SCAN_MESSAGE_BYTES)?;
        }
        let begun = self.wait(work).await;
        let parts = begun.inspect_err(|error| self.ended(error.code(), ""))?;
        let operation = self.clone();
        let taken = stream::unfold(Some((parts, operation, false)), |state| async {
            let (mut parts, operation, is_over) = state?;
            // The end of a stream must not wait for capacity.
            let next = if is_over {
                None
            } else {
                operation.next_part(&mut parts).await
            };
            match next {
                Some(Ok(part)) => {
                    let is_over = part.is_last();
                    Some((Ok(part), Some((parts, operation, is_over))))
                }
                Some(Err(error)) => {
                    operation.ended(error.code(), "");
                    Some((Err(error), None))
                }
                None => {
                    operation.ended(Code::Ok, "");
                    None
                }
            }
        });
        Ok(taken.boxed())
    }

    /// Reserves capacity before it reads, so that nothing is read for a client that has stopped reading.
    async fn next_part<T: Answered>(
        &self,
        parts: &mut BoxStream<'static, Result<T, Error>>,
    ) -> Option<Result<T, Error>> {
        let Some(permit) = self.call.permit() else {
            return parts.next().await;
        };
        // Transfers are few, have no deadline, and keep only a few messages in memory.
        if self.method.kind == Kind::Transfer {
            permit.note_progress();
            return parts.next().await;
        }
        // Endless streams are mostly idle and share their events, so they reserve nothing in advance.
        if self.method.kind == Kind::Endless {
            let part = parts.next().await?;
            let bytes = part.as_ref().map_or(0, Answered::bytes);
            let full = |Full| self.overloaded("watch buffers are full; resume from the last token");
            let room = permit.reserve_events(bytes).await.map_err(full);
            return Some(room.and(part));
        }
        // A diagnosis reads no values, and must get through when the disk has stalled.
        if self.method.kind == Kind::Read
            && let Err(error) = self.call.reserve_read(VALUE_BYTES_DEFAULT).await
        {
            return Some(Err(error));
        }
        let part = parts.next().await;
        let (bytes, is_last) = match &part {
            Some(Ok(part)) => (part.bytes(), part.is_last()),
            Some(Err(_)) | None => (0, true),
        };
        let room = self.reserve_response(bytes).await;
        // A scan reads ahead, so one over large values keeps its reservation between messages.
        if is_last || bytes <= SCAN_MESSAGE_BYTES {
            permit.release_read();
        }
        Some(room.and(part?))
    }

    /// Runs `work` until the deadline, without recording its result.
    pub async fn wait<T>(
        self: &Arc<Self>,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        self.mark_request_complete();
        let work = waits::measured(self.clone(), self.parked_while_pending(work));
        self.in_time(work).await.unwrap_or_else(Err)
    }

    /// Like `in_time`, and also applies the request timeout to the request's body.
    pub async fn in_time_with_request<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        let mut work = std::pin::pin!(work);
        let timeout = self.admission.operations.request_timeout();
        let request_by = self.clock().deadline(timeout);
        if self.method.kind != Kind::Endless && request_by.is_before(&self.respond_by) {
            match request_by.limit(work.as_mut()).await {
                Ok(done) => return Ok(done),
                Err(_) if self.request_is_complete.load(Ordering::Relaxed) => {}
                Err(_) => {
                    let message = "timed out waiting for the complete request";
                    return Err(not_applied(
                        self.method,
                        Error::new(reason::DEADLINE, message),
                    ));
                }
            }
        }
        self.in_time(work).await
    }

    /// Fails if `work` is not done before the response is due.
    async fn in_time<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        let mut work = std::pin::pin!(work);
        let mut done = self.respond_by.limit(work.as_mut()).await.ok();
        while done.is_none()
            && let Some(extension) = self.call.permit().and_then(Permit::extension)
        {
            done = extension.limit(work.as_mut()).await.ok();
        }
        done.ok_or_else(|| {
            if self.method.is_mutation {
                Error::deadline().maybe_applied()
            } else {
                Error::deadline()
            }
        })
    }

    /// Notes that the whole request has been received.
    pub fn mark_request_complete(&self) {
        self.request_is_complete.store(true, Ordering::Relaxed);
    }

    /// Reserves capacity for `bytes` more of the request.
    pub fn reserve_request_bytes(&self, bytes: usize) -> Result<(), Error> {
        // The messages of an endless stream do not accumulate.
        if bytes == 0 || self.method.kind == Kind::Endless {
            return Ok(());
        }
        self.hold(bytes)?;
        let permit = self.call.permit().filter(|_| !self.admission.is_redis);
        let reserved = permit.map_or(Ok(()), |permit| permit.reserve_request_bytes(bytes));
        reserved.map_err(|Full| self.overloaded("request buffers are full; retry later"))
    }

    /// Waits until the first `expected` bytes of the request's body may be read. Only for a request
    /// that has its connection to itself: an unread HTTP/2 stream would use up the window of the others.
    pub async fn pace_upload(&self, expected: usize) -> Result<(), Error> {
        let Some(permit) = self.call.permit() else {
            return Ok(());
        };
        let paced = permit.pace_upload(expected, &self.call.deadline).await;
        paced.map_err(|Full| self.overloaded("request buffers are full; retry later"))
    }

    /// Records the outcome. Only the first call has an effect.
    pub fn ended(&self, code: Code, state: &'static str) {
        self.record(iter::repeat(code), state);
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.admission.operations.clock
    }

    fn record(&self, codes: impl Iterator<Item = Code>, state: &'static str) {
        let requests = std::mem::take(&mut *self.requests.lock());
        if requests.is_empty() {
            return;
        }
        let mut recorder = self.admission.recorder();
        recorder.waited = self.waits.take();
        // An endless stream lasts as long as its client listens, and is not slow.
        recorder.is_quiet = self.method.kind == Kind::Endless;
        for (request, code) in requests.into_iter().zip(codes) {
            recorder.record(request.method, code, state, Some(&self.span), || request);
        }
    }

    /// Moves a read that waits into the pool of waiting requests, so that it cannot keep out reads
    /// that memory answers.
    async fn parked_while_pending<T>(
        &self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let mut work = std::pin::pin!(work);
        if let Poll::Ready(done) = futures::poll!(work.as_mut()) {
            return done;
        }
        let permit = self
            .call
            .permit()
            .filter(|_| self.method.kind == Kind::Read);
        let parked = permit.map(Permit::park).transpose();
        let _parked =
            parked.map_err(|Full| self.overloaded("too many requests are waiting; retry later"))?;
        work.await
    }

    /// Charges `bytes` to the client's limit on bytes in flight, until the operation is dropped.
    fn hold(&self, bytes: usize) -> Result<(), Error> {
        let principal = &self.admission.principal;
        let held = self.held.load(Ordering::Relaxed);
        if !principal.budget().hold(held, bytes) {
            let message = format!(
                "client `{}` reached its limit on bytes in flight; retry later",
                principal.name()
            );
            return Err(not_applied(
                self.method,
                Error::new(reason::RATE_LIMITED, message),
            ));
        }
        self.held.fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }

    fn audit_refusal(&self, subject: &Subject, error: Error) -> Error {
        self.admission.audit_refusal(self.method, subject, &error);
        not_applied(self.method, error)
    }

    fn overloaded(&self, message: &str) -> Error {
        not_applied(self.method, Error::new(reason::OVERLOADED, message))
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        // A request is left only if the client went away before the response.
        if !self.requests.get_mut().is_empty() {
            self.ended(Code::Cancelled, "");
        }
        self.admission
            .principal
            .budget()
            .release(*self.held.get_mut());
    }
}

impl Call {
    /// Returns a call for a part of a request that is already authorized and holds its capacity.
    pub fn unmetered(deadline: &Deadline) -> Self {
        Self {
            deadline: deadline.clone(),
            admission: None,
            access_changed: None,
            permit: None,
        }
    }

    #[cfg(holdfast_sim)]
    pub(crate) fn without_permit(admission: &Admission, deadline: Deadline) -> Self {
        Self {
            deadline,
            admission: Some(admission.clone()),
            access_changed: None,
            permit: None,
        }
    }

    pub fn principal(&self) -> &Arc<Principal> {
        static UNRESTRICTED: LazyLock<Arc<Principal>> = LazyLock::new(Arc::default);
        match &self.admission {
            Some(admission) => &admission.principal,
            None => &UNRESTRICTED,
        }
    }

    pub fn is_redis(&self) -> bool {
        (self.admission.as_ref()).is_some_and(|admission| admission.is_redis)
    }

    /// Returns a token that is cancelled when the access rules change. Only endless streams have one.
    pub fn until_access_changes(&self) -> Option<CancellationToken> {
        self.access_changed.clone()
    }

    pub fn permit(&self) -> Option<&Permit> {
        self.permit.as_deref()
    }

    /// Waits until the response has `bytes` of buffer space.
    pub async fn reserve_response(&self, bytes: usize) -> Result<(), Error> {
        let Some(permit) = self.permit() else {
            return Ok(());
        };
        let reserved = permit.reserve_response(bytes, &self.deadline).await;
        reserved.map_err(|Full| Error::new(reason::OVERLOADED, RESPONSE_BUFFERS_FULL))
    }

    /// Waits until `bytes` of values may be read from disk. They stay reserved until the response has
    /// its buffer space.
    pub async fn reserve_read(&self, bytes: usize) -> Result<(), Error> {
        let Some(permit) = self.permit() else {
            return Ok(());
        };
        let reserved = permit.reserve_read(bytes, &self.deadline).await;
        let message = "buffers for disk reads are full; retry later";
        reserved.map_err(|Full| Error::new(reason::OVERLOADED, message))
    }
}

/// Reserves the buffer space for a response without waiting, and returns whether that succeeded.
fn try_buffer(
    permit: &Permit,
    response: &mut impl Answered,
    delivery: Delivery,
    has_waited: bool,
) -> bool {
    if let Some((id, value)) = shared_value(response, delivery) {
        return permit.try_reserve_value(id, value, has_waited).is_ok();
    }
    delivery == Delivery::Omitted || permit.try_reserve_response(response.bytes()).is_ok()
}

/// Returns the value of a response, if other responses may share its buffer.
fn shared_value(response: &mut impl Answered, delivery: Delivery) -> Option<(ValueId, &mut Bytes)> {
    let answer = response.sole_answer()?;
    let value = answer.value.as_mut()?;
    Some((ValueId::of(delivery, answer.version, value)?, value))
}

fn bounded(method: &Method, timeout: Option<Duration>) -> Duration {
    let longest = match method.kind {
        Kind::Operator => OPERATOR_TIMEOUT_MAX,
        _ => TIMEOUT_MAX,
    };
    // No client waits on the default, so the handler gets all of it.
    timeout
        .unwrap_or(DEADLINE_DEFAULT + RESERVE_MAX)
        .min(longest)
}

/// Returns the deadlines of the handler and of the response.
fn deadlines(admission: &Admission, timeout: Duration) -> (Deadline, Deadline) {
    let reserve = (timeout / RESERVE_SHARE).min(RESERVE_MAX);
    let before = |margin| {
        let at = admission.arrived + timeout.saturating_sub(margin);
        admission.operations.clock.deadline_at(at)
    };
    (before(reserve), before(reserve / 2))
}

pub(crate) fn too_many() -> Error {
    Error::new(
        reason::OVERLOADED,
        "too many requests are in flight; retry later",
    )
}

#[cfg(test)]
mod tests {
    use holdfast_proto::v1;
    use holdfast_raft::Clock;
    use holdfast_telemetry::metrics::Metrics;

    use super::*;
    use crate::{Operations, capacity::Limits};

    const GET: &str = "/holdfast.v1.CacheService/Get";
    const SET: &str = "/holdfast.v1.CacheService/Set";

    fn operations(reads: usize) -> (Arc<Operations>, Arc<Metrics>) {
        let metrics = Arc::new(Metrics::new());
        let limits = Limits {
            reads,
            ..Limits::default()
        };
        let operations = Operations::new(limits, metrics.clone(), Clock::system());
        (operations, metrics)
    }

    fn begin(
        operations: &Arc<Operations>,
        path: &str,
        timeout: Option<Duration>,
    ) -> Arc<Operation> {
        operations
            .begin(Method::of(path), timeout, None, None)
            .unwrap()
    }

    fn part() -> v1::ScanResponse {
        v1::ScanResponse::default()
    }

    fn answer(state: v1::State) -> v1::GetResponse {
        v1::GetResponse {
            answer: Some(v1::Answer {
                state: state.into(),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn handler_deadline_precedes_the_client_deadline() {
        let (operations, _) = operations(10);
        let given = |timeout| begin(&operations, GET, timeout).call().deadline.left();
        let about = |timeout: Duration| timeout - timeout / 10..=timeout;
        let millis = Duration::from_millis;
        assert!(about(millis(750)).contains(&given(Some(millis(800)))));
        assert!(about(millis(70)).contains(&given(Some(millis(80)))));
        assert!(about(DEADLINE_DEFAULT).contains(&given(None)));
        assert_eq!(given(Some(Duration::ZERO)), Duration::ZERO);
        assert!(given(Some(Duration::MAX)) <= TIMEOUT_MAX);
        let promote = begin(
            &operations,
            "/holdfast.v1.ClusterService/Promote",
            Some(Duration::MAX),
        );
        assert!(promote.call().deadline.left() <= OPERATOR_TIMEOUT_MAX);
    }

    #[tokio::test]
    async fn each_operation_is_counted_once_by_how_it_ended() {
        let (operations, metrics) = operations(1);
        let counted = |state, code| metrics.requests_counted("Get", state, code);

        let operation = begin(&operations, GET, None);
        let refused = operations
            .begin(Method::of(GET), None, None, None)
            .unwrap_err();
        assert_eq!(refused.reason(), reason::OVERLOADED);
        assert_eq!(counted("ERROR", Code::ResourceExhausted), 1);
        let stale = async { Ok(answer(v1::State::StaleOnError)) };
        operation.run(stale).await.unwrap();
        operation.ended(Code::Internal, "");
        drop(operation);
        assert_eq!(counted("STALE_ON_ERROR", Code::Ok), 1);

        let operation = begin(&operations, GET, None);
        let failed = async { Err::<v1::GetResponse, _>(Error::no_leader()) };
        operation.run(failed).await.unwrap_err();
        drop(operation);
        assert_eq!(counted("ERROR", Code::Unavailable), 1);

        drop(begin(&operations, GET, None));
        assert_eq!(counted("ERROR", Code::Cancelled), 1);
        for other in [Code::Internal, Code::DeadlineExceeded] {
            assert_eq!(counted("ERROR", other), 0);
        }
    }

    #[tokio::test]
    async fn stream_is_counted_when_it_ends() {
        let (operations, metrics) = operations(10);
        let scan = "/holdfast.v1.CacheService/Scan";
        let counted = |state, code| metrics.requests_counted("Scan", state, code);
        let parts =
            |parts: Vec<Result<v1::ScanResponse, Error>>| async { Ok(stream::iter(parts).boxed()) };

        let operation = begin(&operations, scan, None);
        let mut whole = operation.run_stream(parts(vec![Ok(part())])).await.unwrap();
        assert!(matches!(whole.next().await, Some(Ok(_))));
        assert_eq!(counted("", Code::Ok), 0);
        assert!(whole.next().await.is_none());
        assert_eq!(counted("", Code::Ok), 1);

        let operation = begin(&operations, scan, None);
        let broken = operation.run_stream(parts(vec![Ok(part()), Err(Error::deadline())]));
        let broken: Vec<_> = broken.await.unwrap().collect().await;
        assert_eq!(
            (broken.len(), counted("ERROR", Code::DeadlineExceeded)),
            (2, 1)
        );

        let operation = begin(&operations, scan, None);
        let left = operation.run_stream(parts(vec![Ok(part())])).await.unwrap();
        drop((left, operation));
        assert_eq!(counted("ERROR", Code::Cancelled), 1);
    }

    #[tokio::test]
    async fn stuck_handler_gets_a_deadline_error() {
        let (operations, _) = operations(10);
        for (path, applied) in [(SET, Some("unknown")), (GET, None)] {
            let operation = begin(&operations, path, Some(Duration::from_millis(40)));
            let never = std::future::pending::<Result<v1::GetResponse, Error>>();
            let error = operation.run(never).await.unwrap_err();
            assert_eq!(
                (error.reason(), error.metadata(reason::APPLIED)),
                (reason::DEADLINE, applied)
            );
        }
    }

    #[tokio::test]
    async fn waiting_read_does_not_block_hits() {
        let (operations, _) = operations(1);
        let reads = operations.load().pool(Kind::Read);
        let operation = begin(&operations, GET, None);
        let (fetched, fetch) = tokio::sync::oneshot::channel::<()>();
        let waits = tokio::spawn(async move {
            let fetch = async {
                let _ = fetch.await;
                Ok(answer(v1::State::Fresh))
            };
            operation.run(fetch).await.map(|_| ())
        });
        while operations.load().waiting().taken() == 0 {
            tokio::task::yield_now().await;
        }
        assert_eq!(reads.taken(), 0);
        let hit = begin(&operations, GET, None);
        hit.run(async { Ok(answer(v1::State::Fresh)) })
            .await
            .unwrap();
        drop(hit);
        fetched.send(()).unwrap();
        waits.await.unwrap().unwrap();
        assert_eq!((reads.taken(), operations.load().waiting().taken()), (0, 0));
    }

    #[tokio::test]
    async fn read_repeats_once_response_buffers_free() {
        let limits = Limits {
            answer_bytes: 1 << 20,
            ..Limits::default()
        };
        let operations = Operations::new(limits, Arc::new(Metrics::new()), Clock::system());
        let reads = std::cell::Cell::new(0);
        let read = || {
            reads.set(reads.get() + 1);
            async {
                let mut large = answer(v1::State::Fresh);
                large.answer.as_mut().unwrap().value = Some(vec![7; 1 << 19].into());
                Ok(large)
            }
        };
        let first = begin(&operations, GET, None);
        first.run_read(read).await.unwrap();
        assert_eq!(reads.get(), 1);

        let late = begin(&operations, GET, Some(Duration::from_millis(100)));
        let refused = late.run_read(read).await.unwrap_err();
        assert_eq!((refused.reason(), reads.get()), (reason::OVERLOADED, 2));

        let second = begin(&operations, GET, None);
        let waits = second.run_read(read);
        let frees = async {
            tokio::task::yield_now().await;
            drop(first);
        };
        let (answered, ()) = tokio::join!(waits, frees);
        answered.unwrap();
        assert_eq!(reads.get(), 4);
    }

    #[tokio::test]
    async fn a_reserved_read_waits_for_response_buffers_and_is_read_once() {
        let limits = Limits {
            answer_bytes: 1 << 20,
            ..Limits::default()
        };
        let operations = Operations::new(limits, Arc::new(Metrics::new()), Clock::system());
        let (unread, reader) = (begin(&operations, GET, None), begin(&operations, GET, None));
        unread.reserve_response(1 << 20).await.unwrap();
        let reads = std::cell::Cell::new(0);
        let read = || async {
            reads.set(reads.get() + 1);
            reader.call().reserve_read(1 << 19).await?;
            let mut large = answer(v1::State::Fresh);
            large.answer.as_mut().unwrap().value = Some(vec![7; 1 << 19].into());
            Ok(large)
        };
        let mut waits = Box::pin(reader.run_read(read));
        assert!(futures::poll!(&mut waits).is_pending());
        assert_eq!(operations.load().disk_read_bytes(), 1 << 19);
        drop(unread);
        waits.await.unwrap();
        assert_eq!((reads.get(), operations.load().disk_read_bytes()), (1, 0));
    }

    #[test]
    fn a_refused_write_was_not_applied() {
        let (operations, _) = operations(10);
        let writes = Limits::default().writes;
        let _all: Vec<_> = (0..writes).map(|_| begin(&operations, SET, None)).collect();
        let refused = operations
            .begin(Method::of(SET), None, None, None)
            .unwrap_err();
        assert_eq!(refused.metadata(reason::APPLIED), Some("no"));
        assert!(operations.begin(Method::of(GET), None, None, None).is_ok());
    }
}
