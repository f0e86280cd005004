//! Commits the writes of a pipeline together, also across the reads between them.
//!
//! Such a read first runs before the commit, where it is authorized and counted, and cannot see a later
//! write. If the batch has one shard, the read then runs again at its place in the log. Shards commit
//! independently, so a batch with several spans only the reads that may overtake the writes before them.
//!
//! A MULTI block is one write or one read, and the replies before its EXEC count as reads without keys.
//! A block that both reads and writes runs only in the log, so its batch must have one shard.

use std::{
    collections::{HashSet, VecDeque},
    io,
    time::Duration,
};

use bytes::Bytes;
use futures::FutureExt as _;
use holdfast_cache::{Cache, TxnOp};
use holdfast_policy::redis::RedisConsistency;

use super::Pipeline;
use crate::{
    commands::Command,
    input::{CommandKind, SMALL_BYTES},
    plan::Plan,
    reply::Reply,
    session::WriteQueue,
};

/// The values that the writes of one batch return, as GETSET does. Their sizes are only estimates.
const RETURNED_VALUES_MAX: usize = 32;
/// The keys that the reads of one batch name.
const READ_KEYS_MAX: usize = 128;
/// How long a read may hold back the writes before it. A slower one runs after them.
const EARLY_READ_TIMEOUT: Duration = Duration::from_millis(250);

/// A command of a batch.
pub(super) struct Step {
    pub(super) plan: Plan,
    /// `None` for a write.
    pub(super) read: Option<Command>,
    /// The size of the values that a read had before the commit, if its reply shows that.
    read_bytes: Option<usize>,
}

/// The reply that a read had before the commit.
struct EarlyReply {
    /// The read's index in the batch.
    position: usize,
    reply: Reply,
    /// The reply is valid even if the writes before the read succeed.
    may_overtake: bool,
    /// The read runs again in the log, and this reply serves only if that fails.
    is_logged: bool,
    /// The reply is no older than those before it.
    is_in_order: bool,
}

impl Pipeline {
    pub(super) async fn run_writes(&mut self, first: Plan) -> io::Result<()> {
        let mut steps = self.collect_steps(first);
        let joined = steps.iter().skip(1);
        self.session
            .track_batched(joined.flat_map(|step| step.plan.tracked_keys()));
        self.flush().await?;
        let mut early = VecDeque::new();
        let reads = |step: &Step| !step.is_write() || step.read_keys() > 0;
        if steps.iter().any(reads) {
            early = self.read_early(&mut steps).boxed().await;
        }
        let mut queue = WriteQueue::new(steps.into_iter().map(|step| (step.plan, step.read_bytes)));
        let (mut position, mut has_written, mut has_read) = (0, false, false);
        while !queue.is_empty() {
            let (in_flight, is_authenticated) = self.begin(CommandKind::Write);
            let write = Box::pin(self.session.run_writes(&mut queue));
            let (results, started) = self.input.run(write, is_authenticated).await;
            drop(in_flight);
            self.account(CommandKind::Write, started);
            let mut replies = Vec::with_capacity(results.len());
            for result in results {
                let read = early.pop_front_if(|read| read.position == position);
                position += 1;
                has_written |= read.is_none() && result.is_ok();
                replies.push(match (result, read) {
                    (_, Some(read)) if !read.is_logged => read.reply,
                    // Reads outlast an outage.
                    (Err(_), Some(read))
                        if read.is_in_order && !has_read && (read.may_overtake || !has_written) =>
                    {
                        read.reply
                    }
                    (result, read) => {
                        has_read |= read.is_some() && result.is_ok();
                        result.unwrap_or_else(Reply::from)
                    }
                });
            }
            self.send_replies(replies).await?;
        }
        Ok(())
    }

    /// Takes the commands up to the last write that might share a commit with `first`.
    fn collect_steps(&mut self, first: Plan) -> Vec<Step> {
        let first = Step::write(first);
        let (mut values, mut read_keys) = (first.plan.returned_values(), first.read_keys());
        let mut steps = vec![first];
        while values < RETURNED_VALUES_MAX && read_keys <= READ_KEYS_MAX {
            let step = match self.next_command() {
                Some(Command::Write(plan)) => {
                    values += plan.returned_values();
                    Step::write(plan)
                }
                read => {
                    let follows_read = steps.last().is_some_and(|step| step.read.is_some());
                    let plan = read.as_ref().and_then(|it| self.span(it, follows_read));
                    let Some(plan) = plan else {
                        self.put_back(read);
                        break;
                    };
                    Step {
                        plan,
                        read,
                        read_bytes: None,
                    }
                }
            };
            read_keys += step.read_keys();
            steps.push(step);
        }
        self.cut(&mut steps, usize::MAX);
        steps
    }

    /// Returns the plan of a command that is no write, if a batch may span it.
    fn span(&self, command: &Command, follows_read: bool) -> Option<Plan> {
        let cache = &self.resp.cache;
        let overlaps = matches!(command, Command::Read(_)) && !self.was_cut_short;
        // A write must not wait for a fetch, and a read batch shares its trips to holders and the disk.
        let is_slow = |key: &Bytes| {
            cache.hits().may_wait_for_upstream(key)
                || (follows_read && cache.router().needs_disk(key))
                || (follows_read && !overlaps && cache.router().is_remote(key))
        };
        let is_linearizable = self.resp.settings.consistency == RedisConsistency::Linearizable;
        // Under a restriction, parsing a command may close the connection.
        if self.restriction.is_some()
            || (is_linearizable && !matches!(command, Command::Ready(_)))
            || command.batch_keys().unwrap_or_default().iter().any(is_slow)
        {
            return None;
        }
        command.read_plan(self.session.database)
    }

    /// Ends a batch with the last write of its first `length` steps, and queues the rest again.
    pub(super) fn cut(&mut self, steps: &mut Vec<Step>, length: usize) {
        let last_write = steps.iter().take(length).rposition(Step::is_write);
        for step in steps.drain(last_write.map_or(0, |last| last + 1)..).rev() {
            let command = step.read.unwrap_or(Command::Write(step.plan));
            self.queued.push_front(command);
        }
    }

    /// Runs the reads of a batch, and ends it before one that it cannot span. A read that does not run
    /// again in the log is left with an empty plan.
    async fn read_early(&mut self, steps: &mut Vec<Step>) -> VecDeque<EarlyReply> {
        let resp = self.resp.clone();
        let overtaking = overtaking_steps(steps);
        let logged = logged_steps(&resp.cache, steps, overtaking);
        self.cut(steps, logged.max(overtaking));
        let _in_flight = self.session.caller.begin_request();
        let fits_log = steps.len() <= logged;
        let mut remote = self.read_remotely(steps, fits_log).await;
        let uses_log = steps.len() <= logged;
        let (mut early, mut bytes, mut length) = (VecDeque::new(), 0, steps.len());
        for (position, step) in steps.iter_mut().enumerate() {
            let Some(read) = &step.read else { continue };
            let is_logged = uses_log && step.can_read_in_log(&resp.cache);
            let finished = remote.pop_front_if(|read| read.position == position);
            let finished =
                finished.map(|read| (read.answer, self.session.join(read.session, step.keys())));
            let ((reply, value_bytes), is_in_order) = match finished {
                Some((answer, is_in_order)) if is_in_order || is_logged => (answer, is_in_order),
                _ => {
                    self.set_early_deadline();
                    (read.answer_read(&mut self.session).await, true)
                }
            };
            // No budget covers these replies.
            self.session.release_buffers();
            // The log returns the whole value, also for a part of it.
            let read_bytes = reply.size().max(if is_logged { value_bytes } else { 0 });
            bytes += read_bytes;
            if is_logged && !matches!(read, Command::Other(..)) {
                step.read_bytes = Some(read_bytes);
            }
            if bytes > SMALL_BYTES || (reply.is_error() && !step.plan.ops.is_empty()) {
                // The read runs again after the commit, and its failure must not shorten any deadline.
                self.session.has_stalled = false;
                length = position;
                break;
            }
            early.push_back(EarlyReply {
                position,
                reply,
                may_overtake: position < overtaking,
                is_logged,
                is_in_order,
            });
        }
        self.was_cut_short = length < steps.len();
        self.cut(steps, length);
        early.retain(|read| read.position < steps.len());
        for read in early.iter().filter(|read| !read.is_logged) {
            steps[read.position].plan = Plan::empty();
        }
        early
    }

    pub(super) fn set_early_deadline(&mut self) {
        let deadline = self.input.deadline(CommandKind::Read);
        self.session.deadline = deadline.at_most(EARLY_READ_TIMEOUT);
    }
}

impl Step {
    fn write(plan: Plan) -> Self {
        Self {
            plan,
            read: None,
            read_bytes: None,
        }
    }

    pub(super) fn is_write(&self) -> bool {
        self.read.is_none()
    }

    /// Returns the number of keys that a read names, or the read commands of a block.
    fn read_keys(&self) -> usize {
        match self.plan.reply.block() {
            Some(block) => block.read_keys,
            None if self.is_write() => 0,
            None => self.plan.ops.len(),
        }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.plan.ops.iter().flat_map(TxnOp::keys)
    }

    /// Returns whether a transaction gives this read the right reply. It would not fetch a missing value.
    fn can_read_in_log(&self, cache: &Cache) -> bool {
        !self.plan.ops.is_empty()
            && cache.router().can_combine_keys(self.keys())
            && !self.keys().any(|key| cache.hits().has_upstream(key))
    }
}

/// Returns the length of the longest batch whose reads may all run before its writes. A read may overtake
/// only unconditional SETs of other keys: the reply to any other write may tell that a lock is held.
fn overtaking_steps(steps: &[Step]) -> usize {
    let is_plain_set = |op: &TxnOp| matches!(op, TxnOp::Set { request, if_present: false, .. } if !request.if_absent);
    let (mut written, mut are_plain) = (HashSet::new(), true);
    for (position, step) in steps.iter().enumerate() {
        if step.is_write() {
            if step.read_keys() > 0 {
                // The block's reads cannot run early. Alone, it needs no ordering.
                return position.max(1);
            }
            are_plain &= step.plan.ops.iter().all(is_plain_set);
            written.extend(step.keys());
        } else if step.keys().any(|key| !are_plain || written.contains(key)) {
            return position;
        }
    }
    steps.len()
}

/// Returns the length of the longest batch that one shard's log can order. A read that cannot run there
/// must be among the first `overtaking` steps, and must not overtake a read that can.
fn logged_steps(cache: &Cache, steps: &[Step], overtaking: usize) -> usize {
    let router = cache.router();
    let shard_of = |key: &Bytes| router.route(key).map(|route| route.shard());
    let shard = steps.iter().flat_map(Step::keys).next().and_then(shard_of);
    let mut has_logged_read = false;
    for (position, step) in steps.iter().enumerate() {
        let is_ordered = if step.is_write() || step.can_read_in_log(cache) {
            has_logged_read |= !step.is_write();
            step.keys().all(|key| shard_of(key) == shard)
        } else {
            step.plan.ops.is_empty() || (position < overtaking && !has_logged_read)
        };
        if !is_ordered {
            return position;
        }
    }
    steps.len()
}
