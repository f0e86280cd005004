//! Turns the replicas' events into signals for the node's background tasks, so that these need not
//! poll each shard.

use std::{sync::Arc, time::Duration};

use holdfast_raft::{Replica, task};

use super::Refresher;

/// A shard's writes are signalled at most this often.
const WRITES_EVERY: Duration = Duration::from_millis(100);

impl Refresher {
    /// Signals a shard's changes of leadership, and its writes.
    pub(super) async fn relay_events(self: Arc<Self>, replica: Arc<Replica>) {
        let leadership = async {
            let (mut leader, mut leads) = (replica.watch_leader(), replica.watch_leads());
            loop {
                self.reconfigured.send_replace(());
                let changed = tokio::select! {
                    changed = leader.changed() => changed,
                    changed = leads.changed() => changed,
                };
                if changed.is_err() {
                    return;
                }
            }
        };
        let writes = async {
            let mut applied = replica.watch_applied();
            let mut revision = replica.applied().revision;
            while applied.changed().await.is_ok() {
                let latest = replica.applied().revision;
                if std::mem::replace(&mut revision, latest) != latest {
                    self.written.notify_one();
                    task::until_next(WRITES_EVERY).await;
                }
            }
        };
        tokio::select! {
            () = leadership => {}
            () = writes => {}
        }
    }

    /// Ends a shard's flights as soon as the term or the leader changes, because another fetch of
    /// their keys may then start.
    pub(super) async fn end_lost_claims(self: Arc<Self>, replica: Arc<Replica>) {
        let mut leader = replica.watch_leader();
        loop {
            let known = *leader.borrow_and_update();
            match known {
                Some(leader) if leader.is_self => {
                    self.end_flights(replica.shard(), Some(leader.term))
                }
                Some(_) => self.end_flights(replica.shard(), None),
                None => {}
            }
            if leader.changed().await.is_err() {
                return;
            }
        }
    }
}
