//! One connection: who asks, and what he has seen.

use std::{
    slice,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use futures::future::join_all;
use holdfast_proto::{Token, reason, v1};

use super::{
    Resp,
    reply::{Protocol, Reply},
};
use crate::{
    error::Error,
    net::Caller,
    request::{Operation, auth::ClientRequest},
    telemetry::methods::Method,
};

const SMALL_BYTES: usize = 4 << 10;

static IDS: AtomicU64 = AtomicU64::new(1);

/// How a write treats the key's current expiry.
#[derive(Debug, Clone, Copy)]
pub(super) enum Expiry {
    Keep,
    Replace,
}

pub(super) struct Session {
    pub(super) resp: Arc<Resp>,
    pub(super) caller: Caller,
    pub(super) protocol: Protocol,
    /// As the header of this name would have it; `None` before AUTH.
    authorization: Option<Vec<u8>>,
    pub(super) name: Bytes,
    pub(super) id: u64,
    /// What it has read and written.
    token: Token,
    /// True between MULTI and EXEC or DISCARD.
    pub(super) in_multi: bool,
    is_over: bool,
    /// Under way until their answers are taken.
    answered: Vec<Arc<Operation>>,
}

impl Session {
    pub(super) fn new(resp: Arc<Resp>, caller: Caller) -> Self {
        Self {
            resp,
            caller,
            protocol: Protocol::Two,
            authorization: None,
            name: Bytes::new(),
            id: IDS.fetch_add(1, Ordering::Relaxed),
            token: Token::default(),
            in_multi: false,
            is_over: false,
            answered: Vec::new(),
        }
    }

    pub(super) fn protocol(&self) -> Protocol {
        self.protocol
    }

    pub(super) fn is_over(&self) -> bool {
        self.is_over
    }

    /// The connection ends with this answer.
    pub(super) fn ends(&mut self) {
        self.is_over = true;
    }

    pub(super) fn answers_are_taken(&mut self) {
        self.answered.clear();
    }

    /// As a connection that has just begun.
    pub(super) fn begins_anew(&mut self) {
        self.protocol = Protocol::Two;
        self.authorization = None;
        self.name = Bytes::new();
        self.token = Token::default();
        self.in_multi = false;
    }

    /// Whether its client is one that may do anything at all.
    pub(super) fn is_somebody(&self) -> bool {
        self.resp
            .operations
            .may_ask(&self.caller, self.authorization.as_deref())
    }

    /// `password` is a token; whoever it belongs to, his name does not matter.
    pub(super) fn authenticate(&mut self, password: &[u8]) -> Result<(), Error> {
        let shown = [b"Bearer ", password].concat();
        self.resp.operations.authenticate(&self.caller, &shown)?;
        self.authorization = Some(shown);
        Ok(())
    }

    fn begin(
        &mut self,
        method: &'static str,
        request: &impl ClientRequest,
    ) -> Result<Arc<Operation>, Error> {
        let operation = self.resp.operations.begin(
            Method::of(method),
            None,
            Some(self.caller.clone()),
            self.authorization.as_deref(),
        )?;
        operation.asks(request)?;
        Ok(operation)
    }

    /// Until the answer is taken. Small ones are bounded by what is sent at once.
    fn holds(&mut self, operation: Arc<Operation>, bytes: usize) {
        if bytes > SMALL_BYTES {
            self.answered.push(operation);
        }
    }

    fn saw(&mut self, token: &[u8]) {
        self.token.merge(&session_part(token));
    }

    fn wrote(&mut self, key: &[u8], token: &[u8]) {
        let token = session_part(token);
        self.token.merge(&token);
        self.resp.acknowledged.record(key, &token);
    }

    /// Makes later reads see the value that defeated a conditional write, as clients expect after
    /// a refused `SET NX`.
    fn saw_conflict(&mut self, key: &[u8], error: &Error) {
        if error.reason() == reason::VERSION_CONFLICT
            && let Some(Ok(version)) = error.metadata(reason::VERSION).map(str::parse)
            && let Some(token) = self.resp.cache.version_token(key, version)
        {
            self.wrote(key, &token.encode());
        }
    }

    /// Returns the token for a read of `keys`, or of any key if `None`.
    fn read_token(&self, keys: Option<&[Bytes]>) -> Bytes {
        let mut token = self.token.clone();
        match keys {
            Some(keys) => self.resp.acknowledged.cover(keys, &mut token),
            None => self.resp.acknowledged.cover_all(&mut token),
        }
        if token.is_empty() {
            Bytes::new()
        } else {
            token.encode()
        }
    }

    pub(super) async fn get(&mut self, request: v1::GetRequest) -> Result<v1::Answer, Error> {
        let token = self.read_token(Some(slice::from_ref(&request.key)));
        let request = v1::GetRequest { token, ..request };
        let operation = self.begin("/holdfast.v1.CacheService/Get", &request)?;
        let resp = self.resp.clone();
        let read = || resp.cache.get(request.clone(), operation.call());
        let response = operation.run_read(read).await?;
        self.saw(&response.token);
        let answer = response.answer.unwrap_or_default();
        self.holds(operation, answer.value.as_ref().map_or(0, Bytes::len));
        Ok(answer)
    }

    /// What is stored, without asking an upstream for it.
    pub(super) async fn look(&mut self, key: &Bytes) -> Result<v1::Answer, Error> {
        let held = self.answered.len();
        let answer = self.get(v1::GetRequest {
            key: key.clone(),
            only_if_cached: true,
            ..Default::default()
        });
        let answer = answer.await;
        // Its value is not sent.
        self.answered.truncate(held);
        answer
    }

    pub(super) async fn batch(
        &mut self,
        keys: Vec<Bytes>,
    ) -> Result<Vec<v1::BatchGetResult>, Error> {
        let request = v1::BatchGetRequest {
            token: self.read_token(Some(&keys)),
            keys,
            ..Default::default()
        };
        let operation = self.begin("/holdfast.v1.CacheService/BatchGet", &request)?;
        let response = crate::api::batch_get(&self.resp.cache, &operation, &request).await?;
        self.saw(&response.token);
        self.holds(operation, usize::MAX);
        Ok(response.results)
    }

    pub(super) async fn set(&mut self, request: v1::SetRequest) -> Result<(), Error> {
        self.set_with(request, Expiry::Replace).await
    }

    pub(super) async fn set_with(
        &mut self,
        request: v1::SetRequest,
        expiry: Expiry,
    ) -> Result<(), Error> {
        let operation = self.begin("/holdfast.v1.CacheService/Set", &request)?;
        operation.request_came(request.value.len())?;
        let (cache, key) = (&self.resp.cache, request.key.clone());
        let write = async {
            match expiry {
                Expiry::Keep => cache.set_keeping_ttl(request, operation.call()).await,
                Expiry::Replace => cache.set(request, operation.call()).await,
            }
        };
        let written = operation.run(Box::pin(write)).await;
        let written = written.inspect_err(|error| self.saw_conflict(&key, error))?;
        self.wrote(&key, &written.response.token);
        Ok(())
    }

    /// All at once, in no order: none of them is another one's key.
    pub(super) async fn set_all(&mut self, requests: Vec<v1::SetRequest>) -> Result<(), Error> {
        let mut writes = Vec::new();
        for request in requests {
            let operation = self.begin("/holdfast.v1.CacheService/Set", &request)?;
            operation.request_came(request.value.len())?;
            let resp = self.resp.clone();
            writes.push(async move {
                let key = request.key.clone();
                let write = resp.cache.set(request, operation.call());
                (key, operation.run(Box::pin(write)).await)
            });
        }
        for (key, written) in join_all(writes).await {
            self.wrote(&key, &written?.response.token);
        }
        Ok(())
    }

    /// Whether there is a value, which has these times now.
    pub(super) async fn touch(&mut self, request: v1::TouchRequest) -> Result<bool, Error> {
        let operation = self.begin("/holdfast.v1.CacheService/Touch", &request)?;
        let resp = self.resp.clone();
        let key = request.key.clone();
        let write = resp.cache.touch(request, operation.call());
        let written = operation.run(Box::pin(write)).await?;
        self.wrote(&key, &written.response.token);
        Ok(written.response.existed)
    }

    /// Whether there was a value.
    pub(super) async fn delete(&mut self, key: &Bytes) -> Result<bool, Error> {
        let request = v1::DeleteRequest {
            target: Some(v1::delete_request::Target::Key(key.clone())),
            ..Default::default()
        };
        let operation = self.begin("/holdfast.v1.CacheService/Delete", &request)?;
        let resp = self.resp.clone();
        let write = resp.cache.delete(request, operation.call());
        let written = operation.run(Box::pin(write)).await?;
        self.wrote(key, &written.response.token);
        Ok(written.response.existed)
    }

    /// Everything known of a key.
    pub(super) async fn inspect(
        &mut self,
        key: &Bytes,
        consistency: v1::Consistency,
    ) -> Result<v1::InspectResponse, Error> {
        let request = v1::InspectRequest {
            key: key.clone(),
            consistency: consistency.into(),
            token: self.read_token(Some(slice::from_ref(key))),
            ..Default::default()
        };
        let operation = self.begin("/holdfast.v1.CacheService/Inspect", &request)?;
        let resp = self.resp.clone();
        let read = resp.cache.inspect(request, operation.call());
        operation.run(Box::pin(read)).await
    }

    pub(super) async fn scan(
        &mut self,
        request: v1::ScanRequest,
    ) -> Result<(Vec<Bytes>, Bytes), Error> {
        use futures::TryStreamExt as _;
        let token = self.read_token(None);
        let request = v1::ScanRequest { token, ..request };
        let operation = self.begin("/holdfast.v1.CacheService/Scan", &request)?;
        let resp = self.resp.clone();
        let page = Box::pin(resp.cache.scan(request, operation.call()));
        let mut messages = operation.run_stream(page).await?;
        let (mut keys, mut next) = (Vec::new(), Bytes::new());
        while let Some(message) = messages.try_next().await? {
            keys.extend(message.entries.into_iter().map(|entry| entry.key));
            next = message.next_cursor;
        }
        Ok((keys, next))
    }
}

/// Decodes a response's token without its watch positions, which RESP never uses.
fn session_part(encoded: &[u8]) -> Token {
    let full = Token::decode(encoded).ok().flatten().unwrap_or_default();
    let mut token = Token::new(full.epoch());
    for (shard, revision) in full.seen() {
        token.see(shard, revision);
    }
    token
}

/// Why a command has no answer.
pub(super) enum Refused {
    Arguments,
    /// As Redis says it.
    Said(&'static str),
    Rules(Error),
}

impl From<Error> for Refused {
    fn from(error: Error) -> Self {
        Self::Rules(error)
    }
}

impl Refused {
    pub(super) const SYNTAX: Self = Self::Said("ERR syntax error");
    pub(super) const NO_INTEGER: Self = Self::Said("ERR value is not an integer or out of range");

    pub(super) fn said(self, name: &[u8]) -> Reply {
        match self {
            Self::Arguments => {
                let name = String::from_utf8_lossy(name).to_lowercase();
                Reply::error(format!(
                    "ERR wrong number of arguments for '{name}' command"
                ))
            }
            Self::Said(text) => Reply::error(text),
            Self::Rules(error) => error.into(),
        }
    }
}
