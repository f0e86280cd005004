//! Keeps a node's idle streams to the leaders, because opening one costs a tenth of a miss.

use std::{
    collections::{HashMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use holdfast_proto::{
    ShardId,
    peer::{CallOriginRequest, CallOriginResponse, call_origin_request::Request},
};
use holdfast_raft::Leader;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tonic::Streaming;

use super::REUSED_FOR;

/// Below a peer's limit of streams on one connection.
const STREAMS_PER_CONNECTION: usize = 1_800;
const IDLE_PER_SHARD_MAX: usize = 256;

#[derive(Default)]
pub(in crate::calls) struct StreamPool {
    idle: Mutex<HashMap<ShardId, VecDeque<Box<PeerStream>>>>,
    open: Arc<AtomicUsize>,
}

/// An open stream to a shard's leader.
pub(super) struct PeerStream {
    pub(super) requests: mpsc::Sender<CallOriginRequest>,
    pub(super) responses: Streaming<CallOriginResponse>,
    /// The reply to a report of progress may still be on its way when the call sends its next request.
    pub(super) replies_due: usize,
    pub(super) shard: ShardId,
    pub(super) leader: Leader,
    /// On the monotonic clock.
    pub(super) opened_at: Duration,
    pub(super) _place: StreamPlace,
}

/// Counts a stream until it is dropped.
pub(super) struct StreamPlace {
    /// The number of a connection that has room for it.
    pub(super) connection: usize,
    open: Arc<AtomicUsize>,
}

impl StreamPool {
    /// Takes an idle stream, and closes those before it that are too old or go to another leader.
    pub(super) fn take(
        &self,
        shard: ShardId,
        leader: Leader,
        now: Duration,
    ) -> Option<Box<PeerStream>> {
        loop {
            let stream = self.idle.lock().get_mut(&shard)?.pop_front()?;
            if stream.leader == leader && now < stream.opened_at + REUSED_FOR {
                return Some(stream);
            }
        }
    }

    /// Keeps a stream whose call has ended.
    pub(super) fn put(&self, stream: Box<PeerStream>) {
        let mut idle = self.idle.lock();
        let streams = idle.entry(stream.shard).or_default();
        if streams.len() < IDLE_PER_SHARD_MAX {
            streams.push_back(stream);
        }
    }

    pub(super) fn place_for_new(&self) -> StreamPlace {
        StreamPlace {
            connection: self.open.fetch_add(1, Ordering::Relaxed) / STREAMS_PER_CONNECTION,
            open: self.open.clone(),
        }
    }
}

impl PeerStream {
    /// Returns the request if the stream has closed, or the leader does not read it.
    pub(super) fn try_send(&mut self, request: Request) -> Result<(), Option<Box<Request>>> {
        let is_release = matches!(request, Request::Progress(progress) if !progress.keeps_claim && !progress.keeps_turn);
        let message = CallOriginRequest {
            header: None,
            request: Some(request),
        };
        let sent = self.requests.try_send(message);
        sent.map_err(|unsent| unsent.into_inner().request.map(Box::new))?;
        self.replies_due += usize::from(!is_release);
        Ok(())
    }
}

impl Drop for StreamPlace {
    fn drop(&mut self) {
        self.open.fetch_sub(1, Ordering::Relaxed);
    }
}
