//! The read path's first stage answers, counts and charges as the rest does.
//!
//! An inline command is not parsed in place, and a Get with `max_age` is never a plain hit. They are
//! the references.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_client::Scope;
use holdfast_proto::v1::{self, cache_service_client::CacheServiceClient};
use holdfast_tests::{
    cluster::{Cluster, Setup, sum_of},
    origin::{Answer, Behaviour, Origin},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::connection::{RespConnection, RespReply};
use crate::{api::security::hash, in_process, seed, users};

const KEYS: usize = 120;
const HOUR: Duration = Duration::from_secs(3600);
const SIZES: [usize; 8] = [0, 1, 256, 2_047, 2_048, 4_096, 4_097, 70_000];
/// The requests that each of the two clients may send.
const BURST: usize = 600;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_stage_matches_the_rest_of_the_read_path() -> anyhow::Result<()> {
    let mut rng = StdRng::seed_from_u64(seed());
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|path, _| {
        if path.starts_with("/absent") {
            Answer::status(404)
        } else {
            Answer::text(path.to_owned())
        }
    }));
    let limited = |name| {
        let grants = "read: ['plain/*', 'user/*']";
        format!(
            "{name}: {{token_sha256: ['{}'], {grants}, rate: 1/h, burst: {BURST}}}",
            hash(name)
        )
    };
    let auth = format!(
        "auth: {{clients: {{root: {{token_sha256: ['{}'], read: ['*'], write: ['*'], admin: true}}, {}, {}}}}}",
        hash("root"),
        limited("arrays"),
        limited("inline")
    );
    let setup = Setup {
        token: "root".into(),
        ..in_process().in_memory().nodes(1, 1).shards(3).resp()
    };
    let policies = users(&origin, "", ", ttl: 1h, negative_ttl: 1h");
    let cluster = setup.extra(format!("{policies}\n{auth}")).start().await?;

    let keys = random_entries(&cluster, &mut rng).await?;
    compare_answers(&cluster, &keys).await?;
    compare_commands(&cluster, &keys, &mut rng).await?;
    cluster.stop().await
}

/// Returns keys in random states, none of which changes within an hour.
async fn random_entries(cluster: &Cluster, rng: &mut StdRng) -> anyhow::Result<Vec<String>> {
    const BRIEF: Duration = Duration::from_millis(1);
    let (client, mut redis) = (cluster.client(0), connect(cluster, "root").await?);
    let mut keys = Vec::new();
    for number in 0..KEYS {
        let kind = rng.random_range(0..24);
        let key = match kind {
            0..=3 => format!("user/{number}"),
            4 => format!("user/absent{number}"),
            5 => format!("forbidden/{number}"),
            _ => format!("plain/{number}/"),
        };
        let value = (number % 10)
            .to_string()
            .repeat(SIZES[rng.random_range(0..SIZES.len())]);
        let set = || client.set(key.clone(), value.clone());
        match kind {
            0..=4 | 6 | 7 => drop(client.get(key.clone()).await?),
            8 => drop(redis.call(&format!("HSET {key} field value")).await?),
            9 => drop(set().ttl(BRIEF).stale_while_revalidate(HOUR).await?),
            10..=14 => drop(set().ttl(HOUR).stale_while_revalidate(HOUR).await?),
            _ => drop(set().await?),
        }
        match kind {
            10 => drop(client.invalidate(key.clone()).await?),
            11 => drop(
                client
                    .invalidate_many(Scope::Prefix(key.clone().into()))
                    .await?,
            ),
            12 => drop(client.delete(key.clone()).await?),
            _ => {}
        }
        keys.push(key);
    }
    tokio::time::sleep(20 * BRIEF).await;
    Ok(keys)
}

async fn compare_answers(cluster: &Cluster, keys: &[String]) -> anyhow::Result<()> {
    let address = format!("http://{}", cluster.addresses(0).client);
    let mut stub = CacheServiceClient::connect(address).await?;
    for key in keys {
        let mut answers = Vec::new();
        for max_age in [None, Some(HOUR.try_into()?)] {
            let mut request = tonic::Request::new(v1::GetRequest {
                key: key.clone().into(),
                max_age,
                ..Default::default()
            });
            request
                .metadata_mut()
                .insert("authorization", "Bearer root".parse()?);
            let answer = stub
                .get(request)
                .await?
                .into_inner()
                .answer
                .context("no answer")?;
            // The times as of the write do not depend on when it is read.
            answers.push(v1::Answer {
                age_ms: 0,
                ttl_ms: answer
                    .ttl_ms
                    .map(|ms| ms.saturating_add_unsigned(answer.age_ms)),
                expires_in_ms: answer.expires_in_ms.map(|ms| ms + answer.age_ms),
                ..answer
            });
        }
        assert_eq!(answers[0], answers[1], "{key}");
    }
    Ok(())
}

/// Sends the same pipelines in both forms, until both clients are well past their rate limit.
async fn compare_commands(
    cluster: &Cluster,
    keys: &[String],
    rng: &mut StdRng,
) -> anyhow::Result<()> {
    let (mut arrays, mut inline) = (
        connect(cluster, "arrays").await?,
        connect(cluster, "inline").await?,
    );
    let (mut root, mut all) = (connect(cluster, "root").await?, Vec::new());
    while all.len() < BURST + 50 {
        let mut commands = Vec::new();
        for _ in 0..rng.random_range(1..10) {
            let [a, b, c] = [(); 3].map(|()| &keys[rng.random_range(0..keys.len())]);
            commands.push(if rng.random_ratio(1, 4) {
                format!("MGET {a} {b} {c}")
            } else {
                format!("GET {a}")
            });
        }
        let before = counters(cluster, &mut root).await?;
        let replies = without_details(arrays.pipeline(&commands).await?);
        let between = counters(cluster, &mut root).await?;
        let expected = without_details(inline.pipeline_inline(&commands).await?);
        let after = counters(cluster, &mut root).await?;
        ensure!(replies == expected, "the replies to {commands:?} differ");
        let growth = |from: &[f64], to: &[f64]| -> Vec<f64> {
            from.iter().zip(to).map(|(from, to)| to - from).collect()
        };
        assert_eq!(
            growth(&before, &between),
            growth(&between, &after),
            "{commands:?}"
        );
        all.extend(replies);
    }
    let values = all
        .iter()
        .filter(|reply| matches!(reply, RespReply::Bulk(_)))
        .count();
    ensure!(values > BURST / 4, "only {values} GETs had a value");
    assert_eq!(all.last(), Some(&RespReply::Error("TRYAGAIN".into())));
    Ok(())
}

async fn connect(cluster: &Cluster, token: &str) -> anyhow::Result<RespConnection> {
    let mut connection = RespConnection::open(cluster.addresses(0).resp).await?;
    assert_eq!(
        connection.call(&format!("AUTH {token}")).await?,
        RespReply::Ok
    );
    Ok(connection)
}

/// Cuts each error down to its code, because messages name the client.
fn without_details(mut replies: Vec<RespReply>) -> Vec<RespReply> {
    for reply in &mut replies {
        if let RespReply::Error(message) = reply {
            message.truncate(message.find(' ').unwrap_or(message.len()));
        }
    }
    replies
}

async fn counters(cluster: &Cluster, redis: &mut RespConnection) -> anyhow::Result<Vec<f64>> {
    let (_, page) = cluster.admin(0, "/metrics").await?;
    let mut counters = vec![
        sum_of(&page, "holdfast_memory_hits_total", &[]),
        sum_of(&page, "holdfast_stale_served_seconds_count", &[]),
    ];
    for method in ["Get", "BatchGet"] {
        for state in ["", "FRESH", "STALE", "NEGATIVE", "MISS", "ERROR"] {
            let (method, state) = (format!("method=\"{method}\""), format!("state=\"{state}\""));
            for name in [
                "holdfast_requests_total",
                "holdfast_request_duration_seconds_count",
            ] {
                counters.push(sum_of(&page, name, &[&method, &state]));
            }
        }
    }
    let RespReply::Bulk(stats) = redis.call("INFO stats").await? else {
        anyhow::bail!("INFO did not return text");
    };
    for name in [
        "keyspace_hits:",
        "keyspace_misses:",
        "total_commands_processed:",
    ] {
        let count = stats.lines().find_map(|line| line.strip_prefix(name));
        counters.push(count.context(name)?.parse()?);
    }
    Ok(counters)
}
