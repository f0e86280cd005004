//! Tests of what a node gives up to fit a snapshot.

use std::fs;

use holdfast_proto::{
    feature_level::FLOOR,
    peer::{AppliedRecord, LogId, SnapshotFile},
};

use super::*;
use crate::{
    state::record,
    storage::{Budget, Engine, Family, StateBatch, space::small_volume},
};

const MIB: u64 = 1 << 20;
const APPLIED_INDEX: u64 = 10;

/// Opens a state of 4 MiB at a feature level.
fn state_at(stores: &Stores, feature_level: u32) -> Arc<State> {
    let applied = AppliedRecord {
        last_applied: Some(LogId {
            term: 1,
            index: APPLIED_INDEX,
        }),
        feature_level,
        hash_version: crate::state::hash::VERSION,
        ..Default::default()
    };
    let mut value = vec![0; 4 * MIB as usize];
    rand::fill(&mut value[..]);
    let mut batch = StateBatch::default();
    batch.put(Family::System, record::APPLIED, record::encode(&applied));
    batch.put(Family::Value, "k", value);
    let store = stores.open_state(0).unwrap();
    store.write(batch).unwrap();
    store.flush().unwrap();
    drop(store);
    State::unloaded(stores, 0, MIB).unwrap()
}

/// A volume with 1 MiB free, beside a diverged copy of 1 MiB and two epochs of 8 MiB.
struct Volume {
    room: Arc<SnapshotRoom>,
    state: Arc<State>,
    home: tempfile::TempDir,
}

impl Volume {
    const COPIES: [(&str, u64); 3] = [
        ("diverged", MIB),
        ("epoch-1", 8 * MIB),
        ("epoch-2", 8 * MIB),
    ];

    fn new(feature_level: u32) -> Self {
        let home = tempfile::tempdir().unwrap();
        let stores = Stores::open(Engine::DEFAULT, home.path(), Budget::default()).unwrap();
        let state = state_at(&stores, feature_level);
        let space = Arc::new(DiskSpace::open(Some(home.path()), u64::MAX).unwrap());
        fs::create_dir(home.path().join(copies::SNAPSHOTS_DIR)).unwrap();
        for (name, bytes) in Self::COPIES {
            fs::create_dir(home.path().join(name)).unwrap();
            let file = fs::File::create(home.path().join(name).join("file"));
            file.unwrap().set_len(bytes).unwrap();
        }
        small_volume::leave(home.path(), MIB);
        space.other_holders.set(Some(HolderCount {
            members: HOLDERS_MIN,
            is_next: false,
        }));
        let room = SnapshotRoom::new(stores, space);
        Self { room, state, home }
    }

    async fn reserve(&self, header: SnapshotHeader) -> Result<Reservation, SnapshotError> {
        self.room.reserve(&self.state, &header).await
    }

    fn given_up(&self) -> Vec<&'static str> {
        let names = Self::COPIES.into_iter().map(|(name, _)| name);
        let deleted = names.filter(|name| !self.home.path().join(name).exists());
        let state = self.state.is_discarded().then_some("state");
        deleted.chain(state).collect()
    }
}

fn snapshot(size_bytes: u64) -> SnapshotHeader {
    let file = SnapshotFile {
        size_bytes,
        ..Default::default()
    };
    SnapshotHeader {
        last_log_id: Some(LogId {
            term: 1,
            index: APPLIED_INDEX + 1,
        }),
        files: vec![file],
        feature_level: FLOOR,
        ..Default::default()
    }
}

#[cfg(feature = "rocksdb")]
#[tokio::test]
async fn node_gives_up_the_least_that_makes_the_snapshot_fit() {
    let cases: [(u64, &[&str]); 6] = [
        (1, &[]),
        (2, &["diverged"]),
        (5, &["diverged", "state"]),
        (10, &["diverged", "epoch-1"]),
        (13, &["diverged", "epoch-1", "state"]),
        (21, &["diverged", "epoch-1", "epoch-2", "state"]),
    ];
    // Each deletion of an epoch waits, so the cases run at the same time.
    let checks = cases.map(|(mib, given_up)| async move {
        let volume = Volume::new(FLOOR);
        volume.reserve(snapshot(mib * MIB - 1000)).await.unwrap();
        assert_eq!(volume.given_up(), given_up, "{mib} MiB");
    });
    futures::future::join_all(checks).await;
}

#[tokio::test]
async fn epoch_stays_if_space_is_freed_late() {
    let volume = Volume::new(FLOOR);
    let free_late = async {
        volume.room.space.other_holders.requested().await;
        tokio::time::sleep(RETRY_PAUSE * 2).await;
        small_volume::leave(volume.home.path(), 10 * MIB);
    };
    let (reserved, ()) = tokio::join!(volume.reserve(snapshot(9 * MIB)), free_late);
    reserved.unwrap();
    assert!(volume.given_up().is_empty());
}

#[tokio::test]
async fn epoch_stays_while_it_may_be_the_only_other_copy() {
    let cases: [(usize, bool); 2] = [(1, false), (0, true)];
    let checks = cases.map(|(members, is_next)| async move {
        let volume = Volume::new(FLOOR);
        let holders = &volume.room.space.other_holders;
        holders.set(Some(HolderCount { members, is_next }));
        let refused = volume.reserve(snapshot(9 * MIB)).await;
        assert!(
            matches!(refused, Err(SnapshotError::LastCopy(_))),
            "{members} holders: {refused:?}"
        );
        assert!(volume.given_up().is_empty());
    });
    futures::future::join_all(checks).await;
}

#[tokio::test]
async fn next_member_gives_up_its_epoch_to_copy_a_sole_holder() {
    let volume = Volume::new(FLOOR);
    volume.room.space.other_holders.set(Some(HolderCount {
        members: 1,
        is_next: true,
    }));
    volume.reserve(snapshot(9 * MIB)).await.unwrap();
    assert_eq!(volume.given_up(), ["diverged", "epoch-1"]);
}

#[tokio::test]
async fn nothing_is_given_up_for_a_snapshot_that_cannot_fit() {
    let volume = Volume::new(FLOOR);
    let mut overflowing = snapshot(u64::MAX);
    overflowing.files.extend(snapshot(2).files);
    for header in [snapshot(23 * MIB), snapshot(u64::MAX / 2), overflowing] {
        let refused = volume.reserve(header).await;
        assert!(
            matches!(refused, Err(SnapshotError::NoRoom { .. })),
            "{refused:?}"
        );
    }
    assert!(volume.given_up().is_empty());
}

#[tokio::test]
async fn state_stays_if_the_snapshot_cannot_replace_it_or_a_rollback_would_misread_it() {
    let needs_state = || snapshot(21 * MIB);
    let (mut older, mut repair) = (needs_state(), needs_state());
    older.last_log_id = Some(LogId {
        term: 1,
        index: APPLIED_INDEX - 1,
    });
    repair.repair = true;
    for header in [older, repair] {
        let volume = Volume::new(FLOOR);
        assert!(volume.reserve(header).await.is_err());
        assert!(volume.given_up().is_empty());
    }
}

#[tokio::test]
async fn replica_that_missed_the_new_level_discards_and_records_it() {
    let stores = Stores::memory();
    let state = state_at(&stores, 11);
    let space = Arc::new(DiskSpace::open(None, MIB).unwrap());
    let room = SnapshotRoom::new(stores.clone(), space);
    room.reserve(&state, &snapshot(2 * MIB)).await.unwrap();
    drop(state);
    let reopened = State::unloaded(&stores, 0, MIB).unwrap();
    assert!(reopened.is_discarded());
    assert_eq!(reopened.applied().index, APPLIED_INDEX);
    assert_eq!(reopened.applied_record().feature_level, FLOOR);
}

#[tokio::test]
async fn snapshot_waits_for_the_space_of_another() {
    let volume = Volume::new(FLOOR);
    let first = volume.reserve(snapshot(MIB * 3 / 4)).await.unwrap();
    let second = tokio::time::timeout(RETRY_PAUSE * 3, volume.reserve(snapshot(MIB / 2)));
    assert!(second.await.is_err(), "both were admitted");
    drop(first);
    volume.reserve(snapshot(MIB / 2)).await.unwrap();
    assert!(volume.given_up().is_empty());
}

#[tokio::test]
async fn memory_engine_holds_two_copies_only_within_its_quota() {
    let stores = Stores::memory();
    let state = state_at(&stores, FLOOR);
    let space = Arc::new(DiskSpace::open(None, 6 * MIB).unwrap());
    space.set_used(4 * MIB);
    let room = SnapshotRoom::new(stores, space);
    for (bytes, discards) in [(2 * MIB, false), (7 * MIB, true)] {
        room.reserve(&state, &snapshot(bytes)).await.unwrap();
        assert_eq!(state.is_discarded(), discards);
    }
    assert!(state.disk_bytes().unwrap() < 1000);
}
