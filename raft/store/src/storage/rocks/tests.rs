//! Tests failures specific to disks: torn files, crashes between steps, and a database that is
//! replaced while it is being read.

use std::{fs, path::Path};

use bytes::Bytes;
use tempfile::TempDir;

use super::RocksDisk;
use crate::storage::{
    Budget, Family, LogBatch, LogMark, LogStore, LostWrites, MemoryBudget, ReclaimStep, StateBatch,
    StateStore,
};

fn disk(at: &Path) -> RocksDisk {
    RocksDisk::new(at, MemoryBudget::default(), u64::MAX).unwrap()
}

/// The files as a kill -9 at this moment leaves them: what a process has in its memory is not among
/// them.
fn crash(data_dir: &Path) -> TempDir {
    let image = tempfile::tempdir().unwrap();
    copy(data_dir, image.path());
    image
}

fn copy(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            fs::create_dir(&target).unwrap();
            copy(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), &target).unwrap();
        }
    }
}

fn entry(index: u64, size_bytes: usize) -> Bytes {
    let word = index.to_be_bytes();
    word.iter().copied().cycle().take(size_bytes).collect()
}

fn put_log(log: &dyn LogStore, first: u64, last: u64, size_bytes: usize) {
    for index in first..=last {
        let mut batch = LogBatch::default();
        batch.put(0, index, entry(index, size_bytes));
        log.write(batch, index == last).unwrap();
    }
}

fn put_everywhere(state: &dyn StateStore, value: &'static str) {
    let mut batch = StateBatch::default();
    Family::ALL
        .iter()
        .for_each(|family| batch.put(*family, "key", value));
    state.write(batch).unwrap();
}

fn everywhere(state: &dyn StateStore) -> Vec<Option<Bytes>> {
    Family::ALL
        .iter()
        .map(|family| state.get(*family, b"key").unwrap())
        .collect()
}

#[test]
fn a_kill_keeps_the_synced_log_and_the_flushed_state() {
    let home = tempfile::tempdir().unwrap();
    let disk_before = disk(home.path());
    let (log, state) = (
        disk_before.open_log().unwrap(),
        disk_before.open_state(0).unwrap(),
    );
    put_log(&*log, 1, 3, 10);
    let mut batch = LogBatch::default();
    batch.set_mark(0, LogMark::Vote, Bytes::from_static(b"vote"));
    batch.purge_to(0, 1);
    log.write(batch, true).unwrap();
    put_everywhere(&*state, "flushed");
    state.flush().unwrap();
    put_everywhere(&*state, "written");

    let image = crash(home.path());
    let disk_after = disk(image.path());
    let log = disk_after.open_log().unwrap();
    assert_eq!(log.bounds(0).unwrap(), Some((2, 3)));
    assert_eq!(
        log.mark(0, LogMark::Vote).unwrap(),
        Some(Bytes::from_static(b"vote"))
    );
    let state = disk_after.open_state(0).unwrap();
    assert_eq!(
        everywhere(&*state),
        vec![Some(Bytes::from_static(b"flushed")); Family::ALL.len()]
    );
}

fn wal(data_dir: &Path) -> std::path::PathBuf {
    let files = fs::read_dir(data_dir.join("log"))
        .unwrap()
        .map(|file| file.unwrap().path());
    let logs = files.filter(|path| path.extension().is_some_and(|extension| extension == "log"));
    logs.max_by_key(|path| path.metadata().unwrap().len())
        .unwrap()
}

#[test]
fn a_torn_tail_of_the_log_is_cut_off() {
    let home = tempfile::tempdir().unwrap();
    let disk_before = disk(home.path());
    let log = disk_before.open_log().unwrap();
    put_log(&*log, 1, 100, 1000);

    let image = crash(home.path());
    let wal = wal(image.path());
    let torn = fs::File::options().write(true).open(&wal).unwrap();
    torn.set_len(wal.metadata().unwrap().len() - 500).unwrap();
    drop(torn);

    let log = disk(image.path()).open_log().unwrap();
    assert_eq!(log.last(0).unwrap(), Some((99, entry(99, 1000))));
    assert_eq!(log.lost(0), Some(LostWrites { acknowledged: 100 }));
    put_log(&*log, 100, 101, 10);
    assert_eq!(log.bounds(0).unwrap(), Some((1, 101)));
}

/// A crash leaves no such thing, wherever it is: in the length of the last record too.
#[test]
fn a_flipped_bit_in_the_last_records_of_the_log_is_damage() {
    let home = tempfile::tempdir().unwrap();
    let disk_before = disk(home.path());
    let log = disk_before.open_log().unwrap();
    put_log(&*log, 1, 40, 300);

    let image = crash(home.path());
    let wal = wal(image.path());
    let good = fs::read(&wal).unwrap();
    for at in good.len() - 800..good.len() {
        let mut damaged = good.clone();
        damaged[at] ^= 1 << (at % 8);
        fs::write(&wal, &damaged).unwrap();
        let error = disk(image.path()).open_log().map(|_| ()).unwrap_err();
        assert_eq!(
            error.kind(),
            std::io::ErrorKind::InvalidData,
            "byte {at}: {error}"
        );
        assert!(error.to_string().contains("is damaged at byte"), "{error}");
    }
    fs::write(&wal, good).unwrap();
    let log = disk(image.path()).open_log().unwrap();
    assert_eq!(log.last(0).unwrap(), Some((40, entry(40, 300))));
    assert_eq!(log.lost(0), None);
}

#[test]
fn truncated_log_reports_loss_and_restores_vote() {
    let home = tempfile::tempdir().unwrap();
    let disk_before = disk(home.path());
    let log = disk_before.open_log().unwrap();
    put_log(&*log, 1, 50, 300);
    let mut batch = LogBatch::default();
    batch.put(1, 1, entry(1, 10));
    log.write(batch, true).unwrap();
    put_log(&*log, 51, 60, 300);
    let mut batch = LogBatch::default();
    batch.set_mark(0, LogMark::Vote, Bytes::from_static(b"the last vote"));
    log.write(batch, true).unwrap();

    let image = crash(home.path());
    let wal = wal(image.path());
    let cut = fs::File::options().write(true).open(&wal).unwrap();
    cut.set_len(wal.metadata().unwrap().len() - 1).unwrap();
    drop(cut);
    for _ in 0..2 {
        let log = disk(image.path()).open_log().unwrap();
        assert_eq!(log.lost(0), Some(LostWrites { acknowledged: 60 }));
        assert_eq!(log.lost(1), None, "the other shard lost nothing");
        let vote = log.mark(0, LogMark::Vote).unwrap();
        assert_eq!(vote, Some(Bytes::from_static(b"the last vote")));
        // What is written from here on does not hide it.
        put_log(&*log, 61, 70, 10);
    }
    let log = disk(image.path()).open_log().unwrap();
    log.clear_lost(0).unwrap();
    drop(log);
    assert_eq!(disk(image.path()).open_log().unwrap().lost(0), None);
}

#[test]
fn unsynced_tail_is_not_reported_lost() {
    let home = tempfile::tempdir().unwrap();
    let disk_before = disk(home.path());
    let log = disk_before.open_log().unwrap();
    put_log(&*log, 1, 50, 300);
    let synced = wal(home.path()).metadata().unwrap().len();
    let mut batch = LogBatch::default();
    batch.set_mark(0, LogMark::Committed, Bytes::from_static(b"50"));
    log.write(batch, false).unwrap();

    let image = crash(home.path());
    let cut = fs::File::options()
        .write(true)
        .open(wal(image.path()))
        .unwrap();
    cut.set_len(synced + 3).unwrap();
    drop(cut);
    let log = disk(image.path()).open_log().unwrap();
    assert_eq!(log.lost(0), None);
    assert_eq!(log.last(0).unwrap(), Some((50, entry(50, 300))));
}

#[test]
fn torn_pages_are_cut_off_only_beyond_the_last_sync() {
    const PAGE: usize = 4096;
    // After a restart the torn write is the first record of its file.
    for restarted in [false, true] {
        let home = tempfile::tempdir().unwrap();
        let mut log = disk(home.path()).open_log().unwrap();
        put_log(&*log, 1, 20, 1000);
        if restarted {
            drop(log);
            log = disk(home.path()).open_log().unwrap();
        }
        let synced = fs::read(wal(home.path())).unwrap().len();
        let mut batch = LogBatch::default();
        batch.put(0, 21, entry(21, 50_000));
        log.write(batch, false).unwrap();
        let good = fs::read(wal(home.path())).unwrap();

        for start in (0..good.len()).step_by(PAGE).chain([synced]) {
            for filler in [0, 0xA5] {
                let image = crash(home.path());
                let mut torn = good.clone();
                torn[start..good.len().min((start / PAGE + 1) * PAGE)].fill(filler);
                fs::write(wal(image.path()), &torn).unwrap();
                let opened = disk(image.path()).open_log();
                if start < synced {
                    assert!(opened.is_err(), "byte {start} was synced");
                    assert!(fs::read(wal(image.path())).unwrap() == torn);
                } else {
                    let log = opened.unwrap();
                    assert_eq!(log.bounds(0).unwrap(), Some((1, 20)), "byte {start}");
                    assert_eq!(log.lost(0), None);
                }
            }
        }
    }
}

/// Writes a log with one mark and 50 entries, and removes its `SYNCED`.
fn log_without_synced(mark: LogMark) -> TempDir {
    let home = tempfile::tempdir().unwrap();
    let log = disk(home.path()).open_log().unwrap();
    let mut batch = LogBatch::default();
    batch.set_mark(0, mark, Bytes::from_static(b"mark"));
    log.write(batch, true).unwrap();
    put_log(&*log, 1, 50, 300);
    drop(log);
    fs::remove_file(home.path().join("log/SYNCED")).unwrap();
    home
}

#[test]
fn log_that_lost_synced_is_refused_at_every_start() {
    let home = log_without_synced(LogMark::Cluster);
    for _ in 0..2 {
        let error = disk(home.path()).open_log().map(drop).unwrap_err();
        assert!(error.to_string().contains("SYNCED is missing"), "{error}");
    }
}

#[test]
fn interrupted_migration_completes_and_guards_the_old_entries() {
    let home = log_without_synced(LogMark::Vote);
    fs::write(home.path().join("log/SYNCED.new"), "half a file").unwrap();
    let log = disk(home.path()).open_log().unwrap();
    assert_eq!((log.bounds(0).unwrap(), log.lost(0)), (Some((1, 50)), None));

    let emptied = tempfile::tempdir().unwrap();
    fs::create_dir(emptied.path().join("log")).unwrap();
    let [from, to] = [&home, &emptied].map(|dir| dir.path().join("log/SYNCED"));
    fs::copy(from, to).unwrap();
    let log = disk(emptied.path()).open_log().unwrap();
    assert_eq!(log.lost(0), Some(LostWrites { acknowledged: 50 }));
    assert_eq!(log.mark(0, LogMark::Vote).unwrap().unwrap(), "mark");
}

#[test]
fn missing_log_files_are_reported_lost() {
    let home = tempfile::tempdir().unwrap();
    let log = disk(home.path()).open_log().unwrap();
    put_log(&*log, 1, 50, 300);
    drop(log);
    for file in fs::read_dir(home.path().join("log")).unwrap() {
        let path = file.unwrap().path();
        if !path.ends_with("SYNCED") {
            fs::remove_file(path).unwrap();
        }
    }
    let log = disk(home.path()).open_log().unwrap();
    assert_eq!(log.lost(0), Some(LostWrites { acknowledged: 50 }));
}

#[test]
fn damaged_state_fails_on_open_or_read() {
    let home = tempfile::tempdir().unwrap();
    let state = disk(home.path()).open_state(0).unwrap();
    put_everywhere(&*state, "value");
    state.flush().unwrap();
    drop(state);
    let directory = home.path().join("state/0/1");
    let files = fs::read_dir(&directory)
        .unwrap()
        .map(|file| file.unwrap().path());
    let tables: Vec<_> = files
        .filter(|path| path.extension().is_some_and(|extension| extension == "sst"))
        .collect();
    assert_eq!(tables.len(), Family::ALL.len());
    for table in tables {
        let good = fs::read(&table).unwrap();
        let mut damaged = good.clone();
        // In the one block of records.
        damaged[10] ^= 1;
        fs::write(&table, damaged).unwrap();
        let read = disk(home.path()).open_state(0).and_then(|state| {
            let keys = Family::ALL.map(|family| state.get(family, b"key"));
            keys.into_iter().collect::<std::io::Result<Vec<_>>>()
        });
        let error = read.unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::InvalidData, "{error}");
        fs::write(&table, good).unwrap();
    }
    let manifest = fs::read_dir(&directory)
        .unwrap()
        .map(|file| file.unwrap().path())
        .find(|path| path.to_string_lossy().contains("MANIFEST"))
        .unwrap();
    let mut damaged = fs::read(&manifest).unwrap();
    let middle = damaged.len() / 2;
    damaged[middle] ^= 1;
    fs::write(&manifest, damaged).unwrap();
    let error = disk(home.path()).open_state(0).map(|_| ()).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidData, "{error}");
}

#[test]
fn a_log_damaged_before_its_tail_does_not_open() {
    let home = tempfile::tempdir().unwrap();
    let disk_before = disk(home.path());
    let log = disk_before.open_log().unwrap();
    put_log(&*log, 1, 100, 1000);

    let image = crash(home.path());
    let wal = wal(image.path());
    let mut bytes = fs::read(&wal).unwrap();
    bytes[20_000] ^= 1;
    fs::write(&wal, bytes).unwrap();
    assert!(disk(image.path()).open_log().is_err());
}

#[test]
fn purged_entries_leave_the_disk() {
    let home = tempfile::tempdir().unwrap();
    // So small a budget that buffers become files all the time.
    let disk = RocksDisk::new(
        home.path(),
        Budget {
            block_cache_bytes: 1 << 20,
            write_buffer_bytes: 1 << 20,
        }
        .into(),
        u64::MAX,
    )
    .unwrap();
    let log = disk.open_log().unwrap();
    for round in 0..20 {
        put_log(&*log, round * 100 + 1, round * 100 + 100, 20_000);
        let mut batch = LogBatch::default();
        batch.purge_to(0, round * 100 + 50);
        log.write(batch, round % 2 == 0).unwrap();
        assert_eq!(
            log.bounds(0).unwrap(),
            Some((round * 100 + 51, round * 100 + 100))
        );
    }
    log.compact().unwrap();
    let left = log.disk_bytes().unwrap();
    assert!(left < 4_000_000, "{left} bytes for 50 entries of 20 kB");
    let read = log.read(0, 0..u64::MAX, usize::MAX).unwrap();
    assert_eq!(
        read,
        (1951..=2000)
            .map(|index| (index, entry(index, 20_000)))
            .collect::<Vec<_>>()
    );
}

#[test]
fn quiet_shard_does_not_hold_the_purged_entries_of_a_busy_one() {
    let home = tempfile::tempdir().unwrap();
    let disk = RocksDisk::new(home.path(), MemoryBudget::default(), 16 << 20).unwrap();
    let log = disk.open_log().unwrap();
    for index in 1..=100 {
        let mut batch = LogBatch::default();
        batch.put(0, index, entry(index, 100_000));
        batch.put(1, index, entry(index, 200));
        log.write(batch, false).unwrap();
    }
    let mut batch = LogBatch::default();
    batch.purge_to(0, 100);
    log.write(batch, true).unwrap();
    log.compact().unwrap();
    let left = log.disk_bytes().unwrap();
    assert!(left < 2_000_000, "{left} bytes");
    let expected: Vec<_> = (1..=100).map(|index| (index, entry(index, 200))).collect();
    assert_eq!(log.read(1, 0..u64::MAX, usize::MAX).unwrap(), expected);
}

#[test]
fn scattered_blob_garbage_is_collected_and_checkpoints_keep_the_rest() {
    let noise = |key: u64| -> Bytes {
        let hash = |word: u64| xxhash_rust::xxh3::xxh3_64(&(key << 32 | word).to_le_bytes());
        (0..2500)
            .flat_map(|word| hash(word).to_le_bytes())
            .collect()
    };
    let home = tempfile::tempdir().unwrap();
    let disk = RocksDisk::new(home.path(), MemoryBudget::default(), 16 << 20).unwrap();
    let state = disk.open_state(0).unwrap();
    for key in 0..400u64 {
        let mut batch = StateBatch::default();
        batch.put(Family::Value, key.to_be_bytes(), noise(key));
        state.write(batch).unwrap();
    }
    state.flush().unwrap();
    let mut batch = StateBatch::default();
    for key in (0..400u64).step_by(2) {
        batch.delete(Family::Value, key.to_be_bytes());
    }
    state.write(batch).unwrap();

    state.reclaim(ReclaimStep::Merge).unwrap();
    let merged = state.footprint().unwrap();
    // All deleted values are found. A few have a file to themselves, which goes at once.
    assert!(merged.blob_bytes < 4_100_000, "{merged:?}");
    assert!(merged.blob_garbage_bytes > 3_000_000, "{merged:?}");
    assert_eq!(merged.deleted_row_bytes, 0);
    for _ in 0..8 {
        state.reclaim(ReclaimStep::CollectBlobs).unwrap();
    }
    let collected = state.footprint().unwrap();
    assert!(collected.blob_garbage_bytes < 400_000, "{collected:?}");

    let copy = home.path().join("copy");
    state.checkpoint(&copy).unwrap();
    let installed = disk.install_state(1, &copy).unwrap();
    for key in 0..400u64 {
        let value = installed.get(Family::Value, &key.to_be_bytes()).unwrap();
        assert!(value == (key % 2 == 1).then(|| noise(key)), "key {key}");
    }
}

#[test]
fn a_replaced_state_lives_until_its_last_reader_goes() {
    let home = tempfile::tempdir().unwrap();
    let (disk, generation) = (disk(home.path()), |number: u64| {
        home.path().join("state/0").join(number.to_string())
    });
    let first = disk.open_state(0).unwrap();
    put_everywhere(&*first, "first");
    for number in 2..=3 {
        let incoming = home.path().join("incoming");
        first.checkpoint(&incoming).unwrap();
        let state = disk.install_state(0, &incoming).unwrap();
        assert!(generation(1).is_dir() && generation(number).is_dir());
        assert_eq!(everywhere(&*state), everywhere(&*first));
    }
    drop(first);
    assert!(!generation(1).exists() && !generation(2).exists());
    assert!(generation(3).is_dir());
}

#[test]
fn a_crash_during_an_install_leaves_one_of_the_two_states() {
    let home = tempfile::tempdir().unwrap();
    let disk_before = disk(home.path());
    let state = disk_before.open_state(0).unwrap();
    put_everywhere(&*state, "new");
    let received = home.path().join("received");
    state.checkpoint(&received).unwrap();
    put_everywhere(&*state, "old");
    state.flush().unwrap();

    let (old, new) = (Bytes::from_static(b"old"), Bytes::from_static(b"new"));
    for (pointer, expected) in [("1\n", old), ("2\n", new)] {
        let image = crash(home.path());
        fs::rename(
            image.path().join("received"),
            image.path().join("state/0/2"),
        )
        .unwrap();
        fs::write(image.path().join("state/0/GENERATION"), pointer).unwrap();
        let state = disk(image.path()).open_state(0).unwrap();
        assert_eq!(everywhere(&*state), vec![Some(expected); Family::ALL.len()]);
        assert_eq!(
            fs::read_dir(image.path().join("state/0")).unwrap().count(),
            2,
            "one generation and the pointer"
        );
    }
}

#[test]
fn a_state_can_begin_with_an_installed_checkpoint() {
    let home = tempfile::tempdir().unwrap();
    let disk_before = disk(home.path());
    let source = disk_before.open_state(1).unwrap();
    put_everywhere(&*source, "new");
    let received = home.path().join("received");
    source.checkpoint(&received).unwrap();
    drop(disk_before.install_state(0, &received).unwrap());
    assert_eq!(
        everywhere(&*disk_before.open_state(0).unwrap()),
        everywhere(&*source)
    );
}

#[test]
fn a_store_that_failed_to_write_refuses_everything() {
    let home = tempfile::tempdir().unwrap();
    let disk = disk(home.path());
    let (log, state) = (disk.open_log().unwrap(), disk.open_state(0).unwrap());
    let failure = || Err::<(), _>(std::io::Error::other("disk on fire"));
    log.poison.watch(failure()).unwrap_err();
    state.poison.watch(failure()).unwrap_err();

    let message = log
        .write(LogBatch::default(), true)
        .unwrap_err()
        .to_string();
    assert!(message.contains("disk on fire"), "{message}");
    assert!(log.read(0, 0..1, 1).is_err() && log.bounds(0).is_err() && log.last(0).is_err());
    assert!(
        log.mark(0, LogMark::Vote).is_err() && log.disk_bytes().is_err() && log.compact().is_err()
    );
    assert!(
        state.write(StateBatch::default()).is_err()
            && state.flush().is_err()
            && state.get(Family::Entry, b"").is_err()
    );
    assert!(
        state.get_many(Family::Entry, &[]).is_err()
            && state
                .scan(Family::Entry, b"", None)
                .next()
                .unwrap()
                .is_err()
    );
    assert!(
        state.checkpoint(&home.path().join("copy")).is_err()
            && state.disk_bytes().is_err()
            && state.compact().is_err()
    );
}

#[test]
fn reported_version_matches_linked_rocksdb() {
    let lock = include_str!("../../../../../Cargo.lock");
    let package = lock
        .split("[[package]]")
        .find(|package| package.contains("name = \"librocksdb-sys\""))
        .unwrap();
    let version = super::VERSION.strip_prefix("rocksdb ").unwrap();
    assert!(package.contains(&format!("+{version}\"")), "{package}");
}
