//! Redis hashes cannot be written until every member supports them.

use anyhow::ensure;

use super::{TODAY, counters::connect, earlier, level_of, replace, setup, until_raised};

const HASHES_LEVEL: f64 = 14.0;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hashes_are_refused_until_every_member_supports_them() -> anyhow::Result<()> {
    let is_supported = level_of(earlier()?).await? >= HASHES_LEVEL;
    let mut cluster = setup(earlier()?).resp().start().await?;
    let mut hset = redis::cmd("HSET");
    hset.arg("hash").arg("field").arg("value");

    replace(&mut cluster, 0, TODAY).await?;
    let mut connection = connect(cluster.addresses(0).resp).await?;
    match hset.query_async::<u32>(&mut connection).await {
        Ok(_) => ensure!(is_supported, "a hash was written below its feature level"),
        Err(error) => ensure!(
            !is_supported && error.to_string().contains("upgrade every member"),
            "{error}"
        ),
    }

    for node in 1..cluster.len() {
        replace(&mut cluster, node, TODAY).await?;
    }
    until_raised(&cluster, HASHES_LEVEL).await?;
    let mut connection = connect(cluster.addresses(0).resp).await?;
    let created: u32 = hset.query_async(&mut connection).await?;
    assert_eq!(created, u32::from(!is_supported));
    cluster.stop().await
}
