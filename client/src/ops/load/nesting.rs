//! Tells a call which loaders enclose it. This takes a task-local, because the application's code lies
//! between them. A task that a loader spawns is not within that loader.

use std::{
    iter::successors,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use bytes::Bytes;

use super::params::LoadParams;

tokio::task_local!(static INNERMOST: Arc<LoaderScope>);

struct LoaderScope {
    key: Bytes,
    endpoints: Vec<String>,
    used_stale: AtomicBool,
    outer: Option<Arc<LoaderScope>>,
}

/// Runs a key's loader. Also returns whether a call within it got a stale result.
pub(super) async fn enclose<T>(params: &LoadParams, load: impl Future<Output = T>) -> (T, bool) {
    let scope = Arc::new(LoaderScope {
        key: params.key.clone(),
        endpoints: params.client.endpoints(),
        used_stale: AtomicBool::new(false),
        outer: innermost(),
    });
    let output = INNERMOST.scope(scope.clone(), load).await;
    (output, scope.used_stale.load(Relaxed))
}

pub(super) fn is_within_loader() -> bool {
    innermost().is_some()
}

/// Compares the endpoints too, because two tiers of clusters may use the same keys.
pub(super) fn is_within_loader_of(params: &LoadParams) -> bool {
    enclosing()
        .filter(|scope| scope.key == params.key)
        .any(|scope| {
            let endpoints = params.client.endpoints();
            endpoints
                .iter()
                .any(|address| scope.endpoints.contains(address))
        })
}

/// Marks the results of all enclosing loaders as stale.
pub(super) fn report_stale() {
    for scope in enclosing() {
        scope.used_stale.store(true, Relaxed);
    }
}

fn innermost() -> Option<Arc<LoaderScope>> {
    INNERMOST.try_with(Arc::clone).ok()
}

fn enclosing() -> impl Iterator<Item = Arc<LoaderScope>> {
    successors(innermost(), |scope| scope.outer.clone())
}
