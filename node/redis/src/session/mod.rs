//! The state of one connection, and the reads and writes that its commands make. All keys are in
//! stored form.

mod acknowledged;
mod buffers;
mod effects;
mod reads;
mod tracking;
mod writes;

use std::{
    borrow::Cow,
    slice,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use holdfast_error::{Code, Error};
use holdfast_net::Caller;
use holdfast_policy::redis::RedisConsistency;
use holdfast_proto::{Token, database::Database, limits::DEADLINE_DEFAULT};
use holdfast_raft::Deadline;
use holdfast_request::{
    Admission, ClientSession, GrowingReservation, Operation, Permit, RequestInfo, Reservation,
    auth::ClientRequest,
};
use holdfast_telemetry::methods::Method;

pub(crate) use self::{
    acknowledged::AcknowledgedWrites,
    buffers::WriteQueue,
    effects::{KeyEffect, WriteTargets},
    reads::ReadReply,
    tracking::{TrackedReads, Tracking, TrackingClients, TrackingMode},
};
use crate::{
    Resp,
    reply::{CommandError, Protocol},
};

/// A read from disk has this long even after its deadline, so that stored keys outlast an outage.
const DISK_TIMEOUT: Duration = Duration::from_millis(100);

static IDS: AtomicU64 = AtomicU64::new(1);

pub(crate) struct Session {
    pub(crate) resp: Arc<Resp>,
    pub(crate) caller: Caller,
    pub(crate) protocol: Protocol,
    client: ClientSession,
    pub(crate) database: Database,
    pub(crate) name: Bytes,
    /// The client library's name and version, from CLIENT SETINFO.
    pub(crate) library: (Bytes, Bytes),
    pub(crate) id: u64,
    /// The client has sent READONLY, and so reads from replicas on purpose.
    pub(crate) is_readonly: bool,
    /// Set by CLIENT TRACKING ON. The protocol is then RESP3.
    pub(crate) tracking: Option<Box<Tracking>>,
    /// Monotonic time.
    opened: Duration,
    /// Covers the connection's reads and writes.
    token: Token,
    /// For a fork, the revisions up to which its read reflects every change. `token` may be later.
    read_from: Option<Token>,
    /// How many of the node's acknowledged writes `token` is known to cover.
    covered_writes: u64,
    /// The received commands must see the writes of all nodes, and `token` does not cover those yet.
    needs_read_index: bool,
    /// What the next reply must wait for, so that a restart does not forget the writes before it.
    unsaved: u64,
    /// The token of the latest read, and its encoding.
    read_token: (Token, Bytes),
    /// The deadline of the running command.
    pub(crate) deadline: Deadline,
    /// The running command met a timeout or an outage.
    pub(crate) has_stalled: bool,
    /// The connection closes after the next reply.
    pub(crate) is_closing: bool,
    /// The operations that hold buffer space for unsent replies.
    buffered: Vec<Arc<Operation>>,
    /// The buffer space that the running writes reserved for their values, and their part of the
    /// share of all writes.
    write_buffers: Option<(Permit, Reservation)>,
    /// The memory of the names that the running command has listed.
    listing: GrowingReservation,
}

impl Session {
    pub(crate) fn new(resp: Arc<Resp>, caller: Caller) -> Self {
        Self {
            client: ClientSession::new(Some(caller.clone()), None),
            deadline: resp.clock.deadline(DEADLINE_DEFAULT),
            opened: resp.clock.monotonic(),
            resp,
            caller,
            protocol: Protocol::Two,
            database: Database::DEFAULT,
            name: Bytes::new(),
            library: (Bytes::new(), Bytes::new()),
            id: IDS.fetch_add(1, Ordering::Relaxed),
            is_readonly: false,
            tracking: None,
            token: Token::default(),
            read_from: None,
            covered_writes: 0,
            needs_read_index: false,
            unsaved: 0,
            read_token: (Token::default(), Bytes::new()),
            has_stalled: false,
            is_closing: false,
            buffered: Vec::new(),
            write_buffers: None,
            listing: GrowingReservation::default(),
        }
    }

    /// Returns a session for one read that runs beside others, and is at least as new as `required`.
    pub(crate) fn fork(&self, required: &Token) -> Self {
        let mut token = self.token.clone();
        token.merge(required);
        Self {
            resp: self.resp.clone(),
            caller: self.caller.clone(),
            client: self.client.clone(),
            name: self.name.clone(),
            library: self.library.clone(),
            tracking: None,
            read_from: Some(token.clone()),
            token,
            read_token: self.read_token.clone(),
            deadline: self.deadline.clone(),
            buffered: Vec::new(),
            write_buffers: None,
            listing: GrowingReservation::default(),
            ..*self
        }
    }

    /// Makes later reads at least as new as a fork's read of `keys`. Returns false if that read may be older
    /// than an earlier one of this session.
    pub(crate) fn join<'k>(&mut self, fork: Self, keys: impl Iterator<Item = &'k Bytes>) -> bool {
        let read_from = fork.read_from.unwrap_or_default();
        let routes = keys.filter_map(|key| self.resp.cache.router().route(key));
        let mut shards = routes.map(|route| route.shard());
        let is_in_order =
            shards.all(|shard| read_from.revision(shard) >= self.token.revision(shard));
        self.token.merge(&fork.token);
        is_in_order
    }

    /// Returns to the state of a new connection.
    pub(crate) fn reset(&mut self) {
        self.protocol = Protocol::Two;
        self.client = ClientSession::new(Some(self.caller.clone()), None);
        self.name = Bytes::new();
        self.is_readonly = false;
        self.tracking = None;
        self.token = Token::default();
        self.covered_writes = 0;
        self.begin_pipeline();
        self.database = Database::DEFAULT;
    }

    pub(crate) fn age(&self) -> Duration {
        self.resp.clock.monotonic().saturating_sub(self.opened)
    }

    pub(crate) fn admission(&mut self) -> Admission {
        self.client.admission(&self.resp.operations).over_redis()
    }

    /// Updates an earlier result of [`Self::admission`], which is cheaper than a new one.
    pub(crate) fn renew(&mut self, admission: &mut Admission) {
        self.client.renew(admission);
    }

    pub(crate) fn is_authenticated(&mut self) -> bool {
        self.admission().is_authenticated()
    }

    /// Refuses a client without credentials, for a command that no admission checks.
    pub(crate) fn require_authentication(&mut self) -> Result<(), CommandError> {
        if self.is_authenticated() {
            Ok(())
        } else {
            Err(CommandError::Message("NOAUTH Authentication required."))
        }
    }

    /// Switches to the client whose token is `password`. The attempt is charged like a Get.
    pub(crate) fn authenticate(&mut self, password: &[u8]) -> Result<(), Error> {
        let authorization = [b"Bearer ", password].concat();
        let mut client = ClientSession::new(Some(self.caller.clone()), Some(&authorization));
        client
            .admission(&self.resp.operations)
            .charge(Method::GET)?;
        self.client = client;
        if let Some(tracking) = &self.tracking {
            tracking.invalidate_all();
        }
        Ok(())
    }

    /// Keeps an operation's buffer space until the next reply has been sent.
    pub(crate) fn keep_buffers(&mut self, operation: Arc<Operation>) {
        self.buffered.push(operation);
    }

    /// Keeps a read's capacity until its reply is sent. Earlier reads that reserved no buffer space
    /// give up their slots, or a few pipelines would take all of them.
    fn hold_until_sent(&mut self, operation: Arc<Operation>) {
        self.buffered.retain(|held| {
            let permit = held.call().permit();
            permit.is_some_and(Permit::holds_response)
        });
        self.buffered.push(operation);
    }

    /// Releases the buffer space of the replies, which have been sent.
    pub(crate) fn release_buffers(&mut self) {
        self.buffered.clear();
    }

    /// Returns whether the latest reply has reserved buffer space.
    pub(crate) fn holds_buffers(&self) -> bool {
        let latest = self.buffered.last();
        let permit = latest.and_then(|operation| operation.call().permit());
        permit.is_some_and(Permit::holds_response)
    }

    /// Grows the buffer space of the latest batch to `bytes`, for a reply that includes earlier ones.
    pub(crate) async fn reserve_reply(&mut self, bytes: usize) -> Result<(), Error> {
        match self.buffered.last() {
            Some(operation) => operation.reserve_response(bytes).await,
            None => Ok(()),
        }
    }

    /// Makes later reads at least as new as a response's token.
    pub(crate) fn saw(&mut self, token: &[u8]) {
        let token = Token::decode(token).ok().flatten().unwrap_or_default();
        self.token.merge(&session_part(&token));
    }

    /// Makes later reads at least as new as a token from `EntryLoader::catch_up_all`.
    pub(crate) fn caught_up_with(&mut self, token: &Token) {
        self.token.merge(token);
    }

    pub(crate) fn note_failure(&mut self, error: &Error) {
        self.has_stalled |= matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded);
    }

    /// Admits and starts a request under the deadline of the running command.
    pub(crate) fn begin(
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

    /// Makes later reads of `key` on every connection at least as new as `token`.
    pub(crate) fn wrote(&mut self, key: &Bytes, token: &Token) {
        let token = session_part(token);
        self.token.merge(&token);
        self.resp.acknowledged.record(key, &token);
        let recorded = self.resp.restart.record(Some(slice::from_ref(key)), &token);
        self.unsaved = self.unsaved.max(recorded);
    }

    /// Like [`Self::wrote`], for a write that may have changed any key.
    fn wrote_all(&mut self, token: &Token) {
        let token = session_part(token);
        self.token.merge(&token);
        self.resp.acknowledged.record_all(&token);
        self.unsaved = self.unsaved.max(self.resp.restart.record(None, &token));
        self.resp.tracking_clients.invalidate_all();
    }

    /// Waits until the connection's writes would survive a restart. Call it before their replies.
    pub(crate) async fn save_writes(&mut self) {
        if self.unsaved > 0 {
            let unsaved = std::mem::take(&mut self.unsaved);
            Box::pin(self.resp.restart.until_saved(unsaved)).await;
        }
    }

    /// Notes that more commands have arrived. With linearizable reads, they share one ReadIndex round:
    /// it begins after all of them were sent, and so covers every write acknowledged before any of them.
    pub(crate) fn begin_pipeline(&mut self) {
        self.needs_read_index = self.resp.settings.consistency == RedisConsistency::Linearizable;
    }

    /// Returns whether reads can skip [`Self::until_readable`].
    #[inline]
    pub(crate) fn is_readable(&self) -> bool {
        !self.needs_read_index && !self.resp.restart.is_loading()
    }

    /// Waits until the session knows what its reads require. Call it before [`Self::read_token`].
    pub(crate) async fn until_readable(&mut self) -> Result<(), Error> {
        self.until_loaded().await?;
        if self.needs_read_index && self.is_authenticated() {
            let _waiting = self.resp.cache.gate().start_wait("read_index");
            let token = Box::pin(self.resp.cache.loader().catch_up_all(&self.deadline)).await?;
            // A read may still be forwarded, to a new leader that has applied less than this node.
            self.token.merge(&token);
            self.needs_read_index = false;
        }
        Ok(())
    }

    /// Waits until a restarted node knows which of its earlier writes its reads require.
    async fn until_loaded(&mut self) -> Result<(), Error> {
        // A client without credentials is refused by the read itself.
        if self.resp.restart.is_loading() && self.is_authenticated() {
            Box::pin(self.resp.restart.until_loaded(&self.deadline)).await?;
        }
        Ok(())
    }

    /// Adds all acknowledged writes to the session if this node has applied them. Reads then need not
    /// look up their keys' slots, which costs a cache miss for each key. Returns whether it has.
    pub(crate) fn cover_applied_writes(&mut self) -> bool {
        if self.resp.acknowledged.count() == self.covered_writes {
            return true;
        }
        let (token, count) = self.resp.acknowledged.snapshot();
        let has_applied = self.resp.cache.tokens().has_applied(&token);
        if has_applied {
            self.token.merge(&token);
            self.covered_writes = count;
        }
        has_applied
    }

    /// Returns the session's token if it is all that the received reads require, whatever their keys.
    pub(crate) fn token_for_any_key(&mut self) -> Option<&mut Token> {
        let suffices =
            self.is_readable() && self.resp.restart.is_current() && self.cover_applied_writes();
        suffices.then_some(&mut self.token)
    }

    /// Returns the token for a read of `keys`, or of any key if `None`.
    pub(crate) fn read_token(&mut self, keys: Option<&[Bytes]>) -> Bytes {
        let mut token = Cow::Borrowed(&self.token);
        if self.resp.acknowledged.count() != self.covered_writes {
            match keys {
                Some(keys) => self.resp.acknowledged.cover(keys, token.to_mut()),
                None => self.resp.acknowledged.cover_all(token.to_mut()),
            }
        }
        if !self.resp.restart.is_current() {
            self.resp.restart.cover(keys, token.to_mut());
        }
        if token.is_empty() {
            return Bytes::new();
        }
        if *token != self.read_token.0 {
            let encoded = token.encode();
            self.read_token = (token.into_owned(), encoded);
        }
        self.read_token.1.clone()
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
