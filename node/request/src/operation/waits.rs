//! Measures what an operation waits for, under the same names in the request log and the trace.
//!
//! The current operation is a task-local, like a span, so code that waits or calls a peer needs no
//! parameter for it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use holdfast_telemetry::trace;
use parking_lot::Mutex;
use tonic::metadata::{MetadataMap, MetadataValue};
use tracing::Span;

use super::Operation;
use crate::{admission::ForwardedRequest, lookups::MISS_WAIT};

tokio::task_local! {
    static CURRENT: Arc<Operation>;
}

/// The time spent waiting, by reason, in the order in which the waits ended.
#[derive(Debug, Default)]
pub(crate) struct Waits {
    times: Mutex<Vec<(&'static str, Duration)>>,
    /// The number of keys that waited for their upstream.
    misses: AtomicU64,
}

/// Measures a wait of the current task until it is dropped.
#[must_use = "it measures until it is dropped"]
pub struct Waiting {
    why: &'static str,
    /// `None` if the task runs no operation.
    since: Option<(Arc<Operation>, Duration)>,
    span: Span,
}

pub fn waiting_for(why: &'static str) -> Waiting {
    let operation = CURRENT.try_with(Arc::clone).ok();
    let since = operation.map(|operation| {
        let now = operation.clock().monotonic();
        (operation, now)
    });
    Waiting {
        why,
        since,
        span: trace::part(|| tracing::info_span!("wait", otel.name = why)),
    }
}

impl Waiting {
    /// Returns the span of the wait, which is disabled if the trace is not recorded.
    pub fn span(&self) -> Span {
        self.span.clone()
    }
}

/// Counts keys of the current operation that waited for their upstream on another node.
pub fn note_upstream_waits(keys: u64) {
    if keys > 0 {
        let _ = CURRENT.try_with(|operation| {
            operation
                .waits
                .misses
                .fetch_add(keys - 1, Ordering::Relaxed);
        });
        // A Get is counted as a miss by the name of its wait.
        drop(waiting_for(MISS_WAIT));
    }
}

/// Adds the current client's name to a request to a peer.
pub(crate) fn add_client_name(metadata: &mut MetadataMap) {
    let _ = CURRENT.try_with(|operation| {
        let client = operation.call.principal().name();
        if let Ok(client) = MetadataValue::try_from(client)
            && !client.is_empty()
        {
            metadata.insert(ForwardedRequest::CLIENT_HEADER, client);
        }
    });
}

/// Runs `work`, attributing its waits to `operation`.
pub(crate) async fn measured<T>(operation: Arc<Operation>, work: impl Future<Output = T>) -> T {
    CURRENT.scope(operation, work).await
}

impl Waits {
    pub(crate) fn take(&self) -> Vec<(&'static str, Duration)> {
        std::mem::take(&mut self.times.lock())
    }

    pub(crate) fn misses(&self) -> u64 {
        self.misses.load(Ordering::Relaxed)
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        // A span's end time is when it was last exited.
        self.span.in_scope(|| {});
        let Some((operation, since)) = &self.since else {
            return;
        };
        let took = operation.clock().monotonic().saturating_sub(*since);
        if self.why == MISS_WAIT {
            operation.waits.misses.fetch_add(1, Ordering::Relaxed);
        }
        let mut waits = operation.waits.times.lock();
        match waits.iter_mut().find(|(why, _)| *why == self.why) {
            // The keys of a batch wait concurrently.
            Some((_, longest)) => *longest = took.max(*longest),
            None => waits.push((self.why, took)),
        }
    }
}
