//! Tests that a miss requires the removal that it reflects, and no other change.

use holdfast_proto::{
    Key, Revision, Scope,
    peer::{self, command::Op},
};

use super::{applied, empty};
use crate::state::State;

fn set(key: &'static str) -> Op {
    Op::Set(peer::Set {
        key: key.into(),
        value: "v".into(),
        tags: vec!["tag".into()],
        lifetime: Some(peer::Lifetime::default()),
        ..Default::default()
    })
}

fn first_version() -> Vec<peer::SweepKey> {
    vec![peer::SweepKey {
        key: "k".into(),
        changed: 1,
    }]
}

fn required_by_miss(state: &State, key: &'static str) -> Revision {
    let key = Key::new(key).unwrap();
    assert!(state.get(&key).unwrap().is_none());
    state.last_removal(&key)
}

#[tokio::test]
async fn miss_requires_its_own_removal() {
    let delete = Op::Delete(peer::Delete { key: "k".into() });
    let evict = Op::Evict(peer::Evict {
        keys: first_version(),
        fence_revision: 0,
    });
    let sweep = Op::Sweep(peer::Sweep {
        keys: first_version(),
        ..Default::default()
    });
    for (removal, required) in [(delete, 3), (evict, 3), (sweep, 1)] {
        let state = empty();
        applied(&state, 1, 1_000, set("k"));
        for op in [set("other"), removal, set("other")] {
            applied(&state, 1, 9_000, op);
        }
        assert_eq!(required_by_miss(&state, "k"), required);
        assert_eq!(required_by_miss(&state, "never stored"), 0);
    }
}

#[tokio::test]
async fn miss_requires_a_deleting_barrier_before_and_after_it_settles() {
    for scope in [Scope::All, Scope::tag("tag").unwrap()] {
        let state = empty();
        let barrier = Op::AddBarrier(peer::AddBarrier {
            scope: Some(scope.into()),
            deletes: true,
        });
        let settle = Op::Settle(peer::Settle {
            keys: vec!["settled".into()],
            settled_revision: 0,
        });
        for op in [
            set("covered"),
            set("settled"),
            barrier,
            set("other"),
            settle,
        ] {
            applied(&state, 1, 1_000, op);
        }
        assert_eq!(required_by_miss(&state, "covered"), 3);
        assert_eq!(required_by_miss(&state, "settled"), 3);
        assert_eq!(required_by_miss(&state, "never stored"), 0);
    }
}

#[tokio::test]
async fn miss_after_a_restart_covers_earlier_removals() {
    let stores = crate::storage::Stores::memory();
    let state = State::open(&stores, 0, 1 << 20).unwrap();
    applied(&state, 1, 1_000, set("k"));
    applied(
        &state,
        1,
        1_000,
        Op::Delete(peer::Delete { key: "k".into() }),
    );
    state.flush().unwrap();
    drop(state);
    let state = super::opened(&stores).await;
    assert_eq!(required_by_miss(&state, "k"), 2);
}
