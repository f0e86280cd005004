//! Finds the part of a request that keeps its reads from repeating, such as a token or a timestamp.
//!
//! A part is to blame once several misses have differed in nothing else. Only hashes are kept, in a table of
//! fixed size, where a collision restarts a count.

use parking_lot::Mutex;
use url::form_urlencoded;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::{
    telemetry::metrics::proxy::Unprotected,
    upstream::http::reverse::{account, sessions},
};

const SLOTS: usize = 8192;
/// Keeps one request from clearing the table.
const SUSPECTS_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 64;

/// The number of values from which a timestamp or a nonce is blamed.
const NONCE_VALUES: u32 = 3;
/// A few users or tenants are ordinary.
const HEADER_VALUES: u32 = 5;
/// Most parameters select a response.
const PARAMETER_VALUES: u32 = 20;

/// As many as a Unix time has.
const NONCE_DIGITS_MIN: usize = 10;
const NONCE_NAMES: [&str; 8] = ["_", "cb", "nonce", "rand", "t", "time", "timestamp", "ts"];
/// A parameter whose name ends like this is never blamed, because ignoring it would give wrong responses.
const SELECTING_ENDINGS: [&str; 14] = [
    "after",
    "cursor",
    "id",
    "ids",
    "index",
    "marker",
    "name",
    "offset",
    "page",
    "pagetoken",
    "q",
    "query",
    "search",
    "skip",
];
const TRACING_ENDINGS: [&str; 3] = ["correlationid", "requestid", "traceid"];

/// The recent misses of one proxy on this node.
#[derive(Default)]
pub(in crate::proxy) struct MissHistory(Mutex<Vec<Slot>>);

/// The components of a missed read's cache key.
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
}

/// The misses that differ only in one part.
#[derive(Clone, Copy, Default)]
struct Slot {
    /// The hash of that part's name and of the other parts.
    rest: u64,
    /// Each of its values sets one bit.
    values: u64,
}

struct RequestPart {
    cause: Unprotected,
    name: String,
    hash: u64,
    /// The number of values from which it is blamed, if ever.
    values_min: Option<u32>,
}

impl MissHistory {
    /// Records a miss. Returns its cause, and the names of the parameters or headers that are to blame.
    pub(super) fn diagnose(&self, read: &MissedRead<'_>) -> (Unprotected, Vec<String>) {
        let (path, query) = read.target.split_once('?').unwrap_or((read.target, ""));
        let parts = read.parts(query);
        let fixed = xxh3_64_with_seed(read.body, xxh3_64(path.as_bytes()));
        let whole = parts
            .iter()
            .map(RequestPart::summand)
            .fold(fixed, u64::wrapping_add);
        let suspects = parts.into_iter().filter(RequestPart::is_suspect);
        let mut blamed: Vec<_> = suspects.take(SUSPECTS_MAX).collect();

        let mut slots = self.0.lock();
        slots.resize(SLOTS, Slot::default());
        blamed.retain(|part| {
            let rest = xxh3_64_with_seed(part.name.as_bytes(), whole.wrapping_sub(part.summand()));
            let slot = &mut slots[rest as usize % SLOTS];
            if slot.rest != rest {
                *slot = Slot { rest, values: 0 };
            }
            slot.values |= 1 << (part.hash % 64);
            Some(slot.values.count_ones()) >= part.values_min
        });
        drop(slots);

        let cause = blamed.first().map_or(Unprotected::Miss, |part| part.cause);
        blamed.retain(|part| part.cause == cause);
        (cause, blamed.into_iter().map(|part| part.name).collect())
    }
}

impl MissedRead<'_> {
    fn parts(&self, query: &str) -> Vec<RequestPart> {
        let mut parts = Vec::new();
        let mut add = |cause: Unprotected, name: &str, value: &[u8], values_min: Option<u32>| {
            parts.push(RequestPart {
                cause,
                name: name.to_owned(),
                hash: xxh3_64_with_seed(value, xxh3_64(name.as_bytes())),
                values_min,
            });
        };
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            let values_min = parameter_values_min(&name, &value);
            add(
                Unprotected::NewParameter,
                &name,
                value.as_bytes(),
                values_min,
            );
        }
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
    /// Returns its share of the request's hash. Timestamps have none, because several may change together, as
    /// the ends of a range do.
    fn summand(&self) -> u64 {
        if self.values_min == Some(NONCE_VALUES) {
            0
        } else {
            self.hash
        }
    }

    /// Returns whether it can be blamed. A caller chooses its name, which then appears in advice.
    fn is_suspect(&self) -> bool {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"$-._[]".contains(&byte);
        self.values_min.is_some()
            && (1..=NAME_BYTES_MAX).contains(&self.name.len())
            && self.name.bytes().all(is_plain)
    }
}

fn parameter_values_min(name: &str, value: &str) -> Option<u32> {
    let name = name.to_ascii_lowercase();
    let letters = name.replace(|letter: char| !letter.is_ascii_alphabetic(), "");
    let ends_like = |endings: &[&str]| endings.iter().any(|ending| letters.ends_with(ending));
    if NONCE_NAMES.contains(&name.as_str()) || ends_like(&TRACING_ENDINGS) {
        Some(NONCE_VALUES)
    } else if ends_like(&SELECTING_ENDINGS) {
        None
    } else if value.bytes().filter(u8::is_ascii_digit).count() >= NONCE_DIGITS_MIN {
        Some(NONCE_VALUES)
    } else {
        Some(PARAMETER_VALUES)
    }
}

#[cfg(test)]
mod tests {
    use super::{Unprotected::*, *};

    #[test]
    fn only_a_part_that_changes_alone_is_blamed() {
        for (target, account, cause, names) in [
            ("/a?q=up&time=N", "", NewParameter, "time"),
            (
                "/a?start=190000000N&end=190000001N",
                "",
                NewParameter,
                "start end",
            ),
            ("/a?v=N", "x-a, 1\n", NewParameter, "v"),
            ("/a", "x-a, 1\nx-b, N\n", NewHeader, "x-b"),
            ("/a", "x-a, 1\n", Miss, ""),
            ("/a", "x-a, N\nx-b, N\n", Miss, ""),
            ("/a", "stripe-account, N\n", Miss, ""),
            ("/a", "x-metabase-session, N\n", Miss, ""),
            ("/a/N", "x-a, N\n", Miss, ""),
            ("/a?page=N", "", Miss, ""),
            ("/a?user_id=190000000N", "", Miss, ""),
            ("/a?%60=N", "", Miss, ""),
        ] {
            let history = MissHistory::default();
            let diagnose = |run: u32| {
                history.diagnose(&MissedRead {
                    target: &target.replace('N', &run.to_string()),
                    account: account.replace('N', &run.to_string()).as_bytes(),
                    varies_by_all: true,
                    ..Default::default()
                })
            };
            let found: Vec<_> = (0..60).map(diagnose).collect();
            assert_eq!(found[1].0, Miss, "{target} {account}");
            let last = (found[59].0, found[59].1.join(" "));
            assert_eq!(last, (cause, names.to_owned()), "{target} {account}");
        }
    }
}
