//! Fuzzes the parsers in the Lua libraries: `cjson`, `cmsgpack` and string patterns.

use std::cell::Cell;

use bytes::Bytes;
use holdfast_proto::fuzz::first_line;
use mlua::{Lua, LuaString};
use serde_json::Value;

use super::lua::{self as interpreter, Program, Stop};
use crate::reply::Reply;

const MEMORY_BYTES: usize = 16 << 20;
/// The checks of its budget after which a script is stopped.
const CHECKS_MAX: usize = 400;

const JSON: &str = "return cjson.encode(cjson.decode(ARGV[1]))";
const MESSAGE_PACK: &str = "return cmsgpack.pack(cmsgpack.unpack(ARGV[1]))";
const PATTERN: &str = "
    local pattern, replacement, text = unpack(ARGV)
    local results = {}
    local function add(...) results[#results + 1] = table.concat({...}, ',') end
    add(text:find(pattern))
    add(text:match(pattern, -3))
    add(text:gsub(pattern, replacement, 4))
    add(text:gmatch(pattern)())
    return table.concat(results, ';')";

/// Runs a library function, and returns whether it succeeded. The first byte selects it: `j` for
/// JSON and `m` for MessagePack. After any other, the lines are a pattern, a replacement and a text.
pub fn lua(input: &[u8]) -> bool {
    match input {
        [] => false,
        [b'j', text @ ..] => json(text),
        [b'm', packed @ ..] => matches!(run(MESSAGE_PACK, &[packed]), Ok(Some(_))),
        [_, lines @ ..] => pattern(lines),
    }
}

/// Compares `cjson` with `serde_json`, which accepts less.
fn json(text: &[u8]) -> bool {
    let Ok(encoded) = run(JSON, &[text]) else {
        return false;
    };
    if let Ok(expected) = serde_json::from_slice::<Value>(text) {
        let encoded = encoded.as_ref().expect("valid JSON was refused");
        let found: Value = serde_json::from_slice(encoded).expect("the output is not JSON");
        assert!(is_same(&expected, &found), "{expected} became {found}");
    }
    encoded.is_some()
}

/// Compares two values, except that `cjson` keeps 14 digits and writes an empty array as `{}`.
fn is_same(expected: &Value, found: &Value) -> bool {
    match (expected, found) {
        (Value::Array(one), Value::Object(other)) => one.is_empty() && other.is_empty(),
        (Value::Array(one), Value::Array(other)) => {
            one.len() == other.len() && one.iter().zip(other).all(|(a, b)| is_same(a, b))
        }
        (Value::Object(one), Value::Object(other)) => {
            let is_kept = |(name, a): (&String, _)| other.get(name).is_some_and(|b| is_same(a, b));
            one.len() == other.len() && one.iter().all(is_kept)
        }
        _ => match expected.as_f64().zip(found.as_f64()) {
            Some((one, other)) => (one - other).abs() <= one.abs() * 1e-13 + f64::MIN_POSITIVE,
            None => expected == found,
        },
    }
}

/// Compares the matcher with Lua's own, which runs only on what finished within the budget.
fn pattern(lines: &[u8]) -> bool {
    let (pattern, rest) = first_line(lines);
    let (replacement, text) = first_line(rest);
    let arguments = [pattern, replacement, text];
    let Ok(Some(found)) = run(PATTERN, &arguments) else {
        return false;
    };
    // Lua 5.1 ends a pattern at its first NUL.
    if !pattern.contains(&0) {
        let expected = run_in_plain_lua(PATTERN, &arguments).expect("Lua refuses the pattern");
        assert_eq!(found, expected);
    }
    true
}

/// Returns the string that the script returned, or `None` if it raised an error.
fn run(source: &str, arguments: &[&[u8]]) -> Result<Option<Bytes>, Stop> {
    let arguments = arguments.iter().copied().map(Bytes::copy_from_slice);
    let program = Program {
        source: source.as_bytes(),
        sha: "",
        keys: &[],
        arguments: &arguments.collect::<Vec<_>>(),
        memory_bytes: MEMORY_BYTES,
    };
    let checks = Cell::new(0);
    let interrupt = move || (checks.replace(checks.get() + 1) > CHECKS_MAX).then_some(Stop::Time);
    match interpreter::run(&program, &mut |_| None, Box::new(interrupt))? {
        Reply::Bulk(text) => Ok(Some(text)),
        _ => Ok(None),
    }
}

fn run_in_plain_lua(source: &str, arguments: &[&[u8]]) -> mlua::Result<Bytes> {
    let lua = Lua::new();
    let list = lua.create_table()?;
    for argument in arguments {
        list.raw_push(lua.create_string(argument)?)?;
    }
    lua.globals().raw_set("ARGV", list)?;
    let text: LuaString = lua.load(source).call(())?;
    Ok(Bytes::copy_from_slice(&text.as_bytes()))
}
