//! The peer RPCs with which other members scan, count and watch the shards that this node holds.
//!
//! The sender has admitted and counted the client's request, so nothing here does that again.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt as _, TryStreamExt as _, stream::BoxStream};
use holdfast_cache::Cache;
use holdfast_error::Error;
use holdfast_proto::{
    ShardId,
    limits::{DEADLINE_DEFAULT, PEER_MESSAGE_BYTES_MAX},
    peer::{
        Header, QueryShardRequest, QueryShardResponse, WatchShardsRequest, WatchShardsResponse,
        fanout_service_server::{FanoutService, FanoutServiceServer},
    },
    timeout,
};
use holdfast_raft::Replicas;
use tonic::{Request, Response, Status, Streaming};

/// How long a stream's first message may take.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(2);

type RelayedWatch = BoxStream<'static, Result<WatchShardsResponse, Status>>;

pub struct FanoutServer {
    replicas: Arc<Replicas>,
    cache: Arc<Cache>,
}

/// Builds the service for the peer listener.
pub fn fanout_service(
    replicas: Arc<Replicas>,
    cache: Arc<Cache>,
) -> FanoutServiceServer<FanoutServer> {
    FanoutServiceServer::new(FanoutServer { replicas, cache })
        .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX)
}

holdfast_proto::serve! {
    impl FanoutService for FanoutServer {
        type WatchShardsStream = RelayedWatch;

        fn query_shard(QueryShardRequest) -> QueryShardResponse;
        fn watch_shards(Streaming<WatchShardsRequest>) -> RelayedWatch;
    }
}

impl FanoutServer {
    async fn query_shard(
        &self,
        request: Request<QueryShardRequest>,
    ) -> Result<Response<QueryShardResponse>, Status> {
        let timeout = timeout::remaining(request.metadata()).unwrap_or(DEADLINE_DEFAULT);
        let deadline = self.replicas.clock().deadline(timeout);
        let request = request.into_inner();
        let shard = self.check(request.header.as_ref())?;
        let response = self.cache.fanout().serve(shard, request, &deadline).await?;
        Ok(Response::new(response))
    }

    async fn watch_shards(
        &self,
        request: Request<Streaming<WatchShardsRequest>>,
    ) -> Result<Response<RelayedWatch>, Status> {
        let mut requests = request.into_inner();
        let first = tokio::time::timeout(FIRST_MESSAGE_TIMEOUT, requests.message()).await;
        let first = first.map_err(|_| Status::deadline_exceeded("the stream has no header"))??;
        let first = first.ok_or_else(|| Status::invalid_argument("the stream has no header"))?;
        self.check(first.header.as_ref())?;
        let responses = self.cache.watches().serve(first, requests).await?;
        Ok(Response::new(responses.map_err(Status::from).boxed()))
    }

    /// Checks that the sender is a member, and returns the shard that it names.
    fn check(&self, header: Option<&Header>) -> Result<ShardId, Status> {
        let peers = self.replicas.peers();
        let peers = peers.ok_or_else(|| Error::not_ready(None))?;
        Ok(peers.check(header)?.shard)
    }
}
