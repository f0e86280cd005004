//! Where a read is answered: on this replica once it has seen enough, else on the leader, over one
//! hop and never further. Where neither can, it says so, or is served from behind if it takes that.

use std::{sync::Arc, time::Duration};

use holdfast_proto::{Key, peer::ReadRequest, reason, v1};
use holdfast_raft::{CallError, Deadline, Leader, ReadError, ReadRequirement, Replica};
use tracing::{Instrument as _, Span};

use super::options::ReadOptions;
use crate::{
    cache::Cache,
    error::{Error, error_of},
    request::Waiting,
};

/// How long a read that only the leader can answer waits for there to be one: an election and some.
const LEADER_PATIENCE: Duration = Duration::from_secs(1);
/// What is said where there is nobody to ask, and of no answer that somebody gave.
const NOBODY_ANSWERS: [&str; 5] = [
    reason::NO_LEADER,
    reason::NO_QUORUM,
    reason::BEHIND,
    reason::NOT_READY,
    reason::DEADLINE,
];

/// Whether a read may go on to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Hop {
    Allowed,
    /// It came from a peer that took this node for the leader.
    Taken,
}

/// Who answers.
pub(crate) enum Reached {
    /// This replica, now: it has seen what the read asks for.
    Here,
    /// This replica, now: it is behind, and the read takes that.
    Behind,
    /// The leader has answered.
    Leader(v1::BatchGetResponse),
}

impl Cache {
    /// Waits until this replica may answer, or lets the leader answer `keys`. Does nothing for a
    /// read that takes what is there.
    pub(crate) async fn reach(
        &self,
        replica: &Arc<Replica>,
        keys: &[Key],
        controls: &ReadOptions,
        hop: Hop,
        deadline: &Deadline,
    ) -> Result<Reached, Error> {
        if replica.must_catch_up() {
            if hop == Hop::Taken {
                return Err(Error::new(
                    reason::NOT_READY,
                    "this replica has not caught up since it joined; retry on another node",
                ));
            }
            let reached = self.reach_leader(replica, keys, controls, LEADER_PATIENCE, deadline);
            return Box::pin(reached).await;
        }
        // Who takes what is here is answered while he still waits, and not after an election.
        let (deadline, patience) = match controls.serves_behind {
            true => (&deadline.at_most(deadline.left() * 3 / 4), Duration::ZERO),
            false => (deadline, LEADER_PATIENCE),
        };
        let behind = match self.wait_here(replica, controls, deadline).await {
            Ok(()) => return Ok(Reached::Here),
            Err(error) => error,
        };
        let reached = match behind {
            ReadError::Behind { wanted, .. } if is_led_here(replica) => {
                let patience = deadline.at_most(LEADER_PATIENCE);
                match replica.wait_until_level(wanted, &patience).await {
                    Ok(()) => Ok(Reached::Here),
                    Err(error) => Err(self.sent_to_leader(replica, error.into())),
                }
            }
            ReadError::Behind { .. } if hop == Hop::Allowed => {
                let reached = self.reach_leader(replica, keys, controls, patience, deadline);
                Box::pin(reached).await
            }
            _ => Err(self.sent_to_leader(replica, behind.clone().into())),
        };
        reached.or_else(|error| self.without_leader(replica, controls, behind, error))
    }

    /// This replica is behind, and nobody else could answer.
    fn without_leader(
        &self,
        replica: &Replica,
        controls: &ReadOptions,
        behind: ReadError,
        error: Error,
    ) -> Result<Reached, Error> {
        let is_behind = matches!(behind, ReadError::Behind { .. } | ReadError::TooOld { .. });
        if !is_behind || !NOBODY_ANSWERS.contains(&error.reason()) {
            return Err(error);
        }
        match controls.serves_behind {
            true => Ok(Reached::Behind),
            // Another node may have it, though nobody leads.
            false => Err(self.sent_to_leader(replica, behind.into())),
        }
    }

    async fn wait_here(
        &self,
        replica: &Replica,
        controls: &ReadOptions,
        deadline: &Deadline,
    ) -> Result<(), ReadError> {
        let waits = match &controls.seen {
            ReadRequirement::Anything => return Ok(()),
            ReadRequirement::Token(token)
                if token.revision(replica.shard()) > replica.applied().revision =>
            {
                Some(self.waits_for("token"))
            }
            ReadRequirement::Token(_) => None,
            ReadRequirement::Within(_) if replica.has_seen(&controls.seen) => return Ok(()),
            ReadRequirement::Within(_) | ReadRequirement::Everything => {
                Some(self.waits_for("read_index"))
            }
        };
        replica
            .wait_until_seen(&controls.seen, self.settings.session_wait, deadline)
            .instrument(waits.as_ref().map_or_else(Span::none, Waiting::span))
            .await
    }

    /// This replica cannot answer: whoever leads does, unless this replica comes level before there
    /// is a leader, for which it waits with so much `patience`.
    async fn reach_leader(
        &self,
        replica: &Arc<Replica>,
        keys: &[Key],
        controls: &ReadOptions,
        patience: Duration,
        deadline: &Deadline,
    ) -> Result<Reached, Error> {
        let give_up = deadline.at_most(patience);
        loop {
            let failed = match replica.leader().filter(|leader| !leader.is_self) {
                Some(leader) => tokio::select! {
                    asked = self.ask(replica, leader, keys, controls, deadline) => match asked {
                        Ok(response) => return Ok(Reached::Leader(response)),
                        // It does not answer: perhaps it is gone and another one comes.
                        Err(error) if error.reason() == reason::NO_LEADER => error,
                        Err(error) => return Err(error),
                    },
                    // A leader that hangs must not keep a replica from answering that has come
                    // level by itself.
                    () = self.level(replica, controls, deadline) => return Ok(Reached::Here),
                    // Nor the caller until his time is up, where the way to it is cut.
                    () = replica.leader_is_gone(leader) => Error::no_leader(),
                },
                None => Error::no_leader(),
            };
            if give_up.has_passed() {
                return Err(self.sent_to_leader(replica, failed));
            }
            tokio::select! {
                () = self.level(replica, controls, deadline) => return Ok(Reached::Here),
                () = replica.next_leader(&give_up) => {}
            }
        }
    }

    /// Resolves when this replica has seen enough; never, if it does not in time or has not caught
    /// up since it joined.
    async fn level(&self, replica: &Replica, controls: &ReadOptions, deadline: &Deadline) {
        if replica.must_catch_up()
            || replica
                .wait_until_seen(&controls.seen, deadline.left(), deadline)
                .await
                .is_err()
        {
            std::future::pending::<()>().await;
        }
    }

    /// The leader's answer to a read.
    pub(crate) async fn ask(
        &self,
        replica: &Replica,
        leader: Leader,
        keys: &[Key],
        controls: &ReadOptions,
        deadline: &Deadline,
    ) -> Result<v1::BatchGetResponse, Error> {
        let peers = self.peers()?;
        let header = replica.header(leader.id);
        let question = ReadRequest {
            header: None,
            keys: keys.iter().map(|key| key.as_bytes().clone()).collect(),
            consistency: controls.level.consistency,
            token: controls.level.token.clone(),
            max_staleness: controls.level.max_staleness,
            on_behind: controls.level.on_behind,
            max_age_ms: controls.demand.max_age,
            only_if_cached: controls.demand.only_if_cached,
            no_cache: controls.demand.no_cache,
            fetch_on_miss: controls.demand.fetch_on_miss.into(),
        };
        let waits = self.waits_for("forwarded");
        let response = peers
            .call(header, deadline, question)
            .instrument(waits.span())
            .await
            .map_err(|error| match error {
                CallError::Timeout => Error::deadline(),
                CallError::Refused(status) => error_of(&status).unwrap_or_else(Error::no_leader),
                _ => Error::no_leader(),
            })?;
        match response.response {
            Some(read) if read.results.len() == keys.len() => Ok(read),
            _ => Err(Error::internal(
                "the leader returned an incomplete response to a forwarded read",
                "results are missing",
            )),
        }
    }
}

fn is_led_here(replica: &Replica) -> bool {
    replica.leader().is_some_and(|leader| leader.is_self)
}
