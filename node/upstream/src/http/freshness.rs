//! Parses `Cache-Control`, `Age`, `Date`, `Expires`, `Vary` and validators as a shared cache
//! (RFC 9111, RFC 5861).
//!
//! Invalid input never extends a lifetime: an unparsable lifetime is zero (RFC 9111 §4.2.1).
//! `private` is ignored, because the value goes only to the application that requested it.

use std::{
    borrow::Cow,
    iter,
    time::{Duration, UNIX_EPOCH},
};

use holdfast_proto::peer::{self, Directives, RedirectLimit, Validators};
use http::{
    StatusCode,
    header::{self, HeaderMap, HeaderName, HeaderValue},
};

use crate::{
    CacheDirectives,
    directives::{ExplicitSettings, interpret, millis},
};

/// Larger numbers of seconds are clamped to this (RFC 9111 §1.2.2).
const SECONDS_MAX: u64 = 1 << 31;
/// Longer validators are ignored, because they are stored with each entry.
const VALIDATOR_BYTES_MAX: usize = 256;

/// When a request was sent and its response arrived, on this node's wall clock.
#[derive(Debug, Clone, Copy)]
pub struct ResponseTimes {
    pub requested_ms: u64,
    pub received_ms: u64,
}

/// Returns the response's caching instructions, before any policy is applied.
/// The age is that of the `Age` header. The caller counts `Date`, since a 304 may inherit its lifetime.
pub fn parse(headers: &HeaderMap, times: ResponseTimes) -> CacheDirectives {
    parse_with_directives(headers, times).0
}

/// Like [`parse`], and also returns the directives that are stored with a value, so that a 304 can update them
/// one by one.
pub(super) fn parse_with_directives(
    headers: &HeaderMap,
    times: ResponseTimes,
) -> (CacheDirectives, Directives) {
    let mut control = CacheControl::of(headers);
    // `Vary: *` matches no later request, so every reuse needs validation (RFC 9111 §4.1).
    control.no_cache |= varies_on_everything(headers);
    let has_control = control.no_cache || headers.contains_key(header::CACHE_CONTROL);
    // A response without `Date` is dated when it arrives (RFC 9110 §6.6.1).
    let date = headers.get(header::DATE).and_then(date_ms);
    let max_age = if control.no_cache {
        Some(Duration::ZERO)
    } else {
        control.shared_max_age.or(control.max_age)
    };
    let cache_control = peer::CacheControl {
        max_age_ms: max_age.map(millis),
        stale_while_revalidate_ms: control.stale_while_revalidate.map(millis),
        stale_if_error_ms: control.stale_if_error.map(millis),
        must_revalidate: control.must_revalidate || control.no_cache,
        has_s_maxage: control.shared_max_age.is_some(),
    };
    let directives = Directives {
        cache_control: has_control.then_some(cache_control),
        // An invalid date is in the past (RFC 9111 §5.3).
        expires_ms: headers
            .get(header::EXPIRES)
            .map(|expires| date_ms(expires).unwrap_or(0)),
        date_ms: Some(date.unwrap_or(times.received_ms)),
        ..Directives::default()
    };
    let caching = CacheDirectives {
        age: age(headers),
        no_store: control.no_store,
        ..interpret(&directives, ExplicitSettings::default())
    };
    (caching, directives)
}

/// Adapts a response's directives to one caller's cache. There `s-maxage` only stands in for a missing `max-age`.
pub(super) fn make_private(directives: &mut Directives, headers: &HeaderMap) {
    if let Some(stored) = &mut directives.cache_control {
        let control = CacheControl::of(headers);
        let max_age = control.max_age.filter(|_| !control.no_cache);
        stored.max_age_ms = max_age.map(millis).or(stored.max_age_ms);
        stored.has_s_maxage = false;
    }
}

/// Returns whether the origin allows a stale response only after it has been asked.
pub fn forbids_stale(headers: &HeaderMap) -> bool {
    let control = CacheControl::of(headers);
    control.must_revalidate || control.no_cache || control.shared_max_age.is_some()
}

/// Narrows `limit` to the freshness of one more redirect. A permanent one without a lifetime does
/// not expire (RFC 9110 §15.4.2).
pub(super) fn add_redirect(
    limit: &mut RedirectLimit,
    status: StatusCode,
    caching: &CacheDirectives,
) {
    let lifetime = if caching.no_store {
        Some(Duration::ZERO)
    } else {
        caching.lifetime
    };
    if let Some(lifetime) = lifetime {
        let fresh_ms = millis(lifetime.saturating_sub(caching.age));
        limit.fresh_ms = Some(limit.fresh_ms.map_or(fresh_ms, |least| least.min(fresh_ms)));
    } else if !matches!(
        status,
        StatusCode::MOVED_PERMANENTLY | StatusCode::PERMANENT_REDIRECT
    ) {
        limit.is_limited_by_ttl = true;
    }
}

/// Returns the validators for a later conditional request. `source` identifies this request.
///
/// `Last-Modified` counts whole seconds, and so does the `ETag` that nginx derives from it. Unless that second had
/// ended when the origin read the content, neither would show a second change within it (RFC 9110 §8.8.2.2).
pub fn validators(headers: &HeaderMap, times: ResponseTimes, source: u64) -> Option<Validators> {
    let date = |name| headers.get(name).and_then(date_ms);
    // An origin sets `Date` when it responds, and may have read the content as soon as it had the request.
    let took_ms = times.received_ms.saturating_sub(times.requested_ms);
    let sent_ms = date(header::DATE).unwrap_or(times.received_ms);
    let may_hide_change = date(header::LAST_MODIFIED)
        .is_some_and(|modified_ms| modified_ms + 1000 > sent_ms.saturating_sub(took_ms));
    stated_validators(headers, source).filter(|_| !may_hide_change)
}

fn stated_validators(headers: &HeaderMap, source: u64) -> Option<Validators> {
    let text = |name: HeaderName| {
        let text = headers.get(name)?.to_str().ok()?.trim();
        (1..=VALIDATOR_BYTES_MAX)
            .contains(&text.len())
            .then(|| text.to_owned())
    };
    let (etag, last_modified) = (text(header::ETAG), text(header::LAST_MODIFIED));
    (etag.is_some() || last_modified.is_some()).then(|| Validators {
        etag: etag.unwrap_or_default(),
        // Kept verbatim, so that the origin gets its own format back.
        last_modified: last_modified.unwrap_or_default(),
        source,
    })
}

/// Adds conditional headers (RFC 9110 §13.1). A server that supports `If-None-Match` ignores
/// `If-Modified-Since`.
pub(super) fn make_conditional(known: &Validators, headers: &mut HeaderMap) {
    let both = [
        (header::IF_NONE_MATCH, &known.etag),
        (header::IF_MODIFIED_SINCE, &known.last_modified),
    ];
    for (name, text) in both.into_iter().filter(|(_, text)| !text.is_empty()) {
        if let Ok(value) = HeaderValue::from_str(text) {
            headers.insert(name, value);
        }
    }
}

/// Returns whether a 304 is about the stored response (RFC 9111 §4.3.4). Tags are compared weakly,
/// because a server that compresses weakens the tag of a 200 but not that of a 304.
pub(super) fn confirms(known: &Validators, not_modified: &HeaderMap) -> bool {
    let Some(sent) = stated_validators(not_modified, known.source) else {
        return true;
    };
    if sent.etag.is_empty() {
        known.last_modified.is_empty() || sent.last_modified == known.last_modified
    } else {
        sent.etag.trim_start_matches("W/") == known.etag.trim_start_matches("W/")
    }
}

/// The supported directives. If one is repeated, the first wins (RFC 9111 §4.2.1).
#[derive(Debug, Default)]
struct CacheControl {
    max_age: Option<Duration>,
    shared_max_age: Option<Duration>,
    stale_while_revalidate: Option<Duration>,
    stale_if_error: Option<Duration>,
    no_store: bool,
    no_cache: bool,
    must_revalidate: bool,
}

impl CacheControl {
    fn of(headers: &HeaderMap) -> Self {
        let mut control = Self::default();
        for line in headers.get_all(header::CACHE_CONTROL) {
            // No supported directive contains non-ASCII bytes.
            let line = String::from_utf8_lossy(line.as_bytes());
            for (name, argument) in directives(&line) {
                control.take(&name, argument.as_deref());
            }
        }
        control
    }

    fn take(&mut self, name: &str, argument: Option<&str>) {
        let seconds = |field: &mut Option<Duration>| {
            field.get_or_insert_with(|| delta_seconds(argument.unwrap_or_default()));
        };
        match name {
            "max-age" => seconds(&mut self.max_age),
            "s-maxage" => seconds(&mut self.shared_max_age),
            "stale-while-revalidate" => seconds(&mut self.stale_while_revalidate),
            "stale-if-error" => seconds(&mut self.stale_if_error),
            "no-store" => self.no_store = true,
            // With an argument it applies only to header fields, which are not stored.
            "no-cache" => self.no_cache |= argument.is_none(),
            "must-revalidate" | "proxy-revalidate" => self.must_revalidate = true,
            _ => {}
        }
    }
}

/// Splits a header line into lowercase directive names and their unquoted arguments.
pub fn directives(line: &str) -> impl Iterator<Item = (Cow<'_, str>, Option<Cow<'_, str>>)> {
    let mut rest = line;
    let all = iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let end = rest.bytes().position(|byte| matches!(byte, b',' | b'='));
        let (name, after) = rest.split_at(end.unwrap_or(rest.len()));
        let (argument, left) = after.strip_prefix('=').map(argument_of).unzip();
        // Skip anything between a quoted argument and the next comma.
        rest = left.unwrap_or(after).split_once(',').unwrap_or_default().1;
        let mut name = Cow::from(name.trim());
        if name.bytes().any(|byte| byte.is_ascii_uppercase()) {
            name.to_mut().make_ascii_lowercase();
        }
        Some((name, argument))
    });
    all.filter(|(name, _)| !name.is_empty())
}

/// Parses a token or a quoted string (RFC 9110 §5.6) and returns it with the remaining text.
fn argument_of(text: &str) -> (Cow<'_, str>, &str) {
    let text = text.trim_start();
    let Some(quoted) = text.strip_prefix('"') else {
        let end = text.find(',').unwrap_or(text.len());
        return (text[..end].trim().into(), &text[end..]);
    };
    let mut argument = String::new();
    let mut is_escaped = false;
    for (at, character) in quoted.char_indices() {
        match character {
            _ if is_escaped => {
                argument.push(character);
                is_escaped = false;
            }
            '\\' => is_escaped = true,
            '"' => return (argument.into(), &quoted[at + 1..]),
            _ => argument.push(character),
        }
    }
    // An unterminated string is discarded with the rest of the line.
    ("".into(), "")
}

/// Parses a number of seconds. Invalid input is zero.
fn delta_seconds(text: &str) -> Duration {
    let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let seconds = if is_number {
        // A number that overflows `u64` is clamped too.
        text.parse().unwrap_or(SECONDS_MAX).min(SECONDS_MAX)
    } else {
        0
    };
    Duration::from_secs(seconds)
}

/// Parses `Age`. Uses the first member of a list and ignores an invalid value (RFC 9111 §5.1).
fn age(headers: &HeaderMap) -> Duration {
    let first = headers
        .get(header::AGE)
        .and_then(|age| age.to_str().ok()?.split(',').next());
    first.map_or(Duration::ZERO, |age| delta_seconds(age.trim()))
}

fn varies_on_everything(headers: &HeaderMap) -> bool {
    let lines = headers.get_all(header::VARY).into_iter();
    let mut names = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    names.any(|name| name.trim_ascii() == b"*")
}

fn date_ms(value: &HeaderValue) -> Option<u64> {
    let date = httpdate::parse_http_date(value.to_str().ok()?.trim()).ok()?;
    date.duration_since(UNIX_EPOCH).ok().map(millis)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fri, 31 Dec 1999 23:59:00 GMT.
    const NOW_MS: u64 = 946_684_740_000;

    fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            let name: HeaderName = name.parse().unwrap();
            headers.append(name, value.parse().unwrap());
        }
        headers
    }

    fn parse_headers(pairs: &[(&str, &str)]) -> CacheDirectives {
        let times = ResponseTimes {
            requested_ms: NOW_MS,
            received_ms: NOW_MS,
        };
        parse(&headers(pairs), times)
    }

    fn control(line: &str) -> CacheDirectives {
        parse_headers(&[("cache-control", line)])
    }

    fn secs(seconds: u64) -> Option<Duration> {
        Some(Duration::from_secs(seconds))
    }

    #[test]
    fn unrelated_directives_leave_the_defaults() {
        assert_eq!(parse_headers(&[]), CacheDirectives::default());
        assert_eq!(
            control("public, immutable, private, foo=\"a, max-age=7\""),
            CacheDirectives::default()
        );
    }

    #[test]
    fn the_shared_lifetime_goes_before_the_private_one_and_both_before_expires() {
        let expires = ("expires", "Fri, 31 Dec 1999 23:59:59 GMT");
        let date = ("date", "Fri, 31 Dec 1999 23:59:00 GMT");
        let all = ("cache-control", "max-age=10, S-MaxAge=20");
        assert_eq!(parse_headers(&[all, expires, date]).lifetime, secs(20));
        let private = ("cache-control", "Max-Age = 10");
        assert_eq!(parse_headers(&[private, expires, date]).lifetime, secs(10));
        assert_eq!(parse_headers(&[expires, date]).lifetime, secs(59));
        assert_eq!(parse_headers(&[date]).lifetime, None);
    }

    #[test]
    fn expires_counts_from_the_origins_own_clock() {
        let date = ("date", "Fri, 31 Dec 1999 23:59:00 GMT");
        let past = ("expires", "Fri, 31 Dec 1999 23:00:00 GMT");
        assert_eq!(parse_headers(&[past, date]).lifetime, secs(0));
        for wrong in ["0", "-1", "tomorrow", ""] {
            assert_eq!(parse_headers(&[("expires", wrong), date]).lifetime, secs(0));
            assert_eq!(parse_headers(&[("expires", wrong)]).lifetime, secs(0));
        }
    }

    #[test]
    fn expires_without_date_counts_from_receipt() {
        let past = ("expires", "Fri, 31 Dec 1999 23:00:00 GMT");
        let future = ("expires", "Fri, 31 Dec 1999 23:59:59 GMT");
        assert_eq!(parse_headers(&[past]).lifetime, secs(0));
        assert_eq!(parse_headers(&[future]).lifetime, secs(59));
        assert_eq!(parse_headers(&[future, ("date", "now")]).lifetime, secs(59));
    }

    #[test]
    fn invalid_max_age_never_extends_lifetime() {
        for wrong in [
            "max-age",
            "max-age=",
            "max-age=x",
            "max-age=-1",
            "max-age=1.5",
            "max-age=1e9",
            "max-age=\"60",
            "max-age=60 60",
            "max-age==60",
        ] {
            assert_eq!(control(wrong).lifetime, secs(0), "{wrong}");
        }
        assert_eq!(control("max-age=\"60\"").lifetime, secs(60));
        assert_eq!(control("max-age=60;foo").lifetime, secs(0));
        let first = control("max-age=60, max-age=x, max-age=7");
        assert_eq!(first.lifetime, secs(60), "the first counts");
        let lines = [
            ("cache-control", "max-age=5"),
            ("cache-control", "max-age=9"),
        ];
        assert_eq!(parse_headers(&lines).lifetime, secs(5));
        let huge = format!("max-age={}", "9".repeat(40));
        assert_eq!(control(&huge).lifetime, secs(SECONDS_MAX));
        assert_eq!(control(",,  , =, =5, max-age=5").lifetime, secs(5));
    }

    #[test]
    fn must_revalidate_disables_stale_windows() {
        let windows = |line: &str| {
            let parsed = control(line);
            (parsed.stale_while_revalidate, parsed.stale_if_error)
        };
        let both = "stale-while-revalidate=7, stale-if-error=70";
        assert_eq!(windows(both), (secs(7), secs(70)));
        assert_eq!(windows("max-age=9"), (None, None));
        for strict in ["must-revalidate", "Proxy-Revalidate", "no-cache"] {
            let line = format!("{both}, {strict}");
            assert_eq!(windows(&line), (secs(0), secs(0)), "{strict}");
        }
        assert_eq!(control("max-age=9, no-cache").lifetime, secs(0));
        assert_eq!(control("max-age=9, must-revalidate").lifetime, secs(9));
        let fields = control("max-age=9, no-cache=\"set-cookie, x\"");
        assert_eq!((fields.lifetime, fields.stale_if_error), (secs(9), None));
    }

    #[test]
    fn no_store_is_recognized_in_any_position() {
        assert!(control("NO-STORE").no_store && control("max-age=9 ,no-store").no_store);
        assert!(parse_headers(&[("cache-control", "a"), ("cache-control", "no-store")]).no_store);
        assert!(!control("x=\"no-store\"").no_store && !control("no-stores").no_store);
    }

    #[test]
    fn an_age_is_a_number_of_seconds() {
        let age = |text: &str| parse_headers(&[("age", text)]).age.as_secs();
        assert_eq!((age("7"), age(" 7 "), age("x"), age("-7")), (7, 7, 0, 0));
        assert_eq!((age("7200, 0"), age("0, 7200")), (7200, 0));
    }

    #[test]
    fn validators_are_echoed_unless_too_long() {
        let long = "x".repeat(VALIDATOR_BYTES_MAX + 1);
        let date = "Fri, 31 Dec 1999 23:59:59 GMT";
        let pairs = [("etag", "W/\"v 1\""), ("last-modified", date)];
        let found = stated_validators(&headers(&pairs), 7).unwrap();
        assert_eq!(found.source, 7);
        let mut request = HeaderMap::new();
        make_conditional(&found, &mut request);
        let wanted = [("if-none-match", "W/\"v 1\""), ("if-modified-since", date)];
        assert_eq!(request, headers(&wanted));

        let only_date = stated_validators(&headers(&[("etag", &long), pairs[1]]), 7).unwrap();
        let mut request = HeaderMap::new();
        make_conditional(&only_date, &mut request);
        assert_eq!(request, headers(&wanted[1..]));
        assert_eq!(stated_validators(&headers(&[("etag", &long)]), 7), None);
        assert_eq!(stated_validators(&headers(&[("etag", "")]), 7), None);
    }

    #[test]
    fn validators_of_the_current_second_are_not_kept() {
        let at = |second: &str| format!("Fri, 31 Dec 1999 23:58:{second} GMT");
        for (modified, date, took_ms, is_kept) in [
            ("10", Some("10"), 5, false),
            ("11", Some("10"), 5, false),
            ("10", Some("11"), 5, false),
            ("10", Some("12"), 5, true),
            ("10", Some("12"), 1500, false),
            ("59", None, 5, false),
            ("58", None, 5, true),
        ] {
            let (modified, date) = (at(modified), date.map(at));
            let mut fields = vec![("etag", "\"1\""), ("last-modified", &modified)];
            fields.extend(date.as_deref().map(|date| ("date", date)));
            let times = ResponseTimes {
                requested_ms: NOW_MS - took_ms,
                received_ms: NOW_MS,
            };
            let found = validators(&headers(&fields), times, 7);
            assert_eq!(found.is_some(), is_kept, "{fields:?} after {took_ms} ms");
        }
    }
}
