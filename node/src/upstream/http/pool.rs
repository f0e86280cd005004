//! The connections of one upstream that can be used again.
//!
//! Promises that none is used that is older than a minute, so that a name that moved is followed,
//! and that idle ones are few. Must never dial.

use std::time::Duration;

use parking_lot::Mutex;

use super::{connection::Connection, origin::Origin, redirect::Reach};

/// How long after it was dialled a connection may take another request.
const AGE_MAX: Duration = Duration::from_secs(60);
/// How often all of them are looked at.
const LOOK_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Pool {
    idle: Mutex<Idle>,
    idle_max: usize,
}

#[derive(Debug, Default)]
struct Idle {
    /// The one used last is the last.
    connections: Vec<Connection>,
    looked_at: Duration,
}

impl Pool {
    pub(super) fn keeping(idle_max: usize) -> Self {
        Self {
            idle: Mutex::default(),
            idle_max,
        }
    }

    /// The latest that leads there, if there is one. `now` is on the monotonic clock.
    pub(super) async fn take(
        &self,
        origin: &Origin,
        reach: &Reach,
        now: Duration,
    ) -> Option<Connection> {
        loop {
            let mut connection = self.take_any(origin, reach, now)?;
            if connection.is_ready().await {
                return Some(connection);
            }
        }
    }

    /// One that is used no more, or that others may use too.
    pub(super) fn put(&self, connection: Connection, now: Duration) {
        let idle = &mut self.idle.lock().connections;
        let is_known = connection.is_http2()
            && idle
                .iter()
                .any(|own| own.is_http2() && own.origin == connection.origin);
        if !is_known && is_usable(&connection, now) && idle.len() < self.idle_max {
            idle.push(connection);
        }
    }

    fn take_any(&self, origin: &Origin, reach: &Reach, now: Duration) -> Option<Connection> {
        let mut idle = self.idle.lock();
        let Idle {
            connections,
            looked_at,
        } = &mut *idle;
        // Those that are seldom taken would stay for ever.
        if now.saturating_sub(*looked_at) >= LOOK_EVERY {
            *looked_at = now;
            connections.retain(|connection| is_usable(connection, now));
        }
        loop {
            let leads_there = |own: &Connection| {
                let may_be_reached = own.address.is_none_or(|address| reach.permits(address));
                own.origin == *origin && may_be_reached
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
    !connection.is_closed() && now.saturating_sub(connection.dialled_at) < AGE_MAX
}
