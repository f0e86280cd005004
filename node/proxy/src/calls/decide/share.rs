//! Decides whether a read joins another reader's call, and whether it may have that call's result.

use std::time::Duration;

use holdfast_proto::v1::FailureClass;

use crate::calls::Fault;

/// How far a call has come, as a reader who might join it finds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallStage {
    /// It has yet to send its request.
    Queued,
    Running,
    /// The origin has been silent for long. It may have hung, and recovered since.
    Silent,
    /// Its response serves the readers who arrive within this long of its start.
    Responded {
        reusable_for: Duration,
    },
    /// It has failed, or its response is for its own reader.
    Closed,
}

/// Who may have a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Audience {
    /// It may be a ticket or a new ID, or its headers reserve it for one caller.
    OwnReader,
    /// It serves the readers who arrive within this long of the call's start, and all who came before.
    Within(Duration),
}

/// What a reader does with the result of another reader's call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Share {
    Take,
    /// It looks again, and may wait for another call.
    LookAgain,
    /// It makes its own call, without waiting for others.
    CallAlone,
}

/// A reader of another reader's call that has failed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FailedReader {
    /// The call had not started when the reader arrived.
    pub(crate) is_early: bool,
    pub(crate) falls_back: bool,
    /// Its request is so like the call's that one failure stands for both.
    pub(crate) is_alike: bool,
    /// Whether the reader may have the origin's error response, if there is one.
    pub(crate) may_have_response: Option<bool>,
    pub(crate) has_fetch_timeout: bool,
}

/// Returns who may have a storable response. `is_repeat` compares it with the stored one.
pub(crate) fn audience(reusable_for: Duration, is_repeat: impl FnOnce() -> bool) -> Audience {
    if reusable_for.is_zero() && !is_repeat() {
        Audience::OwnReader
    } else {
        Audience::Within(reusable_for)
    }
}

/// Returns whether a reader joins a call that began `lead` before it arrived, if its key has not changed since.
/// There is no `lead` if the reader came first.
pub(crate) fn joins(stage: CallStage, lead: Option<Duration>, tolerance: Duration) -> bool {
    match stage {
        CallStage::Queued => true,
        CallStage::Running => is_within(lead, tolerance),
        CallStage::Responded { reusable_for } => is_within(lead, tolerance.min(reusable_for)),
        CallStage::Silent | CallStage::Closed => false,
    }
}

/// Decides whether a reader takes a response, if its key has not changed since the call began.
pub(crate) fn response(audience: Audience, lead: Option<Duration>, tolerance: Duration) -> Share {
    match audience {
        Audience::OwnReader => Share::CallAlone,
        Audience::Within(window) if is_within(lead, window.min(tolerance)) => Share::Take,
        Audience::Within(_) => Share::LookAgain,
    }
}

pub(crate) fn failure(fault: Fault, reader: FailedReader) -> Share {
    let is_shared = match (reader.may_have_response, fault.class) {
        (Some(may_have), _) => may_have && reader.is_alike,
        (None, FailureClass::Overloaded | FailureClass::Unspecified) => true,
        // The refusal may only be for a reader with a stored response.
        _ if !fault.is_called => false,
        (None, FailureClass::Incomplete) => reader.is_alike,
        // The call has had less time since this reader arrived than its own would get.
        (None, FailureClass::Timeout) => reader.is_early || reader.has_fetch_timeout,
        // The origin may have come back since the call began.
        (None, FailureClass::Connect) => reader.is_early || reader.falls_back,
        (None, _) => true,
    };
    if is_shared {
        Share::Take
    } else {
        Share::CallAlone
    }
}

fn is_within(lead: Option<Duration>, window: Duration) -> bool {
    lead.is_none_or(|lead| lead < window)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const MINUTE: Duration = Duration::from_secs(60);
    const ANY_AGE: Duration = Duration::MAX;

    #[test]
    fn reader_joins_only_a_call_that_can_serve_it() {
        let responded = |reusable_for| CallStage::Responded { reusable_for };
        for (stage, lead, tolerance, expected) in [
            (CallStage::Queued, None, Duration::ZERO, true),
            (CallStage::Running, Some(SECOND), ANY_AGE, true),
            (CallStage::Running, Some(SECOND), Duration::ZERO, false),
            (CallStage::Running, None, Duration::ZERO, true),
            (CallStage::Silent, Some(SECOND), ANY_AGE, false),
            (responded(MINUTE), Some(SECOND), ANY_AGE, true),
            (responded(SECOND), Some(MINUTE), ANY_AGE, false),
            (CallStage::Closed, None, ANY_AGE, false),
        ] {
            assert_eq!(
                joins(stage, lead, tolerance),
                expected,
                "{stage:?}, {lead:?}, {tolerance:?}"
            );
        }
    }

    #[test]
    fn response_without_a_lifetime_is_shared_only_if_it_repeats() {
        for (lifetime, is_repeat, lead, expected) in [
            (MINUTE, false, Some(SECOND), Share::Take),
            (SECOND, false, Some(MINUTE), Share::LookAgain),
            (Duration::ZERO, false, None, Share::CallAlone),
            (Duration::ZERO, true, None, Share::Take),
            (Duration::ZERO, true, Some(SECOND), Share::LookAgain),
        ] {
            let share = response(audience(lifetime, || is_repeat), lead, ANY_AGE);
            assert_eq!(share, expected, "{lifetime:?}, {is_repeat}, {lead:?}");
        }
        assert_eq!(
            response(Audience::Within(MINUTE), Some(SECOND), Duration::ZERO),
            Share::LookAgain
        );
    }

    #[test]
    fn failure_is_shared_only_if_an_own_call_would_meet_it() {
        let late = FailedReader {
            is_early: false,
            falls_back: false,
            is_alike: true,
            may_have_response: None,
            has_fetch_timeout: false,
        };
        let early = FailedReader {
            is_early: true,
            ..late
        };
        let general = FailedReader {
            may_have_response: Some(true),
            ..late
        };
        let called = |class: FailureClass| Fault::of_call(&class.into());
        let status = called(FailureClass::Status);
        let breaker = Fault {
            is_called: false,
            ..called(FailureClass::Breaker)
        };
        for (fault, reader, is_shared) in [
            (status, general, true),
            (
                status,
                FailedReader {
                    is_alike: false,
                    ..general
                },
                false,
            ),
            (
                status,
                FailedReader {
                    may_have_response: Some(false),
                    ..late
                },
                false,
            ),
            (Fault::OVERLOADED, late, true),
            (breaker, early, false),
            (called(FailureClass::Timeout), early, true),
            (called(FailureClass::Timeout), late, false),
            (
                called(FailureClass::Timeout),
                FailedReader {
                    has_fetch_timeout: true,
                    ..late
                },
                true,
            ),
            (called(FailureClass::Connect), late, false),
            (
                called(FailureClass::Connect),
                FailedReader {
                    falls_back: true,
                    ..late
                },
                true,
            ),
            (
                called(FailureClass::Incomplete),
                FailedReader {
                    is_alike: false,
                    ..early
                },
                false,
            ),
        ] {
            assert_eq!(
                failure(fault, reader) == Share::Take,
                is_shared,
                "{fault:?}, {reader:?}"
            );
        }
    }
}
