//! The permission that each API request needs. `api::grpc::authorized` requires a [`ClientRequest`], so
//! a handler for a request that is missing here does not compile.

use bytes::Bytes;
use holdfast_proto::{
    limits::{KEY_BYTES_MAX, TAG_BYTES_MAX},
    v1::{self, delete_request, invalidate_request, refresh_request, watch_request},
};

use crate::policy::glob::Glob;

/// The permission that a request needs.
#[derive(Debug)]
pub(crate) enum Permission<'a> {
    Read(&'a [u8]),
    /// Reads many keys, each checked separately. Forbidden keys are omitted or refused individually.
    ReadEach,
    Write(&'a [u8]),
    /// Reads a key and may write its next value.
    Lease(&'a [u8]),
    WriteMany(WriteScope<'a>),
    Admin,
}

/// The keys that a bulk write can affect.
#[derive(Debug)]
pub(crate) enum WriteScope<'a> {
    All,
    Prefix(&'a [u8]),
    /// Any key may carry the tag.
    Tag,
}

/// A request of the API.
pub(crate) trait ClientRequest {
    fn permission(&self) -> Permission<'_>;

    /// Returns what the request targets, for logs.
    fn subject(&self) -> Subject {
        Subject::None
    }
}

/// The target of a request. Cheap to build for frequent requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Subject {
    None,
    Key(Bytes),
    /// The number of keys.
    Keys(usize),
    Prefix(Bytes),
    Tag(String),
    All,
    /// The name of an upstream or member.
    Named(String),
}

impl Subject {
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
    v1::TransferLeaderRequest: to;
    v1::DrainRequest: name;
    v1::SaveSnapshotRequest: ;
    v1::DiagnoseRequest: ;
    v1::ListRequest: ;
    v1::PauseRequest: name;
    v1::ResumeRequest: name;
    v1::PreviewRequest:
);
