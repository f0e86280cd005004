//! The read path. Every Get and BatchGet is a batch of keys that passes through two stages:
//!
//! ```text
//! lookup (synchronous)   memory ─► ready
//!                           └────► pending: consistency ─► disk ─► upstream
//! resume (asynchronous)                     └─► leader
//! ```
//! A key whose shard this node does not hold is pending too, and `remote` has a holder run both stages.
//! If none responds, `unheld` answers it in failover mode.
//!
//! A pending key continues from the stage at which it stopped, so it is validated and counted once.
//! This file has the first stage, which begins with `hits`, and `resume` has the second.

pub(crate) mod answer;
pub(crate) mod atomic;
mod batch_get;
pub(crate) mod forward;
pub(crate) mod freshness;
pub mod hits;
pub(crate) mod lease;
pub(crate) mod options;
pub mod provenance;
pub(crate) mod remote;
pub mod remote_hits;
mod resume;
pub(crate) mod session;
pub mod storage;
pub(crate) mod unheld;
mod wait;

use std::sync::Arc;

use arc_swap::Guard;
use bytes::Bytes;
use holdfast_error::Error;
use holdfast_fetch::Refresher;
use holdfast_policy::rules::{CurrentRules, Rules};
use holdfast_proto::{Key, Revision, ShardId, Token, timeline::Millis, v1};
use holdfast_raft::{InMemory, ReadPosition, ReadRequirement, Replica, View};
use holdfast_request::Call;

use self::{
    forward::ConsistencyGate,
    freshness::{Evaluator, Wait},
    hits::HitReader,
    lease::Leases,
    options::{ConsistencyParams, FetchOptions, ReadOptions},
    provenance::{ForwardReason, Provenance},
    remote::{RemoteGet, RemoteRead, RemoteReads},
    storage::PreloadedKeys,
};
pub(crate) use crate::router::position::is_replaying;
use crate::{
    UNRESERVED_BYTES, checked_key, merge_replica_info,
    router::{Router, tokens::SessionTokens},
};

/// Reads that arrive together. They share one set of policies, and one position in each shard.
pub struct ReadBatch {
    rules: Guard<Arc<Rules>>,
    /// The options of the latest read. Consecutive reads mostly have the same session token.
    options: ReadOptions,
    /// The token that came with those options.
    session: Token,
    /// The revisions of all shards before the first lookup.
    revisions: Vec<(ShardId, Revision)>,
    shards: Vec<ShardRead>,
    remote: Vec<RemoteRead>,
    /// The answers must show each transaction entirely or not at all.
    is_atomic: bool,
    /// See [`FetchOptions::is_repeat`].
    is_repeat: bool,
    /// A Get that does not fetch first has the pending fills of a proxy's key committed.
    flushes_fills: bool,
    pub(crate) preloaded: PreloadedKeys,
}

/// The result of the first stage for one Get.
pub(crate) enum Lookup {
    Ready(v1::Answer),
    Pending(PendingRead),
}

/// A Get that memory cannot answer. `ReadPath::resume_get` continues it.
pub enum PendingRead {
    /// A batch of one.
    Key(Box<ReadBatch>),
    /// A LINEARIZABLE Get, whose lookup must follow a ReadIndex round.
    ReadIndex(Key),
    /// A Get with `lease`, which may have to write to the log.
    Lease,
    /// A Get of a proxy's key, whose lookup must follow the commit of pending fills.
    Flush,
    /// A Get whose shard this node does not hold.
    Remote(RemoteGet),
}

/// The part of a batch that belongs to one shard.
pub struct ShardRead {
    replica: Guard<Arc<Replica>>,
    /// Taken before the first lookup, so that a response claims no more than its answers reflect.
    read_position: ReadPosition,
    /// The revision that the response's token requires for this replica's answers.
    required: Revision,
    /// The furthest position of the sessions' earlier reads, which this replica may not have reached.
    furthest_read: Revision,
    now: Millis,
    /// Whether the leader has other policies than this node. Computed on first use.
    leader_policies_differ: Option<bool>,
    pending: Vec<PendingKey>,
    /// How many keys this replica answers itself.
    local_keys: usize,
    /// The replica is behind, and the request accepts that.
    is_behind: bool,
    /// The positions of the responses that the leader gave instead.
    forwarded: Vec<(v1::Replica, Token)>,
    /// Why neither this replica nor the leader could be read.
    failure: Option<Error>,
}

struct PendingKey {
    /// The key's index in its request.
    index: usize,
    key: Key,
    stage: Stage,
}

/// What a pending key waits for next.
pub(crate) enum Stage {
    /// The replica has to catch up or confirm that it is current.
    Consistency,
    /// The entry is on disk, or newer than the batch's position.
    Storage,
    Upstream(Box<Wait>, ForwardReason),
}

part! {
    /// Runs both stages for Gets and BatchGets.
    pub struct ReadPath {
        router: Router,
        tokens: Arc<SessionTokens>,
        rules: CurrentRules,
        refresher: Arc<Refresher>,
        gate: Arc<ConsistencyGate>,
        evaluator: Arc<Evaluator>,
        hits: Arc<HitReader>,
        remote: Arc<RemoteReads>,
        leases: Arc<Leases>,
    }
}

impl ReadPath {
    /// Reads one key, and also reports whether the read went to the upstream.
    pub async fn get(
        &self,
        request: v1::GetRequest,
        call: &Call,
    ) -> Result<(v1::GetResponse, Provenance), Error> {
        self.get_flushing(true, request, call).await
    }

    /// Like [`Self::get`], but leaves pending fills alone.
    pub async fn get_committed(
        &self,
        request: v1::GetRequest,
        call: &Call,
    ) -> Result<(v1::GetResponse, Provenance), Error> {
        self.get_flushing(false, request, call).await
    }

    /// Describes a proxy's pending fill as a stored entry.
    pub fn answer_of_fill(&self, key: &Key, view: &View) -> v1::Answer {
        let rules = self.rules.load();
        let now = self
            .router
            .route(key)
            .map_or(0, |route| self.router.time_of(route));
        // The leader's fill can be ahead of this node's log time.
        let now = now.max(view.changed_at());
        let view = rules.judge(key, view.clone(), now);
        v1::Answer {
            stored: true,
            ..self
                .evaluator
                .stored_answer(key, &view, now, rules.policy(key))
        }
    }

    async fn get_flushing(
        &self,
        flushes_fills: bool,
        request: v1::GetRequest,
        call: &Call,
    ) -> Result<(v1::GetResponse, Provenance), Error> {
        let mut batch = self.brief_batch();
        batch.flushes_fills = flushes_fills;
        let read = match self.lookup_get(&mut batch, &request)? {
            Lookup::Ready(answer) => {
                return Ok((self.get_response(&batch, answer)?, Provenance::Cache));
            }
            Lookup::Pending(read) => read,
        };
        drop(batch);
        Box::pin(self.resume_get(read, &request, call)).await
    }

    /// Returns a batch that may wait.
    pub(crate) fn read_batch(&self) -> ReadBatch {
        let mut batch = self.brief_batch();
        batch.rules = Guard::from_inner(Guard::into_inner(batch.rules));
        batch
    }

    /// Returns a batch that writes no shared reference count. It borrows with guards, of which a thread has
    /// few, so it should be dropped before a wait.
    pub(crate) fn brief_batch(&self) -> ReadBatch {
        ReadBatch {
            revisions: self.tokens.shard_revisions(),
            ..self.session_batch()
        }
    }

    /// Returns a brief batch whose token no watch starts from. It does not visit the shards that it does
    /// not read.
    pub fn session_batch(&self) -> ReadBatch {
        ReadBatch::new(self.rules.load())
    }

    /// Validates a Get and looks it up in memory.
    #[inline]
    pub(crate) fn lookup_get(
        &self,
        batch: &mut ReadBatch,
        request: &v1::GetRequest,
    ) -> Result<Lookup, Error> {
        if request.lease {
            return Ok(Lookup::Pending(PendingRead::Lease));
        }
        let key = batch.validate(request)?;
        let route = self.router.route_of(&key)?;
        if request.only_if_cached && batch.flushes_fills && self.may_be_pending(batch, &key) {
            return Ok(Lookup::Pending(PendingRead::Flush));
        }
        let Some(replica) = route.local() else {
            return Ok(Lookup::Pending(batch.remote_get()));
        };
        if batch.options.requirement == ReadRequirement::Everything {
            return Ok(Lookup::Pending(PendingRead::ReadIndex(key)));
        }
        if batch.shards.is_empty() {
            let (position, now) = (replica.read_position(), replica.now());
            let shard = ShardRead::at(position, now, route.guard(&replica));
            batch.shards = vec![shard];
        }
        let answer = self.lookup(batch, &replica, 0, key, false);
        Ok(batch.finish_get(answer, request))
    }

    fn may_be_pending(&self, batch: &ReadBatch, key: &[u8]) -> bool {
        batch.rules.policy_set().proxy_of(key).is_some()
            && self.refresher.fills().may_be_pending(key)
    }

    /// Returns the answer for `key`, or leaves the key pending in its shard. `is_confirmed` means that
    /// a ReadIndex round has already met the consistency requirement.
    #[inline]
    fn lookup(
        &self,
        batch: &mut ReadBatch,
        replica: &Arc<Replica>,
        index: usize,
        key: Key,
        is_confirmed: bool,
    ) -> Option<v1::Answer> {
        let is_same = |shard: &ShardRead| Arc::ptr_eq(&shard.replica, replica);
        let shard = match batch.shards.iter().position(is_same) {
            Some(known) => &mut batch.shards[known],
            None => batch.shards.push_mut(ShardRead::new(replica.clone())),
        };
        let required = if is_confirmed {
            shard.now = batch.options.now(replica);
            &ReadRequirement::Anything
        } else {
            &batch.options.requirement
        };
        let (rules, fetch) = (&**batch.rules, &batch.options.fetch);
        let evaluator = &self.evaluator;
        let evaluated = if shard.meets(required) {
            match batch.preloaded.read(replica, &key) {
                // Raising the shared position for a newer entry would skip changes to other keys.
                InMemory::Found(view) if view.version() <= shard.read_position.revision => {
                    evaluator.evaluate_in_session(shard, rules, fetch, &key, Some(view))
                }
                InMemory::Absent => evaluator.evaluate_in_session(shard, rules, fetch, &key, None),
                InMemory::Found(_) | InMemory::Unknown => Err(Stage::Storage),
            }
        } else {
            Err(Stage::Consistency)
        };
        match evaluated {
            Ok(answer) => {
                shard.inherit(&batch.session, &batch.options.requirement);
                Some(answer)
            }
            Err(stage) => {
                shard.pending.push(PendingKey { index, key, stage });
                None
            }
        }
    }

    /// Builds the response to a Get from its answer and its batch.
    pub(crate) fn get_response(
        &self,
        batch: &ReadBatch,
        answer: v1::Answer,
    ) -> Result<v1::GetResponse, Error> {
        let (replica, token) = self.batch_position(batch)?;
        Ok(v1::GetResponse {
            answer: Some(answer),
            replica: Some(replica),
            token,
            lease: None,
        })
    }

    /// Returns the replica and the session token for the answers so far. Fails if no shard could be read.
    pub(crate) fn batch_position(&self, batch: &ReadBatch) -> Result<(v1::Replica, Bytes), Error> {
        let shards = || batch.shards.iter();
        let local = shards().filter(|shard| shard.local_keys > 0);
        let mut local: Vec<_> = local
            .map(|shard| (&**shard.replica, shard.read_position))
            .collect();
        let relayed = batch.remote.iter().flat_map(|part| &part.position);
        let forwarded = shards().flat_map(|shard| &shard.forwarded);
        let mut forwarded = forwarded.chain(relayed).peekable();
        if local.is_empty() && forwarded.peek().is_none() {
            let failures = shards().map(|shard| &shard.failure);
            let failures = failures.chain(batch.remote.iter().map(|part| &part.failure));
            if let Some(error) = failures.flatten().next() {
                return Err(error.clone());
            }
            let first = self.router.first();
            local.extend(first.map(|first| (&**first, first.read_position())));
        }
        let (mut position, mut token) = self.router.position(self.router.borrow_peers()?, &local);
        for shard in shards() {
            token.narrow(shard.replica.shard(), shard.required);
        }
        position.stale = shards().any(|shard| shard.is_behind);
        if let Some((leader, _)) = forwarded.peek().filter(|_| local.is_empty()) {
            position = leader.clone();
        }
        for (leader, seen) in forwarded {
            position = merge_replica_info(position, leader);
            token.merge(seen);
        }
        // Keys that were answered separately may reflect different revisions of their shard.
        for shard in shards().filter(|shard| !shard.forwarded.is_empty()) {
            if shard.local_keys > 0 || shard.forwarded.len() > 1 {
                token.set_watch_start(shard.replica.shard(), shard.read_position.revision);
            }
        }
        for part in &batch.remote {
            let Some((holder, seen)) = &part.position else {
                continue;
            };
            position.revision = position.revision.min(holder.revision);
            if let Some(own) = batch.answered_locally(part.shard) {
                let start = own.read_position.revision.min(seen.watch_start(part.shard));
                token.set_watch_start(part.shard, start);
            }
        }
        for shard in shards() {
            token.note_lag(shard.replica.shard(), shard.furthest_read);
        }
        Ok((position, token.with_other_shards(&batch.revisions).encode()))
    }

    /// Returns the revisions that a batch's local answers require, without a watch position.
    pub(crate) fn required_by(&self, batch: &ReadBatch) -> Token {
        let Some(peers) = self.router.borrowed_peers() else {
            return Token::default();
        };
        let mut token = Token::new(peers.identity().epoch);
        for shard in batch.shards.iter().filter(|shard| shard.local_keys > 0) {
            let replica = &shard.replica;
            token.see(replica.shard(), shard.required.min(replica.visible()));
        }
        token
    }
}

impl ReadBatch {
    #[inline]
    fn new(rules: Guard<Arc<Rules>>) -> Self {
        Self {
            rules,
            options: ReadOptions::default(),
            session: Token::default(),
            revisions: Vec::new(),
            shards: Vec::new(),
            remote: Vec::new(),
            is_atomic: false,
            is_repeat: false,
            flushes_fills: true,
            preloaded: PreloadedKeys::default(),
        }
    }

    /// Prepares the batch for another node's Get, whose response covers no earlier one. The parsed options
    /// stay.
    pub(crate) fn begin_relayed(&mut self, value_bytes_max: u64) {
        self.is_repeat = value_bytes_max > UNRESERVED_BYTES as u64;
        self.flushes_fills = false;
        self.shards.clear();
    }

    fn remote_get(&self) -> PendingRead {
        PendingRead::Remote(RemoteGet::after(self.revisions.clone()))
    }

    /// Returns the local part of a shard, if it has answered keys. The shard also has a remote part if
    /// its replica arrived or was withdrawn during the read.
    fn answered_locally(&self, shard: ShardId) -> Option<&ShardRead> {
        let mut parts = self.shards.iter();
        parts.find(|own| own.replica.shard() == shard && own.local_keys > 0)
    }

    /// Returns the key of a Get, and makes its options the batch's.
    #[inline]
    fn validate(&mut self, request: &v1::GetRequest) -> Result<Key, Error> {
        lease::reject_lease_fields(request)?;
        let fetch = FetchOptions::of(request)?;
        let key = checked_key(request.key.clone())?;
        self.use_options(request, fetch)?;
        Ok(key)
    }

    #[inline]
    fn use_options(&mut self, request: &v1::GetRequest, fetch: FetchOptions) -> Result<(), Error> {
        if !self.options.params.is_of(request) {
            self.set_options(ReadOptions::parse(ConsistencyParams::from(request))?);
        }
        self.options.fetch = fetch.check()?;
        self.options.fetch.is_repeat = self.is_repeat;
        Ok(())
    }

    fn set_options(&mut self, options: ReadOptions) {
        self.session = session::request_token(&options);
        self.options = options;
    }

    /// Completes the first stage of a Get. A pending key moves to a batch of its own, so that it
    /// delays no other Get.
    #[inline]
    fn finish_get(&mut self, answer: Option<v1::Answer>, request: &v1::GetRequest) -> Lookup {
        if let Some(mut answer) = answer {
            omit_known_value(&mut answer, request);
            return Lookup::Ready(answer);
        }
        let waiting = self
            .shards
            .iter_mut()
            .filter(|shard| !shard.pending.is_empty());
        Lookup::Pending(PendingRead::Key(Box::new(Self {
            shards: waiting.map(ShardRead::split_pending).collect(),
            remote: Vec::new(),
            is_atomic: false,
            is_repeat: self.is_repeat,
            flushes_fills: false,
            rules: Guard::from_inner(self.rules.clone()),
            options: self.options.clone(),
            session: self.session.clone(),
            revisions: self.revisions.clone(),
            preloaded: PreloadedKeys::default(),
        })))
    }

    fn pending(&self) -> impl Iterator<Item = &PendingKey> {
        self.shards.iter().flat_map(|shard| &shard.pending)
    }
}

impl PendingRead {
    /// Returns whether the read waits for a ReadIndex round.
    pub fn needs_read_index(&self) -> bool {
        matches!(self, Self::ReadIndex(_))
    }

    /// Returns whether a holder answers the read.
    pub fn is_remote(&self) -> bool {
        matches!(self, Self::Remote(_))
    }

    /// Keeps a read that a holder has declined out of further shared calls.
    pub(crate) fn keep_alone(&mut self) {
        if let Self::Remote(get) = self {
            get.is_alone = true;
        }
    }

    /// Returns whether the read waits only for a fetch.
    pub fn needs_upstream(&self) -> bool {
        self.pending().any(PendingKey::needs_upstream)
    }

    /// Returns whether the read waits for the disk next.
    pub fn needs_storage(&self) -> bool {
        self.pending().any(PendingKey::needs_storage)
    }

    fn pending(&self) -> impl Iterator<Item = &PendingKey> {
        let shards = match self {
            Self::Key(batch) => &batch.shards[..],
            Self::ReadIndex(_) | Self::Lease | Self::Flush | Self::Remote(_) => &[],
        };
        shards.iter().flat_map(|shard| &shard.pending)
    }
}

impl PendingKey {
    fn needs_storage(&self) -> bool {
        matches!(self.stage, Stage::Storage)
    }

    fn needs_upstream(&self) -> bool {
        matches!(self.stage, Stage::Upstream(..))
    }
}

impl ShardRead {
    fn new(replica: Arc<Replica>) -> Self {
        Self::at(
            replica.read_position(),
            replica.now(),
            Guard::from_inner(replica),
        )
    }

    fn at(read_position: ReadPosition, now: Millis, replica: Guard<Arc<Replica>>) -> Self {
        Self {
            replica,
            read_position,
            required: 0,
            furthest_read: 0,
            now,
            leader_policies_differ: None,
            pending: Vec::new(),
            local_keys: 0,
            is_behind: false,
            forwarded: Vec::new(),
            failure: None,
        }
    }

    /// Returns whether the replica meets a requirement, at the position that the response will report.
    #[inline]
    fn meets(&self, required: &ReadRequirement) -> bool {
        let is_within = |bound| {
            let current_at = self.read_position.current_at;
            current_at.is_some_and(|at| self.replica.lag_since(at) <= bound)
        };
        self.replica.has_seen(required)
            && !matches!(required, ReadRequirement::Within(bound) if !is_within(*bound))
    }

    /// Returns the number of pending keys that `local_keys` already counts.
    fn awaiting_upstream(&self) -> usize {
        self.pending.iter().filter(|it| it.needs_upstream()).count()
    }

    /// Moves the pending keys into a new part at the same position.
    fn split_pending(&mut self) -> Self {
        let local_keys = self.awaiting_upstream();
        let pending = std::mem::take(&mut self.pending);
        self.local_keys -= local_keys;
        Self {
            pending,
            local_keys,
            ..Self::at(
                self.read_position,
                self.now,
                Guard::from_inner(self.replica.clone()),
            )
        }
    }
}

#[inline]
fn omit_known_value(answer: &mut v1::Answer, request: &v1::GetRequest) {
    if answer.stored && request.if_version_not == Some(answer.version) {
        answer.value = None;
    }
}

#[cfg(test)]
mod tests {
    use holdfast_error::Code;
    use holdfast_proto::v1::{Consistency, GetRequest};

    use super::*;

    fn check(request: GetRequest) -> Result<Key, Error> {
        ReadBatch::new(Guard::from_inner(Arc::default())).validate(&request)
    }

    fn invalid_field(change: fn(&mut GetRequest)) -> String {
        let mut request = GetRequest {
            key: "k".into(),
            ..Default::default()
        };
        change(&mut request);
        let error = check(request).err().unwrap();
        assert_eq!(error.code(), Code::InvalidArgument);
        error.metadata("field").unwrap().to_owned()
    }

    #[test]
    fn invalid_get_names_its_field() {
        const NEGATIVE: prost_types::Duration = prost_types::Duration {
            seconds: -1,
            nanos: 0,
        };
        type Change = fn(&mut GetRequest);
        let cases: [(&str, Change); 9] = [
            ("key", |get| get.key.clear()),
            ("key", |get| get.key = vec![b'k'; 1025].into()),
            ("consistency", |get| get.consistency = 17),
            ("max_staleness", |get| {
                get.set_consistency(Consistency::Bounded)
            }),
            ("on_behind", |get| get.on_behind = 3),
            ("token", |get| get.token = "?".into()),
            ("no_cache", |get| {
                (get.only_if_cached, get.no_cache) = (true, true)
            }),
            ("max_age", |get| get.max_age = Some(NEGATIVE)),
            ("fetch_on_miss", |get| get.fetch_on_miss = 7),
        ];
        for (field, change) in cases {
            assert_eq!(invalid_field(change), field);
        }
    }

    #[test]
    fn get_needs_only_a_key() {
        assert!(
            check(GetRequest {
                key: "k".into(),
                ..Default::default()
            })
            .is_ok()
        );
    }
}
