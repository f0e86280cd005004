//! Delays the plain writes to some keys on every node, so that an optimistic transaction that keeps
//! losing to them can commit.
//!
//! A pause is advisory and expires. A write waits only for the pauses that it finds on arrival, and for
//! at most half of its remaining time.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use holdfast_proto::peer::{EndTurnRequest, TakeTurnRequest};
use holdfast_raft::{Deadline, task};
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, DropGuard};
use xxhash_rust::xxh3::xxh3_64;

use super::Mutation;
use crate::{router::Router, txn::TxnOp};

/// The keys that one pause covers.
const KEYS_MAX: usize = 64;
/// Further pauses have no effect.
const PAUSES_MAX: usize = 256;
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// A pause on all nodes, which ends when it is dropped.
pub struct WritePause {
    _end: DropGuard,
    expiry: Deadline,
}

part! {
    /// The pauses that are in effect on this node.
    pub struct WritePauses {
        router: Router,
        /// The length of `by_id`, so that a write takes no lock while there is no pause.
        count: AtomicUsize = AtomicUsize::new(0),
        /// The hashes of each pause's keys, and the token that ends it.
        by_id: Mutex<HashMap<u64, (Vec<u64>, CancellationToken)>> = Mutex::default(),
    }
}

impl WritePauses {
    /// Asks every node to pause the writes to `keys`, without waiting for the responses.
    pub fn pause(self: &Arc<Self>, keys: &[Bytes]) -> Option<WritePause> {
        // Every node holds shard 0, and so accepts its header.
        let replica = self.router.first().filter(|_| !keys.is_empty())?;
        let peers = self.router.peers()?;
        let hashes: Vec<u64> = keys.iter().take(KEYS_MAX).map(|key| xxh3_64(key)).collect();
        let (end, expiry) = (CancellationToken::new(), replica.deadline(PAUSE_MAX));
        for member in peers.members() {
            let id = member.id;
            if id == replica.node_id() {
                continue;
            }
            let request = TakeTurnRequest {
                header: None,
                key_hashes: hashes.clone(),
                pauses_writes: true,
            };
            let (peers, replica) = (peers.clone(), replica.clone());
            let (end, expiry) = (end.clone(), expiry.clone());
            task::spawn(async move {
                let Ok(paused) = peers.call(replica.header(id), &expiry, request).await else {
                    return;
                };
                if expiry.limit(end.cancelled()).await.is_ok() {
                    let request = EndTurnRequest {
                        header: None,
                        turn: paused.turn,
                    };
                    // If this fails, the pause expires.
                    let _ = peers.call(replica.header(id), &expiry, request).await;
                }
            });
        }
        self.start(hashes, end.clone());
        Some(WritePause {
            _end: end.drop_guard(),
            expiry,
        })
    }

    /// Pauses this node's writes on behalf of a peer, and returns the ID of the pause.
    pub fn pause_for_peer(self: &Arc<Self>, mut hashes: Vec<u64>) -> u64 {
        hashes.truncate(KEYS_MAX);
        self.start(hashes, CancellationToken::new())
    }

    /// Returns the pauses that a batch must wait for.
    pub(super) fn covering(&self, mutations: &[Mutation]) -> Vec<CancellationToken> {
        if self.count.load(Ordering::Relaxed) == 0 {
            return Vec::new();
        }
        let mut written: Vec<u64> = Vec::new();
        for mutation in mutations {
            match mutation {
                Mutation::Txn(txn) if txn.compare.is_empty() => {
                    let writes = txn.then.iter().filter(|op| op.is_write());
                    written.extend(writes.flat_map(TxnOp::keys).map(|key| xxh3_64(key)));
                }
                // This may be the transaction that the pause is for.
                Mutation::Txn(_) => {}
                other => written.extend(other.key().map(|key| xxh3_64(key))),
            }
        }
        written.sort_unstable();
        let mut covering = Vec::new();
        for (hashes, end) in self.by_id.lock().values() {
            let mut hashes = hashes.iter();
            if hashes.any(|hash| written.binary_search(hash).is_ok()) {
                covering.push(end.clone());
            }
        }
        covering
    }

    fn start(self: &Arc<Self>, hashes: Vec<u64>, end: CancellationToken) -> u64 {
        let (id, mut by_id) = (rand::random::<u64>(), self.by_id.lock());
        if by_id.len() < PAUSES_MAX {
            by_id.insert(id, (hashes, end.clone()));
            self.count.store(by_id.len(), Ordering::Relaxed);
            let pauses = self.clone();
            task::spawn(async move {
                let _ = tokio::time::timeout(PAUSE_MAX, end.cancelled()).await;
                pauses.end(id);
            });
        }
        id
    }

    pub fn end(&self, id: u64) {
        let mut by_id = self.by_id.lock();
        if let Some((_, end)) = by_id.remove(&id) {
            self.count.store(by_id.len(), Ordering::Relaxed);
            end.cancel();
        }
    }
}

impl WritePause {
    pub fn has_expired(&self) -> bool {
        self.expiry.has_passed()
    }
}

/// Waits until the pauses have ended, or half of the time to `deadline` has passed.
pub(super) async fn wait(pauses: Vec<CancellationToken>, deadline: &Deadline) {
    let deadline = deadline.at_most(deadline.left() / 2);
    for pause in pauses {
        let _ = deadline.limit(pause.cancelled()).await;
    }
}
