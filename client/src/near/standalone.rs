//! A near cache beside a client, which also serves its entries in an outage.
//!
//! ```text
//! get ─► cached, fresh and verified ───────────────────────────────► served locally
//!    ├─► cached, during a known outage ────────────────────────────► served locally, unverified
//!    └─► otherwise read the cluster ─► success ─► cached ──────────► served by the cluster
//!                                   └─► unavailable ─► any entry ──► served locally, unverified
//! ```

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_proto::database;
use tokio::task::{AbortHandle, coop};

use super::{
    NearCacheOptions,
    instant::now,
    outage::{Evidence, OutageState},
    store::NearStore,
    upkeep::Upkeep,
};
use crate::{Answer, Client, Error, Lookup, client::key_bytes};

/// A healthy replica may lag by this much, so reads do not avoid it however low the maximum staleness is.
const HEALTHY_LAG: Duration = Duration::from_millis(500);

/// An in-process cache that also serves its keys in an outage. Created by [`Client::near_cache`].
/// Clones share their entries. To cache a client's own reads, use
/// [`Builder::near_cache`](crate::Builder::near_cache) instead.
///
/// The node that served a key reports its next change, and the cache verifies those reports several
/// times a second. A result is therefore never staler than it reports, even if a node, the network or
/// this process stalls, or the machine is suspended. If the connection to that node is lost, no entry
/// counts as verified until the key is read from the cluster again.
///
/// Reads see the session's writes, but do not advance the session token.
///
/// ```no_run
/// use std::time::Duration;
///
/// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
/// let near = client
///     .near_cache()
///     .prefix("flag/")
///     .max_staleness(Duration::from_secs(1))
///     .start();
///
/// let found = near.get("flag/new-checkout").await?;
/// match found.verified_within {
///     Some(time) => println!("{:?}, no older than {time:?}", found.answer.value),
///     None => println!("{:?}, not verified", found.answer.value),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct NearCache {
    /// The client whose session the reads use.
    client: Client,
    shared: Arc<NearCacheInner>,
}

/// Configures a [`NearCache`]. Created by [`Client::near_cache`].
#[derive(Debug, Clone)]
#[must_use = "call `start` to create the cache"]
pub struct NearCacheBuilder {
    client: Client,
    prefix: Bytes,
    options: NearCacheOptions,
}

/// A result from a near cache, with its staleness bound.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct NearAnswer {
    /// The result, as a Get would return it.
    pub answer: Answer,
    /// The result includes every write acknowledged more than this long ago. `None` if no bound is
    /// proven.
    pub verified_within: Option<Duration>,
    /// Whether the result was served from this process.
    pub is_near: bool,
}

struct NearCacheInner {
    store: Arc<NearStore>,
    outage: Arc<OutageState>,
    prefix: Bytes,
    upkeep: AbortHandle,
}

impl Drop for NearCacheInner {
    fn drop(&mut self) {
        self.upkeep.abort();
    }
}

impl Client {
    /// Returns a builder for a new in-process cache.
    pub fn near_cache(&self) -> NearCacheBuilder {
        NearCacheBuilder {
            client: self.clone(),
            prefix: Bytes::new(),
            options: NearCacheOptions::new(),
        }
    }
}

impl NearCacheBuilder {
    /// Caches only keys with this prefix; other keys are read from the cluster. By default all keys
    /// are cached.
    pub fn prefix(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.prefix = Bytes::copy_from_slice(prefix.as_ref());
        self
    }

    /// Sets the memory limit. Entries that were not used recently are evicted first. Defaults to 64
    /// MiB.
    pub fn max_bytes(mut self, bytes: usize) -> Self {
        self.options = self.options.max_bytes(bytes);
        self
    }

    /// Sets the maximum staleness. An entry not verified within this time is read from the cluster
    /// again. Defaults to 2 s. Use at least 400 ms, and several times the round-trip time to the
    /// nearest node.
    pub fn max_staleness(mut self, staleness: Duration) -> Self {
        self.options = self.options.max_staleness(staleness);
        self
    }

    /// Starts the cache, which stops when the last clone is dropped. Requires a tokio runtime.
    #[must_use = "the cache stops when its last clone is dropped"]
    pub fn start(self) -> NearCache {
        let store = Arc::new(NearStore::with_fallbacks(self.options));
        let outage = Arc::<OutageState>::default();
        let upkeep = Upkeep {
            client: self.client.session(),
            store: store.clone(),
            outage: outage.clone(),
            prefix: self.prefix.clone(),
        };
        NearCache {
            client: self.client,
            shared: Arc::new(NearCacheInner {
                store,
                outage,
                prefix: self.prefix,
                upkeep: tokio::spawn(upkeep.run()).abort_handle(),
            }),
        }
    }
}

impl NearCache {
    /// Reads one key. A cached entry is used if it is fresh, verified and not behind the session;
    /// otherwise the key is read from the cluster. If the cluster is unavailable, any cached entry
    /// is returned, and without waiting once the cache has noticed the outage.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<NearAnswer, Error> {
        // A loop of hits must let the runtime read invalidations.
        coop::consume_budget().await;
        let store = &self.shared.store;
        let session = &self.client.session;
        if let Some(answer) = store.hit(key.as_ref(), session, now(), |answer, _| answer) {
            return Ok(NearAnswer::new(answer));
        }
        Box::pin(self.ask_or_fall_back(key_bytes(key))).await
    }

    /// Returns a handle to the same cache for another session. Its reads are never older than what
    /// that session has seen.
    ///
    /// ```no_run
    /// # async fn example(near: holdfast_client::NearCache, user: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// user.set("flag/beta", "on").await?;
    /// let on = near.of_session(&user).get("flag/beta").await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use = "this returns a new handle and does not modify the original"]
    pub fn of_session(&self, client: &Client) -> Self {
        Self {
            client: client.clone(),
            shared: self.shared.clone(),
        }
    }

    /// Returns true if a node is connected that reports changes. Without one, no cached entry counts as
    /// verified.
    pub fn is_watching(&self) -> bool {
        self.shared.store.is_watching()
    }

    /// Returns the number of cached keys.
    pub fn len(&self) -> usize {
        self.shared.store.table.len()
    }

    /// Returns true if no keys are cached.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the approximate memory used by the cached entries, in bytes.
    pub fn bytes(&self) -> usize {
        self.shared.store.table.bytes()
    }

    async fn ask_or_fall_back(&self, key: Bytes) -> Result<NearAnswer, Error> {
        let fallback = || self.shared.store.fallback(&key, now());
        if fallback().is_some() {
            if let Some(found) = self.ask_unless_unavailable(&key).await? {
                return Ok(found);
            }
            // The entry may have expired during the wait.
            if let Some(answer) = fallback() {
                return Ok(NearAnswer::new(answer));
            }
        }
        self.ask(&key).await
    }

    /// Reads a cached key again. Returns `None` if the cached entry has to do.
    async fn ask_unless_unavailable(&self, key: &Bytes) -> Result<Option<NearAnswer>, Error> {
        let outage = &self.shared.outage;
        let writes = self.client.shared.routes.acknowledged_writes();
        let asked = tokio::select! {
            biased;
            () = outage.noticed(writes) => {
                self.recheck(key);
                return Ok(None);
            }
            asked = self.ask(key) => asked,
        };
        match asked {
            Ok(found) => Ok(Some(found)),
            // The cluster has no value that it may serve, so the key may have been deleted.
            Err(error @ Error::UpstreamFailed { .. }) => {
                self.shared.store.table.retain(key, |_| false);
                Err(error)
            }
            Err(error) if error.is_retryable() => {
                // Other errors, such as a slow upstream, may concern only this key.
                if matches!(error, Error::Unavailable { .. } | Error::Connect { .. }) {
                    outage.begin(Evidence::FailedRead, writes);
                }
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Reads one key at a time in the background, to find out whether an outage is over.
    fn recheck(&self, key: &Bytes) {
        if let Some(permit) = self.shared.outage.recheck_permit() {
            let near = self.clone();
            let key = key.clone();
            tokio::spawn(async move {
                let _permit = permit;
                near.ask(&key).await
            });
        }
    }

    /// Reads the key from the cluster and caches the result.
    async fn ask(&self, key: &Bytes) -> Result<NearAnswer, Error> {
        let NearCacheInner { store, prefix, .. } = &*self.shared;
        let store = database::is_under(key, prefix).then_some(store);
        let sent_at = now();
        let seen = self.client.token();
        // A separate session, because the caller's must not advance.
        let session = self.client.session();
        session.see(&seen);
        let mut get = session.get(key);
        if let Some(store) = store {
            // A node that has lost its leader could verify nothing.
            get = get.max_replica_lag(store.options.staleness_max.max(HEALTHY_LAG));
        }
        let found = get.fetch(store).await;
        let mut found = self.client.reset_session_if_rejected(Some(seen), found)?;
        self.shared.outage.end();
        if let Some(store) = store {
            store.remember(key, &found, sent_at);
        }
        // Unlike the client's clock, this one counts a suspend.
        let took = now().proven_since(sent_at);
        found.answer.verified_within = found.replica.lag.zip(took).map(|(lag, took)| lag + took);
        Ok(NearAnswer::new(found.answer))
    }
}

impl NearAnswer {
    fn new(answer: Answer) -> Self {
        Self {
            verified_within: answer.verified_within,
            is_near: answer.is_near,
            answer,
        }
    }

    /// Returns only the value and its freshness.
    pub fn lookup(self) -> Lookup {
        self.answer.into()
    }
}

impl std::fmt::Debug for NearCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NearCache")
            .field("prefix", &self.shared.prefix)
            .field("is_watching", &self.is_watching())
            .finish_non_exhaustive()
    }
}
