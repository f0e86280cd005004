//! Encodes replies in RESP2 and RESP3.

use bytes::{BufMut as _, Bytes, BytesMut};
use holdfast_error::{Code, Error};
use holdfast_proto::reason;

/// The protocol version of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Two = 2,
    Three = 3,
}

/// RESP2 has no types for the variants from `Map` on, and gets what Redis sends in their place.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Reply {
    Simple(&'static str),
    /// A simple string that is built at run time.
    Status(String),
    Error(String),
    Integer(i64),
    Bulk(Bytes),
    Null,
    NullArray,
    Array(Vec<Reply>),
    Map(Vec<(&'static str, Reply)>),
    /// A map with keys of any type.
    Pairs(Vec<(Reply, Reply)>),
    /// An array of two-element arrays, which RESP2 flattens.
    Tuples(Vec<(Reply, Reply)>),
    Set(Vec<Reply>),
    /// A formatted floating-point number.
    Double(String),
    Boolean(bool),
    /// Plain text, without the format prefix.
    Verbatim(Bytes),
}

impl Reply {
    pub(crate) const OK: Self = Self::Simple("OK");

    pub(crate) fn error(text: impl Into<String>) -> Self {
        Self::Error(text.into())
    }

    pub(crate) fn text(text: impl Into<String>) -> Self {
        Self::Bulk(text.into().into())
    }

    pub(crate) fn count(count: usize) -> Self {
        Self::Integer(i64::try_from(count).unwrap_or(i64::MAX))
    }

    pub(crate) fn is_error(&self) -> bool {
        matches!(self, Self::Error(_))
    }

    pub(crate) fn bulk_or_null(value: Option<Bytes>) -> Self {
        value.map_or(Self::Null, Self::Bulk)
    }

    /// Returns the reply to `command HELP`.
    pub(crate) fn help(command: &str, subcommands: &[&'static str]) -> Self {
        let title = format!("{command} <subcommand> [<arg> ...]. Subcommands are:");
        let lines = subcommands.iter().copied().map(Self::Simple);
        Self::Array([Self::Status(title)].into_iter().chain(lines).collect())
    }

    /// Returns the approximate encoded size.
    pub(crate) fn size(&self) -> usize {
        const FRAMING_BYTES: usize = 16;
        let content = match self {
            Self::Simple(text) => text.len(),
            Self::Status(text) | Self::Error(text) | Self::Double(text) => text.len(),
            Self::Bulk(bytes) | Self::Verbatim(bytes) => bytes.len(),
            Self::Array(replies) | Self::Set(replies) => replies.iter().map(Self::size).sum(),
            Self::Map(pairs) => pairs.iter().map(|(k, v)| k.len() + v.size()).sum(),
            Self::Pairs(pairs) | Self::Tuples(pairs) => {
                pairs.iter().map(|(k, v)| k.size() + v.size()).sum()
            }
            Self::Integer(_) | Self::Null | Self::NullArray | Self::Boolean(_) => 0,
        };
        FRAMING_BYTES + content
    }

    pub(crate) fn write(&self, protocol: Protocol, out: &mut BytesMut) {
        // Growing by doubling would take up to twice the reserved buffer space.
        out.reserve(self.size());
        self.encode(protocol == Protocol::Three, out);
    }

    fn encode(&self, is_resp3: bool, out: &mut BytesMut) {
        match self {
            Self::Simple(text) => line(out, b'+', text),
            // These may quote client input.
            Self::Status(text) => line(out, b'+', &text.replace(['\r', '\n'], " ")),
            Self::Error(text) => line(out, b'-', &text.replace(['\r', '\n'], " ")),
            Self::Integer(number) => line(out, b':', &number.to_string()),
            Self::Verbatim(text) if is_resp3 => {
                blob(out, b'=', &[&b"txt:"[..], &text[..]].concat())
            }
            Self::Bulk(bytes) | Self::Verbatim(bytes) => blob(out, b'$', bytes),
            Self::Null | Self::NullArray if is_resp3 => line(out, b'_', ""),
            Self::Null => line(out, b'$', "-1"),
            Self::NullArray => line(out, b'*', "-1"),
            Self::Double(text) if is_resp3 => line(out, b',', text),
            Self::Double(text) => blob(out, b'$', text.as_bytes()),
            Self::Boolean(value) if is_resp3 => line(out, b'#', if *value { "t" } else { "f" }),
            Self::Boolean(value) => line(out, b':', if *value { "1" } else { "0" }),
            Self::Array(replies) | Self::Set(replies) => {
                let is_set = is_resp3 && matches!(self, Self::Set(_));
                let kind = if is_set { b'~' } else { b'*' };
                length(out, kind, replies.len());
                replies.iter().for_each(|reply| reply.encode(is_resp3, out));
            }
            Self::Map(pairs) => {
                map_header(out, is_resp3, pairs.len());
                for (name, value) in pairs {
                    blob(out, b'$', name.as_bytes());
                    value.encode(is_resp3, out);
                }
            }
            Self::Tuples(pairs) if is_resp3 => {
                length(out, b'*', pairs.len());
                for (first, second) in pairs {
                    length(out, b'*', 2);
                    first.encode(is_resp3, out);
                    second.encode(is_resp3, out);
                }
            }
            Self::Pairs(pairs) | Self::Tuples(pairs) => {
                map_header(out, is_resp3, pairs.len());
                for (key, value) in pairs {
                    key.encode(is_resp3, out);
                    value.encode(is_resp3, out);
                }
            }
        }
    }
}

/// Writes an array of values and nulls without building a [`Reply`] for it.
pub(crate) fn write_values<'a>(
    values: impl ExactSizeIterator<Item = Option<&'a Bytes>>,
    protocol: Protocol,
    out: &mut BytesMut,
) {
    length(out, b'*', values.len());
    for value in values {
        match value {
            Some(value) => blob(out, b'$', value),
            None => Reply::Null.encode(protocol == Protocol::Three, out),
        }
    }
}

fn map_header(out: &mut BytesMut, is_resp3: bool, pairs: usize) {
    if is_resp3 {
        length(out, b'%', pairs);
    } else {
        length(out, b'*', 2 * pairs);
    }
}

#[inline]
pub(crate) fn blob(out: &mut BytesMut, kind: u8, bytes: &[u8]) {
    length(out, kind, bytes.len());
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

/// Writes a length header. It precedes every value, so it avoids the cost of `fmt`.
#[inline]
pub(crate) fn length(out: &mut BytesMut, kind: u8, mut length: usize) {
    let mut text = *b"$18446744073709551615\r\n";
    let mut start = text.len() - 3;
    loop {
        text[start] = b'0' + (length % 10) as u8;
        (start, length) = (start - 1, length / 10);
        if length == 0 {
            break;
        }
    }
    text[start] = kind;
    out.extend_from_slice(&text[start..]);
}

fn line(out: &mut BytesMut, kind: u8, text: &str) {
    out.put_u8(kind);
    out.put_slice(text.as_bytes());
    out.put_slice(b"\r\n");
}

/// Why a command failed.
#[derive(Debug)]
pub(crate) enum CommandError {
    Arguments,
    /// A complete Redis error message.
    Message(&'static str),
    /// The same, built at run time.
    Text(String),
    Api(Error),
}

impl From<Error> for CommandError {
    fn from(error: Error) -> Self {
        Self::Api(error)
    }
}

impl CommandError {
    pub(crate) const SYNTAX: Self = Self::Message("ERR syntax error");
    pub(crate) const NO_INTEGER: Self =
        Self::Message("ERR value is not an integer or out of range");

    pub(crate) fn into_reply(self, name: &[u8]) -> Reply {
        match self {
            Self::Arguments => {
                let name = String::from_utf8_lossy(name).to_lowercase();
                Reply::error(format!(
                    "ERR wrong number of arguments for '{name}' command"
                ))
            }
            Self::Message(text) => Reply::error(text),
            Self::Text(text) => Reply::Error(text),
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
            reason::CROSS_SLOT => "CROSSSLOT",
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

    #[test]
    fn lengths_are_decimal() {
        for number in [0, 9, 10, 256, 1_000_000, usize::MAX] {
            let mut out = BytesMut::new();
            length(&mut out, b'*', number);
            assert_eq!(out, format!("*{number}\r\n").as_str());
        }
    }

    #[test]
    fn resp3_types_have_resp2_forms() {
        let (one, half) = (Reply::Integer(1), Reply::Double("0.5".into()));
        for (reply, two, three) in [
            (Reply::NullArray, "*-1\r\n", "_\r\n"),
            (Reply::Boolean(true), ":1\r\n", "#t\r\n"),
            (half, "$3\r\n0.5\r\n", ",0.5\r\n"),
            (
                Reply::Verbatim("a".into()),
                "$1\r\na\r\n",
                "=5\r\ntxt:a\r\n",
            ),
            (Reply::Set(Vec::new()), "*0\r\n", "~0\r\n"),
            (
                Reply::Pairs(vec![(one.clone(), one)]),
                "*2\r\n:1\r\n:1\r\n",
                "%1\r\n:1\r\n:1\r\n",
            ),
        ] {
            for (protocol, expected) in [(Protocol::Two, two), (Protocol::Three, three)] {
                let mut out = BytesMut::new();
                reply.write(protocol, &mut out);
                assert_eq!(out, expected);
            }
        }
    }
}
