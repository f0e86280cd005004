//! What a far region notices of the distance: `holdfastd dev` with three voters at home and two
//! learners 80 ms away, all on this machine's cores. Read the far figures against those of home.
//!
//! ```text
//! cargo bench … --bench regions
//! ```

#![forbid(unsafe_code)]

use std::{
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::Context as _;
use holdfast_client::{Client, Consistency, Follow};
use holdfast_raft::Clock;
use holdfast_tests::cluster::free_ports;
use tokio::{task::JoinSet, time::MissedTickBehavior};

const HOLDFASTD: &str = env!("CARGO_BIN_EXE_holdfastd-under-test");
const TIME: Duration = Duration::from_secs(5);
const CALLERS: u32 = 8;
/// Sets a second at home, of so many callers, and for how long.
const SETS: u32 = 10_000;
const WRITERS: u32 = 100;
const WRITING: Duration = Duration::from_secs(20);

/// The cluster's process, which ends with this one.
struct Dev(Child);

impl Drop for Dev {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// `None` if no five nodes fit on the ports from this one on.
fn started(port: u16) -> anyhow::Result<Option<Dev>> {
    let mut command = Command::new(HOLDFASTD);
    command
        .args(["dev", "--nodes", "5", "--regions", "2", "--port"])
        .arg(port.to_string())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut dev = Dev(command.spawn()?);
    let banner = dev.0.stdout.take().context("its stdout")?;
    let mut lines = BufReader::new(banner).lines();
    let answers = lines.any(|line| line.is_ok_and(|line| line.contains("Stop: Ctrl-C")));
    Ok(answers.then_some(dev))
}

fn main() -> anyhow::Result<()> {
    tokio::runtime::Runtime::new()?.block_on(async {
        let (_dev, port) = loop {
            let port = free_ports(1)?[0].port();
            if let Some(dev) = started(port)? {
                break (dev, port);
            }
        };
        // Only nodes are far from each other: who asked elsewhere would be near everybody.
        let client = |node: u16| {
            let endpoint = format!("127.0.0.1:{}", port + 10 * node);
            let builder = Client::builder().endpoints([endpoint]);
            builder.follow(Follow::Nobody).build()
        };
        let (home, far) = (client(0)?, client(4)?);
        let written = home.set("key", vec![b'v'; 128]).await?;
        println!("| what | where | /s | p50 | p99 |\n|--|--|--|--|--|");
        for (what, consistency) in [
            ("Get, session", Consistency::Session),
            ("Get, linearizable", Consistency::Linearizable),
        ] {
            for (place, client) in [("home", &home), ("80 ms away", &far)] {
                client.see(&written.token);
                let done = reads(client, consistency).await?;
                show(what, place, &done, TIME);
            }
        }
        let done = writes_and_reads(&far).await?;
        show("Get, session, after a Set there", "80 ms away", &done, TIME);
        ages(&home, &far).await
    })
}

fn show(what: &str, place: &str, done: &[Duration], within: Duration) {
    let rate = done.len() as f64 / within.as_secs_f64();
    let (p50, p99) = (percentile(done, 50), percentile(done, 99));
    println!("| {what} | {place} | {rate:.0} | {p50:.1?} | {p99:.1?} |");
}

/// Of durations in order.
fn percentile(done: &[Duration], percent: usize) -> Duration {
    let last = done.len().saturating_sub(1);
    done.get(last * percent / 100).copied().unwrap_or_default()
}

async fn reads(client: &Client, consistency: Consistency) -> anyhow::Result<Vec<Duration>> {
    let mut callers = JoinSet::new();
    for _ in 0..CALLERS {
        let (client, clock) = (client.clone(), Clock::system());
        callers.spawn(async move {
            let (began, mut done) = (clock.monotonic(), Vec::new());
            while clock.monotonic() - began < TIME {
                let asked = clock.monotonic();
                client.get("key").consistency(consistency).await?;
                done.push(clock.monotonic() - asked);
            }
            anyhow::Ok(done)
        });
    }
    in_order(callers).await
}

/// How long the reads take that have to see what was written just before, in the same place.
async fn writes_and_reads(client: &Client) -> anyhow::Result<Vec<Duration>> {
    let clock = Clock::system();
    let (began, mut done) = (clock.monotonic(), Vec::new());
    for number in 0u64.. {
        if clock.monotonic() - began >= TIME {
            break;
        }
        let written = client.set("mine", number.to_string()).await?;
        let asked = clock.monotonic();
        let found = client.get("mine").await?;
        done.push(clock.monotonic() - asked);
        anyhow::ensure!(found.answer.version == written.version, "{found:?}");
    }
    done.sort_unstable();
    Ok(done)
}

/// How old the far replica says its answers may be, while much is written at home.
async fn ages(home: &Client, far: &Client) -> anyhow::Result<()> {
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let (client, clock) = (home.clone(), Clock::system());
        writers.spawn(async move {
            let mut every = tokio::time::interval(Duration::from_secs(1) * WRITERS / SETS);
            every.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let (began, mut done) = (clock.monotonic(), Vec::new());
            while clock.monotonic() - began < WRITING {
                every.tick().await;
                let asked = clock.monotonic();
                let key = format!("written/{writer}/{}", done.len() % 1_000);
                client.set(key, vec![b'v'; 128]).await?;
                done.push(clock.monotonic() - asked);
            }
            anyhow::Ok(done)
        });
    }
    let (clock, mut ages) = (Clock::system(), Vec::new());
    let began = clock.monotonic();
    while clock.monotonic() - began < WRITING {
        let found = far.get("key").consistency(Consistency::Local).await?;
        ages.push(found.replica.lag.context("it knows its age")?);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    ages.sort_unstable();
    show("Set", "home", &in_order(writers).await?, WRITING);
    println!(
        "\nmeanwhile the far replica was {:.0?} behind (median), {:.0?} (p99), {:.0?} at most",
        percentile(&ages, 50),
        percentile(&ages, 99),
        percentile(&ages, 100)
    );
    Ok(())
}

async fn in_order(
    mut callers: JoinSet<anyhow::Result<Vec<Duration>>>,
) -> anyhow::Result<Vec<Duration>> {
    let mut all = Vec::new();
    while let Some(done) = callers.join_next().await {
        all.extend(done??);
    }
    all.sort_unstable();
    Ok(all)
}
