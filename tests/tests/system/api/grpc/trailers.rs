//! The plain trailers of errors, including those that no handler produces.

use bytes::Bytes;
use holdfast_proto::{limits::CLIENT_MESSAGE_BYTES_MAX, reason, v1};
use http_body_util::{BodyExt as _, Full};
use tonic::body::Body;
use tower::ServiceExt as _;

use super::{NodeApi, set, setup, start};

/// Sends raw bytes, and returns the response's headers and trailers together.
async fn call(node: &NodeApi, method: &str, encoding: &str, wire: Vec<u8>) -> http::HeaderMap {
    let request = http::Request::post(format!("/holdfast.v1.CacheService/{method}"))
        .header("content-type", "application/grpc")
        .header("grpc-encoding", encoding)
        .body(Body::new(Full::new(Bytes::from(wire))))
        .unwrap();
    let (head, body) = node.channel().oneshot(request).await.unwrap().into_parts();
    let mut metadata = head.headers;
    let trailers = body.collect().await.unwrap().trailers().cloned();
    metadata.extend(trailers.unwrap_or_default());
    metadata
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handler_errors_have_plain_trailers() {
    let (cluster, nodes) = start(setup(1)).await;
    let mut client = nodes[0].client();
    let conflicting = v1::SetRequest {
        if_version: Some(7),
        ..set("k", "v")
    };
    let status = client.set(conflicting).await.unwrap_err();
    let trailer = status.metadata().get("holdfast-reason").unwrap();
    assert_eq!(trailer, reason::VERSION_CONFLICT);
    assert_eq!(status.metadata().get("holdfast-applied").unwrap(), "no");

    let status = client.get(v1::GetRequest::default()).await.unwrap_err();
    let trailer = status.metadata().get("holdfast-reason").unwrap();
    assert_eq!(trailer, reason::INVALID_FIELD);
    cluster.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn router_and_codec_errors_have_plain_trailers() {
    let (cluster, nodes) = start(setup(1)).await;
    let node = &nodes[0];
    let undecodable = vec![0, 0, 0, 0, 1, 0xff];
    let length = u32::try_from(CLIENT_MESSAGE_BYTES_MAX + 1).unwrap();
    let oversized = [&[0][..], &length.to_be_bytes()[..]].concat();
    for (method, wire, expected) in [
        ("Unknown", &undecodable, reason::NOT_BUILT),
        ("Set", &undecodable, reason::INVALID_FIELD),
        ("Set", &oversized, reason::TOO_LARGE),
        ("Exchange", &undecodable, reason::INVALID_FIELD),
        ("Exchange", &oversized, reason::TOO_LARGE),
    ] {
        for encoding in ["identity", "gzip"] {
            let metadata = call(node, method, encoding, wire.clone()).await;
            assert_eq!(metadata["holdfast-reason"], expected, "{method} {encoding}");
            let is_marked = metadata.contains_key("holdfast-applied");
            assert_eq!(is_marked, method == "Set", "{method} {encoding}");
        }
    }

    let metadata = call(node, "Set", "snappy", undecodable).await;
    assert_eq!(metadata["holdfast-reason"], reason::NOT_BUILT);
    assert_eq!(metadata["grpc-accept-encoding"], "gzip,identity");
    cluster.stop().await.unwrap();
}
