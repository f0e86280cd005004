//! Tells a lasting problem from a burst, as the `for` clause of an alert does.

use std::{collections::BTreeMap, time::Duration};

use holdfast_proto::{v1::NodeProblem, verdict::Condition};
use holdfast_telemetry::metrics::Tally;

/// A problem is reported once every sample has shown it for this long.
const LASTS: Duration = Duration::from_secs(30);
/// A sample without events decides nothing, but a problem ends after this long with only those.
const QUIET_MAX: Duration = Duration::from_secs(60);

/// The recent samples of each condition and subject, such as a method. Times are monotonic.
#[derive(Default)]
pub(super) struct Trends {
    now: Duration,
    tallies: BTreeMap<(Condition, String), Tally>,
    streaks: BTreeMap<(Condition, String), Streak>,
}

/// Consecutive samples that showed a problem.
struct Streak {
    first_at: Duration,
    last_at: Duration,
    problem: String,
}

impl Trends {
    /// Begins the samples of the instant `now`.
    pub(super) fn advance(&mut self, now: Duration) {
        self.now = now;
        self.streaks
            .retain(|_, streak| now <= streak.last_at + QUIET_MAX);
    }

    /// Records whether a subject has a problem now.
    pub(super) fn sample(&mut self, condition: Condition, subject: &str, problem: Option<String>) {
        let key = (condition, subject.to_owned());
        let before = self.streaks.remove(&key);
        if let Some(problem) = problem {
            let streak = Streak {
                first_at: before.map_or(self.now, |before| before.first_at),
                last_at: self.now,
                problem,
            };
            self.streaks.insert(key, streak);
        }
    }

    /// Records a problem if over `percent_max` of the events since the last sample were bad. `what`
    /// follows their share in its text.
    pub(super) fn sample_share(
        &mut self,
        condition: Condition,
        tally: Tally,
        percent_max: u64,
        what: &str,
    ) {
        let before = self.tallies.insert((condition, what.to_owned()), tally);
        let before = before.unwrap_or_default();
        let all = tally.all.saturating_sub(before.all);
        let bad = tally.bad.saturating_sub(before.bad).min(all);
        if let Some(percent) = (bad * 100).checked_div(all) {
            let problem = (bad * 100 > all * percent_max).then(|| format!("{percent}% of {what}"));
            self.sample(condition, what, problem);
        }
    }

    pub(super) fn problems(&self) -> impl Iterator<Item = NodeProblem> {
        let streaks = self.streaks.iter();
        streaks
            .filter(|(_, streak)| streak.last_at >= streak.first_at + LASTS)
            .map(|(key, streak)| {
                let problem = NodeProblem::of_condition(key.0, &streak.problem);
                // A share concerns this node, and its key only tells it from the others.
                if self.tallies.contains_key(key) {
                    problem
                } else {
                    problem.about(&key.1)
                }
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the problem after samples ten seconds apart, each with `(bad, all)` new events.
    fn after(samples: &[(u64, u64)]) -> Option<String> {
        let (mut trends, mut tally) = (Trends::default(), Tally::default());
        for (bad, all) in samples {
            (tally.bad, tally.all) = (tally.bad + bad, tally.all + all);
            trends.advance(trends.now + Duration::from_secs(10));
            trends.sample_share(Condition::RequestsFailing, tally, 5, "its Gets fail");
        }
        let problems: Vec<_> = trends.problems().collect();
        problems.into_iter().next().map(|problem| {
            let (text, _condition) = problem.text.rsplit_once(" [").unwrap();
            text.to_owned()
        })
    }

    #[test]
    fn problem_must_last_and_ends_with_a_good_sample_or_silence() {
        let (bad, good, none) = ((6, 100), (5, 100), (0, 0));
        let reported = Some("6% of its Gets fail".to_owned());
        assert_eq!(after(&[bad; 3]), None);
        assert_eq!(after(&[bad; 4]), reported);
        assert_eq!(after(&[bad, bad, good, bad, bad]), None);
        assert_eq!(after(&[bad, bad, bad, bad, good]), None);
        assert_eq!(after(&[bad, none, none, none]), None, "one burst");
        assert_eq!(after(&[bad, none, none, bad, none]), reported);
        assert_eq!(after(&[&[bad; 4][..], &[none; 7][..]].concat()), None);
    }
}
