//! The version that a process reports.
//!
//! The binaries pass in their build ID at run time, so that a new commit recompiles only their
//! `main` and none of the libraries.

use std::sync::OnceLock;

const RELEASE: &str = env!("CARGO_PKG_VERSION");

static WITH_BUILD: OnceLock<String> = OnceLock::new();

/// Records the ID of this build, normally its commit. Only the first ID counts.
pub fn set_build(id: Option<&str>) {
    if let Some(id) = id.filter(|id| !id.is_empty()) {
        WITH_BUILD.get_or_init(|| format!("{RELEASE}+{id}"));
    }
}

/// Returns the release, with the build ID as SemVer metadata if there is one: `0.1.1+1a2b3c4d`.
pub fn full() -> &'static str {
    WITH_BUILD.get().map_or(RELEASE, String::as_str)
}
