//! Custom gRPC loaders: their requests and responses, and cached values while a loader is down,
//! hangs or runs another version.

use std::{path::Path, time::Duration};

use anyhow::{Context, ensure};
use futures::future::join_all;
use holdfast_client::{Answer, Client, Scope, State, Ttl};
use holdfast_proto::{
    limits::VALUE_BYTES_DEFAULT,
    v1::{
        GetRequest, LoadResponse, cache_service_client::CacheServiceClient,
        load_response::Result as Loaded,
    },
};
use holdfast_tests::{
    certificates::Authority,
    cluster::Cluster,
    loader::{Loader, value},
};
use tonic::{
    Code, Request, Status,
    transport::{Certificate, Identity, ServerTlsConfig},
};
use tracing::info;

use crate::{
    in_process,
    operations::reload::{change, until_reloaded},
    processes, stored,
};

const MINUTE: Duration = Duration::from_secs(60);

/// Upstream `shop` behind the keys `order/*`, with this of its kind, of the upstream and of the policy.
fn shop(loader: &Loader, grpc: &str, upstream: &str, policy: &str) -> String {
    let url = loader.url();
    format!(
        "upstreams: {{shop: {{grpc: {{url: \"{url}\"{grpc}}}{upstream}}}}}\npolicies: [{{match: \"order/*\", upstream: shop, ttl_jitter: 0{policy}}}]\n"
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refreshes_by_rate_are_collected_into_one_call() -> anyhow::Result<()> {
    const KEYS: usize = 5;
    let loader = Loader::start()?;
    loader.respond(|request| Ok(value(request.key.clone())));
    let policy = ", ttl: 1h, refresh: by_rate";
    let cluster = cluster(shop(&loader, "", ", batch_size: 50", policy)).await?;
    let client = cluster.client(0);
    let keys: Vec<_> = (0..KEYS).map(|n| format!("order/{n}")).collect();
    for key in &keys {
        stored(&client, key).await?;
    }
    cluster.advance(Duration::from_secs(3_601)).await?;
    // The reads are further apart than the upstream's own wait for a batch.
    for key in &keys {
        assert_eq!(client.get(key.as_str()).await?.answer.state, State::Stale);
        tokio::time::sleep(Duration::from_millis(150)).await;
    }
    assert_eq!(loader.calls().len(), KEYS);
    cluster.advance(Duration::from_secs(60)).await?;
    let is_called = async || loader.calls().len() > KEYS;
    cluster.until("the batch leaves", is_called).await?;
    assert_eq!(loader.last_call()?.requests.len(), KEYS);
    cluster.stop().await
}

pub(crate) async fn cluster(extra: String) -> anyhow::Result<Cluster> {
    in_process().nodes(1, 1).extra(extra).start().await
}

pub(crate) async fn entry(
    client: &Client,
    key: &str,
) -> anyhow::Result<holdfast_client::StoredEntry> {
    client.inspect(key).await?.entry.context("no entry")
}

fn seconds(seconds: i64) -> Option<prost_types::Duration> {
    Some(prost_types::Duration { seconds, nanos: 0 })
}

fn is_about(found: Option<Duration>, wanted: Duration) -> bool {
    found.is_some_and(|found| found <= wanted && found + MINUTE >= wanted)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loader_request_and_response_fields_are_honored() -> anyhow::Result<()> {
    let loader = Loader::start()?;
    let says = |body: &'static str, etag: &str, tags: &[&str]| LoadResponse {
        content_type: "text/x-order".into(),
        ttl: seconds(7_200),
        stale_while_revalidate: seconds(3_600),
        stale_if_error: seconds(10_800),
        tags: tags.iter().map(ToString::to_string).collect(),
        etag: etag.into(),
        ..value(body)
    };
    let first = says("first", "1", &["b", "a", "orders"]);
    loader.respond(move |_| Ok(first.clone()));
    let cluster = cluster(shop(
        &loader,
        ", metadata: {x-shop: tea}",
        "",
        ", tags: [orders]",
    ))
    .await?;
    let client = cluster.client(0);

    info!("--- what it says");
    let answer = stored(&client, "order/7/x").await?.answer;
    ensure!(answer.value.as_deref() == Some(b"first"), "{answer:?}");
    assert_eq!(answer.content_type.as_deref(), Some("text/x-order"));
    let Some(Ttl::Left(left)) = answer.ttl else {
        anyhow::bail!("{answer:?}")
    };
    ensure!(is_about(Some(left), 120 * MINUTE), "{answer:?}");
    ensure!(is_about(answer.expires_in, 300 * MINUTE), "{answer:?}");
    let entry_of = entry(&client, "order/7/x").await?;
    assert_eq!(entry_of.tags, ["orders", "a", "b"]);
    assert_eq!(entry_of.etag.as_deref(), Some("1"));

    info!("--- what it is told");
    let call = loader.last_call()?;
    assert!(!call.is_batch);
    assert_eq!(call.requests[0].key, "order/7/x");
    assert_eq!(call.requests[0].captures, ["7/x"]);
    assert_eq!(call.requests[0].etag, "");
    assert_eq!(call.metadata.get("x-shop").context("metadata")?, "tea");
    let left = holdfast_proto::timeout::remaining(&call.metadata).context("no deadline")?;
    ensure!(left <= MINUTE && left > MINUTE / 2, "{left:?}");
    let mut traced = Request::new(GetRequest {
        key: "order/traced".into(),
        ..Default::default()
    });
    let parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";
    traced.metadata_mut().insert("traceparent", parent.parse()?);
    CacheServiceClient::new(cluster.channel(0))
        .get(traced)
        .await?;
    let metadata = loader.last_call()?.metadata;
    assert_eq!(metadata.get("traceparent").context("no trace")?, parent);

    info!("--- still the same: asked by its etag, and its tags stay");
    loader.respond(|request| {
        Ok(LoadResponse {
            result: Some(match request.etag.as_str() {
                "1" => Loaded::NotModified(true),
                _ => Loaded::Value("asked without its etag".into()),
            }),
            etag: request.etag.clone(),
            ..Default::default()
        })
    });
    client.get("order/7/x").no_cache().await?;
    let is_renewed = async || {
        let found = entry(&client, "order/7/x").await;
        found.is_ok_and(|found| found.changed > entry_of.changed)
    };
    cluster.until("it is revalidated", is_renewed).await?;
    let same = entry(&client, "order/7/x").await?;
    assert_eq!(
        (same.version, &same.tags),
        (entry_of.version, &entry_of.tags)
    );

    info!("--- the same value with other tags: what is invalidated by the new one is found");
    let tagged = says("first", "2", &["c"]);
    loader.respond(move |_| Ok(tagged.clone()));
    client.refresh("order/7/x").wait().await?;
    assert_eq!(entry(&client, "order/7/x").await?.tags, ["orders", "c"]);
    let next = says("next", "3", &["c"]);
    loader.respond(move |_| Ok(next.clone()));
    client.invalidate_many(Scope::tag("c")?).await?;
    let is_next = async || {
        let found = client.get("order/7/x").await;
        found.is_ok_and(|found| found.answer.value.as_deref() == Some(b"next"))
    };
    cluster.until("it is loaded anew", is_next).await?;
    cluster.stop().await
}

/// The loader would say that it is still the same, if it were asked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reload_drops_policy_tag_from_unchanged_value() -> anyhow::Result<()> {
    let loader = Loader::start()?;
    loader.respond(|request| {
        Ok(LoadResponse {
            result: Some(match request.etag.is_empty() {
                true => Loaded::Value("v".into()),
                false => Loaded::NotModified(true),
            }),
            tags: vec!["own".into()],
            etag: "1".into(),
            ..Default::default()
        })
    });
    let setup = processes().in_memory().nodes(1, 1);
    let extra = shop(&loader, "", "", ", tags: [kept, gone]");
    let cluster = setup.extra(extra).start().await?;
    let client = cluster.client(0);
    stored(&client, "order/7").await?;
    let before = entry(&client, "order/7").await?;
    assert_eq!(before.tags, ["kept", "gone", "own"]);
    client.refresh("order/7").wait().await?;
    assert_eq!(entry(&client, "order/7").await?.version, before.version);

    change(&cluster, "[kept, gone]", "[kept]")?;
    until_reloaded(&cluster, 0, "taken", 1.0).await?;
    client.get("order/7").no_cache().await?;
    let is_renewed = async || {
        let found = entry(&client, "order/7").await;
        found.is_ok_and(|found| found.version > before.version)
    };
    cluster.until("it is stored anew", is_renewed).await?;
    assert_eq!(entry(&client, "order/7").await?.tags, ["kept", "own"]);
    cluster.stop().await
}

/// A value that cannot be told apart by a tag would outlive what invalidates it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_loader_response_is_never_stored() -> anyhow::Result<()> {
    let loader = Loader::start()?;
    let policy = ", ttl: 1min, error_ttl: 1ms, negative_ttl: 1min";
    let cluster = cluster(shop(&loader, "", ", max_body_bytes: 1MiB", policy)).await?;
    let client = cluster.client(0);
    loader.respond(|request| {
        let key = String::from_utf8_lossy(&request.key).into_owned();
        let good = value("good");
        Ok(match key.as_str() {
            "order/empty-tag" => LoadResponse {
                tags: vec![String::new()],
                ..good
            },
            "order/many-tags" => LoadResponse {
                tags: (0..65).map(|n| n.to_string()).collect(),
                ..good
            },
            "order/large" => value(vec![b'x'; (1 << 20) + 1]),
            "order/huge" => value(vec![b'x'; 3 << 20]),
            "order/says-nothing" => LoadResponse::default(),
            "order/none" => LoadResponse {
                result: Some(Loaded::NotFound(true)),
                ..Default::default()
            },
            "order/over" => LoadResponse {
                ttl: seconds(-5),
                ..good
            },
            _ => return Err(Status::not_found("the loader's own words")),
        })
    });
    for (key, class) in [
        ("order/empty-tag", "MALFORMED"),
        ("order/many-tags", "MALFORMED"),
        ("order/large", "TOO_LARGE"),
        ("order/huge", "TOO_LARGE"),
        ("order/says-nothing", "MALFORMED"),
    ] {
        let error = client.get(key).await.unwrap_err().to_string();
        ensure!(error.contains(class), "{key}: {error}");
    }
    for key in ["order/none", "order/unknown"] {
        let answer = stored(&client, key).await?.answer;
        ensure!(answer.state == State::Negative, "{key}: {answer:?}");
    }
    // Over as soon as it is loaded, and good for whoever waited.
    let answer = client.get("order/over").await?.answer;
    ensure!(answer.value.as_deref() == Some(b"good"), "{answer:?}");
    cluster.stop().await
}

pub(crate) async fn read_all(client: &Client, keys: &[String]) -> Vec<Result<Answer, String>> {
    let reads = keys.iter().map(async |key| {
        let found = client.get(key).await;
        found
            .map(|found| found.answer)
            .map_err(|error| error.to_string())
    });
    join_all(reads).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batched_keys_have_individual_results() -> anyhow::Result<()> {
    const KEYS: usize = 20;
    let loader = Loader::start()?;
    loader.respond(|request| match request.key.ends_with(b"7") {
        true => Err(Status::new(
            Code::PermissionDenied,
            "the loader's own words",
        )),
        false => Ok(value(request.key.clone())),
    });
    // Long enough that all of them come meanwhile: it leaves as soon as they have.
    let batches = format!(
        ", batch_size: {KEYS}, batch_buffer_timeout: 1s, max_body_bytes: {VALUE_BYTES_DEFAULT}B"
    );
    let cluster = cluster(shop(&loader, "", &batches, ", hard_timeout: 30s")).await?;
    let client = cluster.client(0);
    let keys =
        |kind: &str| -> Vec<String> { (0..KEYS).map(|n| format!("order/{kind}/{n}")).collect() };
    let check = |keys: &[String], answers: Vec<Result<Answer, String>>| {
        for (key, answer) in keys.iter().zip(answers) {
            match (key.ends_with('7'), answer) {
                (true, Err(error)) => ensure!(error.contains("403"), "{key}: {error}"),
                (false, Ok(answer)) => {
                    let value = answer.value.unwrap_or_default();
                    ensure!(value.starts_with(key.as_bytes()), "{key}: {value:?}");
                }
                (_, answer) => anyhow::bail!("{key}: {answer:?}"),
            }
        }
        Ok(())
    };
    let first = keys("first");
    check(&first, read_all(&client, &first).await)?;
    let call = loader.last_call()?;
    assert_eq!((loader.calls().len(), call.requests.len()), (1, KEYS));

    info!("--- more than one answer may hold: in fewer at a time");
    loader.respond(|request| match request.key.ends_with(b"7") {
        true => Err(Status::permission_denied("")),
        false => Ok(value([&request.key[..], &[b'x'; 100_000]].concat())),
    });
    let large = keys("large");
    check(&large, read_all(&client, &large).await)?;
    let calls = loader.calls();
    ensure!(calls.iter().all(|call| call.is_batch), "never one by one");
    ensure!(calls.len() > 3, "{} calls", calls.len());

    info!("--- a loader without LoadBatch");
    loader.without_batches();
    let before = calls.len();
    for kind in ["alone", "again"] {
        let alone = keys(kind);
        check(&alone, read_all(&client, &alone).await)?;
    }
    let calls = loader.calls().split_off(before);
    let tried = calls.iter().filter(|call| call.is_batch).count();
    assert_eq!((tried, calls.len() - tried), (1, 2 * KEYS));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_loader_that_is_down_restarts_or_hangs_harms_no_value() -> anyhow::Result<()> {
    let mut loader = Loader::down(None)?;
    let policy = ", ttl: 1min, error_ttl: 1ms, retry_base: 10ms, retry_cap: 10ms, stale_while_revalidate: 0s, soft_timeout: 0s";
    let limits = ", fetch_timeout: 500ms, breaker: off";
    let cluster = cluster(shop(&loader, "", limits, policy)).await?;
    let client = cluster.client(0);

    info!("--- down at the start");
    let error = client.get("order/7").await.unwrap_err().to_string();
    ensure!(error.contains("CONNECT"), "{error}");
    loader.resume()?;
    let is_there = async || client.get("order/7").await.is_ok();
    cluster.until("its first value", is_there).await?;
    stored(&client, "order/7").await?;

    info!("--- a connection is used again, and not for longer than a minute");
    let from = async |key: &str| {
        client.get(key).await?;
        loader.last_call()?.from.context("no address")
    };
    let first = from("order/8").await?;
    assert_eq!(from("order/9").await?, first);
    cluster.advance(2 * MINUTE).await?;
    assert_ne!(from("order/10").await?, first);

    info!("--- restarted between two calls: nobody notices");
    loader.kill();
    loader.resume()?;
    client.get("order/11").await?;

    info!("--- killed while its value is read, then hanging");
    let fails_with = async |class: &str| {
        let failing = async || {
            let Ok(found) = client.get("order/7").await else {
                return false;
            };
            let error = found.answer.last_error;
            found.answer.state == State::StaleOnError
                && error.is_some_and(|error| error.class == class)
        };
        cluster.until(class, failing).await
    };
    loader.kill();
    cluster.advance(2 * MINUTE).await?;
    fails_with("CONNECT").await?;
    loader.hang(true);
    loader.resume()?;
    fails_with("TIMEOUT").await?;
    loader.hang(false);
    let is_fresh = async || {
        let found = client.get("order/7").await;
        found.is_ok_and(|found| found.answer.state == State::Fresh)
    };
    cluster.until("it is fresh again", is_fresh).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn loader_uses_mutual_tls() -> anyhow::Result<()> {
    let (directory, ca) = (tempfile::tempdir()?, Authority::new("the shop's")?);
    let at = directory.path();
    let own = ca.issue(at, "loader", &["127.0.0.1"])?;
    ca.issue(at, "node", &["node.test"])?;
    std::fs::write(at.join("ca.crt"), ca.pem())?;
    std::fs::write(at.join("other.crt"), Authority::new("another")?.pem())?;
    let identity = Identity::from_pem(std::fs::read(own.cert)?, std::fs::read(own.key)?);
    let tls = ServerTlsConfig::new()
        .identity(identity)
        .client_ca_root(Certificate::from_pem(ca.pem()));
    let loader = Loader::with(Some(tls))?;
    let at = at.display();
    let ours = format!("cert: {at}/node.crt, key: {at}/node.key");
    for (files, is_good) in [
        (format!("ca: {at}/ca.crt, {ours}"), true),
        (format!("ca: {at}/ca.crt"), false),
        (format!("ca: {at}/other.crt, {ours}"), false),
        (ours.clone(), false),
    ] {
        let cluster = cluster(shop(&loader, &format!(", tls: {{{files}}}"), "", "")).await?;
        let read = cluster.client(0).get("order/7").await;
        match read {
            Ok(found) if is_good => assert_eq!(found.answer.value.context("it")?, "order/7"),
            Err(error) if !is_good => {
                ensure!(error.to_string().contains("CONNECT"), "{files}: {error}");
            }
            other => anyhow::bail!("{files}: {other:?}"),
        }
        cluster.stop().await?;
    }
    Ok(())
}

/// One that tells everybody what it was sent, in each of its failures.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn p8_loader_secrets_and_errors_never_leak() -> anyhow::Result<()> {
    const SECRET: &str = "hunter2-is-planted-for-a-loader";
    const WORDS: &str = "the-loaders-own-words";
    let (loader, secrets) = (Loader::start()?, tempfile::tempdir()?);
    let file = secrets.path().join("token");
    std::fs::write(&file, SECRET)?;
    let metadata = ", metadata: {authorization: \"Bearer ${secret:token}\"}";
    let shop = shop(&loader, metadata, "", ", error_ttl: 1ms");
    let file = file.display();
    let extra = format!("secrets: {{token: {{file: \"{file}\"}}}}\n{shop}");
    let mut cluster = processes().nodes(1, 1).extra(extra).configure()?;
    let log = "RUST_LOG=trace,openraft=info,h2=info,rustls=info";
    cluster.start_with(0, &["env", log]).await?;
    cluster.ready(0).await?;
    cluster.leader().await?;

    let mut shown = Vec::new();
    for code in [Code::Internal, Code::Unauthenticated, Code::Unavailable] {
        loader.respond(move |_| Err(Status::new(code, format!("{WORDS} {SECRET}"))));
        let key = format!("order/{code:?}");
        for arguments in [&["get", &key][..], &["inspect", &key, "-o", "json"]] {
            let output = cluster.holdfast(0, arguments)?;
            shown.extend([output.stdout, output.stderr]);
        }
    }
    let sent = loader.last_call()?.metadata;
    let sent = sent.get("authorization").context("it is sent")?;
    assert_eq!(sent.to_str()?, format!("Bearer {SECRET}"));
    shown.push(cluster.admin(0, "/metrics").await?.1.into());
    assert_eq!(cluster.stop_node(0).await?, Some(0));
    ensure!(cluster.log_of(0).contains("TRACE"), "it logged nothing");
    for file in files(cluster.dir())? {
        shown.push(std::fs::read(file)?);
    }
    for shown in shown {
        let shown = String::from_utf8_lossy(&shown);
        for word in [SECRET, WORDS] {
            let line = shown.lines().find(|line| line.contains(word));
            ensure!(line.is_none(), "found: {line:?}");
        }
    }
    Ok(())
}

fn files(directory: &Path) -> anyhow::Result<Vec<std::path::PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        match path.is_dir() {
            true => found.extend(files(&path)?),
            false => found.push(path),
        }
    }
    Ok(found)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn successor_of_a_silent_batch_gets_a_slot_and_a_new_connection() -> anyhow::Result<()> {
    let loader = Loader::start()?;
    loader.respond(|_| Ok(value("v")));
    loader.hang(true);
    let limits = ", batch_size: 2, batch_buffer_timeout: 100ms, max_concurrent: 1";
    let cluster = cluster(shop(&loader, "", limits, "")).await?;
    let client = cluster.client(0);
    let keys = ["order/1", "order/2"].map(String::from);
    ensure!(read_all(&client, &keys).await.iter().all(Result::is_err));
    let silent = loader.last_call()?.from;
    loader.hang(false);
    let is_there = async || client.get("order/3").await.is_ok();
    cluster
        .until("the loader is called again", is_there)
        .await?;
    assert_ne!(loader.last_call()?.from, silent);
    cluster.stop().await
}
