//! Parses expiry times and converts them to the fields of a Set or Touch.

use bytes::Bytes;
use holdfast_cache::{ExpiryCondition, TxnOp};
use holdfast_proto::v1;
use prost_types::{Duration, Timestamp};

use crate::{numbers::integer, reply::CommandError};

/// The end of the year 9999, the limit of a protobuf timestamp. Longer times are shortened to it.
const MILLIS_MAX: i64 = 253_402_300_799_999;
/// Redis refuses a TTL that overflows when the current time is added. A plan has no clock, so it
/// leaves room for any time up to the year 2039.
const TTL_MILLIS_MAX: i64 = i64::MAX - (1 << 41);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Expiry {
    /// No expiry, or the times of the key's policy.
    Unspecified,
    /// Milliseconds from the log time of the write, which may be far from this node's wall clock.
    After(i64),
    /// Unix milliseconds.
    At(i64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TimeUnit {
    Seconds,
    Millis,
    UnixSeconds,
    UnixMillis,
}

impl Expiry {
    /// Parses the time of EXPIRE and its variants, which may be in the past.
    pub(super) fn parse(command: &str, unit: TimeUnit, time: &[u8]) -> Result<Self, CommandError> {
        let factor = match unit {
            TimeUnit::Seconds | TimeUnit::UnixSeconds => 1000,
            TimeUnit::Millis | TimeUnit::UnixMillis => 1,
        };
        let is_relative = matches!(unit, TimeUnit::Seconds | TimeUnit::Millis);
        let millis = integer(time)?
            .checked_mul(factor)
            .filter(|millis| !is_relative || *millis <= TTL_MILLIS_MAX)
            .ok_or_else(|| invalid_time(command))?;
        Ok(match millis.clamp(0, MILLIS_MAX) {
            millis @ 1.. if is_relative => Self::After(millis),
            millis => Self::At(millis),
        })
    }

    /// Parses the time of SET and its variants, which must be positive.
    pub(super) fn parse_positive(
        command: &str,
        unit: TimeUnit,
        time: &[u8],
    ) -> Result<Self, CommandError> {
        match Self::parse(command, unit, time)? {
            Self::At(0) => Err(invalid_time(command)),
            expiry => Ok(expiry),
        }
    }

    pub(super) fn set_request(self, key: Bytes, value: Bytes) -> v1::SetRequest {
        v1::SetRequest {
            key,
            value,
            ttl: self.ttl(),
            expires_at: self.instant(),
            stale_while_revalidate: self.stale_window(),
            stale_if_error: self.stale_window(),
            ..Default::default()
        }
    }

    pub(super) fn touch(self, key: Bytes, when: ExpiryCondition) -> TxnOp {
        let request = Box::new(v1::TouchRequest {
            key,
            ttl: self.ttl(),
            expires_at: self.instant(),
            stale_while_revalidate: self.stale_window(),
            stale_if_error: self.stale_window(),
            ..Default::default()
        });
        TxnOp::Touch { request, when }
    }

    fn ttl(self) -> Option<Duration> {
        let Self::After(millis) = self else {
            return None;
        };
        let (seconds, nanos) = split(millis);
        Some(Duration { seconds, nanos })
    }

    fn instant(self) -> Option<Timestamp> {
        let Self::At(millis) = self else {
            return None;
        };
        let (seconds, nanos) = split(millis);
        Some(Timestamp { seconds, nanos })
    }

    /// An explicit expiry disables the stale windows of the key's policy.
    fn stale_window(self) -> Option<Duration> {
        (self != Self::Unspecified).then(Duration::default)
    }
}

/// Returns the operation of PERSIST.
pub(super) fn persist(key: Bytes) -> TxnOp {
    let when = ExpiryCondition {
        if_expiring: true,
        ..ExpiryCondition::default()
    };
    Expiry::Unspecified.touch(key, when)
}

fn split(millis: i64) -> (i64, i32) {
    (millis / 1000, (millis % 1000) as i32 * 1_000_000)
}

fn invalid_time(command: &str) -> CommandError {
    let command = command.to_lowercase();
    CommandError::Text(format!("ERR invalid expire time in '{command}' command"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extreme_times_are_clamped_or_refused() {
        let parse =
            |unit, time: i64| Expiry::parse("EXPIRE", unit, time.to_string().as_bytes()).ok();
        assert_eq!(parse(TimeUnit::Seconds, 5), Some(Expiry::After(5000)));
        assert_eq!(parse(TimeUnit::Millis, i64::MIN), Some(Expiry::At(0)));
        assert_eq!(parse(TimeUnit::Millis, i64::MAX), None);
        assert_eq!(parse(TimeUnit::Seconds, i64::MIN), None);
        assert_eq!(
            parse(TimeUnit::UnixMillis, i64::MAX),
            Some(Expiry::At(MILLIS_MAX))
        );
    }
}
