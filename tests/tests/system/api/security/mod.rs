//! Authentication, authorization and their errors, with TLS, tokens and client certificates.

mod admin_port;
#[cfg(target_os = "linux")]
mod request_limits;
mod reused_connections;

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, ensure};
use futures::StreamExt as _;
use holdfast_client::{Builder, Client, Code, Error, Follow, Scope, Subject, Tls};
use holdfast_config::{Config, Overrides};
use holdfast_proto::{
    limits::DEADLINE_DEFAULT,
    v1::{GetRequest, cache_service_client::CacheServiceClient},
};
use holdfast_raft::Clock;
use holdfast_tests::{
    certificates::{Authority, Identity, replace},
    cluster::{Cluster, PATIENCE, Setup, until},
    speed,
};
use tempfile::TempDir;
use tracing::info;

use crate::{
    cluster::rolling_configuration::lead,
    in_process,
    operations::reload::{change, until_reloaded},
    processes,
};

/// On loopback everything has this name.
const NODES: &[&str] = &["*.peers.test", "127.0.0.1"];
const TOKENS: &str = "auth:
  clients:
    web: {token_sha256: [WEB], read: ['user/*']}
    ops: {tokens: [ops], read: ['*'], write: ['*'], admin: true}
    jobs: {certificates: [jobs.test], read: ['*'], write: ['job/*']}
  public: {read: ['public/*']}
";

/// What the nodes and clients of one test are given.
pub(crate) struct Files {
    directory: TempDir,
    ca: Authority,
}

impl Files {
    pub(crate) fn new() -> anyhow::Result<Self> {
        let (directory, ca) = (tempfile::tempdir()?, Authority::new("the cluster's")?);
        let files = Self { directory, ca };
        files.trust(files.ca.pem())?;
        files.node()?;
        std::fs::write(files.path().join("ops"), "ops-token\n")?;
        Ok(files)
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    fn node(&self) -> anyhow::Result<Identity> {
        self.ca.issue(self.path(), "node", NODES)
    }

    /// Those who vouch for anybody.
    fn trust(&self, pem: &str) -> anyhow::Result<()> {
        replace(&self.path().join("ca.crt"), pem)
    }

    /// The sections `tls`, `secrets` and `auth`.
    fn sections(&self, mode: &str) -> String {
        let tokens = TOKENS.replace("WEB", &hash("web-token"));
        let at = self.path().display();
        let files = format!("cert: {at}/node.crt, key: {at}/node.key, ca: {at}/ca.crt");
        format!(
            "tls:
  client: {{{files}, mode: {mode}}}
  peer: {{{files}, allowed_names: ['*.peers.test'], mode: {mode}}}
secrets: {{ops: {{file: {at}/ops}}}}
{tokens}"
        )
    }

    pub(crate) fn tls(&self) -> Tls {
        Tls::new().ca(self.ca.pem())
    }

    pub(crate) fn secured(&self, setup: Setup) -> Setup {
        setup
            .extra(self.sections("required"))
            .secured(self.tls(), "ops-token")
    }
}

/// As `sha256sum` prints it.
pub(crate) fn hash(token: &str) -> String {
    let hash = holdfast_request::auth::hash_token(token.as_bytes());
    hash.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn code<T>(result: Result<T, Error>) -> Code {
    result.map_or_else(|error| error.code(), |_| Code::Ok)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_are_limited_to_their_grants() -> anyhow::Result<()> {
    const NO: Code = Code::PermissionDenied;
    let files = Files::new()?;
    let cluster = files.secured(in_process()).start().await?;
    let ops = cluster.client_of_all();
    for key in ["user/1", "job/1", "public/1"] {
        ops.set(key, "v").await?;
    }

    info!("--- a reader of some keys, by token");
    let web = cluster.client_as(Some(files.tls()), "web-token");
    web.see(&ops.token());
    ensure!(web.get("user/1").await?.answer.value.is_some());
    ensure!(code(web.get("public/1").await) == Code::Ok);
    // The same for a key that is there and for one that is not.
    let refusals = [web.get("job/1").await, web.get("job/none").await];
    let words = refusals.map(|refused| refused.map(|_| ()).unwrap_err().to_string());
    ensure!(words[0] == words[1], "{words:?}");
    for refused in [
        code(web.get("job/1").await),
        code(web.inspect("job/1").await),
        code(web.set("user/1", "w").await),
        code(web.delete("user/1").await),
        code(web.invalidate_many(Scope::All).await),
        code(web.cluster().status().await),
        code(web.upstreams().list().await),
    ] {
        ensure!(refused == NO, "{refused:?}");
    }
    let batch = web.batch_get(["user/1", "job/1"]).await?;
    let results: Vec<bool> = batch.results.iter().map(Result::is_ok).collect();
    ensure!(results == [true, false], "each key is judged by itself");
    let scanned = web.scan().await?;
    let keys: Vec<&[u8]> = scanned.entries.iter().map(|entry| &entry.key[..]).collect();
    ensure!(keys == [b"public/1".as_slice(), b"user/1"], "{keys:?}");

    info!("--- a writer of some keys, by certificate");
    let jobs = files.ca.issue(files.path(), "jobs", &["jobs.test"])?;
    let jobs = cluster.client_as(Some(jobs.over(files.tls())?), "");
    jobs.set("job/2", "v").await?;
    jobs.delete_many(Scope::prefix("job/2")?).await?;
    for refused in [
        code(jobs.set("user/2", "v").await),
        code(jobs.delete_many(Scope::prefix("jo")?).await),
        code(jobs.invalidate_many(Scope::tag("t")?).await),
    ] {
        ensure!(refused == NO, "{refused:?}");
    }

    info!("--- nobody in particular, and nobody at all");
    let anybody = cluster.client_as(Some(files.tls()), "");
    ensure!(code(anybody.get("public/1").await) == Code::Ok);
    let stranger = cluster.client_as(Some(files.tls()), "guessed");
    for refused in [
        code(anybody.get("user/1").await),
        code(anybody.set("public/1", "w").await),
        code(anybody.cluster().status().await),
        code(stranger.get("public/1").await),
    ] {
        ensure!(refused == Code::Unauthenticated, "{refused:?}");
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn untrusted_certificates_are_rejected_and_logged() -> anyhow::Result<()> {
    let files = Files::new()?;
    let mut cluster = files
        .secured(processes().in_memory().nodes(4, 3))
        .configure()?;
    for node in 0..3 {
        cluster.start_node(node).await?;
    }
    for node in 0..3 {
        cluster.ready(node).await?;
    }
    let logged = async |node: usize, words: &str| {
        until(&format!("node {node} says: {words}"), async || {
            cluster.log_of(node).contains(words)
        })
        .await
        .with_context(|| cluster.log_of(node))
    };

    info!("--- clients");
    let other = Authority::new("another")?;
    let expired = files
        .ca
        .issue_expired(files.path(), "expired", &["jobs.test"])?;
    let unknown = other.issue(files.path(), "unknown", &["jobs.test"])?;
    for (what, tls, words) in [
        ("in plain text", None, "is not using TLS"),
        (
            "with an expired certificate",
            Some(expired.over(files.tls())?),
            "xpired",
        ),
        (
            "with another's certificate",
            Some(unknown.over(files.tls())?),
            "UnknownIssuer",
        ),
    ] {
        let refused = cluster.client_as(tls, "ops-token").get("k").await;
        let refused = refused.map(|_| ()).expect_err(what);
        ensure!(refused.code() == Code::Unavailable, "{what}: {refused}");
        logged(0, words).await?;
    }
    let wary = cluster.client_as(Some(Tls::new().ca(other.pem())), "ops-token");
    ensure!(
        wary.get("k").await.is_err(),
        "a client trusts its own CA only"
    );

    info!("--- the command line is told what to do");
    let failed = cluster.holdfast(0, &["get", "k"])?;
    let logged = String::from_utf8_lossy(&failed.stderr).into_owned();
    ensure!(
        failed.status.code() == Some(4) && logged.contains("uses TLS: pass its CA with --ca"),
        "{logged}"
    );

    info!("--- a peer with a client's certificate");
    let jobs = files.ca.issue(files.path(), "jobs", &["jobs.test"])?;
    let (cert, key) = (jobs.cert.display(), jobs.key.display());
    let file = cluster.config_file(3).to_owned();
    let at = files.path().display().to_string();
    let text = std::fs::read_to_string(&file)?;
    let stranger = text
        .replace(&format!("{at}/node.crt"), &cert.to_string())
        .replace(&format!("{at}/node.key"), &key.to_string())
        .replace("['*.peers.test']", "['*.peers.test', jobs.test]");
    std::fs::write(&file, stranger)?;
    cluster.start_node(3).await?;
    until("a member logs the peer's name", async || {
        (0..3).any(|node| {
            cluster
                .log_of(node)
                .contains("the certificate has jobs.test")
        })
    })
    .await
    .with_context(|| cluster.log_of(0) + &cluster.log_of(3))?;
    until("the peer logs its refusal", async || {
        cluster.log_of(3).contains("CertificateUnknown")
    })
    .await
    .with_context(|| cluster.log_of(3))?;
    ensure!(cluster.client(0).cluster().status().await?.nodes.len() == 3);
    cluster.stop().await
}

/// Of clients that wait for longer than they should have to: `Load` says how long it was.
fn patient() -> Builder {
    Client::builder().timeout(PATIENCE).retries(1_000)
}

/// Reads and writes over new connections and old ones, until it is told to stop.
struct Load {
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
    slowest_ms: Arc<AtomicU64>,
    running: Vec<tokio::task::JoinHandle<anyhow::Result<()>>>,
}

impl Load {
    fn start(clients: Vec<Box<dyn Fn() -> Client + Send>>) -> Self {
        let (stop, done) = (
            Arc::new(AtomicBool::new(false)),
            Arc::new(AtomicU64::new(0)),
        );
        let slowest_ms = Arc::new(AtomicU64::new(0));
        let run = |(number, connect): (usize, Box<dyn Fn() -> Client + Send>)| {
            let (stop, done, slowest_ms) = (stop.clone(), done.clone(), slowest_ms.clone());
            tokio::spawn(async move {
                let clock = Clock::system();
                let lasting = connect();
                let key = format!("load/{number}");
                while !stop.load(Ordering::Relaxed) {
                    let new = connect();
                    for client in [&lasting, &new] {
                        let began = clock.monotonic();
                        client.set(&key, "v").await.context("no write")?;
                        let written = clock.monotonic();
                        client.get(&key).await.context("no read")?;
                        let slowest = (written - began).max(clock.monotonic() - written);
                        slowest_ms.fetch_max(slowest.as_millis() as u64, Ordering::Relaxed);
                    }
                    done.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(Duration::from_millis(2)).await;
                }
                Ok(())
            })
        };
        let running = clients.into_iter().enumerate().map(run).collect();
        Self {
            stop,
            done,
            slowest_ms,
            running,
        }
    }

    /// So much more was done.
    async fn goes_on(&self) -> anyhow::Result<()> {
        let before = self.done.load(Ordering::Relaxed);
        until("the load goes on", async || {
            self.done.load(Ordering::Relaxed) > before + 20
                || self.running.iter().any(|running| running.is_finished())
        })
        .await
    }

    async fn end(self) -> anyhow::Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        for running in self.running {
            running.await??;
        }
        // A client with the default timeout would have noticed nothing.
        let slowest = Duration::from_millis(self.slowest_ms.load(Ordering::Relaxed));
        ensure!(
            slowest <= speed::limit(DEADLINE_DEFAULT),
            "a request took {slowest:?}"
        );
        Ok(())
    }
}

async fn all_reloaded(cluster: &Cluster, outcome: &str, count: f64) -> anyhow::Result<()> {
    for node in 0..cluster.len() {
        until_reloaded(cluster, node, outcome, count).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_and_their_ca_are_replaced_without_a_failed_request() -> anyhow::Result<()> {
    let files = Files::new()?;
    let next = Authority::new("the next")?;
    let both = format!("{}{}", files.ca.pem(), next.pem());
    let cluster = files.secured(processes().in_memory()).start().await?;
    let endpoints: Vec<String> = (0..3)
        .map(|node| cluster.addresses(node).client.to_string())
        .collect();
    // Clients trust the next one before nodes show it.
    let tls = Tls::new().ca(both.clone());
    let connect = move || {
        let builder = patient().endpoints(endpoints.clone());
        let client = builder.tls(tls.clone()).token("ops-token").build();
        client.expect("a client")
    };
    let load = Load::start(vec![Box::new(connect.clone()), Box::new(connect)]);
    load.goes_on().await?;
    let expiry = "holdfast_tls_certificate_expiry_timestamp_seconds";
    let client = ["listener=\"client\""];
    let before = cluster.metric(0, expiry, &client).await?;
    ensure!(before > 0.0);

    info!("--- a broken one changes nothing");
    let good = std::fs::read_to_string(files.path().join("node.crt"))?;
    replace(&files.path().join("node.crt"), "no certificate")?;
    all_reloaded(&cluster, "refused", 1.0).await?;
    ensure!(
        cluster
            .metric(0, "holdfast_config_reload_failed", &[])
            .await?
            == 1.0
    );
    ensure!(cluster.metric(0, expiry, &client).await? == before);
    cluster.run_background_tasks().await?;
    ensure!(
        cluster
            .log_of(0)
            .contains("node.crt`: the file contains no valid PEM certificate")
    );
    load.goes_on().await?;
    replace(&files.path().join("node.crt"), &good)?;
    all_reloaded(&cluster, "taken", 1.0).await?;

    info!("--- both CAs, then a certificate of the next, then the next only");
    files.trust(&both)?;
    all_reloaded(&cluster, "taken", 2.0).await?;
    load.goes_on().await?;
    let identity = next.issue(files.path(), "next-node", NODES)?;
    for (from, to) in [(&identity.key, "node.key"), (&identity.cert, "node.crt")] {
        replace(&files.path().join(to), &std::fs::read_to_string(from)?)?;
    }
    until("all show the certificate of the next CA", async || {
        let only_next = Some(Tls::new().ca(next.pem()));
        for node in 0..3 {
            let address = cluster.addresses(node).client.to_string();
            let builder = Client::builder().endpoints([address]).token("ops-token");
            let client = builder.tls(only_next.clone().unwrap_or_default()).build();
            if client.expect("a client").get("k").await.is_err() {
                return false;
            }
        }
        true
    })
    .await?;
    load.goes_on().await?;
    files.trust(next.pem())?;
    load.goes_on().await?;
    load.end().await?;
    cluster.stop().await
}

/// A node of the memory engine would have to catch up and vote again before the next one may stop.
#[cfg(feature = "rocksdb")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_moves_to_tls_and_back_by_rolling_restarts_without_a_failed_request()
-> anyhow::Result<()> {
    let files = Files::new()?;
    let mut cluster = processes().in_memory().start().await?;
    let endpoints: Vec<String> = (0..3)
        .map(|node| cluster.addresses(node).client.to_string())
        .collect();
    let plain = {
        let endpoints = endpoints.clone();
        move || {
            let builder = patient().endpoints(endpoints.clone());
            builder.token("ops-token").build().expect("a client")
        }
    };
    let encrypted = {
        let tls = files.tls();
        move || {
            let builder = patient().endpoints(endpoints.clone());
            let client = builder.tls(tls.clone()).token("ops-token").build();
            client.expect("a client")
        }
    };
    let bare: Vec<String> = (0..3)
        .map(|node| std::fs::read_to_string(cluster.config_file(node)))
        .collect::<Result<_, _>>()?;
    let sections = |mode: Option<&str>| mode.map_or_else(String::new, |mode| files.sections(mode));

    for (mode, clients) in [
        (Some("permissive"), "plain"),
        (Some("required"), "encrypted"),
        (Some("permissive"), "encrypted"),
        (None, "plain"),
    ] {
        info!(?mode, clients, "--- rolling");
        let connect: Box<dyn Fn() -> Client + Send> = match clients {
            "plain" => Box::new(plain.clone()),
            _ => Box::new(encrypted.clone()),
        };
        let load = Load::start(vec![connect]);
        load.goes_on().await?;
        for (node, bare) in bare.iter().enumerate() {
            let text = format!("{bare}{}", sections(mode));
            std::fs::write(cluster.config_file(node), text)?;
            cluster.stop_node(node).await?;
            cluster.start_node(node).await?;
            cluster.ready(node).await?;
            // As a rollout does: the next one only when this one takes part again.
            let client = match clients {
                "plain" => plain(),
                _ => encrypted(),
            };
            until("everybody is well", async || {
                let status = client.cluster().status().await;
                status.is_ok_and(|status| status.problems().is_empty() && status.leader.is_some())
            })
            .await?;
        }
        load.goes_on().await?;
        load.end().await?;
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rate_limit_is_per_client() -> anyhow::Result<()> {
    let extra = "secrets: {}
auth:
  clients:
    greedy: {token_sha256: [TOKEN], read: ['*'], rate: 2/s, burst: 5}
    spent: {token_sha256: [SPENT], read: ['*'], rate: 1/h, burst: 3}
    ops: {token_sha256: [OPS], read: ['*'], write: ['*'], admin: true}
";
    let extra = extra
        .replace("TOKEN", &hash("greedy"))
        .replace("SPENT", &hash("spent"))
        .replace("OPS", &hash("ops"));
    let setup = Setup {
        token: "ops".into(),
        ..in_process().nodes(1, 1).extra(extra)
    };
    let cluster = setup.start().await?;
    let address = cluster.addresses(0).client.to_string();
    let client = |token: &str| {
        let builder = Client::builder().endpoints([address.clone()]);
        builder.token(token).retries(0).build()
    };
    let greedy = client("greedy")?;
    let mut refused = None;
    for _ in 0..20 {
        if let Err(error) = greedy.get("k").await {
            refused = Some(error);
            break;
        }
    }
    let refused = refused.context("nobody was refused")?;
    ensure!(refused.code() == Code::ResourceExhausted, "{refused}");
    let wait = refused.retry_after().context("when to come again")?;
    ensure!(wait <= Duration::from_millis(500), "{wait:?}");
    for _ in 0..100 {
        cluster.client(0).get("k").await?;
    }
    tokio::time::sleep(2 * wait).await;
    greedy.get("k").await?;

    info!("--- a reload gives nobody a new budget but whose rate is another");
    let spent = client("spent")?;
    // The first may fail already: the library asks who is a member, and that counts too.
    while spent.get("k").await.is_ok() {}
    change(&cluster, "rate: 2/s, burst: 5", "rate: 1000/s, burst: 100")?;
    let config = Config::load(Some(cluster.config_file(0)), [], &Overrides::default())?;
    cluster.here(0)?.reload(config)?;
    ensure!(code(spent.get("k").await) == Code::ResourceExhausted);
    for _ in 0..50 {
        greedy.get("k").await?;
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_follows_current_read_grants() -> anyhow::Result<()> {
    let files = Files::new()?;
    let cluster = files
        .secured(processes().in_memory().nodes(1, 1))
        .start()
        .await?;
    let ops = cluster.client_of_all();
    let web = cluster.client_as(Some(files.tls()), "web-token");
    let refused = web.watch("job/1").stream().next().await;
    ensure!(code(refused.context("the watch has ended")?) == Code::PermissionDenied);

    let mut watch = web.watch_many(Scope::All).stream();
    let first = watch.next().await.context("the watch has ended")??;
    ensure!(
        first.events.is_empty() && first.token.is_some(),
        "{first:?}"
    );
    let mut next = async || {
        let results = tokio::time::timeout(PATIENCE, async {
            loop {
                let watched = watch.next().await.context("it has no end")??;
                if !watched.events.is_empty() {
                    return anyhow::Ok(watched.events);
                }
            }
        });
        let events = results.await??;
        anyhow::Ok(
            events
                .into_iter()
                .map(|event| event.subject)
                .collect::<Vec<_>>(),
        )
    };
    let key = |key: &'static str| Subject::Key(key.into());
    ops.set("job/1", "v").await?;
    ops.set("user/1", "v").await?;
    let mut results = next().await?;
    ensure!(results == [key("user/1")], "{results:?}");

    info!("--- of many at once it learns no name that it may not know");
    ops.delete_many(Scope::Prefix("job/".into())).await?;
    ops.invalidate_many(Scope::Prefix("user/1".into())).await?;
    ops.invalidate_many(Scope::Tag("secret".into())).await?;
    results = next().await?;
    while results.len() < 2 {
        results.extend(next().await?);
    }
    let known = Subject::Many(Scope::Prefix("user/1".into()));
    ensure!(results == [known, Subject::Unnamed], "{results:?}");

    info!("--- what it may read changes, and the watch goes on");
    change(&cluster, "read: ['user/*']", "read: ['job/*']")?;
    until_reloaded(&cluster, 0, "taken", 1.0).await?;
    ops.set("user/1", "w").await?;
    ops.set("job/1", "w").await?;
    results = next().await?;
    ensure!(results == [key("job/1")], "{results:?}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grants_are_read_again_while_the_node_runs() -> anyhow::Result<()> {
    let files = Files::new()?;
    let cluster = files
        .secured(processes().in_memory().nodes(1, 1))
        .start()
        .await?;
    let web = cluster.client_as(Some(files.tls()), "web-token");
    ensure!(code(web.get("job/1").await) == Code::PermissionDenied);
    let batch = (0..30).map(|n| format!("job/batch-{n}"));
    web.batch_get(batch.chain(["user/1".to_owned()])).await?;
    change(&cluster, "read: ['user/*']", "read: ['user/*', 'job/*']")?;
    until_reloaded(&cluster, 0, "taken", 1.0).await?;
    ensure!(code(web.get("job/1").await) == Code::Ok);
    change(&cluster, "web: {", "nobody: {")?;
    change(&cluster, "read: ['user/*', 'job/*']", "read: []")?;
    until("the client may do nothing", async || {
        code(web.get("user/1").await) == Code::PermissionDenied
    })
    .await?;

    info!("--- what was refused is in the audit, and no token is");
    cluster.run_background_tasks().await?;
    let log = cluster.log_of(0);
    let audited = |words: &[&str]| {
        log.lines()
            .filter(|line| line.contains("\"target\":\"audit\""))
            .any(|line| words.iter().all(|word| line.contains(word)))
    };
    ensure!(
        audited(&["\"client\":\"web\"", "job/1", "PERMISSION_DENIED"]),
        "{log}"
    );
    // Of a batch each key by itself, up to ten.
    let batch = |key: &str| audited(&["\"method\":\"BatchGet\"", "\"client\":\"web\"", key]);
    ensure!(
        batch("job/batch-0\"") && batch("job/batch-9\"") && batch("\"20 keys\""),
        "{log}"
    );
    ensure!(!batch("job/batch-10") && !batch("user/1"), "{log}");
    ensure!(!log.contains("web-token") && !log.contains("ops-token"));
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_request_keeps_the_client_identity() -> anyhow::Result<()> {
    /// Has other policies than the leader, which therefore answers for it.
    const ASKED: usize = 2;
    let policies = "upstreams: {users: {http: {url: 'http://127.0.0.1:1/{1}'}}}
policies: [{match: 'user/*', upstream: users}]
";
    let rest = "logging: {requests: on}
auth:
  clients:
    jobs: {token_sha256: [JOBS], read: ['*'], write: ['*']}
    ops: {token_sha256: [OPS], read: ['*'], write: ['*'], admin: true}
";
    let rest = rest
        .replace("JOBS", &hash("jobs"))
        .replace("OPS", &hash("ops"));
    let setup = Setup {
        token: "ops".into(),
        ..processes().in_memory().extra(format!("{policies}{rest}"))
    };
    let mut cluster = setup.configure()?;
    let file = cluster.config_file(ASKED);
    let config = std::fs::read_to_string(file)?;
    std::fs::write(file, config.replace(policies, ""))?;
    for node in 0..cluster.len() {
        cluster.start_node(node).await?;
    }
    cluster.settle().await?;
    lead(&cluster, 0).await?;
    let jobs = Client::builder()
        .endpoints([cluster.addresses(ASKED).client.to_string()])
        .follow(Follow::Nobody)
        .token("jobs")
        .build()?;
    let logged = |node: usize, words: &[&str]| {
        let log = cluster.log_of(node);
        log.lines()
            .any(|line| words.iter().all(|word| line.contains(word)))
    };
    let of = |method| [method, "\"client\":\"jobs\"", "\"via\":", "user/"];
    until("the leader names the client", async || {
        let _ = jobs.set("user/1", "v").await;
        // A miss is the leader's to answer too.
        let _ = jobs.get("user/2").await;
        let answered = |method| (0..ASKED).any(|node| logged(node, &of(method)));
        answered("\"method\":\"Set\"") && answered("\"method\":\"Get\"")
    })
    .await
    .with_context(|| cluster.log_of(0))?;

    info!("--- a client cannot say that it is another one");
    let mut request = tonic::Request::new(GetRequest {
        key: "lied".into(),
        ..Default::default()
    });
    for (name, value) in [
        ("authorization", "Bearer jobs"),
        ("holdfast-client", "somebody"),
    ] {
        request.metadata_mut().insert(name, value.parse()?);
    }
    let mut stub = CacheServiceClient::new(cluster.channel(0));
    stub.get(request).await?;
    until("it is logged", async || {
        logged(0, &["lied", "\"client\":\"jobs\""])
    })
    .await?;
    ensure!(!logged(0, &["somebody"]));
    cluster.stop().await
}
