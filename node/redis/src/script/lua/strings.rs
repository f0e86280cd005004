//! `string.find`, `match`, `gmatch` and `gsub`, on a matcher that counts its steps.

use std::{cell::Cell, ops::Range, rc::Rc};

use mlua::{Error, Function, Lua, LuaString, MultiValue, Result, Table, Value};

use super::{
    budget::Budget,
    pattern::{Capture, Pattern},
};

/// The characters without which `string.find` searches for plain text.
const SPECIALS: &[u8] = b"^$*+?.([%-";

/// The approximate size of a compiled pattern, per byte of its source.
const COMPILED_BYTES: usize = 64;

/// The text, the pattern, the start position and the `plain` flag.
type SearchArguments = (LuaString, LuaString, Option<f64>, bool);

/// A match and its captures.
struct Match<'a> {
    lua: &'a Lua,
    text: &'a [u8],
    range: Range<usize>,
    captures: &'a [Capture],
}

pub(super) fn install(lua: &Lua, budget: &Rc<Budget>) -> Result<()> {
    let string: Table = lua.globals().raw_get("string")?;
    let gmatch = budget.function(lua, gmatch)?;
    string.raw_set("find", budget.function(lua, find)?)?;
    string.raw_set("match", budget.function(lua, first_match)?)?;
    string.raw_set("gsub", budget.function(lua, gsub)?)?;
    string.raw_set("gfind", &gmatch)?;
    string.raw_set("gmatch", gmatch)
}

fn find(lua: &Lua, budget: &Rc<Budget>, arguments: SearchArguments) -> Result<MultiValue> {
    let (text, source, start, is_plain) = arguments;
    let (text, source) = (text.as_bytes(), source.as_bytes());
    let from = offset(start, text.len());
    if is_plain || !source.iter().any(|byte| SPECIALS.contains(byte)) {
        for at in from..=text.len() {
            let is_candidate = source.is_empty() || text.get(at) == source.first();
            budget.spend(if is_candidate {
                1 + source.len() / 64
            } else {
                1
            })?;
            if is_candidate && text[at..].starts_with(&source) {
                return lua.pack_multi((at + 1, at + source.len()));
            }
        }
        return lua.pack_multi(Value::Nil);
    }
    let mut pattern = Pattern::compile(&source, true, budget)?;
    let Some(found) = Match::find(lua, &mut pattern, &text, from, budget)? else {
        return lua.pack_multi(Value::Nil);
    };
    let captures = found.values(found.captures.len())?;
    lua.pack_multi((found.range.start + 1, found.range.end, captures))
}

fn first_match(lua: &Lua, budget: &Rc<Budget>, arguments: SearchArguments) -> Result<MultiValue> {
    let (text, source, start, _) = arguments;
    let text = text.as_bytes();
    let mut pattern = Pattern::compile(&source.as_bytes(), true, budget)?;
    match Match::find(lua, &mut pattern, &text, offset(start, text.len()), budget)? {
        Some(found) => found.results(),
        None => lua.pack_multi(Value::Nil),
    }
}

fn gmatch(lua: &Lua, budget: &Rc<Budget>, arguments: (LuaString, LuaString)) -> Result<Function> {
    let from = Cell::new(0);
    // The iterator compiles the pattern each time, so that it holds nothing outside the Lua heap.
    let next = move |lua: &Lua, budget: &Rc<Budget>, (text, source): (LuaString, LuaString)| {
        let text = text.as_bytes();
        let mut pattern = Pattern::compile(&source.as_bytes(), false, budget)?;
        let Some(found) = Match::find(lua, &mut pattern, &text, from.get(), budget)? else {
            return Ok(MultiValue::new());
        };
        from.set(found.range.end + usize::from(found.range.is_empty()));
        found.results()
    };
    budget.function(lua, next)?.bind(arguments)
}

fn gsub(
    lua: &Lua,
    budget: &Rc<Budget>,
    (text, source, with, most): (LuaString, LuaString, Value, Option<f64>),
) -> Result<(LuaString, usize)> {
    let template = lua.coerce_string(with.clone())?;
    if template.is_none() && !with.is_table() && !with.is_function() {
        let message = "bad argument #3 to 'gsub' (string/function/table expected)";
        return Err(Error::runtime(message));
    }
    let text = text.as_bytes();
    let mut pattern = Pattern::compile(&source.as_bytes(), true, budget)?;
    let pattern_bytes = COMPILED_BYTES * source.as_bytes().len();
    let most = most.map_or(usize::MAX, |most| most as usize);
    let most = most.min(if pattern.is_anchored { 1 } else { usize::MAX });
    let (mut output, mut copied, mut from, mut count) = (Vec::new(), 0, 0, 0);
    while count < most
        && let Some(found) = Match::find(lua, &mut pattern, &text, from, budget)?
    {
        budget.append(&mut output, &text[copied..found.range.start])?;
        match &template {
            Some(template) => found.expand(&template.as_bytes(), &mut output, budget)?,
            None => {
                let held = pattern_bytes + output.len();
                budget.holding(held, || found.substitute(&with, &mut output, budget))?;
            }
        }
        copied = found.range.end;
        from = copied + usize::from(found.range.is_empty());
        count += 1;
    }
    budget.append(&mut output, &text[copied..])?;
    Ok((lua.create_string(output)?, count))
}

/// Converts a position, which counts from 1 or from the end, to an offset within the text.
fn offset(position: Option<f64>, length: usize) -> usize {
    let position = position.map_or(1.0, f64::trunc);
    let origin = if position < 0.0 { length as f64 } else { -1.0 };
    ((origin + position) as usize).min(length)
}

impl<'a> Match<'a> {
    fn find(
        lua: &'a Lua,
        pattern: &'a mut Pattern,
        text: &'a [u8],
        from: usize,
        budget: &Budget,
    ) -> Result<Option<Self>> {
        let range = pattern.find(text, from, budget)?;
        Ok(range.map(|range| Self {
            lua,
            text,
            range,
            captures: &pattern.captures,
        }))
    }

    /// Returns the captures, or the whole match if the pattern has none.
    fn results(&self) -> Result<MultiValue> {
        self.values(self.captures.len().max(1))
    }

    fn values(&self, count: usize) -> Result<MultiValue> {
        (0..count).map(|index| self.value(index)).collect()
    }

    fn value(&self, index: usize) -> Result<Value> {
        let range = match self.captures.get(index) {
            Some(capture) if capture.is_position => return self.lua.pack(capture.range.start + 1),
            Some(capture) => capture.range.clone(),
            None if index == 0 => self.range.clone(),
            None => return Err(Error::runtime("invalid capture index")),
        };
        self.lua.create_string(&self.text[range]).map(Value::String)
    }

    /// Appends a replacement string, in which `%1` stands for a capture.
    fn expand(&self, mut template: &[u8], output: &mut Vec<u8>, budget: &Budget) -> Result<()> {
        loop {
            template = match template {
                [] => return Ok(()),
                // Lua 5.1, and so Redis, takes the string's terminator for the escaped byte.
                [b'%'] => return budget.append(output, b"\0"),
                [b'%', b'0', rest @ ..] => {
                    budget.append(output, &self.text[self.range.clone()])?;
                    rest
                }
                [b'%', digit @ b'1'..=b'9', rest @ ..] => {
                    self.append(self.value(usize::from(digit - b'1'))?, output, budget)?;
                    rest
                }
                [b'%', byte, rest @ ..] | [byte, rest @ ..] => {
                    budget.append(output, &[*byte])?;
                    rest
                }
            };
        }
    }

    /// Appends the replacement that a table or a function gives for the captures.
    fn substitute(&self, with: &Value, output: &mut Vec<u8>, budget: &Budget) -> Result<()> {
        let replacement = match with {
            Value::Table(table) => table.get(self.value(0)?)?,
            Value::Function(function) => function.call(self.results()?)?,
            _ => Value::Nil,
        };
        match replacement {
            Value::Nil | Value::Boolean(false) => {
                budget.append(output, &self.text[self.range.clone()])
            }
            replacement => self.append(replacement, output, budget),
        }
    }

    fn append(&self, value: Value, output: &mut Vec<u8>, budget: &Budget) -> Result<()> {
        let kind = value.type_name();
        match self.lua.coerce_string(value)? {
            Some(text) => budget.append(output, &text.as_bytes()),
            None => Err(Error::runtime(format!(
                "invalid replacement value (a {kind})"
            ))),
        }
    }
}
