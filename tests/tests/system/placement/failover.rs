//! Failover mode on a node that reaches no holder of a shard.

use std::{fs, io::Write as _, time::Duration};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use holdfast_proto::{
    reason,
    v1::{
        self, Consistency, OnBehind, State, batch_get_result::Result as KeyResult,
        cache_service_client::CacheServiceClient,
    },
    verdict::IN_FAILOVER,
};
use holdfast_tests::{
    cluster::{Cluster, PATIENCE, Setup, free_ports, until},
    origin::{Answer, Behaviour, Origin},
    web::{Web, header},
    wire::{Wire, WireError, text},
};

use super::{holders, placed, start, status, until_settled};
use crate::{
    api::resp::connection::{RespConnection, RespReply},
    in_process, processes, users,
};

const ROUTED: &str = "holdfast_reads_routed_total";

/// A cluster whose keys are all in shard 1, and a node that does not hold it.
struct Outage {
    cluster: Cluster,
    holders: Vec<usize>,
    reader: usize,
    wire: Wire,
}

#[derive(Clone, Copy)]
enum Fault {
    Killed,
    Frozen,
}

impl Outage {
    async fn start(setup: Setup, nodes: usize, config: &str) -> anyhow::Result<Self> {
        let extra = format!("{config}\nfailover: {{after: 1s}}");
        Self::of(start(placed(setup, nodes, 2).extra(extra)).await?).await
    }

    async fn of(cluster: Cluster) -> anyhow::Result<Self> {
        let holders = holders(&cluster, &until_settled(&cluster, 0).await?, 1);
        let reader = (0..cluster.len()).find(|node| !holders.contains(node));
        let reader = reader.context("every node holds the shard")?;
        let wire = cluster.wire(reader)?.within(PATIENCE).once();
        Ok(Self {
            cluster,
            holders,
            reader,
            wire,
        })
    }

    async fn begin(&mut self, fault: Fault) -> anyhow::Result<()> {
        for &holder in &self.holders {
            match fault {
                Fault::Killed => self.cluster.kill(holder)?,
                Fault::Frozen => self.cluster.pause(holder)?,
            }
        }
        self.until_mode(true).await
    }

    async fn end(&mut self, fault: Fault) -> anyhow::Result<()> {
        for &holder in &self.holders {
            match fault {
                Fault::Killed => self.cluster.start_node(holder).await?,
                Fault::Frozen => self.cluster.resume(holder)?,
            }
        }
        self.until_mode(false).await
    }

    async fn stop_holders(&mut self) -> anyhow::Result<()> {
        for &holder in &self.holders {
            self.cluster.stop_node(holder).await?;
        }
        Ok(())
    }

    async fn until_mode(&self, is_active: bool) -> anyhow::Result<()> {
        until("failover mode changes", async || {
            let active = self.metric("holdfast_failover_active", &["shard=\"1\""]);
            active.await.is_ok_and(|it| (it > 0.0) == is_active)
        })
        .await
    }

    async fn metric(&self, name: &str, labels: &[&str]) -> anyhow::Result<f64> {
        self.cluster.metric(self.reader, name, labels).await
    }

    async fn answer(&self, key: &str) -> anyhow::Result<v1::Answer> {
        let response = self.wire.send_get(request(key)).await?;
        response.answer.context("no answer")
    }

    async fn until_value(&self, key: &str, value: &str) -> anyhow::Result<()> {
        until(&format!("`{key}` is `{value}`"), async || {
            self.wire.read(key).await.is_ok_and(|read| read.1 == value)
        })
        .await
    }

    async fn refusal(&self, request: v1::GetRequest) -> anyhow::Result<String> {
        let status = self.wire.send_get(request).await.err();
        Ok(WireError::of(&status.context("the read succeeded")?).reason)
    }
}

fn request(key: &str) -> v1::GetRequest {
    v1::GetRequest {
        key: key.to_owned().into(),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_fetches_for_itself_while_the_holders_are_killed() -> anyhow::Result<()> {
    fetches_until_a_holder_returns(Fault::Killed).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_fetches_for_itself_while_the_holders_are_frozen() -> anyhow::Result<()> {
    fetches_until_a_holder_returns(Fault::Frozen).await
}

async fn fetches_until_a_holder_returns(fault: Fault) -> anyhow::Result<()> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("fetched").delayed(Duration::from_millis(100)));
    let config = users(&origin, "", ", ttl: 1h, hard_timeout: 20s");
    let mut outage = Outage::start(processes().resp(), 4, &config).await?;
    let writer = outage.cluster.wire(outage.reader)?.within(PATIENCE);
    let session = writer.set("plain", "stored", None).await?.token;
    outage.begin(fault).await?;

    let routed = outage.metric(ROUTED, &[]).await?;
    for answer in try_join_all((0..50).map(|_| outage.answer("user/1"))).await? {
        assert_eq!(answer.value, Some("fetched".into()));
        let marks = (answer.state(), answer.stored, answer.version);
        assert_eq!(marks, (State::Fresh, false, 0));
    }
    check_read_options(&outage, &session).await?;
    check_batches(&outage).await?;
    assert_eq!(origin.calls_of("/1"), 1);
    let waited = outage.metric(ROUTED, &[]).await? - routed;
    ensure!(waited == 0.0, "{waited} reads waited for a holder");

    outage.end(fault).await?;
    // The returning holders may still hold an election, which leaves the outcome of a write unknown.
    outage.cluster.settle().await?;
    let written = writer.set("user/1", "written", None).await?.token;
    let read = writer.get("user/1", Consistency::Session, &written).await?;
    assert_eq!(text(&read), "written");
    let kept = outage
        .metric("holdfast_failover_overlay_bytes", &[])
        .await?;
    assert_eq!(kept, 0.0);

    origin.respond(Behaviour::text("fetched again"));
    outage.begin(fault).await?;
    assert_eq!(outage.wire.read("user/1").await?.1, "fetched again");
    Ok(())
}

async fn check_read_options(outage: &Outage, session: &Bytes) -> anyhow::Result<()> {
    for (consistency, is_stale) in [(Consistency::Session, true), (Consistency::Local, false)] {
        let read = outage.wire.get("user/1", consistency, session).await?;
        assert_eq!(text(&read), "fetched");
        assert_eq!(read.replica.map(|it| it.stale), Some(is_stale));
    }
    let refused = [
        request("plain"),
        request("absent"),
        v1::GetRequest {
            only_if_cached: true,
            ..request("user/unread")
        },
        v1::GetRequest {
            token: session.clone(),
            on_behind: OnBehind::Error.into(),
            ..request("user/1")
        },
        v1::GetRequest {
            consistency: Consistency::Bounded.into(),
            max_staleness: Some(Duration::from_secs(3_600).try_into()?),
            on_behind: OnBehind::Serve.into(),
            ..request("user/1")
        },
        v1::GetRequest {
            consistency: Consistency::Linearizable.into(),
            ..request("user/1")
        },
    ];
    for request in refused {
        let reason = outage.refusal(request.clone()).await?;
        assert_eq!(reason, reason::NO_LEADER, "{request:?}");
    }
    Ok(())
}

async fn check_batches(outage: &Outage) -> anyhow::Result<()> {
    let batch = v1::BatchGetRequest {
        keys: vec!["user/1".into(), "plain".into(), "user/2".into()],
        ..Default::default()
    };
    let mut client = CacheServiceClient::new(outage.cluster.channel(outage.reader));
    let results = client.batch_get(batch).await?.into_inner().results;
    let outcomes = results.into_iter().map(|it| match it.result.unwrap() {
        KeyResult::Answer(answer) => answer.value.unwrap(),
        KeyResult::Error(error) => error.reason.into(),
    });
    let expected = ["fetched", reason::NO_LEADER, "fetched"];
    assert_eq!(Vec::from_iter(outcomes), expected);

    let mut redis = RespConnection::open(outage.cluster.addresses(outage.reader).resp).await?;
    let fetched = || RespReply::Bulk("fetched".to_owned());
    let gets = Vec::from_iter((1..9).map(|number| format!("GET user/{number}")));
    assert_eq!(redis.pipeline(&gets).await?, vec![fetched(); 8]);
    let values = redis.call("MGET user/1 user/9").await?;
    assert_eq!(values, RespReply::Array(vec![fetched(); 2]));
    for reply in redis.pipeline(&["GET plain", "MGET user/1 absent"]).await? {
        assert!(matches!(reply, RespReply::Error(_)), "{reply:?}");
    }
    Ok(())
}

/// With seven nodes, shard 0 keeps its leader and stays out of failover mode.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_holders_follows_policies_limits_and_notifications() -> anyhow::Result<()> {
    let (origin, files) = (Origin::start().await?, tempfile::tempdir()?);
    let (url, directory) = (origin.url("/{1}"), files.path().display());
    let config = format!(
        "upstreams:
  users: {{http: {{url: \"{url}\"}}, max_concurrent: 2}}
  flags: {{file: {{path: \"{directory}/{{1}}\"}}}}
policies:
  - {{match: user/*, upstream: users, ttl: 1h, error_ttl: 1min, hard_timeout: 20s}}
  - {{match: rate/*, upstream: users, ttl: 1s, stale_while_revalidate: 1h}}
  - {{match: flag/*, upstream: flags, ttl: 1h}}"
    );
    let mut outage = Outage::start(in_process().in_memory(), 7, &config).await?;
    outage.stop_holders().await?;
    outage.until_mode(true).await?;
    let status = status(&outage.cluster, outage.reader).await?;
    let name = outage.cluster.name(outage.reader);
    let own = status.nodes.iter().find(|node| node.name == name);
    let problems = &own.context("the node is not listed")?.problems;
    ensure!(problems.iter().any(|it| it == IN_FAILOVER), "{problems:?}");

    origin.respond(Behaviour::text("v").delayed(Duration::from_millis(20)));
    let keys = Vec::from_iter((0..10).map(|number| format!("user/{number}")));
    for _ in 0..2 {
        try_join_all(keys.iter().map(|key| outage.answer(key))).await?;
    }
    assert_eq!(origin.calls(), 10);
    ensure!(origin.calls_open_max() <= 2, "too many concurrent calls");

    for value in ["first", "second"] {
        origin.respond_at("/usd", Behaviour::text(value));
        outage.until_value("rate/usd", value).await?;
        fs::write(files.path().join("next"), value)?;
        fs::rename(files.path().join("next"), files.path().join("dark"))?;
        outage.until_value("flag/dark", value).await?;
    }
    origin.respond(Behaviour::status(503));
    origin.respond_at("/usd", Behaviour::status(503));
    until("the failed refresh is reported", async || {
        let read = outage.answer("rate/usd").await;
        read.is_ok_and(|it| it.last_error.is_some_and(|error| error.status == 503))
    })
    .await?;
    let stale = outage.wire.read("rate/usd").await?;
    assert_eq!(stale.1, "second");

    let throttled = Answer::status(429).header("retry-after", "600");
    origin.respond_at("/throttled", Behaviour::Answer(throttled));
    for key in ["user/broken", "user/broken", "user/throttled", "user/held"] {
        assert_eq!(outage.refusal(request(key)).await?, reason::UPSTREAM_FAILED);
    }
    let calls = ["/broken", "/throttled", "/held"].map(|path| origin.calls_of(path));
    assert_eq!(calls, [1, 1, 0]);
    outage.cluster.stop().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_failover_mode_only_a_proxy_stops_asking_silent_holders() -> anyhow::Result<()> {
    const NODES: usize = 4;
    let origin = Origin::start().await?;
    let page = Answer::text("page").header("cache-control", "max-age=600");
    origin.respond(Behaviour::Answer(page));
    let (api, users) = (origin.url("/"), origin.url("/{1}"));
    let config = format!(
        "upstreams: {{api: {{http: {{url: \"{api}\"}}}}, users: {{http: {{url: \"{users}\"}}}}}}
policies: [{{match: user/*, upstream: users}}]"
    );
    let mut cluster = placed(in_process(), NODES, 2).extra(config).configure()?;
    let ports = free_ports(NODES)?;
    for (node, port) in ports.iter().enumerate() {
        let path = cluster.config_file(node);
        let mut file = fs::OpenOptions::new().append(true).open(path)?;
        writeln!(
            file,
            "\nproxies: {{api: {{listen: \"{port}\", upstream: api}}}}"
        )?;
    }
    cluster.start_together(&Vec::from_iter(0..NODES)).await?;
    let mut outage = Outage::of(cluster).await?;
    outage.cluster.ready(outage.reader).await?;
    let web = Web::new(ports[outage.reader]);
    let is_hit = async || {
        let response = web.get("/page").await;
        response.is_ok_and(|it| header(&it, "cache-status").contains("hit"))
    };
    until("the response is cached", &is_hit).await?;

    outage.stop_holders().await?;
    until("the proxy's read skips the holders", async || {
        let before = outage.metric(ROUTED, &[]).await.unwrap();
        web.get("/page").await.is_ok() && outage.metric(ROUTED, &[]).await.unwrap() == before
    })
    .await?;
    assert_eq!(outage.refusal(request("user/1")).await?, reason::NO_LEADER);
    assert_eq!(origin.calls_of("/1"), 0);

    outage.cluster.start_together(&outage.holders).await?;
    until("a holder answers again", &is_hit).await?;
    outage.cluster.stop().await
}
