//! What the chart does on an upgrade, given the objects of the installed release.

use std::{fs, process::Command};

use holdfast_tests::tools::{outcome, tool};
use serde_json::{Value, json};

use crate::{
    api_server::ApiServer,
    at,
    chart::{CHART, NAMESPACE, RELEASE, RENDERED, Rendered, render, values},
    manifests::{list, pods, text},
    read,
};

const LEARNERS: &str = "learners[0].region=us,learners[0].replicaCount=2";

/// Renders an upgrade from one `--set` to another.
pub(super) fn upgrade(from: &str, to: &str) -> Result<Rendered, String> {
    upgrade_edited(from, |_| {}, to)
}

/// The same, after the API server or a webhook has edited each installed object.
fn upgrade_edited(from: &str, edit: fn(&mut Value), to: &str) -> Result<Rendered, String> {
    let mut installed = Rendered::new("default", &["--set", from]).manifests;
    installed.retain(|object| object["metadata"]["annotations"]["helm.sh/hook"].is_null());
    installed.iter_mut().for_each(edit);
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
#[ignore = "needs helm"]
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
    let surplus = Vec::from_iter((5..64).map(|index| format!("holdfast-{index}")));
    assert_eq!(
        scale_down_check(&Rendered::new("secrets", &[])),
        format!("--best-effort {}", surplus.join(" ")),
        "without access to a cluster"
    );
}

#[test]
#[ignore = "needs helm"]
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
#[ignore = "needs helm"]
fn removing_all_voters_is_checked() {
    let to = format!("{LEARNERS},replicaCount=0,peers[0]=elsewhere:7401");
    let checked = scale_down_check(&upgrade(LEARNERS, &to).unwrap());
    assert_eq!(checked, "holdfast-0 holdfast-1 holdfast-2");
}

#[test]
#[ignore = "needs helm"]
fn scale_down_while_suspending_is_refused() {
    let refused = upgrade("replicaCount=3", "suspend=true,replicaCount=1");
    let refused = refused.err().unwrap();
    assert!(refused.contains("lowered from 3 to 1"), "{refused}");
    upgrade("suspend=true", "restore.snapshot=a.snap,replicaCount=1").unwrap();
}

#[test]
#[ignore = "needs helm"]
fn releases_cannot_share_a_backup_claim() {
    let other = "backup.enabled=true,fullnameOverride=old";
    let refused = upgrade(other, "backup.enabled=true,backup.existingClaim=old-backup");
    let refused = refused.err().unwrap();
    assert!(refused.contains("already saves to the claim"), "{refused}");
    upgrade(other, "backup.enabled=true").unwrap();
    upgrade("backup.enabled=true", "backup.enabled=true").unwrap();
}

#[test]
#[ignore = "needs helm"]
fn changing_the_volume_size_explains_the_procedure() {
    let refused = upgrade("persistence.size=1Gi", "persistence.size=2Gi");
    let refused = refused.err().unwrap();
    assert!(refused.contains("holdfast --cascade=orphan"), "{refused}");
    upgrade("persistence.size=1536Mi", "persistence.size=1.5Gi").unwrap();
}

#[test]
#[ignore = "needs helm"]
fn changes_that_kubernetes_refuses_fail_first() {
    let balancer = "service.type=LoadBalancer";
    let backup = "backup.enabled=true";
    for (kept, value, old, new) in [
        ("region=", "persistence.enabled", "true", "false"),
        ("region=", "persistence.enabled", "false", "true"),
        ("region=", "persistence.storageClass", "", "-"),
        ("region=", "persistence.storageClass", "fast", ""),
        (LEARNERS, "persistence.labels.tier", "gold", "silver"),
        ("fullnameOverride=a", "nameOverride", "a", "b"),
        (balancer, "service.loadBalancerClass", "", "a"),
        (backup, "backup.storageClass", "a", "b"),
        (backup, "backup.size", "1Gi", "1G"),
    ] {
        let [from, to] = [old, new].map(|it| format!("{kept},{value}={it}"));
        let refused = upgrade(&from, &to).err().unwrap();
        let is_explained = refused.contains(value) && refused.contains("Kubernetes refuses");
        assert!(is_explained, "{from} to {to}: {refused}");
        upgrade(&from, &from).unwrap();
    }
    for (from, to, advice) in [
        ("persistence.annotations.a=b", "region=", "--cascade=orphan"),
        (
            "service.ipFamilies={IPv4}",
            "service.ipFamilies={IPv6}",
            "delete service holdfast`",
        ),
        (
            "recovery.pod=holdfast-0",
            "recovery.pod=holdfast-1",
            "delete job holdfast-recovery`",
        ),
    ] {
        let refused = upgrade(from, to).err().unwrap();
        assert!(refused.contains(advice), "{from} to {to}: {refused}");
    }
}

#[test]
#[ignore = "needs helm"]
fn fields_that_others_added_do_not_fail_an_upgrade() {
    let add = |object: &mut Value| match text(&object["kind"]) {
        "StatefulSet" => {
            let claim = &mut object["spec"]["volumeClaimTemplates"][0];
            claim["metadata"]["labels"]["team"] = json!("a");
            claim["spec"]["storageClassName"] = json!("fast");
        }
        "Service" => object["spec"]["loadBalancerClass"] = json!("cloud"),
        "PersistentVolumeClaim" => object["spec"]["storageClassName"] = json!("default"),
        _ => {}
    };
    let values = "service.type=LoadBalancer,backup.enabled=true,persistence.labels.tier=gold";
    upgrade_edited(values, add, &format!("{values},backup.size=1Ti")).unwrap();
}

#[test]
#[ignore = "needs helm"]
fn every_revision_checks_a_rollback() {
    let upgraded = upgrade(LEARNERS, LEARNERS).unwrap();
    for rendered in RENDERED.iter().chain([&upgraded]) {
        let mut nodes = Vec::new();
        for set in rendered.of("StatefulSet") {
            let (name, count) = (text(&set["metadata"]["name"]), &set["spec"]["replicas"]);
            nodes.extend((0..count.as_u64().unwrap()).map(|index| format!("{name}-{index}")));
        }
        let pods = pods(rendered);
        let hook = pods.iter().find(|pod| pod.name().ends_with("rollback"));
        let hook = hook.unwrap();
        let event = &hook.owner["metadata"]["annotations"]["helm.sh/hook"];
        assert_eq!(event, "pre-rollback");
        let arguments = list(&hook.container()["args"]);
        assert_eq!(arguments[1], "--best-effort");
        let mut variables = list(&hook.container()["env"]).iter();
        let kept = variables.find(|it| it["name"] == "HOLDFAST_KEPT_PODS");
        let kept: Vec<&str> = text(&kept.unwrap()["value"]).split(',').collect();
        assert!(nodes.is_empty() || kept == nodes, "{kept:?}");
        assert!(arguments.iter().all(|it| !kept.contains(&text(it))));
    }
    for surplus in ["holdfast-3", "holdfast-63", "holdfast-us-2"] {
        assert!(upgraded.text.contains(&format!("\"{surplus}\"")));
    }
}

#[test]
#[ignore = "needs helm"]
fn scaling_restarts_no_pod() {
    let digest = format!("image.digest=sha256:{}", "0".repeat(64));
    for values in [
        "tls.source=certManager",
        LEARNERS,
        "config.cluster.replicas=3,config.cluster.shards=7",
        "image.tag=v0.10.0-arm64",
        "image.tag=main,image.version=0.1.2",
        "image.tag=main",
        "image.tag=2026.1.5",
        digest.as_str(),
    ] {
        let [before, after] = ["--set=replicaCount=3", "--set=replicaCount=5"].map(|count| {
            let rendered = Rendered::new("default", &["--set", values, count]);
            let sets = rendered.of("StatefulSet");
            Vec::from_iter(sets.map(|set| set["spec"]["template"].clone()))
        });
        assert_eq!(before, after, "{values}");
    }
}

#[test]
#[ignore = "needs helm"]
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
#[ignore = "needs helm"]
fn defaults_of_the_latest_release_render_the_same() {
    let directory = tempfile::tempdir().unwrap();
    let chart = directory.path().join("holdfast");
    outcome(Command::new("cp").arg("-R").arg(at(CHART)).arg(&chart)).unwrap();
    let earlier = read("tests/tests/deploy/defaults-0.1.4.yaml");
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

#[test]
#[ignore = "needs helm"]
fn defaults_that_lack_a_needed_value_are_refused() {
    for (missing, name) in [
        ("checks", "checks"),
        ("checks.immutable", "immutable"),
        ("backup.keep", "keep"),
    ] {
        let refused = render(&[&format!("--set={missing}=null")]).expect_err(missing);
        assert!(
            refused.contains("schema") && refused.contains(name),
            "{refused}"
        );
    }
}

/// Pods of 0.1.4 read the new ConfigMap until they are replaced, and need the key.
#[test]
#[ignore = "needs helm"]
fn every_configuration_has_version_2() {
    let variants = ["2", r#""2""#, "null"].map(|version| {
        Rendered::new(
            "default",
            &[&format!("--set-json=config.version={version}")],
        )
    });
    for rendered in RENDERED.iter().chain(&variants) {
        let maps = rendered.of("ConfigMap");
        let files = Vec::from_iter(maps.filter_map(|map| map["data"].get("holdfastd.yaml")));
        assert!(!files.is_empty(), "{}", rendered.name);
        for file in files {
            let config: Value = serde_saphyr::from_str(text(file)).unwrap();
            assert_eq!(config["version"], 2, "{}", rendered.name);
        }
    }
}

#[test]
#[ignore = "needs helm"]
fn other_versions_are_refused_with_the_upgrade_step() {
    for version in ["1", r#""1""#, "0", "3"] {
        let refused = render(&[&format!("--set-json=config.version={version}")]);
        let refused = refused.expect_err(version);
        assert!(
            refused.contains("with the chart of 0.1.4 first"),
            "{refused}"
        );
    }
}
