//! The notes that `helm install` prints: their commands work, and they report missing Secrets.

use std::process::Command;

use holdfast_tests::tools::outcome;
use serde_json::json;

use crate::{
    HOLDFAST,
    api_server::{ApiServer, KINDS},
    chart::{RELEASE, RENDERED, Rendered, values},
};

const IMAGE: &str = "--set=image.repository=owner/holdfast";

/// Returns the notes of an install with these values.
fn notes(server: &ApiServer, case: &str) -> String {
    let printed = server.dry_run("install", &[&values(case), IMAGE]);
    let printed = printed.unwrap_or_else(|error| panic!("{case}: {error}"));
    let (_, notes) = printed.split_once("\nNOTES:\n").unwrap();
    notes.to_owned()
}

/// Whether what a line names is there, and `holdfast` takes its words.
fn works(rendered: &Rendered, line: &str) -> bool {
    let words: Vec<&str> = line.split_whitespace().collect();
    let after = |word: &str| {
        words
            .iter()
            .position(|found| *found == word)
            .map(|at| words[at + 1])
    };
    let named = words.iter().filter_map(|word| word.split_once('/'));
    let is_there = named
        .filter_map(|(kind, name)| {
            let kind = KINDS.iter().find(|known| known.1.to_lowercase() == kind)?.1;
            Some(rendered.has(kind, name))
        })
        .all(|is_there| is_there);
    let pod_is_there = after("exec").is_none_or(|pod| {
        let set = pod.strip_suffix("-0");
        set.is_some_and(|set| rendered.has("StatefulSet", set))
    });
    let secret_is_there = after("secret").is_none_or(|secret| {
        secret == "generic" || rendered.text.contains(&format!("secretName: {secret}"))
    });
    let release_is_there = after("test").is_none_or(|release| release == RELEASE);
    let ours = words
        .iter()
        .position(|word| *word == "holdfast")
        .filter(|at| *at == 0 || words[at - 1] == "--");
    let is_taken = ours.is_none_or(|at| {
        outcome(Command::new(HOLDFAST).args(&words[at + 1..]).arg("--help")).is_ok()
    });
    is_there && pod_is_there && secret_is_there && release_is_there && is_taken
}

#[test]
#[ignore = "needs helm"]
fn the_lines_that_an_install_prints_work() {
    let server = ApiServer::start(Vec::new());
    for rendered in RENDERED.iter() {
        let notes = notes(&server, &rendered.name);
        let commands: Vec<&str> = notes
            .lines()
            .filter_map(|line| line.strip_prefix("  "))
            .collect();
        assert!(commands.len() > 3, "{}: {notes}", rendered.name);
        for line in commands {
            assert!(works(rendered, line), "{}: {line}", rendered.name);
        }
        let is_open = !rendered.text.contains("\n    auth:\n");
        let reads_token = notes.contains(".data.token | base64decode");
        let has_token = rendered.text.contains("release_token");
        assert_eq!(reads_token, has_token, "{}: {notes}", rendered.name);
        assert!(!notes.contains("no Secret `holdfast-token`"), "{notes}");
        assert_eq!(
            notes.contains("!! OPEN"),
            is_open,
            "{}: {notes}",
            rendered.name
        );
    }
}

#[test]
#[ignore = "needs helm"]
fn install_notes_report_missing_secrets() {
    let secret =
        json!({"kind": "Secret", "metadata": {"name": "cache-tokens"}, "data": {"jobs": "eA=="}});
    let notes = notes(&ApiServer::start(vec![secret]), "secrets");
    for expected in [
        "!! MISSING: the Secret `cache-tokens` has no jobs-next, token.",
        "!! MISSING: there is no Secret `upstreams`.",
        "create secret generic upstreams --from-file=orders=FILE",
    ] {
        assert!(notes.contains(expected), "{expected}\n{notes}");
    }
}

#[test]
#[ignore = "needs helm"]
fn install_notes_give_each_proxys_url() {
    let notes = notes(&ApiServer::start(Vec::new()), "extras");
    let expected = "The proxy `api` has the base URL http://cache.cache.svc:8080.";
    assert!(notes.contains(expected), "{notes}");
}

#[test]
#[ignore = "needs helm"]
fn restricting_clients_without_monitoring_warns() {
    let server = ApiServer::start(Vec::new());
    let clients = "--set=networkPolicy.clients[0].podSelector.matchLabels.app=web";
    for (case, warning) in [("production", "!! ADMIN PORT"), ("default", "!! METRICS")] {
        let printed = server.dry_run("install", &[&values(case), IMAGE, clients]);
        assert!(printed.unwrap().contains(warning), "{case}");
    }
}
