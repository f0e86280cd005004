//! Sets `HOLDFAST_BUILD` to the commit, when cargo builds in a Git checkout.
//! `node/build.rs` links to this file.
//!
//! The Makefile sets the variable itself. Only the binaries read it, so a new commit then leaves
//! the libraries as they are.

use std::{env, path::Path, process::Command};

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // A program that uses the client library has no use for the ID.
    let has_binary = env!("CARGO_PKG_NAME") == "holdfast-node" || has_feature("CLI");
    if !has_binary || !Path::new("../.git").exists() || env::var_os("HOLDFAST_BUILD").is_some() {
        return;
    }
    println!("cargo::rerun-if-env-changed=HOLDFAST_BUILD");
    let Some(commit) = git(&["rev-parse", "--short=8", "HEAD"]) else {
        return;
    };
    println!("cargo::rustc-env=HOLDFAST_BUILD={commit}");
    // Every commit, checkout and reset appends to the reflog. Cargo would rerun this script on
    // each build for a file that does not exist.
    for file in ["HEAD", "logs/HEAD"] {
        let path = git(&["rev-parse", "--git-path", file]);
        if let Some(path) = path.filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
}

fn has_feature(name: &str) -> bool {
    env::var_os(format!("CARGO_FEATURE_{name}")).is_some()
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
