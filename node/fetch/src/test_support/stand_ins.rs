//! Stands in for the crates above this one: the proxies, and the service that peers call.

use std::sync::Arc;

use futures::{future::BoxFuture, stream::Empty};
use holdfast_policy::rules::Rules;
use holdfast_proto::{
    Revision, ShardId,
    peer::{self, refresh_service_server::RefreshService},
    timeline::Millis,
};
use holdfast_raft::{Replica, Replicas};
use holdfast_telemetry::metrics::upstream::FetchReason;
use tonic::{Request, Response, Status, Streaming};

use crate::{
    flight::{Flights, proxy_engine::ProxyEngine, turn::Turn},
    outcome::FetchReport,
    queue::Flight,
    refresher::Refresher,
    remote::server::FetchResponseStream,
};

type NoStream<T> = Empty<Result<T, Status>>;

/// The proxies of a node that has none.
pub(super) struct NoProxies;

/// Serves the peer RPCs of the fetch engine, and refuses all others.
pub(super) struct PeerServer {
    pub(super) replicas: Arc<Replicas>,
    pub(super) refresher: Arc<Refresher>,
}

impl ProxyEngine for NoProxies {
    fn refresh<'a>(
        self: Arc<Self>,
        _: &Arc<Flights>,
        _: &'a Flight,
        _: &'a Rules,
        _: FetchReason,
        _: Turn,
    ) -> BoxFuture<'a, Option<FetchReport>> {
        unreachable!("no key belongs to a proxy")
    }

    fn oldest_start(&self, _: ShardId) -> Option<Revision> {
        None
    }

    fn note_withdrawal(&self, _: ShardId, _: Revision, _: Millis) {}

    fn note_write(&self, _: &[u8], _: &str) {}
}

impl PeerServer {
    fn replica(&self) -> &Arc<Replica> {
        self.replicas.first().unwrap()
    }

    async fn fetch(
        &self,
        request: Request<Streaming<peer::FetchRequest>>,
    ) -> Result<Response<FetchResponseStream>, Status> {
        let mut requests = request.into_inner();
        let first = requests.message().await?;
        let first = first.ok_or_else(|| Status::invalid_argument("the stream is empty"))?;
        let server = self.refresher.fetch_server();
        Ok(Response::new(server.serve(
            self.replica().clone(),
            first,
            requests,
        )))
    }

    async fn report_reads(
        &self,
        request: Request<peer::ReportReadsRequest>,
    ) -> Result<Response<peer::ReportReadsResponse>, Status> {
        let reads = self.refresher.reads();
        reads
            .serve_report(self.replica(), request.into_inner())
            .map(Response::new)
    }
}

macro_rules! refuse {
    ($($method:ident($request:ty) -> $response:ty;)*) => {
        impl PeerServer {
            $(async fn $method(&self, _: Request<$request>) -> Result<Response<$response>, Status> {
                Err(Status::unimplemented(stringify!($method)))
            })*
        }

        holdfast_proto::serve! {
            impl RefreshService for PeerServer {
                type FetchStream = FetchResponseStream;
                type CallOriginStream = NoStream<peer::CallOriginResponse>;
                type TunnelStream = NoStream<peer::TunnelResponse>;

                fn fetch(Streaming<peer::FetchRequest>) -> FetchResponseStream;
                fn report_reads(peer::ReportReadsRequest) -> peer::ReportReadsResponse;
                $(fn $method($request) -> $response;)*
            }
        }
    };
}

refuse! {
    call_origin(Streaming<peer::CallOriginRequest>) -> NoStream<peer::CallOriginResponse>;
    tunnel(Streaming<peer::TunnelRequest>) -> NoStream<peer::TunnelResponse>;
    flush_fills(peer::FlushFillsRequest) -> peer::FlushFillsResponse;
    purge(peer::PurgeRequest) -> peer::PurgeResponse;
    forward_set(peer::ForwardSetRequest) -> peer::ForwardSetResponse;
    report_upstreams(peer::ReportUpstreamsRequest) -> peer::ReportUpstreamsResponse;
    share_token(peer::ShareTokenRequest) -> peer::ShareTokenResponse;
    report_usage(peer::ReportUsageRequest) -> peer::ReportUsageResponse;
    take_turn(peer::TakeTurnRequest) -> peer::TakeTurnResponse;
    end_turn(peer::EndTurnRequest) -> peer::EndTurnResponse;
    read(peer::ReadRequest) -> peer::ReadResponse;
}
