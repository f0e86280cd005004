//! The response types, and their conversions from the API messages.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use holdfast_proto::{Revision, Token, v1};
use tokio::time::Instant;

use crate::Error;

/// The consistency level of a read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Consistency {
    /// Read-your-writes and monotonic reads. The client sends its session token with every read.
    #[default]
    Session,
    /// Reads the replica's committed state, however old. Served from memory, even on an isolated
    /// node.
    Local,
    /// Sees every write acknowledged more than this long ago, without relying on synchronized
    /// clocks. Served from memory while the replica can prove the bound, even on an isolated node.
    Bounded(Duration),
    /// Sees every write acknowledged before the call, on any node.
    Linearizable,
}

/// The freshness state of a read result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum State {
    /// The value is within its TTL.
    Fresh,
    /// The value is past its TTL but within `stale_while_revalidate`.
    Stale,
    /// The value is past `stale_while_revalidate` but within `stale_if_error`, and no newer value
    /// was available in time.
    StaleOnError,
    /// The upstream or a loader reported that the key does not exist.
    Negative,
    /// Nothing is stored and the read did not wait for the first fetch. The value is the policy's
    /// placeholder, if it has one.
    Placeholder,
    /// There is no value to serve.
    Miss,
    /// A state added in a later API version, identified by its number.
    Other(i32),
}

/// The time until a value becomes stale, or since it became stale.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ttl {
    Left(Duration),
    Past(Duration),
}

/// The result of reading one key.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Answer {
    /// The value, or `None` on a miss.
    pub value: Option<Bytes>,
    pub state: State,
    /// The revision of the value, which `if_version` compares. 0 on a miss.
    pub version: Revision,
    /// The time since the value was fetched or set.
    pub age: Duration,
    /// The remaining freshness. `None` if the value never becomes stale, and on a miss.
    pub ttl: Option<Ttl>,
    /// The time until the value is no longer served. `None` if it never expires, and on a miss.
    pub expires_in: Option<Duration>,
    /// Whether the value is due for a refresh.
    pub refresh_due: bool,
    /// Whether a fetch of the key is known to be in flight.
    pub refreshing: bool,
    /// Whether the value is stored. False for a fetched value that could not be stored, as in
    /// failover mode.
    pub stored: bool,
    /// The name of the key's upstream.
    pub upstream: Option<String>,
    /// Why the last fetch failed, or why the upstream is not being called. May be set without a
    /// value.
    pub last_error: Option<LastError>,
    pub content_type: Option<String>,
    /// The result of a Get or BatchGet includes every write acknowledged more than this long ago. `None`
    /// if no bound is proven, and in other responses.
    pub verified_within: Option<Duration>,
    /// Whether a [near cache](crate::Builder::near_cache) served the result from this process.
    pub is_near: bool,
}

/// A failed fetch from a key's upstream.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LastError {
    /// The failure class as named in the gRPC API, such as `CONNECT`, `TIMEOUT` or `STATUS`.
    pub class: String,
    /// The status code returned by the upstream, for class `STATUS`.
    pub status: Option<u16>,
    pub at: Option<SystemTime>,
    /// The number of consecutive failures.
    pub count: u32,
    pub next_attempt: Option<SystemTime>,
}

/// The replica that served a request, and its replication lag.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Replica {
    pub node_id: u64,
    pub region: String,
    pub role: Role,
    /// The response reflects every command up to this revision of the key's shard.
    pub revision: Revision,
    /// An upper bound on the lag: the response includes every write acknowledged more than this
    /// long ago. `None` if the replica cannot prove a bound.
    pub lag: Option<Duration>,
    /// Whether the replica was behind the requested consistency and responded because of
    /// `serve_behind` or failover mode.
    pub stale: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Role {
    Leader,
    Voter,
    Learner,
    /// The responding node does not know the role, or the role was added in a later API version.
    Unknown,
}

/// The response to a Get.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Found {
    pub answer: Answer,
    pub replica: Replica,
    pub token: Token,
}

/// The response to a BatchGet: a result or an error for each key, in request order.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Batch {
    pub results: Vec<Result<Answer, KeyError>>,
    pub replica: Replica,
    pub token: Token,
}

/// The error for one key of a batch.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct KeyError {
    pub code: tonic::Code,
    pub reason: String,
    pub message: String,
    pub upstream: Option<String>,
}

/// The response to a Set. The write is durable on a quorum.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Stored {
    /// The version of the value now stored.
    pub version: Revision,
    /// Whether the value was stored as stale, because an invalidation overtook its lease.
    pub stale: bool,
    pub replica: Replica,
    pub token: Token,
}

/// The response to a Touch, Delete, Invalidate or AbandonLease.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Done {
    /// Whether the key had a servable value. Always false for bulk operations.
    pub existed: bool,
    /// Whether an invalidation overtook the lease that was abandoned. False for any other request.
    pub stale: bool,
    pub replica: Replica,
    pub token: Token,
}

/// The state of a key, with an explanation.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Inspection {
    /// The result that a Get would return now, without the value.
    pub answer: Answer,
    pub replica: Replica,
    pub token: Token,
    /// A human-readable explanation of the result.
    pub why: Vec<String>,
    pub shard: u32,
    pub slot: u32,
    /// The time at which the replica evaluated the entry.
    pub now: Option<SystemTime>,
    /// The stored entry, or `None` if nothing is stored.
    pub entry: Option<StoredEntry>,
    /// The revision of the key's last Delete, while its tombstone is kept.
    pub tombstone_revision: Option<Revision>,
    /// The matching policy, if any.
    pub policy: Option<MatchedPolicy>,
    /// `None` if the key has no upstream.
    pub forecast: Option<RefreshForecast>,
}

/// How often a key is read, and whether that earns it a refresh.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RefreshForecast {
    /// A moving average over about four lifetimes, rounded up. From about one read a second on, it is
    /// a lower bound.
    pub reads_per_hour: u64,
    pub last_read: Option<SystemTime>,
    /// Whether the leader refreshes the value unasked, judging by the reads so far.
    pub will_refresh: bool,
    /// Explains `will_refresh`. It is also a line of [`Inspection::why`].
    pub reason: String,
    /// False if the shard's leader did not respond in time. The other fields then reflect only one
    /// node's reads.
    pub from_leader: bool,
}

/// The metadata of a stored entry. A time is `None` if the event never occurs.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredEntry {
    pub version: Revision,
    /// The revision of the entry's last mutation of any kind.
    pub changed: Revision,
    /// The source of the value as named in the gRPC API: `PLAIN`, `SET` or `FETCHED`.
    pub origin: String,
    pub size_bytes: u64,
    pub tags: Vec<String>,
    pub fetched_at: Option<SystemTime>,
    pub refresh_at: Option<SystemTime>,
    pub fresh_until: Option<SystemTime>,
    pub stale_until: Option<SystemTime>,
    pub expires_at: Option<SystemTime>,
    /// The XXH3 hash of the value.
    pub content_hash: u64,
    pub in_memory: bool,
    /// The upstream's ETag, used for revalidation.
    pub etag: Option<String>,
    pub last_modified: Option<String>,
    /// The time until which the entry is kept for revalidation. It is not served after
    /// `expires_at`.
    pub kept_until: Option<SystemTime>,
    /// The ID of the node that last fetched the key.
    pub fetched_by: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MatchedPolicy {
    pub pattern: String,
    pub captures: Vec<String>,
    pub upstream: Option<String>,
}

/// The replica, token and arrival time that all replies in one Exchange message share.
pub(crate) struct ReplyPosition {
    pub(crate) replica: Option<v1::Replica>,
    pub(crate) token: Bytes,
    /// `token`, decoded once for all replies. `None` if it is invalid.
    pub(crate) decoded: Option<Arc<Token>>,
    pub(crate) received_at: Instant,
}

/// One page of a Scan.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Page {
    pub entries: Vec<Scanned>,
    /// The cursor of the next page, or `None` if this is the last page.
    pub next_cursor: Option<Bytes>,
    pub replica: Replica,
    pub token: Token,
}

#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Scanned {
    pub key: Bytes,
    pub answer: Answer,
    /// The entry's metadata. `None` unless requested with
    /// [`Scan::with_entries`](crate::Scan::with_entries) from a node that supports it.
    pub entry: Option<StoredEntry>,
}

impl Answer {
    /// Returns true if there is a value: fresh, stale or a placeholder.
    pub fn is_hit(&self) -> bool {
        self.value.is_some()
    }

    #[inline]
    fn verified(answer: v1::Answer, within: Option<Duration>) -> Self {
        Self {
            verified_within: within,
            ..answer.into()
        }
    }
}

impl Replica {
    /// Returns the present staleness bound of the response to a request that was sent at `sent_at`.
    #[inline]
    fn bound(&self, sent_at: Instant) -> Option<Duration> {
        self.lag.map(|lag| lag + sent_at.elapsed())
    }
}

impl State {
    /// Returns the name used in the gRPC API, without its prefix.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Fresh => "FRESH",
            Self::Stale => "STALE",
            Self::StaleOnError => "STALE_ON_ERROR",
            Self::Negative => "NEGATIVE",
            Self::Placeholder => "PLACEHOLDER",
            Self::Miss => "MISS",
            Self::Other(_) => "UNKNOWN",
        }
    }
}

impl Role {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Voter => "voter",
            Self::Learner => "learner",
            Self::Unknown => "unknown",
        }
    }
}

impl Consistency {
    pub(crate) fn to_wire(self) -> i32 {
        match self {
            Self::Session => v1::Consistency::Session as i32,
            Self::Local => v1::Consistency::Local as i32,
            Self::Bounded(_) => v1::Consistency::Bounded as i32,
            Self::Linearizable => v1::Consistency::Linearizable as i32,
        }
    }
}

impl Ttl {
    fn from_wire(ttl_ms: i64) -> Self {
        let duration = Duration::from_millis(ttl_ms.unsigned_abs());
        if ttl_ms < 0 {
            Self::Past(duration)
        } else {
            Self::Left(duration)
        }
    }
}

impl From<i32> for State {
    fn from(state: i32) -> Self {
        match v1::State::try_from(state) {
            Ok(v1::State::Fresh) => Self::Fresh,
            Ok(v1::State::Stale) => Self::Stale,
            Ok(v1::State::StaleOnError) => Self::StaleOnError,
            Ok(v1::State::Negative) => Self::Negative,
            Ok(v1::State::Placeholder) => Self::Placeholder,
            Ok(v1::State::Miss) => Self::Miss,
            Ok(v1::State::Unspecified) | Err(_) => Self::Other(state),
        }
    }
}

impl From<i32> for Role {
    fn from(role: i32) -> Self {
        match v1::Role::try_from(role) {
            Ok(v1::Role::Leader) => Self::Leader,
            Ok(v1::Role::Voter) => Self::Voter,
            Ok(v1::Role::Learner) => Self::Learner,
            Ok(v1::Role::Unspecified) | Err(_) => Self::Unknown,
        }
    }
}

impl From<v1::Answer> for Answer {
    #[inline]
    fn from(answer: v1::Answer) -> Self {
        Self {
            value: answer.value,
            state: answer.state.into(),
            version: answer.version,
            age: Duration::from_millis(answer.age_ms),
            ttl: answer.ttl_ms.map(Ttl::from_wire),
            expires_in: answer.expires_in_ms.map(Duration::from_millis),
            refresh_due: answer.refresh_due,
            refreshing: answer.refreshing,
            stored: answer.stored,
            upstream: non_empty(answer.upstream),
            last_error: answer.last_error.map(|error| (*error).into()),
            content_type: non_empty(answer.content_type),
            verified_within: None,
            is_near: false,
        }
    }
}

impl From<v1::LastError> for LastError {
    fn from(error: v1::LastError) -> Self {
        Self {
            class: without_prefix(error.class().as_str_name(), "FAILURE_CLASS_"),
            status: u16::try_from(error.status)
                .ok()
                .filter(|&status| status != 0),
            at: error.at.and_then(instant),
            count: error.count,
            next_attempt: error.next_attempt.and_then(instant),
        }
    }
}

impl From<v1::Replica> for Replica {
    fn from(replica: v1::Replica) -> Self {
        Self {
            node_id: replica.node_id,
            region: replica.region,
            role: replica.role.into(),
            revision: replica.revision,
            lag: replica.replica_lag_ms.map(Duration::from_millis),
            stale: replica.stale,
        }
    }
}

impl From<v1::KeyError> for KeyError {
    fn from(error: v1::KeyError) -> Self {
        Self {
            code: error.code.into(),
            reason: error.reason,
            message: error.message,
            upstream: non_empty(error.upstream),
        }
    }
}

impl From<v1::StoredEntry> for StoredEntry {
    fn from(entry: v1::StoredEntry) -> Self {
        Self {
            version: entry.version,
            changed: entry.changed,
            origin: without_prefix(entry.origin().as_str_name(), "ORIGIN_"),
            size_bytes: entry.size_bytes,
            tags: entry.tags,
            fetched_at: entry.fetched_at.and_then(instant),
            refresh_at: entry.refresh_at.and_then(instant),
            fresh_until: entry.fresh_until.and_then(instant),
            stale_until: entry.stale_until.and_then(instant),
            expires_at: entry.expires_at.and_then(instant),
            content_hash: entry.content_hash,
            in_memory: entry.in_memory,
            etag: non_empty(entry.etag),
            last_modified: non_empty(entry.last_modified),
            kept_until: entry.kept_until.and_then(instant),
            fetched_by: entry.fetched_by,
        }
    }
}

impl From<v1::MatchedPolicy> for MatchedPolicy {
    fn from(policy: v1::MatchedPolicy) -> Self {
        Self {
            pattern: policy.r#match,
            captures: policy.captures,
            upstream: non_empty(policy.upstream),
        }
    }
}

impl Found {
    /// Returns the value, or `None` on a miss.
    pub fn value(&self) -> Option<&Bytes> {
        self.answer.value.as_ref()
    }

    /// Returns the value as text, or `None` on a miss or if it is not valid UTF-8.
    pub fn value_str(&self) -> Option<&str> {
        std::str::from_utf8(self.value()?).ok()
    }

    /// Consumes the response and returns the value, or `None` on a miss.
    pub fn into_value(self) -> Option<Bytes> {
        self.answer.value
    }

    pub(crate) fn from_wire(response: v1::GetResponse, sent_at: Instant) -> Result<Self, Error> {
        let answer = response
            .answer
            .ok_or_else(|| Error::malformed("Get has no result", false))?;
        let replica = replica(response.replica, false)?;
        Ok(Self {
            answer: Answer::verified(answer, replica.bound(sent_at)),
            replica,
            token: token(&response.token, false)?,
        })
    }
}

impl Batch {
    /// `asked` is the number of requested keys, each of which must have a result.
    pub(crate) fn from_wire(
        response: v1::BatchGetResponse,
        asked: usize,
        sent_at: Instant,
    ) -> Result<Self, Error> {
        let malformed = || Error::malformed("BatchGet lacks a result for some keys", false);
        if response.results.len() != asked {
            return Err(malformed());
        }
        let replica = replica(response.replica, false)?;
        let within = replica.bound(sent_at);
        let mut results = Vec::with_capacity(asked);
        for v1::BatchGetResult { result } in response.results {
            results.push(match result {
                Some(v1::batch_get_result::Result::Answer(answer)) => {
                    Ok(Answer::verified(answer, within))
                }
                Some(v1::batch_get_result::Result::Error(error)) => Err(error.into()),
                None => return Err(malformed()),
            });
        }
        Ok(Self {
            results,
            replica,
            token: token(&response.token, false)?,
        })
    }
}

impl Inspection {
    pub(crate) fn from_wire(response: v1::InspectResponse) -> Result<Self, Error> {
        let answer = response
            .answer
            .ok_or_else(|| Error::malformed("Inspect has no result", false))?;
        Ok(Self {
            answer: answer.into(),
            replica: replica(response.replica, false)?,
            token: token(&response.token, false)?,
            why: response.why,
            shard: response.shard,
            slot: response.slot,
            now: response.now.and_then(instant),
            entry: response.entry.map(Into::into),
            tombstone_revision: response.tombstone_revision,
            policy: response.policy.map(Into::into),
            forecast: response.forecast.map(|forecast| RefreshForecast {
                reads_per_hour: forecast.reads_per_hour,
                last_read: forecast.last_read.and_then(instant),
                will_refresh: forecast.will_refresh,
                reason: forecast.reason,
                from_leader: forecast.from_leader,
            }),
        })
    }
}

/// Like `Found::from_wire`, for a reply in an Exchange message.
#[inline]
pub(crate) fn found(
    answer: v1::Answer,
    position: &ReplyPosition,
    sent_at: Instant,
) -> Result<Found, Error> {
    let decoded = position.decoded.as_deref();
    let replica = replica(position.replica.clone(), false)?;
    Ok(Found {
        answer: Answer::verified(answer, replica.bound(sent_at)),
        replica,
        token: decoded
            .cloned()
            .ok_or_else(|| Error::malformed("invalid session token", false))?,
    })
}

/// Converts the replica field, which every response must have.
pub(crate) fn replica(replica: Option<v1::Replica>, mutation: bool) -> Result<Replica, Error> {
    replica
        .map(Into::into)
        .ok_or_else(|| Error::malformed("the replica field is missing", mutation))
}

/// Decodes a session token. No bytes mean an empty token.
pub(crate) fn token(bytes: &[u8], mutation: bool) -> Result<Token, Error> {
    Ok(Token::decode(bytes)
        .map_err(|_| Error::malformed("invalid session token", mutation))?
        .unwrap_or_default())
}

pub(crate) fn non_empty(word: String) -> Option<String> {
    (!word.is_empty()).then_some(word)
}

fn without_prefix(name: &str, prefix: &str) -> String {
    name.strip_prefix(prefix).unwrap_or(name).to_owned()
}

/// Converts a timestamp. One that is out of range becomes `None`, meaning never.
pub(crate) fn instant(timestamp: prost_types::Timestamp) -> Option<SystemTime> {
    SystemTime::try_from(timestamp).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::deadline::now;

    #[test]
    fn a_ttl_keeps_its_sign() {
        assert_eq!(Ttl::from_wire(1500), Ttl::Left(Duration::from_millis(1500)));
        assert_eq!(Ttl::from_wire(-1), Ttl::Past(Duration::from_millis(1)));
        assert_eq!(
            Ttl::from_wire(i64::MIN),
            Ttl::Past(Duration::from_millis(1 << 63))
        );
    }

    #[test]
    fn unknown_state_keeps_its_number() {
        assert_eq!(
            State::from(v1::State::StaleOnError as i32),
            State::StaleOnError
        );
        assert_eq!(State::from(77), State::Other(77));
    }

    #[test]
    fn failure_class_has_no_enum_prefix() {
        let wire = v1::LastError {
            class: v1::FailureClass::MissingField as i32,
            count: 3,
            ..Default::default()
        };
        let error = LastError::from(wire);
        assert_eq!(
            (error.class.as_str(), error.status, error.count),
            ("MISSING_FIELD", None, 3)
        );
    }

    #[test]
    fn malformed_response_is_rejected() {
        let lookup = Found::from_wire(v1::GetResponse::default(), now());
        assert!(matches!(lookup, Err(Error::Internal { .. })));
        let batch = v1::BatchGetResponse {
            replica: Some(v1::Replica::default()),
            ..Default::default()
        };
        assert!(matches!(
            Batch::from_wire(batch, 1, now()),
            Err(Error::Internal { .. })
        ));
        assert!(token(b"\xff", true).is_err());
        assert!(token(b"", true).unwrap().is_empty());
    }
}
