//! What an operation waits for beyond memory, and how long: for its line in the log and for its trace,
//! by the same names, from wherever it happens.
//!
//! The operation is known to its task, as a span is, so that what waits need not hand it down; nor what
//! asks another node, which is told whose question it is.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tonic::metadata::{MetadataMap, MetadataValue};
use tracing::Span;

use super::{ForPeer, Operation};
use crate::telemetry::trace;

tokio::task_local! {
    static CURRENT: Arc<Operation>;
}

/// By what was waited for, in the order in which it was over.
#[derive(Debug, Default)]
pub(super) struct Waits(Mutex<Vec<(&'static str, Duration)>>);

/// The work of this task waits until this is dropped.
#[must_use = "it measures until it is dropped"]
pub(crate) struct Waiting {
    why: &'static str,
    /// `None` where no operation runs, as in what another node asks.
    since: Option<(Arc<Operation>, Duration)>,
    span: Span,
}

pub(crate) fn waiting_for(why: &'static str) -> Waiting {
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
    /// For what is waited for; none where the trace is not recorded.
    pub(crate) fn span(&self) -> Span {
        self.span.clone()
    }
}

/// Tells another node for whom it is asked.
pub(crate) fn name_client(metadata: &mut MetadataMap) {
    let _ = CURRENT.try_with(|operation| {
        let client = operation.call.principal().name();
        if let Ok(client) = MetadataValue::try_from(client)
            && !client.is_empty()
        {
            metadata.insert(ForPeer::CLIENT_HEADER, client);
        }
    });
}

/// What `work` waits for is this operation's.
pub(super) async fn measured<T>(operation: Arc<Operation>, work: impl Future<Output = T>) -> T {
    CURRENT.scope(operation, work).await
}

impl Waits {
    pub(super) fn take(&self) -> Vec<(&'static str, Duration)> {
        std::mem::take(&mut self.0.lock())
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        // A span ends when it is left last.
        self.span.in_scope(|| {});
        let Some((operation, since)) = &self.since else {
            return;
        };
        let took = operation.clock().monotonic().saturating_sub(*since);
        let mut waits = operation.waits.0.lock();
        match waits.iter_mut().find(|(why, _)| *why == self.why) {
            // Keys of a batch wait side by side.
            Some((_, longest)) => *longest = took.max(*longest),
            None => waits.push((self.why, took)),
        }
    }
}
