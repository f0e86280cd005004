//! `/v1/overview`, `check` and `cluster health` agree about a cluster that is healthy, short of
//! voters or without a quorum.

use anyhow::Context as _;
use holdfast_tests::{
    cluster::Cluster,
    origin::{Behaviour, Origin},
};
use serde_json::Value;

use crate::{in_process, stored, users};

/// Returns the first overview from `node` that satisfies `holds`.
async fn overview_when(
    cluster: &Cluster,
    node: usize,
    what: &str,
    holds: impl Fn(&Value) -> bool,
) -> anyhow::Result<Value> {
    let mut last = Value::Null;
    let waited = cluster
        .until(what, async || {
            let Ok((200, body)) = cluster.admin(node, "/v1/overview").await else {
                return false;
            };
            last = serde_json::from_str(&body).unwrap();
            holds(&last)
        })
        .await;
    waited.with_context(|| last.to_string())?;
    Ok(last)
}

fn usages(overview: &Value) -> Vec<&Value> {
    let nodes = overview["nodes"].as_array().unwrap().iter();
    let usages = nodes.map(|node| &node["usage"]);
    usages.filter(|usage| !usage.is_null()).collect()
}

fn total(overview: &Value, counter: &str) -> u64 {
    let usages = usages(overview).into_iter();
    usages.map(|usage| usage[counter].as_u64().unwrap()).sum()
}

fn check(cluster: &Cluster, node: usize) -> anyhow::Result<(Option<i32>, String)> {
    let output = cluster.holdfast(node, &["check"])?;
    Ok((output.status.code(), String::from_utf8(output.stdout)?))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overview_counts_the_reads_of_all_nodes() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("Ada"));
    let extra = users(&origin, "", ", ttl: 1h");
    let cluster = in_process().extra(extra).start().await?;
    let client = cluster.client(cluster.leader().await?);
    client.set("k", "v").await?;
    for key in ["k", "k", "absent", "user/1"] {
        client.get(key).await?;
    }
    client.batch_get(["k", "absent", "user/2"]).await?;

    let asked = cluster.follower().await?;
    let overview = overview_when(&cluster, asked, "all nodes report", |overview| {
        overview["verdict"] == "OK"
            && usages(overview).len() == 3
            && total(overview, "refreshes") >= 2
    })
    .await?;
    assert_eq!(overview["node"], cluster.name(asked));
    let counts = (total(&overview, "hits"), total(&overview, "misses"));
    assert_eq!(counts, (3, 4), "{overview}");
    assert!(total(&overview, "memory_limit_bytes") > 0, "{overview}");
    assert_eq!(overview["upstreams"][0]["name"], "users");
    assert!(overview["upstreams"][0]["runway_ms"].is_null());
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_quorum_is_critical_and_advice_needs_no_quorum() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("Ada"));
    let policy = users(&origin, "", ", ttl: 2s, stale_if_error: 1h");
    let extra = format!("{policy}\nfailover: {{after: 2s}}");
    let mut cluster = in_process().extra(extra).start().await?;
    let survivor = cluster.follower().await?;
    stored(&cluster.client(survivor), "user/1").await?;
    for node in (0..3).filter(|&node| node != survivor) {
        cluster.stop_node(node).await?;
    }

    let overview = overview_when(&cluster, survivor, "failover mode", |overview| {
        usages(overview)
            .iter()
            .any(|usage| usage["failover"] == true)
            && overview["upstreams"][0]["runway_ms"].is_u64()
    })
    .await?;
    assert_eq!(overview["verdict"], "CRITICAL");
    assert_eq!(overview["summary"], "shard 0 has no leader");
    assert_eq!(usages(&overview).len(), 1);
    let runway = overview["upstreams"][0]["runway_ms"].as_u64().unwrap();
    assert!((3_000_000..=3_602_000).contains(&runway), "{runway}");

    for (code, text) in [check(&cluster, survivor)?, cluster.health(survivor)?] {
        assert_eq!(code, Some(8), "{text}");
        assert!(text.contains("holdfastd recover"), "{text}");
        assert!(text.contains("failover mode"), "{text}");
        assert!(!text.contains("holdfast member"), "{text}");
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fewer_voters_than_expected_are_reported() -> anyhow::Result<()> {
    let cluster = in_process().start().await?;
    let (leader, gone) = (cluster.leader().await?, cluster.follower().await?);
    let client = cluster.client(leader);
    client.cluster().remove(cluster.name(gone)).await?;

    let problem = "the cluster has only 2 of 3 expected voters";
    overview_when(&cluster, leader, "a voter is missing", |overview| {
        overview["verdict"] == "WARNING" && overview["summary"] == problem
    })
    .await?;
    for (code, text) in [check(&cluster, leader)?, cluster.health(leader)?] {
        assert_eq!(code, Some(8), "{text}");
        assert!(text.contains(problem), "{text}");
    }
    assert_eq!(cluster.metric(leader, "holdfast_voters", &[]).await?, 2.0);
    assert_eq!(cluster.metric(leader, "holdfast_is_voter", &[]).await?, 1.0);

    let removed = overview_when(&cluster, gone, "it knows of its removal", |overview| {
        overview["summary"] == "the queried node is not participating in its cluster"
    })
    .await?;
    assert_eq!(removed["verdict"], "CRITICAL");
    cluster.stop().await
}
