//! Builds the answer for one key, as a pure function of the stored entry, the time and the status of
//! its upstream.

use bytes::Bytes;
use holdfast_fetch::{Failure, NOT_FOUND_TYPE};
use holdfast_policy::Policy;
use holdfast_proto::{
    timeline::{Millis, Phase, timestamp},
    v1,
};
use holdfast_raft::View;

use super::lease::has_lost_window;

/// The state of a key's upstream, as an answer reports it.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct UpstreamStatus<'a> {
    /// Empty if there is no upstream.
    pub(crate) upstream: &'a str,
    pub(crate) refreshing: bool,
    /// Why the upstream is not called although the key is due. For a key without a value, also why its
    /// last fetch produced none.
    pub(crate) failure: Option<Failure>,
}

/// Builds the answer for an entry at `now`. One from the failover overlay has version 0.
#[inline]
pub(crate) fn stored(view: &View, now: Millis, status: UpstreamStatus<'_>) -> v1::Answer {
    v1::Answer {
        value: view.value(),
        state: state_of(view, now).into(),
        version: view.version(),
        age_ms: view.timeline().age(now),
        ttl_ms: view.timeline().ttl(now),
        expires_in_ms: view.timeline().expires_in(now),
        refresh_due: !status.upstream.is_empty() && view.is_due(now),
        refreshing: status.refreshing,
        stored: view.version() != 0,
        upstream: status.upstream.to_owned(),
        last_error: view
            .failure()
            .map(Failure::from)
            .or(status.failure)
            .map(last_error)
            .map(Box::new),
        content_type: view.content_type().to_owned(),
    }
}

/// Builds the answer for a fetched value that could not be stored. Its TTL is 0.
pub(crate) fn unstored(
    value: Bytes,
    content_type: String,
    age_ms: Millis,
    upstream: &str,
) -> v1::Answer {
    let (value, state, content_type) = if content_type == NOT_FOUND_TYPE {
        (None, v1::State::Negative, String::new())
    } else {
        (Some(value), v1::State::Fresh, content_type)
    };
    v1::Answer {
        value,
        state: state.into(),
        age_ms,
        ttl_ms: Some(0),
        expires_in_ms: Some(0),
        stored: false,
        upstream: upstream.to_owned(),
        content_type,
        ..Default::default()
    }
}

pub(crate) fn miss(status: UpstreamStatus<'_>) -> v1::Answer {
    v1::Answer {
        state: v1::State::Miss.into(),
        refreshing: status.refreshing,
        upstream: status.upstream.to_owned(),
        last_error: status.failure.map(last_error).map(Box::new),
        ..Default::default()
    }
}

/// Builds the answer for a miss that does not wait for its fetch.
pub(crate) fn placeholder(policy: &Policy, status: UpstreamStatus<'_>) -> v1::Answer {
    v1::Answer {
        value: policy.placeholder.clone(),
        state: v1::State::Placeholder.into(),
        ..miss(status)
    }
}

/// Reports an expired value as STALE. Only a reader that waited for its fetch can be served one.
fn state_of(view: &View, now: Millis) -> v1::State {
    match view.phase(now) {
        _ if view.is_negative() => v1::State::Negative,
        Phase::Fresh => v1::State::Fresh,
        Phase::Stale if has_lost_window(view) => v1::State::StaleOnError,
        Phase::Stale | Phase::Expired => v1::State::Stale,
        Phase::StaleOnError => v1::State::StaleOnError,
    }
}

/// Reports the key's latest failure, unless the answer already has one of its kind.
pub(super) fn note_failure(answer: &mut v1::Answer, failure: Option<Failure>) {
    let known = answer.last_error.as_ref();
    let known = known.map(|error| (error.class(), error.status));
    if let Some(failure) = failure
        && failure.count > 0
        && !failure.is_of_commit()
        && known != Some((failure.class, failure.status))
    {
        answer.last_error = Some(Box::new(last_error(failure)));
    }
}

pub(crate) fn last_error(failure: Failure) -> v1::LastError {
    // Without an attempt there is no time of failure.
    let was_attempted = failure.count > 0;
    v1::LastError {
        class: failure.class.into(),
        status: failure.status,
        at: was_attempted.then(|| timestamp(failure.at_ms)).flatten(),
        count: failure.count,
        next_attempt: timestamp(failure.next_attempt_ms),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_policy::glob::Glob;
    use holdfast_proto::{
        peer::{EntryRecord, FailureRecord},
        timeline::FOREVER,
        v1::FailureClass,
    };
    use prost_types::Timestamp;

    use super::*;

    const STATUS: UpstreamStatus<'_> = UpstreamStatus {
        upstream: "profiles",
        refreshing: false,
        failure: None,
    };

    /// Fetched at 1,000; due at 1,800; fresh until 2,000; stale until 3,000; expires at 5,000.
    fn record() -> EntryRecord {
        EntryRecord {
            version: 7,
            changed: 9,
            fetched_at_ms: 1_000,
            refresh_at_ms: 1_800,
            fresh_until_ms: 2_000,
            stale_while_revalidate_ms: 1_000,
            stale_if_error_ms: 3_000,
            content_type: "text/plain".into(),
            ..Default::default()
        }
    }

    fn view() -> View {
        View::with_value(&record(), b"value")
    }

    fn at(now: Millis) -> (v1::State, u64, Option<i64>, Option<u64>, bool) {
        let answer = stored(&view(), now, STATUS);
        (
            answer.state(),
            answer.age_ms,
            answer.ttl_ms,
            answer.expires_in_ms,
            answer.refresh_due,
        )
    }

    #[test]
    fn answer_reflects_each_lifetime_phase() {
        use v1::State::{Fresh, Stale, StaleOnError};
        assert_eq!(at(1_500), (Fresh, 500, Some(500), Some(3_500), false));
        assert_eq!(at(1_800), (Fresh, 800, Some(200), Some(3_200), true));
        assert_eq!(at(2_000), (Stale, 1_000, Some(0), Some(3_000), true));
        let on_error = (StaleOnError, 2_500, Some(-1_500), Some(1_500), true);
        assert_eq!(at(3_500), on_error);
        assert_eq!(at(6_000), (Stale, 5_000, Some(-4_000), Some(0), true));
    }

    #[test]
    fn answer_carries_stored_value_and_metadata() {
        let answer = stored(
            &view(),
            1_500,
            UpstreamStatus {
                refreshing: true,
                ..STATUS
            },
        );
        assert_eq!(answer.value.as_deref(), Some(b"value".as_slice()));
        assert_eq!(
            (answer.version, answer.stored, answer.refreshing),
            (7, true, true)
        );
        assert_eq!(
            (answer.upstream.as_str(), answer.content_type.as_str()),
            ("profiles", "text/plain")
        );
        assert_eq!(answer.last_error, None);
    }

    #[test]
    fn plain_entry_never_expires_or_refreshes() {
        let record = EntryRecord {
            fetched_at_ms: 1_000,
            refresh_at_ms: FOREVER,
            fresh_until_ms: FOREVER,
            ..Default::default()
        };
        let answer = stored(
            &View::with_value(&record, b"v"),
            31_536_001_000,
            UpstreamStatus::default(),
        );
        assert_eq!(
            (answer.state(), answer.age_ms),
            (v1::State::Fresh, 31_536_000_000)
        );
        assert_eq!(
            (answer.ttl_ms, answer.expires_in_ms, answer.refresh_due),
            (None, None, false)
        );

        // A key without an upstream is never due.
        let answer = stored(&view(), 1_900, UpstreamStatus::default());
        assert!(!answer.refresh_due);
    }

    #[test]
    fn failed_refresh_keeps_value_and_reports_error() {
        let failure = FailureRecord {
            class: FailureClass::Status.into(),
            status: 503,
            count: 4,
            at_ms: 2_500,
            next_attempt_ms: 61_250,
        };
        let record = EntryRecord {
            failure: Some(failure),
            ..record()
        };
        let answer = stored(&View::with_value(&record, b"value"), 2_600, STATUS);
        let error = answer.last_error.unwrap();
        assert_eq!((answer.age_ms, answer.value.is_some()), (1_600, true));
        assert_eq!(
            (error.class(), error.status, error.count),
            (FailureClass::Status, 503, 4)
        );
        let time = |seconds, nanos| Some(Timestamp { seconds, nanos });
        assert_eq!(error.at, time(2, 500_000_000));
        assert_eq!(error.next_attempt, time(61, 250_000_000));
    }

    #[test]
    fn unstored_value_has_zero_ttl() {
        let answer = unstored(
            Bytes::from_static(b"big"),
            "text/plain".into(),
            7,
            "profiles",
        );
        assert_eq!(answer.age_ms, 7);
        assert_eq!(
            (answer.state(), answer.stored, answer.version),
            (v1::State::Fresh, false, 0)
        );
        assert_eq!((answer.ttl_ms, answer.expires_in_ms), (Some(0), Some(0)));
    }

    #[test]
    fn miss_reports_the_last_error() {
        let answer = miss(STATUS);
        assert_eq!(
            (answer.state(), answer.value, answer.version),
            (v1::State::Miss, None, 0)
        );
        assert_eq!(answer.last_error, None);

        let failed = |count| UpstreamStatus {
            failure: Some(Failure {
                class: FailureClass::Connect,
                status: 0,
                count,
                at_ms: 1_000,
                next_attempt_ms: 2_000,
            }),
            ..STATUS
        };
        let policy = Policy::new(Glob::default(), "profiles");
        for answer in [miss(failed(3)), placeholder(&policy, failed(3))] {
            let error = answer.last_error.unwrap();
            assert_eq!((error.class(), error.count), (FailureClass::Connect, 3));
            assert!(error.at.is_some() && !answer.refreshing);
        }
        let not_attempted = miss(failed(0)).last_error.unwrap();
        assert!(not_attempted.at.is_none() && not_attempted.next_attempt.is_some());
    }
}
