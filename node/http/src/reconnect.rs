//! Asks a client to reconnect after this node has failed its request for a reason that another node
//! may not have. A client behind one address has no other way to reach that node.
//!
//! A node cannot tell its own isolation from the loss of all others. It therefore keeps every
//! connection whose requests it can serve, and limits how often it closes the rest.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use holdfast_error::REASON_TRAILER;
use holdfast_net::Caller;
use holdfast_proto::reason;
use holdfast_raft::Replicas;
use http::{Request, Response, Version, header::USER_AGENT};
use parking_lot::Mutex;
use tower::Service;

/// A younger connection stays open, so that no client reconnects in a tight loop.
const AGE_MIN: Duration = Duration::from_millis(500);
/// A younger connection may itself be a reconnect, and counts against `RECENT_CLOSES_MAX`.
const RECENT_AGE: Duration = Duration::from_secs(10);
/// The most recent connections that the node closes in a second.
const RECENT_CLOSES_MAX: u32 = 100;
/// The Rust client reconnects by itself. Its transport drops the first request after a GOAWAY, and
/// cannot tell that the request was never sent.
const RUST_CLIENT: &[u8] = b"holdfast-client/";

/// Wraps the service of one connection.
pub struct Reconnect<S> {
    inner: S,
    connection: Arc<ClosableConnection>,
}

pub struct ReconnectFuture<F> {
    response: F,
    version: Version,
    /// `None` if the connection is never closed.
    connection: Option<Arc<ClosableConnection>>,
}

/// The reason of a REST error, in the extensions of its response.
#[derive(Debug, Clone)]
pub(crate) struct FailureReason(pub(crate) String);

/// Decides which connections of one listener are closed.
pub struct ClosePolicy {
    replicas: Arc<Replicas>,
    budget: Mutex<CloseBudget>,
}

struct ClosableConnection {
    caller: Caller,
    policy: Arc<ClosePolicy>,
}

/// Counts the recent connections that were closed in the current second.
#[derive(Default)]
struct CloseBudget {
    second: u64,
    closed: u32,
}

impl<S> Reconnect<S> {
    pub fn new(inner: S, policy: &Arc<ClosePolicy>, caller: &Caller) -> Self {
        let (caller, policy) = (caller.clone(), policy.clone());
        let connection = Arc::new(ClosableConnection { caller, policy });
        Self { inner, connection }
    }
}

impl<S, B, R> Service<Request<B>> for Reconnect<S>
where
    S: Service<Request<B>, Response = Response<R>>,
    S::Future: Unpin,
{
    type Response = Response<R>;
    type Error = S::Error;
    type Future = ReconnectFuture<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let agent = request.headers().get(USER_AGENT);
        let is_exempt = agent.is_some_and(|agent| agent.as_bytes().starts_with(RUST_CLIENT));
        let version = request.version();
        ReconnectFuture {
            response: self.inner.call(request),
            version,
            connection: (!is_exempt).then(|| self.connection.clone()),
        }
    }
}

impl<F, R, E> Future for ReconnectFuture<F>
where
    F: Future<Output = Result<Response<R>, E>> + Unpin,
{
    type Output = Result<Response<R>, E>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut response = ready!(Pin::new(&mut self.response).poll(context))?;
        if let Some(ClosableConnection { caller, policy }) = self.connection.as_deref()
            && reason_of(&response).is_some_and(|why| policy.closes(caller, why))
        {
            if self.version == Version::HTTP_2 {
                caller.ask_to_leave();
            } else {
                holdfast_net::close_after(&mut response, self.version);
            }
        }
        Poll::Ready(Ok(response))
    }
}

impl ClosePolicy {
    pub fn new(replicas: Arc<Replicas>) -> Arc<Self> {
        let budget = Mutex::default();
        Arc::new(Self { replicas, budget })
    }

    /// Returns whether to close a connection whose request has failed with the reason `why`.
    fn closes(&self, caller: &Caller, why: &str) -> bool {
        let is_local = match why {
            reason::NOT_READY => true,
            // An election causes these too, on every node.
            reason::NO_LEADER | reason::NO_QUORUM | reason::BEHIND => self
                .replicas
                .serving()
                .iter()
                .any(|replica| replica.cut_off_for().is_some()),
            _ => false,
        };
        if !is_local || caller.is_asked_to_leave() {
            return false;
        }
        let now = self.replicas.clock().monotonic();
        self.budget.lock().allows(caller.age(), now)
    }
}

impl CloseBudget {
    /// Returns whether a connection of this age may be closed, and counts it if so.
    fn allows(&mut self, age: Duration, now: Duration) -> bool {
        if age < AGE_MIN {
            return false;
        }
        if age >= RECENT_AGE {
            return true;
        }
        if self.second != now.as_secs() {
            (self.second, self.closed) = (now.as_secs(), 0);
        }
        self.closed = self.closed.saturating_add(1);
        self.closed <= RECENT_CLOSES_MAX
    }
}

/// Returns the reason of an error response. A gRPC error without messages has its trailers in the head.
fn reason_of<R>(response: &Response<R>) -> Option<&str> {
    if response.status().is_server_error() {
        let reason = response.extensions().get::<FailureReason>()?;
        return Some(reason.0.as_str());
    }
    response.headers().get(REASON_TRAILER)?.to_str().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_connections_are_closed_at_a_limited_rate() {
        let (mut budget, now) = (CloseBudget::default(), Duration::from_secs(7));
        assert!(!budget.allows(AGE_MIN / 2, now));
        let closed = (0..1000).filter(|_| budget.allows(AGE_MIN, now)).count();
        assert_eq!(closed, RECENT_CLOSES_MAX as usize);
        assert!(budget.allows(RECENT_AGE, now));
        assert!(budget.allows(AGE_MIN, now + Duration::from_secs(1)));
    }
}
