//! Parsers for values that people type or save with an editor: durations, sizes, times, paths and
//! text files. The configuration, the CLI and the REST API share them.

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Keeps the arithmetic on the fraction of a size within `u128`.
const FRACTION_DIGITS_MAX: usize = 9;

/// Invalid input. The message names the cause and never contains a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ParseError(String);

/// A file has bytes that are invalid in its encoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not UTF-8 text")]
pub struct InvalidText {
    /// The first such line, counted from 1.
    pub line: usize,
}

/// Parses a duration such as `250ms`, `1h 30m`, `1.5h`, `10 minutes` or `PT10M` (ISO 8601).
///
/// Every number except `0` needs a unit. Units ignore case, but `10M` is rejected because it could
/// mean minutes or months.
pub fn parse_duration(text: &str) -> Result<Duration, ParseError> {
    let text = text.trim();
    let invalid = |cause: &str| Err(ParseError(format!("`{text}` {cause}")));
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    if text.starts_with('-') {
        return invalid("is negative; expected a duration such as `60s`");
    }
    if is_number(text) {
        return invalid(&format!("needs a unit: write `{text}s` or `{text}ms`"));
    }
    let spelled = from_iso_8601(text).unwrap_or_else(|| text.to_owned());
    let mut units = spelled.split(|c: char| !c.is_alphabetic());
    if units.any(|unit| unit == "M") {
        return invalid("is ambiguous: `M` could mean minutes or months; write `min` or `months`");
    }
    match sum_terms(&spelled.to_ascii_lowercase()) {
        Ok(duration) => Ok(duration),
        Err(humantime::DurationError::NumberOverflow) => invalid("is out of range for a duration"),
        Err(_) => invalid("is not a duration; expected a value such as `60s`, `10min` or `30d`"),
    }
}

/// Parses a size in bytes such as `100B`, `512MiB`, `1.5 GB`, `1Gi`, `2gb` or `1G`.
///
/// Units ignore case and the final `B` is optional. Units with an `i` are powers of 1024, and the
/// others are powers of 1000. A number without a unit is rejected.
pub fn parse_size(text: &str) -> Result<u64, ParseError> {
    let text = text.trim();
    let error = |cause: &str| ParseError(format!("`{text}` {cause}"));
    let invalid = || {
        error(
            "is not a size; expected a number followed by B, kB, MB, GB, TB, KiB, MiB, GiB or \
             TiB, such as `512MiB`",
        )
    };
    if is_number(text) && !text.starts_with('-') {
        return Err(error(&format!(
            "needs a unit: write `{text}B` or `{text}MiB`"
        )));
    }
    let (count, unit) = text.split_at(text.find(char::is_alphabetic).ok_or_else(invalid)?);
    let unit = unit_bytes(unit).ok_or_else(invalid)?;
    let count = count.trim_end();
    let (whole, fraction) = count.split_once('.').unwrap_or((count, "0"));
    if !is_digits(whole) || !is_digits(fraction) || fraction.len() > FRACTION_DIGITS_MAX {
        return Err(invalid());
    }
    let scale = 10u128.pow(fraction.len() as u32);
    let part = fraction.parse::<u128>().unwrap_or_default() * u128::from(unit) / scale;
    whole
        .parse::<u64>()
        .ok()
        .and_then(|whole| whole.checked_mul(unit))
        .and_then(|whole| whole.checked_add(u64::try_from(part).ok()?))
        .ok_or_else(|| error("is too large for a size"))
}

/// Parses a point in time: RFC 3339, PostgreSQL's output (`2030-01-31 12:00:00.5+01`), or `@` and
/// Unix seconds.
///
/// The zone is `Z`, `UTC`, `GMT` or an offset (`+01`, `+0100`, `+01:00`). A time without a zone is
/// rejected, as is a bare number, which could count seconds or milliseconds.
pub fn parse_time(text: &str) -> Result<SystemTime, ParseError> {
    let text = text.trim();
    let error = |cause: &str| ParseError(format!("`{text}` {cause}"));
    let invalid =
        || error("is not a time; expected RFC 3339, such as 2030-01-31T12:00:00Z, or @1896091200");
    let out_of_range = || error("is not a valid date and time between the years 1970 and 9999");
    if let Some(seconds) = text.strip_prefix('@') {
        let seconds = seconds.parse().map_err(|_| invalid())?;
        return SystemTime::UNIX_EPOCH
            .checked_add(Duration::from_secs(seconds))
            .ok_or_else(out_of_range);
    }
    if is_digits(text) {
        return Err(error(&format!(
            "is a bare number; write `@{text}` if it is a Unix time in seconds"
        )));
    }
    let utc = |date: &str, clock: &str| {
        humantime::parse_rfc3339(&format!("{date}T{clock}Z")).map_err(|cause| match cause {
            humantime::TimestampError::OutOfRange => out_of_range(),
            _ => invalid(),
        })
    };
    let Some((date, rest)) = text.split_once(['T', 't', ' ']) else {
        utc(text, "00:00:00")?;
        return Err(error(&format!(
            "has no time of day or time zone; write `{text}T00:00:00Z` for midnight UTC"
        )));
    };
    let zone_start = rest.find(|c: char| !c.is_ascii_digit() && c != ':' && c != '.');
    let (clock, zone) = rest.split_at(zone_start.unwrap_or(rest.len()));
    let local = if clock.len() == "12:00".len() {
        utc(date, &format!("{clock}:00"))?
    } else {
        utc(date, clock)?
    };
    let zone = zone.trim_start().to_ascii_uppercase();
    let instant = match (zone.as_str(), zone.split_at_checked(1)) {
        ("", _) => {
            return Err(error(
                "has no time zone; append `Z` for UTC, or an offset such as `+02:00`",
            ));
        }
        ("Z" | "UTC" | "GMT", _) => Some(local),
        (_, Some(("+", digits))) => local.checked_sub(offset(digits).ok_or_else(invalid)?),
        (_, Some(("-", digits))) => local.checked_add(offset(digits).ok_or_else(invalid)?),
        _ => {
            return Err(error(
                "has an unknown time zone; use `Z` for UTC, or an offset such as `+02:00`",
            ));
        }
    };
    instant.ok_or_else(out_of_range)
}

/// Replaces a leading `~` component with the home directory.
///
/// Other paths, including `~user/file`, are returned unchanged, as is every path when the home
/// directory is unknown.
pub fn expand_home(path: &Path) -> PathBuf {
    let expanded = path.strip_prefix("~").ok().and_then(|rest| {
        let mut home = std::env::home_dir()?;
        home.extend(rest);
        Some(home)
    });
    expanded.unwrap_or_else(|| path.to_owned())
}

/// Decodes a text file, which is UTF-8 unless its byte order mark says UTF-16. Removes the mark.
pub fn decode_text(bytes: &[u8]) -> Result<Cow<'_, str>, InvalidText> {
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(bytes);
    if has_errors {
        let valid = text.split(char::REPLACEMENT_CHARACTER).next();
        let line = 1 + valid.unwrap_or_default().matches('\n').count();
        return Err(InvalidText { line });
    }
    Ok(text)
}

/// Parses each number and its unit separately, because `humantime` panics if the nanoseconds of a
/// sum carry into `u64::MAX` seconds.
fn sum_terms(mut text: &str) -> Result<Duration, humantime::DurationError> {
    let mut sum = Duration::ZERO;
    loop {
        let unit = text.find(char::is_alphabetic).unwrap_or(text.len());
        let next = text[unit..].find(|c: char| c.is_ascii_digit());
        let (term, rest) = text.split_at(next.map_or(text.len(), |next| unit + next));
        sum = sum
            .checked_add(humantime::parse_duration(term)?)
            .ok_or(humantime::DurationError::NumberOverflow)?;
        match rest {
            "" => return Ok(sum),
            // Zero needs no unit only when it stands alone.
            "0" => return Err(humantime::DurationError::Empty),
            _ => text = rest,
        }
    }
}

/// Rewrites `P1DT10M` as `1D10min`. A month keeps its ambiguous `M`.
fn from_iso_8601(text: &str) -> Option<String> {
    let period = text.strip_prefix('P')?;
    let (days, clock) = period.split_once('T').unwrap_or((period, ""));
    Some(format!("{days}{}", clock.replace('M', "min")))
}

fn unit_bytes(unit: &str) -> Option<u64> {
    let unit = unit.to_ascii_lowercase();
    Some(match unit.strip_suffix('b').unwrap_or(&unit) {
        "" => 1,
        "k" => 1_000,
        "m" => 1_000_000,
        "g" => 1_000_000_000,
        "t" => 1_000_000_000_000,
        "ki" => 1 << 10,
        "mi" => 1 << 20,
        "gi" => 1 << 30,
        "ti" => 1 << 40,
        _ => return None,
    })
}

/// Parses `HH`, `HHMM` or `HH:MM`.
fn offset(digits: &str) -> Option<Duration> {
    let (hours, minutes) = match digits.split_at_checked(2)? {
        (hours, "") => (hours, "00"),
        (hours, rest) => (hours, rest.strip_prefix(':').unwrap_or(rest)),
    };
    let number = |digits: &str, limit: u64| {
        let number: u64 = digits.parse().ok()?;
        (digits.len() == 2 && is_digits(digits) && number < limit).then_some(number)
    };
    Some(Duration::from_secs(
        number(hours, 24)? * 3600 + number(minutes, 60)? * 60,
    ))
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_number(text: &str) -> bool {
    text.parse::<f64>().is_ok_and(f64::is_finite)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_rejected<T>(parse: fn(&str) -> Result<T, ParseError>, cases: &[(&str, &str)]) {
        for (text, cause) in cases {
            let error = parse(text).err().expect(text).to_string();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }

    #[test]
    fn durations() {
        for (text, millis) in [
            ("0", 0),
            ("100ms", 100),
            (" 1.5s ", 1_500),
            ("1h 30m", 5_400_000),
            ("1H", 3_600_000),
            ("10 Minutes", 600_000),
            ("PT10M", 600_000),
            ("P1DT1S", 86_401_000),
        ] {
            let expected = Duration::from_millis(millis);
            assert_eq!(parse_duration(text), Ok(expected), "{text}");
        }
        assert_eq!(parse_duration("10us"), Ok(Duration::from_micros(10)));
        assert_rejected(
            parse_duration,
            &[
                ("60", "write `60s`"),
                ("-1s", "negative"),
                ("10M", "ambiguous"),
                ("1h 5 M", "ambiguous"),
                ("P1M", "ambiguous"),
                ("", "not a duration"),
                ("PT", "not a duration"),
                ("soon", "not a duration"),
                ("5s 0", "not a duration"),
                ("99999999999999999999s", "out of range"),
                ("18446744073709551615s 1000ms", "out of range"),
                ("18446744073709551615.5s 0.5s", "out of range"),
            ],
        );
    }

    #[test]
    fn sizes() {
        for (text, bytes) in [
            ("0B", 0),
            ("8 MiB", 8 << 20),
            ("1.5MiB", 3 << 19),
            ("0.001 GB", 1_000_000),
            ("1Gi", 1 << 30),
            ("512Mi", 512 << 20),
            ("2gb", 2_000_000_000),
            ("1G", 1_000_000_000),
            ("65536KB", 65_536_000),
            ("1TiB", 1 << 40),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        assert_rejected(
            parse_size,
            &[
                ("100", "write `100B`"),
                ("", "not a size"),
                ("MiB", "not a size"),
                ("1.MiB", "not a size"),
                (".5MiB", "not a size"),
                ("1.0000000001GiB", "not a size"),
                ("-1MiB", "not a size"),
                ("1Gbit", "not a size"),
                ("99999999999TiB", "too large"),
            ],
        );
    }

    #[test]
    fn times() {
        let expected = SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_040);
        for text in [
            "@1700000040",
            "2023-11-14T22:14:00Z",
            "2023-11-14t22:14z",
            "2023-11-15T00:14:00+02:00",
            "2023-11-14T16:44:00-05:30",
            "2023-11-14 22:14:00+00",
            "2023-11-14 23:14:00 +0100",
            "2023-11-14 22:14:00 UTC",
        ] {
            assert_eq!(parse_time(text), Ok(expected), "{text}");
        }
        assert_eq!(
            parse_time("2023-11-14 14:14:00.123456-08"),
            Ok(expected + Duration::from_micros(123_456))
        );
        assert_rejected(
            parse_time,
            &[
                ("2023-11-14 22:14:00", "no time zone"),
                ("2023-11-14", "no time of day"),
                ("2023-11-14 22:14:00 CET", "unknown time zone"),
                ("1700000040", "write `@1700000040`"),
                ("2023-02-30T00:00:00Z", "not a valid date"),
                ("2023-11-14T22:14:00+2:00", "not a time"),
                ("2023-11-14T22:14:00+24:00", "not a time"),
                ("", "not a time"),
                ("@-1", "not a time"),
                ("tomorrow", "not a time"),
                ("ü+00:00", "not a time"),
            ],
        );
    }

    #[test]
    fn only_a_leading_tilde_is_expanded() {
        let home = std::env::home_dir().unwrap();
        assert_eq!(expand_home(Path::new("~")), home);
        assert_eq!(expand_home(Path::new("~/a/b")), home.join("a/b"));
        for path in ["", "~user/a", "./~/a", "/a/~"] {
            assert_eq!(expand_home(Path::new(path)), Path::new(path));
        }
    }

    #[test]
    fn byte_order_mark_selects_the_encoding() {
        for bytes in [
            &b"p\xC3\xA4\n"[..],
            b"\xEF\xBB\xBFp\xC3\xA4\n",
            b"\xFF\xFEp\0\xE4\0\n\0",
            b"\xFE\xFF\0p\0\xE4\0\n",
        ] {
            assert_eq!(decode_text(bytes).unwrap(), "pä\n", "{bytes:?}");
        }
    }

    #[test]
    fn invalid_text_names_its_line() {
        for bytes in [&b"a\nhunter2\xFF\n"[..], b"\xFF\xFEa\0\n\0b"] {
            assert_eq!(decode_text(bytes), Err(InvalidText { line: 2 }));
        }
    }
}
