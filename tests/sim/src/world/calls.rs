//! Runs clients' calls on a node's host, so that a crash ends them with an unknown outcome.

use std::{cell::Cell, fmt, rc::Rc, sync::Arc, time::Duration};

use holdfast_cache::Cache;
use holdfast_error::Error;
use holdfast_request::Call;
use tokio::sync::oneshot;

use super::{Moment, Node, NodeId, World, hosts::Job};

/// How long after its deadline a request is abandoned, as a front end would do.
const DEADLINE_GRACE: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(crate) struct Reply<T> {
    pub(crate) node: NodeId,
    /// Taken on the node, immediately before the call.
    pub(crate) start: Moment,
    /// Taken on the node, immediately after the call.
    pub(crate) end: Moment,
    pub(crate) result: Result<T, Failure>,
}

#[derive(Debug)]
pub(crate) enum Failure {
    /// The call never reached the node.
    Down,
    /// The node ended during the call.
    Crashed,
    Error(Error),
}

impl World {
    /// Runs `call` on a node. Dropping the future cancels the call.
    pub(crate) async fn on<T: 'static, F: Future<Output = Result<T, Error>> + 'static>(
        self,
        node: NodeId,
        call: impl FnOnce(Node) -> F + 'static,
    ) -> Reply<T> {
        let (mut sender, receiver) = oneshot::channel();
        let start = Rc::new(Cell::new(None));
        let started = start.clone();
        let job: Job = Box::new(move |handles| {
            Box::pin(async move {
                let run = async {
                    started.set(Some(self.now()));
                    call(handles).await
                };
                let result = tokio::select! {
                    biased;
                    () = sender.closed() => return,
                    result = run => result,
                };
                _ = sender.send((result, self.now()));
            })
        });
        let submitted = self.now();
        self.submit(node, job);
        let (result, end) = match receiver.await {
            Ok((result, end)) => (result.map_err(Failure::Error), end),
            Err(_) if start.get().is_some() => (Err(Failure::Crashed), self.now()),
            Err(_) => {
                // Without a pause, a client that retries at once would keep time from advancing.
                tokio::time::sleep(Duration::from_millis(1)).await;
                (Err(Failure::Down), self.now())
            }
        };
        Reply {
            node,
            start: start.get().unwrap_or(submitted),
            end,
            result,
        }
    }

    /// Sends one request to a node's cache.
    pub(crate) async fn request<T: 'static, F: Future<Output = Result<T, Error>> + 'static>(
        self,
        node: NodeId,
        timeout: Duration,
        call: impl FnOnce(Arc<Cache>, Call) -> F + 'static,
    ) -> Reply<T> {
        let bounded = move |node: Node| async move {
            let response = call(node.cache.clone(), node.call(timeout));
            let response = tokio::time::timeout(timeout + DEADLINE_GRACE, response).await;
            response.unwrap_or_else(|_| Err(Error::deadline().maybe_applied()))
        };
        let reply = self.on(node, bounded).await;
        if self.is_running() {
            self.count(match reply.result {
                Ok(_) => "requests.ok",
                Err(_) => "requests.failed",
            });
        }
        reply
    }
}

impl Failure {
    /// Returns true if the write has not taken effect and never will.
    pub(crate) fn is_not_applied(&self) -> bool {
        match self {
            Self::Down => true,
            Self::Crashed => false,
            Self::Error(error) => error.is_not_applied(),
        }
    }

    pub(crate) fn reason(&self) -> &str {
        match self {
            Self::Down => "DOWN",
            Self::Crashed => "CRASHED",
            Self::Error(error) => error.reason(),
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Error(error) => write!(f, "{}: {error}", error.reason()),
            Self::Down | Self::Crashed => f.write_str(self.reason()),
        }
    }
}
