//! A proxy serves reads, writes and outages in a mixed cluster, and keeps what the earlier release stored.

use std::{
    fs::OpenOptions,
    io::Write as _,
    sync::atomic::{AtomicU64, Ordering},
};

use anyhow::ensure;
use bytes::Bytes;
use holdfast_tests::{
    cluster::{Cluster, free_ports, until},
    origin::{Answer, Behaviour, Origin},
    web::{Web, header},
};

use super::{
    TODAY, earlier, lead, level_of, replace, rollback::replace_with_limit, setup, until_raised,
    versioned,
};

const ACCOUNT: &str = "stripe-account";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mixed_cluster_serves_reads_writes_and_an_outage() -> anyhow::Result<()> {
    let (origin, writes) = (Origin::start().await?, AtomicU64::new(0));
    origin.respond(Behaviour::by_request(move |request| {
        let added = u64::from(request.method == "PUT");
        let count = writes.fetch_add(added, Ordering::Relaxed) + added;
        Answer::text(count.to_string()).header("cache-control", control_of(&request.target))
    }));
    let (mut cluster, proxies) = start_earlier(&origin).await?;
    for proxy in &proxies {
        assert_eq!(proxy.get("/copy").await?.body(), "0");
    }
    until_stored(&cluster, "api/copy", 1).await?;
    replace(&mut cluster, 0, TODAY).await?;

    // The first node is upgraded, and the second is not.
    for leader in [0, 1] {
        lead(&cluster, leader).await?;
        for writer in &proxies[..2] {
            until_hits(&proxies, "/fresh").await?;
            let written = writer.put("/fresh", "").await?;
            ensure!(written.status().is_success(), "{written:?}");
            for reader in &proxies {
                let read = reader.get("/fresh").await?;
                assert_eq!(read.body(), written.body(), "{read:?}");
            }
        }
    }

    origin.respond(Behaviour::status(503));
    let calls = origin.calls_of("/copy");
    for leader in [0, 1] {
        lead(&cluster, leader).await?;
        for reader in &proxies {
            let read = reader.get("/copy").await?;
            ensure!(read.status() == 200 && read.body() == "0", "{read:?}");
        }
    }
    ensure!(origin.calls_of("/copy") > calls, "no read met the outage");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_response_serves_only_its_account_after_the_upgrade() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::by_request(|request| {
        let account = request.headers.get(ACCOUNT);
        Answer::text(account.map_or_else(Vec::new, |name| name.as_bytes().to_vec()))
            .header("cache-control", control_of(&request.target))
            .header("vary", "origin")
    }));
    let (mut cluster, proxies) = start_earlier(&origin).await?;
    // One reads the shared cache, and one its own.
    let callers = |proxy: &Web| {
        let with_key = proxy.clone().with("authorization", "Bearer platform-key");
        [proxy.clone(), with_key]
    };
    for path in ["/copy", "/fresh"] {
        for caller in callers(&proxies[0]) {
            let read = caller.with(ACCOUNT, "first").get(path).await?;
            assert_eq!(read.body(), "first");
        }
    }
    until_stored(&cluster, "api/", 4).await?;
    for node in 0..cluster.len() {
        replace(&mut cluster, node, TODAY).await?;
    }
    until_raised(&cluster, level_of(TODAY).await?).await?;

    origin.respond(Behaviour::status(503));
    for caller in proxies.iter().flat_map(callers) {
        for path in ["/copy", "/fresh"] {
            let own = caller.clone().with(ACCOUNT, "first").get(path).await?;
            let is_served = own.status() == 200 && own.body() == "first";
            ensure!(is_served, "{caller:?} {path}: {own:?}");
            for other in [caller.clone().with(ACCOUNT, "second"), caller.clone()] {
                let read = other.get(path).await?;
                let has_failed = read.status().is_server_error();
                ensure!(has_failed, "{other:?} {path}: {read:?}");
            }
        }
    }
    cluster.stop().await
}

/// The earlier release could file a body under another caller's request, which every 304 would keep there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_response_is_fetched_in_full_once_after_the_upgrade() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let page = Answer::text("page").header("cache-control", "max-age=600");
    origin.respond(Behaviour::Answer(page.header("etag", "\"1\"")));
    let (mut cluster, proxies) = start_earlier(&origin).await?;
    until_hits(&proxies, "/page").await?;
    until_stored(&cluster, "api/", 1).await?;
    for node in 0..cluster.len() {
        replace(&mut cluster, node, TODAY).await?;
    }
    lead(&cluster, 0).await?;
    let forcing = proxies[0].clone().with("cache-control", "no-cache");
    for is_conditional in [false, true] {
        assert_eq!(forcing.get("/page").await?.body(), "page");
        let request = origin.last_request();
        let has_validator = request.map(|sent| sent.headers.contains_key("if-none-match"));
        assert_eq!(has_validator, Some(is_conditional));
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mixed_cluster_relays_what_it_cannot_store() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let large = Bytes::from(vec![b'x'; 9 << 20]);
    origin.respond_at("/large", Behaviour::text(large.clone()));
    origin.respond_at("/denied", Behaviour::status(403));
    origin.respond_at(
        "/cookie",
        Behaviour::by_request(|_| Answer::text("own").header("set-cookie", "id=1")),
    );
    let (mut cluster, proxies) = start_earlier(&origin).await?;
    replace(&mut cluster, 0, TODAY).await?;
    for leader in [0, 1] {
        lead(&cluster, leader).await?;
        for (node, reader) in proxies[..2].iter().enumerate() {
            let get = async |path: &str| reader.get(&format!("{path}?{leader}-{node}")).await;
            ensure!(*get("/large").await?.body() == large, "the body differs");
            assert_eq!(get("/denied").await?.status(), 403);
            assert_eq!(header(&get("/cookie").await?, "set-cookie"), "id=1");
        }
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn held_cluster_calls_once_and_its_responses_survive_a_rollback() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let large = Bytes::from(vec![b'x'; 9 << 20]);
    origin.respond(Behaviour::by_request(|request| {
        Answer::text("held").header("cache-control", control_of(&request.target))
    }));
    origin.respond_at("/large", Behaviour::text(large.clone()));
    let (mut cluster, proxies) = start_earlier(&origin).await?;
    let held = level_of(earlier()?).await? as u32;
    for node in 0..cluster.len() {
        replace_with_limit(&mut cluster, node, TODAY, Some(held)).await?;
    }
    lead(&cluster, 0).await?;
    let follower = &proxies[1];
    ensure!(
        *follower.get("/large").await?.body() == large,
        "the body differs"
    );
    assert_eq!(origin.calls_of("/large"), 1);
    let callers = [
        follower.clone(),
        follower.clone().with("authorization", "Bearer key"),
    ];
    for path in ["/copy", "/fresh"] {
        for caller in &callers {
            assert_eq!(caller.get(path).await?.body(), "held");
        }
        assert_eq!(origin.calls_of(path), 2);
    }
    until_stored(&cluster, "api/", 4).await?;

    for node in 0..cluster.len() {
        replace_with_limit(&mut cluster, node, earlier()?, None).await?;
    }
    origin.respond(Behaviour::status(503));
    for path in ["/copy", "/fresh"] {
        for caller in &callers {
            let read = caller.get(path).await?;
            ensure!(read.status() == 200 && read.body() == "held", "{read:?}");
        }
    }
    cluster.stop().await
}

/// Returns the origin's `Cache-Control`. A proxy keeps `/copy` only for outages.
fn control_of(target: &str) -> &'static str {
    if target == "/copy" {
        "no-cache, no-store"
    } else {
        "max-age=600"
    }
}

/// Starts the earlier release with a proxy on each node.
async fn start_earlier(origin: &Origin) -> anyhow::Result<(Cluster, Vec<Web>)> {
    let level = level_of(earlier()?).await?;
    let url = origin.url("/");
    let upstream = format!("upstreams: {{api: {{http: {{url: \"{url}\"}}}}}}");
    let mut cluster = setup(earlier()?).extra(versioned(&upstream)).configure()?;
    let addresses = free_ports(cluster.len())?;
    let settings = "upstream: api, allow_writes: true, fallback: all, per_caller: true";
    for (node, address) in addresses.iter().enumerate() {
        let path = cluster.config_file(node);
        let mut file = OpenOptions::new().append(true).open(path)?;
        writeln!(
            file,
            "\nproxies: {{api: {{listen: \"{address}\", {settings}}}}}"
        )?;
        cluster.start_node(node).await?;
    }
    for node in 0..cluster.len() {
        cluster.ready(node).await?;
    }
    until_raised(&cluster, level).await?;
    let proxies = addresses.into_iter().map(Web::new).collect();
    Ok((cluster, proxies))
}

/// Waits until every node lists `count` keys under `prefix`.
async fn until_stored(cluster: &Cluster, prefix: &str, count: usize) -> anyhow::Result<()> {
    for node in 0..cluster.len() {
        until("the responses are stored", async || {
            let listed = cluster.holdfast(node, &["scan", "--null", prefix]);
            listed.is_ok_and(|listed| {
                let keys = String::from_utf8_lossy(&listed.stdout);
                keys.split_terminator('\0').count() == count
            })
        })
        .await?;
    }
    Ok(())
}

async fn until_hits(proxies: &[Web], path: &str) -> anyhow::Result<()> {
    for proxy in proxies {
        until("the read is a hit", async || {
            let read = proxy.get(path).await;
            read.is_ok_and(|read| header(&read, "cache-status").contains("; hit"))
        })
        .await?;
    }
    Ok(())
}
