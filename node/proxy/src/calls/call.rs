//! The state of a call, before and after its start. The modules of its steps have its methods.

use std::sync::Arc;

use holdfast_fetch::{
    Need,
    flight::turn::Turn,
    queue::{FetchQueue, Flight},
};
use holdfast_proto::{Revision, ShardId, timeline::Millis};
use holdfast_telemetry::metrics::upstream::FetchReason;
use holdfast_upstream::http::reverse::Tunnel;

use super::{
    OriginCalls,
    decide::route::Prospect,
    entry::{KeyEntry, KeyRules, KeyShard, Stored},
    table::{ListedCall, Moment},
};

/// A call that is ready to run.
pub(super) struct CallOrder {
    pub(super) listed: ListedCall,
    pub(super) shard: KeyShard,
    pub(super) purpose: Purpose,
    /// The entry that the read has found.
    pub(super) planned: Option<KeyEntry>,
    /// A refresh brings the turn of its flight.
    pub(super) turn: Option<Turn>,
}

/// A call that has started.
pub(super) struct Call<'a> {
    pub(super) calls: &'a OriginCalls,
    pub(super) listed: &'a ListedCall,
    pub(super) shard: KeyShard,
    /// A flight that is in no queue. It lets the call use the rules by which flights interpret responses.
    pub(super) flight: Flight,
    pub(super) queue: &'a Arc<FetchQueue>,
    pub(super) rules: KeyRules<'a>,
    pub(super) purpose: Purpose,
    pub(super) stored: Option<Stored>,
    pub(super) way: OriginWay,
    /// Any write to the key after this moment wins over the response.
    pub(super) start: Moment,
    /// The time of the start by the flight's replica, which stands in for a shard that this node does not hold.
    pub(super) began_at: Millis,
    /// Empty if the key has a response, since the call is then known to be for that variant.
    pub(super) revisions: ShardRevisions,
    /// This process was paused during the call, so the response may have waited for long in its socket.
    pub(super) was_paused: bool,
}

#[derive(Clone, Copy)]
pub(super) enum Purpose {
    Read {
        prospect: Prospect,
        /// The request has ruled out a stored response.
        is_forced: bool,
        /// The caller cannot take the body as it arrives.
        needs_whole: bool,
        falls_back: bool,
        /// The default queue could use up the reader's whole wait.
        is_hurried: bool,
    },
    Refresh(Need, FetchReason),
}

impl Purpose {
    pub(super) fn is_alone(self) -> bool {
        matches!(
            self,
            Self::Read {
                prospect: Prospect::Private,
                ..
            }
        )
    }

    /// Returns whether a stored response covers for the call, which is then worth making without a reader.
    pub(crate) fn falls_back(self) -> bool {
        matches!(
            self,
            Self::Read {
                falls_back: true,
                ..
            } | Self::Refresh(..)
        )
    }

    pub(crate) fn need(self) -> Need {
        match self {
            Self::Read { .. } => Need::Anew,
            Self::Refresh(need, _) => need,
        }
    }
}

/// How a call reaches the origin.
#[derive(Clone)]
pub(super) struct OriginWay {
    /// The region whose endpoint comes first, in place of this node's.
    pub(super) region: Option<String>,
    /// The region that has taken a write to the key's path, as the leader knows it.
    pub(super) written_in: Option<String>,
    pub(super) tunnel: Option<Tunnel>,
}

/// The revisions of the shards that this node holds. A write after these wins over a call's response, whichever
/// shard its variant's key is in.
#[derive(Default)]
pub(super) struct ShardRevisions(pub(super) Vec<(ShardId, Revision)>);
