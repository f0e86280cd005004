//! Gathers the routed reads that are ready together, from any clients, into one call to their holder.
//!
//! ```text
//! Get, or run of keys ─► open call ─► holder: first stage only ─► answered
//!                                                              └► declined ─► a call of its own
//! ```
//! Like the first stage of a local read, a shared call never waits on the holder and only succeeds. So no
//! read delays another, and waits, errors and failover are left to a read's own call. A call stays open
//! only until the tasks that are ready have run, and a read without company opens none.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use holdfast_error::Error;
use holdfast_proto::{
    ShardId,
    peer::{
        PlainAnswers, RelayedHits, SharedAnswers, SharedReads, key_call::Request,
        key_reply::Response,
    },
    v1,
};
use holdfast_raft::{Clock, Deadline, Route, task};
use holdfast_telemetry::metrics::Metrics;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use super::{Relay, lag_bound};
use crate::{UNRESERVED_BYTES, router::Router};

/// A call with this many keys, or bytes of keys and tokens, takes no further read.
const CALL_KEYS: usize = 128;
const CALL_BYTES: usize = 64 << 10;
/// A declined read pays for a second round trip, which this many answered ones make up for.
const DECLINE_COST: usize = 3;
/// Beyond this cost, as when most values are on disk, all reads go alone for [`PAUSE`].
const DEBT_MAX: usize = 256;
const PAUSE: Duration = Duration::from_secs(1);

part! {
    /// The shared calls of this node.
    pub(crate) struct SharedCalls {
        router: Router,
        relay: Arc<Relay>,
        metrics: Arc<Metrics>,
        /// The routed reads in flight, shared or not.
        readers: AtomicUsize = AtomicUsize::new(0),
        /// A lone read does not lock it.
        state: Mutex<Gathering> = Mutex::default(),
    }
}

/// Counts a routed read as company for others, until it is dropped.
pub(crate) struct RoutedRead<'a> {
    calls: &'a Arc<SharedCalls>,
    may_share: bool,
}

/// A holder's answer to a Get.
#[expect(clippy::large_enum_variant, reason = "nearly every value is small")]
pub(crate) enum HolderAnswer {
    Response(v1::GetResponse),
    /// The size of a value that the holder has held back.
    ValueBytes(u64),
}

#[derive(Default)]
struct Gathering {
    /// How many calls have been opened.
    opened: u64,
    calls: Vec<OpenCall>,
    /// Rises by [`DECLINE_COST`] for each declined read, and falls by one for each answered read.
    debt: usize,
    paused_until: Option<Deadline>,
}

/// A call that has not been sent.
struct OpenCall {
    number: u64,
    holder: u64,
    max_lag: Option<Duration>,
    /// The latest deadline of its reads.
    deadline: Deadline,
    /// The task that sends it. Its reads own the task, so none depends on another being polled.
    task: Weak<AbortOnDropHandle<()>>,
    shards: Vec<ShardId>,
    keys: usize,
    bytes: usize,
    reads: SharedReads,
    waiters: Waiters,
}

/// The waiters of a call, in the order of its reads. Dropping one declines its read.
#[derive(Default)]
struct Waiters {
    gets: Vec<oneshot::Sender<HolderAnswer>>,
    runs: Vec<oneshot::Sender<PlainAnswers>>,
}

impl SharedCalls {
    /// Returns whether a read that begins now may share a call.
    pub(crate) fn has_company(&self) -> bool {
        self.readers.load(Ordering::Relaxed) > 0 && !self.state.lock().is_paused()
    }

    pub(crate) fn begin(self: &Arc<Self>) -> RoutedRead<'_> {
        let has_company = self.readers.fetch_add(1, Ordering::Relaxed) > 0;
        RoutedRead {
            calls: self,
            may_share: has_company && !self.state.lock().is_paused(),
        }
    }

    /// Lets `add` put a read into an open call. The call is abandoned once no read keeps its task.
    fn join(
        self: &Arc<Self>,
        holder: u64,
        shards: &[ShardId],
        deadline: &Deadline,
        add: impl FnOnce(&mut OpenCall),
    ) -> Arc<AbortOnDropHandle<()>> {
        let max_lag = lag_bound::current();
        let state = &mut *self.state.lock();
        let mut calls = state.calls.iter().enumerate();
        let open = calls.find_map(|(index, call)| {
            let has_room = call.keys < CALL_KEYS && call.bytes < CALL_BYTES;
            let fits = has_room && call.holder == holder && call.max_lag == max_lag;
            Some((index, fits.then(|| call.task.upgrade())??))
        });
        let (index, task) = open.unwrap_or_else(|| {
            state.calls.retain(|call| call.task.strong_count() > 0);
            state.opened += 1;
            let sent = task::spawn(self.clone().send(state.opened));
            let task = Arc::new(AbortOnDropHandle::new(sent));
            state.calls.push(OpenCall {
                number: state.opened,
                holder,
                max_lag,
                deadline: deadline.clone(),
                task: Arc::downgrade(&task),
                shards: Vec::new(),
                keys: 0,
                bytes: 0,
                reads: SharedReads {
                    value_bytes_max: UNRESERVED_BYTES as u64,
                    ..SharedReads::default()
                },
                waiters: Waiters::default(),
            });
            (state.calls.len() - 1, task)
        });
        let call = &mut state.calls[index];
        if call.deadline.is_before(deadline) {
            call.deadline = deadline.clone();
        }
        for shard in shards {
            if !call.shards.contains(shard) {
                call.shards.push(*shard);
            }
        }
        add(call);
        task
    }

    async fn send(self: Arc<Self>, number: u64) {
        tokio::task::yield_now().await;
        let Some(call) = self.state.lock().take(number) else {
            return;
        };
        let reads = call.waiters.gets.len() + call.waiters.runs.len();
        // A Get that nothing has joined is better off with its own call, which may wait.
        if reads == 1 && call.waiters.runs.is_empty() {
            return;
        }
        let request = Request::Shared(call.reads);
        let sent = self.call(call.holder, &call.shards, request, &call.deadline);
        // A holder that has failed now comes last, so the next call goes to another.
        let Some(response) = lag_bound::scope(call.max_lag, Box::pin(sent)).await else {
            return;
        };
        let mut state = self.state.lock();
        // The holder is too far behind in some shard, or its release has no shared calls.
        let Response::Shared(answers) = response else {
            return state.pause(self.router.clock());
        };
        state.account(reads, answered(&answers), self.router.clock());
        drop(state);
        call.waiters.deliver(answers);
    }

    async fn call(
        &self,
        holder: u64,
        shards: &[ShardId],
        request: Request,
        deadline: &Deadline,
    ) -> Option<Response> {
        self.metrics.routed_calls.inc();
        self.relay.try_call(holder, shards, request, deadline).await
    }
}

impl RoutedRead<'_> {
    /// Returns `None` if the Get needs a call of its own.
    pub(crate) async fn get(
        &self,
        route: &Route,
        request: &v1::GetRequest,
        deadline: &Deadline,
    ) -> Result<Option<HolderAnswer>, Error> {
        let always_waits = request.lease
            || request.no_cache
            || request.consistency() == v1::Consistency::Linearizable;
        let holder = (self.may_share && !always_waits).then(|| best_holder(route));
        let Some(holder) = holder.flatten() else {
            return Ok(None);
        };
        let (waiter, answer) = oneshot::channel();
        let _task = self.calls.join(holder, &[route.shard()], deadline, |call| {
            call.keys += 1;
            call.bytes += request.key.len() + request.token.len();
            call.reads.gets.push(request.clone());
            call.waiters.gets.push(waiter);
        });
        let answer = deadline.limit(answer).await;
        answer.map(Result::ok).map_err(|_| Error::deadline())
    }

    /// Returns a holder's answers to the leading keys of a run, which belong to `shards`.
    pub(crate) async fn run(
        &self,
        holder: u64,
        shards: &[ShardId],
        run: RelayedHits,
        deadline: &Deadline,
    ) -> Option<PlainAnswers> {
        if !self.may_share {
            let request = Request::Hits(run);
            return match self.calls.call(holder, shards, request, deadline).await? {
                Response::Hits(answers) => Some(answers),
                _ => None,
            };
        }
        let (waiter, answers) = oneshot::channel();
        let _task = self.calls.join(holder, shards, deadline, |call| {
            call.keys += run.keys.len();
            call.bytes += run.keys.iter().map(Bytes::len).sum::<usize>() + run.token.len();
            call.reads.runs.push(run);
            call.waiters.runs.push(waiter);
        });
        deadline.limit(answers).await.ok()?.ok()
    }
}

impl Drop for RoutedRead<'_> {
    fn drop(&mut self) {
        self.calls.readers.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns the holder to ask first for a shard that this node does not hold, if any responds.
pub(crate) fn best_holder(route: &Route) -> Option<u64> {
    let is_routed = route.local().is_none() && route.unserved_since().is_none();
    is_routed.then(|| route.holders().first().copied())?
}

impl Gathering {
    fn is_paused(&mut self) -> bool {
        self.paused_until.take_if(|until| until.has_passed());
        self.paused_until.is_some()
    }

    fn account(&mut self, reads: usize, answered: usize, clock: &Clock) {
        let cost = DECLINE_COST * reads.saturating_sub(answered);
        self.debt = (self.debt + cost).saturating_sub(answered);
        if self.debt > DEBT_MAX {
            self.pause(clock);
        }
    }

    fn pause(&mut self, clock: &Clock) {
        (self.debt, self.paused_until) = (0, Some(clock.deadline(PAUSE)));
    }

    fn take(&mut self, number: u64) -> Option<OpenCall> {
        let index = self.calls.iter().position(|call| call.number == number)?;
        Some(self.calls.swap_remove(index))
    }
}

impl Waiters {
    /// Sending fails only if the read has ended.
    fn deliver(self, answers: SharedAnswers) {
        let gets = answers.gets.into_iter().zip(answers.value_bytes);
        for (waiter, (response, bytes)) in self.gets.into_iter().zip(gets) {
            if response.answer.is_some() {
                let _ = waiter.send(HolderAnswer::Response(response));
            } else if bytes > 0 {
                let _ = waiter.send(HolderAnswer::ValueBytes(bytes));
            }
        }
        for (waiter, answers) in self.runs.into_iter().zip(answers.runs) {
            let _ = waiter.send(answers);
        }
    }
}

/// Returns how many reads have gained from a call.
fn answered(answers: &SharedAnswers) -> usize {
    let gets = answers.gets.iter().zip(&answers.value_bytes);
    let gets = gets
        .filter(|(response, bytes)| response.answer.is_some() || **bytes > UNRESERVED_BYTES as u64);
    let runs = answers.runs.iter().filter(|run| !run.lengths.is_empty());
    gets.count() + runs.count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sharing_pauses_only_while_many_reads_are_declined() {
        let (mut state, clock) = (Gathering::default(), Clock::paused());
        for _ in 0..1000 {
            state.account(1, 0, &clock);
            state.account(4, 4, &clock);
        }
        assert!(!state.is_paused());
        state.account(CALL_KEYS, 1, &clock);
        assert!(state.is_paused());
        clock.advance(PAUSE);
        state.account(1, 0, &clock);
        assert!(!state.is_paused());
    }
}
