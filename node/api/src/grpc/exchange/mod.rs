//! Exchange: many small calls over one gRPC stream.
//!
//! The Gets that arrive together form one read batch, and the writes one batch per shard. Replies
//! are sent as they become ready, in any order. The stream reads calls only while it is polled for
//! replies, so a client that does not read is not read from.

mod closing;
mod read_index;
mod read_terms;
mod tracking;

use std::{
    cell::OnceCell,
    collections::VecDeque,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{
    FutureExt as _, Stream, StreamExt as _, future::BoxFuture, stream::FuturesUnordered,
};
use holdfast_cache::{
    Acknowledged, Cache, Mutation, PendingRead, WriteOrder, WriteResult,
    dispatch::{PendingGet, Read, Reader, SMALL_VALUE_BYTES, WriteBatch, admit_batch_get},
    read::hits::STAGED_KEYS,
};
use holdfast_error::{Code, Error};
use holdfast_proto::{
    ShardId,
    limits::{BATCH_KEYS_MAX, EXCHANGE_CALLS_MAX, EXCHANGE_KEYS_MAX},
    v1::{self, exchange_call::Call, exchange_reply::Reply},
};
use holdfast_request::{Admission, ClientSession, Operation, Operations, ReplySpace};
use holdfast_telemetry::{methods::Method, request, trace::Trace};
use tonic::{Status, Streaming};

pub(super) use self::closing::Closing;
use self::{
    read_index::ReadIndexRounds,
    read_terms::{ReadTerms, value_bytes},
    tracking::StreamTracking,
};
use super::{adapter::with_codec_reason, session::SessionTokens};

/// The stream reads no further message while this many calls are unanswered.
const IN_FLIGHT_MAX: usize = 4096;
/// A message of this size is sent even if more replies are ready.
const MESSAGE_BYTES: usize = 64 << 10;
/// The approximate size of a reply without its value.
const REPLY_BYTES: usize = 64;
/// See `ExchangeResponse.version`.
const VERSION: u32 = 1;

/// The server's end of one stream.
pub struct Exchange {
    cache: Arc<Cache>,
    operations: Arc<Operations>,
    /// The operation of the stream itself.
    stream: Arc<Operation>,
    client: ClientSession,
    /// The tokens in the stream's metadata, which apply to each of its Gets.
    session: SessionTokens,
    messages: Streaming<v1::ExchangeRequest>,
    /// The calls of the latest message that have not begun.
    calls: std::vec::IntoIter<v1::ExchangeCall>,
    /// The writes that have not been sent to the log. A shard without a leader delays no other.
    writes: Vec<(ShardId, Writes)>,
    rounds: ReadIndexRounds,
    running: FuturesUnordered<BoxFuture<'static, Vec<Done>>>,
    done: VecDeque<Done>,
    /// The calls that have begun and are not in a message yet.
    in_flight: usize,
    /// The operations of the large replies in the last message, until the transport takes it.
    buffered: Vec<Arc<Operation>>,
    /// The same for the large values that memory had.
    space: ReplySpace,
    /// How many of the next `calls` have had their keys prefetched.
    prefetched: usize,
    /// The client sent an empty message, to test the stream.
    is_pinged: bool,
    /// The client has closed its side.
    is_complete: bool,
    /// A Get was routed since the client was last offered the holders.
    has_routed: bool,
    /// The holders that the client was last sent.
    announced: Option<Arc<str>>,
    closing: Closing,
    /// Set from the first call that asks for it.
    tracking: Option<Box<StreamTracking>>,
}

/// The fields that a call has besides its request.
struct CallHeader {
    id: u64,
    timeout: Option<Duration>,
    trace: Trace,
    terms: Option<ReadTerms>,
}

/// A reply, with the operation that holds its buffer space.
struct Done {
    reply: v1::ExchangeReply,
    operation: Option<Arc<Operation>>,
    terms: Option<ReadTerms>,
}

/// A write batch, with the call ID and the reply type of each write.
struct Writes {
    batch: WriteBatch,
    replies: Vec<(u64, WriteReply)>,
}

type WriteReply = fn(WriteResult) -> Reply;

impl Exchange {
    pub(super) fn new(
        cache: Arc<Cache>,
        operations: Arc<Operations>,
        stream: Arc<Operation>,
        client: ClientSession,
        session: SessionTokens,
        closing: Closing,
        messages: Streaming<v1::ExchangeRequest>,
    ) -> Self {
        Self {
            cache,
            operations,
            stream,
            client,
            session,
            messages,
            calls: Vec::new().into_iter(),
            writes: Vec::new(),
            rounds: ReadIndexRounds::default(),
            running: FuturesUnordered::new(),
            done: VecDeque::new(),
            in_flight: 0,
            buffered: Vec::new(),
            space: ReplySpace::default(),
            prefetched: 0,
            is_pinged: false,
            is_complete: false,
            has_routed: false,
            announced: None,
            closing,
            tracking: None,
        }
    }

    /// Answers the Gets of finished ReadIndex rounds. They get a message of their own, because its
    /// position must be taken after the round.
    fn poll_confirmed(&mut self, context: &mut Context<'_>) -> Option<v1::ExchangeResponse> {
        while let Some(mut round) = self.rounds.poll(context) {
            let cache = self.cache.clone();
            let mut reader = Reader::after_read_index(&cache, &round.admission);
            let (mut message, mut bytes) = (v1::ExchangeResponse::default(), 0);
            while bytes < MESSAGE_BYTES
                && let Some((header, get)) = round.gets.next()
            {
                let read = if round.is_confirmed {
                    reader.get_confirmed(*get, &header.trace)
                } else {
                    Ok(Read::Pending(get))
                };
                if let Some(done) = self.continue_get(header, read, &round.admission, context) {
                    bytes += self.add_reply(&mut message, done);
                }
            }
            set_position(&mut message, reader);
            self.rounds.put_back(round);
            if !message.replies.is_empty() {
                return Some(message);
            }
        }
        None
    }

    /// Begins new calls and collects finished ones, until the message is full or nothing is ready.
    fn poll_replies(&mut self, context: &mut Context<'_>) -> Result<v1::ExchangeResponse, Status> {
        // Most polls begin no call, and need neither an admission nor a reader.
        let (cache, admitted, mut reader) = (self.cache.clone(), OnceCell::new(), None);
        let (mut message, mut bytes) = (v1::ExchangeResponse::default(), 0);
        while bytes < MESSAGE_BYTES {
            // New calls come first, because polling the running ones costs as much as a Get.
            let done = if let Some(call) = self.next_call() {
                let admission = admitted.get_or_init(|| self.client.admission(&self.operations));
                self.begin(call, &cache, admission, &mut reader, context)
            } else if let Some(done) = self.done.pop_front() {
                Some(done)
            } else {
                self.commit_writes();
                if let Poll::Ready(Some(done)) = self.running.poll_next_unpin(context) {
                    self.done = done.into();
                } else if !self.poll_calls(context)? {
                    break;
                }
                None
            };
            if let Some(done) = done {
                bytes += self.add_reply(&mut message, done);
            }
        }
        self.commit_writes();
        if let Some(admission) = admitted.get()
            && self
                .rounds
                .start(&cache, admission, self.operations.clock())
        {
            context.waker().wake_by_ref();
        }
        if let Some(reader) = reader {
            set_position(&mut message, reader);
        }
        Ok(message)
    }

    /// Takes the next call, and prefetches the keys of several Gets at a time.
    #[inline]
    fn next_call(&mut self) -> Option<v1::ExchangeCall> {
        if self.prefetched == 0 && self.calls.len() > 1 {
            self.prefetched = self.calls.len().min(STAGED_KEYS);
            let calls = self.calls.as_slice()[..self.prefetched].iter();
            self.cache
                .hits()
                .prefetch(calls.filter_map(|call| match &call.call {
                    Some(Call::Get(get)) => Some(&get.key[..]),
                    _ => None,
                }));
        }
        self.prefetched = self.prefetched.saturating_sub(1);
        self.calls.next()
    }

    /// Takes the client's next message. Returns false if there is none.
    fn poll_calls(&mut self, context: &mut Context<'_>) -> Result<bool, Status> {
        if self.is_complete || self.in_flight >= IN_FLIGHT_MAX {
            return Ok(false);
        }
        let Poll::Ready(message) = self.messages.poll_next_unpin(context) else {
            return Ok(false);
        };
        match message.transpose().map_err(with_codec_reason)? {
            None => self.is_complete = true,
            Some(message) if message.calls.len() > EXCHANGE_CALLS_MAX => {
                let message =
                    format!("too many calls; send at most {EXCHANGE_CALLS_MAX} in one message");
                return Err(Error::field("calls", message).into());
            }
            Some(message) if message.listed_keys() > EXCHANGE_KEYS_MAX => {
                let message =
                    format!("too many keys; send at most {EXCHANGE_KEYS_MAX} in one message");
                return Err(Error::field("calls", message).into());
            }
            Some(message) if message.calls.is_empty() => self.is_pinged = true,
            Some(message) => {
                self.closing.note_call();
                self.calls = message.calls.into_iter();
            }
        }
        Ok(true)
    }

    /// Begins a call, and returns its reply if it needs no wait.
    #[inline]
    fn begin<'a>(
        &mut self,
        call: v1::ExchangeCall,
        cache: &'a Cache,
        admission: &'a Admission,
        reader: &mut Option<Reader<'a>>,
        context: &mut Context<'_>,
    ) -> Option<Done> {
        self.in_flight += 1;
        let v1::ExchangeCall {
            id,
            timeout_ms,
            traceparent,
            call,
            track,
            value_bytes_max,
        } = call;
        if track {
            self.tracking();
        }
        let header = |method: &'static Method| CallHeader {
            id,
            timeout: (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms.into())),
            trace: Trace::of_call(&traceparent, || {
                request::span(method.rpc().unwrap_or_default())
            }),
            terms: None,
        };
        let (mutation, reply): (_, WriteReply) = match call {
            Some(Call::Get(mut request)) => {
                // Cloned, so that one call's token does not affect the others.
                self.session.clone().merge_into(&mut request.token);
                let header = CallHeader {
                    terms: ReadTerms::of_get(&request, track, value_bytes_max),
                    ..header(Method::GET)
                };
                let reader = reader.get_or_insert_with(|| Reader::new(cache, admission));
                return match reader.get_into(
                    request,
                    &header.trace,
                    &mut self.space,
                    header.timeout,
                ) {
                    Ok(Read::Pending(get))
                        if get.read().is_some_and(PendingRead::needs_read_index) =>
                    {
                        self.rounds.push(header, get);
                        None
                    }
                    read => self.continue_get(header, read, admission, context),
                };
            }
            Some(Call::BatchGet(request)) => {
                let header = CallHeader {
                    terms: ReadTerms::of_batch(&request, track, value_bytes_max),
                    ..header(Method::BATCH_GET)
                };
                return self.run_batch_get(header, request, admission.clone(), context);
            }
            Some(Call::Sync(request)) => return Some(Done::new(id, self.sync(request))),
            Some(Call::Set(set)) => (Mutation::Set(set), |done| Reply::Set(response(done))),
            Some(Call::Touch(touch)) => {
                (Mutation::Touch(touch), |done| Reply::Touch(response(done)))
            }
            Some(Call::Delete(delete)) => (Mutation::Delete(delete), |done| {
                Reply::Delete(response(done))
            }),
            Some(Call::Invalidate(request)) => (Mutation::Invalidate(request), |done| {
                Reply::Invalidate(response(done))
            }),
            None => {
                let message = "missing, or of a type that Exchange does not support";
                return Some(Done::new(
                    id,
                    Err(Error::field("call", message).not_applied()),
                ));
            }
        };
        let begun = self.begin_write(header(mutation.method()), mutation, reply, admission);
        begun.err().map(|error| Done::new(id, Err(error)))
    }

    /// Returns the reply to a Get, or lets the Get wait beside the other calls.
    #[inline]
    fn continue_get(
        &mut self,
        header: CallHeader,
        read: Result<Read, Error>,
        admission: &Admission,
        context: &mut Context<'_>,
    ) -> Option<Done> {
        match read {
            Ok(Read::Ready(answer)) => Some(Done {
                terms: header.terms,
                ..Done::new(header.id, Ok(Reply::Answer(answer)))
            }),
            Ok(Read::Pending(get)) => self.run_get(header, get, admission.clone(), context),
            Err(error) => Some(Done::new(header.id, Err(error))),
        }
    }

    fn run_get(
        &mut self,
        header: CallHeader,
        get: Box<PendingGet>,
        admission: Admission,
        context: &mut Context<'_>,
    ) -> Option<Done> {
        let cache = self.cache.clone();
        let timeout = header.timeout;
        self.has_routed |= get.is_remote();
        let read = async move {
            let (response, operation) = get.run(&cache, admission, timeout).await?;
            Ok((Reply::Get(Box::new(response)), operation))
        };
        self.run_read(header, read, context)
    }

    fn run_batch_get(
        &mut self,
        header: CallHeader,
        mut request: v1::BatchGetRequest,
        admission: Admission,
        context: &mut Context<'_>,
    ) -> Option<Done> {
        let cache = self.cache.clone();
        let timeout = header.timeout;
        self.session.clone().merge_into(&mut request.token);
        self.has_routed |= cache.router().routes_whole(&request.keys);
        let read = async move {
            let (response, operation) =
                admit_batch_get(&cache, admission, &request, timeout).await?;
            Ok((Reply::BatchGet(response), operation))
        };
        self.run_read(header, read, context)
    }

    /// Returns the reply of a read that needs no wait after all, or lets it wait beside the other calls.
    fn run_read(
        &mut self,
        header: CallHeader,
        read: impl Future<Output = Result<(Reply, Arc<Operation>), Error>> + Send + 'static,
        context: &mut Context<'_>,
    ) -> Option<Done> {
        let CallHeader {
            id, trace, terms, ..
        } = header;
        let run = async move {
            vec![match read.await {
                Ok((reply, operation)) => Done {
                    operation: Some(operation),
                    terms,
                    ..Done::new(id, Ok(reply))
                },
                Err(error) => Done::new(id, Err(error)),
            }]
        };
        let mut run = trace.within(run).boxed();
        // A large value that is ready fills this message, which holds back the calls behind it.
        match run.as_mut().poll(context) {
            Poll::Ready(mut done) => done.pop(),
            Poll::Pending => {
                self.running.push(run);
                None
            }
        }
    }

    fn sync(&mut self, request: v1::SyncRequest) -> Result<Reply, Error> {
        if request.read_keys.len() > BATCH_KEYS_MAX {
            let message = format!("too many keys; send at most {BATCH_KEYS_MAX}");
            return Err(Error::field("read_keys", message));
        }
        self.tracking().count_reads(request.read_keys);
        Ok(Reply::Sync(v1::SyncResponse {}))
    }

    /// Returns the stream's tracking, and starts it if necessary.
    fn tracking(&mut self) -> &mut StreamTracking {
        self.tracking.get_or_insert_with(|| {
            // The client may no longer be allowed to read the keys that it keeps.
            self.closing
                .close_on(self.stream.call().until_access_changes());
            Box::new(StreamTracking::new(self.cache.tracker().subscribe()))
        })
    }

    /// Adds the holders to a message with a read. The text is renewed a few times a second, and each is
    /// sent once.
    fn announce_holders(&mut self, message: &mut v1::ExchangeResponse) {
        let mut replies = message.replies.iter_mut().flat_map(|it| &mut it.reply);
        let is_read = |reply: &&mut Reply| {
            matches!(reply, Reply::Get(_) | Reply::Answer(_) | Reply::BatchGet(_))
        };
        let Some(reply) = replies.find(is_read) else {
            return;
        };
        self.has_routed = false;
        if let Some(text) = self.cache.leaders().encoded()
            && !self.announced.iter().any(|it| Arc::ptr_eq(it, &text))
        {
            // Clients take the holders only from a full response.
            if let Reply::Answer(answer) = reply {
                *reply = Reply::Get(Box::new(v1::GetResponse {
                    answer: Some(std::mem::take(answer)),
                    replica: message.replica.clone(),
                    token: message.token.clone(),
                    lease: None,
                }));
            }
            message.shard_leaders = text.to_string();
            self.announced = Some(text);
        }
    }

    fn begin_write(
        &mut self,
        header: CallHeader,
        mutation: Mutation,
        reply: WriteReply,
        admission: &Admission,
    ) -> Result<(), Error> {
        let CallHeader {
            id, timeout, trace, ..
        } = header;
        trace.enter(|| admission.accept(mutation.method(), &mutation))?;
        // A batch runs in one span, so a write with a recorded trace is a batch of one.
        let shard = self
            .cache
            .writes()
            .batching_shard(&mutation)
            .filter(|_| trace.span().is_none());
        let Some(shard) = shard else {
            let mut alone = Writes::with_capacity(1);
            trace.enter(|| alone.batch.push(admission, mutation, timeout))?;
            alone.replies.push((id, reply));
            self.running
                .push(trace.within(alone.commit(self.cache.clone())).boxed());
            return Ok(());
        };
        // The rest of the message is likely to be writes too, spread over the shards.
        let expected = 1 + self.calls.len() / (1 + self.writes.len());
        let (_, writes) = match self.writes.iter().position(|(of, _)| *of == shard) {
            Some(known) => &mut self.writes[known],
            None => self
                .writes
                .push_mut((shard, Writes::with_capacity(expected))),
        };
        if !writes.batch.has_room(&mutation, timeout) {
            let full = std::mem::replace(writes, Writes::with_capacity(expected));
            self.running.push(full.commit(self.cache.clone()).boxed());
        }
        writes.batch.push(admission, mutation, timeout)?;
        writes.replies.push((id, reply));
        Ok(())
    }

    fn commit_writes(&mut self) {
        for (_, writes) in self.writes.drain(..) {
            self.running.push(writes.commit(self.cache.clone()).boxed());
        }
    }

    /// Adds a reply to a message, and returns its approximate size.
    #[inline]
    fn add_reply(&mut self, message: &mut v1::ExchangeResponse, mut done: Done) -> usize {
        let mut value_bytes = done.reply.reply.as_ref().map_or(0, value_bytes);
        if let Some((terms, reply)) = done.terms.zip(done.reply.reply.as_mut()) {
            if terms.declines(&self.cache, reply, value_bytes) {
                *reply = Reply::Large(std::mem::take(&mut value_bytes) as u64);
            } else if let Some(keys) = terms.into_tracked_keys() {
                self.tracking().add_read(message.replies.len(), keys);
            }
        }
        if value_bytes > SMALL_VALUE_BYTES {
            self.buffered.extend(done.operation);
        }
        if message.replies.is_empty() {
            message
                .replies
                .reserve(1 + self.calls.len() + self.done.len());
        }
        let results = match &done.reply.reply {
            Some(Reply::BatchGet(batch)) => batch.results.len(),
            _ => 1,
        };
        message.replies.push(done.reply);
        self.in_flight -= 1;
        results * REPLY_BYTES + value_bytes
    }
}

impl Stream for Exchange {
    type Item = Result<v1::ExchangeResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        // The transport has taken the previous message.
        self.buffered.clear();
        self.space = ReplySpace::default();
        let mut message = match self.poll_confirmed(context) {
            Some(message) => message,
            None => self.poll_replies(context)?,
        };
        if self.has_routed || self.cache.router().has_lagging_holder() {
            self.announce_holders(&mut message);
        }
        let is_idle = self.in_flight == 0;
        message.closing = self.closing.poll(context, is_idle);
        if std::mem::take(&mut self.is_pinged) {
            message.version = VERSION;
        }
        let is_closing = self.closing.is_announced();
        let tracking = self.tracking.as_mut();
        if message.version > 0
            || message.closing
            || !message.replies.is_empty()
            || tracking.is_some_and(|tracking| tracking.poll_invalidations(context).is_ready())
        {
            if let Some(tracking) = &mut self.tracking {
                tracking.complete(&mut message, is_closing);
            }
            return Poll::Ready(Some(Ok(message)));
        }
        if !is_idle || !self.is_complete && self.closing.poll_abandoned(context).is_pending() {
            return Poll::Pending;
        }
        self.stream.ended(Code::Ok, "");
        Poll::Ready(None)
    }
}

impl Writes {
    fn with_capacity(writes: usize) -> Self {
        let mut batch = WriteBatch::new(WriteOrder::Any);
        batch.reserve(writes);
        Self {
            batch,
            replies: Vec::with_capacity(writes),
        }
    }

    async fn commit(self, cache: Arc<Cache>) -> Vec<Done> {
        let results = self
            .replies
            .into_iter()
            .zip(self.batch.commit(&cache).await);
        let done = results.map(|((id, reply), result)| Done::of_write(id, result, reply));
        done.collect()
    }
}

impl Done {
    #[inline]
    fn new(id: u64, reply: Result<Reply, Error>) -> Self {
        let reply = v1::ExchangeReply {
            id,
            reply: Some(reply.unwrap_or_else(|error| Reply::Error(error.into()))),
            leader: String::new(),
            keep_ms: Vec::new(),
        };
        Self {
            reply,
            operation: None,
            terms: None,
        }
    }

    fn of_write(id: u64, mut result: Result<WriteResult, Error>, reply: WriteReply) -> Self {
        let leader = result
            .as_mut()
            .ok()
            .and_then(|written| written.leader.take());
        let mut done = Self::new(id, result.map(reply));
        done.reply.leader = leader.unwrap_or_default();
        done
    }
}

fn response<T>(written: WriteResult) -> T
where
    Acknowledged<T>: From<WriteResult>,
{
    Acknowledged::from(written).response
}

fn set_position(message: &mut v1::ExchangeResponse, reader: Reader<'_>) {
    if let Some((replica, token)) = reader.position() {
        (message.replica, message.token) = (Some(replica), token);
    }
}
