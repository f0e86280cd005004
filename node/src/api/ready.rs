//! Readiness checks for the HTTP probes and the gRPC health service.
//!
//! Reads need only a member that has caught up, not a leader, a quorum or an upstream. Writes also
//! need a leader and enough disk space. If the cluster has a leader, a starting node is not ready
//! until that leader has reached it. A node that hears a leader and cannot catch up is not ready
//! either. Only the replicas that serve here count, so that one lost shard or a move cannot make every
//! node unready.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use holdfast_proto::v1::{
    cache_service_server, cluster_service_server, placement_service_server, txn_service_server,
    upstream_service_server,
};
use holdfast_raft::{Membership, Replica, Replicas, task};
use tonic_health::{
    ServingStatus,
    pb::{HealthCheckRequest, health_check_response, health_server::Health as _},
    server::{HealthReporter, HealthService},
};

/// How often the gRPC health status is updated while the node is not ready.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often it is updated otherwise. A shutdown or a change of membership updates it at once.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The names that the health service reports on: the whole node, and each service.
const SERVICES: [&str; 6] = [
    "",
    cache_service_server::SERVICE_NAME,
    cluster_service_server::SERVICE_NAME,
    placement_service_server::SERVICE_NAME,
    txn_service_server::SERVICE_NAME,
    upstream_service_server::SERVICE_NAME,
];

pub struct Readiness {
    replicas: Arc<Replicas>,
    is_stopping: AtomicBool,
}

/// The result of one readiness check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Check {
    pub name: &'static str,
    /// Why the check failed, or `None` if it passed.
    pub problem: Option<String>,
}

/// The results of all of a probe's checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checks(pub Vec<Check>);

impl Readiness {
    pub(crate) fn new(replicas: Arc<Replicas>) -> Arc<Self> {
        Arc::new(Self {
            replicas,
            is_stopping: AtomicBool::new(false),
        })
    }

    /// Marks the node as permanently not ready.
    pub(crate) fn stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Checks whether the node can serve reads.
    pub fn to_read(&self) -> Checks {
        let stopping = self
            .is_stopping
            .load(Ordering::Relaxed)
            .then(|| "the node is stopping".to_owned());
        let member = match &*self.replicas.membership().borrow() {
            Membership::Member => None,
            Membership::Forming(why) | Membership::Retired(why) | Membership::Failed(why) => {
                Some(why.clone())
            }
        };
        let behind = self.shards_where(Replica::must_catch_up);
        let caught_up =
            (!behind.is_empty()).then(|| format!("not caught up with the leader: {behind}"));
        let replaced =
            self.shards_where(|replica| self.replicas.is_installing_slowly(replica.shard()));
        let installing =
            (!replaced.is_empty()).then(|| format!("a snapshot is being installed: {replaced}"));
        Checks(vec![
            Check::new("running", stopping),
            Check::new("member", member),
            Check::new("caught_up", caught_up),
            Check::new("installing", installing),
            Check::new("reachable", self.replicas.why_awaiting_leader()),
            Check::new("current", self.replicas.why_withdrawn()),
        ])
    }

    /// Checks whether the node can serve reads and writes.
    pub fn to_write(&self) -> Checks {
        let mut checks = self.to_read();
        let without = self.shards_where(|replica| replica.leader().is_none());
        let no_leader = if self.replicas.first().is_none() {
            Some("no shard is open".to_owned())
        } else {
            (!without.is_empty()).then(|| format!("no leader: {without}"))
        };
        let refusing = self.shards_where(Replica::refuses_values);
        let full = (!refusing.is_empty())
            .then(|| format!("values are refused until disk space is freed: {refusing}"));
        checks.0.push(Check::new("leader", no_leader));
        checks.0.push(Check::new("disk", full));
        checks
    }

    /// Keeps the gRPC health status up to date. Never returns.
    pub(crate) async fn report(self: Arc<Self>, health: HealthReporter) {
        let mut membership = self.replicas.membership();
        let mut reported = None;
        loop {
            let is_ready = self.to_read().all_hold();
            if reported.replace(is_ready) != Some(is_ready) {
                tracing::info!(ready = is_ready, "readiness changed");
                set_health(&health, is_ready).await;
            }
            let period = if is_ready {
                READY_POLL_INTERVAL
            } else {
                POLL_INTERVAL
            };
            tokio::select! {
                () = task::until_next(period) => {}
                Ok(()) = membership.changed() => {}
            }
        }
    }

    fn shards_where(&self, holds: impl Fn(&Replica) -> bool) -> String {
        let serving = self.replicas.serving();
        let shards = serving
            .iter()
            .filter(|replica| holds(replica))
            .map(|replica| format!("shard {}", replica.shard()));
        shards.collect::<Vec<_>>().join(", ")
    }
}

/// Sets the health status of every service. Skips unchanged ones, because the reporter would notify
/// watchers even without a change.
pub(crate) async fn set_health(health: &HealthReporter, is_ready: bool) {
    let status = if is_ready {
        ServingStatus::Serving
    } else {
        ServingStatus::NotServing
    };
    let current = HealthService::from_health_reporter(health.clone());
    let serving = health_check_response::ServingStatus::from(status);
    for service in SERVICES {
        let known = current.check(request_for(service)).await;
        if !known.is_ok_and(|known| known.get_ref().status() == serving) {
            health.set_service_status(service, status).await;
        }
    }
}

fn request_for(service: &str) -> tonic::Request<HealthCheckRequest> {
    let service = service.to_owned();
    tonic::Request::new(HealthCheckRequest { service })
}

impl Check {
    fn new(name: &'static str, problem: Option<String>) -> Self {
        Self { name, problem }
    }
}

impl Checks {
    pub fn all_hold(&self) -> bool {
        self.0.iter().all(|check| check.problem.is_none())
    }
}

/// A line per check, as etcd and Kubernetes write them.
impl fmt::Display for Checks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Check { name, problem } in &self.0 {
            match problem {
                None => writeln!(f, "[+]{name} ok")?,
                Some(problem) => writeln!(f, "[-]{name} failed: {problem}")?,
            }
        }
        write!(
            f,
            "{}",
            if self.all_hold() {
                "ready"
            } else {
                "not ready"
            }
        )
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, StreamExt as _};

    use super::*;

    #[tokio::test]
    async fn a_health_watch_is_sent_each_change_once() {
        let health = HealthReporter::new();
        let service = HealthService::from_health_reporter(health.clone());
        let mut watch = service.watch(request_for("")).await.unwrap().into_inner();
        watch.next().await.unwrap().unwrap();
        for (is_ready, is_sent) in [(true, false), (false, true), (false, false), (true, true)] {
            set_health(&health, is_ready).await;
            assert_eq!(watch.next().now_or_never().is_some(), is_sent);
        }
    }

    #[test]
    fn probe_lists_failed_checks_with_reasons() {
        let mut checks = Checks(vec![
            Check::new("running", None),
            Check::new("member", Some("it waits for 2 of 3 nodes".into())),
        ]);
        assert!(!checks.all_hold());
        assert_eq!(
            checks.to_string(),
            "[+]running ok\n[-]member failed: it waits for 2 of 3 nodes\nnot ready"
        );
        checks.0[1].problem = None;
        assert!(checks.all_hold());
        assert_eq!(checks.to_string(), "[+]running ok\n[+]member ok\nready");
    }
}
