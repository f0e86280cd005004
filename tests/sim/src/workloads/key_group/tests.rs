//! Checks the group's checker on small histories.

use std::time::Duration;

use holdfast_proto::Token;

use super::{model::Floor, *};
use crate::world::{Fault, FaultKind};

const SECOND: Lifetime = Lifetime {
    ttl_ms: Some(1_000),
    stale_ms: 500,
};

impl KeyGroup {
    /// Returns a group of one shard whose write `n` takes revision `n` at `100 × n` ms.
    pub(crate) fn with_writes(operations: &[Operation]) -> Self {
        let group = Self::new("test/".into(), 2, |_| 0);
        for (revision, &operation) in (1..).zip(operations) {
            let mut token = Token::new(1);
            token.see(0, revision);
            let existed = true;
            group.steps.borrow_mut().push(Step {
                operation,
                span: Span::between(revision * 100, revision * 100 + 5),
                outcome: Outcome::Applied { token, existed },
            });
        }
        group
    }
}

fn set(lifetime: Lifetime) -> Operation {
    Operation::Set {
        key: 0,
        value: 7,
        tag: Some(1),
        lifetime,
    }
}

/// Checks linearizable reads of the first write's value, each given as a time and a phase.
fn is_accepted(writes: &[Operation], reads: &[(u64, Phase)], time: &ClusterTime) -> bool {
    let group = KeyGroup::with_writes(writes);
    let reads = reads.iter().map(|&(at, phase)| Observation {
        key: 0,
        span: Span::between(at, at + 1),
        floor: Floor {
            is_linearizable: true,
            ..Floor::default()
        },
        phase,
        value: (phase != Phase::Absent).then_some((7, at - 100)),
    });
    group.reads.borrow_mut().extend(reads);
    group.check(time).is_ok()
}

fn accepted_phases(writes: &[Operation], at: u64, time: &ClusterTime) -> Vec<Phase> {
    let phases = [Phase::Fresh, Phase::Stale, Phase::Absent].into_iter();
    let accepted = phases.filter(|&phase| is_accepted(writes, &[(at, phase)], time));
    accepted.collect()
}

fn after_faults(kinds: &[FaultKind]) -> ClusterTime {
    let Span { start, end } = Span::between(1, 2);
    let fault = |&kind| Fault {
        kind,
        nodes: vec![0],
        start,
        end: Some(end),
    };
    ClusterTime {
        latency: Duration::ZERO,
        clock_spread: Duration::from_secs(60),
        faults: kinds.iter().map(fault).collect(),
    }
}

#[test]
fn a_value_passes_through_its_phases_on_time() {
    let phases = |at| accepted_phases(&[set(SECOND)], at, &after_faults(&[FaultKind::Crash]));
    assert_eq!(phases(1_000), [Phase::Fresh]);
    assert_eq!(phases(1_100), [Phase::Fresh, Phase::Stale]);
    assert_eq!(phases(1_300), [Phase::Stale]);
    assert_eq!(phases(1_700), [Phase::Absent]);
}

#[test]
fn only_a_restart_with_a_wrong_clock_can_revive_a_value() {
    let phases = |kinds| accepted_phases(&[set(SECOND)], 2_000, &after_faults(kinds));
    assert_eq!(phases(&[FaultKind::ClockStep]), [Phase::Absent]);
    assert_eq!(phases(&[FaultKind::ClockStep, FaultKind::Crash]).len(), 3);
}

#[test]
fn an_expired_value_does_not_return() {
    let accepts = |first, second| {
        let reads = [(1_595, first), (1_600, second)];
        is_accepted(&[set(SECOND)], &reads, &ClusterTime::default())
    };
    assert!(accepts(Phase::Stale, Phase::Absent));
    assert!(!accepts(Phase::Absent, Phase::Stale));
}

#[test]
fn an_invalidation_covers_only_its_scope() {
    let phases = |target| {
        let writes = [set(SECOND), Operation::Invalidate(target)];
        accepted_phases(&writes, 206, &ClusterTime::default())
    };
    for covering in [Target::Key(0), Target::Folder(0), Target::Tag(1)] {
        assert_eq!(phases(covering), [Phase::Stale]);
    }
    for other in [Target::Folder(1), Target::Tag(0)] {
        assert_eq!(phases(other), [Phase::Fresh]);
    }
}

#[test]
fn a_touch_extends_only_a_live_value() {
    let (touch, time) = (
        Operation::Touch(0, Lifetime::default()),
        ClusterTime::default(),
    );
    assert_eq!(
        accepted_phases(&[set(SECOND), touch], 9_000, &time),
        [Phase::Fresh]
    );
    let short = Lifetime {
        ttl_ms: Some(10),
        stale_ms: 0,
    };
    assert!(!is_accepted(&[set(short), touch], &[], &time));
}
