//! The `cmsgpack` library: MessagePack without extension types.

use std::rc::Rc;

use mlua::{Error, Lua, LuaString, MultiValue, Result, Table, Value};

use super::{budget::Budget, convert::number_of, failure::library_limit};

/// Tables that are nested deeper are packed as nil, as in Redis.
const PACK_DEPTH_MAX: usize = 16;
const UNPACK_DEPTH_MAX: usize = 256;
/// The values that one call unpacks. Lua's stack holds little more.
const VALUES_MAX: usize = 7000;

pub(super) fn library(lua: &Lua, budget: &Rc<Budget>) -> Result<Table> {
    let pack = budget.function(lua, |lua, budget, values: MultiValue| {
        if values.is_empty() {
            return Err(Error::runtime("MessagePack pack needs input."));
        }
        let output = Vec::new();
        let mut packer = Packer { budget, output };
        values.iter().try_for_each(|value| packer.value(value, 0))?;
        lua.create_string(packer.output)
    })?;
    let all = budget.function(lua, |lua, budget, packed: LuaString| {
        let (_, values) = unpack(lua, budget, (packed, 0, None))?;
        Ok(values)
    })?;
    let one = budget.function(lua, |lua, budget, (packed, offset)| {
        unpack(lua, budget, (packed, 1, offset))
    })?;
    lua.create_table_from([
        ("pack", pack),
        ("unpack", all),
        ("unpack_one", one),
        ("unpack_limit", budget.function(lua, unpack)?),
    ])
}

/// Unpacks `limit` values, or all if it is 0. Returns the next offset, which is -1 at the end, and the values.
fn unpack(
    lua: &Lua,
    budget: &Rc<Budget>,
    (packed, limit, offset): (LuaString, usize, Option<usize>),
) -> Result<(i64, MultiValue)> {
    let (packed, offset) = (packed.as_bytes(), offset.unwrap_or(0));
    let rest = packed.get(offset..).ok_or_else(|| {
        let length = packed.len();
        Error::runtime(format!(
            "Start offset {offset} greater than input length {length}."
        ))
    })?;
    let (mut unpacker, mut values) = (Unpacker { lua, budget, rest }, MultiValue::new());
    while !unpacker.rest.is_empty() && (limit == 0 || values.len() < limit) {
        if values.len() == VALUES_MAX {
            let message = "too many return values at once; use unpack_one or unpack_limit instead.";
            return Err(library_limit("the values of one cmsgpack.unpack", message));
        }
        values.push_back(unpacker.value(0)?);
    }
    let next = match unpacker.rest.len() {
        0 => -1,
        left => (packed.len() - left) as i64,
    };
    Ok((next, values))
}

struct Packer<'a> {
    budget: &'a Budget,
    output: Vec<u8>,
}

impl Packer<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        match value {
            Value::Boolean(is_true) => self.put(0xc2 + u8::from(*is_true), &[]),
            Value::String(text) => {
                let text = text.as_bytes();
                match text.len() {
                    length @ ..32 => self.put(0xa0 | length as u8, &[])?,
                    length @ ..256 => self.put(0xd9, &[length as u8])?,
                    length => self.long_header(0xda, length)?,
                }
                self.budget.append(&mut self.output, &text)
            }
            Value::Table(table) if depth < PACK_DEPTH_MAX => self.table(table, depth + 1),
            other => match number_of(other) {
                Some(number) => self.number(number),
                None => self.put(0xc0, &[]),
            },
        }
    }

    fn number(&mut self, number: f64) -> Result<()> {
        if number.fract() != 0.0 || !(i64::MIN as f64..i64::MAX as f64).contains(&number) {
            return if f64::from(number as f32) == number {
                self.put(0xca, &(number as f32).to_be_bytes())
            } else {
                self.put(0xcb, &number.to_be_bytes())
            };
        }
        let integer = number as i64;
        let (marker, width) = match integer {
            -32..128 => (integer as u8, 0),
            128..0x100 => (0xcc, 1),
            0x100..0x1_0000 => (0xcd, 2),
            0x1_0000..0x1_0000_0000 => (0xce, 4),
            0x1_0000_0000.. => (0xcf, 8),
            -0x80..-32 => (0xd0, 1),
            -0x8000..-0x80 => (0xd1, 2),
            -0x8000_0000..-0x8000 => (0xd2, 4),
            _ => (0xd3, 8),
        };
        self.put(marker, &integer.to_be_bytes()[8 - width..])
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        let (mut count, mut highest) = (0, 0);
        for pair in table.pairs::<Value, Value>() {
            self.budget.spend(8)?;
            count += 1;
            highest = match pair?.0 {
                Value::Integer(index @ 1..) => highest.max(index as usize),
                _ => usize::MAX,
            };
        }
        let is_array = highest == count;
        let (short, long) = if is_array { (0x90, 0xdc) } else { (0x80, 0xde) };
        if count < 16 {
            self.put(short | count as u8, &[])?;
        } else {
            self.long_header(long, count)?;
        }
        if is_array {
            return (1..=count).try_for_each(|index| self.value(&table.raw_get(index)?, depth));
        }
        for pair in table.pairs::<Value, Value>() {
            let (key, value) = pair?;
            self.value(&key, depth)?;
            self.value(&value, depth)?;
        }
        Ok(())
    }

    /// Writes a 16-bit length after `marker`, or a 32-bit length after the next marker.
    fn long_header(&mut self, marker: u8, length: usize) -> Result<()> {
        match u16::try_from(length) {
            Ok(length) => self.put(marker, &length.to_be_bytes()),
            Err(_) => self.put(marker + 1, &(length as u32).to_be_bytes()),
        }
    }

    fn put(&mut self, marker: u8, bytes: &[u8]) -> Result<()> {
        self.output.push(marker);
        self.budget.append(&mut self.output, bytes)
    }
}

struct Unpacker<'a> {
    lua: &'a Lua,
    budget: &'a Budget,
    rest: &'a [u8],
}

impl<'a> Unpacker<'a> {
    fn value(&mut self, depth: usize) -> Result<Value> {
        self.budget.spend(4)?;
        let marker = self.unsigned(1)? as u8;
        let number = match marker {
            0xc0 => return Ok(Value::Nil),
            0xc2 | 0xc3 => return Ok(Value::Boolean(marker == 0xc3)),
            0x80..=0x8f => return self.table((marker & 15).into(), true, depth),
            0x90..=0x9f => return self.table((marker & 15).into(), false, depth),
            0xdc..=0xdf => {
                let count = self.unsigned(2 << (marker & 1))?;
                return self.table(count, marker >= 0xde, depth);
            }
            0xa0..=0xbf => return self.string((marker & 31).into()),
            0xd9..=0xdb => {
                let length = self.unsigned(1 << (marker - 0xd9))?;
                return self.string(length);
            }
            0x00..=0x7f | 0xe0..=0xff => f64::from(marker as i8),
            0xca => f64::from(f32::from_bits(self.unsigned(4)? as u32)),
            0xcb => f64::from_bits(self.unsigned(8)?),
            0xcc..=0xcf => self.unsigned(1 << (marker - 0xcc))? as f64,
            0xd0..=0xd3 => {
                let width = 1 << (marker - 0xd0);
                let unused = 64 - 8 * width;
                ((self.unsigned(width)? << unused) as i64 >> unused) as f64
            }
            _ => return Err(Error::runtime("Bad data format in input.")),
        };
        Ok(Value::Number(number))
    }

    fn table(&mut self, count: u64, is_map: bool, depth: usize) -> Result<Value> {
        if depth >= UNPACK_DEPTH_MAX {
            return Err(library_limit(
                "the nesting of MessagePack",
                "Too many nested tables in input.",
            ));
        }
        let table = self.lua.create_table()?;
        for index in 1..=count {
            let key = if is_map {
                self.value(depth + 1)?
            } else {
                Value::Number(index as f64)
            };
            table.raw_set(key, self.value(depth + 1)?)?;
        }
        Ok(Value::Table(table))
    }

    fn string(&mut self, length: u64) -> Result<Value> {
        let bytes = self.take(length as usize)?;
        self.lua.create_string(bytes).map(Value::String)
    }

    fn unsigned(&mut self, width: usize) -> Result<u64> {
        let bytes = self.take(width)?.iter();
        Ok(bytes.fold(0, |number, byte| (number << 8) | u64::from(*byte)))
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8]> {
        let taken = self.rest.split_off(..length);
        taken.ok_or_else(|| Error::runtime("Missing bytes in input."))
    }
}
