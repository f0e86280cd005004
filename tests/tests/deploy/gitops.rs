//! Tests the chart as a GitOps sync renders it, without access to the cluster.

use serde_json::Value;

use crate::{
    chart::{RENDERED, Rendered},
    manifests::{pods, text},
};

const SYNC_OPTIONS: &str = "argocd.argoproj.io/sync-options";

/// Returns the container of the membership check that runs before `event`.
fn membership_check<'a>(rendered: &'a Rendered, event: &str) -> Option<&'a Value> {
    let hook = pods(rendered).into_iter().find(|pod| {
        pod.owner["metadata"]["annotations"]["helm.sh/hook"] == event
            && pod.container()["args"][0] == "check-scale-down"
    });
    hook.map(|pod| pod.container())
}

#[test]
#[ignore = "needs helm"]
fn only_the_scratch_claim_can_be_pruned() {
    let values = "--set=backup.enabled=true,restore.snapshot=a.snap,restore.spread=true";
    let rendered = Rendered::new("placement", &[values]);
    let mut protections = Vec::from_iter(rendered.of("PersistentVolumeClaim").map(|claim| {
        let metadata = &claim["metadata"];
        let keys = [
            "helm.sh/resource-policy",
            SYNC_OPTIONS,
            "kustomize.toolkit.fluxcd.io/prune",
        ];
        let annotations = keys.map(|key| text(&metadata["annotations"][key]));
        (text(&metadata["name"]), annotations)
    }));
    protections.sort_unstable();
    let kept = ["keep", "Prune=false,Delete=false", "disabled"];
    let expected = [
        ("data-holdfast-0", kept),
        ("holdfast-backup", kept),
        ("holdfast-restore", [""; 3]),
    ];
    assert_eq!(protections, expected);
}

#[test]
#[ignore = "needs helm"]
fn kept_claims_take_only_harmless_sync_options() {
    let given = "Prune=true, ServerSideApply=true,Force=true";
    let common = format!(r#"--set-json=commonAnnotations={{"{SYNC_OPTIONS}":"{given}"}}"#);
    let rendered = Rendered::new("restore", &["--set=backup.enabled=true", &common]);
    let claims = rendered.of("PersistentVolumeClaim");
    let options = claims.map(|claim| text(&claim["metadata"]["annotations"][SYNC_OPTIONS]));
    let expected = "Prune=false,Delete=false,ServerSideApply=true";
    assert_eq!(Vec::from_iter(options), [expected; 2]);
}

#[test]
#[ignore = "needs helm"]
fn sync_runs_the_check_of_a_rollback() {
    let variants = [
        "--set=persistence.retentionPolicy.whenScaled=Delete",
        "--set=replicaCount=7",
        "--set=suspend=true",
    ];
    let variants = variants.map(|values| Rendered::new("default", &[values]));
    for rendered in RENDERED.iter().chain(&variants) {
        let rollback = membership_check(rendered, "pre-rollback");
        assert!(rollback.is_some(), "{}", rendered.name);
        let rebuilds =
            ["holdfast-restore", "holdfast-recovery"].map(|job| rendered.has("Job", job));
        let expected = rollback.filter(|_| !rebuilds.contains(&true));
        let sync = membership_check(rendered, "pre-upgrade");
        assert_eq!(sync, expected, "{}", rendered.name);
    }
    let unchecked = Rendered::new("default", &["--set=checks.scaleDown=false"]);
    assert!(!unchecked.text.contains("check-scale-down"));
}

#[test]
#[ignore = "needs helm"]
fn sync_gets_the_full_check_with_credentials_or_without_promotion() {
    for values in [
        "--set=config.auth.clients.web.tokens={web}",
        "--set=extraEnv[0].name=HOLDFAST__AUTH,extraEnv[0].value=x",
        "--set=config.cluster.autopilot.promote=false",
    ] {
        let rendered = Rendered::new("default", &[values]);
        for event in ["pre-upgrade", "pre-rollback"] {
            let variables = membership_check(&rendered, event).unwrap()["env"].to_string();
            assert!(
                variables.contains("HOLDFAST_POD_DOMAIN"),
                "{values} {event}"
            );
        }
    }
}
