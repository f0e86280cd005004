//! Reads: builds their requests, and gives the responses of all methods one form.

use bytes::Bytes;
use holdfast_cache::Cache;
use holdfast_error::Error;
use holdfast_proto::{
    Token,
    v1::{self, Consistency, OnBehind, batch_get_result::Result as KeyResult, txn_op::Op},
};
use holdfast_request::Call;

use super::record::{Found, Isolation, Level};

#[derive(Debug, Clone)]
pub(crate) struct Query {
    pub(crate) keys: Vec<Bytes>,
    pub(super) method: ReadMethod,
    pub(super) level: Level,
    pub(super) on_behind: OnBehind,
    pub(super) token: Option<Token>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadMethod {
    /// Reads only the first key.
    Get,
    BatchGet,
    AtomicGet,
    /// A transaction of `get` operations, which is linearizable at any level.
    Txn,
}

#[derive(Debug)]
pub(crate) struct QueryResponse {
    /// The keys that were answered. A BatchGet may fail for some.
    pub(crate) found: Vec<(Bytes, Found)>,
    pub(crate) replica: v1::Replica,
    pub(super) token: Token,
}

impl Query {
    pub(crate) async fn send(&self, cache: &Cache, call: &Call) -> Result<QueryResponse, Error> {
        let request = self.batch_request();
        let (answers, replica, token): (Vec<Option<v1::Answer>>, _, _) = match self.method {
            ReadMethod::Get => {
                let request = v1::GetRequest {
                    key: self.keys[0].clone(),
                    consistency: request.consistency,
                    token: request.token,
                    max_staleness: request.max_staleness,
                    on_behind: request.on_behind,
                    ..Default::default()
                };
                let response = cache.get(request, call).await?;
                (vec![response.answer], response.replica, response.token)
            }
            ReadMethod::BatchGet => {
                let response = cache.batch_get(request, call).await?;
                let answers = response.results.into_iter().map(|key| match key.result {
                    Some(KeyResult::Answer(answer)) => Some(answer),
                    _ => None,
                });
                (answers.collect(), response.replica, response.token)
            }
            ReadMethod::AtomicGet => {
                let request = v1::AtomicGetRequest {
                    keys: request.keys,
                    consistency: request.consistency,
                    token: request.token,
                    max_staleness: request.max_staleness,
                    on_behind: request.on_behind,
                };
                let response = cache.atomic_get(request, call).await?;
                let answers = response.answers.into_iter().map(Some);
                (answers.collect(), response.replica, response.token)
            }
            ReadMethod::Txn => {
                let request = v1::TxnRequest {
                    then: self.keys.iter().map(get_op).collect(),
                    ..Default::default()
                };
                let response = cache.txn(request, call).await?.response;
                let answers = response.results.into_iter().map(|result| result.answer);
                (answers.collect(), response.replica, response.token)
            }
        };
        let answers = self.keys.iter().cloned().zip(answers);
        Ok(QueryResponse {
            found: answers
                .filter_map(|(key, answer)| Some((key, found(answer?))))
                .collect(),
            replica: replica.expect("every response names its replica"),
            token: Token::decode(&token)?.expect("every response has a token"),
        })
    }

    pub(super) fn isolation(&self) -> Isolation {
        match self.method {
            ReadMethod::Get | ReadMethod::BatchGet => Isolation::PerKey,
            ReadMethod::AtomicGet => Isolation::Atomic,
            ReadMethod::Txn => Isolation::Snapshot,
        }
    }

    fn batch_request(&self) -> v1::BatchGetRequest {
        let (consistency, max_staleness) = match self.level {
            Level::Local => (Consistency::Local, None),
            Level::Session => (Consistency::Session, None),
            Level::Bounded(bound) => (Consistency::Bounded, bound.try_into().ok()),
            Level::Linearizable => (Consistency::Linearizable, None),
        };
        let token = self.token.as_ref().map(Token::encode_for_read);
        v1::BatchGetRequest {
            keys: self.keys.clone(),
            consistency: consistency.into(),
            token: token.unwrap_or_default(),
            max_staleness,
            on_behind: self.on_behind.into(),
        }
    }
}

pub(super) fn get_op(key: &Bytes) -> v1::TxnOp {
    let op = Op::Get(v1::TxnGet { key: key.clone() });
    v1::TxnOp { op: Some(op) }
}

/// Converts an answer, and removes the padding from its value.
pub(super) fn found(answer: v1::Answer) -> Found {
    match (answer.state(), &answer.value) {
        (v1::State::Miss, None) => Found::Miss,
        (v1::State::Fresh, Some(value)) => {
            let value = String::from_utf8_lossy(value);
            Found::Value(answer.version, value.trim_end().to_owned())
        }
        _ => panic!("a key without a TTL or an upstream was answered with {answer:?}"),
    }
}
