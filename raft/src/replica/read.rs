//! What a read must have seen before memory may answer it: nothing, a session's revisions, every
//! write acknowledged until some time ago, or every one before it, which takes a round that proves
//! who leads.

use std::time::Duration;

use holdfast_proto::{Revision, Token};

use super::Replica;
use crate::{
    consensus::read_index::leader_proof::{Unproven, Word},
    error::ReadError,
    runtime::clock::Deadline,
};

/// What a read must have seen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Seen {
    /// Whatever this replica has.
    Anything,
    /// What a session has seen.
    Token(Token),
    /// Every write acknowledged until so long ago.
    Within(Duration),
    /// Every write acknowledged before now.
    Everything,
}

impl Replica {
    /// Whether this replica may answer a read that must have `seen` so much, at once.
    pub fn has_seen(&self, seen: &Seen) -> bool {
        let has_seen = match seen {
            Seen::Anything => true,
            Seen::Token(token) => {
                token.epoch() == self.peers.identity().epoch
                    && token.revision(self.shard) <= self.state.applied().revision
            }
            Seen::Within(most) => self.is_current_within(*most),
            Seen::Everything => false,
        };
        has_seen && !self.must_catch_up()
    }

    /// Waits until this replica may answer a read that must have `seen` so much. `patience` is how
    /// long it waits for a session's revision, or for a proof that it is current, before it says that
    /// it is behind.
    pub async fn wait_until_seen(
        &self,
        seen: &Seen,
        patience: Duration,
        deadline: &Deadline,
    ) -> Result<(), ReadError> {
        match seen {
            Seen::Anything => Ok(()),
            Seen::Token(token) => {
                self.wait_for_token(token, &deadline.at_most(patience))
                    .await
            }
            Seen::Within(most) => self.wait_until_current(*most, patience, deadline).await,
            Seen::Everything => self.wait_for_everything(deadline).await,
        }
    }

    async fn wait_for_token(&self, token: &Token, deadline: &Deadline) -> Result<(), ReadError> {
        let epoch = self.peers.identity().epoch;
        if token.epoch() != epoch {
            return Err(ReadError::TokenEpoch {
                token: token.epoch(),
                cluster: epoch,
            });
        }
        let wanted = token.revision(self.shard);
        if self.state.applied().revision >= wanted {
            return Ok(());
        }
        self.wait_for_revision(wanted, deadline).await
    }

    /// A session has seen more than this replica, which leads or asks whoever does: what it does not
    /// have once it is level, the shard never had.
    pub async fn wait_until_level(
        &self,
        wanted: Revision,
        deadline: &Deadline,
    ) -> Result<(), ReadError> {
        self.wait_for_everything(deadline).await?;
        let applied = self.state.applied().revision;
        match applied >= wanted {
            true => Ok(()),
            false => Err(ReadError::TokenAhead {
                shard: self.shard,
                applied,
                wanted,
            }),
        }
    }

    fn is_current_within(&self, most: Duration) -> bool {
        self.lag().is_some_and(|lag| lag <= most)
    }

    /// By what is known already, else by a round of its own while somebody leads: who is cut off says
    /// so at once.
    async fn wait_until_current(
        &self,
        most: Duration,
        patience: Duration,
        deadline: &Deadline,
    ) -> Result<(), ReadError> {
        let deadline = deadline.at_most(match self.leader() {
            // At a slow pace a silent leader counts for seconds: its silence is time already waited.
            Some(leader) if !leader.is_self => (patience + self.peers.round_trip(leader.id))
                .saturating_sub(self.leader_clock.overdue()),
            _ => patience,
        });
        while !self.is_current_within(most) {
            if deadline.has_passed() || self.leader().is_none() {
                return Err(self.too_old(most));
            }
            match deadline.limit(self.read_rounds.join()).await {
                Ok(None) => return Err(ReadError::Overloaded),
                Ok(Some(Ok(index))) => {
                    let _ = self.wait_for_index(index, &deadline).await;
                    // Another round would take as long as this one.
                    return match self.is_current_within(most) {
                        true => Ok(()),
                        false => Err(self.too_old(most)),
                    };
                }
                Ok(Some(Err(_))) => self.next_leader(&deadline).await,
                Err(_) => {}
            }
        }
        Ok(())
    }

    fn too_old(&self, most: Duration) -> ReadError {
        ReadError::TooOld {
            lag: self.lag(),
            most,
        }
    }

    async fn wait_for_everything(&self, deadline: &Deadline) -> Result<(), ReadError> {
        let mut last = ReadError::NoLeader;
        while !deadline.has_passed() {
            match deadline.limit(self.read_rounds.join()).await {
                Err(_) => return Err(last),
                Ok(None) => return Err(ReadError::Overloaded),
                Ok(Some(Ok(index))) => return self.wait_for_index(index, deadline).await,
                Ok(Some(Err(Unproven::NoLeader))) => last = ReadError::NoLeader,
                Ok(Some(Err(Unproven::NoQuorum))) => last = ReadError::NoQuorum,
            }
            self.next_leader(deadline).await;
        }
        Err(last)
    }

    /// Waits until this replica has applied a log entry.
    pub async fn wait_for_index(&self, index: u64, deadline: &Deadline) -> Result<(), ReadError> {
        let mut applied = self.state.watch_applied();
        let reached = applied.wait_for(|applied| applied.index >= index);
        match deadline.limit(reached).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(ReadError::Deadline),
        }
    }

    /// Waits until this replica has applied a revision.
    pub async fn wait_for_revision(
        &self,
        revision: Revision,
        deadline: &Deadline,
    ) -> Result<(), ReadError> {
        let mut applied = self.state.watch_applied();
        let reached = applied.wait_for(|applied| applied.revision >= revision);
        match deadline.limit(reached).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(ReadError::Behind {
                applied: self.state.applied().revision,
                wanted: revision,
            }),
        }
    }

    /// Proves that this node leads, and says what must be applied before a read may be answered.
    pub(crate) async fn confirm_leadership(&self) -> Result<u64, Unproven> {
        self.proof.prove(|agreed| agreed.is_quorum(None)).await
    }

    /// The same for the reads of a peer, in a round with all others.
    pub(crate) async fn read_index_for_peer(&self, word: Option<Word>) -> Result<u64, Unproven> {
        let joined = self.read_rounds.join_for_peer(word).await;
        joined.unwrap_or(Err(Unproven::NoQuorum))
    }
}
