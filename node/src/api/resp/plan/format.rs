//! Turns the results of a command's operations into its reply.

use bytes::Bytes;
use holdfast_proto::{
    peer::{TxnError, TxnOpResult},
    timeline::{FOREVER, Millis},
    v1,
};
use holdfast_raft::{View, txn::parse_integer};

use super::lcs::LcsOptions;
use crate::api::resp::reply::Reply;

pub(super) const NOT_DECIMAL: &str = "ERR value is not a valid float";
pub(super) const NOT_FINITE: &str = "ERR increment would produce NaN or Infinity";
pub(super) const STRING_TOO_LONG: &str =
    "ERR string exceeds maximum allowed size (proto-max-bulk-len)";

/// The longest string for which Redis reports the encoding `embstr`.
const EMBEDDED_BYTES_MAX: usize = 44;

/// The shape of a reply. It describes the first result unless noted otherwise.
#[derive(Debug, Clone)]
pub(super) enum Format {
    Value,
    /// The values of all results.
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
    Fixed(Box<Reply>),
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

impl Format {
    pub(super) fn reply(&self, results: &[TxnOpResult], now: Millis) -> Reply {
        self.reply_with(results, now, || {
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
        self.reply_with(&[result], 0, || info)
    }

    /// `info` describes the value of the first result.
    fn reply_with(
        &self,
        results: &[TxnOpResult],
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
        match self {
            Self::Value | Self::Decimal => value(first),
            Self::Values => Reply::Array(results.iter().map(value).collect()),
            Self::Range(start, end) => Reply::Bulk(range(&bytes(0), *start, *end)),
            Self::Length => Reply::Integer(info().map_or(0, |info| info.size_bytes.cast_signed())),
            Self::Number => Reply::Integer(first.number),
            Self::OkIfWritten if first.written => Reply::OK,
            Self::OkIfWritten => Reply::Null,
            Self::Existed => Reply::count(results.iter().filter(|result| result.existed).count()),
            Self::Renamed { .. } if !first.existed => Reply::error("ERR no such key"),
            Self::Renamed { if_absent: false } => Reply::OK,
            Self::Written | Self::Renamed { .. } => Reply::Integer(first.written.into()),
            Self::Type => Reply::Simple(if first.existed { "string" } else { "none" }),
            Self::Encoding => first.value.as_deref().map_or(Reply::Null, encoding),
            Self::Ttl(precision) => expiry(info(), now, *precision),
            Self::ExpireTime(precision) => expiry(info(), 0, *precision),
            Self::Lcs(options) => options.reply(&bytes(0), &bytes(1)),
            Self::IfExists(_) if !first.existed => Reply::Null,
            Self::IfExists(reply) | Self::Fixed(reply) => Reply::clone(reply),
        }
    }

    fn error(&self, result: &TxnOpResult) -> Option<&'static str> {
        Some(match result.error() {
            TxnError::Unspecified => return None,
            TxnError::NotInteger => "ERR value is not an integer or out of range",
            TxnError::Overflow if matches!(self, Self::Decimal) => NOT_FINITE,
            TxnError::Overflow => "ERR increment or decrement would overflow",
            TxnError::NotDecimal => NOT_DECIMAL,
            TxnError::ValueTooLarge => STRING_TOO_LONG,
            TxnError::TxnTooLarge => "ERR the values are too large for one transaction",
        })
    }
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
