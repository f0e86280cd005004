//! Finds a call for a read on this node, waits for it, and decides whether the read may have its result.
//!
//! A read joins a call only if the response is likely to serve it. A read that may not have the response
//! after all makes its own call.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use holdfast_proto::{Key, Revision, v1::FailureClass};
use holdfast_raft::{Replica, View};
use http::header::CONTENT_LENGTH;
use tokio::sync::watch;

use super::{
    Disposition, EntryRef, Fault, OriginCalls, ProxyRead, Relayed, Reply,
    call::{CallOrder, Purpose},
    plan::{KeyRules, Stored, WaitTerms},
    table::{Admission, Moment, Outcome, Progress, Received, SharedCall},
};
use crate::{
    refresh::{BRIEF_WAIT, breaker::outage::Observation},
    upstream::http::reverse::{ProxyRequest, fields},
};

/// A read waits for at most so many calls. The last one is its own, whatever is stored by then.
const ROUNDS_MAX: usize = 4;

/// One read on the node that calls the origin.
struct Waiter<'a> {
    calls: &'a OriginCalls,
    read: &'a ProxyRead,
    replica: &'a Arc<Replica>,
    rules: KeyRules<'a>,
    arrival: Moment,
}

/// A reader's place at a call.
struct Seat {
    call: Arc<SharedCall>,
    progress: watch::Receiver<Progress>,
    /// The call sends this reader's request.
    is_own: bool,
    /// The call had not started when the reader arrived.
    is_early: bool,
}

/// What a read does after a call that it cannot use.
enum Retry {
    Shared,
    Alone,
}

impl OriginCalls {
    /// Answers a read from this replica, or by a call from this node.
    pub(super) async fn read_here(&self, read: &ProxyRead, replica: &Arc<Replica>) -> Reply {
        let rules = self.node().rules.load_full();
        let Some(rules) = KeyRules::of(&rules, &read.key) else {
            return Reply::Unavailable;
        };
        let waiter = Waiter {
            calls: self,
            read,
            replica,
            rules,
            arrival: self.moment(replica),
        };
        let mut reply = Box::pin(waiter.run()).await;
        if let Reply::Failed { entry, .. } = &mut reply
            && !matches!(entry, Some(EntryRef::Logged(_)))
        {
            *entry = waiter.latest_entry().await;
        }
        Box::pin(self.enforce_denial(read, replica, &rules, &mut reply)).await;
        reply
    }

    pub(super) fn moment(&self, replica: &Replica) -> Moment {
        Moment {
            at: self.node().clock.monotonic(),
            revision: replica.applied().revision,
        }
    }
}

impl Waiter<'_> {
    async fn run(&self) -> Reply {
        let Self {
            calls,
            read,
            replica,
            rules,
            ..
        } = self;
        let mut may_share = !read.is_alone;
        let mut timed_from = self.arrival.at;
        let mut had_entry = false;
        for rounds_left in (0..ROUNDS_MAX).rev() {
            let stored = calls
                .stored_for(&read.key, &read.request, replica, rules)
                .await;
            let mut terms = match calls.plan(read, replica, rules, stored.as_ref()) {
                ControlFlow::Break(reply) => return reply,
                ControlFlow::Continue(terms) => terms,
            };
            let live = stored.as_ref().filter(|stored| stored.live().is_some());
            let entry = live.map(Stored::entry);
            had_entry |= entry.is_some();
            let is_last = rounds_left == 0;
            may_share &= !is_last && !calls.is_unshared(rules, &read.key, stored.as_ref());
            if self.would_queue_in_vain(&terms) {
                terms.queue_patience = Some(Duration::ZERO);
                // A call that no other reader can use would only take the turn of one that is awaited.
                if !may_share {
                    return Reply::Failed {
                        fault: Fault::NOT_AWAITED,
                        relayed: None,
                        entry,
                    };
                }
            }
            let seat = self.take_seat(&terms, stored, may_share, is_last).await;
            let waited = match seat {
                Ok(seat) => self.wait(seat, terms, had_entry, timed_from).await,
                Err(fault) => ControlFlow::Break(fault.into()),
            };
            match waited {
                ControlFlow::Break(Reply::Failed { fault, relayed, .. }) => {
                    return Reply::Failed {
                        fault,
                        relayed,
                        entry,
                    };
                }
                ControlFlow::Break(reply) => return reply,
                ControlFlow::Continue(Retry::Shared) => {}
                ControlFlow::Continue(Retry::Alone) => {
                    may_share = false;
                    // Another reader's call must not use up the time that this one's has.
                    timed_from = calls.node().clock.monotonic();
                }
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

    /// Joins the key's latest call, or starts another.
    async fn take_seat(
        &self,
        terms: &WaitTerms,
        stored: Option<Stored>,
        may_share: bool,
        is_last: bool,
    ) -> Result<Seat, Fault> {
        let Self {
            calls,
            read,
            replica,
            ..
        } = *self;
        let table = &calls.state().calls;
        // A reader that does not wait only has to make sure that some call looks for a recovery.
        if terms.patience == Some(Duration::ZERO)
            && table
                .of(&read.key)
                .iter()
                .any(|call| !call.settled.is_cancelled())
        {
            return Err(Fault::NOT_AWAITED);
        }
        if let Some(own) = table.running_for(read) {
            return Ok(self.seat_at(own, true));
        }
        let latest = may_share.then(|| table.latest_shared(&read.key)).flatten();
        if let Some(latest) = &latest {
            let seat = self.seat_at(latest.clone(), false);
            if self.is_worth_joining(&seat, terms, stored.as_ref()).await {
                return Ok(seat);
            }
        }
        let shared_after = may_share.then(|| latest.map_or(0, |call| call.number));
        let proxies = &calls.flights.proxies;
        match proxies.admit(
            &read.key,
            replica.shard(),
            &read.request,
            read.id,
            shared_after,
        ) {
            Admission::Joined(call) => Ok(self.seat_at(call, false)),
            Admission::Full => Err(Fault::OVERLOADED),
            Admission::Started(claim) => {
                let seat = self.seat_at(claim.call.clone(), true);
                let planned = stored.as_ref().map(Stored::stamp);
                let purpose = Purpose::Read {
                    is_alone: read.is_alone,
                    is_forced: read.tolerance() != Duration::MAX,
                    needs_whole: terms.falls_back || read.widens_range(),
                    falls_back: terms.falls_back,
                    planned: (!is_last).then_some(planned),
                };
                calls.start(CallOrder {
                    claim,
                    replica: replica.clone(),
                    purpose,
                    turn: None,
                });
                Ok(seat)
            }
        }
    }

    fn seat_at(&self, call: Arc<SharedCall>, is_own: bool) -> Seat {
        if !is_own {
            self.calls
                .flights
                .queues
                .get(&self.rules.policy.upstream)
                .metrics
                .flight_joined();
        }
        Seat {
            progress: call.subscribe(),
            is_early: call.start().is_none_or(|start| start.at > self.arrival.at),
            is_own,
            call,
        }
    }

    async fn is_worth_joining(
        &self,
        seat: &Seat,
        terms: &WaitTerms,
        stored: Option<&Stored>,
    ) -> bool {
        let progress = seat.call.progress().clone();
        let Some(start) = progress.start else {
            return progress.outcome.is_none();
        };
        let is_usable = match &progress.outcome {
            // A reader that this call has just turned down would otherwise spend its rounds on it.
            Some(Outcome::Response(received)) => received.sharing.as_ref().is_some_and(|sharing| {
                !sharing.is_exclusive && self.is_recent(seat, sharing.reusable_for)
            }),
            Some(Outcome::Failed(..) | Outcome::Skipped) => false,
            // The origin may have hung, and recovered since.
            None => !progress.is_silent || progress.arriving.is_some() || progress.is_committing,
        };
        let tags = stored
            .map(|stored| stored.view.tags().to_vec())
            .unwrap_or_default();
        is_usable
            && self.is_recent(seat, terms.tolerance)
            && is_unchanged(
                &seat.call,
                self.replica,
                &self.read.key,
                &tags,
                start.revision,
                self.arrival,
            )
            .await
    }

    /// Returns whether the call began after the read, or at most `tolerance` before it.
    fn is_recent(&self, seat: &Seat, tolerance: Duration) -> bool {
        let is_within = |start: Moment| self.arrival.at.saturating_sub(start.at) < tolerance;
        seat.is_early || seat.call.start().is_some_and(is_within)
    }

    /// `has_entry` means that the stored response, if the read falls back on one, is or was the key's own.
    /// A configured `hard_timeout` counts from `timed_from`.
    async fn wait(
        &self,
        mut seat: Seat,
        mut terms: WaitTerms,
        has_entry: bool,
        timed_from: Duration,
    ) -> ControlFlow<Reply, Retry> {
        // Accounts share a key if the reader's node has other settings.
        let account = |request: &ProxyRequest| self.rules.proxy.account(&request.headers);
        if !seat.is_own && account(&seat.call.request) != account(&self.read.request) {
            return ControlFlow::Continue(Retry::Alone);
        }
        let clock = &self.calls.node().clock;
        let seated_at = clock.monotonic();
        loop {
            let progress = seat.progress.borrow_and_update().clone();
            match (&progress.outcome, &progress.arriving) {
                (Some(Outcome::Response(received)), _) => return self.take(&seat, received).await,
                (Some(Outcome::Failed(fault, received)), _) => {
                    return self.take_failure(&seat, *fault, received.as_deref(), &terms);
                }
                (Some(Outcome::Skipped), _) => return ControlFlow::Continue(Retry::Shared),
                // Only the whole body can show that the response repeats the stored one.
                (None, Some(received))
                    if terms.falls_back
                        && received
                            .sharing
                            .as_ref()
                            .is_some_and(|sharing| sharing.is_exclusive) => {}
                (None, Some(received)) if !progress.is_committing => {
                    let taken = self.take(&seat, received).await;
                    // Without a length, the body may outgrow the buffer, and then reaches only one reader.
                    let can_stream = !terms.falls_back
                        && !self.read.widens_range()
                        && (seat.is_own || received.response.headers.contains_key(CONTENT_LENGTH));
                    if can_stream || !matches!(taken, ControlFlow::Break(Reply::Response { .. })) {
                        return taken;
                    }
                }
                (None, _) => {}
            }
            // A call that waits for its turn gives up after the same time, and knows what has kept it.
            let is_queued = seat.is_own && seat.call.is_first && progress.start.is_none();
            let explicit = self.rules.explicit.hard_timeout && !is_queued;
            let limit = explicit.then(|| timed_from + self.rules.policy.hard_timeout);
            let leaves_at = match progress.start {
                None => terms.queue_patience.map(|wait| self.arrival.at + wait),
                // In a hang, the queue is slow because the origin is.
                Some(_) if terms.is_shortened() => {
                    terms.patience.map(|wait| self.arrival.at + wait)
                }
                Some(start) => terms.patience.map(|wait| start.at.max(seated_at) + wait),
            };
            let until = limit.into_iter().chain(leaves_at).min();
            let changed = seat.progress.changed();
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
                return self.take(&seat, received).await;
            }
            if Some(until) == limit || !has_entry || self.is_still_stored().await {
                return ControlFlow::Break(self.give_up(&progress, &terms, seated_at).into());
            }
            terms.falls_back = false;
            terms.patience = None;
            terms.queue_patience = None;
        }
    }

    async fn is_still_stored(&self) -> bool {
        let ProxyRead { key, request, .. } = self.read;
        let stored = self
            .calls
            .stored_for(key, request, self.replica, &self.rules);
        stored.await.is_some_and(|stored| stored.live().is_some())
    }

    /// Returns why a read leaves a call that goes on, and records the wait.
    fn give_up(&self, progress: &Progress, terms: &WaitTerms, seated_at: Duration) -> Fault {
        let Some(start) = progress.start else {
            return terms
                .patience
                .map_or(Fault::OVERLOADED, |_| Fault::NOT_AWAITED);
        };
        // A key that is always slow says nothing about the requests like it.
        let is_expected = terms.falls_back && self.calls.state().slow.get(&self.read.key).is_some();
        if terms.patience == Some(Duration::ZERO) || is_expected {
            return Fault::NOT_AWAITED;
        }
        // A read without a stored response may be a long poll.
        if terms.falls_back {
            let now = self.calls.node().clock.monotonic();
            let waited = Observation::Unanswered(now.saturating_sub(start.at.max(seated_at)));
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

    async fn take(&self, seat: &Seat, received: &Received) -> ControlFlow<Reply, Retry> {
        let Self { read, replica, .. } = *self;
        if !seat.is_own {
            let is_kept = received.sharing.is_some() || received.disposition == Disposition::Copied;
            if is_kept && let Some(selection) = received.response.other_selection(&read.request) {
                return ControlFlow::Break(Reply::OtherVariant(selection));
            }
            let Some(sharing) = received
                .sharing
                .as_ref()
                .filter(|sharing| !sharing.is_exclusive)
            else {
                return ControlFlow::Continue(Retry::Alone);
            };
            let tags = fields::tags(&received.response.headers);
            let is_usable = self.is_recent(seat, sharing.reusable_for.min(read.tolerance()))
                && is_unchanged(
                    &seat.call,
                    replica,
                    &read.key,
                    &tags,
                    sharing.revision,
                    self.arrival,
                )
                .await;
            if !is_usable {
                return ControlFlow::Continue(Retry::Shared);
            }
        }
        ControlFlow::Break(match received.pending.clone() {
            Some(fill) => Reply::Stored {
                entry: EntryRef::Pending(fill),
                is_fetched: true,
            },
            None => Reply::Response {
                relayed: received.relayed(seat.is_own),
                revision: received.revision,
            },
        })
    }

    fn take_failure(
        &self,
        seat: &Seat,
        fault: Fault,
        received: Option<&Received>,
        terms: &WaitTerms,
    ) -> ControlFlow<Reply, Retry> {
        let request = &self.read.request;
        let is_alike = || {
            self.rules
                .fail_alike(&seat.call.request, request, fault.status)
        };
        let is_shared = || match (received, fault.class) {
            (Some(received), _) => {
                received.sharing.is_some() && received.response.matches(request) && is_alike()
            }
            (None, FailureClass::Overloaded | FailureClass::Unspecified) => true,
            // The refusal may only be for a reader with a stored response.
            _ if !fault.is_called => false,
            (None, FailureClass::Incomplete) => is_alike(),
            // The call has had less time since this reader arrived than its own would get.
            (None, FailureClass::Timeout) => {
                seat.is_early || self.rules.proxy.limits.fetch_timeout.is_some()
            }
            // The origin may have come back since the attempt began.
            (None, FailureClass::Connect) => seat.is_early || terms.falls_back,
            (None, _) => true,
        };
        if !seat.is_own && !is_shared() {
            return ControlFlow::Continue(Retry::Alone);
        }
        ControlFlow::Break(Reply::Failed {
            fault,
            relayed: received.map(|received| received.relayed(seat.is_own)),
            entry: None,
        })
    }

    /// Returns the entry that can serve a read that has failed. Waits briefly for a commit that may bring one.
    async fn latest_entry(&self) -> Option<EntryRef> {
        let Self {
            calls,
            read,
            replica,
            rules,
            ..
        } = self;
        if let Some(fill) = calls.flights.failover.pending(replica, &read.key) {
            return Some(EntryRef::Pending(fill));
        }
        let deadline = replica.deadline(rules.policy.soft_timeout.max(BRIEF_WAIT));
        let _ = deadline.limit(calls.flush_key(&read.key)).await;
        Some(EntryRef::Logged(
            replica.peek(&read.key).await.ok()??.changed(),
        ))
    }
}

impl Received {
    fn relayed(&self, is_own: bool) -> Relayed {
        Relayed {
            response: self.response.clone(),
            stream: self.body.clone().map(|body| body.stream(is_own)),
            is_complete: self.body.is_none(),
            is_from_leader: false,
            disposition: self.disposition,
            age_ms: self.age_ms,
            pending: None,
        }
    }
}

/// Returns whether a key has had no change between `since` and a reader's arrival, except the fills that
/// are older than `call`.
pub(super) async fn is_unchanged(
    call: &SharedCall,
    replica: &Replica,
    key: &Key,
    tags: &[String],
    since: Revision,
    arrival: Moment,
) -> bool {
    if arrival.revision <= since || !replica.changed_since(key, tags, since).await {
        return true;
    }
    let older_fills = call.older_fills();
    let is_older = |fill: &View| older_fills.contains(&fill.changed());
    replica.unchanged_except_until(key, tags, since, is_older) >= arrival.revision
}
