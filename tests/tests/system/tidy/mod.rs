//! Checks the repository's own files for rules that clippy and cargo-deny cannot express: layering,
//! naming and leftovers. These tests start no node.

mod golden;
mod imports;
mod layers;
mod manifests;
mod source;

use std::{env, process::Command};

use source::{Source, Violation, assert_none, has_word, sources, texts};

#[test]
fn rocksdb_is_named_only_in_the_store() {
    const ENGINE: [&str; 1] = ["raft/store/src/storage/"];
    let outside = sources_outside_tidy()
        .into_iter()
        .filter(|source| !source.is_in(&ENGINE));
    assert_none(
        "the storage engine is named outside raft/store/src/storage",
        outside.flat_map(|source| source.uses_crate("rocksdb")),
    );
}

#[test]
fn openraft_stays_behind_the_replica() {
    const ALLOWED: [&str; 5] = [
        "raft/src/cluster/membership/",
        "raft/src/cluster/replica_server.rs",
        "raft/src/consensus/",
        "raft/src/replica/",
        "raft/src/tests/",
    ];
    let outside = sources_outside_tidy()
        .into_iter()
        .filter(|source| !source.is_in(&ALLOWED));
    assert_none(
        "openraft is used outside the modules that integrate it",
        outside.flat_map(|source| source.uses_crate("openraft")),
    );
}

/// The `unreachable_pub` lint ensures that every `pub` item is part of the public API.
#[test]
fn nothing_of_openraft_is_in_the_public_api() {
    let raft = sources()
        .into_iter()
        .filter(|source| source.is_in(&["raft/src/"]));
    assert_none(
        "a public signature names a type of openraft",
        raft.flat_map(|source| {
            let mut of_openraft = source.imports_of("openraft");
            of_openraft.push("openraft".to_owned());
            source.find_in(source.public_signatures(), |signature| {
                of_openraft.iter().any(|name| has_word(signature, name))
            })
        }),
    );
}

/// Every replica must compute the same state, so `apply` and its records are deterministic.
#[test]
fn apply_uses_no_clock_randomness_or_files() {
    const IMPURE: [&str; 10] = [
        "Clock",
        "SystemTime",
        "Instant",
        "rand",
        "RandomState",
        "fs",
        "env",
        "thread",
        "tokio",
        "tonic",
    ];
    let apply: Vec<Source> = sources()
        .into_iter()
        .filter(|source| {
            source.is_in(&["raft/store/src/state/apply/", "raft/store/src/state/txn/"])
        })
        .chain([Source::read("raft/store/src/state/record.rs")])
        .collect();
    assert!(apply.len() > 2, "raft/store/src/state/apply has moved");
    let is_banned = |line: &str| IMPURE.iter().any(|word| has_word(line, word));
    assert_none(
        "apply is a pure function of state, command and timestamp",
        apply
            .iter()
            .flat_map(|source| source.find_outside_tests(is_banned)),
    );
}

/// A record alone does not show the barriers that cover it. Raft applies them when it builds a
/// `View`, so that all readers agree.
#[test]
fn node_reads_entries_only_through_view() {
    let is_banned = |line: &str| {
        ["EntryRecord", "Timeline"]
            .iter()
            .any(|word| has_word(line, word))
    };
    assert_none(
        "the node must read entries through `View`",
        sources()
            .iter()
            .filter(|source| source.is_in(&["node/"]) && !source.is_test())
            .flat_map(|source| source.find_outside_tests(is_banned)),
    );
}

/// A filter such as `holdfast_raft=debug` must also cover the crates that are nested in `raft`.
#[test]
fn nested_crates_log_under_their_parents_target() {
    const CALLS: [&str; 6] = [
        "error!(",
        "warn!(",
        "info!(",
        "debug!(",
        "trace!(",
        "info_span!(",
    ];
    let lacks_target = |source: &&Source| {
        if !source.is_in(&["raft/runtime/", "raft/store/"]) {
            return false;
        }
        let target = "target:\"holdfast_raft::";
        let code: String = source.text.split_whitespace().collect();
        let mut calls = CALLS.into_iter().flat_map(|call| code.split(call).skip(1));
        calls.any(|arguments| !arguments.starts_with(target))
    };
    assert_none(
        "a log line needs a `target` below that of the parent crate",
        sources().iter().filter(lacks_target).map(Source::whole),
    );
}

#[test]
fn every_file_has_a_module_doc() {
    assert_none(
        "a file must start with a `//!` module doc",
        sources()
            .iter()
            .filter(|source| !source.text.starts_with("//! "))
            .map(Source::whole),
    );
}

#[test]
fn no_file_has_a_vague_name() {
    const VAGUE: [&str; 10] = [
        "util", "utils", "common", "helper", "helpers", "manager", "misc", "shared", "stuff",
        "lib2",
    ];
    let is_vague = |source: &Source| {
        source
            .path
            .split(['/', '.', '_'])
            .any(|part| VAGUE.contains(&part))
    };
    assert_none(
        "a file must be named after its job",
        sources()
            .iter()
            .filter(|source| is_vague(source))
            .map(Source::whole),
    );
}

#[test]
fn nothing_is_left_unfinished() {
    const MARKS: [&str; 4] = ["TODO", "FIXME", "XXX", "HACK"];
    let is_left = |line: &str| MARKS.iter().any(|mark| has_word(line, mark));
    assert_none(
        "unfinished work",
        sources_outside_tidy()
            .iter()
            .flat_map(|source| source.find(is_left)),
    );
}

/// `.ci/test-all` reads the reason, and runs the test wherever its prerequisites are present.
#[test]
fn ignored_tests_name_their_prerequisites() {
    let lacks_reason = |line: &str| {
        let is_attribute = ["#[ignore", "#[cfg_attr("]
            .iter()
            .any(|start| line.contains(start));
        is_attribute && has_word(line, "ignore") && !line.contains("ignore = \"needs ")
    };
    assert_none(
        "an ignored test needs a reason such as \"needs nginx, openssl\"",
        sources_outside_tidy()
            .iter()
            .flat_map(|source| source.find(lacks_reason)),
    );
}

/// The workspace's lint is `deny`, which an attribute can override.
#[test]
fn only_listed_files_allow_unsafe_code() {
    const ALLOWED: [&str; 2] = [
        "node/src/cli/allocators.rs",
        "tests/sim/src/machine/determinism.rs",
    ];
    let is_override = |line: &str| line.contains("unsafe_code") && !line.starts_with("#![forbid(");
    assert_none(
        "unsafe code is allowed outside the allocators and the simulated clock",
        sources_outside_tidy()
            .iter()
            .filter(|source| !source.is_in(&ALLOWED))
            .flat_map(|source| source.find(is_override)),
    );
}

#[test]
fn no_path_attribute_leaves_its_crate() {
    assert_none(
        "a `#[path]` attribute points outside its crate",
        sources().iter().flat_map(|source| {
            let depth = source.path.matches('/').count();
            source.find(|line| {
                line.trim_start().starts_with("#[path") && line.matches("../").count() >= depth
            })
        }),
    );
}

#[test]
fn no_file_contains_a_machine_specific_path() {
    const PLACES: [&str; 4] = ["/home/", "/root/", "/Users/", "/work/"];
    let names_one = |line: &str| PLACES.iter().any(|place| line.contains(place));
    let texts = texts().into_iter().filter(|source| !is_tidy(source));
    assert_none(
        "a path that only one machine has",
        texts.flat_map(|source| source.find(names_one)),
    );
}

/// Each numbered guarantee in `docs/consistency.md` has a test: `p4_…` tests P4.
#[test]
fn every_promise_is_the_name_of_a_test() {
    const PROMISES: std::ops::RangeInclusive<u32> = 1..=10;
    let tests: Vec<Source> = sources()
        .into_iter()
        .filter(|source| source.is_in(&["tests/tests/system/"]) && !is_tidy(source))
        .collect();
    let has_test = |promise: &u32| {
        let begins = [format!("async fn p{promise}_"), format!("fn p{promise}_")];
        let is_named = |line: &str| begins.iter().any(|begin| line.starts_with(begin));
        tests.iter().any(|source| !source.find(is_named).is_empty())
    };
    assert_none(
        "a guarantee has no test with its number",
        PROMISES
            .filter(|promise| !has_test(promise))
            .map(|promise| format!("P{promise}")),
    );
}

#[test]
fn every_line_of_the_core_list_selects_a_test() {
    let selects_none = |line: &str| {
        let mut list = Command::new(env::current_exe().unwrap());
        let listed = list.args(["--list", line]).output().unwrap().stdout;
        !String::from_utf8(listed).unwrap().contains(": test")
    };
    assert_none(
        "a line selects no system test",
        Source::read("tests/core.txt")
            .find(|line| !line.is_empty() && !line.starts_with('#') && selects_none(line)),
    );
}

#[test]
fn the_default_configuration_is_the_one_that_is_deployed() {
    let deployed = Source::read("deploy/holdfastd.yaml");
    let with_default_directory = deployed
        .text
        .replace("data_dir: /var/lib/holdfast", "data_dir: ./holdfast-data");
    assert!(
        with_default_directory == holdfast_config::DEFAULT_YAML,
        "`holdfastd default-config` differs from deploy/holdfastd.yaml in more than the data directory"
    );
    let loaded = holdfast_config::Config::load(
        Some(&source::root().join(&deployed.path)),
        std::iter::empty(),
        &holdfast_config::Overrides::default(),
    );
    assert!(
        loaded.is_ok(),
        "deploy/holdfastd.yaml: {}",
        loaded.unwrap_err()
    );
}

/// Returns whether the file belongs to these checks, which contain the words that they ban.
fn is_tidy(source: &Source) -> bool {
    source.is_in(&["tests/tests/system/tidy"])
}

fn sources_outside_tidy() -> Vec<Source> {
    sources()
        .into_iter()
        .filter(|source| !is_tidy(source))
        .collect()
}

#[test]
fn source_scanner_finds_planted_matches() {
    let text = "//! For this.\n\nuse openraft::{\n    Vote, raft::{LogId as Id},\n};\n\n// a.unwrap()\npub fn first(\n    vote: Vote,\n) -> u8 {\n    a.unwrap()\n}\n\n#[cfg(test)]\nmod tests {\n    b.unwrap()\n}\n\nconst C: u8 = c.unwrap();\n";
    let source = Source {
        path: "raft/src/some.rs".into(),
        text: text.into(),
    };
    let lines = |found: Vec<Violation>| {
        found
            .into_iter()
            .map(|found| found.line)
            .collect::<Vec<_>>()
    };
    assert_eq!(source.imports_of("openraft"), ["Vote", "Id"]);
    assert_eq!(lines(source.uses_crate("openraft")), [3]);
    assert_eq!(
        lines(
            source.find_in(source.public_signatures(), |signature| has_word(
                signature, "Vote"
            ))
        ),
        [8]
    );
    assert_eq!(
        lines(source.find_outside_tests(|line| line.contains(".unwrap()"))),
        [11, 19]
    );
    assert_eq!(
        lines(source.find(|line| line.contains(".unwrap()"))),
        [7, 11, 16, 19]
    );
    assert!(
        has_word("a Vote!", "Vote") && !has_word("Votes", "Vote") && !has_word("pre_Vote", "Vote")
    );
}
