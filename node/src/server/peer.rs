//! The peer RPCs outside consensus: fetches, reports, forwarded reads and Sets, and turns for scripts.
//!
//! Each is passed to the crate that implements it. Only members of the cluster are served, and a request is never forwarded again.

use std::{pin::pin, sync::Arc, time::Duration};

use holdfast_api::usage::UsageSources;
use holdfast_cache::{Cache, relay::while_in_service};
use holdfast_error::Error;
use holdfast_fetch::{FetchResponseStream, Refresher};
use holdfast_proto::{
    limits::{BATCH_KEYS_MAX, DEADLINE_DEFAULT, PEER_MESSAGE_BYTES_MAX},
    peer::{
        CallOriginRequest, EndTurnRequest, EndTurnResponse, FetchRequest, FlushFillsRequest,
        FlushFillsResponse, ForwardSetRequest, ForwardSetResponse, Header, PurgeRequest,
        PurgeResponse, ReadRequest, ReadResponse, ReportReadsRequest, ReportReadsResponse,
        ReportUpstreamsRequest, ReportUpstreamsResponse, ReportUsageRequest, ReportUsageResponse,
        ShareTokenRequest, ShareTokenResponse, TakeTurnRequest, TakeTurnResponse, TunnelRequest,
        refresh_service_server::{RefreshService, RefreshServiceServer},
    },
    timeout,
};
use holdfast_proxy::calls::{CallOriginStream, OriginCalls, TunnelStream};
use holdfast_raft::{Replica, Replicas};
use holdfast_request::{
    ForwardedRequest, Operation, Operations,
    auth::{ClientRequest as _, Subject},
};
use holdfast_telemetry::methods::Method;
use tonic::{Extensions, Request, Response, Status, Streaming, metadata::MetadataMap};

/// How long a stream's first message may take.
const FIRST_WITHIN: Duration = Duration::from_secs(2);

/// The service that peers call.
pub(super) struct PeerServer {
    replicas: Arc<Replicas>,
    cache: Arc<Cache>,
    refresher: Arc<Refresher>,
    calls: OriginCalls,
    operations: Arc<Operations>,
}

/// Builds the service for the peer listener.
pub(super) fn peer_service(
    replicas: Arc<Replicas>,
    cache: Arc<Cache>,
    refresher: Arc<Refresher>,
    calls: OriginCalls,
    operations: Arc<Operations>,
) -> RefreshServiceServer<PeerServer> {
    let server = PeerServer {
        replicas,
        cache,
        refresher,
        calls,
        operations,
    };
    RefreshServiceServer::new(server)
        .max_decoding_message_size(PEER_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(PEER_MESSAGE_BYTES_MAX)
}

impl PeerServer {
    /// Starts the operation for a request that a peer forwarded on behalf of a client.
    fn begin(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
        (method, subject): (&'static Method, Subject),
        header: Option<&Header>,
    ) -> Result<Arc<Operation>, Error> {
        let client = metadata.get(ForwardedRequest::CLIENT_HEADER);
        let client = client.and_then(|client| client.to_str().ok());
        self.operations.begin_for_peer(ForwardedRequest {
            method,
            subject,
            via: header.map_or(0, |header| header.from),
            client: client.unwrap_or_default().to_owned(),
            caller: extensions.get().cloned(),
            timeout: timeout::remaining(metadata).unwrap_or(DEADLINE_DEFAULT),
        })
    }

    fn checked(&self, header: Option<&Header>) -> Result<Arc<Replica>, Status> {
        let peers = self
            .replicas
            .peers()
            .ok_or_else(|| Status::unavailable("this node does not belong to a cluster yet"))?;
        let shard = peers.check(header)?.shard;
        // The sender takes this node for the leader, which has since given up its replica.
        let replica = self.replicas.replica(shard);
        replica.ok_or_else(|| Error::no_leader().not_applied().into())
    }
}

/// Returns the message of a stream that has its header.
async fn first_message<T>(stream: &mut Streaming<T>) -> Result<T, Status> {
    let first = tokio::time::timeout(FIRST_WITHIN, stream.message()).await;
    let first = first.map_err(|_| Status::deadline_exceeded("the stream has no header"))??;
    first.ok_or_else(|| Status::invalid_argument("the stream has no header"))
}

holdfast_proto::serve! {
    impl RefreshService for PeerServer {
        type FetchStream = FetchResponseStream;
        type CallOriginStream = CallOriginStream;
        type TunnelStream = TunnelStream;

        fn fetch(Streaming<FetchRequest>) -> FetchResponseStream;
        fn call_origin(Streaming<CallOriginRequest>) -> CallOriginStream;
        fn tunnel(Streaming<TunnelRequest>) -> TunnelStream;
        fn flush_fills(FlushFillsRequest) -> FlushFillsResponse;
        fn purge(PurgeRequest) -> PurgeResponse;
        fn report_reads(ReportReadsRequest) -> ReportReadsResponse;
        fn forward_set(ForwardSetRequest) -> ForwardSetResponse;
        fn report_upstreams(ReportUpstreamsRequest) -> ReportUpstreamsResponse;
        fn share_token(ShareTokenRequest) -> ShareTokenResponse;
        fn report_usage(ReportUsageRequest) -> ReportUsageResponse;
        fn take_turn(TakeTurnRequest) -> TakeTurnResponse;
        fn end_turn(EndTurnRequest) -> EndTurnResponse;
        fn read(ReadRequest) -> ReadResponse;
    }
}

impl PeerServer {
    async fn fetch(
        &self,
        request: Request<Streaming<FetchRequest>>,
    ) -> Result<Response<FetchResponseStream>, Status> {
        let mut questions = request.into_inner();
        let first = first_message(&mut questions).await?;
        let replica = self.checked(first.header.as_ref())?;
        let server = self.refresher.fetch_server();
        Ok(Response::new(server.serve(replica, first, questions)))
    }

    async fn call_origin(
        &self,
        request: Request<Streaming<CallOriginRequest>>,
    ) -> Result<Response<CallOriginStream>, Status> {
        let mut requests = request.into_inner();
        let first = first_message(&mut requests).await?;
        let replica = self.checked(first.header.as_ref())?;
        Ok(Response::new(self.calls.serve(&replica, first, requests)))
    }

    async fn tunnel(
        &self,
        request: Request<Streaming<TunnelRequest>>,
    ) -> Result<Response<TunnelStream>, Status> {
        let mut requests = request.into_inner();
        let first = first_message(&mut requests).await?;
        self.checked(first.header.as_ref())?;
        Ok(Response::new(
            self.calls.serve_tunnel(&first, requests).await?,
        ))
    }

    async fn flush_fills(
        &self,
        request: Request<FlushFillsRequest>,
    ) -> Result<Response<FlushFillsResponse>, Status> {
        let request = request.into_inner();
        let replica = self.checked(request.header.as_ref())?;
        let revisions = self.refresher.fills().serve_flush(request).await;
        Ok(Response::new(FlushFillsResponse {
            header: Some(replica.reply()),
            revisions: revisions.into_iter().collect(),
        }))
    }

    async fn purge(
        &self,
        request: Request<PurgeRequest>,
    ) -> Result<Response<PurgeResponse>, Status> {
        let request = request.into_inner();
        let replica = self.checked(request.header.as_ref())?;
        let from = request.header.as_ref().map_or(0, |header| header.from);
        let token = self.cache.purges().serve(from, request).await?;
        Ok(Response::new(PurgeResponse {
            header: Some(replica.reply()),
            token: token.encode(),
        }))
    }

    async fn report_reads(
        &self,
        request: Request<ReportReadsRequest>,
    ) -> Result<Response<ReportReadsResponse>, Status> {
        let request = request.into_inner();
        let replica = self.checked(request.header.as_ref())?;
        let response = self.refresher.reads().serve_report(&replica, request)?;
        Ok(Response::new(response))
    }

    async fn forward_set(
        &self,
        request: Request<ForwardSetRequest>,
    ) -> Result<Response<ForwardSetResponse>, Status> {
        let (metadata, extensions, message) = request.into_parts();
        let header = message.header.as_ref();
        let replica = self.checked(header)?;
        let set = message
            .set
            .ok_or_else(|| Status::invalid_argument("the request contains no Set"))?;
        let asked = (Method::SET, set.subject());
        let operation = self.begin(&metadata, &extensions, asked, header)?;
        let set = self.cache.writes().set_for_peer(set, operation.call());
        let set = operation.run(Box::pin(set)).await?;
        Ok(Response::new(ForwardSetResponse {
            header: Some(replica.reply()),
            set: Some(set),
        }))
    }

    async fn report_upstreams(
        &self,
        request: Request<ReportUpstreamsRequest>,
    ) -> Result<Response<ReportUpstreamsResponse>, Status> {
        let replica = self.checked(request.into_inner().header.as_ref())?;
        Ok(Response::new(ReportUpstreamsResponse {
            header: Some(replica.reply()),
            upstreams: self.refresher.stats().statuses(),
            proxies: self.refresher.stats().proxy_reports(),
            usage: self.refresher.stats().usage_reports(),
        }))
    }

    async fn share_token(
        &self,
        request: Request<ShareTokenRequest>,
    ) -> Result<Response<ShareTokenResponse>, Status> {
        let request = request.into_inner();
        let replica = self.checked(request.header.as_ref())?;
        let sealed = self.cache.upstreams().share_token(&request).await;
        let sealed = sealed.ok_or_else(|| Status::not_found("this node has other credentials"))?;
        Ok(Response::new(ShareTokenResponse {
            header: Some(replica.reply()),
            sealed,
        }))
    }

    async fn report_usage(
        &self,
        request: Request<ReportUsageRequest>,
    ) -> Result<Response<ReportUsageResponse>, Status> {
        let replica = self.checked(request.into_inner().header.as_ref())?;
        let sources = UsageSources {
            replicas: self.replicas.clone(),
            refresher: self.refresher.clone(),
            operations: self.operations.clone(),
        };
        Ok(Response::new(ReportUsageResponse {
            header: Some(replica.reply()),
            usage: Some(sources.local()),
        }))
    }

    async fn take_turn(
        &self,
        request: Request<TakeTurnRequest>,
    ) -> Result<Response<TakeTurnResponse>, Status> {
        let TakeTurnRequest {
            header,
            key_hashes,
            pauses_writes,
        } = request.into_inner();
        let replica = self.checked(header.as_ref())?;
        let turn = if pauses_writes {
            Some(self.cache.pauses().pause_for_peer(key_hashes))
        } else {
            self.cache.turns().lend(&replica, key_hashes).await
        };
        let turn = turn.ok_or_else(|| Status::aborted("earlier turns did not end in time"))?;
        Ok(Response::new(TakeTurnResponse {
            header: Some(replica.reply()),
            turn,
            revision: replica.applied().revision,
        }))
    }

    async fn end_turn(
        &self,
        request: Request<EndTurnRequest>,
    ) -> Result<Response<EndTurnResponse>, Status> {
        let EndTurnRequest { header, turn } = request.into_inner();
        let replica = self.checked(header.as_ref())?;
        self.cache.turns().end_loan(turn);
        self.cache.pauses().end(turn);
        Ok(Response::new(EndTurnResponse {
            header: Some(replica.reply()),
        }))
    }

    async fn read(&self, request: Request<ReadRequest>) -> Result<Response<ReadResponse>, Status> {
        let (metadata, extensions, message) = request.into_parts();
        let header = message.header.as_ref();
        let replica = self.checked(header)?;
        if message.keys.len() > BATCH_KEYS_MAX {
            return Err(Status::invalid_argument(format!(
                "more than {BATCH_KEYS_MAX} keys"
            )));
        }
        let asked = match &*message.keys {
            [key] => (Method::GET, Subject::Key(key.clone())),
            keys => (Method::BATCH_GET, Subject::Keys(keys.len())),
        };
        let operation = self.begin(&metadata, &extensions, asked, header)?;
        let read = async {
            let atomic = self.cache.atomic();
            let read = pin!(atomic.read_for_peer(&message, operation.call()));
            let response = while_in_service(&replica, read).await;
            response.unwrap_or_else(|| Err(Error::no_leader()))
        };
        let response = operation.run(Box::pin(read)).await?;
        Ok(Response::new(ReadResponse {
            header: Some(replica.reply()),
            response: Some(response),
        }))
    }
}
