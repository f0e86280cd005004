//! The request builder for AtomicGet.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use holdfast_proto::{Token, limits::BATCH_KEYS_MAX, v1};

use super::explain_unimplemented;
use crate::{
    Answer, Client, Consistency, Error, Replica,
    ops::read::{ReadOptions, encoded},
    transport::stub,
    types::answer,
};

/// A request that reads several keys without observing part of a transaction. Created by
/// [`Client::atomic_get`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent until it is awaited"]
pub struct AtomicGet {
    client: Client,
    keys: Vec<Bytes>,
    options: ReadOptions,
}

/// The response to an AtomicGet.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct AtomicRead {
    /// The stored value or a miss for each key, in request order.
    pub answers: Vec<Answer>,
    pub replica: Replica,
    pub token: Token,
}

impl AtomicGet {
    pub(crate) fn new(client: Client, keys: Vec<Bytes>) -> Self {
        Self {
            client,
            keys,
            options: ReadOptions::default(),
        }
    }

    /// Sets the consistency level. Defaults to [`Consistency::Session`].
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.options.consistency = consistency;
        self
    }

    /// Returns the available data instead of an error if no replica can satisfy a session or
    /// bounded read in time. [`Replica::stale`](crate::Replica::stale) is then true.
    pub fn serve_behind(mut self) -> Self {
        self.options.on_behind = v1::OnBehind::Serve;
        self
    }

    /// Fails if no replica can satisfy the read, even on a node in failover mode, which otherwise
    /// serves session reads as [`serve_behind`](Self::serve_behind) does.
    pub fn fail_behind(mut self) -> Self {
        self.options.on_behind = v1::OnBehind::Error;
        self
    }

    /// Adds a session token for this call only, on top of the client's own.
    pub fn token(mut self, token: Token) -> Self {
        self.options.token = Some(token);
        self
    }

    /// Overrides the client's timeout for this call.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = Some(timeout);
        self
    }

    async fn send(self) -> Result<AtomicRead, Error> {
        let Self {
            client,
            keys,
            options,
        } = self;
        let count = keys.len();
        // Checked here only because the keys might not fit in a message.
        if count > BATCH_KEYS_MAX {
            let message = format!("the read has {count} keys; the limit is {BATCH_KEYS_MAX}");
            return Err(Error::too_large(Some("keys"), &message, false));
        }
        let sent = options.token_for(&client);
        let request = v1::AtomicGetRequest {
            keys,
            consistency: options.consistency.to_wire(),
            token: encoded(sent.as_ref()),
            max_staleness: options.max_staleness(),
            on_behind: options.on_behind(),
        };
        let key = client.shared.routes.common_key(&request.keys);
        let response =
            client.read_unary(key, options.timeout, &request, |wire, request| async move {
                let response = stub::txn(wire.channel()).atomic_get(request).await;
                response.map_err(explain_unimplemented)
            });
        let response = Box::pin(response).await;
        let response = client.reset_session_if_rejected(sent, response)?;
        if response.answers.len() != count {
            return Err(Error::malformed(
                "AtomicGet lacks a result for some keys",
                false,
            ));
        }
        let token = answer::token(&response.token, false)?;
        client.see(&token);
        Ok(AtomicRead {
            answers: response.answers.into_iter().map(Into::into).collect(),
            replica: answer::replica(response.replica, false)?,
            token,
        })
    }
}

impl IntoFuture for AtomicGet {
    type Output = Result<AtomicRead, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;
    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}
