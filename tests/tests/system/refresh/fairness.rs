//! A failing upstream does not affect others, and a burst of new keys does not displace those in
//! use. The scenario `flood_of_misses_leaves_other_keys_fresh_and_fast` checks the times.

use std::{cell::Cell, time::Duration};

use anyhow::ensure;
use bytes::Bytes;
use holdfast_proto::v1::{Consistency, State};
use holdfast_tests::{
    origin::{Behaviour, Gate, Origin},
    wire::Wire,
};
use tokio::task::JoinSet;
use tracing::info;

use crate::in_process;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_misses_of_an_upstream_that_hangs_leave_the_others_untouched()
-> anyhow::Result<()> {
    const HANGING: usize = 10_000;
    const CONNECTIONS: usize = 60;
    let (hangs, works) = (Origin::start().await?, Origin::start().await?);
    let gate = Gate::closed();
    hangs.respond(Behaviour::text("late").after(&gate));
    works.respond(Behaviour::text("fetched"));
    let rules = format!(
        "upstreams: {{hangs: {{http: {{url: \"{}\"}}, fetch_timeout: 60s}}, works: {{http: {{url: \"{}\"}}}}}}\npolicies: [{{match: \"hang/*\", upstream: hangs, ttl: 1h, hard_timeout: 60s}}, {{match: \"user/*\", upstream: works, ttl: 1h}}]",
        hangs.url("/{1}"),
        works.url("/{1}")
    );
    let cluster = in_process().extra(rules).start().await?;
    let wires = cluster.wires()?;
    wires[0].set("plain", "here", None).await?;

    let connections: Result<Vec<Wire>, _> = (0..CONNECTIONS)
        .map(|n| cluster.wire(n % cluster.len()))
        .collect();
    let connections = connections?;
    let mut misses = JoinSet::new();
    for n in 0..HANGING {
        let wire = connections[n % CONNECTIONS].clone().once();
        let wire = wire.within(Duration::from_secs(60));
        misses.spawn(async move {
            wire.get(&format!("hang/{n}"), Consistency::Session, &Bytes::new())
                .await
        });
    }
    cluster
        .until("they wait", async || {
            let mut waiting = 0.0;
            for node in 0..cluster.len() {
                let labels = ["kind=\"waiting\""];
                let metric = cluster.metric(node, "holdfast_requests_in_flight", &labels);
                waiting += metric.await.unwrap_or(0.0);
            }
            info!("{waiting} wait");
            waiting >= HANGING as f64
        })
        .await?;

    info!("--- plain reads and the other upstream's misses");
    for n in 0..100 {
        for wire in &wires {
            let plain = wire.read("plain").await?;
            ensure!(plain.1 == "here", "{plain:?}");
        }
        let key = format!("user/{n}");
        let fetched = wires[n % 3].read(&key).await?;
        ensure!(fetched == (State::Fresh, "fetched".into()), "{fetched:?}");
        wires[n % 3].set(&format!("k{n}"), "v", None).await?;
    }
    ensure!(misses.try_join_next().is_none(), "one was answered");
    misses.shutdown().await;
    gate.open();
    cluster.stop().await
}

/// Misses of unknown keys, half as many again as the upstream has answers for.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_key_is_refreshed_during_a_flood_of_misses() -> anyhow::Result<()> {
    /// With 8 calls at a time, that is 40 a second, which even a busy machine can exceed.
    const FETCH: Duration = Duration::from_millis(200);
    const EVERY: Duration = Duration::from_millis(16);
    const ANSWERED_MIN: usize = 160;
    const REFRESHES: u64 = 3;
    let origin = Origin::start().await?;
    origin.respond(Behaviour::text("v").delayed(FETCH));
    let rules = format!(
        "upstreams: {{users: {{http: {{url: \"{}\"}}, max_concurrent: 8}}}}\npolicies: [{{match: \"user/*\", upstream: users, ttl: 4s, ttl_jitter: 0, hard_timeout: 5s}}]",
        origin.url("/{1}")
    );
    let cluster = in_process().extra(rules).start().await?;
    let wires = cluster.wires()?;
    ensure!(wires[0].read("user/hot").await?.0 == State::Fresh);

    let (answered, refused) = (Cell::new(0), Cell::new(0));
    let flood = async {
        let mut misses = JoinSet::new();
        let mut every = tokio::time::interval(EVERY);
        for (n, wire) in wires.iter().cycle().enumerate() {
            every.tick().await;
            let wire = wire.clone().once();
            misses.spawn(async move {
                let key = format!("user/unknown-{n}");
                wire.get(&key, Consistency::Session, &Bytes::new()).await
            });
            while let Some(miss) = misses.try_join_next() {
                let count = if miss?.is_ok() { &answered } else { &refused };
                count.set(count.get() + 1);
            }
        }
        anyhow::Ok(())
    };
    let reads = async {
        for wire in wires.iter().cycle() {
            let read = wire.read("user/hot").await?;
            ensure!(read.1 == "v", "{read:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    };
    let steps = async {
        let is_flooded = async || refused.get() > 0;
        cluster.until("misses are refused", is_flooded).await?;
        let before = origin.calls_of("/hot");
        for refresh in 1..=REFRESHES {
            let is_refreshed = async || origin.calls_of("/hot") >= before + refresh;
            cluster.until("the key is refreshed", is_refreshed).await?;
        }
        let is_used = async || answered.get() > ANSWERED_MIN;
        cluster.until("misses are answered", is_used).await
    };
    tokio::select! {
        failed = flood => failed?,
        failed = reads => failed?,
        done = steps => done?,
    }
    cluster.stop().await
}
