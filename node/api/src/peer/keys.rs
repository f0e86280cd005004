//! Serves the calls for keys that nodes without a replica relay to this one.
//!
//! Hits are answered as their message arrives. A call that waits runs in a task of its own, under this
//! node's limits on reads, so it delays no other. The stream reads calls only while it is polled for
//! replies, so a sender that does not read is not read from.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{
    FutureExt as _, Stream, StreamExt as _, future::BoxFuture, stream::FuturesUnordered,
};
use holdfast_cache::{
    Cache, ReadBatch,
    operations::relayed::{CallProgress, PendingCall, error_reply},
};
use holdfast_error::Error;
use holdfast_proto::{
    limits::PEER_MESSAGE_BYTES_MAX,
    peer::{
        KeyCall, KeyReply, RelayRequest, RelayResponse,
        key_service_server::{KeyService, KeyServiceServer},
    },
};
use holdfast_raft::{Peers, Replicas, task};
use holdfast_request::Operations;
use prost::Message as _;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status, Streaming};

/// A message of this size is sent even if more replies are ready.
const MESSAGE_BYTES: usize = 64 << 10;
/// The largest reply that fits into a message behind others.
const REPLY_BYTES_MAX: usize = PEER_MESSAGE_BYTES_MAX - MESSAGE_BYTES - (16 << 10);

pub struct KeyServer {
    replicas: Arc<Replicas>,
    cache: Arc<Cache>,
    operations: Arc<Operations>,
}

/// The holder's end of one stream.
pub struct RelayStream {
    cache: Arc<Cache>,
    operations: Arc<Operations>,
    peers: Arc<Peers>,
    /// `None` once the sender has closed its side.
    messages: Option<Streaming<RelayRequest>>,
    /// The calls of the latest message that have not begun.
    calls: std::vec::IntoIter<KeyCall>,
    running: FuturesUnordered<AbortOnDropHandle<KeyReply>>,
    stopping: BoxFuture<'static, ()>,
}

/// Builds the service for the peer listener.
pub fn key_service(
    replicas: Arc<Replicas>,
    cache: Arc<Cache>,
    operations: Arc<Operations>,
) -> KeyServiceServer<KeyServer> {
    let server = KeyServer {
        replicas,
        cache,
        operations,
    };
    KeyServiceServer::new(server)
        .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX)
}

holdfast_proto::serve! {
    impl KeyService for KeyServer {
        type RelayStream = RelayStream;

        fn relay(Streaming<RelayRequest>) -> RelayStream;
    }
}

impl KeyServer {
    async fn relay(
        &self,
        request: Request<Streaming<RelayRequest>>,
    ) -> Result<Response<RelayStream>, Status> {
        let no_cluster = || Status::unavailable("this node does not belong to a cluster yet");
        Ok(Response::new(RelayStream {
            cache: self.cache.clone(),
            operations: self.operations.clone(),
            peers: self.replicas.peers().ok_or_else(no_cluster)?,
            messages: Some(request.into_inner()),
            calls: Vec::new().into_iter(),
            running: FuturesUnordered::new(),
            stopping: self.cache.stopping().clone().cancelled_owned().boxed(),
        }))
    }
}

impl RelayStream {
    /// Begins new calls and collects finished ones, until the message is full or nothing is ready.
    fn poll_replies(&mut self, context: &mut Context<'_>) -> Result<Vec<KeyReply>, Status> {
        let (mut replies, mut bytes, mut batch) = (Vec::new(), 0, None::<ReadBatch>);
        while bytes < MESSAGE_BYTES {
            let reply = if let Some(call) = self.calls.next() {
                let batch = batch.get_or_insert_with(|| self.cache.reads().session_batch());
                match self.cache.begin_relayed(batch, call) {
                    CallProgress::Ready(reply) => Some(reply),
                    CallProgress::Pending(pending) => self.start(pending),
                }
            } else if let Poll::Ready(Some(ended)) = self.running.poll_next_unpin(context) {
                Some(ended.map_err(|_| Status::internal("a relayed call failed"))?)
            } else if self.poll_calls(context)? {
                None
            } else {
                break;
            };
            if let Some(mut reply) = reply {
                let size = reply.encoded_len();
                if size > REPLY_BYTES_MAX {
                    let message = "the values are too large to relay; request fewer keys";
                    reply = error_reply(reply.id, Error::too_large("keys", message));
                }
                bytes += size;
                replies.push(reply);
            }
        }
        Ok(replies)
    }

    /// Takes the sender's next message. Returns false if there is none.
    fn poll_calls(&mut self, context: &mut Context<'_>) -> Result<bool, Status> {
        let polled = self.messages.as_mut().map(|it| it.poll_next_unpin(context));
        let Some(Poll::Ready(message)) = polled else {
            return Ok(false);
        };
        match message.transpose()? {
            Some(message) => {
                self.peers.check(message.header.as_ref())?;
                self.calls = message.calls.into_iter();
            }
            None => self.messages = None,
        }
        Ok(true)
    }

    /// Returns the reply if the call ends without a wait.
    fn start(&mut self, pending: Box<PendingCall>) -> Option<KeyReply> {
        let (id, timeout) = (
            pending.call.id,
            Duration::from_millis(pending.call.timeout_ms),
        );
        let operation = match self.operations.begin_relayed(timeout) {
            Ok(operation) => operation,
            Err(error) => return Some(error_reply(id, error)),
        };
        let cache = self.cache.clone();
        let mut run = Box::pin(async move {
            let reply = cache.finish_relayed(*pending, operation.call().clone());
            let reply = operation.wait(reply.map(Ok)).await;
            KeyReply {
                upstream_waits: operation.upstream_waits(),
                ..reply.unwrap_or_else(|error| error_reply(id, error))
            }
        });
        let reply = (&mut run).now_or_never();
        if reply.is_none() {
            self.running.push(AbortOnDropHandle::new(task::spawn(run)));
        }
        reply
    }
}

impl Stream for RelayStream {
    type Item = Result<RelayResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        // The sender repeats its unanswered calls on another holder.
        if self.cache.stopping().is_cancelled() || self.stopping.poll_unpin(context).is_ready() {
            return Poll::Ready(None);
        }
        let replies = self.poll_replies(context)?;
        if !replies.is_empty() {
            Poll::Ready(Some(Ok(RelayResponse { replies })))
        } else if self.messages.is_none() && self.running.is_empty() {
            Poll::Ready(None)
        } else {
            Poll::Pending
        }
    }
}
