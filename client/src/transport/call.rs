//! Runs one call: picks a node, connects, sends, and retries within the call's deadline. A mutation
//! is never reported as not applied if any attempt may have been applied.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::BoxFuture;
use holdfast_proto::{ShardLeaders, v1};
use tokio::time::Instant;
use tonic::{Response, Status};
use tracing::Instrument as _;

use crate::{
    Applied, Error, error,
    transport::{
        connection::Connection,
        deadline::{Deadline, now},
        hedge::Hedging,
        leaders::Target,
        node::{Connected, Node, REPLACEMENTS_MAX},
        race::race,
        retry::{self, Backoff, CallKind, RetryBudget, RetryDecision},
        route::Routes,
        socket::TRANSFER_GAP_MAX,
    },
};

/// How long a call that already has a node's error waits for nodes that are probably unreachable.
const PROMPT_RESPONSE: Duration = Duration::from_millis(300);
/// The least time that a retry during an outage needs. With less, its timeout could turn the node's
/// "not applied" into "unknown".
const RETRY_TIME_MIN: Duration = Duration::from_millis(200);
/// How long a healthy node in the client's region may take before a read is hedged to another region.
const OTHER_REGION_DELAY: Duration = Duration::from_millis(250);
/// How often a hedged read checks whether a response has begun to arrive.
const TRANSFER_CHECK_EVERY: Duration = Duration::from_millis(50);

pub(crate) struct Call<'a> {
    routes: &'a Routes,
    kind: CallKind,
    /// The key whose shard's leader or holder is tried first.
    key: Option<&'a [u8]>,
    deadline: Deadline,
    retry_policy: &'a RetryPolicy,
    /// The replica lag above which a read prefers another replica.
    lag_max: Option<Duration>,
    backoff: Backoff,
    /// The nodes tried in this round.
    tried: Vec<Arc<Node>>,
    /// Whether any node was connected to in this round.
    asked: bool,
    /// The longest retry delay that a node requested in this round.
    pause_asked: Option<Duration>,
    /// The shortest time without a leader that a node reported in this round.
    leaderless: Option<Duration>,
    /// Whether a balancer's connection was replaced in this round.
    has_reconnected: AtomicBool,
    /// The remaining rounds that start without a pause, because they may reach another node.
    reconnects_left: u32,
    overloaded: u32,
    /// The remaining rounds in which no node is reachable.
    unreachable_left: u32,
    /// Whether an attempt of this mutation ended with an unknown outcome.
    unknown: bool,
    last: Option<Error>,
}

/// The retry and hedging settings and state that all calls of a client share.
pub(crate) struct RetryPolicy {
    /// The maximum number of retry rounds.
    pub(crate) retries: u32,
    /// The maximum number of retry rounds in which no node is reachable.
    pub(crate) unreachable_retries: u32,
    pub(crate) budget: RetryBudget,
    /// `None` disables hedged reads.
    pub(crate) hedging: Option<Hedging>,
    /// The replica lag above which another replica is preferred.
    pub(crate) lag_max: Option<Duration>,
}

/// A read whose first attempt was already sent.
pub(crate) struct InFlightRead<T> {
    pub(crate) node: Arc<Node>,
    pub(crate) generation: u64,
    pub(crate) at: Instant,
    /// The part of the hedging delay that has already passed.
    pub(crate) waited: Duration,
    pub(crate) reply: BoxFuture<'static, Result<Response<T>, Status>>,
}

/// A read response that reports its replica's lag.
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

from_replica!(
    v1::GetResponse,
    v1::BatchGetResponse,
    v1::AtomicGetResponse,
    v1::InspectResponse
);

impl<'a> Call<'a> {
    pub(crate) fn new(
        routes: &'a Routes,
        kind: CallKind,
        deadline: Deadline,
        retry_policy: &'a RetryPolicy,
    ) -> Self {
        Self {
            routes,
            kind,
            key: None,
            deadline,
            retry_policy,
            lag_max: retry_policy.lag_max,
            backoff: Backoff::new(retry_policy.retries),
            tried: Vec::new(),
            asked: false,
            pause_asked: None,
            leaderless: None,
            has_reconnected: AtomicBool::new(false),
            reconnects_left: retry_policy.retries.min(REPLACEMENTS_MAX),
            overloaded: 0,
            unreachable_left: retry_policy.unreachable_retries,
            unknown: false,
            last: None,
        }
    }

    /// Lowers the number of retry rounds in which no node is reachable.
    pub(crate) fn with_unreachable_retries(mut self, rounds: u32) -> Self {
        self.unreachable_left = self.unreachable_left.min(rounds);
        self
    }

    /// Lowers the replica lag above which a read prefers another replica.
    pub(crate) fn with_lag_max(mut self, lag: Option<Duration>) -> Self {
        self.lag_max = self.lag_max.into_iter().chain(lag).min();
        self
    }

    /// Routes a mutation to the leader of this key's shard, and a read to one of its holders.
    pub(crate) fn with_key(mut self, key: Option<&'a [u8]>) -> Self {
        self.key = key;
        self
    }

    /// Runs the call. `send` makes one attempt on the given connection, with the remaining time.
    pub(crate) async fn run<T, F, S>(mut self, send: F) -> Result<T, Error>
    where
        F: Fn(Connection, Duration) -> S,
        S: Future<Output = Result<Response<T>, Status>>,
    {
        loop {
            let Some(node) = self.next_node(None).await else {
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

    /// Like `run`, for a read that any replica serves from memory. A slow attempt is hedged, and a
    /// response from a lagging replica is returned only if no other node has a better one.
    pub(crate) async fn read<T, F, S>(
        mut self,
        mut begun: Option<InFlightRead<T>>,
        send: F,
    ) -> Result<T, Error>
    where
        T: FromReplica,
        F: Fn(Connection, Duration) -> S,
        S: Future<Output = Result<Response<T>, Status>>,
    {
        let lag_max = self.lag_max;
        let mut behind: Option<T> = None;
        loop {
            let mut picked = begun.as_ref().map(|begun| begun.node.clone());
            if picked.is_none() {
                picked = self.next_node(lag_max).await;
            }
            let Some(node) = picked else {
                if let Some(answer) = behind {
                    return Ok(answer);
                }
                self.next_round().await?;
                continue;
            };
            let (node, asked) = self.hedged_attempt(node, begun.take(), &send).await;
            match asked {
                Ok(response) => {
                    let answer = self.answered(&node, response);
                    if !is_behind(&answer, &node, lag_max) {
                        return Ok(answer);
                    }
                    self.asked = true;
                    behind.get_or_insert(answer);
                }
                // A lagging replica has already responded, so do not back off.
                Err(error) if behind.is_some() => self.note(&node, &error),
                Err(error) => self.failed(&node, error).await?,
            }
        }
    }

    fn target(&self) -> Target<'a> {
        Target {
            kind: self.kind,
            key: self.key,
        }
    }

    /// Returns the next node to try, or `None` if the round is over.
    async fn next_node(&mut self, lag_max: Option<Duration>) -> Option<Arc<Node>> {
        let node = self
            .routes
            .pick(self.target(), lag_max, &self.tried, self.asked)?;
        if node.is_usable() || !self.routes.has_choice(self.target()) {
            return Some(node);
        }
        // Boxed because connecting is rare and its future is large.
        Box::pin(self.first_responsive(lag_max)).await
    }

    /// Races the remaining nodes of this round.
    async fn first_responsive(&mut self, lag_max: Option<Duration>) -> Option<Arc<Node>> {
        let mut nodes = self
            .routes
            .entrants(self.target(), lag_max, &self.tried, self.asked);
        let is_leaderless = self.leaderless.is_some();
        if is_leaderless {
            // `pick` dials these in the background, so later calls find one that has returned.
            nodes.retain(|node| !node.is_down());
        }
        let mut limit = self.deadline.left();
        if is_leaderless || (self.asked && nodes.iter().all(|node| node.is_down())) {
            limit = limit.min(PROMPT_RESPONSE);
        }
        let outcome = race(nodes, self.routes.connect_timeout(), limit).await;
        // A node that accepts the connection and stays silent makes a mutation time out, as it
        // does without a race.
        if self.kind.is_mutation()
            && self.deadline.left().is_zero()
            && matches!(self.last, None | Some(Error::Connect { .. }))
            && outcome.failed.iter().any(|(node, _)| node.awaits_probe())
        {
            self.last = Some(Error::deadline(self.deadline.total(), Some(Applied::No)));
        }
        for (node, why) in outcome.failed {
            let error = Error::connect(node.address(), &why, self.kind.is_mutation());
            self.last.get_or_insert(error);
            self.tried.push(node);
        }
        outcome.winner
    }

    /// Sends to `first`, and also to a second node after the hedging delay. Returns the first
    /// success or the last failure, with its node.
    async fn hedged_attempt<T, F, S>(
        &mut self,
        first: Arc<Node>,
        begun: Option<InFlightRead<T>>,
        send: &F,
    ) -> (Arc<Node>, Result<Response<T>, Error>)
    where
        F: Fn(Connection, Duration) -> S,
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
                    self.await_response(&first, begun.generation, began, begun.reply)
                        .await
                }
                None => self.ask(&first, send).await,
            }
        };
        let Some(hedging) = &self.retry_policy.hedging else {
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
                let standby = self.hedge_target(&first, began.elapsed());
                // Hedging a node in backoff does not need the budget.
                if let Some(second) = standby.filter(|_| first.is_in_backoff() || hedging.spend()) {
                    break second;
                }
                wait = (wait * 2).max(hedging.delay());
                let until_overdue = self.other_region_delay().saturating_sub(began.elapsed());
                if !until_overdue.is_zero() {
                    wait = wait.min(until_overdue);
                }
            };
            let mut from_second = Box::pin(self.ask(&second, send));
            let outcome = tokio::select! {
                asked = &mut from_first => match asked {
                    Ok(response) => (first.clone(), Ok(response)),
                    Err(error) => {
                        let asked = from_second.await;
                        // Record this failure here; the caller sees only the second node's result.
                        self.routes.failed(self.target(), &first, &error);
                        (second.clone(), asked)
                    }
                },
                asked = &mut from_second => match asked {
                    Ok(response) => {
                        first.lost_hedge();
                        (second.clone(), Ok(response))
                    }
                    Err(error) => {
                        self.routes.failed(self.target(), &second, &error);
                        (first.clone(), from_first.await)
                    }
                },
                () = begins_sending_before(&first, &second) => {
                    drop(from_second);
                    (first.clone(), from_first.await)
                }
            };
            (second.clone(), outcome)
        };
        hedging.took(began.elapsed());
        self.tried.push(second);
        outcome
    }

    /// Returns the node to which a read may be hedged after it has waited for `first`.
    fn hedge_target(&self, first: &Arc<Node>, waited: Duration) -> Option<Arc<Node>> {
        // A second copy of a large value would compete with the first for the client's link.
        if first.is_sending() {
            return None;
        }
        let routes = self.routes;
        let second = routes.standby(self.lag_max, &self.tried)?;
        let leaves_region = routes.is_in_region(first) && !routes.is_in_region(&second);
        let is_overdue = waited >= self.other_region_delay() || first.has_lost_hedge();
        (!leaves_region || is_overdue).then_some(second)
    }

    /// Returns [`OTHER_REGION_DELAY`], shortened so that most of a short timeout is left for the trip.
    fn other_region_delay(&self) -> Duration {
        OTHER_REGION_DELAY.min(self.deadline.total() / 8)
    }

    async fn ask<T, F, S>(&self, node: &Arc<Node>, send: &F) -> Result<Response<T>, Error>
    where
        F: Fn(Connection, Duration) -> S,
        S: Future<Output = Result<Response<T>, Status>>,
    {
        let mutation = self.kind.is_mutation();
        let connected = match node.ready_connection() {
            Some(connected) => connected,
            // Boxed because connecting is rare and its future is larger than the rest of the call.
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
        self.await_response(node, connected.generation, began, sent)
            .await
    }

    /// Connects, leaving half of the remaining time for other nodes if there are any.
    async fn connect(&self, node: &Arc<Node>) -> Result<Connected, Error> {
        let limit = if self.routes.has_other(self.target(), &self.tried) {
            self.deadline.left() / 2
        } else {
            self.deadline.left()
        };
        let connect_timeout = self.routes.connect_timeout();
        // A balancer may hand the new connection to the node that has just failed.
        let has_choice = self.routes.has_choice(self.target())
            || (node.was_connected() && self.routes.may_be_balancer(node));
        let connected = if node.is_usable() || !has_choice {
            node.connected(limit.min(connect_timeout)).await
        } else {
            tokio::time::timeout(limit, node.verify(connect_timeout))
                .await
                .unwrap_or_else(|_| Err(format!("no connection within {limit:?}")))
        };
        connected.map_err(|why| Error::connect(node.address(), &why, self.kind.is_mutation()))
    }

    /// Waits for the response to an attempt, and updates the node's health.
    async fn await_response<T>(
        &self,
        node: &Arc<Node>,
        generation: u64,
        began: Instant,
        reply: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<Response<T>, Error> {
        let mutation = self.kind.is_mutation();
        let left = self.deadline.left();
        // A read gives an unresponsive node half of its time. A mutation waits, because giving up
        // would turn the node's "not applied" into "unknown".
        let limit = if !mutation && self.routes.has_other(self.target(), &self.tried) {
            left / 2
        } else {
            left
        };
        let mut reply = std::pin::pin!(reply);
        let mut wait = limit;
        let outcome = loop {
            let outcome = tokio::time::timeout(wait, reply.as_mut()).await;
            // Another node would have to start a large response again, with less time.
            if outcome.is_ok() || !node.is_sending() || self.deadline.left().is_zero() {
                break outcome;
            }
            wait = self.deadline.left().min(TRANSFER_GAP_MAX);
        };
        match outcome {
            Ok(Ok(response)) => {
                node.answered(began.elapsed());
                Ok(response)
            }
            Ok(Err(status)) => {
                if std::error::Error::source(&status).is_some() {
                    node.lost(generation);
                    self.routes.suspect_all_but(&[]);
                }
                let error = Error::from_status(&status, mutation);
                if matches!(error, Error::Connect { .. }) {
                    node.back_off();
                }
                if retry::is_local_to_node(&error) && self.routes.may_be_balancer(node) {
                    // Boxed to keep the futures of all calls small.
                    Box::pin(self.reconnect(node, generation)).await;
                }
                Err(error)
            }
            Err(_) if limit < left && !self.deadline.left().is_zero() => {
                self.routes.doubt(node);
                self.routes.suspect_all_but(&[]);
                Err(Error::no_answer(node.address(), limit))
            }
            Err(_) => Err(Error::deadline(
                self.deadline.total(),
                mutation.then_some(Applied::Unknown),
            )),
        }
    }

    /// Replaces a balancer's connection, and waits briefly for the new one unless another node is left.
    async fn reconnect(&self, node: &Arc<Node>, generation: u64) {
        let replaced = node.replace(generation, self.routes.connect_timeout());
        if self.routes.has_other(self.target(), &self.tried) {
            return;
        }
        let limit = PROMPT_RESPONSE.min(self.deadline.left() / 2);
        if tokio::time::timeout(limit, replaced).await == Ok(true) {
            self.has_reconnected.store(true, Ordering::Relaxed);
        }
    }

    fn answered<T>(&self, node: &Arc<Node>, response: Response<T>) -> T {
        if let Some(leader) = error::header(response.metadata()) {
            self.learn_shard_leaders(&response);
            self.routes.learn_leader(self.target(), &leader);
        } else if self.routes.follows_members() {
            self.learn_holders(&response);
        }
        node.started();
        self.routes.answered(self.target(), node);
        self.retry_policy.budget.earn();
        response.into_inner()
    }

    /// Records the leaders of all shards, which come with the response to a forwarded write.
    fn learn_shard_leaders<T>(&self, response: &Response<T>) {
        if let Some(leaders) = shard_leaders_of(response) {
            self.routes.learn_shard_leaders(&leaders);
        } else if let Some(leaders) = response.extensions().get::<Arc<ShardLeaders>>()
            // These are as old as their Exchange stream, so they must not replace newer hints.
            && !self.routes.knows_shards()
        {
            self.routes.learn_shard_leaders(leaders);
        }
    }

    /// Records the holders of all shards, which come with the response to a routed read.
    fn learn_holders<T>(&self, response: &Response<T>) {
        if let Some(reported) = response.extensions().get::<Arc<ShardLeaders>>() {
            self.routes.learn_shard_leaders(reported);
        } else if let Some(reported) = shard_leaders_of(response) {
            self.routes.learn_shard_leaders(&reported);
        }
    }

    /// Handles a failed attempt. Returns `Ok` if another attempt follows.
    async fn failed(&mut self, node: &Arc<Node>, error: Error) -> Result<(), Error> {
        self.note(node, &error);
        let verdict = self.kind.verdict(&error, self.overloaded);
        // Keep a node's error in preference to a later connection failure or read timeout.
        let says_less = match error {
            Error::Connect { .. } => verdict != RetryDecision::GiveUp,
            Error::Deadline { .. } => !self.kind.is_mutation(),
            _ => false,
        };
        let is_overload = matches!(error, Error::Overloaded { .. });
        if self.last.is_none() || !says_less {
            self.last = Some(error);
        }
        match verdict {
            RetryDecision::GiveUp => Err(self.final_error()),
            RetryDecision::NextNode if self.deadline.left().is_zero() => Err(self.final_error()),
            RetryDecision::NextNode => Ok(()),
            // Do not retry against an overloaded node once the budget is spent.
            RetryDecision::After(_) if is_overload && !self.retry_policy.budget.spend() => {
                Err(self.final_error())
            }
            RetryDecision::After(asked) => {
                // This node expects to recover soon, whatever others have reported.
                self.leaderless = None;
                self.pause_asked = Some(asked);
                self.next_round().await
            }
        }
    }

    fn note(&mut self, node: &Arc<Node>, error: &Error) {
        // A connection failure means that nothing was sent.
        self.asked |= !matches!(error, Error::Connect { .. });
        match error {
            Error::Overloaded { .. } => self.overloaded += 1,
            Error::Unavailable { retry_after, .. } => {
                self.pause_asked = self.pause_asked.max(*retry_after)
            }
            _ => {}
        }
        if let Some(reported) = error.leaderless_for() {
            if self.leaderless.is_none() {
                self.routes.suspect_all_but(&self.tried);
            }
            self.leaderless = Some(self.leaderless.unwrap_or(reported).min(reported));
        }
        node.started();
        self.routes.failed(self.target(), node, error);
        self.unknown |= self.kind.is_mutation() && error.applied() == Applied::Unknown;
    }

    /// Backs off before the next round. Returns the last error immediately if no rounds are left or
    /// the deadline would pass during the delay.
    async fn next_round(&mut self) -> Result<(), Error> {
        // Every node has discarded the position, and retrying cannot change that.
        if matches!(self.last, Some(Error::OutOfRange { .. })) {
            return Err(self.final_error());
        }
        let leaderless = self.leaderless.take();
        let has_reconnected = std::mem::take(self.has_reconnected.get_mut());
        let reserve = leaderless.map_or(Duration::ZERO, |_| RETRY_TIME_MIN);
        // The outage that a node reported says nothing about the node behind a new connection.
        if has_reconnected
            && leaderless.is_some()
            && self.reconnects_left > 0
            && reserve < self.deadline.left()
        {
            self.reconnects_left -= 1;
            self.pause_asked = None;
            self.begin_round();
            return Ok(());
        }
        // An outage that has already outlasted the whole timeout is unlikely to end within it.
        if leaderless.is_some_and(|outage| outage > self.deadline.total()) {
            return Err(self.final_error());
        }
        if !self.asked {
            let Some(left) = self.unreachable_left.checked_sub(1) else {
                return Err(self.final_error());
            };
            self.unreachable_left = left;
        }
        if !self.retry_policy.budget.spend() {
            self.backoff.slow_down();
        }
        let pause = match self.pause_asked.take() {
            // Leaderless nodes fail at once, so counting these rounds would cut a long timeout short.
            asked if leaderless.is_some() && self.retry_policy.retries > 0 => {
                self.backoff.extend();
                self.backoff.pause().max(asked)
            }
            Some(asked) => self.backoff.pause_asked(asked),
            None => self.backoff.pause(),
        };
        let Some(pause) =
            pause.filter(|pause| pause.saturating_add(reserve) < self.deadline.left())
        else {
            return Err(self.final_error());
        };
        tokio::time::sleep(pause).await;
        self.begin_round();
        Ok(())
    }

    fn begin_round(&mut self) {
        self.tried.clear();
        self.asked = false;
    }

    /// Returns the error to report, with an unknown outcome if any attempt may have been applied.
    fn final_error(&mut self) -> Error {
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
    /// Updates the routes after a failed attempt.
    fn failed(&self, target: Target<'_>, node: &Arc<Node>, error: &Error) {
        if matches!(error, Error::Deadline { .. }) {
            self.doubt(node);
        }
        if retry::rules_out_leader(error) {
            self.not_leader(node);
        }
        if let Some(leader) = error.leader() {
            self.learn_leader(target, leader);
        }
    }
}

/// Resolves once a large response from `first` is arriving, unless one from `second` began earlier.
async fn begins_sending_before(first: &Node, second: &Node) {
    while !second.is_sending() {
        tokio::time::sleep(TRANSFER_CHECK_EVERY).await;
        if first.is_sending() {
            return;
        }
    }
    std::future::pending::<()>().await;
}

fn shard_leaders_of<T>(response: &Response<T>) -> Option<ShardLeaders> {
    let header = response.metadata().get(ShardLeaders::HEADER)?;
    ShardLeaders::decode(header.to_str().ok()?)
}

/// Records the replica's lag and returns true if it exceeds `lag_max`.
fn is_behind<T: FromReplica>(answer: &T, node: &Arc<Node>, lag_max: Option<Duration>) -> bool {
    let Some(lag_max) = lag_max else { return false };
    let lag = answer.replica().and_then(|replica| replica.replica_lag_ms);
    node.lags(lag.map(Duration::from_millis));
    node.is_behind(Some(lag_max))
}
