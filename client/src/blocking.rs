//! A blocking wrapper for the client, with its own single-threaded runtime.

use std::{io, ops::Deref, sync::Arc};

use futures::{Stream, StreamExt as _};
use tokio::runtime::Runtime;

use crate::Client;

/// A blocking wrapper around a [`Client`].
///
/// Build requests as usual and pass them to [`wait`](Self::wait). Do not use or drop this type
/// inside an async runtime.
///
/// ```no_run
/// use holdfast_client::{Blocking, Client};
///
/// # fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let client = Client::builder().endpoints(["127.0.0.1:7400"]).build()?;
/// let client = Blocking::new(client)?;
///
/// client.wait(client.set("greeting", "hello"))?;
/// let found = client.wait(client.get("greeting"))?;
/// println!("{:?}", found.answer.value);
///
/// for entry in client.each(client.scan().prefix("user/").stream()) {
///     println!("{:?}", entry?.key);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Blocking {
    client: Client,
    runtime: Arc<Runtime>,
}

impl Blocking {
    /// Wraps a client. Fails if the runtime's thread cannot be started.
    pub fn new(client: Client) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("holdfast-client")
            .enable_all()
            .build()?;
        Ok(Self {
            client,
            runtime: Arc::new(runtime),
        })
    }

    /// Sends a request and blocks until it completes.
    pub fn wait<R: IntoFuture>(&self, request: R) -> R::Output {
        // Some requests spawn tasks in `into_future`, so it must run inside the runtime.
        self.runtime.block_on(async { request.await })
    }

    /// Converts a stream into an iterator that blocks for each item.
    pub fn each<S: Stream + Unpin>(&self, mut stream: S) -> impl Iterator<Item = S::Item> {
        std::iter::from_fn(move || self.runtime.block_on(stream.next()))
    }
}

impl Deref for Blocking {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}
