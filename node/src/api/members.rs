//! The cluster's members, told to clients whenever they change: so that these read from the nearest
//! node, and know whom to ask when it is gone.
//!
//! Must never know who listens.

use std::{sync::Arc, time::Duration};

use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use holdfast_proto::{reason, v1::WatchMembersResponse};
use holdfast_raft::Replicas;
use tokio_util::sync::CancellationToken;

use crate::error::Error;

/// A few members are compared so often: cheaper than to wake everybody with each write.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// So many looks without a change are followed by a word that there was none.
const SILENT_LOOKS: u32 = 10;

/// Ends with an error when the node stops, or does not take part any more.
pub(crate) fn told(
    replicas: Arc<Replicas>,
    stopping: CancellationToken,
) -> BoxStream<'static, Result<WatchMembersResponse, Error>> {
    let telling = Some((replicas, stopping, Vec::new()));
    let told = stream::unfold(telling, |telling| async {
        let (replicas, stopping, known) = telling?;
        for look in 0.. {
            if look > 0 {
                tokio::select! {
                    () = tokio::time::sleep(LOOK_EVERY) => {}
                    () = stopping.cancelled() => {}
                }
            }
            let members = replicas.members();
            if members.is_empty() || stopping.is_cancelled() {
                break;
            }
            if members != known || look == SILENT_LOOKS {
                let told = WatchMembersResponse {
                    members: members.clone(),
                };
                return Some((Ok(told), Some((replicas, stopping, members))));
            }
        }
        let why = "this node is not participating in the cluster; request the member list from another node";
        Some((Err(Error::new(reason::NOT_READY, why)), None))
    });
    told.boxed()
}
