//! The request builder for Incr.

use std::time::Duration;

use bytes::Bytes;
use holdfast_proto::{Revision, Token, v1};

use crate::{
    Client, Error, Replica,
    ops::{
        builder::{send_when_awaited, setters},
        write::kind,
    },
    request_id::RequestIdGuard,
    transport::stub::{self, timed},
    types::{answer, times::duration},
};

/// A request that adds to a counter, which is a value that holds an `i64` as decimal text. Created
/// by [`Client::incr`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent until it is awaited"]
pub struct Incr {
    client: Client,
    request: v1::IncrRequest,
    timeout: Option<Duration>,
}

/// The response to an Incr. The write is durable on a quorum.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Incremented {
    /// The new value of the counter.
    pub value: i64,
    pub version: Revision,
    pub replica: Replica,
    pub token: Token,
}

impl Incr {
    pub(crate) fn new(client: Client, key: Bytes) -> Self {
        Self {
            client,
            request: v1::IncrRequest {
                key,
                ..Default::default()
            },
            timeout: None,
        }
    }

    /// Sets the amount to add, which may be negative or 0. Defaults to 1.
    pub fn by(mut self, delta: i64) -> Self {
        self.request.delta = Some(delta);
        self
    }

    /// Sets the TTL of a counter that this request creates. An existing counter keeps its expiry.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.request.ttl = Some(duration(ttl));
        self
    }

    setters!(timeout);

    async fn send(mut self) -> Result<Incremented, Error> {
        let client = &self.client;
        client.flights().close(&self.request.key);
        let deadline = client.deadline(self.timeout);
        let mutation = client.mutation(deadline).await?;
        self.request.request_id = mutation.as_ref().map(RequestIdGuard::id);
        let key = Some(&self.request.key[..]);
        let response = client.call_leader(kind(mutation.as_ref()), key, deadline, |wire, left| {
            let request = timed(self.request.clone(), left);
            async move { stub::txn(wire.channel()).incr(request).await }
        });
        let response = Box::pin(response).await?;
        let token = answer::token(&response.token, true)?;
        client.see(&token);
        Ok(Incremented {
            value: response.value,
            version: response.version,
            replica: answer::replica(response.replica, true)?,
            token,
        })
    }
}

send_when_awaited!(Incr => Incremented);
