//! The gRPC front end for the operation layer: the path selects the method, and errors are statuses.

use std::time::Duration;

use holdfast_error::{Code, Error, REASON_TRAILER};
use holdfast_http::layer::{EarlyResponse, FrontEnd, ProtocolAdapter};
use holdfast_proto::{limits::CLIENT_MESSAGE_BYTES_MAX, reason, v1::placement_service_server};
use holdfast_request::Operation;
use holdfast_telemetry::methods::Method;
use http::{HeaderMap, HeaderValue};
use tonic::{Status, body::Body, metadata::MetadataValue};

use super::{CONTROL_MESSAGE_BYTES_MAX, GRPC_STATUS, PLACEMENT_MESSAGE_BYTES_MAX};

/// The services whose requests carry keys and values.
const DATA_SERVICES: [&str; 2] = ["holdfast.v1.CacheService/", "holdfast.v1.TxnService/"];
/// UNIMPLEMENTED, as the header `grpc-status` spells it.
const UNIMPLEMENTED: &[u8] = b"12";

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
        let answer = if method.is_ours() {
            of_codec(answer, method)
        } else {
            of_router(answer)
        };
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
        .filter(|status| status.details().is_empty())
    else {
        return answer;
    };
    let error = match status.code() {
        tonic::Code::OutOfRange => too_large(method),
        tonic::Code::Internal => Error::new(
            reason::INVALID_FIELD,
            format!("failed to decode the request: {}", status.message()),
        ),
        tonic::Code::Unimplemented => return unsupported_encoding(status).into_http(),
        _ => return answer,
    };
    Status::from(error.not_applied()).into_http()
}

fn unsupported_encoding(refusal: &Status) -> Status {
    let message = format!("{}; use gzip or no compression", refusal.message());
    let mut status = Status::from(Error::new(reason::NOT_BUILT, message).not_applied());
    let accepted = MetadataValue::from_static("gzip,identity");
    status
        .metadata_mut()
        .insert("grpc-accept-encoding", accepted);
    status
}

/// Adds the reason to the router's refusal of an unknown method.
fn of_router(mut answer: http::Response<Body>) -> http::Response<Body> {
    let headers = answer.headers_mut();
    let code = headers.get(&GRPC_STATUS);
    if code.is_some_and(|code| code.as_bytes() == UNIMPLEMENTED) {
        headers.insert(REASON_TRAILER, HeaderValue::from_static(reason::NOT_BUILT));
    }
    answer
}

/// Adds the reason to a codec error that ends a stream. Its code stays, since clients may match on it.
pub(super) fn with_codec_reason(mut status: Status) -> Status {
    let reason = match status.code() {
        _ if !status.details().is_empty() => return status,
        tonic::Code::OutOfRange => reason::TOO_LARGE,
        tonic::Code::Internal => reason::INVALID_FIELD,
        _ => return status,
    };
    let reason = MetadataValue::from_static(reason);
    status.metadata_mut().insert(REASON_TRAILER, reason);
    status
}

/// Returns the size limit of a method's request messages.
pub(super) fn message_bytes_max(method: &Method) -> usize {
    let rpc = method.rpc().unwrap_or_default();
    if DATA_SERVICES.iter().any(|&name| rpc.starts_with(name)) {
        CLIENT_MESSAGE_BYTES_MAX
    } else if rpc.starts_with(placement_service_server::SERVICE_NAME) {
        PLACEMENT_MESSAGE_BYTES_MAX
    } else {
        CONTROL_MESSAGE_BYTES_MAX
    }
}

/// Blames the value if the request has one, since no other field can be that large.
pub(super) fn too_large(method: &Method) -> Error {
    let limit = message_bytes_max(method);
    let message = format!("the message exceeds the limit of {limit} bytes");
    if method.has_value {
        Error::too_large("value", message)
    } else {
        Error::new(reason::TOO_LARGE, message)
    }
}
