//! Applications that read and write all the time, each in its own way. None of them may fail, whatever
//! runs under them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, ensure};
use holdfast_client::{Client, Consistency, Scope, State};
use holdfast_tests::{
    cluster::Cluster,
    origin::{Behaviour, Origin},
    writes::{Writes, Written},
};
use tokio::task::JoinSet;

const STEADY: &str = "steady";
const FETCHED: &str = "fetched";
/// What each has done before a step of an upgrade counts as survived.
const WRITES: u64 = 100;
/// Between two turns of one application.
const PAUSE: Duration = Duration::from_millis(2);
const HOUR: Duration = Duration::from_secs(3_600);

pub(super) struct Applications {
    writes: Writes,
    others: JoinSet<anyhow::Result<()>>,
    stop: Arc<AtomicBool>,
    _origin: Origin,
}

/// Where the values of `user/*` and `new/*` come from, and what a cluster is told of it: the first ones
/// are refreshed all the time.
pub(super) async fn upstream() -> anyhow::Result<(Origin, String)> {
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text(FETCHED));
    let configuration = format!(
        "upstreams: {{users: {{http: {{url: \"{}\"}}}}}}
policies:
  - {{match: \"user/*\", upstream: users, ttl: 2s, stale_while_revalidate: 1h}}
  - {{match: \"new/*\", upstream: users, ttl: 1h}}",
        origin.url("/{1}")
    );
    Ok((origin, super::versioned(&configuration)))
}

impl Applications {
    pub(super) async fn start(cluster: &Cluster, origin: Origin) -> anyhow::Result<Self> {
        let steady = cluster.client(0).set(STEADY, STEADY).await?;
        let client = || {
            let client = cluster.client_of_all();
            client.see(&steady.token);
            client
        };
        let writes = Writes::start(vec![client(), client()], "k", 100, &cluster.clock);
        let stop = Arc::new(AtomicBool::new(false));
        let mut others = JoinSet::new();
        for consistency in [Consistency::Session, Consistency::Linearizable] {
            others.spawn(read(client(), consistency, stop.clone()));
        }
        others.spawn(read_fetched(client(), stop.clone()));
        others.spawn(change(client(), stop.clone()));
        Ok(Self {
            writes,
            others,
            stop,
            _origin: origin,
        })
    }

    /// All of them are still at it.
    pub(super) async fn go_on(&mut self) -> anyhow::Result<()> {
        self.writes.more(WRITES).await?;
        match self.others.try_join_next() {
            Some(ended) => ended?.context("it ended by itself"),
            None => Ok(()),
        }
    }

    /// Ends them. Nothing failed, everything that was acknowledged is on every node, and nothing that
    /// was removed.
    pub(super) async fn stop(mut self, cluster: &Cluster) -> anyhow::Result<Written> {
        self.go_on().await?;
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.others.join_next().await {
            ended??;
        }
        let written = self.writes.stop().await;
        ensure!(
            written.refused.is_empty() && written.unknown.is_empty(),
            "writes failed: {:?} {:?}",
            written.refused,
            written.unknown
        );
        for node in 0..cluster.len() {
            let client = cluster.client(node);
            written.check(&client).await?;
            let removed = client
                .scan()
                .prefix("changed/")
                .consistency(Consistency::Linearizable)
                .await?;
            ensure!(removed.entries.is_empty(), "{removed:?}");
        }
        Ok(written)
    }
}

async fn read(
    client: Client,
    consistency: Consistency,
    stop: Arc<AtomicBool>,
) -> anyhow::Result<()> {
    while !stop.load(Ordering::Relaxed) {
        let read = client.get(STEADY).consistency(consistency).await;
        let read = read.with_context(|| format!("a read, {consistency:?}"))?;
        ensure!(read.value_str() == Some(STEADY), "{read:?}");
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// Now one that is there and goes stale, now one that nobody has asked for yet.
async fn read_fetched(client: Client, stop: Arc<AtomicBool>) -> anyhow::Result<()> {
    let mut turn = 0_u64;
    while !stop.load(Ordering::Relaxed) {
        turn += 1;
        for key in [format!("user/{}", turn % 10), format!("new/{turn}")] {
            let read = client.get(&key).await;
            let read = read.with_context(|| format!("a read of {key}"))?;
            ensure!(read.value_str() == Some(FETCHED), "{key} is {read:?}");
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// What is written otherwise than by a plain Set, and removed in the end.
async fn change(client: Client, stop: Arc<AtomicBool>) -> anyhow::Result<()> {
    let mut turn = 0_u64;
    while !stop.load(Ordering::Relaxed) {
        turn += 1;
        let key = format!("changed/{turn}");
        change_one(&client, &key).await.context(key)?;
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

async fn change_one(client: &Client, key: &str) -> anyhow::Result<()> {
    let set = client.set(key, "first").if_absent().await.context("Set")?;
    client
        .set(key, "second")
        .if_version(set.version)
        .tag("changed")
        .ttl(HOUR)
        .stale_while_revalidate(HOUR)
        .await
        .context("Set of a version")?;
    let changed = Scope::Tag("changed".into());
    let invalidated = client.invalidate_many(changed).await;
    invalidated.context("Invalidate of a tag")?;
    let read = client.get(key).await.context("a read of what is stale")?;
    ensure!(
        (read.answer.state, read.value_str()) == (State::Stale, Some("second")),
        "{read:?}"
    );
    let deleted = client.delete(key).await.context("Delete")?;
    ensure!(deleted.existed, "it was gone before it was deleted");
    let read = client.get(key).await.context("a read of what is gone")?;
    ensure!(read.answer.state == State::Miss, "{read:?}");
    Ok(())
}
