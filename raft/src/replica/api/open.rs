//! Opens a replica: brings the state and the log to a consistent point, then starts openraft.

use std::{io, sync::Arc};

use holdfast_proto::peer::Formation;

use super::Replica;
use crate::{
    consensus::{
        self, RaftHandle,
        election::campaign::Campaign,
        leadership::LeaderClock,
        log::{ShardLog, pins::LogPins},
        network::Network,
        proposer::waves::ShardWaves,
        read_index::{ReadRounds, leader_proof::LeaderProof},
        state_machine::{StateMachine, replay},
    },
    error::invalid_data,
    replica::{
        ReplicaParts, Wiring,
        admission::{LocalProposer, quota::QuotaGate},
        first_state,
        forward::{Forwarder, LeaderRoute},
        group::RaftGroup,
        install::IncomingSnapshots,
        leader::Leadership,
        service::ServiceState,
        tasks::scheduler::ReplicaTasks,
        watcher::LeaderWatcher,
    },
    runtime::task::{self, Tasks},
    state::{State, owner},
    storage::{DAMAGE_REMEDY, LostWrites},
};

impl Replica {
    /// `formation` is set if this node is one of the shard's first members.
    pub(crate) async fn open(
        parts: ReplicaParts,
        formation: Option<&Formation>,
    ) -> io::Result<Arc<Self>> {
        let state = open_state(&parts).await?;
        if let Some(formation) = formation {
            first_state::write(&state, &parts.log, formation).await?;
        }
        let mut log = open_log(&parts, &state).await?;
        let network = network(&parts, &state);
        let raft = start_raft(&parts, network.clone(), &mut log).await?;
        let lost = log.lost_acknowledged()?;
        if let Some(lost) = lost {
            // An arriving replica may have no voters yet, or replay a time when it was the only one.
            if !parts.is_arriving {
                report_lost_log(&parts, &raft, &log, lost).await?;
            }
            parts.peers.set_log_is_short(true);
        }
        let service = ServiceState::new(&parts, log.clone(), lost.is_some());
        Ok(Arc::new(Self::start(wire(
            parts, network, raft, log, service,
        ))))
    }

    fn start(wiring: Wiring) -> Self {
        let quotas = Arc::new(QuotaGate::new(&wiring));
        let proposer = Arc::new(LocalProposer::new(&wiring, &quotas));
        let to_leader = LeaderRoute {
            shard: wiring.parts.shard,
            peers: wiring.parts.peers.clone(),
            leader: wiring.leadership.watch_leader(),
            leader_clock: wiring.network.leader_clock.clone(),
            clock: wiring.parts.clock.clone(),
        };
        let cut_off = wiring.leadership.outage.cut_off_signal();
        let forwarder = Forwarder::start(&wiring.tasks, to_leader, &cut_off);
        let read_rounds = ReadRounds::start(&wiring.tasks, wiring.proof.clone());
        let watcher = LeaderWatcher::new(&wiring, &read_rounds, &proposer);
        let background = ReplicaTasks::start(&wiring, watcher, &quotas, &proposer);
        Self {
            snapshots: IncomingSnapshots::new(&wiring, &background.purger),
            shard: wiring.parts.shard,
            clock: wiring.parts.clock,
            peers: wiring.parts.peers,
            throttles: wiring.parts.throttles,
            scheduler: wiring.parts.scheduler,
            state: wiring.state,
            log: wiring.log,
            group: wiring.group,
            leader_clock: wiring.network.leader_clock,
            leadership: wiring.leadership,
            campaign: wiring.campaign,
            service: wiring.service,
            proof: wiring.proof,
            tasks: wiring.tasks,
            quotas,
            proposer,
            forwarder,
            read_rounds,
            background,
        }
    }
}

async fn open_state(parts: &ReplicaParts) -> io::Result<Arc<State>> {
    let parts = parts.clone();
    // Use a blocking thread, so that other shards' heartbeats continue while this one loads.
    let opened = task::blocking_io(move || {
        let (shard, cluster_id) = (parts.shard, &parts.peers.identity().cluster_id);
        let state =
            State::open_sharing(&parts.stores, shard, parts.memory_bytes_max, parts.budgets)?;
        owner::claim(state.generation().store.as_ref(), cluster_id)?;
        Ok(state)
    });
    opened.await
}

async fn open_log(parts: &ReplicaParts, state: &State) -> io::Result<ShardLog> {
    let shard = parts.shard;
    let log = parts.log.clone();
    let log = task::blocking_io(move || log.shard(shard)).await?;
    log.heal(state.applied_record().last_applied).await?;
    Ok(log)
}

fn network(parts: &ReplicaParts, state: &Arc<State>) -> Network {
    let (shard, clock, peers) = (parts.shard, parts.clock.clone(), parts.peers.clone());
    let leader_clock = LeaderClock::new(shard, clock, state.clone(), peers, parts.pace.clone());
    leader_clock.follow_pace();
    Network {
        peers: parts.peers.clone(),
        state: state.clone(),
        shard,
        keep_from: Arc::default(),
        snapshots: parts.snapshots.clone(),
        leader_clock: Arc::new(leader_clock),
        pins: LogPins::new(parts.clock.clone()),
        monitor: Arc::default(),
        agreed: Arc::default(),
        refuses_values: Arc::default(),
        waves: Arc::new(ShardWaves::new(parts.throttles.waves.clone())),
    }
}

/// Replays the log into the state, then starts openraft.
async fn start_raft(
    parts: &ReplicaParts,
    network: Network,
    log: &mut ShardLog,
) -> io::Result<RaftHandle> {
    let (shard, state) = (parts.shard, network.state.clone());
    let machine = StateMachine::new(
        state.clone(),
        log.clone(),
        parts.snapshots.clone(),
        parts.events.clone(),
    )?;
    let (applied, first) = (state.applied().index, log.first_index());
    if first > applied + 1 {
        return Err(invalid_data(format!(
            "the state of shard {shard} is at log index {applied}, but the log begins at {first}; the entries in between are lost. {DAMAGE_REMEDY}"
        )));
    }
    replay(&state, log).await?;
    let config = consensus::config(shard).map_err(io::Error::other)?;
    let node_id = parts.peers.identity().node_id;
    let raft = RaftHandle::new(node_id, config, network, log.clone(), machine);
    raft.await.map_err(io::Error::other)
}

fn wire(
    parts: ReplicaParts,
    network: Network,
    raft: RaftHandle,
    log: ShardLog,
    service: ServiceState,
) -> Wiring {
    let proof = Arc::new(LeaderProof {
        shard: parts.shard,
        raft: raft.clone(),
        log: log.clone(),
        peers: parts.peers.clone(),
        leader_clock: network.leader_clock.clone(),
        log_is_short: service.short_log_flag(),
    });
    let campaign = Arc::new(Campaign::new(
        parts.shard,
        raft.clone(),
        log.clone(),
        parts.peers.clone(),
        network.leader_clock.clone(),
        service.short_log_flag(),
        network.state.unusable_flag(),
    ));
    let group = Arc::new(RaftGroup {
        shard: parts.shard,
        clock: parts.clock.clone(),
        peers: parts.peers.clone(),
        raft,
    });
    let leadership = Leadership::new(
        group.clone(),
        network.leader_clock.clone(),
        campaign.clone(),
    );
    Wiring {
        state: network.state.clone(),
        leadership: Arc::new(leadership),
        service: Arc::new(service),
        tasks: Tasks::new(parts.events.clone()),
        parts,
        network,
        log,
        group,
        campaign,
        proof,
    }
}

/// Reports lost log entries. Fails if there is no other voter to recover them from.
async fn report_lost_log(
    parts: &ReplicaParts,
    raft: &RaftHandle,
    log: &ShardLog,
    lost: LostWrites,
) -> io::Result<()> {
    let (shard, node_id) = (parts.shard, parts.peers.identity().node_id);
    let loss = format!(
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
            "{loss}; this node does not vote until it has recovered them from its peers"
        );
        return Ok(());
    }
    if let Err(error) = raft.shutdown().await {
        tracing::warn!(%error, "the replica did not stop cleanly");
    }
    let message = format!(
        "{loss}, and no other node has them. Set the data directory's contents aside, then run `holdfastd restore --config FILE --from SNAPSHOT` or start with an empty cache"
    );
    Err(invalid_data(message))
}
