//! Finds the endpoints that deserve a lifetime, among those that a proxy fetches for every read.
//!
//! Each node simulates a cache with each candidate lifetime for its own calls. It keeps only hashes of the responses,
//! in a table of fixed size. A collision counts as a miss, as does a response that only another node has, so the
//! simulation can only understate a saving.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use bytes::Bytes;
use holdfast_proto::{
    peer::{EndpointTrial, LifetimeTrial},
    timeline::Millis,
    v1,
};
use xxhash_rust::xxh3::xxh3_64;

use crate::masking::mask_parameters;

const CANDIDATES_MS: [Millis; 3] = [1_000, 10_000, 60_000];
/// 448 KiB, from the first call on.
const SLOTS: usize = 8192;
/// A full generation drops the colder half of its endpoints.
const ENDPOINTS_MAX: usize = 256;
/// Two generations are kept, so the figures cover up to five minutes.
const GENERATION: Duration = Duration::from_secs(150);
const OUTDATED_PERCENT_MAX: u64 = 5;
const CALLS_SAVED_MIN: u64 = 5;
/// A path segment this long that has a digit is an ID, as is one of digits only.
const ID_BYTES_MIN: usize = 8;

/// A call whose response is not reused.
pub struct UnreusedCall<'a> {
    /// The key of the entry, which is of one variant and one caller.
    pub key: &'a [u8],
    pub url: &'a [u8],
    /// A hash of the response's status, `Location` and body.
    pub content: u64,
    pub readers: u64,
    /// A lifetime would apply to the response, as it would not to a 403 or 404.
    pub is_storable: bool,
    /// A write or an invalidation has come before it, so no lifetime would have saved it.
    pub is_needed: bool,
}

/// The trials of one upstream on this node. Times are monotonic.
#[derive(Default)]
pub(super) struct LifetimeTrials {
    slots: Vec<Slot>,
    /// By endpoint, the current generation first.
    generations: [HashMap<Vec<u8>, EndpointTrial>; 2],
    generation_began: Duration,
}

/// The response that each candidate would hold for one key.
#[derive(Clone, Copy, Default)]
struct Slot {
    key: u64,
    held: [HeldResponse; CANDIDATES_MS.len()],
}

#[derive(Clone, Copy, Default)]
struct HeldResponse {
    content: u64,
    fresh_until: Millis,
}

impl LifetimeTrials {
    pub(super) fn add(&mut self, call: &UnreusedCall<'_>, now: Duration) {
        let now_ms = now.as_millis() as Millis;
        self.slots.resize(SLOTS, Slot::default());
        let key = xxh3_64(call.key);
        let slot = &mut self.slots[key as usize % SLOTS];
        if slot.key != key || call.is_needed {
            *slot = Slot {
                key,
                ..Slot::default()
            };
        }
        let endpoints = &mut self.generations[0];
        if endpoints.len() >= ENDPOINTS_MAX {
            let mut counts: Vec<u64> = endpoints.values().map(|trial| trial.reads).collect();
            let (_, &mut median, _) = counts.select_nth_unstable(ENDPOINTS_MAX / 2);
            endpoints.retain(|_, trial| trial.reads > median);
        }
        let trial = endpoints
            .entry(endpoint_of(call.url))
            .or_insert_with(|| EndpointTrial {
                key: Bytes::copy_from_slice(call.url),
                lifetimes: CANDIDATES_MS
                    .map(|ttl_ms| LifetimeTrial {
                        ttl_ms,
                        ..Default::default()
                    })
                    .into(),
                ..Default::default()
            });
        trial.has_other_urls |= trial.key != call.url;
        trial.reads += call.readers;
        for (lifetime, held) in trial.lifetimes.iter_mut().zip(&mut slot.held) {
            if now_ms >= held.fresh_until {
                held.content = call.content;
                held.fresh_until = now_ms + if call.is_storable { lifetime.ttl_ms } else { 0 };
                continue;
            }
            lifetime.calls_saved += 1;
            if held.content != call.content {
                lifetime.reads_outdated += call.readers;
            }
        }
    }

    /// Forgets the older generation once the current one has ended.
    pub(super) fn end_interval(&mut self, now: Duration) {
        if now >= self.generation_began + GENERATION {
            self.generation_began = now;
            self.generations[1] = std::mem::take(&mut self.generations[0]);
        }
    }

    /// Returns up to `count` endpoints, the most read first.
    pub(super) fn busiest(&self, count: usize) -> Vec<EndpointTrial> {
        let mut trials = merged(self.generations.iter().flat_map(HashMap::values));
        trials.sort_by_key(|trial| Reverse(trial.reads));
        trials.truncate(count);
        trials
    }
}

/// Omits the keys.
impl std::fmt::Debug for LifetimeTrials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LifetimeTrials").finish_non_exhaustive()
    }
}

/// Sums the nodes' trials, and returns a suggestion for each endpoint that rarely changes, the largest saving first.
pub(super) fn suggestions<'a>(
    upstream: &str,
    trials: impl Iterator<Item = &'a EndpointTrial>,
) -> Vec<v1::LifetimeSuggestion> {
    let suggest = |trial: &EndpointTrial| {
        let is_safe = |lifetime: &&LifetimeTrial| {
            lifetime.reads_outdated * 100 <= trial.reads * OUTDATED_PERCENT_MAX
        };
        let best = trial.lifetimes.iter().take_while(is_safe).last()?;
        let endpoint = if trial.has_other_urls {
            endpoint_of(&trial.key)
        } else {
            mask_parameters(&trial.key).into_owned()
        };
        (best.calls_saved >= CALLS_SAVED_MIN).then(|| v1::LifetimeSuggestion {
            upstream: upstream.to_owned(),
            endpoint: String::from_utf8_lossy(&endpoint).into_owned(),
            reads: trial.reads,
            ttl_ms: best.ttl_ms,
            calls_saved: best.calls_saved,
            reads_outdated: best.reads_outdated,
        })
    };
    let mut suggestions = Vec::from_iter(merged(trials).iter().filter_map(suggest));
    suggestions.sort_by_key(|suggestion| Reverse(suggestion.calls_saved));
    suggestions
}

/// Sums the trials of each endpoint.
fn merged<'a>(trials: impl Iterator<Item = &'a EndpointTrial>) -> Vec<EndpointTrial> {
    let mut sums: BTreeMap<Vec<u8>, EndpointTrial> = BTreeMap::new();
    for trial in trials {
        let add = |sum: &mut EndpointTrial| {
            sum.has_other_urls |= trial.has_other_urls || trial.key != sum.key;
            sum.reads += trial.reads;
            for (total, lifetime) in sum.lifetimes.iter_mut().zip(&trial.lifetimes) {
                total.calls_saved += lifetime.calls_saved;
                total.reads_outdated += lifetime.reads_outdated;
            }
        };
        sums.entry(endpoint_of(&trial.key))
            .and_modify(add)
            .or_insert_with(|| trial.clone());
    }
    sums.into_values().collect()
}

/// Returns the key of a URL with placeholders for the IDs in its path and for its query. The result is no
/// pattern for a policy, where `*` would also match the longer paths, which may change more often.
fn endpoint_of(url: &[u8]) -> Vec<u8> {
    let path = url.split(|byte| *byte == b'?').next().unwrap_or_default();
    let mut segments = path.split(|byte| *byte == b'/');
    // The proxy's name.
    let mut endpoint = segments.next().unwrap_or_default().to_vec();
    for segment in segments {
        let digits = segment.iter().filter(|byte| byte.is_ascii_digit()).count();
        let is_id = digits > 0 && (digits == segment.len() || segment.len() >= ID_BYTES_MIN);
        endpoint.push(b'/');
        endpoint.extend_from_slice(if is_id { b"{id}" } else { segment });
    }
    if path.len() < url.len() {
        endpoint.extend_from_slice(b"?{query}");
    }
    endpoint
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(trials: &mut LifetimeTrials, url: &str, content: u64, is_needed: bool, now_ms: Millis) {
        let url = url.as_bytes();
        let call = UnreusedCall {
            key: url,
            url,
            content,
            readers: 1,
            is_storable: true,
            is_needed,
        };
        trials.add(&call, Duration::from_millis(now_ms));
    }

    fn suggested(trials: &LifetimeTrials) -> Vec<(String, Millis, u64, u64)> {
        let found = suggestions("api", trials.busiest(ENDPOINTS_MAX).iter()).into_iter();
        found
            .map(|one| {
                (
                    one.endpoint,
                    one.ttl_ms,
                    one.calls_saved,
                    one.reads_outdated,
                )
            })
            .collect()
    }

    #[test]
    fn lifetime_fits_the_pace_of_changes() {
        let mut trials = LifetimeTrials::default();
        for tick in 0..1200 {
            let now_ms = tick * 100;
            call(&mut trials, "api/countries?key=secret", 0, false, now_ms);
            call(
                &mut trials,
                "api/rates",
                u64::from(now_ms >= 15_000),
                false,
                now_ms,
            );
            call(&mut trials, "api/clock", tick, false, now_ms);
            call(
                &mut trials,
                &format!("api/v2/users/{}", tick % 4),
                tick % 4,
                false,
                now_ms,
            );
            // A write precedes each change.
            call(&mut trials, "api/cart", tick / 10, tick % 10 == 0, now_ms);
        }
        let expected = [
            ("api/countries?key=***", 60_000, 1198, 0),
            ("api/v2/users/{id}", 60_000, 1192, 0),
            ("api/rates", 10_000, 1188, 50),
            ("api/cart", 60_000, 1080, 0),
        ];
        let expected =
            expected.map(|(url, ttl, saved, outdated)| (url.to_owned(), ttl, saved, outdated));
        assert_eq!(suggested(&trials), expected);
        trials.end_interval(GENERATION);
        assert_eq!(suggested(&trials), expected);
        trials.end_interval(2 * GENERATION);
        assert_eq!(suggested(&trials), []);
    }

    #[test]
    fn scan_neither_grows_the_trials_nor_displaces_a_busy_endpoint() {
        let mut trials = LifetimeTrials::default();
        for number in 0..5_000 {
            call(&mut trials, &format!("api/x{number}"), 0, false, 0);
            if number % 20 == 0 {
                call(&mut trials, "api/busy", 0, false, 0);
            }
            assert!(trials.generations[0].len() <= ENDPOINTS_MAX);
        }
        assert_eq!(suggested(&trials)[0].0, "api/busy");
    }
}
