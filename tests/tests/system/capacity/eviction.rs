//! A full cache evicts the entries that are read least, within what their policies allow.

use std::{ops::Range, sync::LazyLock, time::Duration};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use holdfast_client::{Cause, Client, Consistency, Scope, Subject};
use holdfast_tests::{
    cluster::{Cluster, PATIENCE, until},
    origin::{Answer, Behaviour, Origin},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::{Interval, MissedTickBehavior};

use crate::{in_process, storage::durability::is_disk_full, stored};

const DISK_BYTES: usize = 16 << 20;
const POLICY_BYTES: usize = 1 << 20;
pub(crate) const VALUE_BYTES: usize = 50_000;
/// The number of values that add up to `storage.max_bytes`.
const DISK_VALUES: usize = DISK_BYTES / VALUE_BYTES;
/// The number of values that add up to a policy's `max_bytes`.
const POLICY_VALUES: usize = POLICY_BYTES / VALUE_BYTES;
const CALLERS: usize = 4;
/// The keys added per round. At this pace a new key survives for about two seconds, which is longer
/// than a follower takes to report a read.
const ROUND_KEYS: usize = 36;
const ROUND: Duration = Duration::from_millis(400);

const EVICTED: &str = "holdfast_evicted_entries_total";
const FOR_DISK: &str = r#"reason="disk""#;
const FOR_POLICY: &str = r#"reason="policy""#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cold_upstream_keys_give_way_to_a_key_read_on_a_follower() -> anyhow::Result<()> {
    let origin = origin().await?;
    let cluster = start(1, &crate::users(&origin, "", ", ttl: 1h")).await?;
    let reader = cluster.client(cluster.follower().await?);
    let client = cluster.client_of_all();
    stored(&reader, "user/hot").await?;
    let hot_calls = origin.calls_of("/hot");

    let mut pace = pace();
    for round in rounds(2 * DISK_VALUES) {
        pace.tick().await;
        reader.get("user/hot").await?;
        get_all(&client, "user", round).await?;
    }

    assert_eq!(origin.calls_of("/hot"), hot_calls, "it was fetched again");
    ensure!(is_stored(&client, "user/hot").await?);
    ensure!(!is_stored(&client, "user/0").await?);
    for outcome in [r#"outcome="unstored""#, r#"outcome="failed""#] {
        let refused = total(&cluster, "holdfast_commits_total", &[outcome]).await?;
        ensure!(refused == 0.0, "{refused} fetches had {outcome}");
    }
    let labels = [r#"policy="user/*""#, FOR_DISK];
    let entries = total(&cluster, EVICTED, &labels).await?;
    let bytes = total(&cluster, "holdfast_evicted_bytes_total", &labels).await?;
    ensure!(entries >= DISK_VALUES as f64, "{entries} were evicted");
    ensure!(bytes >= entries * VALUE_BYTES as f64, "{bytes} bytes");
    for node in 0..cluster.len() {
        until("every replica is within its capacity", async || {
            let metric = async |name| cluster.metric(node, name, &[]).await.unwrap_or(0.0);
            let capacity = metric("holdfast_capacity_bytes").await;
            (1.0..=capacity).contains(&metric("holdfast_stored_bytes").await)
                && metric("holdfast_evictions_applied_total").await > 0.0
        })
        .await?;
    }
    let fetched_again = stored(&client, "user/0").await?.answer.value;
    assert_eq!(fetched_again.map(|value| value.len()), Some(VALUE_BYTES));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn set_values_survive_unless_their_policy_opts_in() -> anyhow::Result<()> {
    let origin = origin().await?;
    let url = origin.url("/{1}");
    let config = format!(
        "upstreams: {{users: {{http: {{url: \"{url}\"}}}}}}
policies:
  - {{match: pinned/*, upstream: users, ttl: 1h, eviction: never}}
  - {{match: user/*, upstream: users, ttl: 1h}}
  - {{match: session/*, eviction: all}}"
    );
    let cluster = start(1, &config).await?;
    let client = cluster.client_of_all();
    for key in ["plain", "user/set", "session/1"] {
        client.set(key, value(0)).await?;
    }
    stored(&client, "pinned/1").await?;

    get_all(&client, "user", 0..2 * DISK_VALUES).await?;

    for key in ["plain", "user/set", "pinned/1"] {
        ensure!(is_stored(&client, key).await?, "`{key}` was evicted");
    }
    ensure!(!is_stored(&client, "session/1").await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn evicting_all_keys_keeps_read_ones_across_shards_and_leaders() -> anyhow::Result<()> {
    let mut cluster = start(3, "policies: [{match: \"*\", eviction: all}]").await?;
    let client = cluster.client_of_all();
    let hot: Vec<String> = (0..8).map(|number| format!("hot/{number}")).collect();
    set_all(&client, "hot", 0..hot.len()).await?;
    let entry = client.inspect("hot/0").await?.entry.context("no entry")?;
    assert_eq!(entry.expires_at, None, "the policy gave a Set a lifetime");

    let mut pace = pace();
    for round in rounds(3 * DISK_VALUES) {
        pace.tick().await;
        if round.contains(&(2 * DISK_VALUES)) {
            let leader = cluster.leader().await?;
            cluster.stop_node(leader).await?;
        }
        for key in &hot {
            let found = client.get(key).await?;
            ensure!(found.answer.value.is_some(), "`{key}` is gone at {round:?}");
        }
        set_all(&client, "cold", round).await?;
    }

    ensure!(!is_stored(&client, "cold/0").await?);
    ensure!(is_stored(&client, &format!("cold/{}", 3 * DISK_VALUES - 1)).await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_quota_confines_its_prefix() -> anyhow::Result<()> {
    let config = format!(
        "policies: [{{match: small/*, eviction: all, max_bytes: {}KiB}}, {{match: \"*\", eviction: all}}]",
        POLICY_BYTES >> 10
    );
    let cluster = start(3, &config).await?;
    let client = cluster.client_of_all();
    set_all(&client, "other", 0..POLICY_VALUES).await?;

    set_all(&client, "small", 0..DISK_VALUES).await?;

    let small = [r#"policy="small/*""#];
    until("the policy is within its quota", async || {
        let bytes = cluster.metric(0, "holdfast_policy_stored_bytes", &small);
        (1.0..=POLICY_BYTES as f64).contains(&bytes.await.unwrap_or(0.0))
    })
    .await?;
    let limit = cluster.metric(0, "holdfast_policy_limit_bytes", &small);
    assert_eq!(limit.await?, POLICY_BYTES as f64);
    for number in 0..POLICY_VALUES {
        ensure!(is_stored(&client, &format!("other/{number}")).await?);
    }
    ensure!(total(&cluster, EVICTED, &[small[0], FOR_POLICY]).await? > 0.0);
    assert_eq!(total(&cluster, EVICTED, &[FOR_DISK]).await?, 0.0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn policy_quota_refuses_new_keys_and_accepts_replacements() -> anyhow::Result<()> {
    let config = format!(
        "policies: [{{match: fixed/*, max_bytes: {}KiB}}]",
        POLICY_BYTES >> 10
    );
    let cluster = start(1, &config).await?;
    let client = cluster.client(cluster.follower().await?);

    let mut count = 0;
    let refused = loop {
        match client.set(format!("fixed/{count}"), value(count)).await {
            Ok(_) => count += 1,
            Err(error) => break error,
        }
        ensure!(count < 3 * POLICY_VALUES, "{count} values were accepted");
    };
    is_disk_full(&refused)?;
    ensure!(refused.to_string().contains("max_bytes"), "{refused}");
    ensure!(count >= POLICY_VALUES, "only {count} values were accepted");
    ensure!(!is_stored(&client, &format!("fixed/{count}")).await?);

    client.set("fixed/0", value(1)).await?;
    client.set("other", value(0)).await?;
    for number in 0..count {
        let key = format!("fixed/{number}");
        ensure!(client.delete(&key).await?.existed, "`{key}` was evicted");
    }
    until("new keys are accepted again", async || {
        client.set("fixed/new", value(0)).await.is_ok()
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn warm_keys_and_values_of_a_failing_upstream_go_last() -> anyhow::Result<()> {
    let (healthy, failing) = (origin().await?, origin().await?);
    let config = format!(
        "upstreams:
  users: {{http: {{url: \"{}\"}}}}
  orders: {{http: {{url: \"{}\"}}, breaker: {{calls: 2, share: 0.1}}}}
policies:
  - {{match: user/*, upstream: users, ttl: 1h, warm: [user/warm]}}
  - {{match: order/*, upstream: orders, ttl: 1h}}",
        healthy.url("/{1}"),
        failing.url("/{1}")
    );
    let cluster = start(1, &config).await?;
    let client = cluster.client_of_all();
    until("the warm key is stored", async || {
        is_stored(&client, "user/warm").await.unwrap_or(false)
    })
    .await?;
    let warm_calls = healthy.calls_of("/warm");
    stored(&client, "order/kept").await?;
    failing.respond(Behaviour::status(503));
    let mut number = 0;
    until("the breaker opens", async || {
        number += 1;
        let failed = client.get(format!("order/{number}")).await.is_err();
        let orders = [r#"upstream="orders""#];
        let open = cluster.metric(0, "holdfast_upstream_breaker_open", &orders);
        failed && open.await.is_ok_and(|open| open > 0.0)
    })
    .await?;

    get_all(&client, "user", 0..2 * DISK_VALUES).await?;

    ensure!(!is_stored(&client, "user/0").await?);
    ensure!(is_stored(&client, "order/kept").await?);
    ensure!(is_stored(&client, "user/warm").await?);
    assert_eq!(
        healthy.calls_of("/warm"),
        warm_calls,
        "it was fetched again"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watcher_sees_an_eviction_as_a_removal() -> anyhow::Result<()> {
    let config = format!(
        "policies: [{{match: small/*, eviction: all, max_bytes: {}KiB}}]",
        POLICY_BYTES >> 10
    );
    let cluster = start(1, &config).await?;
    let client = cluster.client(cluster.follower().await?);
    let mut watch = client.watch_many(Scope::Prefix("small/".into())).stream();
    // The first message shows that the watch has started.
    watch.next().await.context("the watch has ended")??;

    set_all(&client, "small", 0..3 * POLICY_VALUES).await?;

    let removal = async {
        loop {
            let watched = watch.next().await.context("the watch ended")??;
            if let Some(event) = watched.events.into_iter().find(|event| event.removed) {
                return anyhow::Ok(event);
            }
        }
    };
    let event = tokio::time::timeout(PATIENCE, removal).await??;
    assert_eq!(event.cause, Cause::Evict);
    ensure!(event.answer.is_none());
    let Subject::Key(key) = &event.subject else {
        anyhow::bail!("an eviction names no key: {event:?}");
    };
    ensure!(!is_stored(&client, std::str::from_utf8(key)?).await?);
    Ok(())
}

/// Starts three nodes with a small disk quota.
async fn start(shards: u32, config: &str) -> anyhow::Result<Cluster> {
    let extra = format!("storage: {{max_bytes: {}MiB}}\n{config}", DISK_BYTES >> 20);
    in_process().shards(shards).extra(extra).start().await
}

async fn origin() -> anyhow::Result<Origin> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|_, call| {
        Answer::text(value(call as usize))
    }));
    Ok(origin)
}

/// Returns an incompressible value. Values repeat only at a distance that no compressor looks back.
pub(crate) fn value(number: usize) -> Bytes {
    const DISTINCT: usize = 32;
    static VALUES: LazyLock<Bytes> = LazyLock::new(|| {
        let mut random = StdRng::seed_from_u64(0);
        let words = std::iter::repeat_with(|| random.random::<u64>().to_le_bytes());
        words.flatten().take(DISTINCT * VALUE_BYTES).collect()
    });
    let start = number % DISTINCT * VALUE_BYTES;
    VALUES.slice(start..start + VALUE_BYTES)
}

fn pace() -> Interval {
    let mut pace = tokio::time::interval(ROUND);
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    pace
}

/// Splits the key numbers below `count` into rounds.
fn rounds(count: usize) -> impl Iterator<Item = Range<usize>> {
    (0..count)
        .step_by(ROUND_KEYS)
        .map(move |first| first..count.min(first + ROUND_KEYS))
}

async fn get_all(client: &Client, prefix: &str, numbers: Range<usize>) -> anyhow::Result<()> {
    let get = |number| async move {
        let found = client.get(format!("{prefix}/{number}")).await?;
        ensure!(found.answer.value.is_some(), "no value for {number}");
        anyhow::Ok(())
    };
    let gets = stream::iter(numbers).map(get).buffer_unordered(CALLERS);
    gets.try_collect().await
}

pub(crate) async fn set_all(
    client: &Client,
    prefix: &str,
    numbers: Range<usize>,
) -> anyhow::Result<()> {
    let set = |number| async move {
        client
            .set(format!("{prefix}/{number}"), value(number))
            .await?;
        anyhow::Ok(())
    };
    let sets = stream::iter(numbers).map(set).buffer_unordered(CALLERS);
    sets.try_collect().await
}

/// Checks for a key without counting as a read or starting a fetch.
async fn is_stored(client: &Client, key: &str) -> anyhow::Result<bool> {
    let inspect = client.inspect(key).consistency(Consistency::Linearizable);
    Ok(inspect.await?.entry.is_some())
}

/// Sums a metric over all nodes.
async fn total(cluster: &Cluster, name: &str, labels: &[&str]) -> anyhow::Result<f64> {
    let mut total = 0.0;
    for node in 0..cluster.len() {
        total += cluster.metric(node, name, labels).await?;
    }
    Ok(total)
}
