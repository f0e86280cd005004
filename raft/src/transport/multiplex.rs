//! Multiplexes calls over one bidirectional stream to a peer. Calls that are queued together share a
//! message, and responses are matched by ID in any order.
//!
//! Nothing is ever resent. A queued call is claimed once, under the lock: by the transport, or by a
//! caller that [withdraws](PeerStream::withdraw) it. Only a refused or withdrawn call is certain not to
//! reach the peer.

use std::{
    collections::VecDeque,
    fmt::Display,
    mem,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use futures::{Stream, StreamExt as _};
use holdfast_proto::peer::{FetchQuestion, KeyCall};
use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;
use tokio::sync::oneshot;
use tonic::Status;

use super::CallError;
use crate::runtime::{HashMap, clock::Deadline};

/// How long a stream takes new calls. A stream is not told that its connection is draining, as a
/// plaintext one is once TLS is required, so it must be replaced before the connection is cut five
/// seconds later.
pub(crate) const STREAM_AGE: Duration = Duration::from_secs(2);

/// A kind of call, with the bounds of its streams.
pub trait StreamCall {
    /// The calls that may wait for the transport. Further ones are refused.
    const UNSENT_MAX: usize;
    const MESSAGE_CALLS: usize;
    /// A message of this size is sent even if more calls are waiting.
    const MESSAGE_BYTES: usize;
    /// Whether calls are sent before the peer has accepted the stream.
    const IS_EAGER: bool;

    fn set_id(&mut self, id: u64);
    /// Returns the bytes that count towards [`Self::MESSAGE_BYTES`].
    fn size(&self) -> usize;
}

/// The calling end of a stream of calls `C`. Each unanswered call has a waiter `W`.
pub struct PeerStream<C, W>(Mutex<StreamState<C, W>>);

/// The contents of one message.
pub struct CallBatch<C> {
    pub calls: Vec<C>,
    /// The IDs of the calls that the peer should stop serving.
    pub cancelled: Vec<u64>,
}

struct StreamState<C, W> {
    /// The ID of the last call that the transport has taken. `unsent` continues from there.
    last_taken: u64,
    /// `None` is a withdrawn call.
    unsent: VecDeque<Option<C>>,
    cancelled: Vec<u64>,
    waiters: HashMap<u64, W>,
    /// Wakes the transport when there is something to send.
    transport: Option<Waker>,
    is_accepted: bool,
    /// The stream takes no more calls.
    is_closed: bool,
    /// Why the stream ended.
    failure: String,
}

impl<C: StreamCall, W> PeerStream<C, W> {
    /// Returns true if the peer has accepted the stream, and it still takes calls.
    pub fn is_open(&self) -> bool {
        let state = self.0.lock();
        state.is_accepted && !state.is_closed
    }

    pub fn is_closed(&self) -> bool {
        self.0.lock().is_closed
    }

    /// Queues a call and returns its ID. Returns the call instead if the stream is closed or full.
    pub fn push(&self, mut call: C, waiter: W) -> Result<u64, C> {
        let mut state = self.0.lock();
        if state.is_closed || state.unsent.len() >= C::UNSENT_MAX {
            return Err(call);
        }
        let id = state.last_taken + state.unsent.len() as u64 + 1;
        call.set_id(id);
        state.waiters.insert(id, waiter);
        state.unsent.push_back(Some(call));
        wake_transport(state);
        Ok(id)
    }

    /// Takes a call back, also after the stream has ended. Returns false if it may have been sent.
    pub fn withdraw(&self, id: u64) -> bool {
        let mut state = self.0.lock();
        let Some(position) = id.checked_sub(state.last_taken + 1) else {
            return false;
        };
        if let Some(call) = state.unsent.get_mut(position as usize) {
            *call = None;
        }
        state.waiters.remove(&id);
        true
    }

    /// Removes the waiter of an unanswered call, and tells the peer to stop serving it.
    pub fn cancel(&self, id: u64) -> Option<W> {
        let mut state = self.0.lock();
        let waiter = state.waiters.remove(&id)?;
        state.cancelled.push(id);
        wake_transport(state);
        Some(waiter)
    }

    /// Reads the waiter of an unanswered call. `read` must not use the stream.
    pub fn with_waiter<T>(&self, id: u64, read: impl FnOnce(&W) -> T) -> Option<T> {
        self.0.lock().waiters.get(&id).map(read)
    }

    /// Removes the waiter of a call that has been answered.
    pub fn take_waiter(&self, id: u64) -> Option<W> {
        self.0.lock().waiters.remove(&id)
    }

    /// Returns the outgoing messages, for the transport. They end when the stream is closed.
    pub fn batches(self: Arc<Self>) -> impl Stream<Item = CallBatch<C>> {
        futures::stream::poll_fn(move |context| self.0.lock().poll_batch(context))
    }

    /// Awaits the RPC that carries [`Self::batches`], and passes each response to `receive`. The
    /// stream [ends](Self::end) when this returns or is dropped.
    pub async fn run<R, S, E>(
        &self,
        open: impl Future<Output = Result<S, E>>,
        mut receive: impl FnMut(R),
    ) -> Result<(), E>
    where
        S: Stream<Item = Result<R, Status>> + Unpin,
        E: From<Status> + Display,
    {
        let _end = EndOnDrop(self);
        let result: Result<(), E> = async {
            let mut responses = open.await?;
            self.accept();
            while let Some(response) = responses.next().await {
                receive(response?);
            }
            Ok(())
        }
        .await;
        self.0.lock().failure = match &result {
            Ok(()) => "the peer ended the stream".to_owned(),
            Err(error) => error.to_string(),
        };
        result
    }

    /// Closes the stream, and drops its unsent calls and all waiters.
    pub fn end(&self) {
        let mut state = self.0.lock();
        state.is_closed = true;
        (state.unsent, state.cancelled, state.waiters) = Default::default();
        wake_transport(state);
    }

    fn accept(&self) {
        let mut state = self.0.lock();
        state.is_accepted = true;
        wake_transport(state);
    }
}

/// For calls that have exactly one reply.
impl<C: StreamCall, R> PeerStream<C, oneshot::Sender<R>> {
    /// Like [`Self::push`], and also returns the receiver for [`Self::reply`].
    pub fn call(&self, call: C) -> Result<(u64, oneshot::Receiver<R>), C> {
        let (sender, receiver) = oneshot::channel();
        Ok((self.push(call, sender)?, receiver))
    }

    /// Waits for a call's reply. After an error, the call may have been sent or still be queued.
    pub async fn reply(
        &self,
        receiver: oneshot::Receiver<R>,
        deadline: &Deadline,
    ) -> Result<R, CallError> {
        match deadline.limit(receiver).await {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(_)) => Err(CallError::Lost(self.0.lock().failure.clone())),
            Err(_) => Err(CallError::Timeout),
        }
    }

    /// Passes each reply to the caller with its ID.
    pub fn deliver(&self, replies: impl IntoIterator<Item = (u64, R)>) {
        let mut state = self.0.lock();
        for (id, reply) in replies {
            if let Some(sender) = state.waiters.remove(&id) {
                // The caller may have gone.
                let _ = sender.send(reply);
            }
        }
    }

    /// Closes the stream when it is due for replacement, and resolves once it has no caller left. The
    /// calls that it took are still sent and answered.
    pub async fn retire(&self) {
        loop {
            tokio::time::sleep(STREAM_AGE).await;
            if !self.close() {
                return;
            }
        }
    }

    /// Refuses further calls. Returns whether a caller still waits.
    fn close(&self) -> bool {
        let mut state = self.0.lock();
        state.is_closed = true;
        state.waiters.retain(|_, sender| !sender.is_closed());
        let has_callers = !state.waiters.is_empty();
        wake_transport(state);
        has_callers
    }
}

impl<C, W> Default for PeerStream<C, W> {
    fn default() -> Self {
        Self(Mutex::new(StreamState {
            last_taken: 0,
            unsent: VecDeque::new(),
            cancelled: Vec::new(),
            waiters: HashMap::default(),
            transport: None,
            is_accepted: false,
            is_closed: false,
            failure: String::new(),
        }))
    }
}

impl StreamCall for KeyCall {
    const UNSENT_MAX: usize = 32_768;
    const MESSAGE_CALLS: usize = usize::MAX;
    const MESSAGE_BYTES: usize = 64 << 10;
    const IS_EAGER: bool = true;

    #[inline]
    fn set_id(&mut self, id: u64) {
        self.id = id;
    }

    #[inline]
    fn size(&self) -> usize {
        self.encoded_len()
    }
}

impl StreamCall for FetchQuestion {
    /// The caller bounds its unanswered requests instead.
    const UNSENT_MAX: usize = usize::MAX;
    const MESSAGE_CALLS: usize = 500;
    const MESSAGE_BYTES: usize = 1 << 20;
    const IS_EAGER: bool = false;

    fn set_id(&mut self, id: u64) {
        self.id = id;
    }

    fn size(&self) -> usize {
        self.proxy_request.len()
    }
}

impl<C: StreamCall, W> StreamState<C, W> {
    fn poll_batch(&mut self, context: &Context<'_>) -> Poll<Option<CallBatch<C>>> {
        let is_empty = self.unsent.is_empty() && self.cancelled.is_empty();
        if is_empty || !(self.is_accepted || C::IS_EAGER) {
            if self.is_closed {
                return Poll::Ready(None);
            }
            self.transport = Some(context.waker().clone());
            return Poll::Pending;
        }
        let (mut count, mut bytes) = (0, 0);
        for call in self.unsent.iter().take(C::MESSAGE_CALLS) {
            count += 1;
            bytes += call.as_ref().map_or(0, C::size);
            if bytes >= C::MESSAGE_BYTES {
                break;
            }
        }
        self.last_taken += count as u64;
        let mut calls = Vec::with_capacity(count);
        calls.extend(self.unsent.drain(..count).flatten());
        // A cancellation must not overtake a call that is still unsent.
        let cancelled = if self.unsent.is_empty() {
            mem::take(&mut self.cancelled)
        } else {
            Vec::new()
        };
        Poll::Ready(Some(CallBatch { calls, cancelled }))
    }
}

struct EndOnDrop<'s, C: StreamCall, W>(&'s PeerStream<C, W>);

impl<C: StreamCall, W> Drop for EndOnDrop<'_, C, W> {
    fn drop(&mut self) {
        self.0.end();
    }
}

/// Unlocks first, because the transport takes the lock as soon as it wakes.
fn wake_transport<C, W>(mut state: MutexGuard<'_, StreamState<C, W>>) {
    let transport = state.transport.take();
    drop(state);
    if let Some(transport) = transport {
        transport.wake();
    }
}

#[cfg(test)]
mod tests {
    use futures::{future::ready, stream};
    use holdfast_proto::peer::key_call::Request;

    use super::*;
    use crate::Clock;

    type Relay = PeerStream<KeyCall, oneshot::Sender<()>>;

    fn call(stream: &Relay, bytes: usize) -> Option<(u64, oneshot::Receiver<()>)> {
        let call = KeyCall {
            request: Some(Request::Lease(vec![b'k'; bytes].into())),
            ..KeyCall::default()
        };
        stream.call(call).ok()
    }

    fn next<C: StreamCall, W>(stream: &PeerStream<C, W>) -> Poll<Option<CallBatch<C>>> {
        let context = Context::from_waker(Waker::noop());
        stream.0.lock().poll_batch(&context)
    }

    fn next_ids(stream: &Relay) -> Poll<Option<Vec<u64>>> {
        let ids = |batch: CallBatch<KeyCall>| batch.calls.iter().map(|call| call.id).collect();
        next(stream).map(|batch| batch.map(ids))
    }

    #[test]
    fn calls_share_a_message_until_it_is_full() {
        let stream = Relay::default();
        for bytes in [1, KeyCall::MESSAGE_BYTES, 1] {
            call(&stream, bytes).unwrap();
        }
        assert_eq!(next_ids(&stream), Poll::Ready(Some(vec![1, 2])));
        assert_eq!(next_ids(&stream), Poll::Ready(Some(vec![3])));
        assert_eq!(next_ids(&stream), Poll::Pending);
    }

    #[test]
    fn closed_stream_sends_only_the_calls_that_it_took() {
        let stream = Relay::default();
        let caller = call(&stream, 1).unwrap();
        assert!(stream.close() && call(&stream, 1).is_none());
        assert_eq!(next_ids(&stream), Poll::Ready(Some(vec![1])));
        assert_eq!(next_ids(&stream), Poll::Ready(None));
        drop(caller);
        assert!(!stream.close());
    }

    #[test]
    fn unsent_calls_are_bounded() {
        let stream = Relay::default();
        let taken = (0..=KeyCall::UNSENT_MAX).filter_map(|_| call(&stream, 1));
        assert_eq!(taken.count(), KeyCall::UNSENT_MAX);
    }

    #[test]
    fn call_is_either_sent_or_withdrawn() {
        let stream = Relay::default();
        let push = || call(&stream, 1).unwrap().0;
        let (withdrawn, sent) = (push(), push());
        assert!(stream.withdraw(withdrawn));
        assert_eq!(next_ids(&stream), Poll::Ready(Some(vec![sent])));
        let unsent = push();
        assert!(!stream.withdraw(sent));
        stream.end();
        assert!(!stream.withdraw(sent) && stream.withdraw(unsent));
        assert_eq!(next_ids(&stream), Poll::Ready(None));
    }

    #[test]
    fn fetches_wait_for_acceptance_and_precede_their_cancellation() {
        let stream = PeerStream::<FetchQuestion, ()>::default();
        let push = |_| stream.push(FetchQuestion::default(), ()).unwrap();
        let ids: Vec<u64> = (0..=FetchQuestion::MESSAGE_CALLS).map(push).collect();
        assert!(stream.cancel(ids[500]).is_some() && next(&stream).is_pending());
        stream.accept();
        for expected in [(500, vec![]), (1, vec![ids[500]])] {
            let Poll::Ready(Some(batch)) = next(&stream) else {
                panic!("no message for {expected:?}");
            };
            assert_eq!((batch.calls.len(), batch.cancelled), expected);
        }
    }

    #[tokio::test]
    async fn failure_reaches_only_the_unanswered_callers() {
        let stream = Relay::default();
        let [(_, unanswered), (id, answered)] = [1, 1].map(|bytes| call(&stream, bytes).unwrap());
        let responses = stream::iter([Ok(id), Err(Status::internal("broken"))]);
        let open = ready(Ok::<_, CallError>(responses));
        let result = stream.run(open, |id| stream.deliver([(id, ())])).await;
        assert!(result.is_err() && stream.is_closed());
        let deadline = Clock::system().deadline(STREAM_AGE);
        assert!(stream.reply(answered, &deadline).await.is_ok());
        let lost = stream.reply(unanswered, &deadline).await;
        assert!(matches!(lost, Err(CallError::Lost(why)) if why.contains("broken")));
    }
}
