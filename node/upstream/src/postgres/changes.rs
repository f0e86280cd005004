//! Listens to the NOTIFY channels whose payloads are changed keys or tags.
//!
//! Reconnects with backoff and reports each new subscription, because PostgreSQL does not keep
//! notifications for a disconnected listener. A transaction pooler accepts LISTEN but delivers
//! nothing, so each subscription is tested with a notification on a separate channel.

use std::{future::poll_fn, sync::Arc, time::Duration};

use futures::{Stream, stream};
use holdfast_postgres::{ConnectError, Connection, drive};
use holdfast_proto::{Key, Scope};
use holdfast_runtime::task;
use parking_lot::Mutex;
use tokio_postgres::{AsyncMessage, Client, Notification};
use tokio_util::task::AbortOnDropHandle;

use super::{
    connection::Dialer,
    failure::{CallError, Redacted},
    query::quoted,
    route::Routes,
};
use crate::UpstreamEvent;

const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(5);
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(30);
const PROBE_CHANNEL: &str = "holdfast_listen_probe";
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a listener can receive nothing at present, if so.
pub(super) type ListenProblem = Arc<Mutex<Option<String>>>;

/// The names of an upstream's channels, by what their payloads are.
#[derive(Debug, Clone)]
pub(super) struct Channels {
    pub(super) keys: Option<String>,
    pub(super) tags: Option<String>,
}

/// The listener of one upstream.
pub(super) struct Listener {
    upstream: String,
    channels: Channels,
    routes: Arc<Routes>,
    problem: ListenProblem,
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

impl Channels {
    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.keys.iter().chain(&self.tags)
    }

    /// Returns `None` for the probe's channel, and the reason if the payload is invalid.
    fn event(&self, notification: &Notification) -> Option<Result<UpstreamEvent, String>> {
        let (channel, payload) = (Some(notification.channel()), notification.payload());
        if channel == self.keys.as_deref() {
            let event = Key::new(payload.to_owned()).map(UpstreamEvent::Changed);
            Some(event.map_err(|error| error.to_string()))
        } else if channel == self.tags.as_deref() {
            let event = Scope::tag(payload).map(|_| UpstreamEvent::TagChanged(payload.to_owned()));
            Some(event.map_err(|error| error.to_string()))
        } else {
            None
        }
    }
}

impl Listener {
    pub(super) fn new(
        upstream: String,
        channels: Channels,
        routes: Arc<Routes>,
        problem: ListenProblem,
    ) -> Self {
        Self {
            upstream,
            channels,
            routes,
            problem,
            subscription: None,
            pause: Duration::ZERO,
            ignored: 0,
        }
    }

    /// Returns an endless stream, which connects when first polled.
    pub(super) fn events(self) -> impl Stream<Item = UpstreamEvent> {
        stream::unfold(self, |mut listener| async move {
            let event = listener.next().await;
            Some((event, listener))
        })
    }

    async fn next(&mut self) -> UpstreamEvent {
        while let Some(subscription) = &mut self.subscription {
            match poll_fn(|context| subscription.connection.poll_message(context)).await {
                Some(Ok(AsyncMessage::Notification(notification))) => {
                    subscription.probe = None;
                    *self.problem.lock() = None;
                    match self.channels.event(&notification) {
                        Some(Ok(event)) => return event,
                        Some(Err(error)) => self.ignore(notification.channel(), &error),
                        None => {}
                    }
                }
                Some(Ok(_)) => {}
                ended => {
                    let error = ended.and_then(Result::err);
                    let error = error.as_ref().map(|error| Redacted(error).to_string());
                    tracing::warn!(
                        target: "holdfast_node::upstream::postgres::changes",
                        upstream = self.upstream,
                        error,
                        "lost the connection for change notifications"
                    );
                    self.subscription = None;
                }
            }
        }
        self.reconnect().await;
        self.routes.subscribed();
        UpstreamEvent::Subscribed
    }

    async fn reconnect(&mut self) {
        for attempt in 1_u64.. {
            tokio::time::sleep(self.pause.mul_f64(rand::random_range(0.5..=1.0))).await;
            self.pause = (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
            let subscribing = Box::pin(subscribe(
                &self.upstream,
                self.routes.listening(),
                &self.channels,
                &self.problem,
            ));
            let subscribed = tokio::time::timeout(SUBSCRIBE_TIMEOUT, subscribing).await;
            let subscribed = subscribed.unwrap_or(Err(CallError::Connect(ConnectError::Timeout)));
            *self.problem.lock() = subscribed.as_ref().err().map(ToString::to_string);
            match subscribed {
                Ok(subscription) => {
                    tracing::info!(
                        target: "holdfast_node::upstream::postgres::changes",
                        upstream = self.upstream,
                        "listening for change notifications"
                    );
                    self.subscription = Some(subscription);
                    self.pause = PAUSE_MIN;
                    return;
                }
                Err(error) if attempt.is_power_of_two() => {
                    tracing::warn!(
                        target: "holdfast_node::upstream::postgres::changes",
                        upstream = self.upstream, attempt, %error,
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
            tracing::warn!(
                target: "holdfast_node::upstream::postgres::changes",
                upstream = self.upstream,
                channel,
                ignored = self.ignored,
                %error,
                "a change notification contains no key or tag"
            );
        }
    }
}

async fn subscribe(
    upstream: &str,
    dialer: &Arc<Dialer>,
    channels: &Channels,
    problem: &ListenProblem,
) -> Result<Subscription, CallError> {
    let (client, mut connection) = dialer.dial().await?;
    let mut names: Vec<String> = channels.names().map(|name| quoted(name)).collect();
    names.push(PROBE_CHANNEL.to_owned());
    let listen = format!("LISTEN {}", names.join("; LISTEN "));
    drive(&mut connection, client.batch_execute(&listen)).await?;
    let probe = task::spawn(probe(upstream.to_owned(), dialer.clone(), problem.clone()));
    Ok(Subscription {
        _client: client,
        connection,
        probe: Some(AbortOnDropHandle::new(probe)),
    })
}

/// Sends a test notification. It needs a second connection: a pooler does deliver a notification
/// to the client that sent it.
async fn probe(upstream: String, dialer: Arc<Dialer>, problem: ListenProblem) {
    let notify = async {
        let (client, mut connection) = dialer.dial().await?;
        let notify = format!("NOTIFY {PROBE_CHANNEL}");
        drive(&mut connection, client.batch_execute(&notify)).await?;
        drop(client);
        Ok::<_, CallError>(connection.await?)
    };
    if let Err(error) = notify.await {
        tracing::debug!(
            target: "holdfast_node::upstream::postgres::changes",
            upstream, %error,
            "cannot send a test notification"
        );
        return;
    }
    tokio::time::sleep(PROBE_TIMEOUT).await;
    let cause = "a test notification did not arrive, as happens behind a transaction pooler";
    *problem.lock() = Some(cause.to_owned());
    tracing::warn!(
        target: "holdfast_node::upstream::postgres::changes",
        upstream,
        "a test notification did not arrive, so changes are noticed only after the ttl: LISTEN does not work \
         through a transaction pooler such as PgBouncer; set `listen_url` to the primary, or use session pooling"
    );
}
