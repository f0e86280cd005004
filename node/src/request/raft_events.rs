//! Records Raft events as metrics, and adds the trace and client name to requests to peers.

use std::time::Duration;

use holdfast_proto::ShardId;
use holdfast_raft::Events;
use tonic::metadata::MetadataMap;

use crate::{
    request::add_client_name,
    telemetry::{
        metrics::{Metrics, ShardLabel, TaskLabel},
        trace,
    },
};

impl Events for Metrics {
    fn log_written(&self, bytes: u64) {
        self.log_written.inc_by(bytes);
    }

    fn log_synced(&self, took: Duration) {
        self.log_sync_duration.observe(took.as_secs_f64());
    }

    fn task_panicked(&self, task: &'static str) {
        self.tasks_panicked.get_or_create(&TaskLabel { task }).inc();
    }

    fn leader_changed(&self, shard: ShardId) {
        self.leader_changes
            .get_or_create(&ShardLabel { shard })
            .inc();
    }

    fn snapshot_sent(&self, shard: ShardId, bytes: u64) {
        self.snapshots_sent
            .get_or_create(&ShardLabel { shard })
            .inc();
        self.snapshot_bytes_sent
            .get_or_create(&ShardLabel { shard })
            .inc_by(bytes);
    }

    fn snapshot_installed(&self, shard: ShardId, bytes: u64) {
        self.snapshots_installed
            .get_or_create(&ShardLabel { shard })
            .inc();
        self.snapshot_bytes_installed
            .get_or_create(&ShardLabel { shard })
            .inc_by(bytes);
    }

    fn outgoing(&self, metadata: &mut MetadataMap) {
        trace::outgoing(metadata);
        add_client_name(metadata);
    }
}
