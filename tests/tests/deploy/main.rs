//! Checks the deployment files with the programs that read them: helm, the Kubernetes schemas and
//! holdfastd. These tests need no cluster; those that do are in `tests/kubernetes`.

#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on must stop")]

mod access;
mod api_server;
mod chart;
mod configuration;
mod feature_level;
mod gitops;
mod kubernetes;
mod manifests;
mod notes;
mod options;
mod upgrades;

use std::path::PathBuf;

const HOLDFASTD: &str = env!("CARGO_BIN_EXE_holdfastd-under-test");
const HOLDFAST: &str = env!("CARGO_BIN_EXE_holdfast-under-test");

/// A file of the workspace. cargo says where that is at run time too: a binary that was built in
/// another checkout reads the one it runs for.
fn at(path: &str) -> PathBuf {
    let own = std::env::var("CARGO_MANIFEST_DIR")
        .unwrap_or_else(|_| env!("CARGO_MANIFEST_DIR").to_owned());
    PathBuf::from(own).parent().unwrap().join(path)
}

fn read(path: &str) -> String {
    std::fs::read_to_string(at(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}
