//! The acceptance cases of Holdfast's three predecessors, by ID: `ac` for cachish, `ab` for
//! cacheback and `ad` for dache. Tests advance the clock instead of sleeping. Omitted cases:
//!
//! | case | why |
//! |--|--|
//! | ac13 | configuration layering: `node/config/src/tests` |
//! | ab06 | the instants of cacheback's record: `ab09` has the lifetime, `leases` the lease |
//! | ab13 | reading back what was written: a Set is answered once it is committed |
//! | ab16 | several caches in one: a key's prefix takes their place |
//! | ab17 | the name of a task queue: there is none |
//! | ad08 | `api::dache`; keys that logs must not show: `operations` |
//!
//! `api::cachish` and `api::dache` test the compatibility APIs.

use std::{process::Stdio, time::Duration};

use anyhow::{Context, ensure};
use futures::future::{join_all, try_join_all};
use holdfast_client::{Answer as Found, Client, Code, Consistency, State};
use holdfast_proto::{
    reason,
    v1::{GetRequest, cache_service_client::CacheServiceClient},
};
use holdfast_tests::{
    cluster::{Cluster, Setup, free_ports, until},
    origin::{Answer, Behaviour, Gate, Origin},
};

use crate::{
    api::security::hash,
    cli::configuration::{Child, holdfastd},
    in_process, stored,
    upstream::auth::Verified,
};

const MINUTE: Duration = Duration::from_secs(60);
/// Lifetime and threshold of the cacheback cases: stale after ten minutes, waited for after fifteen.
const TEN_FIFTEEN: &str = "ttl: 10min, refresh: never, stale_while_revalidate: 5min, stale_if_error: 1d, soft_timeout: 4s";

fn rules(origin: &Origin, http: &str, policy: &str) -> String {
    let url = origin.url("/{1}");
    format!(
        "upstreams: {{users: {{http: {{url: \"{url}\"{http}}}}}}}\npolicies: [{{match: \"user/*\", upstream: users, ttl_jitter: 0, {policy}}}]"
    )
}

/// One node, which fetches `user/*` from the origin.
async fn node(origin: &Origin, policy: &str) -> anyhow::Result<Cluster> {
    node_with(rules(origin, "", policy)).await
}

async fn node_with(rules: String) -> anyhow::Result<Cluster> {
    in_process()
        .in_memory()
        .nodes(1, 1)
        .extra(rules)
        .start()
        .await
}

async fn read(client: &Client, key: &str) -> anyhow::Result<Found> {
    Ok(client.get(key).await?.answer)
}

fn text(found: &Found) -> String {
    let value = found.value.as_deref().unwrap_or_default();
    String::from_utf8_lossy(value).into_owned()
}

/// The number of the call, so that values tell which one brought them.
fn counted() -> Behaviour {
    Behaviour::compute(|_, call| Answer::text(call.to_string()))
}

/// As it is there, though nobody reads it.
async fn until_version_after(
    cluster: &Cluster,
    client: &Client,
    key: &str,
    version: u64,
) -> anyhow::Result<()> {
    cluster
        .until("it is refreshed", async || {
            let inspected = client.inspect(key).await;
            inspected.is_ok_and(|found| found.answer.version > version)
        })
        .await
}

// ---- cachish ----

/// What was fetched outlives the process and its upstream, and is nobody else's to read.
#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ac01_a_fetched_value_is_fresh_and_there_after_a_crash_without_its_upstream()
-> anyhow::Result<()> {
    use std::os::unix::fs::PermissionsExt;
    const VALUE: &str = "{\"MYKEY\":\"MYVALUE\"}";
    let mut origin = Origin::start().await?;
    origin.respond(Behaviour::json(VALUE));
    let extra = rules(&origin, "", "ttl: 1h");
    let mut cluster = crate::processes().nodes(1, 1).extra(extra).start().await?;
    let fetched = stored(&cluster.client(0), "user/7").await?.answer;
    assert_eq!(
        (text(&fetched).as_str(), fetched.state),
        (VALUE, State::Fresh)
    );
    let directory = cluster.data_dir(0).metadata()?;
    assert_eq!(directory.permissions().mode() & 0o777, 0o700);

    origin.stop().await?;
    cluster.kill(0)?;
    cluster.start_node(0).await?;
    cluster.ready(0).await?;
    let found = read(&cluster.client(0), "user/7").await?;
    assert_eq!((text(&found).as_str(), found.state), (VALUE, State::Fresh));
    cluster.stop().await
}

/// Who shows a token that nobody has is told as much as who shows none: gRPC has one code for both.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ac02_ac04_and_ac05_a_token_comes_in_two_forms_and_each_refusal_has_its_code()
-> anyhow::Result<()> {
    let [web, retired, ops] = ["web-token", "old-token", "ops-token"].map(hash);
    let setup = in_process().in_memory().nodes(1, 1).extra(format!(
        "auth:\n  clients:\n    web: {{token_sha256: ['{web}'], read: ['user/*']}}\n    retired: {{token_sha256: ['{retired}'], read: []}}\n    ops: {{token_sha256: ['{ops}'], admin: true}}\n"
    ));
    let setup = Setup {
        token: "ops-token".into(),
        ..setup
    };
    let cluster = setup.start().await?;
    let client = CacheServiceClient::new(cluster.channel(0));
    for (shown, code) in [
        (Some("Bearer web-token"), Code::Ok),
        (Some("bearer web-token"), Code::Ok),
        // The token as the user's name, without a password.
        (Some("Basic d2ViLXRva2VuOg=="), Code::Ok),
        (None, Code::Unauthenticated),
        (Some(""), Code::Unauthenticated),
        (Some("foo"), Code::Unauthenticated),
        (Some("unknown thing"), Code::Unauthenticated),
        (Some("lots of stuff"), Code::Unauthenticated),
        (Some("Bearer guessed"), Code::Unauthenticated),
        (Some("Bearer old-token"), Code::PermissionDenied),
    ] {
        let mut request = tonic::Request::new(GetRequest {
            key: "user/1".into(),
            ..Default::default()
        });
        if let Some(shown) = shown {
            let metadata = request.metadata_mut();
            metadata.insert("authorization", shown.parse()?);
        }
        let answer = client.clone().get(request).await;
        assert_eq!(
            answer.map_or_else(|refused| refused.code(), |_| Code::Ok),
            code,
            "{shown:?}"
        );
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ac03_unmatched_key_misses_without_a_fetch() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("postgres://"));
    let cluster = node_with(format!(
        "upstreams: {{heroku: {{http: {{url: \"{}\"}}}}}}\npolicies: [{{match: heroku/database-url, upstream: heroku}}]",
        origin.url("/database-url")
    ))
    .await?;
    let client = cluster.client(0);
    for key in [
        "some/path",
        "heroku/database-url/some/subpath",
        "heroku/database-url/",
        "heroku/database-ur",
        "/heroku/database-url",
    ] {
        let missing = read(&client, key).await?;
        assert_eq!(
            (missing.state, missing.upstream),
            (State::Miss, None),
            "{key}"
        );
    }
    assert_eq!(origin.calls(), 0);
    let found = read(&client, "heroku/database-url").await?;
    assert_eq!((text(&found).as_str(), origin.calls()), ("postgres://", 1));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ac06_a_list_is_selected_as_it_is_and_no_credentials_are_sent() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let body = "{\"hooks\":[\"5.6.7.8/32\"],\"git\":[\"1.2.3.4/32\"]}";
    origin.respond(Behaviour::json(body));
    let cluster = node_with(rules(&origin, ", select: [git]", "ttl: 1min")).await?;
    let found = read(&cluster.client(0), "user/meta").await?;
    assert_eq!(text(&found), "{\"git\":[\"1.2.3.4/32\"]}");
    let request = origin.last_request().context("no call")?;
    ensure!(
        !request.headers.contains_key("authorization"),
        "{request:?}"
    );
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ac07_upstream_error_without_a_stored_value_is_an_error() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::status(500));
    let cluster = node(&origin, "ttl: 1min").await?;
    let error = cluster.client(0).get("user/7").await.unwrap_err();
    assert_eq!(error.reason(), reason::UPSTREAM_FAILED);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ac08_upstream_error_serves_stored_value() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::json("{\"MYKEY\":\"MYCACHEDVALUE\"}"));
    let policy = "ttl: 1min, stale_while_revalidate: 0s, stale_if_error: forever";
    let cluster = node(&origin, policy).await?;
    let client = cluster.client(0);
    stored(&client, "user/7").await?;
    origin.respond(Behaviour::status(500));
    cluster.advance(24 * 60 * MINUTE).await?;
    let stored = read(&client, "user/7").await?;
    assert_eq!(stored.state, State::StaleOnError);
    assert_eq!(text(&stored), "{\"MYKEY\":\"MYCACHEDVALUE\"}");
    ensure!(stored.age >= 24 * 60 * MINUTE, "{stored:?}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ac09_select_picks_fields_or_whole_object() -> anyhow::Result<()> {
    const WHOLE: &str = "{\"key1\":\"value1\",\"key2\":\"value2\"}";
    for (http, wanted) in [(", select: [key1]", "{\"key1\":\"value1\"}"), ("", WHOLE)] {
        let origin = Origin::start().await?;
        origin.respond(Behaviour::json(WHOLE));
        let cluster = node_with(rules(&origin, http, "ttl: 1min")).await?;
        let found = read(&cluster.client(0), "user/7").await?;
        assert_eq!((text(&found).as_str(), origin.calls()), (wanted, 1));
        let request = origin.last_request().context("no call")?;
        ensure!(
            request.headers["user-agent"]
                .to_str()?
                .starts_with("holdfast"),
            "{request:?}"
        );
        cluster.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ac10_heroku_fetches_selected_vars_in_one_call() -> anyhow::Result<()> {
    const VARS: &str = "{\"key1\":\"value1\",\"key2\":\"value2\",\"key3\":\"value3\"}";
    let directory = tempfile::tempdir()?;
    let token = directory.path().join("heroku");
    std::fs::write(&token, "api-token")?;
    for (vars, wanted) in [
        ("key1", "{\"key1\":\"value1\"}"),
        ("key1, key2", "{\"key1\":\"value1\",\"key2\":\"value2\"}"),
    ] {
        let origin = Origin::start().await?;
        origin.respond_at("/apps/shop/config-vars", Behaviour::json(VARS));
        let cluster = node_with(format!(
            "secrets: {{heroku: {{file: \"{}\"}}}}
upstreams:
  shop:
    heroku: {{app: shop, token: \"${{secret:heroku}}\", config_vars: [{vars}], api: \"{}\"}}
policies: [{{match: heroku/shop, upstream: shop}}]",
            token.display(),
            origin.url("/"),
        ))
        .await?;
        let found = read(&cluster.client(0), "heroku/shop").await?;
        assert_eq!((text(&found).as_str(), origin.calls()), (wanted, 1));
        let request = origin.last_request().context("no call")?;
        assert_eq!(request.headers["authorization"], "Bearer api-token");
        let version = "application/vnd.heroku+json; version=3";
        assert_eq!(request.headers["accept"], version);
        cluster.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ac11_a_request_is_signed_by_hawk_and_a_field_or_the_whole_object_is_the_value()
-> anyhow::Result<()> {
    const WHOLE: &str = "{\"key1\":\"value1\",\"key2\":\"value2\"}";
    let directory = tempfile::tempdir()?;
    let key = directory.path().join("hawk");
    std::fs::write(&key, "mysecret")?;
    for (select, wanted) in [(", select: [key1]", "{\"key1\":\"value1\"}"), ("", WHOLE)] {
        let origin = Origin::start().await?;
        origin.respond(Behaviour::by_request(|request| {
            match Verified::of(request, "mysecret") {
                Some(_) => Answer::json(WHOLE),
                None => Answer::status(401),
            }
        }));
        let hawk = "auth: {hawk: {id: mysecretID, key: \"${secret:hawk}\"}}";
        let cluster = node_with(format!(
            "secrets: {{hawk: {{file: \"{}\"}}}}\n{}",
            key.display(),
            rules(&origin, &format!(", {hawk}{select}"), "ttl: 1min"),
        ))
        .await?;
        let found = read(&cluster.client(0), "user/7").await?;
        assert_eq!((text(&found).as_str(), origin.calls()), (wanted, 1));
        let request = origin.last_request().context("no call")?;
        let header = request.headers["authorization"].to_str()?;
        ensure!(header.starts_with("Hawk ") && header.contains("id=\"mysecretID\""));
        cluster.stop().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ac14_upstream_failure_keeps_the_stored_value() -> anyhow::Result<()> {
    const GOOD: &str = "{\"key1\":\"good\"}";
    for wrong in [
        Behaviour::status(500),
        Behaviour::json("{\"key1\":"),
        Behaviour::json("{\"key2\":\"no such field\"}"),
        Behaviour::Hang,
    ] {
        let origin = Origin::start().await?;
        origin.respond(Behaviour::json(GOOD));
        let policy =
            "ttl: 1min, negative_ttl: 0s, stale_while_revalidate: 0s, stale_if_error: forever";
        let cluster = node_with(rules(&origin, ", select: [key1]", policy)).await?;
        let client = cluster.client(0);
        let first = stored(&client, "user/7").await?.answer;
        origin.respond(wrong);
        cluster.advance(60 * MINUTE).await?;
        let stored = read(&client, "user/7").await?;
        assert_eq!(
            (text(&stored).as_str(), stored.version),
            (GOOD, first.version)
        );
        let missed = client
            .get("user/8")
            .timeout(Duration::from_millis(300))
            .await;
        ensure!(missed.is_err(), "{missed:?}");
        cluster.stop().await?;
    }
    Ok(())
}

/// What a node's policies come to that is started with these settings beside its places.
async fn policy_hash(arguments: &[&str], settings: &[(&str, &str)]) -> anyhow::Result<u64> {
    let (directory, ports) = (tempfile::tempdir()?, free_ports(3)?);
    let [client, peer, admin] = [ports[0], ports[1], ports[2]].map(|port| port.to_string());
    let data_dir = directory.path().to_string_lossy();
    let places = [
        ("HOLDFAST__NODE__DATA_DIR", &*data_dir),
        ("HOLDFAST__LISTEN__CLIENT", &client),
        ("HOLDFAST__LISTEN__PEER", &peer),
        ("HOLDFAST__LISTEN__ADMIN", &admin),
    ];
    let mut node = holdfastd(directory.path(), arguments, &[&places, settings].concat());
    node.stdout(Stdio::null()).stderr(Stdio::null());
    let _node = Child(node.spawn()?);
    let node_client = Client::builder().endpoints([client]).build()?;
    let mut hash = None;
    until("the node tells of its policies", async || {
        let status = node_client.cluster().status().await.ok();
        hash = status.and_then(|status| Some(status.nodes.first()?.policy_hash));
        hash.is_some_and(|hash| hash != 0)
    })
    .await?;
    hash.context("no node")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ac12_variables_and_file_give_same_policies() -> anyhow::Result<()> {
    const UPSTREAMS: &str = "{users: {http: {url: \"http://127.0.0.1:1/{1}\"}}}";
    const ONE: &str = "{match: \"user/*\", upstream: users, ttl: 1h}";
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("holdfastd.yaml");
    let mut hashes = Vec::new();
    for policies in [
        format!("[{ONE}]"),
        format!("[{ONE}, {{match: \"*\", upstream: users}}]"),
    ] {
        std::fs::write(
            &file,
            format!("upstreams: {UPSTREAMS}\npolicies: {policies}\n"),
        )?;
        let from_file = policy_hash(&["--config", &file.to_string_lossy()], &[]).await?;
        let variables = [
            ("HOLDFAST__UPSTREAMS", UPSTREAMS),
            ("HOLDFAST__POLICIES", &policies),
        ];
        assert_eq!(policy_hash(&[], &variables).await?, from_file, "{policies}");
        hashes.push(from_file);
    }
    ensure!(hashes[0] != hashes[1], "the second policy does not count");
    Ok(())
}

// ---- cacheback ----

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ab01_a_miss_is_fetched_and_read_again_within_its_lifetime_without_a_call()
-> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(counted());
    let cluster = node(&origin, TEN_FIFTEEN).await?;
    let client = cluster.client(0);
    assert_eq!(text(&read(&client, "user/foo").await?), "1");
    cluster.advance(5 * MINUTE).await?;
    let again = read(&client, "user/foo").await?;
    assert_eq!((text(&again).as_str(), again.state), ("1", State::Fresh));
    ensure!(!again.refresh_due && !again.refreshing, "{again:?}");
    assert_eq!(origin.calls(), 1);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ab02_a_miss_that_does_not_wait_is_empty_first_and_fetched_once() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let gate = Gate::closed();
    origin.respond(Behaviour::text("1").after(&gate));
    let cluster = node(&origin, "ttl: 10min, fetch_on_miss: async").await?;
    let client = cluster.client(0);
    for _ in 0..3 {
        let empty = read(&client, "user/foo").await?;
        assert_eq!((empty.state, &empty.value), (State::Placeholder, &None));
    }
    gate.open();
    until_version_after(&cluster, &client, "user/foo", 0).await?;
    assert_eq!(text(&read(&client, "user/foo").await?), "1");
    assert_eq!(origin.calls(), 1);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ab03_stale_value_is_served_while_refreshing() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(counted());
    let cluster = node(&origin, TEN_FIFTEEN).await?;
    let client = cluster.client(0);
    let first = stored(&client, "user/foo").await?.answer;
    cluster.advance(14 * MINUTE).await?;
    let stale = read(&client, "user/foo").await?;
    assert_eq!((text(&stale).as_str(), stale.state), ("1", State::Stale));
    until_version_after(&cluster, &client, "user/foo", first.version).await?;
    cluster.advance(3 * MINUTE).await?;
    let newer = read(&client, "user/foo").await?;
    assert_eq!((text(&newer).as_str(), newer.state), ("2", State::Fresh));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ab04_past_the_threshold_the_newer_value_is_waited_for() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(counted());
    let cluster = node(&origin, TEN_FIFTEEN).await?;
    let client = cluster.client(0);
    read(&client, "user/foo").await?;
    cluster.advance(16 * MINUTE).await?;
    let newer = read(&client, "user/foo").await?;
    assert_eq!((text(&newer).as_str(), newer.state), ("2", State::Fresh));
    cluster.stop().await
}

/// An instant that is reached is past, here as everywhere; cacheback waits a second longer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ab05_a_reader_waits_from_the_threshold_on_and_not_before() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(counted());
    let cluster = node(&origin, TEN_FIFTEEN).await?;
    let client = cluster.client(0);
    for (key, past, wanted) in [("user/a", 295, State::Stale), ("user/b", 300, State::Fresh)] {
        read(&client, key).await?;
        cluster
            .advance(10 * MINUTE + Duration::from_secs(past))
            .await?;
        assert_eq!(
            read(&client, key).await?.state,
            wanted,
            "{past} s past its lifetime"
        );
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ab07_invalidate_refetches_only_stored_keys() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(counted());
    let cluster = node(&origin, TEN_FIFTEEN).await?;
    let client = cluster.client(0);
    ensure!(!client.invalidate("user/absent").await?.existed);
    let first = stored(&client, "user/foo").await?.answer;
    ensure!(client.invalidate("user/foo").await?.existed);
    until_version_after(&cluster, &client, "user/foo", first.version).await?;
    assert_eq!((origin.calls(), origin.calls_of("/absent")), (2, 0));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ab08_and_ad03_a_delete_removes_and_repeats_without_an_error() -> anyhow::Result<()> {
    let cluster = node_with(String::new()).await?;
    let client = cluster.client(0);
    ensure!(!client.delete("k").await?.existed);
    client.set("k", "v").await?;
    ensure!(client.delete("k").await?.existed);
    assert_eq!(read(&client, "k").await?.state, State::Miss);
    ensure!(!client.delete("k").await?.existed);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ab09_set_overrides_fetch_and_inspect_is_passive() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(counted());
    let cluster = node(&origin, TEN_FIFTEEN).await?;
    let client = cluster.client(0);
    let nothing = client.inspect("user/foo").await?;
    ensure!(nothing.entry.is_none() && origin.calls() == 0);
    read(&client, "user/foo").await?;
    client.set("user/foo", "mine").await?;
    let set = read(&client, "user/foo").await?;
    assert_eq!((text(&set).as_str(), set.state), ("mine", State::Fresh));
    let entry = client
        .inspect("user/foo")
        .await?
        .entry
        .context("no entry")?;
    let lifetime = entry
        .fresh_until
        .context("no expiry")?
        .duration_since(entry.fetched_at.context("no fetch time")?)?;
    assert_eq!(lifetime, 10 * MINUTE);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ab10_a_refresh_of_an_absent_key_waits_for_nothing_and_fetches_once() -> anyhow::Result<()>
{
    let origin = Origin::start().await?;
    let gate = Gate::closed();
    origin.respond(Behaviour::text("1").after(&gate));
    let cluster = node(&origin, TEN_FIFTEEN).await?;
    let client = cluster.client(0);
    assert_eq!(client.refresh("user/foo").await?.keys, 1);
    origin.reached(1).await?;
    ensure!(client.inspect("user/foo").await?.entry.is_none());
    gate.open();
    until_version_after(&cluster, &client, "user/foo", 0).await?;
    assert_eq!(origin.calls(), 1);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ab11_and_ab12_failed_fetch_changes_nothing() -> anyhow::Result<()> {
    let mut origin = Origin::start().await?;
    origin.respond(counted());
    let cluster = node(&origin, TEN_FIFTEEN).await?;
    let client = cluster.client(0);
    let first = stored(&client, "user/foo").await?.answer;
    origin.stop().await?;
    let refreshed = client.refresh("user/foo").wait().await?;
    assert_eq!((refreshed.refreshed, refreshed.failed), (0, 1));
    assert_eq!(read(&client, "user/foo").await?.version, first.version);
    ensure!(client.get("user/absent").await.is_err());
    ensure!(client.inspect("user/absent").await?.entry.is_none());
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ab14_distinct_keys_have_distinct_entries() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|path, _| {
        Answer::text(path.to_uppercase())
    }));
    let cluster = node(&origin, "ttl: 10min").await?;
    let client = cluster.client(0);
    assert_eq!(text(&read(&client, "user/alan").await?), "/ALAN");
    assert_eq!(text(&read(&client, "user/alan!").await?), "/ALAN%21");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ab15_concurrent_reads_share_one_fetch() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let gate = Gate::closed();
    origin.respond(Behaviour::text("v").after(&gate));
    let cluster = node(&origin, "ttl: 10min, hard_timeout: 30s").await?;
    let client = cluster.client(0);
    let reads = (0..10).map(|_| {
        let get = client.get("user/foo").timeout(MINUTE);
        tokio::spawn(get.into_future())
    });
    let reads: Vec<_> = reads.collect();
    origin.reached(1).await?;
    gate.open();
    for found in join_all(reads).await {
        assert_eq!(text(&found??.answer), "v");
    }
    for _ in 0..10 {
        read(&client, "user/foo").await?;
    }
    assert_eq!(origin.calls(), 1);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ab18_queued_refreshes_share_one_fetch() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(counted());
    let policy = ", ttl: 10min, hard_timeout: 30s";
    let cluster = node_with(crate::users(&origin, ", max_concurrent: 1", policy)).await?;
    let client = cluster.client(0);
    stored(&client, "user/foo").await?;
    let gate = Gate::closed();
    origin.respond_at("/busy", Behaviour::text("v").after(&gate));
    let busy = tokio::spawn(client.get("user/busy").timeout(MINUTE).into_future());
    origin.reached(2).await?;
    let refreshes = (0..2).map(|_| {
        let refresh = client.refresh("user/foo").wait().timeout(MINUTE);
        tokio::spawn(refresh.into_future())
    });
    let refreshes: Vec<_> = refreshes.collect();
    cluster
        .until("both wait", async || {
            let waiting = cluster.metric(0, "holdfast_flight_readers", &[]).await;
            waiting.is_ok_and(|waiting| waiting >= 3.0)
        })
        .await?;
    gate.open();
    busy.await??;
    for refresh in join_all(refreshes).await {
        assert_eq!(refresh??.refreshed, 1);
    }
    assert_eq!(origin.calls_of("/foo"), 2);
    cluster.stop().await
}

/// Who led and fetched is gone: another leads and fetches.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ab19_new_leader_resumes_an_interrupted_refresh() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("first"));
    let rules = rules(&origin, "", TEN_FIFTEEN);
    let mut cluster = in_process().extra(rules).start().await?;
    let first = stored(&cluster.client(0), "user/foo").await?.answer;
    let calls = origin.calls();
    origin.respond(Behaviour::Hang);
    cluster.advance(11 * MINUTE).await?;
    cluster
        .until("a reader has it refreshed", async || {
            let found = read(&cluster.client(0), "user/foo").await;
            found.is_ok_and(|found| found.state == State::Stale) && origin.calls() > calls
        })
        .await?;
    let leader = cluster.leader().await?;
    origin.respond(Behaviour::text("second"));
    cluster.stop_node(leader).await?;
    let client = cluster.client((leader + 1) % 3);
    cluster
        .until("another refreshes it", async || {
            let found = read(&client, "user/foo").await;
            found.is_ok_and(|found| found.version > first.version)
        })
        .await?;
    assert_eq!(text(&read(&client, "user/foo").await?), "second");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ab20_a_set_during_a_slow_refresh_stays_and_readers_see_the_true_age() -> anyhow::Result<()>
{
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("first"));
    let cluster = node(&origin, TEN_FIFTEEN).await?;
    let client = cluster.client(0);
    stored(&client, "user/foo").await?;
    let (gate, calls) = (Gate::closed(), origin.calls());
    origin.respond(Behaviour::text("overtaken").after(&gate));
    cluster.advance(12 * MINUTE).await?;
    for found in try_join_all((0..2).map(|_| read(&client, "user/foo"))).await? {
        assert_eq!(
            (text(&found).as_str(), found.state),
            ("first", State::Stale)
        );
        ensure!(
            found.age >= 12 * MINUTE && found.age < 13 * MINUTE,
            "{found:?}"
        );
    }
    cluster
        .until("they have it refreshed", async || {
            read(&client, "user/foo").await.is_ok() && origin.calls() > calls
        })
        .await?;
    client.set("user/foo", "mine").await?;
    // It is fetched again after it, and that brings what is true then.
    origin.respond(Behaviour::Hang);
    gate.open();
    origin.idle().await?;
    assert_eq!(text(&read(&client, "user/foo").await?), "mine");
    cluster.stop().await
}

// ---- dache ----

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ad01_and_ad02_get_hits_only_set_keys() -> anyhow::Result<()> {
    let cluster = node_with(String::new()).await?;
    let client = cluster.client(0);
    client.set("key", "value").await?;
    let found = read(&client, "key").await?;
    assert_eq!(
        (text(&found).as_str(), found.state),
        ("value", State::Fresh)
    );
    let missing = read(&client, "another").await?;
    assert_eq!((missing.state, missing.value), (State::Miss, None));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ad04_value_expires_only_with_a_ttl() -> anyhow::Result<()> {
    let cluster = node_with(String::new()).await?;
    let client = cluster.client(0);
    client.set("key", "short").ttl(2 * MINUTE).await?;
    cluster.advance(MINUTE).await?;
    assert_eq!(text(&read(&client, "key").await?), "short");
    cluster.advance(MINUTE).await?;
    assert_eq!(read(&client, "key").await?.state, State::Miss);
    client.set("key", "long").await?;
    cluster.advance(366 * 24 * 60 * MINUTE).await?;
    let found = read(&client, "key").await?;
    assert_eq!((text(&found).as_str(), found.ttl), ("long", None));

    // Also where the old one has not run out.
    client.set("key", "short").ttl(2 * MINUTE).await?;
    client.set("key", "for ever").await?;
    let found = read(&client, "key").await?;
    assert_eq!((found.ttl, found.expires_in), (None, None));
    cluster.advance(3 * MINUTE).await?;
    assert_eq!(text(&read(&client, "key").await?), "for ever");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ad05_missing_value_or_invalid_expiry_is_rejected() -> anyhow::Result<()> {
    let cluster = node_with(String::new()).await?;
    for (words, named) in [
        (&["set", "key"][..], "<VALUE>"),
        (&["set", "key", "value", "--ttl", "soon"], "--ttl"),
        (
            &["set", "key", "value", "--expires-at", "soon"],
            "--expires-at",
        ),
    ] {
        let refused = cluster.holdfast(0, words)?;
        let stderr = String::from_utf8_lossy(&refused.stderr);
        ensure!(
            refused.status.code() == Some(2) && stderr.contains(named),
            "{words:?}: {refused:?}"
        );
    }
    let client = cluster.client(0);
    assert_eq!(read(&client, "key").await?.state, State::Miss);
    let set = cluster.holdfast(0, &["set", "key", "value"])?;
    ensure!(set.status.success(), "{set:?}");
    let found = read(&client, "key").await?;
    assert_eq!((text(&found).as_str(), found.ttl), ("value", None));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ad06_without_a_quorum_reads_go_on_and_writes_fail_and_change_nothing() -> anyhow::Result<()>
{
    let mut cluster = in_process().start().await?;
    let client = cluster.client(0);
    client.set("key", "kept").await?;
    cluster
        .until("this node has it", async || {
            let get = client.get("key").consistency(Consistency::Local);
            get.await.is_ok_and(|found| found.answer.is_hit())
        })
        .await?;
    for node in [1, 2] {
        cluster.stop_node(node).await?;
    }
    let local = || client.get("key").consistency(Consistency::Local);
    assert_eq!(text(&local().await?.answer), "kept");
    let short = Duration::from_secs(2);
    ensure!(client.set("key", "lost").timeout(short).await.is_err());
    ensure!(client.delete("key").timeout(short).await.is_err());
    assert_eq!(text(&local().await?.answer), "kept");
    cluster.stop().await
}

#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ad07_acknowledged_write_survives_restart() -> anyhow::Result<()> {
    let mut cluster = crate::processes().nodes(1, 1).start().await?;
    cluster.client(0).set("key", "value").await?;
    cluster.kill(0)?;
    cluster.start_node(0).await?;
    let client = cluster.client(0);
    cluster
        .until("it leads itself", async || {
            let get = client.get("key").consistency(Consistency::Linearizable);
            get.await.is_ok()
        })
        .await?;
    assert_eq!(text(&read(&client, "key").await?), "value");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ad09_a_set_that_races_the_end_of_the_old_value_survives() -> anyhow::Result<()> {
    let cluster = node_with(String::new()).await?;
    let client = cluster.client(0);
    for round in 0..20 {
        let key = format!("key{round}");
        client.set(&key, "old").ttl(MINUTE).await?;
        cluster.advance(MINUTE).await?;
        // Expired, and not swept yet or being swept.
        let (missed, set) = tokio::join!(
            client.get(&key).into_future(),
            client.set(&key, "new").into_future()
        );
        set?;
        ensure!(text(&missed?.answer) != "old");
        assert_eq!(text(&read(&client, &key).await?), "new");
    }
    client.set("last", "old").ttl(MINUTE).await?;
    let revision = async || cluster.metric(0, "holdfast_applied_revision", &[]).await;
    let before = revision().await?;
    cluster.advance(2 * MINUTE).await?;
    cluster
        .until("a sweep has removed the last key", async || {
            revision().await.is_ok_and(|now| now > before)
        })
        .await?;
    for round in 0..20 {
        assert_eq!(text(&read(&client, &format!("key{round}")).await?), "new");
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ad10_replicated_write_survives_leader_loss() -> anyhow::Result<()> {
    let mut cluster = in_process().start().await?;
    let leader = cluster.leader().await?;
    let others: Vec<usize> = (0..3).filter(|&node| node != leader).collect();
    let set = cluster.client(leader).set("key", "value").await?;
    for &node in &others {
        let get = cluster.client(node).get("key").token(set.token.clone());
        assert_eq!(text(&get.await?.answer), "value");
    }
    cluster.stop_node(leader).await?;
    for &node in &others {
        let get = cluster
            .client(node)
            .get("key")
            .consistency(Consistency::Local);
        assert_eq!(text(&get.await?.answer), "value");
    }
    cluster
        .until("writes go on", async || {
            cluster.client(others[0]).set("key", "newer").await.is_ok()
        })
        .await?;
    cluster.stop().await
}
