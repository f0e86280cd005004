//! The client handle: the entry point to every operation, with one session's state.

use std::{sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use holdfast_proto::{
    InvalidToken, Scope, Token,
    v1::{TxnRequest, delete_request, invalidate_request, refresh_request, watch_request},
};
use tonic::{Request, Response, Status};

use crate::{
    AtomicGet, BatchGet, Builder, Cluster, Delete, Error, Get, Incr, Inspect, Invalidate, Member,
    Refresh, Scan, Set, Touch, Txn, Upstreams, Value, Watch,
    members::Members,
    near::NearStore,
    ops::load::{Flights, LoadState},
    request_id::RequestIds,
    session::Session,
    transport::{
        call::{Call, FromReplica, RetryPolicy},
        connection::Connection,
        deadline::Deadline,
        retry::CallKind,
        route::Routes,
        stub::timed,
    },
};

/// The retry rounds without a reachable node, for a caller that can do without the cluster.
const IMPATIENT_RETRIES: u32 = 3;

/// A handle to a Holdfast cluster.
///
/// Cloning is cheap. Clones share connections, request IDs and the session. Use [`Client::session`]
/// for a handle with a separate session.
#[derive(Clone)]
pub struct Client {
    pub(crate) shared: Arc<ClientInner>,
    pub(crate) session: Arc<Session>,
    is_impatient: bool,
}

/// The state that all sessions of a client share.
pub(crate) struct ClientInner {
    pub(crate) routes: Routes,
    /// Separate connections to the same nodes. A slowly read watch fills its connection, and calls
    /// must not queue behind it.
    pub(crate) watches: Routes,
    pub(crate) mutations: RequestIds,
    pub(crate) loads: LoadState,
    pub(crate) members: Members,
    pub(crate) near: Option<Arc<NearStore>>,
    pub(crate) timeout: Duration,
    pub(crate) retry_policy: RetryPolicy,
    pub(crate) request_ids: bool,
}

impl Client {
    pub fn builder() -> Builder {
        Builder::new()
    }

    pub(crate) fn new(shared: ClientInner) -> Self {
        Self {
            shared: Arc::new(shared),
            session: Arc::default(),
            is_impatient: false,
        }
    }

    /// Returns a client with a new, empty session that shares this client's connections.
    ///
    /// A server should give each user a separate session, so that one user's reads do not wait for
    /// another's writes. Use [`see`](Self::see) to continue a session that started elsewhere.
    #[must_use = "this returns a new client and does not modify the original"]
    pub fn session(&self) -> Self {
        Self {
            shared: self.shared.clone(),
            session: Arc::default(),
            is_impatient: false,
        }
    }

    /// Returns a handle to the same session, whose calls soon give up if no node is reachable.
    pub(crate) fn impatient(&self) -> Self {
        Self {
            is_impatient: true,
            ..self.clone()
        }
    }

    /// Reads one key. A miss is a successful response, not an error.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Get {
        Get::new(self.clone(), key_bytes(key))
    }

    /// Reads up to 1,000 keys. Each key is read independently, not from a common snapshot.
    pub fn batch_get<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> BatchGet {
        BatchGet::new(self.clone(), keys_bytes(keys))
    }

    /// Reads up to 1,000 stored values without observing part of a transaction. Never calls an
    /// upstream. In a cluster with several shards, the keys must belong to one slot.
    pub fn atomic_get<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> AtomicGet {
        AtomicGet::new(self.clone(), keys_bytes(keys))
    }

    /// Adds 1, or the amount given to [`Incr::by`], to a counter. A key without a value counts as 0.
    pub fn incr(&self, key: impl AsRef<[u8]>) -> Incr {
        Incr::new(self.clone(), key_bytes(key))
    }

    /// Builds a transaction, which evaluates comparisons and runs one of two lists of operations
    /// atomically. In a cluster with several shards, its keys must belong to one slot.
    ///
    /// ```no_run
    /// use holdfast_client::{TxnCompare, TxnOp};
    ///
    /// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let stock = client.get("{shop}stock").await?;
    /// let outcome = client
    ///     .txn()
    ///     .when(TxnCompare::version_equals("{shop}stock", stock.answer.version))
    ///     .then(TxnOp::add("{shop}stock", -1))
    ///     .then(TxnOp::set("{shop}order/7", "paid").tag("orders"))
    ///     .await?;
    /// if !outcome.succeeded {
    ///     println!("the stock has changed; read it again");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn txn(&self) -> Txn {
        Txn::new(self.clone(), TxnRequest::default())
    }

    /// Replaces a key's value, TTL, stale windows and tags. Owned values are moved and borrowed
    /// values are copied. For other `Into<Bytes>` types, see [`Value`].
    pub fn set(&self, key: impl AsRef<[u8]>, value: impl Into<Value>) -> Set {
        Set::new(self.clone(), key_bytes(key), value.into().into_bytes())
    }

    /// Resets a key's TTL and stale windows without sending the value. Its version and age do not
    /// change. Options left unset take the defaults of [`set`](Self::set), not their previous
    /// values.
    pub fn touch(&self, key: impl AsRef<[u8]>) -> Touch {
        Touch::new(self.clone(), key_bytes(key))
    }

    /// Deletes a key and discards the result of any fetch that started earlier. Succeeds even if
    /// the key is absent.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Delete {
        let target = delete_request::Target::Key(key_bytes(key));
        Delete::new(self.clone(), target)
    }

    /// Deletes all keys with a tag, all keys under a prefix, or all keys, at the cost of a single
    /// write. The response has no count; use [`Upstreams::preview`] for that.
    pub fn delete_many(&self, scope: Scope) -> Delete {
        use delete_request::Target;
        let target = match scope {
            Scope::All => Target::All(true),
            Scope::Prefix(prefix) => Target::Prefix(prefix),
            Scope::Tag(tag) => Target::Tag(tag),
        };
        Delete::new(self.clone(), target)
    }

    /// Marks a key as stale. The next read waits for a new value, unless a stale window is set
    /// explicitly. The old value remains the fallback for an outage.
    pub fn invalidate(&self, key: impl AsRef<[u8]>) -> Invalidate {
        let target = invalidate_request::Target::Key(key_bytes(key));
        Invalidate::new(self.clone(), target)
    }

    /// Invalidates all keys with a tag, all keys under a prefix, or all keys, at the cost of a
    /// single write.
    pub fn invalidate_many(&self, scope: Scope) -> Invalidate {
        use invalidate_request::Target;
        let target = match scope {
            Scope::All => Target::All(true),
            Scope::Prefix(prefix) => Target::Prefix(prefix),
            Scope::Tag(tag) => Target::Tag(tag),
        };
        Invalidate::new(self.clone(), target)
    }

    /// Fetches a key from its upstream, even if it is fresh or not stored.
    pub fn refresh(&self, key: impl AsRef<[u8]>) -> Refresh {
        let target = refresh_request::Target::Key(key_bytes(key));
        Refresh::new(self.clone(), target)
    }

    /// Refreshes all stored keys with a tag, all stored keys under a prefix, or all stored keys.
    pub fn refresh_many(&self, scope: Scope) -> Refresh {
        use refresh_request::Target;
        let target = match scope {
            Scope::All => Target::All(true),
            Scope::Prefix(prefix) => Target::Prefix(prefix),
            Scope::Tag(tag) => Target::Tag(tag),
        };
        Refresh::new(self.clone(), target)
    }

    /// Returns the state of a key with an explanation. Has no side effects.
    pub fn inspect(&self, key: impl AsRef<[u8]>) -> Inspect {
        Inspect::new(self.clone(), key_bytes(key))
    }

    /// Reads keys in order. Await the request for one page, or stream it for all pages.
    pub fn scan(&self) -> Scan {
        Scan::new(self.clone())
    }

    /// Returns the configured endpoints.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.shared.routes.endpoints()
    }

    /// Returns a client for a single node, with the same connection settings and no retries.
    #[cfg(feature = "cli")]
    pub(crate) fn only(&self, address: &str) -> Result<Self, crate::InvalidEndpoint> {
        Ok(Self::new(ClientInner {
            routes: self.shared.routes.only(address)?,
            watches: self.shared.watches.only(address)?,
            mutations: RequestIds::new(),
            loads: LoadState::default(),
            members: Members::default(),
            near: None,
            timeout: self.shared.timeout,
            retry_policy: RetryPolicy {
                retries: 0,
                unreachable_retries: 0,
                budget: Default::default(),
                hedging: None,
                lag_max: None,
            },
            request_ids: self.shared.request_ids,
        }))
    }

    /// Watches one key for changes, by default starting now.
    pub fn watch(&self, key: impl AsRef<[u8]>) -> Watch {
        Watch::new(self.clone(), watch_request::Target::Key(key_bytes(key)))
    }

    /// Watches all keys with a tag, all keys under a prefix, or all keys.
    pub fn watch_many(&self, scope: Scope) -> Watch {
        use watch_request::Target;
        let target = match scope {
            Scope::All => Target::All(true),
            Scope::Prefix(prefix) => Target::Prefix(prefix),
            Scope::Tag(tag) => Target::Tag(tag),
        };
        Watch::new(self.clone(), target)
    }

    /// Returns the members that the client has discovered so far.
    ///
    /// Discovery starts with the first call. The list is empty before that, and if the client uses
    /// only its endpoints ([`Builder::follow`]).
    ///
    /// ```no_run
    /// # async fn example(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// client.get("greeting").await?;
    /// for member in client.members() {
    ///     println!("{} in {} listens on {}", member.name, member.region, member.client_address);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn members(&self) -> Vec<Member> {
        self.shared.members.known()
    }

    /// Waits for member discovery, for at most the connect timeout.
    #[cfg(feature = "cli")]
    pub(crate) async fn find_members(&self) {
        self.shared.members.follow(&self.shared);
        let found = self.shared.members.until_known();
        let _ = tokio::time::timeout(self.shared.routes.connect_timeout(), found).await;
    }

    /// Returns the admin API for upstreams and policies.
    pub fn upstreams(&self) -> Upstreams<'_> {
        Upstreams::new(self)
    }

    /// Returns the admin API for the cluster.
    pub fn cluster(&self) -> Cluster<'_> {
        Cluster::new(self)
    }

    /// Returns the session token, merged from all responses in this session.
    pub fn token(&self) -> Token {
        self.session.token()
    }

    /// Merges another session's token into this session. Later session reads see at least what that
    /// session saw.
    pub fn see(&self, token: &Token) {
        self.session.see(token);
    }

    /// Exports the session token as text that is safe in a header, a cookie or a message. Pass it
    /// to [`continue_session`](Self::continue_session) in another service.
    ///
    /// ```no_run
    /// # async fn example(here: holdfast_client::Client, there: holdfast_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// here.set("order/7", "paid").await?;
    /// let header = here.export_session();
    ///
    /// let there = there.continue_session(&header)?;
    /// let paid = there.get("order/7").await?; // never older than that write
    /// # Ok(())
    /// # }
    /// ```
    pub fn export_session(&self) -> String {
        URL_SAFE_NO_PAD.encode(self.token().encode())
    }

    /// Returns a new [`session`](Self::session) that continues from an exported session token.
    pub fn continue_session(&self, exported: &str) -> Result<Self, InvalidToken> {
        let bytes = URL_SAFE_NO_PAD.decode(exported).map_err(|_| InvalidToken)?;
        let session = self.session();
        session.see(&Token::decode(&bytes)?.unwrap_or_default());
        Ok(session)
    }

    /// Like [`Self::see`], for the token that the replies of one Exchange message share.
    pub(crate) fn see_message(&self, token: &Arc<Token>) {
        self.session.see_message(token);
    }

    /// Discards the session token if it belongs to `epoch`.
    pub(crate) fn forget_epoch(&self, epoch: u64) {
        self.session.forget_epoch(epoch);
    }

    /// Returns [`Self::token`], encoded for a read.
    pub(crate) fn encoded_token(&self) -> Bytes {
        self.session.encoded()
    }

    /// Returns the running loads. A write closes those of its keys before anything in it can fail.
    pub(crate) fn flights(&self) -> &Flights {
        &self.shared.loads.flights
    }

    /// Starts a call's deadline.
    pub(crate) fn deadline(&self, timeout: Option<Duration>) -> Deadline {
        Deadline::after(timeout.unwrap_or(self.shared.timeout))
    }

    pub(crate) async fn call<T, F, S>(
        &self,
        kind: CallKind,
        deadline: Deadline,
        send: F,
    ) -> Result<T, Error>
    where
        F: Fn(Connection, Duration) -> S,
        S: Future<Output = Result<Response<T>, Status>>,
    {
        self.begin(kind, deadline).run(send).await
    }

    /// Runs a mutation, starting at the leader of the key's shard.
    pub(crate) async fn call_leader<T, F, S>(
        &self,
        kind: CallKind,
        key: Option<&[u8]>,
        deadline: Deadline,
        send: F,
    ) -> Result<T, Error>
    where
        F: Fn(Connection, Duration) -> S,
        S: Future<Output = Result<Response<T>, Status>>,
    {
        self.begin(kind, deadline).with_key(key).run(send).await
    }

    /// Runs an admin RPC with the client's timeout. Each attempt sends a copy of `message`.
    pub(crate) async fn admin<M, T, F, S>(
        &self,
        kind: CallKind,
        message: M,
        send: F,
    ) -> Result<T, Error>
    where
        M: Clone,
        F: Fn(Connection, Request<M>) -> S,
        S: Future<Output = Result<Response<T>, Status>>,
    {
        let attempt = |wire: Connection, left: Duration| send(wire, timed(message.clone(), left));
        self.call(kind, self.deadline(None), attempt).await
    }

    /// Prepares a read that any replica can serve from memory, starting at a holder of the key's shard.
    pub(crate) fn begin_read<'a>(&'a self, key: Option<&'a [u8]>, deadline: Deadline) -> Call<'a> {
        self.begin(CallKind::Read, deadline).with_key(key)
    }

    /// Runs a unary read that sends the same message in every attempt.
    pub(crate) async fn read_unary<M, T, F, S>(
        &self,
        key: Option<&[u8]>,
        timeout: Option<Duration>,
        message: &M,
        send: F,
    ) -> Result<T, Error>
    where
        M: Clone,
        T: FromReplica,
        F: Fn(Connection, Request<M>) -> S,
        S: Future<Output = Result<Response<T>, Status>>,
    {
        let attempt = |wire: Connection, left: Duration| send(wire, timed(message.clone(), left));
        let read = self.begin_read(key, self.deadline(timeout));
        read.read(None, attempt).await
    }

    fn begin(&self, kind: CallKind, deadline: Deadline) -> Call<'_> {
        let shared = &self.shared;
        shared.members.follow(shared);
        let call = Call::new(&shared.routes, kind, deadline, &shared.retry_policy);
        if self.is_impatient {
            call.with_unreachable_retries(IMPATIENT_RETRIES)
        } else {
            call
        }
    }
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("timeout", &self.shared.timeout)
            .finish_non_exhaustive()
    }
}

pub(crate) fn key_bytes(key: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(key.as_ref())
}

/// Copies the keys into one allocation.
fn keys_bytes<K: AsRef<[u8]>>(keys: impl IntoIterator<Item = K>) -> Vec<Bytes> {
    let mut joined = Vec::new();
    let append = |key: K| {
        joined.extend_from_slice(key.as_ref());
        key.as_ref().len()
    };
    let lengths: Vec<usize> = keys.into_iter().map(append).collect();
    let mut rest = Bytes::from(joined);
    lengths.into_iter().map(|len| rest.split_to(len)).collect()
}
