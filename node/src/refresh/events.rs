//! Runs each replica's tasks for as long as it is open, and turns its events into signals for the
//! node's background tasks, so that these need not poll each shard.

use std::{sync::Arc, time::Duration};

use holdfast_proto::ShardId;
use holdfast_raft::{Replica, task};

use super::Refresher;

/// A shard's writes are signalled at most this often.
const WRITES_EVERY: Duration = Duration::from_millis(100);

impl Refresher {
    /// Starts the tasks of each replica that is or becomes open.
    pub(super) async fn follow_replicas(self: Arc<Self>) {
        let start = |replica: Arc<Replica>| {
            self.replica_duty("refresh.events", &replica, Self::relay_events);
            self.replica_duty("refresh.due", &replica, Self::refresh_due);
            self.replica_duty("refresh.warm", &replica, Self::warm_up);
            self.replica_duty("refresh.claims", &replica, Self::end_lost_claims);
            let this = self.clone();
            self.tasks.spawn_apart("release shard", async move {
                let shard = replica.shard();
                let release = async {
                    replica.closed().await;
                    drop(replica);
                    this.release_shard(shard).await;
                };
                this.stop.run_until_cancelled(release).await;
            });
            std::future::ready(())
        };
        self.replicas.for_each_replica(start).await;
    }

    /// Spawns a background task that runs until the replica closes.
    fn replica_duty<F: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        name: &'static str,
        replica: &Arc<Replica>,
        run: fn(Arc<Self>, Arc<Replica>) -> F,
    ) {
        let replica = replica.clone();
        self.duty(name, move |this| {
            let replica = replica.clone();
            async move {
                tokio::select! {
                    biased;
                    () = replica.closed() => {}
                    () = run(this, replica.clone()) => {}
                }
            }
        });
    }

    /// Drops the state of a shard whose replica has closed. The signal makes the other tasks let go of
    /// the replica.
    async fn release_shard(&self, shard: ShardId) {
        self.end_flights(shard, None);
        for queue in self.queues.load().values() {
            queue.take_passed_over(shard);
        }
        self.set_due_backlog(shard, None);
        self.gaps.lock().retain(|&(_, of), _| of != shard);
        self.reconfigured.send_replace(());
        self.hand_over_access_times(shard).await;
    }

    /// Signals a shard's changes of leadership, and its writes.
    async fn relay_events(self: Arc<Self>, replica: Arc<Replica>) {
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
    async fn end_lost_claims(self: Arc<Self>, replica: Arc<Replica>) {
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
