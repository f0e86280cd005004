//! What every door does around one operation of the rules: who asks, a place for it, a deadline, a
//! count and a line of how it ended.
//!
//! ```text
//! door ─► begin: known, admitted, or refused ─► asks: may it? ─► run: the rules, until the deadline ─► counted once
//! ```
//! An operation is one question, however it came: a whole HTTP request, or one of many on a stream.
//! Promises that each is counted exactly once, whatever becomes of it, that no more are taken in
//! than this node can hold, and that each ends in time and says whether it was applied. Must never
//! know what is asked, or by which door.

mod at_once;
pub mod auth;
mod capacity;
mod log;
pub(crate) mod raft_events;
mod response;
mod together;
mod waits;

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::Poll,
    time::Duration,
};

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use holdfast_proto::{
    limits::{DEADLINE_DEFAULT, FETCH_TIMEOUT_MAX, SCAN_MESSAGE_BYTES},
    reason,
};
use holdfast_raft::{Clock, Deadline, task};
use tokio_util::sync::CancellationToken;
use tracing::Span;

pub(crate) use self::{
    at_once::AtOnce,
    capacity::{Full, Permit},
    together::Together,
    waits::{Waiting, name_client, waiting_for},
};
use self::{
    capacity::STALLED,
    log::{RequestLog, Summary},
    waits::Waits,
};
pub use self::{
    capacity::{Limits, Load},
    log::{Logged, Logging},
    response::Answered,
};
use crate::{
    error::{Code, Error},
    net as serve,
    net::Caller,
    policy::rules::Rules,
    request::auth::{Access, ClientRequest, Credentials, Permission, Principal, Subject},
    telemetry::{
        methods::{Kind, Method},
        metrics::Metrics,
        request, trace,
    },
};

/// The share of a caller's time kept back for the answer's way, and the most of it.
const RESERVE_SHARE: u32 = 8;
const RESERVE_MAX: Duration = Duration::from_millis(50);
/// Nothing that is asked of us takes longer than the longest fetch.
const TIMEOUT_MAX: Duration = FETCH_TIMEOUT_MAX;
/// An operator's change goes on by itself: nobody needs to wait for it so long that others cannot.
const OPERATOR_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// Keys of one batch that are named in the audit, each on a line, where its client may not read them.
const REFUSED_KEYS_NAMED: usize = 10;
/// How often callers are looked for that do not take their answers.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Begins operations. One per node.
#[derive(Debug)]
pub struct Operations {
    load: Arc<Load>,
    /// What callers are allowed in time.
    allowed: ArcSwap<serve::Limits>,
    metrics: Arc<Metrics>,
    clock: Clock,
    access: ArcSwap<Access>,
    /// Cancelled when who may do what changes; another one holds then.
    access_holds: ArcSwap<CancellationToken>,
    log: Arc<RequestLog>,
}

/// One operation under way. Whoever holds it keeps its place.
///
/// ```text
/// 0                           rules'      answer's   caller's
/// |------------------------------|-----------|---------|
///                                | reserve/2 | reserve/2
/// ```
/// The rules' deadline is a little before the caller's, so that their answer, which knows what was
/// applied, still arrives. If it does not come, the caller is told that nobody knows.
#[derive(Debug)]
pub struct Operation {
    method: &'static Method,
    metrics: Arc<Metrics>,
    clock: Clock,
    began: Duration,
    answer_by: Deadline,
    /// The whole of the request.
    request_by: Deadline,
    request_has_come: AtomicBool,
    is_counted: AtomicBool,
    /// The node that the client asked, if it is another one.
    via: Option<u64>,
    log: Arc<RequestLog>,
    caller: Option<Caller>,
    /// What it is about, once that is known.
    subject: OnceLock<Subject>,
    /// Its client is an admin, and changes something.
    is_admins: AtomicBool,
    /// Bytes that its client holds by it.
    held: AtomicUsize,
    /// None if its trace is not recorded.
    span: Span,
    waits: Waits,
    call: Call,
}

/// A question that another node passes on for a client of its own: judged and counted there, answered
/// here.
#[derive(Debug)]
pub(crate) struct ForPeer {
    /// As the client asked it there.
    pub(crate) method: &'static Method,
    pub(crate) subject: Subject,
    /// The node that was asked.
    pub(crate) via: u64,
    /// Its client, by name. Only a peer may say it: on the client listener nobody looks for it.
    pub(crate) client: String,
    pub(crate) caller: Option<Caller>,
    pub(crate) timeout: Duration,
}

/// One who asks again and again over one connection. Who it is is found out once, and again when
/// who may do what has changed.
#[derive(Debug)]
pub(crate) struct ClientSession {
    caller: Option<Caller>,
    /// As the header of that name has it.
    authorization: Option<Vec<u8>>,
    known: Option<(Arc<Access>, Arc<Principal>)>,
}

/// What the rules know of the operation that they answer.
#[derive(Debug, Clone)]
pub struct Call {
    pub deadline: Deadline,
    principal: Arc<Principal>,
    /// Only of what has no end: all else ends soon after.
    until_access_changes: Option<CancellationToken>,
    /// `None` for what another node asks, which has a place there.
    place: Option<Arc<Permit>>,
}

impl Operations {
    pub fn new(limits: Limits, metrics: Arc<Metrics>, clock: Clock) -> Arc<Self> {
        Arc::new(Self {
            load: Load::new(limits, clock.clone()),
            allowed: ArcSwap::default(),
            metrics,
            clock,
            access: ArcSwap::default(),
            access_holds: ArcSwap::default(),
            log: Arc::default(),
        })
    }

    /// From the next operation on. What has no end is told to begin anew where somebody may do
    /// something else than before.
    pub(crate) fn set(&self, access: Arc<Access>, logging: Logging, rules: Arc<Rules>) {
        let before = self.access.swap(access.clone());
        if before != access {
            self.access_holds.swap(Arc::default()).cancel();
        }
        self.log.set(logging, rules);
    }

    /// From the next operation on.
    pub(crate) fn allow(&self, allowed: serve::Limits) {
        self.allowed.store(Arc::new(allowed));
    }

    /// Ends those who do not take their answers, for as long as it runs.
    pub(crate) async fn end_the_late(self: Arc<Self>) {
        let mut every = task::every(LOOK_EVERY);
        loop {
            every.tick().await;
            self.load.end_the_late(self.allowed.load().send_timeout);
        }
    }

    pub(crate) fn load(&self) -> &Load {
        &self.load
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Takes an operation in, or says why not. `timeout` as its caller named it, `authorization` as the
    /// header of that name has it.
    pub(crate) fn begin(
        &self,
        method: &'static Method,
        timeout: Option<Duration>,
        caller: Option<Caller>,
        authorization: Option<&[u8]>,
    ) -> Result<Arc<Operation>, Error> {
        // Before the client is identified: it may be another one right after.
        let access_holds = (method.kind == Kind::Endless)
            .then(|| CancellationToken::clone(&self.access_holds.load()));
        let principal = self.identify(method, caller.as_ref(), authorization)?;
        self.admit(method, timeout, caller, principal, access_holds)
    }

    /// The same for one who asks again and again.
    pub(crate) fn begin_for(
        &self,
        asker: &mut ClientSession,
        method: &'static Method,
        timeout: Option<Duration>,
    ) -> Result<Arc<Operation>, Error> {
        let access = self.access.load();
        let known = asker.known.as_ref();
        let known = known.filter(|(by, _)| Arc::ptr_eq(by, &access));
        let principal = match known {
            Some((_, principal)) => {
                self.take_turn(method, principal, asker.caller.as_ref())?;
                principal.clone()
            }
            None => {
                let shown = asker.authorization.as_deref();
                let principal = self.identify(method, asker.caller.as_ref(), shown)?;
                asker.known = Some((access.clone(), principal.clone()));
                principal
            }
        };
        self.admit(method, timeout, asker.caller.clone(), principal, None)
    }

    fn admit(
        &self,
        method: &'static Method,
        timeout: Option<Duration>,
        caller: Option<Caller>,
        principal: Arc<Principal>,
        access_holds: Option<CancellationToken>,
    ) -> Result<Arc<Operation>, Error> {
        let longest = match method.kind {
            Kind::Operator => OPERATOR_TIMEOUT_MAX,
            _ => TIMEOUT_MAX,
        };
        // Nobody counts the default but this node: the rules have all of it.
        let timeout = timeout
            .unwrap_or(DEADLINE_DEFAULT + RESERVE_MAX)
            .min(longest);
        let held_for = match method.kind {
            Kind::Transfer => STALLED,
            _ => timeout,
        };
        let place = self
            .load
            .admit(method.kind, held_for, caller.clone())
            .map_err(|Full| {
                let error = refused(method, "too many requests are in flight; retry later");
                self.refuse(method, &principal, caller.as_ref(), error)
            })?;
        let reserve = reserve(timeout);
        Ok(Arc::new(Operation {
            method,
            metrics: self.metrics.clone(),
            clock: self.clock.clone(),
            began: self.clock.monotonic(),
            answer_by: self.clock.deadline(timeout - reserve / 2),
            request_by: self.clock.deadline(self.allowed.load().request_timeout),
            request_has_come: AtomicBool::new(false),
            is_counted: AtomicBool::new(false),
            via: None,
            log: self.log.clone(),
            caller,
            subject: OnceLock::new(),
            is_admins: AtomicBool::new(false),
            held: AtomicUsize::new(0),
            span: task::request_span(),
            waits: Waits::default(),
            call: Call {
                deadline: self.clock.deadline(timeout - reserve),
                principal,
                until_access_changes: access_holds,
                place: Some(Arc::new(place)),
            },
        }))
    }

    /// Takes in what another node asks. It has a place there, and none here.
    pub(crate) fn begin_for_peer(&self, asked: ForPeer) -> Arc<Operation> {
        let ForPeer {
            method,
            subject,
            via,
            client,
            caller,
            timeout,
        } = asked;
        let reserve = reserve(timeout);
        let answer_by = self.clock.deadline(timeout.saturating_sub(reserve / 2));
        Arc::new(Operation {
            method,
            metrics: self.metrics.clone(),
            clock: self.clock.clone(),
            began: self.clock.monotonic(),
            request_by: answer_by.clone(),
            answer_by,
            request_has_come: AtomicBool::new(true),
            is_counted: AtomicBool::new(false),
            via: Some(via),
            log: self.log.clone(),
            caller,
            subject: subject.into(),
            is_admins: AtomicBool::new(false),
            held: AtomicUsize::new(0),
            span: Span::none(),
            waits: Waits::default(),
            call: Call {
                deadline: self.clock.deadline(timeout.saturating_sub(reserve)),
                principal: Arc::new(Principal::judged_elsewhere(client)),
                until_access_changes: None,
                place: None,
            },
        })
    }

    /// Health and reflection are for everybody: they tell nothing of keys.
    fn identify(
        &self,
        method: &'static Method,
        caller: Option<&Caller>,
        authorization: Option<&[u8]>,
    ) -> Result<Arc<Principal>, Error> {
        if !method.is_ours() {
            return Ok(Arc::default());
        }
        let shown = Credentials::of(caller, authorization);
        let known = self.access.load().identify(&shown);
        let principal = known.map_err(|error| self.refuse_unidentified(method, caller, error))?;
        self.take_turn(method, &principal, caller)?;
        Ok(principal)
    }

    fn take_turn(
        &self,
        method: &'static Method,
        principal: &Principal,
        caller: Option<&Caller>,
    ) -> Result<(), Error> {
        let turn = principal.take_turn(self.clock.monotonic());
        turn.map_err(|error| self.refuse(method, principal, caller, error))
    }

    /// Who shows these credentials, on a connection that goes on with them. Who shows some that nobody
    /// has is refused as with any request.
    pub(crate) fn authenticate(&self, caller: &Caller, authorization: &[u8]) -> Result<(), Error> {
        let method = Method::of("/holdfast.v1.CacheService/Get");
        let known = self.identify(method, Some(caller), Some(authorization));
        known.map(drop)
    }

    /// Whether there is anything that a client may ask with these credentials. Counts as no request.
    pub(crate) fn may_ask(&self, caller: &Caller, authorization: Option<&[u8]>) -> bool {
        let shown = Credentials::of(Some(caller), authorization);
        let known = self.access.load().identify(&shown);
        known.is_ok_and(|principal| principal.check(&Permission::ReadEach).is_ok())
    }

    /// Counts and logs a request that is refused before its client is known.
    pub(crate) fn refuse_unidentified(
        &self,
        method: &'static Method,
        caller: Option<&Caller>,
        error: Error,
    ) -> Error {
        self.refuse(method, &Principal::default(), caller, error)
    }

    /// Counts and logs what has not begun, and never will.
    fn refuse(
        &self,
        method: &'static Method,
        principal: &Principal,
        caller: Option<&Caller>,
        error: Error,
    ) -> Error {
        let (code, now) = (error.code(), self.clock.monotonic());
        self.metrics.request(method, "ERROR", code, Duration::ZERO);
        request::ended(&task::request_span(), code, "");
        let summary = Summary {
            method,
            client: principal.name(),
            via: None,
            caller,
            subject: None,
            state: "",
            code: code.name(),
            took: Duration::ZERO,
            waited: String::new(),
            trace_id: trace::id(&task::request_span()),
        };
        if matches!(code, Code::Unauthenticated | Code::PermissionDenied) {
            self.log.refused(now, &summary, &error);
        }
        if self.log.wants(false, Duration::ZERO) {
            self.log.request(now, summary);
        }
        match method.is_mutation {
            true => error.not_applied(),
            false => error,
        }
    }
}

impl ClientSession {
    pub(crate) fn new(caller: Option<Caller>, authorization: Option<&[u8]>) -> Self {
        Self {
            caller,
            authorization: authorization.map(<[u8]>::to_vec),
            known: None,
        }
    }
}

impl Operation {
    /// Whether its client may ask this. Whoever takes a request in calls it before anything else.
    pub(crate) fn asks(&self, request: &impl ClientRequest) -> Result<(), Error> {
        let _ = self.subject.set(request.subject());
        let (asked, principal) = (request.permission(), &self.call.principal);
        principal
            .check(&asked)
            .map_err(|error| self.audit_refusal(error))?;
        let changes = match asked {
            Permission::Read(_) | Permission::ReadEach => false,
            Permission::Write(_) | Permission::WriteMany(_) | Permission::Lease(_) => true,
            Permission::Admin => self.method.is_mutation,
        };
        let is_admins = changes && principal.is_admin();
        self.is_admins.store(is_admins, Ordering::Relaxed);
        Ok(())
    }

    /// Refuses an anonymous caller whom no request body could entitle to this method.
    pub(crate) fn require_credentials(&self) -> Result<(), Error> {
        let checked = self
            .call
            .principal
            .require_credentials(self.method.is_mutation);
        checked.map_err(|error| self.audit_refusal(error))
    }

    fn audit_refusal(&self, error: Error) -> Error {
        let summary = self.summary(error.code().name(), "", Duration::ZERO);
        self.log.refused(self.clock.monotonic(), &summary, &error);
        if self.method.is_mutation {
            error.not_applied()
        } else {
            error
        }
    }

    /// Of a batch these keys were refused: some are named, the rest counted.
    pub(crate) fn refused_each(&self, keys: &[&Bytes]) {
        let first = keys.first().map(|key| self.call.principal.check_read(key));
        let Some(Err(why)) = first else {
            return;
        };
        let (named, more) = keys.split_at(keys.len().min(REFUSED_KEYS_NAMED));
        let named = named.iter().map(|&key| Subject::Key(key.clone()));
        let more = (!more.is_empty()).then_some(Subject::Keys(more.len()));
        for subject in named.chain(more) {
            let summary = Summary {
                subject: Some(&subject),
                ..self.summary(why.code().name(), "", Duration::ZERO)
            };
            self.log.refused(self.clock.monotonic(), &summary, &why);
        }
    }

    pub(crate) fn method(&self) -> &'static Method {
        self.method
    }

    pub(crate) fn call(&self) -> &Call {
        &self.call
    }

    /// The answer of the rules, if it comes in time. Counts the operation.
    pub(crate) async fn run<T: Answered>(
        self: &Arc<Self>,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        // What is left of a request that is answered already nobody waits for.
        self.request_has_come();
        let work = waits::measured(self.clone(), self.parked_while_it_waits(work));
        let result = self.in_time(work).await.unwrap_or_else(Err);
        match &result {
            Ok(answer) => self.ended(Code::Ok, answer.state()),
            Err(error) => self.ended(error.code(), ""),
        }
        result
    }

    /// As `run`, for an answer that carries values. One that finds no room is let go, and read again
    /// when there is some: nothing is held for callers that do not take what they asked for.
    pub(crate) async fn run_read<T, F>(self: &Arc<Self>, read: impl Fn() -> F) -> Result<T, Error>
    where
        T: Answered,
        F: Future<Output = Result<T, Error>>,
    {
        let roomy = async {
            let answer = read().await?;
            let (place, bytes) = (self.call.place(), answer.bytes());
            self.hold(bytes)?;
            let Some(place) = place.filter(|place| place.try_answer(bytes).is_err()) else {
                return Ok(answer);
            };
            drop(answer);
            let full = |Full| refused(self.method, "response buffers are full; retry later");
            let room = place.room_for_answer(bytes, &self.call.deadline);
            room.await.map_err(full)?;
            let answer = read().await?;
            let more = answer.bytes().saturating_sub(bytes);
            place.try_answer(more).map(|()| answer).map_err(full)
        };
        self.run(Box::pin(roomy)).await
    }

    /// A read that does not end at once waits for more than memory, and gives its place to those that
    /// need not.
    async fn parked_while_it_waits<T>(
        &self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let mut work = std::pin::pin!(work);
        if let Poll::Ready(done) = futures::poll!(work.as_mut()) {
            return done;
        }
        let place = self.call.place().filter(|_| self.method.kind == Kind::Read);
        let parked = place.map(Permit::park).transpose();
        let _parked = parked
            .map_err(|Full| refused(self.method, "too many requests are waiting; retry later"))?;
        work.await
    }

    /// As `run`, for an answer in parts: counted when the last of them is taken.
    pub(crate) async fn run_stream<T: Answered + Send + 'static>(
        self: &Arc<Self>,
        work: impl Future<Output = Result<BoxStream<'static, Result<T, Error>>, Error>>,
    ) -> Result<BoxStream<'static, Result<T, Error>>, Error> {
        self.request_has_come();
        // What has no end would hold them for ever.
        if self.method.kind != Kind::Endless {
            self.hold(SCAN_MESSAGE_BYTES)?;
        }
        let work = waits::measured(self.clone(), self.parked_while_it_waits(work));
        let begun = self.in_time(work).await.unwrap_or_else(Err);
        let parts = begun.inspect_err(|error| self.ended(error.code(), ""))?;
        let operation = self.clone();
        let taken = stream::unfold(Some((parts, operation)), |state| async {
            let (mut parts, operation) = state?;
            match operation.next_part(&mut parts).await {
                Some(Ok(part)) => Some((Ok(part), Some((parts, operation)))),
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

    /// Room comes first: nothing is read for a caller that does not take what was read before.
    async fn next_part<T: Answered>(
        &self,
        parts: &mut BoxStream<'static, Result<T, Error>>,
    ) -> Option<Result<T, Error>> {
        let Some(place) = self.call.place() else {
            return parts.next().await;
        };
        // Few, each of which has a few parts in memory and no deadline.
        if self.method.kind == Kind::Transfer {
            place.goes_on();
            return parts.next().await;
        }
        let full = |Full| refused(self.method, "response buffers are full; retry later");
        // Most of the time there is nothing: no room is held for it. What comes is shared with others.
        if self.method.kind == Kind::Endless {
            let part = parts.next().await?;
            let bytes = part.as_ref().map_or(0, Answered::bytes);
            if place.try_answer(bytes).is_ok() {
                return Some(part);
            }
            let patience = self.clock.deadline(STALLED);
            let room = place.room_for_answer(bytes, &patience).await;
            return Some(part.and_then(|part| room.map(|()| part).map_err(full)));
        }
        let room = place.room_for_answer(SCAN_MESSAGE_BYTES, &self.call.deadline);
        if let Err(error) = room.await.map_err(full) {
            return Some(Err(error));
        }
        let part = parts.next().await?;
        let bytes = part.as_ref().map_or(0, Answered::bytes);
        drop(place.answered(SCAN_MESSAGE_BYTES.saturating_sub(bytes)));
        let more = place.try_answer(bytes.saturating_sub(SCAN_MESSAGE_BYTES));
        Some(part.and_then(|part| more.map(|()| part).map_err(full)))
    }

    /// As `in_time`, for all that follows the request's head: the rest of the request has to come in
    /// its own time.
    pub(crate) async fn in_time_with_request<T>(
        &self,
        work: impl Future<Output = T>,
    ) -> Result<T, Error> {
        let mut work = std::pin::pin!(work);
        if self.method.kind != Kind::Endless && self.request_by.is_before(&self.answer_by) {
            match self.request_by.limit(work.as_mut()).await {
                Ok(done) => return Ok(done),
                Err(_) if self.request_has_come.load(Ordering::Relaxed) => {}
                Err(_) => {
                    let message = "timed out waiting for the complete request";
                    let error = Error::new(reason::DEADLINE, message);
                    return Err(match self.method.is_mutation {
                        true => error.not_applied(),
                        false => error,
                    });
                }
            }
        }
        self.in_time(work).await
    }

    pub(crate) fn request_has_come(&self) {
        self.request_has_come.store(true, Ordering::Relaxed);
    }

    /// Waits no longer than the caller does.
    pub(crate) async fn in_time<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        let ended = self.answer_by.limit(work).await;
        ended.map_err(|_| match self.method.is_mutation {
            true => Error::deadline().maybe_applied(),
            false => Error::deadline(),
        })
    }

    /// Counts it, with the state of its answer; what is said later does not count.
    pub(crate) fn ended(&self, code: Code, state: &'static str) {
        if self.is_counted.swap(true, Ordering::Relaxed) {
            return;
        }
        let now = self.clock.monotonic();
        let took = now.saturating_sub(self.began);
        // The node that was asked has counted it, and its span is that node's.
        if self.via.is_none() {
            self.metrics.request(self.method, state, code, took);
            request::ended(&self.span, code, state);
        }
        let is_ok = code == Code::Ok;
        if self.is_admins.load(Ordering::Relaxed) {
            self.log.done(&self.summary(code.name(), state, took));
        }
        // A stream without an end is as long as somebody listens.
        if self.log.wants(is_ok, took) && self.method.kind != Kind::Endless {
            self.log
                .request(now, self.summary(code.name(), state, took));
        }
    }

    fn summary(&self, code: &'static str, state: &'static str, took: Duration) -> Summary<'_> {
        Summary {
            method: self.method,
            client: self.call.principal.name(),
            via: self.via,
            caller: self.caller.as_ref(),
            subject: self.subject.get(),
            state,
            code,
            took,
            waited: self.waits.summary(),
            trace_id: trace::id(&self.span),
        }
    }

    /// Its client has so many more bytes in flight, until it has ended.
    fn hold(&self, bytes: usize) -> Result<(), Error> {
        let principal = &self.call.principal;
        if !principal
            .budget()
            .hold(self.held.load(Ordering::Relaxed), bytes)
        {
            let message = format!(
                "client `{}` reached its limit on bytes in flight; retry later",
                principal.name()
            );
            let error = Error::new(reason::RATE_LIMITED, message);
            return Err(match self.method.is_mutation {
                true => error.not_applied(),
                false => error,
            });
        }
        self.held.fetch_add(bytes, Ordering::Relaxed);
        Ok(())
    }

    /// So many more bytes of the request have come.
    pub(crate) fn request_came(&self, bytes: usize) -> Result<(), Error> {
        // Of what has no end each message is answered and gone.
        if self.method.kind == Kind::Endless {
            return Ok(());
        }
        self.hold(bytes)?;
        let Some(place) = &self.call.place else {
            return Ok(());
        };
        place
            .request_came(bytes)
            .map_err(|Full| refused(self.method, "request buffers are full; retry later"))
    }
}

impl Drop for Operation {
    /// Its caller went away.
    fn drop(&mut self) {
        self.ended(Code::Cancelled, "");
        let held = *self.held.get_mut();
        self.call.principal.budget().give(held);
    }
}

impl ForPeer {
    pub(crate) const CLIENT_HEADER: &'static str = "holdfast-client";
}

impl Call {
    /// Who asks.
    pub(crate) fn principal(&self) -> &Arc<Principal> {
        &self.principal
    }

    /// Cancelled when its client may have become another one. Only of what has no end.
    pub(crate) fn until_access_changes(&self) -> Option<CancellationToken> {
        self.until_access_changes.clone()
    }

    pub(crate) fn place(&self) -> Option<&Permit> {
        self.place.as_deref()
    }
}

/// Kept back of a caller's time.
fn reserve(timeout: Duration) -> Duration {
    (timeout / RESERVE_SHARE).min(RESERVE_MAX)
}

/// An operation that is refused here has not begun.
fn refused(method: &Method, message: &str) -> Error {
    let error = Error::new(reason::OVERLOADED, message);
    match method.is_mutation {
        true => error.not_applied(),
        false => error,
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::v1;

    use super::*;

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

    fn begin(operations: &Operations, path: &str, timeout: Option<Duration>) -> Arc<Operation> {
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
    fn the_rules_are_given_a_little_less_than_the_caller_has() {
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
    async fn a_stream_is_counted_when_its_last_part_is_taken() {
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
    async fn rules_that_do_not_answer_are_answered_for() {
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
    async fn a_read_that_waits_keeps_out_no_read_that_need_not() {
        let (operations, _) = operations(1);
        let reads = operations.load().room(Kind::Read);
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
    async fn an_answer_without_room_is_let_go_and_read_again_when_there_is_some() {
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
