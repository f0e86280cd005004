//! Remembers the endpoints of a proxy's origin that have sent `Retry-After`. Many APIs limit one endpoint, such
//! as their search, apart from the others.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicU64, Ordering},
};

use holdfast_proto::{timeline::Millis, v1::FailureClass};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::failure::Failure;

/// Beyond this, the origin itself has to refuse the calls to a further endpoint.
const ENDPOINTS_MAX: usize = 1024;
/// A segment this long is taken for an ID, even without a digit.
const NAME_BYTES_MAX: usize = 24;

/// The throttled endpoints of one upstream, as this node has seen them.
#[derive(Default)]
pub struct Throttles {
    until: Mutex<HashMap<Endpoint, Millis>>,
    /// The latest of those times, which spares readers the lock.
    last_end: AtomicU64,
}

/// The hashes of a path without its IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Endpoint {
    path: u64,
    /// The path up to its first name. An ID may be a word, so `/users/ann` and `/users/bob` may be one endpoint.
    resource: u64,
}

impl Throttles {
    /// Holds the endpoint of a proxy's key. If another resource is throttled too, returns until when both are.
    pub(crate) fn hold(&self, key: &[u8], until: Millis, now: Millis) -> Option<Millis> {
        let endpoint = Endpoint::of(key);
        let mut held = self.until.lock();
        held.retain(|_, until| now < *until);
        if held.len() < ENDPOINTS_MAX {
            held.insert(endpoint, until);
            self.last_end.fetch_max(until, Ordering::Relaxed);
        }
        let others = held
            .iter()
            .filter(|(other, _)| other.resource != endpoint.resource);
        others.map(|(_, other)| until.min(*other)).max()
    }

    /// Returns the failure for a key whose endpoint is held.
    pub fn refusal(&self, key: &[u8], now: Millis) -> Option<Failure> {
        if now >= self.last_end.load(Ordering::Relaxed) {
            return None;
        }
        let until = *self.until.lock().get(&Endpoint::of(key))?;
        (now < until).then_some(Failure {
            next_attempt_ms: until,
            ..Failure::unstored(FailureClass::Breaker, 0, now)
        })
    }
}

impl Endpoint {
    fn of(key: &[u8]) -> Self {
        let path = key.split(|byte| matches!(byte, b'?' | b'#')).next();
        let mut segments = path.unwrap_or_default().split(|byte| *byte == b'/');
        let mut path = segments
            .next()
            .map_or(0, |proxy| xxh3_64_with_seed(proxy, 0));
        let mut resource = None;
        for segment in segments.filter(|segment| !segment.is_empty()) {
            let is_prefix =
                matches!(segment, b"api" | b"rest" | [b'v', b'0'..=b'9', ..]) && resource.is_none();
            let is_id = segment.len() >= NAME_BYTES_MAX
                || segment
                    .iter()
                    .any(|byte| matches!(byte, b'0'..=b'9' | b'@' | b'%'));
            path = xxh3_64_with_seed(if is_id && !is_prefix { b"*" } else { segment }, path);
            if !is_prefix && !is_id {
                resource.get_or_insert(path);
            }
        }
        Self {
            path,
            resource: resource.unwrap_or(path),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hold_covers_paths_that_differ_in_an_id_or_a_query() {
        let throttles = Throttles::default();
        assert_eq!(throttles.hold(b"api/v1/items/7?full", 900, 100), None);
        for (key, is_held) in [
            ("api/v1/items/8", true),
            ("api/v1/items/0b0e-42#digest", true),
            ("api/v1/items", false),
            ("api/v1/items/7/reviews", false),
            ("api/v1/orders/7", false),
        ] {
            assert_eq!(
                throttles.refusal(key.as_bytes(), 100).is_some(),
                is_held,
                "{key}"
            );
        }
        assert_eq!(throttles.refusal(b"api/v1/items/7", 900), None);
    }

    #[test]
    fn second_resource_holds_the_upstream_while_both_are_throttled() {
        let throttles = Throttles::default();
        assert_eq!(throttles.hold(b"api/v1/users/ann", 900, 100), None);
        assert_eq!(throttles.hold(b"api/v1/users/bob", 800, 100), None);
        assert_eq!(throttles.hold(b"api/v1/orders", 2000, 100), Some(900));
        assert_eq!(throttles.hold(b"api/v1/orders", 2000, 1000), None);
    }
}
