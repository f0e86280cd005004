//! gRPC as a door: what a request asks for is its path, and what is wrong is a status.

use std::time::Duration;

use holdfast_proto::{limits::CLIENT_MESSAGE_BYTES_MAX, reason};
use http::HeaderMap;
use tonic::{Status, body::Body};

use super::CONTROL_MESSAGE_BYTES_MAX;
use crate::{
    api::{AtOnce, Door, Talk},
    error::{Code, Error},
    request::Operation,
    telemetry::methods::Method,
};

#[derive(Debug, Clone, Copy)]
pub struct Grpc;

impl Door for Grpc {
    type Talk = Self;

    fn take<B>(&self, request: &mut http::Request<B>) -> Result<(&'static Method, Self), AtOnce> {
        Ok((Method::of(request.uri().path()), Self))
    }
}

impl Talk for Grpc {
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

    /// What the rules answered is counted already, or is when its stream ends.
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

/// A message that the codec refuses never reaches a handler. tonic answers one beyond its bound with
/// OUT_OF_RANGE, and one that is no message of ours with INTERNAL; both are the caller's mistakes,
/// and are said here as every other mistake is. They are known by having no details, which every
/// status of ours has.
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

/// Of a Set only the value can be so large.
fn too_large(method: &Method) -> Error {
    let limit = match method.rpc() {
        Some(rpc) if rpc.starts_with("holdfast.v1.CacheService/") => CLIENT_MESSAGE_BYTES_MAX,
        _ => CONTROL_MESSAGE_BYTES_MAX,
    };
    let message = format!("the message exceeds the limit of {limit} bytes");
    match method.has_value {
        true => Error::too_large("value", message),
        false => Error::new(reason::TOO_LARGE, message),
    }
}
