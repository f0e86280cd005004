//! CacheService over gRPC.

use std::sync::Arc;

use futures::{TryStreamExt as _, stream::BoxStream};
use holdfast_cache::{Cache, assign_lease_id, dispatch::batch_get};
use holdfast_http::layer::authorization_of;
use holdfast_net::Caller;
use holdfast_proto::{
    limits::CLIENT_MESSAGE_BYTES_MAX,
    v1::{
        self,
        cache_service_server::{CacheService, CacheServiceServer},
    },
};
use holdfast_request::{ClientSession, Operations};
use tonic::{Request, Response, Status, Streaming};

use super::{
    authorized,
    exchange::{Closing, Exchange},
    routing,
    session::SessionTokens,
    upgrade::Upgraded,
};

/// Builds the CacheService for the client listener.
pub fn cache_service(
    cache: Arc<Cache>,
    operations: Arc<Operations>,
) -> CacheServiceServer<CacheServer> {
    CacheServiceServer::new(CacheServer { cache, operations })
        .max_decoding_message_size(CLIENT_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(CLIENT_MESSAGE_BYTES_MAX)
}

pub struct CacheServer {
    cache: Arc<Cache>,
    /// Admits the calls on Exchange streams.
    operations: Arc<Operations>,
}

type ScanStream = BoxStream<'static, Result<v1::ScanResponse, Status>>;
type WatchStream = BoxStream<'static, Result<v1::WatchResponse, Status>>;

holdfast_proto::serve! {
    impl CacheService for CacheServer {
        type ScanStream = ScanStream;
        type WatchStream = WatchStream;
        type ExchangeStream = Exchange;

        fn get(v1::GetRequest) -> v1::GetResponse;
        fn batch_get(v1::BatchGetRequest) -> v1::BatchGetResponse;
        fn set(v1::SetRequest) -> v1::SetResponse;
        fn touch(v1::TouchRequest) -> v1::TouchResponse;
        fn delete(v1::DeleteRequest) -> v1::DeleteResponse;
        fn invalidate(v1::InvalidateRequest) -> v1::InvalidateResponse;
        fn inspect(v1::InspectRequest) -> v1::InspectResponse;
        fn refresh(v1::RefreshRequest) -> v1::RefreshResponse;
        fn complete_lease(v1::CompleteLeaseRequest) -> v1::CompleteLeaseResponse;
        fn abandon_lease(v1::AbandonLeaseRequest) -> v1::AbandonLeaseResponse;
        fn scan(v1::ScanRequest) -> ScanStream;
        fn watch(v1::WatchRequest) -> WatchStream;
        fn exchange(Streaming<v1::ExchangeRequest>) -> Exchange;
    }
}

impl CacheServer {
    async fn get(
        &self,
        request: Request<v1::GetRequest>,
    ) -> Result<Response<v1::GetResponse>, Status> {
        let mut session = SessionTokens::of(request.metadata().as_ref())?;
        let (operation, mut request) = authorized(request)?;
        session.merge_into(&mut request.token);
        assign_lease_id(&mut request);
        let read = || self.cache.get(request.clone(), operation.call());
        let response = session.response(operation.run_read(read).await?);
        let keys = std::slice::from_ref(&request.key);
        Ok(routing::with_holders(&self.cache, keys, response))
    }

    async fn batch_get(
        &self,
        request: Request<v1::BatchGetRequest>,
    ) -> Result<Response<v1::BatchGetResponse>, Status> {
        let mut session = SessionTokens::of(request.metadata().as_ref())?;
        let (operation, mut request) = authorized(request)?;
        session.merge_into(&mut request.token);
        let response = batch_get(&self.cache, &operation, &request).await?;
        let response = session.response(response);
        Ok(routing::with_holders(&self.cache, &request.keys, response))
    }

    async fn set(
        &self,
        request: Request<v1::SetRequest>,
    ) -> Result<Response<v1::SetResponse>, Status> {
        let session = SessionTokens::of(request.metadata().as_ref())?;
        let (operation, request) = authorized(request)?;
        let write = self.cache.set(request, operation.call());
        Ok(session.acknowledged(&self.cache, operation.run(Box::pin(write)).await?))
    }

    async fn touch(
        &self,
        request: Request<v1::TouchRequest>,
    ) -> Result<Response<v1::TouchResponse>, Status> {
        let session = SessionTokens::of(request.metadata().as_ref())?;
        let (operation, request) = authorized(request)?;
        let write = self.cache.touch(request, operation.call());
        Ok(session.acknowledged(&self.cache, operation.run(Box::pin(write)).await?))
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteRequest>,
    ) -> Result<Response<v1::DeleteResponse>, Status> {
        let session = SessionTokens::of(request.metadata().as_ref())?;
        let (operation, request) = authorized(request)?;
        let write = self.cache.delete(request, operation.call());
        Ok(session.acknowledged(&self.cache, operation.run(Box::pin(write)).await?))
    }

    async fn invalidate(
        &self,
        request: Request<v1::InvalidateRequest>,
    ) -> Result<Response<v1::InvalidateResponse>, Status> {
        let session = SessionTokens::of(request.metadata().as_ref())?;
        let (operation, request) = authorized(request)?;
        let write = self.cache.invalidate(request, operation.call());
        Ok(session.acknowledged(&self.cache, operation.run(Box::pin(write)).await?))
    }

    async fn inspect(
        &self,
        request: Request<v1::InspectRequest>,
    ) -> Result<Response<v1::InspectResponse>, Status> {
        let mut session = SessionTokens::of(request.metadata().as_ref())?;
        let (operation, mut request) = authorized(request)?;
        session.merge_into(&mut request.token);
        let keys = [request.key.clone()];
        let read = self.cache.inspect(request, operation.call());
        let response = session.response(operation.run(Box::pin(read)).await?);
        Ok(routing::with_holders(&self.cache, &keys, response))
    }

    async fn refresh(
        &self,
        request: Request<v1::RefreshRequest>,
    ) -> Result<Response<v1::RefreshResponse>, Status> {
        let session = SessionTokens::of(request.metadata().as_ref())?;
        let (operation, request) = authorized(request)?;
        let refresh = self.cache.refresh(request, operation.call());
        Ok(session.response(operation.run(Box::pin(refresh)).await?))
    }

    async fn complete_lease(
        &self,
        request: Request<v1::CompleteLeaseRequest>,
    ) -> Result<Response<v1::CompleteLeaseResponse>, Status> {
        let session = SessionTokens::of(request.metadata().as_ref())?;
        let (operation, request) = authorized(request)?;
        let write = self.cache.complete_lease(request, operation.call());
        Ok(session.acknowledged(&self.cache, operation.run(Box::pin(write)).await?))
    }

    async fn abandon_lease(
        &self,
        request: Request<v1::AbandonLeaseRequest>,
    ) -> Result<Response<v1::AbandonLeaseResponse>, Status> {
        let session = SessionTokens::of(request.metadata().as_ref())?;
        let (operation, request) = authorized(request)?;
        let write = self.cache.abandon_lease(request, operation.call());
        Ok(session.acknowledged(&self.cache, operation.run(Box::pin(write)).await?))
    }

    async fn scan(
        &self,
        request: Request<v1::ScanRequest>,
    ) -> Result<Response<ScanStream>, Status> {
        let mut session = SessionTokens::of(request.metadata().as_ref())?;
        let (operation, mut request) = authorized(request)?;
        session.merge_into(&mut request.token);
        let page = self.cache.scan(request, operation.call());
        let messages = operation.run_stream(Box::pin(page)).await?;
        Ok(Response::new(Box::pin(messages.map_err(Status::from))))
    }

    async fn watch(
        &self,
        request: Request<v1::WatchRequest>,
    ) -> Result<Response<WatchStream>, Status> {
        let mut session = SessionTokens::of(request.metadata().as_ref())?;
        let (operation, mut request) = authorized(request)?;
        // A resumed watch keeps its position: a later session token would skip changes.
        if request.token.is_empty() || request.first_state {
            session.merge_into(&mut request.token);
        }
        let watch = self.cache.watch(request, operation.call());
        let messages = operation.run_stream(Box::pin(watch)).await?;
        Ok(Response::new(Box::pin(messages.map_err(Status::from))))
    }

    async fn exchange(
        &self,
        request: Request<Streaming<v1::ExchangeRequest>>,
    ) -> Result<Response<Exchange>, Status> {
        let caller = request.extensions().get::<Caller>().cloned();
        let client = ClientSession::new(
            caller.clone(),
            authorization_of(request.metadata().as_ref()),
        );
        let session = SessionTokens::of(request.metadata().as_ref())?;
        let is_upgraded = request.extensions().get::<Upgraded>().is_some();
        let closing = Closing::new(self.cache.stopping().clone(), caller, is_upgraded);
        let (operation, messages) = authorized(request)?;
        let (cache, operations) = (self.cache.clone(), self.operations.clone());
        let exchange = Exchange::new(
            cache, operations, operation, client, session, closing, messages,
        );
        let mut response = Response::new(exchange);
        // Replies have no metadata, so the stream's own tells the client how keys map to shards.
        routing::add_shard_leaders(&self.cache, response.metadata_mut().as_mut());
        Ok(response)
    }
}
