//! The admin services of a scripted node, which initially report a healthy three-node cluster.

use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use holdfast_proto::v1::{
    self,
    cluster_service_server::{ClusterService, ClusterServiceServer},
    upstream_service_server::{UpstreamService, UpstreamServiceServer},
};
use parking_lot::Mutex;
use tonic::{Request, Response, Status, transport::server::Router};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse,
    health_check_response::ServingStatus,
    health_server::{Health, HealthServer},
};

use super::{MockNode, Service, not_scripted};

#[derive(Default)]
pub(super) struct Script {
    status: Mutex<v1::StatusResponse>,
    upstreams: Mutex<Vec<v1::Upstream>>,
    is_not_serving: Mutex<bool>,
    /// None: it does not know that there are any.
    members: Mutex<Vec<v1::Member>>,
}

impl MockNode {
    pub(crate) fn status(&self, status: v1::StatusResponse, upstreams: Vec<v1::Upstream>) {
        *self.script.operators.status.lock() = status;
        *self.script.operators.upstreams.lock() = upstreams;
    }

    pub(crate) fn members(&self, members: Vec<v1::Member>) {
        *self.script.operators.members.lock() = members;
    }

    pub(crate) fn is_serving(&self, is_serving: bool) {
        *self.script.operators.is_not_serving.lock() = !is_serving;
    }
}

pub(super) fn serve(server: Router, service: Service) -> Router {
    server
        .add_service(ClusterServiceServer::new(service.clone()))
        .add_service(UpstreamServiceServer::new(service.clone()))
        .add_service(HealthServer::new(service))
}

/// Three voters, led by `a`, with one shard.
pub(crate) fn status() -> v1::StatusResponse {
    let names = ["a", "b", "c"];
    let node = |(index, name): (usize, &str)| v1::NodeStatus {
        name: name.to_owned(),
        id: index as u64 + 1,
        role: match index {
            0 => v1::Role::Leader.into(),
            _ => v1::Role::Voter.into(),
        },
        region: "eu-west".to_owned(),
        revision: 40,
        version: "0.1.0".to_owned(),
        healthy: true,
        ..Default::default()
    };
    v1::StatusResponse {
        cluster_id: "22072abb23c6c60449a646efd4094518".to_owned(),
        epoch: 1,
        shards: 1,
        leader: "a".to_owned(),
        nodes: names.into_iter().enumerate().map(node).collect(),
        per_shard: vec![v1::ShardStatus {
            leader: "a".to_owned(),
            term: 4,
            revision: 40,
            voters: names.map(str::to_owned).to_vec(),
            ..Default::default()
        }],
        expect: 3,
        ..Default::default()
    }
}

/// Returns four healthy voters. Shard 1 is on `a`, `b` and `c`, and shard 2 on `b`, `c` and `d`.
pub(crate) fn placed_status() -> v1::StatusResponse {
    let mut status = status();
    let d = v1::NodeStatus {
        name: "d".to_owned(),
        id: 4,
        ..status.nodes[1].clone()
    };
    status.nodes.push(d);
    status.per_shard[0].voters.push("d".to_owned());
    for (shard, voters) in [(1, ["a", "b", "c"]), (2, ["b", "c", "d"])] {
        status.per_shard.push(v1::ShardStatus {
            shard,
            leader: voters[0].to_owned(),
            voters: voters.map(str::to_owned).to_vec(),
            wanted_voters: 3,
            ..Default::default()
        });
    }
    (status.shards, status.expect) = (3, 4);
    status.placement = Some(v1::PlacementStatus {
        replicas: 3,
        region_copies: 1,
        is_balanced: true,
        ..Default::default()
    });
    status
}

pub(crate) fn node<'s>(status: &'s mut v1::StatusResponse, name: &str) -> &'s mut v1::NodeStatus {
    let mut nodes = status.nodes.iter_mut();
    nodes.find(|node| node.name == name).unwrap()
}

/// One that is asked by `a`, and answers.
pub(crate) fn upstream(name: &str) -> v1::Upstream {
    v1::Upstream {
        name: name.to_owned(),
        kind: "http".to_owned(),
        breaker: v1::BreakerState::Closed.into(),
        state: v1::UpstreamState::Ok.into(),
        nodes: vec![v1::UpstreamAtNode {
            upstream: name.to_owned(),
            node: "a".to_owned(),
            calls_in_flight: 3,
            max_concurrent: 32,
            fetches_waiting: 2,
            requests_waiting: 1,
            calls: 40,
            ..Default::default()
        }],
        ..Default::default()
    }
}

/// Returns the proxy `api`, whose unprotected responses all set a cookie.
pub(crate) fn proxy(unprotected: u64, responses: u64) -> v1::ProxyProtection {
    let cause = v1::UnprotectedCause {
        cause: "cookie".to_owned(),
        responses: unprotected,
        explanation: "It sets a cookie.".to_owned(),
        remedy: "Set `fallback: all`.".to_owned(),
    };
    v1::ProxyProtection {
        name: "api".to_owned(),
        responses,
        unprotected,
        causes: Vec::from_iter((unprotected > 0).then_some(cause)),
        idle: None,
    }
}

#[tonic::async_trait]
impl ClusterService for Service {
    type WatchMembersStream = BoxStream<'static, Result<v1::WatchMembersResponse, Status>>;
    type SaveSnapshotStream = tonic::codec::Streaming<v1::SaveSnapshotResponse>;
    type DiagnoseStream = tonic::codec::Streaming<v1::DiagnoseResponse>;

    async fn status(
        &self,
        _: Request<v1::StatusRequest>,
    ) -> Result<Response<v1::StatusResponse>, Status> {
        Ok(Response::new(self.0.operators.status.lock().clone()))
    }

    async fn watch_members(
        &self,
        _: Request<v1::WatchMembersRequest>,
    ) -> Result<Response<Self::WatchMembersStream>, Status> {
        let members = self.0.operators.members.lock().clone();
        if members.is_empty() {
            return not_scripted();
        }
        let first = stream::iter([Ok(v1::WatchMembersResponse { members })]);
        Ok(Response::new(first.chain(stream::pending()).boxed()))
    }

    async fn add_member(
        &self,
        _: Request<v1::AddMemberRequest>,
    ) -> Result<Response<v1::AddMemberResponse>, Status> {
        not_scripted()
    }

    async fn promote(
        &self,
        _: Request<v1::PromoteRequest>,
    ) -> Result<Response<v1::PromoteResponse>, Status> {
        not_scripted()
    }

    async fn remove(
        &self,
        _: Request<v1::RemoveRequest>,
    ) -> Result<Response<v1::RemoveResponse>, Status> {
        not_scripted()
    }

    async fn transfer_leader(
        &self,
        _: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderResponse>, Status> {
        not_scripted()
    }

    async fn drain(
        &self,
        _: Request<v1::DrainRequest>,
    ) -> Result<Response<v1::DrainResponse>, Status> {
        not_scripted()
    }

    async fn diagnose(
        &self,
        _: Request<v1::DiagnoseRequest>,
    ) -> Result<Response<Self::DiagnoseStream>, Status> {
        not_scripted()
    }

    async fn save_snapshot(
        &self,
        _: Request<v1::SaveSnapshotRequest>,
    ) -> Result<Response<Self::SaveSnapshotStream>, Status> {
        not_scripted()
    }
}

#[tonic::async_trait]
impl UpstreamService for Service {
    async fn list(
        &self,
        _: Request<v1::ListRequest>,
    ) -> Result<Response<v1::ListResponse>, Status> {
        let upstreams = self.0.operators.upstreams.lock().clone();
        Ok(Response::new(v1::ListResponse { upstreams }))
    }

    async fn pause(
        &self,
        _: Request<v1::PauseRequest>,
    ) -> Result<Response<v1::PauseResponse>, Status> {
        not_scripted()
    }

    async fn resume(
        &self,
        _: Request<v1::ResumeRequest>,
    ) -> Result<Response<v1::ResumeResponse>, Status> {
        not_scripted()
    }

    async fn preview(
        &self,
        _: Request<v1::PreviewRequest>,
    ) -> Result<Response<v1::PreviewResponse>, Status> {
        not_scripted()
    }
}

#[tonic::async_trait]
impl Health for Service {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        assert!(request.metadata().get("authorization").is_none());
        let status = if *self.0.operators.is_not_serving.lock() {
            ServingStatus::NotServing
        } else {
            ServingStatus::Serving
        };
        Ok(Response::new(HealthCheckResponse {
            status: status.into(),
        }))
    }

    type WatchStream = stream::Empty<Result<HealthCheckResponse, Status>>;

    async fn watch(
        &self,
        _: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        not_scripted()
    }
}
