//! UpstreamService and AdviceService over gRPC.

use std::sync::Arc;

use holdfast_cache::Cache;
use holdfast_proto::v1::{
    self,
    advice_service_server::{AdviceService, AdviceServiceServer},
    upstream_service_server::{UpstreamService, UpstreamServiceServer},
};
use tonic::{Request, Response, Status};

use super::{CONTROL_MESSAGE_BYTES_MAX, authorized, session::SessionTokens};

/// Builds the UpstreamService for the client listener.
pub fn upstream_service(cache: Arc<Cache>) -> UpstreamServiceServer<UpstreamServer> {
    UpstreamServiceServer::new(UpstreamServer { cache })
        .max_decoding_message_size(CONTROL_MESSAGE_BYTES_MAX)
}

/// Builds the AdviceService for the client listener.
pub fn advice_service(cache: Arc<Cache>) -> AdviceServiceServer<UpstreamServer> {
    AdviceServiceServer::new(UpstreamServer { cache })
        .max_decoding_message_size(CONTROL_MESSAGE_BYTES_MAX)
}

pub struct UpstreamServer {
    cache: Arc<Cache>,
}

holdfast_proto::serve! {
    impl UpstreamService for UpstreamServer {
        fn list(v1::ListRequest) -> v1::ListResponse;
        fn pause(v1::PauseRequest) -> v1::PauseResponse;
        fn resume(v1::ResumeRequest) -> v1::ResumeResponse;
        fn preview(v1::PreviewRequest) -> v1::PreviewResponse;
    }
}

holdfast_proto::serve! {
    impl AdviceService for UpstreamServer {
        fn suggest_lifetimes(v1::SuggestLifetimesRequest) -> v1::SuggestLifetimesResponse;
    }
}

impl UpstreamServer {
    async fn suggest_lifetimes(
        &self,
        request: Request<v1::SuggestLifetimesRequest>,
    ) -> Result<Response<v1::SuggestLifetimesResponse>, Status> {
        let (operation, v1::SuggestLifetimesRequest {}) = authorized(request)?;
        let suggest = Box::pin(async {
            let listed = self.cache.list_upstreams_with_advice(operation.call());
            Ok(listed.await?.1)
        });
        Ok(Response::new(operation.run(suggest).await?))
    }

    async fn list(
        &self,
        request: Request<v1::ListRequest>,
    ) -> Result<Response<v1::ListResponse>, Status> {
        let (operation, v1::ListRequest {}) = authorized(request)?;
        let list = self.cache.list_upstreams(operation.call());
        Ok(Response::new(operation.run(Box::pin(list)).await?))
    }

    async fn pause(
        &self,
        request: Request<v1::PauseRequest>,
    ) -> Result<Response<v1::PauseResponse>, Status> {
        let (operation, v1::PauseRequest { name }) = authorized(request)?;
        let pause = Box::pin(async {
            self.cache
                .pause_upstream(name, true, operation.call())
                .await?;
            Ok(v1::PauseResponse {})
        });
        Ok(Response::new(operation.run(pause).await?))
    }

    async fn resume(
        &self,
        request: Request<v1::ResumeRequest>,
    ) -> Result<Response<v1::ResumeResponse>, Status> {
        let (operation, v1::ResumeRequest { name }) = authorized(request)?;
        let resume = Box::pin(async {
            self.cache
                .pause_upstream(name, false, operation.call())
                .await?;
            Ok(v1::ResumeResponse {})
        });
        Ok(Response::new(operation.run(resume).await?))
    }

    async fn preview(
        &self,
        request: Request<v1::PreviewRequest>,
    ) -> Result<Response<v1::PreviewResponse>, Status> {
        let mut session = SessionTokens::of(request.metadata().as_ref())?;
        let (operation, mut request) = authorized(request)?;
        session.merge_into(&mut request.token);
        let read = self.cache.preview(request, operation.call());
        Ok(session.response(operation.run(Box::pin(read)).await?))
    }
}
