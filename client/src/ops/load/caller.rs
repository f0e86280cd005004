//! One call: reads the key, then starts or joins its flight, and decides whether the outcome applies.

use std::time::Duration;

use tokio::time::Instant;

use super::{
    LoadEntry, LoadError,
    flight::{Outcome, Seat, Start, Wakeup},
    loader::{Computed, Loader, SharedError},
    nesting,
    params::LoadParams,
};
use crate::{
    Answer, Applied, Error, FetchOnMiss, LastError, Lease, Leased, Maker, Revision, State,
    transport::deadline::{Deadline, now},
};

/// Why a call has no entry, with the loader's error in its shared form.
pub(super) enum Failure {
    Load { error: SharedError, is_own: bool },
    Backoff(LastError, Option<SharedError>),
    Call(Box<Error>),
}

/// The result of a caller's read.
enum Read {
    Entry { entry: LoadEntry, is_due: bool },
    Missing,
    Unavailable,
}

/// Runs a call. `loader` is built only if the read does not suffice.
pub(super) async fn run(
    mut params: LoadParams,
    loader: impl FnOnce() -> Loader,
) -> Result<LoadEntry, Failure> {
    let arrived_at = now();
    let found = match read(&params).await {
        Read::Entry { entry, is_due } if !is_due => return Ok(entry),
        found => found,
    };
    params.is_foreground |= nesting::is_within_loader();
    let mut entry = Box::pin(resolve(params, loader(), found, arrived_at)).await?;
    // An old value may have been read before a long wait or a failed load.
    if let Some(within) = &mut entry.verified_within {
        *within += arrived_at.elapsed();
    }
    if is_stale(entry.state) {
        nesting::report_stale();
    }
    Ok(entry)
}

async fn read(params: &LoadParams) -> Read {
    // A local hit says nothing about the cluster, so it must not end an outage.
    if let Some(found) = params.client.get_near(&params.key).await {
        return classify(params, found.answer);
    }
    let get = params.client.get(&params.key);
    let get = get.timeout(params.request_timeout()).into_future();
    match params.client.shared.loads.reads.send(get).await {
        Ok(Some(found)) => classify(params, found.answer),
        Ok(None) => Read::Unavailable,
        // The lease request reports the error too, unless the session has just been reset.
        Err(_) => Read::Missing,
    }
}

fn classify(params: &LoadParams, answer: Answer) -> Read {
    let is_due = answer.refresh_due || is_stale(answer.state);
    match LoadEntry::cached(answer) {
        Some(entry) if entry.value.is_some() || params.accepts_not_found => {
            Read::Entry { entry, is_due }
        }
        _ => Read::Missing,
    }
}

async fn resolve(
    params: LoadParams,
    loader: Loader,
    mut found: Read,
    arrived_at: Instant,
) -> Result<LoadEntry, Failure> {
    // The enclosing loader has this key's lease, so this call would wait for itself.
    if nesting::is_within_loader_of(&params) {
        return match found {
            Read::Entry { entry, .. } if !is_stale(entry.state) => Ok(entry),
            _ => accept(loader.run(params, None).await.computed, true),
        };
    }
    let deadline = params.timeout.map(Deadline::after);
    loop {
        let start = match found {
            Read::Entry { entry, is_due } if !is_due => return Ok(entry),
            Read::Entry { entry, .. }
                if params.is_foreground || entry.state == State::StaleOnError =>
            {
                let Some(Leased { found, maker }) = lease_for_fallback(&params, &entry).await
                else {
                    return Ok(entry);
                };
                // The value may have been replaced or removed meanwhile.
                match (maker, LoadEntry::cached(found.answer)) {
                    (Maker::Caller(lease), Some(old)) => {
                        return Ok(load_alone(&params, loader, lease).await.unwrap_or(old));
                    }
                    (Maker::Caller(lease), None) => Start::Load(Some(lease)),
                    (_, Some(current)) => return Ok(current),
                    (_, None) => Start::Acquire(deadline),
                }
            }
            Read::Entry { entry, .. } => {
                refresh_in_background(params, loader, entry.version);
                return Ok(entry);
            }
            Read::Missing => Start::Acquire(deadline),
            Read::Unavailable => Start::Load(None),
        };
        let mut seat = Seat::join(&params, start);
        let is_first = seat.is_first();
        let outcome = match wait(&params, &mut seat, deadline).await? {
            Wakeup::Turn(turn) => return accept(seat.load(turn, loader, arrived_at).await, true),
            Wakeup::Ended(outcome) => outcome,
        };
        let follows_tag_change = seat.follows_tag_change(arrived_at);
        drop(seat);
        match outcome {
            Outcome::Loaded(shared) => {
                params.client.see(&shared.token);
                if !follows_tag_change && shared.applies_to(&params, arrived_at) {
                    return accept(shared.computed, false);
                }
            }
            // A value that is too old is only a fallback, also if it has appeared during the wait.
            Outcome::Cached(entry, _) if is_first && entry.state != State::StaleOnError => {
                return Ok(entry);
            }
            Outcome::Cached(_, token) => params.client.see(&token),
            Outcome::Backoff(backoff) => {
                let failures = &params.client.shared.loads.failures;
                let cause = failures.cause(&params.key, &backoff);
                return Err(Failure::Backoff(backoff, cause));
            }
            Outcome::Failed(error) if is_first => return Err(error.into()),
            Outcome::Failed(_) | Outcome::StartOver => {}
        }
        found = match read(&params).await {
            // This is the value of the load that predates the change.
            Read::Entry { entry, .. } if follows_tag_change && is_stale(entry.state) => {
                Read::Missing
            }
            found => found,
        };
    }
}

async fn wait(
    params: &LoadParams,
    seat: &mut Seat<'_>,
    deadline: Option<Deadline>,
) -> Result<Wakeup, Error> {
    // The flight applies this deadline itself, and loads instead if it is the cluster that is late.
    if seat.is_first() {
        return Ok(seat.wait().await);
    }
    // The flight's task may be on another runtime that is no longer running.
    let patience = params.lasts.saturating_add(params.request_timeout());
    let left = deadline.map_or(Duration::MAX, |deadline| deadline.left());
    let wakeup = tokio::time::timeout(patience.min(left), seat.wait()).await;
    match (wakeup, deadline) {
        (Ok(wakeup), _) => Ok(wakeup),
        (Err(_), Some(deadline)) if left <= patience => {
            Err(Error::deadline(deadline.total(), Some(Applied::No)))
        }
        (Err(_), _) => {
            seat.close_flight();
            Ok(Wakeup::Ended(Outcome::StartOver))
        }
    }
}

/// Requests the lease for the successor of `old`. Returns `None` if `old` has to do.
async fn lease_for_fallback(params: &LoadParams, old: &LoadEntry) -> Option<Leased> {
    // Only for a value that is too old does the node wait for another caller's load.
    let _permit = match old.state {
        State::StaleOnError => None,
        _ => Some(params.client.shared.loads.admit(&params.key)?),
    };
    lease_for_refresh(params, FetchOnMiss::Sync).await
}

/// Loads in the background, unless the value is no longer the one with this version.
fn refresh_in_background(params: LoadParams, loader: Loader, version: Revision) {
    let Some(permit) = params.client.shared.loads.admit(&params.key) else {
        return;
    };
    tokio::spawn(async move {
        let leased = lease_for_refresh(&params, FetchOnMiss::Async).await;
        drop(permit);
        // The lease does not fence a write or a deletion that came before it.
        if let Some(Leased { found, maker }) = leased
            && let Maker::Caller(lease) = maker
            && found.answer.version == version
        {
            load_alone(&params, loader, lease).await;
        }
    });
}

async fn lease_for_refresh(params: &LoadParams, wait: FetchOnMiss) -> Option<Leased> {
    params.lease(wait).await.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot get the lease for a refresh");
        None
    })
}

/// Runs a refresh. The other callers get the old value meanwhile, so none joins it.
async fn load_alone(params: &LoadParams, loader: Loader, lease: Lease) -> Option<LoadEntry> {
    let mut seat = Seat::alone(params, Start::Load(Some(lease)));
    match seat.wait().await {
        Wakeup::Turn(turn) => accept(seat.load(turn, loader, now()).await, true).ok(),
        Wakeup::Ended(_) => None,
    }
}

fn accept(computed: Computed, is_own: bool) -> Result<LoadEntry, Failure> {
    if computed.is_stale {
        nesting::report_stale();
    }
    let result = computed.result;
    result.map_err(|error| Failure::Load { error, is_own })
}

fn is_stale(state: State) -> bool {
    matches!(state, State::Stale | State::StaleOnError)
}

impl Failure {
    /// Converts the failure. `typed` recovers the loader's error, given whether it is this caller's own.
    pub(super) fn into_error<E>(
        self,
        typed: impl FnOnce(SharedError, bool) -> Option<E>,
    ) -> LoadError<E> {
        let (error, last) = match self {
            Self::Call(error) => return LoadError::Call(*error),
            Self::Backoff(last, cause) => (cause.and_then(|error| typed(error, false)), last),
            Self::Load { error, is_own } => (typed(error, is_own), failed_load()),
        };
        error.map_or(LoadError::Failing(last), LoadError::Load)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Call(Box::new(error))
    }
}

/// Describes a load of this client as the cluster would, but without its times.
fn failed_load() -> LastError {
    LastError {
        class: "LEASE".to_owned(),
        status: None,
        at: None,
        count: 1,
        next_attempt: None,
    }
}
