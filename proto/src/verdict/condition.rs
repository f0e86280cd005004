//! The table of conditions. Each has one severity and one Prometheus alert, and every finding
//! belongs to one. A test compares the table with the alert rules and the manual.

use std::fmt::Display;

use super::Severity;

macro_rules! conditions {
    ($($name:ident: $severity:ident,)*) => {
        /// Something that needs an operator's attention. Its alert is its name after `Holdfast`.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum Condition {
            $($name,)*
        }

        impl Condition {
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)*
                }
            }

            pub fn severity(self) -> Severity {
                match self {
                    $(Self::$name => Severity::$severity,)*
                }
            }
        }
    };
}

conditions! {
    NoLeader: Critical,
    QuorumAtRisk: Critical,
    StateDiverged: Critical,
    RivalSuccessor: Critical,
    RequestsFailing: Critical,
    DiskFull: Critical,
    UpstreamRunwayEnds: Critical,
    CertificateExpiresSoon: Critical,
    NodeDown: Warning,
    VotersMissing: Warning,
    FailoverActive: Warning,
    LeaderChanges: Warning,
    ReplicaStuck: Warning,
    ReplicationLag: Warning,
    ClockSkewed: Warning,
    Overloaded: Warning,
    SlowWrites: Warning,
    SlowSync: Warning,
    DiskNearlyFull: Warning,
    LearnerDiskFull: Warning,
    PolicyQuotaFull: Warning,
    UpstreamFailing: Warning,
    UpstreamPaused: Warning,
    UpstreamForbidsStoring: Warning,
    NotificationsLost: Warning,
    OldValuesServed: Warning,
    RefreshBacklog: Warning,
    RefreshLate: Warning,
    CertificateExpires: Warning,
    ConfigReloadFailed: Warning,
    PoliciesDiffer: Warning,
    ShardUnreachable: Critical,
    MoveBlocked: Warning,
    ForeignCluster: Warning,
    ResultsUnstorable: Warning,
    BudgetExhausted: Warning,
}

impl Condition {
    /// Returns the name of the Prometheus alert.
    pub fn alert(self) -> String {
        format!("Holdfast{}", self.name())
    }

    /// Formats a problem for `NodeStatus.problems`: the text, then the condition's name in brackets.
    pub fn report(self, text: impl Display) -> String {
        format!("{text} [{}]", self.name())
    }

    pub(super) fn named(name: &str) -> Option<Self> {
        let mut all = Self::ALL.iter().copied();
        all.find(|condition| condition.name() == name)
    }

    /// Returns whether the condition concerns its subject, such as an upstream, rather than the reporting node.
    pub(super) fn is_cluster_wide(self) -> bool {
        matches!(
            self,
            Self::UpstreamRunwayEnds
                | Self::PolicyQuotaFull
                | Self::UpstreamForbidsStoring
                | Self::NotificationsLost
                | Self::RefreshBacklog
                | Self::ShardUnreachable
                | Self::ResultsUnstorable
                | Self::ForeignCluster
        )
    }
}
