//! Passes a recovered shard's state to the task that opens and deletes this node's replicas.

use holdfast_proto::{ShardId, peer::LogId};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::consensus::snapshot::ScratchDir;

/// A state in which this node is a shard's only voter.
pub(crate) struct Founding {
    pub(crate) shard: ShardId,
    /// A durable checkpoint.
    pub(crate) files: ScratchDir,
    /// The state's last entry.
    pub(crate) entry: LogId,
    /// It was built from the open replica, which must therefore survive a crash.
    pub(crate) continues_replica: bool,
}

pub(crate) struct FoundingOrder {
    pub(crate) founding: Founding,
    pub(crate) done: oneshot::Sender<()>,
}

/// Holds at most one order per shard, because a founder waits for its own.
#[derive(Default)]
pub(crate) struct FoundingQueue {
    orders: Mutex<Vec<FoundingOrder>>,
    queued: Notify,
}

impl FoundingQueue {
    /// Returns true once the new replica is open, or false if the node has failed or is stopping.
    pub(crate) async fn install(&self, founding: Founding) -> bool {
        let (done, installed) = oneshot::channel();
        self.orders.lock().push(FoundingOrder { founding, done });
        self.queued.notify_one();
        installed.await.is_ok()
    }

    pub(crate) fn take(&self) -> Vec<FoundingOrder> {
        std::mem::take(&mut *self.orders.lock())
    }

    pub(crate) async fn queued(&self) {
        self.queued.notified().await;
    }
}
