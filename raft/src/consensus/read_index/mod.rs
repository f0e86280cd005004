//! What makes a read linearizable: a round in which the leader proves that it still leads, after
//! which a replica waits until it has applied all that was committed when the round began. Rounds
//! are shared: a read joins only one that starts after it arrived, and none is ever used again.
//!
//! ```text
//! follower   reads ─► round: own vote ─► question ──┐            ┌─► index ─► applied? ─► reads
//! leader                    reads ─► round ◄────────┴─► proof ───┘
//! ```
//! So a far read takes one way there and back, and what its leader needs beside the follower's own
//! word (`leader_proof`). A round that takes long keeps nobody waiting: the next one begins beside it.

pub(crate) mod leader_proof;

use std::{pin::pin, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::sync::{mpsc, oneshot};

use self::leader_proof::{LeaderProof, Unproven, Word};
use crate::runtime::task::Tasks;

/// Reads that wait for a round.
const QUEUE: usize = 16_384;
/// Between the beginnings of two rounds, unless the first ends sooner: near nodes share more, and
/// far ones do not wait for each other.
const APART: Duration = Duration::from_millis(5);
/// At the same time: enough for the longest way between two nodes.
const ROUNDS_MAX: usize = 64;

#[derive(Clone)]
pub(crate) struct ReadRounds {
    queue: mpsc::Sender<Waiting>,
}

struct Waiting {
    asked: Asked,
    done: oneshot::Sender<Result<u64, Unproven>>,
}

/// Who wants to know.
#[derive(Debug, Clone, Copy)]
enum Asked {
    Here,
    /// A peer that takes this node for the leader, maybe with its own word.
    ByPeer(Option<Word>),
}

impl ReadRounds {
    pub(crate) fn start(tasks: &Tasks, proof: Arc<LeaderProof>) -> Self {
        let (queue, mut arrivals) = mpsc::channel::<Waiting>(QUEUE);
        tasks.essential("read rounds", async move {
            let mut rounds = FuturesUnordered::new();
            let mut apart = pin!(tokio::time::sleep(Duration::ZERO));
            loop {
                let first = tokio::select! {
                    Some(()) = rounds.next() => continue,
                    first = arrivals.recv() => match first {
                        Some(first) => first,
                        None => return,
                    },
                };
                while !rounds.is_empty() && (!apart.is_elapsed() || rounds.len() >= ROUNDS_MAX) {
                    tokio::select! {
                        _ = rounds.next() => {}
                        () = apart.as_mut(), if !apart.is_elapsed() => {}
                    }
                }
                // Everybody who is here now, and nobody who comes while the round is under way.
                let waiting: Vec<_> = std::iter::once(first)
                    .chain(std::iter::from_fn(|| arrivals.try_recv().ok()))
                    .collect();
                apart.set(tokio::time::sleep(APART));
                rounds.push(round(&proof, waiting));
            }
        });
        Self { queue }
    }

    /// For a read on this replica. `None` if too many wait already, or this replica stops.
    pub(crate) async fn join(&self) -> Option<Result<u64, Unproven>> {
        self.wait(Asked::Here).await
    }

    /// For a peer, whose question goes no further if this node does not lead.
    pub(crate) async fn join_for_peer(&self, word: Option<Word>) -> Option<Result<u64, Unproven>> {
        self.wait(Asked::ByPeer(word)).await
    }

    async fn wait(&self, asked: Asked) -> Option<Result<u64, Unproven>> {
        let (done, result) = oneshot::channel();
        self.queue.try_send(Waiting { asked, done }).ok()?;
        result.await.ok()
    }
}

async fn round(proof: &LeaderProof, mut waiting: Vec<Waiting>) {
    let result = if proof.leads() {
        proof
            .prove(|agreed| {
                let proven = waiting.extract_if(.., |one| match one.asked {
                    Asked::Here => agreed.is_quorum(None),
                    Asked::ByPeer(word) => agreed.is_quorum(word),
                });
                proven.for_each(|one| one.tell(Ok(agreed.index)));
                waiting.is_empty()
            })
            .await
    } else {
        let by_peers = waiting.extract_if(.., |one| matches!(one.asked, Asked::ByPeer(_)));
        by_peers.for_each(|one| one.tell(Err(Unproven::NoLeader)));
        if waiting.is_empty() {
            return;
        }
        proof.ask_leader().await
    };
    waiting.into_iter().for_each(|one| one.tell(result));
}

impl Waiting {
    /// Whoever has gone needs no answer.
    fn tell(self, result: Result<u64, Unproven>) {
        let _ = self.done.send(result);
    }
}
