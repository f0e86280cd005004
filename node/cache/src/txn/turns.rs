//! Orders the optimistic transactions that contend for a key, first come first served across the cluster.
//!
//! Without turns, the node closest to the leader would win every conflict. The shard's leader keeps the
//! queues. A turn is advisory: a caller that gets none in time goes on, and its comparisons keep it correct.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use holdfast_proto::{
    Token,
    peer::{EndTurnRequest, TakeTurnRequest},
};
use holdfast_raft::{Deadline, Leader, Replica, Route, task};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use xxhash_rust::xxh3::xxh3_64;

use crate::{read::is_replaying, router::Router};

/// The keys that one turn covers.
const KEYS_MAX: usize = 64;
const WAIT_MAX: Duration = Duration::from_secs(2);
/// How long a peer may keep a turn, and so how long a failed peer delays the others.
const LOAN_MAX: Duration = Duration::from_secs(1);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(50);

part! {
    /// Grants turns on the keys whose shards this node leads, and asks the leader for the others.
    pub struct Turns {
        router: Router,
        /// The callers that hold or await each key.
        queues: TurnQueues = TurnQueues::default(),
        /// The turns that peers hold. Dropping the sender ends the turn.
        loans: Arc<Mutex<HashMap<u64, oneshot::Sender<()>>>> = Arc::default(),
    }
}

/// The queues by the hash of the key. A queue lives as long as someone holds or awaits its permit.
#[derive(Default)]
struct TurnQueues(Mutex<HashMap<u64, Weak<Semaphore>>>);

/// A turn, which ends when it is dropped.
pub struct Turn {
    _permits: Vec<OwnedSemaphorePermit>,
    /// Dropping this returns a turn that another node has lent.
    _borrowed: Option<oneshot::Sender<()>>,
    /// The writes of earlier turns, which loads from a holder must wait for.
    pub token: Token,
}

impl Turns {
    /// Waits for a turn on `keys` from the leader of the first, and until this node's replica, if it
    /// has one, has applied the writes of earlier turns.
    pub async fn take(&self, keys: &[Bytes], deadline: &Deadline) -> Option<Turn> {
        let route = self.router.route(keys.first()?)?;
        let (leader, deadline) = (route.leader()?, deadline.at_most(WAIT_MAX));
        let hashes = keys.iter().take(KEYS_MAX).map(|key| xxh3_64(key)).collect();
        if leader.is_self {
            return deadline.limit(self.queues.take(hashes)).await.ok()?;
        }
        if route.local().is_some_and(|replica| is_replaying(&replica)) {
            // It would hold up the other nodes while it waits for the earlier turns' writes.
            return None;
        }
        self.borrow(route, leader, hashes, &deadline).await
    }

    /// Waits for a turn on behalf of a peer, and returns its ID.
    pub async fn lend(&self, replica: &Replica, hashes: Vec<u64>) -> Option<u64> {
        let deadline = replica.deadline(WAIT_MAX);
        let turn = deadline.limit(self.queues.take(hashes)).await.ok()??;
        let (id, loans) = (rand::random::<u64>(), self.loans.clone());
        let (end, ended) = oneshot::channel();
        loans.lock().insert(id, end);
        task::spawn(async move {
            let _ = tokio::time::timeout(LOAN_MAX, ended).await;
            loans.lock().remove(&id);
            drop(turn);
        });
        Some(id)
    }

    pub fn end_loan(&self, id: u64) {
        self.loans.lock().remove(&id);
    }

    async fn borrow(
        &self,
        route: &Route,
        leader: Leader,
        key_hashes: Vec<u64>,
        deadline: &Deadline,
    ) -> Option<Turn> {
        let (peers, header) = (self.router.peers()?, route.header(leader.id));
        let request = TakeTurnRequest {
            header: None,
            key_hashes,
            pauses_writes: false,
        };
        let deposed = async {
            while route.leader().is_some_and(|now| now.id == leader.id) {
                tokio::time::sleep(LEADER_POLL_INTERVAL).await;
            }
        };
        let call = peers.call_until(header, deadline, request, deposed);
        let granted = call.await.ok()?;
        let (header, expiry) = (
            route.header(leader.id),
            self.router.clock().deadline(LOAN_MAX),
        );
        let request = EndTurnRequest {
            header: None,
            turn: granted.turn,
        };
        let mut token = Token::new(peers.identity().epoch);
        let (borrowed, dropped) = oneshot::channel::<()>();
        task::spawn(async move {
            if expiry.limit(dropped).await.is_ok() {
                // If this fails, the turn expires.
                let _ = peers.call(header, &expiry, request).await;
            }
        });
        let revision = granted.revision;
        if let Some(replica) = route.local() {
            let mut applied = replica.watch_applied();
            let caught_up = async { applied.wait_for(|at| at.revision >= revision).await.is_ok() };
            let _ = deadline.at_most(LOAN_MAX).limit(caught_up).await;
        } else {
            token.see(route.shard(), revision);
        }
        Some(Turn {
            _permits: Vec::new(),
            _borrowed: Some(borrowed),
            token,
        })
    }
}

impl TurnQueues {
    async fn take(&self, mut hashes: Vec<u64>) -> Option<Turn> {
        hashes.truncate(KEYS_MAX);
        // One order for all callers rules out a deadlock.
        hashes.sort_unstable();
        hashes.dedup();
        let mut permits = Vec::with_capacity(hashes.len());
        for hash in hashes {
            permits.push(self.queue(hash).acquire_owned().await.ok()?);
        }
        Some(Turn {
            _permits: permits,
            _borrowed: None,
            token: Token::default(),
        })
    }

    fn queue(&self, hash: u64) -> Arc<Semaphore> {
        let mut queues = self.0.lock();
        if let Some(queue) = queues.get(&hash).and_then(Weak::upgrade) {
            return queue;
        }
        if queues.len() == queues.capacity() {
            queues.retain(|_, queue| queue.strong_count() > 0);
            let live = queues.len();
            queues.reserve(live);
        }
        let queue = Arc::new(Semaphore::new(1));
        queues.insert(hash, Arc::downgrade(&queue));
        queue
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn turns_on_a_key_follow_arrival_order() {
        let turns = TurnQueues::default();
        let first = turns.take(vec![2, 1, 2]).await;
        let (mut second, mut third) = (pin!(turns.take(vec![2])), pin!(turns.take(vec![2])));
        assert!(second.as_mut().now_or_never().is_none());
        assert!(third.as_mut().now_or_never().is_none());
        assert!(turns.take(vec![3]).await.is_some());

        drop(first);
        assert!(third.as_mut().now_or_never().is_none());
        assert!(second.await.is_some());
        assert!(third.await.is_some());
    }

    #[tokio::test]
    async fn idle_queues_are_forgotten() {
        let turns = TurnQueues::default();
        for hash in 0..10_000 {
            assert!(turns.take(vec![hash]).await.is_some());
        }
        assert!(turns.0.lock().len() < 100);
    }
}
