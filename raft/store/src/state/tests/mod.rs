//! Tests of the state machine, and their shared helpers.

mod barriers;
mod changes;
mod databases;
mod eviction;
mod hash;
mod inline;
mod leases;
mod overtaken;
mod reads;
mod removals;
mod renewal;
mod revalidation;
mod rows;
mod touch;
mod txn;

use std::{path::Path, time::Duration};

use holdfast_proto::{feature_level, peer};
use tokio::time::timeout;

use super::*;
use crate::state::rules::ApplyRule;

/// Applies one command in a term of its own, to a state of its own.
pub(super) fn applied(
    state: &Arc<State>,
    term: u64,
    stamp_ms: u64,
    op: peer::command::Op,
) -> Option<peer::outcome::Result> {
    let command = peer::Command {
        op: Some(op),
        ..Default::default()
    };
    let entry = peer::LogEntry {
        format: 1,
        stamp_ms,
        commands: vec![command],
    };
    let payload = CommittedPayload::Commands(prost::Message::encode_to_vec(&entry).into());
    let log_id = LogId {
        term,
        index: state.applied().index + 1,
    };
    let mut outcomes = state.apply(&[Committed { log_id, payload }]).unwrap();
    outcomes
        .pop()
        .and_then(|mut outcomes| outcomes.pop())
        .and_then(|outcome| outcome.result)
}

pub(super) fn empty() -> Arc<State> {
    let stores = Stores::open(
        crate::storage::Engine::Memory,
        Path::new(""),
        crate::storage::Budget::default(),
    )
    .unwrap();
    State::open(&stores, 0, 1 << 20).unwrap()
}

/// Its leader led in another term: somebody else may have fetched since, and known better.
#[tokio::test]
async fn fetch_from_another_term_is_fenced() {
    let state = empty();
    let commit = |term| {
        let fetched = peer::Fetched {
            value: "v".into(),
            ..Default::default()
        };
        let result = Some(peer::commit_fetch::Result::Fetched(fetched));
        peer::command::Op::CommitFetch(peer::CommitFetch {
            key: "k".into(),
            fetch_started_revision: 0,
            term,
            result,
            fetched_by: 1,
        })
    };
    assert!(matches!(
        applied(&state, 5, 1_000, commit(4)),
        Some(peer::outcome::Result::Fenced(_))
    ));
    assert!(matches!(
        applied(&state, 5, 1_000, commit(5)),
        Some(peer::outcome::Result::Done(_))
    ));
}

/// Again, as soon as what loads its entries has let go.
async fn opened(stores: &Stores) -> Arc<State> {
    let opened = async {
        loop {
            match State::open(stores, 0, 1 << 20) {
                Ok(state) => return state,
                Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
    };
    timeout(Duration::from_secs(30), opened).await.unwrap()
}

#[tokio::test]
async fn divergence_hold_survives_a_restart() {
    let stores = Stores::memory();
    let state = State::open(&stores, 0, 1 << 20).unwrap();
    assert!(!state.is_held());
    state.hold(true);
    state.remember_divergence(&state.generation()).unwrap();
    drop(state);
    assert!(opened(&stores).await.is_held());
}

/// A newer version wrote it, with what this one would overlook.
#[tokio::test]
async fn a_state_above_the_feature_levels_of_this_version_is_not_opened() {
    let stores = Stores::memory();
    let store = stores.open_state(0).unwrap();
    let newer = AppliedRecord {
        feature_level: feature_level::LATEST + 1,
        ..Default::default()
    };
    let mut batch = crate::storage::StateBatch::default();
    batch.put(
        crate::storage::Family::System,
        record::APPLIED,
        record::encode(&newer),
    );
    store.write(batch).unwrap();
    store.flush().unwrap();
    drop(store);
    let refused = State::open(&stores, 0, 1 << 20).err().unwrap().to_string();
    assert!(refused.contains("upgrade this node"), "{refused}");
}

/// It took its place between the two: the mark was not meant for it.
#[tokio::test]
async fn replacement_state_is_not_marked_diverged() {
    let stores = Stores::memory();
    let state = State::open(&stores, 0, 1 << 20).unwrap();
    let diverged = state.generation();
    let another = Generation::new(diverged.store.clone(), 0, 1 << 20).unwrap();
    state.generation.store(Arc::new(another));
    state.remember_divergence(&diverged).unwrap();
    drop((state, diverged));
    assert!(!opened(&stores).await.is_held());
}

/// What the broom saw, and no newer value of the same key.
#[tokio::test]
async fn sweep_spares_a_newer_value() {
    let state = empty();
    let set = peer::Set {
        key: "k".into(),
        value: "v".into(),
        lifetime: Some(peer::Lifetime::default()),
        ..Default::default()
    };
    let sweep = |changed| {
        let keys = vec![peer::SweepKey {
            key: "k".into(),
            changed,
        }];
        peer::command::Op::Sweep(peer::Sweep {
            keys,
            ..Default::default()
        })
    };
    applied(&state, 1, 1_000, peer::command::Op::Set(set.clone()));
    applied(&state, 1, 1_000, peer::command::Op::Set(set));
    assert!(matches!(
        applied(&state, 1, 9_000, sweep(1)),
        Some(peer::outcome::Result::Unchanged(_))
    ));
    assert!(matches!(
        applied(&state, 1, 9_000, sweep(2)),
        Some(peer::outcome::Result::Done(_))
    ));
}
