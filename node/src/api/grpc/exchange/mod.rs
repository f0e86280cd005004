//! Exchange over gRPC: many small calls over one stream, each an operation of its own.
//!
//! ```text
//! message ─► its calls ─► operation ─► cache ─► done at once ──────► next message, with all that is done
//!                                          └──► waits ─► under way ─┘
//!                                               LINEARIZABLE ─► rounds, Sets ─► one write
//! ```
//! The stream is its own task: it takes calls in while there is room for answers, so that whoever does
//! not read is not read from either. Promises that a call is permitted, bounded and counted as the
//! method of its name is, and that a stream that should end loses none. Must never know how a value
//! is found.

mod at_once;
mod read_index;
mod sets;

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use futures::{
    FutureExt as _, Stream, StreamExt as _, future::BoxFuture, stream::FuturesUnordered,
};
use holdfast_proto::{
    limits::EXCHANGE_CALLS_MAX,
    v1::{self, exchange_call::Call, exchange_reply::Reply},
};
use holdfast_raft::task;
use prost::Message;
use tokio::time::Interval;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use self::{
    at_once::AtOnceGets,
    read_index::{Get, Rounds},
    sets::Sets,
};
use crate::{
    cache::{Acknowledged, Cache, name_lease},
    error::{Code, Error},
    net::Caller,
    request::{ClientSession, Operation, Operations, auth::ClientRequest},
    telemetry::{methods::Method, request, trace::Trace},
};

/// Calls of one stream that wait for something. Beyond it nothing more is read of it.
const UNDER_WAY_MAX: usize = 4096;
/// A message with so many bytes is sent though more is done.
const MESSAGE_BYTES: usize = 64 << 10;
/// An answer of so many bytes is under way until it is taken; smaller ones are bounded by the
/// message.
const SMALL_BYTES: usize = 4 << 10;
/// A stream on which nothing was asked for so long keeps its connection from being idle.
const IDLE: Duration = Duration::from_secs(30);

/// One stream's calls and answers.
pub struct Exchange {
    cache: Arc<Cache>,
    operations: Arc<Operations>,
    /// The stream's own.
    stream: Arc<Operation>,
    asker: ClientSession,
    messages: Streaming<v1::ExchangeRequest>,
    /// Of the last message, not begun yet.
    calls: std::vec::IntoIter<v1::ExchangeCall>,
    under_way: FuturesUnordered<BoxFuture<'static, Done>>,
    rounds: Rounds,
    sets: Sets,
    /// Of large answers, until they are taken.
    answered: Vec<Arc<Operation>>,
    /// It is to be answered though nothing is done.
    is_asked: bool,
    /// Its caller sends nothing more.
    is_complete: bool,
    end: End,
}

/// When a stream is asked to end.
struct End {
    /// The node stops, or the connection is to go.
    wanted: BoxFuture<'static, ()>,
    looks: Interval,
    /// Something was asked since the last look.
    is_busy: bool,
    is_said: bool,
}

/// A call that waits for others of its kind.
struct Gathered<Q> {
    id: u64,
    timeout_ms: u32,
    request: Q,
}

/// An answer, and the operation that it is of, unless that never began.
struct Done {
    reply: v1::ExchangeReply,
    operation: Option<Arc<Operation>>,
}

impl Exchange {
    pub(super) fn new(
        cache: Arc<Cache>,
        operations: Arc<Operations>,
        stream: Arc<Operation>,
        asker: ClientSession,
        caller: Option<Caller>,
        messages: Streaming<v1::ExchangeRequest>,
    ) -> Self {
        let end = End::new(cache.stopping().clone(), caller);
        Self {
            cache,
            operations,
            stream,
            asker,
            messages,
            calls: Vec::new().into_iter(),
            under_way: FuturesUnordered::new(),
            rounds: Rounds::default(),
            sets: Sets::default(),
            answered: Vec::new(),
            is_asked: false,
            is_complete: false,
            end,
        }
    }

    /// Answers it at once, or lets it go on beside the others: a LINEARIZABLE Get or a Set together with
    /// those that come with it, unless it is `alone`.
    fn begin(
        &mut self,
        call: v1::ExchangeCall,
        alone: bool,
        at_once: &mut AtOnceGets<'_>,
        context: &mut Context<'_>,
    ) -> Option<Done> {
        let v1::ExchangeCall {
            id,
            timeout_ms,
            traceparent,
            call,
        } = call;
        let refused = |error| Done::new(id, Err(error), None);
        let Some(call) = call else {
            let error = Error::field(
                "call",
                "missing, or of a type that Exchange does not support",
            );
            return Some(refused(error.not_applied()));
        };
        let trace = Trace::of_call(&traceparent, || {
            request::span(method_of(&call).rpc().unwrap_or_default())
        });
        let call = match (&trace, call) {
            (Trace::Outside, Call::Get(request)) => {
                let is_linearizable = request.consistency == v1::Consistency::Linearizable as i32;
                if is_linearizable && !alone && at_once.permits(&request, &self.asker) {
                    self.rounds.gather(Get {
                        id,
                        timeout_ms,
                        request,
                    });
                    return None;
                }
                if let Some(answer) = at_once.answer(&request, &self.asker) {
                    return Some(Done::new(id, Ok(Reply::Answer(answer)), None));
                }
                Call::Get(request)
            }
            (Trace::Outside, Call::Set(request))
                if !alone
                    && self.sets.takes(&request, timeout_ms)
                    && at_once.takes_write(&request, &self.asker) =>
            {
                self.sets.gather(Gathered {
                    id,
                    timeout_ms,
                    request,
                });
                return None;
            }
            (_, call) => call,
        };
        let (method, timeout) = (method_of(&call), Gathered::<Call>::time(timeout_ms));
        let begun = trace.enter(|| self.operations.begin_for(&mut self.asker, method, timeout));
        let operation = match begun {
            Ok(operation) => operation,
            Err(error) => return Some(refused(error)),
        };
        let answer = answer(self.cache.clone(), operation, id, call);
        let mut answer = match trace {
            Trace::Outside => answer.boxed(),
            trace => trace.within(answer).boxed(),
        };
        match answer.as_mut().poll(context) {
            Poll::Ready(done) => Some(done),
            Poll::Pending => {
                self.under_way.push(answer);
                None
            }
        }
    }

    /// Calls that are begun and not answered.
    fn waiting(&self) -> usize {
        self.under_way.len() + self.rounds.len() + self.sets.len()
    }

    /// What is done next, as long as something is.
    fn poll_done(
        &mut self,
        at_once: &mut AtOnceGets<'_>,
        context: &mut Context<'_>,
    ) -> Result<Option<Done>, Status> {
        loop {
            // First all that came: a look at what is under way costs as much as a Get.
            if let Some(call) = self.calls.next() {
                if let Some(done) = self.begin(call, false, at_once, context) {
                    return Ok(Some(done));
                }
                continue;
            }
            if let Poll::Ready(Some(done)) = self.under_way.poll_next_unpin(context) {
                return Ok(Some(done));
            }
            if let Some(done) = self.sets.poll_done(context) {
                return Ok(Some(done));
            }
            let alone = self.rounds.next_alone();
            if let Some(call) = alone.or_else(|| self.sets.next_alone()) {
                if let Some(done) = self.begin(call, true, at_once, context) {
                    return Ok(Some(done));
                }
                continue;
            }
            if self.sets.write(&self.cache, &self.operations, &self.asker) {
                continue;
            }
            if self.is_complete || self.waiting() >= UNDER_WAY_MAX {
                return Ok(None);
            }
            let Poll::Ready(message) = self.messages.poll_next_unpin(context) else {
                return Ok(None);
            };
            match message.transpose()? {
                None => self.is_complete = true,
                Some(message) if message.calls.len() > EXCHANGE_CALLS_MAX => {
                    let message =
                        format!("too many calls; send at most {EXCHANGE_CALLS_MAX} in one message");
                    return Err(Error::field("calls", message).into());
                }
                // Whether the stream works.
                Some(message) if message.calls.is_empty() => self.is_asked = true,
                Some(message) => {
                    self.end.is_busy = true;
                    self.calls = message.calls.into_iter();
                }
            }
        }
    }
}

impl Stream for Exchange {
    type Item = Result<v1::ExchangeResponse, Status>;

    fn poll_next(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<v1::ExchangeResponse, Status>>> {
        // The message before this one was taken.
        self.answered.clear();
        let (cache, operations) = (self.cache.clone(), self.operations.clone());
        let this = &mut *self;
        let rules = (&cache, &*operations);
        if let Some(message) = this.rounds.poll(rules, &this.asker, context) {
            return Poll::Ready(Some(Ok(message)));
        }
        let mut at_once = AtOnceGets::new(&cache, &operations, None);
        let (mut message, mut bytes) = (v1::ExchangeResponse::default(), 0);
        while bytes < MESSAGE_BYTES {
            let Done { reply, operation } = match self.poll_done(&mut at_once, context) {
                Ok(Some(done)) => done,
                Ok(None) => break,
                Err(error) => return Poll::Ready(Some(Err(error))),
            };
            let size = reply_bytes(&reply);
            bytes += size;
            if size > SMALL_BYTES {
                self.answered.extend(operation);
            }
            if message.replies.is_empty() {
                // Most that came are answered at once.
                message.replies.reserve(1 + self.calls.len());
            }
            message.replies.push(reply);
        }
        if let Some((replica, token)) = at_once.position() {
            (message.replica, message.token) = (Some(replica), token);
        }
        // What was gathered is to begin its round, and what that is for to be looked at.
        if self.rounds.has_gathered() {
            context.waker().wake_by_ref();
        }
        let is_idle = self.waiting() == 0;
        message.closing = self.end.poll_said(context, is_idle);
        let is_asked = std::mem::take(&mut self.is_asked);
        if is_asked || message.closing || !message.replies.is_empty() {
            return Poll::Ready(Some(Ok(message)));
        }
        if !self.is_complete || !is_idle {
            return Poll::Pending;
        }
        self.stream.ended(Code::Ok, "");
        Poll::Ready(None)
    }
}

impl End {
    fn new(stopping: CancellationToken, caller: Option<Caller>) -> Self {
        let wanted = async move {
            let leaves = async {
                match &caller {
                    Some(caller) => caller.asked_to_leave().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = stopping.cancelled() => {}
                () = leaves => {}
            }
        };
        Self {
            wanted: wanted.boxed(),
            looks: task::every(IDLE),
            is_busy: true,
            is_said: false,
        }
    }

    /// Whether it is to be said now.
    fn poll_said(&mut self, context: &mut Context<'_>, is_idle: bool) -> bool {
        if self.is_said {
            return false;
        }
        self.is_said = self.wanted.poll_unpin(context).is_ready();
        while !self.is_said && self.looks.poll_tick(context).is_ready() {
            self.is_said = is_idle && !std::mem::take(&mut self.is_busy);
        }
        self.is_said
    }
}

impl<Q> Gathered<Q> {
    /// That its caller gives it, if he says so.
    fn time(timeout_ms: u32) -> Option<Duration> {
        let timeout = Duration::from_millis(timeout_ms.into());
        Some(timeout).filter(|timeout| !timeout.is_zero())
    }

    /// To be asked by itself, after it has waited so long.
    fn alone(self, waited: Duration, call: fn(Q) -> Call) -> v1::ExchangeCall {
        let waited = u32::try_from(waited.as_millis()).unwrap_or(u32::MAX);
        v1::ExchangeCall {
            id: self.id,
            timeout_ms: match self.timeout_ms {
                0 => 0,
                millis => millis.saturating_sub(waited).max(1),
            },
            traceparent: String::new(),
            call: Some(call(self.request)),
        }
    }
}

impl Done {
    #[inline]
    fn new(id: u64, reply: Result<Reply, Error>, operation: Option<Arc<Operation>>) -> Self {
        let reply = reply.unwrap_or_else(|error| Reply::Error(error.into()));
        let reply = v1::ExchangeReply {
            id,
            reply: Some(reply),
            leader: String::new(),
        };
        Self { reply, operation }
    }

    fn acknowledged<T>(
        id: u64,
        written: Result<Acknowledged<T>, Error>,
        reply: impl FnOnce(T) -> Reply,
    ) -> Self {
        let (written, leader) = match written {
            Ok(Acknowledged { response, leader }) => (Ok(reply(response)), leader),
            Err(error) => (Err(error), None),
        };
        let mut done = Self::new(id, written, None);
        done.reply.leader = leader.unwrap_or_default();
        done
    }
}

async fn answer(cache: Arc<Cache>, operation: Arc<Operation>, id: u64, call: Call) -> Done {
    let to = operation.call();
    match call {
        Call::Get(request) => {
            let response = read(&cache, &operation, request).await;
            Done::new(id, response.map(Box::new).map(Reply::Get), Some(operation))
        }
        Call::Set(request) => {
            let written = write(&operation, request, |request| cache.set(request, to));
            Done::acknowledged(id, written.await, Reply::Set)
        }
        Call::Touch(request) => {
            let written = write(&operation, request, |request| cache.touch(request, to));
            Done::acknowledged(id, written.await, Reply::Touch)
        }
        Call::Delete(request) => {
            let written = write(&operation, request, |request| cache.delete(request, to));
            Done::acknowledged(id, written.await, Reply::Delete)
        }
        Call::Invalidate(request) => {
            let written = write(&operation, request, |request| cache.invalidate(request, to));
            Done::acknowledged(id, written.await, Reply::Invalidate)
        }
    }
}

async fn read(
    cache: &Cache,
    operation: &Arc<Operation>,
    mut request: v1::GetRequest,
) -> Result<v1::GetResponse, Error> {
    operation.asks(&request)?;
    name_lease(&mut request);
    let read = || cache.get(request.clone(), operation.call());
    operation.run_read(read).await
}

async fn write<Q: ClientRequest + Message, T, F>(
    operation: &Arc<Operation>,
    request: Q,
    write: impl FnOnce(Q) -> F,
) -> Result<Acknowledged<T>, Error>
where
    F: Future<Output = Result<Acknowledged<T>, Error>>,
{
    operation.asks(&request)?;
    operation.request_came(request.encoded_len())?;
    operation.run(Box::pin(write(request))).await
}

fn method_of(call: &Call) -> &'static Method {
    Method::of(match call {
        Call::Get(_) => "/holdfast.v1.CacheService/Get",
        Call::Set(_) => "/holdfast.v1.CacheService/Set",
        Call::Touch(_) => "/holdfast.v1.CacheService/Touch",
        Call::Delete(_) => "/holdfast.v1.CacheService/Delete",
        Call::Invalidate(_) => "/holdfast.v1.CacheService/Invalidate",
    })
}

/// Nearly: what a reply has beside a value is small.
fn reply_bytes(reply: &v1::ExchangeReply) -> usize {
    const REST: usize = 64;
    let value = match &reply.reply {
        Some(Reply::Answer(answer)) => answer.value.as_ref(),
        Some(Reply::Get(get)) => get.answer.as_ref().and_then(|answer| answer.value.as_ref()),
        _ => None,
    };
    REST + value.map_or(0, Bytes::len)
}
