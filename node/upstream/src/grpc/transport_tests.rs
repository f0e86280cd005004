//! Tests a loader's HTTP/2 server that compresses, refuses streams and retires connections.

use std::{io::Write as _, sync::Arc};

use bytes::{BufMut as _, Bytes};
use flate2::{Compression, write::GzEncoder};
use h2::Reason;
use holdfast_proto::{
    Key,
    v1::{FailureClass, LoadResponse, load_response::Result as Loaded},
};
use holdfast_runtime::clock::Clock;
use http::{HeaderMap, HeaderValue, Response};
use prost::Message as _;
use tokio::net::{TcpListener, TcpStream};

use super::{GrpcSpec, LoaderUrl};
use crate::{Bounds, FetchParams, Kind as _, Limits, Parts, Shared, tls::Tls};

/// How the server treats one connection.
#[derive(Clone, Copy)]
enum Script {
    /// Sends GOAWAY before it accepts a stream.
    GoAway,
    /// Refuses this many streams, then responds with a compressed value of this size.
    Serve { refusals: usize, bytes: usize },
}

fn compressed_message(bytes: usize) -> Bytes {
    let response = LoadResponse {
        result: Some(Loaded::Value(vec![b'x'; bytes].into())),
        ..Default::default()
    };
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(&response.encode_to_vec()).unwrap();
    let compressed = encoder.finish().unwrap();
    let mut message = vec![1_u8];
    message.put_u32(u32::try_from(compressed.len()).unwrap());
    message.extend(compressed);
    message.into()
}

async fn serve(mut stream: TcpStream, script: Script) -> Option<()> {
    let Script::Serve {
        mut refusals,
        bytes,
    } = script
    else {
        // Empty SETTINGS, then GOAWAY with last stream 0 and NO_ERROR.
        let frames = b"\0\0\0\x04\0\0\0\0\0\0\0\x08\x07\0\0\0\0\0\0\0\0\0\0\0\0\0";
        tokio::io::AsyncWriteExt::write_all(&mut stream, frames)
            .await
            .ok()?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink())
            .await
            .ok()?;
        return Some(());
    };
    let mut connection = h2::server::handshake(stream).await.ok()?;
    // Dropping a request whose body is unread would reset its stream.
    let mut requests = Vec::new();
    while let Some(Ok((request, mut respond))) = connection.accept().await {
        requests.push(request);
        if refusals > 0 {
            refusals -= 1;
            respond.send_reset(Reason::REFUSED_STREAM);
            continue;
        }
        let head = Response::builder()
            .header("content-type", "application/grpc")
            .header("grpc-encoding", "gzip");
        let mut body = respond.send_response(head.body(()).ok()?, false).ok()?;
        body.send_data(compressed_message(bytes), false).ok()?;
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        body.send_trailers(trailers).ok()?;
    }
    Some(())
}

/// Fetches from a server that accepts one connection per script. Returns the size of the value.
async fn fetch(scripts: Vec<Script>) -> Result<usize, FailureClass> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        for script in scripts {
            let (stream, _) = listener.accept().await.unwrap();
            tokio::spawn(serve(stream, script));
        }
    });
    let spec = GrpcSpec {
        url: LoaderUrl::parse(&url).unwrap(),
        metadata: Vec::new(),
        tls: Tls::default(),
        bounds: Bounds {
            fetch_timeout: std::time::Duration::from_secs(60),
            max_body_bytes: 1_000,
            ..Bounds::default()
        },
    };
    let parts = Parts {
        name: "shop",
        limits: Limits::default(),
        secrets: &Arc::default(),
        shared: &Shared::new(Clock::system()),
    };
    let source = spec.build(parts).unwrap();
    let (key, headers) = (Key::new("k").unwrap(), HeaderMap::new());
    let fetched = source
        .fetch(FetchParams::of(&key, &[], &headers, None))
        .await;
    let fetched = fetched.map_err(|failed| failed.class)?;
    Ok(fetched.into_value().unwrap().body.len())
}

#[tokio::test]
async fn gzip_response_is_decoded_within_the_limit() {
    let of = |bytes| vec![Script::Serve { refusals: 0, bytes }];
    assert_eq!(fetch(of(1_000)).await, Ok(1_000));
    assert_eq!(fetch(of(300_000)).await, Err(FailureClass::TooLarge));
}

#[tokio::test]
async fn unprocessed_call_is_repeated_a_bounded_number_of_times() {
    let refusing = |refusals| Script::Serve { refusals, bytes: 7 };
    assert_eq!(fetch(vec![refusing(3)]).await, Ok(7));
    assert_eq!(
        fetch(vec![Script::GoAway, Script::GoAway, refusing(0)]).await,
        Ok(7)
    );
    assert_eq!(
        fetch(vec![refusing(usize::MAX)]).await,
        Err(FailureClass::Connect)
    );
}
