//! One replica of one shard. [`Replica`], in `api`, is the main API of this crate. The other modules
//! are its parts. Each owns its state, and holds only the collaborators that its fields list.

mod admission;
mod api;
mod beat;
mod divergence;
pub(crate) mod first_state;
mod forward;
mod group;
mod install;
mod leader;
mod service;
mod tasks;
mod throttles;
mod watcher;

use std::sync::Arc;

use holdfast_proto::ShardId;

pub use self::api::{
    ReadPosition, Replica,
    lookup::{EntryChange, Inspected},
    read::ReadRequirement,
};
pub(crate) use self::{
    api::{evict, write},
    forward::RemoteWriter,
    leader::{
        RETRY_PAUSE,
        outage::{CUT_OFF_AFTER, LEADER_WAIT_MAX},
    },
    tasks::scheduler::TaskScheduler,
    throttles::Throttles,
};
use self::{group::RaftGroup, leader::Leadership, service::ServiceState};
use crate::{
    consensus::{
        election::campaign::Campaign,
        log::{LogKept, ShardLog, SharedLog},
        network::Network,
        read_index::leader_proof::LeaderProof,
        snapshot,
        timeouts::SharedTimeouts,
    },
    runtime::{
        clock::Clock,
        events::Events,
        task::{DUTY, Tasks},
    },
    state::{SharedBudgets, State},
    storage::Stores,
    transport::Peers,
};

/// The dependencies and settings of a replica.
#[derive(Clone)]
pub(crate) struct ReplicaParts {
    pub(crate) shard: ShardId,
    pub(crate) clock: Clock,
    pub(crate) stores: Stores,
    pub(crate) log: SharedLog,
    pub(crate) peers: Arc<Peers>,
    pub(crate) pace: Arc<SharedTimeouts>,
    pub(crate) snapshots: Arc<snapshot::Sender>,
    pub(crate) events: Arc<dyn Events>,
    pub(crate) memory_bytes_max: u64,
    pub(crate) budgets: Arc<SharedBudgets>,
    pub(crate) throttles: Arc<Throttles>,
    pub(crate) scheduler: Arc<TaskScheduler>,
    pub(crate) log_kept: LogKept,
    pub(crate) must_catch_up: bool,
    /// The log has the `Incomplete` mark.
    pub(crate) is_arriving: bool,
}

/// The handles from which the parts take their collaborators while the replica opens. No part keeps it.
pub(crate) struct Wiring {
    parts: ReplicaParts,
    /// Has the state that the parts share with outbound messages.
    network: Network,
    state: Arc<State>,
    log: ShardLog,
    group: Arc<RaftGroup>,
    leadership: Arc<Leadership>,
    campaign: Arc<Campaign>,
    service: Arc<ServiceState>,
    proof: Arc<LeaderProof>,
    tasks: Tasks,
}

impl Wiring {
    /// Spawns a task that runs until the replica closes and awaits it.
    fn spawn<T, F>(&self, name: &'static str, part: &Arc<T>, run: fn(Arc<T>) -> F)
    where
        T: Send + Sync + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let (part, shard) = (part.clone(), self.parts.shard);
        let span =
            tracing::info_span!(target: DUTY, parent: None, "replica.duty", duty = name, shard);
        self.tasks.duty(name, span, move || run(part.clone()));
    }
}
