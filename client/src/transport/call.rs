//! One call through its tries: a node, a connection, an answer or the decision what follows. Holds
//! the deadline over all of it, and remembers whether any try may have happened.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use holdfast_proto::v1;
use tokio::time::Instant;
use tonic::{Response, Status};
use tracing::Instrument as _;

use crate::{
    error,
    error::{Applied, Error},
    transport::{
        connection::Wire,
        deadline::{Deadline, now},
        hedge::Hedging,
        node::{Connected, Node},
        retry,
        retry::{Backoff, Budget, Kind, Verdict},
        route::Routes,
    },
};

pub(crate) struct Call<'a> {
    routes: &'a Routes,
    kind: Kind,
    deadline: Deadline,
    patience: &'a Patience,
    backoff: Backoff,
    /// Asked in this round.
    tried: Vec<Arc<Node>>,
    /// A connection was made in this round.
    asked: bool,
    /// The longest pause a node asked for in this round.
    pause_asked: Option<Duration>,
    overloaded: u32,
    /// Rounds left in which nobody can be connected to.
    unreachable_left: u32,
    /// A try of this mutation ended without a word of what became of it.
    unknown: bool,
    last: Option<Error>,
}

/// What all calls of a client may do again, and what they have learned of that.
pub(crate) struct Patience {
    /// How often all nodes may be asked again.
    pub(crate) retries: u32,
    /// As `retries`, for rounds in which no node can be connected to.
    pub(crate) unreachable_retries: u32,
    pub(crate) budget: Budget,
    /// None: no read is asked of two nodes at once.
    pub(crate) hedging: Option<Hedging>,
    /// How far behind a replica may be, if another is less.
    pub(crate) lag_max: Option<Duration>,
}

/// A read that is under way already, at the node that is asked first.
pub(crate) struct Begun<T> {
    pub(crate) node: Arc<Node>,
    pub(crate) generation: u64,
    pub(crate) at: Instant,
    /// Of the time after which another node is asked too.
    pub(crate) waited: Duration,
    pub(crate) reply: BoxFuture<'static, Result<Response<T>, Status>>,
}

/// An answer to a read, which says how current it is.
pub(crate) trait FromReplica {
    fn replica(&self) -> Option<&v1::Replica>;
}

macro_rules! from_replica {
    ($($response:ty),+) => {$(
        impl FromReplica for $response {
            fn replica(&self) -> Option<&v1::Replica> {
                self.replica.as_ref()
            }
        }
    )+};
}

from_replica!(v1::GetResponse, v1::BatchGetResponse, v1::InspectResponse);

impl<'a> Call<'a> {
    pub(crate) fn new(
        routes: &'a Routes,
        kind: Kind,
        deadline: Deadline,
        patience: &'a Patience,
    ) -> Self {
        Self {
            routes,
            kind,
            deadline,
            patience,
            backoff: Backoff::new(patience.retries),
            tried: Vec::new(),
            asked: false,
            pause_asked: None,
            overloaded: 0,
            unreachable_left: patience.unreachable_retries,
            unknown: false,
            last: None,
        }
    }

    /// `send` sends the request over the channel given, with the time left as its deadline.
    pub(crate) async fn run<T, F, S>(mut self, send: F) -> Result<T, Error>
    where
        F: Fn(Wire, Duration) -> S,
        S: Future<Output = Result<Response<T>, Status>>,
    {
        loop {
            let Some(node) = self.routes.pick(self.kind, None, &self.tried, self.asked) else {
                self.next_round().await?;
                continue;
            };
            self.tried.push(node.clone());
            let asked = self.ask(&node, &send).await;
            match asked {
                Ok(response) => return Ok(self.answered(&node, response)),
                Err(error) => self.failed(&node, error).await?,
            }
        }
    }

    /// As `run`, of a read that any replica answers from memory: one that takes long is asked of a
    /// second node too, and what comes from a replica too far behind is given only if no other does
    /// better.
    pub(crate) async fn read<T, F, S>(
        mut self,
        mut begun: Option<Begun<T>>,
        send: F,
    ) -> Result<T, Error>
    where
        T: FromReplica,
        F: Fn(Wire, Duration) -> S,
        S: Future<Output = Result<Response<T>, Status>>,
    {
        let lag_max = self.patience.lag_max;
        let mut behind: Option<T> = None;
        loop {
            let picked = match &begun {
                Some(begun) => Some(begun.node.clone()),
                None => self
                    .routes
                    .pick(self.kind, lag_max, &self.tried, self.asked),
            };
            let Some(node) = picked else {
                if let Some(answer) = behind {
                    return Ok(answer);
                }
                self.next_round().await?;
                continue;
            };
            let (node, asked) = self.ask_two(node, begun.take(), &send).await;
            match asked {
                Ok(response) => {
                    let answer = self.answered(&node, response);
                    if !is_behind(&answer, &node, lag_max) {
                        return Ok(answer);
                    }
                    self.asked = true;
                    behind.get_or_insert(answer);
                }
                // There is an answer already: nothing is waited for.
                Err(error) if behind.is_some() => self.note(&node, &error),
                Err(error) => self.failed(&node, error).await?,
            }
        }
    }

    /// One node, and beside it another one if that takes longer than nearly all reads do: who
    /// answered first, or failed last.
    async fn ask_two<T, F, S>(
        &mut self,
        first: Arc<Node>,
        begun: Option<Begun<T>>,
        send: &F,
    ) -> (Arc<Node>, Result<Response<T>, Error>)
    where
        F: Fn(Wire, Duration) -> S,
        S: Future<Output = Result<Response<T>, Status>>,
    {
        self.tried.push(first.clone());
        let (began, waited) = match &begun {
            Some(begun) => (begun.at, begun.waited),
            None => (now(), Duration::ZERO),
        };
        let from_first = async {
            match begun {
                Some(begun) => {
                    self.hear(&first, begun.generation, began, begun.reply)
                        .await
                }
                None => self.ask(&first, send).await,
            }
        };
        let Some(hedging) = &self.patience.hedging else {
            let asked = from_first.await;
            return (first.clone(), asked);
        };
        let (second, outcome) = {
            let mut from_first = std::pin::pin!(from_first);
            let mut wait = hedging.delay().saturating_sub(waited);
            let second = loop {
                if let Ok(asked) = tokio::time::timeout(wait, &mut from_first).await {
                    hedging.took(began.elapsed());
                    return (first.clone(), asked);
                }
                let standby = self.routes.standby(self.patience.lag_max, &self.tried);
                // One that has fallen silent is not waited for, whatever that costs.
                if let Some(second) = standby.filter(|_| first.rests() || hedging.spend()) {
                    break second;
                }
                wait = (wait * 2).max(hedging.delay());
            };
            let mut from_second = std::pin::pin!(self.ask(&second, send));
            let outcome = tokio::select! {
                asked = &mut from_first => match asked {
                    Ok(response) => (first.clone(), Ok(response)),
                    Err(error) => {
                        let asked = from_second.await;
                        // Both failed: what the first one said is noted too.
                        self.routes.failed(&first, &error);
                        (second.clone(), asked)
                    }
                },
                asked = &mut from_second => match asked {
                    Ok(response) => {
                        first.was_outrun();
                        (second.clone(), Ok(response))
                    }
                    Err(error) => {
                        self.routes.failed(&second, &error);
                        (first.clone(), from_first.await)
                    }
                },
            };
            (second.clone(), outcome)
        };
        hedging.took(began.elapsed());
        self.tried.push(second);
        outcome
    }

    async fn ask<T, F, S>(&self, node: &Arc<Node>, send: &F) -> Result<Response<T>, Error>
    where
        F: Fn(Wire, Duration) -> S,
        S: Future<Output = Result<Response<T>, Status>>,
    {
        let mutation = self.kind.is_mutation();
        let connected = match node.at_hand() {
            Some(connected) => connected,
            // Boxed: it is rare, and larger than all else that a call has.
            None => Box::pin(self.connect(node)).await?,
        };
        let left = self.deadline.left();
        if left.is_zero() {
            return Err(Error::deadline(
                self.deadline.total(),
                mutation.then_some(Applied::No),
            ));
        }
        let began = now();
        let span = tracing::info_span!("node.ask", node = node.address());
        let sent = send(connected.wire, left).instrument(span);
        self.hear(node, connected.generation, began, sent).await
    }

    /// Leaves half of the time to other nodes, if there are any.
    async fn connect(&self, node: &Node) -> Result<Connected, Error> {
        let limit = match self.routes.has_other(self.kind, &self.tried) {
            true => self.deadline.left() / 2,
            false => self.deadline.left(),
        };
        let connected = node
            .connected(limit.min(self.routes.connect_timeout()))
            .await;
        connected.map_err(|why| Error::connect(node.address(), &why, self.kind.is_mutation()))
    }

    /// What a node says that was asked, if it says it in time.
    async fn hear<T>(
        &self,
        node: &Arc<Node>,
        generation: u64,
        began: Instant,
        reply: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<Response<T>, Error> {
        let mutation = self.kind.is_mutation();
        let left = self.deadline.left();
        // A read gives a silent node half of its time. A mutation stays: a cut would turn the
        // node's `no` into our `unknown`.
        let limit = match !mutation && self.routes.has_other(self.kind, &self.tried) {
            true => left / 2,
            false => left,
        };
        match tokio::time::timeout(limit, reply).await {
            Ok(Ok(response)) => {
                node.answered(began.elapsed());
                Ok(response)
            }
            Ok(Err(status)) => {
                if std::error::Error::source(&status).is_some() {
                    node.lost(generation);
                }
                let error = Error::from_status(&status, mutation);
                if matches!(error, Error::Connect { .. }) {
                    node.rest();
                }
                Err(error)
            }
            Err(_) if limit < left => {
                self.routes.doubt(node);
                Err(Error::no_answer(node.address(), limit))
            }
            Err(_) => Err(Error::deadline(
                self.deadline.total(),
                mutation.then_some(Applied::Unknown),
            )),
        }
    }

    fn answered<T>(&self, node: &Arc<Node>, response: Response<T>) -> T {
        if let Some(leader) = error::header(response.metadata()) {
            self.routes.learn_leader(&leader);
        }
        self.routes.answered(self.kind, node);
        self.patience.budget.earn();
        response.into_inner()
    }

    /// Ok if another try follows.
    async fn failed(&mut self, node: &Arc<Node>, error: Error) -> Result<(), Error> {
        self.note(node, &error);
        let verdict = self.kind.verdict(&error, self.overloaded);
        // A node's word says more than a connection refused elsewhere, and than the end of the time
        // in a read's next try.
        let says_less = match error {
            Error::Connect { .. } => verdict != Verdict::GiveUp,
            Error::Deadline { .. } => !self.kind.is_mutation(),
            _ => false,
        };
        let is_overload = matches!(error, Error::Overloaded { .. });
        if self.last.is_none() || !says_less {
            self.last = Some(error);
        }
        match verdict {
            Verdict::GiveUp => Err(self.settled()),
            Verdict::Elsewhere if self.deadline.left().is_zero() => Err(self.settled()),
            Verdict::Elsewhere => Ok(()),
            // What is too much already is not made more.
            Verdict::After(_) if is_overload && !self.patience.budget.spend() => {
                Err(self.settled())
            }
            Verdict::After(asked) => {
                self.pause_asked = Some(asked);
                self.next_round().await
            }
        }
    }

    fn note(&mut self, node: &Arc<Node>, error: &Error) {
        // Of `CONNECT` nothing was sent.
        self.asked |= !matches!(error, Error::Connect { .. });
        match error {
            Error::Overloaded { .. } => self.overloaded += 1,
            Error::Unavailable { retry_after, .. } => {
                self.pause_asked = self.pause_asked.max(*retry_after)
            }
            _ => {}
        }
        self.routes.failed(node, error);
        self.unknown |= self.kind.is_mutation() && error.applied() == Applied::Unknown;
    }

    /// Ok after a pause; the last error at once if no pause is left or the time would run out in
    /// it.
    async fn next_round(&mut self) -> Result<(), Error> {
        // Nobody knows it any more: that does not change.
        if matches!(self.last, Some(Error::OutOfRange { .. })) {
            return Err(self.settled());
        }
        if !self.asked {
            let Some(left) = self.unreachable_left.checked_sub(1) else {
                return Err(self.settled());
            };
            self.unreachable_left = left;
        }
        if !self.patience.budget.spend() {
            self.backoff.slow_down();
        }
        let pause = match self.pause_asked.take() {
            Some(asked) => self.backoff.pause_asked(asked),
            None => self.backoff.pause(),
        };
        let Some(pause) = pause.filter(|pause| *pause < self.deadline.left()) else {
            return Err(self.settled());
        };
        tokio::time::sleep(pause).await;
        self.tried.clear();
        self.asked = false;
        Ok(())
    }

    /// The error to report. It never says `no` of a mutation of which any try may have happened.
    fn settled(&mut self) -> Error {
        let nothing_sent = self.kind.is_mutation().then_some(Applied::No);
        let error = self
            .last
            .take()
            .unwrap_or_else(|| Error::deadline(self.deadline.total(), nothing_sent));
        if self.unknown {
            error.after_unknown_try()
        } else {
            error
        }
    }
}

impl Routes {
    /// What a failure says of whom to ask next.
    fn failed(&self, node: &Arc<Node>, error: &Error) {
        if matches!(error, Error::Deadline { .. }) {
            self.doubt(node);
        }
        if retry::speaks_against_leading(error) {
            self.not_leader(node);
        }
        if let Some(leader) = error.leader() {
            self.learn_leader(leader);
        }
    }
}

/// Remembers what the node said of its replica, and whether that is more than is allowed.
fn is_behind<T: FromReplica>(answer: &T, node: &Arc<Node>, lag_max: Option<Duration>) -> bool {
    let Some(lag_max) = lag_max else { return false };
    let lag = answer.replica().and_then(|replica| replica.replica_lag_ms);
    node.lags(lag.map(Duration::from_millis));
    node.is_behind(Some(lag_max))
}
