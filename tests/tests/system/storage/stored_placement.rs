//! Placed clusters of past releases open, also without one node, with what only their logs hold. See
//! `fixtures/README.md`.

use std::{fs, io::Write as _};

use anyhow::{Context as _, ensure};
use holdfast_client::Consistency;
use holdfast_proto::SlotRule;
use holdfast_tests::{
    cluster::{Cluster, Setup, free_ports},
    web::{self, Web},
};
use serde_json::{Value, json};

use super::stored_releases::{restore, unpack_into, until_writable};
use crate::processes;

const PLACED_RELEASES: [&str; 3] = ["d46d8a3d", "fb8ae4a5", "5ba76357"];
const HISTORIES: [&str; 1] = ["fcc19799"];
/// All nodes, and all but one.
const RUNNING: [usize; 2] = [4, 3];

/// Starts the first `running` nodes, each with a proxy. Their origin is down.
async fn start(setup: Setup, name: &str, running: usize) -> anyhow::Result<(Cluster, Vec<Web>)> {
    let origin = free_ports(1)?[0];
    let extra = format!(
        "upstreams: {{api: {{http: {{url: 'http://{origin}'}}}}}}\npolicy_defaults: {{stale_if_error: forever}}"
    );
    let mut cluster = unpack_into(setup.nodes(4, 4).extra(extra), name)?;
    let addresses = free_ports(running)?;
    for (node, address) in addresses.iter().enumerate() {
        let mut file = fs::OpenOptions::new()
            .append(true)
            .open(cluster.config_file(node))?;
        writeln!(
            file,
            "proxies: {{api: {{listen: '{address}', upstream: api}}}}"
        )?;
        cluster.start_node(node).await?;
    }
    for node in 0..running {
        until_writable(&cluster, node).await?;
    }
    Ok((cluster, addresses.into_iter().map(Web::new).collect()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn released_placement_keeps_keys_hashes_and_responses() -> anyhow::Result<()> {
    for release in PLACED_RELEASES {
        for running in RUNNING {
            let setup = processes().shards(5).slot_rule(SlotRule::Redis);
            let (cluster, proxies) = start(setup, &format!("{release}-placed"), running).await?;
            for (node, proxy) in proxies.into_iter().enumerate() {
                let client = cluster.client(node);
                let keys =
                    (0..300).map(|number| (format!("k/{number}"), format!("k/{number}").repeat(9)));
                let hashes = (10..20)
                    .map(|number| (format!("h/{number}"), format!("1:a,1:x,1:b,2:{number},")));
                let reads = keys.chain(hashes).map(async |(key, value)| {
                    let found = client
                        .get(key.as_str())
                        .consistency(Consistency::Linearizable)
                        .await?;
                    ensure!(
                        found.value_str() == Some(&value),
                        "{release}, {key}: {found:?}"
                    );
                    Ok(())
                });
                futures::future::try_join_all(reads).await?;
                for language in ["en", "de"] {
                    let caller = proxy
                        .clone()
                        .with("accept-language", language)
                        .with("accept-encoding", "identity");
                    let read = caller.get("/items/4?page=1").await?;
                    ensure!(
                        *read.body() == format!("/items/4?page=1 in {language}"),
                        "{release}: {read:?}"
                    );
                }
                client.set(format!("new/{node}"), release).await?;
            }
        }
    }
    Ok(())
}

/// Checks that a node lists exactly the recorded values and versions, and which have a TTL.
async fn check_entries(cluster: &Cluster, node: usize, expected: &Value) -> anyhow::Result<()> {
    let web = Web::new(cluster.addresses(node).client);
    let listed = web
        .get("/v1/kv?prefix=h/&limit=1000&consistency=linearizable")
        .await?;
    let listed = web::json(&listed)?;
    let entries = listed["entries"]
        .as_array()
        .with_context(|| listed.to_string())?;
    let recorded = expected["entries"]
        .as_object()
        .context("recorded entries")?;
    assert_eq!(entries.len(), recorded.len());
    for (key, fields) in recorded {
        let entry = entries
            .iter()
            .find(|entry| entry["key"] == *key)
            .context(key.clone())?;
        let has_ttl = !entry["ttl_ms"].is_null();
        assert_eq!(
            json!([entry["value"], entry["version"], has_ttl]),
            *fields,
            "{key}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_entries_of_old_levels_replay_with_their_effects() -> anyhow::Result<()> {
    for release in HISTORIES {
        for running in RUNNING {
            let name = format!("{release}-history");
            let (cluster, proxies) = start(processes().shards(4), &name, running).await?;
            let expected: Value =
                serde_json::from_slice(&fs::read(cluster.dir().join("expected.json"))?)?;
            for (node, proxy) in proxies.into_iter().enumerate() {
                check_entries(&cluster, node, &expected).await?;
                // The recording client sent these.
                let caller = proxy.with("accept-encoding", "identity");
                for path in expected["responses"].as_array().context("responses")? {
                    let path = path.as_str().context("path")?;
                    let read = caller.get(path).await?;
                    ensure!(read.body() == path, "{path}: {read:?}");
                }
            }
            if running == cluster.len() {
                let restored =
                    restore(processes().shards(4), &cluster.dir().join("backup.snap")).await?;
                check_entries(&restored, 0, &expected).await?;
            }
        }
    }
    Ok(())
}
