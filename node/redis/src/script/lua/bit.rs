//! The `bit` library: operations on signed 32-bit integers.

use mlua::{Lua, Result, Table, Variadic};

type Unary = fn(i32) -> i32;
type Binary = fn(i32, i32) -> i32;

const UNARY: [(&str, Unary); 3] = [
    ("tobit", |bits| bits),
    ("bnot", |bits| !bits),
    ("bswap", i32::swap_bytes),
];
const FOLDS: [(&str, Binary); 3] = [
    ("band", |a, b| a & b),
    ("bor", |a, b| a | b),
    ("bxor", |a, b| a ^ b),
];
const SHIFTS: [(&str, Binary); 5] = [
    ("lshift", |bits, by| bits << by),
    ("rshift", |bits, by| (bits as u32 >> by) as i32),
    ("arshift", |bits, by| bits >> by),
    ("rol", |bits, by| bits.rotate_left(by as u32)),
    ("ror", |bits, by| bits.rotate_right(by as u32)),
];

pub(super) fn library(lua: &Lua) -> Result<Table> {
    let library = lua.create_table()?;
    for (name, apply) in UNARY {
        let function = move |_: &Lua, number: f64| Ok(apply(to_bits(number)));
        library.raw_set(name, lua.create_function(function)?)?;
    }
    for (name, apply) in FOLDS {
        let function = move |_: &Lua, (first, rest): (f64, Variadic<f64>)| {
            Ok(rest.into_iter().map(to_bits).fold(to_bits(first), apply))
        };
        library.raw_set(name, lua.create_function(function)?)?;
    }
    for (name, apply) in SHIFTS {
        let function =
            move |_: &Lua, (number, by): (f64, f64)| Ok(apply(to_bits(number), to_bits(by) & 31));
        library.raw_set(name, lua.create_function(function)?)?;
    }
    library.raw_set("tohex", lua.create_function(to_hex)?)?;
    Ok(library)
}

fn to_bits(number: f64) -> i32 {
    number.round_ties_even() as i64 as i32
}

/// Formats the last `digits` digits, in upper case if `digits` is negative.
fn to_hex(_: &Lua, (number, digits): (f64, Option<f64>)) -> Result<String> {
    let digits = digits.map_or(8, to_bits);
    let mut hex = format!("{:08x}", to_bits(number));
    if digits < 0 {
        hex.make_ascii_uppercase();
    }
    Ok(hex.split_off(8 - digits.unsigned_abs().min(8) as usize))
}
