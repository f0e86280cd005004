//! Hooks through which replicas report events to their owner. Replicas have no metrics registry of
//! their own.

use std::time::Duration;

use holdfast_proto::ShardId;

/// Callbacks for metrics and tracing. They run on hot paths and on threads without a runtime, so
/// they must not block.
pub trait Events: Send + Sync + 'static {
    /// Called for each write to the log, which may hold many entries.
    fn log_written(&self, _bytes: u64) {}
    /// Called for each sync of the log, which may cover many entries.
    fn log_synced(&self, _took: Duration) {}
    /// Called when this node learns of a new leader.
    fn leader_changed(&self, _shard: ShardId) {}
    fn snapshot_sent(&self, _shard: ShardId, _bytes: u64) {}
    fn snapshot_installed(&self, _shard: ShardId, _bytes: u64) {}
    /// Called when a background task panics. The task restarts or fails its owner.
    fn task_panicked(&self, _task: &'static str) {}
    /// Called before a client's request is forwarded to another node, to add its trace context.
    fn outgoing(&self, _metadata: &mut tonic::metadata::MetadataMap) {}
}

/// Ignores all events.
impl Events for () {}
