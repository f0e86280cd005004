//! A node's budgets follow its memory limit, whatever its shard count.

use anyhow::ensure;
use futures::future::try_join_all;
use holdfast_tests::{
    cluster::{Cluster, sum_of},
    origin::Origin,
};

use crate::in_process;

const MIB: f64 = (1 << 20) as f64;
const BUDGET: &str = "holdfast_memory_budget_bytes";
const USED: &str = "holdfast_memory_budget_used_bytes";

async fn one_node(shards: u32, config: &str) -> anyhow::Result<Cluster> {
    let setup = in_process().nodes(1, 1).shards(shards);
    setup.extra(config).start().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn budgets_add_up_to_less_than_the_limit() -> anyhow::Result<()> {
    // The memory engine takes most of the default memory tier.
    let default = if cfg!(feature = "rocksdb") {
        80.0..=80.0
    } else {
        28.0..=30.0
    };
    for (config, values) in [
        ("memory: {limit: 256MiB}\n", default),
        (
            "memory: {limit: 256MiB, max_bytes: 128MiB}\n",
            128.0..=128.0,
        ),
    ] {
        let cluster = one_node(1, config).await?;
        let (_, page) = cluster.admin(0, "/metrics").await?;
        let limit = sum_of(&page, "holdfast_memory_limit_bytes", &[]);
        ensure!(limit == 256.0 * MIB, "{config}{page}");
        ensure!(values.contains(&(sum_of(&page, BUDGET, &["\"values\""]) / MIB)));
        ensure!(sum_of(&page, BUDGET, &[]) < limit, "{config}{page}");
        cluster.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_share_the_budgets() -> anyhow::Result<()> {
    let cluster = one_node(8, "memory: {max_bytes: 8MiB}\n").await?;
    let client = cluster.client(0);
    for n in 0..200 {
        client.set(format!("k{n}"), vec![7_u8; 200 << 10]).await?;
    }
    let (_, page) = cluster.admin(0, "/metrics").await?;
    for label in ["\"values\"", "\"watch_history\""] {
        let [used, budget] = [USED, BUDGET].map(|name| sum_of(&page, name, &[label]));
        ensure!(0.0 < used && used <= budget, "{label}: {used} of {budget}");
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn largest_value_fits_the_smallest_budgets() -> anyhow::Result<()> {
    // Only a policy with an upstream can raise the size limit of a Set.
    let origin = Origin::start().await?;
    let config = format!(
        "memory: {{limit: 192MiB, max_bytes: 8MiB}}\nupstreams: {{files: {{http: {{url: \"{}\"}}}}}}\npolicies: [{{match: large, upstream: files, ttl: 1h, max_value_bytes: 8MiB}}]\n",
        origin.url("/large")
    );
    let cluster = one_node(4, &config).await?;
    let client = cluster.client(0);
    let value = vec![7_u8; 8 << 20];
    client.set("large", value.clone()).await?;
    ensure!(client.get("large").await?.answer.value.as_deref() == Some(&value[..]));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_memory_tier_keeps_request_capacity() -> anyhow::Result<()> {
    let cluster = one_node(1, "memory: {max_bytes: 64MiB}\n").await?;
    let (_, page) = cluster.admin(0, "/metrics").await?;
    let limit = sum_of(&page, "holdfast_memory_limit_bytes", &[]);
    ensure!(sum_of(&page, BUDGET, &[]) < limit, "{page}");
    ensure!(sum_of(&page, BUDGET, &["\"requests\""]) > 40.0 * MIB);
    let client = cluster.client(0);
    let set = async |n: usize| client.set(format!("k{n}"), vec![7_u8; 900_000]).await;
    try_join_all((0..40).map(set)).await?;
    cluster.stop().await
}
