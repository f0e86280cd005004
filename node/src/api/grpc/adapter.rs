//! The gRPC front end for the operation layer: the path selects the method, and errors are statuses.

use std::time::Duration;

use holdfast_proto::{limits::CLIENT_MESSAGE_BYTES_MAX, reason};
use http::HeaderMap;
use tonic::{Status, body::Body};

use super::CONTROL_MESSAGE_BYTES_MAX;
use crate::{
    api::{EarlyResponse, FrontEnd, ProtocolAdapter},
    error::{Code, Error},
    request::Operation,
    telemetry::methods::Method,
};

#[derive(Debug, Clone, Copy)]
pub struct Grpc;

impl FrontEnd for Grpc {
    type Adapter = Self;

    fn route<B>(
        &self,
        request: &mut http::Request<B>,
    ) -> Result<(&'static Method, Self), EarlyResponse> {
        Ok((Method::of(request.uri().path()), Self))
    }
}

impl ProtocolAdapter for Grpc {
    fn timeout(&self, headers: &HeaderMap) -> Option<Duration> {
        holdfast_proto::timeout::parse(headers.get("grpc-timeout")?.to_str().ok()?)
    }

    /// tonic decodes the message before any handler can check permissions.
    fn before_body(&self, operation: &Operation) -> Result<(), Error> {
        operation.require_credentials()
    }

    fn refuse(&self, error: Error) -> http::Response<Body> {
        Status::from(error).into_http()
    }

    /// A handler's response is already recorded, or will be when its stream ends.
    fn end(
        &self,
        answer: http::Response<Body>,
        method: &Method,
    ) -> (http::Response<Body>, Option<Code>) {
        let answer = of_codec(answer, method);
        let status = answer.extensions().get::<Status>();
        let code = status.map(|status| status.code().into());
        (answer, code.or((!method.is_ours()).then_some(Code::Ok)))
    }
}

/// Rewrites tonic's codec errors as API errors. tonic reports an oversized message as OUT_OF_RANGE and
/// an undecodable one as INTERNAL, although both are client errors. They are recognized by having no
/// details, which every API status has.
fn of_codec(answer: http::Response<Body>, method: &Method) -> http::Response<Body> {
    let Some(status) = answer
        .extensions()
        .get::<Status>()
        .filter(|status| method.is_ours() && status.details().is_empty())
    else {
        return answer;
    };
    let error = match status.code() {
        tonic::Code::OutOfRange => too_large(method),
        tonic::Code::Internal => Error::new(
            reason::INVALID_FIELD,
            format!("failed to decode the request: {}", status.message()),
        ),
        _ => return answer,
    };
    Status::from(error.not_applied()).into_http()
}

/// Blames the value if the request has one, since no other field can be that large.
fn too_large(method: &Method) -> Error {
    let limit = match method.rpc() {
        Some(rpc) if rpc.starts_with("holdfast.v1.CacheService/") => CLIENT_MESSAGE_BYTES_MAX,
        _ => CONTROL_MESSAGE_BYTES_MAX,
    };
    let message = format!("the message exceeds the limit of {limit} bytes");
    if method.has_value {
        Error::too_large("value", message)
    } else {
        Error::new(reason::TOO_LARGE, message)
    }
}
