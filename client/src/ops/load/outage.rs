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

use crate::{Error, transport::deadline::now};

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

/// Records a long silence, also if the request is cancelled.
struct SilenceGuard<'o> {
    outage: &'o Outage,
    /// `None` once the request has a result.
    sent_at: Option<Instant>,
}

impl Outage {
    /// Sends a request. Returns `None` if the cluster is unavailable. During an outage, only one request
    /// is sent at a time, unless it `is_harmless` to cancel one.
    pub(super) async fn send<T: Send + 'static>(
        self: &Arc<Self>,
        request: BoxFuture<'static, Result<T, Error>>,
        is_harmless: bool,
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
            Err(_) if is_harmless => request,
            Err(_) => return Ok(None),
        };
        let response = tokio::time::timeout(PATIENCE, request).await;
        response.unwrap_or(Ok(None))
    }

    async fn observe<T>(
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
            self.set(matches!(
                result,
                Err(Error::Unavailable { .. } | Error::Connect { .. })
            ));
        }
        match result {
            Err(
                Error::Unavailable { .. }
                | Error::Connect { .. }
                | Error::Deadline { .. }
                | Error::Overloaded { .. },
            ) => Ok(None),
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

impl Drop for SilenceGuard<'_> {
    fn drop(&mut self) {
        if self.sent_at.is_some_and(|at| at.elapsed() >= SILENCE) {
            self.outage.set(true);
        }
    }
}
