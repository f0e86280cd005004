//! The result of a call to an upstream, as its policy interprets it.

use std::time::Duration;

use holdfast_proto::{
    peer::{Directives, Validators, ValuePatch},
    timeline::Millis,
};
use holdfast_raft::View;
use holdfast_upstream::{CacheDirectives, FetchFailed, Value, directives::millis};

use crate::outcome::{FetchOutcome, FetchReport, FetchTimes};

/// The result of an upstream call, after applying the policy.
#[derive(Clone, Default)]
pub struct CallResult {
    pub(crate) body: FetchedBody,
    /// Turns the stored value into `body`, if only the head of a proxy's response has changed.
    pub patch: Option<ValuePatch>,
    pub control: CacheDirectives,
    /// The least time until a refresh, if an old `Date` has used up most of the lifetime.
    pub(crate) pause: Option<Duration>,
    /// `None` for a "not found".
    pub(crate) directives: Option<Box<Directives>>,
    pub(crate) validators: Option<Validators>,
    pub(crate) tags: Vec<String>,
    pub took: Duration,
    /// In log time.
    pub(crate) answered_at: Millis,
    /// It may come from a replica that lacks a notified change, or may have waited for this paused process.
    pub(crate) may_lag: bool,
    /// It is a proxy's copy for outages, which no waiter gets.
    pub is_copy: bool,
    /// It is a proxy's successful response with the stored body. One without a body says all in its head.
    pub repeats_body: bool,
}

/// How a call has gone, apart from its response.
#[derive(Clone, Copy)]
pub struct CallTimes {
    /// When it began, on the wall clock and in log time.
    pub requested_ms: Millis,
    pub began_at: Millis,
    pub latency: Duration,
    /// It has sent validators.
    pub is_conditional: bool,
    /// See `CallResult::may_lag`.
    pub may_lag: bool,
}

/// A failed upstream call.
#[derive(Clone, Copy)]
pub struct CallFailure {
    pub failed: FetchFailed,
    /// A proxy's caller has caused it, so it does not count against the upstream.
    pub is_callers: bool,
}

#[derive(Clone, Default)]
pub(crate) enum FetchedBody {
    New(Value),
    /// The stored value: the upstream confirmed it, or sent an identical one.
    Same(View),
    #[default]
    Nothing,
}

impl CallTimes {
    /// Returns the time that the call took, as of log time `now`. That may run slow. The fetch must not
    /// appear to begin earlier than it did, or the read that triggered it would count as a read of the new value.
    pub(crate) fn took(&self, now: Millis) -> Duration {
        self.latency
            .min(Duration::from_millis(now.saturating_sub(self.began_at)))
    }
}

impl CallResult {
    /// Returns a result that only deletes the stored entry.
    pub fn withdrawal(times: CallTimes) -> Self {
        Self {
            body: FetchedBody::New(Value {
                body: Default::default(),
                content_type: String::new(),
            }),
            control: CacheDirectives {
                no_store: true,
                ..CacheDirectives::default()
            },
            took: times.latency,
            answered_at: times.began_at.saturating_add(millis(times.latency)),
            ..Self::default()
        }
    }

    /// Returns the size of the body that is held until the commit.
    pub fn bytes(&self) -> usize {
        match &self.body {
            FetchedBody::New(value) => value.body.len(),
            FetchedBody::Same(_) | FetchedBody::Nothing => 0,
        }
    }

    /// Returns the log time from which the value's age counts.
    pub(crate) fn fetched_at(&self) -> Millis {
        let age = millis(self.took.saturating_add(self.control.age));
        self.answered_at.saturating_sub(age)
    }

    /// Adds this response's times to the outcome that it led to.
    pub fn report(&self, outcome: FetchOutcome) -> FetchReport {
        let times = FetchTimes {
            fetched_at: self.fetched_at(),
            answered_at: self.answered_at,
        };
        FetchReport {
            times: Some(times),
            ..outcome.into()
        }
    }
}
