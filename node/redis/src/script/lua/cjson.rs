//! The `cjson` library, with Redis's default settings.
//!
//! Strings are bytes and need not be UTF-8, which rules out `serde_json`.

use std::rc::Rc;

use mlua::{Error, Lua, LuaString, Result, Table, Value};

use super::{
    budget::Budget,
    convert::{format_number, number_of},
    failure::library_limit,
};

const DEPTH_MAX: usize = 256;
const NUMBER_DIGITS: usize = 14;
/// An array up to this length may have any number of holes. A longer one must be half full.
const SPARSE_LENGTH_MAX: usize = 10;
/// Each byte that has a short escape, and the letter of the escape.
const ESCAPES: [(u8, u8); 8] = [
    (b'"', b'"'),
    (b'\\', b'\\'),
    (b'/', b'/'),
    (8, b'b'),
    (12, b'f'),
    (b'\n', b'n'),
    (b'\r', b'r'),
    (b'\t', b't'),
];

pub(super) fn library(lua: &Lua, budget: &Rc<Budget>) -> Result<Table> {
    let encode = budget.function(lua, |lua, budget, value: Value| {
        let output = Vec::new();
        let mut encoder = Encoder { budget, output };
        encoder.value(&value, 0)?;
        lua.create_string(encoder.output)
    })?;
    let decode = budget.function(lua, |lua, budget, text: LuaString| {
        let text = &*text.as_bytes();
        budget.spend(text.len())?;
        let mut decoder = Decoder { lua, text, at: 0 };
        let value = decoder.value(0)?;
        match decoder.peek() {
            None => Ok(value),
            Some(_) => Err(decoder.expected("the end")),
        }
    })?;
    let library = lua.create_table_from([("encode", encode), ("decode", decode)])?;
    library.raw_set("null", Value::NULL)?;
    Ok(library)
}

struct Encoder<'a> {
    budget: &'a Budget,
    output: Vec<u8>,
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        match value {
            Value::Nil | Value::LightUserData(_) => self.put(b"null"),
            Value::Boolean(true) => self.put(b"true"),
            Value::Boolean(false) => self.put(b"false"),
            Value::String(text) => self.string(&text.as_bytes()),
            Value::Table(table) => self.table(table, depth + 1),
            other => match number_of(other) {
                Some(number) => self.put(number_text(number)?.as_bytes()),
                None => Err(unserialisable(other.type_name(), "type not supported")),
            },
        }
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        if depth > DEPTH_MAX {
            let message = format!("Cannot serialise, excessive nesting ({depth})");
            return Err(library_limit("the nesting of JSON", message));
        }
        if let Some(length) = self.array_length(table)? {
            for index in 1..=length {
                self.put(if index == 1 { b"[" } else { b"," })?;
                self.value(&table.raw_get(index)?, depth)?;
            }
            return self.put(b"]");
        }
        self.put(b"{")?;
        for (index, pair) in table.pairs::<Value, Value>().enumerate() {
            let (key, value) = pair?;
            if index > 0 {
                self.put(b",")?;
            }
            match (&key, number_of(&key)) {
                (Value::String(name), _) => self.string(&name.as_bytes())?,
                (_, Some(number)) => self.string(number_text(number)?.as_bytes())?,
                _ => {
                    let why = "table key must be a number or string";
                    return Err(unserialisable(key.type_name(), why));
                }
            }
            self.put(b":")?;
            self.value(&value, depth)?;
        }
        self.put(b"}")
    }

    /// Returns the highest index of a table that has keys, and only positive integers as keys.
    fn array_length(&self, table: &Table) -> Result<Option<usize>> {
        let (mut length, mut count) = (0, 0);
        for pair in table.pairs::<Value, Value>() {
            self.budget.spend(8)?;
            let Value::Integer(index @ 1..) = pair?.0 else {
                return Ok(None);
            };
            (length, count) = (length.max(index as usize), count + 1);
        }
        if length > SPARSE_LENGTH_MAX.max(2 * count) {
            return Err(unserialisable("table", "excessively sparse array"));
        }
        Ok((length > 0).then_some(length))
    }

    fn string(&mut self, text: &[u8]) -> Result<()> {
        self.put(b"\"")?;
        for &byte in text {
            match ESCAPES.iter().find(|(escaped, _)| *escaped == byte) {
                Some((_, letter)) => self.put(&[b'\\', *letter])?,
                None if byte.is_ascii_control() => self.put(format!("\\u{byte:04x}").as_bytes())?,
                None => self.put(&[byte])?,
            }
        }
        self.put(b"\"")
    }

    fn put(&mut self, bytes: &[u8]) -> Result<()> {
        self.budget.append(&mut self.output, bytes)
    }
}

fn number_text(number: f64) -> Result<String> {
    if !number.is_finite() {
        return Err(unserialisable("number", "must not be NaN or Inf"));
    }
    Ok(format_number(number, NUMBER_DIGITS))
}

fn unserialisable(kind: &str, why: &str) -> Error {
    Error::runtime(format!("Cannot serialise {kind}: {why}"))
}

struct Decoder<'a> {
    lua: &'a Lua,
    text: &'a [u8],
    at: usize,
}

impl Decoder<'_> {
    fn value(&mut self, depth: usize) -> Result<Value> {
        match self.peek() {
            Some(b'{' | b'[') if depth >= DEPTH_MAX => {
                let message = format!(
                    "Found too many nested data structures ({}) at character {}",
                    depth + 1,
                    self.at + 1
                );
                Err(library_limit("the nesting of JSON", message))
            }
            Some(b'{') => self.table(b'}', depth + 1),
            Some(b'[') => self.table(b']', depth + 1),
            Some(b'"') => self.string(),
            _ => self.scalar(),
        }
    }

    /// Parses the object or array that ends with `close`.
    fn table(&mut self, close: u8, depth: usize) -> Result<Value> {
        let (table, is_object) = (self.lua.create_table()?, close == b'}');
        self.at += 1;
        let mut count = 0;
        while !self.accept(close) {
            if count > 0 && !self.accept(b',') {
                let kind = if is_object { "object" } else { "array" };
                return Err(self.expected(&format!("comma or {kind} end")));
            }
            count += 1;
            let key = if is_object {
                self.key()?
            } else {
                Value::Integer(count)
            };
            table.raw_set(key, self.value(depth)?)?;
        }
        Ok(Value::Table(table))
    }

    fn key(&mut self) -> Result<Value> {
        if self.peek() != Some(b'"') {
            return Err(self.expected("object key string"));
        }
        let key = self.string()?;
        if !self.accept(b':') {
            return Err(self.expected("colon"));
        }
        Ok(key)
    }

    fn scalar(&mut self) -> Result<Value> {
        let rest = &self.text[self.at..];
        let is_part = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
        let word = &rest[..rest.iter().take_while(is_part).count()];
        let value = match word {
            b"null" => Value::NULL,
            b"true" => Value::Boolean(true),
            b"false" => Value::Boolean(false),
            _ => match String::from_utf8_lossy(word).parse() {
                Ok(number) => Value::Number(number),
                Err(_) => return Err(self.expected("value")),
            },
        };
        self.at += word.len();
        Ok(value)
    }

    fn string(&mut self) -> Result<Value> {
        let mut bytes = Vec::new();
        self.at += 1;
        loop {
            match self.text[self.at..] {
                [] => return Err(self.expected("the end of the string")),
                [b'"', ..] => break,
                [b'\\', b'u', ..] => {
                    let letter = self.unicode_escape();
                    let letter = letter.ok_or_else(|| self.expected("a unicode escape code"))?;
                    bytes.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes());
                    self.at += 6 * letter.len_utf16();
                }
                [b'\\', letter, ..] => {
                    let escape = ESCAPES.iter().find(|(_, known)| *known == letter);
                    bytes.push(escape.ok_or_else(|| self.expected("an escape code"))?.0);
                    self.at += 2;
                }
                [byte, ..] => {
                    bytes.push(byte);
                    self.at += 1;
                }
            }
        }
        self.at += 1;
        self.lua.create_string(bytes).map(Value::String)
    }

    /// Decodes one `\uXXXX` escape, or a surrogate pair of two.
    fn unicode_escape(&self) -> Option<char> {
        let (escapes, _) = self.text[self.at..].as_chunks::<6>();
        let units = escapes.iter().map_while(|escape| {
            let digits = escape.strip_prefix(b"\\u")?;
            digits.iter().try_fold(0, |unit: u16, digit| {
                Some(unit * 16 + char::from(*digit).to_digit(16)? as u16)
            })
        });
        char::decode_utf16(units).next()?.ok()
    }

    /// Skips white space, and returns the next byte.
    fn peek(&mut self) -> Option<u8> {
        let rest = self.text[self.at..].trim_ascii_start();
        self.at = self.text.len() - rest.len();
        rest.first().copied()
    }

    fn accept(&mut self, byte: u8) -> bool {
        let is_next = self.peek() == Some(byte);
        self.at += usize::from(is_next);
        is_next
    }

    fn expected(&self, what: &str) -> Error {
        let is_end = self.at >= self.text.len();
        let found = if is_end { "T_END" } else { "invalid token" };
        let position = self.at + 1;
        Error::runtime(format!(
            "Expected {what} but found {found} at character {position}"
        ))
    }
}
