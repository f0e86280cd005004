//! The minimums of events and the ceilings of exemptions, and whether a sample of seeds breaks them.

use super::Report;
use crate::{workloads, world::FaultKind};

/// Fewer seeds say too little about their own variance.
pub(super) const SEEDS_MIN: u64 = 100;
/// A sample breaks a bound if it is this many standard errors beyond it. The margin shrinks as the
/// sample grows, and a true rate within the bound exceeds it in about one search of 30,000.
const STANDARD_ERRORS: f64 = 4.0;
/// The least that the counters of the cluster must reach per 10 seeds. Each fault kind needs 1.
const MINIMUMS: &[(&str, u64)] = &[
    ("requests.ok", 2000),
    ("cluster.elections", 30),
    ("cluster.equal_hashes", 1000),
    ("cluster.lost_writes", 1),
    ("cluster.new_voters", 10),
    ("cluster.removals", 1),
    ("cluster.replacements", 1),
    ("cluster.snapshots", 2),
    ("liveness.checks", 50),
    ("liveness.pauses", 10),
    ("placement.cancellations", 1),
    ("placement.deletions", 25),
    ("placement.interrupted_deletions", 1),
    ("placement.moves", 25),
    ("placement.returns", 10),
];
/// The highest percentage of the checks that each reason may exempt. The name before
/// `.exempt` is the counter of all of them.
const CEILINGS: &[(&str, u64)] = &[
    ("shards.exempt.no_quorum", 40),
    ("shards.exempt.no_candidate", 3),
    ("shards.exempt.changing_voters", 3),
    ("shards.exempt.unknown_member", 5),
    ("stored_reads.exempt.not_ready", 35),
    ("stored_reads.exempt.stalled_node", 12),
    ("stored_reads.exempt.not_stored", 8),
    ("routed_reads.exempt.no_holder", 50),
    ("routed_reads.exempt.disturbed_holder", 70),
    ("steady_values.exempt.fault", 92),
    ("steady_values.exempt.new_leader", 15),
    ("steady_values.exempt.wrong_clock", 20),
    ("steady_values.exempt.low_rate", 25),
    ("rare_keys.exempt.delayed_read", 60),
    ("rare_keys.exempt.no_fresh_value", 40),
];

/// A counter's bound, and what the seeds so far have counted.
pub(super) struct Rate {
    pub(super) counter: &'static str,
    pub(super) bound: Bound,
    seeds: u64,
    count: u64,
    /// The seeds that ran the workload of a minimum, or the checks to which a ceiling applies.
    base: u64,
    /// The sums of each seed's distance beyond the bound, and of its square. Events come in bursts, so
    /// the seed is the unit of chance.
    excess: f64,
    excess_squares: f64,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Bound {
    Minimum {
        per_ten_seeds: u64,
        /// Limits those to the seeds that run this workload.
        workload: Option<&'static str>,
    },
    Ceiling {
        percent: u64,
    },
}

/// Returns the rates of a set whose seeds run only one workload, or else those that they choose.
pub(super) fn of_set(only: Option<&str>) -> Vec<Rate> {
    let minimum = |workload, (counter, per_ten_seeds)| {
        let bound = Bound::Minimum {
            per_ten_seeds,
            workload,
        };
        Rate::new(counter, bound)
    };
    let mut rates = Vec::new();
    for workload in workloads::ALL.iter().chain(only.and_then(workloads::solo)) {
        if only.is_none_or(|name| name == workload.name) {
            let each = workload.minimums.iter();
            rates.extend(each.map(|&it| minimum(Some(workload.name), it)));
        }
    }
    // A single workload need not have upstreams, nor write enough to cause snapshots.
    if only.is_none() {
        let faults = FaultKind::ALL.iter().map(|kind| (kind.counter(), 1));
        let each = faults.chain(MINIMUMS.iter().copied());
        rates.extend(each.map(|bound| minimum(None, bound)));
    }
    for &(counter, percent) in CEILINGS.iter().chain(workloads::proxy::CEILINGS) {
        rates.push(Rate::new(counter, Bound::Ceiling { percent }));
    }
    rates
}

/// Returns the counter of all checks to which an exemption applies, or `None` for another counter.
pub(super) fn check_of(counter: &str) -> Option<&str> {
    counter.split_once(".exempt.").map(|(check, _)| check)
}

impl Rate {
    fn new(counter: &'static str, bound: Bound) -> Self {
        Self {
            counter,
            bound,
            seeds: 0,
            count: 0,
            base: 0,
            excess: 0.0,
            excess_squares: 0.0,
        }
    }

    pub(super) fn add(&mut self, seed: &Report) {
        let counted = |name: &str| seed.counts.get(name).copied().unwrap_or(0);
        let count = counted(self.counter);
        let (base, excess) = match self.bound {
            Bound::Minimum {
                per_ten_seeds,
                workload,
            } => {
                let has_run = |name| seed.workloads.iter().any(|ran| ran == name);
                let runs = u64::from(workload.is_none_or(has_run));
                (runs, (per_ten_seeds * runs) as f64 - (10 * count) as f64)
            }
            Bound::Ceiling { percent } => {
                let checks = check_of(self.counter).map_or(0, counted);
                (checks, (100 * count) as f64 - (percent * checks) as f64)
            }
        };
        self.seeds += 1;
        self.count += count;
        self.base += base;
        self.excess += excess;
        self.excess_squares += excess * excess;
    }

    /// Returns the rate in the unit of its bound, if it applied to any seed.
    pub(super) fn measured(&self) -> Option<f64> {
        let scale = match self.bound {
            Bound::Minimum { .. } => 10.0,
            Bound::Ceiling { .. } => 100.0,
        };
        (self.base > 0).then(|| scale * self.count as f64 / self.base as f64)
    }

    pub(super) fn is_judged(&self) -> bool {
        match self.bound {
            Bound::Minimum { .. } => self.base >= SEEDS_MIN,
            Bound::Ceiling { .. } => self.base == 0 || self.seeds >= SEEDS_MIN,
        }
    }

    /// Describes the rate if it is further beyond its bound than chance explains.
    pub(super) fn shortfall(&self) -> Option<String> {
        let counter = self.counter;
        let measured = self.measured()?;
        let variance_of_sum = self.excess_squares - self.excess * self.excess / self.seeds as f64;
        let margin = STANDARD_ERRORS * variance_of_sum.max(0.0).sqrt();
        (self.is_judged() && self.excess > margin).then(|| match self.bound {
            Bound::Minimum { per_ten_seeds, .. } => format!(
                "`{counter}` is {measured:.2} per 10 seeds, below the minimum of {per_ten_seeds}"
            ),
            Bound::Ceiling { percent } => {
                format!("`{counter}` is {measured:.2}%, above the ceiling of {percent}%")
            }
        })
    }
}
