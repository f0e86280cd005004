//! Decompresses gzip requests before tonic decodes them. Responses are never compressed.
//!
//! tonic's own decompression would bypass the request buffers, which count bytes as they arrive: a few
//! kilobytes on the wire could hold megabytes. This layer charges the decompressed size instead.

use std::{
    io::Read as _,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Bytes, BytesMut};
use flate2::bufread::MultiGzDecoder;
use holdfast_error::Error;
use holdfast_proto::reason;
use holdfast_request::Operation;
use http_body::{Body, Frame};
use tonic::Status;
use tower::{Layer, Service};

use super::{
    GRPC_ENCODING, PREFIX_BYTES,
    adapter::{message_bytes_max, too_large},
};

/// The first byte of a compressed message's prefix.
const COMPRESSED: u8 = 1;

/// Must be inside the operation layer, which provides the operation to charge.
#[derive(Debug, Clone, Copy)]
pub struct GzipLayer;

#[derive(Debug, Clone)]
pub struct GzipService<S> {
    inner: S,
}

/// A request body whose messages are all uncompressed.
#[derive(Debug)]
pub struct DecompressedBody<B> {
    body: B,
    /// `None` unless the request uses gzip.
    decompressor: Option<Box<Decompressor>>,
}

#[derive(Debug)]
struct Decompressor {
    operation: Arc<Operation>,
    /// Bytes that have arrived and are not yet part of a returned message.
    received: BytesMut,
}

impl<S> Layer<S> for GzipLayer {
    type Service = GzipService<S>;

    fn layer(&self, inner: S) -> GzipService<S> {
        GzipService { inner }
    }
}

impl<S, B> Service<http::Request<B>> for GzipService<S>
where
    S: Service<http::Request<DecompressedBody<B>>>,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<B>) -> S::Future {
        let mut decompressor = None;
        let encoding = request.headers().get(&GRPC_ENCODING);
        if encoding.is_some_and(|encoding| encoding.as_bytes() == b"gzip")
            && let Some(operation) = request.extensions().get::<Arc<Operation>>().cloned()
        {
            request.headers_mut().remove(&GRPC_ENCODING);
            decompressor = Some(Box::new(Decompressor {
                operation,
                received: BytesMut::new(),
            }));
        }
        self.inner
            .call(request.map(|body| DecompressedBody { body, decompressor }))
    }
}

impl<B> Body for DecompressedBody<B>
where
    B: Body<Data = Bytes, Error = Status> + Unpin,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { body, decompressor } = self.get_mut();
        let Some(decompressor) = decompressor else {
            return Pin::new(body).poll_frame(context);
        };
        loop {
            if let Some(message) = decompressor.next_message()? {
                return Poll::Ready(Some(Ok(Frame::data(message))));
            }
            let frame = ready!(Pin::new(&mut *body).poll_frame(context)).transpose()?;
            match frame.as_ref().and_then(Frame::data_ref) {
                Some(data) => decompressor.received.extend_from_slice(data),
                None if decompressor.received.is_empty() => return Poll::Ready(frame.map(Ok)),
                None => {
                    let error = decompressor.malformed("it ends inside a message");
                    return Poll::Ready(Some(Err(error.into())));
                }
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        let decompressor = self.decompressor.as_ref();
        self.body.is_end_stream() && decompressor.is_none_or(|rest| rest.received.is_empty())
    }
}

impl Decompressor {
    /// Returns the next message with its prefix, once all of it has arrived. It is decompressed in one
    /// step, so a client that stalls holds only the bytes that it sent.
    fn next_message(&mut self) -> Result<Option<Bytes>, Error> {
        let Some(&[flag, length @ ..]) = self.received.first_chunk::<PREFIX_BYTES>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(length) as usize;
        if length > message_bytes_max(self.operation.method()) {
            return Err(self.oversized());
        }
        if self.received.len() < PREFIX_BYTES + length {
            return Ok(None);
        }
        let message = self.received.split_to(PREFIX_BYTES + length).freeze();
        if flag != COMPRESSED {
            return Ok(Some(message));
        }
        let decompressed = self.decompress(&message[PREFIX_BYTES..])?;
        // The compressed bytes were charged when they arrived.
        let growth = decompressed.len().saturating_sub(message.len());
        self.operation.reserve_request_bytes(growth)?;
        Ok(Some(decompressed))
    }

    fn decompress(&self, compressed: &[u8]) -> Result<Bytes, Error> {
        let limit = message_bytes_max(self.operation.method());
        let mut message = vec![0; PREFIX_BYTES];
        let length = MultiGzDecoder::new(compressed)
            .take(limit as u64 + 1)
            .read_to_end(&mut message)
            .map_err(|error| self.malformed(error))?;
        if length > limit {
            return Err(self.oversized());
        }
        message[1..PREFIX_BYTES].copy_from_slice(&(length as u32).to_be_bytes());
        Ok(message.into())
    }

    fn oversized(&self) -> Error {
        self.refusal(too_large(self.operation.method()))
    }

    fn malformed(&self, cause: impl std::fmt::Display) -> Error {
        let message = format!("failed to decompress the request as gzip: {cause}");
        self.refusal(Error::new(reason::INVALID_FIELD, message))
    }

    /// Marks a write as not applied. An Exchange is not marked, since its earlier calls may have been.
    fn refusal(&self, error: Error) -> Error {
        if self.operation.method().is_mutation {
            error.not_applied()
        } else {
            error
        }
    }
}
