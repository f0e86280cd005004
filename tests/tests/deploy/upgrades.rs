//! What the chart does on an upgrade, given the objects of the installed release.

use std::{fs, process::Command};

use holdfast_tests::tools::{outcome, tool};
use serde_json::Value;

use crate::{
    api_server::ApiServer,
    at,
    chart::{CHART, NAMESPACE, RELEASE, RENDERED, Rendered, values},
    manifests::{list, pods, text},
    read,
};

const LEARNERS: &str = "learners[0].region=us,learners[0].replicaCount=2";

/// Renders an upgrade from one `--set` to another.
fn upgrade(from: &str, to: &str) -> Result<Rendered, String> {
    let mut installed = Rendered::new("default", &["--set", from]).manifests;
    installed.retain(|object| object["metadata"]["annotations"]["helm.sh/hook"].is_null());
    let server = ApiServer::start(installed);
    let text = server.dry_run("template", &["--is-upgrade", "--set", to])?;
    Ok(Rendered::parse("upgrade", text))
}

/// Returns the arguments of the scale-down hook, or nothing if there is none.
fn scale_down_check(rendered: &Rendered) -> String {
    let pods = pods(rendered);
    let hooks = pods.iter().filter(|pod| pod.name().ends_with("scale-down"));
    let arguments = hooks.flat_map(|pod| list(&pod.container()["args"]));
    arguments.skip(1).map(text).collect::<Vec<_>>().join(" ")
}

#[test]
fn scale_down_hook_checks_exactly_the_removed_pods() {
    for (from, to, checked) in [
        ("replicaCount=5", "replicaCount=3", "holdfast-3 holdfast-4"),
        ("suspend=true", "replicaCount=1", "holdfast-1 holdfast-2"),
        (LEARNERS, "replicaCount=3", "holdfast-us-0 holdfast-us-1"),
        ("replicaCount=3", "replicaCount=5", ""),
        ("replicaCount=3", "suspend=true", ""),
        ("suspend=true", "suspend=false", ""),
        ("replicaCount=3", "recovery.pod=holdfast-1", ""),
        ("recovery.pod=holdfast-0", "replicaCount=1", ""),
        ("restore.snapshot=latest.snap", "replicaCount=1", ""),
        ("replicaCount=5", "checks.scaleDown=false", ""),
    ] {
        let rendered = upgrade(from, to).unwrap();
        assert_eq!(scale_down_check(&rendered), checked, "{from} to {to}");
    }
    assert_eq!(
        scale_down_check(&Rendered::new("secrets", &[])),
        "--best-effort holdfast-5 holdfast-6",
        "without access to a cluster"
    );
}

#[test]
fn scale_down_hook_removes_members_with_placement() {
    let placed = |voters: u32| {
        format!("config.cluster.replicas=3,config.cluster.shards=7,replicaCount={voters}")
    };
    assert_eq!(
        scale_down_check(&upgrade(&placed(10), &placed(8)).unwrap()),
        "--remove --within=24h holdfast-8 holdfast-9"
    );
}

#[test]
fn removing_all_voters_is_checked() {
    let to = format!("{LEARNERS},replicaCount=0,peers[0]=elsewhere:7401");
    let checked = scale_down_check(&upgrade(LEARNERS, &to).unwrap());
    assert_eq!(checked, "holdfast-0 holdfast-1 holdfast-2");
}

#[test]
fn scale_down_while_suspending_is_refused() {
    let refused = upgrade("replicaCount=3", "suspend=true,replicaCount=1");
    let refused = refused.err().unwrap();
    assert!(refused.contains("lowered from 3 to 1"), "{refused}");
    upgrade("suspend=true", "restore.snapshot=a.snap,replicaCount=1").unwrap();
}

#[test]
fn releases_cannot_share_a_backup_claim() {
    let other = "backup.enabled=true,fullnameOverride=old";
    let refused = upgrade(other, "backup.enabled=true,backup.existingClaim=old-backup");
    let refused = refused.err().unwrap();
    assert!(refused.contains("already saves to the claim"), "{refused}");
    upgrade(other, "backup.enabled=true").unwrap();
    upgrade("backup.enabled=true", "backup.enabled=true").unwrap();
}

#[test]
fn changing_the_volume_size_explains_the_procedure() {
    let refused = upgrade("persistence.size=1Gi", "persistence.size=2Gi");
    let refused = refused.err().unwrap();
    assert!(refused.contains("holdfast --cascade=orphan"), "{refused}");
    upgrade("persistence.size=1536Mi", "persistence.size=1.5Gi").unwrap();
}

#[test]
fn restore_creates_only_a_missing_claim() {
    let restore = "restore.snapshot=latest.snap";
    let has_claim = |from: &str| {
        let rendered = upgrade(from, restore).unwrap();
        assert!(
            rendered
                .of("StatefulSet")
                .all(|set| set["spec"]["replicas"] == 0)
        );
        rendered.has("PersistentVolumeClaim", "data-holdfast-0")
    };
    assert!(has_claim("suspend=true"));
    assert!(!has_claim(restore));
}

/// `--reuse-values` replaces the chart's defaults with those of the installed chart.
#[test]
fn defaults_of_an_earlier_chart_render_the_same() {
    let directory = tempfile::tempdir().unwrap();
    let chart = directory.path().join("holdfast");
    outcome(Command::new("cp").arg("-R").arg(at(CHART)).arg(&chart)).unwrap();
    let earlier = read("tests/tests/deploy/defaults-d655ef6.yaml");
    fs::write(chart.join("values.yaml"), earlier).unwrap();
    for rendered in RENDERED.iter() {
        let mut helm = tool("helm");
        helm.env("KUBECONFIG", "/nonexistent");
        helm.args(["template", RELEASE]).arg(&chart);
        helm.args(["--namespace", NAMESPACE, &values(&rendered.name)]);
        let reused: Vec<Value> = Rendered::parse("reused", outcome(&mut helm).unwrap()).manifests;
        assert!(reused == rendered.manifests, "{}", rendered.name);
    }
}
