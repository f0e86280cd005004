//! Which code the CPU of a call goes to, as `perf` samples it. A sample counts for the function that ran,
//! not for who called it.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use holdfast_client::cli::bench::load::{Done, Load};
use tokio::process::Command;

use crate::{
    TIME,
    callers::{Asked, Fleet},
    measure,
    report::Report,
};

/// Of CPU time, between two samples.
const PERIOD: Duration = Duration::from_micros(500);

/// A sample belongs to the first part that has a word of its function's or its file's name.
#[rustfmt::skip]
const PARTS: [(&str, &[&str]); 11] = [
    ("kernel, system calls", &["[kernel", "[vdso", "epoll_wait", "__GI___", "__libc_"]),
    ("copying", &["memmove", "memcpy", "memset"]),
    ("allocator", &["mi_", "malloc", "_int_free", "cfree"]),
    ("RocksDB", &["rocksdb", "LZ4"]),
    ("protobuf", &["prost", "proto::generated", "proto::codec"]),
    ("gRPC, HTTP/2", &["tonic", "hyper", "h2::", "http::", "tower", "axum"]),
    ("openraft", &["openraft"]),
    ("Holdfast's state, hash tables", &["raft::state", "raft::store", "arc_swap", "hash"]),
    ("Holdfast's other code", &["holdfast_"]),
    ("tokio", &["tokio", "mio::", "futures"]),
    ("other libraries", &[""]),
];

/// In µs a call.
#[derive(Default)]
struct Profile {
    servers: [f64; PARTS.len()],
    callers: f64,
}

/// Each work has a name and so many callers.
pub(crate) async fn measure_all(
    works: &[(&str, Fleet, usize)],
    report: &mut Report,
) -> anyhow::Result<()> {
    const TITLE: &str = "Profile, in µs of CPU a call";
    if let Err(why) = perf(&["stat", "--event=cpu-clock:k", "true"]).await {
        eprintln!("{why:#}");
        let what = "It takes `perf` (apt-get install linux-perf) and leave to sample the kernel.";
        report.lines(TITLE, &["not measured"], &[vec![what.to_owned()]]);
        return Ok(());
    }
    let (mut columns, mut profiles) = (vec![""], Vec::new());
    for (name, fleet, callers) in works {
        columns.push(name);
        profiles.push(profile(fleet, *callers).await?);
    }
    let row = |name: &str, of: &dyn Fn(&Profile) -> f64| -> Vec<String> {
        let cells = profiles.iter().map(|profile| format!("{:.2}", of(profile)));
        [name.to_owned()].into_iter().chain(cells).collect()
    };
    let parts = PARTS.iter().enumerate();
    let mut rows: Vec<_> = parts
        .map(|(part, (name, _))| row(name, &|profile| profile.servers[part]))
        .collect();
    rows.push(row("**three nodes**", &|profile| {
        profile.servers.iter().sum()
    }));
    rows.push(row("**callers**", &|profile| profile.callers));
    report.lines(TITLE, &columns, &rows);
    Ok(())
}

/// Without callers, of a second.
async fn profile(fleet: &Fleet, callers: usize) -> anyhow::Result<Profile> {
    measure(fleet, callers).await?;
    // `perf` takes a moment to begin and to end.
    let load = Load {
        callers,
        rate: None,
        warm_up: Duration::ZERO,
        duration: 4 * TIME,
        processes: Vec::new(),
    };
    let (sampled, done) = (3 * TIME, Done::default());
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("perf.data").display().to_string();
    let (measured, recorded) = tokio::join!(
        load.run(|n| Asked::new(fleet, n), &done),
        record(&fleet.processes, sampled, &file)
    );
    let (measured, ()) = (measured?, recorded?);
    ensure!(measured.failed == 0, "calls failed: {:?}", measured.error);

    let calls = measured.per_second().max(1.0) * sampled.as_secs_f64();
    let sample_us = PERIOD.as_secs_f64() * 1e6 / calls;
    let own = std::process::id().to_string();
    let mut profile = Profile::default();
    let samples = perf(&["script", "--input", &file, "--fields=pid,ip,sym,dso"]).await?;
    for sample in samples.lines() {
        // The path of a program says nothing of its code.
        let sample = sample.split(" (/").next().unwrap_or(sample);
        let is_it = |(_, words): &(_, &[&str])| words.iter().any(|word| sample.contains(word));
        if sample.split_whitespace().next() == Some(&own) {
            profile.callers += sample_us;
        } else if let Some(part) = PARTS.iter().position(is_it) {
            profile.servers[part] += sample_us;
        }
    }
    Ok(profile)
}

/// Samples these servers and this process.
async fn record(servers: &[u32], time: Duration, file: &str) -> anyhow::Result<()> {
    let processes = servers.iter().copied().chain([std::process::id()]);
    let processes: Vec<String> = processes.map(|process| process.to_string()).collect();
    perf(&[
        "record",
        "--no-buildid",
        "--event=cpu-clock",
        &format!("--count={}", PERIOD.as_nanos()),
        &format!("--pid={}", processes.join(",")),
        &format!("--output={file}"),
        "sleep",
        &time.as_secs().to_string(),
    ])
    .await?;
    Ok(())
}

async fn perf(arguments: &[&str]) -> anyhow::Result<String> {
    let output = Command::new("perf").args(arguments).output().await;
    let output = output.context("perf cannot be run")?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "perf failed: {said}");
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
