//! Runs one case in this process. A panic anywhere, or a simulation that stops advancing, fails it.

use std::{
    fmt,
    io::{self, IsTerminal as _},
    panic,
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::Duration,
};

use parking_lot::Mutex;
use tracing_subscriber::{
    filter::Targets, fmt::format::Writer, layer::SubscriberExt as _, util::SubscriberInitExt as _,
};

use super::{Case, Report, phases};
use crate::{
    machine::{Scheduler, determinism},
    world::{Journal, World, node_name},
};

/// The real time that one simulated millisecond may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// The simulated milliseconds so far.
static STEPS: AtomicU64 = AtomicU64::new(0);
/// Nodes catch the panics of their tasks, so only a panic hook sees them all.
static PANICS: Mutex<Vec<String>> = Mutex::new(Vec::new());

#[derive(clap::Args)]
pub(crate) struct Output {
    /// Prints every fault and every operation.
    #[arg(long)]
    trace: bool,
    /// Prints the nodes' logs. Takes a filter such as `info,holdfast_raft=debug`.
    #[arg(long, value_name = "FILTER", num_args = 0..=1)]
    #[arg(default_missing_value = "info,openraft=error")]
    log: Option<Targets>,
    /// Prints the report as JSON.
    #[arg(long)]
    json: bool,
}

/// Runs a case, prints its report, and returns whether it passed.
pub(crate) fn run_here(case: Case, output: Output) -> bool {
    let Output { trace, log, json } = output;
    if let Some(filter) = log {
        print_logs(filter);
    }
    record_panics();
    let watched = case.clone();
    thread::spawn(move || {
        print_report(&watched, &wait_for_hang(), json);
        std::process::exit(1);
    });
    let simulated = case.clone();
    let report = determinism::run(case.seed(), move || simulate(&simulated, trace));
    let mut report = report.unwrap_or_else(|error| Report::failure(format!("{error:#}")));
    report.violations.splice(0..0, PANICS.lock().drain(..));
    print_report(&case, &report, json);
    report.has_passed()
}

fn simulate(case: &Case, prints_trace: bool) -> Report {
    let world = World::new(case.seed());
    world.print_trace(prints_trace);
    let (main, workloads) = phases::prepare(case, world);
    let mut scheduler = Scheduler::new(case.seed(), main);
    while !scheduler.have_clients_ended() && !world.has_violation() && PANICS.lock().is_empty() {
        scheduler.step();
        world.run_commands(&mut scheduler);
        world.sample_replicas();
        world.sample_placement();
        STEPS.fetch_add(1, Ordering::Relaxed);
    }
    // The process is about to exit, and hosts may have been interrupted by a panic.
    std::mem::forget(scheduler);
    world.trace(format_args!(
        "network digest {:x}",
        world.network().digest()
    ));
    let Journal {
        hash,
        counts,
        violations,
    } = world.take_journal();
    let counts = counts.into_iter();
    Report {
        violations,
        hash,
        simulated_ms: STEPS.load(Ordering::Relaxed),
        workloads,
        counts: counts.map(|(name, count)| (name.into(), count)).collect(),
    }
}

fn print_report(case: &Case, report: &Report, as_json: bool) {
    if as_json {
        let json = serde_json::to_string(report).expect("a report has only string keys");
        println!("{json}");
        return;
    }
    for (name, count) in &report.counts {
        println!("{count:>12}  {name}");
    }
    let seconds = report.simulated_ms as f64 / 1000.0;
    println!(
        "{seconds:.1} simulated seconds, trace hash {:016x}",
        report.hash
    );
    report.print_violations(case);
}

fn record_panics() {
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        let seconds = STEPS.load(Ordering::Relaxed) as f64 / 1000.0;
        PANICS.lock().push(format!("at {seconds:.3} s: {panic}"));
        print(panic);
    }));
}

/// Returns only if simulated time stops, as it does in a deadlock or a busy loop.
fn wait_for_hang() -> Report {
    loop {
        let steps = STEPS.load(Ordering::Relaxed);
        thread::sleep(STEP_TIMEOUT);
        if STEPS.load(Ordering::Relaxed) == steps {
            let seconds = steps as f64 / 1000.0;
            return Report::failure(format!(
                "at {seconds:.3} s: simulated time has not advanced for {STEP_TIMEOUT:?}"
            ));
        }
    }
}

fn print_logs(filter: Targets) {
    let timer: fn(&mut Writer<'_>) -> fmt::Result = |writer| {
        let node = World.current_node().map(node_name).unwrap_or_default();
        write!(writer, "{:8.3} {node}", World.time().as_secs_f64())
    };
    let layer = tracing_subscriber::fmt::layer()
        .with_timer(timer)
        .with_ansi(io::stdout().is_terminal());
    tracing_subscriber::registry()
        .with(layer)
        .with(filter)
        .init();
}
