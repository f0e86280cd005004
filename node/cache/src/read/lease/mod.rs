//! Leases, for values that applications compute. Of all readers that find a key absent or due for
//! refresh, one is told to compute the next value.
//!
//! ```text
//! not due   served from memory, like any Get
//! due       the log picks the holder; all readers get the stored value meanwhile
//! too old   the same, but the others first wait for the holder's value, as `stale_window` decides
//! absent    the log picks the holder; the others wait until their deadline (async: PLACEHOLDER)
//! ```
//! No command is proposed if this replica already knows the holder. Only the log decides whether a
//! computed value is accepted.
//!
//! A value that an invalidation overtook is stored as stale. It ends the wait of the readers who arrived
//! before that invalidation, even without a stale window. Later readers wait for the next value.

mod request;

use std::{pin::pin, sync::Arc, time::Duration};

use holdfast_error::Error;
use holdfast_fetch::Failure;
use holdfast_policy::{
    Policy,
    rules::{CurrentRules, Rules},
};
use holdfast_proto::{
    Key, Revision,
    peer::{
        self, AbandonLease, AcquireLease, FetchFailed, LeaseProgress, Leased, RenewLease,
        command::Op, key_call::Request, key_reply::Response, outcome,
    },
    reason,
    timeline::{Millis, Phase},
    v1::{self, FailureClass, LeaseState},
};
use holdfast_raft::{Deadline, InMemory, KeyLease, Replica, Route, View};
use holdfast_request::Call;
use holdfast_telemetry::{masking::logged_key, metrics::Metrics};
use tracing::Instrument as _;

pub use self::request::assign_lease_id;
pub(crate) use self::request::reject_lease_fields;
use self::request::{LeaseRequest, PROPOSAL_BITS, RENEWAL_MIN};
use super::{
    answer::{self, UpstreamStatus},
    forward::ConsistencyGate,
    freshness::Evaluator,
    session::key_position,
};
pub(crate) use crate::stale_window::has_lost_window;
use crate::{
    Acknowledged, checked_key, not_caught_up,
    relay::{Relay, unexpected_response, while_in_service},
    router::{Router, tokens::SessionTokens},
    set::{CheckedSet, LeaseComputation},
    stale_window::{RunningLoad, WindowSource},
    times::millis,
    write::{WritePath, check_request_id, rejection_error},
};

/// How long a reader that has a value waits for the log to pick a holder: enough for an election.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before proposing again for a lease that has expired by this replica's clock.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A holder renews this often in each period, so that it may miss a renewal.
const RENEWALS_PER_PERIOD: Millis = 3;
/// A load that is abandoned after this long may have been hanging.
const SLOW_LOAD: Millis = 1_000;
/// The longest backoff after a failure.
const RETRY_AFTER_MAX: Millis = 86_400_000;

part! {
    /// Grants, renews, completes and abandons leases. The log holds their state.
    pub(crate) struct Leases {
        router: Router,
        tokens: Arc<SessionTokens>,
        rules: CurrentRules,
        gate: Arc<ConsistencyGate>,
        evaluator: Arc<Evaluator>,
        relay: Arc<Relay>,
        writes: Arc<WritePath>,
        metrics: Arc<Metrics>,
    }
}

/// The client that computes the next value of a key that is absent or due.
enum LeaseHolder {
    /// Another client has already stored a value that is not due.
    NotNeeded,
    Caller {
        id: u64,
        until: Millis,
        renewal_ms: Option<Millis>,
    },
    Other {
        until: Millis,
        /// The last holder failed, and no client gets the lease before `until`.
        failure: Option<Failure>,
    },
    /// The log could not decide.
    Unavailable(Error),
}

impl Leases {
    /// Reads like a Get, and may grant the caller the lease. Returns `None` if no replica of this node
    /// serves the key.
    pub(crate) async fn get(
        &self,
        request: &v1::GetRequest,
        deadline: &Deadline,
    ) -> Result<Option<v1::GetResponse>, Error> {
        let rules = self.rules.load_full();
        let request = LeaseRequest::check(request.clone(), &rules)?;
        let Some(replica) = self.router.route_of(&request.key)?.local() else {
            return Ok(None);
        };
        let read = pin!(self.read_leased(&request, &replica, deadline));
        while_in_service(&replica, read).await.transpose()
    }

    async fn read_leased(
        &self,
        request: &LeaseRequest<'_>,
        replica: &Replica,
        deadline: &Deadline,
    ) -> Result<v1::GetResponse, Error> {
        if replica.must_catch_up() {
            return Err(not_caught_up());
        }
        let requirement = &request.options.requirement;
        let wait = replica.wait_until_seen(requirement, deadline.left(), deadline);
        let is_behind = match wait.await {
            Ok(()) => false,
            Err(_) if self.gate.serves_behind(replica, &request.options) => true,
            Err(error) => return Err(self.router.with_leader_hint(replica, error.into())),
        };
        let revisions = self.tokens.shard_revisions();
        let read_position = replica.read_position();
        let (answer, lease) = match request.renews {
            None => self.answer_leased(request, replica, deadline).await?,
            Some(id) => {
                let lease = self.renew(request, id, replica, deadline).await?;
                (answer::miss(UpstreamStatus::default()), Some(lease))
            }
        };
        let (read, options) = (read_position.showing(answer.version), &request.options);
        // The disk has a write a moment before memory does.
        let changed = replica.last_change(&request.key).max(answer.version);
        let (position, token) = key_position(&self.router, replica, read, changed, options)?;
        Ok(v1::GetResponse {
            answer: Some(answer),
            replica: Some(v1::Replica {
                stale: is_behind,
                ..position
            }),
            token: token.with_other_shards(&revisions).encode(),
            lease,
        })
    }

    async fn answer_leased(
        &self,
        request: &LeaseRequest<'_>,
        replica: &Replica,
        deadline: &Deadline,
    ) -> Result<(v1::Answer, Option<v1::Lease>), Error> {
        // Starts when another client is found to hold the lease.
        let mut wait_deadline = None::<Deadline>;
        // Set once the log, whose time is authoritative, finds the value not due.
        let mut is_current = false;
        let arrived_at = replica.applied().revision;
        // The first lease that this reader waited for, while the key had no value.
        let mut awaited = None::<KeyLease>;
        loop {
            let now = replica.now();
            let view = replica.read(&request.key).await;
            let view = view.map_err(|error| Error::disk(&error))?;
            let mut view = view.filter(|view| request.accepts_not_found || !view.is_negative());
            if let Some(lease) = &awaited
                && let Some(stale) = view.take_if(|view| view.is_invalidated())
                && is_in_time(replica, &request.key, &stale, lease, arrived_at)
            {
                let mut answer = self
                    .evaluator
                    .stored_answer(&request.key, &stale, now, None);
                if !stale.is_negative() {
                    answer.set_state(v1::State::Stale);
                }
                return Ok((answer, None));
            }
            let live = view.filter(|view| view.is_live(now));
            if let Some(view) = &live
                && (is_current || now < view.timeline().due_at())
            {
                let answer = self.evaluator.stored_answer(&request.key, view, now, None);
                return Ok((answer, None));
            }
            let lease_holder = self.lease_holder(request, replica, live.as_ref(), deadline);
            let lease_holder = lease_holder.await;
            let lease = |state: LeaseState, id, until: Millis| v1::Lease {
                state: state.into(),
                id,
                expires_in_ms: until.saturating_sub(now),
                renew_in_ms: 0,
            };
            let (lease, failure) = match (lease_holder, &live) {
                (LeaseHolder::NotNeeded, _) if deadline.has_passed() => {
                    return Err(Error::deadline());
                }
                (LeaseHolder::NotNeeded, _) => {
                    is_current = true;
                    continue;
                }
                (
                    LeaseHolder::Caller {
                        id,
                        until,
                        renewal_ms,
                    },
                    _,
                ) => {
                    self.metrics.lease("won");
                    (won(id, until.saturating_sub(now), renewal_ms), None)
                }
                (LeaseHolder::Unavailable(error), None) => return Err(error),
                (LeaseHolder::Unavailable(_), Some(_)) => {
                    (lease(LeaseState::Unavailable, 0, now), None)
                }
                (LeaseHolder::Other { until, failure }, live) => {
                    let wait_deadline = wait_deadline.get_or_insert_with(|| match live {
                        None => deadline.clone(),
                        Some(view) => {
                            let wait = fallback_wait(request, replica, view, now);
                            // The response with the old value must still arrive in time.
                            deadline.at_most(wait.min(deadline.left() / 5 * 4))
                        }
                    });
                    if !request.is_async && failure.is_none() && !wait_deadline.has_passed() {
                        let ended =
                            self.wait_for_end(request, replica, live.as_ref(), wait_deadline);
                        awaited = awaited.or(ended.await.filter(|_| live.is_none()));
                        continue;
                    }
                    self.metrics.lease("held");
                    (lease(LeaseState::Held, 0, until), failure)
                }
            };
            let answer = self.due_answer(request, live.as_ref(), lease.state(), failure, now);
            return Ok((answer, Some(lease)));
        }
    }

    /// Builds the answer for a key that is absent or due.
    fn due_answer(
        &self,
        request: &LeaseRequest<'_>,
        live: Option<&View>,
        state: LeaseState,
        failure: Option<Failure>,
        now: Millis,
    ) -> v1::Answer {
        let is_held = state == LeaseState::Held;
        let status = UpstreamStatus {
            upstream: "",
            refreshing: is_held && failure.is_none(),
            failure,
        };
        match live {
            Some(view) => v1::Answer {
                refresh_due: true,
                refreshing: status.refreshing,
                ..self.evaluator.stored_answer(&request.key, view, now, None)
            },
            None if request.is_async && is_held => answer::placeholder(request.policy, status),
            None => answer::miss(status),
        }
    }

    /// Returns the holder that this replica knows, or else proposes to acquire the lease.
    async fn lease_holder(
        &self,
        request: &LeaseRequest<'_>,
        replica: &Replica,
        live: Option<&View>,
        deadline: &Deadline,
    ) -> LeaseHolder {
        let now = replica.now();
        let known = || {
            let lease = replica.lease(&request.key, live)?;
            let id = lease.id();
            let until = lease.expires_at();
            let failure = lease.failure().copied().map(Failure::from);
            let is_own = id & !PROPOSAL_BITS == request.owner && failure.is_none();
            // A follower's clock may be behind the time at which a failure without a backoff was logged.
            let is_free = lease
                .failure()
                .is_some_and(|failure| failure.next_attempt_ms <= failure.at_ms);
            (now < lease.until() && !is_free).then_some(if is_own {
                LeaseHolder::Caller {
                    id,
                    until,
                    renewal_ms: lease.renewal_period(),
                }
            } else {
                LeaseHolder::Other { until, failure }
            })
        };
        if let Some(holder) = known() {
            return holder;
        }
        let wait_deadline = match live {
            Some(_) => deadline.at_most(ACQUIRE_TIMEOUT),
            None => deadline.clone(),
        };
        let id = request.owner | rand::random::<u64>() & PROPOSAL_BITS;
        let acquire = Op::AcquireLease(AcquireLease {
            key: request.key.as_bytes().clone(),
            id,
            timeout_ms: request.timeout_ms,
            renewal_ms: request.renewal_ms.unwrap_or(0),
            replaces_negative: !request.accepts_not_found,
        });
        match self.propose(&request.key, acquire, &wait_deadline).await {
            Ok(outcome::Result::Won(Leased { until_ms, .. })) => LeaseHolder::Caller {
                id,
                until: until_ms,
                renewal_ms: request.renewal_ms,
            },
            Ok(outcome::Result::Held(Leased { until_ms, index })) => {
                // Apply the lease locally, so that a retry recognizes it and a waiter sees it end.
                let _ = replica.wait_for_index(index, &wait_deadline).await;
                known().unwrap_or(LeaseHolder::Other {
                    until: until_ms,
                    failure: None,
                })
            }
            Ok(outcome::Result::Unchanged(at)) => {
                // The value is committed, and about to be applied here.
                let _ = replica.wait_for_revision(at.revision, &wait_deadline).await;
                LeaseHolder::NotNeeded
            }
            Ok(other) => LeaseHolder::Unavailable(Error::internal(
                "a lease request produced an unexpected outcome",
                format!("{other:?}"),
            )),
            Err(error) => LeaseHolder::Unavailable(error),
        }
    }

    async fn renew(
        &self,
        request: &LeaseRequest<'_>,
        id: u64,
        replica: &Replica,
        deadline: &Deadline,
    ) -> Result<v1::Lease, Error> {
        let key = request.key.as_bytes().clone();
        let op = Op::RenewLease(RenewLease { key, id });
        let outcome::Result::Won(leased) = self.propose(&request.key, op, deadline).await? else {
            return Ok(v1::Lease {
                state: LeaseState::Held.into(),
                ..Default::default()
            });
        };
        self.metrics.lease("renewed");
        // A replica that has not applied the grant yet must not report that renewals are needless.
        let _ = replica.wait_for_index(leased.index, deadline).await;
        let lease = replica.lease(&request.key, None);
        let renewal_ms = lease.map_or(Some(RENEWAL_MIN), |lease| lease.renewal_period());
        let left = leased.until_ms.saturating_sub(replica.now());
        Ok(won(id, left, renewal_ms))
    }

    async fn propose(
        &self,
        key: &Key,
        op: Op,
        deadline: &Deadline,
    ) -> Result<outcome::Result, Error> {
        let peers = self.router.require_peers()?;
        let route = self.router.route_of(key)?;
        let outcome = self.writes.propose(&peers, route, op, None, deadline);
        match outcome.await?.result {
            Some(outcome::Result::Rejected(rejected)) => Err(rejection_error(rejected)),
            Some(result) => Ok(result),
            None => Err(Error::internal(
                "a lease request produced no outcome",
                "no outcome",
            )),
        }
    }

    /// Waits until the lease ends or is renewed, or `wait_deadline` passes. Returns that lease, if this
    /// replica has it.
    async fn wait_for_end(
        &self,
        request: &LeaseRequest<'_>,
        replica: &Replica,
        live: Option<&View>,
        wait_deadline: &Deadline,
    ) -> Option<KeyLease> {
        let wait_timer = self.gate.start_wait("lease");
        let (now, lease) = (replica.now(), replica.lease(&request.key, live));
        let ended = async {
            match &lease {
                Some(lease) if now < lease.until() => {
                    let left = Duration::from_millis(lease.until() - now);
                    let _ = wait_deadline.at_most(left).limit(lease.ended()).await;
                }
                _ => tokio::time::sleep(EXPIRY_POLL_INTERVAL.min(wait_deadline.left())).await,
            }
        };
        ended.instrument(wait_timer.span()).await;
        lease
    }

    pub(crate) async fn complete(
        &self,
        request: v1::CompleteLeaseRequest,
        call: &Call,
    ) -> Result<Acknowledged<v1::CompleteLeaseResponse>, Error> {
        let rules = self.rules.load_full();
        let explicit = rules.leased(&request.key).explicit;
        let window = if request.stale_while_revalidate.is_some() || explicit.stale_while_revalidate
        {
            WindowSource::Explicit
        } else if request.no_default_stale_window {
            WindowSource::OwnLifetime
        } else {
            WindowSource::Default
        };
        let build_command = async {
            let request_id = check_request_id(request.request_id)?;
            let entry = v1::SetRequest {
                key: request.key,
                tags: request.tags,
                ..Default::default()
            };
            let set = CheckedSet::check(match request.not_found {
                Some(not_found) => v1::SetRequest {
                    ttl: not_found.ttl,
                    ..entry
                },
                None => v1::SetRequest {
                    value: request.value,
                    ttl: request.ttl,
                    expires_at: request.expires_at,
                    stale_while_revalidate: request.stale_while_revalidate,
                    stale_if_error: request.stale_if_error,
                    content_type: request.content_type,
                    ..entry
                },
            })?;
            let (route, progress) = self.ending_lease(set.key(), &call.deadline).await?;
            if !request.unstorable_reason.is_empty() {
                self.record_unstorable(set.key(), &request.unstorable_reason, &rules);
            }
            let (lease_id, now) = (request.lease_id, progress.now_ms);
            let computation = LeaseComputation {
                took: Duration::from_millis(progress.held_ms),
                after_miss: progress.failures.is_none(),
            };
            let mut op = if request.not_found.is_some() {
                set.into_not_found(lease_id, &rules, rand::random(), computation.took)
            } else {
                set.into_completion(lease_id, &rules, now, rand::random(), computation)?
            };
            if let Op::CompleteLease(peer::CompleteLease {
                lifetime: Some(lifetime),
                ..
            }) = &mut op
            {
                lifetime.stale_while_revalidate_ms =
                    window.stored(lifetime.stale_while_revalidate_ms);
            }
            Ok::<_, Error>((route, op, request_id))
        };
        let (route, op, request_id) = build_command.await.map_err(Error::not_applied)?;
        let peers = self.router.require_peers().map_err(Error::not_applied)?;
        let (writes, revisions) = (&self.writes, self.tokens.shard_revisions());
        let outcome = writes.propose(&peers, route, op, request_id, &call.deadline);
        let outcome = outcome.await?;
        if matches!(outcome.result, Some(outcome::Result::Fenced(_))) {
            self.metrics.lease("lost");
            return Err(lease_lost().with_leader(self.router.client_address_of(route.leader())));
        }
        let stale = is_overtaken(&outcome);
        let written = writes.acknowledger(&peers, route, &revisions)(outcome)?;
        self.metrics.lease("completed");
        Ok(Acknowledged {
            response: v1::CompleteLeaseResponse {
                version: written.revision,
                replica: Some(written.replica),
                token: written.token.encode(),
                stale,
            },
            leader: written.leader,
        })
    }

    /// Counts a result that its holder could not store, and logs the keys of some.
    fn record_unstorable(&self, key: &Key, reason: &str, rules: &Rules) {
        let now = self.router.clock().monotonic();
        if let Some(reason) = self.metrics.unstorable_result(reason, now) {
            let is_redacted = rules.redacts(key) || rules.leased(key).redact_keys;
            let key = logged_key(key, is_redacted);
            tracing::warn!(key, reason, "a client could not store a loaded result");
        }
    }

    pub(crate) async fn abandon(
        &self,
        request: v1::AbandonLeaseRequest,
        call: &Call,
    ) -> Result<Acknowledged<v1::AbandonLeaseResponse>, Error> {
        let rules = self.rules.load_full();
        let build_command = async {
            let request_id = check_request_id(request.request_id)?;
            let key = checked_key(request.key)?;
            let retry_after = request.retry_after.map(|it| millis("retry_after", it));
            let retry_after = retry_after.transpose()?;
            if retry_after.is_some() && !request.failed {
                let message = "only valid together with `failed`";
                return Err(Error::field("retry_after", message));
            }
            if retry_after.is_some_and(|retry_after| retry_after > RETRY_AFTER_MAX) {
                return Err(Error::field("retry_after", "must be at most 1 day"));
            }
            let (route, progress) = self.ending_lease(&key, &call.deadline).await?;
            // Readers of the old value must not wait for one hung load after another, so a slow one is
            // recorded as a failure without a backoff.
            let was_slow = progress.held_ms >= SLOW_LOAD && progress.failures.is_some();
            let retry_after = if request.failed { retry_after } else { Some(0) };
            let failed = || next_failure(progress.failures, rules.leased(&key), retry_after);
            let abandon = AbandonLease {
                id: request.lease_id,
                failed: (request.failed || was_slow).then(failed),
                key: key.into(),
            };
            Ok::<_, Error>((route, abandon, request_id))
        };
        let (route, abandon, request_id) = build_command.await.map_err(Error::not_applied)?;
        let backoff_ms = abandon
            .failed
            .as_ref()
            .filter(|_| request.failed)
            .map(|failed| failed.retry_after_ms);
        let op = Op::AbandonLease(abandon);
        let peers = self.router.require_peers().map_err(Error::not_applied)?;
        let (writes, revisions) = (&self.writes, self.tokens.shard_revisions());
        let outcome = writes.propose(&peers, route, op, request_id, &call.deadline);
        let mut outcome = outcome.await?;
        let stale = is_overtaken(&outcome);
        let done = |revision, existed| {
            outcome::Result::Done(peer::Done {
                revision,
                existed,
                is_overtaken: false,
            })
        };
        outcome.result = outcome.result.map(|result| match result {
            outcome::Result::Unchanged(at) => done(at.revision, true),
            outcome::Result::Fenced(at) => done(at.revision, false),
            other => other,
        });
        let written = writes.acknowledger(&peers, route, &revisions)(outcome)?;
        self.metrics.lease(if request.failed {
            "failed"
        } else {
            "abandoned"
        });
        Ok(Acknowledged {
            response: v1::AbandonLeaseResponse {
                existed: written.existed,
                replica: Some(written.replica),
                token: written.token.encode(),
                stale,
                backoff_ms,
            },
            leader: written.leader,
        })
    }

    /// Asks a replica about a lease. The command that ends it takes the write path, which knows
    /// whether it was applied.
    async fn ending_lease(
        &self,
        key: &Key,
        deadline: &Deadline,
    ) -> Result<(&Route, LeaseProgress), Error> {
        let route = self.router.route_of(key)?;
        if let Some(replica) = self.router.permanent_replica(route) {
            return Ok((route, lease_progress(&replica, key)));
        }
        let request = Request::Lease(key.as_bytes().clone());
        match self.relay.call(route, request, deadline).await? {
            Response::Lease(progress) => Ok((route, progress)),
            _ => Err(unexpected_response()),
        }
    }
}

pub(crate) fn lease_progress(replica: &Replica, key: &Key) -> LeaseProgress {
    let (now_ms, lease) = (replica.now(), replica.lease(key, None));
    LeaseProgress {
        now_ms,
        held_ms: lease.map_or(0, |lease| now_ms.saturating_sub(lease.given_at())),
        failures: match replica.in_memory(key) {
            InMemory::Found(view) => view.failure().map(|failure| failure.count).or(Some(0)),
            InMemory::Unknown => Some(0),
            InMemory::Absent => None,
        },
    }
}

/// Returns how long a reader waits for another client's load, before it takes the stored value.
fn fallback_wait(
    request: &LeaseRequest<'_>,
    replica: &Replica,
    stored: &View,
    now: Millis,
) -> Duration {
    if stored.phase(now) != Phase::StaleOnError && !has_lost_window(stored) {
        return Duration::ZERO;
    }
    let lease = replica.lease(&request.key, Some(stored));
    let load = RunningLoad {
        began_at: lease.map_or(now, |lease| lease.given_at()),
        failure: stored.failure(),
    };
    load.wait(request.policy.refresh_wait(), now)
        .max(request.policy.soft_timeout)
}

/// Returns whether an invalidated value lacks no change up to `arrived_at`, at which a reader began to wait
/// for `awaited`. A value ages from the grant of its lease.
fn is_in_time(
    replica: &Replica,
    key: &Key,
    value: &View,
    awaited: &KeyLease,
    arrived_at: Revision,
) -> bool {
    let (granted_at, tags) = (awaited.revision(), value.tags().to_vec());
    let computed_from = value.timeline().fetched_at;
    value.version() > granted_at
        && (computed_from > awaited.given_at()
            || computed_from == awaited.given_at()
                && replica.unchanged_until(key, &tags, granted_at) >= arrived_at)
}

fn is_overtaken(outcome: &peer::Outcome) -> bool {
    matches!(&outcome.result, Some(outcome::Result::Done(done)) if done.is_overtaken)
}

fn won(id: u64, expires_in_ms: Millis, renewal_ms: Option<Millis>) -> v1::Lease {
    v1::Lease {
        state: LeaseState::Won.into(),
        id,
        expires_in_ms,
        renew_in_ms: renewal_ms.unwrap_or(0) / RENEWALS_PER_PERIOD,
    }
}

fn lease_lost() -> Error {
    let message = "the lease is no longer valid: it expired, or the key was written or deleted after it was granted";
    Error::new(reason::LEASE_LOST, message).not_applied()
}

/// Builds the next failure record, with the same backoff as a failed fetch.
fn next_failure(before: Option<u32>, policy: &Policy, retry_after: Option<Millis>) -> FetchFailed {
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
