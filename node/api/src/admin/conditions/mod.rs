//! Detects the conditions that only this node can see, for the cluster status and so for `holdfast
//! check` and the web page. The thresholds are those of the alert rules. None of these conditions
//! makes the node unhealthy; replication reports those that do.

mod outages;
mod trends;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use holdfast_proto::{
    v1::NodeProblem,
    verdict::{self, Condition},
};
use holdfast_raft::task;
use holdfast_telemetry::methods::KINDS;
use parking_lot::Mutex;

use self::{outages::VoterOutages, trends::Trends};
use super::AdminState;

const SAMPLE_EVERY: Duration = Duration::from_secs(10);
/// A sample of the voters calls every member.
const SAMPLE_VOTERS_EVERY: Duration = Duration::from_secs(60);
/// The samples in 15 minutes.
const LEADER_CHANGE_SAMPLES: usize = 90;
const LEADER_CHANGES_MAX: u64 = 6;
const RUNWAY_MIN: Duration = Duration::from_secs(3600);
const REFRESH_LATE_MS: u64 = 30_000;
const NEARLY_FULL_PERMILLE: std::ops::Range<u32> = 901..1000;
const DAY_SECONDS: u64 = 86_400;

type Problems = Vec<NodeProblem>;

pub struct ConditionMonitor {
    node: Arc<AdminState>,
    history: Mutex<History>,
}

#[derive(Default)]
struct History {
    trends: Trends,
    outages: VoterOutages,
    requests_shed: u64,
    /// Each shard's count at each recent sample, the oldest first.
    leader_changes: VecDeque<Vec<u64>>,
}

impl ConditionMonitor {
    /// Creates a monitor. The node's status includes its problems for as long as it exists.
    pub fn attach(node: Arc<AdminState>) -> Arc<Self> {
        let history = Mutex::default();
        let monitor = Arc::new(Self { node, history });
        let weak = Arc::downgrade(&monitor);
        monitor.node.replicas.report_problems(move || {
            let monitor = weak.upgrade();
            monitor.map_or_else(Vec::new, |monitor| monitor.problems())
        });
        monitor
    }

    /// Samples the conditions that need a history, the proxies' responses and the upstreams' usage.
    /// Never returns.
    pub async fn run(self: Arc<Self>) {
        loop {
            task::until_next(SAMPLE_EVERY).await;
            self.sample();
            let now = self.node.replicas.clock().monotonic();
            self.node.metrics.sample_proxies(now);
            self.node.metrics.sample_upstreams(now);
        }
    }

    /// Samples which voters are missing, and the placement's metrics. Never returns.
    pub async fn watch_voters(self: Arc<Self>) {
        let replicas = &self.node.replicas;
        loop {
            task::until_next(SAMPLE_VOTERS_EVERY).await;
            let status = Box::pin(replicas.status()).await;
            self.node.metrics.sample_placement(&status);
            let mut missing = Vec::new();
            for shard in &status.per_shard {
                missing.extend(verdict::needed_voters(&status, shard));
            }
            let now = replicas.clock().monotonic();
            self.history.lock().outages.sample(missing, now);
        }
    }

    /// Returns the present problems. Reads only memory.
    fn problems(&self) -> Problems {
        let mut problems: Problems = self.history.lock().trends.problems().collect();
        self.check_upstreams(&mut problems);
        self.check_shards(&mut problems);
        self.check_routes(&mut problems);
        self.check_certificates(&mut problems);
        let rules = self.node.refresher.context().current_rules();
        let first = self.node.replicas.replica(0);
        for (class, policy) in rules.policies().enumerate() {
            if first.as_ref().is_some_and(|it| it.quota_refuses(class)) {
                let pattern = policy.pattern.as_str();
                let text = format!("policy {pattern}: writes are refused at its max_bytes");
                problems.push(
                    NodeProblem::of_condition(Condition::PolicyQuotaFull, text).about(pattern),
                );
            }
        }
        let now = self.node.replicas.clock().monotonic();
        for (reason, why) in self.node.metrics.recently_unstorable(now) {
            let text = format!("results of get-or-load calls cannot be stored: {why}");
            problems
                .push(NodeProblem::of_condition(Condition::ResultsUnstorable, text).about(reason));
        }
        for budget in self.node.metrics.exhausted_budgets(now) {
            let (label, effect) = (budget.label(), budget.effect());
            let text = format!("its budget for {label} is exhausted: {effect}");
            problems.push(NodeProblem::of_condition(Condition::BudgetExhausted, text).about(label));
        }
        if self.node.metrics.is_reload_rejected() {
            let text = "it rejected its last reload, and keeps its previous configuration";
            problems.push(NodeProblem::of_condition(
                Condition::ConfigReloadFailed,
                text,
            ));
        }
        problems.extend(self.history.lock().outages.problems());
        problems
    }

    fn check_upstreams(&self, problems: &mut Problems) {
        let node = &self.node.replicas.options().name;
        for health in self.node.refresher.stats().health() {
            let mut add = |condition: Condition, text: String| {
                let text = format!("upstream {}: {text}", health.name);
                problems.push(NodeProblem::of_condition(condition, text).about(&*health.name));
            };
            if let Some(left) = health.runway.filter(|&left| left < RUNWAY_MIN) {
                let text = match left.as_secs() {
                    0 => "its stale values are running out".to_owned(),
                    seconds => format!("its stale values start to run out in {}", span(seconds)),
                };
                add(Condition::UpstreamRunwayEnds, text);
            }
            if let Some(pattern) = &health.unprotected_policy {
                let text = format!("its no-store cancels the stale_if_error of policy {pattern}");
                add(Condition::UpstreamForbidsStoring, text);
            }
            if let Some(cause) = &health.notification_problem {
                let text = format!("change notifications cannot reach {node}: {cause}");
                add(Condition::NotificationsLost, text);
            }
        }
    }

    /// Reports each condition for the worst shard only.
    fn check_shards(&self, problems: &mut Problems) {
        let node = &self.node;
        let replicas = node.replicas.serving();
        if replicas
            .iter()
            .any(|replica| replica.leads().is_some() && replica.clock_is_skewed())
        {
            let text = "its clock differs from the other voters'";
            problems.push(NodeProblem::of_condition(Condition::ClockSkewed, text));
        }
        let backlogs =
            (0..node.replicas.shards()).filter_map(|it| node.refresher.scheduler().backlog(it));
        let behind_ms = backlogs.map(|backlog| backlog.behind_ms).max();
        if let Some(ms) = behind_ms.filter(|&ms| ms > REFRESH_LATE_MS) {
            let text = format!("it starts refreshes {} late", span(ms / 1000));
            problems.push(NodeProblem::of_condition(Condition::RefreshLate, text));
        }
        let oldest = self.history.lock().leader_changes.front().cloned();
        // A node counts from 0, also in the samples from before it had any shard.
        let oldest = oldest.into_iter().flatten().chain(std::iter::repeat(0));
        let changes = self.leader_changes().into_iter().zip(oldest);
        let most = changes.map(|(now, then)| now.saturating_sub(then)).max();
        if let Some(count) = most.filter(|&count| count > LEADER_CHANGES_MAX) {
            let text = format!("it saw {count} leader changes in a shard within 15 minutes");
            problems.push(NodeProblem::of_condition(Condition::LeaderChanges, text));
        }
    }

    fn check_routes(&self, problems: &mut Problems) {
        let replicas = &self.node.replicas;
        let unreachable = replicas.routes().iter().filter(|it| !it.is_reachable());
        let numbers: Vec<String> = unreachable.map(|it| it.shard().to_string()).collect();
        // A node that is starting has yet to find the holders.
        if numbers.is_empty() || !self.node.readiness.to_read().all_hold() {
            return;
        }
        let listed = numbers.join(", ");
        let subject = match numbers.len() {
            1 => format!("shard {listed} is"),
            _ => format!("shards {listed} are"),
        };
        let node = &replicas.options().name;
        let text = format!("{subject} unreachable: {node} reaches no holder");
        problems.push(NodeProblem::of_condition(Condition::ShardUnreachable, text).about(listed));
    }

    fn check_certificates(&self, problems: &mut Problems) {
        let listeners = &self.node.listeners;
        let now = self.node.replicas.clock().wall_ms() / 1000;
        // The Redis listener uses the client listener's certificate.
        for connections in [&listeners.client, &listeners.peer, &listeners.admin] {
            let Some((expires_at, lifetime)) = connections.certificate_expiry() else {
                continue;
            };
            let left = u64::try_from(expires_at).map_or(0, |at| at.saturating_sub(now));
            let Some(condition) = certificate_condition(left, lifetime) else {
                continue;
            };
            let listener = connections.listener();
            let text = match left {
                0 => format!("its {listener} certificate has expired"),
                _ => format!("its {listener} certificate expires in {}", span(left)),
            };
            problems.push(NodeProblem::of_condition(condition, text));
        }
    }

    fn sample(&self) {
        let (metrics, load) = (&self.node.metrics, self.node.operations.load());
        let pools = KINDS.into_iter().map(|kind| load.pool(kind));
        let pools = pools.chain([load.waiting(), load.request_bytes()]);
        let shed = pools.map(|pool| pool.refused()).sum::<u64>() + load.answers_refused();
        let (nearly_full, changes) = (self.nearly_full_disk(), self.leader_changes());
        let backlogs = self.node.refresher.stats().backlogs();
        // Until it has joined, a node sends clients to the others by failing their requests.
        let replicas = &self.node.replicas;
        let has_joined = replicas.peers().is_some() && !replicas.is_joining();
        let failed_percent_max = if has_joined { 5 } else { 100 };

        let mut history = self.history.lock();
        if history.leader_changes.len() == LEADER_CHANGE_SAMPLES {
            history.leader_changes.pop_front();
        }
        history.leader_changes.push_back(changes);
        let sheds = std::mem::replace(&mut history.requests_shed, shed) < shed;
        let trends = &mut history.trends;
        trends.advance(self.node.replicas.clock().monotonic());
        let overloaded = sheds.then(|| "it is overloaded and rejects requests".to_owned());
        trends.sample(Condition::Overloaded, "", overloaded);
        trends.sample(Condition::DiskNearlyFull, "", nearly_full);
        for (method, tally) in metrics.failed_requests() {
            let what = format!("its {method} requests fail");
            trends.sample_share(Condition::RequestsFailing, tally, failed_percent_max, &what);
        }
        let (old, slow) = (metrics.old_values_served(), metrics.slow_writes());
        let what = "its reads return STALE_ON_ERROR values";
        trends.sample_share(Condition::OldValuesServed, old, 5, what);
        let what = "its writes take over a second";
        trends.sample_share(Condition::SlowWrites, slow, 1, what);
        for backlog in backlogs {
            let (name, waiting) = (&backlog.upstream, backlog.flights_waiting);
            let problem = (waiting > backlog.flights_running)
                .then(|| format!("upstream {name}: {waiting} fetches are queued"));
            trends.sample(Condition::RefreshBacklog, name, problem);
        }
    }

    /// A full cache may stay nearly full, as long as eviction keeps its entries within the capacity.
    fn nearly_full_disk(&self) -> Option<String> {
        let permille = self.node.replicas.peers()?.disk_used_permille();
        if !NEARLY_FULL_PERMILLE.contains(&permille) {
            return None;
        }
        let replicas = self.node.replicas.held();
        let usages = replicas.iter().filter_map(|replica| replica.usage());
        let stored: u64 = usages.map(|usage| usage.total_bytes).sum();
        let capacity = holdfast_eviction::evictor::disk_capacity(&self.node.replicas);
        let percent = permille / 10;
        capacity
            .is_none_or(|capacity| stored > capacity)
            .then(|| format!("it uses {percent}% of its disk and cannot evict enough"))
    }

    fn leader_changes(&self) -> Vec<u64> {
        let shards = 0..self.node.replicas.shards();
        let counts = shards.map(|shard| self.node.metrics.leader_change_count(shard));
        counts.collect()
    }
}

/// Judges a certificate by its remaining and total seconds. A short-lived one is usually renewed with
/// a third of its lifetime left.
fn certificate_condition(left: u64, lifetime: u64) -> Option<Condition> {
    if left < 2 * DAY_SECONDS && left <= lifetime / 8 {
        Some(Condition::CertificateExpiresSoon)
    } else if left < 14 * DAY_SECONDS && left <= lifetime / 4 {
        Some(Condition::CertificateExpires)
    } else {
        None
    }
}

/// Formats a time span, in whole minutes if it has any.
fn span(seconds: u64) -> humantime::FormattedDuration {
    let rounded = if seconds < 60 {
        seconds
    } else {
        seconds - seconds % 60
    };
    humantime::format_duration(Duration::from_secs(rounded))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_lived_certificate_is_reported_only_when_its_renewal_is_late() {
        let of = |hours: u64, days: u64| certificate_condition(hours * 3600, days * DAY_SECONDS);
        let late = Some(Condition::CertificateExpires);
        let soon = Some(Condition::CertificateExpiresSoon);
        assert_eq!([8, 5, 2, 0].map(|it| of(it, 1)), [None, late, soon, soon]);
        assert_eq!(
            [336, 335, 48, 47].map(|it| of(it, 90)),
            [None, late, late, soon]
        );
    }
}
