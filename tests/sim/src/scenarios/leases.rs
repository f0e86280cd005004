//! Lease requests that overtake each other.

use anyhow::{Context as _, ensure};
use holdfast_proto::v1::{self, Consistency, LeaseState};
use tokio::time::sleep;

use super::{
    TIMEOUT, all_but, leader, ms,
    requests::{get, get_request, read, succeeded},
    script,
};
use crate::world::{NodeId, Script, Setup, World};

const KEY: &str = "leased";

/// The first attempt reaches the leader after its retry has won the lease and a Delete has voided it.
pub(super) fn late_duplicate(setup: &mut Setup, world: World) -> Script {
    setup.policy(format!("{{match: {KEY}, leases: true}}"));
    script(world, async move {
        let leader = leader(world).await;
        let follower = all_but(leader)[0];
        world.delay_one_way(follower, leader, ms(200));
        let retry = async {
            sleep(ms(50)).await;
            let id = acquire(world, leader).await?;
            for node in [leader, all_but(leader)[1]] {
                let again = acquire(world, node).await?;
                ensure!(again == id, "a retry got lease {again} instead of {id}");
            }
            let request = v1::DeleteRequest {
                target: Some(v1::delete_request::Target::Key(KEY.into())),
                ..Default::default()
            };
            let reply = world.request(leader, TIMEOUT, |cache, call| async move {
                cache.delete(request, &call).await
            });
            succeeded(reply.await)?;
            Ok(id)
        };
        let (late, voided) = tokio::join!(acquire(world, follower), retry);
        late?;
        let request = v1::CompleteLeaseRequest {
            key: KEY.into(),
            lease_id: voided?,
            value: "computed before the Delete".into(),
            ..Default::default()
        };
        let reply = world.request(leader, TIMEOUT, |cache, call| async move {
            cache.complete_lease(request, &call).await
        });
        let is_completed = reply.await.result.is_ok();
        let value = read(world, leader, KEY).await?.value;
        ensure!(
            !is_completed && value.is_none(),
            "the lease wrote {value:?}"
        );
        Ok(())
    })
}

/// Wins the lease with a fixed request ID, and returns the lease's ID.
async fn acquire(world: World, node: NodeId) -> anyhow::Result<u64> {
    let request = v1::GetRequest {
        lease: true,
        request_id: Some(v1::RequestId {
            client: vec![7; 16].into(),
            seq: 1,
            done_below: 0,
        }),
        ..get_request(KEY, Consistency::Local)
    };
    let lease = succeeded(get(world, node, request).await)?.lease;
    let lease = lease.context("the response has no lease")?;
    ensure!(lease.state() == LeaseState::Won, "n{node} gave {lease:?}");
    Ok(lease.id)
}
