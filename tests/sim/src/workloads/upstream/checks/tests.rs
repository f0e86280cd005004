//! The checker accepts small correct histories and rejects one mistake of each kind.

use bytes::Bytes;

use super::*;
use crate::workloads::upstream::profiles::PROFILES;

const VALUE: Bytes = Bytes::from_static(b"value");

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A fetch at revision 1 that is stored as version 2, and a fresh read of it.
fn history() -> KeyHistory {
    let fetch = Fetch {
        key: "key".to_owned(),
        node: 0,
        role: Role::Leader { term: 1 },
        revision: 1,
        start: ms(100),
        end: Some(ms(200)),
        commit_end: Some(ms(205)),
        response: Response::Value(VALUE),
    };
    let answer = Answer {
        value: Some(VALUE),
        state: State::Fresh.into(),
        version: 2,
        age_ms: 700,
        ttl_ms: Some(300),
        stored: true,
        ..Answer::default()
    };
    let read = Read {
        node: 1,
        consistency: Consistency::Local,
        mode: ReadMode::Plain,
        start: ms(800),
        end: ms(800),
        access: Access::Local,
        applied: 2,
        is_failing_over: false,
        result: Ok((answer, 2)),
    };
    KeyHistory {
        fetches: vec![fetch],
        writes: Vec::new(),
        reads: vec![read],
    }
}

fn write(change: Change, revision: Revision) -> Write {
    Write {
        change,
        start: ms(140),
        end: ms(150),
        revision: Some(revision),
    }
}

fn response(history: &mut KeyHistory) -> &mut (Answer, Revision) {
    history.reads[0].result.as_mut().unwrap()
}

fn check(edit: impl FnOnce(&mut KeyHistory)) -> Result<(), String> {
    check_with(ms(50), edit)
}

fn check_with(commit: Duration, edit: impl FnOnce(&mut KeyHistory)) -> Result<(), String> {
    check_under(PROFILES[0], commit, edit)
}

fn check_under(
    profile: Profile,
    commit: Duration,
    edit: impl FnOnce(&mut KeyHistory),
) -> Result<(), String> {
    let mut history = history();
    edit(&mut history);
    let tolerance = Tolerance {
        clock: ms(50),
        commit,
        delivery: ms(5),
        unstored_reply: ms(25),
    };
    let checker = Checker {
        profile,
        history: &history,
        tolerance: &|_, _| tolerance,
    };
    checker.check()
}

#[track_caller]
fn assert_rejected(expected: &str, edit: impl FnOnce(&mut KeyHistory)) {
    let violation = check(edit).unwrap_err();
    assert!(violation.contains(expected), "{violation}");
}

#[test]
fn fetch_may_not_overwrite_a_later_write() {
    for change in [
        Change::Set(Bytes::new()),
        Change::Delete,
        Change::Invalidate,
    ] {
        assert_eq!(
            check(|history| history.writes.push(write(change.clone(), 1))),
            Ok(())
        );
        assert_rejected("before", |history| {
            history.writes.push(write(change, 2));
            response(history).0.version = 3;
        });
    }
}

#[test]
fn invalidated_value_is_fresh_only_on_a_lagging_replica() {
    let invalidate = |history: &mut KeyHistory| history.writes.push(write(Change::Invalidate, 3));
    assert_eq!(check(invalidate), Ok(()));
    assert_rejected("before Invalidate", |history| {
        invalidate(history);
        response(history).1 = 3;
    });
    assert_rejected("before Invalidate", |history| {
        invalidate(history);
        history.reads[0].consistency = Consistency::Linearizable;
    });
}

#[test]
fn fetches_overlap_only_across_terms() {
    let overlap = |role| {
        move |history: &mut KeyHistory| {
            let mut second = history.fetches[0].clone();
            (second.role, second.start) = (role, ms(150));
            history.fetches.push(second);
        }
    };
    assert_eq!(check(overlap(Role::Leader { term: 2 })), Ok(()));
    assert_rejected("during the fetch", overlap(Role::Leader { term: 1 }));
    assert_rejected("neither as leader", overlap(Role::Follower));
}

#[test]
fn overlay_value_is_stored_only_as_stale() {
    assert_rejected("stored as fresh", |history| {
        history.fetches[0].role = Role::Failover
    });
    assert_rejected("no fetch or Set", |history| {
        history.fetches[0].role = Role::Failover;
        response(history).0.stored = false;
    });
    let handed_back = check(|history| {
        history.fetches[0].role = Role::Failover;
        let answer = &mut response(history).0;
        answer.set_state(State::Stale);
        answer.ttl_ms = Some(-100);
    });
    assert_eq!(handed_back, Ok(()));
}

#[test]
fn cut_off_node_repeats_a_denial_only_until_it_can_know_better() {
    let profile = PROFILES.into_iter().find(Profile::demotes_denied_values);
    let check = |role, revision, age_ms| {
        check_under(profile.unwrap(), ms(50), |history| {
            let value = history.fetches[0].clone();
            let fetch = |node, role, revision, at, response| Fetch {
                node,
                role,
                revision,
                start: ms(at),
                end: Some(ms(at)),
                commit_end: Some(ms(at)),
                response,
                ..value.clone()
            };
            history.fetches = vec![
                fetch(1, Role::Leader { term: 1 }, 1, 100, Response::NotFound),
                fetch(0, Role::Leader { term: 2 }, 1, 300, Response::Value(VALUE)),
                fetch(1, role, revision, 800, Response::Failed),
            ];
            let answer = Answer {
                state: State::Negative.into(),
                ttl_ms: Some(0),
                age_ms,
                ..Answer::default()
            };
            history.reads[0].applied = revision;
            history.reads[0].is_failing_over = role == Role::Failover;
            history.reads[0].result = Ok((answer, revision));
        })
    };
    assert_eq!(check(Role::Failover, 1, 700), Ok(()));
    assert!(check(Role::Failover, 1, 0).is_err());
    let leader = Role::Leader { term: 3 };
    for rejected in [check(Role::Failover, 2, 700), check(leader, 1, 700)] {
        assert!(rejected.unwrap_err().contains("needs a new value"));
    }
}

#[test]
fn denied_value_is_stale_only_for_a_read_that_began_earlier() {
    let profile = PROFILES.into_iter().find(Profile::demotes_denied_values);
    let check = |read_start| {
        check_under(profile.unwrap(), ms(50), |history| {
            history.fetches.push(Fetch {
                revision: 2,
                start: ms(600),
                end: Some(ms(700)),
                commit_end: Some(ms(705)),
                response: Response::NotFound,
                ..history.fetches[0].clone()
            });
            history.reads[0].start = ms(read_start);
            let (answer, _) = response(history);
            answer.state = State::Stale.into();
            answer.ttl_ms = Some(-100);
        })
    };
    assert_eq!(check(50), Ok(()));
    assert!(check(750).unwrap_err().contains("fresh for 600ms"));
}

#[test]
fn labels_must_be_true() {
    assert_rejected("true age", |history| response(history).0.age_ms = 100);
    assert_rejected("fresh for", |history| {
        response(history).0.ttl_ms = Some(900)
    });
    assert_rejected("contradicts", |history| {
        response(history).0.set_state(State::Stale)
    });
}

/// Checks a history during a fault that may delay commits.
fn check_disturbed(edit: impl FnOnce(&mut KeyHistory)) -> Result<(), String> {
    check_with(ms(5_000), edit)
}

#[test]
fn only_a_read_that_began_during_the_commit_may_share_the_fetch() {
    for mode in [ReadMode::NoCache, ReadMode::MaxAge(ms(100))] {
        let check = |commit_end| {
            check_disturbed(|history| {
                history.reads[0].mode = mode;
                history.fetches[0].commit_end = Some(commit_end);
            })
        };
        assert_eq!(check(ms(795)), Ok(()));
        assert!(check(ms(794)).unwrap_err().contains("needs a new value"));
    }
}

#[test]
fn waiting_read_accepts_a_value_within_a_millisecond_of_its_max_age() {
    let check = |max_age| {
        check(|history| {
            history.reads[0].mode = ReadMode::MaxAge(ms(max_age));
            history.reads[0].end = ms(810);
        })
    };
    assert_eq!(check(599), Ok(()));
    assert!(check(598).unwrap_err().contains("needs a new value"));
}

#[test]
fn follower_shares_an_unstored_value_until_the_reply_arrives() {
    let check = |node, mode, commit_end| {
        check_disturbed(|history| {
            (history.reads[0].node, history.reads[0].mode) = (node, mode);
            history.fetches[0].commit_end = Some(ms(commit_end));
            let answer = &mut response(history).0;
            (answer.stored, answer.ttl_ms) = (false, Some(0));
        })
    };
    assert_eq!(check(1, ReadMode::Plain, 775), Ok(()));
    for rejected in [
        check(1, ReadMode::Plain, 774),
        check(0, ReadMode::Plain, 775),
        check(1, ReadMode::NoCache, 775),
    ] {
        assert!(rejected.unwrap_err().contains("needs a new value"));
    }
}

#[test]
fn read_that_joins_a_slow_commit_reports_the_true_age() {
    let check = |age_ms| {
        check_disturbed(|history| {
            history.fetches[0].commit_end = None;
            let answer = &mut response(history).0;
            (answer.stored, answer.ttl_ms, answer.age_ms) = (false, Some(0), age_ms);
        })
    };
    assert_eq!(check(600), Ok(()));
    assert!(check(500).unwrap_err().contains("true age"));
}

#[test]
fn linearizable_read_may_not_go_back_from_an_unstored_value() {
    // Another read gets a newer, unstored value. The read of the stored one begins at 800 ms.
    let check = |consistency, end| {
        check_disturbed(|history| {
            let newer = Bytes::from_static(b"newer");
            history.fetches.push(Fetch {
                start: ms(600),
                end: Some(ms(610)),
                commit_end: None,
                response: Response::Value(newer.clone()),
                ..history.fetches[0].clone()
            });
            let answer = Answer {
                value: Some(newer),
                state: State::Fresh.into(),
                age_ms: 100,
                ttl_ms: Some(0),
                ..Answer::default()
            };
            history.reads[0].consistency = Consistency::Linearizable;
            history.reads.push(Read {
                consistency,
                mode: ReadMode::NoCache,
                start: ms(590),
                end: ms(end),
                result: Ok((answer, 2)),
                ..history.reads[0].clone()
            });
        })
    };
    assert_eq!(check(Consistency::Local, 710), Ok(()));
    assert_eq!(check(Consistency::Linearizable, 810), Ok(()));
    let violation = check(Consistency::Linearizable, 710).unwrap_err();
    assert!(violation.contains("went backwards"), "{violation}");
}

#[test]
fn stored_value_is_served_at_once() {
    assert_rejected("took more", |history| history.reads[0].end = ms(900));
    assert_rejected("not served", |history| {
        let mut failed = history.reads[0].clone();
        failed.result = Err(reason::UPSTREAM_FAILED.to_owned());
        history.reads.push(failed);
    });
}

#[test]
fn routed_read_gets_a_stored_value_while_a_holder_is_reachable() {
    let routed = |access, took, error: Option<&str>| {
        check(|history| {
            let mut read = history.reads[0].clone();
            (read.access, read.start) = (access, read.end - ms(took));
            read.result = error.map_or(read.result, |error| Err(error.to_owned()));
            history.reads.push(read);
        })
    };
    assert_eq!(routed(Access::Routed, 270, None), Ok(()));
    assert!(routed(Access::Routed, 271, None).is_err());
    assert!(routed(Access::Routed, 0, Some(reason::DEADLINE)).is_err());
    assert_eq!(routed(Access::DisturbedHolder, 500, None), Ok(()));
    assert!(routed(Access::DisturbedHolder, 0, Some(reason::NO_LEADER)).is_err());
    assert_eq!(routed(Access::NoHolder, 0, Some(reason::NO_LEADER)), Ok(()));
}
