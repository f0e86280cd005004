//! Watches one shard on this node's replica.
//!
//! ```text
//! first state   keys ─► … ─► scan position ─► …
//! changes       sent only for keys before the scan position; the scan will find the others
//! ```
//! The cursor covers exactly the events that were collected, also after a failure. Any replica that
//! has reached it and retains the later changes can continue from it.

use std::{pin::pin, sync::Arc, time::Duration};

use holdfast_error::Error;
use holdfast_proto::{Revision, Token, peer::WatchCursor, reason, v1};
use holdfast_raft::{ChangeKind, Deadline, ReadPosition, ReadRequirement, Replica, Route};

use super::{
    Watch,
    dispatch::{ReadControl, StartPosition, Subscription, SubscriptionError, has_lost_leader},
    events::{EventBatch, EventFilter},
};
use crate::{
    fanout::range::{RowBuffer, check_in_service},
    relay::while_in_service,
    router::Router,
    target::Target,
};

/// One shard of a watch.
pub(crate) struct ShardWatch {
    replica: Arc<Replica>,
    changes: Subscription,
    /// The scan of the entries that were stored when the watch began; `None` once all are sent.
    first_state: Option<RowBuffer>,
    /// The keys of the next change that earlier messages have covered.
    keys_sent: usize,
    /// Taken before the events of a message are read, so that they are at least this recent.
    read_position: ReadPosition,
}

/// How far a watch has come in one shard.
#[derive(Clone)]
pub(super) struct ShardProgress {
    pub(super) cursor: WatchCursor,
    /// The monotonic time at which the cursor covered every acknowledged write, if that is known.
    pub(super) current_at: Option<Duration>,
}

/// Why a replica cannot continue from a cursor.
#[derive(Clone)]
pub(crate) enum ResumeError {
    /// It retains only the changes after this revision.
    Compacted(Revision),
    Failed(Error),
}

impl From<Error> for ResumeError {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl ShardWatch {
    /// Waits until this node's replica has reached the cursor and the client's token, and subscribes.
    pub(super) async fn open(
        watch: &Watch,
        cursor: &WatchCursor,
        deadline: &Deadline,
    ) -> Result<Self, ResumeError> {
        let (watches, gate, shard) = (&watch.watches, &watch.watches.gate, cursor.shard);
        let replica = watches.router.route_to(shard).and_then(Route::local);
        let replica = replica.ok_or_else(|| Error::not_here(shard))?.into_owned();
        // A first state is a read, which a node without a leader still serves.
        if !cursor.in_first_state {
            check_follows_leader(&replica)?;
        }
        let mut required = watch.params.options.clone();
        // Failover mode must not start a watch behind its token.
        required.params.on_behind = v1::OnBehind::Error.into();
        if let Some(revision) = cursor.after {
            let mut token = match required.requirement {
                ReadRequirement::Token(token) => token,
                _ => Token::new(watches.router.require_peers()?.identity().epoch),
            };
            token.see(shard, revision);
            required.requirement = ReadRequirement::Token(token);
        }
        let wait = pin!(gate.wait_for_local_read(&replica, &required, deadline));
        let waited = while_in_service(&replica, wait).await;
        waited.ok_or_else(|| Error::not_here(shard))??;

        let start = cursor
            .after
            .map_or(StartPosition::Now, StartPosition::After);
        let target = watch.filter.target.clone();
        let (dispatcher, wake) = (&watches.dispatcher, &watch.wake);
        let changes = dispatcher.watch(&replica, target, start, wake);
        let first_state = || RowBuffer::at(cursor.first_state_from.clone());
        Ok(Self {
            changes: changes.map_err(|compacted| ResumeError::Compacted(compacted.oldest))?,
            first_state: cursor.in_first_state.then(first_state),
            keys_sent: usize::try_from(cursor.keys_sent).unwrap_or(usize::MAX),
            read_position: replica.read_position(),
            replica: replica.clone(),
        })
    }

    pub(super) fn replica(&self) -> &Replica {
        &self.replica
    }

    pub(super) fn progress(&self) -> ShardProgress {
        let (revision, first_state) = (self.changes.position(), self.first_state.as_ref());
        // With changes still unsent, the stream is not as current as the replica.
        let is_all = revision >= self.read_position.revision;
        ShardProgress {
            cursor: WatchCursor {
                shard: self.replica.shard(),
                after: Some(revision),
                keys_sent: self.keys_sent as u64,
                in_first_state: first_state.is_some(),
                first_state_from: first_state.and_then(RowBuffer::next).cloned(),
            },
            current_at: self.read_position.current_at.filter(|_| is_all),
        }
    }

    /// Takes the position for the next message. Fails if the replica has no usable state.
    pub(super) fn begin_message(&mut self, router: &Router) -> Result<(), Error> {
        router.check_caught_up(&self.replica)?;
        self.read_position = self.replica.read_position();
        Ok(())
    }

    /// Fails if the replica is withdrawn, or if `needs_leader` and it has lost its leader or is stuck.
    pub(super) fn check_receives_changes(&self, needs_leader: bool) -> Result<(), Error> {
        check_in_service(&self.replica)?;
        if needs_leader {
            check_follows_leader(&self.replica)
        } else {
            Ok(())
        }
    }

    /// Adds the available events to `message` until it is full.
    pub(super) async fn collect_events(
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
            let view = self.replica.read(key).await;
            let view = view.map_err(|error| Error::disk(&error))?;
            check_in_service(&self.replica)?;
            first_state.from = None;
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
        let first_state = self.first_state.as_ref();
        let scanned = first_state.and_then(|first| first.from.as_ref());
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
                            if message.is_split_before(&event) {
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

/// Fails with BEHIND, on which clients try another node at once. On NO_LEADER they would wait for this one.
fn check_follows_leader(replica: &Replica) -> Result<(), Error> {
    let problem = if has_lost_leader(replica) {
        "has lost"
    } else if replica.is_stuck() {
        "cannot catch up with"
    } else {
        return Ok(());
    };
    let message = format!(
        "this node {problem} the leader of shard {} and receives no changes: resume the watch on another node from its last token",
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
