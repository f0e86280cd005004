//! Validates a transaction and builds its log command, with the times and size limits of this node's
//! policies. The `field` of an error is a path such as `then[2].set.key`.

use bytes::Bytes;
use holdfast_error::Error;
use holdfast_policy::{Policy, rules::Rules};
use holdfast_proto::{
    limits::{REDIS_TXN_ITEMS_MAX, TXN_BYTES_MAX},
    peer::{self, txn_modify::Change, txn_op::Op},
    reason,
    timeline::Millis,
    v1,
};
use prost::Message as _;

use super::{Txn, TxnOp};
use crate::set::{CheckedSet, CheckedTouch, origin};

/// The largest command. The margin lets a value of the maximum size fit with its key and tags.
const COMMAND_BYTES_MAX: usize = TXN_BYTES_MAX + (32 << 10);

/// Builds the command. `now` is the log time of the keys' shard.
pub(crate) fn command(txn: Txn, rules: &Rules, now: Millis) -> Result<peer::Txn, Error> {
    let items = txn.compare.len() + txn.ops().map(TxnOp::items).sum::<usize>();
    check_items(items, REDIS_TXN_ITEMS_MAX)?;
    for (index, compare) in txn.compare.iter().enumerate() {
        check_compare(compare).map_err(|error| within(&format!("compare[{index}]"), error))?;
    }
    let command = peer::Txn {
        then: branch("then", txn.then, rules, now)?,
        otherwise: branch("otherwise", txn.otherwise, rules, now)?,
        compare: txn.compare,
        continue_on_error: txn.continue_on_error,
        batch_rest: 0,
    };
    check_bytes(command.encoded_len())?;
    Ok(command)
}

/// Validates one operation and builds its record.
pub(super) fn operation(op: TxnOp, rules: &Rules, now: Millis) -> Result<peer::TxnOp, Error> {
    let op = match op {
        TxnOp::Get {
            key,
            with_value,
            guards_next,
        } => Op::Get(peer::TxnGet {
            key: checked_key(key)?,
            with_value,
            guards_next,
        }),
        TxnOp::Set {
            request,
            if_present,
            keep_ttl,
        } => {
            if if_present && request.if_absent {
                let message = "set at most one of `if_absent` and `if_present`";
                return Err(Error::field("if_present", message));
            }
            let set = peer::Set {
                keep_ttl,
                ..set(*request, rules, now)?
            };
            Op::Set(peer::TxnSet {
                set: Some(set),
                if_present,
            })
        }
        TxnOp::Delete(key) => Op::Delete(peer::Delete {
            key: checked_key(key)?,
        }),
        TxnOp::Invalidate(key) => Op::Invalidate(peer::Invalidate {
            key: checked_key(key)?,
        }),
        TxnOp::Touch { request, when } => {
            let policy = rules.policy(&request.key);
            let touch = CheckedTouch::check(*request)?;
            Op::Touch(peer::TxnTouch {
                touch: Some(touch.into_touch(policy, now, jitter(policy))),
                if_persistent: when.if_persistent,
                if_expiring: when.if_expiring,
                if_later: when.if_later,
                if_earlier: when.if_earlier,
            })
        }
        TxnOp::Modify { key, change, ttl } => Op::Modify(modify(key, change, ttl, rules, now)?),
        TxnOp::Copy {
            from,
            to,
            if_absent,
            deletes_source,
        } => {
            let rules = rules.for_write(&to);
            Op::Copy(peer::TxnCopy {
                tags: rules.tags(&to),
                from: checked_key(from)?,
                to: checked_key(to)?,
                if_absent,
                deletes_source,
                origin: origin(rules.timing()).into(),
                max_value_bytes: rules.max_value_bytes,
            })
        }
        TxnOp::SetAll(requests) => {
            let sets = requests.into_iter().map(|request| set(request, rules, now));
            Op::SetAll(peer::TxnSetAll {
                sets: sets.collect::<Result<_, _>>()?,
            })
        }
    };
    Ok(peer::TxnOp { op: Some(op) })
}

pub(crate) fn check_items(items: usize, limit: usize) -> Result<(), Error> {
    if items > limit {
        let message = format!(
            "the transaction has more than {limit} comparisons and operations; split it into smaller ones"
        );
        return Err(Error::new(reason::INVALID_FIELD, message).with(reason::FIELD, "then"));
    }
    Ok(())
}

pub(super) fn check_bytes(bytes: usize) -> Result<(), Error> {
    if bytes > COMMAND_BYTES_MAX {
        let message = format!(
            "the transaction has {bytes} bytes, which exceeds the limit of {TXN_BYTES_MAX} bytes; split it into smaller ones"
        );
        return Err(Error::new(reason::TOO_LARGE, message));
    }
    Ok(())
}

fn branch(
    name: &str,
    ops: Vec<TxnOp>,
    rules: &Rules,
    now: Millis,
) -> Result<Vec<peer::TxnOp>, Error> {
    let mut records = Vec::with_capacity(ops.len());
    for (index, op) in ops.into_iter().enumerate() {
        let field = field_name(&op);
        let record = operation(op, rules, now);
        records.push(record.map_err(|error| within(&format!("{name}[{index}].{field}"), error))?);
    }
    Ok(records)
}

fn check_compare(compare: &v1::TxnCompare) -> Result<(), Error> {
    checked_key(compare.key.clone())?;
    if compare.condition.is_none() {
        let message = "no condition given; set one, such as `version_equals` or `exists`";
        return Err(Error::field("condition", message));
    }
    Ok(())
}

fn set(request: v1::SetRequest, rules: &Rules, now: Millis) -> Result<peer::Set, Error> {
    let rules = rules.for_write(&request.key);
    CheckedSet::check(request)?.into_set(rules, now, jitter(rules.timing()))
}

fn modify(
    key: Bytes,
    change: Change,
    ttl: Option<prost_types::Duration>,
    rules: &Rules,
    now: Millis,
) -> Result<peer::TxnModify, Error> {
    let rules = rules.for_write(&key);
    let policy = rules.timing();
    let times = CheckedTouch::check(v1::TouchRequest {
        key,
        ttl,
        ..Default::default()
    })?;
    let peer::Touch { key, lifetime, .. } = times.into_touch(policy, now, jitter(policy));
    Ok(peer::TxnModify {
        tags: rules.tags(&key),
        key,
        change: Some(change),
        lifetime,
        origin: origin(policy).into(),
        max_value_bytes: rules.max_value_bytes,
    })
}

fn checked_key(key: Bytes) -> Result<Bytes, Error> {
    crate::checked_key(key).map(Bytes::from)
}

/// Returns a random number in [0, 1). Only a policy's times depend on it.
fn jitter(policy: Option<&Policy>) -> f64 {
    policy.map_or(0.0, |_| rand::random())
}

/// Returns the operation's field in a `TxnOp` message.
fn field_name(op: &TxnOp) -> &'static str {
    match op {
        TxnOp::Get { .. } => "get",
        TxnOp::Set { .. } | TxnOp::SetAll(_) => "set",
        TxnOp::Delete(_) => "delete",
        TxnOp::Invalidate(_) => "invalidate",
        TxnOp::Touch { .. } => "touch",
        TxnOp::Modify { change, .. } => match change {
            Change::Add(_) | Change::AddDecimal(_) => "add",
            Change::Append(_) | Change::Overwrite(_) => "append",
            Change::EditHash(_) => "set",
        },
        TxnOp::Copy { .. } => "copy",
    }
}

/// Prefixes an error's field with a path. The message stays as it is, because a Redis client sees it
/// and sent no such fields.
fn within(path: &str, error: Error) -> Error {
    let field = error.metadata(reason::FIELD).unwrap_or_default();
    let field = format!("{path}.{field}");
    error.with(reason::FIELD, field)
}
