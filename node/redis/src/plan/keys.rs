//! Plans the key commands: existence, expiry, deletion, copying and OBJECT.

use bytes::Bytes;
use holdfast_cache::{ExpiryCondition, TxnOp};
use holdfast_proto::database::Database;

use super::{
    PlanBuilder,
    expiry::{Expiry, TimeUnit, persist},
    format::{Format, Precision},
    writable_key,
};
use crate::{
    numbers,
    reply::{CommandError, Reply},
    table,
};

/// Adds a command's operations to `plan`.
pub(super) fn plan(
    plan: &mut PlanBuilder,
    name: &str,
    arguments: &[Bytes],
) -> Result<Format, CommandError> {
    Ok(match (name, arguments) {
        ("DEL" | "UNLINK", [_, ..]) => {
            for key in arguments {
                plan.if_possible(key, TxnOp::Delete);
            }
            Format::Existed
        }
        ("EXISTS" | "TOUCH", [_, ..]) => {
            arguments.iter().for_each(|key| plan.get_metadata(key));
            Format::Existed
        }
        ("TYPE" | "TTL" | "PTTL" | "EXPIRETIME" | "PEXPIRETIME", [key]) => {
            plan.get_metadata(key);
            match name {
                "TYPE" => Format::Type,
                "TTL" => Format::Ttl(Precision::Seconds),
                "PTTL" => Format::Ttl(Precision::Millis),
                "EXPIRETIME" => Format::ExpireTime(Precision::Seconds),
                _ => Format::ExpireTime(Precision::Millis),
            }
        }
        ("EXPIRE" | "PEXPIRE" | "EXPIREAT" | "PEXPIREAT", [key, time, options @ ..]) => {
            let unit = match name {
                "EXPIRE" => TimeUnit::Seconds,
                "PEXPIRE" => TimeUnit::Millis,
                "EXPIREAT" => TimeUnit::UnixSeconds,
                _ => TimeUnit::UnixMillis,
            };
            let when = expiry_condition(options)?;
            let expiry = Expiry::parse(name, unit, time)?;
            plan.if_possible(key, |key| expiry.touch(key, when));
            Format::Written
        }
        ("PERSIST", [key]) => {
            plan.if_possible(key, persist);
            Format::Written
        }
        ("RENAME" | "RENAMENX", [source, target]) => {
            let (to, if_absent) = (writable_key(plan.database, target)?, name == "RENAMENX");
            plan.if_possible(source, |from| TxnOp::Copy {
                from,
                to,
                if_absent,
                deletes_source: true,
            });
            Format::Renamed { if_absent }
        }
        ("MOVE", [key, index]) => {
            let to = other_key(plan, key, numbers::database(index)?, key)?;
            plan.if_possible(key, |from| TxnOp::Copy {
                from,
                to,
                if_absent: true,
                deletes_source: true,
            });
            Format::Written
        }
        ("COPY", [source, target, options @ ..]) => copy(plan, source, target, options)?,
        ("OBJECT", [subcommand, rest @ ..]) => object(plan, subcommand, rest)?,
        _ => return Err(CommandError::Arguments),
    })
}

/// `[NX | XX] [GT | LT]`
fn expiry_condition(options: &[Bytes]) -> Result<ExpiryCondition, CommandError> {
    let mut when = ExpiryCondition::default();
    for option in options {
        match option.to_ascii_uppercase().as_slice() {
            b"NX" => when.if_persistent = true,
            b"XX" => when.if_expiring = true,
            b"GT" => when.if_later = true,
            b"LT" => when.if_earlier = true,
            _ => {
                let option = table::excerpt(option);
                return Err(CommandError::Text(format!(
                    "ERR Unsupported option {option}"
                )));
            }
        }
    }
    if when.if_persistent && (when.if_expiring || when.if_later || when.if_earlier) {
        return Err(CommandError::Message(
            "ERR NX and XX, GT or LT options at the same time are not compatible",
        ));
    }
    if when.if_later && when.if_earlier {
        return Err(CommandError::Message(
            "ERR GT and LT options at the same time are not compatible",
        ));
    }
    Ok(when)
}

/// `COPY source target [DB index] [REPLACE]`
fn copy(
    plan: &mut PlanBuilder,
    source: &Bytes,
    target: &Bytes,
    options: &[Bytes],
) -> Result<Format, CommandError> {
    let (mut database, mut if_absent, mut options) = (plan.database, true, options.iter());
    while let Some(option) = options.next() {
        match option.to_ascii_uppercase().as_slice() {
            b"REPLACE" => if_absent = false,
            b"DB" => database = numbers::database(options.next().ok_or(CommandError::SYNTAX)?)?,
            _ => return Err(CommandError::SYNTAX),
        }
    }
    let to = other_key(plan, source, database, target)?;
    plan.if_possible(source, |from| TxnOp::Copy {
        from,
        to,
        if_absent,
        deletes_source: false,
    });
    Ok(Format::Written)
}

/// Returns the stored form of the target of COPY or MOVE, which must differ from the source.
fn other_key(
    plan: &PlanBuilder,
    source: &Bytes,
    database: Database,
    target: &Bytes,
) -> Result<Bytes, CommandError> {
    if database == plan.database && source == target {
        return Err(CommandError::Message(
            "ERR source and destination objects are the same",
        ));
    }
    writable_key(database, target)
}

fn object(
    plan: &mut PlanBuilder,
    subcommand: &Bytes,
    arguments: &[Bytes],
) -> Result<Format, CommandError> {
    const SUBCOMMANDS: &[&str] = &["ENCODING", "FREQ", "HELP", "IDLETIME", "REFCOUNT"];
    let (key, reply) = match (subcommand.to_ascii_uppercase().as_slice(), arguments) {
        (b"ENCODING", [key]) => {
            plan.get(key);
            return Ok(Format::Encoding);
        }
        (b"HELP", []) => return Ok(Format::Fixed(Box::new(Reply::help("OBJECT", SUBCOMMANDS)))),
        (b"REFCOUNT", [key]) => (key, Reply::Integer(1)),
        (b"FREQ", [key]) => (
            key,
            Reply::error(
                "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when switching between policies at runtime LRU and LFU data will take some time to adjust.",
            ),
        ),
        (b"IDLETIME", [key]) => (key, Reply::error("ERR idle time is not tracked")),
        _ => return Err(table::bad_subcommand("OBJECT", subcommand, SUBCOMMANDS)),
    };
    plan.get_metadata(key);
    Ok(Format::IfExists(Box::new(reply)))
}
