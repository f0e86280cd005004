//! The state of one connection, and the reads and writes that its commands make.

use std::{
    collections::VecDeque,
    slice,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::TryStreamExt as _;
use holdfast_proto::{Token, limits::DEADLINE_DEFAULT, reason, v1};
use holdfast_raft::Deadline;

use super::{
    Resp, WRITES_IN_FLIGHT_MAX,
    commands::{ReadReply, WriteCommand},
    reply::{Protocol, Reply},
};
use crate::{
    api::dispatch::{self, FinishedGet, PendingGet, Read, Reader, SMALL_VALUE_BYTES, WriteBatch},
    cache::{Mutation, PendingRead, WriteOrder},
    error::{Code, Error},
    net::Caller,
    request::{Admission, ClientSession, Operation, Permit, RequestInfo, auth::ClientRequest},
    telemetry::{methods::Method, trace::Trace},
};

/// The writes of one batch. Two batches fit into the limit of all connections.
const BATCH_WRITES_MAX: usize = WRITES_IN_FLIGHT_MAX / 2;

/// A read from disk has this long even after its deadline, so that stored keys outlast an outage.
const DISK_TIMEOUT: Duration = Duration::from_millis(100);

static IDS: AtomicU64 = AtomicU64::new(1);

pub(super) struct Session {
    pub(super) resp: Arc<Resp>,
    pub(super) caller: Caller,
    pub(super) protocol: Protocol,
    client: ClientSession,
    pub(super) name: Bytes,
    pub(super) id: u64,
    /// What the connection has read and written.
    token: Token,
    /// The token of the latest read, and its encoding.
    read_token: (Token, Bytes),
    /// The deadline of the running command.
    pub(super) deadline: Deadline,
    /// The running command met a timeout or an outage.
    pub(super) has_stalled: bool,
    /// True between MULTI and EXEC or DISCARD.
    pub(super) in_multi: bool,
    /// The connection closes after the next reply.
    pub(super) is_closing: bool,
    /// The operations that hold buffer space for unsent replies.
    buffered: Vec<Arc<Operation>>,
}

/// The result of a command's writes: how many of their keys existed, or the first error.
pub(super) type WriteResult = Result<usize, Error>;

/// The combined result of the writes of one command.
struct CommandWrites {
    result: WriteResult,
    may_be_applied: bool,
}

impl Session {
    pub(super) fn new(resp: Arc<Resp>, caller: Caller) -> Self {
        Self {
            client: ClientSession::new(Some(caller.clone()), None),
            deadline: resp.clock.deadline(DEADLINE_DEFAULT),
            resp,
            caller,
            protocol: Protocol::Two,
            name: Bytes::new(),
            id: IDS.fetch_add(1, Ordering::Relaxed),
            token: Token::default(),
            read_token: (Token::default(), Bytes::new()),
            has_stalled: false,
            in_multi: false,
            is_closing: false,
            buffered: Vec::new(),
        }
    }

    /// Returns to the state of a new connection.
    pub(super) fn reset(&mut self) {
        self.protocol = Protocol::Two;
        self.client = ClientSession::new(Some(self.caller.clone()), None);
        self.name = Bytes::new();
        self.token = Token::default();
        self.in_multi = false;
    }

    pub(super) fn admission(&mut self) -> Admission {
        self.client.admission(&self.resp.operations).over_redis()
    }

    pub(super) fn is_authenticated(&mut self) -> bool {
        self.admission().is_authenticated()
    }

    /// Switches to the client whose token is `password`. The attempt is charged like a Get.
    pub(super) fn authenticate(&mut self, password: &[u8]) -> Result<(), Error> {
        let authorization = [b"Bearer ", password].concat();
        let mut client = ClientSession::new(Some(self.caller.clone()), Some(&authorization));
        client
            .admission(&self.resp.operations)
            .charge(Method::GET)?;
        self.client = client;
        Ok(())
    }

    /// Releases the buffer space of the replies, which have been sent.
    pub(super) fn release_buffers(&mut self) {
        self.buffered.clear();
    }

    /// Returns whether the latest reply has reserved buffer space.
    pub(super) fn holds_buffers(&self) -> bool {
        let latest = self.buffered.last();
        let permit = latest.and_then(|operation| operation.call().permit());
        permit.is_some_and(Permit::holds_response)
    }

    /// Grows the buffer space of the latest batch to `bytes`, for a reply that includes earlier ones.
    pub(super) async fn reserve_reply(&mut self, bytes: usize) -> Result<(), Error> {
        match self.buffered.last() {
            Some(operation) => operation.reserve_response(bytes).await,
            None => Ok(()),
        }
    }

    /// Makes later reads at least as new as a response's token.
    pub(super) fn saw(&mut self, token: &[u8]) {
        let token = Token::decode(token).ok().flatten().unwrap_or_default();
        self.token.merge(&session_part(&token));
    }

    pub(super) fn with_token(&mut self, mut request: v1::GetRequest) -> v1::GetRequest {
        request.token = self.read_token(Some(slice::from_ref(&request.key)));
        request
    }

    /// Reads one key for a command that does not send its value as it is.
    pub(super) async fn get(&mut self, request: v1::GetRequest) -> Result<v1::Answer, Error> {
        // One command may read thousands of keys without a wait.
        tokio::task::coop::consume_budget().await;
        let (resp, admission) = (self.resp.clone(), self.admission());
        let get = {
            let mut reader = Reader::new(&resp.cache, &admission);
            match reader.get(self.with_token(request), &Trace::Outside)? {
                Read::Ready(answer) => {
                    self.saw(&reader.position().unwrap_or_default().1);
                    return Ok(answer);
                }
                Read::Pending(get) => get,
            }
        };
        let timeout = self.timeout_for(&get);
        let (response, _) = get.run(&resp.cache, admission, timeout).await?;
        self.saw(&response.token);
        Ok(response.answer.unwrap_or_default())
    }

    /// Returns the stored entry, without asking an upstream for it.
    pub(super) async fn look(&mut self, key: &Bytes) -> Result<v1::Answer, Error> {
        let request = v1::GetRequest {
            key: key.clone(),
            only_if_cached: true,
            ..Default::default()
        };
        self.get(request).await
    }

    pub(super) fn timeout_for(&self, get: &PendingGet) -> Option<Duration> {
        let needs_disk = get.read().is_some_and(PendingRead::needs_storage);
        let least = if needs_disk {
            DISK_TIMEOUT
        } else {
            Duration::ZERO
        };
        Some(self.deadline.left().max(least))
    }

    pub(super) fn note_failure(&mut self, error: &Error) {
        self.has_stalled |= matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded);
    }

    /// Completes a pipelined read that had to wait.
    pub(super) async fn finish_get(
        &mut self,
        get: Result<FinishedGet, Error>,
        format: ReadReply,
    ) -> Result<Reply, Error> {
        let (response, operation) = get?.buffer(&self.resp.cache).await?;
        self.saw(&response.token);
        let reply = format(response.answer.unwrap_or_default());
        if matches!(&reply, Reply::Bulk(value) if value.len() > SMALL_VALUE_BYTES) {
            self.buffered.push(operation);
        }
        Ok(reply)
    }

    pub(super) async fn batch_get(
        &mut self,
        keys: &[Bytes],
    ) -> Result<Vec<v1::BatchGetResult>, Error> {
        let request = v1::BatchGetRequest {
            token: self.read_token(Some(keys)),
            keys: keys.to_vec(),
            ..Default::default()
        };
        // This batch must not wait for buffer space that an earlier one of its command holds.
        if self.holds_buffers() {
            self.buffered.pop();
        }
        let operation = self.begin(Method::BATCH_GET, &request)?;
        let response = dispatch::batch_get(&self.resp.cache, &operation, &request).await?;
        self.saw(&response.token);
        self.buffered.push(operation);
        Ok(response.results)
    }

    /// Runs write commands in order, and returns their replies.
    pub(super) async fn run_writes(&mut self, commands: Vec<WriteCommand>) -> Vec<Reply> {
        let formats: Vec<_> = commands.iter().map(|command| command.reply).collect();
        let mutations: Vec<_> = commands
            .into_iter()
            .map(|command| command.mutations)
            .collect();
        let results = self.write_all(mutations).await;
        let replies = results.into_iter().zip(formats);
        replies
            .map(|(result, format)| format(result).unwrap_or_else(Reply::from))
            .collect()
    }

    pub(super) async fn write(&mut self, mutation: Mutation) -> WriteResult {
        let mut results = self.write_all(vec![vec![mutation]]).await;
        results.pop().unwrap_or(Ok(0))
    }

    /// Commits the mutations of several commands in order, in as few batches as they fit into.
    async fn write_all(&mut self, commands: Vec<Vec<Mutation>>) -> Vec<WriteResult> {
        let admission = self.admission();
        let mut queue = VecDeque::with_capacity(commands.iter().map(Vec::len).sum());
        let mut results = Vec::with_capacity(commands.len());
        for (command, mutations) in commands.into_iter().enumerate() {
            let accepted = dispatch::accept_all(&admission, &mutations);
            if accepted.is_ok() {
                queue.extend(mutations.into_iter().map(|mutation| (command, mutation)));
            }
            results.push(CommandWrites {
                result: accepted.map(|()| 0),
                may_be_applied: false,
            });
        }
        while !queue.is_empty() {
            self.commit_batch(&mut queue, &mut results).await;
        }
        results.into_iter().map(CommandWrites::finish).collect()
    }

    /// Commits the first mutations in `queue`, and adds each result to that of its command.
    async fn commit_batch(
        &mut self,
        queue: &mut VecDeque<(usize, Mutation)>,
        results: &mut [CommandWrites],
    ) {
        let (resp, count) = (self.resp.clone(), queue.len().min(BATCH_WRITES_MAX));
        let mut acquire = std::pin::pin!(resp.write_slots.acquire_many(count as u32));
        // Waiting behind batches that commit costs no time. In an outage, the writes go on without
        // slots after their deadline, only to fail at once.
        let _slots = loop {
            let commits = resp.commits.load(Ordering::Relaxed);
            let slots = self.deadline.limit(acquire.as_mut()).await;
            if resp.commits.load(Ordering::Relaxed) == commits {
                break slots;
            }
            self.deadline = resp.clock.deadline(DEADLINE_DEFAULT);
            if slots.is_ok() {
                break slots;
            }
        };
        let (admission, timeout) = (self.admission(), Some(self.deadline.left()));
        let (mut batch, mut sent) = (
            WriteBatch::new(WriteOrder::Sequential),
            Vec::with_capacity(count),
        );
        while sent.len() < count
            && let Some((command, mutation)) =
                queue.pop_front_if(|(_, next)| batch.has_room(next, timeout))
        {
            let key = mutation.key().cloned().unwrap_or_default();
            match batch.push(&admission, mutation, timeout) {
                Ok(()) => sent.push((command, key)),
                Err(error) => results[command].add(Err(error)),
            }
        }
        for ((command, key), result) in sent.into_iter().zip(batch.commit(&resp.cache).await) {
            match &result {
                Ok(written) => self.wrote(&key, &written.token),
                Err(error) => {
                    self.note_failure(error);
                    self.saw_conflict(&key, error);
                }
            }
            results[command].add(result.map(|written| usize::from(written.existed)));
        }
        if !self.has_stalled {
            resp.commits.fetch_add(1, Ordering::Relaxed);
            if !queue.is_empty() {
                self.deadline = resp.clock.deadline(DEADLINE_DEFAULT);
            }
        }
    }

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
        let operation = self.begin(Method::of("/holdfast.v1.CacheService/Inspect"), &request)?;
        let read = self.resp.cache.inspect(request, operation.call());
        operation.run(Box::pin(read)).await
    }

    /// Returns one page of keys, and the cursor for the next.
    pub(super) async fn scan(
        &mut self,
        request: v1::ScanRequest,
    ) -> Result<(Vec<Bytes>, Bytes), Error> {
        let token = self.read_token(None);
        let request = v1::ScanRequest { token, ..request };
        let operation = self.begin(Method::of("/holdfast.v1.CacheService/Scan"), &request)?;
        let page = Box::pin(self.resp.cache.scan(request, operation.call()));
        let mut messages = operation.run_stream(page).await?;
        let (mut keys, mut next) = (Vec::new(), Bytes::new());
        while let Some(message) = messages.try_next().await? {
            keys.extend(message.entries.into_iter().map(|entry| entry.key));
            next = message.next_cursor;
        }
        Ok((keys, next))
    }

    fn begin(
        &mut self,
        method: &'static Method,
        request: &impl ClientRequest,
    ) -> Result<Arc<Operation>, Error> {
        let admission = self.admission();
        admission.accept(method, request)?;
        let mut operation = Operation::start(
            admission,
            method,
            Some(self.deadline.left().max(DISK_TIMEOUT)),
        )?;
        operation.add(RequestInfo::of(method, request), 0)?;
        Ok(Arc::new(operation))
    }

    fn wrote(&mut self, key: &[u8], token: &Token) {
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
            self.wrote(key, &token);
        }
    }

    /// Returns the token for a read of `keys`, or of any key if `None`.
    fn read_token(&mut self, keys: Option<&[Bytes]>) -> Bytes {
        let mut token = self.token.clone();
        match keys {
            Some(keys) => self.resp.acknowledged.cover(keys, &mut token),
            None => self.resp.acknowledged.cover_all(&mut token),
        }
        if token.is_empty() {
            return Bytes::new();
        }
        if token != self.read_token.0 {
            let encoded = token.encode();
            self.read_token = (token, encoded);
        }
        self.read_token.1.clone()
    }
}

impl CommandWrites {
    fn add(&mut self, result: WriteResult) {
        self.may_be_applied |= !result.as_ref().is_err_and(Error::is_not_applied);
        if let Ok(existed) = self.result {
            self.result = result.map(|more| existed + more);
        }
    }

    /// A command that failed in part must not be reported as not applied.
    fn finish(self) -> WriteResult {
        match self.result {
            Err(error) if self.may_be_applied => Err(error.maybe_applied()),
            result => result,
        }
    }
}

/// Returns a token without its watch positions, which RESP never uses.
fn session_part(full: &Token) -> Token {
    let mut token = Token::new(full.epoch());
    for (shard, revision) in full.seen() {
        token.see(shard, revision);
    }
    token
}
