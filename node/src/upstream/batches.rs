//! Keys that are wanted together are asked for in one call.
//!
//! ```text
//! fetch ─► line ─┬ the first has waited `wait`, or there are enough ─► a call is free, and its turn has come
//! fetch ─►       ┘                                                       └─► fetch_batch ─► to each its own answer
//! ```
//! A batch takes whoever has come by the time that it leaves: under a rate limit, and while all calls
//! are taken, it grows. A fetch that nobody waits for has more patience. Promises that an answer reaches exactly the key that it is for, and that a call
//! nobody waits for any more is ended. Must never ask twice for what is asked for: that a key has one
//! fetch is the refresh's to see to.

use std::{collections::VecDeque, fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, future::BoxFuture, stream::BoxStream};
use holdfast_proto::{Key, peer::Validators, v1::FailureClass};
use holdfast_raft::{Clock, task};
use http::HeaderMap;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};

use super::{
    Bounds, ChangeEvent, Content, FetchFailed, Fetched, Limits, Parts, Question, Source, cause,
};

/// So many times as long as said waits for others whoever is waited for by nobody: a value that is refreshed
/// ahead has the time, and batches are fuller.
const PATIENCE: u32 = 5;

/// Where values come from, many keys at a time.
pub trait BatchSource: fmt::Debug + Send + Sync + 'static {
    /// An answer for each, in their order; an error is one for all of them. `headers` are the
    /// caller's own, such as the trace context. Dropping the future ends the call.
    fn fetch_batch<'a>(
        &'a self,
        wanted: &'a [Wanted],
        headers: &'a HeaderMap,
    ) -> BoxFuture<'a, Result<Vec<Result<Fetched, FetchFailed>>, FetchFailed>>;

    /// As `Source::changes`.
    fn changes(&self) -> Option<BoxStream<'static, Key>> {
        None
    }

    /// As `Source::change_events`.
    fn change_events(&self) -> Option<BoxStream<'static, ChangeEvent>> {
        Some(self.changes()?.map(ChangeEvent::Changed).boxed())
    }
}

/// One key of a batch.
#[derive(Debug, Clone)]
pub struct Wanted {
    pub key: Key,
    /// What the policy's pattern captured of it.
    pub captures: Vec<Bytes>,
    /// Of a value that is there: the answer may be that it is still the same.
    pub known: Option<Validators>,
}

/// A source that is asked for up to so many keys at once.
#[derive(Debug)]
pub struct Batches<S>(Arc<Line<S>>);

#[derive(Debug)]
struct Line<S> {
    source: S,
    bounds: Bounds,
    limits: Limits,
    clock: Clock,
    calls: Arc<Semaphore>,
    waiting: Mutex<Waiting>,
    /// There are enough for a batch, or somebody has less patience.
    is_sooner: Notify,
}

#[derive(Debug, Default)]
struct Waiting {
    line: VecDeque<Seat>,
    /// When the first of them has waited long enough. On the monotonic clock.
    leaves_at: Option<Duration>,
    /// A task sees to it that those who wait leave.
    is_served: bool,
    /// On the monotonic clock.
    next_call_at: Duration,
}

#[derive(Debug)]
struct Seat {
    wanted: Wanted,
    headers: HeaderMap,
    /// When it has waited long enough.
    leaves_at: Duration,
    answer: oneshot::Sender<KeyResult>,
}

/// The result for one key. A failure carries its cause, since it crosses to another task.
type KeyResult = Result<Fetched, (FetchFailed, String)>;

impl Wanted {
    fn of(question: Question<'_>) -> Self {
        let captures = question.captures.iter();
        Self {
            key: question.key.clone(),
            captures: captures.map(|part| Bytes::copy_from_slice(part)).collect(),
            known: question.known.cloned(),
        }
    }
}

impl<S: BatchSource> Batches<S> {
    pub fn new(source: S, bounds: Bounds, parts: Parts<'_>) -> Self {
        Self(Arc::new(Line {
            source,
            bounds,
            limits: parts.limits,
            clock: parts.shared.clock.clone(),
            calls: Arc::new(Semaphore::new(parts.limits.max_concurrent)),
            waiting: Mutex::default(),
            is_sooner: Notify::new(),
        }))
    }
}

impl<S: BatchSource> Source for Batches<S> {
    fn fetch<'a>(&'a self, question: Question<'a>) -> BoxFuture<'a, Result<Fetched, FetchFailed>> {
        let line = &self.0;
        Box::pin(async move {
            let wanted = Wanted::of(question);
            if line.limits.batch.keys == 1 {
                // Its time begins when its turn has come. Never closed.
                let _call = line.calls.acquire().await.ok();
                let answers = line.ask(&[wanted], question.headers).await?;
                return answers.into_iter().next().unwrap_or_else(gone);
            }
            let patience = match question.is_waited_for {
                true => 1,
                false => PATIENCE,
            };
            match line.join(wanted, question.headers.clone(), patience).await {
                Ok(result) => result.map_err(|(failed, cause)| failed.because(cause)),
                Err(_) => gone(),
            }
        })
    }

    fn changes(&self) -> Option<BoxStream<'static, Key>> {
        self.0.source.changes()
    }

    fn change_events(&self) -> Option<BoxStream<'static, ChangeEvent>> {
        self.0.source.change_events()
    }
}

impl<S: BatchSource> Line<S> {
    /// The answer, once a batch has brought it.
    fn join(
        self: &Arc<Self>,
        wanted: Wanted,
        headers: HeaderMap,
        patience: u32,
    ) -> oneshot::Receiver<KeyResult> {
        let (answer, answered) = oneshot::channel();
        let mut waiting = self.waiting.lock();
        let leaves_at = self.clock.monotonic() + self.limits.batch.wait * patience;
        let is_first = waiting.leaves_at.is_none_or(|first| leaves_at < first);
        if is_first {
            waiting.leaves_at = Some(leaves_at);
        }
        waiting.line.push_back(Seat {
            wanted,
            headers,
            leaves_at,
            answer,
        });
        if is_first || waiting.line.len() >= self.limits.batch.keys {
            self.is_sooner.notify_one();
        }
        if !std::mem::replace(&mut waiting.is_served, true) {
            task::spawn(self.clone().serve());
        }
        answered
    }

    /// Sends batches until nobody waits.
    async fn serve(self: Arc<Self>) {
        while self.somebody_waits() {
            self.gather().await;
            let Ok(call) = self.calls.clone().acquire_owned().await else {
                return;
            };
            self.turn().await;
            let batch = self.take();
            if !batch.is_empty() {
                task::spawn(self.clone().call(batch, call));
            }
        }
    }

    /// If not, who comes next is served anew.
    fn somebody_waits(&self) -> bool {
        let mut waiting = self.waiting.lock();
        waiting.is_served = !waiting.line.is_empty();
        waiting.is_served
    }

    /// Until there are enough, or somebody has waited long enough.
    async fn gather(&self) {
        loop {
            let left = {
                let waiting = self.waiting.lock();
                let leaves_at = waiting.leaves_at.unwrap_or_default();
                let left = leaves_at.saturating_sub(self.clock.monotonic());
                if waiting.line.len() >= self.limits.batch.keys || left.is_zero() {
                    return;
                }
                left
            };
            let _ = tokio::time::timeout(left, self.is_sooner.notified()).await;
        }
    }

    /// Waits until the upstream may be called again.
    async fn turn(&self) {
        let Some(rate) = self.limits.rate else { return };
        let now = self.clock.monotonic();
        let turn = {
            let mut waiting = self.waiting.lock();
            let turn = waiting.next_call_at.max(now);
            waiting.next_call_at = turn + rate.interval();
            turn
        };
        tokio::time::sleep(turn - now).await;
    }

    /// The first in the line, without those who left it.
    fn take(&self) -> Vec<Seat> {
        let mut waiting = self.waiting.lock();
        waiting.line.retain(|seat| !seat.answer.is_closed());
        let keys = waiting.line.len().min(self.limits.batch.keys);
        let taken = waiting.line.drain(..keys).collect();
        waiting.leaves_at = waiting.line.iter().map(|seat| seat.leaves_at).min();
        taken
    }

    async fn call(self: Arc<Self>, seats: Vec<Seat>, _call: OwnedSemaphorePermit) {
        let headers = seats.first().map(|seat| seat.headers.clone());
        let headers = headers.unwrap_or_default();
        let (wanted, mut askers): (Vec<_>, Vec<_>) = seats
            .into_iter()
            .map(|seat| (seat.wanted, seat.answer))
            .unzip();
        let (fetched, causes) = tokio::select! {
            captured = cause::capture(self.ask(&wanted, &headers)) => captured,
            () = all_gone(&mut askers) => return,
        };
        let answers = fetched.unwrap_or_else(|failed| vec![Err(failed); askers.len()]);
        for (asker, answer) in askers.into_iter().zip(answers) {
            let _ = asker.send(answer.map_err(|failed| (failed, causes.of(&failed))));
        }
    }

    /// As many answers as keys, each within its bound.
    async fn ask(
        &self,
        wanted: &[Wanted],
        headers: &HeaderMap,
    ) -> Result<Vec<Result<Fetched, FetchFailed>>, FetchFailed> {
        let deadline = self.clock.deadline(self.bounds.fetch_timeout);
        let fetched = deadline
            .limit(self.source.fetch_batch(wanted, headers))
            .await;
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

async fn all_gone<T>(askers: &mut [oneshot::Sender<T>]) {
    for asker in askers {
        asker.closed().await;
    }
}

/// The call ended without an answer: its task is gone.
fn gone() -> Result<Fetched, FetchFailed> {
    Err(FailureClass::Incomplete.into())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::upstream::{Batch, Rate, Said, Shared, Value};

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
            wanted: &'a [Wanted],
            _: &'a HeaderMap,
        ) -> BoxFuture<'a, Result<Vec<Result<Fetched, FetchFailed>>, FetchFailed>> {
            self.calls.fetch_add(1, Ordering::SeqCst);
            self.largest.fetch_max(wanted.len(), Ordering::SeqCst);
            let _counts = Counts(self.ended.clone());
            let answer = |wanted: &Wanted| match wanted.key.starts_with(b"bad/") {
                true => Err(FailureClass::Malformed.into()),
                false => Ok(Fetched {
                    content: Content::Value(Value {
                        body: wanted.key.as_bytes().clone(),
                        content_type: String::new(),
                    }),
                    said: Said::default(),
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
        let parts = Parts {
            name: "u",
            limits,
            secrets: &Arc::default(),
            shared: &Shared::new(Clock::system()),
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
        let question = Question {
            key: &key,
            captures: &[],
            headers: &HeaderMap::new(),
            known: None,
            is_waited_for: !key.starts_with(b"ahead/"),
        };
        let fetched = batches.fetch(question).await?;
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
    }

    #[tokio::test]
    async fn who_comes_alone_waits_for_others_no_longer_than_said() {
        let echo = Arc::new(Echo::default());
        let batches = batches(&echo, of(100, 20));
        let waited = tokio::time::timeout(Duration::from_secs(5), fetch(&batches, "a"));
        assert_eq!(waited.await.unwrap().unwrap(), "a");
        assert_eq!(fetch(&batches, "b").await.unwrap(), "b");
        assert_eq!(echo.calls.load(Ordering::SeqCst), 2);
    }

    #[tokio::test]
    async fn what_nobody_waits_for_waits_longer_for_others_and_goes_with_who_does_not() {
        let echo = Arc::new(Echo::default());
        let batches = batches(&echo, of(100, 400));
        let began = batches.0.clock.monotonic();
        let ahead = fetch(&batches, "ahead/1");
        let late = async {
            // Longer than a reader has patience.
            tokio::time::sleep(Duration::from_millis(600)).await;
            fetch(&batches, "read").await
        };
        let (ahead, read) = tokio::join!(ahead, late);
        assert_eq!(
            (ahead.unwrap(), read.unwrap()),
            ("ahead/1".into(), "read".into())
        );
        assert_eq!(echo.calls.load(Ordering::SeqCst), 1);
        assert!(batches.0.clock.monotonic() - began < Duration::from_millis(1_900));
    }

    #[tokio::test]
    async fn no_batch_is_larger_than_said_and_no_more_run_at_once() {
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
    async fn a_call_that_fails_fails_for_all_and_one_that_is_too_large_for_itself() {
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
    async fn a_call_ends_with_the_last_who_waits_for_it() {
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
        let ended = tokio::time::timeout(Duration::from_secs(5), ended).await;
        ended.expect("the call ends soon");
    }
}
