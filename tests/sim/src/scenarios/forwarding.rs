//! Writes that a follower forwards while leadership moves.

use anyhow::ensure;
use holdfast_proto::reason;

use super::{
    all_but, leader, ms,
    requests::{set, set_request},
    transfer,
};
use crate::world::World;

/// A write that reaches the old leader too late is sent to the new one.
pub(super) async fn writes_during_transfers(world: World) -> anyhow::Result<()> {
    let mut written = 0;
    for _ in 0..6 {
        let from = leader(world).await;
        let others = all_but(from);
        let (to, follower) = (others[0], others[1]);
        let writes = (0..40).map(|start| async move {
            tokio::time::sleep(ms(start)).await;
            set(world, follower, set_request("key", None)).await.result
        });
        let writes = futures::future::join_all(writes);
        let (results, transferred) = tokio::join!(writes, transfer(world, from, to));
        transferred?;
        for result in results {
            match result {
                Ok(_) => written += 1,
                Err(failure) => ensure!(failure.reason() != reason::NO_LEADER, "{failure}"),
            }
        }
        tokio::time::sleep(ms(500)).await;
    }
    ensure!(written > 200, "only {written} of 240 writes succeeded");
    Ok(())
}
