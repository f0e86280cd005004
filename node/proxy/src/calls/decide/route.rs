//! Decides whether a call waits for its leader, which endpoint it prefers, and what it keeps while it runs.

use std::time::Duration;

use holdfast_fetch::BRIEF_WAIT;
use holdfast_policy::proxy::FetchFrom;

/// Where a shard's leader is, as seen from this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaderPlace {
    Here,
    Near,
    /// In another region.
    Far,
    Unknown,
}

/// What is known of a call's response before it is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Prospect {
    Reusable,
    /// It is likely to be stored for outages, and to serve no later read.
    Unreusable,
    /// It is for one caller, whose request is sent as it is.
    Private,
}

/// The circumstances of a call that is about to start.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CallSite {
    pub(crate) leader: LeaderPlace,
    pub(crate) prospect: Prospect,
    pub(crate) holds_shard: bool,
    /// `max_concurrent` or `rate_limit` is set.
    pub(crate) restricts_calls: bool,
    pub(crate) fetch_from: Option<FetchFrom>,
    /// This node's share of the default limit is used up.
    pub(crate) lacks_turn: bool,
    /// An endpoint is in this node's region.
    pub(crate) has_local_endpoint: bool,
    /// The key has changed while this node was cut off, so another region may have taken a write.
    pub(crate) may_have_missed_write: bool,
}

/// How much a call depends on a claim at the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClaimNeed {
    /// It takes its turn on this node.
    None,
    /// It goes ahead as soon as the leader is slow to reply.
    Advisory,
    /// It also waits for an election.
    Required,
}

/// The endpoint that a call tries first, unless one has just taken a write to its path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Endpoint {
    Nearest,
    /// The one in the leader's region, so that a region which lags does not serve all others.
    Leaders,
    /// The same, over a connection that the leader opens.
    ThroughLeader,
}

/// A running call, as it concerns the calls that wait for it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RunningCall {
    pub(crate) elapsed: Duration,
    /// How long it may keep its turn, unless `max_concurrent` is set.
    pub(crate) turn_limit: Option<Duration>,
    /// For how long its body has been arriving.
    pub(crate) streamed_for: Option<Duration>,
    /// It has a stored response, and its origin has been silent for long.
    pub(crate) seems_hung: bool,
}

pub(crate) fn claim_need(site: &CallSite) -> ClaimNeed {
    let is_reusable = site.prospect == Prospect::Reusable;
    let is_useful = match site.leader {
        _ if site.restricts_calls || !site.holds_shard => return ClaimNeed::Required,
        LeaderPlace::Here | LeaderPlace::Unknown => false,
        LeaderPlace::Near => is_reusable || site.lacks_turn,
        LeaderPlace::Far => is_reusable && site.fetch_from == Some(FetchFrom::Leader),
    };
    let needs_region = site.may_have_missed_write && site.prospect != Prospect::Private;
    if is_useful || needs_region {
        ClaimNeed::Advisory
    } else {
        ClaimNeed::None
    }
}

pub(crate) fn endpoint(site: &CallSite) -> Endpoint {
    let is_private = site.prospect == Prospect::Private;
    let is_regional =
        site.fetch_from == Some(FetchFrom::Region) || site.prospect == Prospect::Unreusable;
    let stays = site.leader == LeaderPlace::Far
        && is_regional
        && site.has_local_endpoint
        && !site.may_have_missed_write;
    match site.leader {
        LeaderPlace::Here | LeaderPlace::Unknown => Endpoint::Nearest,
        _ if (is_private || stays) && !site.restricts_calls => Endpoint::Nearest,
        _ if site.fetch_from == Some(FetchFrom::Leader) => Endpoint::ThroughLeader,
        LeaderPlace::Near => Endpoint::Nearest,
        LeaderPlace::Far => Endpoint::Leaders,
    }
}

impl RunningCall {
    /// Returns whether other nodes should go on waiting. They would get a slow body only once it is whole.
    pub(crate) fn keeps_claim(&self) -> bool {
        self.streamed_for.is_none_or(|time| time < BRIEF_WAIT) && !self.seems_hung
    }

    pub(crate) fn keeps_turn(&self) -> bool {
        let is_open_stream = self.streamed_for.is_some() && self.elapsed >= BRIEF_WAIT;
        !is_open_stream && self.turn_limit.is_none_or(|limit| self.elapsed < limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEAR: CallSite = CallSite {
        leader: LeaderPlace::Near,
        prospect: Prospect::Reusable,
        holds_shard: true,
        restricts_calls: false,
        fetch_from: None,
        lacks_turn: false,
        has_local_endpoint: true,
        may_have_missed_write: false,
    };
    const FAR: CallSite = CallSite {
        leader: LeaderPlace::Far,
        ..NEAR
    };

    #[test]
    fn read_waits_for_its_leader_only_where_that_helps() {
        let unreusable = CallSite {
            prospect: Prospect::Unreusable,
            ..NEAR
        };
        let private = CallSite {
            prospect: Prospect::Private,
            ..NEAR
        };
        for (site, expected) in [
            (NEAR, ClaimNeed::Advisory),
            (unreusable, ClaimNeed::None),
            (private, ClaimNeed::None),
            (
                CallSite {
                    lacks_turn: true,
                    ..unreusable
                },
                ClaimNeed::Advisory,
            ),
            (
                CallSite {
                    leader: LeaderPlace::Unknown,
                    ..NEAR
                },
                ClaimNeed::None,
            ),
            (FAR, ClaimNeed::None),
            (
                CallSite {
                    lacks_turn: true,
                    ..FAR
                },
                ClaimNeed::None,
            ),
            (
                CallSite {
                    fetch_from: Some(FetchFrom::Leader),
                    ..FAR
                },
                ClaimNeed::Advisory,
            ),
            (
                CallSite {
                    may_have_missed_write: true,
                    ..FAR
                },
                ClaimNeed::Advisory,
            ),
            (
                CallSite {
                    restricts_calls: true,
                    ..FAR
                },
                ClaimNeed::Required,
            ),
            (
                CallSite {
                    restricts_calls: true,
                    ..private
                },
                ClaimNeed::Required,
            ),
            (
                CallSite {
                    holds_shard: false,
                    ..private
                },
                ClaimNeed::Required,
            ),
        ] {
            assert_eq!(claim_need(&site), expected, "{site:?}");
        }
    }

    #[test]
    fn fetch_from_chooses_the_endpoint() {
        let regional = CallSite {
            fetch_from: Some(FetchFrom::Region),
            ..FAR
        };
        let led = CallSite {
            fetch_from: Some(FetchFrom::Leader),
            ..FAR
        };
        for (site, expected) in [
            (NEAR, Endpoint::Nearest),
            (FAR, Endpoint::Leaders),
            (
                CallSite {
                    prospect: Prospect::Unreusable,
                    ..FAR
                },
                Endpoint::Nearest,
            ),
            (
                CallSite {
                    prospect: Prospect::Private,
                    ..FAR
                },
                Endpoint::Nearest,
            ),
            (
                CallSite {
                    leader: LeaderPlace::Unknown,
                    ..led
                },
                Endpoint::Nearest,
            ),
            (regional, Endpoint::Nearest),
            (
                CallSite {
                    restricts_calls: true,
                    ..regional
                },
                Endpoint::Leaders,
            ),
            (
                CallSite {
                    has_local_endpoint: false,
                    ..regional
                },
                Endpoint::Leaders,
            ),
            (
                CallSite {
                    may_have_missed_write: true,
                    ..regional
                },
                Endpoint::Leaders,
            ),
            (led, Endpoint::ThroughLeader),
            (
                CallSite {
                    leader: LeaderPlace::Near,
                    ..led
                },
                Endpoint::ThroughLeader,
            ),
            (
                CallSite {
                    prospect: Prospect::Unreusable,
                    ..led
                },
                Endpoint::Nearest,
            ),
            (
                CallSite {
                    prospect: Prospect::Unreusable,
                    has_local_endpoint: false,
                    ..led
                },
                Endpoint::ThroughLeader,
            ),
        ] {
            assert_eq!(endpoint(&site), expected, "{site:?}");
        }
    }

    #[test]
    fn slow_call_gives_up_what_others_wait_for() {
        let slow = RunningCall {
            elapsed: 2 * BRIEF_WAIT,
            turn_limit: Some(BRIEF_WAIT),
            streamed_for: None,
            seems_hung: false,
        };
        let limited = RunningCall {
            turn_limit: None,
            ..slow
        };
        let streaming = |time| RunningCall {
            streamed_for: Some(time),
            ..limited
        };
        for (call, expected) in [
            (
                RunningCall {
                    elapsed: BRIEF_WAIT / 2,
                    ..streaming(Duration::ZERO)
                },
                (true, true),
            ),
            (slow, (true, false)),
            (limited, (true, true)),
            (streaming(Duration::ZERO), (true, false)),
            (streaming(BRIEF_WAIT), (false, false)),
            (
                RunningCall {
                    seems_hung: true,
                    ..limited
                },
                (false, true),
            ),
        ] {
            assert_eq!(
                (call.keeps_claim(), call.keeps_turn()),
                expected,
                "{call:?}"
            );
        }
    }
}
