//! Listens to the NOTIFY channels whose payloads are changed keys or tags.
//!
//! Reconnects with backoff and reports each new subscription, because PostgreSQL does not keep
//! notifications for a disconnected listener. A transaction pooler accepts LISTEN but delivers
//! nothing, so each subscription is tested with a notification on a separate channel.
//!
//! A tag covers the entries of all upstreams, so those with the same channel for tags share a listener.

use std::{future::poll_fn, sync::Arc, time::Duration};

use futures::{Stream, StreamExt as _, stream};
use holdfast_postgres::{ConnectError, ConnectOptions, Connection, drive};
use holdfast_proto::{Key, Scope};
use holdfast_runtime::task;
use parking_lot::Mutex;
use tokio_postgres::{AsyncMessage, Client, Notification};
use tokio_util::task::AbortOnDropHandle;

use super::{
    PostgresSpec,
    connection::Dialer,
    failure::{CallError, Redacted},
    quoted,
    route::Routes,
};
use crate::UpstreamEvent;

const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(5);
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(30);
const PROBE_CHANNEL: &str = "holdfast_listen_probe";
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a listener can receive nothing at present, if so.
type ListenProblem = Arc<Mutex<Option<String>>>;

/// An upstream that has a notification channel.
#[derive(Debug, Clone)]
pub struct Subscriber {
    upstream: String,
    database: ConnectOptions,
    /// The channel whose payloads are keys.
    keys: Option<String>,
    /// The channel whose payloads are tags.
    tags: Option<String>,
    routes: Arc<Routes>,
    problem: ListenProblem,
}

/// One connection, and the upstreams that it serves.
pub(crate) struct Listener {
    /// Never empty. All have the same database, and the same channel for tags.
    subscribers: Vec<Subscriber>,
    /// Their names, for the log.
    upstream: String,
    subscription: Option<Subscription>,
    /// The delay before the next connection attempt; zero for the first.
    pause: Duration,
    /// The number of payloads that were not valid keys or tags.
    ignored: u64,
}

struct Subscription {
    /// Dropping the client closes the connection.
    _client: Client,
    connection: Connection,
    /// Reports a problem unless a notification arrives first and aborts it.
    probe: Option<AbortOnDropHandle<()>>,
}

impl Subscriber {
    /// Returns `None` if the upstream has no channel.
    pub(super) fn new(upstream: &str, spec: &PostgresSpec, routes: &Arc<Routes>) -> Option<Self> {
        spec.listen.as_ref().or(spec.listen_tags.as_ref())?;
        let database = &spec.listen_server.as_ref().unwrap_or(&spec.server).0;
        Some(Self {
            upstream: upstream.to_owned(),
            database: database.clone().pinned_to_primary(),
            keys: spec.listen.clone(),
            tags: spec.listen_tags.clone(),
            routes: routes.clone(),
            problem: ListenProblem::default(),
        })
    }

    /// Returns whether both would be notified of the same tags.
    pub(crate) fn shares_tags_with(&self, other: &Self) -> bool {
        self.tags.is_some()
            && self.tags == other.tags
            && self.database.is_same_database(&other.database)
    }

    pub(super) fn problem(&self) -> Option<String> {
        self.problem.lock().clone()
    }
}

impl Listener {
    pub(crate) fn new(subscribers: Vec<Subscriber>) -> Self {
        let names = Vec::from_iter(subscribers.iter().map(|one| one.upstream.as_str()));
        Self {
            upstream: names.join(", "),
            subscribers,
            subscription: None,
            pause: Duration::ZERO,
            ignored: 0,
        }
    }

    /// Returns an endless stream, which connects when first polled. Each event comes with the index of its
    /// subscriber. A tag goes only to the first.
    pub(crate) fn events(self) -> impl Stream<Item = (usize, UpstreamEvent)> {
        let batches = stream::unfold(self, |mut listener| async move {
            let events = listener.next().await;
            Some((stream::iter(events), listener))
        });
        batches.flatten()
    }

    async fn next(&mut self) -> Vec<(usize, UpstreamEvent)> {
        while let Some(subscription) = &mut self.subscription {
            match poll_fn(|context| subscription.connection.poll_message(context)).await {
                Some(Ok(AsyncMessage::Notification(notification))) => {
                    subscription.probe = None;
                    report(&self.subscribers, None);
                    match self.events_of(&notification) {
                        Ok(events) => return events,
                        Err(error) => self.ignore(notification.channel(), &error),
                    }
                }
                Some(Ok(_)) => {}
                ended => {
                    let error = ended.and_then(Result::err);
                    let error = error.as_ref().map(|error| Redacted(error).to_string());
                    tracing::warn!(
                        upstream = self.upstream,
                        error,
                        "lost the connection for change notifications"
                    );
                    self.subscription = None;
                }
            }
        }
        self.reconnect().await;
        for subscriber in &self.subscribers {
            subscriber.routes.subscribed();
        }
        let indexes = 0..self.subscribers.len();
        indexes
            .map(|index| (index, UpstreamEvent::Subscribed))
            .collect()
    }

    /// Returns no events for the probe's channel, and the reason if the payload is invalid.
    fn events_of(
        &self,
        notification: &Notification,
    ) -> Result<Vec<(usize, UpstreamEvent)>, String> {
        let channel = Some(notification.channel());
        let payload = notification.payload();
        let mut events = Vec::new();
        for (index, subscriber) in self.subscribers.iter().enumerate() {
            if channel == subscriber.keys.as_deref() {
                let key = Key::new(payload.to_owned()).map_err(|error| error.to_string())?;
                events.push((index, UpstreamEvent::Changed(key)));
            } else if channel == subscriber.tags.as_deref() && index == 0 {
                Scope::tag(payload).map_err(|error| error.to_string())?;
                events.push((index, UpstreamEvent::TagChanged(payload.to_owned())));
            }
        }
        Ok(events)
    }

    async fn reconnect(&mut self) {
        // They take turns, so that a wrong password of one does not cut off the others.
        for (attempt, subscriber) in (1_u64..).zip(self.subscribers.iter().cycle()) {
            tokio::time::sleep(self.pause.mul_f64(rand::random_range(0.5..=1.0))).await;
            self.pause = (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
            let dialer = subscriber.routes.listening();
            let subscribing = Box::pin(subscribe(&self.upstream, dialer, &self.subscribers));
            let subscribed = tokio::time::timeout(SUBSCRIBE_TIMEOUT, subscribing).await;
            let subscribed = subscribed.unwrap_or(Err(CallError::Connect(ConnectError::Timeout)));
            let problem = subscribed.as_ref().err().map(ToString::to_string);
            report(&self.subscribers, problem.as_deref());
            match subscribed {
                Ok(subscription) => {
                    tracing::info!(
                        upstream = self.upstream,
                        "listening for change notifications"
                    );
                    self.subscription = Some(subscription);
                    self.pause = PAUSE_MIN;
                    return;
                }
                Err(error) if attempt.is_power_of_two() => {
                    tracing::warn!(upstream = self.upstream, attempt, %error,
                        "cannot listen for change notifications"
                    );
                }
                Err(_) => {}
            }
        }
    }

    /// Counts an invalid payload, and logs only when the count doubles.
    fn ignore(&mut self, channel: &str, error: &str) {
        self.ignored += 1;
        if self.ignored.is_power_of_two() {
            tracing::warn!(upstream = self.upstream,
                channel,
                ignored = self.ignored,
                %error,
                "a change notification contains no key or tag"
            );
        }
    }
}

fn report(subscribers: &[Subscriber], problem: Option<&str>) {
    for subscriber in subscribers {
        *subscriber.problem.lock() = problem.map(str::to_owned);
    }
}

async fn subscribe(
    upstream: &str,
    dialer: &Arc<Dialer>,
    subscribers: &[Subscriber],
) -> Result<Subscription, CallError> {
    let (client, mut connection) = dialer.dial().await?;
    let mut names: Vec<String> = subscribers
        .iter()
        .flat_map(|one| one.keys.iter().chain(&one.tags))
        .map(|name| quoted(name))
        .collect();
    names.push(PROBE_CHANNEL.to_owned());
    let listen = format!("LISTEN {}", names.join("; LISTEN "));
    drive(&mut connection, client.batch_execute(&listen)).await?;
    let probe = task::spawn(probe(
        upstream.to_owned(),
        dialer.clone(),
        subscribers.to_vec(),
    ));
    Ok(Subscription {
        _client: client,
        connection,
        probe: Some(AbortOnDropHandle::new(probe)),
    })
}

/// Sends a test notification. It needs a second connection: a pooler does deliver a notification
/// to the client that sent it.
async fn probe(upstream: String, dialer: Arc<Dialer>, subscribers: Vec<Subscriber>) {
    let notify = async {
        let (client, mut connection) = dialer.dial().await?;
        let notify = format!("NOTIFY {PROBE_CHANNEL}");
        drive(&mut connection, client.batch_execute(&notify)).await?;
        drop(client);
        Ok::<_, CallError>(connection.await?)
    };
    if let Err(error) = notify.await {
        tracing::debug!(upstream, %error,
            "cannot send a test notification"
        );
        return;
    }
    tokio::time::sleep(PROBE_TIMEOUT).await;
    let cause = "a test notification did not arrive, as happens behind a transaction pooler";
    report(&subscribers, Some(cause));
    tracing::warn!(
        upstream,
        "a test notification did not arrive, so changes are noticed only after the ttl: LISTEN does not work \
         through a transaction pooler such as PgBouncer; set `listen_url` to the primary, or use session pooling"
    );
}
