//! Deterministic simulation of a Holdfast cluster. Each module depends only on those below it.
//!
//! | Module | Job |
//! |--|--|
//! | `runner` | Runs seeds and scenarios, one process each, and reports on them |
//! | `scenarios` | Tests with scripted faults |
//! | `workloads` | Clients that check the guarantees under random faults |
//! | `faults` | Network, disk, clock and membership faults, and the nemesis that picks them |
//! | `world` | The cluster, its plan, its history, and the checks that every run shares |
//! | `machine` | The simulated clock, network and disk under a real node |

mod faults;
mod machine;
mod runner;
mod scenarios;
mod workloads;
mod world;

use std::{num::NonZeroUsize, process::ExitCode, time::Duration};

use clap::{Parser, Subcommand, builder::PossibleValuesParser};

use crate::runner::{Case, Output, Suite};

/// Runs Holdfast under simulated faults. A seed determines the whole run.
#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Runs this many processes at a time. Defaults to the number of cores.
    #[arg(long, global = true)]
    jobs: Option<NonZeroUsize>,
    /// Runs only this workload, instead of those that the seed chooses.
    #[arg(long, global = true)]
    #[arg(value_parser = PossibleValuesParser::new(workloads::names()))]
    workload: Option<String>,
}

#[derive(Subcommand)]
enum Command {
    /// Runs one seed.
    Run {
        seed: u64,
        #[command(flatten)]
        output: Output,
    },
    /// Runs one scenario with scripted faults.
    Scenario {
        #[arg(value_parser = PossibleValuesParser::new(scenarios::all().map(|one| one.name)))]
        name: String,
        #[arg(long, default_value_t = 0)]
        seed: u64,
        #[command(flatten)]
        output: Output,
    },
    /// Runs the fixed set of seeds and the routine scenarios, and replays a few seeds.
    Check,
    /// Runs each seed twice, and compares the trace hashes.
    Replay {
        #[arg(long, default_value_t = 0)]
        from: u64,
        #[arg(long, default_value_t = 100)]
        seeds: u64,
    },
    /// Runs consecutive seeds until one fails or a limit is reached, and judges the rates of events.
    Search {
        #[arg(long, default_value_t = 60)]
        minutes: u32,
        /// The first seed. Defaults to a random one.
        #[arg(long)]
        from: Option<u64>,
        /// The most seeds to run. They include a solo workload only if `--workload` names it.
        #[arg(long)]
        seeds: Option<u64>,
        /// Continues after a failure.
        #[arg(long)]
        keep_going: bool,
    },
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let jobs = cli
        .jobs
        .or_else(|| std::thread::available_parallelism().ok());
    let suite = Suite {
        jobs: jobs.map_or(1, NonZeroUsize::get),
        workload: cli.workload.clone(),
    };
    let has_passed = match cli.command {
        Command::Run { seed, output } => {
            let workload = cli.workload;
            runner::run_here(Case::Seed { seed, workload }, output)
        }
        Command::Scenario { name, seed, output } => {
            runner::run_here(Case::Scenario { name, seed }, output)
        }
        Command::Check => suite.check(),
        Command::Replay { from, seeds } => suite.replay(from..from.saturating_add(seeds)),
        Command::Search {
            minutes,
            from,
            seeds,
            keep_going,
        } => {
            let from = from.unwrap_or_else(|| rand::random::<u32>().into());
            let duration = Duration::from_mins(minutes.into());
            if seeds.is_none() && suite.workload.is_none() {
                suite.search_all(from, duration, keep_going)
            } else {
                let seeds = from..from.saturating_add(seeds.unwrap_or(u64::MAX));
                suite.search(seeds, duration, keep_going)
            }
        }
    };
    ExitCode::from(u8::from(!has_passed))
}
