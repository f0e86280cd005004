//! Turns the results of a command's operations into its reply.

pub(crate) mod block;

use bytes::Bytes;
use holdfast_proto::{
    peer::{TxnError, TxnOpResult},
    redis_hash,
    timeline::{FOREVER, Millis},
    v1,
};
use holdfast_raft::{View, txn::parse_integer};

use super::{
    fields::{self, FieldQuery},
    format::block::BlockReply,
    lcs::LcsOptions,
};
use crate::reply::Reply;

pub(super) const NOT_DECIMAL: &str = "ERR value is not a valid float";
pub(super) const NOT_FINITE: &str = "ERR increment would produce NaN or Infinity";
pub(super) const STRING_TOO_LONG: &str =
    "ERR string exceeds maximum allowed size (proto-max-bulk-len)";
pub(super) const HASH_TOO_LARGE: &str =
    "ERR the hash would exceed the key's `max_value_bytes`; raise that limit or split the hash";
const WRONG_TYPE: &str = "WRONGTYPE Operation against a key holding the wrong kind of value";

/// The longest string for which Redis reports the encoding `embstr`.
const EMBEDDED_BYTES_MAX: usize = 44;

/// The shape of a reply. It describes the first result unless noted otherwise.
#[derive(Debug, Clone)]
pub(super) enum Format {
    Value,
    /// The values of all results, with null for a hash.
    Values,
    /// The bytes between two inclusive offsets.
    Range(i64, i64),
    Length,
    Number,
    Decimal,
    OkIfWritten,
    Written,
    /// The number of all results whose key existed.
    Existed,
    Renamed {
        if_absent: bool,
    },
    Type,
    Encoding,
    Ttl(Precision),
    ExpireTime(Precision),
    /// The longest common subsequence of two results.
    Lcs(LcsOptions),
    /// This reply, or null for a missing key.
    IfExists(Box<Reply>),
    /// Like `IfExists`, for a command that needs a string.
    IfString(Box<Reply>),
    /// This error, unless the key holds a hash.
    Refused(&'static str),
    Fixed(Box<Reply>),
    /// A part of a hash.
    Fields(Box<FieldQuery>),
    /// The result of a write to a hash.
    Edited(EditReply),
    /// The reply to EXEC, from all results.
    Block(Box<BlockReply>),
}

#[derive(Debug, Clone, Copy)]
pub(super) enum EditReply {
    Ok,
    Number,
    Decimal,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Precision {
    Seconds,
    Millis,
}

/// The metadata of a value that a command has read.
struct ValueInfo {
    size_bytes: u64,
    expires_at: Millis,
}

/// Returns the reply to GET.
#[inline]
pub(crate) fn string_reply(answer: v1::Answer) -> Reply {
    match answer.value {
        Some(_) if answer.content_type == redis_hash::CONTENT_TYPE => Reply::error(WRONG_TYPE),
        value => Reply::bulk_or_null(value),
    }
}

/// Returns the Redis type of a value with this content type.
pub(crate) fn type_name(content_type: &str) -> &'static str {
    if content_type == redis_hash::CONTENT_TYPE {
        "hash"
    } else {
        "string"
    }
}

impl Format {
    pub(super) fn reply(&self, results: &[TxnOpResult], now: Millis) -> Reply {
        let content_type = results.first().map_or("", content_type_of);
        self.reply_with(results, content_type, now, || {
            let view = View::from(*results.first()?.entry.clone()?);
            Some(ValueInfo {
                size_bytes: view.size_bytes(),
                expires_at: view.timeline().expires_at(),
            })
        })
    }

    pub(super) fn reply_to_answer(&self, answer: v1::Answer) -> Reply {
        // An answer's times are relative, so the current time is 0.
        let info = answer.value.as_ref().map(|value| ValueInfo {
            size_bytes: value.len() as u64,
            expires_at: answer.expires_in_ms.unwrap_or(FOREVER),
        });
        let result = TxnOpResult {
            existed: info.is_some(),
            value: answer.value,
            ..TxnOpResult::default()
        };
        self.reply_with(&[result], &answer.content_type, 0, || info)
    }

    /// `content_type` and `info` describe the value of the first result.
    fn reply_with(
        &self,
        results: &[TxnOpResult],
        content_type: &str,
        now: Millis,
        info: impl FnOnce() -> Option<ValueInfo>,
    ) -> Reply {
        if let Some(message) = results.iter().find_map(|result| self.error(result)) {
            return Reply::error(message);
        }
        let missing = TxnOpResult::default();
        let first = results.first().unwrap_or(&missing);
        let value = |result: &TxnOpResult| Reply::bulk_or_null(result.value.clone());
        let bytes = |index: usize| {
            let value = results.get(index).and_then(|result| result.value.clone());
            value.unwrap_or_default()
        };
        let is_hash = first.existed && content_type == redis_hash::CONTENT_TYPE;
        match self {
            // The write of GETDEL or the like has run. Below the level of hashes, nothing guards it.
            Self::Value if results.len() > 1 => value(first),
            Self::Value | Self::Range(..) | Self::Length | Self::IfString(_) | Self::Refused(_)
                if is_hash =>
            {
                Reply::error(WRONG_TYPE)
            }
            Self::Fields(_) if first.existed && !is_hash => Reply::error(WRONG_TYPE),
            Self::Fields(query) => query.reply(&bytes(0)),
            Self::Value | Self::Decimal | Self::Edited(EditReply::Decimal) => value(first),
            Self::Values => {
                let string = |one: &TxnOpResult| {
                    if holds_hash(one) {
                        Reply::Null
                    } else {
                        value(one)
                    }
                };
                Reply::Array(results.iter().map(string).collect())
            }
            Self::Range(start, end) => Reply::Bulk(range(&bytes(0), *start, *end)),
            Self::Length => Reply::Integer(info().map_or(0, |info| info.size_bytes.cast_signed())),
            Self::Edited(EditReply::Ok) => Reply::OK,
            Self::Number | Self::Edited(EditReply::Number) => Reply::Integer(first.number),
            Self::OkIfWritten if first.written => Reply::OK,
            Self::OkIfWritten => Reply::Null,
            Self::Existed => Reply::count(results.iter().filter(|result| result.existed).count()),
            Self::Renamed { .. } if !first.existed => Reply::error("ERR no such key"),
            Self::Renamed { if_absent: false } => Reply::OK,
            Self::Written | Self::Renamed { .. } => Reply::Integer(first.written.into()),
            Self::Type if first.existed => Reply::Simple(type_name(content_type)),
            Self::Type => Reply::Simple("none"),
            Self::Encoding if is_hash => fields::encoding(&bytes(0)),
            Self::Encoding => first.value.as_deref().map_or(Reply::Null, encoding),
            Self::Ttl(precision) => expiry(info(), now, *precision),
            Self::ExpireTime(precision) => expiry(info(), 0, *precision),
            Self::Lcs(_) if results.iter().any(holds_hash) => {
                Reply::error("ERR The specified keys must contain string values")
            }
            Self::Lcs(options) => options.reply(&bytes(0), &bytes(1)),
            Self::IfExists(_) | Self::IfString(_) if !first.existed => Reply::Null,
            Self::IfExists(reply) | Self::IfString(reply) | Self::Fixed(reply) => {
                Reply::clone(reply)
            }
            Self::Refused(message) => Reply::error(*message),
            Self::Block(block) => Reply::Array(block.replies(results, now).collect()),
        }
    }

    fn error(&self, result: &TxnOpResult) -> Option<&'static str> {
        let is_edit = matches!(self, Self::Edited(_));
        let is_decimal = matches!(self, Self::Decimal | Self::Edited(EditReply::Decimal));
        Some(match result.error() {
            TxnError::Unspecified => return None,
            // In a block, an error belongs to the reply of its command.
            _ if matches!(self, Self::Block(_)) => return None,
            TxnError::WrongType => WRONG_TYPE,
            TxnError::NotInteger if is_edit => "ERR hash value is not an integer",
            TxnError::NotDecimal if is_edit => "ERR hash value is not a float",
            TxnError::ValueTooLarge if is_edit => HASH_TOO_LARGE,
            TxnError::NotInteger => "ERR value is not an integer or out of range",
            TxnError::Overflow if is_decimal => NOT_FINITE,
            TxnError::Overflow => "ERR increment or decrement would overflow",
            TxnError::NotDecimal => NOT_DECIMAL,
            TxnError::ValueTooLarge => STRING_TOO_LONG,
            TxnError::TxnTooLarge => "ERR the values are too large for one transaction",
        })
    }
}

fn content_type_of(result: &TxnOpResult) -> &str {
    let entry = result.entry.as_ref();
    entry.map_or("", |entry| entry.content_type.as_str())
}

fn holds_hash(result: &TxnOpResult) -> bool {
    content_type_of(result) == redis_hash::CONTENT_TYPE
}

/// Returns the time from `since` to the expiry: -2 for a missing key, and -1 if there is no expiry.
fn expiry(info: Option<ValueInfo>, since: Millis, precision: Precision) -> Reply {
    let Some(info) = info else {
        return Reply::Integer(-2);
    };
    let millis = match info.expires_at {
        FOREVER => return Reply::Integer(-1),
        at => i64::try_from(at.saturating_sub(since)).unwrap_or(i64::MAX),
    };
    Reply::Integer(match precision {
        Precision::Seconds => millis.saturating_add(500) / 1000,
        Precision::Millis => millis,
    })
}

/// Negative offsets count from the end. Redis clamps both to the value, so an `end` before its start
/// still selects the first byte.
fn range(value: &Bytes, start: i64, end: i64) -> Bytes {
    let length = value.len() as i64;
    let index = |offset: i64| (if offset < 0 { length + offset } else { offset }).max(0);
    let (first, last) = (index(start), index(end).min(length - 1));
    if first > last || start < 0 && start > end {
        return Bytes::new();
    }
    value.slice(first as usize..=last as usize)
}

/// Returns the encoding that Redis would choose for a SET of the value.
fn encoding(value: &[u8]) -> Reply {
    Reply::text(if parse_integer(value).is_some() {
        "int"
    } else if value.len() <= EMBEDDED_BYTES_MAX {
        "embstr"
    } else {
        "raw"
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_clamps_offsets_as_redis_does() {
        let value = Bytes::from("hello");
        for (start, end, expected) in [
            (0, -1, "hello"),
            (-3, 100, "llo"),
            (3, 2, ""),
            (5, 9, ""),
            (0, -100, "h"),
            (-200, -100, "h"),
            (-100, -200, ""),
            (i64::MIN, i64::MAX, "hello"),
        ] {
            assert_eq!(range(&value, start, end), expected, "{start} {end}");
        }
        assert_eq!(range(&Bytes::new(), 0, -1), "");
    }
}
