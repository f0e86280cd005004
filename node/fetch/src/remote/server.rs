//! Serves followers' fetch requests on the leader.
//!
//! Each request is evaluated under this node's policies and is never forwarded again. The follower
//! is notified of an upstream call that does not end quickly, and of a slow commit that a request waits
//! for. Work per stream is bounded, and a request stops waiting once it is withdrawn or its
//! follower disconnects.

use std::{collections::HashMap, sync::Arc, time::Duration};

use holdfast_proto::{
    Key,
    limits::FETCH_TIMEOUT_MAX,
    peer::{FetchQuestion, FetchRequest, FetchResponse},
};
use holdfast_raft::Replica;
use holdfast_telemetry::trace;
use tokio::{
    sync::mpsc,
    task::{AbortHandle, JoinSet},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::client::PENDING_REQUESTS_MAX;
use crate::{
    context::NodeContext,
    flight::Flights,
    outcome::{FetchOutcome, FetchReport, Need},
    queue::{FlightRequest, waiter::FetchSignals},
};

/// Buffered responses per stream. Each may carry a value.
const RESPONSE_BUFFER: usize = 16;
/// A follower takes at most this long to withdraw a request whose only reader has left.
const WITHDRAWAL_DELAY: Duration = Duration::from_millis(200);

/// A follower needs to know of a call only if its readers time out, and the result of a quick call makes the
/// notice needless. Another reader may join with a deadline of its own, which limits the delay.
const NOTICE_DELAY: Duration = Duration::from_millis(10);

pub type FetchResponseStream = ReceiverStream<Result<FetchResponse, Status>>;

/// The leader's end of one follower's stream.
struct FollowerStream {
    server: Arc<FetchServer>,
    replica: Arc<Replica>,
    answers: mpsc::Sender<Result<FetchResponse, Status>>,
    /// Each task returns its request's ID.
    running: JoinSet<u64>,
    by_id: HashMap<u64, AbortHandle>,
}

/// Serves followers' streams from this node's flights.
pub struct FetchServer {
    pub(crate) node: Arc<NodeContext>,
    pub(crate) flights: Arc<Flights>,
}

impl FetchServer {
    /// Serves a follower's fetch requests for this replica's shard until it closes the stream.
    pub fn serve(
        self,
        replica: Arc<Replica>,
        first: FetchRequest,
        questions: Streaming<FetchRequest>,
    ) -> FetchResponseStream {
        let (answers, stream) = mpsc::channel(RESPONSE_BUFFER);
        let tasks = self.node.tasks.clone();
        let follower = FollowerStream {
            server: Arc::new(self),
            replica: replica.clone(),
            answers,
            running: JoinSet::new(),
            by_id: HashMap::new(),
        };
        let stop = tasks.stopping().clone();
        tasks.spawn("answer peers", async move {
            tokio::select! {
                () = follower.answer(first, questions) => {}
                () = replica.closed() => {}
                () = stop.cancelled() => {}
            }
        });
        ReceiverStream::new(stream)
    }

    async fn serve_request(
        &self,
        key: &Key,
        question: &FetchQuestion,
        replica: &Arc<Replica>,
        signals: &FetchSignals,
    ) -> FetchReport {
        let rules = self.node.rules.load_full();
        let Some(term) = replica.leads() else {
            return FetchOutcome::NotLeading.into();
        };
        let Some(policy) = rules.policy(key) else {
            return FetchOutcome::NoPolicy.into();
        };
        // The follower withdraws the request when its readers stop waiting.
        let deadline = self.node.clock.deadline(FETCH_TIMEOUT_MAX);
        let patience = Duration::from_millis(question.wait_ms);
        let need = if !question.anew {
            Need::IfDue
        } else if question.newest {
            Need::Newest
        } else {
            Need::Anew
        };
        let request = FlightRequest::new(key, replica, term, need)
            .linearizable(question.linearizable)
            .with_fallback(question.has_fallback)
            .waiting(patience);
        // A request that outlasts its first reader has others, which the follower does not announce.
        let renew = async {
            loop {
                tokio::time::sleep(patience.saturating_add(WITHDRAWAL_DELAY)).await;
                self.flights.renew_miss(key, policy, patience);
            }
        };
        tokio::select! {
            biased;
            report = self.flights.join(request, policy, &deadline, signals) => report,
            never = renew => never,
        }
    }
}

impl FollowerStream {
    async fn answer(mut self, first: FetchRequest, mut questions: Streaming<FetchRequest>) {
        self.accept(first);
        loop {
            tokio::select! {
                message = questions.message() => match message {
                    Ok(Some(message)) => self.accept(message),
                    Ok(None) | Err(_) => return,
                },
                Some(answered) = self.running.join_next() => {
                    // An aborted request has already been removed.
                    if let Ok(id) = answered {
                        self.by_id.remove(&id);
                    }
                }
                () = self.answers.closed() => return,
            }
        }
    }

    fn accept(&mut self, message: FetchRequest) {
        for question in message.questions {
            let id = question.id;
            // Only 0.1.3 sends a proxied request here. Without it, the fetch would answer another request.
            let is_refused =
                self.by_id.len() >= PENDING_REQUESTS_MAX || !question.proxy_request.is_empty();
            let trace = trace::of_question(&question.traceparent);
            let answered = self.respond(question, is_refused);
            let handle = self.running.spawn(trace.within(answered));
            self.by_id.insert(id, handle);
        }
        for id in message.withdrawn {
            if let Some(question) = self.by_id.remove(&id) {
                question.abort();
            }
        }
    }

    fn respond(
        &self,
        question: FetchQuestion,
        is_refused: bool,
    ) -> impl Future<Output = u64> + Send + 'static {
        let (server, replica) = (self.server.clone(), self.replica.clone());
        let (answers, id) = (self.answers.clone(), question.id);
        let owner = server.node.replicas.route(&question.key);
        let is_ours = owner.is_some_and(|owner| owner.shard() == replica.shard());
        let key = Key::new(question.key.clone()).ok().filter(|_| is_ours);
        let notice_delay = NOTICE_DELAY.min(Duration::from_millis(question.wait_ms) / 4);
        async move {
            let answer = |report: Option<FetchReport>| {
                let times = report.as_ref().and_then(|report| report.times);
                FetchResponse {
                    header: Some(replica.reply()),
                    id,
                    result: report.map(|report| report.outcome.into()),
                    fetched_at_ms: times.map_or(0, |times| times.fetched_at),
                    answered_at_ms: times.map_or(0, |times| times.answered_at),
                    ..FetchResponse::default()
                }
            };
            let signals = FetchSignals::default();
            let report: FetchReport = match &key {
                Some(_) if is_refused => FetchOutcome::Overloaded.into(),
                None => FetchOutcome::NotLeading.into(),
                Some(key) => {
                    let fetch = Box::pin(server.serve_request(key, &question, &replica, &signals));
                    let notify = async {
                        signals.call_started.cancelled().await;
                        tokio::time::sleep(notice_delay).await;
                        let _ = answers.send(Ok(answer(None))).await;
                        signals.commit_delayed.cancelled().await;
                        let notice = FetchResponse {
                            committing: true,
                            ..answer(None)
                        };
                        let _ = answers.send(Ok(notice)).await;
                        std::future::pending().await
                    };
                    tokio::select! {
                        biased;
                        report = fetch => report,
                        never = notify => never,
                    }
                }
            };
            // Fails if the follower is gone.
            let _ = answers.send(Ok(answer(Some(report)))).await;
            id
        }
    }
}
