//! Runs a watch on this node's replicas for a node that does not hold them.
//!
//! The stream ends as soon as one of its shards cannot continue here. The other node has the cursors,
//! and decides where each shard goes on.

use std::{sync::Arc, time::Duration};

use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use holdfast_error::Error;
use holdfast_proto::peer::{WatchProgress, WatchRefusal, WatchShardsRequest, WatchShardsResponse};
use tonic::Streaming;

use super::{Watch, WatchConsumer, Watches, check, local::ResumeError};
use crate::router::position::{lag_us, micros};

/// The longest time between two messages. It keeps the cursors of an idle watch within the history
/// that other holders retain.
const PROGRESS_MAX: Duration = Duration::from_secs(1);

impl Watches {
    /// Opens the shards that `first` names, and answers it and each later request with one message.
    pub async fn serve(
        self: &Arc<Self>,
        first: WatchShardsRequest,
        requests: Streaming<WatchShardsRequest>,
    ) -> Result<BoxStream<'static, Result<WatchShardsResponse, Error>>, Error> {
        let clock = self.router.clock();
        let arrived_at = clock.monotonic();
        let deadline = clock.deadline(Duration::from_micros(first.timeout_us));
        let mut params = check(first.watch.unwrap_or_default())?;
        // A position ages for up to one interval here, and for another on the client's node.
        params.progress = (params.progress / 2).min(PROGRESS_MAX);
        self.check_running()?;
        let mut watch = Watch::new(self.clone(), params, WatchConsumer::Peer { is_busy: false });
        let opened = watch.open_local(&first.cursors, &deadline).await;
        watch.sources = opened.sources;
        let mut response = watch.peer_response(arrived_at);
        for (shard, refusal) in opened.refusals {
            let (error, oldest) = match refusal {
                ResumeError::Compacted(oldest) => (None, oldest),
                ResumeError::Failed(error) => (Some(error.into()), 0),
            };
            response.refusals.push(WatchRefusal {
                shard,
                error,
                oldest,
            });
        }
        let later = stream::unfold(Some((watch, requests)), |state| async {
            let (mut watch, mut requests) = state?;
            let stopping = watch.watches.stopping().clone();
            let request = stopping.run_until_cancelled(requests.message()).await;
            let response = watch.answer_peer(request?.ok()??.is_busy).await;
            let is_ok = response.is_ok();
            Some((response, is_ok.then_some((watch, requests))))
        });
        Ok(stream::iter([Ok(response)]).chain(later).boxed())
    }
}

impl Watch {
    async fn answer_peer(&mut self, is_busy: bool) -> Result<WatchShardsResponse, Error> {
        let arrived_at = self.watches.router.clock().monotonic();
        self.consumer = WatchConsumer::Peer { is_busy };
        let events = self.next_batch().await?.events;
        Ok(WatchShardsResponse {
            events,
            ..self.peer_response(arrived_at)
        })
    }

    /// Builds a response without events, to a request that arrived at the monotonic time `arrived_at`.
    fn peer_response(&self, arrived_at: Duration) -> WatchShardsResponse {
        // Taken before the lags, so that the other node does not date them too late.
        let now = self.watches.router.clock().monotonic();
        let local = self.reporting_replica();
        let shards = self.progress().map(|progress| WatchProgress {
            lag_us: local.and_then(|local| lag_us(local, progress.current_at)),
            cursor: Some(progress.cursor),
        });
        WatchShardsResponse {
            shards: shards.collect(),
            held_us: micros(now.saturating_sub(arrived_at)),
            ..Default::default()
        }
    }
}
