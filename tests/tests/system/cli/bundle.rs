//! Support bundles contain the diagnostics for a cluster and no secrets.

use std::{collections::BTreeMap, path::Path, process::Command};

use anyhow::{Context as _, ensure};
use holdfast_tests::{
    cluster::Cluster,
    origin::{Behaviour, Origin},
};
use tracing::info;

use crate::{api::security::hash, processes};

/// Each at a place of its own.
const SECRETS: [&str; 6] = [
    "planted-ops-token",
    "planted-web-token",
    "planted-credential",
    "planted-inline",
    "planted-query",
    "planted-value",
];
const KEY: &str = "planted-key";

/// All files in a directory, by their paths in it.
fn files(directory: &Path) -> anyhow::Result<BTreeMap<String, String>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        let name = path.file_name().context("no name")?.to_string_lossy();
        if path.is_dir() {
            let inside = files(&path)?.into_iter();
            found.extend(inside.map(|(file, text)| (format!("{name}/{file}"), text)));
        } else {
            found.insert(name.into_owned(), std::fs::read_to_string(&path)?);
        }
    }
    Ok(found)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bundle_has_diagnostics_but_no_secrets() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("planted-value"));
    let directory = tempfile::tempdir()?;
    let file = |name: &str, text: &str| {
        let path = directory.path().join(name);
        std::fs::write(&path, text)?;
        anyhow::Ok(path.display().to_string())
    };
    let (ops, credential) = (
        file("ops", "planted-ops-token")?,
        file("credential", "planted-credential")?,
    );
    let extra = format!(
        "secrets: {{ops: {{file: {ops}}}, credential: {{file: {credential}}}}}
auth:
  clients:
    ops: {{tokens: [ops], read: ['*'], write: ['*'], admin: true}}
    web: {{token_sha256: [{}], read: ['*']}}
upstreams:
  users:
    http:
      url: {}
      headers: {{authorization: 'Bearer ${{secret:credential}}', x-api-key: planted-inline}}
policies: [{{match: 'user/*', upstream: users}}]
logging: {{requests: on, redact_keys: true}}
",
        hash("planted-web-token"),
        origin.url("/{1}?key=planted-query"),
    );
    let mut setup = processes().in_memory().extra(extra);
    setup.token = "planted-ops-token".to_owned();
    let mut cluster = setup.start().await?;
    let client = cluster.client_of_all();
    client.set(KEY, "planted-value").await?;
    client.get(format!("user/{KEY}")).await?;

    let target = directory.path().join("bundle.tar.gz");
    let bundle = |cluster: &Cluster, token: &str| {
        let target = target.display().to_string();
        cluster.holdfast(0, &["--token-file", token, "debug", "bundle", &target])
    };
    info!("--- for admins only");
    let refused = bundle(&cluster, &file("web", "planted-web-token")?)?;
    ensure!(refused.status.code() == Some(7), "{refused:?}");
    ensure!(!target.exists());

    info!("--- of all nodes");
    let made = bundle(&cluster, &ops)?;
    ensure!(made.status.code() == Some(0), "{made:?}");
    let unpacked = |name: &str| {
        let into = directory.path().join(name);
        std::fs::create_dir(&into)?;
        let mut tar = Command::new("tar");
        let tar = tar.arg("-xzf").arg(&target).arg("-C").arg(&into);
        ensure!(tar.status()?.success(), "tar cannot read it");
        files(&into.join("holdfast-debug"))
    };
    let found = unpacked("whole")?;
    for node in 0..3 {
        let of = |file: &str| {
            let path = format!("nodes/{}/{file}", cluster.name(node));
            found.get(&path).context(path)
        };
        ensure!(of("config.json")?.contains("${secret:credential}"));
        ensure!(of("metrics.txt")?.contains("holdfast_requests_total"));
        ensure!(of("log.txt")?.contains("\"listening\""));
    }
    ensure!(found["status.json"].contains("\"leader\""), "{found:?}");
    ensure!(found["upstreams.json"].contains("users") && found["check.txt"].starts_with("OK"));
    for (path, text) in &found {
        for secret in SECRETS.iter().chain([&KEY, &&*hash("planted-web-token")]) {
            ensure!(!text.contains(secret), "{secret} is in {path}");
        }
    }

    info!("--- and what cannot be had is said");
    cluster.stop_node(2).await?;
    let made = bundle(&cluster, &ops)?;
    ensure!(made.status.code() == Some(8), "{made:?}");
    let partial = unpacked("partial")?;
    ensure!(
        partial["errors.txt"].contains(cluster.name(2)),
        "{partial:?}"
    );
    ensure!(partial.contains_key(&format!("nodes/{}/log.txt", cluster.name(1))));
    cluster.stop().await
}
