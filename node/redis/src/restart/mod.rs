//! Keeps a restarted node from serving reads older than the writes that its last process acknowledged.
//!
//! Until a replica is known to be current, reads require two things besides their session:
//!
//! | Source | Covers | Available |
//! |--|--|--|
//! | The leader's revision | Every acknowledged write | While there is a leader |
//! | The [`saved`] revision of the key's slot | This node's writes, except the last before a power loss | Always |
//!
//! Reads first wait for the leader's revision, unless no leader can be expected. As with any session,
//! the leader serves a read that the replica cannot. Without a leader, only the slots fail whose last
//! write the replica lacks. That includes a write that it had applied, if the process was killed before
//! the commit index reached the log.
//!
//! This node cannot tell when the holders of its other shards are current. Their leaders' revisions
//! therefore become acknowledged writes, which reads always require.

mod saved;

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::future::join_all;
use holdfast_cache::{Cache, relay::while_in_service};
use holdfast_error::Error;
use holdfast_proto::{Revision, ShardId, Slot, SlotTable, Token};
use holdfast_raft::{Deadline, Replica, Replicas, Route};
use tokio::sync::watch;

use self::saved::SavedWrites;
use crate::session::AcknowledgedWrites;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long reads depend on a leader that is expected but does not answer. Less than their deadline.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct RestartGuard {
    replicas: Arc<Replicas>,
    /// `None` with the memory engine, whose replicas forward reads until they have caught up.
    saved: Option<SavedWrites>,
    /// The leader's revision of each shard, or 0 if reads do not require it.
    leader_revisions: Box<[AtomicU64]>,
    /// The number of shards for which reads still wait.
    loading: watch::Sender<usize>,
    /// Every replica has had all writes that were acknowledged before this process started.
    is_current: AtomicBool,
}

impl RestartGuard {
    /// Call this before the replicas start, so that it sees only those that were opened from disk.
    pub(crate) fn new(replicas: Arc<Replicas>) -> Self {
        let has_restarted = !replicas.held().is_empty();
        let shards = if has_restarted {
            replicas.shards() as usize
        } else {
            0
        };
        let data_dir = &replicas.options().data_dir;
        Self {
            saved: replicas.is_durable().then(|| SavedWrites::open(data_dir)),
            leader_revisions: (0..shards).map(|_| AtomicU64::new(0)).collect(),
            loading: watch::Sender::new(shards),
            is_current: AtomicBool::new(shards == 0),
            replicas,
        }
    }

    /// Follows the replicas until they are current, and maintains the saved revisions. Never returns.
    pub(crate) async fn run(&self, cache: &Cache, acknowledged: &AcknowledgedWrites) {
        let confirm = async {
            let mut shards = Vec::new();
            for (shard, required) in (0..).zip(&self.leader_revisions) {
                shards.push(self.follow_shard(cache, shard, required));
            }
            let remote: Vec<_> = join_all(shards).await.into_iter().flatten().collect();
            if let Some(peers) = self.replicas.peers().filter(|_| !remote.is_empty()) {
                let mut token = Token::new(peers.identity().epoch);
                for (shard, revision) in remote {
                    token.see(shard, revision);
                }
                acknowledged.record_all(&token);
            }
            self.is_current.store(true, Ordering::Release);
        };
        let save = async {
            match &self.saved {
                Some(saved) => saved.run().await,
                None => std::future::pending().await,
            }
        };
        tokio::join!(confirm, save);
    }

    /// Returns whether reads need nothing from this guard any more.
    #[inline]
    pub(crate) fn is_current(&self) -> bool {
        self.is_current.load(Ordering::Acquire)
    }

    /// Returns whether reads must call [`Self::until_loaded`].
    #[inline]
    pub(crate) fn is_loading(&self) -> bool {
        !self.is_current() && *self.loading.borrow() > 0
    }

    /// Waits until [`Self::cover`] knows what reads require.
    pub(crate) async fn until_loaded(&self, deadline: &Deadline) -> Result<(), Error> {
        let mut loading = self.loading.subscribe();
        let loaded = deadline.limit(loading.wait_for(|shards| *shards == 0));
        if loaded.await.is_ok() {
            return Ok(());
        }
        let why = self.replicas.why_awaiting_leader();
        let why = why.as_deref().unwrap_or("waiting for the leader");
        Err(Error::not_ready(Some(format!(
            "this node has restarted and may lack recent writes, so retry later or on another node: {why}"
        ))))
    }

    /// Extends `token` to cover the earlier process's writes to `keys`, or to any key if `None`.
    pub(crate) fn cover(&self, keys: Option<&[Bytes]>, token: &mut Token) {
        let (Some(peers), Some(table)) = (self.replicas.peers(), self.replicas.slot_table()) else {
            return;
        };
        let mut required = Token::new(peers.identity().epoch);
        for (slot, shard) in slots(table, keys) {
            let saved = self.saved.as_ref();
            let saved = saved.map_or(0, |saved| saved.revision(required.epoch(), slot));
            let of_leader = self.leader_revisions.get(shard as usize);
            let revision = saved.max(of_leader.map_or(0, |known| known.load(Ordering::Acquire)));
            if revision > required.revision(shard) {
                required.see(shard, revision);
            }
        }
        token.merge(&required);
    }

    /// Records a write to `keys`, or to any key if `None`. Its reply must wait for
    /// [`Self::until_saved`] with the result.
    pub(crate) fn record(&self, keys: Option<&[Bytes]>, token: &Token) -> u64 {
        let (Some(saved), Some(table)) = (&self.saved, self.replicas.slot_table()) else {
            return 0;
        };
        let revisions = slots(table, keys).map(|(slot, shard)| (slot, token.revision(shard)));
        revisions
            .filter(|&(_, revision)| revision > 0)
            .map(|(slot, revision)| saved.record(token.epoch(), slot, revision))
            .max()
            .unwrap_or(0)
    }

    pub(crate) async fn until_saved(&self, recorded: u64) {
        if let Some(saved) = &self.saved {
            saved.until_written(recorded).await;
        }
    }

    /// Returns the leader's revision if the shard has no local replica that has become current.
    async fn follow_shard(
        &self,
        cache: &Cache,
        shard: ShardId,
        required: &AtomicU64,
    ) -> Option<(ShardId, Revision)> {
        let mut is_loading = true;
        let mut loaded = || {
            if std::mem::take(&mut is_loading) {
                self.loading.send_modify(|shards| *shards -= 1);
            }
        };
        if let Some(replica) = self.replicas.replica(shard).filter(|it| it.is_in_service()) {
            let follow = pin!(self.follow(&replica, required, &mut loaded));
            if while_in_service(&replica, follow).await.is_some() {
                return None;
            }
        }
        while self.replicas.why_awaiting_leader().is_some() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        loop {
            let deadline = self.replicas.clock().deadline(LEADER_TIMEOUT);
            while !deadline.has_passed()
                && let Some(route) = self
                    .replicas
                    .route_to(shard)
                    .filter(|it| may_have_leader(it))
            {
                if let Ok(revision) = cache.loader().catch_up(route, &deadline).await {
                    required.store(revision, Ordering::Release);
                    loaded();
                    return Some((shard, revision));
                }
                tokio::time::sleep(5 * POLL_INTERVAL).await;
            }
            // Reads continue without a leader.
            loaded();
            tokio::time::sleep(5 * POLL_INTERVAL).await;
        }
    }

    /// Keeps a shard's entry in `leader_revisions` until its replica is current.
    async fn follow(&self, replica: &Replica, required: &AtomicU64, mut loaded: impl FnMut()) {
        let is_current = || replica.lag().is_some();
        while !is_current() && self.replicas.why_awaiting_leader().is_some() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let deadline = replica.deadline(LEADER_TIMEOUT);
        let mut revision = None;
        while !is_current()
            && revision.is_none()
            && !deadline.has_passed()
            && self.expects_leader(replica)
        {
            revision = replica.leader_revision(&deadline).await;
            replica.next_leader(&deadline).await;
        }
        required.store(revision.unwrap_or(0), Ordering::Release);
        loaded();

        while !is_current() {
            if revision.is_none() && replica.leader().is_some() {
                let deadline = replica.deadline(LEADER_TIMEOUT);
                revision = replica.leader_revision(&deadline).await;
            } else if replica.leaderless_for() >= Some(LEADER_TIMEOUT) {
                // Reads continue without a leader.
                revision = None;
            }
            required.store(revision.unwrap_or(0), Ordering::Release);
            tokio::time::sleep(5 * POLL_INTERVAL).await;
        }
        required.store(0, Ordering::Release);
    }

    /// Returns whether the shard has a leader, or this node has reached enough voters to elect one.
    fn expects_leader(&self, replica: &Replica) -> bool {
        let (voters, peers) = (replica.voters(), self.replicas.peers());
        let has_responded = |voter| peers.as_ref().is_some_and(|p| p.view(0, voter).is_some());
        let present = voters
            .iter()
            .filter(|&&voter| voter == replica.node_id() || has_responded(voter));
        replica.leader().is_some() || present.count() > voters.len() / 2
    }
}

/// Returns whether a shard has a leader, or enough holders have reported it to elect one.
fn may_have_leader(route: &Route) -> bool {
    let has_quorum = route
        .report()
        .is_some_and(|it| route.holders().len() > it.voters.len() / 2);
    route.leader().is_some() || has_quorum && route.cut_off_for().is_none()
}

/// Returns the slots of `keys`, or all slots if `None`, with their shards.
fn slots<'a>(
    table: &'a SlotTable,
    keys: Option<&'a [Bytes]>,
) -> impl Iterator<Item = (Slot, ShardId)> + 'a {
    let of_keys = keys.unwrap_or_default().iter();
    let all = if keys.is_none() {
        0..table.rule().slots()
    } else {
        0..0
    };
    of_keys
        .map(move |key| table.rule().slot_of(key))
        .chain(all.map(Slot))
        .map(move |slot| (slot, table.shard_of_slot(slot)))
}
