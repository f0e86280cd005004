//! Plans the string commands.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_cache::{ExpiryCondition, TxnOp};
use holdfast_proto::{
    limits::VALUE_BYTES_MAX,
    peer::{Overwrite, txn_modify::Change},
    v1,
};
use holdfast_raft::txn::is_decimal;

use super::{
    PlanBuilder,
    expiry::{Expiry, TimeUnit, persist},
    format::{Format, NOT_DECIMAL, NOT_FINITE, STRING_TOO_LONG},
    lcs::LcsOptions,
    writable_key,
};
use crate::{numbers::integer, reply::CommandError};

/// The options of SET and GETEX.
#[derive(Debug, Default, PartialEq)]
struct SetOptions<'a> {
    if_absent: bool,
    if_present: bool,
    returns_old: bool,
    keep_ttl: bool,
    persist: bool,
    time: Option<(TimeUnit, &'a [u8])>,
}

/// Adds a command's operations to `plan`. Returns `None` unless it is a string command of valid arity.
pub(super) fn plan(
    plan: &mut PlanBuilder,
    name: &str,
    arguments: &[Bytes],
) -> Result<Option<Format>, CommandError> {
    let mut options = SetOptions::default();
    Ok(Some(match (name, arguments) {
        ("GET" | "GETEX", [key]) => {
            plan.get(key);
            Format::Value
        }
        ("SET", [key, value, words @ ..]) => {
            options = SetOptions::parse(words)?;
            if options.persist {
                return Err(CommandError::SYNTAX);
            }
            set(plan, name, key, value, &options)?
        }
        ("SETEX" | "PSETEX", [key, time, value]) => {
            let unit = if name == "SETEX" {
                TimeUnit::Seconds
            } else {
                TimeUnit::Millis
            };
            options.time = Some((unit, &time[..]));
            set(plan, name, key, value, &options)?
        }
        ("SETNX", [key, value]) => {
            options.if_absent = true;
            set(plan, name, key, value, &options)?;
            Format::Written
        }
        ("GETSET", [key, value]) => {
            options.returns_old = true;
            set(plan, name, key, value, &options)?
        }
        ("GETDEL", [key]) => {
            plan.get_before_write(key);
            plan.if_possible(key, TxnOp::Delete);
            Format::Value
        }
        ("GETEX", [key, words @ ..]) => getex(plan, key, &SetOptions::parse(words)?)?,
        ("MGET", [_, ..]) => {
            arguments.iter().for_each(|key| plan.get(key));
            Format::Values
        }
        ("MSET", [_, _, ..]) => {
            let sets = pairs(plan, arguments)?.map(|request| TxnOp::Set {
                request: Box::new(request),
                if_present: false,
                keep_ttl: false,
            });
            plan.ops.extend(sets);
            Format::OkIfWritten
        }
        ("MSETNX", [_, _, ..]) => {
            let sets = pairs(plan, arguments)?.collect();
            plan.ops.push(TxnOp::SetAll(sets));
            Format::Written
        }
        ("INCR", [key]) => modify(plan, key, Change::Add(1))?,
        ("DECR", [key]) => modify(plan, key, Change::Add(-1))?,
        ("INCRBY", [key, delta]) => modify(plan, key, Change::Add(integer(delta)?))?,
        ("DECRBY", [key, delta]) => {
            let overflow = CommandError::Message("ERR decrement would overflow");
            let delta = integer(delta)?.checked_neg().ok_or(overflow)?;
            modify(plan, key, Change::Add(delta))?
        }
        ("INCRBYFLOAT", [key, delta]) if is_infinity(delta) => refuse(plan, key, NOT_FINITE),
        ("INCRBYFLOAT", [key, delta]) if !is_decimal(delta) => refuse(plan, key, NOT_DECIMAL),
        ("INCRBYFLOAT", [key, delta]) => {
            modify(plan, key, Change::AddDecimal(delta.clone()))?;
            Format::Decimal
        }
        ("APPEND", [key, value]) => modify(plan, key, Change::Append(value.clone()))?,
        ("SETRANGE", [key, offset, bytes]) => setrange(plan, key, integer(offset)?, bytes)?,
        ("STRLEN", [key]) => {
            plan.get_metadata(key);
            Format::Length
        }
        ("GETRANGE" | "SUBSTR", [key, start, end]) => {
            plan.get(key);
            Format::Range(integer(start)?, integer(end)?)
        }
        ("LCS", [first, second, words @ ..]) => {
            plan.get(first);
            plan.get(second);
            Format::Lcs(LcsOptions::parse(words)?)
        }
        _ => return Ok(None),
    }))
}

fn set(
    plan: &mut PlanBuilder,
    command: &str,
    key: &Bytes,
    value: &Bytes,
    options: &SetOptions<'_>,
) -> Result<Format, CommandError> {
    let expiry = options.expiry(command)?;
    let mut request = expiry.set_request(writable_key(plan.database, key)?, value.clone());
    request.if_absent = options.if_absent;
    let format = if options.returns_old {
        plan.get_before_write(key);
        Format::Value
    } else {
        Format::OkIfWritten
    };
    plan.ops.push(TxnOp::Set {
        request: Box::new(request),
        if_present: options.if_present,
        keep_ttl: options.keep_ttl,
    });
    Ok(format)
}

fn getex(
    plan: &mut PlanBuilder,
    key: &Bytes,
    options: &SetOptions<'_>,
) -> Result<Format, CommandError> {
    if options.if_absent || options.if_present || options.returns_old || options.keep_ttl {
        return Err(CommandError::SYNTAX);
    }
    let expiry = match options.expiry("GETEX") {
        Ok(expiry) => expiry,
        // Redis checks the time only after it has found the key.
        Err(error) => {
            plan.get_metadata(key);
            return Ok(Format::IfString(Box::new(error.into_reply(b"GETEX"))));
        }
    };
    plan.get_before_write(key);
    plan.if_possible(key, |key| match expiry {
        Expiry::Unspecified => persist(key),
        _ => expiry.touch(key, ExpiryCondition::default()),
    });
    Ok(Format::Value)
}

fn setrange(
    plan: &mut PlanBuilder,
    key: &Bytes,
    offset: i64,
    bytes: &Bytes,
) -> Result<Format, CommandError> {
    let offset =
        u64::try_from(offset).map_err(|_| CommandError::Message("ERR offset is out of range"))?;
    if bytes.is_empty() {
        plan.get_metadata(key);
        return Ok(Format::Length);
    }
    if offset > VALUE_BYTES_MAX as u64 {
        return Ok(refuse(plan, key, STRING_TOO_LONG));
    }
    let bytes = bytes.clone();
    modify(plan, key, Change::Overwrite(Overwrite { offset, bytes }))
}

fn modify(plan: &mut PlanBuilder, key: &Bytes, change: Change) -> Result<Format, CommandError> {
    let key = writable_key(plan.database, key)?;
    plan.ops.push(TxnOp::Modify {
        key,
        change,
        ttl: None,
    });
    Ok(Format::Number)
}

/// Plans an error that Redis reports only after it has checked the key's type.
fn refuse(plan: &mut PlanBuilder, key: &Bytes, message: &'static str) -> Format {
    plan.get_metadata(key);
    Format::Refused(message)
}

/// Returns one Set for each distinct key of `key value [key value …]`, with its last value.
fn pairs(
    plan: &PlanBuilder,
    arguments: &[Bytes],
) -> Result<impl Iterator<Item = v1::SetRequest> + use<>, CommandError> {
    let mut values = BTreeMap::new();
    for pair in arguments.chunks(2) {
        let [key, value] = pair else {
            return Err(CommandError::Arguments);
        };
        values.insert(writable_key(plan.database, key)?, value.clone());
    }
    let sets = values.into_iter();
    Ok(sets.map(|(key, value)| Expiry::Unspecified.set_request(key, value)))
}

/// Returns whether Redis reads a floating-point operand as infinite.
pub(super) fn is_infinity(word: &[u8]) -> bool {
    let unsigned = match word {
        [b'+' | b'-', rest @ ..] => rest,
        all => all,
    };
    unsigned.eq_ignore_ascii_case(b"inf") || unsigned.eq_ignore_ascii_case(b"infinity")
}

impl<'a> SetOptions<'a> {
    /// `[NX | XX] [GET] [EX seconds | PX millis | EXAT seconds | PXAT millis | KEEPTTL | PERSIST]`
    ///
    /// As in Redis, an option may be repeated, and the last time counts.
    fn parse(words: &'a [Bytes]) -> Result<Self, CommandError> {
        let (mut options, mut words) = (Self::default(), words.iter());
        while let Some(word) = words.next() {
            let mut time = |unit: TimeUnit| match (options.time, words.next()) {
                (Some((earlier, _)), _) if earlier != unit => Err(CommandError::SYNTAX),
                (_, Some(time)) => Ok(Some((unit, &time[..]))),
                (_, None) => Err(CommandError::SYNTAX),
            };
            match word.to_ascii_uppercase().as_slice() {
                b"NX" => options.if_absent = true,
                b"XX" => options.if_present = true,
                b"GET" => options.returns_old = true,
                b"KEEPTTL" => options.keep_ttl = true,
                b"PERSIST" => options.persist = true,
                b"EX" => options.time = time(TimeUnit::Seconds)?,
                b"PX" => options.time = time(TimeUnit::Millis)?,
                b"EXAT" => options.time = time(TimeUnit::UnixSeconds)?,
                b"PXAT" => options.time = time(TimeUnit::UnixMillis)?,
                _ => return Err(CommandError::SYNTAX),
            }
        }
        let has_two_expiries = options.time.is_some() && (options.keep_ttl || options.persist);
        if has_two_expiries || options.if_absent && options.if_present {
            return Err(CommandError::SYNTAX);
        }
        Ok(options)
    }

    fn expiry(&self, command: &str) -> Result<Expiry, CommandError> {
        self.time.map_or(Ok(Expiry::Unspecified), |(unit, time)| {
            Expiry::parse_positive(command, unit, time)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expiry(options: &'static str) -> Option<Expiry> {
        let words: Vec<Bytes> = options.split(' ').map(Bytes::from).collect();
        let options = SetOptions::parse(&words).ok()?;
        options.expiry("SET").ok()
    }

    #[test]
    fn set_options_may_repeat_but_not_conflict() {
        assert_eq!(expiry("ex 5 NX get"), Some(Expiry::After(5_000)));
        assert_eq!(expiry("EX x EX 7"), Some(Expiry::After(7_000)));
        assert_eq!(expiry("PXAT 7"), Some(Expiry::At(7)));
        assert_eq!(expiry("keepttl KEEPTTL"), Some(Expiry::Unspecified));
        for wrong in [
            "NX XX",
            "EX",
            "EX 0",
            "EX -1",
            "EX 01",
            "EX x",
            "EX 1 PX 1",
            "EX 1 KEEPTTL",
            "MAYBE",
            "EX 9223372036854775807",
        ] {
            assert_eq!(expiry(wrong), None, "{wrong}");
        }
    }
}
