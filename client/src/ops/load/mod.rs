//! `get_or_load`: reads a value, and computes it if this caller is granted the lease.
//!
//! ```text
//! fresh         returned
//! due or stale  returned; one caller in the cluster computes the next value in the background
//! too old       one caller computes the next value and waits; the others get the old value
//! missing       one caller computes the value; the others wait for it
//! ```

mod state;

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

pub(crate) use self::state::LoadState;
use crate::{
    Applied, Client, CompleteLease, Error, LastError, Lease, Leased, Maker, State, Value,
    transport::deadline::Deadline,
};

type Store = Box<dyn FnOnce(CompleteLease) -> CompleteLease + Send>;

/// A request that reads a key and computes its value if needed. Created by [`Client::get_or_load`].
#[must_use = "nothing is read until it is awaited"]
pub struct GetOrLoad<F> {
    client: Client,
    key: Bytes,
    load: F,
    store: Store,
    lasts: Option<Duration>,
    timeout: Option<Duration>,
}

/// The error returned by [`Client::get_or_load`].
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum LoadError<E> {
    /// This caller's load function failed.
    #[error("{0}")]
    Load(E),
    /// The last attempt to compute the value failed, and its backoff has not passed.
    #[error("the last load failed; retry later")]
    Failing(LastError),
    #[error(transparent)]
    Call(#[from] Error),
}

impl Client {
    /// Returns the key's value, calling `load` if it is missing or due for a refresh.
    ///
    /// Only one caller in the cluster runs `load` at a time. If the cluster is unreachable, each
    /// caller computes its own value.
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
            client: self.clone(),
            key: Bytes::copy_from_slice(key.as_ref()),
            load,
            store: Box::new(|value| value),
            lasts: None,
            timeout: None,
        }
    }
}

impl<F> GetOrLoad<F> {
    /// Sets the options, such as the TTL and tags, for storing a value that this caller computes.
    pub fn store(
        mut self,
        say: impl FnOnce(CompleteLease) -> CompleteLease + Send + 'static,
    ) -> Self {
        self.store = Box::new(say);
        self
    }

    /// Sets how long `load` may run before another caller takes over. Defaults to 1 minute; the
    /// maximum is 5 minutes.
    pub fn lasts(mut self, time: Duration) -> Self {
        self.lasts = Some(time);
        self
    }

    /// Overrides the client's timeout for waiting on the cluster and on another caller's load. Time
    /// spent in `load` does not count.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }
}

impl<F, L, V, E> GetOrLoad<F>
where
    F: FnOnce() -> L + Send + 'static,
    L: Future<Output = Result<V, E>> + Send + 'static,
    V: Into<Value> + Send + 'static,
    E: Send + 'static,
{
    async fn run(self) -> Result<Bytes, LoadError<E>> {
        let deadline = self.client.deadline(self.timeout);
        // Any node can serve this read, and it is usually sufficient.
        let found = self.client.get(&self.key).timeout(deadline.left()).await;
        if let Ok(found) = found
            && matches!(found.answer.state, State::Fresh | State::Stale)
            && let Some(value) = found.answer.value
        {
            if found.answer.state == State::Stale || found.answer.refresh_due {
                self.refresh_in_background(found.answer.version);
            }
            return Ok(value);
        }
        let leased = leased(&self.client, &self.key, self.lasts, &deadline);
        let Leased { found, maker } = match leased.await {
            Ok(leased) => leased,
            Err(Error::Unavailable { .. } | Error::Connect { .. } | Error::Overloaded { .. }) => {
                return self.load_unstored().await;
            }
            Err(error) => return Err(error.into()),
        };
        let answer = found.answer;
        match (maker, answer.value) {
            (Maker::Caller(lease), Some(old)) if answer.state != State::StaleOnError => {
                tokio::spawn(async move { drop(self.make(lease).await) });
                Ok(old)
            }
            // Holding the lease would make the other callers queue for a value that is never stored.
            (Maker::Caller(lease), None) if self.client.shared.loads.is_oversized(&self.key) => {
                let _ = lease.abandon().await;
                self.load_unstored().await
            }
            (Maker::Caller(lease), old) => match (self.make(lease).await, old) {
                (Ok(value), _) | (Err(_), Some(value)) => Ok(value),
                (Err(error), None) => Err(LoadError::Load(error)),
            },
            (_, Some(value)) => Ok(value),
            (_, None) => match answer.last_error {
                Some(error) => Err(LoadError::Failing(error)),
                None => Err(Error::deadline(deadline.total(), Some(Applied::No)).into()),
            },
        }
    }

    /// Requests the lease in the background too, because that takes a quorum.
    fn refresh_in_background(self, version: u64) {
        let Some(permit) = self.client.shared.loads.admit(&self.key) else {
            return;
        };
        tokio::spawn(async move {
            let deadline = self.client.deadline(self.timeout);
            let leased = leased(&self.client, &self.key, self.lasts, &deadline).await;
            drop(permit);
            match leased {
                // The lease does not fence a write or a deletion that came before it.
                Ok(Leased {
                    found,
                    maker: Maker::Caller(lease),
                }) if found.answer.version == version => {
                    drop(self.make(lease).await);
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot get the lease for a background refresh")
                }
            }
        });
    }

    /// Computes and stores the value. Returns it even if it could not be stored.
    async fn make(self, lease: Lease) -> Result<Bytes, E> {
        match (self.load)().await {
            Ok(value) => {
                let value = value.into().into_bytes();
                let stored = (self.store)(lease.complete(&value)).await;
                if matches!(stored, Err(Error::TooLarge { .. })) {
                    self.client.shared.loads.mark_oversized(self.key);
                }
                Ok(value)
            }
            Err(error) => {
                let _ = lease.abandon().failed().await;
                Err(error)
            }
        }
    }

    async fn load_unstored(self) -> Result<Bytes, LoadError<E>> {
        let value = (self.load)().await.map_err(LoadError::Load)?;
        Ok(value.into().into_bytes())
    }
}

/// Requests the lease until there is a value, no other caller is computing one, or time runs out.
async fn leased(
    client: &Client,
    key: &Bytes,
    lasts: Option<Duration>,
    deadline: &Deadline,
) -> Result<Leased, Error> {
    loop {
        let mut lease = client.lease(key).timeout(deadline.left());
        if let Some(lasts) = lasts {
            lease = lease.lasts(lasts);
        }
        let leased = lease.await?;
        let answer = &leased.found.answer;
        let waits_on = answer.value.is_none()
            && answer.last_error.is_none()
            && matches!(leased.maker, Maker::Other { .. });
        if !waits_on || deadline.left().is_zero() {
            return Ok(leased);
        }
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
        Box::pin(self.run())
    }
}

impl<F> std::fmt::Debug for GetOrLoad<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GetOrLoad")
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}
