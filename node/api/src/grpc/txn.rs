//! TxnService over gRPC.

use std::sync::Arc;

use holdfast_cache::Cache;
use holdfast_proto::{
    limits::CLIENT_MESSAGE_BYTES_MAX,
    v1::{
        self,
        txn_service_server::{TxnService, TxnServiceServer},
    },
};
use tonic::{Request, Response, Status};

use super::{authorized, routing, session::SessionTokens};

/// Builds the TxnService for the client listener.
pub fn txn_service(cache: Arc<Cache>) -> TxnServiceServer<TxnServer> {
    // The results are bounded already. An encoding limit would report a committed Txn as refused.
    TxnServiceServer::new(TxnServer { cache }).max_decoding_message_size(CLIENT_MESSAGE_BYTES_MAX)
}

pub struct TxnServer {
    cache: Arc<Cache>,
}

holdfast_proto::serve! {
    impl TxnService for TxnServer {
        fn txn(v1::TxnRequest) -> v1::TxnResponse;
        fn incr(v1::IncrRequest) -> v1::IncrResponse;
        fn atomic_get(v1::AtomicGetRequest) -> v1::AtomicGetResponse;
    }
}

impl TxnServer {
    async fn txn(
        &self,
        request: Request<v1::TxnRequest>,
    ) -> Result<Response<v1::TxnResponse>, Status> {
        let session = SessionTokens::of(request.metadata().as_ref())?;
        let (operation, request) = authorized(request)?;
        let write = self.cache.txn(request, operation.call());
        Ok(session.acknowledged(&self.cache, operation.run(Box::pin(write)).await?))
    }

    async fn incr(
        &self,
        request: Request<v1::IncrRequest>,
    ) -> Result<Response<v1::IncrResponse>, Status> {
        let session = SessionTokens::of(request.metadata().as_ref())?;
        let (operation, request) = authorized(request)?;
        let write = self.cache.incr(request, operation.call());
        Ok(session.acknowledged(&self.cache, operation.run(Box::pin(write)).await?))
    }

    async fn atomic_get(
        &self,
        request: Request<v1::AtomicGetRequest>,
    ) -> Result<Response<v1::AtomicGetResponse>, Status> {
        let mut session = SessionTokens::of(request.metadata().as_ref())?;
        let (operation, mut request) = authorized(request)?;
        session.merge_into(&mut request.token);
        let read = || self.cache.atomic_get(request.clone(), operation.call());
        let response = session.response(operation.run_read(read).await?);
        Ok(routing::with_holders(&self.cache, &request.keys, response))
    }
}
