//! The comparisons and operations of a transaction.

use std::time::Duration;

use holdfast_proto::{
    Revision,
    v1::{self, txn_compare::Condition, txn_op::Op},
};

use crate::{
    Value,
    client::key_bytes,
    ops::builder::setters,
    types::times::{duration, times},
};

/// A condition on one key, for [`Txn::when`](crate::Txn::when). A key without a servable value has
/// version 0.
#[derive(Debug, Clone)]
pub struct TxnCompare(pub(super) v1::TxnCompare);

/// An operation, for [`Txn::then`](crate::Txn::then) and [`Txn::otherwise`](crate::Txn::otherwise).
#[derive(Debug, Clone)]
#[must_use = "an operation has no effect until it is added to a transaction"]
pub struct TxnOp(Op);

/// The options of [`TxnOp::set`].
#[derive(Debug, Clone)]
#[must_use = "an operation has no effect until it is added to a transaction"]
pub struct TxnSet {
    request: v1::TxnSet,
}

/// The options of [`TxnOp::touch`].
#[derive(Debug, Clone)]
#[must_use = "an operation has no effect until it is added to a transaction"]
pub struct TxnTouch {
    request: v1::TxnTouch,
}

/// The options of [`TxnOp::add`].
#[derive(Debug, Clone)]
#[must_use = "an operation has no effect until it is added to a transaction"]
pub struct TxnAdd {
    request: v1::TxnAdd,
}

/// The options of [`TxnOp::append`].
#[derive(Debug, Clone)]
#[must_use = "an operation has no effect until it is added to a transaction"]
pub struct TxnAppend {
    request: v1::TxnAppend,
}

impl TxnCompare {
    /// Holds if the key has this version.
    pub fn version_equals(key: impl AsRef<[u8]>, version: Revision) -> Self {
        Self::new(key, Condition::VersionEquals(version))
    }

    /// Holds if the key has another version.
    pub fn version_not_equals(key: impl AsRef<[u8]>, version: Revision) -> Self {
        Self::new(key, Condition::VersionNotEquals(version))
    }

    /// Holds if the key has a lower version.
    pub fn version_less(key: impl AsRef<[u8]>, version: Revision) -> Self {
        Self::new(key, Condition::VersionLess(version))
    }

    /// Holds if the key has a higher version.
    pub fn version_greater(key: impl AsRef<[u8]>, version: Revision) -> Self {
        Self::new(key, Condition::VersionGreater(version))
    }

    /// Holds if the key has exactly this value.
    pub fn value_equals(key: impl AsRef<[u8]>, value: impl Into<Value>) -> Self {
        Self::new(key, Condition::ValueEquals(value.into().into_bytes()))
    }

    /// Holds if the key has a servable value.
    pub fn exists(key: impl AsRef<[u8]>) -> Self {
        Self::new(key, Condition::Exists(true))
    }

    /// Holds if the key has no servable value.
    pub fn absent(key: impl AsRef<[u8]>) -> Self {
        Self::new(key, Condition::Exists(false))
    }

    /// Holds only if the key was not written, touched, deleted or invalidated after the
    /// [`Replica::revision`](crate::Replica::revision) of a read. It may fail for an unchanged key.
    /// Expiry is not a change; compare the version to detect it.
    pub fn unchanged_since(key: impl AsRef<[u8]>, revision: Revision) -> Self {
        Self::new(key, Condition::UnchangedSince(revision))
    }

    fn new(key: impl AsRef<[u8]>, condition: Condition) -> Self {
        Self(v1::TxnCompare {
            key: key_bytes(key),
            condition: Some(condition),
        })
    }
}

impl TxnOp {
    /// Reads the stored value. Never calls an upstream.
    pub fn get(key: impl AsRef<[u8]>) -> Self {
        let key = key_bytes(key);
        Self(Op::Get(v1::TxnGet { key }))
    }

    /// Replaces a key's value, TTL, stale windows and tags.
    pub fn set(key: impl AsRef<[u8]>, value: impl Into<Value>) -> TxnSet {
        let request = v1::TxnSet {
            key: key_bytes(key),
            value: value.into().into_bytes(),
            ..Default::default()
        };
        TxnSet { request }
    }

    /// Deletes a key. Succeeds even if the key is absent.
    pub fn delete(key: impl AsRef<[u8]>) -> Self {
        let key = key_bytes(key);
        Self(Op::Delete(v1::TxnDelete { key }))
    }

    /// Marks a key as stale.
    pub fn invalidate(key: impl AsRef<[u8]>) -> Self {
        let key = key_bytes(key);
        Self(Op::Invalidate(v1::TxnInvalidate { key }))
    }

    /// Resets a key's TTL and stale windows.
    pub fn touch(key: impl AsRef<[u8]>) -> TxnTouch {
        let request = v1::TxnTouch {
            key: key_bytes(key),
            ..Default::default()
        };
        TxnTouch { request }
    }

    /// Adds to a counter. A key without a value counts as 0; an existing value keeps its times and
    /// tags.
    pub fn add(key: impl AsRef<[u8]>, delta: i64) -> TxnAdd {
        let request = v1::TxnAdd {
            key: key_bytes(key),
            delta,
            ttl: None,
        };
        TxnAdd { request }
    }

    /// Appends to a value, or creates it. An existing value keeps its times and tags.
    pub fn append(key: impl AsRef<[u8]>, value: impl Into<Value>) -> TxnAppend {
        let request = v1::TxnAppend {
            key: key_bytes(key),
            value: value.into().into_bytes(),
            ttl: None,
        };
        TxnAppend { request }
    }

    pub(super) fn into_wire(self) -> v1::TxnOp {
        v1::TxnOp { op: Some(self.0) }
    }
}

times!(TxnSet);
times!(TxnTouch);

impl TxnSet {
    setters!(tag, content_type);

    /// Skips the operation if the key has a value. Replaces `if_present`.
    pub fn if_absent(mut self) -> Self {
        self.request.if_absent = true;
        self.request.if_present = false;
        self
    }

    /// Skips the operation if the key has no value. Replaces `if_absent`.
    pub fn if_present(mut self) -> Self {
        self.request.if_present = true;
        self.request.if_absent = false;
        self
    }

    /// Keeps the expiry and stale windows of the current value, if there is one.
    pub fn keep_ttl(mut self) -> Self {
        self.request.keep_ttl = true;
        self
    }
}

impl TxnAdd {
    /// Sets the TTL of a counter that this operation creates.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.request.ttl = Some(duration(ttl));
        self
    }
}

impl TxnAppend {
    /// Sets the TTL of a value that this operation creates.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.request.ttl = Some(duration(ttl));
        self
    }
}

impl From<TxnSet> for TxnOp {
    fn from(set: TxnSet) -> Self {
        Self(Op::Set(set.request))
    }
}

impl From<TxnTouch> for TxnOp {
    fn from(touch: TxnTouch) -> Self {
        Self(Op::Touch(touch.request))
    }
}

impl From<TxnAdd> for TxnOp {
    fn from(add: TxnAdd) -> Self {
        Self(Op::Add(add.request))
    }
}

impl From<TxnAppend> for TxnOp {
    fn from(append: TxnAppend) -> Self {
        Self(Op::Append(append.request))
    }
}
