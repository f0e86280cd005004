//! The `struct` library, which packs values into C layouts.

use std::rc::Rc;

use mlua::{Error, Lua, LuaString, MultiValue, Result, Table, Value};

use super::budget::Budget;

/// The fields of a format. Lua's stack holds little more.
const FIELDS_MAX: usize = 7000;
const INTEGER_BYTES_MAX: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Signed,
    Unsigned,
    Float,
    Padding,
    /// A string of the field's size. With size 0, the previous number is its length.
    Chars,
    ZeroTerminated,
}

struct Field {
    kind: Kind,
    size: usize,
    alignment: usize,
    is_big_endian: bool,
}

pub(super) fn library(lua: &Lua, budget: &Rc<Budget>) -> Result<Table> {
    lua.create_table_from([
        ("pack", budget.function(lua, pack)?),
        ("unpack", budget.function(lua, unpack)?),
        ("size", budget.function(lua, size)?),
    ])
}

fn pack(
    lua: &Lua,
    budget: &Rc<Budget>,
    (format, mut values): (LuaString, MultiValue),
) -> Result<LuaString> {
    let mut output = Vec::new();
    for field in parse(&format.as_bytes(), budget)? {
        output.resize(output.len().next_multiple_of(field.alignment), 0);
        if field.kind == Kind::Padding {
            output.push(0);
            continue;
        }
        let value = values.pop_front().unwrap_or_default();
        if matches!(field.kind, Kind::Chars | Kind::ZeroTerminated) {
            let text = lua.unpack::<LuaString>(value)?.as_bytes();
            let length = if field.size == 0 {
                text.len()
            } else {
                field.size
            };
            let part = text.get(..length);
            budget.append(
                &mut output,
                part.ok_or_else(|| invalid("string too short"))?,
            )?;
            output.extend((field.kind == Kind::ZeroTerminated).then_some(0));
            continue;
        }
        let number: f64 = lua.unpack(value)?;
        let bits = match (field.kind, field.size) {
            (Kind::Float, 4) => (number as f32).to_bits().into(),
            (Kind::Float, _) => number.to_bits(),
            _ if number < 0.0 => number as i64 as u64,
            _ => number as u64,
        };
        let bytes = &mut bits.to_le_bytes()[..field.size];
        if field.is_big_endian {
            bytes.reverse();
        }
        budget.append(&mut output, bytes)?;
    }
    lua.create_string(output)
}

/// Returns the values, and then the position after them.
fn unpack(
    lua: &Lua,
    budget: &Rc<Budget>,
    (format, data, start): (LuaString, LuaString, Option<u32>),
) -> Result<MultiValue> {
    let (data, mut values) = (data.as_bytes(), MultiValue::new());
    let at = (start.unwrap_or(1) as usize).checked_sub(1);
    let mut at = at.ok_or_else(|| invalid("offset must be 1 or greater"))?;
    for field in parse(&format.as_bytes(), budget)? {
        at = at.next_multiple_of(field.alignment);
        let rest = data.get(at..).unwrap_or_default();
        let length = match (field.kind, field.size) {
            (Kind::ZeroTerminated, _) => {
                let end = rest.iter().position(|byte| *byte == 0);
                end.ok_or_else(|| invalid("unfinished string in data"))?
            }
            (Kind::Chars, 0) => match values.pop_back() {
                Some(Value::Number(length)) => length as usize,
                _ => return Err(invalid("format 'c0' needs a previous size")),
            },
            (_, size) => size,
        };
        let bytes = rest.get(..length);
        let bytes = bytes.ok_or_else(|| invalid("data string too short"))?;
        at += length + usize::from(field.kind == Kind::ZeroTerminated);
        match field.kind {
            Kind::Padding => {}
            Kind::Chars | Kind::ZeroTerminated => {
                values.push_back(Value::String(lua.create_string(bytes)?));
            }
            _ => values.push_back(Value::Number(field.number(bytes))),
        }
    }
    values.push_back(lua.pack(at + 1)?);
    Ok(values)
}

fn size(_: &Lua, budget: &Rc<Budget>, format: LuaString) -> Result<usize> {
    let fields = parse(&format.as_bytes(), budget)?;
    fields.iter().try_fold(0, |total: usize, field| {
        if field.size == 0 {
            return Err(invalid("options 'c0' and 's' have no fixed size"));
        }
        Ok(total.next_multiple_of(field.alignment) + field.size)
    })
}

fn parse(mut format: &[u8], budget: &Budget) -> Result<Vec<Field>> {
    budget.spend(format.len())?;
    let (mut fields, mut is_big_endian, mut alignment_max) = (Vec::new(), false, 1);
    while let Some(&option) = format.split_off_first() {
        let mut count = |default: usize| {
            let mut count = None;
            while let [digit @ b'0'..=b'9', rest @ ..] = format {
                let tens = count.unwrap_or(0_u32).saturating_mul(10);
                (count, format) = (Some(tens.saturating_add((digit - b'0').into())), rest);
            }
            count.map_or(default, |count| count as usize)
        };
        let integer = if option.is_ascii_lowercase() {
            Kind::Signed
        } else {
            Kind::Unsigned
        };
        let (kind, size) = match option {
            b' ' => continue,
            b'<' | b'>' => {
                is_big_endian = option == b'>';
                continue;
            }
            b'!' => {
                alignment_max = count(INTEGER_BYTES_MAX);
                if !alignment_max.is_power_of_two() {
                    return Err(invalid("the alignment is not a power of 2"));
                }
                continue;
            }
            b'b' | b'B' => (integer, 1),
            b'h' | b'H' => (integer, 2),
            b'l' | b'L' | b'T' => (integer, 8),
            b'i' | b'I' => match count(4) {
                size @ 1..=INTEGER_BYTES_MAX => (integer, size),
                _ => return Err(invalid("an integer must have 1 to 8 bytes")),
            },
            b'f' => (Kind::Float, 4),
            b'd' => (Kind::Float, 8),
            b'x' => (Kind::Padding, 1),
            b'c' => (Kind::Chars, count(1)),
            b's' => (Kind::ZeroTerminated, 0),
            other => {
                let option = char::from(other);
                return Err(invalid(&format!("invalid format option '{option}'")));
            }
        };
        if fields.len() == FIELDS_MAX {
            return Err(invalid("too many fields"));
        }
        let natural = if kind == Kind::Chars { 1 } else { size };
        fields.push(Field {
            kind,
            size,
            alignment: natural.clamp(1, alignment_max),
            is_big_endian,
        });
    }
    Ok(fields)
}

impl Field {
    fn number(&self, bytes: &[u8]) -> f64 {
        let mut little = [0; 8];
        little[..self.size].copy_from_slice(bytes);
        if self.is_big_endian {
            little[..self.size].reverse();
        }
        let (bits, unused) = (u64::from_le_bytes(little), 64 - 8 * self.size);
        match (self.kind, self.size) {
            (Kind::Float, 4) => f32::from_bits(bits as u32).into(),
            (Kind::Float, _) => f64::from_bits(bits),
            (Kind::Signed, _) => ((bits << unused) as i64 >> unused) as f64,
            _ => bits as f64,
        }
    }
}

fn invalid(why: &str) -> Error {
    Error::runtime(format!("bad argument ({why})"))
}
