//! Chooses the node that discovery names. Nodes that reach each other apply the same rule to the same
//! reports, and so agree:
//!
//! 1. Shard 0's leader, if it serves Redis clients.
//! 2. Otherwise a serving node: preferably one that has a leader, then the one that is already named,
//!    then the lowest ID.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use holdfast_proto::peer::RedisNode;

/// How long the previous choice outlasts its leader, so that an election moves clients only once.
const ELECTION_GRACE: Duration = Duration::from_secs(1);
/// A peer that has been silent for this long is not live. It allows for one exchange that times out.
const REPORT_TTL: Duration = Duration::from_millis(2500);

/// What this node knows about another member. Instants are monotonic.
#[derive(Default)]
pub(super) struct Peer {
    /// The latest report, however old.
    pub(super) report: Option<RedisNode>,
    pub(super) heard_at: Duration,
    /// The member has no Redis listener, or runs a release without discovery.
    pub(super) is_unlisted: bool,
    /// The member's host refuses connections to its Redis port, so it is not running.
    pub(super) is_stopped: bool,
}

#[derive(Default)]
pub(super) struct Naming {
    pub(super) named: Option<u64>,
    /// No reachable node has a leader, but the silent voters are enough to have elected one.
    pub(super) is_cut_off: bool,
    /// Since when this node has had no leader, or has not heard whether it serves Redis clients.
    pub(super) unsettled_since: Option<Duration>,
}

impl Peer {
    /// Returns whether the member has said if it serves Redis clients.
    pub(super) fn is_known(&self) -> bool {
        self.report.is_some() || self.is_unlisted
    }

    /// Returns whether the member has reported recently, and is not known to have stopped since.
    pub(super) fn responds(&self, now: Duration) -> bool {
        now < self.heard_at + REPORT_TTL && !self.is_stopped
    }
}

impl Naming {
    pub(super) fn update(
        &mut self,
        now: Duration,
        (me, own): (u64, &RedisNode),
        peers: &BTreeMap<u64, Peer>,
        voters: &[u64],
    ) {
        if own.leader == me || peers.get(&own.leader).is_some_and(Peer::is_known) {
            self.unsettled_since = None;
        } else if now < *self.unsettled_since.get_or_insert(now) + ELECTION_GRACE {
            return;
        }
        let mut live = BTreeMap::from([(me, own)]);
        for (&id, peer) in peers {
            if let Some(report) = &peer.report
                && self.is_live(peer, now)
            {
                live.insert(id, report);
            }
        }
        let reports = [own].into_iter().chain(live.values().copied());
        let leader = reports.map(|report| report.leader).find(|&id| id != 0);
        // Raft vouches for the leader, so the age of its report does not matter.
        let serving_leader = leader.filter(|id| {
            let latest = peers.get(id).and_then(|peer| peer.report.as_ref());
            let report = live.get(id).copied().or(latest);
            report.is_some_and(|report| report.is_serving)
        });
        let best = live
            .iter()
            .filter(|(_, report)| report.is_serving)
            .max_by_key(|(id, report)| (report.leader != 0, report.is_named, Reverse(**id)));
        self.named = serving_leader.or(best.map(|(id, _)| *id));

        let is_stopped = |id: &u64| peers.get(id).is_some_and(|peer| peer.is_stopped);
        let silent = voters
            .iter()
            .filter(|&id| !live.contains_key(id) && !is_stopped(id));
        self.is_cut_off = leader.is_none() && silent.count() > voters.len() / 2;
    }

    /// Returns whether the peer has reported recently, and since this node lost its leader.
    pub(super) fn is_live(&self, peer: &Peer, now: Duration) -> bool {
        now < peer.heard_at + REPORT_TTL
            && self.unsettled_since.is_none_or(|at| peer.heard_at >= at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOTERS: [u64; 3] = [1, 2, 3];
    const ME: u64 = 2;

    fn report(leader: u64) -> RedisNode {
        RedisNode {
            is_serving: true,
            leader,
            ..RedisNode::default()
        }
    }

    fn peer_at(report: RedisNode, second: u64) -> Peer {
        Peer {
            report: Some(report),
            heard_at: Duration::from_secs(second),
            ..Peer::default()
        }
    }

    /// Returns the named node, and whether this node is cut off.
    fn decide(naming: &mut Naming, second: u64, leader: u64, peers: [Peer; 2]) -> (u64, bool) {
        let peers: BTreeMap<u64, Peer> = [1, 3].into_iter().zip(peers).collect();
        let now = Duration::from_secs(second);
        naming.update(now, (ME, &report(leader)), &peers, &VOTERS);
        (naming.named.unwrap(), naming.is_cut_off)
    }

    #[test]
    fn leader_is_named_until_an_election_has_had_time() {
        let mut naming = Naming::default();
        let old = || [peer_at(report(3), 10), peer_at(report(3), 10)];
        assert_eq!(decide(&mut naming, 10, 3, old()), (3, false));
        assert_eq!(decide(&mut naming, 11, 0, old()), (3, false));
        assert_eq!(decide(&mut naming, 12, 0, old()), (ME, true));
        assert_eq!(decide(&mut naming, 13, 1, old()), (1, false));
    }

    #[test]
    fn survivor_of_stopped_voters_is_not_cut_off() {
        let mut naming = Naming::default();
        let stopped = || Peer {
            is_stopped: true,
            ..peer_at(report(3), 10)
        };
        decide(&mut naming, 10, 3, [stopped(), stopped()]);
        decide(&mut naming, 11, 0, [stopped(), stopped()]);
        let peers = [peer_at(report(3), 10), stopped()];
        assert_eq!(decide(&mut naming, 12, 0, peers), (ME, false));
    }

    #[test]
    fn follower_is_named_if_the_leader_has_no_listener() {
        let mut naming = Naming::default();
        let unlisted = || Peer {
            is_unlisted: true,
            ..Peer::default()
        };
        let peers = || [peer_at(report(3), 10), unlisted()];
        assert_eq!(decide(&mut naming, 10, 3, peers()), (1, false));
        assert_eq!(decide(&mut naming, 13, 3, peers()), (ME, false));
    }

    #[test]
    fn node_without_a_leader_follows_a_peer_that_has_one() {
        let mut naming = Naming::default();
        let peers = |second| [peer_at(report(3), second), peer_at(report(3), 1)];
        decide(&mut naming, 10, 3, peers(10));
        decide(&mut naming, 11, 0, peers(11));
        assert_eq!(decide(&mut naming, 12, 0, peers(12)), (3, false));
    }
}
