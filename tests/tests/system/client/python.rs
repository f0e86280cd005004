//! Runs the Python client's test suite, which starts its own clusters, against this build's server.

use std::{env, path::Path, process::Command};

use holdfast_tests::tools::{outcome, tool};

use crate::PROGRAMS;

/// Python itself, with what the client and a loader need.
pub(crate) fn python() -> Command {
    tool("python")
}

#[test]
#[ignore = "needs Python packages"]
fn the_python_client_passes_its_tests() {
    // cargo says it at run time too: a binary that was built in another checkout reads the one it
    // runs for.
    let own = env::var("CARGO_MANIFEST_DIR");
    let own = own.unwrap_or_else(|_| env!("CARGO_MANIFEST_DIR").to_owned());
    let mut pytest = tool("pytest");
    pytest
        .current_dir(Path::new(&own).join("../client/python"))
        .env("HOLDFASTD", PROGRAMS.holdfastd)
        .env("PYTHONDONTWRITEBYTECODE", "1");
    match outcome(&mut pytest) {
        Ok(passed) => println!("{passed}"),
        Err(failed) => panic!("{failed}"),
    }
}
