//! A flight obtains one key's value: it waits for another client's load, or runs the loader, under a
//! lease if it can get one.

use std::{any::Any, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use holdfast_proto::limits::LEASE_TIMEOUT_DEFAULT;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{LoadEntry, Loaded, outage::is_unserved, state::Registration};
use crate::{
    AbandonLease, Applied, Client, CompleteLease, Error, FetchOnMiss, LastError, Lease, Leased,
    Maker, Revision, State, Token,
    transport::deadline::{Deadline, now},
};

/// One holder may crash or be invalidated. When a second one stores nothing either, the next is unlikely to.
const HANDOVERS_MAX: usize = 2;
/// The tolerance for differences between the nodes' estimates of the cluster's time.
const SKEW: Duration = Duration::from_millis(100);
const POLL_MIN: Duration = Duration::from_millis(10);
const POLL_MAX: Duration = Duration::from_millis(500);

pub(super) type SharedError = Arc<dyn Any + Send + Sync>;
pub(super) type Store = Box<dyn FnOnce(CompleteLease) -> CompleteLease + Send>;

/// The key and the options of a call.
#[derive(Clone)]
pub(super) struct LoadParams {
    pub(super) client: Client,
    pub(super) key: Bytes,
    pub(super) lasts: Duration,
    pub(super) timeout: Option<Duration>,
    pub(super) accepts_not_found: bool,
}

/// A caller's load function, which has not started yet.
pub(super) struct Loader {
    load: BoxFuture<'static, Result<Loaded, SharedError>>,
    store: Store,
}

#[derive(Clone)]
pub(super) enum Outcome {
    /// The loader ran.
    Loaded {
        result: Result<LoadEntry, SharedError>,
        /// A caller that arrived later may have changed the key since, so the result is too old for it.
        valid_until: Instant,
        token: Token,
    },
    /// The cluster has an entry.
    Cached(LoadEntry, Token),
    /// Another load has failed.
    Backoff(LastError),
    /// The flight has nothing for the callers that joined it.
    StartOver,
}

pub(super) struct Flight {
    pub(super) params: LoadParams,
    pub(super) loader: Loader,
    /// Set if other callers can join.
    pub(super) registration: Option<Arc<Registration>>,
}

impl LoadParams {
    pub(super) fn new(client: &Client, key: &[u8], accepts_not_found: bool) -> Self {
        Self {
            client: client.impatient(),
            key: Bytes::copy_from_slice(key),
            lasts: LEASE_TIMEOUT_DEFAULT,
            timeout: None,
            accepts_not_found,
        }
    }

    pub(super) fn request_timeout(&self) -> Duration {
        self.timeout.unwrap_or(self.client.shared.timeout)
    }

    /// Requests the lease. Returns `None` if the cluster is unavailable.
    pub(super) async fn lease(&self, wait: FetchOnMiss) -> Result<Option<Leased>, Error> {
        let lease = self.client.lease(&self.key).lasts(self.lasts);
        let lease = lease.for_load(self.accepts_not_found).fetch_on_miss(wait);
        let lease = lease.timeout(self.request_timeout()).into_future();
        let outage = &self.client.shared.loads.leases;
        outage.send(lease).await
    }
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
}

impl Flight {
    /// Obtains a missing value. `deadline` limits the wait for another client.
    pub(super) async fn obtain(self, deadline: Option<Deadline>) -> Result<Outcome, Error> {
        let began_at = now();
        let mut expires_by = began_at;
        let mut holders = 0;
        while holders <= HANDOVERS_MAX {
            let polled_at = now();
            let Some(Leased { found, maker }) = self.params.lease(FetchOnMiss::Async).await? else {
                break;
            };
            let backoff = found.answer.last_error.clone();
            let expires_in = match (maker, LoadEntry::cached(found.answer), backoff) {
                (Maker::Caller(lease), ..) => return Ok(self.load(Some(lease)).await),
                (_, Some(entry), _) => return Ok(Outcome::Cached(entry, found.token)),
                (_, None, Some(backoff)) => return Ok(Outcome::Backoff(backoff)),
                (Maker::Other { expires_in }, ..) => expires_in,
                (Maker::Nobody | Maker::Unavailable, ..) => break,
            };
            // Renewals do not move the expiry, so a later one means a new holder.
            if polled_at + expires_in > expires_by {
                holders += 1;
                expires_by = now() + expires_in + SKEW;
            }
            let pause = began_at.elapsed().mul_f64(rand::random_range(0.1..0.25));
            let left = deadline.map_or(Duration::MAX, |deadline| deadline.left());
            if let Some(deadline) = deadline.filter(|_| left.is_zero()) {
                return Err(Error::deadline(deadline.total(), Some(Applied::No)));
            }
            sleep(pause.clamp(POLL_MIN, POLL_MAX).min(left)).await;
        }
        Ok(self.load(None).await)
    }

    /// Runs the loader, and ends the lease with its result.
    pub(super) async fn load(self, lease: Option<Lease>) -> Outcome {
        let LoadParams { client, key, .. } = &self.params;
        let mut keeper = JoinSet::new();
        let renewals = lease.as_ref().map(Lease::renew_until_lost);
        keeper.spawn(keep(renewals, self.params.lasts, self.registration));
        // Lets the keeper start its timer first, in case the loader blocks this thread.
        tokio::task::yield_now().await;
        let started_at = now();
        let loaded = self.loader.load.await;
        let ended_at = now();
        drop(keeper);
        // The error of `get_or_load` goes only to its own caller, so keeping it would be a leak.
        let shareable = loaded
            .as_ref()
            .err()
            .filter(|_| self.params.accepts_not_found);
        client.shared.loads.record_load(key, shareable);
        let (result, is_overtaken) = match (loaded, lease) {
            (Ok(loaded), Some(lease)) => {
                let (entry, is_overtaken) =
                    complete(&self.params, lease, loaded, self.loader.store).await;
                (Ok(entry), is_overtaken)
            }
            (Ok(loaded), None) => (Ok(LoadEntry::unstored(loaded.value)), false),
            (Err(error), Some(lease)) => (Err(error), abandon(lease.abandon().failed()).await),
            (Err(error), None) => (Err(error), false),
        };
        Outcome::Loaded {
            result,
            valid_until: if is_overtaken { started_at } else { ended_at },
            token: client.token(),
        }
    }

    /// Loads in the background, unless the value is no longer the one with this version.
    pub(super) fn refresh(self, version: Revision) {
        let Some(permit) = self.params.client.shared.loads.admit(&self.params.key) else {
            return;
        };
        tokio::spawn(async move {
            let leased = self.params.lease(FetchOnMiss::Async).await;
            drop(permit);
            match leased {
                // The lease does not fence a write or a deletion that came before it.
                Ok(Some(Leased {
                    found,
                    maker: Maker::Caller(lease),
                })) if found.answer.version == version => drop(self.load(Some(lease)).await),
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot get the lease for a background refresh")
                }
            }
        });
    }
}

/// Renews the lease during a load. Once it is lost or the load is overdue, the other callers start over.
async fn keep(
    renewals: Option<impl Future<Output = ()>>,
    lasts: Duration,
    registration: Option<Arc<Registration>>,
) {
    match renewals {
        Some(renewals) => _ = tokio::time::timeout(lasts, renewals).await,
        None => sleep(lasts).await,
    }
    if let Some(registration) = registration {
        registration.close(Outcome::StartOver);
    }
}

/// Stores a result. Returns it even if that fails, and whether the key changed during the load.
async fn complete(
    params: &LoadParams,
    lease: Lease,
    loaded: Loaded,
    store: Store,
) -> (LoadEntry, bool) {
    let mut entry = LoadEntry::unstored(loaded.value.clone());
    let value = loaded.value.clone().unwrap_or_default();
    let request = store(params.client.complete_lease(&params.key, lease.id(), value));
    match request.with_result(loaded).await {
        Ok(stored) => {
            lease.keep();
            entry.version = stored.version;
            if stored.stale && entry.state == State::Fresh {
                entry.state = State::Stale;
            }
            (entry, stored.stale)
        }
        Err(Error::LeaseLost { .. }) => {
            lease.keep();
            (entry, true)
        }
        Err(error) => {
            tracing::warn!(%error, "cannot store a loaded value");
            // The callers must not wait for a second timeout. Dropping the lease abandons it too.
            (
                entry,
                !is_unserved(&error) && abandon(lease.abandon()).await,
            )
        }
    }
}

/// Ends a lease without a value. Returns whether the key changed during the load.
async fn abandon(request: AbandonLease) -> bool {
    request.await.is_ok_and(|done| done.stale || !done.existed)
}
