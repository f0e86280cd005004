//! The background work of a [`NearCache`](super::NearCache), which prepares it for an outage.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};

use super::{
    instant::now,
    outage::{Evidence, OutageState},
    store::NearStore,
};
use crate::{Client, Consistency, Error};

const INTERVAL_MIN: Duration = Duration::from_millis(100);
const PROBE_TIMEOUT_MIN: Duration = Duration::from_millis(500);
/// The least timeout of the probe that follows a failed one, and decides whether there is an outage.
const CONFIRM_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// A prefix that no key has, so that scanning it cheaply reports the replica's lag.
const NO_KEY: &[u8] = b"\xff\xff\xff\xff";
const RECHECKS_IN_FLIGHT: usize = 32;

pub(super) struct Upkeep {
    /// A session of its own, so that the caller's reads do not wait for what it has seen.
    pub(super) client: Client,
    pub(super) store: Arc<NearStore>,
    pub(super) outage: Arc<OutageState>,
    pub(super) prefix: Bytes,
}

impl Upkeep {
    pub(super) async fn run(self) {
        tokio::join!(self.probe_loop(), self.recheck_loop());
    }

    /// Notices outages, and keeps a stream open to the node that responds.
    async fn probe_loop(&self) {
        let routes = &self.client.shared.routes;
        let mut has_failed = false;
        loop {
            let timeout = if has_failed {
                CONFIRM_TIMEOUT_MIN
            } else {
                PROBE_TIMEOUT_MIN
            };
            let asked_at = now();
            let writes = routes.acknowledged_writes();
            let scan = self.client.scan().prefix([&self.prefix, NO_KEY].concat());
            let scan = scan.limit(1).keys_only().consistency(Consistency::Local);
            let page = scan.timeout(self.interval().max(timeout)).await;
            let failed_before = has_failed;
            has_failed = matches!(
                page,
                Err(Error::Unavailable { .. } | Error::Connect { .. } | Error::Deadline { .. })
            );
            match page {
                Ok(page) => {
                    let lag_max = self.store.options.staleness_max;
                    let is_current = page.replica.lag.is_some_and(|lag| lag <= lag_max);
                    self.outage.probe_succeeded(is_current);
                }
                Err(_) if !has_failed => {}
                Err(_) if failed_before => self.outage.begin(Evidence::FailedProbes, writes),
                Err(_) => continue,
            }
            if let Some((_, connected)) = routes.nearest(&self.prefix) {
                connected.wire.keep_tracking(&self.store, timeout);
            }
            tokio::time::sleep(self.interval().saturating_sub(now().since(asked_at))).await;
        }
    }

    /// Reads each invalidated fallback once more, so that an outage does not bring back a deleted key.
    async fn recheck_loop(&self) {
        loop {
            tokio::time::sleep(self.interval()).await;
            let keys = futures::stream::iter(self.store.take_doubted()).map(Ok);
            // After an error the others stay as they are, because the outage may have begun.
            let _ = keys
                .try_for_each_concurrent(RECHECKS_IN_FLIGHT, |key| self.recheck(key))
                .await;
        }
    }

    async fn recheck(&self, key: Bytes) -> Result<(), Error> {
        let sent_at = now();
        // It starts no fetch and earns no refresh. It is tracked, so that a later delete is reported too.
        let get = self.client.get(&key).only_if_cached();
        let get = get.consistency(Consistency::Local);
        let found = get.fetch(Some(&self.store)).await?;
        self.store.remember(&key, &found, sent_at);
        Ok(())
    }

    fn interval(&self) -> Duration {
        self.store.options.sync_interval().max(INTERVAL_MIN)
    }
}
