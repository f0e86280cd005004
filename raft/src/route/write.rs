//! Writes through the local replica, or straight to the leader if this node does not hold the shard.

use holdfast_proto::{
    peer::{Outcome, command::Op},
    v1::RequestId,
};

use super::Route;
use crate::{
    consensus::proposer::{
        batch::CommandBatch,
        fetch_delay::FetchDelay,
        queue::{Outcomes, only},
    },
    error::WriteError,
    replica::write::{self, WritePath},
    runtime::clock::Deadline,
};

impl Route {
    /// Like [`Replica::write`](crate::Replica::write), on any node.
    pub async fn write(
        &self,
        op: Op,
        request_id: Option<RequestId>,
        deadline: &Deadline,
    ) -> Result<Outcome, WriteError> {
        only(self.write_batch(vec![(op, request_id)], deadline).await)
    }

    /// Like [`Replica::write_batch`](crate::Replica::write_batch), on any node.
    pub fn write_batch(
        &self,
        commands: Vec<(Op, Option<RequestId>)>,
        deadline: &Deadline,
    ) -> impl Future<Output = Outcomes> + Send {
        write::write_batch(self, commands, deadline)
    }

    /// Forwards the commands until a leader accepts them. Returns `None` if none has, and a local
    /// replica has begun to serve.
    async fn forward(&self, commands: &CommandBatch, deadline: &Deadline) -> Option<Outcomes> {
        let clock = self.peers.clock();
        let delay = FetchDelay::begin(commands, || clock.monotonic());
        let mut last = None;
        while !deadline.has_passed() {
            if self.local().is_some() {
                return None;
            }
            if let Some(writer) = self
                .remote
                .writer()
                .filter(|_| self.remote.leader().is_some())
            {
                let outcomes = writer.send(commands.clone(), delay, deadline).await;
                if !write::is_retryable(&outcomes) {
                    if outcomes
                        .iter()
                        .flat_map(|it| it.as_ref().err())
                        .any(is_unknown)
                    {
                        self.refresh();
                    }
                    return Some(outcomes);
                }
                last = Some(outcomes);
            } else if self.cut_off_for().is_some() {
                self.refresh();
                break;
            }
            self.next_leader(deadline).await;
        }
        Some(last.unwrap_or_else(|| vec![Err(WriteError::NoLeader); commands.len()]))
    }
}

impl WritePath for Route {
    async fn send_until_accepted(&self, commands: &CommandBatch, deadline: &Deadline) -> Outcomes {
        loop {
            if let Some(replica) = self.local() {
                let outcomes = replica.send_until_accepted(commands, deadline).await;
                let is_absent = |outcome: &Result<Outcome, WriteError>| {
                    outcome.as_ref().is_err_and(WriteError::not_applied)
                };
                if !outcomes.iter().all(is_absent) || replica.is_in_service() {
                    return outcomes;
                }
            }
            // Boxed to keep the future of the usual write small.
            if let Some(outcomes) = Box::pin(self.forward(commands, deadline)).await {
                return outcomes;
            }
        }
    }
}

fn is_unknown(error: &WriteError) -> bool {
    !error.not_applied()
}
