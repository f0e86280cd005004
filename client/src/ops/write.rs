//! Request builders for Set, Touch, Delete and Invalidate. All attempts of a request share one
//! request ID.

use std::time::Duration;

use bytes::Bytes;
use holdfast_proto::{
    limits::VALUE_BYTES_MAX,
    v1::{self, delete_request, invalidate_request},
};

use crate::{
    Applied, Client, Done, Error, Stored,
    ops::builder::{send_when_awaited, setters},
    request_id::RequestIdGuard,
    transport::{deadline::Deadline, retry::CallKind},
    types::{answer, times::times},
};

/// A request that replaces a key's value. Created by [`Client::set`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent until it is awaited"]
pub struct Set {
    client: Client,
    request: v1::SetRequest,
    timeout: Option<Duration>,
}

/// A request that resets a key's TTL and stale windows. Created by [`Client::touch`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent until it is awaited"]
pub struct Touch {
    client: Client,
    request: v1::TouchRequest,
    timeout: Option<Duration>,
}

/// A request that deletes one or more keys. Created by [`Client::delete`] and
/// [`Client::delete_many`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent until it is awaited"]
pub struct Delete {
    client: Client,
    target: delete_request::Target,
    timeout: Option<Duration>,
}

/// A request that marks one or more keys as stale. Created by [`Client::invalidate`] and
/// [`Client::invalidate_many`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent until it is awaited"]
pub struct Invalidate {
    client: Client,
    target: invalidate_request::Target,
    timeout: Option<Duration>,
}

times!(Set);
times!(Touch);

impl Set {
    pub(crate) fn new(client: Client, key: Bytes, value: Bytes) -> Self {
        Self {
            client,
            request: v1::SetRequest {
                key,
                value,
                ..Default::default()
            },
            timeout: None,
        }
    }

    setters!(tag, content_type);

    /// Writes only if the key has this version. Replaces `if_absent`.
    pub fn if_version(mut self, version: u64) -> Self {
        self.request.if_version = Some(version);
        self.request.if_absent = false;
        self
    }

    /// Writes only if the key has no servable value. Replaces `if_version`.
    pub fn if_absent(mut self) -> Self {
        self.request.if_absent = true;
        self.request.if_version = None;
        self
    }

    setters!(timeout);

    async fn send(mut self) -> Result<Stored, Error> {
        let client = &self.client;
        client.flights().close(&self.request.key);
        check_value_size(&self.request.value)?;
        let deadline = client.deadline(self.timeout);
        let mutation = client.mutation(deadline).await?;
        self.request.request_id = mutation.as_ref().map(RequestIdGuard::id);
        let key = Some(&self.request.key[..]);
        let response = client.call_leader(kind(mutation.as_ref()), key, deadline, |wire, left| {
            wire.set(self.request.clone(), left)
        });
        let response = response.await?;
        stored(client, response.version, response.replica, &response.token)
    }
}

impl Touch {
    pub(crate) fn new(client: Client, key: Bytes) -> Self {
        Self {
            client,
            request: v1::TouchRequest {
                key,
                ..Default::default()
            },
            timeout: None,
        }
    }

    /// Applies the change only if the key has this version.
    pub fn if_version(mut self, version: u64) -> Self {
        self.request.if_version = Some(version);
        self
    }

    setters!(timeout);

    async fn send(mut self) -> Result<Done, Error> {
        let client = &self.client;
        client.flights().close(&self.request.key);
        let deadline = client.deadline(self.timeout);
        let mutation = client.mutation(deadline).await?;
        self.request.request_id = mutation.as_ref().map(RequestIdGuard::id);
        let key = Some(&self.request.key[..]);
        let response = client.call_leader(kind(mutation.as_ref()), key, deadline, |wire, left| {
            wire.touch(self.request.clone(), left)
        });
        let response = response.await?;
        done(client, response.existed, response.replica, &response.token)
    }
}

impl Delete {
    pub(crate) fn new(client: Client, target: delete_request::Target) -> Self {
        Self {
            client,
            target,
            timeout: None,
        }
    }

    setters!(timeout);

    async fn send(self) -> Result<Done, Error> {
        let client = &self.client;
        match &self.target {
            delete_request::Target::Key(key) => client.flights().close(key),
            delete_request::Target::Prefix(prefix) => client.flights().close_prefix(prefix),
            delete_request::Target::Tag(_) => client.flights().note_tag_change(),
            delete_request::Target::All(_) => client.flights().close_all(),
        }
        let deadline = client.deadline(self.timeout);
        let mutation = client.mutation(deadline).await?;
        let request = v1::DeleteRequest {
            target: Some(self.target),
            request_id: mutation.as_ref().map(RequestIdGuard::id),
        };
        let key = match &request.target {
            Some(delete_request::Target::Key(key)) => Some(&key[..]),
            _ => None,
        };
        let response = client.call_leader(kind(mutation.as_ref()), key, deadline, |wire, left| {
            wire.delete(request.clone(), left)
        });
        let response = response.await?;
        done(client, response.existed, response.replica, &response.token)
    }
}

impl Invalidate {
    pub(crate) fn new(client: Client, target: invalidate_request::Target) -> Self {
        Self {
            client,
            target,
            timeout: None,
        }
    }

    setters!(timeout);

    async fn send(self) -> Result<Done, Error> {
        let client = &self.client;
        match &self.target {
            invalidate_request::Target::Key(key) => client.flights().close(key),
            invalidate_request::Target::Prefix(prefix) => client.flights().close_prefix(prefix),
            invalidate_request::Target::Tag(_) => client.flights().note_tag_change(),
            invalidate_request::Target::All(_) => client.flights().close_all(),
        }
        let deadline = client.deadline(self.timeout);
        let mutation = client.mutation(deadline).await?;
        let request = v1::InvalidateRequest {
            target: Some(self.target),
            request_id: mutation.as_ref().map(RequestIdGuard::id),
        };
        let key = match &request.target {
            Some(invalidate_request::Target::Key(key)) => Some(&key[..]),
            _ => None,
        };
        let response = client.call_leader(kind(mutation.as_ref()), key, deadline, |wire, left| {
            wire.invalidate(request.clone(), left)
        });
        let response = response.await?;
        done(client, response.existed, response.replica, &response.token)
    }
}

send_when_awaited!(Set => Stored);
send_when_awaited!(Touch => Done);
send_when_awaited!(Delete => Done);
send_when_awaited!(Invalidate => Done);

impl Client {
    /// Allocates a request ID if they are enabled. Waiting for one counts against the deadline.
    pub(crate) async fn mutation(
        &self,
        deadline: Deadline,
    ) -> Result<Option<RequestIdGuard<'_>>, Error> {
        if !self.shared.request_ids {
            return Ok(None);
        }
        if let Some(mutation) = self.shared.mutations.begin_now() {
            return Ok(Some(mutation));
        }
        let begun = tokio::time::timeout(deadline.left(), self.shared.mutations.begin()).await;
        begun
            .map(Some)
            .map_err(|_| Error::deadline(deadline.total(), Some(Applied::No)))
    }
}

pub(crate) fn kind(mutation: Option<&RequestIdGuard<'_>>) -> CallKind {
    if mutation.is_some() {
        CallKind::IdempotentWrite
    } else {
        CallKind::Write
    }
}

/// Rejects a value that might not fit in a message. The node's limit is the same or lower.
pub(super) fn check_value_size(value: &[u8]) -> Result<(), Error> {
    let size = value.len();
    if size > VALUE_BYTES_MAX {
        let message = format!("the value has {size} bytes; the limit is {VALUE_BYTES_MAX}");
        return Err(Error::too_large(Some("value"), &message, true));
    }
    Ok(())
}

pub(super) fn stored(
    client: &Client,
    version: u64,
    replica: Option<v1::Replica>,
    token: &[u8],
) -> Result<Stored, Error> {
    let token = answer::token(token, true)?;
    client.see(&token);
    Ok(Stored {
        version,
        stale: false,
        replica: answer::replica(replica, true)?,
        token,
    })
}

pub(super) fn done(
    client: &Client,
    existed: bool,
    replica: Option<v1::Replica>,
    token: &[u8],
) -> Result<Done, Error> {
    let token = answer::token(token, true)?;
    client.see(&token);
    Ok(Done {
        stale: false,
        existed,
        replica: answer::replica(replica, true)?,
        token,
    })
}
