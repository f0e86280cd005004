//! Background writers that record which writes were acknowledged, for fault tests. Each
//! write has its own key, so that one cannot hide the loss of another.

use std::{
    collections::HashSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use holdfast_client::{Applied, Client, Consistency, Token};
use holdfast_raft::Clock;
use parking_lot::Mutex;
use tokio::{sync::watch, task::JoinSet};

use crate::cluster::PATIENCE;

/// Keys of one read.
const BATCH: usize = 500;

/// Background writers that run until they are stopped.
pub struct Writes {
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
}

/// The outcomes of a stream of writes.
#[derive(Debug, Default, Clone)]
pub struct Written {
    pub acknowledged: Vec<String>,
    /// Failed, and said `applied: no`: must never be seen.
    pub refused: Vec<String>,
    /// Failed, and may have happened or may happen yet: once seen it must stay.
    pub unknown: Vec<String>,
    seen: Arc<Mutex<ObservedWrites>>,
    /// A token that covers every acknowledged write.
    pub token: Token,
}

/// The writes of unknown outcome that a check has seen, and how far that check was.
#[derive(Debug, Default)]
struct ObservedWrites {
    keys: HashSet<String>,
    token: Token,
}

struct Shared {
    prefix: String,
    value_bytes: usize,
    clock: Clock,
    next: AtomicU64,
    stop: AtomicBool,
    outcome: Mutex<Outcome>,
    acknowledged: watch::Sender<u64>,
}

#[derive(Default)]
struct Outcome {
    written: Written,
    last_error: Option<String>,
}

impl Writes {
    /// One writer per client. Keys are `<prefix><number>`.
    pub fn start(
        clients: Vec<Client>,
        prefix: impl Into<String>,
        value_bytes: usize,
        clock: &Clock,
    ) -> Self {
        let shared = Arc::new(Shared {
            prefix: prefix.into(),
            value_bytes,
            clock: clock.clone(),
            next: AtomicU64::new(0),
            stop: AtomicBool::new(false),
            outcome: Mutex::default(),
            acknowledged: watch::Sender::new(0),
        });
        let mut tasks = JoinSet::new();
        for client in clients {
            tasks.spawn(write(shared.clone(), client));
        }
        Self { shared, tasks }
    }

    pub fn count(&self) -> u64 {
        *self.shared.acknowledged.borrow()
    }

    /// Waits until that many more writes are acknowledged.
    pub async fn more(&self, writes: u64) -> anyhow::Result<()> {
        let wanted = self.count() + writes;
        let mut acknowledged = self.shared.acknowledged.subscribe();
        let waited =
            tokio::time::timeout(PATIENCE, acknowledged.wait_for(|count| *count >= wanted)).await;
        if waited.is_err() {
            bail!(
                "{writes} more writes were not acknowledged; the last failure: {:?}",
                self.shared.outcome.lock().last_error
            );
        }
        Ok(())
    }

    /// The last acknowledged key, and a token that covers it.
    pub fn newest(&self) -> Option<(String, Token)> {
        let outcome = self.shared.outcome.lock();
        Some((
            outcome.written.acknowledged.last()?.clone(),
            outcome.written.token.clone(),
        ))
    }

    pub fn now(&self) -> Duration {
        self.shared.clock.monotonic()
    }

    /// Stops the writers once their in-flight writes finish.
    pub async fn stop(mut self) -> Written {
        self.shared.stop.store(true, Ordering::Relaxed);
        while self.tasks.join_next().await.is_some() {}
        std::mem::take(&mut self.shared.outcome.lock().written)
    }
}

impl Written {
    /// Adds the outcomes of another stream.
    pub fn merge(&mut self, other: Self) {
        self.acknowledged.extend(other.acknowledged);
        self.refused.extend(other.refused);
        self.unknown.extend(other.unknown);
        self.token.merge(&other.token);
        let other = std::mem::take(&mut *other.seen.lock());
        let mut seen = self.seen.lock();
        seen.keys.extend(other.keys);
        seen.token.merge(&other.token);
    }

    /// Checks that acknowledged writes are visible, that refused ones are not, and that writes of
    /// unknown outcome stay visible once a check has seen them.
    pub async fn check(&self, client: &Client) -> anyhow::Result<()> {
        for keys in self.acknowledged.chunks(BATCH) {
            let batch = client.batch_get(keys).token(self.token.clone()).await?;
            for (key, result) in keys.iter().zip(batch.results) {
                let value = result?
                    .value
                    .with_context(|| format!("{key} was acknowledged and is lost"))?;
                ensure!(value.starts_with(key.as_bytes()), "{key} has another value");
            }
        }
        for keys in self.unknown.chunks(BATCH) {
            let token = self.seen.lock().token.clone();
            let batch = client.batch_get(keys).token(token).await?;
            let mut seen = self.seen.lock();
            for (key, result) in keys.iter().zip(batch.results) {
                if result?.value.is_some() {
                    seen.keys.insert(key.clone());
                } else {
                    ensure!(
                        !seen.keys.contains(key),
                        "{key} was seen, though nobody knew of it, and is lost"
                    );
                }
            }
            seen.token.merge(&batch.token);
        }
        for keys in self.refused.chunks(BATCH) {
            let batch = client
                .batch_get(keys)
                .token(self.token.clone())
                .consistency(Consistency::Session)
                .await?;
            for (key, result) in keys.iter().zip(batch.results) {
                ensure!(
                    result?.value.is_none(),
                    "{key} was said not to be applied and is there"
                );
            }
        }
        Ok(())
    }
}

impl Drop for Writes {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

async fn write(shared: Arc<Shared>, client: Client) {
    while !shared.stop.load(Ordering::Relaxed) {
        let key = format!(
            "{}{}",
            shared.prefix,
            shared.next.fetch_add(1, Ordering::Relaxed)
        );
        let mut value = key.clone().into_bytes();
        value.resize(value.len().max(shared.value_bytes), b'.');
        let outcome = client.set(&key, value).await;
        let mut kept = shared.outcome.lock();
        match outcome {
            Ok(stored) => {
                kept.written.acknowledged.push(key);
                kept.written.token.merge(&stored.token);
                drop(kept);
                shared.acknowledged.send_modify(|count| *count += 1);
            }
            Err(error) => {
                kept.last_error = Some(format!("{error} ({})", error.reason()));
                match error.applied() {
                    Applied::No => kept.written.refused.push(key),
                    Applied::Unknown => kept.written.unknown.push(key),
                }
            }
        }
    }
}
