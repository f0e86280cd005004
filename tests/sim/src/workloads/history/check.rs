//! Checks a history against the consistency guarantees.
//!
//! Revisions order the writes of a key, so linearizability needs no search. Each operation gets a
//! *position* in that order: a write its revision, a hit its version, and a miss the earliest delete
//! that its guarantees allow. No position may be lower than those of the operations that it must
//! reflect.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use holdfast_proto::Revision;

use super::record::{
    Condition, Found, History, Isolation, KeyRead, KeyWrite, Level, Outcome, Read, Write,
};
use crate::world::Moment;

/// True time and the nodes' clocks each advance in steps of a millisecond.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(2);

/// Returns a description of the first violation, if there is one.
pub(super) fn check(history: &History) -> Result<(), String> {
    let mut keys = order_writes(history)?;
    for key in keys.values() {
        key.check_conditions()?;
    }
    // An operation can depend only on those that started before it.
    let mut reads: Vec<&Read> = history.reads.iter().collect();
    reads.sort_by_key(|read| read.start);
    for read in reads {
        let positions = place_read(&keys, read)?;
        for (result, position) in read.results.iter().zip(positions) {
            keys.entry(&result.key).or_default().seen.push(CompletedOp {
                position,
                end: read.end,
                session: read.session,
                is_write: false,
            });
        }
    }
    keys.values().try_for_each(KeyHistory::check_write_order)
}

type Keys<'h> = BTreeMap<&'h Bytes, KeyHistory<'h>>;

#[derive(Default)]
struct KeyHistory<'h> {
    /// The writes that were acknowledged or read.
    applied: BTreeMap<Revision, (&'h Write, &'h KeyWrite)>,
    /// All other writes.
    unseen: Vec<(&'h Write, &'h KeyWrite)>,
    seen: Vec<CompletedOp>,
}

/// The position of an operation that has ended.
#[derive(Debug)]
struct CompletedOp {
    position: Revision,
    end: Moment,
    session: Option<usize>,
    is_write: bool,
}

/// Finds the revision of each write that took effect, and the write behind each value that was read.
fn order_writes(history: &History) -> Result<Keys<'_>, String> {
    let mut keys = Keys::new();
    for write in &history.writes {
        for change in &write.changes {
            let key = keys.entry(&change.key).or_default();
            let Outcome::Acknowledged { revision, end } = write.outcome else {
                key.unseen.push((write, change));
                continue;
            };
            if let Some((other, _)) = key.applied.insert(revision, (write, change)) {
                return Err(format!("two writes share a revision: {other:?}, {write:?}"));
            }
            key.seen.push(CompletedOp {
                position: revision,
                end,
                session: write.session,
                is_write: true,
            });
        }
    }
    for read in &history.reads {
        for result in &read.results {
            let key = keys.entry(&result.key).or_default();
            if let Found::Value(version, value) = &result.found {
                key.identify(*version, value)
                    .map_err(|problem| describe(read, result, &problem))?;
            }
        }
    }
    Ok(keys)
}

/// Returns the position of each result of a read.
fn place_read(keys: &Keys<'_>, read: &Read) -> Result<Vec<Revision>, String> {
    let place = |result: &KeyRead, transaction: Revision| {
        keys[&result.key]
            .place(read, result, transaction)
            .map_err(|problem| describe(read, result, &problem))
    };
    let positions = read.results.iter().map(|result| place(result, 0));
    let mut positions: Vec<_> = positions.collect::<Result<_, _>>()?;
    if read.isolation == Isolation::PerKey {
        return Ok(positions);
    }
    let last_shown = |key: &Bytes, positions: &[Revision]| {
        let shown = read.results.iter().zip(positions);
        let shown = shown.filter_map(|(other, &position)| {
            let mut writes = keys[&other.key].applied.range(..=position);
            writes.rfind(|(_, (write, _))| write.changes.iter().any(|change| change.key == key))
        });
        shown.map(|(&revision, _)| revision).max().unwrap_or(0)
    };
    // A miss that moves to a later delete shows that transaction too. Positions only rise.
    loop {
        let results = read.results.iter();
        let raised = results.map(|result| place(result, last_shown(&result.key, &positions)));
        let raised: Vec<_> = raised.collect::<Result<_, _>>()?;
        if raised == positions {
            return Ok(positions);
        }
        positions = raised;
    }
}

fn describe(read: &Read, result: &KeyRead, problem: &str) -> String {
    let KeyRead { key, found, .. } = result;
    let node = read.node;
    format!("a read of {key:?} on n{node} found {found:?}, {problem}: {read:?}")
}

impl KeyHistory<'_> {
    /// Matches a value that was read with its write.
    fn identify(&mut self, version: Revision, value: &str) -> Result<(), String> {
        let wrote = |(_, change): &(&Write, &KeyWrite)| change.value.as_deref() == Some(value);
        match self.applied.get(&version) {
            Some(write) if wrote(write) => return Ok(()),
            Some((write, _)) => return Err(format!("but that version is {write:?}")),
            None => {}
        }
        let Some(index) = self.unseen.iter().position(wrote) else {
            return Err(match self.applied.iter().find(|(_, write)| wrote(write)) {
                Some((first, _)) => format!("which was also applied at revision {first}"),
                None => "which no client wrote".to_owned(),
            });
        };
        let (write, change) = self.unseen.swap_remove(index);
        if write.outcome == Outcome::NotApplied {
            return Err(format!("which was reported as not applied ({write:?})"));
        }
        self.applied.insert(version, (write, change));
        Ok(())
    }

    /// Checks what each write claims about its predecessor.
    fn check_conditions(&self) -> Result<(), String> {
        let (mut changed, mut value) = (0, None::<&str>);
        for (&revision, (write, change)) in &self.applied {
            let end = match write.outcome {
                Outcome::Acknowledged { end, .. } => Some(end),
                Outcome::NotApplied | Outcome::Unknown => None,
            };
            let holds = |condition: &&Condition| match **condition {
                Condition::Exists(true) => value.is_some() || self.may_hide_write(end),
                Condition::Exists(false) => value.is_none(),
                Condition::Version(version) => version == value.map_or(0, |_| changed),
                Condition::UnchangedSince(since) => changed <= since,
                Condition::Number(number) => value.unwrap_or("0").parse() == Ok(number),
            };
            if let Some(failed) = change.replaces.iter().find(|condition| !holds(condition)) {
                return Err(format!(
                    "a write of {:?} implies {failed:?}, but replaced {value:?} of revision {changed}: {write:?}",
                    change.key
                ));
            }
            (changed, value) = (revision, change.value.as_deref());
        }
        Ok(())
    }

    /// Checks that each write follows all operations that ended before it started.
    fn check_write_order(&self) -> Result<(), String> {
        for (&revision, (write, change)) in &self.applied {
            let is_later =
                |seen: &&CompletedOp| seen.end < write.start && seen.position >= revision;
            if let Some(seen) = self.seen.iter().find(is_later) {
                return Err(format!(
                    "the revision of {:?} went back to {revision} after {seen:?}: {write:?}",
                    change.key
                ));
            }
        }
        Ok(())
    }

    /// Returns the position of one result. `transaction` is the last write of this key that the
    /// read's other results show.
    fn place(
        &self,
        read: &Read,
        result: &KeyRead,
        transaction: Revision,
    ) -> Result<Revision, String> {
        let (floor, guarantee) = self.floor(read, result, transaction);
        let position = match result.found {
            Found::Miss if floor == 0 => Some(0),
            Found::Miss => {
                let mut writes = self.applied.range(floor..);
                let delete = writes
                    .find(|(_, (write, change))| change.value.is_none() && write.start < read.end);
                delete.map(|(&revision, _)| revision)
            }
            Found::Version(version) if !self.may_have_version(version, read.end) => {
                return Err("which no client wrote".to_owned());
            }
            Found::Value(version, _) | Found::Version(version) => Some(version),
        };
        match position.filter(|&position| position >= floor) {
            None => Err(format!("but {guarantee} requires revision {floor}")),
            Some(position) if read.isolation == Isolation::Snapshot && position > read.revision => {
                Err("which is newer than its snapshot".to_owned())
            }
            Some(position) => Ok(position),
        }
    }

    /// Returns the lowest position that a result may have, and the guarantee that demands it.
    fn floor(
        &self,
        read: &Read,
        result: &KeyRead,
        transaction: Revision,
    ) -> (Revision, &'static str) {
        let newest = |must_reflect: &dyn Fn(&CompletedOp) -> bool| {
            let before = self.seen.iter().filter(|seen| seen.end < read.start);
            let before = before.filter(|seen| must_reflect(seen));
            before.map(|seen| seen.position).max().unwrap_or(0)
        };
        let older_than = |age: Duration| {
            newest(&|seen| seen.is_write && seen.end.time + age + CLOCK_TOLERANCE < read.start.time)
        };
        let up_to = |revision: Revision| {
            let last = self.applied.range(..=revision).next_back();
            last.map_or(0, |(&revision, _)| revision)
        };
        let level = match read.level {
            Level::Local => (0, "the consistency level"),
            Level::Session => (newest(&|seen| seen.session == read.session), "the session"),
            Level::Bounded(bound) => (older_than(bound), "the staleness bound"),
            Level::Linearizable => (newest(&|_| true), "linearizability"),
        };
        let others = [
            (up_to(result.required), "the session token"),
            (read.lag.map_or(0, older_than), "the stated lag"),
            (up_to(read.revision), "the stated revision"),
            (transaction, "atomicity"),
        ];
        others.into_iter().fold(
            level,
            |highest, other| {
                if other.0 > highest.0 { other } else { highest }
            },
        )
    }

    fn may_have_version(&self, version: Revision, at: Moment) -> bool {
        match self.applied.get(&version) {
            Some((_, change)) => change.value.is_some(),
            None => self.may_hide_write(Some(at)),
        }
    }

    /// Returns whether a value that no client has read may have been stored by `at`.
    fn may_hide_write(&self, at: Option<Moment>) -> bool {
        self.unseen.iter().any(|(write, _)| {
            write.outcome == Outcome::Unknown && at.is_none_or(|at| write.start < at)
        })
    }
}
