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
};

use holdfast_raft::{Membership, Replica, Replicas};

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
    pub fn new(replicas: Arc<Replicas>) -> Arc<Self> {
        Arc::new(Self {
            replicas,
            is_stopping: AtomicBool::new(false),
        })
    }

    /// Marks the node as permanently not ready.
    pub fn stop(&self) {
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

    fn shards_where(&self, holds: impl Fn(&Replica) -> bool) -> String {
        let serving = self.replicas.serving();
        let shards = serving
            .iter()
            .filter(|replica| holds(replica))
            .map(|replica| format!("shard {}", replica.shard()));
        shards.collect::<Vec<_>>().join(", ")
    }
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
    use super::*;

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
