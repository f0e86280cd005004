//! Adds up the reports of many runs, and fails a set of seeds that exercised too little, or
//! exempted too much from its checks.

use std::collections::BTreeMap;

use super::{Case, Report};
use crate::{workloads, world::FaultKind};

/// Smaller sets of seeds vary too much to be held to the minimums.
const SEEDS_MIN: u64 = 40;
/// A share is taken of at least this many, so that a few reads cannot exceed a ceiling by chance.
const SAMPLES_MIN: u64 = 100;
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

#[derive(Default)]
pub(super) struct Totals {
    seeds: u64,
    scenarios: u64,
    simulated_ms: u64,
    /// The number of seeds that ran each workload.
    workloads: BTreeMap<String, u64>,
    /// Covers only seeds, so that scenarios cannot make up for a weak nemesis.
    counts: BTreeMap<String, u64>,
    failures: Vec<Case>,
}

impl Totals {
    pub(super) fn add(&mut self, case: &Case, report: Report) {
        if !report.has_passed() {
            self.failures.push(case.clone());
        }
        self.simulated_ms += report.simulated_ms;
        if matches!(case, Case::Scenario { .. }) {
            self.scenarios += 1;
            return;
        }
        self.seeds += 1;
        for name in report.workloads {
            *self.workloads.entry(name).or_default() += 1;
        }
        for (name, count) in report.counts {
            *self.counts.entry(name).or_default() += count;
        }
    }

    pub(super) fn seeds(&self) -> u64 {
        self.seeds
    }

    pub(super) fn count(&self, name: &str) -> u64 {
        self.counts.get(name).copied().unwrap_or(0)
    }

    pub(super) fn has_failure(&self) -> bool {
        !self.failures.is_empty()
    }

    pub(super) fn summary(&self) -> String {
        format!(
            "{} seeds, {} scenarios, {} simulated seconds, {} failed",
            self.seeds,
            self.scenarios,
            self.simulated_ms / 1000,
            self.failures.len()
        )
    }

    /// Prints the counts and the failures, and returns whether the set passed.
    pub(super) fn conclude(mut self) -> bool {
        for (name, count) in &self.counts {
            println!("{count:>12}  {name}");
        }
        for (name, seeds) in &self.workloads {
            println!("{seeds:>12}  seeds with {name}");
        }
        let is_counted = |(name, _): &&(&str, u64)| self.checks(name) > 0;
        for &(name, ceiling) in ceilings().filter(is_counted) {
            let percent = self.percent(name);
            println!("{percent:>11.2}%  {name} (at most {ceiling}%)");
        }
        println!("{}", self.summary());
        let shortfalls = self.shortfalls();
        for shortfall in &shortfalls {
            println!("FAILED: {shortfall}");
        }
        self.failures.sort_by_key(Case::seed);
        let is_seed = |case: &&Case| matches!(case, Case::Seed { .. });
        if let Some(first) = self.failures.iter().find(is_seed) {
            println!("first failing seed: {}", first.seed());
        }
        for case in &self.failures {
            println!("{case}");
        }
        shortfalls.is_empty() && self.failures.is_empty()
    }

    /// Returns the share of the checks that one reason exempted.
    fn percent(&self, exemption: &str) -> f64 {
        100.0 * self.count(exemption) as f64 / self.checks(exemption).max(SAMPLES_MIN) as f64
    }

    /// Returns the number of the checks to which an exemption applies.
    fn checks(&self, exemption: &str) -> u64 {
        self.count(exemption.split_once('.').unwrap_or_default().0)
    }

    /// Describes each counter that is below its minimum or above its ceiling.
    fn shortfalls(&self) -> Vec<String> {
        let runs = |name: &str| self.workloads.get(name).copied().unwrap_or(0);
        let solo = workloads::SOLO
            .iter()
            .find(|solo| runs(solo.registration.name) > 0);
        if self.seeds < solo.map_or(SEEDS_MIN, |solo| solo.fixed_seeds) {
            return Vec::new();
        }
        let mut minimums = Vec::new();
        let solo = solo.map(|solo| &solo.registration);
        for workload in workloads::ALL.iter().chain(solo) {
            let each = workload.minimums.iter();
            minimums.extend(each.map(|&(name, least)| (name, least * runs(workload.name))));
        }
        // A single workload need not have upstreams, nor write enough to cause snapshots.
        if self.workloads.len() != 1 {
            let faults = FaultKind::ALL.iter().map(|kind| (kind.counter(), 1));
            let each = faults.chain(MINIMUMS.iter().copied());
            minimums.extend(each.map(|(name, least)| (name, least * self.seeds)));
        }
        let shortfall = |(name, tenfold): (&str, u64)| {
            let (count, least) = (self.count(name), tenfold / 10);
            (count < least).then(|| format!("`{name}` is {count}, below the minimum of {least}"))
        };
        let excess = |&(name, ceiling): &(&str, u64)| {
            let percent = self.percent(name);
            (percent > ceiling as f64)
                .then(|| format!("`{name}` is {percent:.2}%, above the ceiling of {ceiling}%"))
        };
        let shortfalls = minimums.into_iter().filter_map(shortfall);
        shortfalls.chain(ceilings().filter_map(excess)).collect()
    }
}

fn ceilings() -> impl Iterator<Item = &'static (&'static str, u64)> {
    CEILINGS.iter().chain(workloads::proxy::CEILINGS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passing_seeds_without_faults_or_requests_fail_the_set() {
        let mut totals = Totals::default();
        for seed in 0..SEEDS_MIN {
            let workload = None;
            totals.add(&Case::Seed { seed, workload }, Report::default());
        }
        let shortfalls = totals.shortfalls().join("\n");
        assert!(shortfalls.contains("`faults.crash` is 0"), "{shortfalls}");
        assert!(shortfalls.contains("`requests.ok` is 0"), "{shortfalls}");
        assert!(!totals.has_failure() && !totals.conclude());
    }

    #[test]
    fn exemption_above_its_ceiling_fails_the_set() {
        let (name, ceiling) = CEILINGS[0];
        let is_reported = |exempt| {
            let totals = Totals {
                seeds: SEEDS_MIN,
                counts: [("shards".into(), 100), (name.into(), exempt)].into(),
                ..Totals::default()
            };
            totals.shortfalls().iter().any(|it| it.contains(name))
        };
        assert!(!is_reported(ceiling) && is_reported(ceiling + 1));
    }
}
