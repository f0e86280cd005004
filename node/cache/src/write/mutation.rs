//! The requests that the write path takes, and the result that it returns for each.

use bytes::Bytes;
use holdfast_proto::{Revision, Token, peer::TxnOutcome, v1};
use holdfast_request::auth::{ClientRequest, Permission, Subject};
use holdfast_telemetry::methods::Method;
use prost::Message as _;

use crate::{Acknowledged, txn::Txn};

#[derive(Debug)]
pub enum Mutation {
    Set(v1::SetRequest),
    Touch(v1::TouchRequest),
    Delete(v1::DeleteRequest),
    Invalidate(v1::InvalidateRequest),
    Txn(Box<Txn>),
}

/// A committed mutation.
pub struct WriteResult {
    pub revision: Revision,
    pub existed: bool,
    pub(crate) replica: v1::Replica,
    pub token: Token,
    /// The leader's client address, if another node leads.
    pub leader: Option<String>,
    /// The outcome of a transaction, even an aborted one.
    pub txn: Option<TxnOutcome>,
}

/// Evaluates `$body` for the request of whichever variant.
macro_rules! with_request {
    ($mutation:expr, $request:ident => $body:expr) => {
        match $mutation {
            Mutation::Set($request) => $body,
            Mutation::Touch($request) => $body,
            Mutation::Delete($request) => $body,
            Mutation::Invalidate($request) => $body,
            Mutation::Txn($request) => $body,
        }
    };
}

impl Mutation {
    pub fn method(&self) -> &'static Method {
        match self {
            Self::Set(_) => Method::SET,
            Self::Touch(_) => Method::TOUCH,
            Self::Delete(_) => Method::DELETE,
            Self::Invalidate(_) => Method::INVALIDATE,
            Self::Txn(_) => Method::TXN,
        }
    }

    /// Returns the key, unless the mutation has a tag, a prefix or all keys as its target. For a
    /// transaction, this is its first key.
    pub fn key(&self) -> Option<&Bytes> {
        use v1::{delete_request::Target as Delete, invalidate_request::Target as Invalidate};
        match self {
            Self::Set(v1::SetRequest { key, .. })
            | Self::Touch(v1::TouchRequest { key, .. })
            | Self::Delete(v1::DeleteRequest {
                target: Some(Delete::Key(key)),
                ..
            })
            | Self::Invalidate(v1::InvalidateRequest {
                target: Some(Invalidate::Key(key)),
                ..
            }) => Some(key),
            Self::Txn(txn) => txn.keys().next(),
            Self::Delete(_) | Self::Invalidate(_) => None,
        }
    }

    pub(crate) fn value_len(&self) -> usize {
        match self {
            Self::Set(set) => set.value.len(),
            Self::Txn(txn) => txn.encoded_len(),
            _ => 0,
        }
    }

    pub(crate) fn encoded_len(&self) -> usize {
        with_request!(self, request => request.encoded_len())
    }
}

impl ClientRequest for Mutation {
    fn permission(&self) -> Permission<'_> {
        with_request!(self, request => request.permission())
    }

    fn subject(&self) -> Subject {
        with_request!(self, request => request.subject())
    }

    fn cost(&self) -> usize {
        with_request!(self, request => request.cost())
    }
}

/// Converts a result into a response whose first field is `$field`.
macro_rules! response {
    ($($response:ident: $field:ident = $source:ident;)+) => {$(
        impl From<WriteResult> for Acknowledged<v1::$response> {
            fn from(written: WriteResult) -> Self {
                Self {
                    response: v1::$response {
                        $field: written.$source,
                        replica: Some(written.replica),
                        token: written.token.encode(),
                    },
                    leader: written.leader,
                }
            }
        }
    )+};
}

response! {
    SetResponse: version = revision;
    TouchResponse: existed = existed;
    DeleteResponse: existed = existed;
    InvalidateResponse: existed = existed;
}
