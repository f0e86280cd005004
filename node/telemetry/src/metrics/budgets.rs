//! Records which of the proxies' budgets have run out, for `holdfast check` and its alert.

use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
};

use super::{Metrics, Registrar};

/// How long a budget is reported after it has last refused something.
const RECENT_FOR: Duration = Duration::from_secs(60);

/// A budget whose exhaustion degrades a proxy without failing its requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyBudget {
    Bodies,
    Relays,
    /// Calls that no reader waits for.
    Calls,
}

#[derive(Debug)]
pub(super) struct ExhaustedBudgets {
    counts: [Counter; ProxyBudget::ALL.len()],
    /// The monotonic time of each budget's last refusal.
    latest: Mutex<[Option<Duration>; ProxyBudget::ALL.len()]>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct BudgetLabel {
    budget: &'static str,
}

impl ProxyBudget {
    /// In the order of the variants.
    const ALL: [Self; 3] = [Self::Bodies, Self::Relays, Self::Calls];

    pub fn label(self) -> &'static str {
        match self {
            Self::Bodies => "bodies",
            Self::Relays => "relays",
            Self::Calls => "calls",
        }
    }

    /// Describes what happens while the budget is exhausted.
    pub fn effect(self) -> &'static str {
        match self {
            Self::Bodies => "large responses are relayed without being stored",
            Self::Relays => "further downloads are relayed more slowly",
            Self::Calls => {
                "a call to a slow or hung origin is cancelled when its caller leaves, so its response is not stored"
            }
        }
    }
}

impl Metrics {
    /// Records that a budget has refused something at the monotonic time `now`.
    pub fn budget_exhausted(&self, budget: ProxyBudget, now: Duration) {
        self.budgets.counts[budget as usize].inc();
        self.budgets.latest.lock()[budget as usize] = Some(now);
    }

    /// Returns the budgets that have recently refused something.
    pub fn exhausted_budgets(&self, now: Duration) -> impl Iterator<Item = ProxyBudget> {
        let latest = *self.budgets.latest.lock();
        let is_recent = move |budget: &ProxyBudget| {
            latest[*budget as usize].is_some_and(|at| now < at + RECENT_FOR)
        };
        ProxyBudget::ALL.into_iter().filter(is_recent)
    }
}

impl ExhaustedBudgets {
    pub(super) fn register(add: &mut Registrar) -> Self {
        let family: Family<BudgetLabel, Counter> = add.plain(
            "budget_refusals",
            "Times that a budget of the proxies was exhausted",
        );
        let counts = ProxyBudget::ALL.map(|budget| {
            let budget = budget.label();
            family.get_or_create_owned(&BudgetLabel { budget })
        });
        let latest = Mutex::default();
        Self { counts, latest }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_is_exhausted_until_a_minute_after_its_last_refusal() {
        let metrics = Metrics::new();
        let at = Duration::from_secs;
        let exhausted = |seconds| Vec::from_iter(metrics.exhausted_budgets(at(seconds)));
        assert_eq!(exhausted(0), []);
        metrics.budget_exhausted(ProxyBudget::Relays, at(1));
        assert_eq!(exhausted(60), [ProxyBudget::Relays]);
        assert_eq!(exhausted(61), []);
    }
}
