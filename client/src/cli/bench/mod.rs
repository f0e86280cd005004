//! `holdfast bench`: loads a cluster through the client library, and reports latency and server
//! cost.

pub mod load;

use std::{
    fs::File,
    io::{self, BufWriter, Write as _},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use clap::{Args, ValueEnum};
use holdfast_proto::input::parse_size;
use indicatif::{HumanCount, ProgressBar, ProgressStyle};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use rand_distr::{Distribution as _, Zipf};
use serde::Serialize;

use self::load::{Caller, Done, Load, Measured};
use super::{
    Outcome,
    failure::{Failure, print_stderr},
    output::{Output, OutputFormat},
    paths,
    times::timeout,
};
use crate::{Builder, Client, Consistency, FOREVER, Role};

/// The number of concurrent writes that load the keys before a read workload.
const FILL_BATCH: usize = 256;
/// Values are cut from this many random bytes, so that storage cannot compress them.
const RANDOM_BYTES: usize = 16 << 20;
/// The TTL of the keys in the `stale` workload.
const STALE_TTL: Duration = Duration::from_millis(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Workload {
    /// Reads from memory
    Get,
    /// Linearizable reads
    Linearizable,
    /// Durable writes
    Set,
    /// Reads and writes, in the ratio set by --reads
    Mixed,
    /// Reads of stale values. Use a --prefix whose upstream hangs to measure reads during an outage
    Stale,
}

#[derive(Debug, Args)]
pub(super) struct BenchArguments {
    /// Workload to run
    #[arg(value_enum)]
    work: Workload,
    /// Number of concurrent callers
    #[arg(long, short = 'c', default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    callers: u32,
    /// Number of connections that the callers share, each with its own client
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    connections: u32,
    /// Number of threads that run the callers. One avoids hand-offs between threads [default: one per core]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1024))]
    threads: Option<u16>,
    /// Requests per second. Time spent queued counts as latency [default: as fast as possible]
    #[arg(long, value_parser = positive)]
    rate: Option<f64>,
    /// How long to measure, after a warm-up of one tenth of this duration
    #[arg(long, short = 'd', value_parser = timeout, default_value = "10s")]
    duration: Duration,
    /// Number of distinct keys
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Zipf exponent of key popularity; 0 is uniform
    #[arg(long, default_value_t = 0.0, value_parser = exponent)]
    skew: f64,
    /// Size of each value: a number of bytes, or a size such as 4KiB
    #[arg(long, default_value_t = 256, value_parser = size)]
    value_bytes: usize,
    /// Percentage of reads in the `mixed` workload
    #[arg(long, default_value_t = 90, value_parser = clap::value_parser!(u8).range(0..=100))]
    reads: u8,
    /// Key prefix. Existing keys under it are overwritten
    #[arg(long, default_value = "bench/")]
    prefix: String,
    /// Process IDs of local servers whose CPU time to measure, separated by commas
    #[arg(long = "pid", value_delimiter = ',')]
    processes: Vec<u32>,
    /// Write the latency distribution to this file, in HdrHistogram's percentile format
    #[arg(long, value_name = "FILE", value_parser = paths::parser())]
    hdr: Option<PathBuf>,
}

/// The `-o json` output, which is a stable interface.
#[derive(Serialize)]
struct MeasuredJson {
    calls: u64,
    failed: u64,
    error: Option<String>,
    seconds: f64,
    per_second: f64,
    p50_us: f64,
    p90_us: f64,
    p99_us: f64,
    p999_us: f64,
    max_us: f64,
    /// The CPU time per call of the `--pid` processes.
    cpu_us: Option<f64>,
    /// The Sets that a node forwarded to their leader, including those of the warm-up.
    forwarded: u64,
}

struct Bench {
    client: Client,
    work: Workload,
    reads: u8,
    keys: Arc<Keys>,
    values: Values,
    random: SmallRng,
    forwarded: Arc<AtomicU64>,
}

#[derive(Clone)]
struct Values {
    random_bytes: Bytes,
    len: usize,
}

struct Keys {
    prefix: String,
    count: u64,
    skewed: Option<Zipf<f64>>,
}

/// Builds the clients, and runs the benchmark.
pub(super) fn bench(
    builder: &Builder,
    arguments: BenchArguments,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let clients = (0..arguments.connections).map(|_| builder.clone().build());
    let clients: Vec<Client> = clients
        .collect::<Result<_, _>>()
        .map_err(|error| Failure::usage("endpoints", error.to_string()))?;
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    if let Some(threads) = arguments.threads {
        runtime.worker_threads(threads.into());
    }
    let runtime = runtime.enable_all().build()?;
    runtime.block_on(run(&clients, arguments, output))
}

/// Runs the benchmark with existing clients.
pub(super) async fn run(
    clients: &[Client],
    arguments: BenchArguments,
    output: &mut Output,
) -> Result<Outcome, Failure> {
    let skewed = (arguments.skew > 0.0).then(|| Zipf::new(arguments.keys as f64, arguments.skew));
    let keys = Arc::new(Keys {
        prefix: arguments.prefix.clone(),
        count: arguments.keys,
        skewed: skewed.and_then(Result::ok),
    });
    let values = Values::new(arguments.value_bytes);
    if arguments.work != Workload::Set {
        fill(&clients[0], &keys, &values, arguments.work).await?;
    }
    let load = Load {
        callers: arguments.callers as usize,
        rate: arguments.rate,
        warm_up: arguments.duration / 10,
        duration: arguments.duration,
        processes: arguments.processes.clone(),
    };
    let done = Done::default();
    let forwarded = Arc::new(AtomicU64::new(0));
    let caller = |n: usize| Bench {
        client: clients[n % clients.len()].clone(),
        work: arguments.work,
        reads: arguments.reads,
        keys: keys.clone(),
        values: values.clone(),
        random: SmallRng::seed_from_u64(n as u64),
        forwarded: forwarded.clone(),
    };
    let progress = tokio::spawn(show_progress(done.clone(), arguments.duration));
    let measured = load.run(caller, &done).await;
    progress.abort();
    let measured = measured?;
    if let Some(path) = &arguments.hdr {
        write_hdr(&measured, path).map_err(|why| Failure::file(path, why))?;
    }
    print(&measured, forwarded.load(Ordering::Relaxed), output)?;
    match (measured.times.is_empty(), &measured.error) {
        (true, Some(error)) => Err(Failure::Unfinished(error.clone())),
        (false, Some(error)) => {
            print_stderr(&format!(
                "{} calls failed, such as: {error}",
                measured.failed
            ));
            Ok(Outcome::Degraded)
        }
        _ => Ok(Outcome::Ok),
    }
}

impl Keys {
    fn name(&self, n: u64) -> String {
        format!("{}{n:08}", self.prefix)
    }

    fn pick(&self, random: &mut SmallRng) -> String {
        self.name(match &self.skewed {
            // Zipf ranks start at 1.
            Some(skewed) => skewed.sample(random) as u64 - 1,
            None => random.random_range(0..self.count),
        })
    }
}

impl Values {
    fn new(len: usize) -> Self {
        let mut random = SmallRng::seed_from_u64(0);
        let mut bytes = vec![0; RANDOM_BYTES + len];
        for word in bytes.chunks_mut(8) {
            let len = word.len();
            word.copy_from_slice(&random.random::<u64>().to_le_bytes()[..len]);
        }
        Self {
            random_bytes: bytes.into(),
            len,
        }
    }

    fn pick(&self, random: &mut SmallRng) -> Bytes {
        let start: usize = random.random_range(0..RANDOM_BYTES);
        self.random_bytes.slice(start..start + self.len)
    }
}

impl Caller for Bench {
    async fn call(&mut self) -> Result<(), String> {
        let key = self.keys.pick(&mut self.random);
        let writes = match self.work {
            Workload::Set => true,
            Workload::Mixed => self.random.random_range(0..100) >= self.reads,
            _ => false,
        };
        if writes {
            let value = self.values.pick(&mut self.random);
            let set = self.client.set(key, value).await;
            let stored = set.map_err(|error| error.to_string())?;
            if stored.replica.role != Role::Leader {
                self.forwarded.fetch_add(1, Ordering::Relaxed);
            }
            return Ok(());
        }
        let get = self.client.get(&key).consistency(match self.work {
            Workload::Linearizable => Consistency::Linearizable,
            _ => Consistency::Session,
        });
        let found = get.await.map_err(|error| error.to_string())?;
        match found.answer.value {
            Some(_) => Ok(()),
            None => Err(format!("`{key}` has no value")),
        }
    }
}

async fn fill(
    client: &Client,
    keys: &Keys,
    values: &Values,
    work: Workload,
) -> Result<(), Failure> {
    let mut random = SmallRng::seed_from_u64(0);
    let names: Vec<String> = (0..keys.count).map(|n| keys.name(n)).collect();
    for batch in names.chunks(FILL_BATCH) {
        let sets = batch.iter().map(|key| {
            let set = client.set(key, values.pick(&mut random));
            match work {
                Workload::Stale => set.ttl(STALE_TTL).stale_while_revalidate(FOREVER),
                _ => set,
            }
        });
        futures::future::try_join_all(sets.map(IntoFuture::into_future)).await?;
    }
    Ok(())
}

/// Shows a progress bar if stderr is a terminal.
async fn show_progress(done: Done, duration: Duration) {
    const INTERVAL: Duration = Duration::from_millis(200);
    let steps = duration.as_millis() / INTERVAL.as_millis();
    let bar = ProgressBar::new(u64::try_from(steps).unwrap_or(u64::MAX));
    let style = ProgressStyle::with_template("{bar:40} {msg}");
    bar.set_style(style.expect("the template is well formed"));
    loop {
        tokio::time::sleep(INTERVAL).await;
        let calls = done.load(Ordering::Relaxed);
        if calls > 0 {
            bar.inc(1);
            bar.set_message(format!("{} calls", HumanCount(calls)));
        }
    }
}

fn print(measured: &Measured, forwarded: u64, output: &mut Output) -> io::Result<()> {
    let us = |time: Duration| (time.as_secs_f64() * 1e7).round() / 10.0;
    let json = MeasuredJson {
        calls: measured.times.len(),
        failed: measured.failed,
        error: measured.error.clone(),
        seconds: measured.elapsed.as_millis() as f64 / 1e3,
        per_second: measured.per_second().round(),
        p50_us: us(measured.at(0.5)),
        p90_us: us(measured.at(0.9)),
        p99_us: us(measured.at(0.99)),
        p999_us: us(measured.at(0.999)),
        max_us: us(Duration::from_nanos(measured.times.max())),
        cpu_us: measured
            .cpu_per_call()
            .map(|cpu| (cpu.as_secs_f64() * 1e8).round() / 100.0),
        forwarded,
    };
    match output.format {
        OutputFormat::Json | OutputFormat::Jsonl => output.object(&json),
        OutputFormat::Raw => output.line(&json.per_second.to_string()),
        OutputFormat::Table => {
            let time = |us: f64| Some(format!("{:.3} ms", us / 1000.0));
            let count = |count: u64| Some(HumanCount(count).to_string());
            let cpu = json.cpu_us.map(|us| format!("{us} µs"));
            output.fields(&[
                ("calls", count(json.calls)),
                ("failed", count(json.failed).filter(|_| json.failed > 0)),
                ("forwarded", count(forwarded).filter(|_| forwarded > 0)),
                ("per second", count(json.per_second as u64)),
                ("p50", time(json.p50_us)),
                ("p90", time(json.p90_us)),
                ("p99", time(json.p99_us)),
                ("p99.9", time(json.p999_us)),
                ("longest", time(json.max_us)),
                ("server CPU per call", cpu),
            ])
        }
    }
}

/// Writes the latencies in HdrHistogram's percentile format, in milliseconds.
fn write_hdr(measured: &Measured, path: &Path) -> io::Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    writeln!(
        file,
        "{:>12} {:>14} {:>10} {:>14}\n",
        "Value", "Percentile", "TotalCount", "1/(1-Percentile)"
    )?;
    let mut count = 0;
    for step in measured.times.iter_quantiles(5) {
        count += step.count_since_last_iteration();
        let (value, quantile) = (step.value_iterated_to() as f64 / 1e6, step.quantile());
        if quantile < 1.0 {
            writeln!(
                file,
                "{value:12.3} {quantile:2.12} {count:10} {:14.2}",
                1.0 / (1.0 - quantile)
            )?
        } else {
            writeln!(file, "{value:12.3} {quantile:2.12} {count:10}")?
        }
    }
    let (mean, deviation) = (measured.times.mean() / 1e6, measured.times.stdev() / 1e6);
    writeln!(
        file,
        "#[Mean    = {mean:12.3}, StdDeviation   = {deviation:12.3}]"
    )?;
    let max = measured.times.max() as f64 / 1e6;
    writeln!(
        file,
        "#[Max     = {max:12.3}, Total count    = {:12}]",
        measured.times.len()
    )?;
    file.flush()
}

fn size(text: &str) -> Result<usize, String> {
    if let Ok(bytes) = text.parse::<usize>() {
        return Ok(bytes);
    }
    let bytes = parse_size(text).map_err(|error| error.to_string())?;
    usize::try_from(bytes).map_err(|error| error.to_string())
}

fn positive(text: &str) -> Result<f64, String> {
    let number = text
        .parse()
        .ok()
        .filter(|&number: &f64| number > 0.0 && number.is_finite());
    number.ok_or_else(|| "expected a number above 0".to_owned())
}

fn exponent(text: &str) -> Result<f64, String> {
    let number = text
        .parse()
        .ok()
        .filter(|number| (0.0..=10.0).contains(number));
    number.ok_or_else(|| "expected a number from 0 to 10".to_owned())
}
