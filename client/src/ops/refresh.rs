//! Refresh: fetches keys from their upstream on demand. It has only the effects of a fetch, so it
//! is safe to retry.

use std::time::Duration;

use holdfast_proto::{
    Token,
    v1::{self, refresh_request},
};

use crate::{
    Client, Error, LastError, Replica,
    ops::builder::{send_when_awaited, setters},
    transport::{retry::CallKind, stub::timed},
    types::answer,
};

/// A request that refetches one or more keys. Created by [`Client::refresh`] and
/// [`Client::refresh_many`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent until it is awaited"]
pub struct Refresh {
    client: Client,
    request: v1::RefreshRequest,
    timeout: Option<Duration>,
}

/// The response to a Refresh.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Refreshed {
    /// The number of keys selected for refresh.
    pub keys: u64,
    /// The number of keys refreshed. Set only with [`Refresh::wait`].
    pub refreshed: u64,
    /// The number of keys whose fetch failed or was not started. Set only with [`Refresh::wait`].
    pub failed: u64,
    /// The last failure.
    pub last_error: Option<LastError>,
    pub replica: Replica,
    pub token: Token,
}

impl Refresh {
    pub(crate) fn new(client: Client, target: refresh_request::Target) -> Self {
        let request = v1::RefreshRequest {
            target: Some(target),
            wait: false,
        };
        Self {
            client,
            request,
            timeout: None,
        }
    }

    /// Waits until the upstream has responded for every key.
    pub fn wait(mut self) -> Self {
        self.request.wait = true;
        self
    }

    setters!(timeout);

    async fn send(self) -> Result<Refreshed, Error> {
        let client = &self.client;
        let deadline = client.deadline(self.timeout);
        let response = client.call(CallKind::Read, deadline, |channel, left| {
            let request = timed(self.request.clone(), left);
            async move { channel.cache().refresh(request).await }
        });
        let response = response.await?;
        let token = answer::token(&response.token, false)?;
        client.see(&token);
        Ok(Refreshed {
            keys: response.keys,
            refreshed: response.refreshed,
            failed: response.failed,
            last_error: response.last_error.map(Into::into),
            replica: answer::replica(response.replica, false)?,
            token,
        })
    }
}

send_when_awaited!(Refresh => Refreshed);
