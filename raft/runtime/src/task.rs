//! Task supervision: spawn functions that keep the tracing span, and
//! [`Tasks`], which stops and awaits its tasks and reports their panics.

use std::{
    any::Any,
    io,
    panic::AssertUnwindSafe,
    sync::{Arc, LazyLock},
    time::Duration,
};

use futures::FutureExt;
#[cfg(not(holdfast_sim))]
use tokio::task::spawn_blocking;
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{Instant, Interval, MissedTickBehavior},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{Instrument, Span};

use super::events::Events;
#[cfg(holdfast_sim)]
use super::sim::spawn_blocking;

/// The pause before a background task that panicked is restarted.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// The target of spans that name a background task in logs. They never end, so traces omit them.
pub const DUTY: &str = "duty";

/// A set of tasks with one owner. No task dies silently: a panic is logged and counted. A
/// [`duty`](Self::duty) then restarts, and an [`essential`](Self::essential) task fails the owner.
#[derive(Clone)]
pub struct Tasks {
    events: Arc<dyn Events>,
    stop: CancellationToken,
    tracker: TaskTracker,
    failed: watch::Sender<Option<String>>,
}

impl Tasks {
    pub fn new(events: Arc<dyn Events>) -> Self {
        Self {
            events,
            stop: CancellationToken::new(),
            tracker: TaskTracker::new(),
            failed: watch::Sender::new(None),
        }
    }

    /// Returns a token that is cancelled when the owner stops.
    pub fn stopping(&self) -> &CancellationToken {
        &self.stop
    }

    /// Spawns a background task that runs until the owner stops, and restarts it after a panic.
    pub fn duty<F>(&self, name: &'static str, span: Span, run: impl Fn() -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let events = self.events.clone();
        let work = async move {
            while let Err(panic) = AssertUnwindSafe(run()).catch_unwind().await {
                report(events.as_ref(), name, panic.as_ref());
                tokio::time::sleep(RESTART_PAUSE).await;
            }
        };
        self.until_stopped(work.instrument(span));
    }

    /// Spawns a task that cannot be restarted. If it panics, [`failed`](Self::failed) resolves.
    pub fn essential(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        let (events, failed) = (self.events.clone(), self.failed.clone());
        let work = async move {
            if let Err(panic) = AssertUnwindSafe(work).catch_unwind().await {
                report(events.as_ref(), name, panic.as_ref());
                failed.send_replace(Some(format!("task `{name}` panicked")));
            }
        };
        self.until_stopped(work.in_current_span());
    }

    /// Spawns a task that is awaited but not cancelled. It must end by itself when the owner stops.
    pub fn spawn(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        let work = reporting(self.events.clone(), name, work);
        self.tracker.spawn(work.in_current_span());
    }

    /// Like [`spawn`](Self::spawn), but outside the caller's span.
    pub fn spawn_apart(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        self.tracker
            .spawn(reporting(self.events.clone(), name, work));
    }

    /// Spawns a task that is never awaited. It must end by itself soon after its caller.
    pub fn detach(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        drop(spawn(reporting(self.events.clone(), name, work)));
    }

    /// Resolves with a message when an essential task panics.
    pub async fn failed(&self) -> String {
        let mut failed = self.failed.subscribe();
        let message = failed.wait_for(Option::is_some).await.ok();
        message
            .and_then(|message| message.clone())
            .unwrap_or_default()
    }

    /// Signals the tasks to stop and waits for them.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.ended().await;
    }

    /// Waits for the tasks to end without signalling them.
    pub async fn ended(&self) {
        self.tracker.close();
        self.tracker.wait().await;
    }

    fn until_stopped(&self, work: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.tracker.spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = work => {}
            }
        });
    }
}

async fn reporting(events: Arc<dyn Events>, name: &'static str, work: impl Future<Output = ()>) {
    if let Err(panic) = AssertUnwindSafe(work).catch_unwind().await {
        report(events.as_ref(), name, panic.as_ref());
    }
}

fn report(events: &dyn Events, name: &'static str, panic: &(dyn Any + Send)) {
    let message = panic
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| panic.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("no message");
    tracing::error!(target: "holdfast_raft::runtime::task", task = name, message, "a task panicked");
    events.task_panicked(name);
}

pub fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    tokio::spawn(future.in_current_span())
}

/// Returns the current request's span, or a disabled one in a background task or untraced request.
pub fn request_span() -> Span {
    let span = Span::current();
    match span.metadata() {
        Some(of) if of.target() != DUTY => span,
        _ => Span::none(),
    }
}

/// Runs blocking work off the async threads, inside the caller's span.
#[cfg_attr(
    not(holdfast_sim),
    expect(clippy::disallowed_methods, reason = "the wrapper that keeps the span")
)]
pub fn blocking<F, T>(work: F) -> JoinHandle<T>
where
    F: FnOnce() -> T + Send + 'static,
    T: Send + 'static,
{
    let span = Span::current();
    spawn_blocking(move || span.in_scope(work))
}

/// Runs blocking I/O with [`blocking`] and waits for it. A panic becomes an error.
pub async fn blocking_io<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    blocking(work).await.map_err(io::Error::other)?
}

/// The origin of all intervals in this process. Tasks with the same period, or multiples of it,
/// wake an idle machine together.
static BEGAN: LazyLock<Instant> = LazyLock::new(now);

/// Returns an interval that ticks at once and then at each multiple of `period`. Ticks missed while
/// the process was paused are skipped.
pub fn every(period: Duration) -> Interval {
    let mut every = tokio::time::interval_at(now() - passed(period), period);
    every.set_missed_tick_behavior(MissedTickBehavior::Skip);
    every
}

/// Sleeps until the next tick of [`every`] with the same period, which is at most one period.
pub async fn until_next(period: Duration) {
    tokio::time::sleep(period - passed(period)).await;
}

/// Returns the time elapsed in the current period.
fn passed(period: Duration) -> Duration {
    let since = now().saturating_duration_since(*BEGAN).as_nanos();
    let passed = since.checked_rem(period.as_nanos()).unwrap_or_default();
    Duration::from_nanos(u64::try_from(passed).unwrap_or_default())
}

#[expect(
    clippy::disallowed_methods,
    reason = "when to wake, and nothing that tests move"
)]
fn now() -> Instant {
    Instant::now()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use parking_lot::Mutex;

    use super::*;

    #[derive(Default)]
    struct Panics(Mutex<Vec<&'static str>>);

    impl Events for Panics {
        fn task_panicked(&self, task: &'static str) {
            self.0.lock().push(task);
        }
    }

    #[tokio::test]
    async fn panicking_task_is_counted_and_restarted() {
        let panics = Arc::new(Panics::default());
        let tasks = Tasks::new(panics.clone());
        let (runs, mut begun) = (Arc::new(AtomicU32::new(0)), watch::channel(0));
        let counted = runs.clone();
        tasks.duty("the duty", Span::none(), move || {
            let (run, begun) = (counted.fetch_add(1, Ordering::Relaxed) + 1, begun.0.clone());
            async move {
                begun.send_replace(run);
                assert!(run > 2, "run {run}");
                std::future::pending().await
            }
        });
        begun.1.wait_for(|&run| run == 3).await.expect("it goes on");
        assert_eq!(*panics.0.lock(), ["the duty", "the duty"]);
        tasks.stop().await;
        assert_eq!(runs.load(Ordering::Relaxed), 3);
    }

    #[tokio::test]
    async fn without_an_essential_task_the_owner_has_failed() {
        let panics = Arc::new(Panics::default());
        let tasks = Tasks::new(panics.clone());
        tasks.essential("the heart", async { panic!("it stops") });
        assert!(tasks.failed().await.contains("the heart"));
        assert_eq!(*panics.0.lock(), ["the heart"]);
        tasks.stop().await;
    }

    #[tokio::test]
    async fn panicking_task_does_not_block_stop() {
        let panics = Arc::new(Panics::default());
        let tasks = Tasks::new(panics.clone());
        tasks.spawn("the work", async { panic!("it stops") });
        tasks.stop().await;
        assert_eq!(*panics.0.lock(), ["the work"]);
    }

    #[tokio::test]
    async fn detached_task_panic_is_reported() {
        let panics = Arc::new(Panics::default());
        let tasks = Tasks::new(panics.clone());
        tasks.detach("the answer", async { panic!("it stops") });
        // The second begins when the first is done: one thread runs both.
        let (done, second) = tokio::sync::oneshot::channel::<()>();
        tasks.detach("the next", async move { drop(done) });
        assert!(second.await.is_err());
        assert_eq!(*panics.0.lock(), ["the answer"]);
    }

    #[tokio::test]
    async fn tasks_with_one_period_tick_together() {
        let period = Duration::from_millis(200);
        let mut first = every(period);
        first.tick().await;
        tokio::time::sleep(period / 3).await;
        let mut second = every(period);
        second.tick().await;
        let (first, second) = tokio::join!(first.tick(), second.tick());
        let apart = first.max(second) - first.min(second);
        assert!(apart < period / 20, "{apart:?}");
    }
}
