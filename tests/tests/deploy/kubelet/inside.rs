//! A test that needs a network, mounts and process ids of its own runs once more, as root of namespaces:
//! nothing else on the machine notices, and nothing is left when it ends, however it does.

use std::{
    env,
    io::{self, Read as _},
    path::PathBuf,
    process::{Command, Stdio},
    thread,
};

use holdfast_tests::tools::outcome;

/// Set in the process that is inside.
const INSIDE: &str = "HOLDFAST_TEST_INSIDE";

/// An empty directory for what is mounted, in the process that is inside. Everywhere else `None`, once the
/// test of this name has run inside; it fails here as it did there.
///
/// Who is outside removes the directory: inside, what is mounted there would go too.
pub(crate) fn directory(test: &str) -> Option<PathBuf> {
    if let Some(directory) = env::var_os(INSIDE) {
        thread::spawn(end_with_who_started_it);
        return Some(directory.into());
    }
    let directory = tempfile::tempdir().unwrap();
    if let Err(why) = outcome(unshare().arg("true")) {
        panic!(
            "NOT RUN: this test needs namespaces for users, networks and mounts: root, or sysctl kernel.unprivileged_userns_clone=1: {why}"
        );
    }
    let mut inside = unshare()
        .arg(env::current_exe().unwrap())
        .args(["--exact", test, "--nocapture"])
        .env(INSIDE, directory.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let held = inside.stdin.take();
    let ended = inside.wait_with_output().unwrap();
    drop(held);
    let said = String::from_utf8_lossy(&ended.stdout);
    print!("{said}{}", String::from_utf8_lossy(&ended.stderr));
    assert!(
        ended.status.success() && said.contains("test result: ok. 1 passed"),
        "{test} failed inside"
    );
    None
}

fn unshare() -> Command {
    let mut unshare = Command::new("unshare");
    unshare.args(["--user", "--map-root-user", "--net", "--mount"]);
    unshare.args(["--pid", "--fork", "--kill-child", "--mount-proc"]);
    unshare
}

/// It is the first process in there: with it all others end.
fn end_with_who_started_it() {
    let _ = io::stdin().read_to_end(&mut Vec::new());
    std::process::exit(1);
}
