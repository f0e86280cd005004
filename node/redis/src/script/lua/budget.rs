//! The limits of one script run.
//!
//! A stop is permanent: every later check fails too, so a script cannot catch it and go on.

use std::{cell::Cell, rc::Rc};

use mlua::{Error, FromLuaMulti, Function, IntoLuaMulti, Lua, Result};

/// Lua instructions, plus the equivalent work of library functions.
const INSTRUCTIONS_MAX: usize = 100_000_000;
/// The nesting of tables in a reply.
pub(super) const REPLY_DEPTH_MAX: usize = 128;
/// The work between two checks of the clock inside a library function.
const CHECK_INTERVAL: usize = 4096;

/// Why a script was stopped. Its writes must be discarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stop {
    Instructions,
    Time,
    Memory,
    Buffer,
    Reply,
    /// The named limit of a library function.
    Library(&'static str),
    Killed,
    /// A command failed in a way that the script must not handle.
    Aborted,
}

/// Tells a running script whether to stop.
pub(crate) type Interrupt = Box<dyn Fn() -> Option<Stop>>;

pub(super) struct Budget {
    spent: Cell<usize>,
    /// The limit of a reply, a command's arguments or a library function's output. These are built
    /// outside the Lua heap.
    pub(super) buffer_bytes: usize,
    /// The bytes outside the Lua heap of the library functions that have called back into the script.
    held: Cell<usize>,
    stop: Cell<Option<Stop>>,
    interrupt: Interrupt,
}

impl Budget {
    pub(super) fn new(memory_bytes: usize, interrupt: Interrupt) -> Self {
        Self {
            spent: Cell::new(0),
            buffer_bytes: buffer_bytes(memory_bytes),
            held: Cell::new(0),
            stop: Cell::new(None),
            interrupt,
        }
    }

    /// Creates a library function that charges its work to this budget.
    pub(super) fn function<A: FromLuaMulti, R: IntoLuaMulti>(
        self: &Rc<Self>,
        lua: &Lua,
        body: impl Fn(&Lua, &Rc<Self>, A) -> Result<R> + 'static,
    ) -> Result<Function> {
        let budget = self.clone();
        lua.create_function(move |lua, arguments| body(lua, &budget, arguments))
    }

    /// Charges work, and checks the limits if enough has accumulated.
    #[inline]
    pub(super) fn spend(&self, instructions: usize) -> Result<()> {
        let before = self.spent.get();
        if before % CHECK_INTERVAL + instructions >= CHECK_INTERVAL {
            return self.check(instructions);
        }
        self.spent.set(before + instructions);
        Ok(())
    }

    /// Charges work, and checks the limits.
    pub(super) fn check(&self, instructions: usize) -> Result<()> {
        let spent = self.spent.get().saturating_add(instructions);
        self.spent.set(spent);
        let exhausted = (spent > INSTRUCTIONS_MAX).then_some(Stop::Instructions);
        match self.stopped().or(exhausted).or_else(&self.interrupt) {
            Some(stop) => Err(self.stop(stop)),
            None => Ok(()),
        }
    }

    /// Appends to a buffer outside the Lua heap.
    pub(super) fn append(&self, buffer: &mut Vec<u8>, bytes: &[u8]) -> Result<()> {
        if buffer.len() + bytes.len() > self.buffer_bytes {
            return Err(self.stop(Stop::Buffer));
        }
        buffer.extend_from_slice(bytes);
        self.spend(1 + bytes.len() / 16)
    }

    /// Calls back into the script while the caller holds `bytes` outside the Lua heap. Nested calls
    /// share one limit.
    pub(super) fn holding<T>(&self, bytes: usize, call: impl FnOnce() -> Result<T>) -> Result<T> {
        let before = self.held.get();
        if before + bytes > self.buffer_bytes {
            return Err(self.stop(Stop::Buffer));
        }
        self.held.set(before + bytes);
        let result = call();
        self.held.set(before);
        result
    }

    /// Stops the script, and returns the error that unwinds it. The first reason is kept.
    pub(super) fn stop(&self, stop: Stop) -> Error {
        self.stop.set(self.stopped().or(Some(stop)));
        Error::runtime("the script was stopped")
    }

    pub(super) fn stopped(&self) -> Option<Stop> {
        self.stop.get()
    }
}

fn buffer_bytes(memory_bytes: usize) -> usize {
    memory_bytes / 4
}

impl Stop {
    /// Returns the complete Redis error message for a script with this memory limit.
    pub(crate) fn message(self, memory_bytes: usize) -> String {
        let (memory, buffer) = (memory_bytes >> 20, buffer_bytes(memory_bytes) >> 20);
        let limit = match self {
            Self::Killed => return "ERR Script killed by user with SCRIPT KILL...".to_owned(),
            Self::Aborted => return "ERR the script was aborted and wrote nothing".to_owned(),
            Self::Instructions => format!("limit of {INSTRUCTIONS_MAX} instructions"),
            Self::Library(what) => format!("limit on {what}"),
            Self::Time => "time limit".to_owned(),
            Self::Memory => format!("memory limit of {memory} MiB"),
            Self::Buffer => format!("limit of {buffer} MiB for a command or a library result"),
            Self::Reply => format!("reply limit of {buffer} MiB and {REPLY_DEPTH_MAX} levels"),
        };
        format!("ERR the script exceeded its {limit} and wrote nothing; do less work in one script")
    }
}
