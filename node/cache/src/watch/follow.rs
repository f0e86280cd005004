//! Receives the events of the shards that one holder watches for this node's client.
//!
//! The holder sends one message per request, and a task reads it at once. A slow client therefore
//! holds at most two messages, and never blocks the connection that relays share. The request also
//! dates the message on this node's clock, so that the reported lag includes every delay on the way.

use std::{sync::Arc, time::Duration};

use holdfast_error::Error;
use holdfast_proto::{
    ShardId,
    peer::{WatchCursor, WatchShardsRequest, WatchShardsResponse},
    reason, v1,
};
use holdfast_raft::{CallError, Deadline};
use tokio::sync::{
    Notify,
    mpsc::{self, error::TryRecvError},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::{
    EventSource, OpenResult, Watch, WatchConsumer,
    dispatch::holders::HolderLink,
    events::{EventBatch, EventFilter},
    local::{ResumeError, ShardProgress},
};
use crate::{
    fanout::holder_error,
    router::{
        Router,
        position::{current_at, micros},
    },
};

/// How long a holder that responds to other calls may take for a message. It sends one every second,
/// unless it is searching a first state for matching keys.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// The shards of a watch that one holder serves.
pub(crate) struct RelayedShards {
    holder: u64,
    /// The progress after the messages that the watch has taken.
    shards: Vec<ShardProgress>,
    messages: mpsc::Receiver<Result<RelayedMessage, Error>>,
    /// A message for which the last batch had no room.
    postponed: Option<RelayedMessage>,
}

struct RelayedMessage {
    events: Vec<v1::WatchEvent>,
    shards: Vec<ShardProgress>,
}

/// The stream to a holder, which the relay's task owns.
struct HolderStream {
    origin: StreamOrigin,
    requests: mpsc::Sender<WatchShardsRequest>,
    responses: Streaming<WatchShardsResponse>,
}

/// A holder, and the shards for which it is asked.
struct StreamOrigin {
    router: Router,
    holder: u64,
    shards: Vec<ShardId>,
    link: HolderLink,
}

impl RelayedShards {
    /// Asks a holder to continue from the cursors. It may accept only some of the shards.
    pub(super) async fn open(
        watch: &Watch,
        holder: u64,
        cursors: &[WatchCursor],
        deadline: &Deadline,
    ) -> OpenResult {
        let watches = &watch.watches;
        let sent_at = watches.router.clock().monotonic();
        let (stream, mut first) = match HolderStream::open(watch, holder, cursors, deadline).await {
            Ok(opened) => opened,
            Err(error) => {
                let refuse =
                    |cursor: &WatchCursor| (cursor.shard, ResumeError::Failed(error.clone()));
                return OpenResult {
                    sources: Vec::new(),
                    refusals: cursors.iter().map(refuse).collect(),
                };
            }
        };
        let mut opened = OpenResult::default();
        for refusal in std::mem::take(&mut first.refusals) {
            let cause = match refusal.error {
                Some(error) => ResumeError::Failed(Error::from_key_error(error)),
                None => ResumeError::Compacted(refusal.oldest),
            };
            opened.refusals.push((refusal.shard, cause));
        }
        let shards = RelayedMessage::of(first, sent_at).shards;
        if !shards.is_empty() {
            let (sender, messages) = mpsc::channel(1);
            let task = stream.relay(sender, watch.wake.clone(), watch.consumer.clone());
            watches.dispatcher.spawn_relay(task);
            opened.sources.push(EventSource::Relayed(Self {
                holder,
                shards,
                messages,
                postponed: None,
            }));
        }
        opened
    }

    pub(super) fn holder(&self) -> u64 {
        self.holder
    }

    pub(super) fn progress(&self) -> &[ShardProgress] {
        &self.shards
    }

    /// Adds the holder's next message to `batch`, if there is one. Returns false if it does not fit.
    pub(super) fn collect_events(
        &mut self,
        filter: &EventFilter,
        batch: &mut EventBatch,
    ) -> Result<bool, Error> {
        let message = match self.postponed.take() {
            Some(message) => message,
            None => match self.messages.try_recv() {
                Ok(message) => message?,
                Err(TryRecvError::Empty) => return Ok(true),
                Err(TryRecvError::Disconnected) => {
                    return Err(interrupted("the relay has stopped"));
                }
            },
        };
        if !batch.fits(&message.events) {
            self.postponed = Some(message);
            return Ok(false);
        }
        for event in message.events {
            if let Some(event) = filter.admit(event) {
                batch.push(event);
            }
        }
        self.shards = message.shards;
        Ok(true)
    }
}

impl RelayedMessage {
    /// Converts the response to a request that was sent at the monotonic time `sent_at`.
    fn of(response: WatchShardsResponse, sent_at: Duration) -> Self {
        let measured_after = sent_at.saturating_add(Duration::from_micros(response.held_us));
        let shards = response.shards.into_iter().filter_map(|shard| {
            Some(ShardProgress {
                cursor: shard.cursor?,
                current_at: current_at(measured_after, shard.lag_us),
            })
        });
        Self {
            events: response.events,
            shards: shards.collect(),
        }
    }
}

impl HolderStream {
    /// Opens the stream, and returns it with its first response.
    async fn open(
        watch: &Watch,
        holder: u64,
        cursors: &[WatchCursor],
        deadline: &Deadline,
    ) -> Result<(Self, WatchShardsResponse), Error> {
        let (watches, peers) = (&watch.watches, watch.watches.router.require_peers()?);
        let origin = StreamOrigin {
            router: watches.router.clone(),
            holder,
            shards: cursors.iter().map(|cursor| cursor.shard).collect(),
            link: watches.dispatcher.link_to(&watches.router, holder),
        };
        let (requests, sent) = mpsc::channel(1);
        let opening = WatchShardsRequest {
            header: Some(peers.header(holder, 0)),
            watch: Some(watch.params.request.clone()),
            cursors: cursors.to_vec(),
            // The holder's refusals have to arrive in time.
            timeout_us: micros(deadline.left() * 3 / 4),
            is_busy: false,
        };
        // The channel is new, so it has room.
        let _ = requests.try_send(opening);
        let call = peers.open_watch(
            holder,
            origin.link.connection,
            deadline,
            ReceiverStream::new(sent),
        );
        let responses = origin.finish(call).await?;
        let mut stream = Self {
            origin,
            requests,
            responses,
        };
        let first = stream.next_response(deadline.left()).await?;
        Ok((stream, first))
    }

    /// Requests a message whenever `messages` has room, until the stream fails or the watch drops it.
    async fn relay(
        mut self,
        messages: mpsc::Sender<Result<RelayedMessage, Error>>,
        wake: Arc<Notify>,
        consumer: WatchConsumer,
    ) {
        while let Ok(room) = messages.reserve().await {
            let sent_at = self.origin.router.clock().monotonic();
            // The previous request was answered, so this fails only if the stream has ended. The
            // response then tells why.
            let _ = self.requests.try_send(WatchShardsRequest {
                is_busy: consumer.is_busy(),
                ..Default::default()
            });
            let response = tokio::select! {
                response = self.next_response(RESPONSE_TIMEOUT) => response,
                () = messages.closed() => return,
            };
            let has_failed = response.is_err();
            room.send(response.map(|response| RelayedMessage::of(response, sent_at)));
            wake.notify_one();
            if has_failed {
                return;
            }
        }
    }

    async fn next_response(&mut self, timeout: Duration) -> Result<WatchShardsResponse, Error> {
        let next = tokio::time::timeout(timeout, self.responses.message());
        let next = async {
            let response = next.await.map_err(|_| CallError::Timeout)??;
            response.ok_or_else(|| CallError::Lost("the stream has ended".to_owned()))
        };
        self.origin.finish(next).await
    }
}

impl StreamOrigin {
    /// Waits for a step of the stream, unless the holder is lost. A holder that does not respond comes
    /// last in its shards' routes.
    async fn finish<T>(
        &self,
        step: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, Error> {
        let result = self.link.lost.run_until_cancelled(step).await;
        result.unwrap_or(Err(CallError::GivenUp)).map_err(|error| {
            holder_error(&error).unwrap_or_else(|| {
                let routes = self.shards.iter();
                for route in routes.filter_map(|&shard| self.router.route_to(shard)) {
                    route.holder_failed(self.holder);
                }
                interrupted(error)
            })
        })
    }
}

fn interrupted(cause: impl std::fmt::Display) -> Error {
    let message = format!(
        "a node that holds a watched shard does not respond ({cause}); resume the watch from its last token"
    );
    Error::new(reason::NOT_READY, message)
}
