//! Many small calls over one stream of a connection, or a few: what a call of its own costs is shared by
//! all that are under way.
//!
//! ```text
//! call ─► queue ─► one message with all that is queued ─► node ─► one message with all that is done ─► call
//! ```
//! Who has enough to do with one stream begins another: while the calls of one are carried out, those of
//! the other are sent.
//!
//! The first calls over a connection go by themselves, and so do all until the node has answered an
//! empty message: neither an older node nor a proxy that holds streams back costs a call anything.
//! Promises that a call is sent once, here or by itself, and that none waits for a stream that has
//! ended. Must never know what becomes of a failed call.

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

/// Calls under way on one stream; more go by themselves.
const UNDER_WAY_MAX: usize = 2048;
/// Of one message. The node takes no more.
const CALLS_MAX: usize = 1024;
/// A connection that has carried so many calls is worth a stream.
const CALLS_BEFORE: u32 = 4;

/// After one that the node did not answer on.
const REST: Duration = Duration::from_secs(1);
/// Streams of one connection.
const STREAMS_MAX: usize = 4;
/// So many calls under way are worth another stream: fewer would share less.
const UNDER_WAY_ENOUGH: usize = 64;

/// The streams of one connection, if there are any.
#[derive(Default)]
pub(crate) struct Exchange([Arc<Line>; STREAMS_MAX]);

/// One stream, and the next when it has ended.
#[derive(Default)]
struct Line {
    state: Mutex<State>,
    /// For who chooses among lines without a lock.
    is_open: AtomicBool,
    under_way: AtomicUsize,
}

enum State {
    /// So many calls went by themselves.
    Counting(u32),
    /// The node has not answered on it yet.
    Begun(Arc<Stream>),
    Open(Arc<Stream>),
    /// It ended before the node answered on it.
    Resting {
        until: Instant,
    },
    /// This node, or what is in between, has none.
    Refused,
}

/// One stream, from its beginning to its end.
#[derive(Default)]
struct Stream(Mutex<Calls>);

#[derive(Default)]
struct Calls {
    queue: Vec<v1::ExchangeCall>,
    /// By the ids of their calls.
    waiting: Vec<Option<oneshot::Sender<Outcome>>>,
    free_ids: Vec<u64>,
    sender: Option<Waker>,
    /// Callers that were answered since the last message was sent: many of them are about to call again.
    woken: usize,
    is_greeted: bool,
    /// Nothing more is sent on it than is queued.
    is_closing: bool,
}

/// What is sent on a stream: all that is queued, whenever the connection takes a message.
struct Sending(Arc<Stream>);

/// The reply to one call: a future of it.
pub(crate) enum Asked {
    Waiting(oneshot::Receiver<Outcome>),
    /// It has come, and is not taken yet.
    Replied(Option<Box<Outcome>>),
}

/// What became of a call that was to be sent.
pub(crate) enum Sent {
    Shared(Asked),
    /// No stream takes it: it is to go by itself.
    Alone(Box<Call>),
}

pub(crate) type Outcome = Result<Replied, Status>;

pub(crate) enum Replied {
    /// To a Get, which has the rest of its response in common with others.
    Answer(v1::Answer, Arc<Position>),
    Other {
        reply: Reply,
        /// Empty if the node that was asked leads.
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
        // Before it can be answered.
        line.under_way.fetch_add(1, Ordering::Relaxed);
        let sent = stream.send(call, traceparent(), left);
        if matches!(sent, Sent::Alone(_)) {
            line.under_way.fetch_sub(1, Ordering::Relaxed);
        }
        sent
    }

    /// The first open one that has less than enough to do; else the one that has least, and another is begun.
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
    /// The stream, if calls can go over it; begins one where that is worth it.
    fn open(self: &Arc<Self>, channel: &Channel) -> Option<Arc<Stream>> {
        let mut state = self.state.lock();
        match &mut *state {
            State::Open(stream) => return Some(stream.clone()),
            State::Counting(calls) if *calls < CALLS_BEFORE => *calls += 1,
            state => self.begin(state, channel),
        }
        None
    }

    /// Unless there is one already, or can be none now.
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

    /// Unless another stream is the one by now.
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
            // Less than a millisecond would mean as long as the node likes.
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

    /// Returns how many of its calls this was to.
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
        // Nobody is woken under the lock: the first thing he does is to send his next call.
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
            // Who does not wait any more has its answer from elsewhere, or none.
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

    /// Nothing more comes of it. Returns how many calls had no reply.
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
    /// Who waits for the call with this id, which is free from now on.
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
        // The runtime runs this task right after the first caller that wakes it, ahead of all the others
        // that are ready to run. It goes behind them once, as grpc-go's writer does; nothing is waited for.
        if std::mem::take(&mut calls.woken) > calls.queue.len() {
            drop(calls);
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let calls = match calls.queue.len() {
            // The next message will have about as many.
            queued @ ..=CALLS_MAX => {
                std::mem::replace(&mut calls.queue, Vec::with_capacity(queued))
            }
            _ => calls.queue.drain(..CALLS_MAX).collect(),
        };
        Poll::Ready(Some(v1::ExchangeRequest { calls }))
    }
}

impl Asked {
    /// Takes back what it has given.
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
    /// As a call of its own would have it.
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

/// As a call of its own would have it.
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
