//! Leases, for values that only applications can make: of all who find none, or one that is due, one
//! is told to make the next.
//!
//! ```text
//! good          answered from memory, as any Get
//! due           the log says who makes the next one; all have what is stored meanwhile
//! nothing       the same, and the others wait for the value (async: PLACEHOLDER), until their deadline
//! ```
//! Where this replica knows who has the lease, the log is not asked. Whether a value is taken is for
//! the log to say alone. Must never know what makes a value.

use std::time::Duration;

use holdfast_proto::{
    Key, content_hash,
    limits::{CLIENT_ID_BYTES, FETCH_TIMEOUT_MAX, LEASE_TIMEOUT_DEFAULT},
    peer::{self, AbandonLease, AcquireLease, FetchFailed, Leased, command::Op, outcome},
    reason,
    timeline::{Millis, Phase},
    v1::{self, FailureClass, FetchOnMiss, LeaseState},
};
use holdfast_raft::{Deadline, InMemory, Replica, View};
use tracing::Instrument as _;

use super::{
    Acknowledged, Cache,
    read::{
        answer,
        answer::UpstreamStatus,
        options::{ConsistencyParams, FetchOptions, ReadOptions},
    },
    times::millis,
    write::{
        check_request_id, refused,
        set::{CheckedSet, Made},
    },
};
use crate::{
    error::Error,
    policy::{Policy, rules::Rules},
    refresh::Failure,
    request::Call,
};

/// How long who has a value waits for the log to say who makes the next one: an election and some.
const LOG_PATIENCE: Duration = Duration::from_secs(1);
/// Before the log is asked again whether a lease has ended that is over by this replica's time.
const LOOK_AGAIN: Duration = Duration::from_millis(10);
/// The largest integer that every reader of JSON has exactly.
const ID_MAX: u64 = (1 << 53) - 1;
/// The longest time for which nobody tries again.
const RETRY_AFTER_MAX: Millis = 86_400_000;

/// A Get with `lease`, checked.
struct Asked<'r> {
    key: Key,
    controls: ReadOptions,
    /// What the lease is called if the caller wins it.
    id: u64,
    timeout_ms: Millis,
    policy: &'r Policy,
    is_async: bool,
}

/// Who makes the next value of a key that has none, or one that is due.
enum Maker {
    /// Somebody was faster: there is a good one.
    Nobody,
    Caller {
        until: Millis,
    },
    Other {
        until: Millis,
        /// Who had it last failed: nobody has it until then.
        failure: Option<Failure>,
    },
    /// The log did not say.
    Unavailable(Error),
}

/// An answer may take two reads: both are for the same lease.
#[inline]
pub(crate) fn name_lease(request: &mut v1::GetRequest) {
    if request.lease && request.request_id.is_none() {
        request.request_id = Some(v1::RequestId {
            client: rand::random::<[u8; CLIENT_ID_BYTES]>().to_vec().into(),
            seq: 1,
            done_below: 0,
        });
    }
}

/// Of a Get without `lease`.
#[inline]
pub(super) fn check_without(request: &v1::GetRequest) -> Result<(), Error> {
    let fields = [
        ("lease_timeout", request.lease_timeout.is_some()),
        ("request_id", request.request_id.is_some()),
    ];
    match fields.into_iter().find(|&(_, given)| given) {
        Some((field, _)) => Err(Error::field(field, "only valid together with `lease`")),
        None => Ok(()),
    }
}

// ---- who makes the next value ----

impl Cache {
    /// As `get`, and the caller may be told to make the next value.
    pub(super) async fn get_leased(
        &self,
        request: v1::GetRequest,
        call: &Call,
    ) -> Result<v1::GetResponse, Error> {
        let rules = self.rules.load_full();
        let asked = Asked::check(request, &rules)?;
        let (replica, deadline) = (self.replica_of(&asked.key)?, &call.deadline);
        if replica.must_catch_up() {
            let why = "this replica has not caught up since it joined; retry on another node";
            return Err(Error::not_ready(Some(why.to_owned())));
        }
        let seen = &asked.controls.seen;
        let seen = replica.wait_until_seen(seen, deadline.left(), deadline);
        seen.await
            .map_err(|error| self.sent_to_leader(replica, error.into()))?;
        let revisions = self.shard_revisions();
        let standing = replica.standing();
        let (answer, lease) = self.answer_leased(&asked, replica, deadline).await?;
        let standing = standing.showing(answer.version);
        let (position, token) = self.position(&*self.peers()?, &[(replica, standing)]);
        Ok(v1::GetResponse {
            answer: Some(answer),
            replica: Some(position),
            token: token.with_other_shards(&revisions).encode(),
            lease,
        })
    }

    async fn answer_leased(
        &self,
        asked: &Asked<'_>,
        replica: &Replica,
        deadline: &Deadline,
    ) -> Result<(v1::Answer, Option<v1::Lease>), Error> {
        // Begins when somebody else is found to have the lease.
        let mut patience = None::<Deadline>;
        // By log time, which counts.
        let mut is_good = false;
        loop {
            let now = replica.now();
            let view = replica.read(&asked.key).await;
            let view = view.map_err(|error| Error::disk(&error))?;
            let live = view.filter(|view| view.is_live(now));
            if let Some(view) = &live
                && (is_good || now < view.timeline().due_at())
            {
                return Ok((self.shown(&asked.key, view, now, None), None));
            }
            let maker = self.maker(asked, replica, live.as_ref(), deadline).await;
            let lease = |state: LeaseState, id, until: Millis| v1::Lease {
                state: state.into(),
                id,
                expires_in_ms: until.saturating_sub(now),
            };
            let (lease, failure) = match (maker, &live) {
                (Maker::Nobody, _) if deadline.has_passed() => return Err(Error::deadline()),
                (Maker::Nobody, _) => {
                    is_good = true;
                    continue;
                }
                (Maker::Caller { until }, _) => {
                    self.metrics.lease("won");
                    (lease(LeaseState::Won, asked.id, until), None)
                }
                (Maker::Unavailable(error), None) => return Err(error),
                (Maker::Unavailable(_), Some(_)) => (lease(LeaseState::Unavailable, 0, now), None),
                (Maker::Other { until, failure }, live) => {
                    let patience = patience.get_or_insert_with(|| match live {
                        None => deadline.clone(),
                        Some(view) if view.phase(now) == Phase::StaleOnError => {
                            deadline.at_most(asked.policy.soft_timeout)
                        }
                        Some(_) => deadline.at_most(Duration::ZERO),
                    });
                    if !asked.is_async && failure.is_none() && !patience.has_passed() {
                        self.wait_for_end(asked, replica, live.as_ref(), patience)
                            .await;
                        continue;
                    }
                    self.metrics.lease("held");
                    (lease(LeaseState::Held, 0, until), failure)
                }
            };
            let refreshing = lease.state() == LeaseState::Held && failure.is_none();
            let behind = UpstreamStatus {
                refreshing,
                failure,
                ..UpstreamStatus::default()
            };
            let answer = match &live {
                Some(view) => v1::Answer {
                    refresh_due: true,
                    refreshing,
                    ..self.shown(&asked.key, view, now, None)
                },
                None if asked.is_async && lease.state() == LeaseState::Held => {
                    answer::placeholder(asked.policy, behind)
                }
                None => answer::miss(behind),
            };
            return Ok((answer, Some(lease)));
        }
    }

    /// By what this replica knows, or else by the log's word.
    async fn maker(
        &self,
        asked: &Asked<'_>,
        replica: &Replica,
        live: Option<&View>,
        deadline: &Deadline,
    ) -> Maker {
        let now = replica.now();
        let known = replica.lease(&asked.key, live);
        if let Some(lease) = known.filter(|lease| now < lease.until()) {
            let (until, failure) = (lease.until(), lease.failure().copied().map(Failure::from));
            return match lease.id() == asked.id && failure.is_none() {
                true => Maker::Caller { until },
                false => Maker::Other { until, failure },
            };
        }
        let patience = match live {
            Some(_) => deadline.at_most(LOG_PATIENCE),
            None => deadline.clone(),
        };
        match self.acquire(asked, replica, &patience).await {
            Ok(outcome::Result::Won(Leased { until_ms, .. })) => Maker::Caller { until: until_ms },
            Ok(outcome::Result::Held(Leased { until_ms, index })) => {
                // Then this replica knows it too: who waits sees its end.
                let _ = replica.wait_for_index(index, &patience).await;
                let lease = replica.lease(&asked.key, live);
                Maker::Other {
                    until: until_ms,
                    failure: lease.and_then(|lease| lease.failure().copied().map(Failure::from)),
                }
            }
            Ok(outcome::Result::Unchanged(at)) => {
                // Here in a moment.
                let _ = replica.wait_for_revision(at.revision, &patience).await;
                Maker::Nobody
            }
            Ok(other) => Maker::Unavailable(Error::internal(
                "a lease request produced an unexpected outcome",
                format!("{other:?}"),
            )),
            Err(error) => Maker::Unavailable(error),
        }
    }

    async fn acquire(
        &self,
        asked: &Asked<'_>,
        replica: &Replica,
        patience: &Deadline,
    ) -> Result<outcome::Result, Error> {
        if !self.understood(|| replica.has_leases(), patience).await {
            let message = "a cluster member runs a version that does not support leases; upgrade every member first";
            return Err(Error::new(reason::MEMBERSHIP, message));
        }
        let op = Op::AcquireLease(AcquireLease {
            key: asked.key.as_bytes().clone(),
            id: asked.id,
            timeout_ms: asked.timeout_ms,
        });
        let peers = self.peers()?;
        let outcome = self.proposed(&peers, replica, op, None, patience);
        match outcome.await?.result {
            Some(outcome::Result::Rejected(rejected)) => Err(refused(rejected)),
            Some(result) => Ok(result),
            None => Err(Error::internal(
                "a lease request produced no outcome",
                "no outcome",
            )),
        }
    }

    /// Until the lease is over in any way, or patience is.
    async fn wait_for_end(
        &self,
        asked: &Asked<'_>,
        replica: &Replica,
        live: Option<&View>,
        patience: &Deadline,
    ) {
        let waits = self.waits_for("lease");
        let now = replica.now();
        let ended = async {
            match replica.lease(&asked.key, live) {
                Some(lease) if now < lease.until() => {
                    let left = Duration::from_millis(lease.until() - now);
                    let _ = patience.at_most(left).limit(lease.ended()).await;
                }
                _ => tokio::time::sleep(LOOK_AGAIN.min(patience.left())).await,
            }
        };
        ended.instrument(waits.span()).await;
    }
}

// ---- what becomes of it ----

impl Cache {
    /// Stores the value that a lease was for, unless the key changed meanwhile.
    pub async fn complete_lease(
        &self,
        request: v1::CompleteLeaseRequest,
        call: &Call,
    ) -> Result<Acknowledged<v1::CompleteLeaseResponse>, Error> {
        let rules = self.rules.load_full();
        let form = || {
            let v1::CompleteLeaseRequest {
                key,
                lease_id,
                value,
                ttl,
                expires_at,
                stale_while_revalidate,
                stale_if_error,
                tags,
                content_type,
                request_id,
            } = request;
            let request_id = check_request_id(request_id)?;
            let set = CheckedSet::check(v1::SetRequest {
                key,
                value,
                ttl,
                expires_at,
                stale_while_revalidate,
                stale_if_error,
                tags,
                content_type,
                ..Default::default()
            })?;
            let key = set.key().clone();
            let replica = self.replica_of(&key)?;
            let now = replica.now();
            let lease = replica.lease(&key, None);
            let took = lease.map_or(0, |lease| now.saturating_sub(lease.given_at()));
            let made = Made {
                took: Duration::from_millis(took),
                after_miss: matches!(replica.in_memory(&key), InMemory::Absent),
            };
            let policy = rules.leased(&key);
            let op = set.into_completion(lease_id, policy, now, rand::random(), made)?;
            Ok((replica, op, request_id))
        };
        let (replica, op, request_id) = form().map_err(Error::not_applied)?;
        let peers = self.peers().map_err(Error::not_applied)?;
        let revisions = self.shard_revisions();
        let outcome = self.proposed(&peers, replica, op, request_id, &call.deadline);
        let outcome = outcome.await?;
        if matches!(outcome.result, Some(outcome::Result::Fenced(_))) {
            self.metrics.lease("lost");
            return Err(lost().with_leader(self.leader_elsewhere(replica)));
        }
        let written = self.acknowledger(&peers, replica, &revisions)(outcome)?;
        self.metrics.lease("completed");
        Ok(written.into())
    }

    /// The next reader may make the value, after a failure in a while.
    pub async fn abandon_lease(
        &self,
        request: v1::AbandonLeaseRequest,
        call: &Call,
    ) -> Result<Acknowledged<v1::AbandonLeaseResponse>, Error> {
        let rules = self.rules.load_full();
        let form = || {
            let request_id = check_request_id(request.request_id)?;
            let key = Key::new(request.key).map_err(|invalid| Error::key("key", invalid))?;
            let retry_after = request
                .retry_after
                .map(|retry_after| millis("retry_after", retry_after))
                .transpose()?;
            if retry_after.is_some() && !request.failed {
                let message = "only valid together with `failed`";
                return Err(Error::field("retry_after", message));
            }
            if retry_after.is_some_and(|retry_after| retry_after > RETRY_AFTER_MAX) {
                return Err(Error::field("retry_after", "must be at most 1 day"));
            }
            let replica = self.replica_of(&key)?;
            let failed = || failure(replica, &key, rules.leased(&key), retry_after);
            let op = Op::AbandonLease(AbandonLease {
                id: request.lease_id,
                failed: request.failed.then(failed),
                key: key.into(),
            });
            Ok((replica, op, request_id))
        };
        let (replica, op, request_id) = form().map_err(Error::not_applied)?;
        let peers = self.peers().map_err(Error::not_applied)?;
        let revisions = self.shard_revisions();
        let outcome = self.proposed(&peers, replica, op, request_id, &call.deadline);
        let mut outcome = outcome.await?;
        let ended = match outcome.result {
            Some(outcome::Result::Unchanged(at)) => Some((at.revision, true)),
            Some(outcome::Result::Fenced(at)) => Some((at.revision, false)),
            _ => None,
        };
        if let Some((revision, existed)) = ended {
            outcome = outcome::Result::Done(peer::Done { revision, existed }).into();
        }
        let written = self.acknowledger(&peers, replica, &revisions)(outcome)?;
        self.metrics.lease(match request.failed {
            true => "failed",
            false => "abandoned",
        });
        Ok(written.into())
    }
}

fn lost() -> Error {
    let message =
        "the lease is no longer valid: it expired, or the key changed after it was granted";
    Error::new(reason::LEASE_LOST, message).not_applied()
}

/// One more, and how long nobody tries again: as after a fetch that failed.
fn failure(
    replica: &Replica,
    key: &Key,
    policy: &Policy,
    retry_after: Option<Millis>,
) -> FetchFailed {
    let before = match replica.in_memory(key) {
        InMemory::Found(view) => view.failure().map(|failure| failure.count).or(Some(0)),
        InMemory::Unknown => Some(0),
        InMemory::Absent => None,
    };
    let count = before.unwrap_or(0).saturating_add(1);
    let delay = match before {
        Some(_) => policy.retry_delay(count, rand::random()),
        None => policy.error_ttl,
    };
    let delay = Millis::try_from(delay.as_millis()).unwrap_or(RETRY_AFTER_MAX);
    FetchFailed {
        class: FailureClass::Lease.into(),
        status: 0,
        count,
        retry_after_ms: retry_after.unwrap_or(delay),
    }
}

impl<'r> Asked<'r> {
    fn check(request: v1::GetRequest, rules: &'r Rules) -> Result<Self, Error> {
        let others = [
            ("max_staleness", request.max_staleness.is_some()),
            ("on_behind", request.on_behind != 0),
            ("max_age", request.max_age.is_some()),
            ("only_if_cached", request.only_if_cached),
            ("no_cache", request.no_cache),
        ];
        if let Some((field, _)) = others.into_iter().find(|&(_, given)| given) {
            return Err(Error::field(field, "cannot be combined with `lease`"));
        }
        let fetch_on_miss = FetchOnMiss::try_from(request.fetch_on_miss);
        let demand = FetchOptions {
            fetch_on_miss: fetch_on_miss
                .map_err(|_| Error::field("fetch_on_miss", "unknown enum value"))?,
            ..FetchOptions::default()
        };
        let timeout_max = FETCH_TIMEOUT_MAX.as_millis() as Millis;
        let timeout_ms = match request.lease_timeout {
            None => LEASE_TIMEOUT_DEFAULT.as_millis() as Millis,
            Some(timeout) => match millis("lease_timeout", timeout)? {
                0 => return Err(Error::field("lease_timeout", "must be greater than 0")),
                timeout if timeout > timeout_max => {
                    return Err(Error::field("lease_timeout", "must be at most 5 minutes"));
                }
                timeout => timeout,
            },
        };
        let named = match check_request_id(request.request_id)? {
            Some(id) => content_hash(&[&id.client[..], &id.seq.to_be_bytes()].concat()),
            None => rand::random(),
        };
        let key = Key::new(request.key).map_err(|invalid| Error::key("key", invalid))?;
        if let Some(policy) = rules.policy(&key) {
            let upstream = &policy.upstream;
            let message = format_args!(
                "not available for this key, because its values come from upstream `{upstream}`"
            );
            return Err(Error::field("lease", message));
        }
        let policy = rules.leased(&key);
        let level = ConsistencyParams {
            consistency: request.consistency,
            token: request.token,
            ..ConsistencyParams::default()
        };
        Ok(Self {
            controls: ReadOptions::parse(level)?,
            id: (named & ID_MAX).max(1),
            timeout_ms,
            is_async: demand.is_async(policy),
            policy,
            key,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Code;

    fn wrong(change: impl FnOnce(&mut v1::GetRequest)) -> String {
        let mut request = v1::GetRequest {
            key: "k".into(),
            lease: true,
            ..Default::default()
        };
        change(&mut request);
        let error = Asked::check(request, &Rules::default()).err().unwrap();
        assert_eq!(error.code(), Code::InvalidArgument);
        error.metadata("field").unwrap().to_owned()
    }

    fn seconds(seconds: i64) -> Option<prost_types::Duration> {
        Some(prost_types::Duration { seconds, nanos: 0 })
    }

    #[test]
    fn what_cannot_go_with_a_lease_is_named() {
        assert_eq!(wrong(|get| get.max_age = seconds(1)), "max_age");
        assert_eq!(wrong(|get| get.only_if_cached = true), "only_if_cached");
        assert_eq!(wrong(|get| get.no_cache = true), "no_cache");
        assert_eq!(wrong(|get| get.lease_timeout = seconds(0)), "lease_timeout");
        let too_long = seconds(301);
        assert_eq!(wrong(|get| get.lease_timeout = too_long), "lease_timeout");
        assert_eq!(wrong(|get| get.key.clear()), "key");
    }

    #[test]
    fn what_means_nothing_without_a_lease_is_named() {
        let field = |change: fn(&mut v1::GetRequest)| {
            let mut request = v1::GetRequest::default();
            change(&mut request);
            let error = check_without(&request).err()?;
            error.metadata("field").map(str::to_owned)
        };
        assert_eq!(field(|_| ()), None);
        let timeout = field(|get| get.lease_timeout = Some(Default::default()));
        assert_eq!(timeout.as_deref(), Some("lease_timeout"));
        let id = field(|get| get.request_id = Some(Default::default()));
        assert_eq!(id.as_deref(), Some("request_id"));
    }

    /// The second read of one answer, and a client's retry, have the lease of the first.
    #[test]
    fn a_request_has_one_lease() {
        let rules = Rules::default();
        let id = |request: &v1::GetRequest| Asked::check(request.clone(), &rules).unwrap().id;
        let mut request = v1::GetRequest {
            key: "k".into(),
            lease: true,
            ..Default::default()
        };
        let mut other = request.clone();
        name_lease(&mut request);
        name_lease(&mut other);
        assert_eq!(id(&request), id(&request));
        assert_ne!(id(&request), id(&other));
        assert!((1..=ID_MAX).contains(&id(&request)));
    }
}
