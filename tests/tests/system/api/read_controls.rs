//! Per-read options: the acceptable age, where the value may come from, and whether to wait.

use std::{future::IntoFuture, time::Duration};

use anyhow::ensure;
use futures::future::{join_all, try_join_all};
use holdfast_client::{Answer as Found, Client, Error, FetchOnMiss, State};
use holdfast_proto::reason;
use holdfast_tests::{
    cluster::Cluster,
    origin::{Answer, Behaviour, Gate, Origin},
};
use tracing::info;

use crate::{in_process, stored, upstream::outages::until_listed};

const SECOND: Duration = Duration::from_secs(1);

async fn cluster(origin: &Origin, policy: &str) -> anyhow::Result<Cluster> {
    let url = origin.url("/{1}");
    let extra = format!(
        "upstreams: {{users: {{http: {{url: \"{url}\"}}, fetch_timeout: 60s}}}}\npolicies: [{{match: \"user/*\", upstream: users, ttl_jitter: 0, {policy}}}]"
    );
    in_process().extra(extra).start().await
}

/// Each call brings another value: `1`, `2`, …
fn counted() -> Behaviour {
    Behaviour::compute(|_, call| Answer::text(call.to_string()))
}

fn text(answer: &Found) -> &str {
    std::str::from_utf8(answer.value.as_deref().unwrap_or_default()).unwrap_or("?")
}

/// The number of the call that brought it; 0 of what no call did.
fn call(answer: &Found) -> u64 {
    text(answer).parse().unwrap_or(0)
}

/// There is a value, and the reader would not have it.
fn says_what_is_stored(error: &Error) -> bool {
    let text = error.to_string();
    text.contains("the stored value does not meet the read's freshness requirements")
        && !text.contains("nothing is stored")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_if_cached_never_fetches_or_waits() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(counted());
    let cluster = cluster(&origin, "ttl: 1min, stale_while_revalidate: 1min").await?;
    for node in 0..3 {
        let client = cluster.client(node);
        let missed = client.get("user/7").only_if_cached().await?.answer;
        assert_eq!((missed.state, missed.value), (State::Miss, None));
    }
    assert_eq!(origin.calls(), 0);
    let client = cluster.client(1);
    let fetched = stored(&client, "user/7").await?.answer;
    let found = client.get("user/7").only_if_cached().await?.answer;
    assert_eq!((found.state, &found.value), (State::Fresh, &fetched.value));

    // Where others give a better value a moment.
    origin.respond(Behaviour::Hang);
    cluster.advance(150 * SECOND).await?;
    let waited = async || {
        let mut waited = 0.0;
        for node in 0..3 {
            waited += cluster
                .metric(node, "holdfast_reads_waited_total", &[])
                .await?;
        }
        anyhow::Ok(waited)
    };
    let before = waited().await?;
    let stale = client.get("user/7").only_if_cached().await?.answer;
    assert_eq!(
        (stale.state, stale.value),
        (State::StaleOnError, fetched.value)
    );
    assert_eq!(waited().await?, before);
    cluster.stop().await
}

/// Beside readers of other keys, who have theirs refreshed: once that was done, nothing follows from
/// the look any more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_if_cached_triggers_no_refresh() -> anyhow::Result<()> {
    const MINUTE: Duration = Duration::from_secs(60);
    let origin = Origin::start().await?;
    origin.respond(counted());
    let policy = "ttl: 10min, stale_while_revalidate: 1h, refresh: on_access";
    let cluster = cluster(&origin, policy).await?;
    let clients: Vec<Client> = (0..3).map(|node| cluster.client(node)).collect();
    for key in [
        "seen", "read-0", "read-1", "read-2", "late-0", "late-1", "late-2",
    ] {
        // Nobody has read it then.
        clients[0].refresh(format!("user/{key}")).wait().await?;
    }
    let look = async |state| {
        for client in &clients {
            let found = client.get("user/seen").only_if_cached().await?.answer;
            ensure!(found.state == state && call(&found) == 1, "{found:?}");
        }
        anyhow::Ok(())
    };
    cluster
        .until("all nodes have it", async || {
            look(State::Fresh).await.is_ok()
        })
        .await?;

    info!("--- what was read is refreshed ahead");
    for (node, client) in clients.iter().enumerate() {
        client.get(format!("user/read-{node}")).await?;
    }
    cluster.advance(9 * MINUTE).await?;
    cluster
        .until("what was read is refreshed", async || {
            (0..3).all(|node| origin.calls_of(&format!("/read-{node}")) >= 2)
        })
        .await?;
    assert_eq!(origin.calls_of("/seen"), 1);

    info!("--- what a reader finds stale is refreshed");
    cluster.advance(12 * MINUTE).await?;
    look(State::Stale).await?;
    for (node, client) in clients.iter().enumerate() {
        let key = format!("late-{node}");
        cluster
            .until("what was found stale is refreshed", async || {
                let read = client.get(format!("user/{key}")).await;
                read.is_ok() && origin.calls_of(&format!("/{key}")) >= 2
            })
            .await?;
    }
    assert_eq!(origin.calls_of("/seen"), 1);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_no_cache_reads_share_a_fetch() -> anyhow::Result<()> {
    let mut origin = Origin::start().await?;
    origin.respond(counted());
    let cluster = cluster(&origin, "ttl: 1h, hard_timeout: 60s").await?;
    let terms = cluster.terms().await?;
    let clients: Vec<Client> = (0..3).map(|node| cluster.client(node)).collect();
    let first = stored(&clients[0], "user/7").await?;
    for client in &clients {
        client.see(&first.token);
        assert_eq!(client.get("user/7").await?.answer.value, first.answer.value);
    }
    let gate = Gate::closed();
    origin.respond(counted().after(&gate));
    let called = origin.calls();
    let reads = (0..90).map(|n| {
        let client = clients[n % 3].clone();
        tokio::spawn(async move { client.get("user/7").no_cache().timeout(60 * SECOND).await })
    });
    let reads: Vec<_> = reads.collect();
    origin.reached(called + 1).await?;
    // Others are answered meanwhile; those who ask come to the same call.
    assert_eq!(
        clients[0].get("user/7").await?.answer.value,
        first.answer.value
    );
    cluster
        .until("all of them wait", async || {
            let mut waiting = 0.0;
            for node in 0..3 {
                let readers = cluster.metric(node, "holdfast_flight_readers", &[]).await;
                waiting += readers.unwrap_or_default();
            }
            waiting >= 90.0
        })
        .await?;
    gate.open();
    for read in try_join_all(reads).await? {
        let answer = read?.answer;
        ensure!(
            answer.state == State::Fresh && call(&answer) > called,
            "{answer:?}"
        );
    }
    cluster.check_calls(origin.calls(), 2, terms).await?;

    // What is stored is not what was asked for.
    origin.stop().await?;
    let error = clients[2].get("user/7").no_cache().await.unwrap_err();
    assert_eq!(error.reason(), reason::UPSTREAM_FAILED);
    ensure!(says_what_is_stored(&error), "{error}");
    cluster
        .until("what they were given is served", async || {
            let read = clients[2].get("user/7").await;
            read.is_ok_and(|found| call(&found.answer) > called)
        })
        .await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn value_beyond_max_age_refetches_or_fails() -> anyhow::Result<()> {
    let mut origin = Origin::start().await?;
    origin.respond(counted());
    let cluster = cluster(&origin, "ttl: 1h").await?;
    let (client, terms) = (cluster.client(2), cluster.terms().await?);
    let first = stored(&client, "user/7").await?.answer;
    client.set("plain", "mine").await?;
    cluster.advance(60 * SECOND).await?;
    let young = client.get("user/7").max_age(120 * SECOND).await?.answer;
    assert_eq!(young.value, first.value);
    cluster.check_calls(origin.calls(), 1, terms).await?;
    let cached = client.get("user/7").max_age(30 * SECOND).only_if_cached();
    assert_eq!(cached.await?.answer.state, State::Miss);
    let anew = client.get("user/7").max_age(30 * SECOND).await?.answer;
    ensure!(
        call(&anew) > call(&first) && anew.age < 30 * SECOND,
        "{anew:?}"
    );

    let plain = client.get("plain").max_age(30 * SECOND).await?.answer;
    assert_eq!((plain.state, plain.value), (State::Miss, None));
    let plain = client.get("plain").max_age(120 * SECOND).await?.answer;
    assert_eq!(text(&plain), "mine");

    origin.stop().await?;
    cluster.advance(60 * SECOND).await?;
    let error = client.get("user/7").max_age(30 * SECOND).await.unwrap_err();
    assert_eq!(error.reason(), reason::UPSTREAM_FAILED);
    ensure!(says_what_is_stored(&error), "{error}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn matching_version_omits_the_value() -> anyhow::Result<()> {
    let cluster = in_process().start().await?;
    let client = cluster.client(0);
    let version = client.set("k", "v").await?.version;
    let same = client.get("k").if_version_not(version).await?.answer;
    ensure!(
        same.value.is_none() && same.version == version && same.state == State::Fresh,
        "{same:?}"
    );
    let other = client.get("k").if_version_not(version + 1).await?.answer;
    assert_eq!(text(&other), "v");
    client.set("k", "w").await?;
    let newer = client.get("k").if_version_not(version).await?.answer;
    assert_eq!(text(&newer), "w");
    let miss = client.get("absent").if_version_not(0).await?.answer;
    assert_eq!(miss.state, State::Miss);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn async_miss_returns_placeholder_and_starts_fetch() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let gate = Gate::closed();
    origin.respond(counted().after(&gate));
    let policy = "ttl: 1h, fetch_on_miss: async, placeholder: \"soon\"";
    let cluster = cluster(&origin, policy).await?;
    let terms = cluster.terms().await?;
    let clients: Vec<Client> = (0..3).map(|node| cluster.client(node)).collect();
    let reads = (0..60).map(|n| clients[n % 3].get("user/7").into_future());
    for read in join_all(reads).await {
        let answer = read?.answer;
        ensure!(
            answer.state == State::Placeholder && text(&answer) == "soon" && !answer.stored,
            "{answer:?}"
        );
    }
    origin.reached(1).await?;
    gate.open();
    for client in &clients {
        cluster
            .until("the value is there", async || {
                let found = client.get("user/7").await;
                found.is_ok_and(|found| call(&found.answer) >= 1)
            })
            .await?;
    }
    cluster.check_calls(origin.calls(), 1, terms).await?;

    let waits = clients[1].get("user/8").fetch_on_miss(FetchOnMiss::Sync);
    let waited = waits.await?.answer;
    ensure!(call(&waited) >= 1, "{waited:?}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn async_miss_reports_the_last_failure() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::status(503));
    let policy = "fetch_on_miss: async, error_ttl: 10min, max_value_bytes: 8B";
    let cluster = cluster(&origin, policy).await?;
    let clients: Vec<Client> = (0..3).map(|node| cluster.client(node)).collect();
    let is_told = async |client: &Client, key: &str, class: &str, state: State| {
        let read = match state {
            State::Miss => client.get(key).only_if_cached().await,
            _ => client.get(key).await,
        };
        read.is_ok_and(|found| {
            let error = found.answer.last_error.as_ref();
            found.answer.state == state
                && !found.answer.refreshing
                && error.is_some_and(|error| error.class == class)
        })
    };
    // On each node: who has not asked for it does not know it, and asks.
    for client in &clients {
        for state in [State::Placeholder, State::Miss] {
            cluster
                .until(&format!("{state:?}: the fetch failed"), async || {
                    is_told(client, "user/7", "STATUS", state).await
                })
                .await?;
        }
        let why = client.inspect("user/7").await?.why;
        ensure!(why.iter().any(|why| why.contains("STATUS 503")), "{why:?}");
    }
    assert_eq!(origin.calls(), 1);

    origin.respond_at("/8", Behaviour::text("more than it may have"));
    for client in &clients {
        cluster
            .until("what came cannot be stored", async || {
                is_told(client, "user/8", "TOO_LARGE", State::Placeholder).await
                    || is_told(client, "user/8", "TOO_LARGE", State::Miss).await
            })
            .await?;
    }

    clients[0].upstreams().pause("users").await?;
    until_listed(&cluster, |upstream| upstream.paused).await?;
    let calls = origin.calls();
    for client in &clients {
        for state in [State::Placeholder, State::Miss] {
            ensure!(is_told(client, "user/9", "PAUSED", state).await);
        }
    }
    assert_eq!(origin.calls(), calls);

    origin.respond(counted());
    clients[0].upstreams().resume("users").await?;
    cluster.advance(600 * SECOND).await?;
    for client in &clients {
        cluster
            .until("there is a value, and no word of a failure", async || {
                let found = client.get("user/7").await;
                found.is_ok_and(|found| found.answer.is_hit() && found.answer.last_error.is_none())
            })
            .await?;
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fetch_on_miss_applies_with_network_first() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let gate = Gate::closed();
    origin.respond(counted().after(&gate));
    let first = "read: network_first, hard_timeout: 30s";
    let cluster = cluster(&origin, &format!("{first}, fetch_on_miss: async")).await?;
    let client = cluster.client(1);
    assert_eq!(client.get("user/7").await?.answer.state, State::Placeholder);
    let waiting = client.get("user/8").fetch_on_miss(FetchOnMiss::Sync);
    ensure!(waiting.timeout(SECOND).await.is_err());
    // Who wants the upstream's own word waits for it, unless the same request says otherwise.
    let asked = client.get("user/9").no_cache().timeout(SECOND);
    ensure!(asked.await.is_err());
    let asked = client
        .get("user/9")
        .no_cache()
        .fetch_on_miss(FetchOnMiss::Async);
    assert_eq!(asked.await?.answer.state, State::Placeholder);

    gate.open();
    cluster
        .until("the value is there", async || {
            let found = client.get("user/7").await;
            found.is_ok_and(|found| found.answer.state == State::Fresh)
        })
        .await?;
    let (one, next) = (client.get("user/7").await?, client.get("user/7").await?);
    ensure!(call(&next.answer) > call(&one.answer), "it is asked first");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn network_first_falls_back_to_stored_value() -> anyhow::Result<()> {
    let mut origin = Origin::start().await?;
    origin.respond(counted());
    let policy = "ttl: 1h, read: network_first, hard_timeout: 3s";
    let cluster = cluster(&origin, policy).await?;
    let terms = cluster.terms().await?;
    let clients: Vec<Client> = (0..3).map(|node| cluster.client(node)).collect();
    let mut last = 0;
    for read in 1..=6 {
        let answer = clients[read % 3].get("user/7").await?.answer;
        ensure!(call(&answer) > last, "after call {last}: {answer:?}");
        last = call(&answer);
    }
    cluster.check_calls(origin.calls(), 6, terms).await?;
    for client in &clients {
        cluster
            .until("the last value is stored, here too", async || {
                let stored = client.get("user/7").only_if_cached().await;
                stored.is_ok_and(|found| call(&found.answer) == last)
            })
            .await?;
    }
    origin.respond(Behaviour::Hang);
    let answer = clients[0].get("user/7").await?.answer;
    ensure!(
        answer.state == State::Fresh && call(&answer) == last,
        "{answer:?}"
    );
    origin.stop().await?;
    for client in &clients {
        let answer = client.get("user/7").await?.answer;
        ensure!(call(&answer) == last, "{answer:?}");
    }
    let error = clients[0].get("user/8").await.unwrap_err();
    assert_eq!(error.reason(), reason::UPSTREAM_FAILED);
    cluster.stop().await
}
