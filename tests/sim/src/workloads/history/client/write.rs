//! The writes of a client, and their retries.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_proto::{Token, reason, v1::RequestId};

use super::{Client, random_id};
use crate::{
    workloads::history::{
        command::{Change, Command, CommandResponse, Decision},
        record::{Isolation, KeyRead, Level, Outcome, Read, Write},
    },
    world::{Failure, Moment, NodeId, Reply},
};

const RETRIES_MAX: usize = 3;
/// How many decided requests a client keeps, to send them again.
const DECIDED_KEPT: usize = 2;

/// A write that has been sent at least once.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    command: Command,
    id: Option<RequestId>,
    start: Moment,
}

impl Client<'_> {
    /// Returns a Set of a unique value.
    pub(crate) fn set(&mut self, key: &Bytes) -> Command {
        Command::single(key.clone(), Change::Set(self.unique()))
    }

    /// Writes with a request ID. Returns `None` if the write failed or its outcome is not known yet.
    pub(crate) async fn write(&mut self, node: NodeId, command: Command) -> Option<Decision> {
        let id = Some(self.next_id(self.sequence + 1));
        let reply = self.send(node, &command, id.as_ref()).await;
        self.conclude(command, id, reply).await
    }

    /// Writes without a request ID or retries. The command must be a Set of a unique value, or the
    /// only write of a counter.
    pub(crate) async fn write_once(&mut self, node: NodeId, command: Command) -> Option<Decision> {
        let reply = self.send(node, &command, None).await;
        self.conclude(command, None, reply).await
    }

    /// Sends Sets as one ordered batch, and returns how many were applied.
    pub(crate) async fn write_batch(&mut self, node: NodeId, commands: Vec<Command>) -> u64 {
        let first = self.sequence + 1;
        let ids: Vec<_> = commands.iter().map(|_| Some(self.next_id(first))).collect();
        let requests = commands.iter().zip(ids.clone());
        let requests: Vec<_> = requests.map(|(set, id)| set.set_request(id)).collect();
        let batch = self
            .world
            .request(node, self.timeout(), |cache, call| async move {
                Ok(cache.set_batch(requests, &call).await)
            });
        let batch = batch.await;
        let results: Vec<_> = match batch.result {
            Ok(results) => {
                let results = commands.iter().zip(results);
                let results = results.map(|(set, result)| set.set_response(result));
                results
                    .map(|result| result.map_err(Failure::Error))
                    .collect()
            }
            Err(Failure::Down) => return 0,
            // The batch has no response, so the outcome of each Set is unknown.
            Err(_) => commands.iter().map(|_| Err(Failure::Crashed)).collect(),
        };
        self.check_batch_order(&commands, &results);
        let mut applied = 0;
        for ((command, id), result) in commands.into_iter().zip(ids).zip(results) {
            let reply = Reply {
                node,
                start: batch.start,
                end: batch.end,
                result,
            };
            self.note_attempt(&command, id.as_ref(), &reply);
            let decision = self.conclude(command, id, reply).await;
            applied += u64::from(matches!(decision, Some(Decision::Applied { .. })));
        }
        applied
    }

    /// Sends a recent write again, as a client that lost the response would. Returns whether the
    /// cluster repeated its decision.
    pub(crate) async fn repeat(&self, node: NodeId) -> bool {
        if self.decided.is_empty() {
            return false;
        }
        let (request, first) = &self.decided[self.world.index(self.decided.len())];
        // Errors are expected: a later request allows the cluster to forget the outcome.
        let Ok(response) = self
            .send(node, &request.command, request.id.as_ref())
            .await
            .result
        else {
            return false;
        };
        if response.decision != *first {
            self.world.violation(format_args!(
                "{request:?} returned {first:?}, but its retry returned {:?}",
                response.decision
            ));
        }
        true
    }

    /// Retries a write until its outcome is known. The caller bounds the time.
    pub(crate) async fn resolve(&mut self, request: Request) {
        loop {
            let reply = self.retry(&request).await;
            if let Ok(response) = reply.result {
                return self.record_write(&request, reply.node, reply.end, &response);
            }
        }
    }

    /// Records a write after its first attempt, and perhaps retries it first.
    async fn conclude(
        &mut self,
        command: Command,
        id: Option<RequestId>,
        mut reply: Reply<CommandResponse>,
    ) -> Option<Decision> {
        let start = reply.start;
        let request = Request { command, id, start };
        if let Err(failure) = &reply.result {
            self.check_failure(failure);
            let outcome = if failure.is_not_applied() {
                Outcome::NotApplied
            } else {
                Outcome::Unknown
            };
            if outcome == Outcome::NotApplied || request.id.is_none() {
                self.record_unacknowledged(&request, outcome);
                return None;
            }
        }
        for _ in 0..self.world.index(RETRIES_MAX + 1) {
            if reply.result.is_err() && self.world.is_running() {
                reply = self.retry(&request).await;
            }
        }
        let Ok(response) = reply.result else {
            self.recorder.unresolved.borrow_mut().push(request);
            // Later requests under the same ID would let the cluster forget this one.
            self.id = random_id(self.world);
            return None;
        };
        self.record_write(&request, reply.node, reply.end, &response);
        if request.id.is_some() {
            self.decided.truncate(DECIDED_KEPT - 1);
            self.decided
                .push_front((request, response.decision.clone()));
        }
        Some(response.decision)
    }

    async fn retry(&self, request: &Request) -> Reply<CommandResponse> {
        self.world.pause(0..50).await;
        let node = self.world.any_node();
        let reply = self.send(node, &request.command, request.id.as_ref()).await;
        match &reply.result {
            Ok(_) => self.world.count("history.retries_ok"),
            Err(failure) => self.check_failure(failure),
        }
        reply
    }

    async fn send(
        &self,
        node: NodeId,
        command: &Command,
        id: Option<&RequestId>,
    ) -> Reply<CommandResponse> {
        let (sent, sent_id) = (command.clone(), id.cloned());
        let reply = self
            .world
            .request(node, self.timeout(), |cache, call| async move {
                sent.send(sent_id, &cache, &call).await
            });
        let reply = reply.await;
        self.note_attempt(command, id, &reply);
        reply
    }

    /// Returns a new request ID. The outcomes of all requests below `done_below` are known.
    fn next_id(&mut self, done_below: u64) -> RequestId {
        self.sequence += 1;
        RequestId {
            client: self.id.clone(),
            seq: self.sequence,
            done_below,
        }
    }

    fn record_unacknowledged(&self, request: &Request, outcome: Outcome) {
        self.recorder.history.borrow_mut().writes.push(Write {
            session: None,
            start: request.start,
            outcome,
            changes: request.command.intent(),
        });
    }

    fn record_write(
        &mut self,
        request: &Request,
        node: NodeId,
        end: Moment,
        response: &CommandResponse,
    ) {
        let CommandResponse { decision, token } = response;
        if !request.command.allows(decision) {
            self.world
                .violation(format_args!("{request:?} returned {decision:?}"));
        }
        let token = Token::decode(token).expect("the cache returns valid tokens");
        let session = token.map(|token| {
            self.merge_token(&token);
            self.session
        });
        let start = request.start;
        let history = &self.recorder.history;
        match decision.clone() {
            Decision::Applied { revision, changes } => {
                let outcome = Outcome::Acknowledged { revision, end };
                history.borrow_mut().writes.push(Write {
                    session,
                    start,
                    outcome,
                    changes,
                });
                self.world.acknowledged(node);
            }
            Decision::Conflict { revision, found } => {
                self.record_unacknowledged(request, Outcome::NotApplied);
                let results = request.command.keys().cloned().zip(found);
                let results = results.map(|(key, found)| KeyRead {
                    key,
                    found,
                    required: 0,
                });
                history.borrow_mut().reads.push(Read {
                    session,
                    node,
                    start,
                    end,
                    level: Level::Linearizable,
                    isolation: revision.map_or(Isolation::PerKey, |_| Isolation::Snapshot),
                    lag: None,
                    revision: revision.unwrap_or(0),
                    results: results.collect(),
                });
            }
            Decision::Aborted => self.record_unacknowledged(request, Outcome::NotApplied),
        }
    }

    /// Checks that the Sets of a batch kept their order in each shard.
    fn check_batch_order(
        &self,
        commands: &[Command],
        results: &[Result<CommandResponse, Failure>],
    ) {
        let mut last = BTreeMap::new();
        for (key, result) in commands.iter().flat_map(Command::keys).zip(results) {
            if let Ok(response) = result
                && let Decision::Applied { revision, .. } = response.decision
                && last.insert(self.world.shard_of(key), revision) >= Some(revision)
            {
                self.world
                    .violation(format_args!("a batch was reordered: {results:?}"));
            }
        }
    }

    /// Traces an attempt, and checks that a failure says whether it was applied.
    fn note_attempt(
        &self,
        command: &Command,
        id: Option<&RequestId>,
        reply: &Reply<CommandResponse>,
    ) {
        let (world, seq) = (self.world, id.map(|id| id.seq));
        let call = format!("c{} n{} {seq:?} {command:?}", self.session, reply.node);
        match &reply.result {
            Ok(response) => world.trace(format_args!("{call}: {:?}", response.decision)),
            Err(failure) => world.trace(format_args!("{call}: {failure}")),
        }
        if let Err(Failure::Error(error)) = &reply.result
            && error.metadata(reason::APPLIED).is_none()
        {
            world.violation(format_args!("{call} failed without `applied`: {error:?}"));
        }
    }
}
