//! One call: reads the key, then starts or joins its flight, and decides whether the outcome applies.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use tokio::{runtime::Handle, sync::watch, time::Instant};

use super::{
    LoadEntry, LoadError,
    flight::{Flight, LoadParams, Loader, Outcome, SharedError},
    state::{Registration, Seat},
};
use crate::{
    Applied, Error, FetchOnMiss, LastError, Leased, Maker, State,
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

/// A flight that runs in its starter's task, and so sees its task-local values. If the starter leaves
/// while others wait, it moves to a task of its own.
struct StartedFlight {
    running: Option<BoxFuture<'static, Result<Outcome, Error>>>,
    joiners: watch::Sender<Option<Outcome>>,
}

/// Runs a call. `loader` is built only if the read does not suffice.
pub(super) async fn run(
    params: LoadParams,
    loader: impl FnOnce() -> Loader,
) -> Result<LoadEntry, Failure> {
    let arrived_at = now();
    match read(&params).await {
        Read::Entry { entry, is_due } if !is_due => Ok(entry),
        read => Box::pin(resolve(params, loader(), read, arrived_at)).await,
    }
}

async fn read(params: &LoadParams) -> Read {
    let get = params.client.get(&params.key);
    let get = get.timeout(params.request_timeout()).into_future();
    let answer = match params.client.shared.loads.reads.send(get).await {
        Ok(Some(found)) => found.answer,
        Ok(None) => return Read::Unavailable,
        // The lease request reports the error too, unless the session has just been reset.
        Err(_) => return Read::Missing,
    };
    let is_due = answer.refresh_due || matches!(answer.state, State::Stale | State::StaleOnError);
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
    let deadline = params.timeout.map(Deadline::after);
    let mut flight = Flight {
        params: params.clone(),
        loader,
        registration: None,
    };
    loop {
        let is_unavailable = match found {
            Read::Entry { entry, .. } if entry.state == State::StaleOnError => {
                return replace(flight, entry).await;
            }
            Read::Entry { entry, is_due } => {
                if is_due {
                    flight.refresh(entry.version);
                }
                return Ok(entry);
            }
            Read::Missing => false,
            Read::Unavailable => true,
        };
        let outcome = match params.client.shared.loads.join(&params.key) {
            Seat::Starter(registration) => {
                let registration = Arc::new(registration);
                flight.registration = Some(registration.clone());
                let running = async move {
                    if is_unavailable {
                        Ok(flight.load(None).await)
                    } else {
                        flight.obtain(deadline).await
                    }
                };
                let outcome = StartedFlight::new(running, registration).finish().await?;
                return accept(&params, outcome, true);
            }
            Seat::Joiner(outcome) => wait(&params, outcome, deadline).await?,
        };
        match &outcome {
            Outcome::Cached(_, token) => params.client.see(token),
            Outcome::StartOver => {}
            Outcome::Loaded {
                valid_until, token, ..
            } if arrived_at > *valid_until => params.client.see(token),
            Outcome::Loaded {
                result: Ok(entry), ..
            } if entry.value.is_none() && !params.accepts_not_found => {}
            Outcome::Loaded { .. } | Outcome::Backoff(_) => return accept(&params, outcome, false),
        }
        found = read(&params).await;
    }
}

/// Loads the successor of a value that is served only on errors. The other callers get the old value
/// meanwhile, so none joins this flight.
async fn replace(flight: Flight, old: LoadEntry) -> Result<LoadEntry, Failure> {
    // The node waits for another caller's value for as long as the key's policy allows.
    let Some(Leased { found, maker }) = flight.params.lease(FetchOnMiss::Sync).await? else {
        return Ok(old);
    };
    let Maker::Caller(lease) = maker else {
        return Ok(LoadEntry::cached(found.answer).unwrap_or(old));
    };
    Ok(match flight.load(Some(lease)).await {
        Outcome::Loaded {
            result: Ok(entry), ..
        } => entry,
        _ => old,
    })
}

async fn wait(
    params: &LoadParams,
    mut joined: watch::Receiver<Option<Outcome>>,
    deadline: Option<Deadline>,
) -> Result<Outcome, Error> {
    // A flight makes no progress while its starter's future is not polled.
    let patience = params.lasts.saturating_add(params.request_timeout());
    let left = deadline.map_or(Duration::MAX, |deadline| deadline.left());
    let ended = tokio::time::timeout(patience.min(left), joined.wait_for(Option::is_some));
    if ended.await.is_err() {
        match deadline {
            Some(deadline) if left <= patience => {
                return Err(Error::deadline(deadline.total(), Some(Applied::No)));
            }
            _ => params.client.shared.loads.dismiss(&params.key, &joined),
        }
    }
    Ok(joined.borrow().clone().unwrap_or(Outcome::StartOver))
}

fn accept(params: &LoadParams, outcome: Outcome, is_own: bool) -> Result<LoadEntry, Failure> {
    match outcome {
        Outcome::Loaded { result, token, .. } => {
            params.client.see(&token);
            result.map_err(|error| Failure::Load { error, is_own })
        }
        Outcome::Cached(entry, _) => Ok(entry),
        Outcome::Backoff(backoff) => {
            let cause = params.client.shared.loads.cause(&params.key, &backoff);
            Err(Failure::Backoff(backoff, cause))
        }
        Outcome::StartOver => unreachable!("only a joiner is told to start over, and it does"),
    }
}

impl StartedFlight {
    fn new(
        flight: impl Future<Output = Result<Outcome, Error>> + Send + 'static,
        registration: Arc<Registration>,
    ) -> Self {
        Self {
            joiners: registration.outcome.clone(),
            running: Some(Box::pin(async move {
                let outcome = flight.await;
                registration.close(outcome.clone().unwrap_or(Outcome::StartOver));
                outcome
            })),
        }
    }

    async fn finish(mut self) -> Result<Outcome, Error> {
        let running = self.running.as_mut().expect("it is taken only on drop");
        let outcome = running.await;
        self.running = None;
        outcome
    }
}

impl Drop for StartedFlight {
    fn drop(&mut self) {
        if let Some(running) = self.running.take()
            && !self.joiners.is_closed()
            && !std::thread::panicking()
            && let Ok(runtime) = Handle::try_current()
        {
            let joiners = self.joiners.clone();
            runtime.spawn(async move {
                tokio::select! {
                    _ = running => {}
                    () = joiners.closed() => {}
                }
            });
        }
    }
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
