//! The checker rejects a late refresh and an unasked one, and exempts only for its reasons.

use holdfast_proto::v1::{Answer, Consistency};

use super::*;
use crate::{
    workloads::upstream::history::{Fetch, ReadMode},
    world::{Access, NodeId},
};

const FOLLOWER: NodeId = 1;

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Returns a history in which n0 fetches and the follower reads at these times.
fn history(fetches: &[u64], reads: impl IntoIterator<Item = u64>) -> KeyHistory {
    let fetch = |&start: &u64| Fetch {
        key: "key".to_owned(),
        node: 0,
        role: Role::Leader { term: 1 },
        revision: 1,
        start: ms(start),
        end: Some(ms(start)),
        commit_end: Some(ms(start)),
        response: Response::Value(start.to_string().into()),
    };
    let read = |time: u64| {
        let fetched = fetches.iter().rfind(|&&start| start <= time).unwrap();
        let answer = Answer {
            value: Some(fetched.to_string().into()),
            ttl_ms: Some(4_000 - (time - fetched).cast_signed()),
            stored: true,
            ..Answer::default()
        };
        Read {
            node: FOLLOWER,
            consistency: Consistency::Local,
            mode: ReadMode::Plain,
            start: ms(time),
            end: ms(time),
            access: Access::Local,
            applied: 1,
            is_failing_over: false,
            result: Ok((answer, 1)),
        }
    };
    KeyHistory {
        fetches: fetches.iter().map(fetch).collect(),
        writes: Vec::new(),
        reads: reads.into_iter().map(read).collect(),
    }
}

fn checker<'a>(history: &'a KeyHistory, faults: &'a [Fault]) -> RateChecker<'a> {
    RateChecker {
        history,
        faults,
        elections: &[],
        clock_spread: ms(1_000),
        now: ms(17_000),
    }
}

/// Judges a value that goes stale at 16 s, and whose key is read from `first_read` on.
fn judge(refresh: u64, first_read: u64, faults: &[Fault], elected_at: u64) -> Verdict {
    let reads = (first_read..16_000).step_by(600);
    let history = history(&[0, 4_000, 8_000, 12_000, refresh], reads);
    let election = Election {
        node: 0,
        time: ms(elected_at),
    };
    let checker = RateChecker {
        elections: &[election],
        ..checker(&history, faults)
    };
    checker.check_steady_key().pop().unwrap()
}

#[test]
fn steady_key_is_refreshed_before_it_goes_stale() {
    assert_eq!(judge(16_060, 0, &[], 0), Ok("steady_values.checked"));
    assert!(judge(16_061, 0, &[], 0).unwrap_err().contains("no refresh"));
}

#[test]
fn rate_outlasts_a_leader_but_not_the_node_that_was_read() {
    let low_rate = Ok("steady_values.exempt.low_rate");
    assert_eq!(judge(16_500, 9_000, &[], 0), low_rate);
    assert!(judge(16_500, 9_000, &[], 13_900).is_err());
    let crash = |node| [Fault::between(FaultKind::Crash, node, 12_500, 13_000)];
    assert!(judge(16_500, 0, &crash(2), 13_900).is_err());
    assert_eq!(judge(16_500, 0, &crash(FOLLOWER), 13_900), low_rate);
}

#[test]
fn only_a_recent_disturbance_excuses_a_late_refresh() {
    let after = |kind, end| judge(16_500, 0, &[Fault::between(kind, 0, 13_000, end)], 0);
    let exempt = |verdict: Verdict| verdict.unwrap().strip_prefix("steady_values.exempt.");
    assert_eq!(exempt(after(FaultKind::Stall, 14_000)), Some("fault"));
    assert_eq!(
        exempt(after(FaultKind::ClockStep, 20_000)),
        Some("wrong_clock")
    );
    assert_eq!(exempt(judge(16_500, 0, &[], 14_000)), Some("new_leader"));
    assert!(after(FaultKind::Stall, 13_999).is_err());
    assert!(after(FaultKind::UpstreamOutage, 20_000).is_err());
}

#[test]
fn rare_key_is_not_fetched_unasked() {
    let judge = |fetches: &[u64], last_read, faults: &[Fault]| {
        let history = history(fetches, [0, last_read]);
        checker(&history, faults).check_rare_key().unwrap()
    };
    assert_eq!(judge(&[0], 1_000, &[]), Ok("rare_keys.checked"));
    let refreshed = [0, 3_900];
    let fault = |kind| [Fault::between(kind, 0, 500, 600)];
    let violation = judge(&refreshed, 1_000, &fault(FaultKind::Crash)).unwrap_err();
    assert!(violation.contains("unasked"), "{violation}");
    let delayed = Ok("rare_keys.exempt.delayed_read");
    assert_eq!(judge(&refreshed, 1_001, &[]), delayed);
    assert_eq!(
        judge(&refreshed, 1_000, &fault(FaultKind::Partition)),
        delayed
    );
}
