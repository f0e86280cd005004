//! Joins admission to the read and write paths, for every protocol. A front end translates its
//! requests, passes them to a [`Reader`] or a [`WriteBatch`], and translates the results.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_error::{Code, Error};
use holdfast_proto::{
    Token,
    limits::{DEADLINE_DEFAULT, ENTRY_COMMANDS_MAX},
    reason, redis_hash,
    v1::{self, batch_get_result},
};
use holdfast_request::{
    Admission, Answered, Delivery, Operation, Recorder, ReplySpace, RequestInfo,
};
use holdfast_telemetry::{methods::Method, trace::Trace};
use prost::Message as _;

use crate::{
    facade::Cache,
    read::{
        Lookup, PendingRead, ReadBatch, atomic::AtomicLookup, lease::assign_lease_id,
        provenance::Provenance, remote::RemoteGet, storage::PreloadedKeys,
    },
    write::{Mutation, WriteOrder, WriteResult},
};

/// A larger value must reserve space in the response buffers.
pub const SMALL_VALUE_BYTES: usize = 4 << 10;
/// The same for all values of a BatchGet together.
pub const SMALL_BATCH_BYTES: usize = 16 << 10;
/// The size of a write batch. A larger write is a batch of its own.
const WRITE_BATCH_BYTES: usize = 256 << 10;

/// Serves the Gets of one admission. A hit needs no future, timer or permit.
pub struct Reader<'a> {
    cache: &'a Cache,
    admission: &'a Admission,
    batch: ReadBatch,
    recorder: Recorder<'a>,
    has_answers: bool,
}

pub enum Read {
    /// The Get is answered and recorded. [`Reader::position`] covers it.
    Ready(v1::Answer),
    Pending(Box<PendingGet>),
}

/// A Get that has been charged and validated, and has to wait.
pub struct PendingGet {
    request: v1::GetRequest,
    next: Continuation,
}

enum Continuation {
    Read(PendingRead),
    /// The response is complete, and only needs buffer space.
    Buffer(Box<v1::GetResponse>),
}

/// A Get whose read has ended, and whose response has no buffer space yet.
pub struct FinishedGet {
    request: v1::GetRequest,
    operation: Arc<Operation>,
    progress: GetProgress,
    is_remote: bool,
}

#[expect(clippy::large_enum_variant, reason = "nearly every Get has been read")]
enum GetProgress {
    Read(Result<(v1::GetResponse, Provenance), Error>),
    /// A holder is asked again, in the turn of the response.
    Unread(RemoteGet),
}

pub enum BatchRead {
    /// Every key has an answer, and the BatchGet is recorded.
    Ready(Vec<v1::BatchGetResult>),
    Pending(Box<PendingBatchGet>),
}

/// An atomic BatchGet that has been charged and looked up, and needs an operation to finish.
pub struct PendingBatchGet {
    request: v1::BatchGetRequest,
    batch: ReadBatch,
    lookup: AtomicLookup,
}

/// Accepted writes that are committed together, under one deadline.
pub struct WriteBatch {
    order: WriteOrder,
    operation: Option<Operation>,
    mutations: Vec<Mutation>,
    bytes: usize,
    /// The shortest and the longest timeout of the writes.
    timeouts: (Duration, Duration),
}

impl<'a> Reader<'a> {
    pub fn new(cache: &'a Cache, admission: &'a Admission) -> Self {
        Self::with_batch(cache, admission, cache.reads().brief_batch())
    }

    /// Returns a reader for a front end that keeps the session itself, and sends no tokens.
    pub fn for_session(cache: &'a Cache, admission: &'a Admission) -> Self {
        Self::with_batch(cache, admission, cache.reads().session_batch())
    }

    fn with_batch(cache: &'a Cache, admission: &'a Admission, batch: ReadBatch) -> Self {
        Self {
            cache,
            admission,
            batch,
            recorder: admission.recorder(),
            has_answers: false,
        }
    }

    /// Returns a reader for [`Self::get_confirmed`], after a ReadIndex round.
    pub fn after_read_index(cache: &'a Cache, admission: &'a Admission) -> Self {
        let mut reader = Self::new(cache, admission);
        reader.recorder.waited("read_index", admission.elapsed());
        reader
    }

    /// Admits a Get and looks it up in memory. An error is already recorded.
    #[inline]
    pub fn get(&mut self, request: v1::GetRequest, trace: &Trace) -> Result<Read, Error> {
        trace.enter(|| self.admission.accept(Method::GET, &request))?;
        self.get_accepted(request, trace)
    }

    /// Like [`Self::get`], for a request that the front end has charged and authorized.
    #[inline]
    pub(crate) fn get_accepted(
        &mut self,
        mut request: v1::GetRequest,
        trace: &Trace,
    ) -> Result<Read, Error> {
        assign_lease_id(&mut request);
        let lookup = trace.enter(|| self.cache.reads().lookup_get(&mut self.batch, &request));
        self.finish(request, lookup, trace, |_| false)
    }

    /// Like [`Self::get`], but a large value is ready too if it fits into `space`.
    #[inline]
    pub fn get_into(
        &mut self,
        mut request: v1::GetRequest,
        trace: &Trace,
        space: &mut ReplySpace,
        timeout: Option<Duration>,
    ) -> Result<Read, Error> {
        let admission = self.admission;
        trace.enter(|| admission.accept(Method::GET, &request))?;
        assign_lease_id(&mut request);
        let lookup = trace.enter(|| self.cache.reads().lookup_get(&mut self.batch, &request));
        self.finish(request, lookup, trace, |bytes| {
            space.try_add(admission, bytes, timeout)
        })
    }

    /// Returns the entries that the next lookups use instead of the disk.
    pub fn preloaded(&mut self) -> &mut PreloadedKeys {
        &mut self.batch.preloaded
    }

    /// Continues a Get that waited for a ReadIndex round.
    pub fn get_confirmed(&mut self, get: PendingGet, trace: &Trace) -> Result<Read, Error> {
        let Continuation::Read(read) = get.next else {
            return Ok(Read::Pending(Box::new(get)));
        };
        let reads = self.cache.reads();
        let lookup = trace.enter(|| reads.lookup_confirmed(&mut self.batch, read, &get.request));
        self.finish(get.request, lookup, trace, |_| false)
    }

    /// Admits an atomic BatchGet and looks it up in memory, for a reader made by [`Self::for_session`].
    /// Call [`Self::extend_session`] after each one that is ready. An error is already recorded.
    pub fn atomic_batch_get(&mut self, request: v1::BatchGetRequest) -> Result<BatchRead, Error> {
        let (atomic, admission) = (self.cache.atomic(), self.admission);
        admission.accept(Method::BATCH_GET, &request)?;
        let info = || RequestInfo::of(Method::BATCH_GET, &request);
        let is_ready = |lookup: &AtomicLookup| {
            let bytes = atomic.complete_bytes(lookup, &request.keys);
            bytes.is_some_and(|bytes| bytes <= SMALL_BATCH_BYTES)
        };
        match atomic.lookup(&mut self.batch, &request, admission.principal()) {
            Ok(lookup) if is_ready(&lookup) => {
                let results = lookup.into_results();
                self.has_answers = true;
                self.recorder.count_lookups(&results);
                self.recorder
                    .record(Method::BATCH_GET, Code::Ok, "", None, info);
                Ok(BatchRead::Ready(results))
            }
            Ok(lookup) => Ok(BatchRead::Pending(Box::new(PendingBatchGet {
                request,
                batch: self.take_batch(),
                lookup,
            }))),
            Err(error) => {
                // Keys that are left pending must not reach the next read.
                drop(self.take_batch());
                self.recorder
                    .record(Method::BATCH_GET, error.code(), "", None, info);
                Err(error)
            }
        }
    }

    /// Returns the replica and the session token for all ready answers, if there are any.
    pub fn position(&self) -> Option<(v1::Replica, Bytes)> {
        let position = self
            .has_answers
            .then(|| self.cache.reads().batch_position(&self.batch));
        position?.ok()
    }

    /// Makes `session` require what the ready answers reflect.
    pub fn extend_session(&self, session: &mut Token) {
        if self.has_answers {
            session.merge(&self.cache.reads().required_by(&self.batch));
        }
    }

    /// Returns a ready answer as a response of its own.
    pub fn response(&self, answer: v1::Answer) -> Result<v1::GetResponse, Error> {
        self.cache.reads().get_response(&self.batch, answer)
    }

    fn take_batch(&mut self) -> ReadBatch {
        self.has_answers = false;
        let mut taken = std::mem::replace(&mut self.batch, self.cache.reads().session_batch());
        self.batch.preloaded = std::mem::take(&mut taken.preloaded);
        taken
    }

    #[inline]
    fn finish(
        &mut self,
        request: v1::GetRequest,
        lookup: Result<Lookup, Error>,
        trace: &Trace,
        mut reserve: impl FnMut(usize) -> bool,
    ) -> Result<Read, Error> {
        let info = || RequestInfo::of(Method::GET, &request);
        let next = match lookup {
            Ok(Lookup::Ready(answer))
                if value_len(&answer) <= SMALL_VALUE_BYTES || reserve(value_len(&answer)) =>
            {
                self.has_answers = true;
                self.recorder.record(
                    Method::GET,
                    Code::Ok,
                    Answered::state(&answer),
                    trace.span(),
                    info,
                );
                return Ok(Read::Ready(answer));
            }
            Ok(Lookup::Ready(answer)) => self
                .response(answer)
                .map(Box::new)
                .map(Continuation::Buffer),
            Ok(Lookup::Pending(read)) => Ok(Continuation::Read(read)),
            Err(error) => Err(error),
        };
        let next = next.inspect_err(|error| {
            self.recorder
                .record(Method::GET, error.code(), "", trace.span(), info);
        })?;
        Ok(Read::Pending(Box::new(PendingGet { request, next })))
    }
}

impl PendingGet {
    pub fn key(&self) -> &Bytes {
        &self.request.key
    }

    /// Returns whether this node does not hold the key's shard.
    pub fn is_remote(&self) -> bool {
        matches!(self.next, Continuation::Read(PendingRead::Remote(_)))
    }

    /// Keeps a read that a holder has declined out of further shared calls.
    pub fn keep_alone(&mut self) {
        if let Continuation::Read(read) = &mut self.next {
            read.keep_alone();
        }
    }

    /// Returns what the Get waits for, unless that is only buffer space.
    pub fn read(&self) -> Option<&PendingRead> {
        match &self.next {
            Continuation::Read(read) => Some(read),
            Continuation::Buffer(_) => None,
        }
    }

    /// Completes the Get. The operation holds the response's buffer space until it is dropped.
    pub async fn run(
        self: Box<Self>,
        cache: &Cache,
        admission: Admission,
        timeout: Option<Duration>,
    ) -> Result<(v1::GetResponse, Arc<Operation>), Error> {
        let finished = self.wait(cache, admission, timeout).await?;
        let (response, _, operation) = finished.buffer(cache, Delivery::Copied).await?;
        Ok((response, operation))
    }

    /// Does the first half of [`Self::run`], for front ends that send responses in order.
    pub async fn wait(
        self: Box<Self>,
        cache: &Cache,
        admission: Admission,
        timeout: Option<Duration>,
    ) -> Result<FinishedGet, Error> {
        let is_remote = self.is_remote();
        let Self { request, next } = *self;
        let mut operation = Operation::start(admission, Method::GET, timeout)?;
        operation.add(
            RequestInfo::of(Method::GET, &request),
            request.encoded_len(),
        )?;
        let operation = Arc::new(operation);
        let progress = match next {
            Continuation::Buffer(response) => GetProgress::Read(Ok((*response, Provenance::Cache))),
            // A large value must not hold buffer space while earlier responses wait for theirs.
            Continuation::Read(PendingRead::Remote(mut get)) => {
                let deadline = &operation.call().deadline;
                let read = Box::pin(cache.remote().try_get(&mut get, &request, deadline));
                let result = operation.wait(read).await.transpose();
                result.map_or(GetProgress::Unread(get), GetProgress::Read)
            }
            Continuation::Read(read) => {
                let resumed = Box::pin(cache.reads().resume_get(read, &request, operation.call()));
                GetProgress::Read(operation.wait(resumed).await)
            }
        };
        Ok(FinishedGet {
            request,
            operation,
            progress,
            is_remote,
        })
    }
}

impl FinishedGet {
    pub fn key(&self) -> &Bytes {
        &self.request.key
    }

    pub fn is_remote(&self) -> bool {
        self.is_remote
    }

    pub fn error(&self) -> Option<&Error> {
        match &self.progress {
            GetProgress::Read(result) => result.as_ref().err(),
            GetProgress::Unread(_) => None,
        }
    }

    /// Returns whether a holder is asked again: for a large value, or because its answer is older than
    /// what `seen` requires.
    pub fn must_repeat(&self, cache: &Cache, seen: &Token) -> bool {
        match &self.progress {
            GetProgress::Read(Ok((response, Provenance::Cache))) if self.is_remote => {
                cache.tokens().predates(&self.request.key, response, seen)
            }
            GetProgress::Read(_) => false,
            GetProgress::Unread(_) => true,
        }
    }

    /// Makes [`Self::buffer`] read the key again, in the session of `token`.
    pub fn repeat(&mut self, token: Bytes) {
        self.request.token = token;
        if matches!(self.progress, GetProgress::Read(_)) {
            self.progress = GetProgress::Unread(RemoteGet::default());
        }
    }

    /// Reserves buffer space for the response, and records the Get.
    pub async fn buffer(
        self,
        cache: &Cache,
        delivery: Delivery,
    ) -> Result<(v1::GetResponse, Provenance, Arc<Operation>), Error> {
        let (request, operation) = (self.request, self.operation);
        let (call, progress) = (operation.call(), self.progress);
        let read = async {
            match progress {
                GetProgress::Read(result) => result,
                GetProgress::Unread(get) => Box::pin(cache.remote().get(get, &request, call)).await,
            }
        };
        let again = || cache.reads().get(request.clone(), call);
        let (response, provenance) = operation.run_read_from(delivery, read, again).await?;
        Ok((response, provenance, operation))
    }
}

impl PendingBatchGet {
    pub fn keys(&self) -> &[Bytes] {
        &self.request.keys
    }

    /// Completes the BatchGet. The operation holds the response's buffer space until it is dropped.
    pub async fn run(
        self: Box<Self>,
        cache: &Cache,
        admission: Admission,
        timeout: Option<Duration>,
    ) -> Result<(v1::BatchGetResponse, Arc<Operation>), Error> {
        let Self {
            request,
            batch,
            lookup,
        } = *self;
        let mut operation = Operation::start(admission, Method::BATCH_GET, timeout)?;
        operation.add(RequestInfo::of(Method::BATCH_GET, &request), 0)?;
        let operation = Arc::new(operation);
        let (atomic, call) = (cache.atomic(), operation.call());
        let read = Box::pin(atomic.resume(batch, &request.keys, lookup, call));
        let again = || atomic.batch_get(request.clone(), false, call);
        let response = operation
            .run_read_from(Delivery::Copied, read, again)
            .await?;
        audit_forbidden(&operation, &request.keys, &response);
        Ok((response, operation))
    }
}

impl WriteBatch {
    pub fn new(order: WriteOrder) -> Self {
        Self {
            order,
            operation: None,
            mutations: Vec::new(),
            bytes: 0,
            timeouts: (Duration::MAX, Duration::ZERO),
        }
    }

    /// Makes room for `writes` more, so that large requests are not moved as the batch grows.
    pub fn reserve(&mut self, writes: usize) {
        self.mutations.reserve(writes.min(ENTRY_COMMANDS_MAX));
    }

    /// Returns whether a write fits. Joining a batch shortens its timeout by an eighth at most.
    pub fn has_room(&self, mutation: &Mutation, timeout: Option<Duration>) -> bool {
        let (shortest, longest) = self.timeouts_with(timeout);
        self.mutations.is_empty()
            || self.mutations.len() < ENTRY_COMMANDS_MAX
                && self.bytes + mutation.value_len() <= WRITE_BATCH_BYTES
                && longest - shortest <= shortest / 8
    }

    /// Reserves capacity for a write that `admission` has accepted. An error is already recorded.
    pub fn push(
        &mut self,
        admission: &Admission,
        mutation: Mutation,
        timeout: Option<Duration>,
    ) -> Result<(), Error> {
        let (method, bytes) = (mutation.method(), mutation.encoded_len());
        let (request, timeouts) = (
            RequestInfo::of(method, &mutation),
            self.timeouts_with(timeout),
        );
        if let Some(operation) = &mut self.operation {
            operation.add(request, bytes)?;
            if timeouts.0 < self.timeouts.0 {
                operation.set_timeout(timeout);
            }
        } else {
            let mut operation = Operation::start(admission.clone(), method, timeout)?;
            operation.reserve(self.mutations.capacity());
            operation.add(request, bytes)?;
            self.operation = Some(operation);
        }
        self.timeouts = timeouts;
        self.bytes += bytes;
        self.mutations.push(mutation);
        Ok(())
    }

    /// Commits the writes, records them, and returns their results in order.
    pub async fn commit(self, cache: &Cache) -> Vec<Result<WriteResult, Error>> {
        let Some(operation) = self.operation.map(Arc::new) else {
            return Vec::new();
        };
        let (writes, deadline) = (cache.writes(), &operation.call().deadline);
        let write = writes.write_batch(self.mutations, self.order, deadline);
        operation.run_batch(Box::pin(write)).await
    }

    fn timeouts_with(&self, timeout: Option<Duration>) -> (Duration, Duration) {
        let timeout = timeout.unwrap_or(DEADLINE_DEFAULT);
        (self.timeouts.0.min(timeout), self.timeouts.1.max(timeout))
    }
}

/// Accepts all writes of one command, or none of them.
pub fn accept_all(admission: &Admission, mutations: &[Mutation]) -> Result<(), Error> {
    for (index, mutation) in mutations.iter().enumerate() {
        admission
            .accept(mutation.method(), mutation)
            .inspect_err(|_| {
                let mut recorder = admission.recorder();
                for accepted in &mutations[..index] {
                    let info = || RequestInfo::of(accepted.method(), accepted);
                    recorder.record(accepted.method(), Code::Cancelled, "", None, info);
                }
            })?;
    }
    Ok(())
}

/// Runs an authorized BatchGet, and audits the keys that its client may not read.
pub async fn batch_get(
    cache: &Cache,
    operation: &Arc<Operation>,
    request: &v1::BatchGetRequest,
) -> Result<v1::BatchGetResponse, Error> {
    let read = || cache.batch_get(request.clone(), operation.call());
    let response = operation.run_read(read).await?;
    audit_forbidden(operation, &request.keys, &response);
    Ok(response)
}

/// Admits and runs a BatchGet. The operation holds the response's buffer space until it is dropped.
pub async fn admit_batch_get(
    cache: &Cache,
    admission: Admission,
    request: &v1::BatchGetRequest,
    timeout: Option<Duration>,
) -> Result<(v1::BatchGetResponse, Arc<Operation>), Error> {
    admission.accept(Method::BATCH_GET, request)?;
    let mut operation = Operation::start(admission, Method::BATCH_GET, timeout)?;
    let info = RequestInfo::of(Method::BATCH_GET, request);
    operation.add(info, request.encoded_len())?;
    let operation = Arc::new(operation);
    Ok((batch_get(cache, &operation, request).await?, operation))
}

/// Like [`batch_get`], but never shows part of a transaction.
pub async fn atomic_batch_get(
    cache: &Cache,
    operation: &Arc<Operation>,
    request: &v1::BatchGetRequest,
    only_if_cached: bool,
) -> Result<v1::BatchGetResponse, Error> {
    let (atomic, call) = (cache.atomic(), operation.call());
    let read = || atomic.batch_get(request.clone(), only_if_cached, call);
    let response = operation.run_read(read).await?;
    audit_forbidden(operation, &request.keys, &response);
    Ok(response)
}

pub fn value_len(answer: &v1::Answer) -> usize {
    answer.value.as_ref().map_or(0, Bytes::len)
}

/// Returns the value in a key's result as Redis's MGET does, which takes a hash for missing.
pub fn batch_value(result: &v1::BatchGetResult) -> Option<&Bytes> {
    match &result.result {
        Some(batch_get_result::Result::Answer(answer))
            if answer.content_type != redis_hash::CONTENT_TYPE =>
        {
            answer.value.as_ref()
        }
        _ => None,
    }
}

fn audit_forbidden(operation: &Operation, keys: &[Bytes], response: &v1::BatchGetResponse) {
    let results = keys.iter().zip(&response.results);
    let forbidden = results.filter(|(_, result)| is_forbidden(result));
    operation.audit_forbidden_keys(&forbidden.map(|(key, _)| key).collect::<Vec<_>>());
}

fn is_forbidden(result: &v1::BatchGetResult) -> bool {
    matches!(&result.result, Some(batch_get_result::Result::Error(error))
        if [reason::PERMISSION_DENIED, reason::UNAUTHENTICATED].contains(&&*error.reason))
}
