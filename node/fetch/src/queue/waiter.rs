//! Delivers the progress of a fetch to its waiters, whether it runs here or on the leader.

use std::{sync::OnceLock, time::Duration};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::outcome::{FetchOutcome, FetchReport, Need};

/// The sending side. Most fetches have no waiter, so the first waiter creates the channel.
#[derive(Default)]
pub struct ProgressReporter {
    progress: Mutex<FetchProgress>,
    channel: OnceLock<watch::Sender<FetchProgress>>,
}

/// The receiving side, one per waiting caller.
pub(crate) struct FetchWaiter {
    progress: watch::Receiver<FetchProgress>,
    /// The number of updates that this waiter has seen.
    seen: u32,
    /// The upstream had been called when this waiter joined.
    missed_call: bool,
    /// The result had been committed when this waiter joined.
    missed_commit: bool,
    /// Declared after `progress`, so that it runs once this waiter no longer counts.
    _on_drop: OnDrop,
}

/// The steps that a request has reached, in any of the flights that it joins.
#[derive(Default)]
pub(crate) struct FetchSignals {
    pub(crate) call_started: CancellationToken,
    /// A linearizable request waits for a slow commit.
    pub(crate) commit_delayed: CancellationToken,
}

struct OnDrop(Option<Box<dyn FnOnce() + Send + Sync>>);

#[derive(Debug, Clone, Default)]
struct FetchProgress {
    /// The number of updates so far.
    updates: u32,
    /// When the upstream was called, on the monotonic clock.
    called_at: Option<Duration>,
    /// The latest call sent validators.
    is_conditional: bool,
    report: Option<FetchReport>,
    /// No more updates follow.
    has_ended: bool,
}

impl ProgressReporter {
    /// Signals that the upstream call has started.
    pub fn set_called(&self, now: Duration) {
        self.publish(|progress| {
            progress.updates += 1;
            progress.called_at = Some(now);
        });
    }

    /// Records whether the call that has just started sends validators.
    pub(crate) fn set_conditional(&self, is_conditional: bool) {
        self.publish(|progress| progress.is_conditional = is_conditional);
    }

    /// Publishes an outcome, which supersedes any earlier one.
    pub(crate) fn report(&self, report: impl Into<FetchReport>) {
        self.publish(|progress| {
            progress.updates += 1;
            progress.report = Some(report.into());
        });
    }

    /// Signals the end of the fetch. Waiters that cannot use its outcome must request another.
    pub(crate) fn ended(&self) {
        self.publish(|progress| progress.has_ended = true);
    }

    /// Creates a waiter. `on_drop` runs when it is dropped.
    pub(crate) fn waiter(&self, on_drop: impl FnOnce() + Send + Sync + 'static) -> FetchWaiter {
        // Hold the lock, so that a concurrent update is either in the initial value or sent later.
        let progress = self.progress.lock();
        let channel = self
            .channel
            .get_or_init(|| watch::Sender::new(progress.clone()));
        let outcome = progress.report.as_ref().map(|report| &report.outcome);
        FetchWaiter {
            progress: channel.subscribe(),
            seen: 0,
            missed_call: progress.called_at.is_some(),
            missed_commit: matches!(outcome, Some(FetchOutcome::Committed { .. })),
            _on_drop: OnDrop(Some(Box::new(on_drop))),
        }
    }

    pub(crate) fn is_called(&self) -> bool {
        self.progress.lock().called_at.is_some()
    }

    pub(crate) fn has_waiters(&self) -> bool {
        let channel = self.channel.get();
        channel.is_some_and(|channel| channel.receiver_count() > 0)
    }

    fn publish(&self, change: impl FnOnce(&mut FetchProgress)) {
        let mut progress = self.progress.lock();
        change(&mut progress);
        if let Some(channel) = self.channel.get() {
            channel.send_replace(progress.clone());
        }
    }
}

impl FetchWaiter {
    /// Returns the latest outcome and marks it as seen.
    pub(crate) fn outcome(&mut self) -> Option<FetchOutcome> {
        self.report().map(|report| report.outcome)
    }

    /// Like [`Self::outcome`], with the times of the response.
    pub(crate) fn report(&mut self) -> Option<FetchReport> {
        let progress = self.progress.borrow_and_update();
        self.seen = progress.updates;
        progress.report.clone()
    }

    /// Waits for an unseen update. Returns false if none will come.
    pub(crate) async fn changed(&mut self) -> bool {
        let (progress, seen) = (&mut self.progress, self.seen);
        // A waiter may keep the sender alive, so it cannot rely on the channel closing.
        let update = progress.wait_for(|progress| progress.updates != seen || progress.has_ended);
        update.await.is_ok_and(|progress| progress.updates != seen)
    }

    /// Waits for the end of the fetch.
    pub(crate) async fn ended(&mut self) {
        let _ = self.progress.wait_for(|progress| progress.has_ended).await;
    }

    /// Returns whether the fetch had come too far for `need` when this waiter joined it. A caller may
    /// already have received a committed result, and then expects its next request to make a new call.
    pub(crate) fn joined_too_late(&self, need: Need) -> bool {
        match need {
            Need::IfDue => false,
            Need::Anew => self.missed_commit,
            Need::Newest => self.missed_call,
        }
    }

    /// Whether the latest call sent validators.
    pub(crate) fn is_conditional(&self) -> bool {
        self.progress.borrow().is_conditional
    }

    /// Whether the upstream has been called.
    pub(crate) fn is_called(&self) -> bool {
        self.progress.borrow().called_at.is_some()
    }

    /// Whether the upstream has responded, and the response may yet be stored.
    pub(crate) fn is_committing(&self) -> bool {
        let progress = self.progress.borrow();
        (progress.report.as_ref()).is_some_and(|report| report.is_committing)
    }

    /// Returns the report for a waiter whose time is up, if the upstream has been called for it.
    pub(crate) fn timeout(&self) -> Option<FetchReport> {
        Some(FetchReport {
            unanswered_since: Some(self.progress.borrow().called_at?),
            ..FetchOutcome::TimedOut.into()
        })
    }
}

impl Drop for OnDrop {
    fn drop(&mut self) {
        if let Some(on_drop) = self.0.take() {
            on_drop();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn waiter_sees_the_outcome_before_the_end() {
        let reporter = ProgressReporter::default();
        let mut waiter = reporter.waiter(|| {});
        reporter.set_called(Duration::ZERO);
        assert!(waiter.changed().await && waiter.is_called());
        assert_eq!(waiter.outcome(), None);
        reporter.report(FetchOutcome::Overloaded);
        reporter.ended();
        assert!(waiter.changed().await);
        assert_eq!(waiter.outcome(), Some(FetchOutcome::Overloaded));
        assert!(!waiter.changed().await);
    }

    #[test]
    fn lateness_depends_on_the_progress_when_joining() {
        let reporter = ProgressReporter::default();
        let queued = reporter.waiter(|| {});
        reporter.set_called(Duration::ZERO);
        let called = reporter.waiter(|| {});
        reporter.report(FetchOutcome::Committed { revision: 7 });
        let committed = reporter.waiter(|| {});
        let lateness = |waiter: &FetchWaiter| {
            [Need::IfDue, Need::Anew, Need::Newest].map(|need| waiter.joined_too_late(need))
        };
        assert_eq!(lateness(&queued), [false, false, false]);
        assert_eq!(lateness(&called), [false, false, true]);
        assert_eq!(lateness(&committed), [false, true, true]);
    }

    #[tokio::test]
    async fn late_waiter_sees_earlier_progress() {
        let reporter = ProgressReporter::default();
        reporter.set_called(Duration::ZERO);
        reporter.report(FetchOutcome::Overloaded);
        assert!(!reporter.has_waiters());
        let mut waiter = reporter.waiter(|| {});
        assert!(reporter.has_waiters() && waiter.is_called());
        assert_eq!(waiter.outcome(), Some(FetchOutcome::Overloaded));
        reporter.ended();
        waiter.ended().await;
        drop(waiter);
        assert!(!reporter.has_waiters());
    }
}
