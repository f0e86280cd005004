//! Batches small calls over a connection's Exchange streams, to amortize the cost of an RPC.
//!
//! ```text
//! call ─► queue ─► one message with all queued calls ─► node ─► one message with all ready replies ─► call
//! ```
//! When one stream is busy another is opened, so that sending overlaps with the node's work.
//!
//! The first calls on a connection are unary RPCs, as are all calls until the node has responded to
//! an empty message. An older node or a buffering proxy therefore delays no call. Each call is sent
//! once, batched or unary, and never waits on a stream that has ended. Callers handle retries.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};

use holdfast_proto::{
    reason,
    v1::{self, exchange_call::Call, exchange_reply::Reply},
};
use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};
use tonic::{Code, Response, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::{
    transport::{
        deadline::now,
        stub::{Channel, cache},
    },
    types::answer::Position,
};

/// The maximum calls in flight on one stream. Further calls are unary RPCs.
const UNDER_WAY_MAX: usize = 2048;
/// The maximum calls in one message, which is also the node's limit.
const CALLS_MAX: usize = 1024;
/// The number of unary calls on a connection before a stream is opened.
const CALLS_BEFORE: u32 = 4;

/// The delay before reopening a stream that failed before its first response.
const REST: Duration = Duration::from_secs(1);
/// The maximum streams per connection.
const STREAMS_MAX: usize = 4;
/// The calls in flight at which another stream is opened. With fewer, batches would be smaller.
const UNDER_WAY_ENOUGH: usize = 64;

/// The Exchange streams of one connection.
#[derive(Default)]
pub(crate) struct Exchange([Arc<Line>; STREAMS_MAX]);

/// Holds at most one stream, and replaces it when it ends.
#[derive(Default)]
struct Line {
    state: Mutex<State>,
    /// Mirrors `state`, so that a slot can be chosen without locking.
    is_open: AtomicBool,
    under_way: AtomicUsize,
}

enum State {
    /// No stream yet. Counts the unary calls so far.
    Counting(u32),
    /// Waiting for the node's first response.
    Begun(Arc<Stream>),
    Open(Arc<Stream>),
    /// The stream ended before the node's first response.
    Resting {
        until: Instant,
    },
    /// The node, or a proxy in between, does not support Exchange.
    Refused,
}

#[derive(Default)]
struct Stream(Mutex<Calls>);

#[derive(Default)]
struct Calls {
    queue: Vec<v1::ExchangeCall>,
    /// The reply channels, indexed by call ID.
    waiting: Vec<Option<oneshot::Sender<Outcome>>>,
    free_ids: Vec<u64>,
    sender: Option<Waker>,
    /// The callers that got a reply since the last message was sent. Many are about to call again.
    woken: usize,
    is_greeted: bool,
    /// The stream sends the queued calls but accepts no more.
    is_closing: bool,
}

/// The outgoing half of a stream. Yields all queued calls whenever the connection can send.
struct Sending(Arc<Stream>);

/// A future for the reply to one call.
pub(crate) enum Asked {
    Waiting(oneshot::Receiver<Outcome>),
    /// The reply has arrived but was not consumed.
    Replied(Option<Box<Outcome>>),
}

/// The result of offering a call to Exchange.
pub(crate) enum Sent {
    Shared(Asked),
    /// No stream accepted the call, so the caller must send it as a unary RPC.
    Alone(Box<Call>),
}

pub(crate) type Outcome = Result<Replied, Status>;

pub(crate) enum Replied {
    /// The reply to a Get, which shares its replica and token with the rest of the message.
    Answer(v1::Answer, Arc<Position>),
    Other {
        reply: Reply,
        /// The leader's address, or empty if the responding node is the leader.
        leader: String,
    },
}

impl Default for State {
    fn default() -> Self {
        Self::Counting(0)
    }
}

impl Exchange {
    #[inline]
    pub(crate) fn send(
        &self,
        channel: &Channel,
        call: Call,
        traceparent: impl FnOnce() -> String,
        left: Duration,
    ) -> Sent {
        let line = self.line(channel);
        let Some(stream) = line.open(channel) else {
            return Sent::Alone(Box::new(call));
        };
        // Count the call before its reply can arrive.
        line.under_way.fetch_add(1, Ordering::Relaxed);
        let sent = stream.send(call, traceparent(), left);
        if matches!(sent, Sent::Alone(_)) {
            line.under_way.fetch_sub(1, Ordering::Relaxed);
        }
        sent
    }

    /// Returns the first open slot that is not busy, or else the least busy one while another
    /// opens.
    fn line(&self, channel: &Channel) -> &Arc<Line> {
        let [first, ..] = &self.0;
        let (mut least, mut closed) = (None, None);
        for line in &self.0 {
            if !line.is_open.load(Ordering::Relaxed) {
                closed = closed.or(Some(line));
                continue;
            }
            let under_way = line.under_way.load(Ordering::Relaxed);
            if under_way < UNDER_WAY_ENOUGH {
                return line;
            }
            if least.is_none_or(|(_, least)| under_way < least) {
                least = Some((line, under_way));
            }
        }
        let Some((least, _)) = least else {
            return first;
        };
        if let Some(closed) = closed {
            closed.begin(&mut closed.state.lock(), channel);
        }
        least
    }
}

impl Line {
    /// Returns the stream if it is open. Otherwise opens one after enough unary calls.
    fn open(self: &Arc<Self>, channel: &Channel) -> Option<Arc<Stream>> {
        let mut state = self.state.lock();
        match &mut *state {
            State::Open(stream) => return Some(stream.clone()),
            State::Counting(calls) if *calls < CALLS_BEFORE => *calls += 1,
            state => self.begin(state, channel),
        }
        None
    }

    /// Opens a stream, unless the slot has one, is in backoff or is unsupported.
    fn begin(self: &Arc<Self>, state: &mut State, channel: &Channel) {
        let may_begin = match state {
            State::Counting(_) => true,
            State::Resting { until } => now() >= *until,
            State::Begun(_) | State::Open(_) | State::Refused => false,
        };
        if may_begin {
            let stream = Arc::new(Stream::default());
            *state = State::Begun(stream.clone());
            tokio::spawn(self.clone().run(stream, channel.clone()));
        }
    }

    async fn run(self: Arc<Self>, stream: Arc<Stream>, channel: Channel) {
        let begun = cache(channel).exchange(Sending(stream.clone())).await;
        let ended_by = match begun {
            Ok(replies) => self.take(&stream, replies.into_inner()).await,
            Err(status) => Err(status),
        };
        self.change(&stream, |was| match (was, &ended_by) {
            (State::Open(_), _) => State::default(),
            (_, Err(status)) if status.code() != Code::Unimplemented => State::Resting {
                until: now() + REST,
            },
            _ => State::Refused,
        });
        let unanswered = stream.end(ended_by.err().unwrap_or_else(ended));
        self.under_way.fetch_sub(unanswered, Ordering::Relaxed);
    }

    async fn take(
        &self,
        stream: &Arc<Stream>,
        mut messages: Streaming<v1::ExchangeResponse>,
    ) -> Result<(), Status> {
        let mut is_first = true;
        while let Some(message) = messages.message().await? {
            if std::mem::take(&mut is_first) {
                self.change(stream, |_| State::Open(stream.clone()));
            }
            if message.closing {
                self.change(stream, |_| State::default());
                stream.close();
            }
            let answered = stream.replied(message);
            self.under_way.fetch_sub(answered, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Changes the state, unless the slot's stream is no longer `of`.
    fn change(&self, of: &Arc<Stream>, to: impl FnOnce(&State) -> State) {
        let mut state = self.state.lock();
        if let State::Begun(stream) | State::Open(stream) = &*state
            && Arc::ptr_eq(stream, of)
        {
            *state = to(&state);
            let is_open = matches!(*state, State::Open(_));
            self.is_open.store(is_open, Ordering::Relaxed);
        }
    }
}

impl Stream {
    #[inline]
    fn send(&self, call: Call, traceparent: String, left: Duration) -> Sent {
        let (sender, receiver) = oneshot::channel();
        let mut calls = self.0.lock();
        if calls.is_closing || calls.under_way() >= UNDER_WAY_MAX {
            return Sent::Alone(Box::new(call));
        }
        let id = match calls.free_ids.pop() {
            Some(id) => id,
            None => {
                calls.waiting.push(None);
                calls.waiting.len() as u64 - 1
            }
        };
        calls.waiting[id as usize] = Some(sender);
        calls.queue.push(v1::ExchangeCall {
            id,
            // A timeout of 0 would leave the deadline to the node.
            timeout_ms: u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1),
            traceparent,
            call: Some(call),
        });
        let sender = calls.sender.take();
        drop(calls);
        if let Some(sender) = sender {
            sender.wake();
        }
        Sent::Shared(Asked::Waiting(receiver))
    }

    /// Delivers a message's replies and returns the number of calls completed.
    fn replied(&self, message: v1::ExchangeResponse) -> usize {
        let v1::ExchangeResponse {
            replies,
            replica,
            token,
            ..
        } = message;
        let position = Arc::new(Position {
            replica,
            token,
            came_at: now(),
        });
        // Wake callers outside the lock, because each will immediately send its next call.
        let callers: Vec<_> = {
            let mut calls = self.0.lock();
            replies.iter().map(|reply| calls.finish(reply.id)).collect()
        };
        let mut answered = 0;
        for (v1::ExchangeReply { reply, leader, .. }, waiting) in replies.into_iter().zip(callers) {
            let Some(waiting) = waiting else { continue };
            answered += 1;
            let outcome = match reply {
                None => Err(Status::internal("the node sent an empty reply")),
                Some(Reply::Error(error)) => Err(status_of(error)),
                Some(Reply::Answer(answer)) => Ok(Replied::Answer(answer, position.clone())),
                Some(reply) => Ok(Replied::Other { reply, leader }),
            };
            // The caller may have used another node's response, or given up.
            let _ = waiting.send(outcome);
        }
        answered
    }

    fn close(&self) {
        let mut calls = self.0.lock();
        calls.is_closing = true;
        let sender = calls.sender.take();
        drop(calls);
        if let Some(sender) = sender {
            sender.wake();
        }
    }

    /// Closes the stream, fails its pending calls and returns their number.
    fn end(&self, why: Status) -> usize {
        self.close();
        let mut calls = self.0.lock();
        calls.queue.clear();
        let mut unanswered = 0;
        for waiting in calls.waiting.drain(..).flatten() {
            let _ = waiting.send(Err(why.clone()));
            unanswered += 1;
        }
        unanswered
    }
}

impl Calls {
    /// Frees a call ID and returns its reply channel.
    fn finish(&mut self, id: u64) -> Option<oneshot::Sender<Outcome>> {
        let waiting = self.waiting.get_mut(id as usize)?.take()?;
        self.free_ids.push(id);
        self.woken += 1;
        Some(waiting)
    }

    fn under_way(&self) -> usize {
        self.waiting.len() - self.free_ids.len()
    }
}

impl futures::Stream for Sending {
    type Item = v1::ExchangeRequest;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut calls = self.0.0.lock();
        if std::mem::replace(&mut calls.is_greeted, true) && calls.queue.is_empty() {
            if calls.is_closing {
                return Poll::Ready(None);
            }
            calls.sender = Some(context.waker().clone());
            return Poll::Pending;
        }
        // The runtime polls this task right after the first caller wakes it, ahead of the other
        // ready callers. Yield once so that they can join the batch, as grpc-go's writer does.
        if std::mem::take(&mut calls.woken) > calls.queue.len() {
            drop(calls);
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let calls = match calls.queue.len() {
            // The next batch is likely to have a similar size.
            queued @ ..=CALLS_MAX => {
                std::mem::replace(&mut calls.queue, Vec::with_capacity(queued))
            }
            _ => calls.queue.drain(..CALLS_MAX).collect(),
        };
        Poll::Ready(Some(v1::ExchangeRequest { calls }))
    }
}

impl Asked {
    /// Puts a reply back, so that the next poll returns it.
    pub(crate) fn give_back(&mut self, outcome: Outcome) {
        *self = Self::Replied(Some(Box::new(outcome)));
    }
}

impl Future for Asked {
    type Output = Outcome;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Outcome> {
        match &mut *self {
            Self::Waiting(reply) => {
                let reply = std::task::ready!(Pin::new(reply).poll(context));
                Poll::Ready(reply.unwrap_or_else(|_| Err(ended())))
            }
            Self::Replied(outcome) => Poll::Ready(
                outcome
                    .take()
                    .map_or_else(|| Err(ended()), |outcome| *outcome),
            ),
        }
    }
}

impl Replied {
    /// Converts the reply to the response of the equivalent unary RPC.
    pub(crate) fn into_response(self) -> Response<Reply> {
        let (reply, leader) = match self {
            Self::Other { reply, leader } => (reply, leader),
            Self::Answer(answer, position) => {
                let response = v1::GetResponse {
                    answer: Some(answer),
                    replica: position.replica.clone(),
                    token: position.token.clone(),
                    lease: None,
                };
                (Reply::Get(response.into()), String::new())
            }
        };
        let mut response = Response::new(reply);
        if !leader.is_empty()
            && let Ok(leader) = leader.parse()
        {
            let metadata = response.metadata_mut();
            metadata.insert(reason::LEADER_HEADER, leader);
        }
        response
    }
}

/// Converts the error to the status of the equivalent unary RPC.
fn status_of(error: v1::KeyError) -> Status {
    let mut metadata = error.metadata;
    if !error.upstream.is_empty() {
        metadata.insert(reason::UPSTREAM.to_owned(), error.upstream);
    }
    let mut details = ErrorDetails::with_error_info(error.reason, reason::DOMAIN, metadata);
    if let Some(wait) = error.retry_after.and_then(|wait| wait.try_into().ok()) {
        details.set_retry_info(Some(wait));
    }
    Status::with_error_details(Code::from_i32(error.code), error.message, details)
}

fn ended() -> Status {
    Status::unavailable("the stream ended without a response")
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
    use tonic::transport::Endpoint;

    use super::*;
    use crate::transport::security::Credentials;

    #[tokio::test]
    async fn callers_that_were_answered_together_get_one_turn_to_call_together() {
        let stream = Arc::new(Stream::default());
        let mut sending = Sending(stream.clone()).map(|message| message.calls.len());
        let call = || drop(stream.send(Call::Get(Default::default()), String::new(), REST));
        let answer = |ids: std::ops::Range<u64>| {
            let reply = |id| v1::ExchangeReply {
                id,
                ..Default::default()
            };
            stream.replied(v1::ExchangeResponse {
                replies: ids.map(reply).collect(),
                ..Default::default()
            })
        };
        for _ in 0..2 {
            answer(0..1);
            call();
            assert_eq!(sending.next().now_or_never(), Some(Some(1)), "alone");
        }
        (1..8).for_each(|_| call());
        assert_eq!(sending.next().await, Some(7));

        answer(0..8);
        call();
        assert_eq!(sending.next().now_or_never(), None);
        call();
        assert_eq!(sending.next().now_or_never(), Some(Some(2)));

        // Nobody else calls: it wakes itself, or it would not be polled again in there.
        assert_eq!(answer(0..8), 2);
        call();
        let mut polled_if_woken = FuturesUnordered::from_iter([sending.next()]);
        let sent = (0..2).find_map(|_| polled_if_woken.next().now_or_never());
        assert_eq!(sent, Some(Some(Some(1))));
    }

    #[tokio::test]
    async fn who_has_enough_to_do_with_one_stream_begins_another() {
        let channel = Endpoint::from_static("http://127.0.0.1:1").connect_lazy();
        let channel = Channel::new(channel, Credentials::default());
        let exchange = Exchange::default();
        let chosen = || {
            let line = exchange.line(&channel);
            exchange.0.iter().position(|one| Arc::ptr_eq(one, line))
        };
        let is_begun = |line: usize| matches!(*exchange.0[line].state.lock(), State::Begun(_));
        let busy = |line: usize, calls| exchange.0[line].under_way.store(calls, Ordering::Relaxed);

        let open =
            |line: usize, is_open| exchange.0[line].is_open.store(is_open, Ordering::Relaxed);

        assert_eq!((chosen(), is_begun(1)), (Some(0), false), "none is open");
        open(0, true);
        busy(0, UNDER_WAY_ENOUGH - 1);
        assert_eq!((chosen(), is_begun(1)), (Some(0), false));
        busy(0, UNDER_WAY_ENOUGH);
        assert_eq!((chosen(), is_begun(1)), (Some(0), true));
        open(1, true);
        assert_eq!((chosen(), is_begun(2)), (Some(1), false));
        busy(1, UNDER_WAY_ENOUGH + 1);
        assert_eq!((chosen(), is_begun(2)), (Some(0), true));
        open(0, false);
        assert_eq!(chosen(), Some(1), "calls do not go by themselves for it");
    }
}
