//! Validates a Set, Touch or CompleteLease against the API's limits and builds its command, with the
//! TTL, stale windows and tags of the request and the key's policy. All functions are pure.

use std::time::Duration;

use holdfast_error::Error;
use holdfast_policy::{Policy, rules::Rules, write::WriteRules};
use holdfast_proto::{
    Key, Revision,
    limits::{CONTENT_TYPE_BYTES_MAX, TAG_BYTES_MAX, TAGS_MAX},
    peer::{self, Lifetime, command::Op},
    redis_hash,
    timeline::{FOREVER, Millis},
    v1::{self, Origin},
};
use holdfast_raft::txn::policy_tags_first;
use holdfast_upstream::CacheDirectives;

use crate::{
    checked_key,
    times::{instant, millis},
};

/// A Set whose fields are within the API's limits.
#[derive(Debug)]
pub(crate) struct CheckedSet {
    key: Key,
    request: v1::SetRequest,
    times: RequestedLifetime,
}

/// A Touch whose fields are within the API's limits.
#[derive(Debug)]
pub(crate) struct CheckedTouch {
    key: Key,
    times: RequestedLifetime,
    if_version: Option<Revision>,
}

/// The TTL and stale windows that a request specifies.
#[derive(Debug)]
struct RequestedLifetime {
    freshness: Freshness,
    stale_while_revalidate: Option<Millis>,
    stale_if_error: Option<Millis>,
}

/// How a value was computed under a lease.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LeaseComputation {
    pub(crate) took: Duration,
    /// Nothing was stored before.
    pub(crate) after_miss: bool,
}

/// The freshness lifetime that a request specifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Freshness {
    /// The policy's TTL, or forever without a policy.
    Unspecified,
    Ttl(Millis),
    Until(Millis),
}

impl CheckedSet {
    /// Validates everything except the value's size, whose limit depends on the policy.
    pub(crate) fn check(mut request: v1::SetRequest) -> Result<Self, Error> {
        let key = checked_key(std::mem::take(&mut request.key))?;
        let times = RequestedLifetime::check(
            (request.ttl, request.expires_at),
            request.stale_while_revalidate,
            request.stale_if_error,
        )?;
        check_tags(&request.tags)?;
        check_content_type(&request.content_type)?;
        if request.content_type == redis_hash::CONTENT_TYPE && !redis_hash::is_valid(&request.value)
        {
            let message = "the content type is that of a Redis hash; give one or more distinct fields as netstrings, such as `4:user,3:Ada,`, or use another content type";
            return Err(Error::field("value", message));
        }
        if request.if_version.is_some() && request.if_absent {
            let message = "set at most one of `if_version` and `if_absent`";
            return Err(Error::field("if_absent", message));
        }
        Ok(Self {
            key,
            request,
            times,
        })
    }

    pub(crate) fn key(&self) -> &Key {
        &self.key
    }

    /// Builds the record under the key's rules. `now` is log time; `random` is in [0, 1).
    pub(crate) fn into_set(
        self,
        rules: WriteRules<'_>,
        now: Millis,
        random: f64,
    ) -> Result<peer::Set, Error> {
        check_size(self.request.value.len(), rules)?;
        let policy = rules.timing();
        let lifetime = self.times.of_write(policy, now, random);
        let request = self.request;
        let tags = policy_tags_first(&rules.tags(&self.key), request.tags);
        Ok(peer::Set {
            key: self.key.as_bytes().clone(),
            value: request.value,
            content_type: request.content_type,
            tags,
            lifetime: Some(lifetime),
            expires_at_ms: self.times.freshness.until(),
            if_version: request.if_version,
            if_absent: request.if_absent,
            keep_ttl: false,
            origin: origin(policy).into(),
        })
    }

    /// Builds the command that completes a lease. The value gets the lifetime of a fetched one.
    pub(crate) fn into_completion(
        self,
        lease_id: u64,
        rules: &Rules,
        now: Millis,
        random: f64,
        computation: LeaseComputation,
    ) -> Result<Op, Error> {
        let (policy, rules) = (rules.leased(&self.key), rules.for_write(&self.key));
        check_size(self.request.value.len(), rules)?;
        let mut lifetime = Lifetime {
            // No upstream can revalidate the value, so it is not kept after it expires.
            keep_ms: 0,
            ..self.times.lifetime(Some(policy), now, random, computation)
        };
        // The interval would keep the value of a slow load fresh past its expiry. With 0, it would
        // look invalidated.
        if self.times.is_expiry() {
            lifetime.min_refresh_interval_ms = 1;
        }
        let request = self.request;
        let tags = policy_tags_first(&rules.tags(&self.key), request.tags);
        Ok(Op::CompleteLease(peer::CompleteLease {
            key: self.key.into(),
            id: lease_id,
            value: request.value,
            content_type: request.content_type,
            tags,
            lifetime: Some(lifetime),
            expires_at_ms: self.times.freshness.until(),
            is_negative: false,
        }))
    }

    /// Builds the command that completes a lease with "not found", which has no stale windows.
    pub(crate) fn into_not_found(
        self,
        lease_id: u64,
        rules: &Rules,
        random: f64,
        took: Duration,
    ) -> Op {
        let mut policy = rules.leased(&self.key).clone();
        if let Freshness::Ttl(ttl) = self.times.freshness {
            policy.negative_ttl = Duration::from_millis(ttl);
        }
        let policy_tags = rules.for_write(&self.key).tags(&self.key);
        Op::CompleteLease(peer::CompleteLease {
            key: self.key.into(),
            id: lease_id,
            tags: policy_tags_first(&policy_tags, self.request.tags),
            lifetime: Some(Lifetime {
                stale_while_revalidate_ms: 0,
                ..policy.negative_lifetime(random, took)
            }),
            is_negative: true,
            ..Default::default()
        })
    }
}

impl CheckedTouch {
    pub(crate) fn check(request: v1::TouchRequest) -> Result<Self, Error> {
        let key = checked_key(request.key)?;
        let times = RequestedLifetime::check(
            (request.ttl, request.expires_at),
            request.stale_while_revalidate,
            request.stale_if_error,
        )?;
        Ok(Self {
            key,
            times,
            if_version: request.if_version,
        })
    }

    pub(crate) fn key(&self) -> &Key {
        &self.key
    }

    /// Builds the record, like [`CheckedSet::into_set`].
    pub(crate) fn into_touch(
        self,
        policy: Option<&Policy>,
        now: Millis,
        random: f64,
    ) -> peer::Touch {
        peer::Touch {
            lifetime: Some(self.times.of_write(policy, now, random)),
            expires_at_ms: self.times.freshness.until(),
            if_version: self.if_version,
            key: self.key.into(),
        }
    }
}

impl RequestedLifetime {
    fn check(
        freshness: (
            Option<prost_types::Duration>,
            Option<prost_types::Timestamp>,
        ),
        stale_while_revalidate: Option<prost_types::Duration>,
        stale_if_error: Option<prost_types::Duration>,
    ) -> Result<Self, Error> {
        let freshness = match freshness {
            (Some(_), Some(_)) => {
                let message = "set at most one of `ttl` and `expires_at`";
                return Err(Error::field("expires_at", message));
            }
            (Some(ttl), None) => match millis("ttl", ttl)? {
                0 => return Err(Error::field("ttl", "must be greater than 0")),
                ttl => Freshness::Ttl(ttl),
            },
            (None, Some(at)) => Freshness::Until(instant("expires_at", at)?),
            (None, None) => Freshness::Unspecified,
        };
        let window = |field, duration: Option<prost_types::Duration>| {
            duration.map(|duration| millis(field, duration)).transpose()
        };
        Ok(Self {
            freshness,
            stale_while_revalidate: window("stale_while_revalidate", stale_while_revalidate)?,
            stale_if_error: window("stale_if_error", stale_if_error)?,
        })
    }

    /// Returns the lifetime of a Set or Touch. Without stale windows the TTL is an expiry, which the
    /// policy's jitter must not shorten.
    fn of_write(&self, policy: Option<&Policy>, now: Millis, random: f64) -> Lifetime {
        let random = if self.is_expiry() { 0.0 } else { random };
        self.lifetime(policy, now, random, LeaseComputation::default())
    }

    fn is_expiry(&self) -> bool {
        self.stale_while_revalidate == Some(0) && self.stale_if_error == Some(0)
    }

    /// Returns the lifetime that the request specifies. For a key with a policy, the policy supplies
    /// the defaults and the refresh point.
    fn lifetime(
        &self,
        policy: Option<&Policy>,
        now: Millis,
        random: f64,
        computation: LeaseComputation,
    ) -> Lifetime {
        let mut lifetime = match policy {
            None => Lifetime {
                fresh_ms: FOREVER,
                refresh_after_ms: FOREVER,
                ..Lifetime::default()
            },
            Some(policy) => policy_lifetime(self.freshness, policy, now, random, computation),
        };
        if let (Freshness::Ttl(ttl), None) | (Freshness::Ttl(ttl @ FOREVER), Some(_)) =
            (self.freshness, policy)
        {
            lifetime.fresh_ms = ttl;
        }
        lifetime.stale_while_revalidate_ms = self
            .stale_while_revalidate
            .unwrap_or(lifetime.stale_while_revalidate_ms);
        lifetime.stale_if_error_ms = self.stale_if_error.unwrap_or(lifetime.stale_if_error_ms);
        lifetime
    }
}

/// Returns the origin of a value that a client writes.
pub(crate) fn origin(policy: Option<&Policy>) -> Origin {
    policy.map_or(Origin::Plain, |_| Origin::Set)
}

fn check_size(size: usize, rules: WriteRules<'_>) -> Result<(), Error> {
    let limit = rules.max_value_bytes;
    match size as u64 {
        size if size > limit => Err(Error::too_large(
            "value",
            format_args!("{size} bytes exceeds the limit of {limit} bytes"),
        )),
        _ => Ok(()),
    }
}

fn check_tags(tags: &[String]) -> Result<(), Error> {
    if tags.len() > TAGS_MAX {
        let message = format_args!("a value cannot have more than {TAGS_MAX} tags");
        return Err(Error::field("tags", message));
    }
    let mut lengths = tags.iter().map(String::len);
    match lengths.find(|length| !(1..=TAG_BYTES_MAX).contains(length)) {
        Some(length) => Err(Error::field(
            "tags",
            format_args!("a tag has {length} bytes; each tag must have 1 to {TAG_BYTES_MAX} bytes"),
        )),
        None => Ok(()),
    }
}

/// Checks that the content type is a valid header value, because other protocols send it as one.
fn check_content_type(content_type: &str) -> Result<(), Error> {
    if content_type.len() > CONTENT_TYPE_BYTES_MAX {
        let length = content_type.len();
        let message =
            format_args!("{length} bytes exceeds the limit of {CONTENT_TYPE_BYTES_MAX} bytes");
        return Err(Error::field("content_type", message));
    }
    let is_printable = |byte| (b' '..=b'~').contains(&byte);
    if content_type.bytes().all(is_printable) {
        return Ok(());
    }
    let message = "must contain only printable ASCII characters";
    Err(Error::field("content_type", message))
}

impl Freshness {
    fn until(self) -> Option<Millis> {
        match self {
            Self::Until(at) => Some(at),
            Self::Unspecified | Self::Ttl(_) => None,
        }
    }
}

fn policy_lifetime(
    freshness: Freshness,
    policy: &Policy,
    now: Millis,
    random: f64,
    computation: LeaseComputation,
) -> Lifetime {
    let no_directives = CacheDirectives::default();
    let LeaseComputation { took, after_miss } = computation;
    let ttl = match freshness {
        // A value that never goes stale is refreshed as often as the policy's own.
        Freshness::Unspecified | Freshness::Ttl(FOREVER) => {
            return policy.lifetime(&no_directives, random, took, after_miss);
        }
        Freshness::Ttl(ttl) => ttl,
        Freshness::Until(at) => at.saturating_sub(now),
    };
    let policy = Policy {
        ttl: Duration::from_millis(ttl),
        min_ttl: Duration::ZERO,
        max_ttl: Duration::MAX,
        ..policy.clone()
    };
    policy.lifetime(&no_directives, random, took, after_miss)
}

#[cfg(test)]
mod tests {
    use holdfast_error::Code;
    use holdfast_policy::{Policies, Window, glob::Glob};
    use prost_types::{Duration as Proto, Timestamp};

    use super::*;
    use crate::times::FOREVER_SECONDS;

    fn seconds(seconds: i64) -> Option<Proto> {
        duration(seconds, 0)
    }

    fn duration(seconds: i64, nanos: i32) -> Option<Proto> {
        Some(Proto { seconds, nanos })
    }

    fn at(seconds: i64, nanos: i32) -> Option<Timestamp> {
        Some(Timestamp { seconds, nanos })
    }

    fn checked(change: impl FnOnce(&mut v1::SetRequest)) -> Result<CheckedSet, (Code, String)> {
        let mut request = v1::SetRequest {
            key: "k".into(),
            ..Default::default()
        };
        change(&mut request);
        CheckedSet::check(request)
            .map_err(|error| (error.code(), error.metadata("field").unwrap().to_owned()))
    }

    #[test]
    fn invalid_set_names_its_field() {
        type Change = fn(&mut v1::SetRequest);
        let cases: [(&str, Change); 18] = [
            ("key", |set| set.key.clear()),
            ("key", |set| set.key = vec![0; 1025].into()),
            ("ttl", |set| set.ttl = seconds(0)),
            ("ttl", |set| set.ttl = seconds(-1)),
            ("ttl", |set| set.ttl = duration(0, -1)),
            ("ttl", |set| set.ttl = duration(1, 1_000_000_000)),
            ("ttl", |set| set.ttl = seconds(FOREVER_SECONDS + 1)),
            ("expires_at", |set| {
                (set.ttl, set.expires_at) = (seconds(1), Some(Timestamp::default()))
            }),
            ("expires_at", |set| set.expires_at = at(-1, 0)),
            ("expires_at", |set| set.expires_at = at(i64::MAX, 0)),
            ("stale_while_revalidate", |set| {
                set.stale_while_revalidate = seconds(-1)
            }),
            ("stale_if_error", |set| set.stale_if_error = seconds(-1)),
            ("tags", |set| set.tags = vec!["t".into(); 65]),
            ("tags", |set| set.tags = vec![String::new()]),
            ("tags", |set| set.tags = vec!["t".repeat(257)]),
            ("content_type", |set| set.content_type = "t".repeat(257)),
            ("content_type", |set| {
                set.content_type = "text/plain\r\nx: y".into()
            }),
            ("if_absent", |set| {
                (set.if_version, set.if_absent) = (Some(1), true)
            }),
        ];
        for (field, change) in cases {
            assert_eq!(
                checked(change).unwrap_err(),
                (Code::InvalidArgument, field.to_owned())
            );
        }
    }

    #[test]
    fn the_bounds_themselves_are_allowed() {
        let freshness = |change: fn(&mut v1::SetRequest)| checked(change).unwrap().times.freshness;
        assert_eq!(freshness(|_| ()), Freshness::Unspecified);
        assert_eq!(freshness(|set| set.ttl = duration(0, 1)), Freshness::Ttl(1));
        assert_eq!(
            freshness(|set| set.ttl = seconds(FOREVER_SECONDS)),
            Freshness::Ttl(FOREVER)
        );
        assert_eq!(
            freshness(|set| set.expires_at = at(2, 999_999)),
            Freshness::Until(2_000)
        );
        assert!(checked(|set| set.tags = vec!["t".repeat(256); 64]).is_ok());
        let window = |given| checked(|set| set.stale_if_error = given).unwrap().times;
        assert_eq!(window(seconds(0)).stale_if_error, Some(0));
        assert_eq!(
            window(seconds(FOREVER_SECONDS)).stale_if_error,
            Some(FOREVER)
        );
    }

    fn policy(max_value_bytes: u64) -> Policy {
        Policy {
            stale_if_error: Window::Forever,
            max_value_bytes,
            ..Policy::new(Glob::parse("*").unwrap(), "u")
        }
    }

    #[test]
    fn a_value_has_the_size_its_policy_allows_and_never_more_than_8_mib() {
        let size = |size, policy: Option<&Policy>| {
            let policies = Policies::from_iter(policy.cloned());
            check_size(size, policies.for_write(b"k"))
                .err()
                .map(|error| (error.code(), error.reason().to_owned()))
        };
        let too_large = Some((Code::ResourceExhausted, "TOO_LARGE".to_owned()));
        assert_eq!(size(1 << 20, None), None);
        assert_eq!(size((1 << 20) + 1, None), too_large);
        assert_eq!(size(10, Some(&policy(10))), None);
        assert_eq!(size(11, Some(&policy(10))), too_large);
        assert_eq!(size((8 << 20) + 1, Some(&policy(u64::MAX))), too_large);
    }

    fn freshness(change: fn(&mut v1::SetRequest), policy: Option<&Policy>) -> Lifetime {
        let set = checked(change).unwrap();
        set.times
            .lifetime(policy, 100_000, 0.0, LeaseComputation::default())
    }

    #[test]
    fn plain_entry_uses_the_requested_lifetime() {
        let forever = Lifetime {
            fresh_ms: FOREVER,
            refresh_after_ms: FOREVER,
            ..Default::default()
        };
        assert_eq!(freshness(|_| (), None), forever);
        assert_eq!(
            freshness(|set| set.ttl = seconds(5), None),
            Lifetime {
                fresh_ms: 5_000,
                ..forever
            }
        );
        assert_eq!(
            freshness(|set| set.stale_if_error = seconds(7), None),
            Lifetime {
                stale_if_error_ms: 7_000,
                ..forever
            }
        );
    }

    #[test]
    fn a_set_on_a_key_with_an_upstream_gets_a_full_lifetime() {
        let policy = policy(1 << 20);
        let full = policy.lifetime(&CacheDirectives::default(), 0.0, Duration::ZERO, false);
        assert_eq!((full.fresh_ms, full.refresh_after_ms), (60_000, 48_000));
        assert_eq!(freshness(|_| (), Some(&policy)), full);
        let named = freshness(
            |set| (set.ttl, set.stale_while_revalidate) = (seconds(10), seconds(0)),
            Some(&policy),
        );
        assert_eq!((named.fresh_ms, named.refresh_after_ms), (10_000, 8_000));
        assert_eq!(
            (named.stale_while_revalidate_ms, named.stale_if_error_ms),
            (0, FOREVER)
        );
        // Until 110 s, judged at 100 s: the refresh comes before that.
        assert_eq!(
            freshness(|set| set.expires_at = at(110, 0), Some(&policy)).refresh_after_ms,
            8_000
        );
        let forever = freshness(|set| set.ttl = seconds(FOREVER_SECONDS), Some(&policy));
        assert_eq!(
            (forever.fresh_ms, forever.refresh_after_ms),
            (FOREVER, 48_000)
        );
    }
}
