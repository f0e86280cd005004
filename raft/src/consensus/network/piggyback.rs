//! Piggybacks the commit index on the next entries. openraft sends each follower an empty append
//! for every commit. Under steady writes that doubles the messages, although the next append
//! carries the same index.
//!
//! Entries are never delayed or dropped, and an empty append is dropped only in favour of a later
//! one. It is held back only during a steady stream of writes, and for at most [`HOLD`], so a
//! follower learns of an isolated write at once. While the shard's entries are proposed in waves, it
//! waits for the next wave instead, for at most [`WAVE_HOLD`].

use std::time::Duration;

use futures::{Stream, StreamExt as _};
use tokio::time::timeout;

use crate::consensus::proposer::waves::RETURN_WAIT_MAX;

/// How long an empty append may wait for the next one, rounded up to the timer's next tick.
const HOLD: Duration = Duration::from_millis(1);
/// Covers the time that a wave waits for the callers of the previous one.
const WAVE_HOLD: Duration = RETURN_WAIT_MAX;
/// How many empty appends in a row must be followed within [`HOLD`] before one is held back. A
/// client that waits to read each write on a follower is delayed at most once in this many writes.
const STEADY: u32 = 16;

struct Piggyback<S: Stream, W> {
    appends: S,
    is_empty: fn(&S::Item) -> bool,
    in_waves: W,
    last_was_empty: bool,
    /// Counts up to [`STEADY`].
    streak: u32,
}

pub(crate) fn piggyback<S: Stream + Unpin>(
    appends: S,
    is_empty: fn(&S::Item) -> bool,
    in_waves: impl Fn() -> bool,
) -> impl Stream<Item = S::Item> {
    let state = Piggyback {
        appends: appends.fuse(),
        is_empty,
        in_waves,
        last_was_empty: false,
        streak: 0,
    };
    futures::stream::unfold(state, |mut state| async {
        Some((state.next().await?, state))
    })
}

impl<S: Stream + Unpin, W: Fn() -> bool> Piggyback<S, W> {
    async fn next(&mut self) -> Option<S::Item> {
        let mut append = if self.last_was_empty
            && let Some(append) = self.next_if_soon().await
        {
            append
        } else {
            self.appends.next().await?
        };
        if (self.is_empty)(&append) {
            if (self.in_waves)() {
                let next = timeout(WAVE_HOLD, self.appends.next()).await;
                append = next.ok().flatten().unwrap_or(append);
            } else if self.streak == STEADY {
                append = self.next_if_soon().await.unwrap_or(append);
            }
        }
        self.last_was_empty = (self.is_empty)(&append);
        Some(append)
    }

    async fn next_if_soon(&mut self) -> Option<S::Item> {
        let next = timeout(HOLD, self.appends.next()).await.ok().flatten();
        self.streak = match next {
            Some(_) => STEADY.min(self.streak + 1),
            None => 0,
        };
        next
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::{FutureExt as _, channel::mpsc};

    use super::*;

    /// Even numbers stand for entries, odd ones for their commits.
    #[tokio::test]
    async fn commits_piggyback_only_in_a_steady_stream() {
        let (leader, appends) = mpsc::unbounded::<u32>();
        let mut sent = pin!(piggyback(appends, |append| append % 2 == 1, || false));
        (0..100).for_each(|append| leader.unbounded_send(append).unwrap());
        for expected in (0..2 * STEADY).chain((2 * STEADY..100).step_by(2)) {
            assert_eq!(sent.next().now_or_never(), Some(Some(expected)));
        }
        let last = timeout(Duration::from_secs(30), sent.next()).await;
        assert_eq!(last, Ok(Some(99)));

        for lone in [100, 101] {
            leader.unbounded_send(lone).unwrap();
            assert_eq!(sent.next().now_or_never(), Some(Some(lone)));
        }
        drop(leader);
        assert_eq!(sent.next().await, None);
    }

    #[tokio::test]
    async fn commit_waits_for_the_next_wave_but_not_forever() {
        let (leader, appends) = mpsc::unbounded::<u32>();
        let mut sent = pin!(piggyback(appends, |append| append % 2 == 1, || true));
        leader.unbounded_send(1).unwrap();
        assert_eq!(sent.next().now_or_never(), None);
        leader.unbounded_send(2).unwrap();
        assert_eq!(sent.next().now_or_never(), Some(Some(2)));

        leader.unbounded_send(3).unwrap();
        let last = timeout(Duration::from_secs(30), sent.next()).await;
        assert_eq!(last, Ok(Some(3)));
    }
}
