//! Streams the member list to clients whenever it changes, so that they can read from the nearest
//! node and fail over when it is gone.

use std::{sync::Arc, time::Duration};

use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use holdfast_error::Error;
use holdfast_proto::{reason, v1::WatchMembersResponse};
use holdfast_raft::{Membership, Replicas};
use tokio_util::sync::CancellationToken;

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
        Some((Err(not_participating(&replicas)), None))
    });
    updates.boxed()
}

/// Returns the error of a node that cannot speak for a cluster, with its reason.
pub(crate) fn not_participating(replicas: &Replicas) -> Error {
    let why = match &*replicas.membership().borrow() {
        Membership::Member => "it is stopping".to_owned(),
        Membership::Forming(why) | Membership::Retired(why) | Membership::Failed(why) => {
            why.clone()
        }
    };
    let message =
        format!("this node is not participating in a cluster, so ask another node: {why}");
    let error = Error::new(reason::NOT_READY, message);
    if replicas.peers().is_some() {
        return error;
    }
    // A client does not retry on a node that has been without a leader for longer than its timeout.
    let uptime = replicas.clock().monotonic();
    error.with(reason::LEADERLESS_MS, uptime.as_millis())
}
