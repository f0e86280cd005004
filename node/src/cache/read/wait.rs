//! What a read waits for that memory alone does not answer: the cluster's fetch of its key, and this
//! replica to have what that brought.
//!
//! Promises that nobody waits longer than the policy and the caller say, and that who gets no value
//! learns why.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use holdfast_proto::{
    Key, Revision, reason,
    timeline::Millis,
    v1::{self, FailureClass},
};
use holdfast_raft::{Deadline, ReadError, Replica, View};
use tracing::Instrument as _;

use super::{
    forward::Hop,
    options::{FetchOptions, ReadOptions},
    provenance::FetchStatus,
};
use crate::{
    cache::Cache,
    error::{Error, UpstreamFailure},
    policy::{Policy, rules::Rules},
    refresh::{FetchOutcome, Need, SoftWait},
    request::{Waiting, waiting_for},
};

/// Fetches one read waits for, if what they bring is deleted or expired again before it can be
/// looked up.
const FETCHES_MAX: usize = 3;

/// One key asked for, at a replica that has seen enough.
#[derive(Clone, Copy)]
pub(crate) struct KeyRead<'a> {
    pub(crate) key: &'a Key,
    pub(crate) replica: &'a Arc<Replica>,
    pub(crate) controls: &'a ReadOptions,
    pub(crate) rules: &'a Rules,
    pub(crate) hop: Hop,
    pub(crate) deadline: &'a Deadline,
}

/// What there is after the wait.
pub(crate) enum Waited {
    /// Stored here, to be served whatever its phase is by now.
    Stored(View, FetchStatus),
    /// Fetched and not stored.
    Unstored { value: Bytes, content_type: String },
    /// This replica lagged behind a value that the cluster has: the leader answered.
    Leader(v1::BatchGetResponse),
    /// Nothing, and nobody failed.
    Nothing,
    /// Nothing, and nowhere to get it from.
    NoUpstream,
}

/// Why a read waits for the upstream, with the value that is stored meanwhile.
pub(super) enum Wait {
    /// No value can be served.
    Miss,
    /// The value is past `stale_while_revalidate`. It is served if the fetch is slow.
    SoftTimeout(View, SoftWait),
    /// The request rules out the stored value.
    Refetch(Option<View>),
    /// The policy asks the upstream first, and falls back to the stored value.
    NetworkFirst(Option<View>),
    /// The stale value may be served only if the upstream fails.
    Revalidation(View),
}

/// What a reader wants who waits for a fetch.
struct Wanted {
    need: Need,
    /// It is served already, so that finding it again is nothing new.
    known: Option<View>,
    /// Whether the stored value is served if the fetch fails.
    falls_back: bool,
}

impl Cache {
    /// Counts a wait, and measures it while the result is held.
    pub(crate) fn waits_for(&self, why: &'static str) -> Waiting {
        self.metrics.read_waited(why);
        waiting_for(why)
    }

    pub(super) async fn wait(
        &self,
        asked: KeyRead<'_>,
        wait: Wait,
        policy: Option<&Policy>,
    ) -> Result<Waited, Error> {
        let Some(policy) = policy else {
            return self.ask_other_rules(asked).await;
        };
        match wait {
            Wait::Miss => self.wait_for_value(asked, policy).await,
            Wait::SoftTimeout(live, permit) => self.wait_softly(asked, live, policy, permit).await,
            Wait::Refetch(live) => {
                let wanted = Wanted {
                    need: Need::Anew,
                    known: live,
                    falls_back: false,
                };
                self.wait_for(asked, policy, &wanted).await
            }
            Wait::NetworkFirst(live) => self.fetch_or_fall_back(asked, live, policy).await,
            Wait::Revalidation(live) if asked.replica.leader().is_none() => {
                Ok(Waited::Stored(live, FetchStatus::Skipped))
            }
            Wait::Revalidation(live) => self.fetch_or_fall_back(asked, Some(live), policy).await,
        }
    }

    /// Waits for the upstream, and serves the stored value if that fails.
    async fn fetch_or_fall_back(
        &self,
        asked: KeyRead<'_>,
        live: Option<View>,
        policy: &Policy,
    ) -> Result<Waited, Error> {
        let wanted = Wanted {
            need: Need::Anew,
            falls_back: live.is_some(),
            known: live,
        };
        let waited = self.wait_for(asked, policy, &wanted).await;
        // Read again: the value may have changed or expired during the wait.
        if wanted.falls_back && matches!(waited, Err(_) | Ok(Waited::NoUpstream)) {
            match read(asked).await? {
                Some(view) if view.is_live(asked.replica.now()) => {
                    return Ok(Waited::Stored(view, FetchStatus::Skipped));
                }
                Some(_) => {}
                None => return Ok(Waited::Nothing),
            }
        }
        waited
    }

    /// Nothing is stored, and by the rules here no upstream has it either. Where the leader has
    /// other rules, they count.
    async fn ask_other_rules(&self, asked: KeyRead<'_>) -> Result<Waited, Error> {
        let judge = self.refresher.judged_by(asked.replica, asked.rules);
        let Some(leader) = judge.filter(|_| asked.hop == Hop::Allowed) else {
            return Ok(Waited::NoUpstream);
        };
        let key = std::slice::from_ref(asked.key);
        let told = self.ask(asked.replica, leader, key, asked.controls, asked.deadline);
        match told.await {
            Ok(response) => Ok(Waited::Leader(response)),
            Err(error) if error.metadata(reason::UPSTREAM).is_some() => Err(error),
            // Without the leader this node is as good as it gets.
            Err(_) => Ok(Waited::NoUpstream),
        }
    }

    /// Past stale_while_revalidate, with an upstream that may answer: a better value if it comes in
    /// time, else the one there is.
    async fn wait_softly(
        &self,
        asked: KeyRead<'_>,
        old: View,
        policy: &Policy,
        leave: SoftWait,
    ) -> Result<Waited, Error> {
        if !leave.begin(policy.soft_timeout) {
            return Ok(Waited::Stored(old, FetchStatus::Skipped));
        }
        let began = asked.replica.now();
        let waits = self.waits_for("soft_timeout");
        let patience = asked.deadline.at_most(policy.soft_timeout);
        let outcome = self
            .refresher
            .fetch(asked.key, policy, patience.left(), Need::IfDue)
            .instrument(waits.span())
            .await;
        let failure = FetchStatus::of_fallback(&outcome, began);
        let is_committed = matches!(outcome, FetchOutcome::Committed { .. });
        leave.ended(matches!(
            outcome,
            FetchOutcome::Committed { .. }
                | FetchOutcome::Unstored { .. }
                | FetchOutcome::Failed(_)
        ));
        match outcome {
            FetchOutcome::Unstored {
                value,
                content_type,
                ..
            } => {
                return Ok(Waited::Unstored {
                    value,
                    content_type,
                });
            }
            FetchOutcome::Committed { revision } => {
                // Late here: the old value is still within its window.
                let _ = asked.replica.wait_for_revision(revision, &patience).await;
            }
            _ => {}
        }
        match read(asked).await? {
            Some(view) if view.is_live(asked.replica.now()) => {
                let is_refreshed = is_committed && view.changed() != old.changed();
                let status = if is_refreshed {
                    FetchStatus::Succeeded
                } else {
                    failure
                };
                Ok(Waited::Stored(view, status))
            }
            // It ran out in these milliseconds; it was being served when the reader came.
            Some(view) if view.changed() == old.changed() => Ok(Waited::Stored(old, failure)),
            _ => self.wait_for_value(asked, policy).await,
        }
    }

    /// A miss: waits for the flight that the whole cluster shares. Once the upstream is called, the
    /// fetch goes on and is stored whether somebody waits or not.
    async fn wait_for_value(&self, asked: KeyRead<'_>, policy: &Policy) -> Result<Waited, Error> {
        let wanted = Wanted {
            need: Need::IfDue,
            known: None,
            falls_back: false,
        };
        self.wait_for(asked, policy, &wanted).await
    }

    async fn wait_for(
        &self,
        asked: KeyRead<'_>,
        policy: &Policy,
        wanted: &Wanted,
    ) -> Result<Waited, Error> {
        let waits = self.waits_for("miss");
        let began = asked.replica.now();
        let mut patience = asked.deadline.at_most(policy.hard_timeout);
        if wanted.falls_back {
            // The fallback has to reach the client before its deadline.
            patience = patience.at_most(asked.deadline.left() / 10 * 9);
        }
        for _ in 0..FETCHES_MAX {
            let outcome = self
                .refresher
                .fetch(asked.key, policy, patience.left(), wanted.need)
                .instrument(waits.span())
                .await;
            let revision = match outcome {
                FetchOutcome::Committed { revision } => revision,
                FetchOutcome::Unstored {
                    value,
                    content_type,
                    ..
                } => {
                    return Ok(Waited::Unstored {
                        value,
                        content_type,
                    });
                }
                FetchOutcome::NoPolicy => return self.wait_by_new_rules(asked, wanted).await,
                failed => {
                    // Whose time it was that ran out, if one did.
                    let hurried = !patience.is_before(asked.deadline);
                    return self
                        .without_fetch(asked, policy, wanted, failed, hurried, began)
                        .await;
                }
            };
            if let Some(elsewhere) = self.catch_up_with(asked, revision, &patience).await? {
                return Ok(elsewhere);
            }
            let view = read(asked).await?;
            let now = asked.replica.now();
            if let Some(view) = view.filter(|view| is_fetched(view, revision, now)) {
                return Ok(Waited::Stored(view, FetchStatus::Succeeded));
            }
        }
        Ok(Waited::Nothing)
    }

    /// The rules may have been replaced while this waited: then by the new ones.
    async fn wait_by_new_rules(
        &self,
        asked: KeyRead<'_>,
        wanted: &Wanted,
    ) -> Result<Waited, Error> {
        let rules = self.rules.load_full();
        match rules.policy(asked.key) {
            Some(policy) if rules.hash() != asked.rules.hash() => {
                let asked = KeyRead {
                    rules: &rules,
                    ..asked
                };
                Box::pin(self.wait_for(asked, policy, wanted)).await
            }
            _ => Ok(Waited::NoUpstream),
        }
    }

    /// The fetch is committed; this replica may not have it yet. One that lags lets the leader
    /// answer.
    async fn catch_up_with(
        &self,
        asked: KeyRead<'_>,
        revision: Revision,
        patience: &Deadline,
    ) -> Result<Option<Waited>, Error> {
        let briefly = &patience.at_most(self.settings.session_wait);
        if asked
            .replica
            .wait_for_revision(revision, briefly)
            .await
            .is_ok()
        {
            return Ok(None);
        }
        let rest = asked.replica.wait_for_revision(revision, asked.deadline);
        let leader = asked
            .replica
            .leader()
            .filter(|leader| !leader.is_self && asked.hop == Hop::Allowed);
        let reached = match leader {
            None => rest.await,
            Some(leader) => {
                let (key, deadline) = (std::slice::from_ref(asked.key), asked.deadline);
                // The upstream was asked: what that brought is good enough.
                let controls = &ReadOptions {
                    demand: FetchOptions::default(),
                    ..asked.controls.clone()
                };
                tokio::pin!(rest);
                tokio::select! {
                    Ok(response) = self.ask(asked.replica, leader, key, controls, deadline) => {
                        return Ok(Some(Waited::Leader(response)));
                    }
                    reached = &mut rest => reached,
                    else => Err(ReadError::NoLeader),
                }
            }
        };
        match reached {
            Ok(()) => Ok(None),
            Err(error) => Err(self.sent_to_leader(asked.replica, error.into())),
        }
    }

    /// No fetch succeeded. A client's Set may have come meanwhile; else the reader learns why there is
    /// nothing.
    async fn without_fetch(
        &self,
        asked: KeyRead<'_>,
        policy: &Policy,
        wanted: &Wanted,
        outcome: FetchOutcome,
        hurried: bool,
        began: Millis,
    ) -> Result<Waited, Error> {
        let now = asked.replica.now();
        let live = read(asked).await?.filter(|view| view.is_live(now));
        let why = Unserved {
            upstream: &policy.upstream,
            now: asked.replica.now(),
            hurried,
            has_value: live.is_some(),
        };
        match live {
            Some(view) if wanted.falls_back || wanted.is_new(&view) => Ok(Waited::Stored(
                view,
                FetchStatus::of_fallback(&outcome, began),
            )),
            _ => Err(self.sent_to_leader(asked.replica, why.error(outcome))),
        }
    }
}

impl Wanted {
    fn is_new(&self, view: &View) -> bool {
        let is_known = |known: &View| known.changed() == view.changed();
        !self.known.as_ref().is_some_and(is_known)
    }
}

/// What this replica has of the key.
async fn read(asked: KeyRead<'_>) -> Result<Option<View>, Error> {
    let read = asked.replica.read(asked.key).await;
    read.map_err(|error| Error::disk(&error))
}

/// Whether this is what a reader waited for: servable, or brought by its own fetch and untouched
/// since, however short its life.
fn is_fetched(view: &View, revision: Revision, now: Millis) -> bool {
    view.is_live(now)
        || view.changed() == revision
        || (view.version() >= revision && view.changed() == view.version())
}

/// A reader for whom no fetch succeeded.
struct Unserved<'a> {
    upstream: &'a str,
    now: Millis,
    /// Its deadline was shorter than the time a miss may take.
    hurried: bool,
    /// Something is stored, and will not do.
    has_value: bool,
}

impl Unserved<'_> {
    /// Why it is given no value.
    fn error(&self, outcome: FetchOutcome) -> Error {
        let upstream = self.upstream;
        let failed = |class, status, next_attempt| {
            Error::upstream_failed(UpstreamFailure {
                upstream,
                class,
                status,
                next_attempt,
                has_value: self.has_value,
            })
        };
        match outcome {
            FetchOutcome::Failed(failure) => {
                let wait_ms = failure.next_attempt_ms.saturating_sub(self.now);
                let next_attempt = Duration::from_millis(wait_ms);
                failed(failure.class, failure.status, Some(next_attempt))
            }
            FetchOutcome::TimedOut if self.hurried => {
                Error::deadline().with(reason::UPSTREAM, upstream)
            }
            FetchOutcome::TimedOut => failed(FailureClass::Timeout, 0, None),
            FetchOutcome::Overloaded => {
                let message =
                    format!("too many fetches from upstream `{upstream}` are in flight or waiting");
                Error::new(reason::OVERLOADED, message).with(reason::UPSTREAM, upstream)
            }
            // Of the others none is the upstream's fault.
            _ => Error::no_leader().with(reason::UPSTREAM, upstream),
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_proto::peer::EntryRecord;

    use super::*;
    use crate::{error::Code, refresh::Failure};

    fn view(version: u64, changed: u64, fresh_until_ms: Millis) -> View {
        View::from(EntryRecord {
            version,
            changed,
            fresh_until_ms,
            ..Default::default()
        })
    }

    #[test]
    fn a_waiter_gets_what_its_fetch_brought_even_if_that_expired_at_once() {
        assert!(is_fetched(&view(5, 5, 2_000), 5, 1_000));
        assert!(
            is_fetched(&view(5, 5, 2_000), 5, 2_000),
            "expired, but its own"
        );
        assert!(is_fetched(&view(6, 6, 2_000), 5, 2_000), "a newer one");
        assert!(!is_fetched(&view(4, 4, 2_000), 5, 2_000), "from before");
        assert!(
            !is_fetched(&view(5, 6, 2_000), 5, 2_000),
            "invalidated since"
        );
        assert!(
            is_fetched(&view(3, 5, 2_000), 5, 2_000),
            "expired, and found to be the same by its own"
        );
    }

    const READER: Unserved<'_> = Unserved {
        upstream: "profiles",
        now: 10_000,
        hurried: false,
        has_value: false,
    };

    fn told(outcome: FetchOutcome) -> Error {
        READER.error(outcome)
    }

    #[test]
    fn without_a_value_the_reader_learns_why() {
        let failure = |class| Failure {
            class,
            status: 0,
            count: 1,
            at_ms: 9_000,
            next_attempt_ms: 12_500,
        };
        let failed = told(FetchOutcome::Failed(failure(FailureClass::Connect)));
        assert_eq!(
            (failed.code(), failed.reason()),
            (Code::Unavailable, reason::UPSTREAM_FAILED)
        );
        assert_eq!(
            (
                failed.metadata(reason::UPSTREAM),
                failed.metadata(reason::CLASS)
            ),
            (Some("profiles"), Some("CONNECT"))
        );

        assert_eq!(
            told(FetchOutcome::Overloaded).code(),
            Code::ResourceExhausted
        );
        assert_eq!(told(FetchOutcome::NotLeading).reason(), reason::NO_LEADER);
    }

    #[test]
    fn who_ran_out_of_time_decides_what_is_said() {
        let hard_timeout = told(FetchOutcome::TimedOut);
        assert_eq!(
            (hard_timeout.code(), hard_timeout.metadata(reason::CLASS)),
            (Code::Unavailable, Some("TIMEOUT"))
        );
        let hurried = Unserved {
            hurried: true,
            ..READER
        };
        assert_eq!(
            hurried.error(FetchOutcome::TimedOut).code(),
            Code::DeadlineExceeded
        );
    }
}
