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
//! Callers that require a new response share a request only within one millisecond. Later, its result
//! may already be on the way, and only the leader knows whether the flight is still running.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use holdfast_proto::{
    Key, Revision, ShardId,
    peer::{FetchQuestion, FetchRequest, FetchResponse},
};
use holdfast_raft::{
    Deadline, Leader, Replica,
    task::{self, DUTY},
};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tracing::Instrument;

use crate::{
    refresh::{
        FetchOutcome, FetchReport, FetchTimes, Need, ProxyCall, Refresher,
        access_times::own_key,
        fetch::waiter::{FetchWaiter, ProgressReporter},
        status_map::{StatusGuard, StatusMap},
    },
    telemetry::trace,
};

/// Maximum pending requests per stream, about as many as a leader has flights for one upstream.
pub(crate) const PENDING_REQUESTS_MAX: usize = 10_024;
const REQUESTS_PER_MESSAGE: usize = 500;
const PROXY_BYTES_PER_MESSAGE: usize = 1 << 20;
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
pub(crate) type LeaderLinks = Mutex<HashMap<(ShardId, String), Arc<LeaderLink>>>;

/// A stream of fetch requests to one leader for one upstream.
pub(crate) struct LeaderLink {
    leader: Leader,
    /// The leader has accepted the stream, so a timeout is due to the fetch and not to the leader.
    is_open: AtomicBool,
    asked: Mutex<PendingRequests>,
    /// Shared with the upstream's queue.
    in_flight: Arc<StatusMap<Duration>>,
    wake: Notify,
}

#[derive(Default)]
struct PendingRequests {
    by_key: HashMap<RequestKey, Arc<PendingRequest>>,
    by_id: BTreeMap<u64, (RequestKey, StatusGuard<Duration>)>,
    last_id: u64,
    unsent: Vec<FetchQuestion>,
    withdrawn: Vec<u64>,
    is_closed: bool,
}

/// Requests are coalesced only if their `Need` is equal, since a weaker one cannot serve a stronger one.
/// The last field is the monotonic millisecond of a request that requires a new response.
type RequestKey = (Key, Need, Option<u128>);

struct PendingRequest {
    id: u64,
    /// On the monotonic clock.
    since: Duration,
    /// The applied revision at the time of the request. The response may predate later changes.
    asked_at: Revision,
    /// The request is withdrawn when all waiters have left, because a reader has no value or an
    /// earlier request already refreshes the key.
    needs_waiters: AtomicBool,
    reporter: ProgressReporter,
    /// The call of the first waiter, if that is a proxy's caller.
    proxy_call: Option<Arc<ProxyCall>>,
}

impl Refresher {
    /// Requests a fetch from the leader, coalesced with other local requests for the key.
    pub(crate) async fn forward_fetch(
        self: &Arc<Self>,
        key: &Key,
        need: Need,
        upstream: &str,
        replica: &Arc<Replica>,
        leader: Leader,
        deadline: &Deadline,
    ) -> FetchReport {
        let link = self.link(upstream, replica, leader);
        let now = replica.now();
        let stored = replica.peek(key).await.ok().flatten();
        let is_missed = !stored.is_some_and(|view| view.is_live(now));
        let asked_at = replica.applied().revision;
        let since = self.clock.monotonic();
        let (mut waiter, asked_at) = match link.request(key, need, is_missed, asked_at, since) {
            Ok(asked) => asked,
            Err(refused) => {
                self.queue(upstream).metrics.flight_refused();
                return refused.into();
            }
        };
        let reported = async {
            loop {
                if let Some(report) = waiter.report() {
                    return report;
                }
                if !waiter.another().await {
                    return FetchOutcome::NotLeading.into();
                }
            }
        };
        let report = deadline.limit(reported).await;
        let times = report.as_ref().ok().and_then(|report| report.times);
        let outcome = match report.map(|report| report.outcome) {
            // The key changed after the shared request was sent, so the value may be too old for this reader.
            Ok(FetchOutcome::Unstored { ref tags, .. })
                if replica.changed_since(key, tags, asked_at).await =>
            {
                FetchOutcome::NotLeading
            }
            Ok(outcome) => outcome,
            Err(_) if waiter.is_called() => FetchOutcome::TimedOut,
            Err(_) if link.is_open.load(Ordering::Relaxed) => FetchOutcome::Overloaded,
            Err(_) => FetchOutcome::NotLeading,
        };
        // Failures of stored values arrive through the Raft log instead.
        if is_missed {
            let gate = &self.queue(upstream).gate;
            gate.heard(key, &outcome, replica.now());
        }
        FetchReport { outcome, times }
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
            is_open: AtomicBool::new(false),
            asked: Mutex::default(),
            in_flight: self.queue(upstream).in_flight.clone(),
            wake: Notify::new(),
        });
        links.insert(place.clone(), link.clone());
        drop(links);
        let run = self.clone().run_link(place, replica.clone(), link.clone());
        // The stream is shared and outlives the first request, so it gets its own span.
        let span = tracing::info_span!(target: DUTY, parent: None, "refresh.ask");
        self.tasks.spawn_apart("ask leader", run.instrument(span));
        link
    }

    async fn run_link(
        self: Arc<Self>,
        place: (ShardId, String),
        replica: Arc<Replica>,
        link: Arc<LeaderLink>,
    ) {
        tokio::select! {
            _ = self.run_stream(&replica, &link) => {}
            // Abandon a hung leader as soon as there is another.
            () = replica.another_leader(link.leader) => {}
            () = replica.leader_lost() => {}
            () = replica.closed() => {}
            () = self.stop.cancelled() => {}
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

    /// Takes the unstored responses from a result, before its waiters wake.
    fn keep_proxy_responses(&self, link: &LeaderLink, answer: &FetchResponse) {
        let asked = link.asked.lock();
        if answer.result.is_some()
            && let Some((want, _)) = asked.by_id.get(&answer.id)
            && let Some(call) = asked.by_key.get(want).and_then(|it| it.proxy_call.as_ref())
        {
            let error = Some(&answer.error_response[..]).filter(|error| !error.is_empty());
            self.proxies.errors.set(&want.0, error);
            if !answer.private_response.is_empty() {
                call.set_private_response(answer.private_response.clone());
            }
        }
    }

    /// Sends requests and receives responses until the stream ends or is idle.
    async fn run_stream(&self, replica: &Replica, link: &LeaderLink) -> Option<()> {
        let peers = self.replicas.peers()?;
        let (questions, stream) = mpsc::channel(4);
        let first = FetchRequest {
            header: Some(replica.header(link.leader.id)),
            ..Default::default()
        };
        questions.send(first).await.ok()?;
        let deadline = self.clock.deadline(OPENED_WITHIN);
        let opened = peers.open_fetch(link.leader.id, &deadline, ReceiverStream::new(stream));
        let mut answers = match opened.await {
            Ok(answers) => answers,
            Err(error) => {
                tracing::debug!(leader = link.leader.id, %error, "the leader is not accepting fetch requests");
                return None;
            }
        };
        link.is_open.store(true, Ordering::Relaxed);
        let mut every = task::every(SWEEP_INTERVAL);
        let mut idle = 0;
        while idle < IDLE_SWEEPS {
            let has_unsent = link.has_unsent();
            tokio::select! {
                answer = answers.message() => {
                    let answer = answer.ok()??;
                    peers.heard(replica.shard(), link.leader.id, answer.header.as_ref());
                    self.keep_proxy_responses(link, &answer);
                    link.answered(answer);
                }
                place = questions.reserve(), if has_unsent => place.ok()?.send(link.unsent()),
                () = link.wake.notified(), if !has_unsent => {}
                _ = every.tick() => {
                    idle = if link.forget_old(self.clock.monotonic()) { 0 } else { idle + 1 };
                }
            }
        }
        Some(())
    }
}

impl LeaderLink {
    /// Joins or creates the key's request. Also returns the applied revision at its creation.
    fn request(
        self: &Arc<Self>,
        key: &Key,
        need: Need,
        is_missed: bool,
        asked_at: Revision,
        now: Duration,
    ) -> Result<(FetchWaiter, Revision), FetchOutcome> {
        let mut asked = self.asked.lock();
        if asked.is_closed {
            return Err(FetchOutcome::NotLeading);
        }
        let millisecond = (need != Need::IfDue).then_some(now.as_millis());
        // Copy the key, so that the request does not keep the whole message alive.
        let want = (
            own_key(key).unwrap_or_else(|| key.clone()),
            need,
            millisecond,
        );
        let question = match asked.by_key.get(&want) {
            // Its upstream call began too early. A new request can be sent once it has ended.
            Some(question) if need == Need::Newest && question.reporter.is_called() => {
                return Err(FetchOutcome::NotLeading);
            }
            Some(question) => question.clone(),
            None if asked.by_key.len() >= PENDING_REQUESTS_MAX => {
                return Err(FetchOutcome::Overloaded);
            }
            None => {
                let is_extra = need != Need::IfDue && self.in_flight.read(key).is_some();
                let question = asked.add(want, asked_at, now, self.in_flight.post(key, now));
                question.needs_waiters.store(is_extra, Ordering::Relaxed);
                self.wake.notify_one();
                question
            }
        };
        if is_missed {
            question.needs_waiters.store(true, Ordering::Relaxed);
        }
        let (link, left) = (self.clone(), question.clone());
        let waiter = question.reporter.waiter(move || link.left(&left));
        Ok((waiter, question.asked_at))
    }

    /// Withdraws a request that needs waiters when the last one leaves.
    fn left(&self, question: &Arc<PendingRequest>) {
        if !question.needs_waiters.load(Ordering::Relaxed) || question.reporter.has_waiters() {
            return;
        }
        let mut asked = self.asked.lock();
        // Check again: another waiter may have joined before the lock was taken.
        if !question.reporter.has_waiters() && asked.withdraw(question.id) {
            self.wake.notify_one();
        }
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.asked.lock().by_key.len()
    }

    fn answered(&self, answer: FetchResponse) {
        let mut asked = self.asked.lock();
        let Some((want, _)) = asked.by_id.get(&answer.id) else {
            return;
        };
        let Some(question) = asked.by_key.get(want).cloned() else {
            return;
        };
        match answer.result {
            None => question.reporter.called(),
            Some(result) => {
                asked.remove(answer.id);
                let times = FetchTimes {
                    fetched_at: answer.fetched_at_ms,
                    answered_at: answer.answered_at_ms,
                };
                question.reporter.report(FetchReport {
                    outcome: result.into(),
                    times: (times.answered_at != 0).then_some(times),
                });
            }
        }
    }

    fn has_unsent(&self) -> bool {
        let asked = self.asked.lock();
        !asked.unsent.is_empty() || !asked.withdrawn.is_empty()
    }

    fn unsent(&self) -> FetchRequest {
        let mut asked = self.asked.lock();
        let mut bytes = 0;
        let fits = |question: &&FetchQuestion| {
            let has_room = bytes < PROXY_BYTES_PER_MESSAGE;
            bytes += question.proxy_request.len();
            has_room
        };
        let count = asked
            .unsent
            .iter()
            .take(REQUESTS_PER_MESSAGE)
            .take_while(fits)
            .count();
        FetchRequest {
            header: None,
            questions: asked.unsent.drain(..count).collect(),
            // A withdrawal must not overtake a request that is still unsent.
            withdrawn: if asked.unsent.is_empty() {
                std::mem::take(&mut asked.withdrawn)
            } else {
                Vec::new()
            },
        }
    }

    /// Withdraws old refreshes without waiters. Returns whether any request is still pending.
    fn forget_old(&self, now: Duration) -> bool {
        let mut asked = self.asked.lock();
        let is_old = |question: &&Arc<PendingRequest>| {
            !question.reporter.has_waiters() && now.saturating_sub(question.since) >= REFRESH_KEPT
        };
        let old: Vec<u64> = asked
            .by_key
            .values()
            .filter(is_old)
            .map(|question| question.id)
            .collect();
        for id in old {
            asked.withdraw(id);
        }
        !asked.by_key.is_empty()
    }

    /// Ends all requests with `NotLeading`, so that their waiters retry on the next leader.
    fn close(&self) {
        let mut asked = self.asked.lock();
        asked.is_closed = true;
        for question in std::mem::take(&mut asked.by_key).into_values() {
            question.reporter.report(FetchOutcome::NotLeading);
        }
        asked.by_id.clear();
    }
}

impl PendingRequests {
    /// Adds a request in the caller's trace.
    fn add(
        &mut self,
        want: RequestKey,
        asked_at: Revision,
        since: Duration,
        guard: StatusGuard<Duration>,
    ) -> Arc<PendingRequest> {
        self.last_id += 1;
        let question = Arc::new(PendingRequest {
            id: self.last_id,
            since,
            asked_at,
            needs_waiters: AtomicBool::new(false),
            reporter: ProgressReporter::default(),
            proxy_call: ProxyCall::current(),
        });
        self.unsent.push(FetchQuestion {
            id: question.id,
            key: want.0.clone().into(),
            traceparent: trace::traceparent(),
            anew: want.1 != Need::IfDue,
            newest: want.1 == Need::Newest,
            proxy_request: question
                .proxy_call
                .as_ref()
                .map(|call| call.request.encode())
                .unwrap_or_default(),
        });
        self.by_id.insert(question.id, (want.clone(), guard));
        self.by_key.insert(want, question.clone());
        question
    }

    fn remove(&mut self, id: u64) -> bool {
        let Some((want, _)) = self.by_id.remove(&id) else {
            return false;
        };
        self.by_key.remove(&want).is_some()
    }

    fn withdraw(&mut self, id: u64) -> bool {
        if !self.remove(id) {
            return false;
        }
        self.withdrawn.push(id);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link() -> Arc<LeaderLink> {
        Arc::new(LeaderLink {
            leader: Leader {
                id: 1,
                term: 1,
                is_self: false,
            },
            is_open: AtomicBool::new(true),
            asked: Mutex::default(),
            in_flight: Arc::default(),
            wake: Notify::new(),
        })
    }

    fn request(link: &Arc<LeaderLink>, need: Need, at_ms: u64) -> FetchWaiter {
        let key = Key::new("key").unwrap();
        let now = Duration::from_millis(at_ms);
        link.request(&key, need, false, 0, now).unwrap().0
    }

    #[test]
    fn delayed_result_is_not_shared_with_a_later_caller_that_needs_a_new_one() {
        for need in [Need::IfDue, Need::Anew, Need::Newest] {
            let link = link();
            let mut waiters = [0, 0, 400].map(|at_ms| request(&link, need, at_ms));
            link.answered(FetchResponse {
                id: link.unsent().questions[0].id,
                result: Some(FetchOutcome::Committed { revision: 7 }.into()),
                ..FetchResponse::default()
            });
            let has_result = waiters.each_mut().map(|waiter| waiter.report().is_some());
            assert_eq!(has_result, [true, true, need == Need::IfDue], "{need:?}");
        }
    }

    #[test]
    fn only_the_first_request_outlives_its_waiters() {
        let link = link();
        let waiters = [0, 1, 2].map(|at_ms| request(&link, Need::Anew, at_ms));
        assert_eq!(link.len(), 3);
        drop(waiters);
        assert_eq!(link.unsent().withdrawn, [2, 3]);
    }
}
