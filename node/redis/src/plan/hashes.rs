//! Plans the hash commands. A write is one Modify, and a read is one Get of the whole hash.

use bytes::Bytes;
use holdfast_cache::TxnOp;
use holdfast_proto::{
    peer::{HashAction, HashEdit, txn_modify::Change},
    redis_hash,
};
use holdfast_raft::txn::is_decimal;

use super::{
    PlanBuilder,
    fields::FieldQuery,
    format::{EditReply, Format, NOT_DECIMAL},
    strings::is_infinity,
    writable_key,
};
use crate::{numbers::integer, reply::CommandError};

/// Adds a command's operations to `plan`. Returns `None` unless it is a hash command of valid arity.
pub(super) fn plan(
    plan: &mut PlanBuilder,
    name: &str,
    arguments: &[Bytes],
) -> Result<Option<Format>, CommandError> {
    let Some((key, words)) = arguments.split_first() else {
        return Ok(None);
    };
    if let Some(query) = query(name, words)? {
        plan.get(key);
        return Ok(Some(Format::Fields(Box::new(query))));
    }
    let (action, reply) = match (name, words) {
        ("HSET", [_, _, ..]) => (HashAction::Set, EditReply::Number),
        ("HMSET", [_, _, ..]) => (HashAction::Set, EditReply::Ok),
        ("HSETNX", [_, _]) => (HashAction::SetIfAbsent, EditReply::Number),
        ("HINCRBY", [_, delta]) => {
            integer(delta)?;
            (HashAction::Add, EditReply::Number)
        }
        ("HINCRBYFLOAT", [_, delta]) if is_infinity(delta) => {
            return Err(CommandError::Message("ERR value is NaN or Infinity"));
        }
        ("HINCRBYFLOAT", [_, delta]) if !is_decimal(delta) => {
            return Err(CommandError::Message(NOT_DECIMAL));
        }
        ("HINCRBYFLOAT", [_, _]) => (HashAction::AddDecimal, EditReply::Decimal),
        ("HDEL", [_, ..]) => {
            let fields = redis_hash::encode(words.iter().map(|name| (&name[..], &b""[..])));
            plan.if_possible(key, |key| edit(key, HashAction::Delete, fields));
            return Ok(Some(Format::Edited(EditReply::Number)));
        }
        _ => return Ok(None),
    };
    if !words.len().is_multiple_of(2) {
        return Err(CommandError::Arguments);
    }
    let pairs = words.chunks(2).map(|pair| (&pair[0][..], &pair[1][..]));
    let key = writable_key(plan.database, key)?;
    plan.ops.push(edit(key, action, redis_hash::encode(pairs)));
    Ok(Some(Format::Edited(reply)))
}

fn edit(key: Bytes, action: HashAction, fields: Vec<u8>) -> TxnOp {
    TxnOp::Modify {
        key,
        change: Change::EditHash(HashEdit {
            action: action.into(),
            fields: fields.into(),
        }),
        ttl: None,
    }
}

/// Parses a command that only reads. `words` follow its key.
fn query(name: &str, words: &[Bytes]) -> Result<Option<FieldQuery>, CommandError> {
    Ok(Some(match (name, words) {
        ("HGET", [field]) => FieldQuery::Value(field.clone()),
        ("HMGET", [_, ..]) => FieldQuery::Values(words.to_vec()),
        ("HEXISTS", [field]) => FieldQuery::Exists(field.clone()),
        ("HSTRLEN", [field]) => FieldQuery::Length(field.clone()),
        ("HLEN", []) => FieldQuery::Count,
        ("HKEYS", []) => FieldQuery::AllNames,
        ("HVALS", []) => FieldQuery::AllValues,
        ("HGETALL", []) => FieldQuery::All,
        ("HRANDFIELD", []) => FieldQuery::RandomName,
        ("HRANDFIELD", [count, options @ ..]) => sample(integer(count)?, options)?,
        ("HSCAN", [cursor, options @ ..]) => {
            let text = String::from_utf8_lossy(cursor);
            let digits = text.strip_prefix('-').unwrap_or(&text);
            if !text.is_empty() && digits.parse::<u64>().is_err() {
                return Err(CommandError::Message("ERR invalid cursor"));
            }
            // Redis checks the options only after it has found the hash.
            FieldQuery::Scan(scan_pattern(options).map_err(|error| error.into_reply(b"HSCAN")))
        }
        _ => return Ok(None),
    }))
}

/// `count [WITHVALUES]`
fn sample(count: i64, options: &[Bytes]) -> Result<FieldQuery, CommandError> {
    if count == i64::MIN {
        return Err(CommandError::Message(
            "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807",
        ));
    }
    let with_values = match options {
        [] => false,
        [word] if word.eq_ignore_ascii_case(b"WITHVALUES") => true,
        _ => return Err(CommandError::SYNTAX),
    };
    if with_values && count.abs() > i64::MAX / 2 {
        return Err(CommandError::Message("ERR value is out of range"));
    }
    Ok(FieldQuery::Sample { count, with_values })
}

/// `[MATCH pattern] [COUNT count]`. The count is only a hint, and one page holds every field.
fn scan_pattern(options: &[Bytes]) -> Result<Bytes, CommandError> {
    let mut pattern = Bytes::from_static(b"*");
    for option in options.chunks(2) {
        match option {
            [name, value] if name.eq_ignore_ascii_case(b"MATCH") => pattern = value.clone(),
            [name, count] if name.eq_ignore_ascii_case(b"COUNT") && integer(count)? > 0 => {}
            _ => return Err(CommandError::SYNTAX),
        }
    }
    Ok(pattern)
}
