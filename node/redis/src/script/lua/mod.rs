//! Runs one script in Redis's Lua 5.1 environment.
//!
//! Each run has its own interpreter, so nothing carries over to the next. A hook checks the limits on
//! every call and every few instructions. Library functions whose time is not proportional to their
//! memory are replaced, in `prelude.lua` and `strings`.

mod bit;
mod budget;
mod cjson;
mod cmsgpack;
mod convert;
mod failure;
mod pattern;
mod redis;
mod strings;
#[cfg(test)]
mod tests;

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
};

use bytes::Bytes;
use mlua::{
    Error, Function, HookTriggers, Lua, LuaOptions, LuaString, Result, StdLib, Table, Value,
    VmState, chunk::ChunkMode, debug::DebugEvent,
};

use self::{
    budget::Budget,
    failure::{CHUNK_NAME, Failure, current_line, is_command},
};
pub(super) use self::{
    budget::{Interrupt, Stop},
    redis::sha1_hex,
};
use crate::reply::{Protocol, Reply};

/// The longest source text. The compiler cannot be interrupted.
pub(super) const SOURCE_BYTES_MAX: usize = 256 << 10;
/// The Lua heap of a syntax check.
const COMPILER_MEMORY_BYTES: usize = 16 << 20;
/// The instructions between two runs of the hook.
const HOOK_INTERVAL: u32 = 200;
/// The instructions that a function call counts as.
const CALL_INSTRUCTIONS: usize = 4;

/// Runs a command for `redis.call`. Returns `None` to abort the script.
pub(super) type Commands<'a> = &'a mut dyn FnMut(&[Bytes]) -> Option<Reply>;

/// The source and the inputs of one run.
pub(super) struct Program<'a> {
    pub(super) source: &'a [u8],
    pub(super) sha: &'a str,
    pub(super) keys: &'a [Bytes],
    pub(super) arguments: &'a [Bytes],
    /// The limit of the Lua heap, including garbage that has not been collected yet.
    pub(super) memory_bytes: usize,
}

/// Compiles a script without running it. Returns the compiler's message if that fails.
pub(super) fn check_syntax(source: &[u8]) -> std::result::Result<(), String> {
    let compiled =
        interpreter(COMPILER_MEMORY_BYTES).and_then(|lua| compile(&lua, source).map(drop));
    compiled.map_err(|error| match error {
        Error::SyntaxError { message, .. } => message,
        other => other.to_string(),
    })
}

/// Runs a script on this thread.
pub(super) fn run(
    program: &Program<'_>,
    commands: Commands<'_>,
    interrupt: Interrupt,
) -> std::result::Result<Reply, Stop> {
    let budget = Rc::new(Budget::new(program.memory_bytes, interrupt));
    let reply = evaluate(program, commands, &budget).unwrap_or_else(|error| {
        let failure = Failure::of(&Value::Error(Box::new(error)), &budget);
        Reply::Error(failure.into_message(program.sha, None))
    });
    budget.stopped().map_or(Ok(reply), Err)
}

fn evaluate(program: &Program<'_>, commands: Commands<'_>, budget: &Rc<Budget>) -> Result<Reply> {
    let lua = interpreter(program.memory_bytes)?;
    let globals = lua.globals();
    let xpcall: Function = globals.raw_get("xpcall")?;
    for (name, words) in [("KEYS", program.keys), ("ARGV", program.arguments)] {
        let list = lua.create_table_with_capacity(words.len(), 0)?;
        for word in words {
            list.raw_push(lua.create_string(word)?)?;
        }
        globals.raw_set(name, list)?;
    }
    let protocol = Rc::new(Cell::new(Protocol::Two));
    let library = redis::library(&lua, &protocol)?;
    globals.raw_set("redis", &library)?;
    strings::install(&lua, budget)?;
    install_random(&lua)?;
    install_prelude(&lua, budget)?;
    protect_globals(&lua, budget)?;
    let script = compile(&lua, program.source)?;

    let wrapper = redis::command_wrapper(&lua)?;
    let (commands, line) = (RefCell::new(commands), Cell::new(None));
    let command_line = Rc::new(Cell::new(None));
    let (is_ok, value): (bool, Value) =
        lua.scope(|scope| {
            for (name, raises) in [("call", true), ("pcall", false)] {
                let (commands, protocol) = (&commands, &protocol);
                let call = scope.create_function(move |lua, (count, words): (usize, Table)| {
                    match redis::call(count, &words, *commands.borrow_mut(), budget)? {
                        Reply::Error(message) if raises => Err(failure::redis_error(message)),
                        reply => convert::to_lua(lua, reply, protocol.get()),
                    }
                })?;
                library.raw_set(name, wrapper.call::<Function>(call)?)?;
            }
            let locate = scope.create_function(|lua, raised: Value| {
                // Level 0 is this handler, and level 1 is the function that raised the error.
                line.set(match lua.inspect_stack(2, is_command) {
                    Some(true) => command_line.get(),
                    _ => current_line(lua),
                });
                Ok(raised)
            })?;
            install_hook(&lua, budget, command_line.clone())?;
            let outcome = xpcall.call((script, locate));
            lua.remove_global_hook();
            outcome
        })?;
    if is_ok {
        return convert::to_reply(&value, protocol.get(), budget);
    }
    if let Value::Error(error) = &value {
        failure::stop_at_library_limit(error, budget);
    }
    let message = Failure::of(&value, budget).into_message(program.sha, line.get());
    Ok(Reply::Error(message))
}

fn interpreter(memory_bytes: usize) -> Result<Lua> {
    let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH;
    let lua = Lua::new_with(libraries, LuaOptions::new())?;
    lua.set_memory_limit(memory_bytes)?;
    Ok(lua)
}

/// Compiles source text. Bytecode is refused, because Lua does not verify it.
fn compile(lua: &Lua, source: &[u8]) -> Result<Function> {
    if source.len() > SOURCE_BYTES_MAX {
        return Err(Error::SyntaxError {
            message: format!(
                "the source has {} bytes, and the limit is {SOURCE_BYTES_MAX}; pass data in ARGV",
                source.len()
            ),
            incomplete_input: false,
        });
    }
    let chunk = lua.load(source).set_name(CHUNK_NAME);
    chunk.set_mode(ChunkMode::Text).into_function()
}

/// Checks the limits, and notes the line of each command in `command_line`. A tail call, as in
/// `return redis.call(...)`, removes that line from the stack once the hook has run.
fn install_hook(
    lua: &Lua,
    budget: &Rc<Budget>,
    command_line: Rc<Cell<Option<usize>>>,
) -> Result<()> {
    let budget = budget.clone();
    let triggers = HookTriggers::new()
        .on_calls()
        .every_nth_instruction(HOOK_INTERVAL);
    // Coroutines inherit a global hook.
    lua.set_global_hook(triggers, move |lua, frame| {
        if frame.event() == DebugEvent::Call && is_command(frame) {
            command_line.set(current_line(lua));
        }
        budget.check(match frame.event() {
            DebugEvent::Count => HOOK_INTERVAL as usize,
            _ => CALL_INSTRUCTIONS,
        })?;
        Ok(VmState::Continue)
    })
}

fn install_prelude(lua: &Lua, budget: &Rc<Budget>) -> Result<()> {
    let caught = budget.function(lua, |lua, budget, raised: Value| {
        let failure = Failure::of(&raised, budget);
        budget.check(0)?;
        match raised {
            Value::Error(_) => lua.pack(failure.into_text()),
            // Redis's `pcall` also unwraps an error reply.
            Value::Table(table) => match table.raw_get("err")? {
                message @ Value::String(_) => Ok(message),
                _ => Ok(Value::Table(table)),
            },
            other => Ok(other),
        }
    })?;
    let loadstring =
        lua.create_function(
            |lua, source: LuaString| match compile(lua, &source.as_bytes()) {
                Ok(function) => lua.pack_multi(function),
                Err(Error::SyntaxError { message, .. }) => lua.pack_multi((Value::Nil, message)),
                Err(other) => Err(other),
            },
        )?;
    let prelude = lua.load(include_str!("prelude.lua")).set_name("=library");
    prelude.call((caught, loadstring))
}

/// Refuses new and unknown globals, and builds the optional libraries on first use.
fn protect_globals(lua: &Lua, budget: &Rc<Budget>) -> Result<()> {
    let index = budget.function(lua, |lua, budget, (globals, name): (Table, LuaString)| {
        let library = match &*name.as_bytes() {
            b"bit" => bit::library(lua)?,
            b"cjson" => cjson::library(lua, budget)?,
            b"cmsgpack" => cmsgpack::library(lua, budget)?,
            unknown => {
                return Err(Error::runtime(format!(
                    "Script attempted to access nonexistent global variable '{}'",
                    String::from_utf8_lossy(&unknown[..unknown.len().min(128)])
                )));
            }
        };
        globals.raw_set(name, &library)?;
        Ok(library)
    })?;
    let refuse = lua.create_function(|_, ()| -> Result<()> {
        Err(Error::runtime("Attempt to modify a readonly table"))
    })?;
    let metatable = lua.create_table_from([("__index", index), ("__newindex", refuse)])?;
    metatable.raw_set("__metatable", false)?;
    lua.globals().set_metatable(Some(metatable))
}

/// Replaces the C generator, whose state the process shares, with POSIX's `lrand48` as in Redis.
fn install_random(lua: &Lua) -> Result<()> {
    const RANGE: u64 = (1 << 31) - 1;
    let state = Rc::new(Cell::new(rand::random::<u64>()));
    let seeded = state.clone();
    let seed = lua.create_function(move |_, seed: f64| {
        seeded.set((u64::from(seed as i64 as u32) << 16) | 0x330E);
        Ok(())
    })?;
    let random = lua.create_function(move |_, bounds: (Option<f64>, Option<f64>)| {
        let next = state.get().wrapping_mul(0x5_DEEC_E66D).wrapping_add(11);
        state.set(next & ((1 << 48) - 1));
        let fraction = ((state.get() >> 17) % RANGE) as f64 / RANGE as f64;
        let (low, high) = match bounds {
            (None, _) => return Ok(fraction),
            (Some(high), None) => (1.0, high.trunc()),
            (Some(low), Some(high)) => (low.trunc(), high.trunc()),
        };
        if low > high {
            let message = "bad argument to 'random' (interval is empty)";
            return Err(Error::runtime(message));
        }
        Ok((fraction * (high - low + 1.0)).floor() + low)
    })?;
    let math: Table = lua.globals().raw_get("math")?;
    math.raw_set("randomseed", seed)?;
    math.raw_set("random", random)
}
