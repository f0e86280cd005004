//! Every node reports that an upstream fails, and why.

use anyhow::ensure;
use holdfast_tests::{
    cluster::{Cluster, free_ports},
    loader::Loader,
    origin::{Behaviour, Origin},
    web::Web,
};
use serde_json::Value;
use tonic::Status;

use super::MINUTE;
use crate::{cluster, processes, stored, users};

const SECRET: &str = "hunter2";

fn printed(cluster: &Cluster, node: usize, arguments: &[&str]) -> String {
    let output = cluster.holdfast(node, arguments).expect("the CLI starts");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Waits until the table, the JSON output and REST show `state` on every running node.
async fn until_state(cluster: &Cluster, state: &str) -> anyhow::Result<()> {
    let in_json = |json: &[u8]| {
        serde_json::from_slice::<Value>(json)
            .is_ok_and(|listed| listed["upstreams"][0]["state"] == state.to_uppercase())
    };
    for node in (0..cluster.len()).filter(|&node| cluster.is_running(node)) {
        let web = Web::new(cluster.addresses(node).client);
        cluster
            .until(
                &format!("node {node} lists the upstream as {state}"),
                async || {
                    web.get("/v1/upstreams")
                        .await
                        .is_ok_and(|response| in_json(response.body()))
                        && printed(cluster, node, &["upstream", "list"])
                            .contains(&format!(" {state} "))
                        && in_json(
                            printed(cluster, node, &["upstream", "list", "-o", "json"]).as_bytes(),
                        )
                },
            )
            .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_follows_the_calls_while_the_breaker_is_closed() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let cluster = cluster(users(&origin, "", ", ttl: 1h")).await?;
    let client = cluster.client(0);
    for (status, state) in [(400, "degraded"), (500, "failing"), (401, "failing")] {
        origin.respond(Behaviour::status(status));
        ensure!(client.get(format!("user/{status}")).await.is_err());
        until_state(&cluster, state).await?;
        cluster.advance(MINUTE).await?;
        until_state(&cluster, state).await?;
    }
    // The former leader never sees the recovery.
    client.cluster().transfer_leader(None).await?;
    origin.respond(Behaviour::text("good"));
    stored(&client, "user/good").await?;
    until_state(&cluster, "ok").await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_is_unknown_without_the_node_that_made_the_calls() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let mut cluster = cluster(users(&origin, "", "")).await?;
    let leader = cluster.leader().await?;
    cluster.stop_node(leader).await?;
    until_state(&cluster, "unknown").await?;
    origin.respond(Behaviour::text("good"));
    stored(&cluster.client((leader + 1) % 3), "user/good").await?;
    until_state(&cluster, "ok").await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cause_is_logged_and_shown_for_every_kind_without_secrets() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    std::fs::write(directory.path().join("secret"), SECRET)?;
    let looping = directory.path().join("private-key-name");
    std::os::unix::fs::symlink("private-key-name", looping)?;
    let (directory, closed) = (directory.path().display(), free_ports(1)?[0]);
    let loader = Loader::start()?;
    loader.respond(|_| Err(Status::permission_denied(SECRET)));
    let auth = "{authorization: 'Bearer ${secret:s}'}";
    let postgres = "password: '${secret:s}', query: 'SELECT $1::text', params: ['{1}']";
    let upstreams = [
        (
            format!("http: {{url: 'http://{closed}/{{1}}', headers: {auth}}}"),
            "refused",
        ),
        (
            format!("grpc: {{url: 'http://{closed}', metadata: {auth}}}, batch_size: 1"),
            "refused",
        ),
        (
            format!("grpc: {{url: '{}'}}, batch_size: 10", loader.url()),
            "PermissionDenied",
        ),
        (
            format!("redis: {{url: 'redis://{closed}', password: '${{secret:s}}'}}"),
            "refused",
        ),
        (
            format!("postgres: {{url: 'postgres://u@{closed}/d', {postgres}}}, batch_size: 10"),
            "refused",
        ),
        (
            format!("file: {{path: '{directory}/{{1}}'}}"),
            "symbolic link",
        ),
    ];
    let (mut declared, mut policies) = (String::new(), String::new());
    for (n, (upstream, _)) in upstreams.iter().enumerate() {
        declared += &format!("  u{n}: {{{upstream}}}\n");
        policies += &format!("  - {{match: 'u{n}/*', upstream: u{n}, redact_keys: true}}\n");
    }
    let extra = format!(
        "secrets: {{s: {{file: '{directory}/secret'}}}}\nupstreams:\n{declared}policies:\n{policies}"
    );
    let cluster = processes()
        .in_memory()
        .shards(2)
        .extra(extra)
        .start()
        .await?;
    for (n, (upstream, cause)) in upstreams.iter().enumerate() {
        let name = format!("u{n}");
        let read = cluster
            .client(0)
            .get(format!("{name}/private-key-name"))
            .await;
        ensure!(read.is_err(), "{upstream}");
        let mut shown = String::new();
        for node in 0..cluster.len() {
            cluster
                .until(
                    &format!("node {node} shows `{cause}` for {upstream}"),
                    async || {
                        shown = printed(&cluster, node, &["upstream", "show", &name]);
                        shown.contains(cause)
                    },
                )
                .await?;
        }
        cluster.run_background_tasks().await?;
        let log: String = (0..cluster.len())
            .map(|node| cluster.log_of(node))
            .collect();
        let names_cause = |line: &str| {
            ["a fetch failed", &name, cause]
                .iter()
                .all(|part| line.contains(part))
        };
        ensure!(log.lines().any(names_cause), "{upstream}: {log}");
        for private in [SECRET, "private-key-name"] {
            ensure!(
                !shown.contains(private) && !log.contains(private),
                "{shown}\n{log}"
            );
        }
    }
    cluster.stop().await
}
