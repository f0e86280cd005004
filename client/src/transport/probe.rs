//! Checks that a peer responds on a connection. A completed TCP handshake does not show this: a
//! frozen process, or a proxy whose target is gone, still accepts connections.

use std::{future::poll_fn, time::Duration};

use tonic::{
    body::Body,
    codegen::{Service as _, http::Request},
    transport::Channel,
};

use crate::error::last_cause;

/// How long a peer may take to respond to a probe or to an HTTP/2 keepalive ping.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const HEALTH_CHECK: &str = "/grpc.health.v1.Health/Check";
/// The gRPC frame of an empty message.
const EMPTY_MESSAGE: &str = "\0\0\0\0\0";

/// Sends a health check. Any response counts, because the call that follows reports whether the
/// node can serve it. The error is a human-readable cause.
pub(crate) async fn probe(mut channel: Channel) -> Result<(), String> {
    let request = Request::post(HEALTH_CHECK)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Body::new(EMPTY_MESSAGE.to_owned()))
        .map_err(|error| error.to_string())?;
    let response = async move {
        poll_fn(|context| channel.poll_ready(context)).await?;
        channel.call(request).await
    };
    match tokio::time::timeout(PROBE_TIMEOUT, response).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(last_cause(&error)),
        Err(_) => Err(format!("no response within {PROBE_TIMEOUT:?}")),
    }
}
