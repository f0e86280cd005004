//! Tracing spans for the stages of a log entry, on the leader that proposed it.
//!
//! ```text
//! a request ─► raft.propose ─┬─► raft.sync        until it is in this node's log
//!                    ┊       ├─► raft.replicate   until a quorum has it
//!      other requests (links)└─► raft.apply        until its commands have their outcomes
//! ```
//! One entry serves many requests. Its spans belong to the first request's trace, and are linked
//! both ways with the others. No span is created unless a request is traced, and none outlives the
//! wait for its entry, however long the log retains that.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tracing::Span;

/// The spans of one entry, owned by the task that delivers its outcomes.
#[derive(Debug)]
pub(crate) struct EntrySpans {
    propose: Span,
    open: Mutex<OpenSpans>,
}

#[derive(Debug, Default)]
struct OpenSpans {
    sync: Option<Span>,
    replicate: Option<Span>,
    apply: Option<Span>,
}

/// The handle that an entry carries through openraft. Empty for entries from a peer or from disk.
#[derive(Debug, Clone, Default)]
pub(crate) struct SpanHandle(Weak<EntrySpans>);

impl EntrySpans {
    /// Starts the spans of an entry that serves `requests`. Returns `None` if none is traced.
    pub(crate) fn begin<'s>(
        requests: impl ExactSizeIterator<Item = &'s Span>,
    ) -> Option<Arc<Self>> {
        let commands = requests.len() as i64;
        let mut traced = requests.filter(|request| !request.is_none());
        let first = traced.next()?;
        let propose =
            tracing::info_span!(parent: first, "raft.propose", holdfast.commands = commands);
        for other in traced {
            propose.follows_from(other);
            other.follows_from(&propose);
        }
        Some(Arc::new(Self {
            propose,
            open: Mutex::default(),
        }))
    }
}

impl SpanHandle {
    pub(crate) fn by(steps: Option<&Arc<EntrySpans>>) -> Self {
        Self(steps.map(Arc::downgrade).unwrap_or_default())
    }

    pub(crate) fn is_traced(&self) -> bool {
        self.0.strong_count() > 0
    }

    /// Starts the sync and replication spans.
    pub(crate) fn appended(&self) {
        if let Some(steps) = self.0.upgrade() {
            let sync = tracing::info_span!(parent: &steps.propose, "raft.sync");
            let replicate = tracing::info_span!(parent: &steps.propose, "raft.replicate");
            let mut open = steps.open.lock();
            open.sync = Some(sync);
            open.replicate = Some(replicate);
        }
    }

    pub(crate) fn synced(&self) {
        if let Some(steps) = self.0.upgrade() {
            let sync = steps.open.lock().sync.take();
            drop(sync);
        }
    }

    /// Ends the replication span and starts the apply span.
    pub(crate) fn committed(&self) {
        if let Some(steps) = self.0.upgrade() {
            let apply = tracing::info_span!(parent: &steps.propose, "raft.apply");
            let mut open = steps.open.lock();
            open.apply = Some(apply);
            let replicate = open.replicate.take();
            drop(open);
            drop(replicate);
        }
    }
}
