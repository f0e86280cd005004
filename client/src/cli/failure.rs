//! Reports a failed command: one line or one JSON object on stderr, and the exit code.

use std::{io, io::Write as _, path::Path, process::ExitCode};

use holdfast_proto::reason;
use serde::Serialize;
use tonic::Code;

use super::{
    json,
    output::{OutputFormat, safe, time},
};
use crate::{
    Error,
    error::{Applied, word},
};

/// Exit codes that other modules also use.
pub(super) const UNAVAILABLE: u8 = 4;
pub(super) const DEADLINE: u8 = 5;

/// The `reason` values of failures that do not come from a node.
pub(super) const USAGE: &str = "USAGE";
pub(super) const LOCAL: &str = "LOCAL";
pub(super) const SOURCE: &str = "SOURCE";

#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    /// The command line is invalid. `field` names the argument, as in the `.proto` if it appears
    /// there.
    #[error("{message}")]
    Usage {
        field: Option<String>,
        message: String,
    },
    #[error(transparent)]
    Call(#[from] Error),
    /// The CLI refused a change, based on the cluster's status or its backups.
    #[error("{0}")]
    Refused(String),
    /// An operation of several requests did not finish in time.
    #[error("{0}")]
    Unfinished(String),
    /// An import source failed or returned invalid data.
    #[error("{from}: {why}")]
    Source {
        from: String,
        why: String,
        code: Code,
    },
    /// A file or stdin cannot be read.
    #[error("{name}: {why}")]
    Input { name: String, why: io::Error },
    /// stdout cannot be written.
    #[error(transparent)]
    Output(#[from] io::Error),
}

/// An error in `-o json` output, which is a stable interface. Unset fields are null.
#[derive(Debug, Default, Serialize)]
struct ErrorJson<'a> {
    code: &'a str,
    reason: &'a str,
    message: String,
    field: Option<&'a str>,
    applied: Option<&'a str>,
    leader: Option<&'a str>,
    upstream: Option<&'a str>,
    class: Option<&'a str>,
    status: Option<u16>,
    version: Option<u64>,
    retry_after_ms: Option<u64>,
    /// Set only if a watch cannot resume.
    #[serde(skip_serializing_if = "Option::is_none")]
    oldest: Option<String>,
}

impl Failure {
    pub(super) fn usage(field: &str, message: impl Into<String>) -> Self {
        Self::Usage {
            field: Some(field.to_owned()),
            message: message.into(),
        }
    }

    pub(super) fn input(name: impl Into<String>, why: io::Error) -> Self {
        let name = name.into();
        Self::Input { name, why }
    }

    pub(super) fn file(path: &Path, why: io::Error) -> Self {
        Self::input(path.display().to_string(), why)
    }

    pub(super) fn report(&self, format: OutputFormat) -> ExitCode {
        if matches!(self, Self::Output(error) if error.kind() == io::ErrorKind::BrokenPipe) {
            // The reader closed the pipe, as `head` does.
            return ExitCode::SUCCESS;
        }
        print_stderr(&match format {
            OutputFormat::Json | OutputFormat::Jsonl => json_text(&self.json()),
            OutputFormat::Table | OutputFormat::Raw => self.line(),
        });
        ExitCode::from(self.exit_code())
    }

    pub(super) fn exit_code(&self) -> u8 {
        match self {
            Self::Usage { .. } => 2,
            Self::Input { .. } | Self::Output(_) => 1,
            Self::Refused(_) => 6,
            Self::Unfinished(_) => DEADLINE,
            Self::Source { code, .. } => match code {
                Code::InvalidArgument => 2,
                Code::Unavailable => UNAVAILABLE,
                Code::DeadlineExceeded => DEADLINE,
                Code::Unauthenticated => 7,
                _ => 1,
            },
            Self::Call(error) => match error {
                Error::InvalidArgument { .. } | Error::CrossSlot { .. } => 2,
                Error::Overloaded { .. }
                | Error::DiskFull { .. }
                | Error::Unavailable { .. }
                | Error::UpstreamFailed { .. }
                | Error::Connect { .. } => UNAVAILABLE,
                Error::Deadline { .. } => DEADLINE,
                Error::Conflict { .. }
                | Error::NotInteger { .. }
                | Error::Overflow { .. }
                | Error::LeaseLost { .. }
                | Error::Membership { .. }
                | Error::TokenEpoch { .. }
                | Error::OutOfRange { .. } => 6,
                Error::Unauthenticated { .. } | Error::PermissionDenied { .. } => 7,
                Error::NotBuilt { .. }
                | Error::TooLarge { .. }
                | Error::NoMember { .. }
                | Error::Value { .. }
                | Error::Internal { .. } => 1,
            },
        }
    }

    fn json(&self) -> ErrorJson<'_> {
        let (code, reason) = match self {
            Self::Usage { .. } => ("INVALID_ARGUMENT", USAGE),
            Self::Refused(_) => (word(Code::FailedPrecondition), reason::MEMBERSHIP),
            Self::Unfinished(_) => (word(Code::DeadlineExceeded), reason::DEADLINE),
            Self::Source { code, .. } => (word(*code), SOURCE),
            Self::Input { .. } | Self::Output(_) => ("UNKNOWN", LOCAL),
            Self::Call(error) => (word(error.code()), error.reason()),
        };
        let base = ErrorJson {
            code,
            reason,
            message: self.to_string(),
            ..ErrorJson::default()
        };
        match self {
            Self::Usage { field, .. } => ErrorJson {
                field: field.as_deref(),
                ..base
            },
            Self::Call(error) => {
                let (upstream, class, status) = upstream(error);
                ErrorJson {
                    field: error.field(),
                    applied: error.applied_if_mutation().map(Applied::as_str),
                    leader: error.leader(),
                    upstream,
                    class,
                    status,
                    version: error.version(),
                    retry_after_ms: error.retry_after().map(json::millis),
                    oldest: error.oldest().map(json::token),
                    ..base
                }
            }
            _ => base,
        }
    }

    /// `error: no leader (UNAVAILABLE NO_LEADER, applied: no)`
    fn line(&self) -> String {
        let Self::Call(error) = self else {
            return format!("error: {}", safe(&self.to_string()));
        };
        let (code, reason) = (word(error.code()), error.reason());
        let mut details = vec![if code == reason {
            code.to_owned()
        } else {
            format!("{code} {reason}")
        }];
        let mut note = |name: &str, value: Option<&str>| {
            details.extend(value.map(|value| format!("{name}: {value}")))
        };
        note("field", error.field());
        note("applied", error.applied_if_mutation().map(Applied::as_str));
        note("leader", error.leader());
        let (upstream, class, status) = upstream(error);
        note("upstream", upstream);
        note("class", class);
        note("status", status.map(|status| status.to_string()).as_deref());
        let retry_after = error.retry_after().map(time);
        note("retry after", retry_after.as_deref());
        note("oldest", error.oldest().map(json::token).as_deref());
        safe(&format!("error: {error} ({})", details.join(", ")))
    }
}

/// Prints a line on stderr, and ignores write errors.
pub(super) fn print_stderr(text: &str) {
    let _ = writeln!(io::stderr(), "{text}");
}

fn upstream(error: &Error) -> (Option<&str>, Option<&str>, Option<u16>) {
    match error {
        Error::UpstreamFailed {
            upstream,
            class,
            status,
            ..
        } => (upstream.as_deref(), class.as_deref(), *status),
        _ => (None, None, None),
    }
}

fn json_text(error: &ErrorJson<'_>) -> String {
    serde_json::to_string(error).expect("strings and numbers are always JSON")
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use tonic::Status;
    use tonic_types::{ErrorDetails, StatusExt as _};

    use super::*;

    fn failure(code: Code, why: &str, metadata: &[(&str, &str)], mutation: bool) -> Failure {
        let metadata: HashMap<String, String> = metadata
            .iter()
            .map(|&(k, v)| (k.into(), v.into()))
            .collect();
        let details = ErrorDetails::with_error_info(why, reason::DOMAIN, metadata);
        Error::from_status(
            &Status::with_error_details(code, "words", details),
            mutation,
        )
        .into()
    }

    #[test]
    fn error_json_has_stable_fields() {
        let failure = failure(
            Code::Unavailable,
            reason::NO_LEADER,
            &[("applied", "no"), ("leader", "a:1")],
            true,
        );
        assert_eq!(
            json_text(&failure.json()),
            r#"{"code":"UNAVAILABLE","reason":"NO_LEADER","message":"words","field":null,"applied":"no","leader":"a:1","upstream":null,"class":null,"status":null,"version":null,"retry_after_ms":null}"#
        );
    }

    #[test]
    fn error_line_includes_all_details() {
        let metadata = [
            ("upstream", "profiles"),
            ("class", "STATUS"),
            ("status", "503"),
        ];
        let line = failure(Code::Unavailable, reason::UPSTREAM_FAILED, &metadata, false).line();
        assert_eq!(
            line,
            "error: words (UNAVAILABLE UPSTREAM_FAILED, upstream: profiles, class: STATUS, status: 503)"
        );
        let line = failure(
            Code::InvalidArgument,
            reason::INVALID_FIELD,
            &[("field", "ttl"), ("applied", "no")],
            true,
        )
        .line();
        assert_eq!(
            line,
            "error: words (INVALID_ARGUMENT INVALID_FIELD, field: ttl, applied: no)"
        );
    }

    #[test]
    fn each_cause_has_the_documented_exit_code() {
        for (code, why, exit) in [
            (Code::InvalidArgument, reason::INVALID_FIELD, 2),
            (Code::Unavailable, reason::NO_LEADER, 4),
            (Code::Unavailable, reason::UPSTREAM_FAILED, 4),
            (Code::ResourceExhausted, reason::OVERLOADED, 4),
            (Code::ResourceExhausted, reason::TOO_LARGE, 1),
            (Code::DeadlineExceeded, reason::DEADLINE, 5),
            (Code::FailedPrecondition, reason::VERSION_CONFLICT, 6),
            (Code::InvalidArgument, reason::CROSS_SLOT, 2),
            (Code::FailedPrecondition, reason::NOT_INTEGER, 6),
            (Code::FailedPrecondition, reason::OVERFLOW, 6),
            (Code::Unauthenticated, "", 7),
            (Code::PermissionDenied, "", 7),
            (Code::Internal, reason::INTERNAL, 1),
        ] {
            assert_eq!(failure(code, why, &[], false).exit_code(), exit, "{why}");
        }
        assert_eq!(
            Failure::from(Error::connect("a:1", "refused", false)).exit_code(),
            4
        );
        assert_eq!(Failure::usage("k", "").exit_code(), 2);
    }
}
