//! Validates the consistency and fetch options of a read.

use std::time::Duration;

use bytes::Bytes;
use holdfast_error::Error;
use holdfast_policy::{
    Policy,
    rules::{FetchingPolicy, Rules},
};
use holdfast_proto::{
    Token,
    limits::BATCH_KEYS_MAX,
    peer::{QueryShardRequest, ReadRequest},
    timeline::Millis,
    v1::{self, Consistency, FetchOnMiss, OnBehind},
};
use holdfast_raft::{ReadRequirement, Replica, View};
use holdfast_telemetry::metrics::usage::UpstreamReads;

use crate::times::millis;

/// The validated options of a read.
#[derive(Debug, Clone)]
pub(crate) struct ReadOptions {
    pub(crate) requirement: ReadRequirement,
    /// Whether a replica that is behind may serve the read anyway.
    pub(crate) allows_stale: bool,
    /// The original parameters, for forwarding to the leader.
    pub(crate) params: ConsistencyParams,
    pub(crate) fetch: FetchOptions,
}

/// The consistency fields of a request, before validation.
#[derive(Debug, Clone, Default)]
pub(crate) struct ConsistencyParams {
    pub(crate) consistency: i32,
    pub(crate) token: Bytes,
    pub(crate) max_staleness: Option<prost_types::Duration>,
    pub(crate) on_behind: i32,
}

/// Which stored values a read accepts, and when it fetches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct FetchOptions {
    /// The maximum age of an acceptable value.
    pub(crate) max_age: Option<Millis>,
    /// Never fetch, wait for a fetch, or trigger a refresh.
    pub(crate) only_if_cached: bool,
    /// Fetch regardless of what is stored.
    pub(crate) no_cache: bool,
    pub(crate) fetch_on_miss: FetchOnMiss,
    /// Whether the consistency level accepts the values that failover mode fetches.
    pub(crate) allows_overlay: bool,
    /// Another node asks again, now that it has reserved memory for the values.
    pub(crate) is_repeat: bool,
}

impl Default for ReadOptions {
    /// Returns the options of a request that sets none.
    fn default() -> Self {
        Self {
            requirement: ReadRequirement::Anything,
            allows_stale: false,
            params: ConsistencyParams::default(),
            fetch: FetchOptions::default(),
        }
    }
}

macro_rules! consistency_from {
    ($($request:ty),+) => {$(
        impl From<&$request> for ConsistencyParams {
            fn from(request: &$request) -> Self {
                Self {
                    consistency: request.consistency,
                    token: request.token.clone(),
                    max_staleness: request.max_staleness,
                    on_behind: request.on_behind,
                }
            }
        }
    )+};
}

consistency_from! { v1::GetRequest, v1::BatchGetRequest, v1::AtomicGetRequest, v1::ScanRequest }
consistency_from! { v1::InspectRequest, v1::PreviewRequest, QueryShardRequest, ReadRequest }

impl ConsistencyParams {
    /// Returns whether `request` has these parameters.
    #[inline]
    pub(super) fn is_of(&self, request: &v1::GetRequest) -> bool {
        self.consistency == request.consistency
            && self.on_behind == request.on_behind
            && self.max_staleness == request.max_staleness
            && self.token == request.token
    }
}

impl FetchOptions {
    #[inline]
    pub(crate) fn of(request: &v1::GetRequest) -> Result<Self, Error> {
        let max_age = request.max_age.map(|max_age| millis("max_age", max_age));
        Ok(Self {
            max_age: max_age.transpose()?,
            only_if_cached: request.only_if_cached,
            no_cache: request.no_cache,
            fetch_on_miss: FetchOnMiss::try_from(request.fetch_on_miss)
                .map_err(|_| Error::field("fetch_on_miss", "unknown enum value"))?,
            allows_overlay: allows_overlay(request.consistency()),
            is_repeat: false,
        })
    }

    pub(crate) fn check(self) -> Result<Self, Error> {
        if self.only_if_cached && self.no_cache {
            Err(Error::field(
                "no_cache",
                "set at most one of `only_if_cached` and `no_cache`",
            ))
        } else {
            Ok(self)
        }
    }

    /// Returns whether a value satisfies `max_age`.
    pub(crate) fn accepts_age(&self, view: &View, now: Millis) -> bool {
        self.max_age
            .is_none_or(|max_age| view.timeline().age(now) <= max_age)
    }

    /// Returns whether the options change nothing about a hit of a fresh entry.
    #[inline]
    pub(super) fn takes_any_fresh_value(&self) -> bool {
        self.max_age.is_none() && !self.no_cache && !self.only_if_cached
    }

    /// Returns the upstream's counters for the read. One that never calls an upstream saves no call.
    #[inline]
    pub(super) fn counters<'r>(
        &self,
        rules: &'r Rules,
        fetching: Option<FetchingPolicy<'_>>,
    ) -> Option<&'r UpstreamReads> {
        let reads = rules.policy_reads(fetching?.position);
        reads.filter(|_| !self.only_if_cached && !self.is_repeat)
    }

    /// Returns the age beyond which a stored value of a key with an upstream is fetched again.
    pub(super) fn age_limit(&self) -> Option<Millis> {
        if self.no_cache { Some(0) } else { self.max_age }
    }

    /// Returns whether a miss is answered before its fetch ends. A `no_cache` read waits unless the
    /// request itself sets ASYNC.
    pub(crate) fn is_async(&self, policy: &Policy) -> bool {
        match self.fetch_on_miss {
            FetchOnMiss::Unspecified => {
                policy.fetch_on_miss == holdfast_policy::FetchOnMiss::Async && !self.no_cache
            }
            FetchOnMiss::Sync => false,
            FetchOnMiss::Async => true,
        }
    }
}

impl ReadOptions {
    /// Returns the time at which the read evaluates expiry, once `replica` meets its requirement.
    pub(crate) fn now(&self, replica: &Replica) -> Millis {
        if self.requirement == ReadRequirement::Everything {
            replica.read_index_time()
        } else {
            replica.now()
        }
    }

    pub(crate) fn parse(params: ConsistencyParams) -> Result<Self, Error> {
        let ConsistencyParams {
            consistency,
            ref token,
            max_staleness,
            on_behind,
        } = params;
        let mode = Consistency::try_from(consistency).map_err(|_| {
            Error::field(
                "consistency",
                format_args!("unknown enum value {consistency}"),
            )
        })?;
        let on_behind = OnBehind::try_from(on_behind).map_err(|_| {
            Error::field("on_behind", format_args!("unknown enum value {on_behind}"))
        })?;
        if max_staleness.is_some() && mode != Consistency::Bounded {
            let message = "only valid with BOUNDED consistency";
            return Err(Error::field("max_staleness", message));
        }
        let session = Token::decode(token)?;
        let requirement = match mode {
            Consistency::Unspecified | Consistency::Session => {
                session.map_or(ReadRequirement::Anything, ReadRequirement::Token)
            }
            Consistency::Local => ReadRequirement::Anything,
            Consistency::Bounded => ReadRequirement::Within(bound(max_staleness)?),
            Consistency::Linearizable if on_behind == OnBehind::Serve => {
                let message = "SERVE cannot be combined with LINEARIZABLE consistency";
                return Err(Error::field("on_behind", message));
            }
            Consistency::Linearizable => ReadRequirement::Everything,
        };
        Ok(Self {
            requirement,
            allows_stale: on_behind == OnBehind::Serve,
            params,
            fetch: FetchOptions {
                allows_overlay: allows_overlay(mode),
                ..FetchOptions::default()
            },
        })
    }

    /// Validates a read that another node has sent.
    pub(super) fn of_peer(read: &ReadRequest, allows_overlay: bool) -> Result<Self, Error> {
        check(&read.keys, read.into())?.with(FetchOptions {
            max_age: read.max_age_ms,
            only_if_cached: read.only_if_cached,
            no_cache: read.no_cache,
            fetch_on_miss: read.fetch_on_miss(),
            allows_overlay,
            is_repeat: false,
        })
    }

    /// Builds the request that has another node read `keys` with these options.
    pub(super) fn peer_request(&self, keys: Vec<Bytes>) -> ReadRequest {
        ReadRequest {
            header: None,
            keys,
            consistency: self.params.consistency,
            token: self.params.token.clone(),
            max_staleness: self.params.max_staleness,
            on_behind: self.params.on_behind,
            max_age_ms: self.fetch.max_age,
            only_if_cached: self.fetch.only_if_cached,
            no_cache: self.fetch.no_cache,
            fetch_on_miss: self.fetch.fetch_on_miss.into(),
        }
    }

    pub(crate) fn with(self, fetch: FetchOptions) -> Result<Self, Error> {
        Ok(Self {
            fetch: fetch.check()?,
            ..self
        })
    }
}

#[inline]
fn allows_overlay(consistency: Consistency) -> bool {
    !matches!(
        consistency,
        Consistency::Bounded | Consistency::Linearizable
    )
}

fn bound(max_staleness: Option<prost_types::Duration>) -> Result<Duration, Error> {
    let given = max_staleness
        .ok_or_else(|| Error::field("max_staleness", "required with BOUNDED consistency"))?;
    match millis("max_staleness", given)? {
        0 => Err(Error::field(
            "max_staleness",
            "must be greater than 0; use LINEARIZABLE consistency to see every write",
        )),
        limit => Ok(Duration::from_millis(limit)),
    }
}

pub(super) fn check(keys: &[Bytes], params: ConsistencyParams) -> Result<ReadOptions, Error> {
    match keys.len() {
        0 => Err(Error::field("keys", "at least one key is required")),
        count if count > BATCH_KEYS_MAX => Err(Error::field(
            "keys",
            format_args!("too many keys; send at most {BATCH_KEYS_MAX} in one request"),
        )),
        _ => ReadOptions::parse(params),
    }
}

#[cfg(test)]
mod tests {

    use holdfast_error::Code;

    use super::*;

    fn checked(params: ConsistencyParams) -> Result<ReadOptions, (Code, Option<String>)> {
        ReadOptions::parse(params)
            .map_err(|error| (error.code(), error.metadata("field").map(str::to_owned)))
    }

    fn parse(consistency: i32, token: &[u8]) -> Result<ReadOptions, (Code, Option<String>)> {
        checked(ConsistencyParams {
            consistency,
            token: Bytes::copy_from_slice(token),
            ..Default::default()
        })
    }

    fn bounded(seconds: i64, nanos: i32) -> ConsistencyParams {
        ConsistencyParams {
            consistency: Consistency::Bounded.into(),
            max_staleness: Some(prost_types::Duration { seconds, nanos }),
            ..Default::default()
        }
    }

    #[test]
    fn read_requirement_follows_consistency_and_token() {
        let required =
            |consistency: i32, token: &[u8]| parse(consistency, token).unwrap().requirement;
        assert_eq!(required(0, b""), ReadRequirement::Anything);
        let mut token = Token::new(7);
        token.see(0, 12);
        let session = ReadRequirement::Token(token.clone());
        for (consistency, expected) in [
            (Consistency::Unspecified, session.clone()),
            (Consistency::Session, session),
            (Consistency::Local, ReadRequirement::Anything),
            (Consistency::Linearizable, ReadRequirement::Everything),
        ] {
            assert_eq!(required(consistency.into(), &token.encode()), expected);
        }
    }

    #[test]
    fn invalid_option_names_its_field() {
        let field = |name: &str| Some(name.to_owned());
        for unknown in [9, -1] {
            let error = parse(unknown, b"").unwrap_err();
            assert_eq!(error, (Code::InvalidArgument, field("consistency")));
        }
        for consistency in [
            Consistency::Session,
            Consistency::Local,
            Consistency::Linearizable,
        ] {
            assert_eq!(
                parse(consistency.into(), b"nonsense").unwrap_err(),
                (Code::InvalidArgument, field("token"))
            );
        }
    }

    #[test]
    fn bounded_read_requires_positive_max_staleness() {
        let requirement = |params| checked(params).unwrap().requirement;
        assert_eq!(
            requirement(bounded(1, 500_000_000)),
            ReadRequirement::Within(Duration::from_millis(1500))
        );
        assert_eq!(
            requirement(bounded(0, 1)),
            ReadRequirement::Within(Duration::from_millis(1))
        );
        let expected = (Code::InvalidArgument, Some("max_staleness".to_owned()));
        let unbounded = ConsistencyParams {
            max_staleness: None,
            ..bounded(1, 0)
        };
        let of_session = ConsistencyParams {
            consistency: Consistency::Session.into(),
            ..bounded(1, 0)
        };
        for params in [bounded(0, 0), bounded(-1, 0), unbounded, of_session] {
            assert_eq!(checked(params.clone()).unwrap_err(), expected, "{params:?}");
        }
    }

    #[test]
    fn linearizable_read_rejects_on_behind_serve() {
        let serve = |consistency: Consistency| {
            let params = ConsistencyParams {
                consistency: consistency.into(),
                on_behind: OnBehind::Serve.into(),
                ..Default::default()
            };
            checked(params).map(|options| options.allows_stale)
        };
        assert_eq!(serve(Consistency::Session), Ok(true));
        let expected = (Code::InvalidArgument, Some("on_behind".to_owned()));
        assert_eq!(serve(Consistency::Linearizable), Err(expected));
    }
}
