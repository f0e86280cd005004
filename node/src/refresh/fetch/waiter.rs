//! How those who wait for a fetch learn how it goes, wherever it runs.

use std::sync::OnceLock;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::outcome::FetchOutcome;

/// Tells all who wait for one fetch. Nobody waits for most: who is the first to makes the channel.
#[derive(Default)]
pub(crate) struct Reporter {
    progress: Mutex<Progress>,
    channel: OnceLock<watch::Sender<Progress>>,
}

/// One who waits for a fetch.
pub(crate) struct Waiter {
    /// `None` only while it is dropped.
    progress: Option<watch::Receiver<Progress>>,
    /// How much of it this one knows.
    known: u32,
    /// Runs when this one has left.
    then: Option<Box<dyn FnOnce() + Send + Sync>>,
}

#[derive(Debug, Clone, Default)]
struct Progress {
    /// Counts what was told.
    told: u32,
    is_called: bool,
    outcome: Option<FetchOutcome>,
    /// Nothing more comes.
    has_ended: bool,
}

impl Reporter {
    /// The upstream is being called.
    pub(crate) fn called(&self) {
        self.tell(|progress| {
            progress.told += 1;
            progress.is_called = true;
        });
    }

    /// More than once perhaps, each later outcome better.
    pub(crate) fn report(&self, outcome: FetchOutcome) {
        self.tell(|progress| {
            progress.told += 1;
            progress.outcome = Some(outcome);
        });
    }

    /// Nothing more comes: whoever has no use for what was reported asks anew.
    pub(crate) fn ended(&self) {
        self.tell(|progress| progress.has_ended = true);
    }

    /// `then` runs when this waiter has left.
    pub(crate) fn waiter(&self, then: impl FnOnce() + Send + Sync + 'static) -> Waiter {
        // Under the lock: what is told meanwhile is in the channel from the start, or comes through
        // it.
        let progress = self.progress.lock();
        let channel = self
            .channel
            .get_or_init(|| watch::Sender::new(progress.clone()));
        Waiter {
            progress: Some(channel.subscribe()),
            known: 0,
            then: Some(Box::new(then)),
        }
    }

    pub(crate) fn is_called(&self) -> bool {
        self.progress.lock().is_called
    }

    pub(crate) fn has_waiters(&self) -> bool {
        let channel = self.channel.get();
        channel.is_some_and(|channel| channel.receiver_count() > 0)
    }

    fn tell(&self, change: impl FnOnce(&mut Progress)) {
        let mut progress = self.progress.lock();
        change(&mut progress);
        if let Some(channel) = self.channel.get() {
            channel.send_replace(progress.clone());
        }
    }
}

impl Waiter {
    /// The best outcome reported so far, each once.
    pub(crate) fn reported(&mut self) -> Option<FetchOutcome> {
        let progress = self.progress.as_mut()?.borrow_and_update();
        self.known = progress.told;
        progress.outcome.clone()
    }

    /// Resolves when there is something new; false if there will be nothing.
    pub(crate) async fn another(&mut self) -> bool {
        let Some(progress) = &mut self.progress else {
            return false;
        };
        let known = self.known;
        // Who waits may keep the other side alive, so that its end alone tells nothing.
        let news = progress.wait_for(|progress| progress.told != known || progress.has_ended);
        news.await.is_ok_and(|progress| progress.told != known)
    }

    /// Resolves when nothing more comes.
    pub(crate) async fn ended(&mut self) {
        if let Some(progress) = &mut self.progress {
            let _ = progress.wait_for(|progress| progress.has_ended).await;
        }
    }

    /// Whether the upstream has been called.
    pub(crate) fn is_called(&self) -> bool {
        self.progress
            .as_ref()
            .is_some_and(|progress| progress.borrow().is_called)
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.progress = None;
        if let Some(then) = self.then.take() {
            then();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_was_told_before_the_end_is_heard_and_then_the_end() {
        let reporter = Reporter::default();
        let mut waiter = reporter.waiter(|| {});
        reporter.called();
        assert!(waiter.another().await && waiter.is_called());
        assert_eq!(waiter.reported(), None);
        reporter.report(FetchOutcome::Overloaded);
        reporter.ended();
        assert!(waiter.another().await);
        assert_eq!(waiter.reported(), Some(FetchOutcome::Overloaded));
        assert!(!waiter.another().await);
    }

    #[tokio::test]
    async fn who_comes_late_hears_what_was_told_before() {
        let reporter = Reporter::default();
        reporter.called();
        reporter.report(FetchOutcome::Overloaded);
        assert!(!reporter.has_waiters());
        let mut waiter = reporter.waiter(|| {});
        assert!(reporter.has_waiters() && waiter.is_called());
        assert_eq!(waiter.reported(), Some(FetchOutcome::Overloaded));
        reporter.ended();
        waiter.ended().await;
        drop(waiter);
        assert!(!reporter.has_waiters());
    }
}
