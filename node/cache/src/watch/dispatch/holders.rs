//! Tracks the holders that relay this node's watches: whether they respond, and how many streams each
//! connection to them carries.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::WatchDispatcher;
use crate::router::Router;

/// A peer accepts 2,048 streams per connection, and a node many more watches. Some room is left for the
/// streams that are being closed.
const STREAMS_PER_CONNECTION: usize = 1_800;

#[derive(Default)]
pub(in crate::watch) struct RelayHolders(Mutex<HashMap<u64, HolderState>>);

/// One stream's share of the link to a holder.
pub(in crate::watch) struct HolderLink {
    /// Cancelled once the holder has stopped responding.
    pub(in crate::watch) lost: CancellationToken,
    /// The number of the connection to use.
    pub(in crate::watch) connection: usize,
    _stream: Arc<()>,
}

#[derive(Default)]
struct HolderState {
    lost: Option<CancellationToken>,
    /// Each stream holds a reference to its connection's element.
    connections: Vec<Arc<()>>,
}

impl WatchDispatcher {
    /// Reserves a stream to a holder. One task per holder polls its liveness for all watches.
    pub(in crate::watch) fn link_to(&self, router: &Router, holder: u64) -> HolderLink {
        let mut holders = self.holders.0.lock();
        let state = holders.entry(holder).or_default();
        state.lost.take_if(|lost| lost.is_cancelled());
        let lost = state.lost.get_or_insert_with(|| {
            let (lost, router) = (CancellationToken::new(), router.clone());
            let cancel_at_end = lost.clone().drop_guard();
            self.spawn_relay(async move {
                if let Some(route) = router.route_to(0) {
                    route.holder_is_lost(holder).await;
                }
                drop(cancel_at_end);
            });
            lost
        });
        let lost = lost.child_token();
        let (connection, stream) = state.reserve_stream();
        HolderLink {
            lost,
            connection,
            _stream: stream,
        }
    }
}

impl HolderState {
    /// Takes a place on the first connection that has one.
    fn reserve_stream(&mut self) -> (usize, Arc<()>) {
        let has_room = |streams: &Arc<()>| Arc::strong_count(streams) <= STREAMS_PER_CONNECTION;
        let connection = self.connections.iter().position(has_room);
        let connection = connection.unwrap_or_else(|| {
            self.connections.push(Arc::default());
            self.connections.len() - 1
        });
        (connection, self.connections[connection].clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_connection_takes_streams_again_once_one_ends() {
        let mut holder = HolderState::default();
        let streams = (0..STREAMS_PER_CONNECTION).map(|_| holder.reserve_stream());
        let mut streams: Vec<_> = streams.collect();
        assert!(streams.iter().all(|(connection, _)| *connection == 0));
        assert_eq!(holder.reserve_stream().0, 1);
        streams.pop();
        assert_eq!(holder.reserve_stream().0, 0);
    }
}
