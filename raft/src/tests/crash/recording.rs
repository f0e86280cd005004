//! Runs a workload in a child process under `strace`, and reconstructs the disk that a crash at any
//! moment of that run would have left.

use std::{
    env,
    fs::{self, File},
    io::BufReader,
    path::{Path, PathBuf},
    process::Command,
};

use super::{
    disk::{Disk, Loss, read_tree},
    oracle::Acknowledged,
    trace::{self, Event},
    workloads::Workload,
};
use crate::runtime::failpoint::JOURNAL;

/// The test that calls [`run_if_child`].
const CHILD_TEST: &str = "tests::crash::every_failpoint_is_tested";
const WORKLOAD: &str = "HOLDFAST_CRASH_WORKLOAD";
const DIRECTORY: &str = "HOLDFAST_CRASH_DIRECTORY";
const WRITES: &str = "HOLDFAST_CRASH_WRITES";

/// A disk after a crash, and what had been acknowledged before it.
#[derive(Clone, Default)]
pub(super) struct Crash {
    pub(super) disk: Disk,
    pub(super) acknowledged: Acknowledged,
}

pub(super) struct Recording {
    pub(super) workload: Workload,
    start: Crash,
    pub(super) events: Vec<Event>,
}

impl Recording {
    /// Runs `workload` on the disk of `start`.
    pub(super) fn new(workload: Workload, mut start: Crash) -> Self {
        start.acknowledged.is_finished = false;
        let home = tempfile::tempdir().unwrap();
        // `strace` prints resolved paths.
        let directory = fs::canonicalize(&home).unwrap();
        let [root, journal, trace] = files(&directory);
        start.disk.write_to(&root).unwrap();
        let output = Command::new("strace")
            .args(trace::STRACE_OPTIONS)
            .arg("-o")
            .args([&trace, &env::current_exe().unwrap()])
            .args(["--exact", CHILD_TEST, "--nocapture"])
            .env(WORKLOAD, format!("{workload:?}"))
            .env(DIRECTORY, &directory)
            .env(WRITES, start.acknowledged.writes.to_string())
            .output()
            .expect("this test needs strace: apt-get install strace");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{workload:?} failed: {errors}");
        let trace = BufReader::new(File::open(trace).unwrap());
        let recording = Self {
            workload,
            start,
            events: trace::parse(trace, &root, &journal),
        };

        // A system call that the model does not know would show as a difference.
        let end = recording.crash(recording.events.len(), Loss::Nothing);
        assert!(end.acknowledged.is_finished, "{workload:?} did not run");
        let (model, real) = (end.disk.tree(), read_tree(&root).unwrap());
        let mut paths = model.keys().chain(real.keys());
        let differing = paths.find(|path| model.get(*path) != real.get(*path));
        assert_eq!(differing, None, "the model differs from the real disk");
        recording
    }

    /// Crashes after the first `position` events.
    pub(super) fn crash(&self, position: usize, loss: Loss) -> Crash {
        let mut crash = self.start.clone();
        for event in &self.events[..position] {
            crash.disk.apply(event);
            if let Event::Mark(mark) = event {
                crash.acknowledged.observe(mark);
            }
        }
        crash.disk.crash(loss);
        crash
    }

    /// Returns the positions just after each mark whose first word is `name`.
    pub(super) fn marks(&self, name: &str) -> Vec<usize> {
        let is_named = |mark: &str| mark.split(' ').next() == Some(name);
        let positions = (1..=self.events.len())
            .filter(|at| matches!(&self.events[at - 1], Event::Mark(mark) if is_named(mark)));
        let positions: Vec<usize> = positions.collect();
        let workload = self.workload;
        assert!(!positions.is_empty(), "{workload:?} did not reach {name}");
        positions
    }

    /// Returns the positions just before each sync completes, when the most is at risk.
    pub(super) fn syncs(&self) -> impl Iterator<Item = (usize, &Path)> {
        let events = self.events.iter().enumerate();
        events.filter_map(|(position, event)| match event {
            Event::Sync { path, .. } => Some((position, path.as_path())),
            _ => None,
        })
    }

    /// Returns the run as it would have been without the syncs of paths that end in `suffix`, from
    /// position `from` on.
    pub(super) fn without_syncs(&self, from: usize, suffix: &str) -> Self {
        let mut events = self.events.clone();
        for (position, path) in self.syncs() {
            if position >= from && path.to_string_lossy().ends_with(suffix) {
                events[position] = Event::Mark("omitted sync".into());
            }
        }
        Self {
            workload: self.workload,
            start: self.start.clone(),
            events,
        }
    }
}

/// Runs the requested workload and returns true, if [`Recording::new`] started this process.
pub(super) fn run_if_child() -> bool {
    let Ok(name) = env::var(WORKLOAD) else {
        return false;
    };
    let mut workloads = Workload::ALL.into_iter();
    let workload = workloads.find(|it| format!("{it:?}") == name).unwrap();
    let [root, journal, _] = files(Path::new(&env::var(DIRECTORY).unwrap()));
    JOURNAL.set(File::create(journal).unwrap()).unwrap();
    let writes = env::var(WRITES).unwrap().parse().unwrap();
    workload.run(&root, writes).unwrap();
    true
}

fn files(directory: &Path) -> [PathBuf; 3] {
    ["disk", "journal", "trace"].map(|name| directory.join(name))
}
