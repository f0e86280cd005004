//! Leases, for values that the application computes. Of all callers that find a value missing or
//! due for a refresh, one is granted the lease to compute the next.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use holdfast_proto::v1;
use tokio::time::MissedTickBehavior;

use crate::{
    Client, Done, Error, FetchOnMiss, Found, Loaded, Stored, Value,
    ops::{
        builder::{send_when_awaited, setters},
        read::{ReadOptions, encoded},
        write::{check_value_size, done, kind, stored},
    },
    request_id::RequestIdGuard,
    transport::{retry::CallKind, stub::timed},
    types::times::{duration, times},
};

/// How long the lease of a get-or-load outlives a holder that has stopped renewing it.
const RENEWAL_PERIOD: Duration = Duration::from_secs(5);

/// A request that reads a key and tries to acquire the lease to compute its next value. Created by
/// [`Client::lease`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent until it is awaited"]
pub struct GetLease {
    client: Client,
    key: Bytes,
    options: ReadOptions,
    fetch_on_miss: Option<FetchOnMiss>,
    lasts: Option<Duration>,
    renewal: Option<Duration>,
    accepts_not_found: bool,
}

/// The stored value and the state of the key's lease.
#[derive(Debug)]
pub struct Leased {
    pub found: Found,
    pub maker: Maker,
}

/// Identifies which caller computes a key's next value.
#[derive(Debug)]
#[non_exhaustive]
pub enum Maker {
    /// The stored value does not need a refresh.
    Nobody,
    /// This caller holds the lease.
    Caller(Lease),
    /// Another caller holds the lease for at most `expires_in`. If the result has a `last_error`,
    /// the last attempt failed and no lease is granted for that long.
    Other { expires_in: Duration },
    /// No lease can be granted now. The stored value is still served.
    Unavailable,
}

/// The right to compute a key's next value. Dropping it abandons the lease in the background, so
/// that the next reader can acquire it.
#[derive(Debug)]
#[must_use = "dropping a lease abandons it"]
pub struct Lease {
    client: Client,
    key: Bytes,
    id: u64,
    expires_in: Duration,
    /// Zero if the lease needs no renewal.
    renew_in: Duration,
    is_over: bool,
}

/// A request that stores the value computed under a lease. Created by [`Lease::complete`] and
/// [`Client::complete_lease`].
///
/// The TTL counts from when the lease was granted, and defaults to that of the key's policy.
#[derive(Debug)]
#[must_use = "a request is not sent until it is awaited"]
pub struct CompleteLease {
    client: Client,
    request: v1::CompleteLeaseRequest,
    timeout: Option<Duration>,
    /// Abandoned on drop if the value is not stored.
    lease: Option<Lease>,
}

/// A request that releases a lease to the next reader. Created by [`Lease::abandon`] and
/// [`Client::abandon_lease`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent until it is awaited"]
pub struct AbandonLease {
    client: Client,
    request: v1::AbandonLeaseRequest,
    timeout: Option<Duration>,
}

impl Client {
    /// Reads a key whose values the application computes, and reports whether this caller should
    /// compute the next one. If there is no value, other callers wait for it.
    ///
    /// [`get_or_load`](Self::get_or_load) handles the whole sequence.
    pub fn lease(&self, key: impl AsRef<[u8]>) -> GetLease {
        GetLease {
            client: self.clone(),
            key: Bytes::copy_from_slice(key.as_ref()),
            options: ReadOptions::default(),
            fetch_on_miss: None,
            lasts: None,
            renewal: None,
            accepts_not_found: false,
        }
    }

    /// Like [`Lease::complete`], but takes the lease ID, which may have been acquired elsewhere.
    pub fn complete_lease(
        &self,
        key: impl AsRef<[u8]>,
        id: u64,
        value: impl Into<Value>,
    ) -> CompleteLease {
        CompleteLease {
            client: self.clone(),
            request: v1::CompleteLeaseRequest {
                key: Bytes::copy_from_slice(key.as_ref()),
                lease_id: id,
                value: value.into().into_bytes(),
                ..Default::default()
            },
            timeout: None,
            lease: None,
        }
    }

    /// Like [`Lease::abandon`], but takes the lease ID.
    pub fn abandon_lease(&self, key: impl AsRef<[u8]>, id: u64) -> AbandonLease {
        AbandonLease {
            client: self.clone(),
            request: v1::AbandonLeaseRequest {
                key: Bytes::copy_from_slice(key.as_ref()),
                lease_id: id,
                ..Default::default()
            },
            timeout: None,
        }
    }
}

impl GetLease {
    /// Sets how long the caller has to compute the value. Defaults to 1 minute; the maximum is 5
    /// minutes.
    pub fn lasts(mut self, time: Duration) -> Self {
        self.lasts = Some(time);
        self
    }

    /// Sets whether a miss waits for the value that another caller is computing.
    pub fn fetch_on_miss(mut self, fetch_on_miss: FetchOnMiss) -> Self {
        self.fetch_on_miss = Some(fetch_on_miss);
        self
    }

    setters!(consistency, read_timeout);

    /// Requests a lease that lapses without [`Lease::renew_until_lost`].
    pub(crate) fn for_load(mut self, accepts_not_found: bool) -> Self {
        self.renewal = Some(RENEWAL_PERIOD);
        self.accepts_not_found = accepts_not_found;
        self
    }

    async fn send(self) -> Result<Leased, Error> {
        let (client, options) = (&self.client, &self.options);
        let token = options.token_for(client);
        let deadline = client.deadline(options.timeout);
        // With a request ID, a retry after a lost response is granted the same lease.
        let mutation = client.mutation(deadline).await?;
        let request = v1::GetRequest {
            key: self.key.clone(),
            consistency: options.consistency.to_wire(),
            token: encoded(token.as_ref()),
            fetch_on_miss: FetchOnMiss::to_wire(self.fetch_on_miss),
            lease: true,
            lease_timeout: self.lasts.map(duration),
            lease_renewal: self.renewal.map(duration),
            accept_not_found: self.accepts_not_found,
            request_id: mutation.as_ref().map(RequestIdGuard::id),
            ..Default::default()
        };
        let key = Some(&request.key[..]);
        let response = client.call_leader(kind(mutation.as_ref()), key, deadline, |wire, left| {
            wire.get(request.clone(), None, left)
        });
        let mut response = client.reset_session_if_rejected(token, response.await)?;
        let lease = response.lease.take();
        let found = Found::from_wire(response, deadline.began())?;
        client.see(&found.token);
        let maker = match lease {
            None => Maker::Nobody,
            Some(lease) => Maker::from_wire(lease, client, self.key),
        };
        Ok(Leased { found, maker })
    }
}

impl Maker {
    fn from_wire(lease: v1::Lease, client: &Client, key: Bytes) -> Self {
        let expires_in = Duration::from_millis(lease.expires_in_ms);
        match lease.state() {
            v1::LeaseState::Won => Self::Caller(Lease {
                client: client.clone(),
                key,
                id: lease.id,
                expires_in,
                renew_in: Duration::from_millis(lease.renew_in_ms),
                is_over: false,
            }),
            v1::LeaseState::Held => Self::Other { expires_in },
            v1::LeaseState::Unavailable | v1::LeaseState::Unspecified => Self::Unavailable,
        }
    }
}

impl Lease {
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns the time that remained on the lease when it was granted.
    pub fn expires_in(&self) -> Duration {
        self.expires_in
    }

    /// Stores the value. Fails with [`Error::LeaseLost`] if the lease expired, or the key was written
    /// or deleted in the meantime. After an invalidation, the value is stored as stale.
    pub fn complete(self, value: impl Into<Value>) -> CompleteLease {
        let client = self.client.clone();
        let complete = client.complete_lease(&self.key, self.id, value);
        CompleteLease {
            lease: Some(self),
            ..complete
        }
    }

    /// Releases the lease without a value, so that the next reader can acquire it.
    pub fn abandon(self) -> AbandonLease {
        let abandon = self.client.abandon_lease(&self.key, self.id);
        self.keep();
        abandon
    }

    /// Returns the lease ID without abandoning the lease, so that it can be completed elsewhere.
    pub fn keep(mut self) -> u64 {
        self.is_over = true;
        self.id
    }

    /// Renews the lease until the cluster reports it lost. Never ends if the lease needs no renewal.
    pub(crate) fn renew_until_lost(&self) -> impl Future<Output = ()> + use<> {
        let client = self.client.clone();
        let interval = self.renew_in;
        let request = v1::GetRequest {
            key: self.key.clone(),
            lease: true,
            renew_lease_id: self.id,
            ..Default::default()
        };
        async move {
            if interval.is_zero() {
                return std::future::pending().await;
            }
            let mut ticks = tokio::time::interval(interval);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            ticks.tick().await;
            loop {
                ticks.tick().await;
                let key = Some(&request.key[..]);
                let deadline = client.deadline(Some(interval));
                let renewal =
                    client.call_leader(CallKind::IdempotentWrite, key, deadline, |wire, left| {
                        wire.get(request.clone(), None, left)
                    });
                let lease = renewal.await.ok().and_then(|response| response.lease);
                if lease.is_some_and(|lease| lease.state() == v1::LeaseState::Held) {
                    return;
                }
            }
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if self.is_over {
            return;
        }
        // Without a runtime, the lease is left to expire.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let abandon = self.client.abandon_lease(&self.key, self.id);
            runtime.spawn(async move { drop(abandon.await) });
        }
    }
}

times!(CompleteLease);

impl CompleteLease {
    setters!(tag, content_type, timeout);

    /// Applies what a loader returned beside its value.
    pub(crate) fn with_result(mut self, loaded: Loaded, has_own_ttl: bool) -> Self {
        self.request.no_default_stale_window = has_own_ttl;
        self.request.tags.extend(loaded.tags);
        self.request.tags.sort_unstable();
        self.request.tags.dedup();
        match (loaded.value, loaded.ttl) {
            (_, Some(Duration::ZERO)) => self.expired(),
            (Some(_), Some(ttl)) => self.ttl(ttl),
            (Some(_), None) => self,
            (None, ttl) => {
                let ttl = ttl.map(duration);
                self.request.not_found = Some(v1::LeaseNotFound { ttl });
                self
            }
        }
    }

    /// Removes the old value, and reports why its successor was refused.
    pub(crate) fn unstorable(mut self, reason: &str) -> Self {
        self.request.unstorable_reason = reason.to_owned();
        self.expired()
    }

    /// An expired value removes the old one.
    fn expired(mut self) -> Self {
        self.request.value.clear();
        self.request.content_type.clear();
        self.expires_at(UNIX_EPOCH)
            .stale_while_revalidate(Duration::ZERO)
            .stale_if_error(Duration::ZERO)
    }

    async fn send(self) -> Result<Stored, Error> {
        self.client.flights().close(&self.request.key);
        self.call().await
    }

    /// Sends the request, and leaves the key's flight open.
    pub(crate) async fn call(self) -> Result<Stored, Error> {
        let Self {
            client,
            mut request,
            timeout,
            lease,
        } = self;
        check_value_size(&request.value)?;
        let deadline = client.deadline(timeout);
        let mutation = client.mutation(deadline).await?;
        request.request_id = mutation.as_ref().map(RequestIdGuard::id);
        let key = Some(&request.key[..]);
        let response =
            client.call_leader(kind(mutation.as_ref()), key, deadline, |channel, left| {
                let request = timed(request.clone(), left);
                async move { channel.cache().complete_lease(request).await }
            });
        let response = response.await;
        if let (Ok(_) | Err(Error::LeaseLost { .. }), Some(lease)) = (&response, lease) {
            lease.keep();
        }
        let response = response?;
        Ok(Stored {
            stale: response.stale,
            ..stored(&client, response.version, response.replica, &response.token)?
        })
    }
}

impl AbandonLease {
    /// Reports that computing the value failed. No new lease is granted until the backoff of the
    /// key's policy has passed.
    pub fn failed(mut self) -> Self {
        self.request.failed = true;
        self
    }

    /// Like [`failed`](Self::failed), but with an explicit backoff.
    pub fn retry_after(mut self, wait: Duration) -> Self {
        self.request.retry_after = Some(duration(wait));
        self.failed()
    }

    setters!(timeout);

    /// In the response, `existed` tells whether the caller still held the lease.
    async fn send(self) -> Result<Done, Error> {
        self.call().await.map(|(done, _)| done)
    }

    /// Also returns the backoff of a failure.
    pub(crate) async fn call(mut self) -> Result<(Done, Option<Duration>), Error> {
        let client = &self.client;
        let deadline = client.deadline(self.timeout);
        let mutation = client.mutation(deadline).await?;
        self.request.request_id = mutation.as_ref().map(RequestIdGuard::id);
        let key = Some(&self.request.key[..]);
        let response =
            client.call_leader(kind(mutation.as_ref()), key, deadline, |channel, left| {
                let request = timed(self.request.clone(), left);
                async move { channel.cache().abandon_lease(request).await }
            });
        let response = response.await?;
        let done = Done {
            stale: response.stale,
            ..done(client, response.existed, response.replica, &response.token)?
        };
        Ok((done, response.backoff_ms.map(Duration::from_millis)))
    }
}

send_when_awaited!(GetLease => Leased);
send_when_awaited!(CompleteLease => Stored);
send_when_awaited!(AbandonLease => Done);
