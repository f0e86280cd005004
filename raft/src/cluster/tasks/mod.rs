//! Node-wide background tasks for startup, membership, disk space and stalled disks. Each runs as a
//! separate task, because the stall detector must not wait for anything that needs the disk.

mod former_members;
mod measure;
mod reclaim;
mod startup;

use std::{io, sync::Arc, time::Duration};

use futures::future::join_all;
use holdfast_proto::peer::{Member, RaiseFeatureLevel, Standing, command::Op};
use tokio::sync::{Notify, Semaphore, watch};

use self::{measure::Measurement, startup::StartupGate};
use super::{
    local::{LocalNode, OpenReplicas},
    membership::{Reconciler, health},
};
use crate::{
    consensus::log::SharedLog,
    replica::Replica,
    runtime::task::{self, every},
    state::record::FEATURE_LEVEL,
    storage::space::DiskSpace,
};

const GUARD_EVERY: Duration = Duration::from_millis(200);
const MAINTAIN_EVERY: Duration = Duration::from_millis(200);
/// A sync in flight for longer than this means a stalled disk, on which a node must not lead.
const STALL: Duration = Duration::from_secs(2);
const HAND_OVER_TIMEOUT: Duration = Duration::from_millis(500);
/// Measuring, compacting the log and compacting the states.
const STORE_USERS: u32 = 3;

pub(crate) struct NodeMaintenance {
    local: Arc<LocalNode>,
    log: SharedLog,
    space: Arc<DiskSpace>,
    reconciler: Reconciler,
    startup: StartupGate,
    /// The latest size of the log and the states.
    measured: watch::Sender<Measurement>,
    /// Asks for a measurement ahead of time.
    remeasure: Notify,
    /// Blocking work on the stores holds a permit, because it outlives a cancelled task.
    store_users: Arc<Semaphore>,
}

impl NodeMaintenance {
    pub(crate) fn new(local: Arc<LocalNode>, log: SharedLog, space: Arc<DiskSpace>) -> Self {
        Self {
            reconciler: Reconciler::new(local.clone()),
            startup: StartupGate::default(),
            local,
            log,
            space,
            measured: watch::Sender::new(Measurement::default()),
            remeasure: Notify::new(),
            store_users: Arc::new(Semaphore::new(STORE_USERS as usize)),
        }
    }

    /// Waits until the stopped tasks have released the stores.
    pub(crate) async fn released_stores(&self) {
        let _ = self.store_users.acquire_many(STORE_USERS).await;
    }

    /// Runs blocking work that uses the stores.
    async fn on_stores<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let permit = self.store_users.clone().acquire_owned().await;
        let permit = permit.map_err(io::Error::other)?;
        task::blocking_io(move || {
            let result = work();
            drop(permit);
            result
        })
        .await
    }

    pub(crate) async fn maintain(self: Arc<Self>) {
        let mut every = every(MAINTAIN_EVERY);
        loop {
            every.tick().await;
            let Some(opened) = self.local.opened() else {
                continue;
            };
            self.update_peers(opened);
            self.note_caught_up(opened).await;
            self.raise_feature_levels(opened).await;
            // Sample progress regularly, whether or not anyone requests the status.
            let _ = health::own_problems(&self.local, opened);
            let _ = health::peer_problems(&self.local, opened);
            self.reconciler.step(opened).await;
        }
    }

    pub(crate) async fn guard_against_stalls(self: Arc<Self>) {
        let mut every = every(GUARD_EVERY);
        loop {
            every.tick().await;
            if let Some(opened) = self.local.opened() {
                opened.peers.set_sync_time(self.log.sync_time());
                self.guard_stalled_disk(opened).await;
            }
        }
    }

    /// Gives up leadership if the disk hangs or has no space for the log, because such a leader cannot
    /// commit. Peer traffic is suspended until the disk accepts writes again. Local reads continue.
    async fn guard_stalled_disk(&self, opened: &OpenReplicas) {
        let out_of_room = self.space.is_out_of_space();
        let stalled = out_of_room || self.log.stalled_for() > STALL;
        if stalled == opened.peers.is_stalled() {
            return;
        }
        if stalled {
            if out_of_room {
                tracing::error!(
                    "the disk is full and its reserve is used up; peer traffic is suspended until space is freed"
                );
            } else {
                tracing::error!(
                    "the disk has not responded for {} s; peer traffic is suspended until it does",
                    STALL.as_secs()
                );
            }
            let led = opened
                .replicas()
                .filter(|replica| replica.leader().is_some_and(|leader| leader.is_self));
            join_all(
                led.map(|replica| tokio::time::timeout(HAND_OVER_TIMEOUT, replica.hand_over(None))),
            )
            .await;
        } else {
            tracing::info!("the disk is responding again");
        }
        opened.peers.set_closed(stalled);
    }

    /// Updates the peer list from shard 0's applied roster and from the Raft groups, which may know
    /// a member earlier or need it for longer.
    fn update_peers(&self, opened: &OpenReplicas) {
        let Some(first) = opened.replica(0) else {
            return;
        };
        let roster = first.state().roster();
        if roster.members.is_empty() {
            return;
        }
        let groups = opened.replicas().flat_map(|group| group.participants());
        let groups: Vec<Member> = groups.collect();
        let me = opened.peers.identity().node_id;
        if me < roster.next_id && roster.members.iter().all(|member| member.id != me) {
            let reason = format!(
                "this node was removed from cluster {}",
                opened.peers.identity().cluster_id
            );
            if opened.replicas().all(|group| group.has_released(me)) {
                self.local.retire(Standing::Removed, reason);
            } else {
                // The remaining voters may need its vote or its log to commit the removal.
                self.local
                    .show_retired(self.local.with_remedy(Standing::Removed, &reason));
            }
        }
        opened.peers.roster().set(&roster, groups);
        let is_member = |id| opened.peers.member(id).is_some();
        opened.peers.acknowledged().keep_only(is_member);
    }

    async fn note_caught_up(&self, opened: &OpenReplicas) {
        let Some(mut cluster) = self.local.identity().record().cluster else {
            return;
        };
        let caught_up = opened.replicas().all(|replica| !replica.must_catch_up());
        if !caught_up || cluster.caught_up {
            return;
        }
        cluster.caught_up = true;
        let local = self.local.clone();
        if let Err(error) = task::blocking_io(move || local.identity().set_cluster(cluster)).await {
            tracing::warn!(%error, "cannot record that this node has caught up");
        }
    }

    /// Raises each shard's feature level to what all members support. Nothing above it is written.
    async fn raise_feature_levels(&self, opened: &OpenReplicas) {
        for replica in opened.replicas() {
            let level = common_feature_level(opened, replica);
            if replica.leads().is_none() || replica.feature_level() >= level {
                continue;
            }
            let op = Op::RaiseFeatureLevel(RaiseFeatureLevel { level });
            // On failure, the next round retries.
            let _ = replica.propose_own(op, MAINTAIN_EVERY).await;
        }
    }
}

/// Returns the highest feature level that every member of the shard is known to support.
fn common_feature_level(opened: &OpenReplicas, replica: &Replica) -> u32 {
    let me = opened.peers.identity().node_id;
    let members = replica.voters().into_iter().chain(replica.learners());
    let spoken_by = |id| {
        let view = opened.peers.view(replica.shard(), id);
        view.map_or(0, |view| view.feature_level)
    };
    let others = members.filter(|&id| id != me).map(spoken_by);
    others.min().unwrap_or(FEATURE_LEVEL).min(FEATURE_LEVEL)
}
