//! The page under /ui, opened in Chromium. `admin_page.py` clicks through every view, and the scripts
//! in `admin_page/` cover incidents, keys, access, proxies, savings and placement. They save
//! screenshots in the directory that `HOLDFAST_SCREENSHOTS` names, if it is set.

use std::process::Stdio;

use anyhow::{Context as _, bail, ensure};
use holdfast_raft::task::blocking;
use holdfast_tests::{
    cluster::{Cluster, Setup, free_ports, http_get},
    origin::{Answer, Behaviour, Origin},
    tools::{outcome, tool},
    web::{Web, header},
};
use http::Method;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    process::Command,
};

use crate::{
    in_process, processes, stored,
    upstream::http::daemons::{Daemon, self_signed},
    users,
};

const SCRIPT: &str =
    "<img src=x onerror=document.title='owned'><script>document.title='owned'</script>";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs chromium, Python packages"]
async fn browser_opens_every_view_and_keeps_stored_data_as_text() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("fetched"));
    let cluster = in_process()
        .in_memory()
        .extra(users(&origin, "", ", ttl: 1min"))
        .start()
        .await?;
    let client = cluster.client(0);
    client
        .set(SCRIPT, SCRIPT)
        .stale_while_revalidate(std::time::Duration::from_secs(3600))
        .await?;
    client.get("user/7").await?;
    origin.respond(Behaviour::status(502));
    ensure!(client.get("user/8").await.is_err());
    let pictures = tempfile::tempdir()?;
    let mut python = tool("python3");
    python
        .arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/system/external/admin_page.py"
        ))
        .arg(format!("http://{}", cluster.addresses(0).admin))
        .arg(pictures.path());
    let clicked = blocking(move || outcome(&mut python)).await?;
    assert_eq!(clicked.map_err(anyhow::Error::msg)?.trim(), "all views");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs chromium, Python packages"]
async fn browser_follows_an_incident_to_the_loss_of_quorum() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("fetched"));
    let (users, prices) = (origin.url("/users/{1}"), origin.url("/prices/{1}"));
    let mut cluster = processes()
        .in_memory()
        .nodes(5, 3)
        .learners(&[3, 4])
        .regions(&["eu-west", "eu-west", "eu-west", "us-east", "us-east"])
        .extra(format!(
            "memory: {{limit: 512MiB}}
storage: {{max_bytes: 1GiB}}
upstreams: {{users: {{http: {{url: '{users}'}}}}, prices: {{http: {{url: '{prices}'}}}}}}
policies:
  - {{match: 'user/*', upstream: users, ttl: 4s}}
  - {{match: 'price/*', upstream: prices, ttl: 2s, stale_if_error: 45min}}"
        ))
        .start()
        .await?;
    stored(&cluster.client(0), "price/eur").await?;

    // Another node leads, and a third takes the reads, so the page's node alone has no figures.
    let leader = cluster.leader().await?;
    let (survivor, follower) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut script = script("incident.py", &cluster, survivor);
    let mut script = script
        .arg(cluster.name(survivor))
        .arg(format!("http://{}", cluster.addresses(3).client))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut replies = script.stdin.take().context("the script's input")?;
    let output = script.stdout.take().context("the script's output")?;
    let mut faults = BufReader::new(output).lines();
    let mut injected = 0;
    while let Some(fault) = faults.next_line().await? {
        match fault.as_str() {
            "upstream" => origin.respond_at("/prices/eur", Behaviour::status(502)),
            "quorum" => {
                cluster.kill(leader)?;
                cluster.kill(follower)?;
            }
            "node" => cluster.kill(survivor)?,
            _ => bail!("the script asked for an unknown fault: {fault}"),
        }
        injected += 1;
        replies.write_all(b"\n").await?;
    }
    let output = script.wait_with_output().await?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{errors}");
    assert_eq!(injected, 3);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs chromium, Python packages"]
async fn browser_lists_sets_and_deletes_keys() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("fetched"));
    let extra = users(&origin, "", ", ttl: 1h");
    let setup = in_process().in_memory().shards(2).extra(extra);
    let cluster = setup.start().await?;
    stored(&cluster.client(0), "user/7").await?;
    origin.respond(Behaviour::status(502));
    // REST cannot write these keys.
    for key in ["..", "odd/../up", "odd/nul\0"] {
        cluster.client(0).set(key, "unusual").await?;
    }
    run(script("keys.py", &cluster, cluster.follower().await?)).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs chromium, Python packages"]
async fn browser_shows_the_placement() -> anyhow::Result<()> {
    let setup = in_process().in_memory().nodes(4, 4).shards(3);
    let cluster = setup.cluster_keys("replicas: 3").start().await?;
    let mut script = script("placement.py", &cluster, 0);
    script.args(["4", "3"]);
    run(script).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs chromium, Python packages"]
async fn browser_shows_unprotected_responses() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("kept"));
    let unstored = |_: &str, _| Answer::text("once").header("cache-control", "no-store");
    origin.respond_at("/unstored", Behaviour::compute(unstored));
    let (url, proxy) = (origin.url(""), free_ports(1)?[0]);
    let setup = in_process().in_memory().nodes(1, 1).extra(format!(
        "upstreams: {{api: {{http: {{url: '{url}'}}}}}}
proxies: {{api: {{listen: '{proxy}', upstream: api}}}}"
    ));
    let cluster = setup.start().await?;
    let mut script = script("protection.py", &cluster, 0);
    script.arg(format!("http://{proxy}"));
    run(script).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs chromium, Python packages"]
async fn browser_shows_saved_calls_and_hot_keys_as_text() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("fetched"));
    let extra = users(&origin, "", ", ttl: 1h");
    let setup = in_process().in_memory().nodes(1, 1).extra(extra);
    let cluster = setup.start().await?;
    let key = "user/<img src=x onerror=alert(1)>";
    for _ in 0..4 {
        cluster.client(0).get(key).await?;
    }
    let mut script = script("savings.py", &cluster, 0);
    script.arg(key);
    run(script).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs chromium, Python packages"]
async fn browser_suggests_a_lifetime() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("unchanged"));
    let (url, proxy) = (origin.url(""), free_ports(1)?[0]);
    let setup = in_process().in_memory().nodes(1, 1).extra(format!(
        "upstreams: {{api: {{http: {{url: '{url}'}}}}}}
proxies: {{api: {{listen: '{proxy}', upstream: api, default_ttl: 0s}}}}"
    ));
    let cluster = setup.start().await?;
    let mut script = script("lifetimes.py", &cluster, 0);
    script.arg(format!("http://{proxy}"));
    run(script).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs chromium, Python packages"]
async fn browser_shows_keys_without_admin_access() -> anyhow::Result<()> {
    let [web, ops] = ["web", "ops"].map(|token| {
        let hash = holdfast_request::auth::hash_token(token.as_bytes());
        hash.iter()
            .map(|byte| format!("{byte:02x}"))
            .collect::<String>()
    });
    let setup = Setup {
        token: "ops".into(),
        ..in_process().in_memory().nodes(1, 1).extra(format!(
            "auth:
  clients:
    web: {{token_sha256: ['{web}'], read: ['motd']}}
    ops: {{token_sha256: ['{ops}'], read: ['*'], write: ['*'], admin: true}}"
        ))
    };
    let cluster = setup.start().await?;
    for key in ["motd", "secret"] {
        cluster.client(0).set(key, "hello").await?;
    }
    run(script("access.py", &cluster, 0)).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs nginx, openssl, chromium, Python packages"]
async fn browser_works_behind_an_nginx_path_prefix() -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    let extra = users(&origin, "", ", ttl: 1h") + "\nsecurity: {allowed_hosts: [cache.test]}";
    let cluster = in_process()
        .in_memory()
        .nodes(1, 1)
        .extra(extra)
        .start()
        .await?;
    let (admin, plain) = (cluster.addresses(0).admin, free_ports(1)?[0]);
    let server = format!(
        "listen {plain};
         location /holdfast/ {{ proxy_pass http://{admin}/; }}
         location /with/host/ {{ proxy_pass http://{admin}/; proxy_set_header Host $http_host; }}
         location /blank {{ default_type text/html; return 200 blank; }}"
    );
    let directory = tempfile::tempdir()?;
    let nginx = Daemon::nginx(&self_signed(directory.path(), "cache.test"), &server).await;
    let mut script = script("proxy.py", &cluster, 0);
    script.args([plain, nginx.address].map(|address| address.port().to_string()));
    run(script).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn framing_and_cross_site_requests_are_blocked() -> anyhow::Result<()> {
    let cluster = in_process().in_memory().nodes(1, 1).start().await?;
    let addresses = cluster.addresses(0);
    let page = Web::new(addresses.admin).get("/ui/").await?;
    let policy = header(&page, "content-security-policy");
    ensure!(
        policy.contains("frame-ancestors 'none'") && policy.contains("script-src 'self'"),
        "{page:?}"
    );
    ensure!(
        !String::from_utf8_lossy(page.body()).contains("http"),
        "it needs nothing from elsewhere"
    );
    for address in [addresses.admin, addresses.client] {
        let own = Web::new(address).with("origin", &format!("http://{address}"));
        assert_eq!(
            own.post("/v1/invalidate", "{\"key\": \"a\"}")
                .await?
                .status(),
            200
        );
        for (site, status) in [
            ("same-origin", 200),
            ("same-site", 403),
            ("cross-site", 403),
            ("none", 403),
        ] {
            let proxied = Web::new(address)
                .with("origin", "https://proxy.example.com")
                .with("sec-fetch-site", site);
            let response = proxied.post("/v1/invalidate", "{\"key\": \"a\"}").await?;
            assert_eq!(response.status(), status, "{site}");
        }
        for site in ["https://example.com", "null", "http://127.0.0.1:1"] {
            let other = Web::new(address).with("origin", site);
            for (method, path) in [(Method::POST, "/v1/invalidate"), (Method::GET, "/v1/kv/a")] {
                let refused = other
                    .send(method, path, "{\"key\": \"a\", \"value\": \"x\"}")
                    .await?;
                ensure!(refused.status() == 403, "{site} {path}: {refused:?}");
            }
        }
    }
    assert_eq!(http_get(addresses.admin, "/ui/nothing").await?.0, 404);
    cluster.stop().await
}

/// Builds the command for a script in `admin_page/` that opens the page of `node`.
fn script(name: &str, cluster: &Cluster, node: usize) -> Command {
    let directory = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/system/external/admin_page"
    );
    let mut command = Command::from(tool("python3"));
    command
        .arg("-B")
        .arg(format!("{directory}/{name}"))
        .arg(format!("http://{}", cluster.addresses(node).admin))
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    command
}

async fn run(mut script: Command) -> anyhow::Result<()> {
    let output = script.output().await?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{errors}");
    Ok(())
}
