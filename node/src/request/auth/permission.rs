//! What each request of the API touches. Whoever takes a request in cannot get at it without asking
//! (`doors::grpc::taken`): a request whose kind is not here does not compile.

use bytes::Bytes;
use holdfast_proto::{
    limits::{KEY_BYTES_MAX, TAG_BYTES_MAX},
    v1::{self, delete_request, invalidate_request, refresh_request, watch_request},
};

use crate::policy::glob::Glob;

/// What a request wants, as far as permission goes.
#[derive(Debug)]
pub(crate) enum Permission<'a> {
    Read(&'a [u8]),
    /// Many keys, each of which is judged by itself: others are left out, or refused one by one.
    ReadEach,
    Write(&'a [u8]),
    /// To have what is stored, and perhaps to make what comes next.
    Lease(&'a [u8]),
    WriteMany(Wide<'a>),
    Admin,
}

/// Many keys at once.
#[derive(Debug)]
pub(crate) enum Wide<'a> {
    All,
    Prefix(&'a [u8]),
    /// Any key may have it.
    Tag,
}

/// A request of the API.
pub(crate) trait ClientRequest {
    fn permission(&self) -> Permission<'_>;

    /// What it is about, for logs: a key, or the name of something that is no key.
    fn subject(&self) -> Subject {
        Subject::None
    }
}

/// What a request is about. Cheap to make for what is asked often.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Subject {
    None,
    Key(Bytes),
    /// So many.
    Keys(usize),
    /// All that begin so.
    Prefix(Bytes),
    Tag(String),
    All,
    /// An upstream, a member.
    Named(String),
}

impl Subject {
    /// Truncates the tag, which has not been validated yet and may be megabytes long.
    fn tag(tag: &str) -> Self {
        Self::Tag(tag.chars().take(TAG_BYTES_MAX).collect())
    }
}

impl Wide<'_> {
    pub(super) fn all(&self) -> Glob {
        match self {
            Self::All | Self::Tag => Glob::default(),
            // A longer one is for the rules to refuse, and not worth a pattern of its length.
            Self::Prefix(prefix) => {
                Glob::beginning_with(&prefix[..prefix.len().min(KEY_BYTES_MAX)])
            }
        }
    }
}

impl ClientRequest for v1::GetRequest {
    fn permission(&self) -> Permission<'_> {
        match self.lease {
            true => Permission::Lease(&self.key),
            false => Permission::Read(&self.key),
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

/// Who may ask for anything may know whom to ask.
impl ClientRequest for v1::WatchMembersRequest {
    fn permission(&self) -> Permission<'_> {
        Permission::ReadEach
    }
}

/// Each of its calls is judged by itself.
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

/// Requests for one key or for many; one that names nothing is for the rules to refuse.
macro_rules! targeted {
    ($($request:ty, $target:ident);+) => {$(
        impl ClientRequest for $request {
            fn permission(&self) -> Permission<'_> {
                match &self.target {
                    Some($target::Target::Key(key)) => Permission::Write(key),
                    Some($target::Target::Prefix(prefix)) => Permission::WriteMany(Wide::Prefix(prefix)),
                    Some($target::Target::Tag(_)) => Permission::WriteMany(Wide::Tag),
                    Some($target::Target::All(_)) | None => Permission::WriteMany(Wide::All),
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

/// Requests about the cluster and its upstreams, with what they name.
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
