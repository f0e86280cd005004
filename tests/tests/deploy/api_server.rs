//! A read-only mock of the Kubernetes API, for templates that look up objects.

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader, Write},
    net::{TcpListener, TcpStream},
    thread,
};

use holdfast_tests::tools::outcome;
use serde_json::{Value, json};

use crate::chart::{NAMESPACE, helm};

const RBAC: &str = "rbac.authorization.k8s.io/v1";

/// Group and version, kind, and its name in paths.
pub(super) const KINDS: [(&str, &str, &str); 20] = [
    ("v1", "ConfigMap", "configmaps"),
    ("v1", "PersistentVolumeClaim", "persistentvolumeclaims"),
    ("v1", "Pod", "pods"),
    ("v1", "Secret", "secrets"),
    ("v1", "Service", "services"),
    ("v1", "ServiceAccount", "serviceaccounts"),
    ("apps/v1", "StatefulSet", "statefulsets"),
    ("batch/v1", "CronJob", "cronjobs"),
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
    ("networking.k8s.io/v1", "Ingress", "ingresses"),
    ("networking.k8s.io/v1", "NetworkPolicy", "networkpolicies"),
    ("policy/v1", "PodDisruptionBudget", "poddisruptionbudgets"),
    (RBAC, "ClusterRole", "clusterroles"),
    (RBAC, "ClusterRoleBinding", "clusterrolebindings"),
    (RBAC, "Role", "roles"),
    (RBAC, "RoleBinding", "rolebindings"),
];

/// Serves until the process exits.
pub(super) struct ApiServer {
    address: String,
}

impl ApiServer {
    pub(super) fn start(objects: Vec<Value>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        thread::spawn(move || {
            for connection in listener.incoming() {
                let (connection, objects) = (connection.unwrap(), objects.clone());
                thread::spawn(move || answer(connection, &objects));
            }
        });
        Self { address }
    }

    /// Runs a helm command as a dry run against this server.
    pub(super) fn dry_run(&self, command: &str, arguments: &[&str]) -> Result<String, String> {
        let cache = tempfile::tempdir().unwrap();
        outcome(
            helm(command)
                .env("KUBECACHEDIR", cache.path())
                .args(["--dry-run=server", "--disable-openapi-validation"])
                .args(["--kube-apiserver", &self.address])
                .args(arguments),
        )
    }
}

fn answer(connection: TcpStream, objects: &[Value]) -> std::io::Result<()> {
    let mut lines = BufReader::new(&connection).lines();
    let first = lines.next().transpose()?.unwrap_or_default();
    while lines
        .next()
        .transpose()?
        .is_some_and(|line| !line.is_empty())
    {}
    let path = first.split([' ', '?']).nth(1).unwrap_or_default();
    let (status, body) = match discovery(path).or_else(|| stored(path, objects)) {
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

/// Returns one object, or the list of all objects of a kind.
fn stored(path: &str, objects: &[Value]) -> Option<Value> {
    let (_, resource) = path.split_once(&format!("/namespaces/{NAMESPACE}/"))?;
    let (plural, name) = resource.split_once('/').unwrap_or((resource, ""));
    let (version, kind, _) = *KINDS.iter().find(|known| known.2 == plural)?;
    let mut items = objects.to_vec();
    items.retain(|object| object["kind"] == kind);
    for item in &mut items {
        item["apiVersion"] = version.into();
    }
    if name.is_empty() {
        return Some(json!({"kind": format!("{kind}List"), "apiVersion": version, "items": items}));
    }
    items
        .into_iter()
        .find(|item| item["metadata"]["name"] == name)
}

fn discovery(path: &str) -> Option<Value> {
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
        path => {
            let asked = path.strip_prefix("/apis/").or(path.strip_prefix("/api/"))?;
            let of = KINDS.iter().filter(|(version, ..)| *version == asked).map(|(_, kind, plural)| {
                json!({"name": plural, "singularName": "", "kind": kind, "namespaced": !kind.starts_with("Cluster"), "verbs": ["get", "list"]})
            });
            let of: Vec<Value> = of.collect();
            (!of.is_empty()).then(
                || json!({"kind": "APIResourceList", "groupVersion": asked, "resources": of}),
            )?
        }
    })
}
