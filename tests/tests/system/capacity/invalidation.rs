//! Bulk deletes reach exactly their own entries, and many prefixes do not exhaust a shared limit.

use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use holdfast_client::{Scope, State};
use holdfast_proto::limits::PREFIX_BARRIERS_MAX;

use crate::in_process;

const HOUR: Duration = Duration::from_secs(3_600);

fn prefix(prefix: impl Into<Bytes>) -> Scope {
    Scope::Prefix(prefix.into())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_prefixes_of_one_client_do_not_block_another() -> anyhow::Result<()> {
    let cluster = in_process().nodes(1, 1).start().await?;
    let (busy, other) = (cluster.client(0), cluster.client(0));
    other.set("b/1", "v").await?;
    for round in 0..=PREFIX_BARRIERS_MAX / 64 {
        let scopes = (0..64).map(|n| prefix(format!("a/{round}/{n}/")));
        try_join_all(scopes.map(|scope| busy.invalidate_many(scope).into_future())).await?;
    }
    other.delete_many(prefix("b/")).await?;
    assert_eq!(other.get("b/1").await?.answer.state, State::Miss);
    cluster.stop().await
}

/// An entry that settling missed would reappear when its barrier is retired.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_deletes_outlast_their_barriers_and_spare_their_neighbors() -> anyhow::Result<()> {
    let cluster = in_process().start().await?;
    let client = cluster.client(0);
    let groups = [("a/", "x"), ("a0", "x"), ("b/", "t"), ("c/", "tt")];
    for (group, tag) in groups {
        let set = |n: usize| client.set(format!("{group}{n}"), "v").tag(tag);
        try_join_all((0..300).map(|n| set(n).ttl(HOUR).into_future())).await?;
    }
    client.set("b/0", "v").tag("other").ttl(HOUR).await?;
    client.set("c/0", "v").tag("t").ttl(HOUR).await?;
    client.delete_many(prefix("a/")).await?;
    client.delete_many(Scope::Tag("t".into())).await?;

    cluster.advance(Duration::from_secs(11 * 60)).await?;
    cluster
        .until("the barriers are retired", async || {
            let barriers = cluster.metric(0, "holdfast_barriers", &[]).await;
            barriers.is_ok_and(|count| count == 0.0)
        })
        .await?;
    for (group, left) in [("a/", 0), ("a0", 300), ("b/", 1), ("c/", 299)] {
        let page = client.scan().prefix(group).limit(1_000).await?;
        assert_eq!(page.entries.len(), left, "{group}");
    }
    cluster.stop().await
}
