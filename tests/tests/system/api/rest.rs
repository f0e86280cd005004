//! The REST API exposes the same entries, rules and principals as gRPC, with HTTP semantics.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use holdfast_raft::task::blocking;
use holdfast_tests::{
    cluster::{Cluster, until},
    origin::{Behaviour, Origin},
    tools::{outcome, tool},
    web::{Web, header, json},
};
use http::{Method, Response, StatusCode};
use serde_json::json as object;

use crate::{in_process, stored, users};

const MINUTE: Duration = Duration::from_secs(60);

async fn cluster(extra: &str) -> anyhow::Result<Cluster> {
    let setup = in_process().in_memory().nodes(1, 1).extra(extra);
    setup.start().await
}

fn web(cluster: &Cluster, node: usize) -> Web {
    Web::new(cluster.addresses(node).client)
}

fn is(answer: &Response<Bytes>, status: u16) -> anyhow::Result<()> {
    ensure!(answer.status() == status, "{answer:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn value_round_trips_across_rest_and_grpc() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().start().await?;
    for (node, web) in [(0, web(&cluster, 0)), (1, web(&cluster, 1).http2())] {
        // The client has no token of the REST write, so it reads where that is known to be applied.
        let client = cluster.client(node);
        let binary: &[u8] = b"\x00\xff\r\n";
        let put = web.clone().with("content-type", "image/png");
        let put = put
            .put("/v1/kv/user%2F7/picture%ff?tags=a&tags=b&ttl=1h", binary)
            .await?;
        is(&put, 204)?;
        let session = web
            .clone()
            .with("holdfast-token", header(&put, "holdfast-token"));
        let got = session.get("/v1/kv/user/7/picture%FF").await?;
        is(&got, 200)?;
        assert_eq!(got.body(), binary);
        assert_eq!(header(&got, "content-type"), "image/png");
        assert_eq!(header(&got, "etag"), header(&put, "etag"));
        assert_eq!(header(&got, "holdfast-state"), "FRESH");
        let status = header(&got, "cache-status");
        ensure!(status.starts_with("Holdfast; hit; ttl=3"), "{status}");

        let head = session
            .send(Method::HEAD, "/v1/kv/user/7/picture%FF", "")
            .await?;
        assert_eq!(
            (head.status(), header(&head, "content-length")),
            (StatusCode::OK, "4")
        );
        ensure!(head.body().is_empty());

        let key: &[u8] = b"user/7/picture\xff";
        let found = client.get(key).await?.answer;
        assert_eq!(found.value.as_deref(), Some(binary));
        client.set(key, "by gRPC").await?;
        let found = client.get(key).await?;
        assert_eq!(found.value_str(), Some("by gRPC"));
        is(&web.delete("/v1/kv/user/7/picture%FF").await?, 204)?;
        is(&web.delete("/v1/kv/user/7/picture%FF").await?, 204)?;
        let linearizable = web.clone().with("holdfast-consistency", "linearizable");
        let gone = linearizable.get("/v1/kv/user/7/picture%FF").await?;
        is(&gone, 404)?;
        assert_eq!(json(&gone)?["state"], "MISS");
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_version_decides_whether_a_value_is_sent_or_replaced() -> anyhow::Result<()> {
    let cluster = cluster("").await?;
    let web = web(&cluster, 0);
    let first = web
        .clone()
        .with("if-none-match", "*")
        .put("/v1/kv/a", "1")
        .await?;
    is(&first, 204)?;
    is(
        &web.clone()
            .with("if-none-match", "*")
            .put("/v1/kv/a", "2")
            .await?,
        412,
    )?;
    let etag = header(&first, "etag").to_owned();
    let known = web.clone().with("if-none-match", &format!("\"1\", {etag}"));
    let same = known.get("/v1/kv/a").await?;
    is(&same, 304)?;
    assert_eq!(
        (same.body().len(), header(&same, "etag")),
        (0, etag.as_str())
    );
    let ours = web.clone().with("if-match", &etag);
    is(&ours.put("/v1/kv/a", "2").await?, 204)?;
    let refused = ours.put("/v1/kv/a", "3").await?;
    is(&refused, 412)?;
    assert_eq!(json(&refused)?["applied"], "no");
    let new = known.get("/v1/kv/a").await?;
    assert_eq!(
        (new.status(), new.body()),
        (StatusCode::OK, &Bytes::from("2"))
    );
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_cache_control_is_honored() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::compute(|_, number| {
        holdfast_tests::origin::Answer::text(number.to_string())
    }));
    let cluster = cluster(&users(
        &origin,
        "",
        ", ttl: 1min, refresh: never, stale_while_revalidate: 10min, soft_timeout: 0s",
    ))
    .await?;
    let plain = web(&cluster, 0);
    let asking = |control| plain.clone().with("cache-control", control);
    let cold = asking("only-if-cached").get("/v1/kv/user/7").await?;
    assert_eq!(
        (cold.status(), origin.calls()),
        (StatusCode::GATEWAY_TIMEOUT, 0)
    );
    assert_eq!(plain.get("/v1/kv/user/7").await?.body(), "1");
    stored(&cluster.client(0), "user/7").await?;
    assert_eq!(asking("max-age=60").get("/v1/kv/user/7").await?.body(), "1");
    assert_eq!(asking("no-cache").get("/v1/kv/user/7").await?.body(), "2");
    assert_eq!(asking("max-age=0").get("/v1/kv/user/7").await?.body(), "3");
    cluster.advance(2 * MINUTE).await?;
    let stale = asking("max-stale=600").get("/v1/kv/user/7").await?;
    assert_eq!(
        (header(&stale, "holdfast-state"), stale.body()),
        ("STALE", &Bytes::from("3"))
    );
    let age: u64 = header(&stale, "age").parse()?;
    ensure!((119..=130).contains(&age), "{age}");
    // The stale read started a refresh. If that ends after this read has found the value too stale,
    // the read fetches the key again.
    let fetched = asking("max-stale=10").get("/v1/kv/user/7").await?;
    ensure!(matches!(&fetched.body()[..], b"4" | b"5"), "{fetched:?}");

    // What has no upstream has its only origin here.
    plain.put("/v1/kv/plain", "value").await?;
    cluster.advance(2 * MINUTE).await?;
    for control in ["max-age=0", "max-age=5", "no-cache"] {
        assert_eq!(
            asking(control).get("/v1/kv/plain").await?.body(),
            "value",
            "{control}"
        );
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_keys_are_read_listed_invalidated_and_deleted_at_once() -> anyhow::Result<()> {
    let cluster = cluster("").await?;
    let web = web(&cluster, 0);
    for n in 0..5 {
        is(
            &web.put(&format!("/v1/kv/a/{n}?tags=t{}", n % 2), n.to_string())
                .await?,
            204,
        )?;
    }
    let batch = web
        .post(
            "/v1/batch",
            r#"{"keys": ["a/1", "b", "a/3"], "consistency": "linearizable"}"#,
        )
        .await?;
    is(&batch, 200)?;
    let batch = json(&batch)?;
    let values: Vec<_> = (0..3)
        .map(|at| batch["results"][at]["value"].clone())
        .collect();
    assert_eq!(values, [object!("1"), object!(null), object!("3")]);

    let page = json(&web.get("/v1/kv?prefix=a/&limit=3").await?)?;
    let keys = |page: &serde_json::Value| -> Vec<String> {
        let entries = page["entries"].as_array().into_iter().flatten();
        entries
            .map(|entry| entry["key"].as_str().unwrap_or_default().to_owned())
            .collect()
    };
    assert_eq!(keys(&page), ["a/0", "a/1", "a/2"]);
    let cursor = page["next_cursor"].as_str().context("no cursor")?;
    let rest = web
        .get(&format!(
            "/v1/kv?prefix=a/&limit=3&keys_only=true&cursor={cursor}"
        ))
        .await?;
    let rest = json(&rest)?;
    assert_eq!(
        (keys(&rest), &rest["next_cursor"]),
        (vec!["a/3".into(), "a/4".into()], &object!(""))
    );
    assert_eq!(rest["entries"][0].get("value"), None);
    assert_eq!(
        json(&web.get("/v1/kv?prefix=nothing").await?)?["entries"],
        object!([])
    );

    let before = json(&web.get("/v1/inspect/a%2F3").await?)?;
    let touch = r#"{"key": "a/3", "ttl": "30d"}"#;
    assert_eq!(
        json(&web.post("/v1/touch", touch).await?)?["existed"],
        object!(true)
    );
    let after = json(&web.get("/v1/inspect/a%2F3").await?)?;
    assert_eq!(after["entry"]["version"], before["entry"]["version"]);
    assert_ne!(
        after["entry"]["fresh_until"],
        before["entry"]["fresh_until"]
    );

    is(&web.post("/v1/invalidate", r#"{"tag": "t1"}"#).await?, 200)?;
    is(&web.delete("/v1/kv?tag=t0").await?, 200)?;
    assert_eq!(
        keys(&json(&web.get("/v1/kv").await?)?),
        Vec::<String>::new()
    );
    is(&web.delete("/v1/kv").await?, 400)?;
    cluster.stop().await
}

/// What `holdfast scan -o jsonl` prints, and what REST lists.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_have_the_shape_that_the_command_line_prints() -> anyhow::Result<()> {
    let cluster = cluster("").await?;
    let web = web(&cluster, 0);
    web.put("/v1/kv/a?ttl=1h&stale_if_error=1h", "text").await?;
    web.put("/v1/kv/b%ff", &b"\xff"[..]).await?;
    let printed = cluster.holdfast(0, &["scan", "-o", "jsonl"])?;
    let printed = String::from_utf8(printed.stdout)?;
    let printed: Vec<serde_json::Value> = printed
        .lines()
        .map(serde_json::from_str)
        .collect::<Result<_, _>>()?;
    let listed = json(&web.get("/v1/kv").await?)?;
    let names = |entry: &serde_json::Value| -> Vec<String> {
        entry
            .as_object()
            .into_iter()
            .flatten()
            .map(|(name, _)| name.clone())
            .collect()
    };
    assert_eq!(printed.len(), 2);
    for (at, entry) in printed.iter().enumerate() {
        assert_eq!(names(&listed["entries"][at]), names(entry));
        for same in [
            "key",
            "key_base64",
            "value",
            "value_base64",
            "state",
            "version",
            "stored",
            "upstream",
        ] {
            assert_eq!(listed["entries"][at].get(same), entry.get(same), "{same}");
        }
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sse_watch_resumes_from_last_event_id() -> anyhow::Result<()> {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    let cluster = cluster("").await?;
    let (web, address) = (web(&cluster, 0), cluster.addresses(0).client);
    let listen = async |last: &str| {
        let mut stream = tokio::net::TcpStream::connect(address).await?;
        let asked = format!(
            "GET /v1/watch?prefix=a/&with_values=true HTTP/1.1\r\nhost: a\r\nlast-event-id: {last}\r\n\r\n"
        );
        stream.write_all(asked.as_bytes()).await?;
        anyhow::Ok(stream)
    };
    let until_said = async |stream: &mut tokio::net::TcpStream, wanted: &str| {
        let mut text = String::new();
        let read = async {
            while !text.contains(wanted) {
                let mut part = [0; 4096];
                let read = stream.read(&mut part).await?;
                ensure!(read > 0, "it ended: {text}");
                text.push_str(&String::from_utf8_lossy(&part[..read]));
            }
            Ok(())
        };
        tokio::time::timeout(Duration::from_secs(20), read)
            .await
            .with_context(|| wanted.to_owned())??;
        anyhow::Ok(text)
    };
    let mut first = listen("").await?;
    let begins = until_said(&mut first, ": watching").await?;
    ensure!(begins.contains("text/event-stream"), "{begins}");
    web.put("/v1/kv/a/1", "one").await?;
    web.put("/v1/kv/b", "not watched").await?;
    let text = until_said(&mut first, "\"one\"").await?;
    let text = if text.ends_with("\n\n") {
        text
    } else {
        text + &until_said(&mut first, "\n\n").await?
    };
    ensure!(
        text.contains("event: change") && text.contains("\"cause\":\"SET\""),
        "{text}"
    );
    let id = text
        .lines()
        .find_map(|line| line.strip_prefix("id: "))
        .context("no id")?
        .to_owned();
    drop(first);
    web.put("/v1/kv/a/2", "two").await?;
    let missed = until_said(&mut listen(&id).await?, "\"two\"").await?;
    ensure!(
        !missed.contains("\"one\"") && !missed.contains("not watched"),
        "{missed}"
    );
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_request_is_rejected_and_stores_nothing() -> anyhow::Result<()> {
    let cluster = cluster("").await?;
    let web = web(&cluster, 0);
    for (method, path, body, status, field) in [
        ("GET", "/v1/kv/a/../b", "", 400, "key"),
        ("PUT", "/v1/kv/a%2f%2e%2e%2fb", "x", 400, "key"),
        ("PUT", "/v1/kv/a%00b", "x", 400, "key"),
        ("PUT", "/v1/kv/a%zz", "x", 400, "key"),
        ("PUT", "/v1/kv/", "x", 400, "key"),
        ("GET", "/v1/kv/a?consistncy=local", "", 400, "consistncy"),
        ("GET", "/v1/kv/a?consistency=strong", "", 400, "consistency"),
        ("GET", "/v1/kv/a?lease=true", "", 501, "lease"),
        ("PUT", "/v1/kv/a?ttl=60", "x", 400, "ttl"),
        (
            "PUT",
            "/v1/kv/a?ttl=1h&expires_at=2100-01-01T00:00:00Z",
            "x",
            400,
            "expires_at",
        ),
        ("POST", "/v1/batch", "{\"keys\": [1]}", 400, "keys"),
        ("POST", "/v1/batch", "[", 400, "body"),
        (
            "POST",
            "/v1/touch",
            "{\"key\": \"a\", \"ttl\": 60}",
            400,
            "ttl",
        ),
        (
            "POST",
            "/v1/invalidate",
            "{\"key\": \"a\", \"tag\": \"b\"}",
            400,
            "tag",
        ),
        ("GET", "/v1/watch?token=%25", "", 400, "token"),
    ] {
        let answer = web.send(method.parse()?, path, body).await?;
        is(&answer, status).with_context(|| format!("{method} {path}"))?;
        assert_eq!(header(&answer, "content-type"), "application/problem+json");
        assert_eq!(json(&answer)?["field"], field, "{method} {path}");
    }
    for (method, path, status) in [
        ("GET", "/", 404),
        ("GET", "/v1", 404),
        ("GET", "/v1/nothing", 404),
        ("POST", "/v1/kv/a", 405),
        ("GET", "/v1/batch", 405),
        ("PATCH", "/v1/kv", 405),
    ] {
        let answer = web.send(method.parse()?, path, "").await?;
        is(&answer, status).with_context(|| format!("{method} {path}"))?;
    }
    let large = vec![b'x'; 9 << 20];
    is(&web.put("/v1/kv/large", large).await?, 413)?;
    assert_eq!(json(&web.get("/v1/kv").await?)?["entries"], object!([]));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grants_apply_to_rest_requests() -> anyhow::Result<()> {
    let hash = |token: &str| {
        let hash = holdfast_request::auth::hash_token(token.as_bytes());
        hash.iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>()
    };
    let [web_token, ops_token] = ["web", "ops"].map(hash);
    let extra = format!(
        "auth:\n  clients:\n    web: {{token_sha256: ['{web_token}'], read: ['user/*']}}\n    ops: {{token_sha256: ['{ops_token}'], read: ['*'], write: ['*'], admin: true}}\n"
    );
    let setup = in_process().in_memory().nodes(1, 1).extra(extra);
    let setup = holdfast_tests::cluster::Setup {
        token: "ops".into(),
        ..setup
    };
    let cluster = setup.start().await?;
    let plain = web(&cluster, 0);
    let as_client = |token: &str| {
        plain
            .clone()
            .with("authorization", &format!("Bearer {token}"))
    };
    let (web, ops) = (as_client("web"), as_client("ops"));
    is(&ops.put("/v1/kv/user/7", "x").await?, 204)?;
    until("it is there", async || {
        ops.get("/v1/kv/user/7")
            .await
            .is_ok_and(|answer| answer.status() == 200)
    })
    .await?;
    is(&web.get("/v1/kv/user/7").await?, 200)?;
    for (client, method, path, status) in [
        (&plain, "GET", "/v1/kv/user/7", 401),
        (&as_client("guess"), "GET", "/v1/kv/user/7", 401),
        (&web, "GET", "/v1/kv/order/7", 403),
        (&web, "PUT", "/v1/kv/user/7", 403),
        (&web, "DELETE", "/v1/kv?all=true", 403),
        (&web, "GET", "/v1/cluster", 403),
        (&ops, "GET", "/v1/cluster", 200),
    ] {
        let answer = client.send(method.parse()?, path, "").await?;
        is(&answer, status).with_context(|| format!("{method} {path}"))?;
    }
    assert_eq!(ops.get("/v1/kv/user/7").await?.body(), "x");
    cluster.stop().await
}

/// Schemathesis makes requests of what the document says, right and wrong ones, and holds the answers
/// against it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Python packages"]
async fn api_conforms_to_its_openapi_document() -> anyhow::Result<()> {
    let cluster = cluster("").await?;
    let url = format!("http://{}", cluster.addresses(0).client);
    let mut tested = tool("st");
    tested.args(["run", &format!("{url}/v1/openapi.json"), "--url", &url]);
    // A watch has no end; that a valid request may be refused for what it asks is said in words.
    tested.args([
        "--exclude-path",
        "/v1/watch",
        "--exclude-checks",
        "positive_data_acceptance",
    ]);
    tested.args([
        "--max-examples",
        "5",
        "--generation-deterministic",
        "--no-color",
    ]);
    // It keeps notes where it runs.
    let notes = tempfile::tempdir()?;
    tested.current_dir(notes.path());
    let outcome = blocking(move || outcome(&mut tested)).await?;
    outcome.map_err(anyhow::Error::msg)?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gets_have_the_same_headers_and_count_once_however_they_are_served() -> anyhow::Result<()> {
    let cluster = cluster("").await?;
    let web = web(&cluster, 0);
    is(&web.put("/v1/kv/small", "v").await?, 204)?;
    is(&web.put("/v1/kv/large", "v".repeat(100_000)).await?, 204)?;
    let count = async |code: &str| {
        let code = format!("code=\"{code}\"");
        let labels = ["method=\"Get\"", code.as_str()];
        cluster.metric(0, "holdfast_requests_total", &labels).await
    };
    let before = count("OK").await?;
    let with_max_age = web.clone().with("cache-control", "max-age=3600");
    for (web, key, length) in [
        (&web, "small", "1"),
        (&web, "large", "100000"),
        (&with_max_age, "small", "1"),
    ] {
        let got = web.get(&format!("/v1/kv/{key}")).await?;
        is(&got, 200)?;
        for (name, start) in [
            ("content-length", length),
            ("content-security-policy", "sandbox"),
            ("x-content-type-options", "nosniff"),
            ("cache-control", "no-cache"),
            ("cache-status", "Holdfast; hit; detail=FRESH"),
            ("holdfast-state", "FRESH"),
            ("holdfast-token", "A"),
            ("holdfast-replica", "node="),
            ("etag", "\""),
        ] {
            ensure!(
                header(&got, name).starts_with(start),
                "{name}: {:?}",
                got.headers()
            );
        }
        ensure!(header(&got, "age").parse::<u64>().is_ok());
    }
    is(&web.get("/v1/kv/small?unknown=1").await?, 400)?;

    assert_eq!(count("OK").await? - before, 3.0);
    assert_eq!(count("INVALID_ARGUMENT").await?, 1.0);
    cluster.stop().await
}
