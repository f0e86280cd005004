//! What holds for all that the chart renders, whatever the values.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::chart::{RENDERED, Rendered};

const COMPONENT: &str = "app.kubernetes.io/component";
const OF_A_RELEASE: [&str; 2] = ["app.kubernetes.io/instance", "app.kubernetes.io/name"];

/// Pods that run one of our programs.
pub(super) struct Pod<'a> {
    /// What makes it, or itself.
    pub(super) owner: &'a Value,
    pub(super) spec: &'a Value,
    labels: &'a Value,
}

impl<'a> Pod<'a> {
    pub(super) fn name(&self) -> &'a str {
        text(&self.owner["metadata"]["name"])
    }

    pub(super) fn container(&self) -> &'a Value {
        &self.spec["containers"][0]
    }
}

pub(super) fn pods(rendered: &Rendered) -> Vec<Pod<'_>> {
    let mut pods = Vec::new();
    for owner in &rendered.manifests {
        let pod = match text(&owner["kind"]) {
            "StatefulSet" | "Job" => &owner["spec"]["template"],
            "CronJob" => &owner["spec"]["jobTemplate"]["spec"]["template"],
            "Pod" => owner,
            _ => continue,
        };
        pods.push(Pod {
            owner,
            spec: &pod["spec"],
            labels: &pod["metadata"]["labels"],
        });
    }
    pods
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn keys(map: &Value) -> Vec<&str> {
    let keys = map.as_object().into_iter().flat_map(|map| map.keys());
    keys.map(String::as_str).collect()
}

fn selects(selector: &Value, labels: &Value) -> bool {
    let wanted = selector.as_object().unwrap();
    wanted
        .iter()
        .all(|(name, value)| labels.get(name) == Some(value))
}

/// Every selector finds nodes, and never the pods of tests and of recovery.
#[test]
#[ignore = "needs helm"]
fn selectors_find_nodes_and_nothing_else() {
    for rendered in RENDERED.iter() {
        let selectors = rendered.manifests.iter().filter_map(|manifest| {
            let selector = match text(&manifest["kind"]) {
                "Service" => manifest["spec"].get("selector"),
                "StatefulSet" | "PodDisruptionBudget" => {
                    manifest["spec"]["selector"].get("matchLabels")
                }
                "NetworkPolicy" => manifest["spec"]["podSelector"].get("matchLabels"),
                _ => None,
            };
            // This label is Kubernetes' own.
            selector.filter(|selector| selector.get("statefulset.kubernetes.io/pod-name").is_none())
        });
        for selector in selectors {
            let pods = pods(rendered);
            let found: BTreeSet<&str> = pods
                .iter()
                .filter(|pod| selects(selector, pod.labels))
                .map(|pod| text(&pod.owner["kind"]))
                .collect();
            let found: Vec<&str> = found.into_iter().collect();
            assert_eq!(found, ["StatefulSet"], "{}: {selector}", rendered.name);
        }
    }
}

/// Kubernetes refuses an upgrade that would change them.
#[test]
#[ignore = "needs helm"]
fn immutable_labels_carry_no_version() {
    for set in RENDERED.iter().flat_map(|all| all.of("StatefulSet")) {
        for claim in list(&set["spec"]["volumeClaimTemplates"]) {
            assert_eq!(keys(&claim["metadata"]["labels"]), OF_A_RELEASE);
        }
        let mut selector = keys(&set["spec"]["selector"]["matchLabels"]);
        selector.retain(|label| *label != COMPONENT);
        assert_eq!(selector, OF_A_RELEASE);
    }
}

#[test]
#[ignore = "needs helm"]
fn pods_are_unprivileged_and_images_pinned() {
    for rendered in RENDERED.iter() {
        for pod in pods(rendered) {
            let (name, spec, container) = (pod.name(), pod.spec, pod.container());
            let at = |value: &Value, path: &str| value.pointer(path).cloned().unwrap_or_default();
            for (path, wanted) in [
                ("/securityContext/runAsNonRoot", Value::from(true)),
                (
                    "/securityContext/seccompProfile/type",
                    "RuntimeDefault".into(),
                ),
                ("/automountServiceAccountToken", false.into()),
                ("/enableServiceLinks", false.into()),
            ] {
                assert_eq!(at(spec, path), wanted, "{}: {name}: {path}", rendered.name);
            }
            for (path, wanted) in [
                ("/securityContext/readOnlyRootFilesystem", Value::from(true)),
                ("/securityContext/allowPrivilegeEscalation", false.into()),
                ("/securityContext/capabilities/drop/0", "ALL".into()),
            ] {
                assert_eq!(
                    at(container, path),
                    wanted,
                    "{}: {name}: {path}",
                    rendered.name
                );
            }
            let (_, version) = text(&container["image"]).rsplit_once(':').unwrap();
            assert!(!["", "latest"].contains(&version), "{name}: {container}");
        }
    }
}

#[test]
#[ignore = "needs helm"]
fn every_port_and_mount_is_wired_up() {
    for rendered in RENDERED.iter() {
        for pod in pods(rendered) {
            let (container, name) = (pod.container(), pod.name());
            let volumes: Vec<&str> = list(&pod.spec["volumes"])
                .iter()
                .map(|volume| text(&volume["name"]))
                .chain(
                    list(&pod.owner["spec"]["volumeClaimTemplates"])
                        .iter()
                        .map(|claim| text(&claim["metadata"]["name"])),
                )
                .collect();
            for mount in list(&container["volumeMounts"]) {
                let volume = text(&mount["name"]);
                assert!(
                    volumes.contains(&volume),
                    "{}: {name}: {volume}",
                    rendered.name
                );
            }
            let ports = list(&container["ports"]).iter();
            let ports: BTreeSet<&str> = ports.map(|port| text(&port["name"])).collect();
            if !ports.is_empty() {
                assert_eq!(
                    ports,
                    used(rendered, container),
                    "{}: {name}",
                    rendered.name
                );
            }
        }
    }
}

/// The ports that Services, network policies and probes name.
fn used<'a>(rendered: &'a Rendered, container: &'a Value) -> BTreeSet<&'a str> {
    let services = rendered
        .of("Service")
        .flat_map(|service| list(&service["spec"]["ports"]))
        .map(|port| &port["targetPort"]);
    let policies = rendered
        .of("NetworkPolicy")
        .flat_map(|policy| list(&policy["spec"]["ingress"]))
        .flat_map(|rule| list(&rule["ports"]))
        .map(|port| &port["port"]);
    let probes = ["startupProbe", "livenessProbe", "readinessProbe"]
        .into_iter()
        .filter_map(|probe| container[probe].pointer("/httpGet/port"));
    services.chain(policies).chain(probes).map(text).collect()
}

/// Peers are the release's own pods, unless others come over load balancers, with certificates.
#[test]
#[ignore = "needs helm"]
fn only_the_releases_own_pods_reach_the_peer_port() {
    for rendered in RENDERED.iter() {
        for policy in rendered.of("NetworkPolicy") {
            let mut rules = list(&policy["spec"]["ingress"]).iter();
            let peers = rules
                .find(|rule| rule["ports"][0]["port"] == "peer")
                .unwrap();
            let from = list(&peers["from"]);
            if rendered.text.contains("tls-peer") && from.is_empty() {
                continue;
            }
            assert_eq!(from.len(), 1, "{}: {peers}", rendered.name);
            assert_eq!(keys(&from[0]["podSelector"]["matchLabels"]), OF_A_RELEASE);
        }
    }
}

#[test]
#[ignore = "needs helm"]
fn restricting_clients_restricts_every_port() {
    for (arguments, expected) in [
        (&[][..], &["web", "monitoring"][..]),
        (&["--set=networkPolicy.monitoring=null"], &["web"]),
    ] {
        let rendered = Rendered::new("extras", arguments);
        let policy = rendered.of("NetworkPolicy").next().unwrap();
        let rules = list(&policy["spec"]["ingress"]);
        let namespaces = |port: &str| -> Vec<&str> {
            let rules = rules.iter().filter(|rule| rule["ports"][0]["port"] == port);
            rules
                .flat_map(|rule| list(&rule["from"]))
                .filter_map(|source| source.pointer("/namespaceSelector/matchLabels"))
                .map(|labels| text(&labels["kubernetes.io/metadata.name"]))
                .collect()
        };
        assert_eq!(namespaces("client"), ["web"]);
        assert_eq!(namespaces("admin"), expected);
        for rule in rules {
            let sources = list(&rule["from"]);
            assert!(!sources.is_empty(), "open to all pods: {rule}");
            // The instance label alone would match every pod of a parent chart.
            for selector in sources
                .iter()
                .filter_map(|source| source.get("podSelector"))
            {
                assert!(keys(&selector["matchLabels"]).len() > 1, "{rule}");
            }
        }
    }
}

#[test]
#[ignore = "needs helm"]
fn admin_port_stays_open_for_an_unlisted_scraper() {
    let open_ports = |arguments: &[&str]| -> Vec<String> {
        let clients = "--set=networkPolicy.clients[0].podSelector.matchLabels.app=web";
        let rendered = Rendered::new("default", &[&[clients][..], arguments].concat());
        let policy = rendered.of("NetworkPolicy").next().unwrap();
        let rules = list(&policy["spec"]["ingress"]).iter();
        rules
            .filter(|rule| list(&rule["from"]).is_empty())
            .map(|rule| text(&rule["ports"][0]["port"]).to_owned())
            .collect()
    };
    assert!(open_ports(&[]).is_empty());
    assert!(open_ports(&[r"--set-string=podAnnotations.prometheus\.io/scrape=false"]).is_empty());
    for scraper in [
        "--set=metrics.serviceMonitor.enabled=true",
        "--set=extraObjects[0].kind=PodMonitor",
        r"--set-string=podAnnotations.prometheus\.io/scrape=true",
        r"--set-string=service.annotations.prometheus\.io/scrape=true",
    ] {
        assert_eq!(open_ports(&[scraper]), ["admin"], "{scraper}");
        for monitoring in [
            "--set=networkPolicy.monitoring[0].podSelector.matchLabels.app=prometheus",
            "--set-json=networkPolicy.monitoring=[]",
        ] {
            let open = open_ports(&[scraper, monitoring]);
            assert!(open.is_empty(), "{scraper} {monitoring}: {open:?}");
        }
    }
}

#[test]
#[ignore = "needs helm"]
fn platform_values_reach_the_pods() {
    let rendered = Rendered::new("platform", &["--set=podSecurityContext.fsGroup=1000680000"]);
    let pods = pods(&rendered);
    assert_eq!(pods.len(), 7, "nodes, three hooks, token, test and backup");
    for pod in &pods {
        let (name, container) = (pod.name(), pod.container());
        let context = &pod.spec["securityContext"];
        assert_eq!(context["fsGroup"], 1_000_680_000, "{name}");
        assert!(context.get("runAsUser").is_none(), "{name}");
        assert!(text(&container["image"]).starts_with("platform/"), "{name}");
        // Helm 4 rejects a variable that is listed twice.
        let variables = list(&container["env"]);
        let names: BTreeSet<&str> = variables.iter().map(|one| text(&one["name"])).collect();
        assert_eq!(names.len(), variables.len(), "{name}");
        for variable in variables {
            if text(&variable["name"]).starts_with("HOLDFAST__LISTEN__") {
                assert!(text(&variable["value"]).starts_with("[::]:"), "{variable}");
            }
        }
        // The chart's account does not exist yet when a hook runs.
        let is_hook = name.contains("-check-");
        assert_eq!(pod.spec["serviceAccountName"].is_null(), is_hook, "{name}");
    }
    for service in rendered.of("Service") {
        assert_eq!(service["spec"]["ipFamilies"][0], "IPv6");
    }
}

#[test]
#[ignore = "needs helm"]
fn network_policy_admits_the_charts_own_clients() {
    let rendered = Rendered::new("extras", &["--set=backup.enabled=true"]);
    let policy = rendered.of("NetworkPolicy").next().unwrap();
    let sources = list(&policy["spec"]["ingress"][0]["from"]);
    let mut clients = pods(&rendered);
    clients.retain(|pod| pod.container()["command"][0] == "holdfast");
    assert!(clients.len() >= 3);
    for pod in clients {
        let is_admitted = sources
            .iter()
            .filter_map(|source| source.pointer("/podSelector/matchLabels"))
            .any(|selector| selects(selector, pod.labels));
        assert!(is_admitted, "{}", pod.name());
    }
}

#[test]
#[ignore = "needs helm"]
fn jobs_follow_a_promoted_region() {
    let rendered = Rendered::new("production", &["--set=learners[0].role=voter"]);
    let pods = pods(&rendered);
    let variables = pods.iter().flat_map(|pod| list(&pod.container()["env"]));
    let endpoints: BTreeSet<&str> = variables
        .filter(|variable| variable["name"] == "HOLDFAST_ENDPOINTS")
        .filter_map(|variable| text(&variable["value"]).split(',').next())
        .collect();
    assert_eq!(
        endpoints,
        BTreeSet::from(["holdfast-us-east.cache.svc:7400"])
    );
}

#[test]
#[ignore = "needs helm"]
fn placed_nodes_take_their_pods_zone_unless_one_is_set() {
    let zones = |case: &str, arguments: &[&str]| -> Vec<String> {
        let rendered = Rendered::new(case, arguments);
        let sets = rendered.of("StatefulSet");
        sets.flat_map(|set| list(&set["spec"]["template"]["spec"]["containers"][0]["env"]))
            .filter(|variable| variable["name"] == "HOLDFAST__NODE__ZONE")
            .map(|variable| text(&variable["value"]).to_owned())
            .collect()
    };
    let of_pod = r#""$(NODE_POD_ZONE)""#;
    assert!(zones("default", &[]).is_empty());
    let without_lookup = "--set=zoneLookup.enabled=false";
    assert_eq!(zones("placement", &[without_lookup]), [of_pod]);
    assert!(zones("placement", &["--set=config.node.zone=a"]).is_empty());
    let learners = "--set=learners[0].region=us,learners[0].replicaCount=1,learners[0].zone=b";
    assert_eq!(zones("placement", &[learners]), [of_pod, "b"]);
}
