//! Get-or-load: reads a value, and computes it if this caller is granted the lease. All of Holdfast's
//! libraries follow one contract, `docs/dev/loading.md` in the repository.
//!
//! ```text
//! fresh         returned
//! due or stale  one caller in the cluster computes the next value; the others get the old one
//! too old       the same, but the others first wait for the next value
//! missing       one caller computes the value; the others wait for it
//! ```

mod caller;
mod failures;
mod flight;
mod loader;
mod nesting;
mod outage;
mod params;
mod result;
mod state;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;

pub use self::result::{LoadEntry, LoadError, Loaded};
use self::{
    caller::Failure,
    loader::{Loader, SharedError, Store},
    params::LoadParams,
};
pub(crate) use self::{flight::Flights, state::LoadState};
use crate::{Client, CompleteLease, Value};

/// A request that reads a key and computes its value if needed. Created by [`Client::get_or_load`].
#[must_use = "nothing is read until it is awaited"]
pub struct GetOrLoad<F> {
    params: LoadParams,
    load: F,
    store: Store,
}

/// Like [`GetOrLoad`], with a loader that returns [`Loaded`]. Created by [`Client::load`].
#[must_use = "nothing is read until it is awaited"]
pub struct Load<F> {
    params: LoadParams,
    load: F,
    store: Store,
}

impl Client {
    /// Returns the key's entry, calling `load` if it is missing or due for a refresh.
    ///
    /// One caller in the cluster runs `load`. The callers of one client share its value or its error,
    /// also while the cluster is unavailable. If a caller is dropped or times out, the newest of them
    /// runs its own `load` too, so a load that hangs does not fail them all.
    ///
    /// `load` runs within the call and is dropped with it, so it can use a request's database
    /// transaction. If it may be slower than its callers' timeouts, use [`Load::background`].
    ///
    /// A call within `load` is always in foreground mode, unless it is in a task that `load` has spawned. If it
    /// still returns a stale value, the result of `load` is stale too.
    ///
    /// By default, a value is returned as stale for 10 seconds after its TTL while another caller loads,
    /// and for 30 days if `load` fails. [`LoadEntry::state`] tells which. The 10 seconds apply neither after
    /// an invalidation, nor to a TTL that `load` returns. This token is never returned after its TTL:
    ///
    /// ```no_run
    /// # use std::{io, time::Duration};
    /// # use holdfast_client::Loaded;
    /// # async fn log_in() -> io::Result<(String, Duration)> { Err(io::ErrorKind::Other.into()) }
    /// # async fn example(client: holdfast_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let token = client
    ///     .load("token", || async {
    ///         let (token, expires_in) = log_in().await?;
    ///         Ok::<_, io::Error>(Loaded::value(token).ttl(expires_in))
    ///     })
    ///     .store(|value| value.stale_if_error(Duration::ZERO))
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn load<F>(&self, key: impl AsRef<[u8]>, load: F) -> Load<F> {
        Load {
            params: LoadParams::new(self, key.as_ref(), true),
            load,
            store: Box::new(|value| value),
        }
    }

    /// Like [`load`](Self::load), for a loader that returns only a value. The value may be stale.
    ///
    /// The loader's error cannot be shared, so the other callers get [`LoadError::Failing`].
    ///
    /// ```no_run
    /// # use std::{io, time::Duration};
    /// # async fn example(client: holdfast_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let report = client
    ///     .get_or_load("report/7", || async { Ok::<_, io::Error>("an expensive result") })
    ///     .store(|value| value.ttl(Duration::from_secs(600)).tag("reports"))
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn get_or_load<F>(&self, key: impl AsRef<[u8]>, load: F) -> GetOrLoad<F> {
        GetOrLoad {
            params: LoadParams::new(self, key.as_ref(), false),
            load,
            store: Box::new(|value| value),
        }
    }
}

macro_rules! load_options {
    ($($builder:ident),+) => {$(
        impl<F> $builder<F> {
            /// Sets the options, such as the TTL and tags, for storing a value that this caller computes.
            pub fn store(
                mut self,
                options: impl FnOnce(CompleteLease) -> CompleteLease + Send + 'static,
            ) -> Self {
                self.store = Box::new(options);
                self
            }

            /// Sets how long `load` may run before another caller takes over. Defaults to 1 minute; the
            /// maximum is 5 minutes.
            pub fn lasts(mut self, time: Duration) -> Self {
                self.params.lasts = time;
                self
            }

            /// Never runs `load` after this call has returned or was dropped. This is the default.
            ///
            /// The call waits for the refresh of a due or stale value. It returns the old value if `load`
            /// fails or another caller is loading.
            pub fn foreground(mut self) -> Self {
                self.params.is_foreground = true;
                self
            }

            /// Lets `load` outlive this call, so it must not use a request's database transaction. A due
            /// or stale value is returned at once and refreshed in a task, and the load of a missing one
            /// continues for the other callers if this one is dropped.
            pub fn background(mut self) -> Self {
                self.params.is_foreground = false;
                self
            }

            /// Limits the wait for another caller's load, and overrides the client's timeout for each
            /// request. Time spent in this caller's `load` does not count.
            pub fn timeout(mut self, timeout: Duration) -> Self {
                self.params.timeout = Some(timeout);
                self
            }
        }

        impl<F> std::fmt::Debug for $builder<F> {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($builder))
                    .field("timeout", &self.params.timeout)
                    .finish_non_exhaustive()
            }
        }
    )+};
}

load_options!(GetOrLoad, Load);

impl<F, L, E> IntoFuture for Load<F>
where
    F: FnOnce() -> L + Send + 'static,
    L: Future<Output = Result<Loaded, E>> + Send + 'static,
    E: Send + Sync + 'static,
{
    type Output = Result<LoadEntry, LoadError<Arc<E>>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let loader = || {
            Loader::new(self.store, async {
                let loaded = (self.load)().await;
                loaded.map_err(|error| Arc::new(error) as SharedError)
            })
        };
        Box::pin(async move {
            let entry = caller::run(self.params, loader).await;
            entry.map_err(|failure| failure.into_error(|error, _| error.downcast().ok()))
        })
    }
}

impl<F, L, V, E> IntoFuture for GetOrLoad<F>
where
    F: FnOnce() -> L + Send + 'static,
    L: Future<Output = Result<V, E>> + Send + 'static,
    V: Into<Value> + Send + 'static,
    E: Send + 'static,
{
    type Output = Result<Bytes, LoadError<E>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        // `E` need not be `Sync` or `Clone`, so only the caller whose loader failed can take it.
        let loader = || {
            Loader::new(self.store, async {
                let loaded = (self.load)().await.map(Loaded::value);
                loaded.map_err(|error| Arc::new(Mutex::new(Some(error))) as SharedError)
            })
        };
        let take = |error: SharedError, is_own: bool| {
            let error = error.downcast_ref::<Mutex<Option<E>>>().filter(|_| is_own);
            error?.lock().take()
        };
        Box::pin(async move {
            let entry = caller::run(self.params, loader).await;
            let entry = entry.map_err(|failure: Failure| failure.into_error(take))?;
            Ok(entry.value.unwrap_or_default())
        })
    }
}
