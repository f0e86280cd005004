//! Converts errors to and from gRPC statuses, for clients and between nodes: `google.rpc.Status`
//! with `ErrorInfo`, and `RetryInfo` if a retry can help. The reason, `applied` and the leader are
//! also plain trailers, for clients that cannot decode those details.

use std::collections::HashMap;

use holdfast_proto::reason;
use tonic::{
    Status,
    metadata::{MetadataMap, MetadataValue},
};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::{Code, Details, Error, METADATA};

pub const REASON_TRAILER: &str = "holdfast-reason";
const APPLIED_TRAILER: &str = "holdfast-applied";
/// The delay that gRPC's built-in retry policies honour (proposal A6).
const PUSHBACK: &str = "grpc-retry-pushback-ms";
/// The reasons that every node would give, although retry policies list their codes. Others get no
/// negative pushback, because it counts against a channel's retry throttle.
const FINAL_REASONS: [&str; 2] = [reason::UPSTREAM_FAILED, reason::TOO_LARGE];

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let code = tonic::Code::from(error.code());
        let Details {
            reason,
            message,
            metadata,
            retry_after,
        } = error.into_details();
        let mut trailers = MetadataMap::new();
        let plain = |name: &str| metadata.get(name).map(String::as_str);
        for (trailer, value) in [
            (REASON_TRAILER, Some(&*reason)),
            (APPLIED_TRAILER, plain(reason::APPLIED)),
            (reason::LEADER_HEADER, plain(reason::LEADER)),
        ] {
            if let Some(value) = value.and_then(|value| MetadataValue::try_from(value).ok()) {
                trailers.insert(trailer, value);
            }
        }
        if FINAL_REASONS.contains(&&*reason) {
            trailers.insert(PUSHBACK, MetadataValue::from_static("-1"));
        }
        let metadata: HashMap<String, String> = metadata
            .into_iter()
            .map(|(name, value)| (name.to_owned(), value))
            .collect();
        let mut details = ErrorDetails::with_error_info(reason, reason::DOMAIN, metadata);
        if retry_after.is_some() {
            details.set_retry_info(retry_after);
        }
        if let Some(wait) = retry_after.filter(|_| code == tonic::Code::ResourceExhausted) {
            let wait = MetadataValue::from(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX));
            trailers.insert(PUSHBACK, wait);
        }
        Self::with_error_details_and_metadata(code, message, details, trailers)
    }
}

impl From<Code> for tonic::Code {
    /// Both are numbered as `google.rpc.Code` is.
    fn from(code: Code) -> Self {
        Self::from_i32(code as i32)
    }
}

impl From<tonic::Code> for Code {
    fn from(code: tonic::Code) -> Self {
        match code {
            tonic::Code::Ok => Self::Ok,
            tonic::Code::Cancelled => Self::Cancelled,
            tonic::Code::Unknown => Self::Unknown,
            tonic::Code::InvalidArgument => Self::InvalidArgument,
            tonic::Code::DeadlineExceeded => Self::DeadlineExceeded,
            tonic::Code::NotFound => Self::NotFound,
            tonic::Code::AlreadyExists => Self::AlreadyExists,
            tonic::Code::PermissionDenied => Self::PermissionDenied,
            tonic::Code::ResourceExhausted => Self::ResourceExhausted,
            tonic::Code::FailedPrecondition => Self::FailedPrecondition,
            tonic::Code::Aborted => Self::Aborted,
            tonic::Code::OutOfRange => Self::OutOfRange,
            tonic::Code::Unimplemented => Self::Unimplemented,
            tonic::Code::Internal => Self::Internal,
            tonic::Code::Unavailable => Self::Unavailable,
            tonic::Code::DataLoss => Self::DataLoss,
            tonic::Code::Unauthenticated => Self::Unauthenticated,
        }
    }
}

/// Decodes another node's error. Returns `None` for a status that Holdfast did not produce, such as
/// a transport error.
pub fn error_of(status: &Status) -> Option<Error> {
    let details = status.get_error_details();
    let info = details
        .error_info()
        .filter(|info| info.domain == reason::DOMAIN)?;
    let metadata = METADATA
        .into_iter()
        .filter_map(|name| Some((name, info.metadata.get(name)?.clone())))
        .collect();
    Some(Error::from(Details {
        reason: info.reason.clone().into(),
        message: status.message().to_owned(),
        metadata,
        retry_after: details.retry_info().and_then(|retry| retry.retry_delay),
    }))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn codes_round_trip_through_tonic() {
        for number in 0..=16 {
            let code = tonic::Code::from_i32(number);
            assert_eq!(Code::from(code) as i32, number);
            assert_eq!(tonic::Code::from(Code::from(code)), code);
        }
    }

    #[test]
    fn error_details_round_trip_through_status() {
        let error = Error::new(reason::NO_QUORUM, "no quorum")
            .with_leader(Some("10.0.0.1:7400".into()))
            .maybe_applied();
        let status = Status::from(error);
        assert_eq!(
            status.metadata().get(reason::LEADER_HEADER).unwrap(),
            "10.0.0.1:7400"
        );
        assert_eq!(status.metadata().get(REASON_TRAILER).unwrap(), "NO_QUORUM");
        assert_eq!(status.metadata().get(APPLIED_TRAILER).unwrap(), "unknown");
        let details = status.get_error_details();
        let info = details.error_info().unwrap();
        assert_eq!(
            (info.reason.as_str(), info.domain.as_str()),
            ("NO_QUORUM", "holdfast")
        );
        assert_eq!(info.metadata["leader"], "10.0.0.1:7400");
        assert_eq!(info.metadata["applied"], "unknown");
        assert_eq!(
            details.retry_info().unwrap().retry_delay,
            Some(Duration::from_millis(500))
        );

        let hopped = error_of(&status).unwrap();
        assert_eq!(
            (hopped.reason(), hopped.code()),
            ("NO_QUORUM", Code::Unavailable)
        );
        assert_eq!(hopped.metadata("applied"), Some("unknown"));
        assert!(error_of(&Status::unavailable("connection refused")).is_none());
        assert!(status.metadata().get(PUSHBACK).is_none());
        let full = Status::from(Error::new(reason::OVERLOADED, "full"));
        assert!(full.metadata().get(APPLIED_TRAILER).is_none());
        assert_eq!(full.metadata().get(PUSHBACK).unwrap(), "100");
    }

    #[test]
    fn pushback_forbids_retries_that_no_node_can_serve() {
        for why in [reason::UPSTREAM_FAILED, reason::TOO_LARGE] {
            let status = Status::from(Error::new(why, ""));
            assert_eq!(status.metadata().get(PUSHBACK).unwrap(), "-1");
        }
        for why in [reason::BEHIND, reason::NOT_READY, reason::VERSION_CONFLICT] {
            let status = Status::from(Error::new(why, ""));
            assert!(status.metadata().get(PUSHBACK).is_none(), "{why}");
        }
        // The client libraries read the delay from the details.
        let failed = Status::from(Error::new(reason::UPSTREAM_FAILED, ""));
        assert!(failed.get_error_details().retry_info().is_some());
    }
}
