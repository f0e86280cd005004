//! Runs one step for many shards, a bounded number at a time. Such steps mostly wait for syncs and
//! round trips, which concurrent shards share.

use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};

/// The maximum number of shards that open, close or change at the same time.
pub(crate) const SHARDS_AT_ONCE: usize = 16;

/// Runs all steps, and returns their outputs in the order of completion.
pub(crate) fn concurrently<'a, F, T>(steps: impl IntoIterator<Item = F>) -> BoxFuture<'a, Vec<T>>
where
    F: Future<Output = T> + Send + 'a,
    T: Send + 'a,
{
    Box::pin(run(steps.into_iter().collect(), |_: &T| false))
}

/// Like [`concurrently`], but starts no step after one has failed, and returns the first error. The
/// steps in flight still finish, so that none leaves blocking work behind.
pub(crate) fn try_concurrently<'a, F, T, E>(
    steps: impl IntoIterator<Item = F>,
) -> BoxFuture<'a, Result<Vec<T>, E>>
where
    F: Future<Output = Result<T, E>> + Send + 'a,
    T: Send + 'a,
    E: Send + 'a,
{
    let steps: Vec<F> = steps.into_iter().collect();
    Box::pin(async move {
        let results: Vec<Result<T, E>> = run(steps, Result::is_err).await;
        results.into_iter().collect::<Result<Vec<T>, E>>()
    })
}

async fn run<F, T>(steps: Vec<F>, is_failure: fn(&T) -> bool) -> Vec<T>
where
    F: Future<Output = T>,
{
    let mut waiting = steps.into_iter();
    let mut running: FuturesUnordered<F> = waiting.by_ref().take(SHARDS_AT_ONCE).collect();
    let (mut outputs, mut has_failed) = (Vec::new(), false);
    while let Some(output) = running.next().await {
        has_failed |= is_failure(&output);
        outputs.push(output);
        if !has_failed && let Some(step) = waiting.next() {
            running.push(step);
        }
    }
    outputs
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    use super::*;

    #[tokio::test]
    async fn all_steps_run_and_sixteen_overlap() {
        let running = &AtomicUsize::new(0);
        let steps = (0..100).map(|_| async move {
            let overlapping = running.fetch_add(1, SeqCst) + 1;
            tokio::task::yield_now().await;
            running.fetch_sub(1, SeqCst);
            overlapping
        });
        let overlapping = concurrently(steps).await;
        assert_eq!(overlapping.len(), 100);
        assert_eq!(overlapping.into_iter().max(), Some(SHARDS_AT_ONCE));
    }

    #[tokio::test]
    async fn a_failure_starts_no_step_and_cancels_none() {
        let finished = &AtomicUsize::new(0);
        let steps = (0..100_u32).map(|step| async move {
            if step == 3 {
                return Err(step);
            }
            tokio::task::yield_now().await;
            finished.fetch_add(1, SeqCst);
            Ok(())
        });
        assert_eq!(try_concurrently(steps).await, Err(3));
        assert_eq!(finished.load(SeqCst), SHARDS_AT_ONCE - 1);
    }
}
