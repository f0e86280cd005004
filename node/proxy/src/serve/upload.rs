//! Receives a request's body: whole if it has to be parsed or signed, and otherwise as a stream to the origin.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_error::Error;
use holdfast_http::{admitted::AdmittedRequest, layer::RequestBody};
use holdfast_proto::{limits::CLIENT_MESSAGE_BYTES_MAX, reason};
use holdfast_request::Operation;
use holdfast_upstream::http::reverse::{READ_AHEAD_BYTES, Upload};
use http::Method;
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt as _, StreamBody};

use super::{ProxiedRequest, caller_body::CallerBody, method_of, protection::BodyHash};

/// A chunk joins so many reads from the caller's connection, if they arrive within this time.
const CHUNK_PARTS_MAX: usize = 32;
const CHUNK_DELAY_MAX: Duration = Duration::from_millis(5);

/// Reads the request's body, or its start if the rest can stream. The operation holds its capacity, and has
/// recorded nothing unless it fails.
pub(super) async fn receive(
    request: &mut ProxiedRequest,
    body: CallerBody,
) -> Result<(Operation, Option<Upload>), Error> {
    let method = method_of(request.access.is_write);
    let operation = request.start_operation(method)?;
    let length = body.size_hint().exact();
    let is_small = length.is_some_and(|length| length <= READ_AHEAD_BYTES as u64);
    if request.changes_origin() && !request.http().signs_bodies() && !is_small {
        let hash = (request.head.method == Method::POST).then(BodyHash::default);
        request.streamed_body = hash.clone();
        let upload = begin_stream(body, hash, &operation, request.settings().idle_timeout).await;
        let upload = upload.inspect_err(|error| request.record_failure(error))?;
        return Ok((operation, Some(upload)));
    }
    let operation = Arc::new(operation);
    let mut upload = AdmittedRequest {
        operation: operation.clone(),
        head: request.head.clone(),
        body: Box::pin(RequestBody::new(body, Some(operation.clone()))),
    };
    let received = operation.in_time_with_request(upload.body("body")).await;
    let received = received.flatten();
    request.body = received
        .inspect_err(|error| request.record_failure(error))?
        .into();
    drop(upload);
    let operation = Arc::into_inner(operation);
    let operation =
        operation.ok_or_else(|| Error::internal("an upload is still in use", "proxy"))?;
    Ok((operation, None))
}

/// Many origins need a `Content-Length`, so a body without one is buffered as far as the request buffers allow.
async fn begin_stream(
    mut body: CallerBody,
    hash: Option<BodyHash>,
    operation: &Operation,
    idle_timeout: Duration,
) -> Result<Upload, Error> {
    let mut length = body.size_hint().exact();
    let mut start: Vec<Vec<u8>> = Vec::new();
    let mut bytes = 0;
    let _parked = operation.park()?;
    while length.is_none() && bytes <= CLIENT_MESSAGE_BYTES_MAX {
        let frame = tokio::time::timeout(idle_timeout, body.frame()).await;
        let incomplete = || Error::new(reason::INVALID_FIELD, "the request body is incomplete");
        let frame = frame
            .map_err(|_| incomplete())?
            .transpose()
            .map_err(|_| incomplete())?;
        let Some(data) = frame.and_then(|frame| frame.into_data().ok()) else {
            length = Some(bytes as u64);
            break;
        };
        bytes += data.len();
        // A copy, because a frame keeps the connection's whole buffer alive.
        match start.last_mut() {
            Some(last) if last.len() < READ_AHEAD_BYTES => last.extend_from_slice(&data),
            _ => start.push(data.to_vec()),
        }
        if operation.reserve_request_bytes(data.len()).is_err() {
            break;
        }
    }
    let rest = body.into_data_stream().map_err(io::Error::other);
    let parts = stream::iter(start).map(Bytes::from).map(Ok).chain(rest);
    // Each part would become a chunk of its own, however large the caller's chunks are.
    let group = if length.is_some() { 1 } else { CHUNK_PARTS_MAX };
    let groups = tokio_stream::StreamExt::chunks_timeout(parts, group, CHUNK_DELAY_MAX);
    let parts = groups.map(move |parts| {
        let parts: Vec<Bytes> = parts.into_iter().collect::<io::Result<_>>()?;
        if let Some(hash) = &hash {
            parts.iter().for_each(|part| hash.add(part));
        }
        Ok(Frame::data(match &parts[..] {
            [only] => only.clone(),
            all => all.concat().into(),
        }))
    });
    Ok(Upload::new(StreamBody::new(parts).boxed_unsync(), length))
}
