//! Adds up the reports of many runs, and fails a set that exercised too little, or exempted too
//! much from its checks.
//!
//! Any change to the code reshuffles what each seed does, so the fixed set is only a small random
//! sample. It must reach each event once, and a search must reach each at its rate.

use std::collections::BTreeMap;

use super::{
    Case, Report,
    rates::{self, Bound, Rate},
};

/// If fewer seeds reach an event, another sample of seeds may miss it: e^-12 is 6 in a million.
const SEEDS_PER_EVENT_MIN: u64 = 12;

/// What a set must show, besides that each of its cases passes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Coverage {
    /// Nothing more.
    Unjudged,
    /// A seed or a scenario has reached each event, and no check was always exempt.
    Reach,
    /// The seeds keep to each minimum and each ceiling.
    Rates,
}

type Counts = BTreeMap<String, u64>;

pub(super) struct Totals {
    seeds: u64,
    scenarios: u64,
    simulated_ms: u64,
    /// The number of seeds that ran each workload.
    workloads: Counts,
    seed_counts: Counts,
    /// The number of seeds in which each counter was above zero.
    reaching_seeds: Counts,
    /// Kept apart, so that scenarios cannot make up for the rates of a weak nemesis.
    scenario_counts: Counts,
    rates: Vec<Rate>,
    failures: Vec<Case>,
}

impl Totals {
    /// Starts a set whose seeds run only `workload`, or else the workloads that they choose.
    pub(super) fn new(workload: Option<&str>) -> Self {
        Self {
            seeds: 0,
            scenarios: 0,
            simulated_ms: 0,
            workloads: Counts::new(),
            seed_counts: Counts::new(),
            reaching_seeds: Counts::new(),
            scenario_counts: Counts::new(),
            rates: rates::of_set(workload),
            failures: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, case: &Case, report: Report) {
        if !report.has_passed() {
            self.failures.push(case.clone());
        }
        self.simulated_ms += report.simulated_ms;
        if matches!(case, Case::Scenario { .. }) {
            self.scenarios += 1;
            for (name, count) in report.counts {
                *self.scenario_counts.entry(name).or_default() += count;
            }
            return;
        }
        self.seeds += 1;
        for rate in &mut self.rates {
            rate.add(&report);
        }
        for name in report.workloads {
            *self.workloads.entry(name).or_default() += 1;
        }
        for (name, count) in report.counts {
            *self.reaching_seeds.entry(name.clone()).or_default() += u64::from(count > 0);
            *self.seed_counts.entry(name).or_default() += count;
        }
    }

    /// Counts the scenarios of another set toward this one's events. A set without events, which is
    /// a control, has no scenarios that could speak for it.
    pub(super) fn count_scenarios_of(&mut self, other: &Self) {
        if self.events().next().is_some() {
            self.scenario_counts.clone_from(&other.scenario_counts);
        }
    }

    pub(super) fn seeds(&self) -> u64 {
        self.seeds
    }

    /// Returns the sum of a counter over the seeds.
    pub(super) fn count(&self, name: &str) -> u64 {
        count_in(&self.seed_counts, name)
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
    pub(super) fn conclude(&self, coverage: Coverage) -> bool {
        self.print_counts();
        println!("{}", self.summary());
        for note in self.notes(coverage) {
            println!("note: {note}");
        }
        let shortfalls = self.shortfalls(coverage);
        for shortfall in &shortfalls {
            println!("FAILED: {shortfall}");
        }
        let mut failures = Vec::from_iter(&self.failures);
        failures.sort_by_key(|case| case.seed());
        if let Some(first) = failures
            .iter()
            .find(|case| matches!(case, Case::Seed { .. }))
        {
            println!("first failing seed: {}", first.seed());
        }
        for case in &failures {
            println!("{case}");
        }
        shortfalls.is_empty() && failures.is_empty()
    }

    fn print_counts(&self) {
        println!("{:>12}{:>8}{:>14}", "count", "seeds", "in scenarios");
        for (name, count) in &self.seed_counts {
            let seeds = count_in(&self.reaching_seeds, name);
            let scripted = count_in(&self.scenario_counts, name);
            println!("{count:>12}{seeds:>8}{scripted:>14}  {name}");
        }
        for (name, seeds) in &self.workloads {
            println!("{seeds:>12}  seeds with {name}");
        }
        for rate in &self.rates {
            if let Bound::Ceiling { percent: ceiling } = rate.bound
                && let Some(percent) = rate.measured()
            {
                println!("{percent:>11.2}%  {} (ceiling: {ceiling}%)", rate.counter);
            }
        }
    }

    /// Describes what the verdict cannot vouch for.
    fn notes(&self, coverage: Coverage) -> Vec<String> {
        match coverage {
            Coverage::Unjudged => Vec::new(),
            Coverage::Reach => {
                let note = |event: &str| {
                    let seeds = count_in(&self.reaching_seeds, event);
                    let is_scripted = count_in(&self.scenario_counts, event) > 0;
                    (!is_scripted && (1..SEEDS_PER_EVENT_MIN).contains(&seeds)).then(|| {
                        format!("only {seeds} seeds reach `{event}`; add a scenario that does")
                    })
                };
                self.events().filter_map(note).collect()
            }
            Coverage::Rates => {
                let unjudged = self.rates.iter().filter(|rate| !rate.is_judged()).count();
                let note = || format!("{unjudged} rates had too few seeds to be judged");
                Vec::from_iter((unjudged > 0).then(note))
            }
        }
    }

    fn shortfalls(&self, coverage: Coverage) -> Vec<String> {
        match coverage {
            Coverage::Unjudged => Vec::new(),
            Coverage::Reach => self.missed_events().chain(self.vacuous_checks()).collect(),
            Coverage::Rates => self.rates.iter().filter_map(Rate::shortfall).collect(),
        }
    }

    /// Returns the counters that have a minimum.
    fn events(&self) -> impl Iterator<Item = &'static str> {
        let has_minimum = |rate: &&Rate| matches!(rate.bound, Bound::Minimum { .. });
        self.rates
            .iter()
            .filter(has_minimum)
            .map(|rate| rate.counter)
    }

    fn missed_events(&self) -> impl Iterator<Item = String> {
        let missed = self.events().filter(|event| self.count_in_all(event) == 0);
        missed.map(|event| format!("no seed and no scenario reached `{event}`"))
    }

    /// Describes each check whose exemptions add up to all its cases.
    fn vacuous_checks(&self) -> impl Iterator<Item = String> {
        let mut exempt = BTreeMap::<&str, u64>::new();
        for (name, count) in self.seed_counts.iter().chain(&self.scenario_counts) {
            if let Some(check) = rates::check_of(name) {
                *exempt.entry(check).or_default() += count;
            }
        }
        // A check without a ceiling has no counter of all its cases. Its minimums cover it.
        let has_ceiling = |check: &str| {
            let mut counters = self.rates.iter().map(|rate| rate.counter);
            counters.any(|counter| rates::check_of(counter) == Some(check))
        };
        exempt.retain(|check, exempt| {
            has_ceiling(check) && self.count(check) > 0 && *exempt >= self.count_in_all(check)
        });
        let describe = |(check, exempt)| format!("all {exempt} cases of `{check}` were exempt");
        exempt.into_iter().map(describe)
    }

    fn count_in_all(&self, name: &str) -> u64 {
        self.count(name) + count_in(&self.scenario_counts, name)
    }
}

fn count_in(counts: &Counts, name: &str) -> u64 {
    counts.get(name).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{runner::rates::SEEDS_MIN, workloads};

    const REMOVALS: &str = "cluster.removals";
    const NO_QUORUM: &str = "shards.exempt.no_quorum";

    /// Returns a report with plenty of every event, except as `changes` says.
    fn report(changes: &[(&str, u64)]) -> Report {
        let totals = Totals::new(None);
        let plenty = totals.events().map(|event| (event, 10_000));
        let counts = plenty.chain(changes.iter().copied());
        let mut report = Report::default();
        for (name, count) in counts {
            report.counts.insert(name.to_owned(), count);
        }
        report.workloads = workloads::ALL
            .iter()
            .map(|workload| workload.name.into())
            .collect();
        report
    }

    fn seeds(count: u64, report_of: impl Fn(u64) -> Report) -> Totals {
        let mut totals = Totals::new(None);
        for seed in 0..count {
            let workload = None;
            totals.add(&Case::Seed { seed, workload }, report_of(seed));
        }
        totals
    }

    fn add_scenario(totals: &mut Totals, counts: &[(&str, u64)]) {
        let counts = counts.iter().map(|&(name, count)| (name.to_owned(), count));
        let report = Report {
            counts: counts.collect(),
            ..Report::default()
        };
        let name = "scripted".to_owned();
        totals.add(&Case::Scenario { name, seed: 0 }, report);
    }

    fn removal_in_one_of(period: u64) -> impl Fn(u64) -> Report {
        move |seed| report(&[(REMOVALS, u64::from(seed % period == 0))])
    }

    #[track_caller]
    fn assert_only_shortfall(totals: &Totals, coverage: Coverage, text: &str) {
        let shortfalls = totals.shortfalls(coverage);
        assert!(
            matches!(&shortfalls[..], [only] if only.contains(text)),
            "{shortfalls:?}"
        );
        assert!(!totals.conclude(coverage));
    }

    #[test]
    fn passing_seeds_without_faults_or_requests_fail_both_verdicts() {
        let totals = seeds(SEEDS_MIN, |_| Report::default());
        for coverage in [Coverage::Reach, Coverage::Rates] {
            let shortfalls = totals.shortfalls(coverage).join("\n");
            assert!(shortfalls.contains("`faults.crash`"), "{shortfalls}");
            assert!(shortfalls.contains("`requests.ok`"), "{shortfalls}");
            assert!(!totals.has_failure() && !totals.conclude(coverage));
        }
        assert!(totals.conclude(Coverage::Unjudged));
    }

    #[test]
    fn fixed_set_needs_one_occurrence_from_a_seed_or_a_scenario() {
        let once = seeds(50, removal_in_one_of(50));
        assert!(once.conclude(Coverage::Reach));
        assert!(once.notes(Coverage::Reach)[0].contains(REMOVALS));

        let mut never = seeds(50, |_| report(&[(REMOVALS, 0)]));
        assert_only_shortfall(&never, Coverage::Reach, REMOVALS);
        add_scenario(&mut never, &[(REMOVALS, 1)]);
        assert!(never.conclude(Coverage::Reach) && never.notes(Coverage::Reach).is_empty());
    }

    #[test]
    fn fixed_set_needs_the_events_of_a_workload_that_no_seed_chose() {
        let totals = seeds(50, |_| Report {
            workloads: Vec::new(),
            ..report(&[("leases.won", 0)])
        });
        assert_only_shortfall(&totals, Coverage::Reach, "leases.won");
    }

    #[test]
    fn fixed_set_ignores_ceilings_but_fails_a_vacuous_check() {
        let exempting = |no_quorum| {
            let other = ("shards.exempt.no_candidate", 10);
            seeds(50, |_| {
                report(&[("shards", 100), (NO_QUORUM, no_quorum), other])
            })
        };
        assert!(exempting(89).conclude(Coverage::Reach));
        let mut vacuous = exempting(90);
        assert_only_shortfall(&vacuous, Coverage::Reach, "cases of `shards` were exempt");
        add_scenario(&mut vacuous, &[("shards", 1)]);
        assert!(vacuous.conclude(Coverage::Reach));
    }

    #[test]
    fn scenarios_count_for_a_solo_workload_but_not_for_a_control() {
        let mut shared = Totals::new(None);
        add_scenario(&mut shared, &[("proxy_waits.checked", 1)]);
        for (workload, count) in [("proxy", 1), ("proxy-control", 0)] {
            let mut solo = Totals::new(Some(workload));
            solo.count_scenarios_of(&shared);
            assert_eq!(solo.count_in_all("proxy_waits.checked"), count);
        }
    }

    #[test]
    fn search_fails_a_low_rate_whatever_the_scenarios_count() {
        assert!(seeds(2_000, removal_in_one_of(10)).conclude(Coverage::Rates));
        let mut totals = seeds(2_000, removal_in_one_of(14));
        add_scenario(&mut totals, &[(REMOVALS, 1_000)]);
        assert_only_shortfall(&totals, Coverage::Rates, REMOVALS);
    }

    #[test]
    fn search_does_not_fail_for_what_chance_explains() {
        assert!(seeds(200, removal_in_one_of(14)).conclude(Coverage::Rates));
        let too_few = seeds(SEEDS_MIN - 1, |_| Report::default());
        assert!(too_few.conclude(Coverage::Rates));
        assert!(too_few.notes(Coverage::Rates)[0].contains("too few seeds"));
    }

    #[test]
    fn search_fails_an_exemption_above_its_ceiling() {
        let exempting = |count| {
            seeds(SEEDS_MIN, |_| {
                report(&[("shards", 100), (NO_QUORUM, count)])
            })
        };
        assert!(exempting(40).conclude(Coverage::Rates));
        assert_only_shortfall(&exempting(41), Coverage::Rates, NO_QUORUM);
    }
}
