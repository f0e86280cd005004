//! The request builder for AtomicGet.

use bytes::Bytes;
use holdfast_proto::{Token, limits::BATCH_KEYS_MAX, v1};

use crate::{
    Answer, Client, Error, Replica,
    ops::{
        builder::{send_when_awaited, setters},
        read::{ReadOptions, encoded},
    },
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

    setters!(consistency, serve_behind, fail_behind, token, read_timeout);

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
                stub::txn(wire.channel()).atomic_get(request).await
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

send_when_awaited!(AtomicGet => AtomicRead);
