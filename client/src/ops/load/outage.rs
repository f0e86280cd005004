//! Remembers that the cluster was unavailable, so that each caller need not wait to find that out.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::future::BoxFuture;
use tokio::{sync::Mutex, time::Instant};

use crate::{Error, Found, Leased, Maker, transport::deadline::now};

/// How long a caller waits for a request during an outage.
const PATIENCE: Duration = Duration::from_millis(100);
/// A request that ends sooner without a response says more about its caller's deadline than about the cluster.
const SILENCE: Duration = Duration::from_secs(1);

/// Whether the last request of one kind found the cluster unavailable.
#[derive(Default)]
pub(super) struct Outage {
    is_on: AtomicBool,
    /// Held by the one request that outlives its caller's patience.
    probe: Arc<Mutex<()>>,
}

/// The response to one kind of request.
pub(super) trait Response: Send + 'static {
    /// Whether cancelling its request leaves nothing behind.
    const IS_CANCELLABLE: bool;

    /// Returns whether a node responded, but could not serve the request.
    fn is_unavailable(&self) -> bool;
}

/// Records a long silence, also if the request is cancelled.
struct SilenceGuard<'o> {
    outage: &'o Outage,
    /// `None` once the request has a result.
    sent_at: Option<Instant>,
}

impl Outage {
    /// Sends a request. Returns `None` if the cluster is unavailable. During an outage, only one request
    /// is sent at a time, unless one can be cancelled.
    pub(super) async fn send<T: Response>(
        self: &Arc<Self>,
        request: BoxFuture<'static, Result<T, Error>>,
    ) -> Result<Option<T>, Error> {
        if !self.is_on.load(Relaxed) {
            return self.observe(request).await;
        }
        let outage = self.clone();
        let request = Box::pin(async move { outage.observe(request).await });
        let request: BoxFuture<'_, _> = match self.probe.clone().try_lock_owned() {
            Ok(permit) => {
                let probe = tokio::spawn(async move {
                    let _permit = permit;
                    request.await
                });
                Box::pin(async { probe.await.unwrap_or(Ok(None)) })
            }
            Err(_) if T::IS_CANCELLABLE => request,
            Err(_) => return Ok(None),
        };
        let response = tokio::time::timeout(PATIENCE, request).await;
        response.unwrap_or(Ok(None))
    }

    async fn observe<T: Response>(
        &self,
        request: BoxFuture<'static, Result<T, Error>>,
    ) -> Result<Option<T>, Error> {
        let mut silence = SilenceGuard {
            outage: self,
            sent_at: Some(now()),
        };
        let result = request.await;
        if !matches!(result, Err(Error::Deadline { .. })) {
            silence.sent_at = None;
            self.set(match &result {
                Ok(response) => response.is_unavailable(),
                Err(error) => matches!(error, Error::Unavailable { .. } | Error::Connect { .. }),
            });
        }
        match result {
            Err(error) if is_unserved(&error) => Ok(None),
            result => result.map(Some),
        }
    }

    fn set(&self, is_on: bool) {
        // Hits only read the flag, so threads do not contend for it.
        if self.is_on.load(Relaxed) != is_on && self.is_on.swap(is_on, Relaxed) != is_on && is_on {
            tracing::warn!("the cluster is unavailable, so loaded values are not cached");
        }
    }
}

/// Returns whether a caller must do without the cluster after this error.
pub(super) fn is_unserved(error: &Error) -> bool {
    matches!(
        error,
        Error::Unavailable { .. }
            | Error::Connect { .. }
            | Error::Deadline { .. }
            | Error::Overloaded { .. }
    )
}

impl Response for Found {
    const IS_CANCELLABLE: bool = true;

    fn is_unavailable(&self) -> bool {
        false
    }
}

impl Response for Leased {
    const IS_CANCELLABLE: bool = false;

    fn is_unavailable(&self) -> bool {
        matches!(self.maker, Maker::Unavailable)
    }
}

impl Drop for SilenceGuard<'_> {
    fn drop(&mut self) {
        if self.sent_at.is_some_and(|at| at.elapsed() >= SILENCE) {
            self.outage.set(true);
        }
    }
}
