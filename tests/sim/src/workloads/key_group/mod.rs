//! A group of keys with one writer, and the record of its writes and of all reads.
//!
//! The writer learns the outcome of each write before it sends the next, so the states of every key are
//! known exactly. A read must return one of them that is recent enough, in the phase and with the age
//! that true time allows.

pub(crate) mod client;
pub(crate) mod model;
pub(crate) mod reader;
#[cfg(test)]
mod tests;
mod time;
pub(crate) mod writer;

use std::cell::RefCell;

use bytes::Bytes;
use holdfast_proto::{Revision, ShardId, Token};

pub(crate) use self::time::{ClusterTime, DELAYED_MESSAGE_HOLD, Span, duration};
use self::{
    client::Outcome,
    model::{Entry, KeyState, Lifetime, Observation, Phase},
};
use crate::world::{Moment, World};

/// The number of tags of a group, and of the folders that divide its keys.
pub(crate) const SCOPES: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    Key(usize),
    Folder(usize),
    Tag(usize),
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Operation {
    Set {
        key: usize,
        value: u64,
        tag: Option<usize>,
        lifetime: Lifetime,
    },
    Touch(usize, Lifetime),
    Invalidate(Target),
    Delete(Target),
}

/// A write that was applied, or whose outcome is unknown. Only the last one can be unknown.
#[derive(Debug)]
pub(crate) struct Step {
    pub(crate) operation: Operation,
    pub(crate) span: Span,
    pub(crate) outcome: Outcome,
}

pub(crate) struct KeyGroup {
    pub(crate) prefix: String,
    /// The keys in ascending order, with their shards.
    pub(crate) keys: Vec<(Bytes, ShardId)>,
    pub(crate) steps: RefCell<Vec<Step>>,
    pub(crate) reads: RefCell<Vec<Observation>>,
}

impl KeyGroup {
    pub(crate) fn new(prefix: String, keys: usize, shard_of: impl Fn(&[u8]) -> ShardId) -> Self {
        let key = |index: usize| {
            let key = format!("{prefix}{}/{index:02}", index * SCOPES / keys);
            let shard = shard_of(key.as_bytes());
            (key.into(), shard)
        };
        Self {
            keys: (0..keys).map(key).collect(),
            prefix,
            steps: RefCell::default(),
            reads: RefCell::default(),
        }
    }

    pub(crate) fn key(&self, index: usize) -> Bytes {
        self.keys[index].0.clone()
    }

    pub(crate) fn index_of(&self, key: &[u8]) -> Option<usize> {
        self.keys.iter().position(|(own, _)| own == key)
    }

    pub(crate) fn folder(&self, index: usize) -> Bytes {
        format!("{}{index}/", self.prefix).into()
    }

    pub(crate) fn tag(&self, index: usize) -> String {
        format!("{}tag{index}", self.prefix)
    }

    /// Returns the index and the token of the last acknowledged write.
    pub(crate) fn last_write(&self) -> Option<(usize, Token)> {
        let steps = self.steps.borrow();
        let mut steps = steps.iter().enumerate().rev();
        steps.find_map(|(index, step)| Some((index, step.token()?.clone())))
    }

    /// Returns the states of a key, beginning with its absence before the first write.
    pub(crate) fn states(&self, key: usize) -> Vec<KeyState> {
        let start = Moment {
            seq: 0,
            time: std::time::Duration::ZERO,
        };
        let mut states = vec![KeyState {
            step: None,
            span: Span { start, end: start },
            revision: Some(0),
            entry: None,
        }];
        for (index, step) in self.steps.borrow().iter().enumerate() {
            let old = states.last().and_then(|state| state.entry.as_ref());
            if !self.covers(step.operation.target(), key, old) || step.is_no_op() {
                continue;
            }
            let entry = match step.operation {
                Operation::Set {
                    value,
                    tag,
                    lifetime,
                    ..
                } => Some(Entry::new(value, tag, lifetime, step.span)),
                Operation::Touch(_, lifetime) => old.map(|old| old.touched(lifetime, step.span)),
                Operation::Invalidate(_) => old.map(|old| old.invalidated(step.span)),
                Operation::Delete(_) => None,
            };
            states.push(KeyState {
                step: Some(index),
                span: step.span,
                revision: step.revision(self.keys[key].1),
                entry,
            });
        }
        states
    }

    /// Reads every key once more, and reports the first violation.
    pub(crate) async fn verify(&self, world: World) {
        reader::read_everywhere(world, self).await;
        if let Err(violation) = self.check(&ClusterTime::of(world)) {
            world.violation(violation);
        }
    }

    fn check(&self, time: &ClusterTime) -> Result<(), String> {
        let reads = self.reads.borrow();
        (0..self.keys.len()).try_for_each(|key| {
            let states = self.states(key);
            let reads: Vec<_> = reads.iter().filter(|read| read.key == key).collect();
            model::check_reads(&states, &reads, time)
                .and_then(|()| self.check_existed(key, &states, time))
                .map_err(|violation| format!("{:?}: {violation}", self.key(key)))
        })
    }

    /// Checks what Touch, Invalidate and Delete reported about the value that they found.
    fn check_existed(
        &self,
        key: usize,
        states: &[KeyState],
        time: &ClusterTime,
    ) -> Result<(), String> {
        for (index, step) in self.steps.borrow().iter().enumerate() {
            let Outcome::Applied { existed, .. } = step.outcome else {
                continue;
            };
            let is_set = matches!(step.operation, Operation::Set { .. });
            if is_set || step.operation.target() != Target::Key(key) {
                continue;
            }
            let before = states.iter().rfind(|state| state.step < Some(index));
            let phases = match before.and_then(|state| state.entry.as_ref()) {
                Some(entry) => entry.phases(step.span, time),
                None => Phase::Absent..=Phase::Absent,
            };
            let is_possible = |phase: &Phase| existed == (*phase != Phase::Absent);
            if !is_possible(phases.start()) && !is_possible(phases.end()) {
                return Err(format!(
                    "{:?} at {} was {}, but the key was {phases:?}",
                    step.operation, step.span, step.outcome
                ));
            }
        }
        Ok(())
    }

    fn covers(&self, target: Target, key: usize, entry: Option<&Entry>) -> bool {
        match target {
            Target::Key(own) => own == key,
            Target::Folder(folder) => {
                entry.is_some() && self.keys[key].0.starts_with(&self.folder(folder))
            }
            Target::Tag(tag) => entry.is_some_and(|entry| entry.tag == Some(tag)),
        }
    }
}

impl Operation {
    pub(crate) fn target(self) -> Target {
        match self {
            Self::Set { key, .. } | Self::Touch(key, _) => Target::Key(key),
            Self::Invalidate(target) | Self::Delete(target) => target,
        }
    }
}

impl Step {
    /// Returns the write's revision in a shard that it changed; `None` if its outcome is unknown.
    pub(crate) fn revision(&self, shard: ShardId) -> Option<Revision> {
        self.token().map(|token| token.revision(shard))
    }

    /// Returns whether this is a Touch that found no value, which takes no revision.
    pub(crate) fn is_no_op(&self) -> bool {
        matches!(self.operation, Operation::Touch(..))
            && matches!(self.outcome, Outcome::Applied { existed: false, .. })
    }

    fn token(&self) -> Option<&Token> {
        match &self.outcome {
            Outcome::Applied { token, .. } => Some(token),
            Outcome::Rejected | Outcome::Unknown => None,
        }
    }
}
