//! Remembers that the cluster is unavailable, so that reads of cached keys do not each wait for it.
//!
//! An outage no longer counts once a write of this client is acknowledged. A session therefore reads
//! its own writes even before the cache has noticed the recovery.

use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard, watch};

#[derive(Default)]
pub(super) struct OutageState {
    current: watch::Sender<Option<Outage>>,
    rechecking: Arc<Mutex<()>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Evidence {
    /// No node responded to two probes in a row.
    FailedProbes,
    /// A read failed, although nodes may still respond to probes.
    FailedRead,
}

#[derive(Clone, Copy)]
struct Outage {
    evidence: Evidence,
    /// The client's acknowledged writes before the call that failed.
    writes: u64,
}

impl OutageState {
    pub(super) fn begin(&self, evidence: Evidence, writes: u64) {
        self.current.send_replace(Some(Outage { evidence, writes }));
    }

    pub(super) fn end(&self) {
        self.current
            .send_if_modified(|outage| outage.take().is_some());
    }

    /// Ends an outage that a probe disproves. A failed read is disproved only by a current replica.
    pub(super) fn probe_succeeded(&self, is_current: bool) {
        self.current.send_if_modified(|current| {
            current
                .take_if(|outage| is_current || outage.evidence == Evidence::FailedProbes)
                .is_some()
        });
    }

    /// Resolves once there is an outage that was noticed after this many acknowledged writes.
    pub(super) async fn noticed(&self, writes: u64) {
        let mut current = self.current.subscribe();
        // This cannot fail, because `self` holds the sender.
        let _ = current
            .wait_for(|outage| outage.is_some_and(|outage| outage.writes >= writes))
            .await;
    }

    /// Returns the permit for a background read, unless one is in flight.
    pub(super) fn recheck_permit(&self) -> Option<OwnedMutexGuard<()>> {
        self.rechecking.clone().try_lock_owned().ok()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn outage_ends_with_a_write_or_a_probe_that_disproves_it() {
        let state = OutageState::default();
        let is_noticed = |writes: u64| state.noticed(writes).now_or_never().is_some();
        assert!(!is_noticed(0));
        state.begin(Evidence::FailedProbes, 3);
        assert!(is_noticed(3) && !is_noticed(4));
        state.probe_succeeded(false);
        assert!(!is_noticed(3));

        state.begin(Evidence::FailedRead, 3);
        state.probe_succeeded(false);
        assert!(is_noticed(3));
        state.probe_succeeded(true);
        assert!(!is_noticed(3));
    }
}
