//! A dedicated runtime for Raft, so that client load cannot delay heartbeats, votes and appends.
//!
//! Client work must not run on it. [`OnRuntime`] moves client requests that arrive on the peer
//! listener back to the main runtime. Only their I/O stays here, because one listener has all peer
//! connections: sending their responses, and carrying the bytes of forwarded writes.

use std::{
    future::Future,
    io,
    pin::Pin,
    task::{Context, Poll},
};

use holdfast_raft::task;
use holdfast_telemetry::trace::Trace;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio_util::task::AbortOnDropHandle;
use tonic::server::NamedService;
use tower::Service;

const CORES_PER_THREAD: usize = 4;

pub(super) struct RaftThreads {
    /// `None` during drop, and in the simulation, where a node has one runtime.
    runtime: Option<Runtime>,
}

impl RaftThreads {
    pub(super) fn start(shards: usize) -> io::Result<Self> {
        if cfg!(holdfast_sim) {
            return Ok(Self { runtime: None });
        }
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let runtime = Builder::new_multi_thread()
            .worker_threads(thread_count(cores, shards))
            .thread_name("raft")
            .enable_all()
            .build()?;
        Ok(Self {
            runtime: Some(runtime),
        })
    }

    /// Runs `work`, and every task that it spawns, on the Raft runtime.
    pub(super) async fn run<F>(&self, work: F) -> F::Output
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let running = self.enter(|| AbortOnDropHandle::new(task::spawn(work)));
        match running.await {
            Ok(done) => done,
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        }
    }

    /// Calls `start` in the Raft runtime's context, so that its tasks are spawned there.
    pub(super) fn enter<T>(&self, start: impl FnOnce() -> T) -> T {
        let _entered = self.runtime.as_ref().map(Runtime::enter);
        start()
    }
}

impl Drop for RaftThreads {
    /// Does not wait for tasks: blocking may be forbidden here, and the orderly shutdown has
    /// already finished.
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Returns the number of Raft threads. One shard gets only one, because a cross-thread wakeup costs
/// a single write more than its own work.
fn thread_count(cores: usize, shards: usize) -> usize {
    (cores / CORES_PER_THREAD).min(shards).max(1)
}

/// A service whose calls run on another runtime than its connections.
#[derive(Debug, Clone)]
pub(super) struct OnRuntime<S> {
    inner: S,
    runtime: Handle,
}

impl<S> OnRuntime<S> {
    /// Wraps `inner` so that its calls run on the current runtime.
    pub(super) fn current(inner: S) -> Self {
        Self {
            inner,
            runtime: Handle::current(),
        }
    }
}

impl<S: NamedService> NamedService for OnRuntime<S> {
    const NAME: &'static str = S::NAME;
}

impl<S, R> Service<R> for OnRuntime<S>
where
    S: Service<R, Response: Send + 'static, Error: Send + 'static, Future: Send + 'static>,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<S::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: R) -> Self::Future {
        let answer = Trace::here().within(self.inner.call(request));
        let running = AbortOnDropHandle::new(self.runtime.spawn(answer));
        Box::pin(async move {
            match running.await {
                Ok(answer) => answer,
                // The runtime is shutting down, so no caller is left.
                Err(error) if error.is_cancelled() => std::future::pending().await,
                Err(error) => std::panic::resume_unwind(error.into_panic()),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_grow_with_cores_up_to_one_per_shard() {
        assert_eq!(thread_count(2, 64), 1);
        assert_eq!(thread_count(16, 64), 4);
        assert_eq!(thread_count(16, 1), 1);
    }
}
