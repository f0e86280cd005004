//! Batches small calls over a connection's Exchange streams, to amortize the cost of an RPC.
//!
//! ```text
//! call ─► queue ─► one message with all queued calls ─► node ─► one message with all ready replies ─► call
//! ```
//! When one stream is busy another is opened, so that sending overlaps with the node's work. Writes
//! stay on one stream, because the node commits the writes of a message together.
//!
//! The first calls on a connection are unary RPCs, as are all calls until the node has responded to
//! an empty message. A buffering proxy therefore delays no call. Each call is sent
//! once, batched or unary, and never waits on a stream that has ended. Callers handle retries.

mod tracked;

use std::{
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Poll, Wake, Waker, ready},
    time::Duration,
};

use holdfast_proto::{
    ShardLeaders, Token,
    limits::EXCHANGE_KEYS_MAX,
    reason,
    v1::{self, exchange_call::Call, exchange_reply::Reply},
};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};
use tonic::{Code, Response, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt as _};

pub(crate) use self::tracked::TrackedStreams;
use self::tracked::{Follower, TrackedFor};
use crate::{
    error::malformed_status,
    near::{StreamFeed, TrackedCall},
    transport::{
        deadline::now,
        message_timer::MessageTimer,
        stub::{Channel, cache},
    },
    types::answer::ReplyPosition,
};

/// The maximum calls in flight on one stream. Further calls are unary RPCs.
const IN_FLIGHT_MAX: usize = 2048;
/// The maximum calls in one message, which is also the node's limit.
const CALLS_MAX: usize = 1024;
/// The number of unary calls on a connection before a stream is opened.
const UNARY_CALLS_FIRST: u32 = 4;

/// The delay before reopening a stream that failed before its first response.
const REOPEN_DELAY: Duration = Duration::from_secs(1);
/// The maximum streams per connection.
const STREAMS_MAX: usize = 4;
/// The calls in flight at which another stream is opened. With fewer, batches would be smaller.
const IN_FLIGHT_BUSY: usize = 64;
/// A message takes no further call once its Sets and lists of keys have this size, which keeps it below
/// the node's limit.
pub(super) const MESSAGE_BYTES: usize = 1 << 20;
/// The node declines a read whose values exceed this size, because they would delay the other replies.
pub(super) const VALUE_BYTES_MAX: u32 = 128 << 10;
/// The first `ExchangeResponse.version` with batches, tracking and `value_bytes_max`.
const TRACKING_VERSION: u32 = 1;

/// The Exchange streams of one connection.
#[derive(Default)]
pub(crate) struct Exchange([Arc<StreamSlot>; STREAMS_MAX]);

/// Holds at most one stream, and replaces it when it ends.
#[derive(Default)]
struct StreamSlot {
    state: Mutex<SlotState>,
    /// Mirrors `state`, so that a slot can be chosen without locking.
    is_open: AtomicBool,
    in_flight: AtomicUsize,
    /// Notified when a stream has opened or ended.
    changed: Notify,
    /// Set if the slot carries the reads of a near cache.
    tracked_for: Option<TrackedFor>,
}

enum SlotState {
    /// No stream yet. Counts the unary calls so far.
    Counting(u32),
    /// Waiting for the node's first response, since this instant.
    Opening(Arc<ExchangeStream>, Instant),
    Open(Arc<ExchangeStream>),
    /// The stream ended before the node's first response.
    InBackoff {
        until: Instant,
    },
    /// The node, or a proxy in between, does not support Exchange.
    Unsupported,
}

#[derive(Default)]
struct ExchangeStream(Mutex<CallTable>);

#[derive(Default)]
struct CallTable {
    queue: Vec<v1::ExchangeCall>,
    /// Indexed by call ID.
    waiting: Vec<Option<WaitingCall>>,
    /// The newest timer, until it fires.
    timer: Option<Arc<MessageTimer>>,
    free_ids: Vec<u64>,
    sender: Option<Waker>,
    /// The callers that got a reply since the last message was sent. Many are about to call again.
    woken: usize,
    is_greeted: bool,
    /// From the node's first response.
    version: u32,
    /// Whether the node is asked to track the stream's reads.
    is_tracked: bool,
    /// Whether the stream also carries large values.
    takes_large: bool,
    /// The stream sends the queued calls but accepts no more.
    is_closing: bool,
}

struct WaitingCall {
    caller: oneshot::Sender<CallEvent>,
    /// Fires when the reply is overdue.
    timer: Option<Arc<MessageTimer>>,
    tracked: Option<Box<TrackedCall>>,
}

pub(crate) enum CallEvent {
    Replied(CallOutcome),
    /// The reply is late, and will come on this channel.
    Overdue(oneshot::Receiver<CallEvent>),
}

/// Tells a stream's callers that the replies which were due by `at` are overdue.
struct OverdueAlarm {
    stream: Weak<ExchangeStream>,
    at: Instant,
}

/// The outgoing half of a stream. Yields all queued calls whenever the connection can send.
struct RequestStream(Arc<ExchangeStream>);

/// A future for the reply to one call.
pub(crate) enum PendingReply {
    Waiting(oneshot::Receiver<CallEvent>),
    /// The reply has arrived but was not consumed.
    Ready(Option<Box<CallOutcome>>),
}

/// The result of offering a call to Exchange.
pub(crate) enum Dispatch {
    Batched(PendingReply),
    /// No stream accepted the call, so the caller must send it as a unary RPC.
    Unary(Box<Call>),
}

pub(crate) type CallOutcome = Result<CallReply, Status>;

pub(crate) enum CallReply {
    /// The reply to a Get, which shares its replica and token with the rest of the message.
    Answer(v1::Answer, Arc<ReplyPosition>),
    Other {
        reply: Reply,
        /// The leader's address, or empty if the responding node is the leader.
        leader: String,
        /// With a `leader`: the leaders of all shards at the start of the stream. Without one: the
        /// current leaders and holders, if the node has routed a Get.
        shard_leaders: Option<Arc<ShardLeaders>>,
    },
}

impl Default for SlotState {
    fn default() -> Self {
        Self::Counting(0)
    }
}

impl Exchange {
    /// Offers a call to a stream. Without a reply by `due`, [`PendingReply::unless_overdue`] ends.
    #[inline]
    pub(crate) fn send(
        &self,
        channel: &Channel,
        call: Call,
        traceparent: impl FnOnce() -> String,
        left: Duration,
        due: Option<Instant>,
    ) -> Dispatch {
        let busy = if matches!(call, Call::Get(_) | Call::BatchGet(_)) {
            IN_FLIGHT_BUSY
        } else {
            CALLS_MAX
        };
        let slot = self.slot(channel, busy);
        match slot.open(channel) {
            Some(stream) => slot.send(&stream, call, traceparent(), left, due),
            None => Dispatch::Unary(Box::new(call)),
        }
    }

    /// Returns the first open slot with fewer than `busy` calls in flight, or else the least busy
    /// one while another opens.
    fn slot(&self, channel: &Channel, busy: usize) -> &Arc<StreamSlot> {
        let [first, ..] = &self.0;
        let (mut least, mut closed) = (None, None);
        for slot in &self.0 {
            if !slot.is_open.load(Ordering::Relaxed) {
                closed = closed.or(Some(slot));
                continue;
            }
            let in_flight = slot.in_flight.load(Ordering::Relaxed);
            if in_flight < busy {
                return slot;
            }
            if least.is_none_or(|(_, least)| in_flight < least) {
                least = Some((slot, in_flight));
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

impl StreamSlot {
    #[inline]
    fn send(
        &self,
        stream: &Arc<ExchangeStream>,
        call: Call,
        traceparent: String,
        left: Duration,
        due: Option<Instant>,
    ) -> Dispatch {
        // Count the call before its reply can arrive.
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        let sent = stream.send(call, traceparent, left, due);
        if matches!(sent, Dispatch::Unary(_)) {
            self.in_flight.fetch_sub(1, Ordering::Relaxed);
        }
        sent
    }

    /// Returns the stream if it is open. Otherwise opens one after enough unary calls.
    fn open(self: &Arc<Self>, channel: &Channel) -> Option<Arc<ExchangeStream>> {
        let mut state = self.state.lock();
        match &mut *state {
            SlotState::Open(stream) => return Some(stream.clone()),
            SlotState::Counting(calls)
                if *calls < UNARY_CALLS_FIRST && self.tracked_for.is_none() =>
            {
                *calls += 1
            }
            state => self.begin(state, channel),
        }
        None
    }

    /// Opens a stream, unless the slot has one, is in backoff or is unsupported.
    fn begin(self: &Arc<Self>, state: &mut SlotState, channel: &Channel) {
        let may_begin = match state {
            SlotState::Counting(_) => true,
            SlotState::InBackoff { until } => now() >= *until,
            SlotState::Opening(..) | SlotState::Open(_) | SlotState::Unsupported => false,
        };
        if may_begin {
            let stream = Arc::new(ExchangeStream::default());
            *state = SlotState::Opening(stream.clone(), now());
            tokio::spawn(self.clone().run(stream, channel.clone()));
        }
    }

    async fn run(self: Arc<Self>, stream: Arc<ExchangeStream>, channel: Channel) {
        let begun = cache(channel).exchange(RequestStream(stream.clone())).await;
        let ended_by = match begun {
            Ok(replies) => self.take(&stream, replies).await,
            Err(status) => Err(status),
        };
        self.change(&stream, |was| match (was, &ended_by) {
            (SlotState::Open(_), _) => SlotState::default(),
            (_, Err(status)) if status.code() != Code::Unimplemented => SlotState::InBackoff {
                until: now() + REOPEN_DELAY,
            },
            _ => SlotState::Unsupported,
        });
        let unanswered = stream.end(ended_by.err().unwrap_or_else(ended));
        self.in_flight.fetch_sub(unanswered, Ordering::Relaxed);
    }

    async fn take(
        &self,
        stream: &Arc<ExchangeStream>,
        response: Response<Streaming<v1::ExchangeResponse>>,
    ) -> Result<(), Status> {
        let (metadata, mut messages, _) = response.into_parts();
        let shard_leaders = metadata
            .get(ShardLeaders::HEADER)
            .and_then(|header| ShardLeaders::decode(header.to_str().ok()?))
            .map(Arc::new);
        let mut is_first = true;
        let mut follower: Option<Follower> = None;
        loop {
            let message = match &mut follower {
                Some(follower) => follower.next_message(self, stream, &mut messages).await?,
                None => messages.message().await?,
            };
            let Some(message) = message else {
                return Ok(());
            };
            if message.closing {
                follower = None;
                self.retire(stream, SlotState::default());
            } else if is_first {
                stream.0.lock().version = message.version;
                if let Some(tracked_for) = &self.tracked_for {
                    follower = tracked_for.follow(self, stream);
                }
                self.change(stream, |_| SlotState::Open(stream.clone()));
            }
            is_first = false;
            let feed = follower.as_mut().map(|follower| &mut follower.feed);
            let answered = stream.replied(message, shard_leaders.as_ref(), feed);
            self.in_flight.fetch_sub(answered, Ordering::Relaxed);
        }
    }

    /// Sends no further call on a stream. Those that it has are still answered.
    fn retire(&self, stream: &Arc<ExchangeStream>, next: SlotState) {
        self.change(stream, |_| next);
        stream.close();
    }

    /// Changes the state, unless the slot's stream is no longer `of`.
    fn change(&self, of: &Arc<ExchangeStream>, to: impl FnOnce(&SlotState) -> SlotState) {
        let mut state = self.state.lock();
        if let SlotState::Opening(stream, _) | SlotState::Open(stream) = &*state
            && Arc::ptr_eq(stream, of)
        {
            *state = to(&state);
            let is_open = matches!(*state, SlotState::Open(_));
            self.is_open.store(is_open, Ordering::Relaxed);
            self.changed.notify_waiters();
        }
    }
}

impl ExchangeStream {
    #[inline]
    fn send(
        self: &Arc<Self>,
        call: Call,
        traceparent: String,
        left: Duration,
        due: Option<Instant>,
    ) -> Dispatch {
        let (caller, receiver) = oneshot::channel();
        let mut calls = self.0.lock();
        let is_unknown = calls.version < TRACKING_VERSION && matches!(call, Call::BatchGet(_));
        if calls.is_closing || calls.in_flight() >= IN_FLIGHT_MAX || is_unknown {
            return Dispatch::Unary(Box::new(call));
        }
        let is_read = match &call {
            // A request for a lease may change the cluster, so it is never repeated.
            Call::Get(get) => !get.lease,
            Call::BatchGet(_) => true,
            _ => false,
        };
        let track = is_read && calls.is_tracked;
        let is_limited = is_read && !calls.takes_large;
        let tracked = calls.is_tracked.then(|| Box::new(TrackedCall::new(&call)));
        let id = match calls.free_ids.pop() {
            Some(id) => id,
            None => {
                calls.waiting.push(None);
                calls.waiting.len() as u64 - 1
            }
        };
        let mut new_timer = None;
        let timer = due.map(|due| match &calls.timer {
            Some(timer) if timer.serves(due) => timer.clone(),
            _ => {
                let timer = Arc::new(MessageTimer::new(due));
                (calls.timer, new_timer) = (Some(timer.clone()), Some(timer.clone()));
                timer
            }
        });
        calls.waiting[id as usize] = Some(WaitingCall {
            caller,
            timer,
            tracked,
        });
        calls.queue.push(v1::ExchangeCall {
            id,
            // A timeout of 0 would leave the deadline to the node.
            timeout_ms: u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1),
            traceparent,
            call: Some(call),
            track,
            value_bytes_max: if is_limited { VALUE_BYTES_MAX } else { 0 },
        });
        let sender = calls.sender.take();
        drop(calls);
        if let Some(sender) = sender {
            sender.wake();
        }
        // Outside the lock, which the alarm takes.
        if let Some(timer) = new_timer {
            let (stream, at) = (Arc::downgrade(self), timer.at);
            timer.start(&Arc::new(OverdueAlarm { stream, at }).into());
        }
        Dispatch::Batched(PendingReply::Waiting(receiver))
    }

    /// Delivers a message's replies and returns the number of calls completed.
    fn replied(
        &self,
        message: v1::ExchangeResponse,
        shard_leaders: Option<&Arc<ShardLeaders>>,
        feed: Option<&mut StreamFeed>,
    ) -> usize {
        // Wake callers outside the lock, because each will immediately send its next call.
        let callers: Vec<_> = {
            let mut calls = self.0.lock();
            let replies = message.replies.iter();
            replies.map(|reply| calls.finish(reply.id)).collect()
        };
        if let Some(feed) = feed {
            let calls = callers.iter().map(|call| call.as_ref()?.tracked.as_deref());
            feed.apply(&message, &calls.collect::<Vec<_>>());
        }
        let v1::ExchangeResponse {
            replies,
            replica,
            token,
            shard_leaders: current,
            ..
        } = message;
        let mut current = ShardLeaders::decode(&current).map(Arc::new);
        let decoded = Token::decode(&token).ok();
        let position = Arc::new(ReplyPosition {
            replica,
            token,
            decoded: decoded.map(|token| Arc::new(token.unwrap_or_default())),
            received_at: now(),
        });
        let mut answered = 0;
        for (v1::ExchangeReply { reply, leader, .. }, waiting) in replies.into_iter().zip(callers) {
            let Some(waiting) = waiting else { continue };
            answered += 1;
            let outcome = match reply {
                None => Err(malformed_status("the node sent an empty reply")),
                Some(Reply::Error(error)) => Err(status_of(error)),
                Some(Reply::Answer(answer)) => Ok(CallReply::Answer(answer, position.clone())),
                Some(reply) => Ok(CallReply::Other {
                    shard_leaders: match reply {
                        // These replies reach no code that learns routes.
                        Reply::Sync(_) | Reply::Large(_) => None,
                        _ if leader.is_empty() => current.take(),
                        _ => shard_leaders.cloned(),
                    },
                    reply,
                    leader,
                }),
            };
            // The caller may have used another node's response, or given up.
            let _ = waiting.caller.send(CallEvent::Replied(outcome));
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
            let _ = waiting.caller.send(CallEvent::Replied(Err(why.clone())));
            unanswered += 1;
        }
        unanswered
    }
}

impl Wake for OverdueAlarm {
    fn wake(self: Arc<Self>) {
        let Some(stream) = self.stream.upgrade() else {
            return;
        };
        let has_fired = |timer: &mut Arc<MessageTimer>| timer.at <= self.at;
        let mut overdue = Vec::new();
        let mut calls = stream.0.lock();
        calls.timer.take_if(has_fired);
        for call in calls.waiting.iter_mut().flatten() {
            if call.timer.take_if(has_fired).is_some() {
                let (caller, later) = oneshot::channel();
                overdue.push((std::mem::replace(&mut call.caller, caller), later));
            }
        }
        drop(calls);
        for (caller, later) in overdue {
            let _ = caller.send(CallEvent::Overdue(later));
        }
    }
}

impl CallTable {
    /// Frees a call ID and returns its call.
    fn finish(&mut self, id: u64) -> Option<WaitingCall> {
        let waiting = self.waiting.get_mut(id as usize)?.take()?;
        self.free_ids.push(id);
        self.woken += 1;
        Some(waiting)
    }

    /// Returns how many of the queued calls fit into the next message.
    fn next_message_len(&self) -> usize {
        let (mut len, mut bytes, mut keys) = (0, 0, 0);
        for queued in self.queue.iter().take(CALLS_MAX) {
            keys += queued.listed_keys();
            if bytes >= MESSAGE_BYTES || keys > EXCHANGE_KEYS_MAX {
                break;
            }
            if let Some(call @ (Call::Set(_) | Call::BatchGet(_) | Call::Sync(_))) = &queued.call {
                bytes += call.encoded_len();
            }
            len += 1;
        }
        len
    }

    fn in_flight(&self) -> usize {
        self.waiting.len() - self.free_ids.len()
    }
}

impl futures::Stream for RequestStream {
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
        let len = calls.next_message_len();
        let calls = if len == calls.queue.len() {
            // The next batch is likely to have a similar size.
            std::mem::replace(&mut calls.queue, Vec::with_capacity(len))
        } else {
            calls.queue.drain(..len).collect()
        };
        Poll::Ready(Some(v1::ExchangeRequest { calls }))
    }
}

impl PendingReply {
    /// Puts a reply back, so that the next poll returns it.
    pub(crate) fn put_back(&mut self, outcome: CallOutcome) {
        *self = Self::Ready(Some(Box::new(outcome)));
    }

    /// Waits for the reply. Returns `None` once it is overdue, and it then stays pending.
    pub(crate) fn unless_overdue(&mut self) -> impl Future<Output = Option<CallOutcome>> {
        std::future::poll_fn(|context| self.poll_event(context))
    }

    #[inline]
    fn poll_event(&mut self, context: &mut Context<'_>) -> Poll<Option<CallOutcome>> {
        Poll::Ready(Some(match self {
            Self::Waiting(events) => match ready!(Pin::new(&mut *events).poll(context)) {
                Ok(CallEvent::Replied(outcome)) => outcome,
                Ok(CallEvent::Overdue(later)) => {
                    *events = later;
                    return Poll::Ready(None);
                }
                Err(_) => Err(ended()),
            },
            Self::Ready(outcome) => outcome
                .take()
                .map_or_else(|| Err(ended()), |outcome| *outcome),
        }))
    }
}

impl Future for PendingReply {
    type Output = CallOutcome;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<CallOutcome> {
        loop {
            if let Some(outcome) = ready!(self.poll_event(context)) {
                return Poll::Ready(outcome);
            }
        }
    }
}

impl CallReply {
    /// Converts the reply to the response of the equivalent unary RPC.
    pub(crate) fn into_response(self) -> Response<Reply> {
        let (reply, leader, shard_leaders) = match self {
            Self::Other {
                reply,
                leader,
                shard_leaders,
            } => (reply, leader, shard_leaders),
            Self::Answer(answer, position) => {
                let response = v1::GetResponse {
                    answer: Some(answer),
                    replica: position.replica.clone(),
                    token: position.token.clone(),
                    lease: None,
                };
                (Reply::Get(response.into()), String::new(), None)
            }
        };
        let mut response = Response::new(reply);
        if !leader.is_empty()
            && let Ok(leader) = leader.parse()
        {
            let metadata = response.metadata_mut();
            metadata.insert(reason::LEADER_HEADER, leader);
        }
        if let Some(shard_leaders) = shard_leaders {
            response.extensions_mut().insert(shard_leaders);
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
    async fn requests_coalesce_after_a_batched_response() {
        let stream = Arc::new(ExchangeStream::default());
        let mut sending = RequestStream(stream.clone()).map(|message| message.calls.len());
        let call = || {
            drop(stream.send(
                Call::Get(Default::default()),
                String::new(),
                REOPEN_DELAY,
                None,
            ))
        };
        let answer = |ids: std::ops::Range<u64>| {
            let reply = |id| v1::ExchangeReply {
                id,
                ..Default::default()
            };
            let message = v1::ExchangeResponse {
                replies: ids.map(reply).collect(),
                ..Default::default()
            };
            stream.replied(message, None, None)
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

    fn get_due(stream: &Arc<ExchangeStream>, due: Instant) -> PendingReply {
        let get = Call::Get(Default::default());
        match stream.send(get, String::new(), REOPEN_DELAY, Some(due)) {
            Dispatch::Batched(reply) => reply,
            Dispatch::Unary(_) => panic!("the stream is open"),
        }
    }

    fn answer(stream: &ExchangeStream, id: u64) {
        let reply = v1::ExchangeReply {
            id,
            reply: Some(Reply::Answer(Default::default())),
            ..Default::default()
        };
        let message = v1::ExchangeResponse {
            replies: vec![reply],
            ..Default::default()
        };
        assert_eq!(stream.replied(message, None, None), 1);
    }

    #[tokio::test]
    async fn overdue_calls_still_get_their_replies() {
        let (stream, soon) = (Arc::default(), now() + Duration::from_millis(20));
        let [mut answered, mut late, mut also_late] = [soon; 3].map(|due| get_due(&stream, due));
        let mut patient = get_due(&stream, soon + Duration::from_secs(3_600));
        answer(&stream, 0);
        assert!(matches!(answered.unless_overdue().await, Some(Ok(_))));
        for reply in [&mut late, &mut also_late] {
            assert!(reply.unless_overdue().await.is_none());
            assert!(now() >= soon);
        }
        assert!(patient.unless_overdue().now_or_never().is_none());
        answer(&stream, 1);
        assert!(late.await.is_ok());
        // The timer for this instant has already fired.
        assert!(get_due(&stream, soon).unless_overdue().await.is_none());
        stream.end(ended());
        assert!(also_late.await.is_err());
    }

    #[test]
    fn call_becomes_overdue_while_another_runtime_is_idle() {
        let runtime = || {
            let mut builder = tokio::runtime::Builder::new_current_thread();
            builder.enable_time().build().unwrap()
        };
        let (idle, running) = (runtime(), runtime());
        let (stream, soon) = (Arc::default(), now() + Duration::from_millis(20));
        idle.block_on(async { drop(get_due(&stream, soon)) });
        running.block_on(async {
            let mut reply = get_due(&stream, soon);
            let waited = tokio::time::timeout(Duration::from_secs(30), reply.unless_overdue());
            assert!(matches!(waited.await, Ok(None)));
        });
    }

    #[tokio::test]
    async fn queued_sets_are_split_into_bounded_messages() {
        let stream = Arc::new(ExchangeStream::default());
        let set = v1::SetRequest {
            value: vec![0; MESSAGE_BYTES / 64].into(),
            ..Default::default()
        };
        for _ in 0..100 {
            drop(stream.send(Call::Set(set.clone()), String::new(), REOPEN_DELAY, None));
        }
        stream.close();
        let sizes = RequestStream(stream).map(|message| message.calls.len());
        assert_eq!(sizes.collect::<Vec<_>>().await, [64, 36]);
    }

    #[tokio::test]
    async fn batches_need_a_new_node_and_fill_bounded_messages() {
        let stream = Arc::new(ExchangeStream::default());
        let send = || {
            let batch = Call::BatchGet(v1::BatchGetRequest {
                keys: vec!["k".into(); 1000],
                ..Default::default()
            });
            stream.send(batch, String::new(), REOPEN_DELAY, None)
        };
        assert!(matches!(send(), Dispatch::Unary(_)));
        stream.0.lock().version = TRACKING_VERSION;
        for _ in 0..10 {
            assert!(matches!(send(), Dispatch::Batched(_)));
        }
        stream.close();
        let sizes = RequestStream(stream).map(|message| message.calls.len());
        assert_eq!(sizes.collect::<Vec<_>>().await, [8, 2]);
    }

    #[tokio::test]
    async fn busy_stream_opens_another() {
        let channel = Endpoint::from_static("http://127.0.0.1:1").connect_lazy();
        let channel = Channel::new(channel, Credentials::default());
        let exchange = Exchange::default();
        let chosen = || {
            let slot = exchange.slot(&channel, IN_FLIGHT_BUSY);
            exchange.0.iter().position(|one| Arc::ptr_eq(one, slot))
        };
        let is_begun =
            |slot: usize| matches!(*exchange.0[slot].state.lock(), SlotState::Opening(..));
        let busy = |slot: usize, calls| exchange.0[slot].in_flight.store(calls, Ordering::Relaxed);

        let open =
            |slot: usize, is_open| exchange.0[slot].is_open.store(is_open, Ordering::Relaxed);

        assert_eq!((chosen(), is_begun(1)), (Some(0), false), "none is open");
        open(0, true);
        busy(0, IN_FLIGHT_BUSY - 1);
        assert_eq!((chosen(), is_begun(1)), (Some(0), false));
        busy(0, IN_FLIGHT_BUSY);
        assert_eq!((chosen(), is_begun(1)), (Some(0), true));
        open(1, true);
        assert_eq!((chosen(), is_begun(2)), (Some(1), false));
        busy(1, IN_FLIGHT_BUSY + 1);
        assert_eq!((chosen(), is_begun(2)), (Some(0), true));
        open(0, false);
        assert_eq!(chosen(), Some(1), "calls do not go by themselves for it");
    }
}
