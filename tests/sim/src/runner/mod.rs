//! Runs seeds and scenarios. Each gets a process of its own, so that no static or thread-local
//! state carries over from one to the next.

mod phases;
mod process;
mod rates;
mod suite;
mod totals;

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

pub(crate) use self::{
    process::{Output, run_here},
    suite::Suite,
};

/// Everything that determines a run.
#[derive(Debug, Clone)]
pub(crate) enum Case {
    Seed { seed: u64, workload: Option<String> },
    Scenario { name: String, seed: u64 },
}

/// The outcome of a run.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Report {
    violations: Vec<String>,
    /// Covers the trace and every byte on the network.
    hash: u64,
    simulated_ms: u64,
    workloads: Vec<String>,
    counts: BTreeMap<String, u64>,
}

impl Case {
    fn seed(&self) -> u64 {
        match self {
            Self::Seed { seed, .. } | Self::Scenario { seed, .. } => *seed,
        }
    }

    /// Returns the arguments with which this program runs the case.
    fn arguments(&self) -> Vec<String> {
        match self {
            Self::Seed { seed, workload } => {
                let only = workload.iter().map(|name| format!("--workload={name}"));
                let run = ["run".to_owned(), seed.to_string()];
                run.into_iter().chain(only).collect()
            }
            Self::Scenario { name, seed } => {
                vec!["scenario".into(), name.clone(), format!("--seed={seed}")]
            }
        }
    }
}

/// Formats the command that replays the case.
impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Seed { seed, workload } => {
                write!(f, "make sim SEED={seed}")?;
                let mut only = workload.iter();
                only.try_for_each(|name| write!(f, " ARGS=--workload={name}"))
            }
            Self::Scenario { name, seed } => write!(f, "make sim SCENARIO={name} SEED={seed}"),
        }
    }
}

impl Report {
    fn failure(message: String) -> Self {
        Self {
            violations: vec![message],
            ..Self::default()
        }
    }

    fn has_passed(&self) -> bool {
        self.violations.is_empty()
    }

    fn print_violations(&self, case: &Case) {
        /// Later violations usually follow from the first ones.
        const SHOWN_MAX: usize = 3;
        if !self.has_passed() {
            let shown = &self.violations[..self.violations.len().min(SHOWN_MAX)];
            println!("FAILED: {case}\n  {}", shown.join("\n  "));
        }
    }
}
