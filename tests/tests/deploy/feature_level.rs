//! `config.cluster.max_feature_level`, which reaches the nodes through a file of their image.

use serde_json::Value;

use crate::{
    chart::{Rendered, render},
    manifests::{Pod, list, pods, text},
};

const VARIABLE: &str = "HOLDFAST__CLUSTER__MAX_FEATURE_LEVEL";
const HOLD: &str = "--set=config.cluster.max_feature_level=20";

fn variable<'a>(pod: &Pod<'a>) -> Option<&'a str> {
    let variables = list(&pod.container()["env"]).iter();
    let mut found = variables.filter(|variable| variable["name"] == VARIABLE);
    let value = found.next().map(|variable| text(&variable["value"]));
    assert!(found.next().is_none(), "{} sets it twice", pod.name());
    value
}

/// Returns what the pod reads from its file while the ConfigMaps of `installed` are in place.
fn file<'a>(pod: &Pod<'_>, installed: &'a Rendered) -> Option<&'a str> {
    let setting: Value = serde_saphyr::from_str(variable(pod).unwrap()).unwrap();
    let (directory, key) = text(&setting["file"]).rsplit_once('/').unwrap();
    let mut mounts = list(&pod.container()["volumeMounts"]).iter();
    let mount = mounts
        .find(|mount| mount["mountPath"] == directory)
        .unwrap();
    let mut volumes = list(&pod.spec["volumes"]).iter();
    let volume = volumes.find(|volume| volume["name"] == mount["name"]);
    let name = &volume.unwrap()["configMap"]["name"];
    let mut maps = installed.of("ConfigMap");
    let map = maps.find(|map| map["metadata"]["name"] == *name).unwrap();
    map["data"][key].as_str()
}

fn servers(rendered: &Rendered) -> Vec<Pod<'_>> {
    let mut pods = pods(rendered);
    pods.retain(|pod| pod.container()["command"][0] == "holdfastd");
    pods.retain(|pod| pod.container()["args"][0] != "create-token");
    pods
}

fn node(rendered: &Rendered) -> Pod<'_> {
    let mut pods = pods(rendered).into_iter();
    pods.find(|pod| pod.owner["kind"] == "StatefulSet").unwrap()
}

#[test]
#[ignore = "needs helm"]
fn every_server_reads_the_hold_or_the_users_variable() {
    let spread = "--set=restore.snapshot=a.snap,restore.spread=true";
    let own = format!(r#"--set-json=extraEnv=[{{"name":"{VARIABLE}","value":"21"}}]"#);
    for (case, values, count) in [
        ("production", "--is-upgrade", 3),
        ("restore", "--is-upgrade", 2),
        ("recovery", "--is-upgrade", 2),
        ("placement", spread, 2),
    ] {
        let held = Rendered::new(case, &[values, HOLD]);
        let files = Vec::from_iter(servers(&held).iter().map(|pod| file(pod, &held)));
        assert_eq!(files, vec![Some("20"); count], "{case}");
        assert!(!held.text.contains("max_feature_level"), "{case}");

        let replaced = Rendered::new(case, &[values, HOLD, &own]);
        let variables = Vec::from_iter(servers(&replaced).iter().map(variable));
        assert_eq!(variables, vec![Some("21"); count], "{case}");
    }
}

#[test]
#[ignore = "needs helm"]
fn lifting_the_hold_changes_only_the_file() {
    let held = Rendered::new("default", &[HOLD]);
    for lift in [
        "--is-upgrade",
        "--set=config.cluster.max_feature_level=",
        "--set=config.cluster.max_feature_level=null",
    ] {
        let lifted = Rendered::new("default", &[lift]);
        assert_eq!(node(&lifted).owner, node(&held).owner, "{lift}");
        assert_eq!(file(&node(&held), &lifted), Some("none"), "{lift}");
    }
}

#[test]
#[ignore = "needs helm"]
fn pods_of_another_image_lose_their_file() {
    let held = Rendered::new("default", &[HOLD]);
    let digest = format!("--set=image.digest=sha256:{}", "0".repeat(64));
    for image in ["--set=image.tag=0.1.4", "--set=image.tag=main", &digest] {
        let reverted = Rendered::new("default", &[image]);
        assert_eq!(file(&node(&held), &reverted), None, "{image}");
    }
}

#[test]
#[ignore = "needs helm"]
fn hold_restarts_no_pod_of_any_image() {
    let digest = format!("--set=image.digest=sha256:{}", "0".repeat(64));
    for image in ["--set=image.tag=main", "--set=image.tag=0.99.0", &digest] {
        let free = Rendered::new("default", &[image]);
        let held = Rendered::new("default", &[image, HOLD]);
        assert_eq!(node(&free).owner, node(&held).owner, "{image}");
        assert_eq!(file(&node(&free), &held), Some("20"), "{image}");
    }
}

#[test]
#[ignore = "needs helm"]
fn level_must_be_a_positive_integer() {
    for level in ["0", "-1", "1.5", "true", r#""latest""#, r#"{"file":"a"}"#] {
        let set = format!("--set-json=config.cluster.max_feature_level={level}");
        let refused = render(&[&set]).expect_err(level);
        assert!(refused.contains("max_feature_level"), "{level}: {refused}");
    }
}
