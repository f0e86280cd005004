//! Commits the writes of a pipeline together, also across the reads between them.
//!
//! Those reads run after the commit, each before the reply to the next write. A write to a key that one
//! of them reads therefore starts a new batch.

use std::{
    collections::{HashSet, VecDeque},
    io,
};

use futures::FutureExt as _;

use super::Pipeline;
use crate::{
    cache::TxnOp,
    policy::redis::RedisConsistency,
    redis::{commands::Command, input::CommandKind, plan::Plan, session::WriteQueue},
};

/// The writes of one batch that return a value, such as GETSET. Their sizes are only estimates.
const RETURNED_VALUES_MAX: usize = 32;

/// Runs of consecutive reads, each after the number of writes that precede it in their batch.
type ReadRuns = VecDeque<(usize, VecDeque<Command>)>;

impl Pipeline {
    pub(super) async fn run_writes(&mut self, first: Plan) -> io::Result<()> {
        let (mut writes, mut reads) = self.collect_writes(first);
        self.flush().await?;
        let mut answered = 0;
        while !writes.is_empty() {
            let (in_flight, is_authenticated) = self.begin(CommandKind::Write);
            let write = Box::pin(self.session.run_writes(&mut writes));
            let (mut replies, started) = self.input.run(write, is_authenticated).await;
            drop(in_flight);
            self.account(CommandKind::Write, started);
            let committed = answered + replies.len();
            while let Some((after, run)) = reads.pop_front_if(|(after, _)| *after <= committed) {
                let earlier = replies.drain(..after - answered).collect();
                self.send_replies(earlier).await?;
                answered = after;
                self.run_between_writes(run).boxed().await?;
            }
            self.send_replies(replies).await?;
            answered = committed;
        }
        Ok(())
    }

    /// Takes the commands up to the last write that can share a commit with `first`.
    fn collect_writes(&mut self, first: Plan) -> (WriteQueue, ReadRuns) {
        let returns_value = |plan: &Plan| matches!(plan.ops[..], [TxnOp::Get { .. }, ..]);
        let mut values = usize::from(returns_value(&first));
        let (mut writes, mut reads) = (WriteQueue::default(), ReadRuns::new());
        let (mut run, mut read_keys) = (VecDeque::new(), HashSet::new());
        writes.push(first, false);
        while values < RETURNED_VALUES_MAX {
            match self.next_command() {
                Some(Command::Write(next))
                    if read_keys.is_empty()
                        || !next
                            .ops
                            .iter()
                            .flat_map(TxnOp::keys)
                            .any(|key| read_keys.contains(key)) =>
                {
                    values += usize::from(returns_value(&next));
                    let follows_read = !run.is_empty();
                    if follows_read {
                        reads.push_back((writes.len(), std::mem::take(&mut run)));
                    }
                    writes.push(next, follows_read);
                }
                Some(other)
                    if self.may_span(&other)
                        && other.can_run_late(self.session.database, &mut read_keys) =>
                {
                    run.push_back(other);
                }
                other => {
                    run.extend(other);
                    break;
                }
            }
        }
        run.append(&mut self.queued);
        self.queued = run;
        (writes, reads)
    }

    /// Returns whether the connection and the cache allow a batch to span this command.
    fn may_span(&self, command: &Command) -> bool {
        let mut keys = command.batch_keys().unwrap_or_default().iter();
        // Under a restriction, parsing a command may close the connection.
        self.restriction.is_none()
            && self.resp.settings.consistency != RedisConsistency::Linearizable
            // The reply to a committed write must not wait for a fetch.
            && !keys.any(|key| self.resp.cache.hits().may_wait_for_upstream(key))
    }

    async fn run_between_writes(&mut self, run: VecDeque<Command>) -> io::Result<()> {
        let later = std::mem::replace(&mut self.queued, run);
        self.is_between_writes = true;
        while let Some(command) = self.queued.pop_front() {
            self.run_unless_write(command).await?;
        }
        (self.queued, self.is_between_writes) = (later, false);
        Ok(())
    }
}
