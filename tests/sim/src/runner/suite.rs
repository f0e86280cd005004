//! Runs many cases in parallel child processes: the fixed set, the replay check and the search.

use std::{
    env,
    ops::{ControlFlow, Range},
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use parking_lot::Mutex;

use super::{
    Case, Report,
    totals::{Coverage, Totals},
};
use crate::{scenarios, workloads};

/// The seeds of the fixed set.
const FIXED_SEEDS: Range<u64> = 0..50;
/// The seeds of the fixed set that run twice.
const REPLAYED_SEEDS: Range<u64> = 0..4;
const IDENTICAL_REPLAYS: &str = "replays.identical";
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

/// Each method returns whether all cases passed.
pub(crate) struct Suite {
    pub(crate) jobs: usize,
    pub(crate) workload: Option<String>,
}

impl Suite {
    pub(crate) fn check(&self) -> bool {
        let scenarios = scenarios::ROUTINE.iter().map(|scenario| Case::Scenario {
            name: scenario.name.into(),
            seed: 0,
        });
        let run = |case: &Case| match case {
            Case::Seed { seed, .. } if REPLAYED_SEEDS.contains(seed) => run_twice(case),
            _ => run_child(case),
        };
        let cases = scenarios.chain(self.cases(FIXED_SEEDS));
        let go_on = |_: &Totals| ControlFlow::Continue(());
        let mut failed_sets = Vec::new();
        let first = self.run_all(cases, run, go_on);
        if !first.conclude(Coverage::Reach) {
            failed_sets.push(self.workload.as_deref().unwrap_or("shared"));
        }
        for solo in workloads::SOLO.iter().filter(|_| self.workload.is_none()) {
            let name = solo.registration.name;
            let workload = Some(name.to_owned());
            let suite = Self { workload, ..*self };
            let seeds = solo.fixed_seeds.clone();
            let mut totals = suite.run_all(suite.cases(seeds), run_child, go_on);
            totals.count_scenarios_of(&first);
            if !totals.conclude(Coverage::Reach) {
                failed_sets.push(name);
            }
        }
        // The counts of later sets bury the failure of an earlier one.
        if failed_sets.is_empty() {
            println!("all sets passed");
        } else {
            println!("FAILED: the sets {}", failed_sets.join(", "));
        }
        failed_sets.is_empty()
    }

    pub(crate) fn replay(&self, seeds: Range<u64>) -> bool {
        let totals = self.run_all(self.cases(seeds), run_twice, |_| ControlFlow::Continue(()));
        let (identical, seeds) = (totals.count(IDENTICAL_REPLAYS), totals.seeds());
        let has_passed = totals.conclude(Coverage::Unjudged);
        println!("{identical} of {seeds} seeds replayed identically");
        has_passed
    }

    pub(crate) fn search(&self, seeds: Range<u64>, duration: Duration, keep_going: bool) -> bool {
        println!("searching from seed {}", seeds.start);
        let started = real_now();
        let mut next_progress = PROGRESS_INTERVAL;
        let after_each = |totals: &Totals| {
            let elapsed = started.elapsed();
            if elapsed >= next_progress {
                next_progress += PROGRESS_INTERVAL;
                println!("after {} s: {}", elapsed.as_secs(), totals.summary());
            }
            if elapsed >= duration || (totals.has_failure() && !keep_going) {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        };
        self.run_all(self.cases(seeds), run_child, after_each)
            .conclude(Coverage::Rates)
    }

    /// Gives each solo workload its share of the time, and the shared workloads the rest.
    pub(crate) fn search_all(&self, from: u64, duration: Duration, keep_going: bool) -> bool {
        let solos = workloads::SOLO
            .iter()
            .map(|solo| (Some(solo.registration.name.to_owned()), solo.search_percent));
        let rest = 100 - solos.clone().map(|(_, percent)| percent).sum::<u32>();
        let mut has_passed = true;
        for (workload, percent) in [(None, rest)].into_iter().chain(solos) {
            if has_passed || keep_going {
                let suite = Self { workload, ..*self };
                let share = duration * percent / 100;
                has_passed &= suite.search(from..u64::MAX, share, keep_going);
            }
        }
        has_passed
    }

    fn cases(&self, seeds: impl Iterator<Item = u64> + Send) -> impl Iterator<Item = Case> + Send {
        seeds.map(|seed| Case::Seed {
            seed,
            workload: self.workload.clone(),
        })
    }

    /// Starts cases in order until `after_each` breaks, and waits for those that have started.
    fn run_all(
        &self,
        cases: impl Iterator<Item = Case> + Send,
        run: impl Fn(&Case) -> Report + Sync,
        after_each: impl FnMut(&Totals) -> ControlFlow<()> + Send,
    ) -> Totals {
        let cases = Mutex::new(Some(cases));
        let results = Mutex::new((Totals::new(self.workload.as_deref()), after_each));
        let next_case = || cases.lock().as_mut()?.next();
        let work = || {
            while let Some(case) = next_case() {
                let report = run(&case);
                let (totals, after_each) = &mut *results.lock();
                report.print_violations(&case);
                totals.add(&case, report);
                if after_each(totals).is_break() {
                    *cases.lock() = None;
                }
            }
        };
        thread::scope(|scope| {
            for _ in 0..self.jobs {
                scope.spawn(work);
            }
        });
        results.into_inner().0
    }
}

fn run_twice(case: &Case) -> Report {
    let (mut first, second) = (run_child(case), run_child(case));
    if first == second && first.simulated_ms > 0 {
        first.counts.insert(IDENTICAL_REPLAYS.into(), 1);
    } else if first != second {
        first.violations.push(format!(
            "two runs differ, with the trace hashes {:016x} and {:016x}; compare their `--trace` output",
            first.hash, second.hash
        ));
    }
    first
}

fn run_child(case: &Case) -> Report {
    try_run_child(case).unwrap_or_else(|error| Report::failure(format!("{error:#}")))
}

/// The child's own watchdog bounds the wait.
fn try_run_child(case: &Case) -> anyhow::Result<Report> {
    let output = Command::new(env::current_exe()?)
        .args(case.arguments())
        .arg("--json")
        .output()
        .context("cannot start the process")?;
    serde_json::from_slice(&output.stdout).with_context(|| {
        let stderr = String::from_utf8_lossy(&output.stderr);
        format!("the process ended with {}: {stderr}", output.status)
    })
}

#[expect(clippy::disallowed_methods, reason = "a search lasts for real time")]
fn real_now() -> Instant {
    Instant::now()
}
