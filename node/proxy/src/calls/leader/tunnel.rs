//! Opens a connection to an upstream through the leader, which copies its bytes in both directions.
//!
//! The leader dials only its own endpoints of that upstream. A stream that breaks is an error for its reader, and
//! never the end of a body.

use std::{io, sync::Arc};

use futures::{
    FutureExt as _, StreamExt as _, TryStreamExt as _,
    future::{BoxFuture, ready},
    stream::{self, BoxStream},
};
use holdfast_proto::{
    ShardId,
    peer::{TunnelRequest, TunnelResponse},
};
use holdfast_raft::{Leader, Peers};
use holdfast_upstream::http::reverse::{ByteStream, TunnelPeer};
use tokio::io::{copy_buf, duplex, join, split};
use tokio_util::io::{ReaderStream, StreamReader};
use tonic::{Status, Streaming};

use crate::calls::OriginCalls;

/// The most that one message carries.
const MESSAGE_BYTES_MAX: usize = 64 << 10;

pub type TunnelStream = BoxStream<'static, Result<TunnelResponse, Status>>;

struct LeaderTunnel {
    peers: Arc<Peers>,
    leader: u64,
    shard: ShardId,
    upstream: Arc<str>,
}

pub(in crate::calls) fn tunnel_peer(
    peers: Arc<Peers>,
    leader: Leader,
    shard: ShardId,
    upstream: &Arc<str>,
) -> Arc<dyn TunnelPeer> {
    Arc::new(LeaderTunnel {
        peers,
        leader: leader.id,
        shard,
        upstream: upstream.clone(),
    })
}

impl TunnelPeer for LeaderTunnel {
    fn connect(&self, origin: String) -> BoxFuture<'_, io::Result<Box<dyn ByteStream>>> {
        let first = TunnelRequest {
            header: Some(self.peers.header(self.leader, self.shard)),
            upstream: self.upstream.to_string(),
            origin,
            ..TunnelRequest::default()
        };
        let (writer, written) = duplex(MESSAGE_BYTES_MAX);
        let parts = ReaderStream::with_capacity(written, MESSAGE_BYTES_MAX)
            .filter_map(|part| ready(part.ok()));
        let rest = parts.map(|data| TunnelRequest {
            data,
            ..TunnelRequest::default()
        });
        Box::pin(async move {
            let opened = self
                .peers
                .open_tunnel(self.leader, stream::iter([first]).chain(rest));
            let responses = opened.await.map_err(io::Error::other)?;
            let reader = StreamReader::new(
                responses
                    .map_ok(|response| response.data)
                    .map_err(io::Error::other),
            );
            Ok(Box::new(join(reader, writer)) as Box<dyn ByteStream>)
        })
    }
}

impl OriginCalls {
    /// Connects to an upstream for another node. The connection lasts as long as the returned stream.
    pub async fn serve_tunnel(
        &self,
        first: &TunnelRequest,
        requests: Streaming<TunnelRequest>,
    ) -> Result<TunnelStream, Status> {
        let rules = self.node().rules.load_full();
        let http = rules
            .upstream(&first.upstream)
            .and_then(|upstream| upstream.http());
        let http = http.ok_or_else(|| Status::not_found("this node has no such HTTP upstream"))?;
        let failed = |error: io::Error| Status::unavailable(error.to_string());
        let (reader, mut writer) =
            split(http.connect_for_peer(&first.origin).await.map_err(failed)?);
        let mut sent = StreamReader::new(
            requests
                .map_ok(|request| request.data)
                .map_err(io::Error::other),
        );
        // The origin may still respond after it has stopped reading.
        let upload = async move {
            let _ = copy_buf(&mut sent, &mut writer).await;
            std::future::pending::<()>().await;
        };
        let received = ReaderStream::with_capacity(reader, MESSAGE_BYTES_MAX);
        let responses = received
            .map_ok(|data| TunnelResponse { data })
            .map_err(failed);
        Ok(responses.take_until(upload.boxed()).boxed())
    }
}
