//! What the database tells of by itself: the payloads of a NOTIFY channel, which are keys.
//!
//! Promises to listen again whenever the connection is lost, at growing intervals, and that what comes
//! waits with the server while nobody takes it. Must never know what becomes of a key.

use std::{future::poll_fn, pin::pin, sync::Arc, time::Duration};

use futures::{
    Stream,
    future::{Either, select},
    stream,
};
use holdfast_proto::{InvalidKey, Key};
use tokio_postgres::{AsyncMessage, Client};

use super::{
    connection::{Connection, Dialer},
    failure::{NoAnswer, Redacted},
    query::quoted,
};

const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Who listens to one channel.
pub(super) struct Listener {
    upstream: String,
    channel: String,
    dialer: Arc<Dialer>,
    /// The client is held: the connection ends with it.
    listening: Option<(Client, Connection)>,
    /// Before the next connection; none before the first.
    pause: Duration,
    /// Payloads that were no keys.
    ignored: u64,
}

impl Listener {
    pub(super) fn new(upstream: String, channel: String, dialer: Arc<Dialer>) -> Self {
        Self {
            upstream,
            channel,
            dialer,
            listening: None,
            pause: Duration::ZERO,
            ignored: 0,
        }
    }

    /// Without an end.
    pub(super) fn keys(self) -> impl Stream<Item = Key> {
        stream::unfold(self, |mut listener| async move {
            let key = listener.next().await;
            Some((key, listener))
        })
    }

    async fn next(&mut self) -> Key {
        loop {
            let Some((_, connection)) = &mut self.listening else {
                self.listen().await;
                continue;
            };
            match poll_fn(|context| connection.poll_message(context)).await {
                Some(Ok(AsyncMessage::Notification(told))) => {
                    match Key::new(told.payload().to_owned()) {
                        Ok(key) => return key,
                        Err(error) => self.ignore(error),
                    }
                }
                Some(Ok(_)) => {}
                ended => {
                    let error = ended.and_then(Result::err);
                    let error = error.as_ref().map(|error| Redacted(error).to_string());
                    tracing::warn!(upstream = self.upstream, error, "changes are not heard of");
                    self.listening = None;
                }
            }
        }
    }

    async fn listen(&mut self) {
        tokio::time::sleep(self.pause.mul_f64(rand::random_range(0.5..=1.0))).await;
        self.pause = (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        let listening = connect(&self.dialer, &self.channel);
        let listening = tokio::time::timeout(PAUSE_MAX, listening).await;
        match listening.unwrap_or(Err(NoAnswer::ConnectTimeout)) {
            Ok(listening) => {
                tracing::info!(upstream = self.upstream, "changes are heard of");
                self.listening = Some(listening);
                self.pause = PAUSE_MIN;
            }
            Err(error) => {
                tracing::debug!(upstream = self.upstream, %error, "changes are not heard of yet");
            }
        }
    }

    /// Of one that is often wrong a few lines are enough.
    fn ignore(&mut self, error: InvalidKey) {
        self.ignored += 1;
        if self.ignored.is_power_of_two() {
            tracing::warn!(
                upstream = self.upstream,
                channel = self.channel,
                ignored = self.ignored,
                %error,
                "a notification names no key"
            );
        }
    }
}

async fn connect(dialer: &Dialer, channel: &str) -> Result<(Client, Connection), NoAnswer> {
    let (client, mut connection) = dialer.dial().await?;
    let statement = format!("LISTEN {}", quoted(channel));
    {
        let mut listening = pin!(client.batch_execute(&statement));
        loop {
            let message = poll_fn(|context| connection.poll_message(context));
            match select(listening.as_mut(), pin!(message)).await {
                Either::Left((listens, _)) => break listens?,
                Either::Right((Some(Err(error)), _)) => return Err(error.into()),
                Either::Right(_) => {}
            }
        }
    }
    Ok((client, connection))
}
