//! Requests the lease of a missing key, and polls while another client holds it.

use std::{
    ops::ControlFlow::{self, Break, Continue},
    pin::pin,
    time::Duration,
};

use super::Outcome;
use crate::{
    Applied, Error, FetchOnMiss, Lease, Leased, LoadEntry, Maker,
    ops::load::params::LoadParams,
    transport::deadline::{Deadline, now},
};

/// One holder may crash or be invalidated. When a second one stores nothing either, the next is unlikely to.
const HANDOVERS_MAX: usize = 2;
/// The tolerance for differences between the nodes' estimates of the cluster's time.
const SKEW: Duration = Duration::from_millis(100);
const POLL_MIN: Duration = Duration::from_millis(10);
const POLL_MAX: Duration = Duration::from_millis(500);

/// Continues if this client is to load, with the lease if it got one.
///
/// `cancelled` takes effect only between requests, because a lease that is granted to a cancelled request
/// blocks the key until it lapses.
pub(super) async fn acquire(
    params: &LoadParams,
    deadline: Option<Deadline>,
    cancelled: impl Future<Output = ()>,
) -> ControlFlow<Outcome, Option<Lease>> {
    let mut cancelled = pin!(cancelled);
    let began_at = now();
    let mut expires_by = began_at;
    let mut holders = 0;
    while holders <= HANDOVERS_MAX {
        let polled_at = now();
        let Leased { found, maker } = match params.lease(FetchOnMiss::Async).await {
            Ok(Some(leased)) => leased,
            Ok(None) => break,
            Err(error) => return Break(Outcome::Failed(error)),
        };
        let backoff = found.answer.last_error.clone();
        let expires_in = match (maker, LoadEntry::cached(found.answer), backoff) {
            (Maker::Caller(lease), ..) => return Continue(Some(lease)),
            (_, Some(entry), _) => return Break(Outcome::Cached(entry, found.token)),
            (_, None, Some(backoff)) => return Break(Outcome::Backoff(backoff)),
            (Maker::Other { expires_in }, ..) => expires_in,
            (Maker::Nobody | Maker::Unavailable, ..) => break,
        };
        // Renewals do not move the expiry, so a later one means a new holder.
        if polled_at + expires_in > expires_by {
            holders += 1;
            expires_by = now() + expires_in + SKEW;
        }
        let pause = began_at.elapsed().mul_f64(rand::random_range(0.1..0.25));
        let left = deadline.map_or(Duration::MAX, |deadline| deadline.left());
        if let Some(deadline) = deadline.filter(|_| left.is_zero()) {
            let error = Error::deadline(deadline.total(), Some(Applied::No));
            return Break(Outcome::Failed(error));
        }
        let pause = pause.clamp(POLL_MIN, POLL_MAX).min(left);
        if tokio::time::timeout(pause, &mut cancelled).await.is_ok() {
            return Break(Outcome::StartOver);
        }
    }
    Continue(None)
}
