//! A near cache: values held in this process, which a watch keeps honest. Each answer says within what
//! time it was proven to be current, or that it is not.
//!
//! ```text
//! get ─► held, fresh and proven ──────────────────────────────► answered here
//!    └─► else the cluster ─► answers ─► held from now on ─────► answered there
//!                        └─► cannot ─► held, however old ─────► answered here, unverified
//! ```

mod held;

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::StreamExt as _;
use holdfast_proto::{Scope, Token};
use parking_lot::Mutex;
use tokio::{task::AbortHandle, time::Instant};

use self::held::Held;
use crate::{
    answer::{Answer, Consistency, Found},
    client::Client,
    deadline::now,
    error::Error,
    lookup::Lookup,
};

const BYTES_MAX_DEFAULT: usize = 64 << 20;
const STALENESS_MAX_DEFAULT: Duration = Duration::from_secs(2);
/// The contract's bounds on how often a watch says that it goes on.
const PROBE_EVERY_MIN: Duration = Duration::from_millis(100);
const PROBE_EVERY_MAX: Duration = Duration::from_secs(10);
/// A watch that could not begin is tried again after this.
const AGAIN: Duration = Duration::from_millis(500);
/// No key begins so: a page of them costs nothing, and says how current the node is.
const NO_KEY: &[u8] = b"\xff\xff\xff\xff";

/// Values held in this process. From [`Client::near_cache`]. Clones share what is held.
///
/// It follows every change under its prefix, and asks a few times a second how current that makes it.
/// So an answer from here is no older than it claims, also when nodes, networks or this process stand
/// still; once the watch is lost nothing is called verified until it has caught up, or the cluster was
/// asked again. It reads what its session has written; what is read through it does not count as seen by
/// the session. An Invalidate or Delete of a tag makes it ask again for all that is held, as it does
/// not know who has the tag.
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
///     None => println!("{:?}, as far as is known", found.answer.value),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct NearCache {
    /// Whose session it reads in.
    client: Client,
    shared: Arc<Shared>,
}

/// What a near cache is started with. From [`Client::near_cache`].
#[derive(Debug, Clone)]
#[must_use = "it holds nothing until `start`"]
pub struct NearCacheBuilder {
    client: Client,
    prefix: Bytes,
    bytes_max: usize,
    staleness_max: Duration,
}

/// An answer, and what can be said of it.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct NearAnswer {
    /// As a Get is answered.
    pub answer: Answer,
    /// It was current at most so long ago: it has every write that was acknowledged before. None: that
    /// is not proven.
    pub verified_within: Option<Duration>,
    /// Answered from this process.
    pub is_near: bool,
}

struct Shared {
    held: Mutex<Held>,
    /// A node tells what changes.
    is_watching: Arc<AtomicBool>,
    prefix: Bytes,
    staleness_max: Duration,
    tasks: Mutex<Vec<AbortHandle>>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.tasks.lock().iter().for_each(AbortHandle::abort);
    }
}

impl Client {
    /// Begins a cache of its own in this process.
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
    /// Holds only keys that begin with this; others are asked for as ever. All if not said.
    pub fn prefix(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.prefix = Bytes::copy_from_slice(prefix.as_ref());
        self
    }

    /// What is held takes no more than this; what was not used for the longest time goes first. 64 MiB
    /// if not said.
    pub fn max_bytes(mut self, bytes: usize) -> Self {
        self.bytes_max = bytes;
        self
    }

    /// What is not proven to have been current so lately is asked for again. 2 s if not said; a few
    /// times the round trip to the nearest node, and 400 ms, are the least that makes sense.
    pub fn max_staleness(mut self, staleness: Duration) -> Self {
        self.staleness_max = staleness;
        self
    }

    /// Begins to watch. Needs a tokio runtime; ends with the last clone.
    #[must_use = "it ends with its last clone"]
    pub fn start(self) -> NearCache {
        let shared = Arc::new(Shared {
            held: Mutex::new(Held::new(self.bytes_max)),
            is_watching: Arc::default(),
            prefix: self.prefix,
            staleness_max: self.staleness_max,
            tasks: Mutex::default(),
        });
        // What a watch has seen must not make its caller's reads wait.
        let (watch, probe) = (self.client.session(), self.client.session());
        let tasks = [
            tokio::spawn(follow(Arc::downgrade(&shared), watch)).abort_handle(),
            tokio::spawn(keep_proving(Arc::downgrade(&shared), probe)).abort_handle(),
        ];
        shared.tasks.lock().extend(tasks);
        NearCache {
            client: self.client,
            shared,
        }
    }
}

impl NearCache {
    /// Reads one key: from here, if what is held is fresh, proven and not behind the session; else from
    /// the cluster. If that cannot answer, whatever is held will do.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<NearAnswer, Error> {
        let key = Bytes::copy_from_slice(key.as_ref());
        if !key.starts_with(&self.shared.prefix) {
            return self.ask(&key).await;
        }
        let known = self.shared.held.lock().look_up(&key, now());
        if let Some(known) = &known {
            let is_proven = known
                .within
                .is_some_and(|within| within <= self.shared.staleness_max);
            let is_seen = !self.client.has_seen_beyond(known.shard, known.seen);
            if is_proven && is_seen && known.is_fresh && self.is_watching() {
                if known.is_due {
                    let (near, key) = (self.clone(), key.clone());
                    tokio::spawn(async move { near.ask(&key).await });
                }
                return Ok(NearAnswer {
                    answer: known.answer.clone(),
                    verified_within: known.within,
                    is_near: true,
                });
            }
        }
        match self.ask(&key).await {
            Err(error) if error.is_retryable() => {
                let answer = known.map(|known| known.answer).ok_or(error)?;
                Ok(NearAnswer {
                    answer,
                    verified_within: None,
                    is_near: true,
                })
            }
            asked => asked,
        }
    }

    /// The same cache for another session, which reads nothing here that is older than what it has
    /// seen.
    ///
    /// ```no_run
    /// # async fn example(near: holdfast_client::NearCache, user: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// user.set("flag/beta", "on").await?;
    /// let on = near.of_session(&user).get("flag/beta").await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use = "it changes nothing of this one"]
    pub fn of_session(&self, client: &Client) -> Self {
        Self {
            client: client.clone(),
            shared: self.shared.clone(),
        }
    }

    /// Whether a node tells what changes: without it nothing that is held is called verified.
    pub fn is_watching(&self) -> bool {
        self.shared.is_watching.load(Ordering::Acquire)
    }

    /// Keys that are held.
    pub fn len(&self) -> usize {
        self.shared.held.lock().len()
    }

    /// Nothing is held.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// What is held takes about so much memory.
    pub fn bytes(&self) -> usize {
        self.shared.held.lock().bytes()
    }

    /// From the cluster, and held from then on.
    async fn ask(&self, key: &Bytes) -> Result<NearAnswer, Error> {
        let asked_at = now();
        let fill = Fill::begin(&self.shared, key);
        let mut seen = self.client.token();
        if let Some(fill) = &fill {
            seen.merge(&fill.seen);
        }
        // In a session of its own: one that had seen each answer would be ahead of the watch all the
        // time, and never take anything from here.
        let get = self.client.session().get(key);
        let found = match seen.is_empty() {
            true => get.await?,
            false => {
                let found = get.token(seen.clone()).await;
                self.client.session_of(Some(seen), found)?
            }
        };
        if let Some(fill) = fill {
            fill.finish(&found, asked_at);
        }
        Ok(NearAnswer {
            // Counted from before the question: the network's time is not left out.
            verified_within: found.replica.lag.map(|lag| asked_at.elapsed() + lag),
            answer: found.answer,
            is_near: false,
        })
    }
}

impl NearAnswer {
    /// The value and whether it is fresh, without the rest.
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

/// A read whose answer may be kept. Given up if nobody waits for it any more.
struct Fill<'a> {
    shared: &'a Shared,
    number: u64,
    /// What the answer has to have seen.
    seen: Token,
}

impl<'a> Fill<'a> {
    fn begin(shared: &'a Shared, key: &Bytes) -> Option<Self> {
        if !key.starts_with(&shared.prefix) {
            return None;
        }
        let (number, seen) = shared.held.lock().begin(key)?;
        Some(Self {
            shared,
            number,
            seen,
        })
    }

    fn finish(self, found: &Found, asked_at: Instant) {
        self.shared.held.lock().finish(self.number, found, asked_at);
    }
}

impl Drop for Fill<'_> {
    fn drop(&mut self) {
        self.shared.held.lock().give_up(self.number);
    }
}

impl Shared {
    fn probe_every(&self) -> Duration {
        (self.staleness_max / 4).clamp(PROBE_EVERY_MIN, PROBE_EVERY_MAX)
    }
}

/// Watches for as long as anybody has the cache. A watch that is taken up elsewhere from where it was
/// has missed nothing; one that must begin anew may have.
async fn follow(shared: Weak<Shared>, client: Client) {
    while let Some(near) = shared.upgrade() {
        let scope = match near.prefix.is_empty() {
            true => Scope::All,
            false => Scope::Prefix(near.prefix.clone()),
        };
        let mut watch = client
            .watch_many(scope)
            .progress_interval(near.probe_every())
            .telling(near.is_watching.clone())
            .stream();
        drop(near);
        while let Some(Ok(watched)) = watch.next().await {
            let Some(near) = shared.upgrade() else { return };
            near.held.lock().told(&watched.events, watched.token);
        }
        if let Some(near) = shared.upgrade() {
            near.is_watching.store(false, Ordering::Release);
            near.held.lock().lost();
        }
        tokio::time::sleep(AGAIN).await;
    }
}

/// Finds out how current the watch is, by what any replica says of itself.
async fn keep_proving(shared: Weak<Shared>, client: Client) {
    while let Some(near) = shared.upgrade() {
        let (every, prefix) = (near.probe_every(), near.prefix.clone());
        // While the watch runs, some node has a leader: a bound moves the probe off one that is cut off.
        let consistency = if near.is_watching.load(Ordering::Acquire) {
            Consistency::Bounded(near.staleness_max.max(AGAIN))
        } else {
            Consistency::Local
        };
        drop(near);
        let asked_at = now();
        let page = client
            .scan()
            .prefix([&prefix, NO_KEY].concat())
            .limit(1)
            .keys_only()
            .consistency(consistency)
            .timeout(every.max(AGAIN))
            .await;
        if let (Ok(page), Some(near)) = (page, shared.upgrade()) {
            let current_at = page.replica.lag.and_then(|lag| asked_at.checked_sub(lag));
            if let Some(current_at) = current_at {
                near.held.lock().probed(current_at, page.token);
            }
        }
        tokio::time::sleep(every.saturating_sub(asked_at.elapsed())).await;
    }
}
