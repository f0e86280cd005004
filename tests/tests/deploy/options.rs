//! Optional values whose effect the golden files do not show.

use serde_json::{Value, json};

use crate::{
    api_server::ApiServer,
    chart::Rendered,
    manifests::{list, pods, text},
};

/// Returns the claim template, and the claims for a restore and for backups.
fn claims(set: &str) -> [Value; 3] {
    let rendered = Rendered::new("restore", &["--set=backup.enabled=true", "--set", set]);
    let claim = |name: &str| {
        let mut claims = rendered.of("PersistentVolumeClaim");
        let found = claims.find(|claim| claim["metadata"]["name"] == name);
        found.unwrap().clone()
    };
    let nodes = rendered.of("StatefulSet").next().unwrap();
    let template = nodes["spec"]["volumeClaimTemplates"][0].clone();
    [template, claim("data-holdfast-0"), claim("holdfast-backup")]
}

#[test]
#[ignore = "needs helm"]
fn dash_selects_the_empty_storage_class() {
    for (class, expected) in [("", None), ("-", Some("")), ("fast", Some("fast"))] {
        let set = format!("persistence.storageClass={class},backup.storageClass={class}");
        for claim in claims(&set) {
            let name = claim["spec"]["storageClassName"].as_str();
            assert_eq!(name, expected, "{claim}");
        }
    }
}

#[test]
#[ignore = "needs helm"]
fn persistence_labels_reach_the_data_claims() {
    let labelled = claims("persistence.labels.tier=gold")
        .map(|claim| claim["metadata"]["labels"]["tier"] == "gold");
    assert_eq!(labelled, [true, true, false]);
}

#[test]
#[ignore = "needs helm"]
fn only_one_service_gets_the_node_port() {
    let rendered = Rendered::new(
        "production",
        &["--set=service.type=NodePort,service.nodePort=30400"],
    );
    let owners: Vec<&str> = rendered
        .of("Service")
        .filter(|service| service["spec"]["ports"][0]["nodePort"] == 30400)
        .map(|service| text(&service["metadata"]["name"]))
        .collect();
    assert_eq!(owners, ["holdfast"]);
}

#[test]
#[ignore = "needs helm"]
fn ingress_routes_to_the_client_port_by_default() {
    let ingress =
        "--set=ingress.enabled=true,ingress.hosts[0].host=a,ingress.hosts[0].paths[0].path=/v1";
    for access in [
        "--set=token.enabled=auto",
        "--set=token.enabled=false,tls.source=certManager",
        "--set=token.enabled=false,config.auth.public.read={a}",
        "--set=token.enabled=false,ingress.allowUnauthenticated=true",
    ] {
        let rendered = Rendered::new("default", &[ingress, access]);
        let rules = &rendered.of("Ingress").next().unwrap()["spec"]["rules"];
        let backend = json!({"service": {"name": "holdfast", "port": {"name": "client"}}});
        let path = json!({"path": "/v1", "pathType": "Prefix", "backend": backend});
        assert_eq!(*rules, json!([{"host": "a", "http": {"paths": [path]}}]));
    }
}

#[test]
#[ignore = "needs helm"]
fn ingress_routes_a_host_to_its_proxy() {
    let hosts = r#"--set-json=ingress.hosts=[{"host":"a"},{"host":"b","proxy":"api"}]"#;
    let enable = "--set=ingress.enabled=true,ingress.allowUnauthenticated=true";
    let rendered = Rendered::new("extras", &[enable, hosts]);
    let rules = list(&rendered.of("Ingress").next().unwrap()["spec"]["rules"]).iter();
    let ports = rules.map(|it| text(&it["http"]["paths"][0]["backend"]["service"]["port"]["name"]));
    assert_eq!(Vec::from_iter(ports), ["client", "proxy-8080"]);
}

#[test]
#[ignore = "needs helm"]
fn rule_labels_are_added_to_alerts_only() {
    let rules = |arguments: &[&str]| -> Vec<Value> {
        let rendered = Rendered::new("production", arguments);
        let groups = list(&rendered.of("PrometheusRule").next().unwrap()["spec"]["groups"]);
        groups
            .iter()
            .flat_map(|group| list(&group["rules"]))
            .cloned()
            .collect()
    };
    let mut expected = rules(&[]);
    for rule in &mut expected {
        if rule.get("alert").is_some() {
            rule["labels"]["team"] = "cache".into();
        }
    }
    let labelled = rules(&["--set=metrics.prometheusRule.additionalRuleLabels.team=cache"]);
    assert!(
        labelled
            .iter()
            .any(|rule| rule["labels"]["team"] == "cache")
    );
    assert_eq!(labelled, expected);
}

#[test]
#[ignore = "needs helm"]
fn rules_record_whether_the_release_is_meant_to_run() {
    for (argument, expected) in [
        ("--set=suspend=false", "vector(1)"),
        ("--set=suspend=true", "vector(0)"),
    ] {
        let rendered = Rendered::new("production", &[argument]);
        let groups = list(&rendered.of("PrometheusRule").next().unwrap()["spec"]["groups"]);
        let record = &groups[1]["rules"][0];
        assert_eq!(record["record"], "holdfast:release:running");
        assert_eq!(record["expr"], expected);
        let scraped = &rendered.of("ServiceMonitor").next().unwrap()["spec"]["endpoints"][0];
        assert_eq!(
            record["labels"]["job"],
            scraped["relabelings"][0]["replacement"]
        );
    }
}

#[test]
#[ignore = "needs helm"]
fn foreign_image_is_never_run() {
    let new_namespace = ApiServer::start(Vec::new());
    let ca = json!({"kind": "ConfigMap", "metadata": {"name": "kube-root-ca.crt"}});
    let namespace = ApiServer::start(vec![ca]);
    for (image, is_foreign) in [
        ("image.tag=", true),
        ("image.tag=0.1.4", true),
        ("image.registry=", true),
        ("global.imageRegistry=docker.io", true),
        (
            "image.registry=,image.repository=ghcr.io/holdfast/holdfast",
            true,
        ),
        ("image.pullPolicy=Never", false),
        ("image.repository=owner/holdfast", false),
        ("image.repository=holdfast/holdfast-fork", false),
        ("global.imageRegistry=localhost:5000", false),
    ] {
        for pod in pods(&Rendered::new("production", &["--set", image])) {
            let name = text(&pod.container()["image"]);
            assert_eq!(name.contains(".invalid/"), is_foreign, "{image}: {name}");
        }
        for outcome in [
            new_namespace.dry_run("install", &["--set", image]),
            namespace.dry_run("template", &["--is-upgrade", "--set", image]),
        ] {
            let is_refused = outcome.map_err(|error| error.contains("set image.registry"));
            assert_eq!(is_refused.err(), is_foreign.then_some(true), "{image}");
        }
    }
}

#[test]
#[ignore = "needs helm"]
fn readiness_paces_a_rollout_where_kubernetes_may_not() {
    let delay = |arguments: &[&str]| {
        let rendered = Rendered::new("default", arguments);
        let spec = &rendered.of("StatefulSet").next().unwrap()["spec"];
        assert_eq!(spec["minReadySeconds"], 30);
        spec["template"]["spec"]["containers"][0]["readinessProbe"]["initialDelaySeconds"].as_u64()
    };
    let cluster = [
        "--api-versions=v1/Secret",
        "--set=image.repository=owner/holdfast",
    ];
    for (version, own, expected) in [
        ("v1.29.0", "null", Some(30)),
        ("v1.33.4-eks-1", "5", Some(30)),
        ("v1.33.4", "45", Some(45)),
        ("v1.34.0-gke.1", "null", None),
        ("v1.35.0", "5", Some(5)),
    ] {
        let mut arguments = Vec::from(cluster);
        let set = format!("--set=probes.readiness.initialDelaySeconds={own}");
        arguments.extend(["--kube-version", version]);
        arguments.extend((own != "null").then_some(&*set));
        assert_eq!(delay(&arguments), expected, "{version}");
    }
    assert_eq!(delay(&["--kube-version=1.35.0"]), Some(30), "no cluster");
}
