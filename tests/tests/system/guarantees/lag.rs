//! Responses never understate replica lag, checked against the recorded acknowledgement time of
//! each write.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, ensure};
use holdfast_client::{Client, Consistency};
use holdfast_raft::Clock;
use holdfast_tests::distance::Distance;
use parking_lot::Mutex;
use tracing::info;

use crate::processes;

const ROUND_TRIP: Duration = Duration::from_millis(80);
const FROZEN: Duration = Duration::from_secs(4);
const READS: usize = 150;

/// Knows when each version of one key was acknowledged.
#[derive(Default)]
struct Recorder {
    acknowledged: Mutex<Vec<(Duration, u64)>>,
    stop: AtomicBool,
}

impl Recorder {
    const KEY: &str = "recorded";

    /// One after the other until it is stopped.
    async fn write(self: Arc<Self>, client: Client, clock: Clock) {
        while !self.stop.load(Ordering::Relaxed) {
            if let Ok(stored) = client.set(Self::KEY, "v").await {
                let at = clock.monotonic();
                self.acknowledged.lock().push((at, stored.version));
            }
        }
    }

    fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// The newest version that was acknowledged by then.
    fn newest_at(&self, at: Duration) -> u64 {
        let acknowledged = self.acknowledged.lock();
        let until = acknowledged.partition_point(|(when, _)| *when <= at);
        until
            .checked_sub(1)
            .map_or(0, |newest| acknowledged[newest].1)
    }

    /// That an answer to who asked at that instant shows all that was acknowledged until so long
    /// before it.
    fn check(&self, asked_at: Duration, version: u64, ago: Duration) -> anyhow::Result<()> {
        let newest = self.newest_at(asked_at.saturating_sub(ago));
        ensure!(
            version >= newest,
            "it shows version {version} and says it is {ago:?} behind: {newest} was acknowledged by then"
        );
        Ok(())
    }

    /// One LOCAL read: its lag, which is not less than it is.
    async fn read(&self, client: &Client, clock: &Clock) -> anyhow::Result<Option<Duration>> {
        let asked_at = clock.monotonic();
        let read = client
            .get(Self::KEY)
            .consistency(Consistency::Local)
            .await?;
        if let Some(lag) = read.replica.lag {
            self.check(asked_at, read.answer.version, lag)?;
        }
        Ok(read.replica.lag)
    }
}

/// 40 ms away, and frozen for a while under writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_lag_is_never_understated() -> anyhow::Result<()> {
    let clock = Clock::system();
    let distance = Distance::between(3, ROUND_TRIP, &clock).await?;
    let mut cluster = processes().behind(distance.addresses()).configure()?;
    for node in 0..cluster.len() {
        distance.lead_to(node, cluster.addresses(node).peer);
        cluster.start_node(node).await?;
    }
    for node in 0..cluster.len() {
        cluster.ready(node).await?;
    }
    let leader = cluster.leader().await?;
    let followers: Vec<usize> = (0..3).filter(|&node| node != leader).collect();
    let recorder = Arc::new(Recorder::default());
    let writer = tokio::spawn(
        recorder
            .clone()
            .write(cluster.client(leader), clock.clone()),
    );

    for &follower in &followers {
        let client = cluster.client(follower);
        cluster
            .until("it knows its lag", async || {
                recorder
                    .read(&client, &clock)
                    .await
                    .is_ok_and(|lag| lag.is_some())
            })
            .await?;
    }

    info!("--- read on followers under writes");
    let mut lags = Vec::new();
    for read in 0..READS {
        let client = cluster.client(followers[read % 2]);
        lags.extend(recorder.read(&client, &clock).await?);
    }
    lags.sort_unstable();
    let (least, most) = (lags.first().context("no lag is known")?, lags.last());
    println!("lags of {} reads: {least:?} to {most:?}", lags.len());
    ensure!(lags.len() > READS / 2, "most answers know their lag");
    ensure!(
        *least >= ROUND_TRIP / 2,
        "nothing can be younger than the way it took"
    );

    info!("--- freeze one, go on writing, thaw it");
    let frozen = followers[0];
    let client = cluster.client(frozen);
    recorder.read(&client, &clock).await?;
    cluster.pause(frozen)?;
    tokio::time::sleep(FROZEN).await;
    cluster.resume(frozen)?;
    let mut longest = Duration::ZERO;
    for _ in 0..READS {
        if let Some(lag) = recorder.read(&client, &clock).await? {
            longest = longest.max(lag);
        }
    }
    println!("after {FROZEN:?} in the ice: {longest:?} at most");

    info!("--- it is level again");
    cluster
        .until("a short lag", async || {
            matches!(recorder.read(&client, &clock).await, Ok(Some(lag)) if lag < FROZEN / 2)
        })
        .await?;
    recorder.stop();
    writer.await?;
    Ok(())
}
