//! Tests of the decompression of requests. The system tests cover the rest of this front end.

use std::{collections::HashMap, io::Write as _, sync::Arc};

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use holdfast_proto::{limits::CLIENT_MESSAGE_BYTES_MAX, reason};
use holdfast_raft::Clock;
use holdfast_request::{Limits, Operations};
use holdfast_telemetry::{methods::Method, metrics::Metrics};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use tonic::{Code, Status, body::Body};
use tonic_types::StatusExt as _;
use tower::{Layer as _, ServiceExt as _};

use crate::grpc::{CONTROL_MESSAGE_BYTES_MAX, GzipLayer, gzip::DecompressedBody};

const SET: &str = "/holdfast.v1.CacheService/Set";

fn details(status: &Status) -> (Code, String, HashMap<String, String>) {
    let info = status.get_details_error_info().unwrap();
    assert_eq!(info.domain, reason::DOMAIN);
    (status.code(), info.reason, info.metadata)
}

fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    [&[flag][..], &length[..], message].concat()
}

fn compressed(message: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(message).unwrap();
    framed(1, &encoder.finish().unwrap())
}

/// Passes `wire` through the layer in small frames, and returns the body that tonic would read.
async fn decompress(limits: Limits, path: &str, wire: &[u8]) -> Result<Bytes, Status> {
    let operations = Operations::new(limits, Arc::new(Metrics::new()), Clock::system());
    let operation = operations.begin(Method::of(path), None, None, None);
    let frames: Vec<Result<Frame<Bytes>, Status>> = wire
        .chunks(3)
        .map(|chunk| Ok(Frame::data(Bytes::copy_from_slice(chunk))))
        .collect();
    let request = http::Request::post(path)
        .header("grpc-encoding", "gzip")
        .extension(operation.unwrap())
        .body(Body::new(StreamBody::new(futures::stream::iter(frames))))
        .unwrap();
    let read = tower::service_fn(|request: http::Request<DecompressedBody<Body>>| {
        request.into_body().collect()
    });
    Ok(GzipLayer.layer(read).oneshot(request).await?.to_bytes())
}

#[tokio::test]
async fn compressed_and_plain_messages_can_alternate() {
    let wire = [compressed(b"one"), framed(0, b"two"), compressed(b"")].concat();
    let expected = [framed(0, b"one"), framed(0, b"two"), framed(0, b"")].concat();
    let body = decompress(Limits::default(), SET, &wire).await;
    assert_eq!(body.unwrap(), expected);
}

#[tokio::test]
async fn decompressed_size_is_limited_per_method() {
    for (path, limit) in [
        (SET, CLIENT_MESSAGE_BYTES_MAX),
        ("/holdfast.v1.TxnService/Txn", CLIENT_MESSAGE_BYTES_MAX),
        ("/grpc.health.v1.Health/Check", CONTROL_MESSAGE_BYTES_MAX),
    ] {
        let zeros = vec![0; limit + 1];
        let body = decompress(Limits::default(), path, &compressed(&zeros[1..])).await;
        assert_eq!(body.unwrap().len(), 5 + limit, "{path}");
        let body = decompress(Limits::default(), path, &compressed(&zeros)).await;
        assert_eq!(details(&body.unwrap_err()).1, reason::TOO_LARGE, "{path}");
    }
}

#[tokio::test]
async fn decompressed_size_counts_against_the_request_buffers() {
    let limits = Limits {
        request_bytes: 1 << 20,
        ..Limits::default()
    };
    let wire = compressed(&vec![0; 2 << 20]);
    let (_, why, metadata) = details(&decompress(limits, SET, &wire).await.unwrap_err());
    assert_eq!(why, reason::OVERLOADED);
    assert_eq!(metadata["applied"], "no");
}

#[tokio::test]
async fn corrupt_or_truncated_gzip_is_a_client_error() {
    let valid = compressed(b"message");
    for wire in [
        framed(1, b"this is not gzip"),
        framed(1, &valid[5..valid.len() - 1]),
        valid[..valid.len() - 1].to_vec(),
    ] {
        let body = decompress(Limits::default(), SET, &wire).await;
        let (code, _, metadata) = details(&body.unwrap_err());
        assert_eq!(code, Code::InvalidArgument);
        assert_eq!(metadata["applied"], "no");
    }
}
