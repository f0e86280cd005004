//! Parses durations, sizes and rates, which always have a unit.

use std::time::Duration;

use holdfast_proto::input;

/// Longest time that is not `forever`.
const DURATION_MAX: Duration = Duration::from_secs(100 * 31_557_600);

/// Parses a duration of whole milliseconds and at most 100 years.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    // In other products a bare 0 often means "no limit".
    if text.trim() == "0" {
        return Err(bare_time("0"));
    }
    let duration = input::parse_duration(text).map_err(|error| error.to_string())?;
    if duration.subsec_nanos() % 1_000_000 != 0 {
        return Err(format!("`{text}` is finer than a millisecond"));
    }
    if duration > DURATION_MAX {
        return Err(format!("`{text}` is longer than 100 years"));
    }
    Ok(duration)
}

pub(crate) fn parse_size(text: &str) -> Result<u64, String> {
    input::parse_size(text).map_err(|error| error.to_string())
}

/// Parses a rate such as `100/s`, `30/min` or `5/h` into events per second.
pub(crate) fn parse_rate(text: &str) -> Result<f64, String> {
    let wrong = || {
        format!("`{text}` is not a valid rate; expected a value such as `100/s`, `30/min` or `5/h`")
    };
    let (count, unit) = text.split_once('/').ok_or_else(wrong)?;
    let seconds = match unit.trim() {
        "s" => 1.0,
        "min" => 60.0,
        "h" => 3_600.0,
        _ => return Err(wrong()),
    };
    let count: f64 = count.trim().parse().map_err(|_| wrong())?;
    // Once a day at least: what is called less often is paused.
    match count / seconds {
        rate if (1.0 / 86_400.0..=1e9).contains(&rate) => Ok(rate),
        _ => Err(wrong()),
    }
}

pub(crate) fn bare_time(number: &str) -> String {
    format!("`{number}` needs a unit: write `{number}s` or `{number}ms`")
}

pub(crate) fn bare_size(number: &str) -> String {
    format!("`{number}` needs a unit: write `{number}B` or `{number}MiB`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_a_unit_and_whole_milliseconds() {
        for (text, ms) in [
            ("60s", 60_000),
            ("0s", 0),
            ("100ms", 100),
            ("1h 30m", 5_400_000),
            ("10min", 600_000),
            ("30d", 2_592_000_000),
            ("5m", 300_000),
            ("1.5s", 1_500),
        ] {
            assert_eq!(
                parse_duration(text),
                Ok(Duration::from_millis(ms)),
                "{text}"
            );
        }
        for (text, reason) in [
            ("60", "write `60s`"),
            ("0", "write `0s`"),
            ("1.5", "write `1.5s`"),
            ("-1", "is negative"),
            ("-1s", "is negative"),
            ("", "not a duration"),
            ("soon", "not a duration"),
            ("10us", "finer than a millisecond"),
            ("5M", "`M` could mean minutes or months"),
            ("1h 5M", "`M` could mean minutes or months"),
            ("101y", "longer than 100 years"),
            ("99999999999999999999s", "out of range"),
        ] {
            let error = parse_duration(text).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }

    #[test]
    fn rate_parses_count_per_time_unit() {
        for (text, per_second) in [
            ("100/s", 100.0),
            ("30/min", 0.5),
            ("1.5 / s", 1.5),
            ("36/h", 0.01),
        ] {
            assert_eq!(parse_rate(text), Ok(per_second), "{text}");
        }
        for text in [
            "100", "0/s", "-1/s", "1/d", "/s", "inf/s", "1e10/s", "1e-9/s",
        ] {
            assert!(parse_rate(text).is_err(), "{text}");
        }
    }

    #[test]
    fn sizes_have_a_unit() {
        for (text, bytes) in [
            ("0B", 0),
            ("100B", 100),
            ("8MiB", 8 << 20),
            ("8 MiB", 8 << 20),
            ("1GB", 1_000_000_000),
            ("2kB", 2_000),
            ("1TiB", 1 << 40),
            ("1.5MiB", 3 << 19),
            ("0.001 GB", 1_000_000),
            ("1.25kB", 1_250),
            ("8M", 8_000_000),
            ("8Mi", 8 << 20),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        for (text, reason) in [
            ("100", "write `100B`"),
            ("0", "needs a unit"),
            ("1e6", "needs a unit"),
            ("MiB", "not a size"),
            ("1.MiB", "not a size"),
            (".5MiB", "not a size"),
            ("1.5.5MiB", "not a size"),
            ("1.0000000001GiB", "not a size"),
            ("-1MiB", "not a size"),
            ("8Mbit", "not a size"),
            ("99999999999TiB", "too large"),
        ] {
            let error = parse_size(text).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
