//! The permission that each API request needs. The gRPC front end requires a [`ClientRequest`], so
//! a handler for a request that is missing here does not compile.

use bytes::Bytes;
use holdfast_policy::glob::Glob;
use holdfast_proto::{
    limits::{KEY_BYTES_MAX, TAG_BYTES_MAX},
    v1::{self, delete_request, invalidate_request, refresh_request, txn_op, watch_request},
};

use super::Principal;

/// The permission that a request needs.
#[derive(Debug)]
pub enum Permission<'a> {
    Read(&'a [u8]),
    /// Reads many keys, each checked separately. Forbidden keys are omitted or refused individually.
    ReadEach,
    Write(&'a [u8]),
    /// Reads a key and may write its next value, as a lease or an increment does.
    Lease(&'a [u8]),
    WriteMany(WriteScope<'a>),
    Admin,
    /// The request is refused as a whole unless it has each of these.
    All(Vec<Permission<'a>>),
}

/// The keys that a bulk write can affect.
#[derive(Debug)]
pub enum WriteScope<'a> {
    All,
    Prefix(&'a [u8]),
    /// Any key may carry the tag.
    Tag,
}

/// A request of the API.
pub trait ClientRequest {
    fn permission(&self) -> Permission<'_>;

    /// Returns what the request targets, for logs.
    fn subject(&self) -> Subject {
        Subject::None
    }

    /// Returns how many requests the rate limit counts for this one. At least 1.
    fn cost(&self) -> usize {
        1
    }
}

/// The target of a request. Cheap to build for frequent requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    None,
    Key(Bytes),
    /// The first key of a transaction that has several.
    FirstKey(Bytes),
    /// The number of keys.
    Keys(usize),
    Prefix(Bytes),
    Tag(String),
    All,
    /// The name of an upstream or member.
    Named(String),
}

impl Permission<'_> {
    /// Returns whether the permission allows a change. `is_mutation` decides for an admin request.
    pub(crate) fn is_change(&self, is_mutation: bool) -> bool {
        match self {
            Self::Read(_) | Self::ReadEach => false,
            Self::Write(_) | Self::WriteMany(_) | Self::Lease(_) => true,
            Self::Admin => is_mutation,
            Self::All(parts) => parts.iter().any(|part| part.is_change(is_mutation)),
        }
    }

    /// Returns the first key for which `principal` lacks its part of the permission.
    fn forbidden_key(&self, principal: &Principal) -> Option<&[u8]> {
        match self {
            Self::Read(key) | Self::Write(key) | Self::Lease(key) => {
                principal.check(self).is_err().then_some(*key)
            }
            Self::All(parts) => parts.iter().find_map(|part| part.forbidden_key(principal)),
            Self::ReadEach | Self::WriteMany(_) | Self::Admin => None,
        }
    }
}

impl Subject {
    /// Describes the keys of a transaction, which may repeat.
    pub fn of_keys<'a>(mut keys: impl Iterator<Item = &'a Bytes>) -> Self {
        match keys.next() {
            None => Self::None,
            Some(first) if keys.all(|key| key == first) => Self::Key(first.clone()),
            Some(first) => Self::FirstKey(first.clone()),
        }
    }

    /// Describes a request that `principal` may not send, by its forbidden key if it has one.
    pub(crate) fn of_refusal(request: &impl ClientRequest, principal: &Principal) -> Self {
        let permission = request.permission();
        match permission.forbidden_key(principal) {
            Some(key) if matches!(permission, Permission::All(_)) => {
                // The key has not been validated yet, and may be megabytes long.
                Self::Key(Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX)]))
            }
            _ => request.subject(),
        }
    }

    /// Truncates the tag, which has not been validated yet and may be megabytes long.
    fn tag(tag: &str) -> Self {
        Self::Tag(tag.chars().take(TAG_BYTES_MAX).collect())
    }
}

impl WriteScope<'_> {
    pub(super) fn all(&self) -> Glob {
        match self {
            Self::All | Self::Tag => Glob::default(),
            // Validation rejects a longer prefix later, so no huge pattern is built for it.
            Self::Prefix(prefix) => {
                Glob::beginning_with(&prefix[..prefix.len().min(KEY_BYTES_MAX)])
            }
        }
    }
}

impl ClientRequest for v1::GetRequest {
    fn permission(&self) -> Permission<'_> {
        if self.lease {
            Permission::Lease(&self.key)
        } else {
            Permission::Read(&self.key)
        }
    }

    fn subject(&self) -> Subject {
        Subject::Key(self.key.clone())
    }
}

impl ClientRequest for v1::InspectRequest {
    fn permission(&self) -> Permission<'_> {
        Permission::Read(&self.key)
    }

    fn subject(&self) -> Subject {
        Subject::Key(self.key.clone())
    }
}

impl ClientRequest for v1::BatchGetRequest {
    fn permission(&self) -> Permission<'_> {
        Permission::ReadEach
    }

    fn subject(&self) -> Subject {
        Subject::Keys(self.keys.len())
    }
}

impl ClientRequest for v1::AtomicGetRequest {
    fn permission(&self) -> Permission<'_> {
        Permission::All(self.keys.iter().map(|key| Permission::Read(key)).collect())
    }

    fn subject(&self) -> Subject {
        Subject::Keys(self.keys.len())
    }
}

impl ClientRequest for v1::IncrRequest {
    fn permission(&self) -> Permission<'_> {
        Permission::Lease(&self.key)
    }

    fn subject(&self) -> Subject {
        Subject::Key(self.key.clone())
    }
}

impl ClientRequest for v1::TxnRequest {
    fn permission(&self) -> Permission<'_> {
        Permission::All(txn_keys(self).map(|(_, needed)| needed).collect())
    }

    fn subject(&self) -> Subject {
        Subject::of_keys(txn_keys(self).map(|(key, _)| key))
    }

    fn cost(&self) -> usize {
        let is_write = |op: &&v1::TxnOp| !matches!(op.op, Some(txn_op::Op::Get(_)));
        let writes = |ops: &[v1::TxnOp]| ops.iter().filter(is_write).count();
        writes(&self.then).max(writes(&self.otherwise)).max(1)
    }
}

/// Returns the keys of a transaction's comparisons and of both its branches, each with its permission.
fn txn_keys(request: &v1::TxnRequest) -> impl Iterator<Item = (&Bytes, Permission<'_>)> {
    use txn_op::Op;
    let compared = request.compare.iter();
    let reads = compared.map(|compare| (&compare.key, Permission::Read(&compare.key)));
    let ops = request.then.iter().chain(&request.otherwise);
    reads.chain(ops.filter_map(|op| {
        Some(match op.op.as_ref()? {
            Op::Get(v1::TxnGet { key }) => (key, Permission::Read(key)),
            Op::Set(v1::TxnSet { key, .. })
            | Op::Delete(v1::TxnDelete { key })
            | Op::Invalidate(v1::TxnInvalidate { key })
            | Op::Touch(v1::TxnTouch { key, .. }) => (key, Permission::Write(key)),
            Op::Add(v1::TxnAdd { key, .. }) | Op::Append(v1::TxnAppend { key, .. }) => {
                (key, Permission::Lease(key))
            }
        })
    }))
}

impl ClientRequest for v1::ScanRequest {
    fn permission(&self) -> Permission<'_> {
        Permission::ReadEach
    }

    fn subject(&self) -> Subject {
        Subject::Prefix(self.prefix.clone())
    }
}

/// Any client that may send requests may discover the members.
impl ClientRequest for v1::WatchMembersRequest {
    fn permission(&self) -> Permission<'_> {
        Permission::ReadEach
    }
}

/// Each call on the stream is authorized separately.
impl ClientRequest for tonic::Streaming<v1::ExchangeRequest> {
    fn permission(&self) -> Permission<'_> {
        Permission::ReadEach
    }
}

impl ClientRequest for v1::WatchRequest {
    fn permission(&self) -> Permission<'_> {
        match &self.target {
            Some(watch_request::Target::Key(key)) => Permission::Read(key),
            _ => Permission::ReadEach,
        }
    }

    fn subject(&self) -> Subject {
        match &self.target {
            Some(watch_request::Target::Key(key)) => Subject::Key(key.clone()),
            Some(watch_request::Target::Prefix(prefix)) => Subject::Prefix(prefix.clone()),
            Some(watch_request::Target::Tag(tag)) => Subject::tag(tag),
            Some(watch_request::Target::All(_)) => Subject::All,
            None => Subject::None,
        }
    }
}

/// Requests that change one key.
macro_rules! writing {
    ($($request:ty),+) => {$(
        impl ClientRequest for $request {
            fn permission(&self) -> Permission<'_> {
                Permission::Write(&self.key)
            }

            fn subject(&self) -> Subject {
                Subject::Key(self.key.clone())
            }
        }
    )+};
}

writing!(
    v1::SetRequest,
    v1::TouchRequest,
    v1::CompleteLeaseRequest,
    v1::AbandonLeaseRequest
);

/// Requests for one key or many. Validation rejects those without a target.
macro_rules! targeted {
    ($($request:ty, $target:ident);+) => {$(
        impl ClientRequest for $request {
            fn permission(&self) -> Permission<'_> {
                match &self.target {
                    Some($target::Target::Key(key)) => Permission::Write(key),
                    Some($target::Target::Prefix(prefix)) => Permission::WriteMany(WriteScope::Prefix(prefix)),
                    Some($target::Target::Tag(_)) => Permission::WriteMany(WriteScope::Tag),
                    Some($target::Target::All(_)) | None => Permission::WriteMany(WriteScope::All),
                }
            }

            fn subject(&self) -> Subject {
                match &self.target {
                    Some($target::Target::Key(key)) => Subject::Key(key.clone()),
                    Some($target::Target::Prefix(prefix)) => Subject::Prefix(prefix.clone()),
                    Some($target::Target::Tag(tag)) => Subject::tag(tag),
                    Some($target::Target::All(_)) => Subject::All,
                    None => Subject::None,
                }
            }
        }
    )+};
}

targeted!(
    v1::DeleteRequest, delete_request;
    v1::InvalidateRequest, invalidate_request;
    v1::RefreshRequest, refresh_request
);

impl ClientRequest for v1::SetPlacementRequest {
    fn permission(&self) -> Permission<'_> {
        Permission::Admin
    }

    /// Names the requested settings, so that the log shows what an operator changed.
    fn subject(&self) -> Subject {
        let settings = [
            self.replicas.map(|count| format!("replicas={count}")),
            self.region_copies
                .map(|count| format!("region_copies={count}")),
            self.paused.map(|paused| format!("paused={paused}")),
            self.dry_run.then(|| "dry_run".to_owned()),
        ];
        Subject::Named(Vec::from_iter(settings.into_iter().flatten()).join(","))
    }
}

impl ClientRequest for v1::RecoverShardRequest {
    fn permission(&self) -> Permission<'_> {
        Permission::Admin
    }

    fn subject(&self) -> Subject {
        let named = self.recovery.as_ref().map(|it| {
            let source = it.source().as_str_name();
            format!("shard={},source={source},founder={}", it.shard, it.founder)
        });
        Subject::Named(named.unwrap_or_default())
    }
}

/// Admin requests, each with the field that names its subject.
macro_rules! administrative {
    ($($request:ty: $($name:ident)?);+) => {$(
        impl ClientRequest for $request {
            fn permission(&self) -> Permission<'_> {
                Permission::Admin
            }

            $(fn subject(&self) -> Subject {
                Subject::Named(self.$name.clone())
            })?
        }
    )+};
}

administrative!(
    v1::StatusRequest: ;
    v1::AddMemberRequest: name;
    v1::PromoteRequest: name;
    v1::RemoveRequest: name;
    v1::ForceRemoveRequest: name;
    v1::TransferLeaderRequest: to;
    v1::DrainRequest: name;
    v1::SaveSnapshotRequest: ;
    v1::DiagnoseRequest: ;
    v1::PlanRecoveryRequest: ;
    v1::UploadShardRequest: founder;
    v1::ListRequest: ;
    v1::SuggestLifetimesRequest: ;
    v1::PauseRequest: name;
    v1::ResumeRequest: name;
    v1::PreviewRequest:
);
