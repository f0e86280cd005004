//! Describes a node's problems by fields, so that no verdict depends on their wording.

use std::fmt::Display;

use super::{Condition, Severity};
use crate::v1::{
    NodeProblem, NodeStatus, ProblemEffect as Effect, ProblemKind as Kind, ProblemSeverity,
};

impl NodeProblem {
    /// Creates a problem whose condition, severity and effect follow from its kind.
    pub fn new(kind: Kind, text: impl Into<String>) -> Self {
        let problem = match class_of(kind) {
            Some((condition, effect)) => Self::classified(condition, effect),
            None => Self {
                severity: ProblemSeverity::Info.into(),
                effect: Effect::Serving.into(),
                ..Self::default()
            },
        };
        Self {
            text: text.into(),
            kind: kind.into(),
            ..problem
        }
    }

    /// Creates a problem that is a case of `condition`. Its text ends with the condition's name.
    pub fn of_condition(condition: Condition, text: impl Display) -> Self {
        let effect = if condition == Condition::ReplicaStuck {
            Effect::NotReady
        } else {
            Effect::Serving
        };
        Self {
            text: condition.report(text),
            ..Self::classified(condition, effect)
        }
    }

    /// Creates the problem of a running node that refuses peer traffic, because its file system is
    /// full or else its disk hangs.
    pub fn suspension(is_disk_full: bool) -> Self {
        let problem = if is_disk_full {
            let text = "its disk is full, and it refuses peer traffic until space is freed";
            Self::new(Kind::DiskFull, text)
        } else {
            let text = "its disk hangs, so it does not respond to its peers";
            Self::new(Kind::DiskSlow, text)
        };
        Self {
            effect: Effect::NotVoting.into(),
            ..problem
        }
    }

    /// Returns whether this is a [`Self::suspension`].
    pub fn is_suspension(&self) -> bool {
        matches!(self.kind(), Kind::DiskFull | Kind::DiskSlow) && self.effect() == Effect::NotVoting
    }

    /// Names the upstream, policy, voter or shards that the problem concerns.
    #[must_use]
    pub fn about(self, subject: impl Into<String>) -> Self {
        Self {
            subject: subject.into(),
            ..self
        }
    }

    fn classified(condition: Condition, effect: Effect) -> Self {
        let severity = match condition.severity() {
            Severity::Ok => ProblemSeverity::Info,
            Severity::Warning => ProblemSeverity::Warning,
            Severity::Critical => ProblemSeverity::Critical,
        };
        Self {
            condition: condition.name().to_owned(),
            severity: severity.into(),
            effect: effect.into(),
            ..Self::default()
        }
    }

    /// Returns the condition. One that only a later release knows counts as `NodeDown`.
    pub(super) fn known_condition(&self) -> Condition {
        Condition::named(&self.condition).unwrap_or(Condition::NodeDown)
    }

    pub(super) fn finding_severity(&self) -> Severity {
        match self.severity() {
            ProblemSeverity::Info => Severity::Ok,
            ProblemSeverity::Warning => Severity::Warning,
            ProblemSeverity::Critical => Severity::Critical,
            ProblemSeverity::Unspecified => self.known_condition().severity(),
        }
    }

    /// Returns the text without the condition's name.
    pub(super) fn description(&self) -> &str {
        let name = format!(" [{}]", self.condition);
        self.text.strip_suffix(&name).unwrap_or(&self.text)
    }

    /// Returns whether every node has this problem until it has copied the cluster's data.
    pub(super) fn is_part_of_joining(&self) -> bool {
        let condition = self.known_condition();
        matches!(
            condition,
            Condition::ReplicaStuck | Condition::ReplicationLag
        ) || self.kind() == Kind::CatchingUp
    }
}

impl NodeStatus {
    /// Lists a problem in both `problems` and `problem_details`.
    pub fn add_problem(&mut self, problem: NodeProblem) {
        self.problems.push(problem.text.clone());
        self.problem_details.push(problem);
    }

    pub fn has_problem(&self, kind: Kind) -> bool {
        let mut problems = self.problem_details.iter();
        problems.any(|problem| problem.kind() == kind)
    }
}

/// Returns `None` for a kind that needs no action.
fn class_of(kind: Kind) -> Option<(Condition, Effect)> {
    Some(match kind {
        Kind::Unspecified => (Condition::NodeDown, Effect::Serving),
        Kind::Unreachable => (Condition::NodeDown, Effect::NotVoting),
        Kind::UnreachableFromLeader => (Condition::ReplicationLag, Effect::NotReady),
        Kind::Removed => (Condition::NodeDown, Effect::NotVoting),
        Kind::Copy => (Condition::NodeDown, Effect::NotVoting),
        Kind::Superseded => (Condition::NodeDown, Effect::NotVoting),
        Kind::RivalSuccessor => (Condition::RivalSuccessor, Effect::Serving),
        Kind::PredecessorRunning => (Condition::NodeDown, Effect::Serving),
        Kind::Failover => (Condition::FailoverActive, Effect::Serving),
        Kind::DiskFull => (Condition::DiskFull, Effect::Serving),
        Kind::DiskSlow => (Condition::SlowSync, Effect::Serving),
        Kind::LostLog => (Condition::NodeDown, Effect::NotVoting),
        Kind::Diverged => (Condition::StateDiverged, Effect::NotReady),
        Kind::StatesSplit => (Condition::StateDiverged, Effect::Serving),
        Kind::CatchingUp => (Condition::NodeDown, Effect::NotReady),
        Kind::StateDiscarded => (Condition::NodeDown, Effect::NotReady),
        Kind::Behind => (Condition::ReplicationLag, Effect::Serving),
        Kind::NotReceiving => (Condition::ReplicationLag, Effect::Serving),
        Kind::NotApplying => (Condition::ReplicationLag, Effect::Serving),
        Kind::Joining | Kind::InMemory => return None,
    })
}
