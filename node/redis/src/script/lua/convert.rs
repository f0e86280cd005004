//! Converts between Lua values and replies, by Redis's rules.

use bytes::Bytes;
use mlua::{IntoLua, Lua, LuaString, Result, Table, Value};

use super::budget::{Budget, REPLY_DEPTH_MAX, Stop};
use crate::reply::{Protocol, Reply};

/// The instructions that one element of a reply counts as.
const CONVERSION_INSTRUCTIONS: usize = 16;

/// Converts a command's reply. `protocol` is the version that the script chose with `redis.setresp`.
pub(super) fn to_lua(lua: &Lua, reply: Reply, protocol: Protocol) -> Result<Value> {
    let is_resp3 = protocol == Protocol::Three;
    match reply {
        Reply::Simple(text) => tagged(lua, "ok", text),
        Reply::Status(text) => tagged(lua, "ok", text),
        Reply::Error(text) => tagged(lua, "err", text),
        Reply::Integer(number) => Ok(Value::Number(number as f64)),
        Reply::Bulk(bytes) | Reply::Verbatim(bytes) => lua.create_string(bytes).map(Value::String),
        Reply::Null | Reply::NullArray if is_resp3 => Ok(Value::Nil),
        Reply::Null | Reply::NullArray => Ok(Value::Boolean(false)),
        Reply::Boolean(is_true) if is_resp3 => Ok(Value::Boolean(is_true)),
        Reply::Boolean(is_true) => Ok(Value::Integer(is_true.into())),
        Reply::Double(text) if is_resp3 => tagged(lua, "double", text.parse::<f64>().ok()),
        Reply::Double(text) => lua.pack(text),
        Reply::Array(items) | Reply::Set(items) => {
            let list = lua.create_table_with_capacity(items.len(), 0)?;
            for (index, item) in items.into_iter().enumerate() {
                list.raw_set(index + 1, to_lua(lua, item, protocol)?)?;
            }
            Ok(Value::Table(list))
        }
        Reply::Map(fields) => {
            let pairs = fields
                .into_iter()
                .map(|(name, value)| (Reply::text(name), value));
            to_lua(lua, Reply::Pairs(pairs.collect()), protocol)
        }
        Reply::Pairs(pairs) if is_resp3 => {
            let map = lua.create_table()?;
            for (key, value) in pairs {
                map.raw_set(to_lua(lua, key, protocol)?, to_lua(lua, value, protocol)?)?;
            }
            tagged(lua, "map", map)
        }
        Reply::Tuples(pairs) if is_resp3 => {
            let tuples = pairs
                .into_iter()
                .map(|(first, second)| Reply::Array(vec![first, second]));
            to_lua(lua, Reply::Array(tuples.collect()), protocol)
        }
        Reply::Pairs(pairs) | Reply::Tuples(pairs) => {
            let items = pairs.into_iter().flat_map(|(key, value)| [key, value]);
            to_lua(lua, Reply::Array(items.collect()), protocol)
        }
    }
}

/// Converts a script's result. Runs no metamethod.
pub(super) fn to_reply(value: &Value, protocol: Protocol, budget: &Budget) -> Result<Reply> {
    let mut builder = ReplyBuilder {
        protocol,
        budget,
        bytes: 0,
    };
    builder.value(value, 0)
}

/// Returns the table `{[tag] = value}`.
pub(super) fn tagged(lua: &Lua, tag: &str, value: impl IntoLua) -> Result<Value> {
    lua.create_table_from([(tag, value)]).map(Value::Table)
}

/// Returns a Lua number, which `mlua` presents as an integer if it is whole.
pub(super) fn number_of(value: &Value) -> Option<f64> {
    match *value {
        Value::Integer(number) => Some(number as f64),
        Value::Number(number) => Some(number),
        _ => None,
    }
}

/// Formats a number as C's `%.{digits}g` does.
pub(super) fn format_number(number: f64, digits: usize) -> String {
    if !number.is_finite() {
        return number.to_string().to_lowercase();
    }
    let trimmed = |text: &str| {
        if text.contains('.') {
            text.trim_end_matches('0').trim_end_matches('.').to_owned()
        } else {
            text.to_owned()
        }
    };
    let scientific = format!("{number:.*e}", digits - 1);
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or_default();
    let (exponent, digits) = (exponent.parse::<i32>().unwrap_or(0), digits as i32);
    if (-4..digits).contains(&exponent) {
        trimmed(&format!("{number:.*}", (digits - 1 - exponent) as usize))
    } else {
        format!("{}e{exponent:+03}", trimmed(mantissa))
    }
}

struct ReplyBuilder<'a> {
    protocol: Protocol,
    budget: &'a Budget,
    bytes: usize,
}

impl ReplyBuilder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<Reply> {
        self.grow(size_of::<Reply>())?;
        Ok(match value {
            Value::String(text) => Reply::Bulk(self.bulk(text)?),
            Value::Boolean(is_true) if self.protocol == Protocol::Three => Reply::Boolean(*is_true),
            Value::Boolean(true) => Reply::Integer(1),
            Value::Table(_) if depth >= REPLY_DEPTH_MAX => {
                return Err(self.budget.stop(Stop::Reply));
            }
            Value::Table(table) => self.table(table, depth + 1)?,
            other => match number_of(other) {
                Some(number) if number.abs() < i64::MAX as f64 => Reply::Integer(number as i64),
                // The result of Redis's cast on x86-64.
                Some(_) => Reply::Integer(i64::MIN),
                None => Reply::Null,
            },
        })
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<Reply> {
        if let Value::String(text) = table.raw_get("err")? {
            return Ok(Reply::Error(self.line(&text)?));
        }
        if let Value::String(text) = table.raw_get("ok")? {
            return Ok(Reply::Status(self.line(&text)?));
        }
        if let Some(number) = number_of(&table.raw_get("double")?) {
            return Ok(Reply::Double(format_number(number, 17)));
        }
        if let Value::String(digits) = table.raw_get("big_number")? {
            return Ok(Reply::text(self.line(&digits)?));
        }
        if let Value::Table(verbatim) = table.raw_get("verbatim_string")?
            && let Value::String(_) = verbatim.raw_get("format")?
            && let Value::String(text) = verbatim.raw_get("string")?
        {
            return Ok(Reply::Verbatim(self.bulk(&text)?));
        }
        if let Value::Table(map) = table.raw_get("map")? {
            let mut pairs = Vec::new();
            for pair in map.pairs::<Value, Value>() {
                let (key, value) = pair?;
                pairs.push((self.value(&key, depth)?, self.value(&value, depth)?));
            }
            return Ok(Reply::Pairs(pairs));
        }
        let mut items = Vec::new();
        if let Value::Table(set) = table.raw_get("set")? {
            for pair in set.pairs::<Value, Value>() {
                items.push(self.value(&pair?.0, depth)?);
            }
            return Ok(Reply::Set(items));
        }
        loop {
            match table.raw_get(items.len() + 1)? {
                Value::Nil => return Ok(Reply::Array(items)),
                item => items.push(self.value(&item, depth)?),
            }
        }
    }

    fn bulk(&mut self, text: &LuaString) -> Result<Bytes> {
        let bytes = text.as_bytes();
        self.grow(bytes.len())?;
        Ok(Bytes::copy_from_slice(&bytes))
    }

    /// Converts a string for a reply that ends at the first line break.
    fn line(&mut self, text: &LuaString) -> Result<String> {
        Ok(String::from_utf8_lossy(&self.bulk(text)?).replace(['\r', '\n'], " "))
    }

    fn grow(&mut self, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        if self.bytes > self.budget.buffer_bytes {
            return Err(self.budget.stop(Stop::Reply));
        }
        self.budget.spend(CONVERSION_INSTRUCTIONS)
    }
}
