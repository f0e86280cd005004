//! Records what a run did: the order of events, the trace and its hash, counters and violations.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    fmt::{self, Display},
    io::{self, Write as _},
    time::Duration,
};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::World;
use crate::machine::determinism;

/// A point in the total order of events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment {
    /// Unique, and increasing in the order of events.
    pub(crate) seq: u64,
    /// True time since the start, in whole milliseconds.
    pub(crate) time: Duration,
}

/// The results of a run.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    /// Covers every trace line and its time.
    pub(crate) hash: u64,
    pub(crate) counts: BTreeMap<&'static str, u64>,
    pub(crate) violations: Vec<String>,
}

thread_local! {
    static JOURNAL: RefCell<Journal> = RefCell::default();
    static SEQ: Cell<u64> = const { Cell::new(0) };
    static PRINTS_TRACE: Cell<bool> = const { Cell::new(false) };
}

impl World {
    pub(crate) fn now(self) -> Moment {
        SEQ.set(SEQ.get() + 1);
        Moment {
            seq: SEQ.get(),
            time: self.time(),
        }
    }

    pub(crate) fn time(self) -> Duration {
        determinism::now()
    }

    /// Adds a line to the trace. It must not contain memory addresses.
    pub(crate) fn trace(self, line: impl Display) {
        let line = format!("{:8.3} {line}", self.time().as_secs_f64());
        if PRINTS_TRACE.get() {
            // The reader may have closed the pipe, as `head` does.
            _ = writeln!(io::stdout(), "{line}");
        }
        JOURNAL.with_borrow_mut(|journal| {
            journal.hash = xxh3_64_with_seed(line.as_bytes(), journal.hash);
        });
    }

    pub(crate) fn print_trace(self, is_printed: bool) {
        PRINTS_TRACE.set(is_printed);
    }

    pub(crate) fn count(self, name: &'static str) {
        self.add(name, 1);
    }

    pub(crate) fn add(self, name: &'static str, amount: u64) {
        JOURNAL.with_borrow_mut(|journal| *journal.counts.entry(name).or_default() += amount);
    }

    pub(crate) fn counted(self, name: &str) -> u64 {
        JOURNAL.with_borrow(|journal| journal.counts.get(name).copied().unwrap_or(0))
    }

    /// Fails the run, which stops at the end of this millisecond.
    pub(crate) fn violation(self, message: impl Display) {
        self.trace(format_args!("VIOLATION {message}"));
        let message = format!("at {:.3} s: {message}", self.time().as_secs_f64());
        JOURNAL.with_borrow_mut(|journal| journal.violations.push(message));
    }

    pub(crate) fn has_violation(self) -> bool {
        JOURNAL.with_borrow(|journal| !journal.violations.is_empty())
    }

    pub(crate) fn take_journal(self) -> Journal {
        JOURNAL.take()
    }
}

impl Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.3}#{}", self.time.as_secs_f64(), self.seq)
    }
}
