//! How Holdfast goes on with more of something: entries, bytes a value, nodes; and readers beside writers.

use std::time::Duration;

use anyhow::Context as _;
use holdfast_client::{Consistency, cli::bench::load::Measured};
use holdfast_tests::cluster::{Place, Setup};

use crate::{
    ROUNDS, VALUE_BYTES, measure, measure_at,
    report::{Report, What},
    servers::{Holdfast, Noop, PROGRAMS},
};

const CALLERS: usize = 64;
/// A key and a value of such an entry have 116 bytes together.
const SMALL_VALUE_BYTES: usize = 100;

type Line = (&'static str, Vec<(usize, Measured)>);

pub(crate) async fn measure_all(report: &mut Report) -> anyhow::Result<()> {
    beside_writers(report).await?;
    with_nodes(report).await?;
    with_value_bytes(report).await?;
    with_entries(report).await
}

/// At a rate that is far from what the machine can do, so that who waits is seen.
async fn beside_writers(report: &mut Report) -> anyhow::Result<()> {
    const READS: f64 = 10_000.0;
    const WRITES: f64 = 10_000.0;
    let holdfast = Holdfast::start().await?;
    // Its readers share nothing with the writers but the cores.
    let noop = Noop::start().await?;
    let readers = [
        ("Holdfast", holdfast.reads(Consistency::Session)),
        ("a server that does nothing", noop.reads()),
    ];
    let writes = holdfast.writes();
    let mut rounds = [Vec::new(), Vec::new()];
    for _ in 0..ROUNDS {
        for ((_, reads), rounds) in readers.iter().zip(&mut rounds) {
            let alone = measure_at(reads, CALLERS, READS).await?;
            let (beside, written) = tokio::try_join!(
                measure_at(reads, CALLERS, READS),
                measure_at(&writes, 256, WRITES)
            )?;
            rounds.push((beside.at(0.99), alone.at(0.99), written.per_second()));
        }
    }
    let medians = rounds.map(|mut rounds| {
        rounds.sort_by_key(|&(beside, ..)| beside);
        rounds[ROUNDS / 2]
    });
    let [(beside, alone, _), _] = medians;
    report.goal(
        "Readers' p99 beside 10,000 writes a second",
        "≤ 1.5 x",
        format!("{:.2} x", beside.div_duration_f64(alone)),
    );
    let rows = readers
        .iter()
        .zip(medians)
        .map(|((name, _), (beside, alone, written))| {
            vec![
                (*name).to_owned(),
                ms(alone),
                ms(beside),
                format!("{written:.0}"),
            ]
        });
    report.lines(
        "Readers beside Holdfast's writers, 10,000 reads a second",
        &[
            "readers of",
            "p99 alone",
            "p99 beside writers",
            "writes a second",
        ],
        &rows.collect::<Vec<_>>(),
    );
    holdfast.stop().await
}

async fn with_nodes(report: &mut Report) -> anyhow::Result<()> {
    let mut lines: [Line; 2] = [("reads", Vec::new()), ("durable writes", Vec::new())];
    for nodes in [1, 3, 5] {
        let holdfast = Holdfast::of(nodes, VALUE_BYTES).await?;
        reads_and_writes(&holdfast, nodes, &mut lines).await?;
        holdfast.stop().await?;
    }
    let title = "Calls a second against nodes";
    report.chart((title, "nodes"), "nodes", What::Calls, &lines);
    Ok(())
}

async fn with_value_bytes(report: &mut Report) -> anyhow::Result<()> {
    let mut lines: [Line; 2] = [("reads", Vec::new()), ("durable writes", Vec::new())];
    for bytes in [16, 256, 4 << 10, 64 << 10] {
        let holdfast = Holdfast::of(3, bytes).await?;
        reads_and_writes(&holdfast, bytes, &mut lines).await?;
        holdfast.stop().await?;
    }
    let title = "Calls a second against bytes of a value";
    report.chart((title, "values"), "bytes", What::Calls, &lines);
    Ok(())
}

async fn reads_and_writes(
    holdfast: &Holdfast,
    at: usize,
    [reads, writes]: &mut [Line; 2],
) -> anyhow::Result<()> {
    let read = measure(&holdfast.reads(Consistency::Session), CALLERS).await?;
    let written = measure(&holdfast.writes(), CALLERS).await?;
    reads.1.push((at, read));
    writes.1.push((at, written));
    Ok(())
}

/// One node, which is then started again.
async fn with_entries(report: &mut Report) -> anyhow::Result<()> {
    let mut rows = Vec::new();
    for entries in [10_000, 100_000, 1_000_000, 10_000_000] {
        let cluster = Setup::new(PROGRAMS, Place::Processes)
            .nodes(1, 1)
            .start()
            .await?;
        let before = resident_bytes(cluster.pid(0))?;
        let mut holdfast = Holdfast::with(cluster, SMALL_VALUE_BYTES).await?;
        holdfast.fill(entries).await?;
        let read = measure(&holdfast.reads(Consistency::Session), CALLERS).await?;
        let taken = resident_bytes(holdfast.pid(0))?.saturating_sub(before);
        let (first, all) = holdfast.restart(entries).await?;
        if entries == 1_000_000 {
            report.goal(
                "First read after a start with 1 M entries",
                "≤ 1 s",
                ms(first),
            );
            report.goal("… until all are in memory", "≤ 5 s", ms(all));
        }
        rows.push(vec![
            entries.to_string(),
            format!("{:.0}", read.per_second()),
            ms(read.at(0.99)),
            (taken / entries).to_string(),
            ms(first),
            ms(all),
        ]);
        holdfast.stop().await?;
    }
    report.lines(
        "One node with more entries, of 16 and 100 bytes",
        &[
            "entries",
            "reads a second",
            "p99",
            "resident bytes an entry, caches of the disk included",
            "first read after a start",
            "all in memory",
        ],
        &rows,
    );
    Ok(())
}

fn ms(time: Duration) -> String {
    format!("{:.2} ms", time.as_secs_f64() * 1e3)
}

/// Linux only.
fn resident_bytes(process: Option<u32>) -> anyhow::Result<u64> {
    let process = process.context("it runs")?;
    let pages = std::fs::read_to_string(format!("/proc/{process}/statm"))?;
    let resident = pages.split_whitespace().nth(1).context("resident pages")?;
    Ok(resident.parse::<u64>()? * 4096)
}
