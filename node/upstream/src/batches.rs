//! Coalesces concurrent fetches into batched upstream calls.
//!
//! ```text
//! fetch ─► queue ─┬ batch full, or `wait` elapsed ─► concurrency permit, then rate limit
//! fetch ─►        ┘                                    └─► fetch_batch ─► one result per fetch
//! ```
//! A batch is formed when it is sent, so it grows while waiting for a permit or the rate limit.
//! Each result goes only to its own key, and a call is cancelled once all its fetches are dropped.
//! Keys are not deduplicated here: the fetch engine starts a key's next fetch only after its last has ended or gone silent.

use std::{collections::VecDeque, fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use holdfast_proto::{Key, peer::Validators, v1::FailureClass};
use holdfast_runtime::{clock::Clock, task};
use http::HeaderMap;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;

use super::{
    Bounds, CallAllowance, Content, FetchFailed, FetchParams, Fetched, Limits, Parts, Source,
    calls::{CallPermit, Calls, is_response},
    cause,
};
use crate::{NoChanges, SourceChanges};

/// Multiplies the batch wait for background refreshes, which can afford to wait for a fuller batch.
const BACKGROUND_WAIT_FACTOR: u32 = 5;

/// A source that fetches many keys in one call.
pub(crate) trait BatchSource: fmt::Debug + Send + Sync + 'static {
    /// Returns one result per key, in order. An outer error fails all keys. `headers` come from the
    /// caller, such as the trace context. Dropping the future cancels the call.
    fn fetch_batch<'a>(
        &'a self,
        wanted: &'a [BatchKey],
        headers: &'a HeaderMap,
    ) -> BoxFuture<'a, Result<Vec<Result<Fetched, FetchFailed>>, FetchFailed>>;

    fn changes(&self) -> &dyn SourceChanges {
        &NoChanges
    }
}

/// One key of a batch.
#[derive(Debug, Clone)]
pub(crate) struct BatchKey {
    pub(crate) key: Key,
    /// The parts of the key that the policy's pattern captured.
    pub(crate) captures: Vec<Bytes>,
    /// Validators of the cached value, for a conditional fetch.
    pub(crate) known: Option<Validators>,
}

/// Adapts a [`BatchSource`] to [`Source`] by batching its fetches.
#[derive(Debug)]
pub(crate) struct Batches<S>(Arc<BatchQueue<S>>);

#[derive(Debug)]
struct BatchQueue<S> {
    source: S,
    bounds: Bounds,
    limits: Limits,
    clock: Clock,
    calls: Arc<Calls>,
    allowance: Arc<CallAllowance>,
    state: Mutex<QueueState>,
    /// Wakes the dispatcher when a batch is full or the flush time moves earlier.
    wake: Notify,
}

#[derive(Debug, Default)]
struct QueueState {
    queue: VecDeque<QueuedFetch>,
    /// The earliest flush time in the queue, on the monotonic clock.
    flush_at: Option<Duration>,
    /// Whether a dispatcher task is running.
    has_dispatcher: bool,
    /// On the monotonic clock.
    last_call_at: Option<Duration>,
    /// See [`Source::take_batched_fetches`].
    batched_fetches: u64,
}

#[derive(Debug)]
struct QueuedFetch {
    wanted: BatchKey,
    headers: HeaderMap,
    /// When this fetch stops waiting for the batch to fill.
    flush_at: Duration,
    silence: Option<CancellationToken>,
    answer: oneshot::Sender<KeyResult>,
}

/// The result for one key. A failure carries its cause, since it crosses to another task.
type KeyResult = Result<Fetched, (FetchFailed, String)>;

impl BatchKey {
    fn of(params: FetchParams<'_>) -> Self {
        let captures = params.captures.iter();
        Self {
            key: params.key.clone(),
            captures: captures.map(|part| Bytes::copy_from_slice(part)).collect(),
            known: params.known.cloned(),
        }
    }
}

impl<S: BatchSource> Batches<S> {
    pub(crate) fn new(source: S, bounds: Bounds, parts: Parts<'_>) -> Self {
        Self(Arc::new(BatchQueue {
            source,
            bounds,
            limits: parts.limits,
            clock: parts.shared.clock.clone(),
            calls: parts.calls(bounds),
            allowance: parts.allowance(),
            state: Mutex::default(),
            wake: Notify::new(),
        }))
    }
}

impl<S: BatchSource> Source for Batches<S> {
    fn fetch<'a>(&'a self, params: FetchParams<'a>) -> BoxFuture<'a, Result<Fetched, FetchFailed>> {
        let queue = &self.0;
        Box::pin(async move {
            let wanted = BatchKey::of(params);
            if queue.limits.batch.keys == 1 {
                // The fetch timeout starts once the permit is held.
                let permit = queue.calls.acquire().await;
                let on_silence = || params.report_silence();
                let answers = queue
                    .ask(permit, &[wanted], params.headers, on_silence)
                    .await?;
                return answers.into_iter().next().unwrap_or_else(gone);
            }
            let wait_factor = if params.is_waited_for {
                1
            } else {
                BACKGROUND_WAIT_FACTOR
            };
            match queue.join(wanted, params, wait_factor).await {
                Ok(result) => result.map_err(|(failed, cause)| failed.because(cause)),
                Err(_) => gone(),
            }
        })
    }

    fn changes(&self) -> &dyn SourceChanges {
        self.0.source.changes()
    }

    fn take_batched_fetches(&self) -> u64 {
        std::mem::take(&mut self.0.state.lock().batched_fetches)
    }
}

impl<S: BatchSource> BatchQueue<S> {
    /// Queues a fetch and returns the receiver for its result.
    fn join(
        self: &Arc<Self>,
        wanted: BatchKey,
        params: FetchParams<'_>,
        wait_factor: u32,
    ) -> oneshot::Receiver<KeyResult> {
        let (answer, answered) = oneshot::channel();
        let headers = params.headers.clone();
        let mut state = self.state.lock();
        let flush_at = self.clock.monotonic() + self.limits.batch.wait * wait_factor;
        let is_first = state.flush_at.is_none_or(|first| flush_at < first);
        if is_first {
            state.flush_at = Some(flush_at);
        }
        state.queue.push_back(QueuedFetch {
            wanted,
            headers,
            flush_at,
            silence: params.silence.cloned(),
            answer,
        });
        if is_first || state.queue.len() >= self.limits.batch.keys {
            self.wake.notify_one();
        }
        if !std::mem::replace(&mut state.has_dispatcher, true) {
            task::spawn(self.clone().dispatch());
        }
        answered
    }

    /// Sends batches until the queue is empty.
    async fn dispatch(self: Arc<Self>) {
        while self.has_queued() {
            self.gather().await;
            let permit = self.calls.acquire().await;
            self.wait_for_rate_limit().await;
            let batch = self.take();
            if !batch.is_empty() {
                task::spawn(self.clone().call(batch, permit));
            }
        }
    }

    /// Returns whether fetches are queued. If not, the next fetch starts a new dispatcher.
    fn has_queued(&self) -> bool {
        let mut state = self.state.lock();
        state.has_dispatcher = !state.queue.is_empty();
        state.has_dispatcher
    }

    /// Waits until a batch is full or the earliest flush time has passed.
    async fn gather(&self) {
        loop {
            let left = {
                let state = self.state.lock();
                let flush_at = state.flush_at.unwrap_or_default();
                let left = flush_at.saturating_sub(self.clock.monotonic());
                if state.queue.len() >= self.limits.batch.keys || left.is_zero() {
                    return;
                }
                left
            };
            let _ = tokio::time::timeout(left, self.wake.notified()).await;
        }
    }

    /// Waits until the rate limit allows another call. A long wait ends early if this node's share
    /// grows.
    async fn wait_for_rate_limit(&self) {
        const RECHECK_EVERY: Duration = Duration::from_secs(1);
        let Some(rate) = self.limits.rate else { return };
        if self.allowance.take(&self.clock).await {
            return;
        }
        let last = self.state.lock().last_call_at;
        let mut now = self.clock.monotonic();
        loop {
            let interval = self.calls.share().of_rate(rate).interval();
            let turn = last.map_or(now, |last| last.saturating_add(interval).max(now));
            let left = turn - now;
            if left <= RECHECK_EVERY {
                self.state.lock().last_call_at = Some(turn);
                tokio::time::sleep(left).await;
                return;
            }
            tokio::time::sleep(RECHECK_EVERY).await;
            now += RECHECK_EVERY;
        }
    }

    /// Takes a batch from the front of the queue, skipping cancelled fetches.
    fn take(&self) -> Vec<QueuedFetch> {
        let mut state = self.state.lock();
        state.queue.retain(|queued| !queued.answer.is_closed());
        let keys = state.queue.len().min(self.limits.batch.keys);
        state.batched_fetches += keys.saturating_sub(1) as u64;
        let taken = state.queue.drain(..keys).collect();
        state.flush_at = state.queue.iter().map(|queued| queued.flush_at).min();
        taken
    }

    async fn call(self: Arc<Self>, mut batch: Vec<QueuedFetch>, permit: CallPermit) {
        let headers = batch.first().map(|queued| queued.headers.clone());
        let headers = headers.unwrap_or_default();
        let silences: Vec<_> = batch
            .iter_mut()
            .filter_map(|queued| queued.silence.take())
            .collect();
        let on_silence = || silences.iter().for_each(CancellationToken::cancel);
        let (wanted, mut senders): (Vec<_>, Vec<_>) = batch
            .into_iter()
            .map(|queued| (queued.wanted, queued.answer))
            .unzip();
        let (fetched, causes) = tokio::select! {
            captured = cause::capture(self.ask(permit, &wanted, &headers, on_silence)) => captured,
            () = all_closed(&mut senders) => return,
        };
        let answers = fetched.unwrap_or_else(|failed| vec![Err(failed); senders.len()]);
        for (sender, answer) in senders.into_iter().zip(answers) {
            let _ = sender.send(answer.map_err(|failed| (failed, causes.of(&failed))));
        }
    }

    /// Calls the source, enforcing the timeout, the size limit and one result per key.
    async fn ask(
        &self,
        permit: CallPermit,
        wanted: &[BatchKey],
        headers: &HeaderMap,
        on_silence: impl FnOnce(),
    ) -> Result<Vec<Result<Fetched, FetchFailed>>, FetchFailed> {
        let deadline = self.clock.deadline(self.bounds.time_limit());
        let call = async {
            let fetched = deadline
                .limit(self.source.fetch_batch(wanted, headers))
                .await;
            fetched.unwrap_or(Err(FailureClass::Timeout.into()))
        };
        let has_response =
            |fetched: &Result<Vec<_>, FetchFailed>| fetched.iter().flatten().any(is_response);
        let fetched = permit.run(call, has_response, on_silence).await;
        let mut answers = fetched.unwrap_or(Err(FailureClass::Timeout.into()))?;
        if answers.len() != wanted.len() {
            return Err(FailureClass::Malformed.into());
        }
        for answer in &mut answers {
            if let Ok(Fetched {
                content: Content::Value(value),
                ..
            }) = answer
                && value.body.len() as u64 > self.bounds.max_body_bytes
            {
                *answer = Err(FailureClass::TooLarge.into());
            }
        }
        Ok(answers)
    }
}

async fn all_closed<T>(senders: &mut [oneshot::Sender<T>]) {
    for sender in senders {
        sender.closed().await;
    }
}

/// The result for a fetch whose call task ended without sending one.
fn gone() -> Result<Fetched, FetchFailed> {
    Err(FailureClass::Incomplete.into())
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        sync::atomic::{AtomicUsize, Ordering},
    };

    use futures::{FutureExt as _, future::try_join};

    use super::*;
    use crate::{Batch, CacheDirectives, Rate, Shared, Value};

    const PATIENCE: Duration = Duration::from_secs(30);

    /// Answers each key with itself, but for `bad/…`, and counts its calls.
    #[derive(Debug, Default)]
    struct Echo {
        calls: AtomicUsize,
        largest: AtomicUsize,
        takes: Duration,
        is_down: bool,
        ended: Arc<AtomicUsize>,
    }

    struct Counts(Arc<AtomicUsize>);

    impl Drop for Counts {
        fn drop(&mut self) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    impl BatchSource for Arc<Echo> {
        fn fetch_batch<'a>(
            &'a self,
            wanted: &'a [BatchKey],
            _: &'a HeaderMap,
        ) -> BoxFuture<'a, Result<Vec<Result<Fetched, FetchFailed>>, FetchFailed>> {
            self.calls.fetch_add(1, Ordering::SeqCst);
            self.largest.fetch_max(wanted.len(), Ordering::SeqCst);
            let _counts = Counts(self.ended.clone());
            let answer = |wanted: &BatchKey| match wanted.key.starts_with(b"bad/") {
                true => Err(FailureClass::Malformed.into()),
                false => Ok(Fetched {
                    content: Content::Value(Value {
                        body: wanted.key.as_bytes().clone(),
                        content_type: String::new(),
                    }),
                    http_directives: None,
                    said: CacheDirectives::default(),
                    validators: None,
                }),
            };
            Box::pin(async move {
                let _counts = _counts;
                tokio::time::sleep(self.takes).await;
                match self.is_down {
                    true => Err(FailureClass::Connect.into()),
                    false => Ok(wanted.iter().map(answer).collect()),
                }
            })
        }
    }

    fn batches(echo: &Arc<Echo>, limits: Limits) -> Batches<Arc<Echo>> {
        batches_with_clock(echo, limits, Clock::system())
    }

    fn batches_with_clock(echo: &Arc<Echo>, limits: Limits, clock: Clock) -> Batches<Arc<Echo>> {
        let parts = Parts {
            name: "u",
            limits,
            secrets: &Arc::default(),
            shared: &Shared::new(clock),
        };
        let bounds = Bounds {
            max_body_bytes: 100,
            ..Bounds::default()
        };
        Batches::new(echo.clone(), bounds, parts)
    }

    fn of(keys: usize, wait_ms: u64) -> Limits {
        Limits {
            batch: Batch {
                keys,
                wait: Duration::from_millis(wait_ms),
            },
            ..Limits::default()
        }
    }

    async fn fetch(batches: &Batches<Arc<Echo>>, key: &str) -> Result<Bytes, FetchFailed> {
        let key = Key::new(key.to_owned()).unwrap();
        let params = FetchParams {
            key: &key,
            captures: &[],
            headers: &HeaderMap::new(),
            known: None,
            is_waited_for: !key.starts_with(b"ahead/"),
            silence: None,
        };
        let fetched = batches.fetch(params).await?;
        Ok(fetched.into_value().unwrap().body)
    }

    async fn fetch_all(batches: &Batches<Arc<Echo>>, keys: &[String]) {
        let all = keys.iter().map(async |key| {
            let fetched = fetch(batches, key).await;
            match key.starts_with("bad/") {
                true => assert_eq!(fetched.unwrap_err().class, FailureClass::Malformed),
                false => assert_eq!(fetched.unwrap(), key.as_bytes()),
            }
        });
        futures::future::join_all(all).await;
    }

    #[tokio::test]
    async fn a_hundred_keys_are_one_call_and_each_has_its_own_answer() {
        let echo = Arc::new(Echo::default());
        let batches = batches(&echo, of(100, 10_000));
        let name = |n| if n % 33 == 7 { "bad" } else { "good" };
        let keys: Vec<String> = (0..100).map(|n| format!("{}/{n}", name(n))).collect();
        fetch_all(&batches, &keys).await;
        assert_eq!(echo.calls.load(Ordering::SeqCst), 1);
        assert_eq!([(); 2].map(|()| batches.take_batched_fetches()), [99, 0]);
    }

    #[tokio::test]
    async fn partial_batch_is_sent_after_its_delay() {
        let echo = Arc::new(Echo::default());
        let batches = batches(&echo, of(100, 20));
        let waited = tokio::time::timeout(PATIENCE, fetch(&batches, "a"));
        assert_eq!(waited.await.unwrap().unwrap(), "a");
        assert_eq!(fetch(&batches, "b").await.unwrap(), "b");
        assert_eq!(echo.calls.load(Ordering::SeqCst), 2);
    }

    #[tokio::test]
    async fn background_fetch_waits_longer_to_batch() {
        let echo = Arc::new(Echo::default());
        let clock = Clock::paused();
        let batches = batches_with_clock(&echo, of(100, 20), clock.clone());
        let wait = batches.0.limits.batch.wait;
        let mut ahead = pin!(fetch(&batches, "ahead/1"));
        assert!(ahead.as_mut().now_or_never().is_none());
        clock.advance(2 * wait);
        assert!(tokio::time::timeout(10 * wait, &mut ahead).await.is_err());

        // The clock stops before the background fetch is due, so only the reader's wait can end.
        let mut read = pin!(fetch(&batches, "read"));
        assert!(read.as_mut().now_or_never().is_none());
        clock.advance(wait);
        let both = tokio::time::timeout(PATIENCE, try_join(ahead, read)).await;
        assert_eq!(both.unwrap().unwrap(), ("ahead/1".into(), "read".into()));
        assert_eq!(echo.calls.load(Ordering::SeqCst), 1);
    }

    #[tokio::test]
    async fn batch_size_and_concurrency_are_bounded() {
        let echo = Arc::new(Echo {
            takes: Duration::from_millis(20),
            ..Echo::default()
        });
        let limits = Limits {
            max_concurrent: 1,
            ..of(10, 5)
        };
        let batches = batches(&echo, limits);
        let keys: Vec<String> = (0..35).map(|n| n.to_string()).collect();
        fetch_all(&batches, &keys).await;
        assert_eq!(echo.calls.load(Ordering::SeqCst), 4);
        assert_eq!(echo.largest.load(Ordering::SeqCst), 10);
    }

    #[tokio::test]
    async fn calls_keep_to_the_rate_and_a_batch_grows_meanwhile() {
        let echo = Arc::new(Echo::default());
        let limits = Limits {
            rate: Some(Rate::per_second(5.0)),
            ..of(100, 0)
        };
        let batches = batches(&echo, limits);
        assert_eq!(fetch(&batches, "first").await.unwrap(), "first");
        let late = (0..20u64).map(async |n| {
            tokio::time::sleep(Duration::from_millis(n)).await;
            fetch(&batches, "late").await.unwrap()
        });
        futures::future::join_all(late).await;
        assert!(echo.calls.load(Ordering::SeqCst) <= 3);
    }

    #[tokio::test]
    async fn batch_shares_call_failure_but_not_oversize() {
        let echo = Arc::new(Echo {
            is_down: true,
            ..Echo::default()
        });
        let down = batches(&echo, of(2, 10_000));
        let (one, two) = tokio::join!(fetch(&down, "a"), fetch(&down, "b"));
        for failed in [one, two] {
            assert_eq!(failed.unwrap_err().class, FailureClass::Connect);
        }
        let up = batches(&Arc::default(), of(2, 10_000));
        let large = "x".repeat(101);
        let (one, two) = tokio::join!(fetch(&up, "a"), fetch(&up, &large));
        assert_eq!(one.unwrap(), "a");
        assert_eq!(two.unwrap_err().class, FailureClass::TooLarge);
    }

    #[tokio::test]
    async fn batch_is_cancelled_with_its_last_waiter() {
        let echo = Arc::new(Echo {
            takes: Duration::from_secs(3_600),
            ..Echo::default()
        });
        let batches = batches(&echo, of(2, 10_000));
        let both = futures::future::join(fetch(&batches, "a"), fetch(&batches, "b"));
        let left = tokio::time::timeout(Duration::from_millis(50), both).await;
        assert!(left.is_err());
        let ended = async {
            while echo.ended.load(Ordering::SeqCst) == 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let ended = tokio::time::timeout(PATIENCE, ended).await;
        ended.expect("the call ends soon");
    }
}
