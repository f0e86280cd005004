//! An HTTP request that holds its capacity, and the reading of its body within that capacity.

use std::{pin::Pin, sync::Arc};

use bytes::{Bytes, BytesMut};
use holdfast_error::{Error, error_of};
use holdfast_proto::{limits::CLIENT_MESSAGE_BYTES_MAX, reason};
use holdfast_raft::Deadline;
use holdfast_request::{Operation, UPLOAD_PAUSE, auth::ClientRequest, slow_upload_bytes};
use http::{Version, request::Parts};
use http_body_util::BodyExt as _;
use tonic::Status;

/// Beyond this size a body's buffer is allocated once, because each doubling leaves a copy resident.
const GROWING_BODY_BYTES_MAX: usize = 256 << 10;

/// A request that has been authenticated and admitted, but not yet authorized.
pub struct AdmittedRequest {
    pub operation: Arc<Operation>,
    pub head: Parts,
    pub body: Pin<Box<dyn http_body::Body<Data = Bytes, Error = Status> + Send + Sync>>,
}

impl AdmittedRequest {
    /// Checks the client's permission. A handler must call this before it serves the request.
    pub fn authorize(&self, request: &impl ClientRequest) -> Result<(), Error> {
        self.operation.authorize(request)
    }

    /// Reads the whole body. If it is too large, the error names `field`.
    pub async fn body(&mut self, field: &'static str) -> Result<Bytes, Error> {
        let declared = self.body.size_hint().upper();
        let declared = declared.and_then(|bytes| usize::try_from(bytes).ok());
        let capacity = declared.unwrap_or(usize::MAX).min(CLIENT_MESSAGE_BYTES_MAX);
        let mut whole = BytesMut::new();
        let mut declared_until: Option<Deadline> = None;
        loop {
            // A body without a declared length counts as small until it has grown, and then reserves
            // in steps.
            let steps = whole.len() / GROWING_BODY_BYTES_MAX;
            let expected = declared.or((steps > 0).then_some((steps + 1) * GROWING_BODY_BYTES_MAX));
            if let Some(expected) = expected
                && self.head.version < Version::HTTP_2
            {
                let (call, mut bytes) = (self.operation.call(), expected.min(capacity));
                if declared_until.as_ref().is_some_and(Deadline::has_passed)
                    && let Some(permit) = call.permit()
                {
                    bytes = bytes.min(slow_upload_bytes(whole.len()));
                    permit.shrink_upload(bytes);
                }
                self.operation.pace_upload(bytes).await?;
                declared_until.get_or_insert_with(|| call.deadline.at_most(UPLOAD_PAUSE));
            }
            let frame = loop {
                if let Ok(frame) = tokio::time::timeout(UPLOAD_PAUSE, self.body.frame()).await {
                    break frame;
                }
                if let Some(permit) = self.operation.call().permit() {
                    permit.shrink_upload(whole.len());
                }
            };
            let Some(frame) = frame else {
                return Ok(whole.freeze());
            };
            let frame = frame.map_err(|status| {
                let broken = || Error::new(reason::INVALID_FIELD, "the request body is incomplete");
                error_of(&status).unwrap_or_else(broken)
            })?;
            let Ok(data) = frame.into_data() else {
                continue;
            };
            if whole.len() + data.len() > CLIENT_MESSAGE_BYTES_MAX {
                let message = format!(
                    "the request body exceeds the limit of {CLIENT_MESSAGE_BYTES_MAX} bytes"
                );
                return Err(Error::too_large(field, message));
            }
            if whole.len() + data.len() > GROWING_BODY_BYTES_MAX {
                whole.reserve(capacity.saturating_sub(whole.len()));
            }
            whole.extend_from_slice(&data);
        }
    }
}
