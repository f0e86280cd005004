//! Checks what the chart renders for each file of values in `deploy/helm/ci`, and which values it
//! refuses. `golden/` holds the default rendering, and every other as a diff against it.

use std::{fs, path::Path, process::Command, sync::LazyLock};

use holdfast_tests::tools::{outcome, tool};
use serde_json::Value;
use similar::TextDiff;

use crate::{at, read};

pub(super) const CHART: &str = "deploy/helm/holdfast";
const CASES: &str = "deploy/helm/ci";
pub(super) const RELEASE: &str = "holdfast";
pub(super) const NAMESPACE: &str = "cache";
/// Sets `HOLDFAST_GOLDEN=write`.
const RENEW: &str = "make golden";

/// Files of the chart, the symbolic link to each, and how far the chart indents them. A chart cannot
/// read files outside its directory, so it holds the only copy.
const COPIES: [(&str, &str, usize); 3] = [
    ("rules.yaml", "deploy/monitoring/rules.yaml", 2),
    (
        "dashboards/overview.json",
        "deploy/monitoring/dashboards/overview.json",
        4,
    ),
    (
        "dashboards/node.json",
        "deploy/monitoring/dashboards/node.json",
        4,
    ),
];

/// What one file of values becomes.
pub(super) struct Rendered {
    pub(super) name: String,
    pub(super) text: String,
    pub(super) manifests: Vec<Value>,
}

/// Once for all tests.
pub(super) static RENDERED: LazyLock<Vec<Rendered>> = LazyLock::new(|| {
    let all = cases().into_iter().map(|case| Rendered::new(&case, &[]));
    let all: Vec<Rendered> = all.collect();
    assert!(all.len() > 5, "only {} files in {CASES}", all.len());
    all
});

impl Rendered {
    /// With what else the command line says.
    pub(super) fn new(name: &str, more: &[&str]) -> Self {
        let values = values(name);
        let text = render(&[&[&*values][..], more].concat());
        Self::parse(name, text.unwrap_or_else(|error| panic!("{name}: {error}")))
    }

    pub(super) fn parse(name: &str, text: String) -> Self {
        let manifests = serde_saphyr::from_multiple(&text);
        let manifests: Vec<Value> =
            manifests.unwrap_or_else(|error| panic!("{name} is no YAML: {error}"));
        Self {
            name: name.to_owned(),
            text,
            manifests,
        }
    }

    /// All manifests of a kind.
    pub(super) fn of(&self, kind: &str) -> impl Iterator<Item = &Value> {
        self.manifests
            .iter()
            .filter(move |manifest| manifest["kind"] == kind)
    }

    pub(super) fn has(&self, kind: &str, name: &str) -> bool {
        self.of(kind)
            .any(|manifest| manifest["metadata"]["name"] == name)
    }

    /// Without what changes with each release, and without the copies.
    fn golden(&self) -> String {
        let mut text = self.text.clone();
        for (_, original, by) in COPIES {
            let by = " ".repeat(by);
            let copy = read(original).trim().replace('\n', &format!("\n{by}"));
            text = text.replace(&copy, &format!("# {original}"));
        }
        // The name of this file has a hash of the image, and so of the version.
        let maps = self.of("ConfigMap");
        let keys = maps.flat_map(|map| map["data"].as_object().unwrap().keys());
        for key in keys.filter(|key| key.starts_with("max-feature-level-")) {
            text = text.replace(key, "max-feature-level-HASH");
        }
        text.replace(env!("CARGO_PKG_VERSION"), "VERSION")
    }
}

/// `production` for `production-values.yaml`.
fn cases() -> Vec<String> {
    let files = fs::read_dir(at(CASES)).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    let mut cases: Vec<String> = names
        .filter_map(|name| name.strip_suffix("-values.yaml").map(str::to_owned))
        .collect();
    cases.sort();
    cases
}

pub(super) fn values(case: &str) -> String {
    let file = at(CASES).join(format!("{case}-values.yaml"));
    format!("--values={}", file.display())
}

/// What the chart becomes, or why it does not.
pub(super) fn render(arguments: &[&str]) -> Result<String, String> {
    outcome(helm("template").args(arguments))
}

/// A command about this chart, as a release of its own name.
pub(super) fn helm(command: &str) -> Command {
    let mut helm = tool("helm");
    helm.arg(command);
    if command != "lint" {
        helm.arg(RELEASE);
    }
    helm.arg(at(CHART)).args(["--namespace", NAMESPACE]);
    // Nobody's cluster is asked.
    helm.env("KUBECONFIG", "/nonexistent");
    helm
}

fn writes() -> bool {
    std::env::var("HOLDFAST_GOLDEN").is_ok_and(|what| what == "write")
}

fn compare(name: &str, golden: &Path, now: &str) -> Option<String> {
    let before = fs::read_to_string(golden).unwrap_or_default();
    if before == now {
        return None;
    }
    let same = before
        .lines()
        .zip(now.lines())
        .take_while(|(before, now)| before == now)
        .count();
    let line = |text: &str| text.lines().nth(same).unwrap_or("the end").to_owned();
    let (before, now) = (line(&before), line(now));
    Some(format!(
        "{name}, line {}:\n  - {before}\n  + {now}",
        same + 1
    ))
}

#[test]
#[ignore = "needs helm"]
fn the_linter_finds_nothing() {
    for case in cases() {
        let lint = outcome(helm("lint").arg("--strict").arg(values(&case)));
        assert!(lint.is_ok(), "{case}: {}", lint.unwrap_err());
    }
}

#[test]
#[ignore = "needs helm"]
fn rendering_matches_the_golden_files() {
    let directory = at(CASES).join("golden");
    let default = RENDERED.iter().find(|case| case.name == "default");
    let default = default.expect("default-values.yaml exists").golden();
    let files = Vec::from_iter(RENDERED.iter().map(|case| {
        if case.name == "default" {
            return ("default.yaml".to_owned(), default.clone());
        }
        let text = case.golden();
        let diff = TextDiff::from_lines(&default, &text);
        let diff = diff.unified_diff().context_radius(1).to_string();
        (format!("{}.diff", case.name), diff)
    }));
    if writes() {
        fs::remove_dir_all(&directory).ok();
        fs::create_dir(&directory).unwrap();
        for (name, text) in &files {
            fs::write(directory.join(name), text).unwrap();
        }
    }
    let changed = files
        .iter()
        .filter_map(|(name, text)| compare(name, &directory.join(name), text));
    let changed: Vec<String> = changed.collect();
    assert!(
        changed.is_empty(),
        "the chart renders something else than {CASES}/golden. If that is right: {RENEW}\n{}",
        changed.join("\n")
    );
    let stored = fs::read_dir(&directory).unwrap().count();
    assert_eq!(
        stored,
        RENDERED.len(),
        "one golden file for each of {CASES}"
    );
}

#[test]
fn monitoring_paths_link_to_the_charts_files() {
    for (file, link, _) in COPIES {
        assert_eq!(
            fs::canonicalize(at(link)).unwrap(),
            fs::canonicalize(at(CHART).join("files").join(file)).unwrap(),
            "{link} must be a symbolic link to the chart's file"
        );
    }
}

#[test]
fn the_chart_is_of_the_same_version() {
    let chart: Value = serde_saphyr::from_str(&read(&format!("{CHART}/Chart.yaml"))).unwrap();
    assert_eq!(chart["appVersion"], env!("CARGO_PKG_VERSION"));
}

#[test]
fn the_documented_production_values_are_tested() {
    let values = read(&format!("{CASES}/production-values.yaml"));
    assert!(
        read("docs/kubernetes.md").contains(values.trim()),
        "docs/kubernetes.md shows other values than {CASES}/production-values.yaml"
    );
}

/// What is set, and what is said of it.
#[test]
#[ignore = "needs helm"]
fn wrong_values_are_refused_with_a_reason() {
    const WRONG: &[(&str, &str)] = &[
        (
            "replicaCount=2",
            "replicaCount must be one of the following: 0, 1, 3",
        ),
        ("replicas=3", "property replicas is not allowed"),
        ("replicaCount=0", "peers: Array must have at least 1 items"),
        ("peers={a:7401}", "need config.cluster.expect"),
        ("tls.source=secrets", "tls.secrets.peer: Does not match"),
        (
            "tls.secrets.peer=some",
            "tls.secrets.peer does not match: \"\"",
        ),
        (
            "externalAccess.domain=a.example.com",
            "externalAccess.domain",
        ),
        (
            "externalAccess.enabled=true,externalAccess.domain=a.example.com",
            "tls.source must be one of the following: \"certManager\", \"secrets\"",
        ),
        (
            "probes.type=grpc,tls.source=certManager",
            "tls.source does not match: \"none\"",
        ),
        ("config.node.name=a", "config.node.name is set by the chart"),
        ("config.listen.client=a", "use `listenAddress`"),
        ("config.cluster.expect=5", "use `replicaCount`"),
        ("config.storage.engine=memory", "use `persistence.enabled`"),
        ("replicaCount=9", "less than or equal to 7"),
        ("config.cluster.replicas=4", "replicas must be one of"),
        ("config.cluster.replicas=5", "raise replicaCount"),
        ("config.cluster.replicas=3", "needs several shards"),
        (
            "config.cluster.replicas=3,persistence.enabled=false",
            "replicas needs data on volumes",
        ),
        (
            "config.cluster.replicas=3,config.cluster.shards=7,podDisruptionBudget.maxUnavailable=2",
            "podDisruptionBudget.maxUnavailable must be 1",
        ),
        (
            "config.cluster.replicas=3,config.cluster.shards=7,updateStrategy.rollingUpdate.maxUnavailable=50%",
            "rollingUpdate.maxUnavailable must be 1",
        ),
        ("zoneLookup.enabled=true", "needs zoneLookup.image"),
        (
            "zoneLookup.enabled=true,zoneLookup.image=a:1",
            "set serviceAccount.create=true",
        ),
        ("recovery.pod=holdfast-3", "one of holdfast-0, holdfast-1"),
        ("recovery.pod=holdfast-0,restore.snapshot=a", "are both set"),
        (
            "restore.snapshot=a,restore.spread=true",
            "needs voters with placement",
        ),
        ("suspend=true,persistence.enabled=false", "data on volumes"),
        ("backup.keep=0", "backup.keep"),
        ("service.nodePort=30400", "set service.type to NodePort"),
        (
            "service.type=NodePort,service.redisNodePort=30379",
            "needs service.redis",
        ),
        (
            r"persistence.labels.app\.kubernetes\.io/name=a",
            "is a selector label",
        ),
        (
            "service.loadBalancerSourceRanges={10.0.0.0/8}",
            "needs service.type=LoadBalancer",
        ),
        (
            "service.ipFamilies={IPv4,IPv6}",
            "need service.ipFamilyPolicy",
        ),
        ("ingress.enabled=true", "ingress.hosts is empty"),
        (
            "tls.source=certManager,ingress.enabled=true,ingress.hosts[0].host=a,ingress.hosts[0].proxy=b",
            "has no proxy `b`",
        ),
        (
            "token.enabled=false,token.existingSecret=a",
            "conflicts with token.enabled=false",
        ),
        (
            "secrets.release_token.name=a,secrets.release_token.key=b",
            "`release_token` is set by the chart",
        ),
        (
            "metrics.serviceMonitor.enabled=true,metrics.serviceMonitor.scrapeTimeout=1m",
            "must not exceed the interval (15s)",
        ),
        (
            "metrics.serviceMonitor.enabled=true,metrics.serviceMonitor.namespace=a,tls.source=certManager",
            "cannot read the release's CA",
        ),
        ("secrets.token.name=a", "secrets.token: key is required"),
        (
            "learners[0].region=a,learners[0].replicaCount=1,learners[1].region=a,learners[1].replicaCount=1",
            "region `a` is listed twice",
        ),
    ];
    for &(set, reason) in WRONG {
        let refused = render(&["--set", set]).expect_err(set);
        assert!(refused.contains(reason), "{set}: {refused}");
    }
}
