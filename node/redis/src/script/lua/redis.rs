//! The `redis` table of a script.

use std::{cell::Cell, rc::Rc};

use bytes::Bytes;
use mlua::{Function, Lua, LuaString, MultiValue, Result, Table, Value};
use ring::digest;

use super::{
    Commands,
    budget::{Budget, Stop},
    convert::{format_number, number_of, tagged},
    failure::{COMMAND_CHUNK_NAME, redis_error},
};
use crate::reply::{Protocol, Reply};

/// The instructions that each word of a command counts as.
const WORD_INSTRUCTIONS: usize = 64;
/// The bytes of a `redis.log` message that are logged.
const LOG_BYTES_MAX: usize = 1024;
const WRONG_ARGUMENTS: &str = "ERR wrong number or type of arguments";
/// Makes a function that passes its arguments on as a count and a table. A Rust function cannot take
/// as many as `unpack` returns, because it needs a stack slot for each and some of its own.
const PACK_ARGUMENTS: &str =
    "local run, select = ..., select return function(...) return run(select('#', ...), {...}) end";
const CONSTANTS: [(&str, u32); 10] = [
    ("LOG_DEBUG", 0),
    ("LOG_VERBOSE", 1),
    ("LOG_NOTICE", 2),
    ("LOG_WARNING", 3),
    ("REPL_NONE", 0),
    ("REPL_AOF", 1),
    ("REPL_SLAVE", 2),
    ("REPL_REPLICA", 2),
    ("REPL_ALL", 3),
    ("REDIS_VERSION_NUM", 0x0007_000f),
];

/// Returns the SHA-1 digest in lower-case hexadecimal.
pub(crate) fn sha1_hex(bytes: &[u8]) -> String {
    let digest = digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, bytes);
    let nibbles = digest
        .as_ref()
        .iter()
        .flat_map(|byte| [byte >> 4, byte & 15]);
    nibbles
        .filter_map(|nibble| char::from_digit(nibble.into(), 16))
        .collect()
}

/// Builds the table, except for `call` and `pcall`. `redis.setresp` sets `protocol`.
pub(super) fn library(lua: &Lua, protocol: &Rc<Cell<Protocol>>) -> Result<Table> {
    let library = lua.create_table_from(CONSTANTS)?;
    library.raw_set("REDIS_VERSION", "7.0.15")?;
    let protocol = protocol.clone();
    let setresp = lua.create_function(move |_, version: Option<f64>| {
        protocol.set(match version {
            Some(2.0) => Protocol::Two,
            Some(3.0) => Protocol::Three,
            Some(_) => return Err(redis_error("ERR RESP version must be 2 or 3.")),
            None => return Err(redis_error("ERR redis.setresp() requires one argument.")),
        });
        Ok(())
    })?;
    for (name, function) in [
        ("setresp", setresp),
        ("error_reply", lua.create_function(error_reply)?),
        ("status_reply", lua.create_function(status_reply)?),
        ("sha1hex", lua.create_function(sha1hex)?),
        ("log", lua.create_function(log)?),
        ("set_repl", lua.create_function(set_repl)?),
        ("replicate_commands", lua.create_function(|_, ()| Ok(true))?),
    ] {
        library.raw_set(name, function)?;
    }
    Ok(library)
}

/// Returns a function that turns one with the parameters of [`call`] into `redis.call` or `redis.pcall`.
pub(super) fn command_wrapper(lua: &Lua) -> Result<Function> {
    let chunk = lua.load(PACK_ARGUMENTS).set_name(COMMAND_CHUNK_NAME);
    chunk.into_function()
}

/// Runs the command in the `count` arguments of `redis.call` or `redis.pcall`.
pub(super) fn call(
    count: usize,
    arguments: &Table,
    commands: Commands<'_>,
    budget: &Budget,
) -> Result<Reply> {
    if count == 0 {
        let message = "ERR Please specify at least one argument for this redis lib call";
        return Ok(Reply::error(message));
    }
    let (mut words, mut bytes) = (Vec::new(), 0);
    for index in 1..=count {
        let argument: Value = arguments.raw_get(index)?;
        let word = match (&argument, number_of(&argument)) {
            (Value::String(text), _) => Bytes::copy_from_slice(&text.as_bytes()),
            (_, Some(number)) => format_number(number, 17).into(),
            _ => {
                let message = "ERR Lua redis lib command arguments must be strings or integers";
                return Ok(Reply::error(message));
            }
        };
        bytes += size_of::<Bytes>() + word.len();
        if bytes > budget.buffer_bytes {
            return Err(budget.stop(Stop::Buffer));
        }
        words.push(word);
    }
    budget.check(words.len() * WORD_INSTRUCTIONS)?;
    commands(&words).ok_or_else(|| budget.stop(Stop::Aborted))
}

fn error_reply(lua: &Lua, message: Value) -> Result<Value> {
    let Value::String(message) = message else {
        return tagged(lua, "err", WRONG_ARGUMENTS);
    };
    let message = message.as_bytes();
    let message = message.strip_prefix(b"-").unwrap_or(&message);
    // The first of several words is the error code.
    let code: &[u8] = if message.contains(&b' ') {
        b""
    } else {
        b"ERR "
    };
    tagged(lua, "err", lua.create_string([code, message].concat())?)
}

fn status_reply(lua: &Lua, status: Value) -> Result<Value> {
    if status.is_string() {
        tagged(lua, "ok", status)
    } else {
        tagged(lua, "err", WRONG_ARGUMENTS)
    }
}

fn sha1hex(lua: &Lua, mut arguments: MultiValue) -> Result<String> {
    let (Some(argument), None) = (arguments.pop_front(), arguments.pop_front()) else {
        return Err(redis_error("ERR wrong number of arguments"));
    };
    Ok(match lua.coerce_string(argument)? {
        Some(text) => sha1_hex(&text.as_bytes()),
        None => sha1_hex(b""),
    })
}

/// Logs at debug level whatever the script asks for, so that a client cannot flood the node's log.
fn log(lua: &Lua, (level, parts): (Value, MultiValue)) -> Result<()> {
    if parts.is_empty() {
        let message = "ERR redis.log() requires two arguments or more.";
        return Err(redis_error(message));
    }
    let Some(level) = lua.coerce_number(level)? else {
        let message = "ERR First argument must be a number (log level).";
        return Err(redis_error(message));
    };
    if !(0.0..4.0).contains(&level) {
        return Err(redis_error("ERR Invalid debug level."));
    }
    let mut text = Vec::new();
    for part in parts {
        if let Ok(part) = lua.unpack::<LuaString>(part) {
            let room = LOG_BYTES_MAX - text.len();
            text.extend(part.as_bytes().iter().chain(b" ").take(room));
        }
    }
    let text = String::from_utf8_lossy(text.trim_ascii_end());
    tracing::debug!(level, ?text, "a script logged a message");
    Ok(())
}

/// Validates the flags and ignores them, because every write is replicated.
fn set_repl(_: &Lua, flags: Option<f64>) -> Result<()> {
    match flags {
        Some(0.0..4.0) => Ok(()),
        Some(_) => Err(redis_error(
            "ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.",
        )),
        None => Err(redis_error("ERR redis.set_repl() requires one argument.")),
    }
}
