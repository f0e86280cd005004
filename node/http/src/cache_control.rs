//! Parses the `Cache-Control` header of a request (RFC 9111).

use http::{HeaderMap, header::CACHE_CONTROL};

/// The request directives of `Cache-Control` that the cache honours.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct CacheControl {
    pub no_cache: bool,
    pub only_if_cached: bool,
    /// In seconds.
    pub max_age: Option<u64>,
    /// Seconds past expiry; `u64::MAX` accepts any staleness.
    pub max_stale: Option<u64>,
}

impl CacheControl {
    /// Parses the header, ignoring unknown and malformed directives.
    pub fn of(headers: &HeaderMap) -> Self {
        let mut control = Self::default();
        let lines = headers.get_all(CACHE_CONTROL).iter();
        let lines = lines.filter_map(|line| line.to_str().ok());
        for directive in lines.flat_map(|line| line.split(',')) {
            let (name, value) = match directive.split_once('=') {
                Some((name, value)) => (name, Some(value.trim().trim_matches('"'))),
                None => (directive, None),
            };
            let seconds = value.and_then(|value| value.parse().ok());
            match name.trim().to_ascii_lowercase().as_str() {
                "no-cache" => control.no_cache = true,
                "only-if-cached" => control.only_if_cached = true,
                "max-age" => control.max_age = seconds,
                "max-stale" => {
                    control.max_stale = if value.is_none() {
                        Some(u64::MAX)
                    } else {
                        seconds
                    };
                }
                _ => {}
            }
        }
        control
    }

    /// Returns whether the first answer may be unacceptable, so that the key is read again.
    pub fn may_read_twice(&self) -> bool {
        self.max_age.is_some_and(|seconds| seconds > 0) || self.max_stale.is_some()
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn cache_control_is_read_as_leniently_as_it_is_written() {
        let of = |value: &'static str| {
            let value = HeaderValue::from_static(value);
            CacheControl::of(&HeaderMap::from_iter([(CACHE_CONTROL, value)]))
        };
        let expected = CacheControl {
            no_cache: true,
            only_if_cached: true,
            max_age: Some(5),
            max_stale: Some(u64::MAX),
        };
        assert_eq!(
            of("No-Cache , max-age=\"5\",only-if-cached, max-stale"),
            expected
        );
        assert_eq!(
            of("max-age=soon, min-fresh=3, no-store"),
            CacheControl::default()
        );
        assert_eq!(of("max-stale=7").max_stale, Some(7));
    }
}
