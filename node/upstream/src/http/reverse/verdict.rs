//! Decides what becomes of an origin's response: at its head (RFC 9111 §3), and again at its body's end.

use std::time::Duration;

use http::{
    StatusCode,
    header::{self, HeaderMap, HeaderName},
};

use super::{BodyReport, fields};
use crate::http::{
    freshness::{self, ResponseTimes},
    headers,
};

/// The caching decision for an origin response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// It is stored, and answers later requests.
    Store,
    /// It goes to one caller, and a copy is kept for outages.
    Copy,
    /// It goes to one caller, and the stored response is removed.
    Withdraw,
    /// It goes to one caller, and says nothing about the stored response.
    Relay,
    /// The fetch has failed, so the stored response stays.
    Fail,
}

/// A proxy's `fallback`: the responses that it keeps for outages, whatever their headers say.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Fallback {
    #[default]
    None,
    Public,
    All,
}

/// The header that reserves a response for the request that caused it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Restriction {
    NoStore,
    Private,
    Cookie,
}

/// The entry that a response would replace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Previous {
    #[default]
    Absent,
    /// A stored error, or an entry that may no longer be served.
    Other,
    Redirect,
    Success,
}

/// The settings and the state that decide whether a response is stored.
#[derive(Clone, Copy)]
pub struct StoreRules<'a> {
    pub bytes_max: u64,
    pub tags_max: usize,
    pub honours_origin: bool,
    pub negative_ttl: Duration,
    pub previous: Previous,
    /// A 404 or 410 does not replace a good response.
    pub keeps_old: bool,
    pub fallback: Fallback,
    pub withdraw_on: &'a [StatusCode],
    /// The entry belongs to one caller.
    pub is_private_cache: bool,
    /// The origin gets no credential that identifies a user. See [`Http::is_anonymous`](crate::http::Http::is_anonymous).
    pub is_anonymous: bool,
    /// The request has the caller's own range or validators.
    pub is_narrowed: bool,
    /// The request asks for a range of items, so a 206 is a complete response.
    pub is_item_range: bool,
    /// A response with `errors`, or without `data`, is never reused.
    pub is_graphql: bool,
}

impl Fallback {
    /// Returns whether a response that is not reused is kept for outages.
    pub fn keeps(self, restriction: Option<Restriction>) -> bool {
        self == Self::All || (self == Self::Public && restriction.is_none())
    }
}

impl Restriction {
    /// No policy overrides a cookie or `private`.
    pub fn of(headers: &HeaderMap, honours_origin: bool, is_private_cache: bool) -> Option<Self> {
        let (mut is_private, mut has_no_store) = (false, false);
        for line in headers.get_all(header::CACHE_CONTROL) {
            let line = String::from_utf8_lossy(line.as_bytes());
            for (name, fields) in freshness::directives(&line) {
                is_private |= (name.starts_with("private") && !is_private_cache)
                    || (name == "no-cache" && fields.is_some());
                has_no_store |= name == "no-store";
            }
        }
        let matches_nothing = |name: &[u8]| name == b"*" || HeaderName::from_bytes(name).is_err();
        if headers.contains_key(header::SET_COOKIE) {
            Some(Self::Cookie)
        } else if is_private || headers::members(headers, header::VARY).any(matches_nothing) {
            Some(Self::Private)
        } else {
            (honours_origin && has_no_store).then_some(Self::NoStore)
        }
    }
}

impl Previous {
    /// Returns whether it is a response that is no error, and may still be served.
    pub(crate) fn is_good(self) -> bool {
        matches!(self, Self::Redirect | Self::Success)
    }
}

/// Returns the status by which a response is judged: 429 for a 403 that reports throttling, as GitHub's does.
pub fn judged_status(status: StatusCode, headers: &HeaderMap) -> StatusCode {
    let is_spent = |name| headers.get(name).is_some_and(|left| left == "0");
    let is_throttled = status == StatusCode::FORBIDDEN
        && (headers.contains_key(header::RETRY_AFTER)
            || [
                "x-ratelimit-remaining",
                "x-rate-limit-remaining",
                "ratelimit-remaining",
            ]
            .into_iter()
            .any(is_spent));
    if is_throttled {
        StatusCode::TOO_MANY_REQUESTS
    } else {
        status
    }
}

/// Returns whether a status removes the stored response instead of counting as a failure.
pub fn withdraws(status: StatusCode, withdraw_on: &[StatusCode], is_private_cache: bool) -> bool {
    withdraw_on.contains(&status) || (is_private_cache && matches!(status.as_u16(), 401 | 403))
}

impl StoreRules<'_> {
    /// Decides from the head.
    pub fn verdict(
        &self,
        status: StatusCode,
        headers: &HeaderMap,
        times: ResponseTimes,
    ) -> Verdict {
        let status = judged_status(status, headers);
        // Without the challenge, git would never send the request whose response is stored.
        if self.is_anonymous
            && is_challenge(status, headers)
            && self.fallback.keeps(None)
            && !self.previous.is_good()
        {
            return Verdict::Copy;
        }
        if withdraws(status, self.withdraw_on, self.is_private_cache) {
            return match self.previous {
                Previous::Absent => Verdict::Fail,
                _ => Verdict::Withdraw,
            };
        }
        if self.is_narrowed && matches!(status.as_u16(), 206 | 304 | 412 | 416) {
            return Verdict::Relay;
        }
        let lifetime = freshness::parse(headers, times).lifetime;
        let lifetime = lifetime.filter(|_| self.honours_origin);
        if self.is_failure(status, lifetime > Some(Duration::ZERO)) {
            return Verdict::Fail;
        }
        let restriction = Restriction::of(headers, self.honours_origin, self.is_private_cache);
        // Without one of its tags, a response would be reused after that tag's invalidation.
        if restriction.is_none()
            && self.is_cacheable(status, headers, lifetime.is_some())
            && fields::tags_fit(headers, self.tags_max)
        {
            Verdict::Store
        } else if self.fallback.keeps(restriction) && is_answer(status) {
            Verdict::Copy
        } else {
            Verdict::Withdraw
        }
    }

    /// Corrects the verdict of the head by what the whole body reports.
    pub fn verdict_after_body(
        &self,
        verdict: Verdict,
        status: StatusCode,
        report: BodyReport,
    ) -> Verdict {
        match report {
            BodyReport::NotFound { .. } if status == StatusCode::BAD_REQUEST => Verdict::Withdraw,
            _ if !status.is_success() || verdict == Verdict::Fail => verdict,
            BodyReport::Value => verdict,
            BodyReport::NotFound { has_data: true } => self.without_reuse(verdict),
            BodyReport::NotFound { has_data: false } => Verdict::Withdraw,
            // The query may be at fault, so this alone does not count against the upstream.
            BodyReport::Error if self.is_graphql && !self.previous.is_good() => Verdict::Withdraw,
            BodyReport::Error => Verdict::Fail,
        }
    }

    /// Corrects a verdict for a response that must not be reused.
    pub fn without_reuse(&self, verdict: Verdict) -> Verdict {
        match verdict {
            Verdict::Store if self.fallback.keeps(None) => Verdict::Copy,
            Verdict::Store => Verdict::Withdraw,
            other => other,
        }
    }

    fn is_failure(&self, status: StatusCode, is_fresh: bool) -> bool {
        match status.as_u16() {
            404 | 410 => self.previous.is_good() && self.keeps_old,
            206 => !self.is_item_range,
            ..200 | 304 | 401 | 403 | 407 | 408 | 429 | 500.. => true,
            400.. => self.previous.is_good() || !is_fresh,
            // As to a maintenance or login page.
            302 | 303 | 307 => self.previous == Previous::Success && !is_fresh,
            _ => false,
        }
    }

    fn is_cacheable(&self, status: StatusCode, headers: &HeaderMap, has_lifetime: bool) -> bool {
        match status.as_u16() {
            404 | 410 if !has_lifetime => !self.negative_ttl.is_zero(),
            200 | 203 | 204 | 300 | 301 | 308 => true,
            302 | 307 => has_lifetime || !self.honours_origin,
            _ => {
                let mut directives = headers::members(headers, header::CACHE_CONTROL);
                has_lifetime && !directives.any(|it| it.eq_ignore_ascii_case(b"must-understand"))
            }
        }
    }
}

/// Returns whether a status describes the resource, rather than a fault of the request or the origin.
pub fn is_answer(status: StatusCode) -> bool {
    matches!(status.as_u16(), 200..400 | 404 | 410)
}

/// Returns whether a response asks the client to repeat its request with a credential.
pub fn is_challenge(status: StatusCode, headers: &HeaderMap) -> bool {
    status == StatusCode::UNAUTHORIZED && headers.contains_key(header::WWW_AUTHENTICATE)
}

#[cfg(test)]
mod tests {
    use super::{Verdict::*, *};

    const RULES: StoreRules<'_> = StoreRules {
        is_anonymous: true,
        is_narrowed: false,
        is_item_range: false,
        is_graphql: false,
        bytes_max: 1 << 20,
        tags_max: 2,
        honours_origin: true,
        negative_ttl: Duration::from_secs(5),
        previous: Previous::Absent,
        keeps_old: false,
        fallback: Fallback::None,
        withdraw_on: &[StatusCode::UNAVAILABLE_FOR_LEGAL_REASONS],
        is_private_cache: false,
    };

    fn verdict(rules: StoreRules<'_>, status: u16, field: &str) -> Verdict {
        let field = field.split_once(": ");
        let field = field.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        let times = ResponseTimes {
            requested_ms: 0,
            received_ms: 0,
        };
        rules.verdict(
            status.try_into().unwrap(),
            &HeaderMap::from_iter(field),
            times,
        )
    }

    #[test]
    fn fallback_copies_what_it_may_not_reuse() {
        for (status, field, expected) in [
            (200, "", [Store, Store, Store]),
            (200, "cache-control: no-cache", [Store, Store, Store]),
            (404, "", [Store, Store, Store]),
            (302, "cache-control: max-age=9", [Store, Store, Store]),
            (302, "", [Withdraw, Copy, Copy]),
            (200, "cache-control: no-store", [Withdraw, Withdraw, Copy]),
            (404, "cache-control: private", [Withdraw, Withdraw, Copy]),
            (
                200,
                "cache-control: no-cache=\"a\"",
                [Withdraw, Withdraw, Copy],
            ),
            (200, "set-cookie: a=b", [Withdraw, Withdraw, Copy]),
            (200, "vary: *", [Withdraw, Withdraw, Copy]),
            (200, "cache-tag: a, b", [Store; 3]),
            (200, "cache-tag: a, b, c", [Withdraw, Copy, Copy]),
            (401, "www-authenticate: Basic", [Fail, Copy, Copy]),
            (401, "", [Fail; 3]),
            (400, "cache-control: private, max-age=9", [Withdraw; 3]),
            (400, "", [Fail; 3]),
            (503, "cache-control: max-age=9", [Fail; 3]),
        ] {
            let found = [Fallback::None, Fallback::Public, Fallback::All]
                .map(|fallback| verdict(StoreRules { fallback, ..RULES }, status, field));
            assert_eq!(found, expected, "{status} {field}");
        }
    }

    #[test]
    fn stored_response_changes_the_verdict_on_an_error() {
        for (status, field, expected) in [
            (404, "", [Store, Store, Store]),
            (400, "cache-control: max-age=9", [Store, Store, Fail]),
            (302, "", [Withdraw, Withdraw, Fail]),
            (403, "", [Fail, Fail, Fail]),
            (451, "cache-control: max-age=9", [Fail, Withdraw, Withdraw]),
        ] {
            let found = [Previous::Absent, Previous::Other, Previous::Success]
                .map(|previous| verdict(StoreRules { previous, ..RULES }, status, field));
            assert_eq!(found, expected, "{status} {field}");
        }
    }

    #[test]
    fn challenge_is_kept_only_for_an_anonymous_request_without_a_good_response() {
        for (is_anonymous, is_private_cache, previous, expected) in [
            (true, false, Previous::Other, Copy),
            (true, true, Previous::Other, Copy),
            (true, false, Previous::Success, Fail),
            (true, true, Previous::Success, Withdraw),
            (false, false, Previous::Absent, Fail),
            (false, true, Previous::Other, Withdraw),
        ] {
            let rules = StoreRules {
                is_anonymous,
                is_private_cache,
                previous,
                fallback: Fallback::Public,
                ..RULES
            };
            assert_eq!(
                verdict(rules, 401, "www-authenticate: Basic"),
                expected,
                "{is_anonymous} {is_private_cache} {previous:?}"
            );
        }
    }

    #[test]
    fn private_cache_stores_private_responses_until_a_denial() {
        let rules = StoreRules {
            is_private_cache: true,
            previous: Previous::Success,
            ..RULES
        };
        for (status, field, expected) in [
            (200, "cache-control: private", Store),
            (200, "cache-control: private, no-store", Withdraw),
            (200, "set-cookie: a=b", Withdraw),
            (401, "", Withdraw),
            (403, "", Withdraw),
            (403, "x-ratelimit-remaining: 7", Withdraw),
            (403, "x-ratelimit-remaining: 0", Fail),
            (403, "retry-after: 60", Fail),
            (429, "", Fail),
        ] {
            assert_eq!(verdict(rules, status, field), expected, "{status} {field}");
        }
    }
}
