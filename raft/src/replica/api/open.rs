//! Opens a replica: brings the state and the log to a consistent point, then starts openraft.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI32, AtomicU64, AtomicUsize},
    },
};

use holdfast_proto::ShardId;
use tokio::sync::watch;

use crate::replica::{
    Replica, Throttles,
    forward::{Forwarder, LeaderRoute},
    leader::outage::OutageTracker,
    service::ServiceState,
};
use crate::{
    consensus::{
        self, RaftHandle,
        election::{campaign::Campaign, timeouts::SharedTimeouts},
        leadership::{LeaderClock, replication_monitor::ReplicationMonitor},
        log::{LogKept, ShardLog, SharedLog, pins::LogPins},
        majority_hash::MajorityHash,
        network::Network,
        proposer::{Proposer, waves::ShardWaves},
        read_index::{ReadRounds, leader_proof::LeaderProof},
        snapshot,
        state_machine::{StateMachine, replay},
    },
    error::invalid_data,
    runtime::{
        clock::Clock,
        events::Events,
        task::{self, Tasks},
    },
    state::{SharedBudgets, State, owner},
    storage::{LostWrites, Stores},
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
    pub(crate) log_kept: LogKept,
    pub(crate) must_catch_up: bool,
    /// The log has the `Incomplete` mark.
    pub(crate) is_arriving: bool,
}

impl Replica {
    pub(crate) async fn open(parts: ReplicaParts) -> io::Result<Arc<Self>> {
        let ReplicaParts {
            shard,
            clock,
            stores,
            log,
            peers,
            pace,
            snapshots,
            events,
            memory_bytes_max,
            budgets,
            throttles,
            log_kept,
            must_catch_up,
            is_arriving,
        } = parts;
        // Use a blocking thread, so that other shards' heartbeats continue while this one loads.
        let (opening, cluster_id) = (stores.clone(), peers.identity().cluster_id.clone());
        let opened = task::blocking_io(move || {
            let state = State::open_sharing(&opening, shard, memory_bytes_max, budgets)?;
            owner::claim(state.generation().store.as_ref(), &cluster_id)?;
            Ok((state, log.shard(shard)?))
        });
        let (state, mut log) = opened.await?;
        log.heal(state.applied_record().last_applied).await?;
        let keep_from = Arc::new(AtomicU64::new(0));
        let agreed = Arc::new(MajorityHash::default());
        let refuses_values = Arc::new(AtomicBool::new(false));
        let leader_clock = Arc::new(LeaderClock::new(
            shard,
            clock.clone(),
            state.clone(),
            peers.clone(),
            pace,
        ));
        leader_clock.follow_pace();
        let pins = LogPins::new(clock.clone());
        let monitor = Arc::new(ReplicationMonitor::default());
        let waves = Arc::new(ShardWaves::new(throttles.waves.clone()));
        let network = Network {
            peers: peers.clone(),
            state: state.clone(),
            shard,
            keep_from: keep_from.clone(),
            voted_term: log.voted_term.clone(),
            snapshots: snapshots.clone(),
            leader_clock: leader_clock.clone(),
            pins: pins.clone(),
            monitor: monitor.clone(),
            agreed: agreed.clone(),
            refuses_values: refuses_values.clone(),
            waves: waves.clone(),
        };
        let machine = StateMachine::new(state.clone(), snapshots.clone(), events.clone())?;
        if log.first_index() > state.applied().index + 1 {
            let message = format!(
                "the state of shard {shard} is at log index {}, but the log begins at {}; the entries in between are lost. Empty the data directory, start the node and run `holdfast member replace` with its name",
                state.applied().index,
                log.first_index()
            );
            return Err(invalid_data(message));
        }
        replay(&state, &mut log).await?;
        let raft = RaftHandle::new(
            peers.identity().node_id,
            consensus::config(shard).map_err(io::Error::other)?,
            network,
            log.clone(),
            machine,
        )
        .await
        .map_err(io::Error::other)?;
        let lost = log.lost_acknowledged()?;
        if let Some(lost) = lost {
            // An arriving replica may have no voters yet, or replay a time when it was the only one.
            if !is_arriving {
                lost_log(&raft, &log, lost, shard, peers.identity().node_id).await?;
            }
            peers.set_log_is_short(true);
        }

        let log_is_short = Arc::new(AtomicBool::new(lost.is_some() || is_arriving));
        let proof = Arc::new(LeaderProof {
            shard,
            raft: raft.clone(),
            peers: peers.clone(),
            leader_clock: leader_clock.clone(),
            log_is_short: log_is_short.clone(),
        });
        let campaign = Arc::new(Campaign::new(
            shard,
            raft.clone(),
            log.clone(),
            peers.clone(),
            leader_clock.clone(),
            log_is_short.clone(),
            state.unusable_flag(),
        ));
        let tasks = Tasks::new(events.clone());
        let leader = watch::Sender::new(None);
        let to_leader = LeaderRoute {
            shard,
            peers: peers.clone(),
            leader: leader.subscribe(),
            leader_clock: leader_clock.clone(),
            clock: clock.clone(),
        };
        let outage = OutageTracker::new(clock.monotonic());
        let cut_off = outage.cut_off_signal();
        let replica = Arc::new(Self {
            shard,
            campaign,
            proposer: Proposer::start(
                &tasks,
                raft.clone(),
                leader_clock.clone(),
                waves,
                cut_off.clone(),
            ),
            forwarder: Forwarder::start(&tasks, to_leader, &cut_off),
            throttles,
            read_rounds: ReadRounds::start(&tasks, proof.clone()),
            proof,
            outage,
            clock,
            peers,
            state,
            raft,
            log,
            leader_clock,
            snapshots,
            keep_from,
            pins,
            monitor,
            log_kept,
            events,
            must_catch_up: AtomicBool::new(must_catch_up || lost.is_some() || is_arriving),
            log_is_short,
            has_lost_entries: AtomicBool::new(lost.is_some()),
            service: ServiceState::new(is_arriving),
            installing: AtomicUsize::new(0),
            leader,
            leads: watch::Sender::new(None),
            noted_role: AtomicI32::default(),
            leader_is_behind: AtomicBool::new(false),
            split: AtomicBool::new(false),
            agreed,
            refuses_values,
            quota: Default::default(),
            wakeups: Default::default(),
            tasks,
        });
        replica.note_role();
        replica.start_tasks();
        Ok(replica)
    }
}

/// Reports lost log entries. Fails if there is no other voter to recover them from.
async fn lost_log(
    raft: &RaftHandle,
    log: &ShardLog,
    lost: LostWrites,
    shard: ShardId,
    node_id: u64,
) -> io::Result<()> {
    let what = format!(
        "the log of shard {shard} had acknowledged entries up to {} but ends at {}: this disk lost its last writes",
        lost.acknowledged,
        log.last_index()
    );
    // Ask the Raft core, because its metrics may not be published yet.
    let is_alone = raft
        .with_raft_state(move |state| {
            let membership = state.membership_state.effective();
            membership.voter_ids().all(|voter| voter == node_id)
        })
        .await
        .map_err(io::Error::other)?;
    if !is_alone {
        tracing::error!(
            "{what}; this node does not vote until it has recovered them from its peers"
        );
        return Ok(());
    }
    if let Err(error) = raft.shutdown().await {
        tracing::warn!(%error, "the replica did not stop cleanly");
    }
    let message = format!(
        "{what}, and no other node has them. Restore this node's data from a backup, or delete it to start with an empty cache"
    );
    Err(invalid_data(message))
}
