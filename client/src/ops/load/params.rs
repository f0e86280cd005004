//! The key and the options of a call.

use std::time::Duration;

use bytes::Bytes;
use holdfast_proto::limits::LEASE_TIMEOUT_DEFAULT;

use crate::{Client, Error, FetchOnMiss, Leased};

#[derive(Clone)]
pub(super) struct LoadParams {
    pub(super) client: Client,
    pub(super) key: Bytes,
    pub(super) lasts: Duration,
    pub(super) timeout: Option<Duration>,
    pub(super) accepts_not_found: bool,
    pub(super) is_foreground: bool,
}

impl LoadParams {
    pub(super) fn new(client: &Client, key: &[u8], accepts_not_found: bool) -> Self {
        Self {
            client: client.impatient(),
            key: Bytes::copy_from_slice(key),
            lasts: LEASE_TIMEOUT_DEFAULT,
            timeout: None,
            accepts_not_found,
            is_foreground: true,
        }
    }

    pub(super) fn request_timeout(&self) -> Duration {
        self.timeout.unwrap_or(self.client.shared.timeout)
    }

    /// Requests the lease. Returns `None` if the cluster is unavailable.
    pub(super) async fn lease(&self, wait: FetchOnMiss) -> Result<Option<Leased>, Error> {
        let lease = self.client.lease(&self.key).lasts(self.lasts);
        let lease = lease.for_load(self.accepts_not_found).fetch_on_miss(wait);
        let lease = lease.timeout(self.request_timeout()).into_future();
        let outage = &self.client.shared.loads.leases;
        outage.send(lease).await
    }
}
