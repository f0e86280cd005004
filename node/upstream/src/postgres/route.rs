//! Chooses the server for each connection.
//!
//! Notifications come from the primary. A standby may not have the notified change yet, and its old
//! row would count as fresh. A miss or an ordinary refresh can follow a notification too, so with
//! notifications all queries go to the primary. While that is unreachable, a standby responds, and
//! its values are stored as stale.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use holdfast_postgres::{ConnectError, ConnectOptions, Connection};
use tokio_postgres::Client;

use super::{InvalidPostgres, PostgresSpec, connection::Dialer, failure::CallError};
use crate::Parts;

/// The servers of one upstream.
#[derive(Debug)]
pub(super) struct Routes {
    /// `url`; with notifications, only its primary.
    main: Arc<Dialer>,
    /// The primary of `listen_url`.
    direct: Option<Arc<Dialer>>,
    /// With notifications, `url` as it is configured. It serves while no primary is reachable.
    fallback: Option<Arc<Dialer>>,
    has_several_hosts: bool,
    has_subscribed: AtomicBool,
}

/// A new connection for queries.
pub(super) struct RoutedConnection {
    pub(super) client: Client,
    pub(super) connection: Connection,
    pub(super) dialer: Arc<Dialer>,
}

impl Routes {
    pub(super) fn new(spec: &PostgresSpec, parts: Parts<'_>) -> Result<Self, InvalidPostgres> {
        let password = spec.password.as_ref();
        let password = password.map(|password| password.fill_password(parts.secrets));
        let password = password.transpose()?;
        let dialer = |options: ConnectOptions| {
            Dialer::new(spec, options, password.as_deref(), parts).map(Arc::new)
        };
        let primary = |options: &ConnectOptions| dialer(options.clone().pinned_to_primary());
        let server = &spec.server.0;
        let configured = dialer(server.clone())?;
        let (main, direct, fallback) = if spec.listen.is_some() || spec.listen_tags.is_some() {
            let direct = spec.listen_server.as_ref().map(|direct| primary(&direct.0));
            (primary(server)?, direct.transpose()?, Some(configured))
        } else {
            (configured, None, None)
        };
        Ok(Self {
            main,
            direct,
            fallback,
            has_several_hosts: server.has_several_hosts(),
            has_subscribed: AtomicBool::new(false),
        })
    }

    /// Returns the dialer of the server to listen to.
    pub(super) fn listening(&self) -> &Arc<Dialer> {
        self.direct.as_ref().unwrap_or(&self.main)
    }

    /// Records that there is a primary that notifies.
    pub(super) fn subscribed(&self) {
        self.has_subscribed.store(true, Ordering::SeqCst);
    }

    /// Returns whether a connection that `dialer` opened may lack a notified change. A single standby
    /// without `listen_url` cannot, because it has never notified anyone.
    pub(super) fn may_lag(&self, dialer: &Arc<Dialer>) -> bool {
        let fallback = self.fallback.as_ref();
        let is_fallback = fallback.is_some_and(|fallback| Arc::ptr_eq(fallback, dialer));
        is_fallback
            && (self.has_several_hosts
                || self.direct.is_some()
                || self.has_subscribed.load(Ordering::SeqCst))
    }

    /// Opens a connection for queries. If every route fails, the error is that of `url`.
    pub(super) async fn connect(&self) -> Result<RoutedConnection, CallError> {
        let error = match open(&self.main).await {
            Ok(opened) => return Ok(opened),
            Err(error) => error,
        };
        let may_have_standby = self.has_several_hosts
            || matches!(error, CallError::Connect(ConnectError::NoMatchingHost));
        if !may_have_standby {
            return Err(error);
        }
        for dialer in [&self.direct, &self.fallback] {
            if let Some(dialer) = dialer
                && let Ok(opened) = open(dialer).await
            {
                return Ok(opened);
            }
        }
        Err(error)
    }
}

async fn open(dialer: &Arc<Dialer>) -> Result<RoutedConnection, CallError> {
    let (client, connection) = dialer.dial().await?;
    Ok(RoutedConnection {
        client,
        connection,
        dialer: dialer.clone(),
    })
}
