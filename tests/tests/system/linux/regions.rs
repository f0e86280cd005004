//! Multi-region clusters: what works and what fails in a region partitioned from the leader, and
//! the cost of remote reads in a healthy cluster.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use holdfast_client::Consistency as Read;
use holdfast_proto::{
    reason,
    v1::{self, Consistency, OnBehind},
};
use holdfast_raft::Clock;
use holdfast_tests::{
    cluster::{Cluster, Setup},
    distance::Distance,
    stalls::Stalls,
    wire::{Wire, WireError},
};
use tonic::{Code, Status};
use tracing::info;

use crate::{guarantees::lag::Recorder, processes};

const ROUND_TRIP: Duration = Duration::from_millis(80);
const BOUND: Duration = Duration::from_secs(1);
/// After a cut no replica takes itself for current for longer.
const BOUND_AND_SLACK: Duration = Duration::from_millis(1200);
const CUT_FOR: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(5);
/// The contract has whole milliseconds.
const MS: Duration = Duration::from_millis(1);

/// Nodes as processes, each so far from all others, that can be cut off.
pub(crate) async fn apart(
    setup: Setup,
    round_trip: Duration,
) -> anyhow::Result<(Distance, Cluster)> {
    let distance = Distance::between(setup.nodes, round_trip, &Clock::system()).await?;
    let mut cluster = setup.behind(distance.addresses()).in_memory().configure()?;
    for node in 0..cluster.len() {
        distance.lead_to(node, cluster.addresses(node).peer);
        cluster.start_node(node).await?;
        distance.runs_as(node, cluster.pid(node));
    }
    for node in 0..cluster.len() {
        let ready = cluster.ready(node).await;
        ready.with_context(|| cluster.log_of(node))?;
    }
    cluster.leader().await?;
    Ok((distance, cluster))
}

fn asked(consistency: Consistency) -> v1::GetRequest {
    v1::GetRequest {
        key: Recorder::KEY.into(),
        consistency: consistency.into(),
        ..Default::default()
    }
}

fn bounded() -> v1::GetRequest {
    v1::GetRequest {
        max_staleness: Some(prost_types::Duration {
            seconds: 1,
            nanos: 0,
        }),
        ..asked(Consistency::Bounded)
    }
}

fn serving(request: v1::GetRequest) -> v1::GetRequest {
    v1::GetRequest {
        on_behind: OnBehind::Serve.into(),
        ..request
    }
}

fn version(read: &v1::GetResponse) -> u64 {
    read.answer.as_ref().map_or(0, |answer| answer.version)
}

fn replica(read: v1::GetResponse) -> v1::Replica {
    read.replica.unwrap_or_default()
}

/// A BOUNDED read of a node that is cut off.
struct ReadAttempt {
    asked_at: Duration,
    answered_at: Duration,
    answered: bool,
}

/// When a node was last proven to be current: between these.
#[derive(Debug)]
struct Proof {
    earliest: Duration,
    latest: Duration,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn far_reads_go_on_and_tell_their_age_while_regions_are_cut_apart() -> anyhow::Result<()> {
    let (distance, cluster) = apart(processes(), ROUND_TRIP).await?;
    let follower = cluster.follower().await?;
    info!("--- a follower is cut off");
    goes_on_alone(&distance, &cluster, follower).await?;
    info!("--- the leader is cut off");
    let leader = cluster.leader().await?;
    goes_on_alone(&distance, &cluster, leader).await
}

async fn goes_on_alone(distance: &Distance, cluster: &Cluster, alone: usize) -> anyhow::Result<()> {
    let others: Vec<usize> = (0..cluster.len()).filter(|&node| node != alone).collect();
    let clock = &cluster.clock;
    let recorder = Arc::new(Recorder::default());
    let client = cluster.client_of(&others);
    let writer = tokio::spawn(recorder.clone().write(client, clock.clone()));
    let wire = cluster.wire(alone)?.once();
    cluster
        .until("it has what is written, and knows it", async || {
            let read = wire.send_get(bounded()).await;
            let is_level = |read: v1::GetResponse| {
                let lag_ms = replica(read).replica_lag_ms;
                lag_ms.is_some_and(|ms| Duration::from_millis(ms) < BOUND * 7 / 10)
            };
            read.is_ok_and(|read| version(&read) > 0 && is_level(read))
        })
        .await?;
    let session = wire.send_get(asked(Consistency::Session)).await?.token;

    let stalls = Stalls::watch();
    distance.cut_off(&[alone]);
    let cut_at = clock.monotonic();
    let (mut tried, mut proofs) = (Vec::new(), Vec::new());
    while clock.monotonic() < cut_at + CUT_FOR {
        proofs.push(local(&wire, &recorder, clock).await?);
        let reached = v1::GetRequest {
            token: session.clone(),
            ..asked(Consistency::Session)
        };
        wire.send_get(reached)
            .await
            .context("SESSION, with a token that is reached")?;
        tried.push(within_bound(&wire, &recorder, clock).await?);
        tokio::time::sleep(PAUSE).await;
    }
    // The last ones are all of the same proof.
    let last = proofs.split_off(proofs.len() / 2);
    let proof = Proof {
        earliest: last
            .iter()
            .map(|proof| proof.earliest)
            .max()
            .context("a read")?,
        latest: last
            .iter()
            .map(|proof| proof.latest)
            .min()
            .context("a read")?,
    };
    let stall = stalls.longest();
    println!(
        "{} reads; last current {:?} after the cut, at most; the machine stood still for {stall:?}",
        tried.len(),
        proof.latest.saturating_sub(cut_at)
    );
    for read in &tried {
        if read.answered {
            ensure!(
                read.asked_at <= proof.latest + BOUND,
                "served {:?} after it was last current",
                read.asked_at.saturating_sub(proof.earliest)
            );
            ensure!(
                read.asked_at <= cut_at + BOUND_AND_SLACK + stall,
                "served {:?} after the cut",
                read.asked_at.saturating_sub(cut_at)
            );
        } else {
            ensure!(
                read.answered_at + MS >= proof.earliest + BOUND,
                "refused {:?} after it was last current",
                read.answered_at.saturating_sub(proof.latest)
            );
        }
    }
    ensure!(tried.iter().any(|read| read.answered), "none was served");
    let refused_at = tried
        .iter()
        .find(|read| !read.answered)
        .map(|read| read.answered_at - cut_at);
    let refused_at = refused_at.context("none was refused")?;
    ensure!(
        refused_at <= BOUND_AND_SLACK + stall,
        "the first was refused {refused_at:?} after the cut"
    );

    behind(&wire, cluster, &others).await?;
    info!("--- together again");
    distance.join();
    cluster
        .until("it is current again", async || {
            wire.send_get(bounded()).await.is_ok()
        })
        .await?;
    recorder.stop();
    writer.await?;
    let (asked_at, patient) = (clock.monotonic(), cluster.wire(alone)?);
    let read = patient.send_get(asked(Consistency::Linearizable)).await?;
    recorder.check(asked_at, version(&read), Duration::ZERO)
}

/// A LOCAL read never fails, and its age is not less than it is.
async fn local(wire: &Wire, recorder: &Recorder, clock: &Clock) -> anyhow::Result<Proof> {
    let asked_at = clock.monotonic();
    let read = wire.send_get(asked(Consistency::Local)).await;
    let answered_at = clock.monotonic();
    let read = read.context("LOCAL")?;
    let version = version(&read);
    let lag = replica(read).replica_lag_ms.context("it knew its age")?;
    let lag = Duration::from_millis(lag);
    recorder.check(asked_at, version, lag)?;
    Ok(Proof {
        earliest: asked_at.saturating_sub(lag),
        latest: answered_at.saturating_sub(lag) + MS,
    })
}

/// What is served is within the bound; what is not says so.
async fn within_bound(
    wire: &Wire,
    recorder: &Recorder,
    clock: &Clock,
) -> anyhow::Result<ReadAttempt> {
    let asked_at = clock.monotonic();
    let read = wire.send_get(bounded()).await;
    let answered_at = clock.monotonic();
    match &read {
        Ok(read) => recorder.check(asked_at, version(read), BOUND)?,
        Err(status) => is_behind(status)?,
    }
    Ok(ReadAttempt {
        asked_at,
        answered_at,
        answered: read.is_ok(),
    })
}

fn is_behind(status: &Status) -> anyhow::Result<()> {
    let told = WireError::of(status);
    ensure!(
        (told.code, &*told.reason) == (Code::Unavailable, reason::BEHIND),
        "{told:?}"
    );
    Ok(())
}

/// What a node that is cut off for long says to who wants more than it has.
async fn behind(wire: &Wire, cluster: &Cluster, others: &[usize]) -> anyhow::Result<()> {
    let written = cluster.client_of(others).set("elsewhere", "v").await?;
    let ahead = v1::GetRequest {
        token: written.token.encode(),
        ..asked(Consistency::Session)
    };
    let refused = wire.send_get(ahead.clone()).await;
    is_behind(&refused.err().context("it cannot have seen that")?)?;
    for request in [ahead, bounded()] {
        let served = wire.send_get(serving(request)).await?;
        ensure!(
            version(&served) > 0 && replica(served).stale,
            "it is behind"
        );
    }
    let strict = wire.clone().within(BOUND);
    // An answer that comes a moment late is not heard.
    cluster
        .until("it is said that nobody proves who leads", async || {
            let told = strict.send_get(asked(Consistency::Linearizable)).await;
            told.is_err_and(|error| WireError::of(&error).code == Code::Unavailable)
        })
        .await
}

/// One way there and back, however many read at the same time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_far_linearizable_read_takes_one_round_trip() -> anyhow::Result<()> {
    const FAR: Duration = Duration::from_millis(200);
    const READERS: usize = 8;
    const READS: usize = 5;
    let (_distance, cluster) = apart(processes(), FAR).await?;
    let follower = cluster.follower().await?;
    let client = cluster.client(follower);
    client.set("k", "v").await?;
    let stalls = Stalls::watch();
    let readers = (0..READERS).map(async |reader| {
        // At any time of another one's round.
        tokio::time::sleep(FAR * reader as u32 / READERS as u32).await;
        let mut took = Vec::new();
        for _ in 0..READS {
            let began = cluster.clock.monotonic();
            let read = client.get("k").consistency(Read::Linearizable).await?;
            ensure!(read.answer.value == Some(Bytes::from("v")));
            took.push(cluster.clock.monotonic() - began);
        }
        anyhow::Ok(took)
    });
    let mut took = try_join_all(readers).await?.concat();
    took.sort_unstable();
    let (least, median) = (took[0], took[took.len() / 2]);
    println!("{FAR:?} away: {least:?} at least, {median:?} in the middle");
    ensure!(least >= FAR, "nobody can know sooner who leads");
    ensure!(
        median < FAR * 3 / 2 + stalls.longest(),
        "{median:?} is more than one way there and back"
    );
    Ok(())
}
