//! Transactions: comparisons and operations that one log command applies atomically, within one shard.
//!
//! Front ends build a [`Txn`] and send it down the write path as a mutation. The state machine's
//! evaluator gives the operations their meaning, also inside a [`Speculation`].

pub(crate) mod load;
mod permission;
pub(crate) mod resolve;
mod sizes;
mod speculation;
pub(crate) mod turns;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_error::Error;
use holdfast_policy::rules::CurrentRules;
use holdfast_proto::{
    Revision, Token,
    limits::{DEADLINE_DEFAULT, TXN_BYTES_MAX},
    peer::{
        LoadEntries, LoadedEntries, MeasureValues, MeasuredValues, key_call::Request,
        key_reply::Response, txn_modify::Change,
    },
    reason, v1,
};
use holdfast_raft::{Deadline, Replica, Route};
use prost::Message as _;

pub use self::speculation::Speculation;
use crate::{
    relay::{Relay, unexpected_response},
    router::Router,
};

/// How long a request waits for a holder to measure values.
const MEASURE_TIMEOUT: Duration = Duration::from_millis(500);

/// A transaction before validation.
#[derive(Debug, Clone, Default)]
pub struct Txn {
    pub compare: Vec<v1::TxnCompare>,
    pub then: Vec<TxnOp>,
    pub otherwise: Vec<TxnOp>,
    /// If false, a failed operation aborts the transaction.
    pub continue_on_error: bool,
    pub request_id: Option<v1::RequestId>,
}

/// One operation. Its keys are in stored form, and their policies are not applied yet.
#[derive(Debug, Clone)]
pub enum TxnOp {
    Get {
        key: Bytes,
        with_value: bool,
        /// If the key holds a hash, this operation and the next one fail.
        guards_next: bool,
    },
    /// `if_absent` is in the request.
    Set {
        request: Box<v1::SetRequest>,
        if_present: bool,
        keep_ttl: bool,
    },
    Delete(Bytes),
    Invalidate(Bytes),
    Touch {
        request: Box<v1::TouchRequest>,
        when: ExpiryCondition,
    },
    /// `ttl` applies only to a value that the operation creates.
    Modify {
        key: Bytes,
        change: Change,
        ttl: Option<prost_types::Duration>,
    },
    Copy {
        from: Bytes,
        to: Bytes,
        if_absent: bool,
        deletes_source: bool,
    },
    /// Applies all the Sets if none of their keys has a value.
    SetAll(Vec<v1::SetRequest>),
}

/// The conditions of a Touch on the current expiry, which are the options of Redis's EXPIRE.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ExpiryCondition {
    pub if_persistent: bool,
    pub if_expiring: bool,
    pub if_later: bool,
    pub if_earlier: bool,
}

/// A replica's transaction counter before a series of reads.
pub struct TxnMark {
    replica: Arc<Replica>,
    sequence: u64,
}

part! {
    /// Reads stored entries for transactions and scripts, from any shard. It never calls an upstream.
    pub struct EntryLoader {
        router: Router,
        rules: CurrentRules,
        relay: Arc<Relay>,
    }
}

impl EntryLoader {
    /// Waits until a replica of every shard has all writes that were acknowledged so far, and returns a
    /// token that covers them. Needs a quorum.
    pub async fn catch_up_all(&self, deadline: &Deadline) -> Result<Token, Error> {
        let mut token = Token::new(self.router.require_peers()?.identity().epoch);
        let routes = self.router.routes();
        if routes.is_empty() {
            return Err(Error::not_ready(None));
        }
        let mut waits = Vec::with_capacity(routes.len());
        for route in routes {
            waits.push(self.catch_up(route, deadline));
        }
        let revisions = futures::future::try_join_all(waits).await?;
        for (route, revision) in routes.iter().zip(revisions) {
            token.see(route.shard(), revision);
        }
        Ok(token)
    }

    /// Like [`Self::catch_up_all`], for one shard.
    pub async fn catch_up(&self, route: &Route, deadline: &Deadline) -> Result<Revision, Error> {
        let response = self.relay.call(route, Request::CatchUp(true), deadline);
        match response.await? {
            Response::Revision(revision) => Ok(revision),
            _ => Err(unexpected_response()),
        }
    }

    /// Returns whether a key has a value, on a replica that has applied what `token` requires. Neither
    /// reads the value nor counts an access.
    pub async fn has_value(&self, key: Bytes, token: Bytes) -> Result<bool, Error> {
        let deadline = self.router.clock().deadline(DEADLINE_DEFAULT);
        Ok(self.measure(vec![key], token, &deadline).await?.has_value)
    }

    /// Reads the stored entries of keys that share a shard, in the order of the keys.
    async fn load_entries(
        &self,
        route: &Route,
        load: LoadEntries,
        deadline: &Deadline,
    ) -> Result<LoadedEntries, Error> {
        if let Some(replica) = self.router.permanent_replica(route) {
            return load::load_entries(&replica, load, deadline).await;
        }
        let keys = load.keys.len();
        let response = self.relay.call(route, Request::Load(load), deadline);
        match response.await? {
            Response::Load(loaded) if loaded.entries.len() == keys => Ok(loaded),
            _ => Err(unexpected_response()),
        }
    }

    /// Measures the values of keys that share a shard.
    async fn measure(
        &self,
        keys: Vec<Bytes>,
        token: Bytes,
        deadline: &Deadline,
    ) -> Result<MeasuredValues, Error> {
        let Some(first) = keys.first() else {
            return Ok(MeasuredValues::default());
        };
        let route = self.router.route_of(first)?;
        let measure = MeasureValues { keys, token };
        if let Some(replica) = self.router.permanent_replica(route) {
            return load::measure_values(&replica, measure, deadline).await;
        }
        let response = self.relay.call(route, Request::Measure(measure), deadline);
        match response.await? {
            Response::Measure(measured) => Ok(measured),
            _ => Err(unexpected_response()),
        }
    }

    /// Returns the size of the values of keys that share a shard, without reading the values. Returns 0
    /// if the shard cannot be read, which the write itself reports.
    pub(crate) async fn stored_bytes(&self, keys: Vec<Bytes>) -> usize {
        let deadline = self.router.clock().deadline(MEASURE_TIMEOUT);
        let measured = self.measure(keys, Bytes::new(), &deadline).await;
        usize::try_from(measured.unwrap_or_default().bytes).unwrap_or(TXN_BYTES_MAX)
    }
}

impl TxnMark {
    /// Marks the start of reads of the key's shard. Returns `None` if this node does not hold the shard,
    /// and so cannot tell whether they observe part of a transaction.
    pub fn new(router: &Router, key: &[u8]) -> Option<Self> {
        let replica = router.route(key)?.local()?.into_owned();
        let sequence = replica.txn_sequence();
        Some(Self { replica, sequence })
    }

    /// Returns whether the reads since the mark have observed no partial transaction.
    pub fn is_undisturbed(&self) -> bool {
        self.sequence.is_multiple_of(2)
            && self.replica.txn_sequence() == self.sequence
            && self.replica.is_in_service()
    }
}

impl Txn {
    /// Returns the keys of the comparisons and of both branches. A key may repeat.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let compared = self.compare.iter().map(|compare| &compare.key);
        compared.chain(self.ops().flat_map(TxnOp::keys))
    }

    /// Returns the approximate size of the request.
    pub(crate) fn encoded_len(&self) -> usize {
        let compared: usize = self.compare.iter().map(v1::TxnCompare::encoded_len).sum();
        compared + self.ops().map(TxnOp::bytes).sum::<usize>()
    }

    fn ops(&self) -> impl Iterator<Item = &TxnOp> {
        self.then.iter().chain(&self.otherwise)
    }
}

impl TxnOp {
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let mut sets: &[v1::SetRequest] = &[];
        let (first, second) = match self {
            Self::Get { key, .. }
            | Self::Delete(key)
            | Self::Invalidate(key)
            | Self::Modify { key, .. } => (Some(key), None),
            Self::Set { request, .. } => (Some(&request.key), None),
            Self::Touch { request, .. } => (Some(&request.key), None),
            Self::Copy { from, to, .. } => (Some(from), Some(to)),
            Self::SetAll(all) => {
                sets = all;
                (None, None)
            }
        };
        let own_keys = first.into_iter().chain(second);
        own_keys.chain(sets.iter().map(|set| &set.key))
    }

    pub fn is_write(&self) -> bool {
        !matches!(self, Self::Get { .. })
    }

    /// Returns how many operations this one counts as, in size limits and rate limits.
    fn items(&self) -> usize {
        match self {
            Self::SetAll(sets) => sets.len().max(1),
            _ => 1,
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Get { key, .. } | Self::Delete(key) | Self::Invalidate(key) => key.len(),
            Self::Set { request, .. } => request.encoded_len(),
            Self::Touch { request, .. } => request.encoded_len(),
            Self::Modify { key, change, .. } => key.len() + change.encoded_len(),
            Self::Copy { from, to, .. } => from.len() + to.len(),
            Self::SetAll(sets) => sets.iter().map(v1::SetRequest::encoded_len).sum(),
        }
    }
}

/// Returns the error for keys that [`Router::can_combine_keys`] refuses.
pub(crate) fn cross_slot() -> Error {
    Error::new(
        reason::CROSS_SLOT,
        "the keys belong to different slots; send one request per key, or give the keys the same hash tag if `cluster.slot_rule` is `hash_tags` or `redis`",
    )
}
