//! Reserves the memory for what a command returns or creates, before the command runs.
//!
//! A short command such as GETEX, SETRANGE or COPY can produce a large value. The estimate comes from
//! the entries that are stored now, so a reply may still have to wait for more space.

use std::{collections::HashMap, sync::atomic::Ordering};

use bytes::Bytes;
use holdfast_cache::{Cache, TxnOp};
use holdfast_error::Error;
use holdfast_proto::{
    limits::{CLIENT_MESSAGE_BYTES_MAX, DEADLINE_DEFAULT, VALUE_BYTES_DEFAULT, VALUE_BYTES_MAX},
    peer::txn_modify::Change,
    reason,
};
use holdfast_raft::Deadline;
use holdfast_request::{ByteBudget, GrowingReservation, Permit, Reservation};

use super::Session;
use crate::{input::SMALL_BYTES, plan::Plan};

/// The values that the writes of one batch may return or create. A larger write runs alone.
const BATCH_VALUE_BYTES: usize = 2 << 20;
/// A bound on the size of a reply without its value.
const FRAMING_BYTES: usize = 32;
/// Looking up sizes may take one part in this many of a command's time.
const LOOKUP_SHARE: u32 = 4;

/// Commands that may share commits, and have not run yet: writes, and the reads between them.
pub(crate) struct WriteQueue {
    plans: Vec<Plan>,
    read_bytes: Vec<Option<usize>>,
    /// The estimate for each plan, once it has been made.
    bytes: Vec<usize>,
}

/// The operations of a command, and the size of the stored values that they return if an early read has shown it.
type EstimatedOps<'a> = (&'a [TxnOp], Option<usize>);

/// Estimates the values of consecutive operations.
#[derive(Default)]
struct ValueEstimator<'a> {
    /// The stored sizes that the operations need, in order.
    stored: std::vec::IntoIter<Option<usize>>,
    /// The largest value that earlier operations may have given each key.
    written: HashMap<&'a Bytes, usize>,
}

impl WriteQueue {
    /// Takes each plan with the size of the values that it has read before the commit, if that is known.
    pub(crate) fn new(plans: impl Iterator<Item = (Plan, Option<usize>)>) -> Self {
        let (plans, read_bytes) = plans.unzip();
        Self {
            plans,
            read_bytes,
            bytes: Vec::new(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.plans.is_empty()
    }
}

impl Session {
    /// Takes the commands that run together, and returns them with the size of their values.
    pub(super) async fn next_writes(&mut self, queue: &mut WriteQueue) -> (Vec<Plan>, usize) {
        if queue.bytes.is_empty() {
            let produces_values = |plan: &Plan| plan.ops.iter().any(produces_value);
            if !queue.plans.iter().any(produces_values) || !self.is_authenticated() {
                return (std::mem::take(&mut queue.plans), 0);
            }
            let ops = queue.plans.iter().map(|plan| &plan.ops[..]);
            let commands = Vec::from_iter(ops.zip(queue.read_bytes.iter().copied()));
            queue.bytes = Box::pin(estimate(&self.resp.cache, &commands, &self.deadline)).await;
        }
        let (mut count, mut total) = (0, 0);
        for &bytes in &queue.bytes {
            if total > 0 && bytes > 0 && total + bytes > BATCH_VALUE_BYTES {
                break;
            }
            (count, total) = (count + 1, total + bytes);
        }
        queue.bytes.drain(..count);
        (queue.plans.drain(..count).collect(), total)
    }

    /// Waits for buffer space for the values of a transaction's operations.
    pub(crate) async fn reserve_for_transaction(&mut self, ops: &[TxnOp]) -> Result<(), Error> {
        if !ops.iter().any(produces_value) {
            return Ok(());
        }
        let bytes = estimate(&self.resp.cache, &[(ops, None)], &self.deadline).await;
        self.reserve_values(bytes.into_iter().sum()).await
    }

    /// Waits for `bytes` of buffer space. Only an outage counts against the command's deadline.
    pub(super) async fn reserve_values(&mut self, bytes: usize) -> Result<(), Error> {
        // After its deadline a write fails at once.
        if bytes <= SMALL_BYTES || self.deadline.has_passed() {
            return Ok(());
        }
        let bytes = bytes.min(CLIENT_MESSAGE_BYTES_MAX);
        let Some(share) = Box::pin(self.reserve_write_share(bytes)).await else {
            return Err(self.overloaded("waiting writes"));
        };
        let (resp, left) = (self.resp.clone(), self.deadline.left());
        let reserve = resp.operations.reserve_reply(bytes, self.caller.clone());
        self.write_buffers = Box::pin(reserve).await.map(|permit| (permit, share));
        if self.write_buffers.is_none() {
            return Err(self.overloaded("unread replies"));
        }
        self.deadline = resp.clock.deadline(left);
        Ok(())
    }

    /// Waits for `bytes` of the writes' share. Waiting behind batches that commit costs no time.
    async fn reserve_write_share(&mut self, bytes: usize) -> Option<Reservation> {
        let resp = self.resp.clone();
        let mut reserve = std::pin::pin!(resp.write_share.reserve(bytes));
        loop {
            let commits = resp.commits.load(Ordering::Relaxed);
            let share = self.deadline.limit(reserve.as_mut()).await.ok();
            if resp.commits.load(Ordering::Relaxed) == commits {
                return share;
            }
            self.deadline = resp.clock.deadline(DEADLINE_DEFAULT);
            if share.is_some() {
                return share;
            }
        }
    }

    /// Takes the buffer space that the latest writes reserved, if it can be made to cover `bytes`.
    pub(crate) fn take_write_buffers(&mut self, bytes: usize) -> Option<Permit> {
        let (permit, _) = self.write_buffers.take()?;
        permit.shrink_response(bytes);
        (permit.holds_response() && permit.try_reserve_response(bytes).is_ok()).then_some(permit)
    }

    /// Waits until the running command may hold `bytes` of listed names.
    pub(crate) async fn reserve_listing(&mut self, bytes: usize) -> Result<(), Error> {
        if bytes <= SMALL_BYTES {
            return Ok(());
        }
        let (resp, mut listing) = (self.resp.clone(), std::mem::take(&mut self.listing));
        let grow = self.grow(&resp.listings, &mut listing, bytes, "other KEYS commands");
        grow.await?;
        self.listing = listing;
        Ok(())
    }

    /// Releases the memory of listed names, once their reply has buffer space.
    pub(crate) fn release_listing(&mut self) {
        self.listing = GrowingReservation::default();
    }

    /// Grows `held` to `bytes`. The wait does not count against the command's deadline. An error names
    /// the budget's `holders`.
    pub(crate) async fn grow(
        &mut self,
        budget: &ByteBudget,
        held: &mut GrowingReservation,
        bytes: usize,
        holders: &str,
    ) -> Result<(), Error> {
        if budget.try_grow(held, bytes) {
            return Ok(());
        }
        let (resp, left) = (self.resp.clone(), self.deadline.left());
        let grow = budget.grow_in_time(held, bytes, self.deadline.clone(), &resp.clock);
        if !Box::pin(grow).await {
            return Err(self.overloaded(holders));
        }
        self.deadline = resp.clock.deadline(left);
        Ok(())
    }

    fn overloaded(&mut self, holders: &str) -> Error {
        self.has_stalled = true;
        let message = format!("too much memory is held by {holders}; retry later");
        Error::new(reason::OVERLOADED, message).not_applied()
    }
}

/// Returns the size of the values that each command returns, or creates from stored ones.
async fn estimate(cache: &Cache, commands: &[EstimatedOps<'_>], deadline: &Deadline) -> Vec<usize> {
    let unread = commands.iter().filter(|(_, read)| read.is_none());
    let ops = unread.flat_map(|(ops, _)| *ops);
    let keys: Vec<Bytes> = ops.filter_map(source_key).cloned().collect();
    let mut estimator = ValueEstimator::default();
    if !keys.is_empty() {
        let lookups_by = deadline.at_most(deadline.left() / LOOKUP_SHARE);
        let stored = cache.loader().stored_sizes(&keys, &lookups_by).await;
        estimator.stored = stored.sizes.into_iter();
    }
    commands
        .iter()
        .map(|command| estimator.add(*command))
        .collect()
}

impl<'a> ValueEstimator<'a> {
    fn add(&mut self, (ops, read_bytes): EstimatedOps<'a>) -> usize {
        let mut bytes = read_bytes.unwrap_or(0);
        for op in ops {
            let size = source_key(op).map(|key| self.size(key, read_bytes.is_some()));
            match (op, size) {
                (TxnOp::Set { request, .. }, _) => {
                    self.write(&request.key, request.value.len());
                }
                (TxnOp::SetAll(sets), _) => {
                    for set in sets {
                        self.write(&set.key, set.value.len());
                    }
                }
                (TxnOp::Get { .. }, Some(size)) => bytes += FRAMING_BYTES + size,
                (TxnOp::Copy { to, .. }, Some(size)) => bytes += self.write(to, size),
                (TxnOp::Modify { key, change, .. }, Some(size)) => {
                    bytes += self.write(key, changed_size(size, change));
                }
                _ => {}
            }
        }
        bytes
    }

    /// A value that was not looked up in time counts with the default size limit.
    fn size(&mut self, key: &Bytes, is_counted: bool) -> usize {
        let stored = if is_counted {
            0
        } else {
            self.stored.next().flatten().unwrap_or(VALUE_BYTES_DEFAULT)
        };
        stored.max(self.written.get(key).copied().unwrap_or(0))
    }

    /// Notes that `key` may get a value of `size`, and returns that size within the limit of a value.
    fn write(&mut self, key: &'a Bytes, size: usize) -> usize {
        let size = size.min(VALUE_BYTES_MAX);
        let largest = self.written.entry(key).or_default();
        *largest = size.max(*largest);
        size
    }
}

/// Returns the key whose stored value an operation returns or builds on.
fn source_key(op: &TxnOp) -> Option<&Bytes> {
    op.keys().next().filter(|_| produces_value(op))
}

/// Returns whether an operation may return or create a value that is much larger than its command.
fn produces_value(op: &TxnOp) -> bool {
    match op {
        TxnOp::Get { with_value, .. } => *with_value,
        TxnOp::Modify { change, .. } => matches!(
            change,
            Change::Append(_) | Change::Overwrite(_) | Change::EditHash(_)
        ),
        TxnOp::Copy { .. } => true,
        _ => false,
    }
}

fn changed_size(size: usize, change: &Change) -> usize {
    match change {
        Change::Append(bytes) => size + bytes.len(),
        Change::EditHash(edit) => size + edit.fields.len(),
        Change::Overwrite(overwrite) => {
            let offset = usize::try_from(overwrite.offset).unwrap_or(usize::MAX);
            size.max(offset.saturating_add(overwrite.bytes.len()))
        }
        _ => size,
    }
}
