//! Finds the part of a request that keeps its reads from repeating, such as a token or a timestamp.
//!
//! A part is to blame once several misses have differed in nothing else. For a query parameter, they must also have
//! got the same response. Only hashes are kept, in a table of fixed size, where a collision restarts a count.

use holdfast_policy::proxy::{BARE_NUMBER, is_bare_number};
use holdfast_telemetry::metrics::proxy::Unprotected;
use holdfast_upstream::http::reverse::{StoredResponse, account, sessions};
use http::header::ETAG;
use parking_lot::Mutex;
use url::form_urlencoded;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

const SLOTS: usize = 8192;
/// Keeps one request from clearing the table.
const SUSPECTS_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 64;

/// A few users or tenants are ordinary.
const HEADER_VALUES: u32 = 5;
/// A few values of a parameter may happen to select the same response, such as an empty list.
const PARAMETER_VALUES: u32 = 10;
/// A parameter selects the response if that changes in more than one of so many misses.
const MISSES_PER_CHANGE: u32 = 10;
/// As many as a Unix time has.
const TIMESTAMP_DIGITS_MIN: usize = 10;

/// The recent misses of one proxy on this node.
#[derive(Default)]
pub(in crate::serve) struct MissHistory(Mutex<Vec<Slot>>);

/// The components of a missed read's cache key, and its response.
#[derive(Default)]
pub(super) struct MissedRead<'a> {
    pub(super) target: &'a str,
    pub(super) body: &'a [u8],
    /// The selecting headers, as lines of `name, value`.
    pub(super) account: &'a [u8],
    /// Whether `account` includes headers that `vary_headers` does not name.
    pub(super) varies_by_all: bool,
    /// The digests of the caller's identity and of its state, such as cookies.
    pub(super) fingerprints: Option<[[u8; 32]; 2]>,
    pub(super) has_cookie: bool,
    pub(super) response: Option<&'a StoredResponse>,
}

/// The misses that differ only in one part.
#[derive(Clone, Copy, Default)]
struct Slot {
    /// The hash of that part's name and of the other parts.
    rest: u64,
    /// Each of its values sets one bit.
    values: u64,
    misses: u32,
    /// The hash of the last response, and the number of times that it has changed.
    response: u64,
    changes: u32,
}

struct RequestPart {
    cause: Unprotected,
    name: String,
    hash: u64,
    /// The number of values from which it is blamed, if ever.
    values_min: Option<u32>,
    /// Several such parts may change together, as a timestamp and a request ID do.
    is_like_timestamp: bool,
}

impl MissHistory {
    /// Records a miss. Returns its cause, and the names of the parameters or headers that are to blame.
    pub(super) fn diagnose(&self, read: &MissedRead<'_>) -> (Unprotected, Vec<String>) {
        let (path, query) = read.target.split_once('?').unwrap_or((read.target, ""));
        let response = (!query.is_empty()).then(|| read.response_hash()).flatten();
        let parts = read.parts(query, response.is_some());
        let fixed = xxh3_64_with_seed(read.body, xxh3_64(path.as_bytes()));
        let sum = |includes: fn(&&RequestPart) -> bool| {
            let hashes = parts.iter().filter(includes).map(|part| part.hash);
            hashes.fold(fixed, u64::wrapping_add)
        };
        let whole = sum(|_| true);
        let without_timestamps = sum(|part| !part.is_like_timestamp);
        let suspects = parts.into_iter().filter(RequestPart::is_suspect);
        let mut blamed: Vec<_> = suspects.take(SUSPECTS_MAX).collect();

        let mut slots = self.0.lock();
        slots.resize(SLOTS, Slot::default());
        blamed.retain(|part| {
            let response = response.filter(|_| part.cause == Unprotected::NewParameter);
            let mut is_blamed = |others: u64| {
                let rest = xxh3_64_with_seed(part.name.as_bytes(), others);
                slots[rest as usize % SLOTS].record(rest, part, response.unwrap_or(0))
            };
            let others = whole.wrapping_sub(part.hash);
            let changes_alone = is_blamed(others);
            let is_among_several = part.is_like_timestamp && others != without_timestamps;
            (is_among_several && is_blamed(without_timestamps)) || changes_alone
        });
        drop(slots);

        let cause = blamed.first().map_or(Unprotected::Miss, |part| part.cause);
        blamed.retain(|part| part.cause == cause);
        (cause, blamed.into_iter().map(|part| part.name).collect())
    }
}

impl Slot {
    /// Records a miss, and returns whether `part` is to blame.
    fn record(&mut self, rest: u64, part: &RequestPart, response: u64) -> bool {
        if self.rest != rest {
            *self = Self {
                rest,
                response,
                ..Self::default()
            };
        }
        self.values |= 1 << (part.hash % 64);
        self.misses = self.misses.saturating_add(1);
        self.changes = self
            .changes
            .saturating_add((self.response != response).into());
        self.response = response;
        Some(self.values.count_ones()) >= part.values_min
            && self.changes <= self.misses / MISSES_PER_CHANGE
    }
}

impl MissedRead<'_> {
    /// Returns `None` for an error, which is alike for many requests, and for a body that has not arrived.
    fn response_hash(&self) -> Option<u64> {
        let response = self
            .response
            .filter(|response| response.status.is_success())?;
        if response.body.is_empty() {
            Some(xxh3_64(response.headers.get(ETAG)?.as_bytes()))
        } else {
            Some(xxh3_64(&response.body))
        }
    }

    fn parts(&self, query: &str, has_response: bool) -> Vec<RequestPart> {
        let parameters = form_urlencoded::parse(query.as_bytes()).map(|(name, value)| {
            let (name, value) = if is_bare_number(&name, &value) {
                (BARE_NUMBER, &*name)
            } else {
                (&*name, &*value)
            };
            let digits = value.bytes().filter(u8::is_ascii_digit).count();
            let values_min = has_response.then_some(PARAMETER_VALUES);
            RequestPart {
                is_like_timestamp: digits >= TIMESTAMP_DIGITS_MIN,
                ..RequestPart::new(
                    Unprotected::NewParameter,
                    name,
                    value.as_bytes(),
                    values_min,
                )
            }
        });
        let mut parts = Vec::from_iter(parameters);
        let mut add = |cause: Unprotected, name: &str, value: &[u8], values_min: Option<u32>| {
            parts.push(RequestPart::new(cause, name, value, values_min));
        };
        for line in String::from_utf8_lossy(self.account).lines() {
            let name = line.split(',').next().unwrap_or_default();
            let may_be_ignored = self.varies_by_all
                && !account::is_well_known(name.as_bytes())
                && !sessions::is_session(name);
            let values_min = may_be_ignored.then_some(HEADER_VALUES);
            add(Unprotected::NewHeader, name, line.as_bytes(), values_min);
        }
        if let Some([identity, state]) = &self.fingerprints {
            add(
                Unprotected::NewCredential,
                "credential",
                identity,
                Some(HEADER_VALUES),
            );
            let values_min = self.has_cookie.then_some(HEADER_VALUES);
            add(Unprotected::NewCookie, "cookie", state, values_min);
        }
        parts
    }
}

impl RequestPart {
    fn new(cause: Unprotected, name: &str, value: &[u8], values_min: Option<u32>) -> Self {
        Self {
            cause,
            name: name.to_owned(),
            hash: xxh3_64_with_seed(value, xxh3_64(name.as_bytes())),
            values_min,
            is_like_timestamp: false,
        }
    }

    /// Returns whether it can be blamed. A caller chooses its name, which then appears in advice.
    fn is_suspect(&self) -> bool {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"$-._[]".contains(&byte);
        self.values_min.is_some()
            && (1..=NAME_BYTES_MAX).contains(&self.name.len())
            && (self.name.bytes().all(is_plain) || self.name == BARE_NUMBER)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_telemetry::metrics::proxy::Unprotected::*;

    use super::*;

    /// Returns the diagnosis of the last of 60 misses. `N` stands for a miss's number, and `U` for one of three users.
    fn diagnosis(target: &str, account: &str, response: &str) -> (Unprotected, String) {
        let history = MissHistory::default();
        let diagnose = |run: u32| {
            let fill = |text: &str| {
                let text = text.replace('U', &(run % 3).to_string());
                text.replace('N', &run.to_string())
            };
            let encoded = format!("GET / HTTP/1.1\r\n\r\nHTTP/1.1 {}", fill(response));
            history.diagnose(&MissedRead {
                target: &fill(target),
                account: fill(account).as_bytes(),
                varies_by_all: true,
                response: Some(&StoredResponse::decode(&encoded.into()).unwrap()),
                ..Default::default()
            })
        };
        let found: Vec<_> = (0..60).map(diagnose).collect();
        assert_eq!(found[1].0, Miss, "{target} {account}");
        (found[59].0, found[59].1.join(" "))
    }

    #[test]
    fn only_a_part_that_changes_alone_is_blamed() {
        for (target, account, cause, names) in [
            ("/a?q=up&time=N", "", NewParameter, "time"),
            ("/a?t=190000000N&r=190000001N", "", NewParameter, "t r"),
            ("/a?q=up&190000000N", "", NewParameter, BARE_NUMBER),
            ("/a?0.N", "", NewParameter, BARE_NUMBER),
            ("/a?v=N", "x-a, 1\n", NewParameter, "v"),
            ("/a", "x-a, 1\nx-b, N\n", NewHeader, "x-b"),
            ("/a", "x-a, 1\n", Miss, ""),
            ("/a", "x-a, N\nx-b, N\n", Miss, ""),
            ("/a", "stripe-account, N\n", Miss, ""),
            ("/a", "x-metabase-session, N\n", Miss, ""),
            ("/a/N", "x-a, N\n", Miss, ""),
            ("/a?%60=N", "", Miss, ""),
        ] {
            let found = diagnosis(target, account, "200\r\n\r\nsame");
            assert_eq!(found, (cause, names.to_owned()), "{target} {account}");
        }
    }

    #[test]
    fn parameter_that_selects_the_response_is_not_blamed() {
        for (target, response, names) in [
            ("/a?page=N", "200\r\n\r\nN", ""),
            ("/a?since=190000000N", "200\r\n\r\nN", ""),
            ("/a?start=190000000N&end=190000001N", "200\r\n\r\nN", ""),
            ("/a?q=N", "200\r\n\r\nU", ""),
            ("/a?id=N", "404\r\n\r\nsame", ""),
            ("/a?page=N", "200\r\n\r\n", ""),
            ("/a?v=N", "200\r\netag: 1\r\n\r\n", "v"),
            ("/a?user=190000000U&_=190000000N", "200\r\n\r\nU", "_"),
        ] {
            assert_eq!(diagnosis(target, "", response).1, names, "{target}");
        }
    }
}
