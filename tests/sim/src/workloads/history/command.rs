//! Writes: builds their requests, and translates the responses into what they imply for each key.

use bytes::Bytes;
use holdfast_cache::{Acknowledged, Cache};
use holdfast_error::Error;
use holdfast_proto::{
    Revision, Token, reason,
    v1::{self, txn_compare, txn_op::Op},
};
use holdfast_request::Call;

use super::{
    query::{found, get_op},
    record::{Condition, Found, KeyWrite},
};

/// The size of every tenth value, so that small memory budgets cause disk reads. The results of a
/// transaction must stay within the 4 KiB that the cluster retains.
const PADDED_BYTES: usize = 1000;

#[derive(Debug, Clone)]
pub(crate) struct Command {
    method: WriteMethod,
    /// Applies to the first key.
    condition: Option<Condition>,
    /// Never empty, and names each key once.
    changes: Vec<(Bytes, Change)>,
}

#[derive(Debug, Clone)]
pub(crate) enum Change {
    Set(String),
    Delete,
    Add(i64),
}

/// The definite outcome of a command. A retry must return the same one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Decision {
    Applied {
        revision: Revision,
        changes: Vec<KeyWrite>,
    },
    /// The condition failed. A transaction then reads all its keys, at `revision`.
    Conflict {
        revision: Option<Revision>,
        found: Vec<Found>,
    },
    Aborted,
}

#[derive(Debug, Clone)]
pub(super) struct CommandResponse {
    pub(super) decision: Decision,
    /// Empty if the cache responded with an error.
    pub(super) token: Bytes,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteMethod {
    /// Set, Delete or Incr.
    Single,
    Txn,
    AbortingTxn,
}

impl Command {
    /// Changes one key with Set, Delete or Incr.
    pub(crate) fn single(key: Bytes, change: Change) -> Self {
        Self::new(WriteMethod::Single, vec![(key, change)])
    }

    pub(crate) fn txn(changes: Vec<(Bytes, Change)>) -> Self {
        Self::new(WriteMethod::Txn, changes)
    }

    /// Builds a transaction that fails after it has made all its changes.
    pub(crate) fn aborting_txn(changes: Vec<(Bytes, Change)>) -> Self {
        Self::new(WriteMethod::AbortingTxn, changes)
    }

    /// Adds a condition on the first key. A single Set supports `Version` and `Exists(false)`.
    pub(crate) fn when(self, condition: Condition) -> Self {
        Self {
            condition: Some(condition),
            ..self
        }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.changes.iter().map(|(key, _)| key)
    }

    /// Returns the changes without a response. The value of a counter is right only if it was absent.
    pub(super) fn intent(&self) -> Vec<KeyWrite> {
        let changes = self.changes.iter().enumerate();
        let changes = changes.map(|(index, (key, change))| KeyWrite {
            key: key.clone(),
            value: match change {
                Change::Set(value) => Some(value.clone()),
                Change::Delete => None,
                Change::Add(delta) => Some(delta.to_string()),
            },
            replaces: self.condition.filter(|_| index == 0).into_iter().collect(),
        });
        changes.collect()
    }

    /// Returns whether a decision is possible by what it reports itself.
    pub(super) fn allows(&self, decision: &Decision) -> bool {
        let aborts = self.method == WriteMethod::AbortingTxn;
        let found = match decision {
            Decision::Applied { .. } => return !aborts,
            Decision::Aborted => return aborts,
            Decision::Conflict { found, .. } => found.first(),
        };
        match self.condition.zip(found) {
            Some((Condition::Exists(exists), found)) => exists == (*found == Found::Miss),
            Some((Condition::Version(version), found)) => version != found.version(),
            Some((Condition::Number(number), found)) => Some(number) != found.number(),
            // This comparison may fail for an unchanged key.
            Some((Condition::UnchangedSince(_), _)) => true,
            None => false,
        }
    }

    pub(super) async fn send(
        &self,
        request_id: Option<v1::RequestId>,
        cache: &Cache,
        call: &Call,
    ) -> Result<CommandResponse, Error> {
        if self.method != WriteMethod::Single {
            return self.txn_response(cache.txn(self.txn_request(request_id), call).await);
        }
        let (key, change) = self.changes[0].clone();
        match change {
            Change::Set(_) => {
                self.set_response(cache.set(self.set_request(request_id), call).await)
            }
            Change::Delete => {
                let target = Some(v1::delete_request::Target::Key(key));
                let request = v1::DeleteRequest { target, request_id };
                let response = cache.delete(request, call).await?.response;
                let token = Token::decode(&response.token)?.unwrap_or_default();
                let revision = token.seen().next().map_or(0, |(_, revision)| revision);
                Ok(self.applied(revision, [(Some(response.existed), 0)], response.token))
            }
            Change::Add(delta) => {
                let request = v1::IncrRequest {
                    key,
                    delta: Some(delta),
                    ttl: None,
                    request_id,
                };
                let response = cache.incr(request, call).await?.response;
                Ok(self.applied(response.version, [(None, response.value)], response.token))
            }
        }
    }

    pub(super) fn set_request(&self, request_id: Option<v1::RequestId>) -> v1::SetRequest {
        let (key, Change::Set(value)) = &self.changes[0] else {
            panic!("{self:?} is not a Set");
        };
        v1::SetRequest {
            key: key.clone(),
            value: padded(value),
            if_absent: self.condition == Some(Condition::Exists(false)),
            if_version: match self.condition {
                Some(Condition::Version(version)) => Some(version),
                _ => None,
            },
            request_id,
            ..Default::default()
        }
    }

    pub(super) fn set_response(
        &self,
        result: Result<Acknowledged<v1::SetResponse>, Error>,
    ) -> Result<CommandResponse, Error> {
        let error = match result {
            Ok(Acknowledged { response, .. }) => {
                return Ok(self.applied(response.version, [], response.token));
            }
            Err(error) => error,
        };
        let found = match error.metadata(reason::VERSION).map(str::parse) {
            Some(Ok(0)) => Found::Miss,
            Some(Ok(version)) => Found::Version(version),
            _ => return Err(error),
        };
        Ok(CommandResponse {
            decision: Decision::Conflict {
                revision: None,
                found: vec![found],
            },
            token: Bytes::new(),
        })
    }

    fn new(method: WriteMethod, changes: Vec<(Bytes, Change)>) -> Self {
        Self {
            method,
            condition: None,
            changes,
        }
    }

    fn txn_request(&self, request_id: Option<v1::RequestId>) -> v1::TxnRequest {
        let first = &self.changes[0].0;
        let mut changes = self.changes.clone();
        if self.method == WriteMethod::AbortingTxn {
            let overflow = [Change::Set(i64::MAX.to_string()), Change::Add(1)];
            changes.extend(overflow.map(|change| (first.clone(), change)));
        }
        let compare = self.condition.map(|condition| v1::TxnCompare {
            key: first.clone(),
            condition: Some(comparison(condition)),
        });
        v1::TxnRequest {
            compare: compare.into_iter().collect(),
            then: changes.into_iter().map(write_op).collect(),
            otherwise: self.keys().map(get_op).collect(),
            request_id,
            ..Default::default()
        }
    }

    fn txn_response(
        &self,
        result: Result<Acknowledged<v1::TxnResponse>, Error>,
    ) -> Result<CommandResponse, Error> {
        let response = match result {
            Ok(acknowledged) => acknowledged.response,
            Err(error) if error.reason() == reason::OVERFLOW => {
                return Ok(CommandResponse {
                    decision: Decision::Aborted,
                    token: Bytes::new(),
                });
            }
            Err(error) => return Err(error),
        };
        assert_eq!(response.results.len(), self.changes.len(), "{response:?}");
        let results = response.results.into_iter();
        if response.succeeded {
            let results = results.map(|result| (Some(result.existed), result.number));
            return Ok(self.applied(response.revision, results, response.token));
        }
        let answers = results.map(|result| result.answer.unwrap_or_default());
        Ok(CommandResponse {
            decision: Decision::Conflict {
                revision: Some(response.revision),
                found: answers.map(found).collect(),
            },
            token: response.token,
        })
    }

    /// Completes the intent with each change's result: whether the key existed, and a counter's value.
    fn applied(
        &self,
        revision: Revision,
        results: impl IntoIterator<Item = (Option<bool>, i64)>,
        token: Bytes,
    ) -> CommandResponse {
        let mut changes = self.intent();
        for (index, (existed, number)) in results.into_iter().enumerate() {
            let write = &mut changes[index];
            write.replaces.extend(existed.map(Condition::Exists));
            if let Change::Add(delta) = self.changes[index].1 {
                write.value = Some(number.to_string());
                write.replaces.push(Condition::Number(number - delta));
            }
        }
        CommandResponse {
            decision: Decision::Applied { revision, changes },
            token,
        }
    }
}

fn comparison(condition: Condition) -> txn_compare::Condition {
    match condition {
        Condition::Exists(exists) => txn_compare::Condition::Exists(exists),
        Condition::Version(version) => txn_compare::Condition::VersionEquals(version),
        Condition::UnchangedSince(revision) => txn_compare::Condition::UnchangedSince(revision),
        Condition::Number(number) => txn_compare::Condition::ValueEquals(number.to_string().into()),
    }
}

fn write_op((key, change): (Bytes, Change)) -> v1::TxnOp {
    let op = match change {
        Change::Set(value) => Op::Set(v1::TxnSet {
            key,
            value: padded(&value),
            ..Default::default()
        }),
        Change::Delete => Op::Delete(v1::TxnDelete { key }),
        Change::Add(delta) => Op::Add(v1::TxnAdd {
            key,
            delta,
            ttl: None,
        }),
    };
    v1::TxnOp { op: Some(op) }
}

fn padded(value: &str) -> Bytes {
    let width = if value.ends_with('0') {
        PADDED_BYTES
    } else {
        0
    };
    format!("{value:width$}").into()
}
