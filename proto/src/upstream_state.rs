//! Derives the state of an upstream from its breaker and the calls that nodes report.

use prost_types::Timestamp;

use crate::v1::{BreakerState, FailureClass, LastError, Upstream, UpstreamAtNode, UpstreamState};

impl Upstream {
    /// Computes `state` from the other fields.
    pub fn derive_state(&self) -> UpstreamState {
        match self.breaker() {
            _ if self.paused => UpstreamState::Paused,
            BreakerState::Open => UpstreamState::Failing,
            _ if self.ongoing_failure().is_some() => UpstreamState::Failing,
            BreakerState::HalfOpen => UpstreamState::Probed,
            _ if self
                .nodes
                .iter()
                .any(|at| at.calls_failed > 0 || self.failed_last(at)) =>
            {
                UpstreamState::Degraded
            }
            BreakerState::Closed => UpstreamState::Ok,
            BreakerState::Unspecified => UpstreamState::Unknown,
        }
    }

    /// Returns the last failure of a node where at least half of the recent calls failed. Without
    /// recent calls, the last call decides. Failures that concern only their key are ignored.
    pub fn ongoing_failure(&self) -> Option<&LastError> {
        let failing = self.nodes.iter().filter(|at| match at.calls {
            0 => self.failed_last(at),
            calls => at.calls_failed >= calls.div_ceil(2),
        });
        failing
            .filter_map(|at| at.last_failure.as_ref())
            .find(|failure| !is_key_specific(failure))
    }

    /// Returns whether no node has succeeded since this node's last failure. A former leader keeps
    /// reporting its failure after the new leader has seen the upstream recover.
    fn failed_last(&self, at: &UpstreamAtNode) -> bool {
        let ordered = |at: Timestamp| (at.seconds, at.nanos);
        let successes = self.nodes.iter().filter_map(|at| at.last_success);
        let failed_at = at.last_failure.and_then(|failure| failure.at);
        failed_at.map(ordered) > successes.map(ordered).max()
    }
}

fn is_key_specific(failure: &LastError) -> bool {
    match failure.class() {
        FailureClass::Status => !matches!(failure.status, 401 | 403 | 407 | 408 | 429 | 500..),
        FailureClass::TooLarge | FailureClass::Empty | FailureClass::MissingField => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node whose last failure, with `status`, was at second 10.
    fn failed(status: u32, calls_failed: u64, calls: u64) -> UpstreamAtNode {
        UpstreamAtNode {
            calls,
            calls_failed,
            last_failure: Some(LastError {
                class: FailureClass::Status.into(),
                status,
                at: Some(Timestamp {
                    seconds: 10,
                    nanos: 0,
                }),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn succeeded(seconds: i64) -> UpstreamAtNode {
        UpstreamAtNode {
            last_success: Some(Timestamp { seconds, nanos: 0 }),
            ..Default::default()
        }
    }

    #[test]
    fn probed_upstream_is_failing_while_its_calls_fail() {
        for (nodes, state) in [
            (vec![failed(500, 6, 6)], UpstreamState::Failing),
            (vec![failed(500, 0, 0)], UpstreamState::Failing),
            (vec![failed(500, 1, 6)], UpstreamState::Probed),
            (vec![], UpstreamState::Probed),
        ] {
            let upstream = Upstream {
                breaker: BreakerState::HalfOpen.into(),
                nodes,
                ..Default::default()
            };
            assert_eq!(upstream.derive_state(), state, "{upstream:?}");
            let is_failing = crate::verdict::is_failing(&upstream);
            assert_eq!(is_failing, state == UpstreamState::Failing);
        }
    }

    #[test]
    fn calls_decide_the_state_while_the_breaker_is_closed() {
        for (nodes, state) in [
            (vec![], UpstreamState::Ok),
            (vec![failed(500, 6, 6)], UpstreamState::Failing),
            (vec![failed(401, 6, 6)], UpstreamState::Failing),
            (vec![failed(400, 6, 6)], UpstreamState::Degraded),
            (vec![failed(500, 1, 6)], UpstreamState::Degraded),
            (
                vec![failed(500, 6, 6), succeeded(11)],
                UpstreamState::Failing,
            ),
            (
                vec![failed(500, 0, 0), succeeded(9)],
                UpstreamState::Failing,
            ),
            (vec![failed(500, 0, 0), succeeded(11)], UpstreamState::Ok),
        ] {
            let upstream = Upstream {
                breaker: BreakerState::Closed.into(),
                nodes,
                ..Default::default()
            };
            assert_eq!(upstream.derive_state(), state, "{upstream:?}");
        }
    }
}
