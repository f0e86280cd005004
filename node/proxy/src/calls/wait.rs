//! Finds a call for a read on this node, waits for it, and decides whether the read may have its result.
//!
//! A read joins a call only if the response is likely to serve it. A read that may not have the response
//! after all makes its own call.

use std::{sync::Arc, time::Duration};

use holdfast_fetch::breaker::outage::Observation;
use holdfast_policy::proxy::Disposition;
use holdfast_proto::{Key, Revision};
use holdfast_raft::{EntryChange, Replica, View};
use holdfast_upstream::http::reverse::{ProxyRequest, fields};
use http::header::CONTENT_LENGTH;
use tokio::sync::watch;

use super::{
    EntryRef, Fault, OriginCalls, ProxyRead, Relayed, Reply, StoredUse,
    call::{CallOrder, Purpose},
    decide::{
        plan::{self, Plan, WaitTerms},
        route::Prospect,
        share::{self, Audience, FailedReader, Share},
        store::{self, FillOrder, FillTimes},
    },
    entry::{KeyEntry, KeyRules, KeyShard, Stored},
    table::{Admission, Moment, Outcome, Progress, Received, SharedCall},
};

/// A read waits for at most so many calls. The last one is its own, whatever is stored by then.
const ROUNDS_MAX: usize = 4;

/// One read that memory cannot answer by itself.
struct Waiter<'a> {
    calls: &'a OriginCalls,
    read: &'a ProxyRead,
    shard: &'a KeyShard,
    rules: KeyRules<'a>,
    arrival: Moment,
    /// The key's entry, as the read has last seen it.
    entry: Option<KeyEntry>,
}

/// A call that a reader follows.
struct JoinedCall {
    call: Arc<SharedCall>,
    progress: watch::Receiver<Progress>,
    /// The call sends this reader's request.
    is_own: bool,
    /// The call had not started when the reader arrived.
    is_early: bool,
}

/// How a read's wait for one call ends.
enum Waited {
    Reply(Reply),
    /// See [`Share::LookAgain`].
    LookAgain,
    /// See [`Share::CallAlone`].
    CallAlone,
    /// See [`Outcome::Needless`].
    Needless {
        found: Option<Box<KeyEntry>>,
        has_waited: bool,
    },
}

impl OriginCalls {
    /// Answers a read from its key's entry, or by a call from this node.
    pub(crate) async fn forward(&self, read: &ProxyRead) -> Reply {
        let rules = self.node().rules.load_full();
        let shard = KeyShard::of(self.node(), &read.key);
        let Some((shard, rules)) = shard.zip(KeyRules::of(&rules, &read.key)) else {
            return Reply::Unavailable;
        };
        let queue = self.flights.queues.get(&rules.policy.upstream);
        let Some(_reader) = queue.reader_permit() else {
            queue.metrics.flight_refused();
            return Fault::OVERLOADED.into();
        };
        let mut waiter = Waiter {
            calls: self,
            read,
            shard: &shard,
            rules,
            arrival: self.moment(&shard),
            entry: None,
        };
        match Box::pin(waiter.run()).await {
            Reply::Failed { fault, relayed, .. }
                if !fault.is_rejection() && read.fallback != StoredUse::AtOnce =>
            {
                let found = self.find_fallback(&read.key, &shard, waiter.entry.as_ref(), fault);
                let found = Box::pin(found).await;
                found.map_or_else(Reply::from, |entry| Reply::Failed {
                    fault,
                    relayed,
                    entry,
                })
            }
            reply => reply,
        }
    }

    /// Returns the present moment. A node knows neither the time nor the revision of a shard that it does not hold.
    pub(super) fn moment(&self, shard: &KeyShard) -> Moment {
        Moment {
            at: self.node().clock.monotonic(),
            log_time: shard.held().map_or(0, |replica| replica.now()),
            revision: shard.held().map_or(0, |replica| replica.applied().revision),
        }
    }
}

impl Waiter<'_> {
    async fn run(&mut self) -> Reply {
        let Self {
            calls,
            read,
            shard,
            rules,
            ..
        } = *self;
        let mut may_share = !read.is_alone;
        let mut timed_from = self.arrival.at;
        let mut had_entry = false;
        let mut is_fetched = false;
        for rounds_left in (0..ROUNDS_MAX).rev() {
            if let Some(replica) = shard.held() {
                self.entry = calls.entry(&read.key, replica, &rules).await;
            }
            let stored = self
                .entry
                .clone()
                .map(|entry| entry.open_for(&read.key, &read.request, &rules));
            let response = stored.as_ref().and_then(Stored::live);
            if let Some(selection) =
                response.and_then(|response| response.other_selection(&read.request))
                && calls.state().calls.running_for(read).is_none()
            {
                return Reply::OtherVariant(selection);
            }
            let entry = self.entry.as_ref().filter(|_| response.is_some());
            let now = self
                .entry
                .as_ref()
                .map_or_else(|| shard.replica.now(), |entry| entry.read_at);
            let live = entry.map(|entry| rules.live_entry(&read.key, &entry.view, now));
            let evidence = |falls_back| {
                let mut evidence = calls.evidence(
                    &read.key,
                    &read.request,
                    falls_back,
                    &shard.replica,
                    &rules,
                    stored.as_ref(),
                );
                // Only the claim shows such a node whether a write has just reached the origin.
                evidence.is_outside_outage |=
                    !shard.is_held && stored.is_none() && evidence.may_follow_write;
                evidence
            };
            let mut terms = match plan::plan(
                &read.demand(),
                live.as_ref(),
                &rules.wait_limits(),
                evidence,
                now,
            ) {
                Plan::Reuse => {
                    return entry.map_or(Reply::Unavailable, |entry| Reply::Stored {
                        entry: entry.reference(),
                        is_fetched,
                    });
                }
                Plan::Refuse(failure) => {
                    return Reply::Failed {
                        fault: Fault::of_refusal(&failure, now),
                        relayed: calls.last_error(&read.key, &failure),
                        entry: None,
                    };
                }
                Plan::Wait(terms) => terms,
            };
            had_entry |= live.is_some();
            may_share &= rounds_left > 0 && !calls.is_unshared(&rules, &read.key, stored.as_ref());
            drop(stored);
            if self.would_queue_in_vain(&terms) {
                terms.queue_patience = Some(Duration::ZERO);
                // A call that no other reader can use would only take the turn of one that is awaited.
                if !may_share {
                    return Fault::NOT_AWAITED.into();
                }
            }
            let prospect = match live {
                _ if read.is_alone => Prospect::Private,
                _ if !may_share => Prospect::Unreusable,
                Some(entry) if entry.is_unreusable() => Prospect::Unreusable,
                _ => Prospect::Reusable,
            };
            let Some(joined) = self.join_or_start(&terms, prospect, may_share).await else {
                return Fault::NOT_AWAITED.into();
            };
            match self.wait(joined, terms, had_entry, timed_from).await {
                Waited::Reply(reply) => return reply,
                Waited::LookAgain => {}
                Waited::Needless { found, has_waited } => {
                    self.entry = found.map(|entry| *entry);
                    is_fetched = has_waited;
                }
                Waited::CallAlone => may_share = false,
            }
            // Another reader's call must not use up the time that this one's has.
            if !may_share || is_fetched {
                timed_from = calls.node().clock.monotonic();
            }
        }
        Reply::Unavailable
    }

    /// Returns whether a configured limit would hold the read's call back until it takes the stored response anyway.
    fn would_queue_in_vain(&self, terms: &WaitTerms) -> bool {
        let Self { calls, rules, .. } = self;
        rules.proxy.limits.restrict_calls()
            && terms.patience.is_some_and(|wait| !wait.is_zero())
            && self.read.max_age.is_none()
            && calls
                .flights
                .queues
                .get(&rules.policy.upstream)
                .is_congested(calls.node())
    }

    /// Joins the key's latest call, or starts another. Returns `None` if the reader does not wait at all.
    async fn join_or_start(
        &self,
        terms: &WaitTerms,
        prospect: Prospect,
        may_share: bool,
    ) -> Option<JoinedCall> {
        let Self {
            calls, read, shard, ..
        } = *self;
        let table = &calls.state().calls;
        // A reader that does not wait only has to make sure that some call looks for a recovery.
        if terms.patience == Some(Duration::ZERO)
            && table
                .of(&read.key)
                .iter()
                .any(|call| !call.settled.is_cancelled())
        {
            return None;
        }
        if let Some(own) = table.running_for(read) {
            return Some(self.join(own, true));
        }
        let latest = may_share.then(|| table.latest_shared(&read.key)).flatten();
        if let Some(latest) = &latest {
            let joined = self.join(latest.clone(), false);
            if self.is_worth_joining(&joined, terms).await {
                return Some(joined);
            }
        }
        let shared_after = may_share.then(|| latest.map_or(0, |call| call.number));
        let proxies = calls.state();
        let listed = match proxies.admit(&read.key, shard.id, &read.request, read.id, shared_after)
        {
            Admission::Joined(call) => return Some(self.join(call, false)),
            Admission::Started(listed) => listed,
        };
        let joined = self.join(listed.call.clone(), true);
        calls.start(CallOrder {
            listed,
            shard: shard.clone(),
            purpose: Purpose::Read {
                prospect,
                is_forced: read.demand().tolerance() != Duration::MAX,
                needs_whole: terms.falls_back || read.widens_range(),
                falls_back: terms.falls_back,
                is_hurried: terms.is_hurried(),
            },
            planned: self.entry.clone(),
            turn: None,
        });
        Some(joined)
    }

    fn join(&self, call: Arc<SharedCall>, is_own: bool) -> JoinedCall {
        let progress = call.subscribe();
        let is_early = {
            let progress = progress.borrow();
            if self.shard.is_held {
                progress
                    .start
                    .is_none_or(|start| start.at > self.arrival.at)
            } else {
                // Only the leader's reply to a later claim is sure to reflect the reader's writes.
                !progress.is_claiming
            }
        };
        JoinedCall {
            call,
            progress,
            is_own,
            is_early,
        }
    }

    async fn is_worth_joining(&self, joined: &JoinedCall, terms: &WaitTerms) -> bool {
        let stage = joined.call.progress().stage();
        let tags = self.entry.as_ref().map(|entry| entry.view.tags().to_vec());
        share::joins(stage, self.lead_of(joined), terms.tolerance)
            && self.is_current(joined, &tags.unwrap_or_default(), 0).await
    }

    /// Returns how long before the read the call began, unless the read came first.
    fn lead_of(&self, joined: &JoinedCall) -> Option<Duration> {
        let start = joined.call.start().filter(|_| !joined.is_early)?;
        Some(self.arrival.at.saturating_sub(start.at))
    }

    /// Returns whether the call reflects all changes before the read. It does those up to `revision`.
    async fn is_current(&self, joined: &JoinedCall, tags: &[String], revision: Revision) -> bool {
        let Some((replica, start)) = self.shard.held().zip(joined.call.start()) else {
            return joined.is_early;
        };
        let start = Moment {
            revision: start.revision.max(revision),
            ..start
        };
        is_unchanged(replica, &self.read.key, tags, start, self.arrival).await
    }

    /// `has_entry` means that the stored response, if the read falls back on one, is or was the key's own.
    /// A configured `hard_timeout` counts from `timed_from`.
    async fn wait(
        &self,
        mut joined: JoinedCall,
        mut terms: WaitTerms,
        has_entry: bool,
        timed_from: Duration,
    ) -> Waited {
        // Accounts share a key if a reload has changed the settings.
        let account = |request: &ProxyRequest| self.rules.proxy.account(&request.headers);
        if !joined.is_own {
            if account(&joined.call.request) != account(&self.read.request) {
                return Waited::CallAlone;
            }
            self.calls
                .flights
                .queues
                .get(&self.rules.policy.upstream)
                .metrics
                .flight_joined();
        }
        let clock = &self.calls.node().clock;
        let joined_at = clock.monotonic();
        loop {
            let progress = joined.progress.borrow_and_update().clone();
            match (&progress.outcome, &progress.arriving) {
                (Some(Outcome::Response(received)), _) => {
                    return self.take(&joined, received).await;
                }
                (Some(Outcome::Failed(fault, received)), _) => {
                    return self.take_failure(&joined, *fault, received.as_deref(), &terms);
                }
                (Some(Outcome::Needless { found, has_waited }), _)
                    if joined.is_own || joined.is_early =>
                {
                    return Waited::Needless {
                        found: found.clone(),
                        has_waited: *has_waited,
                    };
                }
                (Some(Outcome::Unavailable), _) => return Waited::Reply(Reply::Unavailable),
                (Some(_), _) => return Waited::LookAgain,
                // Only the whole body can show that the response repeats the stored one.
                (None, Some(received))
                    if terms.falls_back
                        && received.sharing.is_some()
                        && received.audience() == Audience::OwnReader => {}
                (None, Some(received)) if !progress.is_committing => {
                    let taken = self.take(&joined, received).await;
                    // Without a length, the body may outgrow the buffer, and then reaches only one reader.
                    let can_stream = !terms.falls_back
                        && !self.read.widens_range()
                        && (joined.is_own
                            || received.response.headers.contains_key(CONTENT_LENGTH));
                    if can_stream || !matches!(taken, Waited::Reply(Reply::Response { .. })) {
                        return taken;
                    }
                }
                (None, _) => {}
            }
            // A call that waits for its turn gives up after the same time, and knows what has kept it.
            let is_queued = joined.is_own && joined.call.is_first && progress.sent_at().is_none();
            let explicit = self.rules.explicit.hard_timeout && !is_queued;
            let limit = explicit.then(|| timed_from + self.rules.policy.hard_timeout);
            let since = progress.sent_at().map(|sent_at| sent_at.max(joined_at));
            let leaves_at = terms.leaves_at(self.arrival.at, since);
            let until = limit.into_iter().chain(leaves_at).min();
            let changed = joined.progress.changed();
            let Some(until) = until.filter(|_| !progress.is_committing) else {
                let _ = changed.await;
                continue;
            };
            if clock.deadline_at(until).limit(changed).await.is_ok() {
                continue;
            }
            // The range by itself may well arrive in time.
            if let Some(received) = &progress.arriving
                && self.read.widens_range()
                && !terms.falls_back
            {
                return self.take(&joined, received).await;
            }
            if Some(until) == limit || !has_entry || self.is_still_stored().await {
                return Waited::Reply(self.give_up(since, &terms).into());
            }
            terms.falls_back = false;
            terms.patience = None;
            terms.queue_patience = None;
        }
    }

    async fn is_still_stored(&self) -> bool {
        let ProxyRead { key, request, .. } = self.read;
        let Some(replica) = self.shard.held() else {
            return true;
        };
        let entry = self.calls.entry(key, replica, &self.rules).await;
        entry.is_some_and(|entry| entry.open_for(key, request, &self.rules).live().is_some())
    }

    /// Returns why a read leaves a call that goes on, and records its wait for the origin `since` then.
    fn give_up(&self, since: Option<Duration>, terms: &WaitTerms) -> Fault {
        let Some(since) = since else {
            return terms
                .patience
                .map_or(Fault::OVERLOADED, |_| Fault::NOT_AWAITED);
        };
        // A key that is always slow says nothing about the requests like it.
        let key = &self.read.key;
        let live = self
            .entry
            .as_ref()
            .map(|entry| self.rules.live_entry(key, &entry.view, entry.read_at));
        let timeout = self.rules.http.fetch_timeout();
        let is_expected =
            terms.falls_back && self.calls.state().was_slow(key, live.as_ref(), timeout);
        if terms.patience == Some(Duration::ZERO) || is_expected {
            return Fault::NOT_AWAITED;
        }
        // A read without a stored response may be a long poll.
        if terms.falls_back {
            let now = self.calls.node().clock.monotonic();
            let waited = Observation::Unanswered(now.saturating_sub(since));
            let breakers = &self.calls.flights.breakers;
            breakers.observe(
                &self.read.key,
                self.rules.policy,
                Some(&self.read.request),
                waited,
            );
        }
        Fault::TIMED_OUT
    }

    async fn take(&self, joined: &JoinedCall, received: &Received) -> Waited {
        let read = self.read;
        if !joined.is_own {
            let is_kept = received.sharing.is_some() || received.disposition == Disposition::Copied;
            if is_kept && let Some(selection) = received.response.other_selection(&read.request) {
                return Waited::Reply(Reply::OtherVariant(selection));
            }
            let tags = fields::tags(&received.response.headers);
            let revision = received
                .sharing
                .as_ref()
                .map_or(0, |sharing| sharing.revision);
            match share::response(
                received.audience(),
                self.lead_of(joined),
                read.demand().tolerance(),
            ) {
                Share::CallAlone => return Waited::CallAlone,
                Share::Take if self.is_current(joined, &tags, revision).await => {}
                Share::Take | Share::LookAgain => return Waited::LookAgain,
            }
        }
        Waited::Reply(match received.pending.clone() {
            Some(fill) => Reply::Stored {
                entry: EntryRef::Pending(fill),
                is_fetched: true,
            },
            None => Reply::Response {
                relayed: received.relayed(joined.is_own),
                revision: received.revision,
            },
        })
    }

    fn take_failure(
        &self,
        joined: &JoinedCall,
        fault: Fault,
        received: Option<&Received>,
        terms: &WaitTerms,
    ) -> Waited {
        let request = &self.read.request;
        let reader = || FailedReader {
            is_early: joined.is_early,
            falls_back: terms.falls_back,
            is_alike: self
                .rules
                .fail_alike(&joined.call.request, request, fault.status),
            may_have_response: received
                .map(|received| received.sharing.is_some() && received.response.matches(request)),
            has_fetch_timeout: self.rules.proxy.limits.fetch_timeout.is_some(),
        };
        if !joined.is_own && share::failure(fault, reader()) != Share::Take {
            return Waited::CallAlone;
        }
        Waited::Reply(Reply::Failed {
            fault,
            relayed: received.map(|received| received.relayed(joined.is_own)),
            entry: None,
        })
    }
}

impl Received {
    fn relayed(&self, is_own: bool) -> Relayed {
        Relayed {
            response: self.response.clone(),
            stream: self.body.clone().map(|body| body.stream(is_own)),
            is_complete: self.body.is_none(),
            disposition: self.disposition,
            age_ms: self.age_ms,
        }
    }
}

/// Returns whether a key has had no change between a call's start and a reader's arrival, except the fills of
/// earlier calls.
pub(super) async fn is_unchanged(
    replica: &Replica,
    key: &Key,
    tags: &[String],
    start: Moment,
    arrival: Moment,
) -> bool {
    if arrival.revision <= start.revision || !replica.changed_since(key, tags, start.revision).await
    {
        return true;
    }
    let times = FillTimes {
        started_at: start.log_time,
        fetched_at: start.log_time,
    };
    let is_earlier =
        |fill: &View| store::order(times, [EntryChange::fetch_of(fill)]) < FillOrder::Superseded;
    replica.unchanged_except_until(key, tags, start.revision, is_earlier) >= arrival.revision
}
