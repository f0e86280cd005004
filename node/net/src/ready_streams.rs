//! Sends an HTTP/2 response that is ready from its connection's task. Every other stream gets a task.
//!
//! ```text
//! poll the connection ─► it accepts streams ─► run the ready ones ─► poll it again, to write them
//! ```

use std::{
    future::poll_fn,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use futures::future::BoxFuture;
use hyper::rt::Executor;
use hyper_util::rt::TokioExecutor;
use parking_lot::Mutex;

use crate::connections::Caller;

/// Bounds the queue, which a client that resets its streams could otherwise fill without limit.
const QUEUED_MAX: usize = 128;

/// Polls one connection and its ready streams.
pub(crate) struct ReadyStreams {
    executor: StreamExecutor,
    /// The spare buffer of the queue.
    running: Vec<BoxFuture<'static, ()>>,
    task: Arc<ConnectionWaker>,
    /// `task`, as a waker.
    waker: Waker,
}

/// Queues a stream if its service has called [`Caller::note_ready_response`], and spawns it otherwise.
#[derive(Clone)]
pub(crate) struct StreamExecutor(Arc<StreamQueue>);

struct StreamQueue {
    caller: Caller,
    streams: Mutex<Vec<BoxFuture<'static, ()>>>,
}

/// A waker that can be muted. Each response wakes its connection, and tokio takes a task that wakes itself
/// for one that yields: it requeues the task, and unparks another worker.
struct ConnectionWaker {
    task: Waker,
    is_muted: AtomicBool,
}

impl ReadyStreams {
    /// The result must stay in the calling task, since that is the one it wakes.
    pub(crate) async fn in_this_task(caller: Caller) -> Self {
        let task = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
        let is_muted = AtomicBool::new(false);
        let task = Arc::new(ConnectionWaker { task, is_muted });
        let streams = Mutex::default();
        Self {
            executor: StreamExecutor(Arc::new(StreamQueue { caller, streams })),
            running: Vec::new(),
            waker: task.clone().into(),
            task,
        }
    }

    pub(crate) fn executor(&self) -> StreamExecutor {
        self.executor.clone()
    }

    /// Polls the connection until it accepts no ready stream. Tokio's budget for reads bounds the loop.
    pub(crate) fn poll_connection<F: Future>(
        &mut self,
        mut connection: Pin<&mut F>,
    ) -> Poll<F::Output> {
        loop {
            let polled = connection
                .as_mut()
                .poll(&mut Context::from_waker(&self.waker));
            if polled.is_ready() {
                return polled;
            }
            std::mem::swap(&mut *self.executor.0.streams.lock(), &mut self.running);
            if self.running.is_empty() {
                return Poll::Pending;
            }
            self.task.is_muted.swap(true, Ordering::AcqRel);
            for mut stream in self.running.drain(..) {
                // A stream may yet wait for its window. Its task then registers a real waker.
                let mut context = Context::from_waker(Waker::noop());
                if stream.as_mut().poll(&mut context).is_pending() {
                    TokioExecutor::new().execute(stream);
                }
            }
            // The next poll sees the cause of every wake that was muted.
            self.task.is_muted.swap(false, Ordering::AcqRel);
        }
    }
}

impl Drop for ReadyStreams {
    /// Each stream holds the executor, so a queued one would keep itself alive.
    fn drop(&mut self) {
        self.running.append(&mut self.executor.0.streams.lock());
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for StreamExecutor {
    fn execute(&self, stream: F) {
        if self.0.caller.take_ready_response() {
            let mut streams = self.0.streams.lock();
            if streams.len() < QUEUED_MAX {
                return streams.push(Box::pin(stream));
            }
        }
        TokioExecutor::new().execute(stream);
    }
}

impl Wake for ConnectionWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // A write, so that the swap that unmutes synchronizes with it.
        if !self.is_muted.fetch_or(false, Ordering::AcqRel) {
            self.task.wake_by_ref();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{convert::Infallible, net::SocketAddr, time::Duration};

    use bytes::Bytes;
    use futures::future::join_all;
    use holdfast_raft::Clock;
    use http::{Request, Response};
    use http_body_util::{BodyExt as _, Empty, Full};
    use hyper::{body::Incoming, client::conn::http2};
    use hyper_util::rt::TokioIo;
    use tokio::{net::TcpStream, task};

    use super::*;
    use crate::{
        BoundSocket, Http2Windows, Protocol, ServerHandle,
        connections::{Connections, ListenerLimits},
        serve,
    };

    /// More than the client's window for a stream.
    const LARGE_BYTES: usize = 100_000;

    /// Serves `/waits`, and the ready `/small` and `/large`. A header says whether a task was spawned.
    fn listening() -> (SocketAddr, ServerHandle) {
        let bound = BoundSocket::bind("clients", ([127, 0, 0, 1], 0).into()).unwrap();
        let (address, listener) = (bound.address(), bound.open().unwrap());
        let connections = Connections::new("test", ListenerLimits::LOOSE, Clock::system());
        let protocol = Protocol::Http2(Http2Windows {
            stream: 1 << 20,
            connection: 1 << 20,
            frame: 16 << 10,
        });
        let make_service = |caller: &Caller| {
            let caller = caller.clone();
            tower::service_fn(move |request: Request<Incoming>| {
                let (path, connection) = (request.uri().path(), task::id());
                if path != "/waits" {
                    caller.note_ready_response();
                }
                let body = vec![7_u8; if path == "/large" { LARGE_BYTES } else { 300 }];
                async move {
                    let is_spawned = u16::from(task::id() != connection);
                    let response = Response::builder().header("spawned", is_spawned);
                    Ok::<_, Infallible>(response.body(Full::new(Bytes::from(body))).unwrap())
                }
            })
        };
        let serving = ServerHandle::start(Arc::new(()), |drain, close| {
            serve(
                listener,
                protocol,
                connections,
                make_service,
                (drain, close),
            )
        });
        (address, serving)
    }

    #[tokio::test]
    async fn only_a_stream_that_waits_gets_a_task() {
        let (address, serving) = listening();
        let stream = TokioIo::new(TcpStream::connect(address).await.unwrap());
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.initial_stream_window_size(1000);
        let (sender, connection) = builder.handshake::<_, Empty<Bytes>>(stream).await.unwrap();
        tokio::spawn(connection);
        let get = async |path: &str| {
            let request = Request::get(format!("http://node{path}")).body(Empty::new());
            let response = sender.clone().send_request(request.unwrap()).await.unwrap();
            let is_spawned = response.headers()["spawned"] == "1";
            let body = response.into_body().collect().await.unwrap().to_bytes();
            (is_spawned, body.len())
        };
        assert_eq!(get("/small").await, (false, 300));
        assert_eq!(get("/waits").await, (true, 300));
        assert_eq!(get("/large").await, (false, LARGE_BYTES));
        let burst = join_all((0..3 * QUEUED_MAX).map(|_| get("/small"))).await;
        assert!(burst.iter().all(|(_, bytes)| *bytes == 300));
        serving.stop(Duration::ZERO).await;
    }
}
