//! The Txn and Incr methods of the public API: converts their requests to mutations, and the outcomes
//! to responses.

use bytes::Bytes;
use holdfast_error::Error;
use holdfast_proto::{
    limits::{CLIENT_MESSAGE_BYTES_MAX, TXN_BYTES_MAX, TXN_ITEMS_MAX},
    peer::{TxnError, TxnOutcome, txn_modify::Change},
    reason,
    v1::{self, txn_op::Op},
};
use holdfast_request::Call;
use prost::Message as _;

use crate::{
    Acknowledged,
    facade::Cache,
    txn::{ExpiryCondition, Txn, TxnOp, resolve::check_items},
    write::{Mutation, WriteResult},
};

/// Generous sizes of a response without results, of a result, and of an answer without its value.
const RESPONSE_BYTES: usize = 1 << 10;
const RESULT_BYTES: usize = 32;
const ANSWER_BYTES: usize = 512;

impl Cache {
    /// Evaluates comparisons and runs one of two lists of operations, atomically.
    pub async fn txn(
        &self,
        request: v1::TxnRequest,
        call: &Call,
    ) -> Result<Acknowledged<v1::TxnResponse>, Error> {
        let txn = Txn::try_from(request).map_err(Error::not_applied)?;
        let (then_reads, otherwise_reads) = (read_keys(&txn.then), read_keys(&txn.otherwise));
        // Waiting only after the commit would hold the values outside every budget.
        let then_bytes = self.expected_response_bytes(&then_reads).await;
        let otherwise_bytes = self.expected_response_bytes(&otherwise_reads).await;
        let reserved = call.reserve_response(then_bytes.max(otherwise_bytes)).await;
        reserved.map_err(Error::not_applied)?;
        let committed = self.commit_txn(txn, call).await;
        let (outcome, written) = committed.map_err(|error| rename_field(error, |path| path))?;
        let (branch, reads) = if outcome.succeeded {
            ("then", then_reads)
        } else {
            ("otherwise", otherwise_reads)
        };
        let field = |index: usize| format!("{branch}[{index}]");
        if let Some(error) = op_error(outcome.aborted(), || field(outcome.aborted_at as usize)) {
            return Err(error.with_leader(written.leader));
        }
        let mut results = Vec::with_capacity(outcome.results.len());
        for (index, (result, read)) in outcome.results.into_iter().zip(reads).enumerate() {
            results.push(v1::TxnResult {
                error: op_error(result.error(), || field(index)).map(v1::KeyError::from),
                existed: result.existed,
                written: result.written,
                number: result.number,
                answer: read
                    .map(|key| self.evaluator().txn_answer(key, result, outcome.at_ms))
                    .transpose()?,
            });
        }
        let response = v1::TxnResponse {
            succeeded: outcome.succeeded,
            results,
            revision: outcome.revision,
            results_dropped: outcome.results_dropped,
            replica: Some(written.replica),
            token: written.token.encode(),
        };
        let reserved = call.reserve_response(response.encoded_len()).await;
        reserved.map_err(Error::maybe_applied)?;
        Ok(Acknowledged {
            response,
            leader: written.leader,
        })
    }

    /// Adds to a counter, and returns its new value.
    pub async fn incr(
        &self,
        request: v1::IncrRequest,
        call: &Call,
    ) -> Result<Acknowledged<v1::IncrResponse>, Error> {
        let txn = Txn {
            then: vec![TxnOp::Modify {
                key: request.key,
                change: Change::Add(request.delta.unwrap_or(1)),
                ttl: request.ttl,
            }],
            request_id: request.request_id,
            ..Txn::default()
        };
        let committed = self.commit_txn(txn, call).await;
        let (outcome, written) = committed.map_err(|error| {
            rename_field(error, |path| {
                path.strip_prefix("then[0].add.").unwrap_or(path)
            })
        })?;
        if let Some(error) = op_error(outcome.aborted(), || "key".to_owned()) {
            return Err(error.with_leader(written.leader));
        }
        let result = outcome.results.first().ok_or_else(reused_request_id)?;
        Ok(Acknowledged {
            response: v1::IncrResponse {
                value: result.number,
                version: outcome.revision,
                replica: Some(written.replica),
                token: written.token.encode(),
            },
            leader: written.leader,
        })
    }

    /// Estimates the size of a branch's response from the entries that are stored now.
    async fn expected_response_bytes(&self, reads: &[Option<Bytes>]) -> usize {
        let keys: Vec<Bytes> = reads.iter().flatten().cloned().collect();
        let framing = RESPONSE_BYTES + RESULT_BYTES * reads.len() + ANSWER_BYTES * keys.len();
        let values = self.loader().stored_bytes(keys).await;
        framing.saturating_add(values).min(CLIENT_MESSAGE_BYTES_MAX)
    }

    async fn commit_txn(&self, txn: Txn, call: &Call) -> Result<(TxnOutcome, WriteResult), Error> {
        let txn = Mutation::Txn(Box::new(txn));
        let mut written: WriteResult = self.writes().write_one(txn, call).await?;
        let outcome = written.txn.take().ok_or_else(reused_request_id)?;
        Ok((outcome, written))
    }
}

impl TryFrom<v1::TxnRequest> for Txn {
    type Error = Error;

    fn try_from(request: v1::TxnRequest) -> Result<Self, Error> {
        let items = request.compare.len() + request.then.len() + request.otherwise.len();
        check_items(items, TXN_ITEMS_MAX)?;
        let on_error = v1::OnError::try_from(request.on_error).map_err(|_| {
            let message = format!("unknown enum value {}", request.on_error);
            Error::field("on_error", message)
        })?;
        Ok(Self {
            compare: request.compare,
            then: branch("then", request.then)?,
            otherwise: branch("otherwise", request.otherwise)?,
            continue_on_error: on_error == v1::OnError::Continue,
            request_id: request.request_id,
        })
    }
}

impl From<Op> for TxnOp {
    fn from(op: Op) -> Self {
        match op {
            Op::Get(get) => Self::Get {
                key: get.key,
                with_value: true,
                guards_next: false,
            },
            Op::Set(set) => Self::Set {
                if_present: set.if_present,
                keep_ttl: set.keep_ttl,
                request: Box::new(v1::SetRequest {
                    key: set.key,
                    value: set.value,
                    ttl: set.ttl,
                    expires_at: set.expires_at,
                    stale_while_revalidate: set.stale_while_revalidate,
                    stale_if_error: set.stale_if_error,
                    tags: set.tags,
                    content_type: set.content_type,
                    if_absent: set.if_absent,
                    ..Default::default()
                }),
            },
            Op::Delete(delete) => Self::Delete(delete.key),
            Op::Invalidate(invalidate) => Self::Invalidate(invalidate.key),
            Op::Touch(touch) => Self::Touch {
                request: Box::new(v1::TouchRequest {
                    key: touch.key,
                    ttl: touch.ttl,
                    expires_at: touch.expires_at,
                    stale_while_revalidate: touch.stale_while_revalidate,
                    stale_if_error: touch.stale_if_error,
                    ..Default::default()
                }),
                when: ExpiryCondition::default(),
            },
            Op::Add(add) => Self::Modify {
                key: add.key,
                change: Change::Add(add.delta),
                ttl: add.ttl,
            },
            Op::Append(append) => Self::Modify {
                key: append.key,
                change: Change::Append(append.value),
                ttl: append.ttl,
            },
        }
    }
}

fn branch(name: &str, ops: Vec<v1::TxnOp>) -> Result<Vec<TxnOp>, Error> {
    let convert = |(index, op): (usize, v1::TxnOp)| {
        op.op.map(TxnOp::from).ok_or_else(|| {
            let message = "no operation given; set one of `get`, `set`, `delete`, `invalidate`, `touch`, `add` and `append`";
            field_error(reason::INVALID_FIELD, format!("{name}[{index}]"), message)
        })
    };
    ops.into_iter().enumerate().map(convert).collect()
}

/// Returns the key of each Get, and `None` for every other operation.
fn read_keys(ops: &[TxnOp]) -> Vec<Option<Bytes>> {
    let key = |op: &TxnOp| match op {
        TxnOp::Get { key, .. } => Some(key.clone()),
        _ => None,
    };
    ops.iter().map(key).collect()
}

/// Converts the error of the operation at `field`, if there is one.
fn op_error(error: TxnError, field: impl FnOnce() -> String) -> Option<Error> {
    let too_large;
    let (reason, message) = match error {
        TxnError::Unspecified => return None,
        TxnError::NotInteger | TxnError::NotDecimal => (
            reason::NOT_INTEGER,
            "the stored value is not a signed 64-bit integer in decimal text; delete the key or set it to one",
        ),
        TxnError::Overflow => (
            reason::OVERFLOW,
            "the sum does not fit in a signed 64-bit integer; reset the counter or add less",
        ),
        TxnError::WrongType => (
            reason::INVALID_FIELD,
            "the key holds a Redis hash; change it with the hash commands, or replace or delete it",
        ),
        TxnError::ValueTooLarge => (
            reason::TOO_LARGE,
            "the new value would exceed the key's `max_value_bytes`",
        ),
        TxnError::TxnTooLarge => {
            too_large = format!(
                "the transaction reads, writes or returns too much (its results are limited to {TXN_BYTES_MAX} bytes); split it into smaller ones"
            );
            (reason::TOO_LARGE, too_large.as_str())
        }
    };
    Some(field_error(reason, field(), message).not_applied())
}

fn field_error(reason: &'static str, field: String, message: &str) -> Error {
    Error::new(reason, format!("{field}: {message}")).with(reason::FIELD, field)
}

/// Names the invalid field of a comparison or operation as the client's request does, in both the
/// message and the metadata.
fn rename_field(error: Error, rename: fn(&str) -> &str) -> Error {
    let path = error.metadata(reason::FIELD);
    let Some(field) = path.filter(|path| path.contains('[')).map(rename) else {
        return error;
    };
    let field = field.to_owned();
    let mut details = error.into_details();
    if let Some((_, problem)) = details.message.split_once(": ") {
        details.message = format!("{field}: {problem}");
    }
    Error::from(details).with(reason::FIELD, field)
}

/// The retained outcome for the request ID is that of another kind of write.
fn reused_request_id() -> Error {
    let message = "already used by a different request; give each write its own `seq`";
    Error::field("request_id", message).not_applied()
}
