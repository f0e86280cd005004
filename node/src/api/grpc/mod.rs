//! The gRPC door: proto to rules and back, nothing more. The rules are in `cache`, what holds for
//! every operation in `operation`, the reasons of errors in `error`.

mod adapter;
mod cache;
mod cluster;
mod exchange;
#[cfg(test)]
mod tests;
mod trace;
mod unary_get;
mod upstream;

use std::sync::Arc;

use tonic::{Request, Status};

pub(crate) use self::unary_get::GetLayer;
pub use self::{
    adapter::Grpc,
    cache::{CacheServer, cache_service},
    cluster::{ClusterServer, cluster_service},
    trace::TraceLayer,
    upstream::{UpstreamServer, upstream_service},
};
use crate::{
    error::Error,
    request::{Operation, auth::ClientRequest},
};

/// Largest request to the cluster, upstream, health and reflection services. These carry only names,
/// which error responses quote at several times their size.
pub(crate) const CONTROL_MESSAGE_BYTES_MAX: usize = 16 << 10;

/// A request, and what the layer began for it. The only way to either, so that nothing is answered to
/// whoever may not ask it.
fn taken<T: ClientRequest>(request: Request<T>) -> Result<(Arc<Operation>, T), Status> {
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
