//! The idle connections of one upstream, bounded in number. None is reused once it is a minute old,
//! so DNS changes are picked up.
//!
//! `hyper-util`'s pooled client does not fit: it has no maximum age, cannot check a pooled
//! connection's address against a redirect's `AddressPolicy`, and retries only unsent requests.

use std::time::Duration;

use parking_lot::Mutex;

use super::{connection::Connection, origin::Origin, redirect::AddressPolicy};

/// Maximum age at which a connection takes new requests.
const AGE_MAX: Duration = Duration::from_secs(60);
/// Minimum interval between sweeps for closed and expired connections.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Pool {
    idle: Mutex<IdleConnections>,
    idle_max: usize,
}

#[derive(Debug, Default)]
struct IdleConnections {
    /// Ordered from least to most recently used.
    connections: Vec<Connection>,
    swept_at: Duration,
}

impl Pool {
    pub(super) fn with_idle_max(idle_max: usize) -> Self {
        Self {
            idle: Mutex::default(),
            idle_max,
        }
    }

    /// Takes the most recently used connection to `origin` that `is_suitable`. `now` is on the monotonic clock.
    pub(super) async fn take(
        &self,
        origin: &Origin,
        policy: &AddressPolicy,
        is_suitable: impl Fn(&Connection) -> bool,
        now: Duration,
    ) -> Option<Connection> {
        loop {
            let mut connection = self.take_any(origin, policy, &is_suitable, now)?;
            if connection.is_ready().await {
                return Some(connection);
            }
        }
    }

    /// Adds an idle connection, or a handle to a shared HTTP/2 connection.
    pub(super) fn put(&self, mut connection: Connection, now: Duration) {
        connection.idle_since = now;
        let idle = &mut self.idle.lock().connections;
        if connection.is_http2() {
            if let Some(own) = idle
                .iter_mut()
                .find(|own| own.shares_socket_with(&connection))
            {
                own.idle_since = now;
                return;
            }
            let replaces_it = |own: &Connection| {
                own.is_http2()
                    && own.origin == connection.origin
                    && own.is_tunnelled == connection.is_tunnelled
                    && own.has_free_stream()
            };
            if let Some(own) = idle.iter_mut().find(|own| replaces_it(own)) {
                // Writes can use only a connection that has just answered.
                if own.idle_since < connection.dialled_at && is_usable(&connection, now) {
                    *own = connection;
                }
                return;
            }
        }
        if is_usable(&connection, now) && idle.len() < self.idle_max {
            idle.push(connection);
        }
    }

    /// Drops the HTTP/1 connections that have been idle for as long as one that the origin has just closed. They
    /// would fare no better, and each would cost a failing origin another call.
    pub(super) fn drop_older_than(&self, closed: &Connection) {
        self.idle.lock().connections.retain(|own| {
            own.is_http2() || own.origin != closed.origin || own.idle_since > closed.idle_since
        });
    }

    fn take_any(
        &self,
        origin: &Origin,
        policy: &AddressPolicy,
        is_suitable: &impl Fn(&Connection) -> bool,
        now: Duration,
    ) -> Option<Connection> {
        let mut idle = self.idle.lock();
        let IdleConnections {
            connections,
            swept_at,
        } = &mut *idle;
        // Without a sweep, rarely used connections would stay forever.
        if now.saturating_sub(*swept_at) >= SWEEP_INTERVAL {
            *swept_at = now;
            connections.retain(|connection| is_usable(connection, now));
        }
        loop {
            let leads_there = |own: &Connection| {
                let may_be_reached = own.address.is_none_or(|address| policy.permits(address));
                own.origin == *origin && may_be_reached && own.has_free_stream() && is_suitable(own)
            };
            let at = connections.iter().rposition(leads_there)?;
            let shared = connections[at].share();
            let taken = shared.unwrap_or_else(|| connections.remove(at));
            if is_usable(&taken, now) {
                return Some(taken);
            }
            connections.retain(|connection| is_usable(connection, now));
        }
    }
}

fn is_usable(connection: &Connection, now: Duration) -> bool {
    connection.is_alive(now) && now.saturating_sub(connection.dialled_at) < AGE_MAX
}
