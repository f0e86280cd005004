//! Records Raft events as metrics, and adds the trace and client name to requests to peers.

use std::{sync::Arc, time::Duration};

use holdfast_proto::ShardId;
use holdfast_raft::Events;
use holdfast_telemetry::{
    metrics::{Metrics, ShardLabel, TaskLabel},
    trace,
};
use tonic::metadata::MetadataMap;

use crate::operation::waits::add_client_name;

struct RaftEvents(Arc<Metrics>);

/// Returns the observer that replicas and task groups report to.
pub fn observer(metrics: &Arc<Metrics>) -> Arc<dyn Events> {
    Arc::new(RaftEvents(metrics.clone()))
}

impl Events for RaftEvents {
    fn log_written(&self, bytes: u64) {
        self.0.log_written.inc_by(bytes);
    }

    fn log_synced(&self, took: Duration) {
        self.0.log_sync_duration.observe(took.as_secs_f64());
    }

    fn task_panicked(&self, task: &'static str) {
        self.0
            .tasks_panicked
            .get_or_create(&TaskLabel { task })
            .inc();
    }

    fn leader_changed(&self, shard: ShardId) {
        self.0
            .leader_changes
            .get_or_create(&ShardLabel { shard })
            .inc();
    }

    fn snapshot_sent(&self, shard: ShardId, bytes: u64) {
        self.0
            .snapshots_sent
            .get_or_create(&ShardLabel { shard })
            .inc();
        self.0
            .snapshot_bytes_sent
            .get_or_create(&ShardLabel { shard })
            .inc_by(bytes);
    }

    fn snapshot_installed(&self, shard: ShardId, bytes: u64) {
        self.0
            .snapshots_installed
            .get_or_create(&ShardLabel { shard })
            .inc();
        self.0
            .snapshot_bytes_installed
            .get_or_create(&ShardLabel { shard })
            .inc_by(bytes);
    }

    fn outgoing(&self, metadata: &mut MetadataMap) {
        trace::outgoing(metadata);
        add_client_name(metadata);
    }
}
