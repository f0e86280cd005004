//! The openraft integration: log storage, state machine, network, proposer, elections, ReadIndex
//! and snapshots. No openraft type leaves this crate.

pub(crate) mod election;
pub(crate) mod gather;
pub(crate) mod group_changes;
pub(crate) mod leadership;
pub(crate) mod log;
pub(crate) mod majority_hash;
pub(crate) mod network;
pub(crate) mod proposer;
pub(crate) mod quorum;
pub(crate) mod read_index;
pub(crate) mod snapshot;
mod spans;
pub(crate) mod state_machine;
pub(crate) mod timeouts;
pub(crate) mod types;

use std::{sync::Arc, time::Duration};

use openraft::{Config, SnapshotPolicy};

use crate::runtime::clock::millis;

pub(crate) type RaftHandle = openraft::Raft<types::Types, state_machine::StateMachine>;

/// openraft's timeouts cannot change at runtime, so they are set too long to take effect. The
/// adaptive ones in `election` and `leadership` always expire first.
///
/// openraft logs a heartbeat as failed after this. We stop waiting earlier, but count late responses.
const OPENRAFT_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);
/// openraft logs a vote request as failed after this.
const OPENRAFT_VOTE_TIMEOUT: Duration = Duration::from_secs(20);
/// openraft's lease: how long a leader may propose after a response, and a follower refuses other
/// candidates. Our lease is checked first, and votes bypass this one (`Campaign::ask_for_vote`).
const OPENRAFT_LEASE: Duration = Duration::from_secs(600);

pub(crate) fn config(shard: u32) -> Result<Arc<Config>, openraft::ConfigError> {
    let config = Config {
        cluster_name: format!("shard-{shard}"),
        heartbeat_interval: millis(OPENRAFT_HEARTBEAT_TIMEOUT),
        election_timeout_min: millis(OPENRAFT_VOTE_TIMEOUT),
        election_timeout_max: millis(OPENRAFT_LEASE),
        // A restored leader could serve a state that is not yet replayed, so require an election.
        enable_leader_restore: Some(false),
        // The node's heartbeat loop drives elections and heartbeats.
        enable_tick: false,
        enable_elect: false,
        enable_heartbeat: false,
        // Resend entries to a follower that lost the end of its log; otherwise it would be stuck
        // for the rest of the term. What it acknowledged stays committed, and it does not vote
        // until it has caught up (`log_is_short`).
        allow_log_reversion: Some(true),
        max_payload_entries: 1024,
        // `replica::tasks::purge` decides when to flush and purge, by entries and bytes.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX / 4,
        purge_batch_size: 1024,
        install_snapshot_timeout: millis(Duration::from_secs(600)),
        // Apply backpressure early; admission control sits in front.
        api_channel_size: Some(8192),
        ..Config::default()
    };
    Ok(Arc::new(config.validate()?))
}
