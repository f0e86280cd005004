//! Power loss on real RocksDB.
//!
//! ```text
//! workload under strace ─► system calls ─► disk model, cut at a failpoint or a sync ─► files ─► restart ─► oracle
//! ```
//! One recording serves any number of crashes. Each test crashes at its workload's failpoints and
//! before a few random syncs. `HOLDFAST_CRASHES` sets the number of those, or is `all` for every sync
//! with every kind of loss. A failure keeps the crashed files and names their directory.

mod cluster;
mod disk;
mod founding;
mod oracle;
mod recording;
mod trace;
mod workloads;

use std::{
    cell::RefCell,
    collections::BTreeSet,
    env,
    error::Error,
    path::Path,
    process::Command,
    sync::atomic::{AtomicUsize, Ordering},
};

use parking_lot::Mutex;
use rand::{
    SeedableRng as _,
    rngs::StdRng,
    seq::{IndexedRandom as _, SliceRandom as _},
};

use self::{
    disk::{Disk, Loss, read_tree},
    recording::{Crash, Recording},
    workloads::Workload,
};

type Checked<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

const RANDOM_CRASHES: usize = 4;
/// A restart mostly waits for elections and syncs.
const RESTARTS_AT_ONCE: usize = 4;
const TORN_TAIL: &str = "log.tail_truncated";
const ROLLBACK: &str = "staging.rolling_back";

#[test]
#[ignore = "needs strace"]
fn single_node_keeps_acknowledged_writes() {
    let recording = Recording::new(Workload::Single, Crash::default());
    check(&recording, &[]);

    // The restart crashes too: after a torn append, and after a kill that left it unsynced.
    let is_append = |path: &Path| path.extension().is_some_and(|extension| extension == "log");
    let written = recording.marks("written");
    let middle = written[written.len() / 2];
    let mut syncs = recording.syncs();
    let append = syncs.find(|(position, path)| *position > middle && is_append(path));
    for (loss, points) in [(Loss::Torn, &[TORN_TAIL][..]), (Loss::Nothing, &[][..])] {
        let crash = recording.crash(append.unwrap().0, loss);
        check(&Recording::new(Workload::Resume, crash), points);
    }
}

#[test]
#[ignore = "needs strace"]
fn many_shards_keep_acknowledged_writes() {
    check(&Recording::new(Workload::Sharded, Crash::default()), &[]);
}

#[test]
#[ignore = "needs strace"]
fn cluster_keeps_acknowledged_writes_and_votes() {
    check(&Recording::new(Workload::Replicated, Crash::default()), &[]);
}

#[test]
#[ignore = "needs strace"]
fn deleted_replica_keeps_its_vote_and_returns() {
    check(&Recording::new(Workload::Moved, Crash::default()), &[]);
}

#[test]
#[ignore = "needs strace"]
fn interrupted_shard_recovery_can_be_repeated() {
    check(&Recording::new(Workload::Founded, Crash::default()), &[]);
}

#[test]
#[ignore = "needs strace"]
fn migration_keeps_the_data_of_the_first_release() {
    let home = tempfile::tempdir().unwrap();
    let archive = source_dir().join("../tests/fixtures/969df4d.tar.gz");
    let mut tar = Command::new("tar");
    let unpacked = tar.arg("-xzf").arg(archive).current_dir(&home).status();
    assert!(unpacked.unwrap().success());
    let start = Crash {
        disk: Disk::with(read_tree(home.path()).unwrap()),
        ..Crash::default()
    };
    check(&Recording::new(Workload::Migrate, start), &[]);
}

#[test]
#[ignore = "needs strace"]
fn restore_completes_or_can_be_repeated() {
    let backup = Recording::new(Workload::Backup, Crash::default());
    check(&backup, &[]);
    let mut start = backup.crash(backup.events.len(), Loss::Nothing);
    start.disk = Disk::with(start.disk.tree());
    let repeated = check_command(Workload::Restore, start);

    // The rollback changes several directories, which reach the disk in any order.
    let position = repeated.marks("restore.unpacked")[0];
    restart_each_layout(&repeated, position).unwrap();
    let broken = repeated.without_syncs(repeated.marks(ROLLBACK)[0], "restored/n1");
    let error = restart_each_layout(&broken, position)
        .unwrap_err()
        .to_string();
    assert!(error.contains("restore into an empty directory"), "{error}");
}

#[test]
#[ignore = "needs strace"]
fn recovery_completes_or_can_be_repeated() {
    let backup = Recording::new(Workload::Backup, Crash::default());
    // The last writes are only in the log.
    let position = *backup.marks("written").last().unwrap();
    check_command(Workload::Recover, backup.crash(position, Loss::Everything));
}

#[test]
#[ignore = "needs strace"]
fn omitted_syncs_are_detected() {
    let recording = Recording::new(Workload::Backup, Crash::default());
    let [.., previous, last] = recording.marks("written")[..] else {
        panic!("too few writes");
    };
    let end = recording.events.len();
    for (suffix, from, position, symptom) in [
        ("", previous, last, "an acknowledged write is lost"),
        (".sst", 0, end, "Corruption"),
        ("GENERATION.new", 0, last, "does not hold a number"),
        ("n1/log", 0, last, "a state but an empty log"),
    ] {
        let run = |recording: &Recording| {
            let crash = recording.crash(position, Loss::Everything);
            restart(recording.workload, &crash)
        };
        run(&recording).unwrap();
        let broken = recording.without_syncs(from, suffix);
        let error = run(&broken).expect_err(suffix).to_string();
        assert!(error.contains(symptom), "{suffix}: {error}");
    }
}

/// Also the entry point of the recorded process.
#[test]
fn every_failpoint_is_tested() {
    if recording::run_if_child() {
        return;
    }
    let mut declared = BTreeSet::from(["written", "voted", "finished"]);
    let trees = ["src", "store/src"].map(|src| read_tree(&source_dir().join(src)).unwrap());
    for source in trees.iter().flat_map(|tree| tree.values().flatten()) {
        let uses = str::from_utf8(source).unwrap_or_default();
        let uses = uses.split("failpoint!(\"").skip(1);
        declared.extend(uses.filter_map(|rest| rest.split('"').next()));
    }
    let listed = Workload::ALL.into_iter().flat_map(Workload::crash_points);
    let tested: BTreeSet<&str> = listed.copied().chain([TORN_TAIL, ROLLBACK]).collect();
    assert_eq!(declared, tested);
}

/// Checks an offline command, and its repetition after a crash just before its commit point.
/// Returns the repetition.
fn check_command(workload: Workload, start: Crash) -> Recording {
    let recording = Recording::new(workload, start);
    check(&recording, &[]);
    let moves = recording.marks("staging.moved");
    let interrupted = recording.crash(moves[moves.len() - 2], Loss::Everything);
    let repeated = Recording::new(workload, interrupted);
    check(&repeated, &[ROLLBACK]);
    repeated
}

/// Restarts once for each arrangement of the staged parts that random crashes at `position` leave.
fn restart_each_layout(recording: &Recording, position: usize) -> Checked {
    const PARTS: [&str; 3] = ["log", "state", "replaced"];
    let (running, mut seen) = (recording.crash(position, Loss::Nothing), BTreeSet::new());
    for _ in 0..200 {
        let mut crash = running.clone();
        crash.disk.crash(Loss::Scattered);
        let mut layout = crash.disk.tree();
        layout.retain(|path, _| PARTS.iter().any(|part| path.ends_with(part)));
        if seen.insert(layout) {
            restart(recording.workload, &crash)?;
        }
    }
    Ok(())
}

/// Crashes a recorded run at its workload's crash points, at `more_points` and at random syncs.
fn check(recording: &Recording, more_points: &[&str]) {
    let crashes = choose_crashes(recording, more_points);
    let (next, failures) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    let work = || {
        while let Some(&(position, loss)) = crashes.get(next.fetch_add(1, Ordering::Relaxed)) {
            let crash = recording.crash(position, loss);
            let Err(error) = restart(recording.workload, &crash) else {
                continue;
            };
            let kept = tempfile::tempdir().unwrap().keep().join("crashed");
            crash.disk.write_to(&kept).unwrap();
            let (events, acknowledged) = (&recording.events, crash.acknowledged);
            failures.lock().push(format!(
                "{error}\n  lost: {loss:?}; after event {position}: {:.200}\n  {acknowledged:?}\n  files: {}",
                format!("{:?}", events[..position].last()),
                kept.display()
            ));
            return;
        }
    };
    std::thread::scope(|scope| (0..RESTARTS_AT_ONCE).for_each(|_| drop(scope.spawn(work))));
    let (workload, failures) = (recording.workload, failures.into_inner());
    assert!(failures.is_empty(), "{workload:?}: {}", failures.join("\n"));
    let syncs = recording.syncs().count();
    println!("{workload:?}: {} crashes, {syncs} syncs", crashes.len());
}

/// Returns the next generator of this thread's sequence, which `HOLDFAST_SEED` selects.
fn rng() -> StdRng {
    thread_local! {
        static SEQUENCE: RefCell<StdRng> = {
            let seed = env::var("HOLDFAST_SEED").map_or(Ok(1), |seed| seed.parse());
            RefCell::new(StdRng::seed_from_u64(seed.expect("HOLDFAST_SEED is a number")))
        };
    }
    SEQUENCE.with_borrow_mut(StdRng::from_rng)
}

fn choose_crashes(recording: &Recording, more_points: &[&str]) -> Vec<(usize, Loss)> {
    let mut rng = rng();
    let syncs: Vec<usize> = recording.syncs().map(|(position, _)| position).collect();
    let every_loss = |position: &usize| Loss::ALL.map(|loss| (*position, loss));
    let mut crashes: Vec<_> = syncs.iter().flat_map(every_loss).collect();
    crashes.shuffle(&mut rng);
    crashes.truncate(match env::var("HOLDFAST_CRASHES").as_deref() {
        Ok("all") => usize::MAX,
        Ok(count) => count
            .parse()
            .expect("HOLDFAST_CRASHES is a number or `all`"),
        Err(_) => RANDOM_CRASHES,
    });
    for point in recording.workload.crash_points().iter().chain(more_points) {
        let mut positions = recording.marks(point);
        // A move passes one point with different marks.
        if recording.workload != Workload::Moved {
            positions = vec![*positions.choose(&mut rng).unwrap()];
        }
        for position in positions {
            crashes.push((position, Loss::Everything));
            // The step that follows the point is then partly written.
            let next_sync = syncs.iter().find(|sync| **sync >= position);
            crashes.push((*next_sync.unwrap_or(&position), Loss::Scattered));
        }
    }
    crashes
}

fn restart(workload: Workload, crash: &Crash) -> Checked {
    let home = tempfile::tempdir()?;
    let root = home.path().join("disk");
    crash.disk.write_to(&root)?;
    oracle::verify(workload, &root, crash.acknowledged)
}

/// Prefers the run-time variable, so that a binary built in another checkout reads this one.
fn source_dir() -> std::path::PathBuf {
    let dir = env::var_os("CARGO_MANIFEST_DIR");
    dir.unwrap_or_else(|| env!("CARGO_MANIFEST_DIR").into())
        .into()
}
