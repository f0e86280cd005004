//! Answers the other members' requests for this node's cursors and scripts.

use std::sync::Arc;

use holdfast_proto::peer::{
    FindCursorRequest, FindCursorResponse, Header, ReplyHeader, SyncScriptsRequest,
    SyncScriptsResponse,
    redis_service_server::{RedisService, RedisServiceServer},
};
use tonic::{Request, Response, Status};

use crate::{Resp, script};

/// The largest request holds one script.
const REQUEST_BYTES_MAX: usize = 512 << 10;

pub struct RedisPeerServer {
    resp: Arc<Resp>,
}

impl Resp {
    /// Builds the service for the peer listener.
    pub fn peer_service(self: Arc<Self>) -> RedisServiceServer<RedisPeerServer> {
        RedisServiceServer::new(RedisPeerServer { resp: self })
            .max_decoding_message_size(REQUEST_BYTES_MAX)
    }
}

holdfast_proto::serve! {
    impl RedisService for RedisPeerServer {
        fn find_cursor(FindCursorRequest) -> FindCursorResponse;
        fn sync_scripts(SyncScriptsRequest) -> SyncScriptsResponse;
    }
}

impl RedisPeerServer {
    async fn find_cursor(
        &self,
        request: Request<FindCursorRequest>,
    ) -> Result<Response<FindCursorResponse>, Status> {
        let request = request.into_inner();
        let header = self.admit(request.header.as_ref())?;
        Ok(Response::new(FindCursorResponse {
            header: Some(header),
            cursor: self.resp.cursors.find(request.number).unwrap_or_default(),
        }))
    }

    async fn sync_scripts(
        &self,
        request: Request<SyncScriptsRequest>,
    ) -> Result<Response<SyncScriptsResponse>, Status> {
        let request = request.into_inner();
        let header = self.admit(request.header.as_ref())?;
        Ok(Response::new(SyncScriptsResponse {
            header: Some(header),
            ..script::sync::answer_peer(&self.resp, &request)
        }))
    }

    /// Checks that the sender is a member, and returns the header for the response.
    fn admit(&self, header: Option<&Header>) -> Result<ReplyHeader, Status> {
        let replicas = &self.resp.peers.replicas;
        let not_ready = || Status::unavailable("this node does not belong to a cluster yet");
        let shard = replicas.peers().ok_or_else(not_ready)?.check(header)?.shard;
        Ok(replicas.replica(shard).ok_or_else(not_ready)?.reply())
    }
}
