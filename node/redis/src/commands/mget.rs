//! MGET, and EXISTS and TOUCH of several keys. Their keys may belong to any slots.

use bytes::Bytes;
use holdfast_cache::{Txn, TxnMark, TxnOp, dispatch::PendingBatchGet};
use holdfast_error::{Code, Error};
use holdfast_proto::{
    database::Database,
    limits::{BATCH_BYTES_MAX, BATCH_KEYS_MAX, REDIS_TXN_ITEMS_MAX},
    peer::TxnOpResult,
    reason, redis_hash,
    v1::{BatchGetResult, batch_get_result},
};

use crate::{plan::stored_key, reply::Reply, session::Session, table::Spec};

/// Returns whether [`read`] runs the command.
pub(super) fn handles(spec: &Spec, arguments: &[Bytes]) -> bool {
    matches!(
        (spec.name, arguments),
        ("MGET", _) | ("EXISTS" | "TOUCH", [_, _, ..])
    )
}

/// Returns the stored keys of an MGET that is exactly one BatchGet, and so can join a read batch.
pub(super) fn batch_keys(database: Database, names: &[Bytes]) -> Option<Vec<Bytes>> {
    if names.len() > BATCH_KEYS_MAX {
        return None;
    }
    let mut keys = Vec::with_capacity(names.len());
    for name in names {
        keys.push(stored_key(database, name)?);
    }
    Some(keys)
}

/// Returns the reply to an MGET that its read batch left pending.
pub(crate) async fn finish_mget(
    session: &mut Session,
    read: Box<PendingBatchGet>,
) -> Result<Reply, Error> {
    let keys = read.keys().to_vec();
    let results = session.finish_batch(read).await?;
    let mut values = Vec::with_capacity(keys.len());
    for (key, result) in keys.iter().zip(results) {
        let value = value_of(session, key, true, result).await?;
        values.push(Reply::bulk_or_null(value));
    }
    Ok(Reply::Array(values))
}

/// Runs the Gets of one command. Those that return values fetch a missing one from its upstream.
pub(super) async fn read(
    session: &mut Session,
    ops: Vec<TxnOp>,
) -> Result<Vec<TxnOpResult>, Error> {
    let with_values = matches!(
        ops[..],
        [
            TxnOp::Get {
                with_value: true,
                ..
            },
            ..
        ]
    );
    let keys: Vec<Bytes> = ops.iter().flat_map(TxnOp::keys).cloned().collect();
    if keys.len() <= BATCH_KEYS_MAX {
        return read_batches(session, &keys, with_values).await;
    }
    let resp = session.resp.clone();
    let slot = session.deadline.limit(resp.long_mget_slots.acquire()).await;
    let message = "too many long MGETs are in flight; retry later";
    let _slot = slot.map_err(|_| Error::new(reason::OVERLOADED, message))?;
    let mark = TxnMark::new(resp.cache.router(), &keys[0]);
    let results = read_batches(session, &keys, with_values).await?;
    // Each batch is atomic, but a transaction may have been applied between two of them.
    let is_atomic = mark.is_some_and(|mark| mark.is_undisturbed());
    let fits_one_txn =
        || keys.len() <= REDIS_TXN_ITEMS_MAX && resp.cache.router().can_combine_keys(&keys);
    if is_atomic || !fits_one_txn() {
        return Ok(results);
    }
    drop(results);
    let txn = Txn {
        then: ops,
        ..Txn::default()
    };
    Ok(session.transact(txn).await?.results)
}

/// Redis has no per-key errors, so a key is nil only if it has no value. Any other failure fails the
/// whole command.
async fn read_batches(
    session: &mut Session,
    keys: &[Bytes],
    with_values: bool,
) -> Result<Vec<TxnOpResult>, Error> {
    let (mut results, mut bytes) = (Vec::with_capacity(keys.len()), 0);
    for batch in keys.chunks(BATCH_KEYS_MAX) {
        for (key, result) in batch
            .iter()
            .zip(session.batch_get(batch, !with_values).await?)
        {
            let value = value_of(session, key, with_values, result).await?;
            let existed = value.is_some();
            let value = value.filter(|_| with_values);
            bytes += value.as_ref().map_or(0, Bytes::len);
            results.push(TxnOpResult {
                existed,
                value,
                ..TxnOpResult::default()
            });
        }
        if bytes > BATCH_BYTES_MAX {
            return Err(too_large());
        }
    }
    if keys.len() > BATCH_KEYS_MAX {
        session.reserve_reply(bytes).await?;
    }
    Ok(results)
}

/// Returns the value in a key's result, and counts it as a hit or a miss. MGET takes a hash for missing.
async fn value_of(
    session: &mut Session,
    key: &Bytes,
    with_values: bool,
    result: BatchGetResult,
) -> Result<Option<Bytes>, Error> {
    let value = match result.result {
        Some(batch_get_result::Result::Answer(answer)) => {
            let is_hash = answer.content_type == redis_hash::CONTENT_TYPE;
            answer.value.filter(|_| !(with_values && is_hash))
        }
        Some(batch_get_result::Result::Error(error)) => {
            let error = Error::from_key_error(error);
            Box::pin(recover(session, key, with_values, error)).await?
        }
        None => return Err(Error::internal("MGET failed", "a key has no result")),
    };
    session.resp.stats.lookup(value.is_some());
    Ok(value)
}

/// Returns the value of a key whose read failed with `error`, if the reply does not depend on that
/// read: a fetch failed on a miss, or a batch had no room for a value that is not returned.
async fn recover(
    session: &mut Session,
    key: &Bytes,
    with_values: bool,
    error: Error,
) -> Result<Option<Bytes>, Error> {
    session.note_failure(&error);
    match (error.reason(), error.code()) {
        (reason::TOO_LARGE, _) if with_values => Err(too_large()),
        (_, Code::PermissionDenied | Code::Unauthenticated) => Err(error),
        _ => match session.look(key).await?.value {
            Some(_) if with_values => Err(error),
            value => Ok(value),
        },
    }
}

fn too_large() -> Error {
    let message = format!("the values exceed {BATCH_BYTES_MAX} bytes; request fewer keys");
    Error::too_large("MGET", message)
}
