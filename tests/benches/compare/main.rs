//! Compares Holdfast, etcd and Redis on one machine, with the same load loop, in alternating rounds.
//! Writes `docs/benchmarks/results.md` and its charts.
//!
//! ```text
//! cargo bench … --bench compare                 everything: half an hour
//! cargo bench … --bench compare -- reads        prints one part: idle, reads, writes, threads, profile, callers, load or growth
//! ```
//! Servers and callers share the machine's cores, so compare ratios and CPU rather than absolute rates.
//! Needs Debian's `etcd-server`, `redis-server` and `linux-perf`, and reports any that is missing.

#![forbid(unsafe_code)]

mod callers;
mod growth;
mod noop;
mod profile;
mod report;
mod servers;
mod threads;

use std::{collections::BTreeMap, time::Duration};

use futures::future::try_join_all;
use holdfast_client::{
    Consistency,
    cli::bench::load::{Done, Load, Measured},
};

use self::{
    callers::{Asked, Fleet},
    report::{Report, Row, What},
    servers::{Etcd, Holdfast, Noop, Redis},
    threads::Taken,
};

#[global_allocator]
static ALLOCATOR: holdfast_node::Allocator = holdfast_node::Allocator;

pub(crate) const KEYS: u64 = 10_000;
pub(crate) const VALUE_BYTES: usize = 256;
/// Each is measured so often, in turn with the others: a machine that others use too is not always as
/// fast.
const ROUNDS: usize = 9;
const TIME: Duration = Duration::from_secs(3);
const CALLERS: usize = 256;
/// Keys that are asked for at once, where many are.
pub(crate) const BATCH: u64 = 100;

fn main() -> anyhow::Result<()> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let runtime = tokio::runtime::Runtime::new()?;
    if let [noop, address] = &words[..]
        && noop == noop::WORD
    {
        return runtime.block_on(noop::serve(address));
    }
    let wanted: Vec<&String> = words.iter().filter(|word| !word.starts_with('-')).collect();
    runtime.block_on(async {
        let contest = Contest {
            holdfast: Holdfast::start().await?,
            etcd: Etcd::start().await?,
            redis: Redis::start().await?,
            noop: Noop::start().await?,
        };
        let mut report = Report::default();
        let is_wanted = |part: &str| wanted.is_empty() || wanted.iter().any(|word| *word == part);
        if is_wanted("idle") {
            contest.idle(&mut report).await?;
        }
        if is_wanted("reads") {
            contest.reads(&mut report).await?;
        }
        if is_wanted("writes") {
            contest.writes(&mut report).await?;
        }
        if is_wanted("threads") {
            contest.threads(&mut report).await?;
        }
        if is_wanted("profile") {
            contest.profile(&mut report).await?;
        }
        if is_wanted("callers") {
            contest.callers(&mut report).await?;
        }
        if is_wanted("load") {
            contest.load(&mut report).await?;
        }
        contest.stop().await?;
        // By itself: its servers are larger.
        if is_wanted("growth") {
            growth::measure_all(&mut report).await?;
        }
        if wanted.is_empty() {
            report.write()?;
        }
        Ok(())
    })
}

struct Contest {
    holdfast: Holdfast,
    etcd: Etcd,
    redis: Redis,
    noop: Noop,
}

impl Contest {
    /// What they take while nobody asks anything.
    async fn idle(&self, report: &mut Report) -> anyhow::Result<()> {
        let load = |fleet: Fleet| Load {
            callers: 0,
            rate: None,
            warm_up: TIME,
            duration: 4 * TIME,
            processes: fleet.processes,
        };
        let servers = [
            ("Holdfast", load(self.holdfast.idle())),
            ("etcd", load(self.etcd.idle())),
            ("Redis", load(self.redis.idle())),
        ];
        let (nobody, done) = (Fleet::default(), Done::default());
        let measured = servers.iter().map(|(name, load)| async {
            let measured = load.run(|n| Asked::new(&nobody, n), &done).await?;
            let Measured { cpu, elapsed, .. } = measured;
            let cpu = cpu.unwrap_or_default().as_secs_f64() / elapsed.as_secs_f64();
            anyhow::Ok(vec![(*name).to_owned(), format!("{:.1} %", cpu * 100.0)])
        });
        let rows = try_join_all(measured).await?;
        report.goal(
            "Idle CPU of three nodes, share of a core",
            "≤ 1 %",
            rows[0][1].clone(),
        );
        report.lines("Idle CPU of three nodes", &["", "of a core"], &rows);
        Ok(())
    }

    async fn reads(&self, report: &mut Report) -> anyhow::Result<()> {
        let local = [
            ("a server that does nothing, batched", self.noop.reads()),
            (
                "Holdfast, batched",
                self.holdfast.reads(Consistency::Session),
            ),
            ("Redis, 8 connections", self.redis.reads()),
            ("Holdfast, unary", self.holdfast.unary_reads()),
            ("a server that does nothing, unary", self.noop.unary_reads()),
            ("etcd, serializable", self.etcd.reads(true)),
        ];
        let rows = contest(&local, CALLERS).await?;
        report.table("Reads from memory", &rows);
        let [noop, library, redis, unary, noop_unary, etcd] = &rows;
        let rate = |one: &Row, other: &Row| times(one.per_second(), other.per_second());
        report.goal(
            "Get, batched, against Redis (client-bound)",
            "≥ 1.3 x",
            rate(library, redis),
        );
        report.goal(
            "… against a server that does nothing",
            "≥ 0.8 x",
            rate(library, noop),
        );
        report.goal(
            "… server CPU",
            "≤ 2.5 µs",
            format!("{:.1} µs", library.cpu()),
        );
        report.goal("Get, unary, against etcd", "≥ 1.6 x", rate(unary, etcd));
        let cpu = times(unary.cpu(), noop_unary.cpu());
        report.goal(
            "… server CPU against a server that does nothing",
            "≤ 1.15 x",
            cpu,
        );
        let linearizable = [
            (
                "Holdfast, batched",
                self.holdfast.reads(Consistency::Linearizable),
            ),
            ("etcd", self.etcd.reads(false)),
        ];
        let rows = contest(&linearizable, CALLERS).await?;
        report.table("Linearizable reads, three nodes", &rows);
        let [library, etcd] = &rows;
        report.goal(
            "Linearizable Get, batched, against unary etcd",
            "≥ 8 x",
            rate(library, etcd),
        );
        let many = [
            ("Holdfast, BatchGet", self.holdfast.batches()),
            ("a server that does nothing, BatchGet", self.noop.batches()),
            ("Redis, MGET", self.redis.batches()),
        ];
        let title = format!("{BATCH} keys per call");
        let rows = contest(&many, CALLERS / 16).await?;
        report.table(&title, &rows);
        let keys = rows[0].per_second() * BATCH as f64 / 1e6;
        report.goal("BatchGet, keys per second", "≥ 2 M", format!("{keys:.2} M"));
        Ok(())
    }

    async fn writes(&self, report: &mut Report) -> anyhow::Result<()> {
        for callers in [CALLERS, 1] {
            let durable = [
                ("Holdfast, batched", self.holdfast.writes()),
                (
                    "Holdfast, batched, through a follower",
                    self.holdfast.follower_writes()?,
                ),
                ("Holdfast, unary", self.holdfast.unary_writes()),
                ("etcd, put", self.etcd.writes()),
                (
                    "Redis, append-only file synced always, WAIT 1",
                    self.redis.writes(),
                ),
            ];
            let title = format!("Durable writes, three nodes, callers: {callers}");
            let rows = contest(&durable, callers).await?;
            report.table(&title, &rows);
            let [library, follower, unary, etcd, redis] = &rows;
            if callers == 1 {
                let p50 = times(library.ms(0.5), etcd.ms(0.5));
                report.goal("Set, one caller, p50 against etcd", "≤ 1 x", p50);
                continue;
            }
            let rate = |one: &Row, other: &Row| times(one.per_second(), other.per_second());
            report.goal(
                "Set, batched, against unary etcd",
                "≥ 9 x",
                rate(library, etcd),
            );
            report.goal("… against unpipelined Redis", "≥ 3 x", rate(library, redis));
            report.goal("… p99", "≤ 10 ms", format!("{:.1} ms", library.ms(0.99)));
            report.goal("Set, unary, against etcd", "≥ 2.5 x", rate(unary, etcd));
            let cpu = times(follower.cpu(), library.cpu());
            report.goal(
                "Set through a follower, CPU against the leader",
                "≤ 1.15 x",
                cpu,
            );
            let p99 = times(follower.ms(0.99), library.ms(0.99));
            report.goal("… p99 against the leader", "≤ 1.3 x", p99);
        }
        Ok(())
    }

    /// What Holdfast's CPU goes to.
    async fn threads(&self, report: &mut Report) -> anyhow::Result<()> {
        let fleets = [
            self.holdfast.reads(Consistency::Session),
            self.holdfast.writes(),
        ];
        let mut processes = self.holdfast.roles();
        processes.push(("callers", std::process::id()));
        let mut found = Vec::new();
        for fleet in &fleets {
            measure(fleet, CALLERS).await?;
            let load = Load {
                callers: CALLERS,
                rate: None,
                warm_up: Duration::ZERO,
                duration: 3 * TIME,
                processes: Vec::new(),
            };
            let before = Taken::by(&processes)?;
            let measured = load.run(|n| Asked::new(fleet, n), &Done::default()).await?;
            if let Some(error) = &measured.error {
                anyhow::bail!("{} calls failed, as: {error}", measured.failed);
            }
            found.push(Taken::by(&processes)?.since(&before, measured.times.len()));
        }
        let is_something = |what: &&String| found.iter().any(|took| took[*what] >= 0.05);
        let rows = found[0].keys().filter(is_something).map(|what| {
            let us = |took: &BTreeMap<String, f64>| format!("{:.1} µs", took[what].abs());
            vec![what.clone(), us(&found[0]), us(&found[1])]
        });
        report.lines(
            "Holdfast's CPU by thread, batched",
            &["", "a read from memory", "a durable write"],
            &rows.collect::<Vec<_>>(),
        );
        Ok(())
    }

    /// The same by code, of all work that has a goal to explain.
    async fn profile(&self, report: &mut Report) -> anyhow::Result<()> {
        let holdfast = &self.holdfast;
        let works = [
            ("Get", holdfast.reads(Consistency::Session), CALLERS),
            ("BatchGet", holdfast.batches(), CALLERS / 16),
            ("Set", holdfast.writes(), CALLERS),
            ("Set, follower", holdfast.follower_writes()?, CALLERS),
            ("Set, unary", holdfast.unary_writes(), CALLERS),
            ("an idle second", holdfast.idle(), 0),
        ];
        profile::measure_all(&works, report).await
    }

    /// How each goes on with more who ask.
    async fn callers(&self, report: &mut Report) -> anyhow::Result<()> {
        let counts = [1, 4, 16, 64, 256, 1024];
        for (title, file, fleets) in [
            (
                "Reads per second by number of callers",
                "reads",
                [
                    ("Holdfast", self.holdfast.reads(Consistency::Session)),
                    ("Redis", self.redis.reads()),
                    ("etcd, serializable", self.etcd.reads(true)),
                ],
            ),
            (
                "Durable writes per second by number of callers",
                "writes",
                [
                    ("Holdfast", self.holdfast.writes()),
                    ("Redis, AOF always, WAIT 1", self.redis.writes()),
                    ("etcd", self.etcd.writes()),
                ],
            ),
        ] {
            let mut lines: Vec<(&str, Vec<(usize, Measured)>)> =
                fleets.iter().map(|(name, _)| (*name, Vec::new())).collect();
            for callers in counts {
                for ((_, fleet), (_, line)) in fleets.iter().zip(&mut lines) {
                    line.push((callers, measure(fleet, callers).await?));
                }
            }
            report.chart((title, file), "callers", What::Calls, &lines);
            let cpu = (format!("Server CPU of those {file}"), format!("{file}-cpu"));
            report.chart((&cpu.0, &cpu.1), "callers", What::ServerCpu, &lines);
        }
        Ok(())
    }

    /// How long who asks waits, the more is asked: callers come when they are due, not when they were
    /// answered.
    async fn load(&self, report: &mut Report) -> anyhow::Result<()> {
        let fleets = [
            ("Holdfast", self.holdfast.reads(Consistency::Session)),
            ("Redis", self.redis.reads()),
            ("etcd, serializable", self.etcd.reads(true)),
        ];
        let mut lines: Vec<(&str, Vec<(usize, Measured)>)> = Vec::new();
        for (name, fleet) in &fleets {
            let mut line = Vec::new();
            for rate in [1_000, 3_000, 10_000, 30_000, 100_000] {
                let measured = measure_at(fleet, CALLERS, f64::from(rate)).await?;
                let is_kept_up_with = measured.per_second() > f64::from(rate) * 0.9;
                line.push((rate as usize, measured));
                if !is_kept_up_with {
                    break;
                }
            }
            lines.push((name, line));
        }
        let title = "Read p99 by request rate";
        report.chart((title, "load"), "a second", What::P99, &lines);
        Ok(())
    }

    async fn stop(self) -> anyhow::Result<()> {
        self.holdfast.stop().await
    }
}

fn times(one: f64, other: f64) -> String {
    format!("{:.2} x", one / other)
}

/// All of them in turn, round after round.
async fn contest<const N: usize>(
    fleets: &[(&str, Fleet); N],
    callers: usize,
) -> anyhow::Result<[Row; N]> {
    let mut rows = fleets.each_ref().map(|(name, _)| Row::new(name));
    for round in 0..ROUNDS {
        // Each round begins with another one, or what a server does every so many writes, as a flush, could
        // fall to the same one each time.
        for turn in (round..round + N).map(|turn| turn % N) {
            rows[turn].add(measure(&fleets[turn].1, callers).await?);
        }
    }
    Ok(rows)
}

async fn measure(fleet: &Fleet, callers: usize) -> anyhow::Result<Measured> {
    load(fleet, callers, None).await
}

/// So many calls a second of all callers together.
async fn measure_at(fleet: &Fleet, callers: usize, rate: f64) -> anyhow::Result<Measured> {
    load(fleet, callers, Some(rate)).await
}

async fn load(fleet: &Fleet, callers: usize, rate: Option<f64>) -> anyhow::Result<Measured> {
    let load = Load {
        callers,
        rate,
        warm_up: TIME / 6,
        duration: TIME,
        processes: fleet.processes.clone(),
    };
    let measured = load.run(|n| Asked::new(fleet, n), &Done::default()).await?;
    if let Some(error) = &measured.error {
        anyhow::bail!("{} calls failed, as: {error}", measured.failed);
    }
    Ok(measured)
}
