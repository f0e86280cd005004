//! The standard gRPC health service. Every request evaluates the node's readiness, so its response
//! agrees with `/readyz`. Open watches also learn of changes by polling.

use std::{sync::Arc, time::Duration};

use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use holdfast_cache::ready::Readiness;
use holdfast_proto::v1::{
    advice_service_server, cache_service_server, cluster_service_server, placement_service_server,
    txn_service_server, upstream_service_server,
};
use holdfast_raft::{Replicas, task};
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tonic::{Request, Response, Status};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse,
    health_check_response::ServingStatus,
    health_server::{Health, HealthServer},
};

use super::CONTROL_MESSAGE_BYTES_MAX;

/// How often the status is polled while the node is not ready.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often it is polled otherwise. A shutdown or a change of membership updates it at once.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The names that have a status: the whole node, and each service.
const SERVICES: [&str; 7] = [
    "",
    advice_service_server::SERVICE_NAME,
    cache_service_server::SERVICE_NAME,
    cluster_service_server::SERVICE_NAME,
    placement_service_server::SERVICE_NAME,
    txn_service_server::SERVICE_NAME,
    upstream_service_server::SERVICE_NAME,
];

/// Serves one status for all of the node's services. Clones share their watches.
#[derive(Clone)]
pub struct HealthService {
    readiness: Arc<Readiness>,
    was_ready: watch::Sender<bool>,
}

impl HealthService {
    pub fn new(readiness: Arc<Readiness>) -> Self {
        Self {
            readiness,
            was_ready: watch::Sender::new(false),
        }
    }

    pub fn into_server(self) -> HealthServer<Self> {
        HealthServer::new(self).max_decoding_message_size(CONTROL_MESSAGE_BYTES_MAX)
    }

    /// Returns true if the node can serve reads. Notifies the watches if that has changed.
    pub fn refresh(&self) -> bool {
        let mut is_ready = false;
        // Evaluated under the channel's lock, so that an older result cannot replace a newer one.
        let has_changed = self.was_ready.send_if_modified(|was_ready| {
            is_ready = self.readiness.to_read().all_hold();
            std::mem::replace(was_ready, is_ready) != is_ready
        });
        if has_changed {
            tracing::info!(ready = is_ready, "readiness changed");
        }
        is_ready
    }

    /// Keeps the watches up to date. Never returns.
    pub async fn poll(self, replicas: Arc<Replicas>) {
        let mut membership = replicas.membership();
        loop {
            let period = if self.refresh() {
                READY_POLL_INTERVAL
            } else {
                POLL_INTERVAL
            };
            tokio::select! {
                () = task::until_next(period) => {}
                Ok(()) = membership.changed() => {}
            }
        }
    }
}

#[tonic::async_trait]
impl Health for HealthService {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        if !is_known(request.get_ref()) {
            return Err(Status::not_found("service not registered"));
        }
        Ok(Response::new(health_response(self.refresh())))
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        if !is_known(request.get_ref()) {
            // The protocol keeps the call open, in case the service appears.
            let status = ServingStatus::ServiceUnknown.into();
            let unknown = stream::iter([Ok(HealthCheckResponse { status })]);
            return Ok(Response::new(unknown.chain(stream::pending()).boxed()));
        }
        self.refresh();
        let changes = WatchStream::new(self.was_ready.subscribe());
        Ok(Response::new(changes.map(health_response).map(Ok).boxed()))
    }
}

fn is_known(request: &HealthCheckRequest) -> bool {
    SERVICES.contains(&request.service.as_str())
}

fn health_response(is_ready: bool) -> HealthCheckResponse {
    let status = if is_ready {
        ServingStatus::Serving
    } else {
        ServingStatus::NotServing
    };
    HealthCheckResponse {
        status: status.into(),
    }
}
