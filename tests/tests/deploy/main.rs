//! What is deployed, held to the programs that read it: the real helm, the schemas of Kubernetes, and
//! holdfastd itself, as a pod runs it. Needs no cluster. Must never know how a node works: only its programs
//! are run.

#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on must stop")]

mod chart;
mod configuration;
#[cfg(feature = "rocksdb")]
mod kubelet;
mod kubernetes;
#[cfg(feature = "rocksdb")]
mod lifecycle;
mod manifests;
mod notes;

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
