//! Validates protobuf durations and timestamps, and converts them to milliseconds.

use holdfast_error::Error;
use holdfast_proto::timeline::{FOREVER, Millis};

/// The longest protobuf duration, 10,000 years. It means "forever".
pub(crate) const FOREVER_SECONDS: i64 = 315_576_000_000;
/// The end of the year 9999, the latest protobuf timestamp.
pub(crate) const INSTANT_MAX: Millis = 253_402_300_799_999;

/// Converts a duration, rounding up to whole milliseconds.
pub(crate) fn millis(
    field: &'static str,
    duration: prost_types::Duration,
) -> Result<Millis, Error> {
    let prost_types::Duration { seconds, nanos } = duration;
    if seconds < 0 || nanos < 0 {
        return Err(Error::field(field, "must not be negative"));
    }
    if nanos > 999_999_999 || seconds > FOREVER_SECONDS {
        return Err(Error::field(
            field,
            "outside the range of a protobuf Duration",
        ));
    }
    if seconds == FOREVER_SECONDS {
        return Ok(FOREVER);
    }
    Ok(seconds.unsigned_abs() * 1000 + u64::from(nanos.unsigned_abs()).div_ceil(1_000_000))
}

/// Converts milliseconds to a duration. The inverse of [`millis`].
pub(crate) fn duration(millis: Millis) -> prost_types::Duration {
    let seconds = i64::try_from(millis / 1000).unwrap_or(FOREVER_SECONDS);
    prost_types::Duration {
        seconds: seconds.min(FOREVER_SECONDS),
        nanos: i32::try_from(millis % 1000 * 1_000_000).unwrap_or_default(),
    }
}

pub(crate) fn instant(field: &'static str, at: prost_types::Timestamp) -> Result<Millis, Error> {
    const SECONDS_MAX: i64 = (INSTANT_MAX / 1000).cast_signed();
    let prost_types::Timestamp { seconds, nanos } = at;
    if !(0..=SECONDS_MAX).contains(&seconds) || !(0..=999_999_999).contains(&nanos) {
        return Err(Error::field(
            field,
            "must be between the years 1970 and 9999",
        ));
    }
    Ok(seconds.unsigned_abs() * 1000 + u64::from(nanos.unsigned_abs()) / 1_000_000)
}
