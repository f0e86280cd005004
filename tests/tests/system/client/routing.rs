//! The Rust client sends each write to the leader of its shard.

use std::collections::BTreeSet;

use anyhow::{bail, ensure};
use holdfast_client::{Client, Maker, Replica, Role, TxnOp};
use holdfast_tests::cluster::until;

use crate::in_process;

const SHARDS: u32 = 6;
/// Enough keys to reach every shard.
const KEYS: usize = 40;

/// Sends every kind of write, and returns the replicas that responded.
async fn write_all_kinds(client: &Client, key: &str) -> anyhow::Result<Vec<Replica>> {
    let mut replicas = vec![
        client.set(key, "1").await?.replica,
        client.touch(key).await?.replica,
        client.incr(key).await?.replica,
        client.txn().then(TxnOp::add(key, 1)).await?.replica,
        client.invalidate(key).await?.replica,
        client.delete(key).await?.replica,
    ];
    for completes in [false, true] {
        let leased = client.lease(key).await?;
        let Maker::Caller(lease) = leased.maker else {
            bail!("no lease was granted for {key}");
        };
        replicas.push(leased.found.replica);
        replicas.push(if completes {
            lease.complete("1").await?.replica
        } else {
            lease.abandon().await?.replica
        });
    }
    Ok(replicas)
}

/// Returns the number of nodes that responded, or 0 if one of them had to forward its write.
fn leaders_reached(replicas: &[Replica]) -> usize {
    if replicas.iter().any(|replica| replica.role != Role::Leader) {
        return 0;
    }
    let nodes: BTreeSet<u64> = replicas.iter().map(|replica| replica.node_id).collect();
    nodes.len()
}

/// Waits until a round of Sets goes straight to `nodes` different leaders.
async fn until_sets_are_direct(client: &Client, nodes: usize) -> anyhow::Result<()> {
    let mut failure = None;
    let waited = until("Sets go straight to their leaders", async || {
        let mut replicas = Vec::new();
        for n in 0..KEYS {
            match client.set(format!("{{{n}}}set"), "1").await {
                Ok(stored) => replicas.push(stored.replica),
                Err(error) => {
                    failure = Some(error);
                    return true;
                }
            }
        }
        leaders_reached(&replicas) == nodes
    })
    .await;
    ensure!(failure.is_none(), "a Set failed: {failure:?}");
    waited
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_write_goes_to_its_shards_leader() -> anyhow::Result<()> {
    let setup = in_process().in_memory().shards(SHARDS).hash_tags();
    let cluster = setup.start().await?;
    let client = cluster.client(0);
    until_sets_are_direct(&client, 3).await?;
    let mut replicas = Vec::new();
    for n in 0..KEYS {
        replicas.extend(write_all_kinds(&client, &format!("kinds/{{{n}}}")).await?);
    }
    let forwarded = replicas
        .iter()
        .filter(|replica| replica.role != Role::Leader);
    // One kind of write without routing would make this about 7%.
    ensure!(forwarded.count() <= replicas.len() / 100, "{replicas:?}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_find_the_new_leaders_after_a_node_stops() -> anyhow::Result<()> {
    let mut cluster = in_process().in_memory().shards(SHARDS).start().await?;
    let client = cluster.client_of_all();
    // Reads open an Exchange stream first, so that the stream's metadata names the leaders.
    for _ in 0..KEYS {
        client.get("absent").await?;
    }
    until_sets_are_direct(&client, 3).await?;
    cluster.stop_node(0).await?;
    until_sets_are_direct(&client, 2).await?;
    cluster.stop().await
}
