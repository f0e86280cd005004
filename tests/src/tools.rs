//! Runs third-party programs. A missing one fails the test, with a hint on how to install it.

use std::{
    env,
    path::PathBuf,
    process::{Command, Output},
};

/// Finds a program where `.ci/install tools` installs it, or else in `PATH`.
pub fn tool(name: &str) -> Command {
    let target = env::var_os("CARGO_TARGET_DIR").map(PathBuf::from);
    let usual = env::var_os("HOME").map(|home| PathBuf::from(home).join(".cache/holdfast-target"));
    let prepared = target
        .into_iter()
        .chain(usual)
        .map(|target| target.join("tools/bin"));
    let path = env::var_os("PATH").unwrap_or_default();
    let found = prepared
        .chain(env::split_paths(&path))
        .map(|directory| directory.join(name))
        .find(|program| program.is_file());
    Command::new(found.unwrap_or_else(|| panic!("{name} is missing: run `.ci/install tools`")))
}

/// Returns the command's standard output, or all of its output if it fails.
pub fn outcome(command: &mut Command) -> Result<String, String> {
    let Output {
        status,
        stdout,
        stderr,
    } = command
        .output()
        .unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let [stdout, stderr] =
        [stdout, stderr].map(|text| String::from_utf8(text).expect("output is UTF-8"));
    if status.success() {
        Ok(stdout)
    } else {
        Err(format!("{stdout}{stderr}"))
    }
}
