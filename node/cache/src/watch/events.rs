//! Builds the events of a watch, applies the client's permissions to them, and cuts them into messages.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_policy::rules::Rules;
use holdfast_proto::{
    Key, Scope,
    limits::{CLIENT_MESSAGE_BYTES_MAX, SCAN_MESSAGE_BYTES},
    timeline::{Millis, timestamp},
    v1::{self, watch_event},
};
use holdfast_raft::{Change, KeyChange, Replica, ScanContent, View};
use holdfast_request::auth::Principal;

use crate::{
    read::answer::{self, UpstreamStatus},
    target::Target,
};

/// The estimated size of an event, excluding its key, value and tags.
const EVENT_BYTES: usize = 192;
/// Where a message is cut while the watch buffers are busy. Small events then need no buffer space,
/// and a watcher that waits for it holds little more than one value.
const BUSY_MESSAGE_BYTES: usize = 2 << 10;
/// The events of one revision share a message up to this size, which leaves room for the token.
const REVISION_MESSAGE_BYTES: usize = CLIENT_MESSAGE_BYTES_MAX - (256 << 10);

/// Decides which changes a client receives, and builds their events.
pub(super) struct EventFilter {
    pub(super) target: Target,
    pub(super) content: ScanContent,
    pub(super) principal: Arc<Principal>,
    pub(super) rules: Arc<Rules>,
}

/// The events of the next message.
pub(super) struct EventBatch {
    pub(super) events: Vec<v1::WatchEvent>,
    bytes: usize,
    bytes_max: usize,
}

impl EventFilter {
    pub(super) fn matches(&self, changed: &KeyChange) -> bool {
        self.target.has(changed.key(), changed.tags()) && self.principal.may_read(changed.key())
    }

    pub(super) fn stored(
        &self,
        replica: &Replica,
        key: &Key,
        view: &View,
        now: Millis,
    ) -> v1::WatchEvent {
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

    pub(super) fn change(
        &self,
        replica: &Replica,
        change: &Change,
        changed: &KeyChange,
    ) -> v1::WatchEvent {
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
    pub(super) fn scope(
        &self,
        replica: &Replica,
        change: &Change,
        scope: &Scope,
        deletes: bool,
    ) -> Option<v1::WatchEvent> {
        self.admit(v1::WatchEvent {
            target: Some(match scope {
                Scope::All => watch_event::Target::All(true),
                Scope::Prefix(prefix) => watch_event::Target::Prefix(prefix.clone()),
                Scope::Tag(tag) => watch_event::Target::Tag(tag.clone()),
            }),
            cause: change.cause.into(),
            shard: replica.shard(),
            revision: change.revision,
            at: timestamp(change.at),
            removed: deletes,
            ..Default::default()
        })
    }

    /// Applies the client's permissions to an event. Returns `None` if it may read nothing of the target.
    pub(super) fn admit(&self, mut event: v1::WatchEvent) -> Option<v1::WatchEvent> {
        let scope = match &event.target {
            Some(watch_event::Target::Key(key)) => {
                return self.principal.may_read(key).then_some(event);
            }
            Some(watch_event::Target::Prefix(prefix)) if !self.principal.may_read_under(prefix) => {
                return None;
            }
            Some(watch_event::Target::Prefix(prefix)) => Scope::Prefix(prefix.clone()),
            Some(watch_event::Target::Tag(tag)) => Scope::Tag(tag.clone()),
            Some(watch_event::Target::All(_)) | None => return Some(event),
        };
        if !self.may_know(&scope) {
            event.target = None;
        }
        Some(event)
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
    pub(super) fn new(is_busy: bool) -> Self {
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

    pub(super) fn push(&mut self, event: v1::WatchEvent) {
        self.bytes += event_bytes(&event);
        self.events.push(event);
    }

    /// Returns whether the batch has room for events that must stay together.
    pub(super) fn fits(&self, events: &[v1::WatchEvent]) -> bool {
        let bytes: usize = events.iter().map(event_bytes).sum();
        bytes == 0 || self.events.is_empty() || self.bytes + bytes <= self.bytes_max
    }

    /// Returns whether another event of the same revision has to go into the next message.
    pub(super) fn is_split_before(&self, event: &v1::WatchEvent) -> bool {
        self.bytes + event_bytes(event) > REVISION_MESSAGE_BYTES
    }

    pub(super) fn is_full(&self) -> bool {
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

#[cfg(test)]
mod tests {
    use holdfast_policy::glob::Glob;
    use holdfast_request::auth::{Budget, Grant};

    use super::*;

    #[test]
    fn relayed_events_are_filtered_by_the_clients_grants() {
        use watch_event::Target::{All, Key, Prefix, Tag};
        let grant = Grant {
            read: vec![Glob::parse("user/*").unwrap()],
            ..Grant::default()
        };
        let principal = Principal::client("web".into(), grant, &[], Budget::default());
        let filter = EventFilter {
            target: Target::Many(Scope::All),
            content: ScanContent::Values,
            principal: Arc::new(principal),
            rules: Arc::default(),
        };
        let admitted = |target| {
            let event = v1::WatchEvent {
                target: Some(target),
                ..Default::default()
            };
            filter.admit(event).map(|event| event.target)
        };
        for visible in [Key("user/1".into()), All(true)] {
            assert_eq!(admitted(visible.clone()), Some(Some(visible)));
        }
        assert_eq!(admitted(Key("secret/1".into())), None);
        assert_eq!(admitted(Prefix("secret/".into())), None);
        assert_eq!(admitted(Prefix("us".into())), Some(None));
        assert_eq!(admitted(Tag("staff".into())), Some(None));
    }
}
