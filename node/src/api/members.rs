//! Streams the member list to clients whenever it changes, so that they can read from the nearest
//! node and fail over when it is gone.

use std::{sync::Arc, time::Duration};

use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use holdfast_proto::{reason, v1::WatchMembersResponse};
use holdfast_raft::Replicas;
use tokio_util::sync::CancellationToken;

use crate::error::Error;

/// Polling a short member list is cheaper than waking every stream on each write.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// After this many polls without a change, the list is sent again as a heartbeat.
const HEARTBEAT_POLLS: u32 = 10;

/// Streams the member list. Ends with an error when the node stops or leaves the cluster.
pub(crate) fn watch(
    replicas: Arc<Replicas>,
    stopping: CancellationToken,
) -> BoxStream<'static, Result<WatchMembersResponse, Error>> {
    let state = Some((replicas, stopping, Vec::new()));
    let updates = stream::unfold(state, |state| async {
        let (replicas, stopping, known) = state?;
        for poll in 0.. {
            if poll > 0 {
                tokio::select! {
                    () = tokio::time::sleep(POLL_INTERVAL) => {}
                    () = stopping.cancelled() => {}
                }
            }
            let members = replicas.members();
            if members.is_empty() || stopping.is_cancelled() {
                break;
            }
            if members != known || poll == HEARTBEAT_POLLS {
                let response = WatchMembersResponse {
                    members: members.clone(),
                };
                return Some((Ok(response), Some((replicas, stopping, members))));
            }
        }
        let why = "this node is not participating in the cluster; request the member list from another node";
        Some((Err(Error::new(reason::NOT_READY, why)), None))
    });
    updates.boxed()
}
