//! Log time advances at one second per second regardless of wall clocks. A single wrong clock is
//! ignored, and an error shared by all clocks is corrected gradually.

use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use holdfast_client::{Consistency, State};
use holdfast_tests::cluster::Cluster;
use tracing::info;

use crate::in_process;

const HOUR_MS: i64 = 3_600_000;
const YEAR_MS: i64 = 365 * 24 * HOUR_MS;
const HOUR: Duration = Duration::from_secs(3_600);
const TTL: Duration = Duration::from_secs(2);
/// What log time may be off the true time: the clocks of a quorum are heard of within seconds.
const SLACK_MS: i64 = 5_000;

/// How far each node judges ahead of the true time.
async fn ahead_ms(cluster: &Cluster) -> anyhow::Result<Vec<i64>> {
    let mut ahead = Vec::new();
    for node in 0..cluster.len() {
        let seen = cluster
            .client(node)
            .inspect("hour")
            .consistency(Consistency::Local)
            .await?;
        let now = seen.now.context("a node says by what time it judges")?;
        let now = now.duration_since(SystemTime::UNIX_EPOCH)?.as_millis() as i64;
        ahead.push(now - cluster.clock.wall_ms() as i64);
    }
    Ok(ahead)
}

async fn state_of(cluster: &Cluster, node: usize, key: &str) -> Option<State> {
    let read = cluster
        .client(node)
        .get(key)
        .consistency(Consistency::Linearizable)
        .await
        .ok()?;
    read.answer.value.as_ref()?;
    Some(read.answer.state)
}

/// What was set for an hour is fresh, and a short life is as long as it says, on each node.
async fn time_goes_on(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    for node in 0..cluster.len() {
        let state = state_of(cluster, node, "hour").await;
        ensure!(state == Some(State::Fresh), "{name}: {state:?} on {node}");
        let key = format!("{name} {node}");
        let began = cluster.clock.monotonic();
        cluster.client(node).set(&key, "short").ttl(TTL).await?;
        let state = state_of(cluster, node, &key).await;
        let asked_after = cluster.clock.monotonic() - began;
        ensure!(
            state == Some(State::Fresh) || asked_after > TTL / 2,
            "{name}: {state:?} after {asked_after:?} on {node}"
        );
        cluster
            .until("a short life is over", async || {
                state_of(cluster, node, &key).await != Some(State::Fresh)
            })
            .await?;
        let lived = cluster.clock.monotonic() - began;
        // A tenth slower at most, and time for a busy machine.
        ensure!(
            lived >= TTL * 8 / 10 && lived < TTL * 3,
            "{name}: lived {lived:?} on {node}"
        );
    }
    Ok(())
}

#[cfg(feature = "rocksdb")]
async fn restart_all(cluster: &mut Cluster, order: &[usize]) -> anyhow::Result<()> {
    for &node in order {
        cluster.stop_node(node).await?;
    }
    for &node in order {
        cluster.start_node(node).await?;
    }
    for &node in order {
        cluster.ready(node).await?;
    }
    cluster.leader().await?;
    Ok(())
}

/// Whichever it is, started first, over a restart of all, and while it leads.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_wrong_clock_of_three_expires_nothing_and_stops_nothing() -> anyhow::Result<()> {
    for off in [YEAR_MS, -YEAR_MS] {
        let mut cluster = in_process().configure()?;
        let wrong = 1;
        cluster.skew_clock(wrong, off);
        let order = [wrong, 0, 2];
        for node in order {
            cluster.start_node(node).await?;
        }
        for node in order {
            cluster.ready(node).await?;
        }
        cluster.client_of_all().set("hour", "v").ttl(HOUR).await?;
        time_goes_on(&cluster, "formed").await?;

        info!("--- cold, the wrong one first");
        #[cfg(feature = "rocksdb")]
        {
            restart_all(&mut cluster, &order).await?;
            time_goes_on(&cluster, "restarted").await?;
        }

        info!("--- and it leads");
        let leader = cluster.leader().await?;
        if leader != wrong {
            let name = cluster.name(wrong).to_owned();
            let client = cluster.client(leader);
            client.cluster().transfer_leader(Some(&name)).await?;
        }
        time_goes_on(&cluster, "led by it").await?;
        let ahead = ahead_ms(&cluster).await?;
        ensure!(
            ahead.iter().all(|ahead| ahead.abs() <= SLACK_MS),
            "ahead by {ahead:?} ms with {off}"
        );
        cluster.stop().await?;
    }
    Ok(())
}

/// Put right, time does not stand still until the true time has caught up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_all_clocks_were_ahead_and_were_put_right_time_goes_on() -> anyhow::Result<()> {
    for off in [YEAR_MS, HOUR_MS] {
        let mut cluster = in_process().configure()?;
        let all = [0, 1, 2];
        for node in all {
            cluster.skew_clock(node, off);
            cluster.start_node(node).await?;
        }
        for node in all {
            cluster.ready(node).await?;
        }
        cluster.client_of_all().set("hour", "v").ttl(HOUR).await?;
        let ahead = ahead_ms(&cluster).await?;
        ensure!(ahead.iter().all(|ahead| (ahead - off).abs() <= SLACK_MS));

        info!("--- put right by {off} ms");
        for node in all {
            cluster.skew_clock(node, -off);
        }
        time_goes_on(&cluster, "put right").await?;
        #[cfg(feature = "rocksdb")]
        {
            restart_all(&mut cluster, &all).await?;
            time_goes_on(&cluster, "restarted").await?;
        }
        let before = cluster.terms().await?;
        let client = cluster.client(cluster.leader().await?);
        client.cluster().transfer_leader(None).await?;
        cluster
            .until("another leader", async || {
                cluster.terms().await.is_ok_and(|now| now > before)
            })
            .await?;
        time_goes_on(&cluster, "under another leader").await?;

        let status = cluster.client_of_all().cluster().status().await?;
        let shard = status.per_shard.first().context("a shard")?;
        ensure!(
            (shard.log_time_ahead_ms - off).abs() < HOUR_MS / 2,
            "status says {} ms",
            shard.log_time_ahead_ms
        );
        let leader = cluster.leader().await?;
        let seconds = cluster
            .metric(leader, "holdfast_log_time_ahead_seconds", &[])
            .await?;
        ensure!(
            (seconds * 1000.0 - off as f64).abs() < HOUR_MS as f64 / 2.0,
            "the metric says {seconds} s"
        );
        cluster.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn linearizable_reads_do_not_serve_what_the_leader_saw_expire() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().start().await?;
    let leader = cluster.client(cluster.leader().await?);
    for node in 0..cluster.len() {
        let client = cluster.client(node);
        leader
            .set("lock", "v")
            .ttl(Duration::from_millis(50))
            .await?;
        let is_gone = async || {
            leader
                .get("lock")
                .await
                .is_ok_and(|found| found.answer.state == State::Miss)
        };
        cluster.until("the value expires", is_gone).await?;
        let found = client
            .get("lock")
            .consistency(Consistency::Linearizable)
            .await?;
        assert_eq!(found.answer.state, State::Miss, "node {node}");
        let page = client.scan().consistency(Consistency::Linearizable).await?;
        ensure!(page.entries.is_empty(), "node {node}");
    }
    cluster.stop().await
}

/// Reads `key` without a pause until the node has had a leader for a while; every answer must be a miss.
#[cfg(feature = "rocksdb")]
async fn stays_expired(
    client: holdfast_client::Client,
    key: &str,
    consistency: Consistency,
) -> anyhow::Result<()> {
    let mut misses = 0;
    while misses < 20 {
        if let Ok(found) = client.get(key).consistency(consistency).await {
            ensure!(
                found.answer.state == State::Miss,
                "{key}, {consistency:?}: {found:?}"
            );
            misses += usize::from(found.replica.lag.is_some_and(|lag| lag < HOUR));
        }
    }
    Ok(())
}

#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn value_that_expired_during_an_outage_is_never_served() -> anyhow::Result<()> {
    let mut cluster = in_process().in_memory().start().await?;
    for (key, down) in [("no quorum", &[1, 2][..]), ("all down", &[0, 1, 2])] {
        let token = cluster.client_of_all().set(key, "v").ttl(HOUR).await?.token;
        for node in 0..cluster.len() {
            let found = cluster.client(node).get(key).token(token.clone()).await?;
            assert_eq!(found.answer.state, State::Fresh);
        }
        for &node in down {
            cluster.stop_node(node).await?;
        }
        cluster.clock.advance(HOUR + Duration::from_secs(5));
        cluster.start_together(down).await?;
        let levels = [
            Consistency::Local,
            Consistency::Session,
            Consistency::Bounded(TTL),
            Consistency::Linearizable,
        ];
        let readers = (0..cluster.len())
            .flat_map(|node| levels.map(|level| stays_expired(cluster.client(node), key, level)));
        let readers = futures::future::try_join_all(readers);
        tokio::time::timeout(holdfast_tests::cluster::PATIENCE, readers).await??;
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn imported_ttl_does_not_depend_on_the_importers_clock() -> anyhow::Result<()> {
    for skew in [HOUR_MS, -HOUR_MS] {
        let mut cluster = in_process().nodes(1, 1).in_memory().configure()?;
        cluster.skew_clock(0, skew);
        cluster.start_node(0).await?;
        cluster.ready(0).await?;
        let file = cluster.dir().join("entries.jsonl");
        let lines = [
            r#"{"key":"fresh","value":"v","ttl_ms":600000,"expires_in_ms":600000}"#,
            r#"{"key":"stale","value":"v","ttl_ms":-5000,"expires_in_ms":600000}"#,
        ];
        std::fs::write(&file, lines.join("\n"))?;
        let arguments = ["import", "jsonl", file.to_str().context("a path")?];
        let output = tokio::task::block_in_place(|| cluster.holdfast(0, &arguments))?;
        ensure!(output.status.success(), "{output:?}");
        for (key, state) in [("fresh", State::Fresh), ("stale", State::Stale)] {
            let answer = cluster.client(0).get(key).await?.answer;
            let left = answer.expires_in.unwrap_or_default().as_secs();
            ensure!(
                answer.state == state && (540..=600).contains(&left),
                "{key}, {skew}: {answer:?}"
            );
        }
        cluster.stop().await?;
    }
    Ok(())
}
