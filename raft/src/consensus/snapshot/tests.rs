//! Tests of snapshot transfer: cleanup, rejection and timeouts.

use futures::FutureExt;
use holdfast_proto::peer::Vote;

use super::*;
use crate::storage::Engine;

const PATIENCE: Duration = Duration::from_secs(20);

fn sender(home: &Path) -> (Sender, Arc<State>) {
    let stores =
        Stores::open(Engine::DEFAULT, home, crate::storage::Budget::default()).expect("stores");
    let state = State::open(&stores, 0, 1 << 20).expect("a state");
    let space = Arc::new(DiskSpace::open(Some(home), u64::MAX).expect("a disk"));
    let sender = Sender::new(stores, home.join("snapshots"), Arc::new(()), space);
    (sender.expect("a sender"), state)
}

#[test]
fn later_transfer_to_a_shard_ends_the_earlier_unless_that_takes_precedence() {
    let home = tempfile::tempdir().expect("a directory");
    let stores = Stores::memory();
    let space = Arc::new(DiskSpace::open(None, u64::MAX).expect("a disk"));
    let sender = Sender::new(stores, home.path().join("snapshots"), Arc::new(()), space).unwrap();
    let begin = |shard, term, repair| {
        let vote = Vote {
            term,
            ..Default::default()
        };
        let header = SnapshotHeader {
            vote: Some(vote),
            repair,
            ..Default::default()
        };
        sender.supersede(shard, &header)
    };
    let (repair, other_shard) = (begin(0, 5, true).unwrap(), begin(1, 5, true).unwrap());
    let catch_up = begin(0, 5, false).unwrap();
    assert!(repair.is_cancelled() && !other_shard.is_cancelled());
    assert!(begin(0, 5, true).is_err() && begin(0, 4, false).is_err());
    let from_next_leader = begin(0, 6, true).unwrap();
    assert!(catch_up.is_cancelled());
    from_next_leader.cancel();
    assert!(
        begin(0, 5, true).is_ok(),
        "an ended transfer blocks nothing"
    );
}

#[tokio::test]
async fn concurrent_snapshot_receives_are_limited() {
    let home = tempfile::tempdir().expect("a directory");
    let (sender, _state) = sender(home.path());
    let mut turns: Vec<_> = (0..AT_A_TIME)
        .map(|_| sender.begin_receiving().expect("a turn"))
        .collect();
    assert!(matches!(
        sender.begin_receiving(),
        Err(SnapshotError::TooMany)
    ));
    turns.pop();
    drop(sender.begin_receiving().expect("one has ended"));
}

#[test]
fn moves_leave_a_turn_for_other_snapshots() {
    let home = tempfile::tempdir().expect("a directory");
    let (sender, _state) = sender(home.path());
    let (map, maps) = watch::channel(None);
    sender.follow_map(maps);
    let turn = |to| sender.begin_sending(1, to).now_or_never();
    let [voter, destination] = [2, 3];
    let turns: Vec<_> = (0..AT_A_TIME).filter_map(|_| turn(destination)).collect();
    assert_eq!(turns.len(), AT_A_TIME);
    assert!(turn(voter).is_none(), "none is reserved without placement");

    let moving = ShardPlacement {
        voters: vec![voter, destination],
        placed_voters: vec![voter],
        ..ShardPlacement::default()
    };
    map.send_replace(Some(Arc::new(ShardMap {
        shards: vec![ShardPlacement::default(), moving],
        ..ShardMap::default()
    })));
    assert!(turn(destination).is_none());
    let reserved = turn(voter);
    assert!(reserved.is_some() && turn(voter).is_none());
}

#[test]
fn concurrent_snapshots_have_time_to_share_one_mbit_with_the_log() {
    let bytes_per_second = 125_000 / 2 / (AT_A_TIME as u64 + 1);
    let bytes = 1 << 30;
    assert!(transfer_timeout(bytes).as_secs() > bytes / bytes_per_second);
}

/// Waits until the snapshots of a node take no place.
async fn nothing_left(scratch: &Path) {
    let emptied = async {
        while std::fs::read_dir(scratch)
            .expect("it is there")
            .next()
            .is_some()
        {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(PATIENCE, emptied)
        .await
        .expect("the scratch directories go");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_transfer_removes_its_checkpoint() {
    let home = tempfile::tempdir().expect("a directory");
    let (sender, state) = sender(home.path());
    for _ in 0..20 {
        // Polled once: the checkpoint has begun, and goes on when its caller is gone.
        drop(sender.copy(state.clone()).now_or_never());
    }
    let ended = async {
        while Arc::strong_count(&state) > 1 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(PATIENCE, ended)
        .await
        .expect("the checkpoints end");
    nothing_left(&sender.scratch).await;
}

#[tokio::test]
async fn uninstalled_snapshot_is_deleted() {
    let home = tempfile::tempdir().expect("a directory");
    let (sender, _state) = sender(home.path());
    let scratch = sender.scratch("receive");
    std::fs::create_dir(scratch.path()).expect("created");
    std::fs::write(scratch.path().join("file"), "data").expect("written");
    let refused = crate::consensus::state_machine::SnapshotData::Received {
        dir: scratch,
        bytes: 4,
    };
    drop(refused);
    nothing_left(&sender.scratch).await;
}

#[tokio::test]
async fn an_installation_is_not_taken_for_a_stalled_transfer() {
    const STALL: Duration = Duration::from_millis(10);
    let still = Arc::new(TransferProgress::default());
    assert!(matches!(
        stalled(still, STALL, PATIENCE).await,
        SnapshotError::Stalled
    ));

    let home = tempfile::tempdir().expect("a directory");
    std::fs::write(home.path().join("file"), vec![7; CHUNK_BYTES + 1]).expect("written");
    let progress = Arc::new(TransferProgress::default());
    let files = list_files(home.path()).expect("listed");
    let sent: Vec<_> = chunks(home.path().to_owned(), files, progress.clone())
        .collect()
        .await;
    assert_eq!(
        (sent.len(), progress.chunks.load(Ordering::Relaxed)),
        (2, 2)
    );
    assert!(
        !home.path().join("file").exists(),
        "a sent file is released"
    );
    let installing = stalled(progress.clone(), STALL, Duration::from_secs(3600));
    assert!(
        tokio::time::timeout(STALL * 10, installing).await.is_err(),
        "it has an hour"
    );
    assert!(matches!(
        stalled(progress, STALL, STALL).await,
        SnapshotError::NotInstalled(_)
    ));
}
