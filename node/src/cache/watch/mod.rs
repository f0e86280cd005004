//! Watch: streams the stored entries if requested, then every change, with periodic progress messages.
//!
//! ```text
//! first state   keys ─► … ─► scan position ─► …
//! changes       sent only for keys before the scan position; the scan will find the others
//! ```
//! A client receives nothing that it may not read. Each message's token resumes the watch on any
//! node. A watch that cannot continue ends with the reason.

pub(crate) mod dispatch;
mod interests;
pub(crate) mod start;

use std::{sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use holdfast_proto::{
    Key, Scope, Token,
    limits::{CLIENT_MESSAGE_BYTES_MAX, SCAN_MESSAGE_BYTES},
    reason,
    timeline::{Millis, timestamp},
    v1::{self, watch_event},
};
use holdfast_raft::{
    Change, ChangeKind, Compacted, KeyChange, ReadPosition, ReadRequirement, Replica, ScanContent,
    View,
};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use self::dispatch::{
    ReadControl, StartPosition, Subscription, SubscriptionError, has_lost_leader,
};
use super::{
    Cache,
    read::{
        answer::{self, UpstreamStatus},
        options::{ConsistencyParams, ReadOptions},
        scan::RowBuffer,
    },
    target::Target,
};
use crate::{
    error::Error,
    policy::rules::Rules,
    request::{Call, Permit, auth::Principal},
};

pub type WatchStream = BoxStream<'static, Result<v1::WatchResponse, Error>>;

const PROGRESS_DEFAULT: Duration = Duration::from_secs(5);
const PROGRESS_MIN: Duration = Duration::from_millis(100);
const PROGRESS_MAX: Duration = Duration::from_secs(60);
/// The estimated size of an event, excluding its key, value and tags.
const EVENT_BYTES: usize = 192;
/// Where a message is cut while the watch buffers are busy. Small events then need no buffer space,
/// and a watcher that waits for it holds little more than one value.
const BUSY_MESSAGE_BYTES: usize = 2 << 10;
/// The events of one revision share a message up to this size, which leaves room for the token.
const REVISION_MESSAGE_BYTES: usize = CLIENT_MESSAGE_BYTES_MAX - (256 << 10);

/// A validated Watch request.
struct WatchParams {
    target: Target,
    options: ReadOptions,
    first_state: bool,
    content: ScanContent,
    progress: Duration,
    may_be_near_cache: bool,
}

/// The state of a running watch.
struct Watch {
    cache: Arc<Cache>,
    filter: EventFilter,
    shards: Vec<ShardWatch>,
    /// The shard that goes first in the next message, so that a busy one cannot starve the others.
    turn: usize,
    /// Notified when a shard has changes to read.
    wake: Arc<Notify>,
    progress: Duration,
    /// Cancelled when the client's identity or permissions may have changed.
    until_access_changes: Option<CancellationToken>,
    call: Call,
    /// The first state and a token have been sent.
    has_begun: bool,
    /// The request has the form that near caches send.
    may_be_near_cache: bool,
}

/// Decides which changes a client receives, and builds their events.
struct EventFilter {
    target: Target,
    content: ScanContent,
    principal: Arc<Principal>,
    rules: Arc<Rules>,
}

/// One shard of a watch.
struct ShardWatch {
    replica: Arc<Replica>,
    changes: Subscription,
    /// The scan of the entries that were stored when the watch began; `None` once all are sent.
    first_state: Option<RowBuffer>,
    /// The keys of the next change that earlier messages have covered.
    keys_sent: usize,
}

/// The events of the next message.
struct EventBatch {
    events: Vec<v1::WatchEvent>,
    bytes: usize,
    bytes_max: usize,
}

impl Cache {
    pub async fn watch(
        self: &Arc<Self>,
        request: v1::WatchRequest,
        call: &Call,
    ) -> Result<WatchStream, Error> {
        let WatchParams {
            target,
            options,
            first_state,
            content,
            progress,
            may_be_near_cache,
        } = check(request)?;
        self.check_running()?;
        let epoch = self.peers()?.identity().epoch;
        let replicas = match &target {
            Target::Key(key) => vec![self.replica_of(key)?.clone()],
            Target::Many(_) => self.all_replicas()?,
        };
        let mut required = options.clone();
        // Failover mode must not start a watch behind its token.
        required.params.on_behind = v1::OnBehind::Error.into();
        // A first state is a read, which a node without a leader still serves.
        if !first_state {
            for replica in &replicas {
                check_has_leader(replica)?;
                if let ReadRequirement::Token(token) = &mut required.requirement {
                    token.see(replica.shard(), token.watch_start(replica.shard()));
                }
            }
        }
        for replica in &replicas {
            self.wait_for_local_read(replica, &required, &call.deadline)
                .await?;
        }

        let wake = Arc::new(Notify::new());
        let mut oldest = Token::new(epoch);
        let mut shards = Vec::with_capacity(replicas.len());
        let mut is_compacted = false;
        for replica in replicas {
            let begin = match &options.requirement {
                ReadRequirement::Token(token) if !first_state => {
                    StartPosition::After(token.watch_start(replica.shard()))
                }
                _ => StartPosition::Now,
            };
            match self.watches.watch(&replica, target.clone(), begin, &wake) {
                Ok(changes) => {
                    oldest.see(replica.shard(), changes.position());
                    shards.push(ShardWatch {
                        first_state: first_state.then(|| RowBuffer::new(target.prefix())),
                        replica,
                        changes,
                        keys_sent: 0,
                    });
                }
                Err(Compacted { oldest: kept }) => {
                    is_compacted = true;
                    oldest.see(replica.shard(), kept);
                }
            }
        }
        if is_compacted {
            return Err(compacted(&oldest));
        }
        let watch = Watch {
            cache: self.clone(),
            filter: EventFilter {
                target,
                content,
                principal: call.principal().clone(),
                rules: self.rules.load_full(),
            },
            shards,
            turn: 0,
            wake,
            progress,
            until_access_changes: call.until_access_changes(),
            call: call.clone(),
            has_begun: false,
            may_be_near_cache,
        };
        let messages = stream::unfold(Some(watch), |watch| async {
            let mut watch = watch?;
            let message = watch.next_message().await;
            let is_ok = message.is_ok();
            Some((message, is_ok.then_some(watch)))
        });
        Ok(messages.boxed())
    }

    /// Fails if the node is out of service or shutting down.
    fn check_running(&self) -> Result<(), Error> {
        if let Some(why) = self.replicas.why_retired() {
            return Err(Error::not_ready(Some(why)));
        }
        if self.watches.stopping().is_cancelled() {
            Err(Error::new(
                reason::NOT_READY,
                "the node is shutting down; resume the watch on another node from its last token",
            ))
        } else {
            Ok(())
        }
    }
}

impl Watch {
    /// Returns the next events, or an empty message after the progress interval.
    async fn next_message(&mut self) -> Result<v1::WatchResponse, Error> {
        let progress = tokio::time::sleep(self.progress);
        tokio::pin!(progress);
        loop {
            self.check_can_continue()?;
            self.filter.rules = self.cache.rules.load_full();
            // Taken before reading, so that the events are at least this recent.
            let read_positions: Vec<ReadPosition> =
                self.replicas().map(Replica::standing).collect();
            let is_busy = self
                .call
                .permit()
                .is_some_and(Permit::watch_buffers_are_busy);
            let mut message = EventBatch::new(is_busy);
            for n in 0..self.shards.len() {
                let turn = (self.turn + n) % self.shards.len();
                self.shards[turn]
                    .collect_events(&self.filter, &mut message)
                    .await?;
                if message.is_full() {
                    self.turn = turn + 1;
                    break;
                }
            }
            if !message.events.is_empty() || !self.has_begun && self.is_complete() {
                return self.message(message, &read_positions);
            }
            self.replicas().try_for_each(check_has_leader)?;
            let (stopping, access) = (self.cache.watches.stopping(), &self.until_access_changes);
            tokio::select! {
                () = self.wake.notified() => {}
                () = &mut progress => return self.message(message, &read_positions),
                () = stopping.cancelled() => {}
                () = cancelled(access.as_ref()) => {}
            }
        }
    }

    fn check_can_continue(&self) -> Result<(), Error> {
        self.cache.check_running()?;
        let access = self.until_access_changes.as_ref();
        if access.is_some_and(CancellationToken::is_cancelled) {
            let message = "access rules changed; resume the watch from its last token";
            return Err(Error::new(reason::ACCESS_CHANGED, message));
        }
        for replica in self.replicas() {
            self.cache.check_caught_up(replica)?;
        }
        Ok(())
    }

    fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.shards.iter().map(|shard| &*shard.replica)
    }

    /// Returns whether the first state has been sent completely.
    fn is_complete(&self) -> bool {
        self.shards.iter().all(|shard| shard.first_state.is_none())
    }

    fn message(
        &mut self,
        message: EventBatch,
        read_positions: &[ReadPosition],
    ) -> Result<v1::WatchResponse, Error> {
        let peers = self.cache.peers()?;
        let mut token = Token::new(peers.identity().epoch);
        let mut reported = Vec::with_capacity(self.shards.len());
        for (shard, read_position) in self.shards.iter().zip(read_positions) {
            let revision = shard.changes.position();
            token.see(shard.replica.shard(), revision);
            // With changes still unsent, the stream is not as current as the replica.
            let is_all = revision >= read_position.revision;
            let read_position = ReadPosition {
                revision,
                current_at: read_position.current_at.filter(|_| is_all),
            };
            reported.push((&*shard.replica, read_position));
        }
        let (replica, _) = self.cache.position(&peers, &reported);
        self.has_begun = self.has_begun || self.is_complete();
        Ok(v1::WatchResponse {
            events: message.events,
            token: if !self.has_begun {
                Bytes::new()
            } else if self.may_be_near_cache {
                token.encode_for_near_cache()
            } else {
                token.encode_for_watch()
            },
            replica: Some(replica),
        })
    }
}

/// Resolves when `token` is cancelled; never, if there is none.
async fn cancelled(token: Option<&CancellationToken>) {
    match token {
        Some(token) => token.cancelled().await,
        None => std::future::pending().await,
    }
}

impl ShardWatch {
    /// Adds the available events to `message` until it is full.
    async fn collect_events(
        &mut self,
        filter: &EventFilter,
        message: &mut EventBatch,
    ) -> Result<(), Error> {
        while !message.is_full() {
            let Some(first_state) = &mut self.first_state else {
                self.collect_changes(filter, message)?;
                return Ok(());
            };
            if let Some((key, view)) = first_state.ahead.pop_front() {
                let now = self.replica.now();
                let is_visible = view.is_live(now) && !view.is_negative();
                if is_visible
                    && filter.principal.may_read(&key)
                    && filter.target.has(&key, view.tags())
                {
                    message.push(filter.stored(&self.replica, &key, &view, now));
                }
                continue;
            }
            // Send the changes to the rows scanned so far before reading more. Otherwise the feed would
            // have to retain them for the whole scan.
            if !self.collect_changes(filter, message)? {
                return Ok(());
            }
            self.read_ahead(filter).await?;
        }
        Ok(())
    }

    async fn read_ahead(&mut self, filter: &EventFilter) -> Result<(), Error> {
        let Some(first_state) = &mut self.first_state else {
            return Ok(());
        };
        if first_state.from.is_none() {
            self.first_state = None;
        } else if let Target::Key(key) = &filter.target {
            first_state.from = None;
            let view = self.replica.read(key).await;
            let view = view.map_err(|error| Error::disk(&error))?;
            first_state.ahead = view.map(|view| (key.clone(), view)).into_iter().collect();
        } else {
            let prefix = filter.target.prefix();
            let read = first_state.read_ahead(&self.replica, &prefix, filter.content);
            read.await?;
        }
        Ok(())
    }

    /// Adds changes to `message`, and returns whether the watch has caught up.
    fn collect_changes(
        &mut self,
        filter: &EventFilter,
        message: &mut EventBatch,
    ) -> Result<bool, Error> {
        let scanned = self
            .first_state
            .as_ref()
            .and_then(|first| first.from.as_ref());
        let (replica, keys_sent) = (&self.replica, &mut self.keys_sent);
        let read = self.changes.read(|change| {
            match &change.what {
                ChangeKind::Scope { scope, deletes } => {
                    let event = filter.scope(replica, change, scope, *deletes);
                    event.into_iter().for_each(|event| message.push(event));
                }
                ChangeKind::Key(_) | ChangeKind::Keys(_) => {
                    let keys = change.keys().iter().enumerate();
                    for (index, changed) in keys.skip(std::mem::take(keys_sent)) {
                        // The scan will read the later keys in their new state.
                        let is_ahead = scanned.is_some_and(|from| changed.key() >= &from[..]);
                        if !is_ahead && filter.matches(changed) {
                            let event = filter.change(replica, change, changed);
                            if message.bytes + event_bytes(&event) > REVISION_MESSAGE_BYTES {
                                *keys_sent = index;
                                return ReadControl::Repeat;
                            }
                            message.push(event);
                        }
                    }
                }
            }
            if message.is_full() {
                ReadControl::Stop
            } else {
                ReadControl::Continue
            }
        });
        read.map_err(subscription_error)
    }
}

impl EventFilter {
    fn matches(&self, changed: &KeyChange) -> bool {
        self.target.has(changed.key(), changed.tags()) && self.principal.may_read(changed.key())
    }

    fn stored(&self, replica: &Replica, key: &Key, view: &View, now: Millis) -> v1::WatchEvent {
        v1::WatchEvent {
            cause: v1::ChangeCause::Stored.into(),
            target: Some(watch_event::Target::Key(key.as_bytes().clone())),
            shard: replica.shard(),
            revision: view.changed(),
            at: None,
            removed: false,
            answer: Some(self.answer(key, view, now)),
            tags: view.tags().to_vec(),
        }
    }

    fn change(&self, replica: &Replica, change: &Change, changed: &KeyChange) -> v1::WatchEvent {
        let (key, view, now) = (changed.owned_key(), changed.view(), replica.now());
        v1::WatchEvent {
            cause: changed.cause().into(),
            target: Some(watch_event::Target::Key(key.as_bytes().clone())),
            shard: replica.shard(),
            revision: change.revision,
            at: timestamp(change.at),
            removed: view.is_none(),
            tags: view
                .as_ref()
                .map_or_else(Vec::new, |view| view.tags().to_vec()),
            answer: view.map(|view| self.answer(&key, &view, now)),
        }
    }

    fn answer(&self, key: &Key, view: &View, now: Millis) -> v1::Answer {
        let status = UpstreamStatus {
            upstream: self
                .rules
                .policy(key)
                .map_or("", |policy| &*policy.upstream),
            ..UpstreamStatus::default()
        };
        let view = self.rules.judge(key, view.clone(), now);
        let mut answer = answer::stored(&view, now, status);
        answer.value = answer.value.filter(|_| self.content == ScanContent::Values);
        answer
    }

    /// Builds the event for a change to a whole scope, or `None` if the client may read none of it.
    fn scope(
        &self,
        replica: &Replica,
        change: &Change,
        scope: &Scope,
        deletes: bool,
    ) -> Option<v1::WatchEvent> {
        let named = match scope {
            Scope::All => Some(watch_event::Target::All(true)),
            Scope::Prefix(prefix) if !self.principal.may_read_under(prefix) => return None,
            Scope::Prefix(prefix) => self
                .may_know(scope)
                .then(|| watch_event::Target::Prefix(prefix.clone())),
            Scope::Tag(tag) => self
                .may_know(scope)
                .then(|| watch_event::Target::Tag(tag.clone())),
        };
        Some(v1::WatchEvent {
            target: named,
            cause: change.cause.into(),
            shard: replica.shard(),
            revision: change.revision,
            at: timestamp(change.at),
            removed: deletes,
            ..Default::default()
        })
    }

    /// Returns whether the client may learn a scope's name: it named the scope itself, or may read
    /// everything in it.
    fn may_know(&self, scope: &Scope) -> bool {
        match (&self.target, scope) {
            (Target::Many(own), scope) if own == scope => true,
            (_, Scope::Prefix(prefix)) => {
                self.target.prefix().starts_with(prefix)
                    || self.principal.may_read_all_under(prefix)
            }
            (_, Scope::All | Scope::Tag(_)) => self.principal.may_read_all(),
        }
    }
}

impl EventBatch {
    fn new(is_busy: bool) -> Self {
        Self {
            events: Vec::new(),
            bytes: 0,
            bytes_max: if is_busy {
                BUSY_MESSAGE_BYTES
            } else {
                SCAN_MESSAGE_BYTES
            },
        }
    }

    fn push(&mut self, event: v1::WatchEvent) {
        self.bytes += event_bytes(&event);
        self.events.push(event);
    }

    fn is_full(&self) -> bool {
        self.bytes >= self.bytes_max
    }
}

/// Estimates the encoded size of an event.
fn event_bytes(event: &v1::WatchEvent) -> usize {
    let key = match &event.target {
        Some(watch_event::Target::Key(key) | watch_event::Target::Prefix(key)) => key.len(),
        Some(watch_event::Target::Tag(tag)) => tag.len(),
        Some(watch_event::Target::All(_)) | None => 0,
    };
    let answer = event.answer.as_ref().map_or(0, |answer| {
        answer.content_type.len() + answer.value.as_ref().map_or(0, Bytes::len)
    });
    let tags: usize = event.tags.iter().map(|tag| tag.len() + 3).sum();
    EVENT_BYTES + key + tags + answer
}

/// Fails with BEHIND, on which clients try another node at once. On NO_LEADER they would wait for this one.
fn check_has_leader(replica: &Replica) -> Result<(), Error> {
    if !has_lost_leader(replica) {
        return Ok(());
    }
    let message = format!(
        "this node has lost the leader of shard {} and receives no changes: resume the watch on another node from its last token",
        replica.shard()
    );
    Err(Error::new(reason::BEHIND, message))
}

fn subscription_error(error: SubscriptionError) -> Error {
    match error {
        SubscriptionError::TooSlow => Error::new(
            reason::TOO_SLOW,
            "the client read the watch too slowly, and the next changes are no longer retained",
        ),
        SubscriptionError::Replaced => Error::new(
            reason::NOT_READY,
            "this node's data was replaced by a snapshot; resume the watch on another node from its last token",
        ),
    }
}

fn compacted(oldest: &Token) -> Error {
    let message =
        "this node no longer retains all changes after the token; start a new watch without it";
    Error::new(reason::COMPACTED, message)
        .with(reason::FIELD, "token")
        .with(reason::OLDEST, URL_SAFE_NO_PAD.encode(oldest.encode()))
}

fn check(request: v1::WatchRequest) -> Result<WatchParams, Error> {
    let v1::WatchRequest {
        target,
        token,
        first_state,
        with_values,
        progress_interval,
    } = request;
    let progress = match progress_interval.map(Duration::try_from) {
        None => PROGRESS_DEFAULT,
        Some(Ok(progress)) if (PROGRESS_MIN..=PROGRESS_MAX).contains(&progress) => progress,
        Some(_) => {
            return Err(Error::field(
                "progress_interval",
                "must be between 100 ms and 1 min",
            ));
        }
    };
    let target = target.try_into()?;
    Ok(WatchParams {
        may_be_near_cache: matches!(target, Target::Many(Scope::All | Scope::Prefix(_)))
            && progress_interval.is_some()
            && !first_state
            && !with_values,
        target,
        options: ReadOptions::parse(ConsistencyParams {
            token,
            ..Default::default()
        })?,
        first_state,
        content: if with_values {
            ScanContent::Values
        } else {
            ScanContent::Records
        },
        progress,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Code;

    #[test]
    fn invalid_watch_names_its_field() {
        let field = |change: fn(&mut v1::WatchRequest)| {
            let mut request = v1::WatchRequest {
                target: Some(v1::watch_request::Target::All(true)),
                ..Default::default()
            };
            change(&mut request);
            let error = check(request).err()?;
            assert_eq!(error.code(), Code::InvalidArgument);
            error.metadata("field").map(str::to_owned)
        };
        let interval = |seconds, nanos| Some(prost_types::Duration { seconds, nanos });
        assert_eq!(field(|_| ()), None);
        assert_eq!(field(|watch| watch.target = None).as_deref(), Some("key"));
        assert_eq!(
            field(|watch| watch.token = "nonsense".into()).as_deref(),
            Some("token")
        );
        for (seconds, nanos) in [(0, 0), (-1, 0), (0, 99_000_000), (61, 0)] {
            let request = v1::WatchRequest {
                target: Some(v1::watch_request::Target::All(true)),
                progress_interval: interval(seconds, nanos),
                ..Default::default()
            };
            let error = check(request).err().unwrap();
            assert_eq!(error.metadata("field"), Some("progress_interval"));
        }
    }
}
