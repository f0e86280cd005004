//! Ends a lease with a load's result. The callers get that result even if it cannot be stored.

use std::time::Duration;

use crate::{
    CompleteLease, Done, Error, Lease, Stored,
    ops::load::{
        loader::{Computed, FinishedLoad, SharedError},
        outage::is_unserved,
        params::LoadParams,
    },
};

/// Assumed until the node reports the backoff.
const BACKOFF_DEFAULT: Duration = Duration::from_secs(60);

/// Returns the result for the callers, and whether the key changed during the load.
pub(super) async fn release(lease: Option<Lease>, finished: FinishedLoad) -> (Computed, bool) {
    let FinishedLoad {
        mut computed,
        completion,
        params,
        ..
    } = finished;
    params.client.shared.loads.failures.forget(&params.key);
    let is_overtaken = match (lease, completion, &computed.result) {
        (Some(lease), Some(completion), _) => {
            complete(&params, lease, completion, &mut computed).await
        }
        (Some(lease), None, Err(error)) => fail(&params, lease, error).await,
        _ => false,
    };
    (computed, is_overtaken)
}

async fn complete(
    params: &LoadParams,
    lease: Lease,
    completion: CompleteLease,
    computed: &mut Computed,
) -> bool {
    let response = completion.call().await;
    match &response {
        Ok(stored) => {
            if let Ok(entry) = &mut computed.result {
                entry.version = stored.version;
            }
            if stored.stale {
                computed.mark_stale();
            }
        }
        Err(Error::LeaseLost { .. }) => {}
        Err(error) => {
            tracing::warn!(%error, "cannot store a loaded value");
            let is_denied = matches!(
                error,
                Error::Unauthenticated { .. } | Error::PermissionDenied { .. }
            );
            if !is_denied && !is_unserved(error) {
                return remove_old_value(params, lease, error.reason()).await;
            }
        }
    }
    settle(params, lease, response).await
}

/// Follows a result that was refused. The old value would otherwise be served for its whole stale window.
async fn remove_old_value(params: &LoadParams, lease: Lease, reason: &str) -> bool {
    let LoadParams { client, key, .. } = params;
    let removal = client.complete_lease(key, lease.id(), "");
    let response = removal.unstorable(reason).call().await;
    settle(params, lease, response).await
}

/// Abandons the lease unless the completion has ended it. Returns whether the key changed during the load.
async fn settle(params: &LoadParams, lease: Lease, completion: Result<Stored, Error>) -> bool {
    // The callers must not wait for a second timeout. Dropping the lease abandons it too.
    if completion.as_ref().is_err_and(is_unserved) {
        return false;
    }
    let id = lease.keep();
    match completion {
        Ok(stored) => stored.stale,
        Err(Error::LeaseLost { .. }) => true,
        Err(_) => {
            let done = params.client.abandon_lease(&params.key, id).await;
            done.is_ok_and(|done| is_overtaken(&done))
        }
    }
}

/// Starts the key's backoff. Returns whether the key changed during the load.
async fn fail(params: &LoadParams, lease: Lease, error: &SharedError) -> bool {
    let LoadParams { client, key, .. } = params;
    let failures = &client.shared.loads.failures;
    // The error of `get_or_load` goes only to its own caller, so keeping it would be a leak.
    let keep = |backoff| {
        if params.accepts_not_found {
            failures.keep(key, error.clone(), backoff);
        }
    };
    // Another caller can learn of the backoff before this one does.
    keep(BACKOFF_DEFAULT);
    let response = client.abandon_lease(key, lease.keep()).failed().call();
    match response.await {
        Ok((done, backoff)) if !is_overtaken(&done) => {
            keep(backoff.unwrap_or(BACKOFF_DEFAULT));
            false
        }
        response => {
            failures.forget(key);
            response.is_ok()
        }
    }
}

fn is_overtaken(abandoned: &Done) -> bool {
    abandoned.stale || !abandoned.existed
}
