//! Every manifest against the schemas of Kubernetes, unknown fields refused, from the oldest version
//! that the chart installs on to the newest that there is a schema of.

use std::{collections::BTreeSet, fs};

use holdfast_tests::tools::{outcome, tool};

use crate::chart::RENDERED;

const OLDEST: u32 = 29;

/// Kinds of others, of which Kubernetes has no schema: the fields of their `spec` that the chart uses,
/// as cert-manager and the Prometheus operator name them.
const FOREIGN: [(&str, &[&str]); 4] = [
    (
        "Certificate",
        &[
            "commonName",
            "dnsNames",
            "duration",
            "ipAddresses",
            "isCA",
            "issuerRef",
            "privateKey",
            "secretName",
            "usages",
        ],
    ),
    ("Issuer", &["ca", "selfSigned"]),
    ("PrometheusRule", &["groups"]),
    (
        "ServiceMonitor",
        &["endpoints", "namespaceSelector", "selector"],
    ),
];

#[test]
#[ignore = "needs helm, Python packages"]
fn every_kubernetes_takes_the_manifests() {
    let directory = tempfile::tempdir().unwrap();
    let files = RENDERED.iter().map(|rendered| {
        let file = directory.path().join(format!("{}.yaml", rendered.name));
        fs::write(&file, &rendered.text).unwrap();
        file
    });
    let files: Vec<_> = files.collect();
    let mut version = OLDEST;
    loop {
        let checked = outcome(
            tool("kubernetes-validate")
                .args(["--strict", "--quiet", "-k", &format!("1.{version}")])
                .args(&files),
        );
        let report = match checked {
            Ok(report) => report,
            Err(end) if end.contains("does not support kubernetes version") => break,
            Err(wrong) => panic!("Kubernetes 1.{version}: {wrong}"),
        };
        // A kind without a schema is only a warning.
        let unknown = report.lines().filter(|line| {
            !FOREIGN
                .iter()
                .any(|(kind, _)| line.contains(&format!("kind {kind} ")))
        });
        assert_eq!(
            unknown.collect::<Vec<_>>(),
            [""; 0],
            "Kubernetes 1.{version}"
        );
        version += 1;
    }
    assert!(version > OLDEST, "no version was checked");
}

#[test]
#[ignore = "needs helm, Python packages"]
fn manifests_of_other_kinds_have_only_known_fields() {
    let mut seen = BTreeSet::new();
    for rendered in RENDERED.iter() {
        for (kind, known) in FOREIGN {
            for manifest in rendered.of(kind) {
                let fields = manifest["spec"].as_object().unwrap().keys();
                let unknown: Vec<&String> = fields
                    .filter(|field| !known.contains(&field.as_str()))
                    .collect();
                assert!(unknown.is_empty(), "{}: {kind}: {unknown:?}", rendered.name);
                seen.insert(kind);
            }
        }
    }
    assert_eq!(seen.len(), FOREIGN.len(), "only {seen:?} are rendered");
}
