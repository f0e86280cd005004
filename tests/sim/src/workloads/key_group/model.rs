//! The states that a key passes through, and which of them can explain a read.

use std::{ops::RangeInclusive, time::Duration};

use holdfast_proto::{Revision, v1};

use super::{ClusterTime, Span};

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Lifetime {
    pub(crate) ttl_ms: Option<u64>,
    pub(crate) stale_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    Fresh,
    Stale,
    Absent,
}

#[derive(Debug, Clone)]
pub(crate) struct Entry {
    pub(crate) value: u64,
    pub(crate) tag: Option<usize>,
    pub(super) written: Span,
    /// The entry goes stale at the earliest of these times: an operation plus milliseconds.
    pub(super) stale_at: Vec<(Span, u64)>,
    pub(super) stale_ms: u64,
    pub(super) is_invalidated: bool,
}

/// A key after one write.
#[derive(Debug, Clone)]
pub(crate) struct KeyState {
    /// The write's index in the group; `None` before the first write.
    pub(crate) step: Option<usize>,
    pub(crate) span: Span,
    /// `None` if the write's outcome is unknown.
    pub(crate) revision: Option<Revision>,
    pub(crate) entry: Option<Entry>,
}

/// The result of one read for one key.
#[derive(Debug, Clone)]
pub(crate) struct Observation {
    pub(crate) key: usize,
    pub(crate) span: Span,
    pub(crate) floor: Floor,
    pub(crate) phase: Phase,
    /// The value and its age in milliseconds.
    pub(crate) value: Option<(u64, u64)>,
}

/// The writes that a read must reflect.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Floor {
    pub(crate) is_linearizable: bool,
    pub(crate) revision: Revision,
    pub(crate) acknowledged_before: Duration,
}

impl Entry {
    pub(super) fn new(value: u64, tag: Option<usize>, lifetime: Lifetime, span: Span) -> Self {
        Self {
            value,
            tag,
            written: span,
            stale_at: lifetime.ttl_ms.map(|ttl| (span, ttl)).into_iter().collect(),
            stale_ms: lifetime.stale_ms,
            is_invalidated: false,
        }
    }

    pub(super) fn touched(&self, lifetime: Lifetime, span: Span) -> Self {
        Self {
            written: self.written,
            ..Self::new(self.value, self.tag, lifetime, span)
        }
    }

    pub(super) fn invalidated(&self, span: Span) -> Self {
        let mut entry = self.clone();
        entry.stale_at.push((span, 0));
        entry.is_invalidated = true;
        entry
    }

    pub(crate) fn expires(&self) -> bool {
        !self.stale_at.is_empty()
    }

    /// Returns the phases that the entry may be in during `span`.
    pub(super) fn phases(&self, span: Span, time: &ClusterTime) -> RangeInclusive<Phase> {
        let phase = |bound: fn(&RangeInclusive<i64>) -> &i64| {
            let timers = self.stale_at.iter();
            let overdue =
                timers.map(|&(from, ms)| bound(&time.elapsed(from, span)) - ms.cast_signed());
            // An invalidation takes effect at once, whatever the clocks say.
            match overdue.max().max(self.is_invalidated.then_some(0)) {
                None | Some(..0) => Phase::Fresh,
                Some(ms) if ms < self.stale_ms.cast_signed() => Phase::Stale,
                Some(_) => Phase::Absent,
            }
        };
        phase(RangeInclusive::start)..=phase(RangeInclusive::end)
    }
}

impl KeyState {
    /// Returns whether a read of this state can have this result.
    fn explains(&self, read: &Observation, time: &ClusterTime) -> bool {
        let Some(entry) = &self.entry else {
            return read.phase == Phase::Absent;
        };
        let is_same = |(value, age_ms): (u64, u64)| {
            let ages = time.elapsed(entry.written, read.span);
            value == entry.value && ages.contains(&age_ms.cast_signed())
        };
        read.value.is_none_or(is_same) && entry.phases(read.span, time).contains(&read.phase)
    }
}

impl Observation {
    /// `answer` is `None` for a key that a listing left out.
    pub(crate) fn new(key: usize, span: Span, floor: Floor, answer: Option<&v1::Answer>) -> Self {
        let phase = match answer.map(v1::Answer::state) {
            Some(v1::State::Fresh) => Phase::Fresh,
            Some(v1::State::Stale | v1::State::StaleOnError) => Phase::Stale,
            None | Some(v1::State::Miss) => Phase::Absent,
            Some(state) => panic!("a key without an upstream is {state:?}"),
        };
        let answer = answer.filter(|_| phase != Phase::Absent);
        Self {
            key,
            span,
            floor,
            phase,
            value: answer.map(|answer| (number(answer), answer.age_ms)),
        }
    }

    /// Returns the index of the oldest state that the read may return.
    pub(crate) fn oldest_allowed(&self, states: &[KeyState]) -> usize {
        let is_required = |state: &KeyState| {
            state.revision.is_some_and(|at| at <= self.floor.revision)
                || state.span.end.time < self.floor.acknowledged_before
                || self.floor.is_linearizable && state.span.precedes(self.span)
        };
        states.iter().rposition(is_required).unwrap_or(0)
    }

    /// Returns the first and the last state from `oldest` on that explain the read.
    pub(crate) fn explain(
        &self,
        states: &[KeyState],
        oldest: usize,
        time: &ClusterTime,
    ) -> Result<RangeInclusive<usize>, String> {
        let begun = states.partition_point(|state| !self.span.precedes(state.span));
        let mut matches = (oldest..begun).filter(|&index| states[index].explains(self, time));
        if let Some(first) = matches.next() {
            return Ok(first..=matches.next_back().unwrap_or(first));
        }
        let allowed = states.iter().take(begun).skip(oldest).rev().take(4);
        let allowed: Vec<String> = allowed
            .map(|state| match &state.entry {
                Some(entry) => format!(
                    "value {} as {:?} with an age of {:?} ms",
                    entry.value,
                    entry.phases(self.span, time),
                    time.elapsed(entry.written, self.span)
                ),
                None => "no value".to_owned(),
            })
            .collect();
        Err(format!("{self}, but may only return {allowed:?}"))
    }
}

impl std::fmt::Display for Observation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the read at {} returned {:?}", self.span, self.phase)?;
        match self.value {
            Some((value, age_ms)) => write!(f, " value {value} with an age of {age_ms} ms"),
            None => Ok(()),
        }
    }
}

/// Checks each read of one key, and that time never goes back between linearizable reads.
pub(super) fn check_reads(
    states: &[KeyState],
    reads: &[&Observation],
    time: &ClusterTime,
) -> Result<(), String> {
    let mut ordered = Vec::new();
    for &read in reads {
        let explained = read.explain(states, read.oldest_allowed(states), time)?;
        if read.floor.is_linearizable && !time.may_go_back(read.span) {
            ordered.push((read, explained));
        }
    }
    // Within one state, the phase and the age only advance.
    let position = |read: &Observation, state: usize| (state, read.phase, read.value);
    for (earlier, of_earlier) in &ordered {
        for (later, of_later) in &ordered {
            if earlier.span.precedes(later.span)
                && position(later, *of_later.end()) < position(earlier, *of_earlier.start())
            {
                return Err(format!(
                    "linearizable reads went back: {earlier}, and then {later}"
                ));
            }
        }
    }
    Ok(())
}

/// Returns the number that a value consists of.
pub(crate) fn number(answer: &v1::Answer) -> u64 {
    let text = answer.value.as_deref().map(String::from_utf8_lossy);
    let number = text.and_then(|text| text.parse().ok());
    number.unwrap_or_else(|| panic!("no client wrote the value of {answer:?}"))
}
