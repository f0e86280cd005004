//! Get: one key, and what is answered of what is stored. What a read
//! waits for is `wait.rs`'s.
//!
//! ```text
//! only_if_cached        answer with what is there, or MISS; nothing follows from it
//! nothing, or expired   no upstream: MISS
//!                       upstream:    wait for the cluster's fetch, hard_timeout at most (async: PLACEHOLDER)
//! FRESH, STALE          answer; past the refresh point say so to the refresher
//! must-revalidate       once stale, wait for the fetch; answer with the old value only if the upstream fails
//! past that             upstream known to fail, no leader: answer; else wait for the fetch, soft_timeout at most, then answer
//! ```

use std::time::Duration;

use holdfast_proto::{
    Key,
    timeline::{Millis, Phase},
    v1::{self, FetchOnMiss},
};
use holdfast_raft::{Replica, View};

use super::{
    answer,
    answer::UpstreamStatus,
    forward::{Hop, Reached},
    options::{ConsistencyParams, FetchOptions, ReadOptions},
    provenance::{FetchStatus, ForwardReason, Provenance},
    wait::{KeyRead, Wait, Waited},
};
use crate::{
    cache::{Cache, lease, times::millis},
    error::Error,
    policy::{Policy, Read, directives, rules::Rules},
    refresh::is_due,
    request::Call,
};

/// One key's answer, and whose it is.
pub(crate) enum Settled {
    Here(v1::Answer),
    /// This replica lagged behind a value that the cluster has: the leader answered.
    Leader(v1::BatchGetResponse),
}

impl Cache {
    pub async fn get(
        &self,
        request: v1::GetRequest,
        call: &Call,
    ) -> Result<v1::GetResponse, Error> {
        Ok(self.get_with_provenance(request, call).await?.0)
    }

    /// Reads like [`Self::get`], and also reports whether the read went to the upstream.
    pub(crate) async fn get_with_provenance(
        &self,
        request: v1::GetRequest,
        call: &Call,
    ) -> Result<(v1::GetResponse, Provenance), Error> {
        let known = request.if_version_not;
        let (mut response, provenance) = if request.lease {
            (
                Box::pin(self.get_leased(request, call)).await?,
                Provenance::Cache,
            )
        } else {
            self.get_whole(request, call).await?
        };
        if let Some(answer) = &mut response.answer
            && answer.stored
            && known == Some(answer.version)
        {
            answer.value = None;
        }
        Ok((response, provenance))
    }

    /// With its value, whatever the caller knows.
    async fn get_whole(
        &self,
        request: v1::GetRequest,
        call: &Call,
    ) -> Result<(v1::GetResponse, Provenance), Error> {
        let (key, controls) = check(request)?;
        let rules = self.rules.load_full();
        let deadline = &call.deadline;
        let replica = self.replica_of(&key)?;
        let mut stale = false;
        if !replica.has_seen(&controls.seen) {
            let keys = std::slice::from_ref(&key);
            let reach = self.reach(replica, keys, &controls, Hop::Allowed, deadline);
            match reach.await? {
                Reached::Here => {}
                Reached::Behind => stale = true,
                Reached::Leader(response) => {
                    return Ok((only_answer(response)?, Provenance::Unknown));
                }
            }
        }
        let revisions = self.shard_revisions_for(&controls.level.token);
        let standing = replica.standing();
        let view = replica.read(&key).await;
        let view = view.map_err(|error| Error::disk(&error))?;
        let asked = KeyRead {
            key: &key,
            replica,
            controls: &controls,
            rules: &rules,
            hop: Hop::Allowed,
            deadline,
        };
        let (settled, provenance) = self.settle(asked, view).await?;
        let response = match settled {
            Settled::Leader(response) => only_answer(response)?,
            Settled::Here(answer) => {
                let standing = standing.showing(answer.version);
                let (replica, token) = self.position(&*self.peers()?, &[(replica, standing)]);
                v1::GetResponse {
                    answer: Some(answer),
                    replica: Some(v1::Replica { stale, ..replica }),
                    token: token.with_other_shards(&revisions).encode(),
                    lease: None,
                }
            }
        };
        Ok((response, provenance))
    }

    /// Turns what was looked up into an answer, waiting only when the stored entry cannot be served.
    pub(crate) async fn settle(
        &self,
        asked: KeyRead<'_>,
        view: Option<View>,
    ) -> Result<(Settled, Provenance), Error> {
        let now = asked.replica.now();
        let policy = asked.rules.policy(asked.key);
        let by_others = || self.others_judge(asked.replica, asked.rules);
        let demand = &asked.controls.demand;
        let phase = view.as_ref().map(|view| view.phase(now));
        let wait = match self.settle_at_once(asked.key, demand, policy, now, view, by_others) {
            Ok(answer) => return Ok((Settled::Here(answer), Provenance::Cache)),
            Err(wait) => wait,
        };
        let reason = match (phase, &*wait) {
            (None, _) => ForwardReason::Miss,
            (Some(Phase::Fresh), Wait::NetworkFirst { .. }) => ForwardReason::Policy,
            (Some(Phase::Fresh), _) => ForwardReason::Request,
            (Some(_), _) => ForwardReason::Stale,
        };
        let waited = Box::pin(self.wait(asked, *wait)).await?;
        let provenance = match &waited {
            Waited::Stored(_, status) => Provenance::Upstream(reason, *status),
            Waited::Leader(_) if policy.is_none() => Provenance::Unknown,
            Waited::Unstored { .. } | Waited::Leader(_) | Waited::Nothing => {
                Provenance::Upstream(reason, FetchStatus::Succeeded)
            }
            Waited::NoUpstream => Provenance::Cache,
        };
        Ok((self.settle_waited(asked, waited, policy), provenance))
    }

    /// Whether the leader has other rules than this node: then they count for a key that has nothing here.
    pub(crate) fn others_judge(&self, replica: &Replica, rules: &Rules) -> bool {
        self.refresher.judged_by(replica, rules).is_some()
    }

    /// The answer, or what it has to wait for. `by_others` is asked only of a key that has nothing.
    #[inline]
    pub(crate) fn settle_at_once<'p>(
        &self,
        key: &Key,
        demand: &FetchOptions,
        policy: Option<&'p Policy>,
        now: Millis,
        view: Option<View>,
        by_others: impl FnOnce() -> bool,
    ) -> Result<v1::Answer, Box<Wait<'p>>> {
        let live = view.filter(|view| view.is_live(now));
        let is_young = |view: &View| demand.takes(view, now);
        if demand.only_if_cached {
            return Ok(match live.filter(is_young) {
                Some(view) => self.shown(key, &view, now, policy),
                None => answer::miss(self.behind_nothing(key, policy)),
            });
        }
        Err(Box::new(match (live, policy) {
            (None, Some(policy)) if demand.is_async(policy) => {
                let refreshing = self.refresher.fetch_behind(key, policy);
                let behind = UpstreamStatus {
                    refreshing,
                    ..self.behind_nothing(key, Some(policy))
                };
                return Ok(answer::placeholder(policy, behind));
            }
            (live, Some(policy)) if demand.no_cache => Wait::Anew { live, policy },
            (Some(live), Some(policy)) if !is_young(&live) => {
                let live = Some(live);
                Wait::Anew { live, policy }
            }
            (live, Some(policy)) if policy.read == Read::NetworkFirst => {
                Wait::NetworkFirst { live, policy }
            }
            (Some(live), Some(policy))
                if live.phase(now) == Phase::StaleOnError
                    && self.must_revalidate(key, &live, policy) =>
            {
                Wait::Revalidation { live, policy }
            }
            (Some(live), Some(policy))
                if live.phase(now) == Phase::StaleOnError
                    && let Some(leave) = self.refresher.soft_wait(key, &live, policy) =>
            {
                Wait::Softly {
                    live,
                    policy,
                    leave,
                }
            }
            (Some(live), policy) if is_young(&live) => {
                return Ok(self.serve(key, &live, now, policy));
            }
            (_, Some(policy)) => Wait::ForValue { policy },
            (_, None) if by_others() => Wait::NoPolicy,
            (_, None) => return Ok(answer::miss(UpstreamStatus::default())),
        }))
    }

    /// Returns whether the origin forbids serving this stale value and is not known to be failing.
    fn must_revalidate(&self, key: &Key, view: &View, policy: &Policy) -> bool {
        view.directives()
            .is_some_and(|stored| directives::must_revalidate(&stored, policy))
            && view.failure().is_none()
            && self.refresher.left_alone(key, policy).is_none()
    }

    /// As `settle`, of what memory alone does not answer.
    pub(crate) async fn settle_later(
        &self,
        asked: KeyRead<'_>,
        wait: Wait<'_>,
        policy: Option<&Policy>,
    ) -> Result<Settled, Error> {
        let waited = self.wait(asked, wait).await?;
        Ok(self.settle_waited(asked, waited, policy))
    }

    fn settle_waited(
        &self,
        asked: KeyRead<'_>,
        waited: Waited,
        policy: Option<&Policy>,
    ) -> Settled {
        let answer = match waited {
            Waited::Stored(view, FetchStatus::Succeeded) => {
                // A value can be stale on arrival. That is no error, and no reason to fetch it again.
                self.refresher.note_read(asked.key, false);
                let now = asked.replica.now();
                let mut answer = self.shown(asked.key, &view, now, policy);
                if answer.state() == v1::State::StaleOnError {
                    answer.set_state(v1::State::Stale);
                }
                answer
            }
            Waited::Stored(view, _) => {
                let now = asked.replica.now();
                self.serve(asked.key, &view, now, policy)
            }
            Waited::Unstored {
                value,
                content_type,
            } => {
                // Who reads a key that has no value finds nothing that could be due.
                self.refresher.note_read(asked.key, false);
                let upstream = policy.map_or("", |policy| &*policy.upstream);
                answer::unstored(value, content_type, upstream)
            }
            Waited::Nothing => answer::miss(self.behind_nothing(asked.key, policy)),
            Waited::NoUpstream => answer::miss(UpstreamStatus::default()),
            Waited::Leader(response) => return Settled::Leader(response),
        };
        Settled::Here(answer)
    }

    /// What the refresher knows of a key with a value, whose refresh point has passed or not.
    pub(crate) fn behind<'p>(
        &self,
        key: &Key,
        due: bool,
        policy: Option<&'p Policy>,
    ) -> UpstreamStatus<'p> {
        match policy {
            Some(policy) => UpstreamStatus {
                upstream: &policy.upstream,
                refreshing: due && self.refresher.is_refreshing(key, policy),
                failure: due
                    .then(|| self.refresher.left_alone(key, policy))
                    .flatten(),
            },
            None => UpstreamStatus::default(),
        }
    }

    /// The same of a key without a value.
    pub(crate) fn behind_nothing<'p>(
        &self,
        key: &Key,
        policy: Option<&'p Policy>,
    ) -> UpstreamStatus<'p> {
        match policy {
            Some(policy) => UpstreamStatus {
                upstream: &policy.upstream,
                refreshing: self.refresher.is_refreshing(key, policy),
                failure: self.refresher.why_absent(key, policy),
            },
            None => UpstreamStatus::default(),
        }
    }

    /// Answers with what is stored, and lets the refresher know of the read.
    #[inline]
    fn serve(&self, key: &Key, view: &View, now: Millis, policy: Option<&Policy>) -> v1::Answer {
        if let Some(policy) = policy {
            // While the next attempt is ahead a hint is for nothing.
            let failure = view.failure();
            let is_held_back = failure.is_some_and(|failure| now < failure.next_attempt_ms);
            let due = is_due(view, policy, now);
            self.refresher.note_read(key, due && !is_held_back);
        }
        self.shown(key, view, now, policy)
    }

    /// What is stored, as it is: nothing follows from having seen it.
    #[inline]
    pub(crate) fn shown(
        &self,
        key: &Key,
        view: &View,
        now: Millis,
        policy: Option<&Policy>,
    ) -> v1::Answer {
        let due = policy.map_or_else(
            // Made under a lease: its readers are to know.
            || view.is_due(now),
            |policy| is_due(view, policy, now),
        );
        let fresh_until = view.timeline().fresh_until;
        if now >= fresh_until {
            let past = Duration::from_millis(now - fresh_until);
            self.metrics.served_stale(past);
        }
        v1::Answer {
            refresh_due: due,
            ..answer::stored(view, now, self.behind(key, due, policy))
        }
    }
}

fn check(request: v1::GetRequest) -> Result<(Key, ReadOptions), Error> {
    lease::check_without(&request)?;
    let fetch_on_miss = FetchOnMiss::try_from(request.fetch_on_miss);
    let demand = FetchOptions {
        max_age: request
            .max_age
            .map(|max_age| millis("max_age", max_age))
            .transpose()?,
        only_if_cached: request.only_if_cached,
        no_cache: request.no_cache,
        fetch_on_miss: fetch_on_miss
            .map_err(|_| Error::field("fetch_on_miss", "unknown enum value"))?,
    };
    let key = Key::new(request.key).map_err(|invalid| Error::key("key", invalid))?;
    let level = ConsistencyParams {
        consistency: request.consistency,
        token: request.token,
        max_staleness: request.max_staleness,
        on_behind: request.on_behind,
    };
    let controls = ReadOptions::parse(level)?.with(demand)?;
    Ok((key, controls))
}

/// The leader's answer to one key, as a Get tells it.
fn only_answer(response: v1::BatchGetResponse) -> Result<v1::GetResponse, Error> {
    let v1::BatchGetResponse {
        results,
        replica,
        token,
    } = response;
    match results.into_iter().next().and_then(|result| result.result) {
        Some(v1::batch_get_result::Result::Answer(answer)) => Ok(v1::GetResponse {
            answer: Some(answer),
            replica,
            token,
            lease: None,
        }),
        Some(v1::batch_get_result::Result::Error(error)) => Err(Error::from_key_error(error)),
        None => Err(Error::internal(
            "the leader returned an incomplete response to a forwarded read",
            "the result is missing",
        )),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::v1::{Consistency, GetRequest};

    use super::*;
    use crate::error::Code;

    fn wrong(change: impl FnOnce(&mut GetRequest)) -> (Code, String) {
        let mut request = GetRequest {
            key: "k".into(),
            ..Default::default()
        };
        change(&mut request);
        let error = check(request).err().unwrap();
        (error.code(), error.metadata("field").unwrap().to_owned())
    }

    #[test]
    fn a_mistake_names_its_field() {
        assert_eq!(
            wrong(|get| get.key.clear()),
            (Code::InvalidArgument, "key".into())
        );
        assert_eq!(
            wrong(|get| get.key = vec![b'k'; 1025].into()),
            (Code::InvalidArgument, "key".into())
        );
        assert_eq!(
            wrong(|get| get.consistency = 17),
            (Code::InvalidArgument, "consistency".into())
        );
        assert_eq!(
            wrong(|get| get.consistency = Consistency::Bounded.into()),
            (Code::InvalidArgument, "max_staleness".into())
        );
        assert_eq!(
            wrong(|get| get.on_behind = 3),
            (Code::InvalidArgument, "on_behind".into())
        );
        assert_eq!(
            wrong(|get| get.token = "?".into()),
            (Code::InvalidArgument, "token".into())
        );
        assert_eq!(
            wrong(|get| (get.only_if_cached, get.no_cache) = (true, true)),
            (Code::InvalidArgument, "no_cache".into())
        );
        let negative = prost_types::Duration {
            seconds: -1,
            nanos: 0,
        };
        assert_eq!(
            wrong(|get| get.max_age = Some(negative)),
            (Code::InvalidArgument, "max_age".into())
        );
        assert_eq!(
            wrong(|get| get.fetch_on_miss = 7),
            (Code::InvalidArgument, "fetch_on_miss".into())
        );
    }

    #[test]
    fn a_key_and_nothing_else_is_enough() {
        assert!(
            check(GetRequest {
                key: "k".into(),
                ..Default::default()
            })
            .is_ok()
        );
    }
}
