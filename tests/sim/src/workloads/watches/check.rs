//! Checks that a watch delivers every change after its start once and in order, and nothing else.

use std::collections::BTreeSet;

use holdfast_proto::{
    Token,
    v1::{self, ChangeCause, watch_event},
};

use crate::workloads::key_group::{
    ClusterTime, KeyGroup, Operation, Span, Step, Target,
    client::decode,
    model::{Floor, KeyState, Observation, number},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Watched {
    Key(usize),
    Tag(usize),
    /// All keys of the group.
    Prefix,
}

/// The client's state when the watch began.
pub(super) enum Start {
    /// Becomes `Read` once the first state is complete.
    FirstState,
    Read(Vec<Observation>),
    /// The group's write with this index.
    Write(usize),
}

/// The messages that a client received over all the streams of one watch.
pub(super) struct Watch {
    pub(super) watched: Watched,
    start: Start,
    events: Vec<v1::WatchEvent>,
    /// The revisions of the last event or token, whichever is later.
    received: Token,
    /// The last token, and when the first one arrived.
    position: Option<(Token, Span)>,
}

pub(super) fn check(group: &KeyGroup, watches: &[Watch], time: &ClusterTime) -> Result<(), String> {
    let keys = 0..group.keys.len();
    let states: Vec<_> = keys.map(|key| group.states(key)).collect();
    watches.iter().try_for_each(|watch| {
        let checked = watch.check(group, &states, time);
        checked.map_err(|violation| format!("{watch}: {violation}"))
    })
}

impl Watch {
    pub(super) fn new(watched: Watched, start: Start) -> Self {
        Self {
            watched,
            start,
            events: Vec::new(),
            received: Token::default(),
            position: None,
        }
    }

    pub(super) fn has_begun(&self) -> bool {
        self.position.is_some()
    }

    /// Records a message and checks its order. `span` lasts from the request to the message.
    pub(super) fn receive(
        &mut self,
        group: &KeyGroup,
        span: Span,
        message: v1::WatchResponse,
    ) -> Result<(), String> {
        for event in message.events {
            let is_in_order = if event.cause() == ChangeCause::Stored {
                let is_repeat = |seen: &v1::WatchEvent| {
                    seen.cause == event.cause && seen.target == event.target
                };
                matches!(self.start, Start::FirstState) && !self.events.iter().any(is_repeat)
            } else {
                // One sweep removes several keys.
                let continues_sweep = self.events.last().is_some_and(|last| {
                    (last.cause(), last.shard) == (ChangeCause::Sweep, event.shard)
                        && last.revision == event.revision
                        && last.target != event.target
                });
                let is_new = event.revision > self.received.revision(event.shard);
                self.received.see(event.shard, event.revision);
                is_new || continues_sweep
            };
            if !is_in_order {
                return Err(format!("{event:?} is a duplicate or out of order"));
            }
            self.events.push(event);
        }
        if message.token.is_empty() {
            return Ok(());
        }
        let token = decode(&message.token);
        for (shard, revision) in token.seen() {
            if revision < self.received.revision(shard) {
                return Err(format!(
                    "the token went back to {revision} in shard {shard}"
                ));
            }
            self.received.see(shard, revision);
        }
        if matches!(self.start, Start::FirstState) {
            let keys = self.keys(group);
            self.start = Start::Read(keys.map(|key| self.stored(group, key, span)).collect());
        }
        let begun = self.position.as_ref().map_or(span, |(_, begun)| *begun);
        self.position = Some((token, begun));
        Ok(())
    }

    /// Returns what the first state said about a key.
    fn stored(&self, group: &KeyGroup, key: usize, span: Span) -> Observation {
        let target = Some(watch_event::Target::Key(group.key(key)));
        let mut events = self.events.iter();
        let event =
            events.find(|event| event.cause() == ChangeCause::Stored && event.target == target);
        let answer = event.and_then(|event| event.answer.as_ref());
        Observation::new(key, span, Floor::default(), answer)
    }

    fn keys(&self, group: &KeyGroup) -> std::ops::Range<usize> {
        match self.watched {
            Watched::Key(key) => key..key + 1,
            Watched::Tag(_) | Watched::Prefix => 0..group.keys.len(),
        }
    }

    fn check(
        &self,
        group: &KeyGroup,
        states: &[Vec<KeyState>],
        time: &ClusterTime,
    ) -> Result<(), String> {
        let steps = group.steps.borrow();
        let mut delivered = BTreeSet::new();
        for event in self.events.iter().filter(|event| is_write(group, event)) {
            let step = steps.iter().position(|step| causes(group, step, event));
            let step = step.ok_or_else(|| format!("no write caused {event:?}"))?;
            delivered.insert((event.shard, step));
        }
        self.keys(group).try_for_each(|key| {
            let shard = group.keys[key].1;
            let is_delivered = |step| delivered.contains(&(shard, step));
            self.check_key(group, key, &states[key], is_delivered, time)
                .map_err(|violation| format!("{:?}: {violation}", group.key(key)))
        })
    }

    /// Checks that the start reflects every change of a key that the watch passed without delivering it.
    fn check_key(
        &self,
        group: &KeyGroup,
        key: usize,
        states: &[KeyState],
        is_delivered: impl Fn(usize) -> bool,
        time: &ClusterTime,
    ) -> Result<(), String> {
        let steps = group.steps.borrow();
        let position = self.position.as_ref();
        let position = position.map_or(0, |(token, _)| token.revision(group.keys[key].1));
        let (mut skipped, mut first_delivered) = (0, None);
        for (index, state) in states.iter().enumerate() {
            let (Some(step), Some(revision)) = (state.step, state.revision) else {
                continue;
            };
            let operation = steps[step].operation;
            if is_delivered(step) {
                // A first state skips the changes of keys that it has yet to read, but no barrier.
                if operation.target() == Target::Key(key) {
                    first_delivered.get_or_insert(index);
                }
            } else if revision <= position && self.must_report(operation, &states[index - 1]) {
                skipped = index;
            }
        }
        let gap = format!("the watch skipped revision {:?}", states[skipped].revision);
        let known = match &self.start {
            Start::Write(step) if states[skipped].step > Some(*step) => return Err(gap),
            Start::Write(step) => states.iter().rposition(|state| state.step == Some(*step)),
            Start::Read(reads) => {
                let read = reads.iter().find(|read| read.key == key);
                let read = read.ok_or("the key was not read")?;
                read.explain(states, skipped, time)
                    .map_err(|violation| format!("{gap}: {violation}"))?;
                let is_acknowledged = |state: &KeyState| state.span.precedes(read.span);
                let acknowledged = states.iter().rposition(is_acknowledged);
                acknowledged.filter(|_| read.floor.is_linearizable)
            }
            Start::FirstState => None,
        };
        match first_delivered {
            Some(first) if first < skipped => Err(gap),
            Some(first) if Some(first) <= known => Err(format!(
                "the watch delivered revision {:?}, from before its start",
                states[first].revision
            )),
            _ => Ok(()),
        }
    }

    fn must_report(&self, operation: Operation, before: &KeyState) -> bool {
        let Watched::Tag(watched) = self.watched else {
            return true;
        };
        // An entry that expires may have been swept, and its tag with it.
        let old = before.entry.as_ref().filter(|old| !old.expires());
        old.is_some_and(|old| old.tag == Some(watched))
            || matches!(operation, Operation::Set { tag, .. } if tag == Some(watched))
    }
}

impl std::fmt::Display for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the watch of {:?}", self.watched)?;
        match &self.position {
            Some((_, begun)) => write!(f, " that began at {begun}"),
            None => Ok(()),
        }
    }
}

/// Returns whether an event reports a write of the group. A watch also reports other workloads' barriers.
fn is_write(group: &KeyGroup, event: &v1::WatchEvent) -> bool {
    let prefix = group.prefix.as_bytes();
    match &event.target {
        Some(watch_event::Target::Tag(tag)) => tag.as_bytes().starts_with(prefix),
        Some(watch_event::Target::Prefix(own)) => own.starts_with(prefix),
        _ => !matches!(event.cause(), ChangeCause::Stored | ChangeCause::Sweep),
    }
}

fn causes(group: &KeyGroup, step: &Step, event: &v1::WatchEvent) -> bool {
    let revision = step.revision(event.shard);
    if step.is_no_op() || revision.is_some_and(|revision| revision != event.revision) {
        return false;
    }
    let target = match step.operation.target() {
        Target::Key(key) => watch_event::Target::Key(group.key(key)),
        Target::Folder(folder) => watch_event::Target::Prefix(group.folder(folder)),
        Target::Tag(tag) => watch_event::Target::Tag(group.tag(tag)),
    };
    let (cause, is_consistent) = match step.operation {
        Operation::Set { value, .. } => {
            let sent = event.answer.as_ref().filter(|sent| sent.value.is_some());
            (ChangeCause::Set, sent.map(number) == Some(value))
        }
        Operation::Touch(..) => (ChangeCause::Touch, !event.removed),
        Operation::Invalidate(Target::Key(_)) => (ChangeCause::Invalidate, true),
        Operation::Delete(Target::Key(_)) => (ChangeCause::Delete, event.removed),
        Operation::Invalidate(_) => (ChangeCause::Barrier, !event.removed),
        Operation::Delete(_) => (ChangeCause::Barrier, event.removed),
    };
    is_consistent && event.cause() == cause && event.target == Some(target)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workloads::key_group::model::{Lifetime, Phase};

    /// Checks a watch of a key with the values 1 to 4, after a read of `read`.
    fn watch(read: u64, events: &[u64]) -> Result<(), String> {
        let group = KeyGroup::with_writes(&[1, 2, 3, 4].map(|value| Operation::Set {
            key: 0,
            value,
            tag: None,
            lifetime: Lifetime::default(),
        }));
        let span = Span::between(read * 100 + 10, read * 100 + 150);
        let read = Observation {
            key: 0,
            span,
            floor: Floor {
                is_linearizable: true,
                ..Floor::default()
            },
            phase: Phase::Fresh,
            value: Some((read, 10)),
        };
        let event = |&revision: &u64| v1::WatchEvent {
            cause: ChangeCause::Set.into(),
            target: Some(watch_event::Target::Key(group.key(0))),
            revision,
            answer: Some(v1::Answer {
                value: Some(revision.to_string().into()),
                ..Default::default()
            }),
            ..Default::default()
        };
        let mut token = Token::new(1);
        token.see(0, 9);
        let message = v1::WatchResponse {
            events: events.iter().map(event).collect(),
            token: token.encode(),
            replica: None,
        };
        let mut watch = Watch::new(Watched::Key(0), Start::Read(vec![read]));
        watch.receive(&group, span, message)?;
        check(&group, &[watch], &ClusterTime::default())
    }

    #[test]
    fn a_complete_watch_passes() {
        assert_eq!(watch(1, &[2, 3, 4]), Ok(()));
        assert_eq!(watch(4, &[]), Ok(()));
    }

    #[test]
    fn every_deviation_is_reported() {
        let deviations: [(u64, &[u64], &str); 7] = [
            (1, &[3, 4], "skipped"),
            (1, &[2, 4], "skipped"),
            (1, &[2, 3], "skipped"),
            (1, &[2, 3, 3, 4], "duplicate"),
            (1, &[2, 4, 3], "out of order"),
            (2, &[2, 3, 4], "before its start"),
            (1, &[2, 3, 4, 5], "no write caused"),
        ];
        for (read, events, expected) in deviations {
            let violation = watch(read, events).unwrap_err();
            assert!(violation.contains(expected), "{events:?}: {violation}");
        }
    }
}
