//! Forwards a follower's fetch requests to the leader: one request per key however many readers wait,
//! and one stream per shard and upstream.
//!
//! ```text
//! readers of a key ─► request ─┐                          ┌─► called, outcome ─► all its readers
//! readers of a key ─► request ─┴─► stream to the leader ──┘      (by id, in any order)
//! ```
//! An upstream that hangs fills only its own stream. A request ends when the leader changes or, unless
//! it is a refresh, when its last reader leaves.
//!
//! A reader that joins a request after a change to the key asks again if the result is from before it.
//!
//! Linearizable reads and callers that require a new response share a request only within one
//! millisecond. Later, its result may already be on the way, and only the leader knows whether the
//! flight is still running.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt as _, TryFutureExt as _, stream};
use holdfast_eviction::access_times::own_key;
use holdfast_proto::{
    Key, ShardId,
    peer::{FetchQuestion, FetchRequest, FetchResponse},
};
use holdfast_raft::{
    Deadline, Leader, PeerStream, Replica,
    task::{self, DUTY},
};
use holdfast_telemetry::trace;
use holdfast_upstream::directives::millis;
use parking_lot::Mutex;
use tracing::Instrument;

use crate::{
    context::NodeContext,
    outcome::{FetchOutcome, FetchReport, FetchTimes, Need},
    queue::{
        FlightRequest,
        waiter::{FetchWaiter, ProgressReporter},
    },
    queues::FetchQueues,
    status_map::{StatusGuard, StatusMap},
};

/// Maximum pending requests per stream, about as many as a leader has flights for one upstream.
pub(crate) const PENDING_REQUESTS_MAX: usize = 10_024;
/// How long a leader may take to open a stream.
const OPENED_WITHIN: Duration = Duration::from_secs(2);
/// How long a refresh without waiters stays pending, so that not every reader of a slow upstream
/// waits again. By then the leader has replicated the failure, or is gone.
const REFRESH_KEPT: Duration = Duration::from_secs(10);
/// How often abandoned requests are removed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// A stream is closed after this many sweeps without a pending request.
const IDLE_SWEEPS: u32 = 30;

/// The streams of this node, by shard and upstream.
pub(crate) struct LeaderLinks {
    node: Arc<NodeContext>,
    queues: Arc<FetchQueues>,
    links: Mutex<HashMap<(ShardId, String), Arc<LeaderLink>>>,
}

/// A stream of fetch requests to one leader for one upstream.
pub(crate) struct LeaderLink {
    leader: Leader,
    stream: Arc<PeerStream<FetchQuestion, (RequestKey, StatusGuard<Duration>)>>,
    /// The requests that wait on `stream`. Both change under this lock.
    pending: Mutex<HashMap<RequestKey, Arc<PendingRequest>>>,
    /// Shared with the upstream's queue.
    in_flight: Arc<StatusMap<Duration>>,
}

/// Requests are coalesced only if they require the same, since a weaker one cannot serve a stronger one.
#[derive(Clone, PartialEq, Eq, Hash)]
struct RequestKey {
    key: Key,
    need: Need,
    is_linearizable: bool,
    has_fallback: bool,
    /// The monotonic millisecond of a request that later callers must not share.
    millisecond: Option<u128>,
}

impl RequestKey {
    fn new(key: &Key, need: Need, is_linearizable: bool, now: Duration) -> Self {
        Self {
            // Copy the key, so that the request does not keep the whole message alive.
            key: own_key(key).unwrap_or_else(|| key.clone()),
            need,
            is_linearizable,
            has_fallback: false,
            millisecond: (is_linearizable || need != Need::IfDue).then_some(now.as_millis()),
        }
    }
}

struct PendingRequest {
    id: u64,
    /// On the monotonic clock.
    since: Duration,
    /// The request is withdrawn when all waiters have left, because a reader has no value or an
    /// earlier request already refreshes the key.
    needs_waiters: AtomicBool,
    reporter: ProgressReporter,
}

impl LeaderLinks {
    pub(crate) fn new(node: &Arc<NodeContext>, queues: &Arc<FetchQueues>) -> Arc<Self> {
        Arc::new(Self {
            node: node.clone(),
            queues: queues.clone(),
            links: Mutex::default(),
        })
    }

    #[cfg(test)]
    pub(crate) fn locked(&self) -> impl Sized {
        self.links.lock()
    }

    #[cfg(test)]
    pub(crate) fn pending_requests(&self) -> usize {
        let links = self.links.lock();
        links.values().map(|link| link.pending.lock().len()).sum()
    }

    /// Requests a fetch from the leader, coalesced with other local requests for the key.
    pub(crate) async fn forward_fetch(
        self: &Arc<Self>,
        request: FlightRequest<'_>,
        upstream: &str,
        leader: Leader,
        deadline: &Deadline,
    ) -> FetchReport {
        let key = request.key;
        let replica = request.replica;
        let link = self.link(upstream, replica, leader);
        let (now, arrived_at) = (replica.now(), replica.applied().revision);
        let stored = replica.peek(key).await.ok().flatten();
        let is_missed = !stored.is_some_and(|view| view.is_live(now));
        let report = loop {
            let report = self.ask(&link, request, is_missed, deadline);
            let report = match report.await {
                Ok(report) => report,
                Err(refused) => {
                    self.queues.get(upstream).metrics.flight_refused();
                    return refused.into();
                }
            };
            if !report.outcome.is_obsolete(replica, key, arrived_at).await {
                break report;
            }
            if deadline.has_passed() {
                break FetchOutcome::TimedOut.into();
            }
        };
        // Failures of stored values arrive through the Raft log instead.
        if is_missed {
            let gate = &self.queues.get(upstream).gate;
            gate.record_leader_outcome(key, &report.outcome, replica.now());
        }
        report
    }

    /// Waits for the result of one request. Fails if the request cannot be sent.
    async fn ask(
        &self,
        link: &Arc<LeaderLink>,
        request: FlightRequest<'_>,
        is_missed: bool,
        deadline: &Deadline,
    ) -> Result<FetchReport, FetchOutcome> {
        let now = self.node.clock.monotonic();
        let want = RequestKey {
            has_fallback: request.has_fallback,
            ..RequestKey::new(request.key, request.need, request.is_linearizable, now)
        };
        let mut waiter = link.request(want, is_missed, now, deadline.left())?;
        let reported = async {
            loop {
                if let Some(report) = waiter.report().filter(|report| !report.is_committing) {
                    return report;
                }
                if !waiter.changed().await {
                    return FetchOutcome::NotLeading.into();
                }
            }
        };
        let report = match deadline.limit(reported).await {
            Ok(report) => report,
            Err(_) if waiter.is_committing() => FetchOutcome::CommitPending.into(),
            Err(_) => match waiter.timeout() {
                Some(report) => report,
                // The leader has queued the fetch or is silent. `LeaderCheck` tells which.
                None if link.stream.is_open() => FetchOutcome::Overloaded.into(),
                None => FetchOutcome::NotLeading.into(),
            },
        };
        Ok(report)
    }

    fn link(
        self: &Arc<Self>,
        upstream: &str,
        replica: &Arc<Replica>,
        leader: Leader,
    ) -> Arc<LeaderLink> {
        let place = (replica.shard(), upstream.to_owned());
        let mut links = self.links.lock();
        if let Some(link) = links.get(&place).filter(|link| link.leader == leader) {
            return link.clone();
        }
        let link = Arc::new(LeaderLink {
            leader,
            stream: Arc::default(),
            pending: Mutex::default(),
            in_flight: self.queues.get(upstream).in_flight.clone(),
        });
        links.insert(place.clone(), link.clone());
        drop(links);
        let run = self.clone().run_link(place, replica.clone(), link.clone());
        // The stream is shared and outlives the first request, so it gets its own span.
        let span = tracing::info_span!(target: DUTY, parent: None, "refresh.ask");
        let run = run.instrument(span);
        self.node.tasks.spawn_apart("ask leader", run);
        link
    }

    async fn run_link(
        self: Arc<Self>,
        place: (ShardId, String),
        replica: Arc<Replica>,
        link: Arc<LeaderLink>,
    ) {
        tokio::select! {
            () = self.run_stream(&replica, &link) => {}
            // Abandon a hung leader as soon as there is another.
            () = replica.another_leader(link.leader) => {}
            () = replica.leader_lost() => {}
            () = replica.closed() => {}
            () = self.node.tasks.stopping().cancelled() => {}
        }
        let mut links = self.links.lock();
        if links
            .get(&place)
            .is_some_and(|known| Arc::ptr_eq(known, &link))
        {
            links.remove(&place);
        }
        drop(links);
        link.close();
    }

    /// Sends requests and receives responses until the stream ends or is idle.
    async fn run_stream(&self, replica: &Replica, link: &LeaderLink) {
        let Some(peers) = self.node.replicas.peers() else {
            return;
        };
        let leader = link.leader.id;
        let first = FetchRequest {
            header: Some(replica.header(leader)),
            ..Default::default()
        };
        let rest = link.stream.clone().batches().map(|batch| FetchRequest {
            header: None,
            questions: batch.calls,
            withdrawn: batch.cancelled,
        });
        let deadline = self.node.clock.deadline(OPENED_WITHIN);
        let open = peers.open_fetch(leader, &deadline, stream::iter([first]).chain(rest));
        let open = open.map_err(|error| {
            tracing::debug!(leader, %error, "the leader is not accepting fetch requests");
            error
        });
        let receive = |answer: FetchResponse| {
            peers.heard(replica.shard(), leader, answer.header.as_ref());
            link.answered(answer, self.node.clock.monotonic());
        };
        let until_idle = async {
            let (mut every, mut idle) = (task::every(SWEEP_INTERVAL), 0);
            while idle < IDLE_SWEEPS {
                every.tick().await;
                let is_used = link.forget_old(self.node.clock.monotonic());
                idle = if is_used { 0 } else { idle + 1 };
            }
        };
        tokio::select! {
            _ = link.stream.run(open, receive) => {}
            () = until_idle => {}
        }
    }
}

impl LeaderLink {
    /// Joins or creates the key's request.
    fn request(
        self: &Arc<Self>,
        want: RequestKey,
        is_missed: bool,
        now: Duration,
        patience: Duration,
    ) -> Result<FetchWaiter, FetchOutcome> {
        let mut pending = self.pending.lock();
        if self.stream.is_closed() {
            return Err(FetchOutcome::NotLeading);
        }
        let question = match pending.get(&want) {
            // Its upstream call began too early. A new request can be sent once it has ended.
            Some(question) if want.need == Need::Newest && question.reporter.is_called() => {
                return Err(FetchOutcome::NotLeading);
            }
            Some(question) => question.clone(),
            None if pending.len() >= PENDING_REQUESTS_MAX => {
                return Err(FetchOutcome::Overloaded);
            }
            None => {
                let is_extra =
                    want.millisecond.is_some() && self.in_flight.read(&want.key).is_some();
                let question = Arc::new(PendingRequest {
                    id: self.send(want.clone(), now, patience)?,
                    since: now,
                    needs_waiters: AtomicBool::new(is_extra),
                    reporter: ProgressReporter::default(),
                });
                pending.insert(want, question.clone());
                question
            }
        };
        if is_missed {
            question.needs_waiters.store(true, Ordering::Relaxed);
        }
        let (link, left) = (self.clone(), question.clone());
        Ok(question.reporter.waiter(move || link.left(&left)))
    }

    /// Queues a request in the caller's trace, and returns its ID.
    fn send(
        &self,
        want: RequestKey,
        now: Duration,
        patience: Duration,
    ) -> Result<u64, FetchOutcome> {
        let question = FetchQuestion {
            id: 0,
            key: want.key.clone().into(),
            traceparent: trace::traceparent(),
            anew: want.need != Need::IfDue,
            newest: want.need == Need::Newest,
            linearizable: want.is_linearizable,
            has_fallback: want.has_fallback,
            proxy_request: Default::default(),
            wait_ms: millis(patience),
        };
        let guard = self.in_flight.post(&want.key, now);
        let id = self.stream.push(question, (want, guard));
        id.map_err(|_| FetchOutcome::NotLeading)
    }

    /// Withdraws a request that needs waiters when the last one leaves.
    fn left(&self, question: &Arc<PendingRequest>) {
        if !question.needs_waiters.load(Ordering::Relaxed) || question.reporter.has_waiters() {
            return;
        }
        let mut pending = self.pending.lock();
        // Check again: another waiter may have joined before the lock was taken.
        if !question.reporter.has_waiters()
            && let Some((want, _)) = self.stream.cancel(question.id)
        {
            pending.remove(&want);
        }
    }

    fn answered(&self, answer: FetchResponse, now: Duration) {
        let mut pending = self.pending.lock();
        let Some(result) = answer.result else {
            self.stream
                .with_waiter(answer.id, |(want, _)| match pending.get(want) {
                    Some(question) if answer.committing => question.reporter.report(FetchReport {
                        is_committing: true,
                        ..FetchOutcome::CommitPending.into()
                    }),
                    Some(question) => question.reporter.set_called(now),
                    None => {}
                });
            return;
        };
        // The key is no longer in flight when its waiters wake.
        let want = self.stream.take_waiter(answer.id).map(|(want, _)| want);
        if let Some(question) = want.and_then(|want| pending.remove(&want)) {
            let times = FetchTimes {
                fetched_at: answer.fetched_at_ms,
                answered_at: answer.answered_at_ms,
            };
            question.reporter.report(FetchReport {
                times: (times.answered_at != 0).then_some(times),
                ..FetchOutcome::from(result).into()
            });
        }
    }

    /// Withdraws old refreshes without waiters. Returns whether any request is still pending.
    fn forget_old(&self, now: Duration) -> bool {
        let mut pending = self.pending.lock();
        pending.retain(|_, question| {
            let is_old = now.saturating_sub(question.since) >= REFRESH_KEPT;
            !is_old || question.reporter.has_waiters() || self.stream.cancel(question.id).is_none()
        });
        !pending.is_empty()
    }

    /// Ends all requests with `NotLeading`, so that their waiters retry on the next leader.
    fn close(&self) {
        let mut pending = self.pending.lock();
        self.stream.end();
        for (_, question) in pending.drain() {
            question.reporter.report(FetchOutcome::NotLeading);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, future::ready};
    use tonic::Status;

    use super::*;

    fn link() -> Arc<LeaderLink> {
        Arc::new(LeaderLink {
            leader: Leader {
                id: 1,
                term: 1,
                is_self: false,
            },
            stream: Arc::default(),
            pending: Mutex::default(),
            in_flight: Arc::default(),
        })
    }

    fn request(link: &Arc<LeaderLink>, need: Need, at_ms: u64) -> FetchWaiter {
        let key = Key::new("key").unwrap();
        let now = Duration::from_millis(at_ms);
        let want = RequestKey::new(&key, need, false, now);
        link.request(want, false, now, Duration::ZERO).unwrap()
    }

    #[test]
    fn linearizable_read_shares_no_weaker_or_earlier_request() {
        let link = link();
        let key = Key::new("key").unwrap();
        let _waiters =
            [(false, 0), (true, 0), (true, 0), (true, 1)].map(|(is_linearizable, at_ms)| {
                let now = Duration::from_millis(at_ms);
                let want = RequestKey::new(&key, Need::IfDue, is_linearizable, now);
                link.request(want, true, now, Duration::ZERO).unwrap()
            });
        assert_eq!(link.pending.lock().len(), 3);
    }

    #[test]
    fn delayed_result_is_not_shared_with_a_later_caller_that_needs_a_new_one() {
        for need in [Need::IfDue, Need::Anew, Need::Newest] {
            let link = link();
            let mut waiters = [0, 0, 400].map(|at_ms| request(&link, need, at_ms));
            let answer = FetchResponse {
                id: 1,
                result: Some(FetchOutcome::Committed { revision: 7 }.into()),
                ..FetchResponse::default()
            };
            link.answered(answer, Duration::ZERO);
            let has_result = waiters.each_mut().map(|waiter| waiter.report().is_some());
            assert_eq!(has_result, [true, true, need == Need::IfDue], "{need:?}");
        }
    }

    #[test]
    fn only_the_first_request_outlives_its_waiters() {
        let link = link();
        let waiters = [0, 1, 2].map(|at_ms| request(&link, Need::Anew, at_ms));
        assert_eq!(link.pending.lock().len(), 3);
        drop(waiters);
        let accepted = ready(Ok::<_, Status>(stream::pending::<Result<(), Status>>()));
        let mut run = Box::pin(link.stream.run(accepted, drop));
        assert!(run.as_mut().now_or_never().is_none());
        let batch = link.stream.clone().batches().next().now_or_never();
        assert_eq!(batch.flatten().unwrap().cancelled, [2, 3]);
    }
}
