//! The streams that carry this node's calls to the holders, one for each. Calls that are made together
//! share a message, and replies are matched by ID in any order.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use holdfast_proto::peer::{KeyCall, KeyReply, RelayRequest};
use holdfast_raft::{CallError, Deadline, Peers, Replicas, task};
use parking_lot::{Mutex, RwLock};
use prost::Message as _;
use tokio::sync::oneshot;

use crate::policy::millis;

/// How long a stream takes new calls. A stream is not told that its connection is draining, so it
/// must be replaced before the connection is cut five seconds later.
const STREAM_AGE: Duration = Duration::from_secs(2);
/// The calls that may wait for the transport. Further ones go to another holder.
const UNSENT_MAX: usize = 32_768;
/// A message of this size is sent even if more calls are waiting.
const MESSAGE_BYTES: usize = 64 << 10;

#[derive(Default)]
pub(in crate::cache) struct HolderStreams(RwLock<HashMap<u64, Arc<HolderStream>>>);

#[derive(Default)]
struct HolderStream(Mutex<StreamState>);

#[derive(Default)]
struct StreamState {
    next_id: u64,
    unsent: VecDeque<KeyCall>,
    waiting: HashMap<u64, oneshot::Sender<KeyReply>>,
    /// Wakes the transport when there is something to send.
    transport: Option<Waker>,
    /// The stream takes no more calls, and ends once those that it took are answered.
    is_closed: bool,
    /// Why the stream ended.
    failure: String,
}

impl HolderStreams {
    pub(in crate::cache) async fn call(
        &self,
        replicas: &Replicas,
        holder: u64,
        mut call: KeyCall,
        deadline: &Deadline,
    ) -> Result<KeyReply, CallError> {
        call.timeout_ms = millis(deadline.left());
        let (sender, reply) = oneshot::channel();
        let known = self.0.read().get(&holder).cloned();
        let mut stream = known.map_or_else(|| self.open(replicas, holder), Ok)?;
        let mut unsent = Some((call, sender));
        stream.push(&mut unsent);
        if unsent.is_some() {
            stream = self.open(replicas, holder)?;
            stream.push(&mut unsent);
        }
        if unsent.is_some() {
            let why = "the stream to the holder is full or has failed";
            return Err(CallError::NeverSent(why.to_owned()));
        }
        match deadline.limit(reply).await {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(_)) => Err(CallError::Lost(stream.0.lock().failure.clone())),
            Err(_) => Err(CallError::Timeout),
        }
    }

    /// Returns the holder's stream, after replacing it if it is closed.
    fn open(&self, replicas: &Replicas, holder: u64) -> Result<Arc<HolderStream>, CallError> {
        let no_cluster = || CallError::NeverSent("this node belongs to no cluster".to_owned());
        let peers = replicas.peers().ok_or_else(no_cluster)?;
        let mut streams = self.0.write();
        streams.retain(|_, stream| !stream.0.lock().is_closed);
        let stream = streams.entry(holder).or_insert_with(|| {
            let stream = Arc::<HolderStream>::default();
            task::spawn(stream.clone().run(peers, holder));
            stream
        });
        Ok(stream.clone())
    }
}

impl HolderStream {
    /// Takes the call, unless the stream is closed or full.
    fn push(&self, unsent: &mut Option<(KeyCall, oneshot::Sender<KeyReply>)>) {
        let mut state = self.0.lock();
        let has_room = !state.is_closed && state.unsent.len() < UNSENT_MAX;
        let Some((mut call, sender)) = unsent.take_if(|_| has_room) else {
            return;
        };
        call.id = state.next_id;
        state.next_id += 1;
        state.waiting.insert(call.id, sender);
        state.unsent.push_back(call);
        let transport = state.transport.take();
        drop(state);
        if let Some(transport) = transport {
            transport.wake();
        }
    }

    /// Ends when the stream fails, or is closed and has no caller left.
    async fn run(self: Arc<Self>, peers: Arc<Peers>, holder: u64) {
        let abandoned = async {
            loop {
                tokio::time::sleep(STREAM_AGE).await;
                let mut state = self.0.lock();
                state.close();
                state.waiting.retain(|_, sender| !sender.is_closed());
                if state.waiting.is_empty() {
                    return;
                }
            }
        };
        let result = tokio::select! {
            result = self.clone().read_replies(peers, holder) => result,
            () = abandoned => Ok(()),
        };
        let mut state = self.0.lock();
        state.close();
        state.failure = match result {
            Ok(()) => "the holder ended the stream".to_owned(),
            Err(error) => error.to_string(),
        };
        (state.unsent, state.waiting) = Default::default();
    }

    async fn read_replies(
        self: Arc<Self>,
        peers: Arc<Peers>,
        holder: u64,
    ) -> Result<(), CallError> {
        let (stream, sender) = (self.clone(), peers.clone());
        let messages = futures::stream::poll_fn(move |context| {
            let message = |calls| RelayRequest {
                header: Some(sender.header(holder, 0)),
                calls,
            };
            let calls = stream.0.lock().poll_unsent(context);
            calls.map(|calls| calls.map(message))
        });
        let mut replies = peers.open_relay(holder, messages).await?;
        while let Some(message) = replies.message().await? {
            let mut state = self.0.lock();
            for reply in message.replies {
                if let Some(sender) = state.waiting.remove(&reply.id) {
                    // The caller may have gone.
                    let _ = sender.send(reply);
                }
            }
        }
        Ok(())
    }
}

impl StreamState {
    fn close(&mut self) {
        self.is_closed = true;
        if let Some(transport) = self.transport.take() {
            transport.wake();
        }
    }

    /// Returns the calls of the next message, or `None` after the last.
    fn poll_unsent(&mut self, context: &Context<'_>) -> Poll<Option<Vec<KeyCall>>> {
        let mut bytes = 0;
        let fitting = self.unsent.iter().take_while(|call| {
            let has_room = bytes < MESSAGE_BYTES;
            bytes += call.encoded_len();
            has_room
        });
        match fitting.count() {
            0 if self.is_closed => Poll::Ready(None),
            0 => {
                self.transport = Some(context.waker().clone());
                Poll::Pending
            }
            count => Poll::Ready(Some(self.unsent.drain(..count).collect())),
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::peer::key_call::Request;

    use super::*;

    fn push(stream: &HolderStream, bytes: usize) -> bool {
        let call = KeyCall {
            request: Some(Request::Lease(vec![b'k'; bytes].into())),
            ..KeyCall::default()
        };
        let mut unsent = Some((call, oneshot::channel().0));
        stream.push(&mut unsent);
        unsent.is_none()
    }

    fn next_ids(stream: &HolderStream) -> Poll<Option<Vec<u64>>> {
        let ids = |calls: Vec<KeyCall>| calls.iter().map(|call| call.id).collect();
        let context = Context::from_waker(Waker::noop());
        let calls = stream.0.lock().poll_unsent(&context);
        calls.map(|calls| calls.map(ids))
    }

    #[test]
    fn calls_share_a_message_until_it_is_full() {
        let stream = HolderStream::default();
        assert!(push(&stream, 1) && push(&stream, MESSAGE_BYTES) && push(&stream, 1));
        assert_eq!(next_ids(&stream), Poll::Ready(Some(vec![0, 1])));
        assert_eq!(next_ids(&stream), Poll::Ready(Some(vec![2])));
        assert_eq!(next_ids(&stream), Poll::Pending);
    }

    #[test]
    fn closed_stream_sends_only_the_calls_that_it_took() {
        let stream = HolderStream::default();
        assert!(push(&stream, 1));
        stream.0.lock().close();
        assert!(!push(&stream, 1));
        assert_eq!(next_ids(&stream), Poll::Ready(Some(vec![0])));
        assert_eq!(next_ids(&stream), Poll::Ready(None));
    }

    #[test]
    fn unsent_calls_are_bounded() {
        let stream = HolderStream::default();
        let taken = (0..=UNSENT_MAX).filter(|_| push(&stream, 1)).count();
        assert_eq!(taken, UNSENT_MAX);
    }
}
