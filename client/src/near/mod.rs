//! An in-process cache that a watch keeps up to date. Each result carries a proven staleness bound,
//! or says that it has none.
//!
//! ```text
//! get ─► cached, fresh and verified ───────────────────────────────► served locally
//!    ├─► cached, during a known outage ────────────────────────────► served locally, unverified
//!    └─► otherwise read the cluster ─► success ─► cached ──────────► served by the cluster
//!                                   └─► unavailable ─► any entry ──► served locally, unverified
//! ```

mod entries;
mod instant;
mod outage;

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::StreamExt as _;
use holdfast_proto::{Scope, Token, database};
use parking_lot::Mutex;
use tokio::task::AbortHandle;

use self::{
    entries::EntryStore,
    instant::{Instant, now},
    outage::{Evidence, OutageState},
};
use crate::{Answer, Client, Consistency, Error, Found, Lookup};

const BYTES_MAX_DEFAULT: usize = 64 << 20;
const STALENESS_MAX_DEFAULT: Duration = Duration::from_secs(2);
/// The bounds on the probe interval, which the API must accept as a progress interval.
const PROBE_EVERY_MIN: Duration = Duration::from_millis(100);
const PROBE_EVERY_MAX: Duration = Duration::from_secs(10);
/// The delay before a failed watch is restarted.
const RESTART_DELAY: Duration = Duration::from_millis(500);
/// The least timeout of the probe that follows a failed one, and decides whether there is an outage.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// A prefix that no key has, so that scanning it cheaply reports the replica's lag.
const NO_KEY: &[u8] = b"\xff\xff\xff\xff";

/// An in-process cache. Created by [`Client::near_cache`]. Clones share their entries.
///
/// The cache watches every change under its prefix and verifies its position several times a
/// second. A result is therefore never staler than it reports, even if a node, the network or this
/// process stalls, or the machine is suspended. If the watch is lost, no entry counts as verified
/// until the watch catches up or the key is read from the cluster again.
///
/// Reads see the session's writes, but do not advance the session token. Invalidating or deleting a
/// tag makes the cache read all its entries again, because it does not track tags.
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
    bytes_max: usize,
    staleness_max: Duration,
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
    store: Mutex<EntryStore>,
    /// Whether the watch is connected.
    is_watching: Arc<AtomicBool>,
    outage: OutageState,
    prefix: Bytes,
    staleness_max: Duration,
    tasks: Mutex<Vec<AbortHandle>>,
}

impl Drop for NearCacheInner {
    fn drop(&mut self) {
        self.tasks.lock().iter().for_each(AbortHandle::abort);
    }
}

impl Client {
    /// Returns a builder for a new in-process cache.
    pub fn near_cache(&self) -> NearCacheBuilder {
        NearCacheBuilder {
            client: self.clone(),
            prefix: Bytes::new(),
            bytes_max: BYTES_MAX_DEFAULT,
            staleness_max: STALENESS_MAX_DEFAULT,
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

    /// Sets the memory limit. The least recently used entries are evicted first. Defaults to 64
    /// MiB.
    pub fn max_bytes(mut self, bytes: usize) -> Self {
        self.bytes_max = bytes;
        self
    }

    /// Sets the maximum staleness. An entry not verified within this time is read from the cluster
    /// again. Defaults to 2 s. Use at least 400 ms, and several times the round-trip time to the
    /// nearest node.
    pub fn max_staleness(mut self, staleness: Duration) -> Self {
        self.staleness_max = staleness;
        self
    }

    /// Starts the cache and its watch, which stops when the last clone is dropped. Requires a tokio
    /// runtime.
    #[must_use = "the cache stops when its last clone is dropped"]
    pub fn start(self) -> NearCache {
        let shared = Arc::new(NearCacheInner {
            store: Mutex::new(EntryStore::new(self.bytes_max)),
            is_watching: Arc::default(),
            outage: OutageState::default(),
            prefix: self.prefix,
            staleness_max: self.staleness_max,
            tasks: Mutex::default(),
        });
        // Separate sessions, so that the caller's reads do not wait for what the watch has seen.
        let (watch, probe) = (self.client.session(), self.client.session());
        let tasks = [
            tokio::spawn(follow(Arc::downgrade(&shared), watch)).abort_handle(),
            tokio::spawn(probe_loop(Arc::downgrade(&shared), probe)).abort_handle(),
        ];
        shared.tasks.lock().extend(tasks);
        NearCache {
            client: self.client,
            shared,
        }
    }
}

impl NearCache {
    /// Reads one key. A cached entry is used if it is fresh, verified and not behind the session;
    /// otherwise the key is read from the cluster. If the cluster is unavailable, any cached entry
    /// is returned, and without waiting once the cache has noticed the outage.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<NearAnswer, Error> {
        let key = Bytes::copy_from_slice(key.as_ref());
        if !database::is_under(&key, &self.shared.prefix) {
            return self.ask(&key).await;
        }
        let known = self.shared.store.lock().look_up(&key, now());
        let Some(known) = known else {
            return self.ask(&key).await;
        };
        let is_proven = known
            .within
            .is_some_and(|within| within <= self.shared.staleness_max);
        let is_seen = !self.client.has_seen_beyond(known.shard, known.seen);
        let verified_within = if is_proven && is_seen && known.is_fresh && self.is_watching() {
            if known.is_due {
                let near = self.clone();
                tokio::spawn(async move { near.ask(&key).await });
            }
            known.within
        } else if let Some(found) = self.ask_unless_unavailable(&key).await? {
            return Ok(found);
        } else {
            None
        };
        Ok(NearAnswer {
            answer: known.answer,
            verified_within,
            is_near: true,
        })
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

    /// Returns true if the watch is connected. Without it, no cached entry counts as verified.
    pub fn is_watching(&self) -> bool {
        self.shared.is_watching.load(Ordering::Acquire)
    }

    /// Returns the number of cached keys.
    pub fn len(&self) -> usize {
        self.shared.store.lock().len()
    }

    /// Returns true if no keys are cached.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the approximate memory used by the cached entries, in bytes.
    pub fn bytes(&self) -> usize {
        self.shared.store.lock().bytes()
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
            Err(error) if error.is_retryable() => {
                // Other errors, such as a slow or failed upstream, may concern only this key.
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
            let (near, key) = (self.clone(), key.clone());
            tokio::spawn(async move {
                let _permit = permit;
                near.ask(&key).await
            });
        }
    }

    /// Reads the key from the cluster and caches the result.
    async fn ask(&self, key: &Bytes) -> Result<NearAnswer, Error> {
        let asked_at = now();
        let fill = FillGuard::begin(&self.shared, key);
        let mut seen = self.client.token();
        if let Some(fill) = &fill {
            seen.merge(&fill.seen);
        }
        // Use a separate session. A session that saw every response would always be ahead of the
        // watch, and could never use a cached entry.
        let get = self.client.session().get(key);
        let found = if seen.is_empty() {
            get.await?
        } else {
            let get = get.token(seen.clone());
            // A fill needs the key's shard and its revision, which a batched response does not name.
            let found = if fill.is_some() && seen.seen().nth(1).is_some() {
                Box::pin(get.send_unbatched()).await
            } else {
                get.await
            };
            self.client.reset_session_if_rejected(Some(seen), found)?
        };
        self.shared.outage.end();
        if let Some(fill) = fill {
            fill.finish(&found, asked_at);
        }
        // Measured from before the request, so that it includes network latency.
        let took = now().proven_since(asked_at);
        Ok(NearAnswer {
            verified_within: found.replica.lag.zip(took).map(|(lag, took)| lag + took),
            answer: found.answer,
            is_near: false,
        })
    }
}

impl NearAnswer {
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

/// Tracks a read whose result may be cached, and discards the fill if the read is cancelled.
struct FillGuard<'a> {
    shared: &'a NearCacheInner,
    number: u64,
    /// The position that the response must reflect.
    seen: Token,
}

impl<'a> FillGuard<'a> {
    fn begin(shared: &'a NearCacheInner, key: &Bytes) -> Option<Self> {
        if !database::is_under(key, &shared.prefix) {
            return None;
        }
        let (number, seen) = shared.store.lock().begin(key)?;
        Some(Self {
            shared,
            number,
            seen,
        })
    }

    fn finish(self, found: &Found, asked_at: Instant) {
        self.shared
            .store
            .lock()
            .finish(self.number, found, asked_at);
    }
}

impl Drop for FillGuard<'_> {
    fn drop(&mut self) {
        self.shared.store.lock().give_up(self.number);
    }
}

impl NearCacheInner {
    fn probe_every(&self) -> Duration {
        (self.staleness_max / 4).clamp(PROBE_EVERY_MIN, PROBE_EVERY_MAX)
    }
}

/// Runs the watch until the cache is dropped. A watch that resumes on another node misses nothing,
/// but one that has to restart may.
async fn follow(shared: Weak<NearCacheInner>, client: Client) {
    while let Some(near) = shared.upgrade() {
        let scope = if near.prefix.is_empty() {
            Scope::All
        } else {
            Scope::Prefix(near.prefix.clone())
        };
        let mut watch = client
            .watch_many(scope)
            .progress_interval(near.probe_every())
            .report_connected(near.is_watching.clone())
            .stream();
        drop(near);
        while let Some(Ok(watched)) = watch.next().await {
            let Some(near) = shared.upgrade() else { return };
            near.store
                .lock()
                .apply_events(&watched.events, watched.token);
        }
        if let Some(near) = shared.upgrade() {
            near.is_watching.store(false, Ordering::Release);
            near.store.lock().lost();
        }
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

/// Periodically probes a replica's lag and position, to prove how current the watch is and to notice
/// outages.
async fn probe_loop(shared: Weak<NearCacheInner>, client: Client) {
    let mut has_failed = false;
    while let Some(near) = shared.upgrade() {
        let (every, prefix) = (near.probe_every(), near.prefix.clone());
        // While the watch runs, some node has a leader, so a bounded read avoids an isolated node.
        // After a failure, a local read shows whether any node responds.
        let is_bounded = !has_failed && near.is_watching.load(Ordering::Acquire);
        let timeout = if has_failed {
            CONFIRM_TIMEOUT
        } else {
            RESTART_DELAY
        };
        let consistency = if is_bounded {
            Consistency::Bounded(near.staleness_max.max(RESTART_DELAY))
        } else {
            Consistency::Local
        };
        drop(near);
        let (asked_at, writes) = (now(), client.shared.routes.acknowledged_writes());
        let page = client
            .scan()
            .prefix([&prefix, NO_KEY].concat())
            .limit(1)
            .keys_only()
            .consistency(consistency)
            .timeout(every.max(timeout))
            .await;
        let failed_before = has_failed;
        has_failed = matches!(
            page,
            Err(Error::Unavailable { .. } | Error::Connect { .. } | Error::Deadline { .. })
        );
        if has_failed && !failed_before {
            continue;
        }
        if let Some(near) = shared.upgrade() {
            if let Ok(page) = page {
                near.outage.probe_succeeded(is_bounded);
                let current_at = page.replica.lag.and_then(|lag| asked_at.checked_sub(lag));
                if let Some(current_at) = current_at {
                    near.store.lock().probed(current_at, page.token);
                }
            } else if has_failed {
                near.outage.begin(Evidence::FailedProbes, writes);
            }
        }
        tokio::time::sleep(every.saturating_sub(now().since(asked_at))).await;
    }
}
