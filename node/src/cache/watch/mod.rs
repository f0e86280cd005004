//! Watch: what is stored if it is asked for, then every change, and now and then a word that there
//! was none.
//!
//! ```text
//! first state   keys ─► … ─► where the scan is ─► …          what changes behind it is told too,
//! changes       only of keys before that place               what changes ahead of it is still to come
//! ```
//! Promises that a client is told of nothing that it may not read, that each message's token is where
//! another watch goes on, on any node, and that a watch which cannot go on ends with the reason. Must
//! never know how changes are kept, or who else watches.

pub(crate) mod dispatch;
pub(crate) mod interests;
pub(crate) mod start;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use holdfast_proto::{
    Key, Scope, Token,
    limits::SCAN_MESSAGE_BYTES,
    reason,
    timeline::{Millis, timestamp},
    v1::{self, watch_event},
};
use holdfast_raft::{
    Change, ChangeKind, Compacted, KeyChange, ReadError, ReadPosition, ReadRequirement, Replica,
    ScanContent, View,
};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::{
    Cache,
    read::{
        answer,
        answer::UpstreamStatus,
        options::{ConsistencyParams, ReadOptions},
    },
};
use crate::{
    cache::{
        target::Target,
        watch::dispatch::{Begin, Lost, Taken, Watching, has_lost_leader},
    },
    error::Error,
    policy::rules::Rules,
    request::{Call, auth::Principal},
};

pub type WatchStream = BoxStream<'static, Result<v1::WatchResponse, Error>>;

const PROGRESS_DEFAULT: Duration = Duration::from_secs(5);
const PROGRESS_MIN: Duration = Duration::from_millis(100);
const PROGRESS_MAX: Duration = Duration::from_secs(60);
/// Rows of a first state that are read at once: a few values of the largest size must not weigh, …
const ROWS_WITH_VALUES: usize = 16;
/// … records without them do not.
const ROWS: usize = 256;
/// What an event takes beside its key, value and tags.
const EVENT_BYTES: usize = 192;

/// A Watch that was checked.
struct Checked {
    target: Target,
    controls: ReadOptions,
    first_state: bool,
    wanted: Wanted,
    progress: Duration,
    may_be_near_cache: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wanted {
    Values,
    Changes,
}

/// A watch on its way.
struct Watch {
    cache: Arc<Cache>,
    asked: Asked,
    shards: Vec<Watched>,
    /// Who comes first in the next message: one that is busy must not keep the others waiting.
    turn: usize,
    /// Something changed.
    wake: Arc<Notify>,
    progress: Duration,
    /// Cancelled when its client may have become another one.
    until_access_changes: Option<CancellationToken>,
    /// The first state was told, and then a token.
    has_begun: bool,
    /// The request has the form that near caches send.
    may_be_near_cache: bool,
}

/// What decides whether and how a change is told.
struct Asked {
    target: Target,
    wanted: Wanted,
    principal: Arc<Principal>,
    rules: Arc<Rules>,
}

/// One shard of a watch.
struct Watched {
    replica: Arc<Replica>,
    changes: Watching,
    /// `None` once all of it was told.
    first_state: Option<FirstState>,
}

/// What is left of what was stored when the watch began.
struct FirstState {
    ahead: VecDeque<(Key, View)>,
    /// Where the next rows begin; `None` behind the last one.
    from: Option<Bytes>,
    /// Rows that the next read asks for, where it reads values.
    rows: usize,
}

/// Events on their way into one message.
#[derive(Default)]
struct Message {
    events: Vec<v1::WatchEvent>,
    bytes: usize,
}

impl Cache {
    pub async fn watch(
        self: &Arc<Self>,
        request: v1::WatchRequest,
        call: &Call,
    ) -> Result<WatchStream, Error> {
        let Checked {
            target,
            controls,
            first_state,
            wanted,
            progress,
            may_be_near_cache,
        } = check(request)?;
        self.goes_on()?;
        let epoch = self.peers()?.identity().epoch;
        let replicas = match &target {
            Target::Key(key) => vec![self.replica_of(key)?.clone()],
            Target::Many(_) => self.all_replicas()?,
        };
        let mut required = controls.seen.clone();
        // A first state is a read, which a node without a leader still serves.
        if !first_state {
            for replica in &replicas {
                check_has_leader(replica)?;
                if let ReadRequirement::Token(token) = &mut required {
                    token.see(replica.shard(), token.watch_start(replica.shard()));
                }
            }
        }
        for replica in &replicas {
            self.has_seen(replica, &required, call).await?;
        }

        let wake = Arc::new(Notify::new());
        let mut oldest = Token::new(epoch);
        let mut shards = Vec::with_capacity(replicas.len());
        let mut is_compacted = false;
        for replica in replicas {
            let begin = match &controls.seen {
                ReadRequirement::Token(token) if !first_state => {
                    Begin::After(token.watch_start(replica.shard()))
                }
                _ => Begin::Now,
            };
            match self.watches.watch(&replica, target.clone(), begin, &wake) {
                Ok(changes) => {
                    oldest.see(replica.shard(), changes.position());
                    shards.push(Watched {
                        first_state: first_state.then(|| FirstState {
                            ahead: VecDeque::new(),
                            from: Some(target.prefix()),
                            rows: 1,
                        }),
                        replica,
                        changes,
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
            asked: Asked {
                target,
                wanted,
                principal: call.principal().clone(),
                rules: self.rules.load_full(),
            },
            shards,
            turn: 0,
            wake,
            progress,
            until_access_changes: call.until_access_changes(),
            has_begun: false,
            may_be_near_cache,
        };
        let messages = stream::unfold(Some(watch), |watch| async {
            let mut watch = watch?;
            let message = watch.next_message().await;
            let goes_on = message.is_ok();
            Some((message, goes_on.then_some(watch)))
        });
        Ok(messages.boxed())
    }

    /// Nobody watches a node that stops.
    fn goes_on(&self) -> Result<(), Error> {
        match self.watches.stopping().is_cancelled() {
            false => Ok(()),
            true => Err(Error::new(
                reason::NOT_READY,
                "the node is shutting down; resume the watch on another node from its last token",
            )),
        }
    }

    /// This replica is as far as the token. One that is level with its leader and is not never will
    /// be.
    async fn has_seen(
        &self,
        replica: &Replica,
        seen: &ReadRequirement,
        call: &Call,
    ) -> Result<(), Error> {
        self.has_caught_up(replica)?;
        let patience = self.settings.session_wait;
        let reached = replica.wait_until_seen(seen, patience, &call.deadline);
        let reached = match reached.await {
            Err(ReadError::Behind { wanted, .. }) => {
                replica.wait_until_level(wanted, &call.deadline).await
            }
            reached => reached,
        };
        reached.map_err(|error| self.sent_to_leader(replica, error.into()))
    }
}

impl Watch {
    /// Changes, as soon as there are some; nothing if there are none for long enough.
    async fn next_message(&mut self) -> Result<v1::WatchResponse, Error> {
        let progress = tokio::time::sleep(self.progress);
        tokio::pin!(progress);
        loop {
            self.check_goes_on()?;
            self.asked.rules = self.cache.rules.load_full();
            // Before anything is read: what is told is no older.
            let standings: Vec<ReadPosition> = self.replicas().map(Replica::standing).collect();
            let mut message = Message::default();
            for n in 0..self.shards.len() {
                let turn = (self.turn + n) % self.shards.len();
                self.shards[turn].tell(&self.asked, &mut message).await?;
                if message.is_full() {
                    self.turn = turn + 1;
                    break;
                }
            }
            if !message.events.is_empty() || !self.has_begun && self.is_complete() {
                return self.message(message, &standings);
            }
            self.replicas().try_for_each(check_has_leader)?;
            let (stopping, access) = (self.cache.watches.stopping(), &self.until_access_changes);
            tokio::select! {
                () = self.wake.notified() => {}
                () = &mut progress => return self.message(message, &standings),
                () = stopping.cancelled() => {}
                () = cancelled(access.as_ref()) => {}
            }
        }
    }

    fn check_goes_on(&self) -> Result<(), Error> {
        self.cache.goes_on()?;
        let access = self.until_access_changes.as_ref();
        if access.is_some_and(CancellationToken::is_cancelled) {
            let message = "access rules changed; resume the watch from its last token";
            return Err(Error::new(reason::ACCESS_CHANGED, message));
        }
        for replica in self.replicas() {
            self.cache.has_caught_up(replica)?;
        }
        Ok(())
    }

    fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.shards.iter().map(|shard| &*shard.replica)
    }

    /// All that was stored has been told.
    fn is_complete(&self) -> bool {
        self.shards.iter().all(|shard| shard.first_state.is_none())
    }

    fn message(
        &mut self,
        message: Message,
        standings: &[ReadPosition],
    ) -> Result<v1::WatchResponse, Error> {
        let peers = self.cache.peers()?;
        let mut token = Token::new(peers.identity().epoch);
        let mut told = Vec::with_capacity(self.shards.len());
        for (shard, standing) in self.shards.iter().zip(standings) {
            let revision = shard.changes.position();
            token.see(shard.replica.shard(), revision);
            // What is not told yet may be older than what is.
            let is_all = revision >= standing.revision;
            let standing = ReadPosition {
                revision,
                current_at: standing.current_at.filter(|_| is_all),
            };
            told.push((&*shard.replica, standing));
        }
        let (replica, _) = self.cache.position(&peers, &told);
        self.has_begun = self.has_begun || self.is_complete();
        Ok(v1::WatchResponse {
            events: message.events,
            token: if !self.has_begun {
                Bytes::new()
            } else if self.may_be_near_cache {
                token.encode_for_near_cache()
            } else {
                token.encode()
            },
            replica: Some(replica),
        })
    }
}

/// Never, where there is nothing to be cancelled.
async fn cancelled(token: Option<&CancellationToken>) {
    match token {
        Some(token) => token.cancelled().await,
        None => std::future::pending().await,
    }
}

impl Watched {
    /// What there is by now, as far as it fits.
    async fn tell(&mut self, asked: &Asked, message: &mut Message) -> Result<(), Error> {
        while !message.is_full() {
            let Some(first_state) = &mut self.first_state else {
                self.tell_changes(asked, message)?;
                return Ok(());
            };
            if let Some((key, view)) = first_state.ahead.pop_front() {
                let now = self.replica.now();
                let is_shown = view.is_live(now) && !view.is_negative();
                if is_shown && asked.principal.may_read(&key) && asked.target.has(&key, view.tags())
                {
                    message.push(asked.stored(&self.replica, &key, &view, now));
                }
                continue;
            }
            // All rows before the next ones are told: first what has changed there meanwhile, or what
            // is kept of changes would have to last for as long as the whole scan.
            if !self.tell_changes(asked, message)? {
                return Ok(());
            }
            self.read_ahead(asked).await?;
        }
        Ok(())
    }

    async fn read_ahead(&mut self, asked: &Asked) -> Result<(), Error> {
        let Some(first_state) = &mut self.first_state else {
            return Ok(());
        };
        let Some(from) = first_state.from.take() else {
            self.first_state = None;
            return Ok(());
        };
        let disk = |error| Error::disk(&error);
        if let Target::Key(key) = &asked.target {
            let view = self.replica.read(key).await.map_err(disk)?;
            first_state.ahead = view.map(|view| (key.clone(), view)).into_iter().collect();
            return Ok(());
        }
        let (rows, shown) = match asked.wanted {
            Wanted::Values => (first_state.rows, ScanContent::Values),
            Wanted::Changes => (ROWS, ScanContent::Records),
        };
        let read = self.replica.scan(asked.target.prefix(), from, rows, shown);
        let read = read.await.map_err(disk)?;
        let bytes = read.entries.iter().map(|(_, view)| view.value_len());
        first_state.rows = match bytes.sum::<usize>() > SCAN_MESSAGE_BYTES {
            true => 1,
            false => (2 * first_state.rows).min(ROWS_WITH_VALUES),
        };
        first_state.ahead = read.entries.into();
        first_state.from = read.next;
        Ok(())
    }

    /// Whether all changes there are by now were told.
    fn tell_changes(&mut self, asked: &Asked, message: &mut Message) -> Result<bool, Error> {
        let scanned = self
            .first_state
            .as_ref()
            .and_then(|first| first.from.as_ref());
        let replica = &self.replica;
        let read = self.changes.read(|change| {
            match &change.what {
                ChangeKind::Scope { scope, deletes } => {
                    let event = asked.scope(replica, change, scope, *deletes);
                    event.into_iter().for_each(|event| message.push(event));
                }
                ChangeKind::Key(_) | ChangeKind::Keys(_) => {
                    for changed in change.keys() {
                        // What lies ahead of the scan will be found as it is then.
                        let is_ahead = scanned.is_some_and(|from| changed.key() >= &from[..]);
                        if !is_ahead && asked.concerns(changed) {
                            message.push(asked.change(replica, change, changed));
                        }
                    }
                }
            }
            match message.is_full() {
                true => Taken::Enough,
                false => Taken::More,
            }
        });
        read.map_err(lost)
    }
}

impl Asked {
    fn concerns(&self, changed: &KeyChange) -> bool {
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
            cause: change.cause.into(),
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
        let behind = UpstreamStatus {
            upstream: self
                .rules
                .policy(key)
                .map_or("", |policy| &*policy.upstream),
            ..UpstreamStatus::default()
        };
        let mut answer = answer::stored(view, now, behind);
        answer.value = answer.value.filter(|_| self.wanted == Wanted::Values);
        answer
    }

    /// `None` if the client may read nothing of it.
    fn scope(
        &self,
        replica: &Replica,
        change: &Change,
        scope: &Scope,
        deletes: bool,
    ) -> Option<v1::WatchEvent> {
        let event = v1::WatchEvent {
            cause: change.cause.into(),
            shard: replica.shard(),
            revision: change.revision,
            at: timestamp(change.at),
            removed: deletes,
            ..Default::default()
        };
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
            ..event
        })
    }

    /// Whether the name of a scope tells the client nothing that it may not know: it has named it
    /// itself, or may read all that there is in it.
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

impl Message {
    fn push(&mut self, event: v1::WatchEvent) {
        let key = match &event.target {
            Some(watch_event::Target::Key(key) | watch_event::Target::Prefix(key)) => key.len(),
            Some(watch_event::Target::Tag(tag)) => tag.len(),
            Some(watch_event::Target::All(_)) | None => 0,
        };
        let value = event
            .answer
            .as_ref()
            .and_then(|answer| answer.value.as_ref());
        let tags: usize = event.tags.iter().map(String::len).sum();
        self.bytes += EVENT_BYTES + key + tags + value.map_or(0, Bytes::len);
        self.events.push(event);
    }

    fn is_full(&self) -> bool {
        self.bytes >= SCAN_MESSAGE_BYTES
    }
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

fn lost(lost: Lost) -> Error {
    match lost {
        Lost::Behind => Error::new(
            reason::TOO_SLOW,
            "the client read the watch too slowly, and the next changes are no longer retained",
        ),
        Lost::Replaced => Error::new(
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

fn check(request: v1::WatchRequest) -> Result<Checked, Error> {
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
    Ok(Checked {
        may_be_near_cache: matches!(target, Target::Many(Scope::All | Scope::Prefix(_)))
            && progress_interval.is_some()
            && !first_state
            && !with_values,
        target,
        controls: ReadOptions::parse(ConsistencyParams {
            token,
            ..Default::default()
        })?,
        first_state,
        wanted: match with_values {
            true => Wanted::Values,
            false => Wanted::Changes,
        },
        progress,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Code;

    #[test]
    fn what_a_watch_cannot_be_names_its_field() {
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
