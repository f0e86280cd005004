//! Merges the positions of the shards in a response, whether this node or another holder read them.

use std::time::Duration;

use holdfast_proto::{Revision, ShardId, Token, v1};
use holdfast_raft::{Peers, ReadPosition, Replica};

use super::Router;

/// The revisions of one shard that bound the data in a response.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ShardPosition {
    pub(crate) shard: ShardId,
    /// Taken before the lookups. Its time is on this node's clock.
    pub(crate) read: ReadPosition,
    /// Taken after the lookups, so it covers all that they returned.
    pub(crate) visible: Revision,
}

impl ShardPosition {
    /// Completes the position that was taken before the lookups. Call this after them.
    #[inline]
    pub(crate) fn of(replica: &Replica, read: ReadPosition) -> Self {
        Self {
            shard: replica.shard(),
            read,
            visible: replica.visible(),
        }
    }

    /// Returns the position of two reads of a shard together. They may come from different replicas.
    pub(crate) fn merge(self, other: Self) -> Self {
        let times = self.read.current_at.zip(other.read.current_at);
        Self {
            shard: self.shard,
            read: ReadPosition {
                revision: self.read.revision.min(other.read.revision),
                current_at: times.map(|(one, other)| one.min(other)),
            },
            visible: self.visible.max(other.visible),
        }
    }
}

impl Router {
    /// Builds a response's replica info and token. Each position must be taken before the lookups, so
    /// that the revision is not overstated nor the lag understated. Call this after the lookups: the
    /// token then covers all that they returned, and a watch from it starts before them.
    pub(crate) fn position(
        &self,
        peers: &Peers,
        replicas: &[(&Replica, ReadPosition)],
    ) -> (v1::Replica, Token) {
        let local = replicas.first().map(|&(replica, _)| replica);
        let positions = replicas
            .iter()
            .map(|&(replica, read)| ShardPosition::of(replica, read));
        self.merge_positions(peers, local, positions)
    }

    /// Builds a response's replica info and token. `local` is any replica of this node: it supplies
    /// the role and the clock.
    #[inline]
    pub(crate) fn merge_positions(
        &self,
        peers: &Peers,
        local: Option<&Replica>,
        positions: impl IntoIterator<Item = ShardPosition>,
    ) -> (v1::Replica, Token) {
        let identity = peers.identity();
        let mut token = Token::new(identity.epoch);
        let (mut revision, mut lag) = (None, Some(Duration::ZERO));
        for position in positions {
            let read = position.read;
            token.see(position.shard, position.visible);
            token.set_watch_start(position.shard, read.revision);
            revision = Some(read.revision.min(revision.unwrap_or(Revision::MAX)));
            lag = lag.and_then(|most| Some(most.max(local?.lag_since(read.current_at?))));
        }
        let replica = v1::Replica {
            node_id: identity.node_id,
            region: self.options().region.clone(),
            role: local
                .map_or(v1::Role::Unspecified, Replica::cached_role)
                .into(),
            revision: revision.unwrap_or(0),
            // Round up, so that the lag is never understated.
            replica_lag_ms: lag
                .map(|lag| u64::try_from(lag.as_micros().div_ceil(1000)).unwrap_or(u64::MAX)),
            stale: false,
        };
        (replica, token)
    }

    /// Returns the replica of shard 0, for [`Self::merge_positions`].
    pub(crate) fn first_replica(&self) -> Option<&Replica> {
        self.first().map(|first| &**first)
    }
}

/// Returns the lag of data that was current at `current_at` in microseconds, for another node.
pub(crate) fn lag_us(replica: &Replica, current_at: Option<Duration>) -> Option<u64> {
    current_at.map(|at| micros(replica.lag_since(at)).saturating_add(1))
}

/// Converts a holder's lag to a time on this node's clock. The holder measured it no earlier than
/// `measured_after`, so the time on the network counts as lag.
pub(crate) fn current_at(measured_after: Duration, lag_us: Option<u64>) -> Option<Duration> {
    measured_after.checked_sub(Duration::from_micros(lag_us?))
}

pub(crate) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Returns whether the replica follows a leader, and has not been current since it was opened. It may
/// then need minutes for a log or a snapshot.
pub(crate) fn is_replaying(replica: &Replica) -> bool {
    replica.lag().is_none() && replica.leader().is_some_and(|leader| !leader.is_self)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_reads_of_a_shard_claim_only_what_both_reflect() {
        let position = |revision, seconds: Option<u64>, visible| ShardPosition {
            shard: 3,
            read: ReadPosition {
                revision,
                current_at: seconds.map(Duration::from_secs),
            },
            visible,
        };
        let both = position(10, Some(5), 12).merge(position(8, Some(7), 9));
        assert_eq!((both.read.revision, both.visible), (8, 12));
        assert_eq!(both.read.current_at, Some(Duration::from_secs(5)));
        assert_eq!(both.merge(position(20, None, 20)).read.current_at, None);
    }

    #[test]
    fn holder_lag_is_dated_back_from_the_request() {
        let sent_at = Duration::from_secs(2);
        let at = current_at(sent_at, Some(500_000));
        assert_eq!(at, Some(Duration::from_millis(1500)));
        assert_eq!(current_at(sent_at, None), None);
        assert_eq!(current_at(sent_at, Some(3_000_000)), None);
    }
}
