//! Tests the server fixtures that other suites use as upstreams.

use holdfast_tests::servers::{Postgres, Redis};

#[tokio::test]
#[ignore = "needs postgres, redis-server"]
async fn committed_rows_survive_a_crash() -> anyhow::Result<()> {
    let mut postgres = Postgres::start().await?;
    postgres
        .execute("CREATE TABLE t (n int); INSERT INTO t VALUES (1), (2)")
        .await?;
    postgres.kill();
    assert!(postgres.execute("SELECT 1").await.is_err());
    postgres.resume().await?;
    assert_eq!(postgres.execute("SELECT * FROM t").await?, 2);
    let redis = Redis::start().await?;
    let client = redis::Client::open(format!("redis://{}", redis.address()))?;
    let mut connection = client.get_multiplexed_async_connection().await?;
    let pong: String = redis::cmd("PING").query_async(&mut connection).await?;
    assert_eq!(pong, "PONG");
    Ok(())
}
