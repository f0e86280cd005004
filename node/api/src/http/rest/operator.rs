//! The REST endpoints for cluster status and upstreams. All need admin access.

use holdfast_error::Error;
use holdfast_http::{admitted::AdmittedRequest, browser::plain};
use holdfast_proto::v1;
use http::{Response, StatusCode};
use tonic::body::Body;

use super::{HttpHandler, json_response};

pub(super) async fn cluster(
    handler: &HttpHandler,
    admitted: AdmittedRequest,
) -> Result<Response<Body>, Error> {
    admitted.authorize(&v1::StatusRequest {})?;
    let status = Box::pin(async { Ok(handler.replicas.status().await) });
    let status = admitted.operation.run(status).await?;
    Ok(json_response("StatusResponse", &status))
}

pub(super) async fn upstreams(
    handler: &HttpHandler,
    admitted: AdmittedRequest,
) -> Result<Response<Body>, Error> {
    admitted.authorize(&v1::ListRequest {})?;
    let list = handler.cache.list_upstreams(admitted.operation.call());
    let list = admitted.operation.run(Box::pin(list)).await?;
    Ok(json_response("ListResponse", &list))
}

pub(super) async fn pause(
    handler: &HttpHandler,
    name: String,
    paused: bool,
    admitted: AdmittedRequest,
) -> Result<Response<Body>, Error> {
    if paused {
        admitted.authorize(&v1::PauseRequest { name: name.clone() })?;
    } else {
        admitted.authorize(&v1::ResumeRequest { name: name.clone() })?;
    }
    let pause = Box::pin(async {
        let call = admitted.operation.call();
        handler.cache.pause_upstream(name, paused, call).await?;
        Ok(v1::PauseResponse {})
    });
    admitted.operation.run(pause).await?;
    Ok(plain(StatusCode::NO_CONTENT, ""))
}
