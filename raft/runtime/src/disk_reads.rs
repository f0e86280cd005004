//! Runs a node's reads of keys from disk on a fixed number of threads.
//!
//! Apply and the log do not pass through here, so they never queue behind a reader. The bound also
//! keeps writes cheap: every store to an `ArcSwap` visits a record for each thread that ever loaded
//! one, and those records are never freed.

use std::{io, sync::Arc};

use tokio::sync::Semaphore;

use super::task::blocking_io;

const THREADS: usize = 8;

/// A share of the runtime's blocking threads. Readers wait for it in the order of their arrival.
pub struct DiskReadPool(Arc<Semaphore>);

impl Default for DiskReadPool {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(THREADS)))
    }
}

impl DiskReadPool {
    /// Waits for a thread and runs `read` on it. A read that is cancelled while it waits never runs.
    pub async fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let thread = self.0.clone().acquire_owned().await;
        let thread = thread.map_err(io::Error::other)?;
        blocking_io(move || {
            // A hung read keeps its thread even after its caller has given up.
            let _thread = thread;
            read()
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn abandoned_reads_keep_their_threads_and_block_no_other_io() {
        let pool = DiskReadPool::default();
        let mut hung = Vec::new();
        for _ in 0..THREADS {
            let (release, wait) = mpsc::sync_channel::<()>(0);
            hung.push(release);
            let read = pool.run(move || Ok(wait.recv().is_ok()));
            assert!(read.now_or_never().is_none());
        }
        assert_eq!(pool.0.available_permits(), 0);
        assert_eq!(blocking_io(|| Ok(1)).await.unwrap(), 1);
        drop(hung);
        assert_eq!(pool.run(|| Ok(2)).await.unwrap(), 2);
    }
}
