//! The rules for manifests that `deny.toml` does not express.

use super::source::{Source, assert_none, crates, has_word};

/// A cargo-deny ban must list every allowed dependent. That is impractical for crates that most of
/// the ecosystem uses. `holdfast-tests` is here because it has no dependents to list.
#[test]
fn crates_have_no_banned_dependencies() {
    let banned = [
        // The front ends know nothing of each other. The map of crates forbids the other direction.
        ("node/api", "holdfast-proxy"),
        ("node/api", "holdfast-redis"),
        ("node/redis", "holdfast-proxy"),
        ("proto", "tokio"),
        ("raft", "serde"),
        ("raft", "serde_json"),
        ("raft/runtime", "serde"),
        ("raft/runtime", "serde_json"),
        ("raft/store", "serde"),
        ("raft/store", "serde_json"),
        ("raft/store", "tonic"),
    ];
    let crates = crates();
    let libraries = crates
        .iter()
        .map(String::as_str)
        .filter(|name| *name != "tests");
    let banned = libraries.map(|name| (name, "holdfast-tests")).chain(banned);
    assert_none(
        "a manifest names a banned dependency",
        banned
            .flat_map(|(name, dependency)| manifest(name).find(|line| has_word(line, dependency))),
    );
}

/// Clippy's bans on `unwrap`, `todo!` and `dbg!` apply only to crates that inherit the lints.
#[test]
fn every_crate_keeps_the_workspaces_lints_and_licence() {
    let inherits = |source: &Source| {
        source.text.contains("[lints]\nworkspace = true")
            && source.text.contains("\nlicense.workspace = true")
    };
    assert_none(
        "a manifest lacks `[lints] workspace = true` or `license.workspace = true`",
        crates()
            .iter()
            .map(|name| manifest(name))
            .filter(|source| !inherits(source))
            .map(|source| source.whole()),
    );
}

fn manifest(name: &str) -> Source {
    Source::read(&format!("{name}/Cargo.toml"))
}
