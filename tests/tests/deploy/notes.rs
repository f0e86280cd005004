//! What `helm install` prints: lines that work, and a word on what is missing. helm talks to an API of
//! Kubernetes that knows the chart's kinds and has one Secret.

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader, Write},
    net::{TcpListener, TcpStream},
    process::Command,
    thread,
};

use holdfast_tests::tools::outcome;
use serde_json::{Value, json};

use crate::{
    HOLDFAST,
    chart::{NAMESPACE, RELEASE, RENDERED, Rendered, helm, values},
};

/// Group and version, kind, and its name in paths.
const KINDS: [(&str, &str, &str); 12] = [
    ("v1", "ConfigMap", "configmaps"),
    ("v1", "Pod", "pods"),
    ("v1", "Secret", "secrets"),
    ("v1", "Service", "services"),
    ("apps/v1", "StatefulSet", "statefulsets"),
    ("batch/v1", "Job", "jobs"),
    ("cert-manager.io/v1", "Certificate", "certificates"),
    ("cert-manager.io/v1", "Issuer", "issuers"),
    (
        "monitoring.coreos.com/v1",
        "PrometheusRule",
        "prometheusrules",
    ),
    (
        "monitoring.coreos.com/v1",
        "ServiceMonitor",
        "servicemonitors",
    ),
    ("networking.k8s.io/v1", "NetworkPolicy", "networkpolicies"),
    ("policy/v1", "PodDisruptionBudget", "poddisruptionbudgets"),
];

/// Where it listens. It ends with the process.
fn kubernetes() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for connection in listener.incoming() {
            let connection = connection.unwrap();
            thread::spawn(move || answer(connection));
        }
    });
    address
}

fn answer(connection: TcpStream) -> std::io::Result<()> {
    let mut lines = BufReader::new(&connection).lines();
    let first = lines.next().transpose()?.unwrap_or_default();
    while lines
        .next()
        .transpose()?
        .is_some_and(|line| !line.is_empty())
    {}
    let path = first.split([' ', '?']).nth(1).unwrap_or_default();
    let (status, body) = match found(path) {
        Some(body) => ("200 OK", body),
        None => (
            "404 Not Found",
            json!({"kind": "Status", "apiVersion": "v1", "status": "Failure", "reason": "NotFound", "code": 404}),
        ),
    };
    let body = body.to_string();
    let length = body.len();
    write!(
        &connection,
        "HTTP/1.1 {status}\r\ncontent-type: application/json\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}"
    )
}

fn found(path: &str) -> Option<Value> {
    let secrets = format!("/api/v1/namespaces/{NAMESPACE}/secrets");
    Some(match path {
        "/version" => json!({"major": "1", "minor": "31", "gitVersion": "v1.31.0"}),
        "/api" => json!({"kind": "APIVersions", "versions": ["v1"]}),
        "/apis" => {
            let versions: BTreeSet<&str> = KINDS.iter().map(|(version, ..)| *version).collect();
            let groups = versions.into_iter().filter_map(|version| {
                let (group, number) = version.split_once('/')?;
                let version = json!({"groupVersion": version, "version": number});
                Some(json!({"name": group, "versions": [version], "preferredVersion": version}))
            });
            json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups.collect::<Vec<_>>()})
        }
        // The releases that are there.
        path if path == secrets => json!({"kind": "SecretList", "apiVersion": "v1", "items": []}),
        path if path == format!("{secrets}/cache-tokens") => json!({
            "kind": "Secret", "apiVersion": "v1", "metadata": {"name": "cache-tokens"}, "data": {"jobs": "eA=="}
        }),
        path => {
            let asked = path.strip_prefix("/apis/").or(path.strip_prefix("/api/"))?;
            let of = KINDS.iter().filter(|(version, ..)| *version == asked).map(|(_, kind, plural)| {
                json!({"name": plural, "singularName": "", "kind": kind, "namespaced": true, "verbs": ["get", "list"]})
            });
            let of: Vec<Value> = of.collect();
            (!of.is_empty()).then(
                || json!({"kind": "APIResourceList", "groupVersion": asked, "resources": of}),
            )?
        }
    })
}

/// What an install with these values prints.
fn notes(address: &str, case: &str) -> String {
    let cache = tempfile::tempdir().unwrap();
    let mut install = helm("install");
    install.env("KUBECACHEDIR", cache.path());
    install.args([
        "--dry-run=server",
        "--disable-openapi-validation",
        &values(case),
    ]);
    install.args(["--kube-apiserver", address]);
    let printed = outcome(&mut install).unwrap_or_else(|error| panic!("{case}: {error}"));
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
fn the_lines_that_an_install_prints_work() {
    let address = kubernetes();
    for rendered in RENDERED.iter() {
        let notes = notes(&address, &rendered.name);
        let commands: Vec<&str> = notes
            .lines()
            .filter_map(|line| line.strip_prefix("  "))
            .collect();
        assert!(commands.len() > 3, "{}: {notes}", rendered.name);
        for line in commands {
            assert!(works(rendered, line), "{}: {line}", rendered.name);
        }
        let is_open = !rendered.text.contains("/tls/peer/tls.key");
        assert_eq!(
            notes.contains("!! OPEN"),
            is_open,
            "{}: {notes}",
            rendered.name
        );
    }
}

#[test]
fn a_missing_secret_is_said_at_install() {
    let notes = notes(&kubernetes(), "secrets");
    for said in [
        "!! MISSING: the Secret `cache-tokens` has no jobs-next.",
        "!! MISSING: there is no Secret `upstreams`.",
        "create secret generic upstreams --from-file=orders=FILE",
    ] {
        assert!(notes.contains(said), "{said}\n{notes}");
    }
}
