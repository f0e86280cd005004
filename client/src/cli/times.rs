//! Argument parsers for durations and times, on top of the shared ones in `holdfast_proto::input`.

use std::time::{Duration, SystemTime};

use holdfast_proto::input::{parse_duration, parse_time};

use crate::FOREVER;

/// Parses a duration. A bare `0` is refused too, because other caches use it to mean "no limit".
pub(super) fn duration(text: &str) -> Result<Duration, String> {
    if text.trim() == "0" {
        return Err("`0` needs a unit: write `0s`".to_owned());
    }
    parse_duration(text).map_err(|error| error.to_string())
}

pub(super) fn timeout(text: &str) -> Result<Duration, String> {
    let timeout = duration(text)?;
    if timeout.is_zero() {
        return Err("the duration must be greater than zero".to_owned());
    }
    Ok(timeout)
}

pub(super) fn window(text: &str) -> Result<Duration, String> {
    if text.eq_ignore_ascii_case("forever") {
        Ok(FOREVER)
    } else {
        duration(text)
    }
}

pub(super) fn instant(text: &str) -> Result<SystemTime, String> {
    parse_time(text).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instant_accepts_rfc_3339_and_unix_seconds() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        assert_eq!(instant("@1700000000"), Ok(at(1_700_000_000)));
        assert_eq!(instant("2023-11-14T22:13:20Z"), Ok(at(1_700_000_000)));
        assert_eq!(instant("2023-11-15T00:13:20+02:00"), Ok(at(1_700_000_000)));
        assert_eq!(instant("2023-11-15 00:13:20+02"), Ok(at(1_700_000_000)));
        assert_eq!(instant("2023-11-14T16:43:20-05:30"), Ok(at(1_700_000_000)));
        assert_eq!(
            instant("2023-11-14T22:13:20.5Z"),
            Ok(at(1_700_000_000) + Duration::from_millis(500))
        );
        for bad in [
            "",
            "@",
            "@-1",
            "tomorrow",
            "2023-11-14",
            "2023-11-14T22:13:20",
            "2023-11-14T22:13:20+2:00",
            "2023-11-14T22:13:20+24:00",
            "ü+00:00",
        ] {
            assert!(instant(bad).is_err(), "{bad}");
        }
    }
}
