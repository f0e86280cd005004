//! The bounded connection pool of one upstream. A session serves one call at a time.
//!
//! ```text
//! checkout ─► idle or new ─► PooledSession ─┬─ keep ─► idle, until it is a minute old
//!                                           ├─ close
//!                                           └─ drop ─► its query is cancelled on the server
//! ```
//! The age limit picks up DNS changes. An abandoned call keeps its permit until the cancel request
//! has been sent or has timed out.

use std::{
    mem,
    sync::{Arc, Weak},
    time::Duration,
};

use holdfast_runtime::clock::Clock;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::AbortHandle,
};
use tokio_postgres::{CancelToken, Client};

use super::{
    connection::Dialer,
    failure::{CallError, Redacted},
    query::GeneratedSql,
    route::{RoutedConnection, Routes},
};

const AGE_MAX: Duration = Duration::from_secs(60);
/// The age limit of a session that stands in for the primary, which may have returned.
const FALLBACK_AGE_MAX: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct SessionPool {
    routes: Arc<Routes>,
    permits: Arc<Semaphore>,
    idle: Mutex<IdleSessions>,
    clock: Clock,
}

#[derive(Debug, Default)]
struct IdleSessions {
    /// Ordered from least to most recently used.
    sessions: Vec<Session>,
    /// Whether the task that closes expired sessions is running.
    is_watched: bool,
}

#[derive(Debug)]
pub(super) struct Session {
    pub(super) client: Client,
    /// The generated SQL of the two queries. It depends on the schema, so it ends with the session.
    pub(super) query_sql: Option<GeneratedSql>,
    pub(super) version_sql: Option<GeneratedSql>,
    dialer: Arc<Dialer>,
    /// The task that owns the socket.
    driver: AbortHandle,
    opened_at: Duration,
}

/// A session in use.
pub(super) struct PooledSession {
    pub(super) session: Session,
    sessions: Arc<SessionPool>,
    running: CancelGuard,
}

/// Cancels the running query on drop, unless the call has finished.
struct CancelGuard {
    is_over: bool,
    cancel: CancelToken,
    driver: AbortHandle,
    dialer: Arc<Dialer>,
    permit: Option<OwnedSemaphorePermit>,
}

impl SessionPool {
    pub(super) fn new(routes: Arc<Routes>, sessions_max: usize, clock: Clock) -> Self {
        Self {
            routes,
            permits: Arc::new(Semaphore::new(sessions_max)),
            idle: Mutex::default(),
            clock,
        }
    }

    /// Waits for a permit and returns an idle or new session.
    pub(super) async fn checkout(self: &Arc<Self>) -> Result<PooledSession, CallError> {
        // Never closed.
        let permit = self.permits.clone().acquire_owned().await.ok();
        let session = match self.take() {
            Some(session) => session,
            None => self.open().await?,
        };
        Ok(PooledSession {
            running: CancelGuard {
                is_over: false,
                cancel: session.client.cancel_token(),
                driver: session.driver.clone(),
                dialer: session.dialer.clone(),
                permit,
            },
            sessions: self.clone(),
            session,
        })
    }

    async fn open(&self) -> Result<Session, CallError> {
        let opened_at = self.clock.monotonic();
        let RoutedConnection {
            client,
            connection,
            dialer,
        } = Box::pin(self.routes.connect()).await?;
        // The task ends with its client. It has no span, because it outlives the call that opened it.
        let driver = tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(error = %Redacted(&error),
                    "a connection ended"
                );
            }
        });
        Ok(Session {
            client,
            query_sql: None,
            version_sql: None,
            dialer,
            driver: driver.abort_handle(),
            opened_at,
        })
    }

    fn take(&self) -> Option<Session> {
        let now = self.clock.monotonic();
        let sessions = &mut self.idle.lock().sessions;
        sessions.retain(|session| {
            let is_recent = now.saturating_sub(session.opened_at) < FALLBACK_AGE_MAX;
            session.is_usable(now) && (is_recent || !self.routes.may_lag(&session.dialer))
        });
        sessions.pop()
    }

    fn put(self: &Arc<Self>, session: Session) {
        let mut idle = self.idle.lock();
        idle.sessions.push(session);
        if !mem::replace(&mut idle.is_watched, true) {
            tokio::spawn(Self::watch(Arc::downgrade(self)));
        }
    }

    /// Closes expired sessions, so that an unused upstream holds no connections.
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

impl PooledSession {
    /// Returns whether its server may lack a notified change.
    pub(super) fn may_lag(&self) -> bool {
        self.sessions.routes.may_lag(&self.session.dialer)
    }

    /// Returns the session to the pool after a finished call.
    pub(super) fn keep(mut self) {
        self.running.is_over = true;
        self.sessions.put(self.session);
    }

    /// Closes the session after a finished call that left it in an unknown state.
    pub(super) fn close(mut self) {
        self.running.is_over = true;
    }
}

impl Drop for CancelGuard {
    fn drop(&mut self) {
        if self.is_over {
            return;
        }
        let (cancel, dialer) = (self.cancel.clone(), self.dialer.clone());
        let (permit, driver) = (self.permit.take(), self.driver.clone());
        tokio::spawn(async move {
            dialer.cancel(cancel).await;
            // The driver would wait for the response, which a saturated pooler or a hung server
            // does not send. Connections would pile up beyond the limit.
            driver.abort();
            drop(permit);
        });
    }
}
