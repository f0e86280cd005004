//! The connections of one upstream: few, and each for one call at a time.
//!
//! ```text
//! lend ─► an idle one, or a new one ─► Lent ─┬─ keep ─► idle, for a minute after it was opened
//!                                            ├─ close
//!                                            └─ dropped ─► its query is cancelled on the server
//! ```
//! Promises that none is lent that is older than a minute, so that a name that moved is followed; and that
//! the place of a call that was given up is free again only once the server was told. Must never know what
//! is asked.

use std::{
    mem,
    sync::{Arc, Weak},
    time::Duration,
};

use holdfast_raft::Clock;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::AbortHandle,
};
use tokio_postgres::{CancelToken, Client};

use super::{
    connection::Dialer,
    failure::{NoAnswer, Redacted},
};

const AGE_MAX: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Sessions {
    dialer: Arc<Dialer>,
    places: Arc<Semaphore>,
    idle: Mutex<Idle>,
    clock: Clock,
}

#[derive(Debug, Default)]
struct Idle {
    /// The one used last is the last.
    sessions: Vec<Session>,
    /// A task sees to it that they are closed in time.
    is_watched: bool,
}

#[derive(Debug)]
pub(super) struct Session {
    pub(super) client: Client,
    /// The generated SQL of the two queries. It depends on the schema, so it ends with the session.
    pub(super) query_sql: Option<String>,
    pub(super) version_sql: Option<String>,
    /// The task that owns the socket.
    driver: AbortHandle,
    opened_at: Duration,
}

/// A session in use.
pub(super) struct Lent {
    pub(super) session: Session,
    sessions: Arc<Sessions>,
    running: Running,
}

/// What the server may still be doing for us.
struct Running {
    is_over: bool,
    cancel: CancelToken,
    driver: AbortHandle,
    dialer: Arc<Dialer>,
    place: Option<OwnedSemaphorePermit>,
}

impl Sessions {
    pub(super) fn new(dialer: Arc<Dialer>, sessions_max: usize, clock: Clock) -> Self {
        Self {
            dialer,
            places: Arc::new(Semaphore::new(sessions_max)),
            idle: Mutex::default(),
            clock,
        }
    }

    /// Waits until there is a place.
    pub(super) async fn lend(self: &Arc<Self>) -> Result<Lent, NoAnswer> {
        // Never closed.
        let place = self.places.clone().acquire_owned().await.ok();
        let session = match self.take() {
            Some(session) => session,
            None => self.open().await?,
        };
        Ok(Lent {
            running: Running {
                is_over: false,
                cancel: session.client.cancel_token(),
                driver: session.driver.clone(),
                dialer: self.dialer.clone(),
                place,
            },
            sessions: self.clone(),
            session,
        })
    }

    async fn open(&self) -> Result<Session, NoAnswer> {
        let opened_at = self.clock.monotonic();
        let (client, connection) = self.dialer.dial().await?;
        // It ends with its client, and outlives who asked first: it is in no span.
        let driver = tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(error = %Redacted(&error), "a connection ended");
            }
        });
        Ok(Session {
            client,
            query_sql: None,
            version_sql: None,
            driver: driver.abort_handle(),
            opened_at,
        })
    }

    fn take(&self) -> Option<Session> {
        let now = self.clock.monotonic();
        let sessions = &mut self.idle.lock().sessions;
        sessions.retain(|session| session.is_usable(now));
        sessions.pop()
    }

    fn put(self: &Arc<Self>, session: Session) {
        let mut idle = self.idle.lock();
        idle.sessions.push(session);
        if !mem::replace(&mut idle.is_watched, true) {
            tokio::spawn(Self::watch(Arc::downgrade(self)));
        }
    }

    /// An upstream that is asked no more keeps no connection for long.
    async fn watch(sessions: Weak<Self>) {
        loop {
            tokio::time::sleep(AGE_MAX).await;
            let Some(sessions) = sessions.upgrade() else {
                return;
            };
            let now = sessions.clock.monotonic();
            let mut idle = sessions.idle.lock();
            idle.sessions.retain(|session| session.is_usable(now));
            idle.is_watched = !idle.sessions.is_empty();
            if !idle.is_watched {
                return;
            }
        }
    }
}

impl Session {
    fn is_usable(&self, now: Duration) -> bool {
        !self.client.is_closed() && now.saturating_sub(self.opened_at) < AGE_MAX
    }
}

impl Lent {
    /// Its call has ended, and others may use it.
    pub(super) fn keep(mut self) {
        self.running.is_over = true;
        self.sessions.put(self.session);
    }

    /// Its call has ended, and there is no telling how the next one would.
    pub(super) fn close(mut self) {
        self.running.is_over = true;
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if self.is_over {
            return;
        }
        let (cancel, dialer) = (self.cancel.clone(), self.dialer.clone());
        let (place, driver) = (self.place.take(), self.driver.clone());
        tokio::spawn(async move {
            dialer.cancel(cancel).await;
            // The driver would wait for the response, which a saturated pooler or a hung server
            // does not send. Connections would pile up beyond the limit.
            driver.abort();
            drop(place);
        });
    }
}
