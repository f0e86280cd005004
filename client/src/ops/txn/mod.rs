//! Request builders for transactions, counters and atomic reads. All attempts of a write share one
//! request ID. Every response advances the session, so a near cache does not serve an older value.

pub(crate) mod atomic_get;
pub(crate) mod incr;
pub(crate) mod items;
pub(crate) mod outcome;

use std::time::Duration;

use holdfast_proto::{
    limits::TXN_BYTES_MAX,
    v1::{self, txn_op::Op},
};
use prost::Message as _;

use crate::{
    Client, Error, TxnCompare, TxnOp, TxnOutcome,
    ops::{
        builder::{send_when_awaited, setters},
        write::kind,
    },
    request_id::RequestIdGuard,
    transport::stub::{self, timed},
};

/// A transaction of at most 1,024 comparisons and operations, and 8 MiB. Created by
/// [`Client::txn`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent until it is awaited"]
pub struct Txn {
    client: Client,
    request: v1::TxnRequest,
    timeout: Option<Duration>,
}

impl Txn {
    pub(crate) fn new(client: Client, request: v1::TxnRequest) -> Self {
        Self {
            client,
            request,
            timeout: None,
        }
    }

    /// Adds a comparison.
    pub fn when(mut self, compare: TxnCompare) -> Self {
        self.request.compare.push(compare.0);
        self
    }

    /// Adds an operation that runs if every comparison holds. It sees the effects of earlier ones.
    pub fn then(mut self, op: impl Into<TxnOp>) -> Self {
        self.request.then.push(op.into().into_wire());
        self
    }

    /// Adds an operation that runs if a comparison does not hold.
    pub fn otherwise(mut self, op: impl Into<TxnOp>) -> Self {
        self.request.otherwise.push(op.into().into_wire());
        self
    }

    /// Reports a failed operation in its result and applies the others. By default, the call fails
    /// with the operation's error and changes nothing.
    pub fn continue_on_error(mut self) -> Self {
        self.request.on_error = v1::OnError::Continue.into();
        self
    }

    setters!(timeout);

    /// Sends the request, under its own request ID if it has one.
    pub(crate) async fn call(self) -> Result<v1::TxnResponse, Error> {
        let Self {
            client,
            mut request,
            timeout,
        } = self;
        for op in request.then.iter().chain(&request.otherwise) {
            if let Some(op) = op.op.as_ref().filter(|op| !matches!(op, Op::Get(_))) {
                client.flights().close(key_of(op));
            }
        }
        // Checked here only because the request might not fit in a message.
        let size = request.encoded_len();
        if size > TXN_BYTES_MAX {
            let message = format!("the transaction has {size} bytes; the limit is {TXN_BYTES_MAX}");
            return Err(Error::too_large(None, &message, true));
        }
        let deadline = client.deadline(timeout);
        let mutation = client.mutation(deadline).await?;
        if request.request_id.is_none() {
            request.request_id = mutation.as_ref().map(RequestIdGuard::id);
        }
        let key = first_key(&request);
        let response = client.call_leader(kind(mutation.as_ref()), key, deadline, |wire, left| {
            let request = timed(request.clone(), left);
            async move { stub::txn(wire.channel()).txn(request).await }
        });
        Box::pin(response).await
    }

    async fn send(self) -> Result<TxnOutcome, Error> {
        let client = self.client.clone();
        let counts = (self.request.then.len(), self.request.otherwise.len());
        let response = self.call().await?;
        let ran = if response.succeeded {
            counts.0
        } else {
            counts.1
        };
        let outcome = TxnOutcome::from_wire(response, ran)?;
        client.see(&outcome.token);
        Ok(outcome)
    }
}

send_when_awaited!(Txn => TxnOutcome);

/// Returns the key that routes a transaction. With several shards, all its keys share a slot.
fn first_key(request: &v1::TxnRequest) -> Option<&[u8]> {
    if let Some(compare) = request.compare.first() {
        return Some(&compare.key[..]);
    }
    let first = request.then.first().or(request.otherwise.first())?;
    first.op.as_ref().map(key_of)
}

fn key_of(op: &Op) -> &[u8] {
    match op {
        Op::Get(op) => &op.key,
        Op::Set(op) => &op.key,
        Op::Delete(op) => &op.key,
        Op::Invalidate(op) => &op.key,
        Op::Touch(op) => &op.key,
        Op::Add(op) => &op.key,
        Op::Append(op) => &op.key,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Applied,
        test_support::{MockNode, client},
    };

    #[tokio::test]
    async fn oversized_transaction_is_not_sent() {
        let node = MockNode::start([]).await;
        let half = || TxnOp::set("k", vec![0_u8; TXN_BYTES_MAX / 2]);
        let txn = client(&[&node]).txn().then(half()).otherwise(half());
        let error = txn.await.unwrap_err();
        assert!(matches!(error, Error::TooLarge { .. }), "{error:?}");
        assert_eq!(error.applied(), Applied::No);
    }
}
