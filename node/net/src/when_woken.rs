//! Keeps a future that is rarely ready from costing anything when its task runs for another reason.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker, ready},
};

use futures::Stream;
use parking_lot::Mutex;

/// Gives a future a waker of its own, and yields its output once. Each poll of a cancellation token
/// takes locks, which every request would otherwise pay for.
pub fn polled_when_woken<F: Future>(future: F) -> PolledWhenWoken<F> {
    PolledWhenWoken {
        future: Some(Box::pin(future)),
        task: Waker::noop().clone(),
        signal: Arc::new(WakeSignal {
            is_woken: AtomicBool::new(true),
            task: Mutex::new(Waker::noop().clone()),
        }),
    }
}

pub struct PolledWhenWoken<F> {
    future: Option<Pin<Box<F>>>,
    /// A copy of the signal's waker, so that the usual poll writes nothing.
    task: Waker,
    signal: Arc<WakeSignal>,
}

struct WakeSignal {
    is_woken: AtomicBool,
    task: Mutex<Waker>,
}

impl<F: Future> Stream for PolledWhenWoken<F> {
    type Item = F::Output;

    #[inline]
    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<F::Output>> {
        let this = self.get_mut();
        let Some(future) = &mut this.future else {
            return Poll::Ready(None);
        };
        if !this.task.will_wake(cx.waker()) {
            this.task.clone_from(cx.waker());
            this.signal.task.lock().clone_from(cx.waker());
        }
        let is_woken = &this.signal.is_woken;
        if !is_woken.load(Ordering::Acquire) || !is_woken.swap(false, Ordering::AcqRel) {
            return Poll::Pending;
        }
        let waker = Waker::from(this.signal.clone());
        let output = ready!(future.as_mut().poll(&mut Context::from_waker(&waker)));
        this.future = None;
        Poll::Ready(Some(output))
    }
}

impl Wake for WakeSignal {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.lock().wake_by_ref();
    }
}

#[cfg(test)]
mod tests {
    use std::{
        cell::{Cell, RefCell},
        sync::atomic::AtomicUsize,
    };

    use futures::StreamExt as _;

    use super::*;

    #[derive(Default)]
    struct CountingTask(AtomicUsize);

    impl Wake for CountingTask {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn future_is_polled_once_per_wake_and_wakes_the_latest_task() {
        let (polls, own_waker) = (Cell::new(0), RefCell::new(Waker::noop().clone()));
        let mut stream = polled_when_woken(std::future::poll_fn(|cx| {
            own_waker.replace(cx.waker().clone());
            match polls.replace(polls.get() + 1) {
                2 => Poll::Ready("done"),
                _ => Poll::Pending,
            }
        }));
        let tasks = [(); 2].map(|()| Arc::new(CountingTask::default()));
        let wakers = tasks.clone().map(Waker::from);
        let mut poll =
            |task: usize| stream.poll_next_unpin(&mut Context::from_waker(&wakers[task]));
        for (round, task) in tasks.iter().enumerate() {
            assert_eq!([0, 0, round].map(&mut poll), [Poll::Pending; 3]);
            assert_eq!(polls.get(), round + 1);
            own_waker.borrow().wake_by_ref();
            assert_eq!(task.0.load(Ordering::Relaxed), 1);
        }
        assert_eq!([poll(1), poll(1)], [Some("done"), None].map(Poll::Ready));
    }
}
