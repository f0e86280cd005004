//! The gRPC front end. It only translates: cache semantics are in `cache`, admission in `request`, and
//! error reasons in `error`.

mod adapter;
mod cache;
mod cluster;
mod exchange;
mod gzip;
mod health;
mod routing;
mod session;
#[cfg(test)]
mod tests;
mod trace;
mod txn;
mod unary_get;
pub(crate) mod upgrade;
mod upstream;

use std::sync::Arc;

use holdfast_error::Error;
use holdfast_request::{Operation, auth::ClientRequest};
use http::HeaderName;
use tonic::{Request, Status};

pub use self::{
    adapter::Grpc,
    cache::cache_service,
    cluster::{cluster_service, placement_service},
    gzip::GzipLayer,
    health::HealthService,
    trace::TraceLayer,
    txn::txn_service,
    unary_get::GetService,
    upgrade::UpgradeService,
    upstream::{advice_service, upstream_service},
};

/// Largest request to the cluster, upstream, health and reflection services. These carry only names,
/// which error responses quote at several times their size.
pub const CONTROL_MESSAGE_BYTES_MAX: usize = 16 << 10;
/// Leaves room for a part of an uploaded shard.
const PLACEMENT_MESSAGE_BYTES_MAX: usize =
    holdfast_proto::image::PART_BYTES + CONTROL_MESSAGE_BYTES_MAX;
/// The gRPC message prefix: a compression flag and the length.
const PREFIX_BYTES: usize = 5;

static GRPC_ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
static GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// Authorizes a request, and returns its operation and message. Handlers get both only from here, so
/// none can skip the check.
fn authorized<T: ClientRequest>(request: Request<T>) -> Result<(Arc<Operation>, T), Status> {
    let operation = request.extensions().get::<Arc<Operation>>().cloned();
    let operation = operation.ok_or_else(|| {
        Error::internal(
            "the request has no operation context",
            "the admission layer is missing",
        )
    })?;
    let request = request.into_inner();
    operation.authorize(&request)?;
    Ok((operation, request))
}
