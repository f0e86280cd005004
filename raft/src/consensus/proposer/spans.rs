//! The steps of a log entry on the leader that proposed it, as spans of the requests that wait for
//! it.
//!
//! ```text
//! a request ─► raft.propose ─┬─► raft.sync        until it is in this node's log
//!                    ┊       ├─► raft.replicate   until a quorum has it
//!      other requests (links)└─► raft.apply        until its commands have their outcomes
//! ```
//! One entry serves many requests: its steps are in the trace of the first, and linked with the spans
//! of the others, both ways. Promises to make nothing where no request is traced, and that no span
//! outlives the wait for its entry, however long the log keeps that. Must never know what is written.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tracing::Span;

/// Held by whoever hands on an entry's outcomes.
#[derive(Debug)]
pub(crate) struct Steps {
    propose: Span,
    under_way: Mutex<UnderWay>,
}

#[derive(Debug, Default)]
struct UnderWay {
    sync: Option<Span>,
    replicate: Option<Span>,
    apply: Option<Span>,
}

/// What an entry carries through openraft. An entry from a peer or a disk has no steps.
#[derive(Debug, Clone, Default)]
pub(crate) struct Watched(Weak<Steps>);

impl Steps {
    /// Of an entry with a command of each of these requests; a span that is none is of a request that
    /// is not traced.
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
            under_way: Mutex::default(),
        }))
    }
}

impl Watched {
    pub(crate) fn by(steps: Option<&Arc<Steps>>) -> Self {
        Self(steps.map(Arc::downgrade).unwrap_or_default())
    }

    pub(crate) fn by_somebody(&self) -> bool {
        self.0.strong_count() > 0
    }

    /// It is on its way to this node's disk and to the others.
    pub(crate) fn appended(&self) {
        if let Some(steps) = self.0.upgrade() {
            let sync = tracing::info_span!(parent: &steps.propose, "raft.sync");
            let replicate = tracing::info_span!(parent: &steps.propose, "raft.replicate");
            let mut under_way = steps.under_way.lock();
            under_way.sync = Some(sync);
            under_way.replicate = Some(replicate);
        }
    }

    pub(crate) fn synced(&self) {
        if let Some(steps) = self.0.upgrade() {
            let sync = steps.under_way.lock().sync.take();
            drop(sync);
        }
    }

    /// A quorum has it: it is applied now.
    pub(crate) fn committed(&self) {
        if let Some(steps) = self.0.upgrade() {
            let apply = tracing::info_span!(parent: &steps.propose, "raft.apply");
            let mut under_way = steps.under_way.lock();
            under_way.apply = Some(apply);
            let replicate = under_way.replicate.take();
            drop(under_way);
            drop(replicate);
        }
    }
}
