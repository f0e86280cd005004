//! Encodes replies in RESP2 and RESP3.

use bytes::{BufMut as _, Bytes, BytesMut};
use holdfast_proto::reason;

use crate::error::{Code, Error};

/// The protocol version of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Two,
    Three,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Reply {
    Simple(&'static str),
    Error(String),
    Integer(i64),
    Bulk(Bytes),
    Null,
    Array(Vec<Reply>),
    Map(Vec<(&'static str, Reply)>),
}

impl Reply {
    pub(super) const OK: Self = Self::Simple("OK");

    pub(super) fn error(text: impl Into<String>) -> Self {
        Self::Error(text.into())
    }

    pub(super) fn text(text: impl Into<String>) -> Self {
        Self::Bulk(text.into().into())
    }

    pub(super) fn count(count: usize) -> Self {
        Self::Integer(i64::try_from(count).unwrap_or(i64::MAX))
    }

    pub(super) fn is_error(&self) -> bool {
        matches!(self, Self::Error(_))
    }

    /// Returns a bound on the encoded size of a bulk string or a null.
    fn bulk_bytes(&self) -> usize {
        const FRAMING_BYTES: usize = 16;
        match self {
            Self::Bulk(bytes) => bytes.len() + FRAMING_BYTES,
            _ => FRAMING_BYTES,
        }
    }

    pub(super) fn write(&self, protocol: Protocol, out: &mut BytesMut) {
        match self {
            Self::Simple(text) => line(out, b'+', text),
            // An error may quote client input.
            Self::Error(text) => line(out, b'-', &text.replace(['\r', '\n'], " ")),
            Self::Integer(number) => line(out, b':', &number.to_string()),
            Self::Bulk(bytes) => {
                out.reserve(self.bulk_bytes());
                line(out, b'$', &bytes.len().to_string());
                out.put_slice(bytes);
                out.put_slice(b"\r\n");
            }
            Self::Null => out.put_slice(match protocol {
                Protocol::Two => b"$-1\r\n",
                Protocol::Three => b"_\r\n",
            }),
            Self::Array(replies) => {
                line(out, b'*', &replies.len().to_string());
                // Growing by doubling would take up to twice the reserved buffer space.
                out.reserve(replies.iter().map(Self::bulk_bytes).sum());
                replies.iter().for_each(|reply| reply.write(protocol, out));
            }
            Self::Map(pairs) => {
                match protocol {
                    Protocol::Two => line(out, b'*', &(2 * pairs.len()).to_string()),
                    Protocol::Three => line(out, b'%', &pairs.len().to_string()),
                }
                for (name, value) in pairs {
                    Self::text(*name).write(protocol, out);
                    value.write(protocol, out);
                }
            }
        }
    }
}

fn line(out: &mut BytesMut, kind: u8, text: &str) {
    out.put_u8(kind);
    out.put_slice(text.as_bytes());
    out.put_slice(b"\r\n");
}

/// Why a command failed.
pub(super) enum CommandError {
    Arguments,
    /// A complete Redis error message.
    Message(&'static str),
    Api(Error),
}

impl From<Error> for CommandError {
    fn from(error: Error) -> Self {
        Self::Api(error)
    }
}

impl CommandError {
    pub(super) const SYNTAX: Self = Self::Message("ERR syntax error");
    pub(super) const NO_INTEGER: Self =
        Self::Message("ERR value is not an integer or out of range");

    pub(super) fn into_reply(self, name: &[u8]) -> Reply {
        match self {
            Self::Arguments => {
                let name = String::from_utf8_lossy(name).to_lowercase();
                Reply::error(format!(
                    "ERR wrong number of arguments for '{name}' command"
                ))
            }
            Self::Message(text) => Reply::error(text),
            Self::Api(error) => error.into(),
        }
    }
}

/// Prefixes the message with the Redis error code that clients know how to handle.
impl From<Error> for Reply {
    fn from(error: Error) -> Self {
        let word = match error.reason() {
            // The write may have been applied, and clients retry the other codes automatically.
            _ if error.metadata(reason::APPLIED) == Some(reason::APPLIED_UNKNOWN) => "ERR",
            reason::NO_LEADER | reason::NO_QUORUM => "CLUSTERDOWN",
            reason::NOT_READY => "LOADING",
            reason::DISK_FULL => "OOM",
            reason::OVERLOADED | reason::BEHIND | reason::RATE_LIMITED => "TRYAGAIN",
            _ => match error.code() {
                Code::Unauthenticated => "NOAUTH",
                Code::PermissionDenied => "NOPERM",
                _ => "ERR",
            },
        };
        Self::Error(format!("{word} {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_version_has_its_own_shapes() {
        let reply = Reply::Array(vec![
            Reply::OK,
            Reply::Integer(-7),
            Reply::Bulk("a\r\n".into()),
            Reply::Null,
            Reply::Map(vec![("k", Reply::error("ERR a\r\nb"))]),
        ]);
        for (protocol, expected) in [
            (
                Protocol::Two,
                "*5\r\n+OK\r\n:-7\r\n$3\r\na\r\n\r\n$-1\r\n*2\r\n$1\r\nk\r\n-ERR a  b\r\n",
            ),
            (
                Protocol::Three,
                "*5\r\n+OK\r\n:-7\r\n$3\r\na\r\n\r\n_\r\n%1\r\n$1\r\nk\r\n-ERR a  b\r\n",
            ),
        ] {
            let mut out = BytesMut::new();
            reply.write(protocol, &mut out);
            assert_eq!(out, expected);
        }
    }
}
