//! Upstreams with the same channel for tags share one listener.

use std::fs;

use anyhow::{Context, ensure};
use holdfast_client::{Client, State};
use holdfast_config::Config;
use holdfast_tests::cluster::{Cluster, until};

use super::{
    Database,
    gaps::{lose, until_listening},
};
use crate::in_process;

const TABLE: &str = "CREATE TABLE users AS SELECT 1 AS id, 'old' AS name";
const NAMES: [&str; 3] = ["a", "b", "c"];

/// Returns an upstream that also has a channel for its own keys.
fn upstream(database: &Database, name: &str) -> String {
    format!(
        "{name}: {{postgres: {{url: 'postgres://holdfast@{}/postgres?application_name=holdfast', \
         password: '${{secret:db}}', query: 'SELECT name FROM users WHERE id = $1', result: value, \
         listen_tags: changed, listen: keys_{name}}}}},",
        database.server.address()
    )
}

fn policy(name: &str) -> String {
    format!("{{match: '{name}/*', upstream: {name}, tags: ['user:{{1}}'], ttl: 1h}},")
}

fn config(database: &Database, upstreams: [String; 3]) -> String {
    format!(
        "secrets: {{db: {{file: '{}'}}, wrong: {{file: '{}'}}}}\nupstreams: {{{}}}\npolicies: [{}]",
        database.file("password").display(),
        database.file("wrong").display(),
        upstreams.concat(),
        NAMES.map(policy).concat()
    )
}

async fn start(
    database: &Database,
    nodes: usize,
    upstreams: [String; 3],
) -> anyhow::Result<Cluster> {
    fs::write(database.file("wrong"), "wrong")?;
    let extra = config(database, upstreams);
    in_process().nodes(nodes, nodes).extra(extra).start().await
}

async fn until_values(client: &Client, names: &[&str], value: &str) -> anyhow::Result<()> {
    for name in names {
        until(&format!("{name}/1 is {value}"), async || {
            client.get(format!("{name}/1")).await.is_ok_and(|found| {
                let is_fresh = found.answer.stored && found.answer.state == State::Fresh;
                is_fresh && found.value_str() == Some(value)
            })
        })
        .await?;
    }
    Ok(())
}

/// Changes the row, notifies its tag, and waits until the upstreams have the new value.
async fn change(
    database: &Database,
    client: &Client,
    names: &[&str],
    value: &str,
) -> anyhow::Result<()> {
    let change = format!("UPDATE users SET name = '{value}'; NOTIFY changed, 'user:1'");
    database.server.execute(&change).await?;
    until_values(client, names, value).await
}

/// Requires that notified tags cost one write each.
async fn check_cost(database: &Database, client: &Client) -> anyhow::Result<()> {
    const TAGS: u64 = 300;
    let before = client.set("marker", "").tag("marker").await?.version;
    let notify = format!(
        "SELECT pg_notify('changed', 'row:' || generate_series(1, {TAGS})); NOTIFY changed, 'marker'"
    );
    database.server.execute(&notify).await?;
    until("the tags are invalidated", async || {
        let found = client.get("marker").await;
        found.is_ok_and(|found| found.answer.state != State::Fresh)
    })
    .await?;
    let writes = client.set("marker", "").await?.version - before;
    ensure!(writes < TAGS * 3 / 2, "{writes} writes");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres"]
async fn tag_is_invalidated_once_and_gaps_concern_every_upstream() -> anyhow::Result<()> {
    let database = Database::with(TABLE).await?;
    let mut cluster = start(&database, 3, NAMES.map(|name| upstream(&database, name))).await?;
    until_listening(&database, 3).await?;
    let leader = cluster.leader().await?;
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    let client = cluster.client_of(&others);
    until_values(&client, &NAMES, "old").await?;
    change(&database, &client, &NAMES, "tagged").await?;
    check_cost(&database, &client).await?;

    for name in NAMES {
        let change = format!("UPDATE users SET name = '{name}'; NOTIFY keys_{name}, '{name}/1'");
        database.server.execute(&change).await?;
        until_values(&client, &[name], name).await?;
    }

    lose(&database, "UPDATE users SET name = 'reconnected'").await?;
    until_values(&client, &NAMES, "reconnected").await?;
    until_listening(&database, 3).await?;

    let unnotified = "UPDATE users SET name = 'elected'";
    database.server.execute(unnotified).await?;
    cluster.stop_node(leader).await?;
    cluster.leader_of(&others).await?;
    until_values(&client, &NAMES, "elected").await?;
    change(&database, &client, &NAMES, "tagged again").await?;
    check_cost(&database, &client).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres"]
async fn listener_outlives_the_upstream_that_opened_it() -> anyhow::Result<()> {
    let database = Database::with(TABLE).await?;
    let cluster = start(&database, 1, NAMES.map(|name| upstream(&database, name))).await?;
    until_listening(&database, 1).await?;
    let client = cluster.client(0);
    until_values(&client, &NAMES, "old").await?;

    let unnotified = "UPDATE users SET name = 'reloaded'";
    database.server.execute(unnotified).await?;
    let file = cluster.config_file(0);
    let text = fs::read_to_string(file)?.replace(&upstream(&database, "a"), "");
    fs::write(file, text.replace(&policy("a"), ""))?;
    let config = Config::load(Some(file), std::iter::empty(), &Default::default())?;
    ensure!(config.upstreams.len() == 2);
    cluster.here(0)?.reload(config)?;
    until_values(&client, &NAMES[1..], "reloaded").await?;
    until_listening(&database, 1).await?;
    change(&database, &client, &NAMES[1..], "tagged").await?;
    check_cost(&database, &client).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres"]
async fn wrong_password_does_not_cut_off_the_other_upstreams() -> anyhow::Result<()> {
    let database = Database::with(TABLE).await?;
    let mut upstreams = NAMES.map(|name| upstream(&database, name));
    upstreams[0] = upstreams[0].replace("secret:db", "secret:wrong");
    let cluster = start(&database, 1, upstreams).await?;
    until_listening(&database, 1).await?;
    let client = cluster.client(0);
    client
        .get("a/1")
        .await
        .err()
        .context("the password is accepted")?;
    until_values(&client, &NAMES[1..], "old").await?;
    change(&database, &client, &NAMES[1..], "tagged").await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs postgres"]
async fn other_databases_and_channels_have_their_own_listeners() -> anyhow::Result<()> {
    let database = Database::with(TABLE).await?;
    database.server.execute("CREATE DATABASE other").await?;
    let mut upstreams = NAMES.map(|name| upstream(&database, name));
    upstreams[0] = upstreams[0].replace("/postgres?", "/other?");
    upstreams[1] = upstreams[1].replace("listen_tags: changed", "listen_tags: other");
    let cluster = start(&database, 1, upstreams).await?;
    until_listening(&database, 3).await?;
    let client = cluster.client(0);
    until_values(&client, &["c"], "old").await?;
    change(&database, &client, &["c"], "tagged").await?;
    cluster.stop().await
}
