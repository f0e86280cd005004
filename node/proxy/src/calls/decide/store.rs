//! Decides when a call's readers get its response, and what becomes of a fill whose key has changed meanwhile.

use std::time::Duration;

use holdfast_fetch::{
    BRIEF_WAIT,
    due::ROUNDING_MS,
    flight::{commit::COMMIT_WAIT_MIN, group::FILL_INTERVAL},
};
use holdfast_policy::proxy::Disposition;
use holdfast_proto::timeline::Millis;
use holdfast_raft::EntryChange;

use super::route::LeaderPlace;

/// A fill waits for others for at most its lifetime divided by this, so that all nodes get it while it is fresh.
const LIFETIME_SHARE: u32 = 4;
/// How long readers wait for the leader to take a pending fill, so that their next request finds it on any node.
const RECEIPT_WAIT: Duration = Duration::from_millis(250);
/// They do not wait for a more distant leader if the call has a claim, which holds that request until the fill arrives.
const RECEIPT_TRIP_MAX: Duration = Duration::from_millis(20);

/// A response whose entry has yet to be committed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Uncommitted {
    pub(crate) disposition: Disposition,
    /// Set if it can be a pending fill, to how long it may be reused.
    pub(crate) pending_lifetime: Option<Duration>,
    /// For how long a read could still get the entry that it replaces.
    pub(crate) replaced_lifetime: Duration,
    /// Only its commit shows it to others: a flight waits for that, or it answers a HEAD, which nodes may answer
    /// from a response to GET without asking the leader.
    pub(crate) is_urgent: bool,
    /// The key had an entry before.
    pub(crate) replaces_entry: bool,
    pub(crate) leader: LeaderPlace,
    /// The round trip from this node to the leader, if the call has made a claim there.
    pub(crate) claim_trip: Option<Duration>,
    /// The round trip within the shard.
    pub(crate) round_trip: Duration,
    pub(crate) soft_timeout: Duration,
    pub(crate) hard_timeout: Duration,
}

/// How a fill reaches the log, and how long its readers wait for that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Handover {
    /// The leader serves it, and commits it with others `within` this time. The readers wait for its receipt.
    Pending { within: Duration, wait: Duration },
    /// It is committed at once.
    Commit { wait: Duration },
}

/// The times that order a fill among those of its key, in log time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FillTimes {
    pub(crate) started_at: Millis,
    /// The start of its call, less the age that the response had then.
    pub(crate) fetched_at: Millis,
}

/// What becomes of a fill, in ascending order of the change that has overtaken it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FillOrder {
    Current,
    /// It is stored as stale.
    Invalidated,
    /// A later call has a result.
    Superseded,
    /// It is refused, unless the leader knows the deletion as an earlier call's withdrawal.
    Deleted,
    Overwritten,
}

/// Readers wait for the commit while other reads could still reuse the replaced response. Otherwise their next
/// read could go backwards.
pub(crate) fn handover(fill: &Uncommitted) -> Handover {
    let replaced = fill.replaced_lifetime.min(fill.hard_timeout);
    let may_group = replaced.is_zero() && !fill.is_urgent;
    let least = match (fill.disposition, fill.pending_lifetime, fill.leader) {
        (Disposition::Storable, Some(lifetime), LeaderPlace::Here | LeaderPlace::Near)
            if may_group =>
        {
            let within = if lifetime.is_zero() {
                FILL_INTERVAL
            } else {
                FILL_INTERVAL.min(lifetime / LIFETIME_SHARE)
            };
            // Another node would not look for a response that only replaces one which was never reusable.
            let is_sought =
                fill.leader == LeaderPlace::Near && !(lifetime.is_zero() && fill.replaces_entry);
            let is_distant = fill.claim_trip.is_some_and(|trip| trip > RECEIPT_TRIP_MAX);
            let wait = if is_sought && !is_distant {
                RECEIPT_WAIT
            } else {
                Duration::ZERO
            };
            return Handover::Pending { within, wait };
        }
        (Disposition::Copied, ..) | (Disposition::Storable, Some(_), _) => Duration::ZERO,
        (Disposition::Storable, None, _) => {
            fill.round_trip + fill.soft_timeout.max(COMMIT_WAIT_MIN)
        }
        // An outage must not bring back a response that its caller has seen withdrawn.
        _ => fill.round_trip + fill.soft_timeout.max(BRIEF_WAIT),
    };
    Handover::Commit {
        wait: least.max(replaced),
    }
}

/// Judges a fill by the changes to its key since its call began. This is the only rule of order, whichever nodes
/// have made the calls: no fill replaces a write or a later call's response, and none is fenced by an earlier call's.
pub(crate) fn order(fill: FillTimes, changes: impl IntoIterator<Item = EntryChange>) -> FillOrder {
    let effect = |change| match change {
        EntryChange::Written => FillOrder::Overwritten,
        EntryChange::Deleted => FillOrder::Deleted,
        EntryChange::Invalidated => FillOrder::Invalidated,
        EntryChange::Fetched { stored_at, .. } if stored_at < fill.started_at => FillOrder::Current,
        EntryChange::Fetched { fetched_at, .. } if fetched_at > fill.fetched_at + ROUNDING_MS => {
            FillOrder::Superseded
        }
        // It may be the demotion by a later call's denial, which keeps the entry's age.
        EntryChange::Fetched { is_stale: true, .. } => FillOrder::Invalidated,
        EntryChange::Fetched { .. } => FillOrder::Current,
    };
    changes
        .into_iter()
        .map(effect)
        .max()
        .unwrap_or(FillOrder::Current)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn readers_wait_for_a_commit_only_if_a_read_could_go_backwards() {
        let first = Uncommitted {
            disposition: Disposition::Storable,
            pending_lifetime: Some(ms(60_000)),
            replaced_lifetime: Duration::ZERO,
            is_urgent: false,
            replaces_entry: false,
            leader: LeaderPlace::Near,
            claim_trip: Some(ms(1)),
            round_trip: ms(10),
            soft_timeout: ms(100),
            hard_timeout: ms(4_000),
        };
        let no_cache = Uncommitted {
            pending_lifetime: Some(Duration::ZERO),
            ..first
        };
        let other = |disposition| Uncommitted {
            disposition,
            pending_lifetime: None,
            ..first
        };
        let pending = |within, wait| Handover::Pending {
            within: ms(within),
            wait: ms(wait),
        };
        let commit = |wait| Handover::Commit { wait: ms(wait) };
        for (fill, expected) in [
            (first, pending(500, 250)),
            (
                Uncommitted {
                    leader: LeaderPlace::Here,
                    ..first
                },
                pending(500, 0),
            ),
            (
                Uncommitted {
                    pending_lifetime: Some(ms(1_000)),
                    ..first
                },
                pending(250, 250),
            ),
            (
                Uncommitted {
                    claim_trip: Some(ms(40)),
                    ..first
                },
                pending(500, 0),
            ),
            (no_cache, pending(500, 250)),
            (
                Uncommitted {
                    replaces_entry: true,
                    ..no_cache
                },
                pending(500, 0),
            ),
            (
                Uncommitted {
                    leader: LeaderPlace::Far,
                    ..first
                },
                commit(0),
            ),
            (
                Uncommitted {
                    leader: LeaderPlace::Unknown,
                    ..first
                },
                commit(0),
            ),
            (
                Uncommitted {
                    is_urgent: true,
                    ..first
                },
                commit(0),
            ),
            (
                Uncommitted {
                    replaced_lifetime: ms(700),
                    ..first
                },
                commit(700),
            ),
            (
                Uncommitted {
                    replaced_lifetime: ms(60_000),
                    ..first
                },
                commit(4_000),
            ),
            (other(Disposition::Storable), commit(110)),
            (other(Disposition::Copied), commit(0)),
            (other(Disposition::Unshared), commit(1_010)),
        ] {
            assert_eq!(handover(&fill), expected, "{fill:?}");
        }
    }

    #[test]
    fn fill_yields_only_to_writes_and_later_calls() {
        use EntryChange::{Deleted, Invalidated, Written};
        let fetch = |fetched_at, stored_at| EntryChange::Fetched {
            fetched_at,
            stored_at,
            is_stale: false,
        };
        let demotion = EntryChange::Fetched {
            fetched_at: 100,
            stored_at: 1_500,
            is_stale: true,
        };
        let fill = FillTimes {
            started_at: 1_000,
            fetched_at: 1_000,
        };
        let aged = FillTimes {
            fetched_at: 500,
            ..fill
        };
        for (fill, changes, expected) in [
            (fill, vec![], FillOrder::Current),
            (
                fill,
                vec![fetch(800, 1_200), fetch(900, 1_300)],
                FillOrder::Current,
            ),
            (fill, vec![fetch(1_001, 1_200)], FillOrder::Current),
            (
                fill,
                vec![fetch(800, 1_200), fetch(1_100, 1_300)],
                FillOrder::Superseded,
            ),
            (fill, vec![Invalidated], FillOrder::Invalidated),
            (
                fill,
                vec![Invalidated, fetch(800, 1_200)],
                FillOrder::Invalidated,
            ),
            (fill, vec![demotion], FillOrder::Invalidated),
            (fill, vec![Deleted, Invalidated], FillOrder::Deleted),
            (fill, vec![Written, Deleted], FillOrder::Overwritten),
            (
                fill,
                vec![Written, fetch(800, 1_200)],
                FillOrder::Overwritten,
            ),
            (aged, vec![fetch(800, 900)], FillOrder::Current),
            (aged, vec![fetch(800, 1_200)], FillOrder::Superseded),
        ] {
            assert_eq!(
                order(fill, changes.clone()),
                expected,
                "{fill:?}, {changes:?}"
            );
        }
    }
}
