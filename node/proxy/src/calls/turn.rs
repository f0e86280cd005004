//! Holds a proxy's calls to their upstream's limits, in one queue with its refreshes.
//!
//! A configured `max_concurrent` is a bound. The default only smooths a burst of quick misses: it lets a call
//! pass once no other finishes, so it never fails a request.

use std::{sync::Arc, time::Duration};

use holdfast_fetch::{
    BRIEF_WAIT,
    flight::{Flights, PACE_EVERY, turn::Turn},
    queue::{FetchCause, FetchQueue, FetchRank, TurnRequest},
    remote::leader_check::{LeaderCheck, LeaderState},
};
use holdfast_proto::peer::claim::Turn as TurnKind;
use holdfast_raft::task;

use super::{Fault, OriginCalls, entry::KeyRules};

/// A place in the queue, which is given up on drop.
struct QueuedTurn<'a> {
    flights: &'a Arc<Flights>,
    queue: &'a Arc<FetchQueue>,
    cause: FetchCause,
    request: TurnRequest,
}

/// Returns the cause by which a claim queues for its turn, unless only configured limits hold it back.
pub(super) fn cause_of(kind: TurnKind) -> Option<FetchCause> {
    match kind {
        TurnKind::Unspecified | TurnKind::Unqueued => None,
        TurnKind::Revalidation => Some(FetchCause::Requested),
        TurnKind::Miss => Some(FetchCause::Miss),
    }
}

impl OriginCalls {
    /// Waits until the limits allow a call. Without a `cause`, only a configured limit applies.
    pub(super) async fn turn(
        &self,
        rules: &KeyRules<'_>,
        cause: Option<FetchCause>,
    ) -> Result<Turn, Fault> {
        let limits = rules.proxy.limits;
        let queue = self.flights.queues.get(&rules.policy.upstream);
        let cause = cause.or(limits.has_max_concurrent.then_some(FetchCause::Miss));
        // A turn is sure to become free, whereas a rate may be used up for an hour.
        let patience = if limits.has_rate_limit || rules.explicit.hard_timeout {
            rules.policy.hard_timeout
        } else {
            rules.proxy.response_timeout
        };
        let deadline = self.node().clock.deadline(patience);
        let turn = async {
            if let Some(cause) = cause
                && let Some(turn) = self.wait_in_queue(&queue, rules, cause, patience).await?
            {
                return Ok(turn);
            }
            self.wait_for_rate(&queue).await;
            Ok(Turn::new(&self.flights, &queue, None))
        };
        let mut quota = LeaderCheck::of_quota(self.node(), &rules.policy.upstream, &deadline);
        let turn: Result<Result<Turn, Fault>, _> = tokio::select! {
            biased;
            turn = deadline.limit(turn) => turn,
            never = quota.probe() => match never {},
        };
        // The queue drops a turn request at the same deadline.
        let turn = turn
            .ok()
            .filter(|turn| turn.is_ok() || !deadline.has_passed());
        turn.unwrap_or_else(|| match quota.state() {
            LeaderState::Live => Err(Fault::OVERLOADED),
            LeaderState::Unconfirmed | LeaderState::Absent => Err(Fault::NO_QUOTA_LEADER),
        })
    }

    /// Returns `None` if the default limit lets the call go without a turn.
    async fn wait_in_queue(
        &self,
        queue: &Arc<FetchQueue>,
        rules: &KeyRules<'_>,
        cause: FetchCause,
        patience: Duration,
    ) -> Result<Option<Turn>, Fault> {
        let limits = rules.proxy.limits;
        let refused = || {
            queue.metrics.flight_refused();
            if limits.restrict_calls() {
                Err(Fault::OVERLOADED)
            } else {
                Ok(None)
            }
        };
        let (request, ready) = queue.request_turn(FetchRank::new(rules.policy, cause), patience);
        self.flights.start_ready(queue, ready);
        let mut queued = QueuedTurn {
            flights: &self.flights,
            queue,
            cause,
            request,
        };
        let yields_at = self
            .node()
            .clock
            .deadline(rules.http.fetch_timeout().min(rules.policy.hard_timeout));
        loop {
            let finished = queue.finished_calls();
            match tokio::time::timeout(BRIEF_WAIT, &mut queued.request.granted).await {
                Ok(Ok(())) => return Ok(Some(Turn::new(&self.flights, queue, Some(cause)))),
                Ok(Err(_)) => return refused(),
                Err(_) if limits.has_max_concurrent || queue.has_turn_for(cause) => {}
                Err(_) if queue.finished_calls() == finished || yields_at.has_passed() => {
                    return Ok(None);
                }
                Err(_) => {}
            }
        }
    }

    async fn wait_for_rate(&self, queue: &Arc<FetchQueue>) {
        let mut every = task::every(PACE_EVERY);
        while !queue.try_pace() {
            every.tick().await;
        }
        // The pacing task reserves calls only while there are flights.
        let reserve = async {
            loop {
                self.flights.reserve_calls(queue);
                every.tick().await;
            }
        };
        tokio::select! {
            biased;
            () = async { while !queue.take_call().await {} } => {}
            () = reserve => {}
        }
    }
}

impl Drop for QueuedTurn<'_> {
    fn drop(&mut self) {
        self.queue.withdraw_turn(&self.request);
        if self.request.granted.try_recv().is_ok() {
            drop(Turn::new(self.flights, self.queue, Some(self.cause)));
        }
    }
}
