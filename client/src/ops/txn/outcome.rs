//! The response to a transaction.

use holdfast_proto::{Revision, Token, v1};

use crate::{Answer, Error, KeyError, Replica, types::answer};

/// The response to a transaction. Its writes are durable on a quorum.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct TxnOutcome {
    /// Whether every comparison held, so that the `then` operations ran.
    pub succeeded: bool,
    /// One result for each operation that ran, in order. An error requires
    /// [`Txn::continue_on_error`](crate::Txn::continue_on_error).
    ///
    /// `None` if the results were dropped: the transaction ran once, but its response was lost, and
    /// the cluster retains only 4 KiB of results for the retry. Do not run it again.
    pub results: Option<Vec<Result<TxnResult, KeyError>>>,
    /// The shard's revision after the transaction, which is the version of every value it wrote.
    pub revision: Revision,
    pub replica: Replica,
    pub token: Token,
}

/// The result of one operation of a transaction.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct TxnResult {
    /// Whether the key had a servable value before the operation.
    pub existed: bool,
    /// False for a `get`, a skipped `set`, and a `touch` of a key without a value.
    pub written: bool,
    /// For `get`: the stored value, or a miss.
    pub answer: Option<Answer>,
    /// For `add`: the new value of the counter. For `append`: the new length in bytes.
    pub number: i64,
}

impl TxnOutcome {
    /// `ran` is the number of operations in the branch that ran.
    pub(super) fn from_wire(response: v1::TxnResponse, ran: usize) -> Result<Self, Error> {
        let results = if response.results_dropped {
            None
        } else if response.results.len() == ran {
            Some(response.results.into_iter().map(result).collect())
        } else {
            return Err(Error::malformed(
                "Txn lacks a result for some operations",
                true,
            ));
        };
        Ok(Self {
            succeeded: response.succeeded,
            results,
            revision: response.revision,
            replica: answer::replica(response.replica, true)?,
            token: answer::token(&response.token, true)?,
        })
    }
}

fn result(result: v1::TxnResult) -> Result<TxnResult, KeyError> {
    match result.error {
        Some(error) => Err(error.into()),
        None => Ok(TxnResult {
            existed: result.existed,
            written: result.written,
            answer: result.answer.map(Into::into),
            number: result.number,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Applied;

    #[test]
    fn dropped_results_differ_from_empty_and_missing_ones() {
        let outcome = |results_dropped, ran| {
            let response = v1::TxnResponse {
                results_dropped,
                replica: Some(v1::Replica::default()),
                ..Default::default()
            };
            TxnOutcome::from_wire(response, ran)
        };
        assert!(outcome(true, 2).unwrap().results.is_none());
        assert!(outcome(false, 0).unwrap().results.unwrap().is_empty());
        assert_eq!(outcome(false, 2).unwrap_err().applied(), Applied::Unknown);
    }
}
