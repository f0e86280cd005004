//! Runs a caller's load function, and prepares its result for storing.

use std::{any::Any, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use tokio::time::Instant;

use super::{LoadEntry, Loaded, nesting, params::LoadParams};
use crate::{CompleteLease, State, transport::deadline::now};

/// The TTL of a value that was built from a stale one. Zero would leave nothing to serve.
const STALE_TTL: Duration = Duration::from_millis(1);

pub(super) type SharedError = Arc<dyn Any + Send + Sync>;
pub(super) type Store = Box<dyn FnOnce(CompleteLease) -> CompleteLease + Send>;

/// A caller's load function, which has not started yet.
pub(super) struct Loader {
    load: BoxFuture<'static, Result<Loaded, SharedError>>,
    store: Store,
}

/// A loader's result, as callers get it.
#[derive(Clone)]
pub(super) struct Computed {
    pub(super) result: Result<LoadEntry, SharedError>,
    /// The entry's state cannot say this of "not found".
    pub(super) is_stale: bool,
}

pub(super) struct FinishedLoad {
    pub(super) computed: Computed,
    /// Stores the result. Set if the loader succeeded under a lease.
    pub(super) completion: Option<CompleteLease>,
    pub(super) params: LoadParams,
    pub(super) ended_at: Instant,
}

impl Loader {
    pub(super) fn new(
        store: Store,
        load: impl Future<Output = Result<Loaded, SharedError>> + Send + 'static,
    ) -> Self {
        Self {
            load: Box::pin(load),
            store,
        }
    }

    pub(super) async fn run(self, params: LoadParams, lease_id: Option<u64>) -> FinishedLoad {
        let (loaded, used_stale) = nesting::enclose(&params, self.load).await;
        let ended_at = now();
        let mut completion = None;
        let result = loaded.map(|mut loaded| {
            let has_own_ttl = loaded.ttl.is_some();
            if used_stale && loaded.ttl != Some(Duration::ZERO) {
                // "Not found" has no stale state, so it is not stored at all.
                loaded.ttl = Some(loaded.value.as_ref().map_or(Duration::ZERO, |_| STALE_TTL));
            }
            let entry = LoadEntry::unstored(loaded.value.clone());
            completion = lease_id.map(|id| {
                let value = loaded.value.clone().unwrap_or_default();
                let request = params.client.complete_lease(&params.key, id, value);
                (self.store)(request).with_result(loaded, has_own_ttl)
            });
            entry
        });
        let mut computed = Computed {
            result,
            is_stale: false,
        };
        if used_stale {
            computed.mark_stale();
        }
        FinishedLoad {
            computed,
            completion,
            params,
            ended_at,
        }
    }
}

impl Computed {
    pub(super) fn mark_stale(&mut self) {
        if let Ok(entry) = &mut self.result {
            self.is_stale = true;
            if entry.state == State::Fresh {
                entry.state = State::Stale;
            }
        }
    }
}
