//! What the chart makes of `config`: files and variables that the real holdfastd accepts, with
//! certificates that have just the names which the chart asks cert-manager for; and a restart of the
//! nodes only where they need one.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use holdfast_tests::tools::outcome;
use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use serde_json::Value;
use tempfile::TempDir;

use crate::{
    HOLDFAST, HOLDFASTD,
    chart::{NAMESPACE, RELEASE, RENDERED, Rendered, render},
    manifests::{Pod, list, pods, text},
    read,
};

/// Everything that holdfastd may be told by `config`, each with a change.
const CHANGES: [(&str, &str); 19] = [
    ("version", "config.version=2"),
    ("auth", "config.auth.public.read={a}"),
    ("cluster", "config.cluster.shards=2"),
    ("doors", "config.doors.cachish.public_404=true"),
    ("drain", "config.drain.endpoints_lag=1s"),
    ("failover", "config.failover.after=10s"),
    ("limits", "config.limits.max_connections=9"),
    ("logging", "config.logging.slow=2s"),
    ("memory", "config.memory.max_bytes=1GiB"),
    ("node", "config.node.zone=a"),
    ("policies", "config.policies[0].match=a"),
    ("policy_defaults", "config.policy_defaults.ttl=1s"),
    ("reads", "config.reads.session_wait=1s"),
    ("redis", "config.redis.mode=cluster"),
    ("secrets", "config.secrets.a.env=A"),
    ("security", "config.security.insecure=false"),
    ("storage", "config.storage.log_keep_bytes=9GiB"),
    ("tls", "config.tls.client.mode=permissive"),
    ("upstreams", "config.upstreams.a.http.url=http://a"),
];
/// What the chart says by variables of the pod.
const OF_THE_POD: [&str; 2] = ["advertise", "listen"];

/// What a pod has mounted, in a directory of its own.
struct Mounted {
    directory: TempDir,
    config: PathBuf,
}

impl Mounted {
    fn new(rendered: &Rendered, pod: &Pod<'_>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let at = |path: &str| directory.path().join(path.trim_start_matches('/'));
        let config = rendered
            .of("ConfigMap")
            .find_map(|map| map["data"].get("holdfastd.yaml"));
        let config = text(config.unwrap());
        let authority = Authority::new();
        for volume in list(&pod.spec["volumes"]) {
            let Some(secret) = volume["secret"]["secretName"].as_str() else {
                continue;
            };
            let mounts = list(&pod.container()["volumeMounts"]).iter();
            let mount = mounts.clone().find(|mount| mount["name"] == volume["name"]);
            let mounted = text(&mount.unwrap()["mountPath"]);
            fs::create_dir_all(at(mounted)).unwrap();
            if mounted.starts_with("/tls/") {
                authority.issue(&asked(rendered, secret), &at(mounted));
            }
        }
        // Credentials: each another one.
        let parsed: Value = serde_saphyr::from_str(config).unwrap();
        for secret in parsed["secrets"]
            .as_object()
            .into_iter()
            .flat_map(|all| all.values())
        {
            let file = text(&secret["file"]);
            let written = fs::write(at(file), file);
            written.unwrap_or_else(|error| {
                panic!("{}: {file} is not mounted: {error}", rendered.name)
            });
        }
        let root = directory.path().display();
        let config = ["/tls/", "/secrets/"]
            .iter()
            .fold(config.to_owned(), |config, place| {
                config.replace(&format!(": {place}"), &format!(": {root}{place}"))
            });
        let file = at("holdfastd.yaml");
        fs::write(&file, config).unwrap();
        Self {
            directory,
            config: file,
        }
    }

    fn check(&self, variables: &[(String, String)]) -> Result<String, String> {
        let mut check = Command::new(HOLDFASTD);
        check.env_clear().envs(variables.iter().cloned());
        outcome(
            check
                .arg("check-config")
                .arg(&self.config)
                .current_dir(&self.directory),
        )
    }
}

/// Who vouches for all certificates of a test.
struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
}

impl Authority {
    fn new() -> Self {
        let mut authority = CertificateParams::new([]).unwrap();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let certificate = authority.self_signed(&key).unwrap().pem();
        Self {
            issuer: Issuer::new(authority, key),
            certificate,
        }
    }

    /// As a Secret of type `kubernetes.io/tls` has it.
    fn issue(&self, holder: &CertificateParams, directory: &Path) {
        let key = KeyPair::generate().unwrap();
        let certificate = holder.signed_by(&key, &self.issuer).unwrap().pem();
        for (file, text) in [
            ("tls.crt", certificate),
            ("tls.key", key.serialize_pem()),
            ("ca.crt", self.certificate.clone()),
        ] {
            fs::write(directory.join(file), text).unwrap();
        }
    }
}

/// What the chart asks cert-manager for; else what the chart's README says of certificates that exist.
fn asked(rendered: &Rendered, secret: &str) -> CertificateParams {
    let asked = rendered
        .of("Certificate")
        .find(|asked| asked["spec"]["secretName"] == secret);
    let Some(asked) = asked else {
        let names = vec![format!("*.{RELEASE}-headless.{NAMESPACE}.svc")];
        return CertificateParams::new(names).unwrap();
    };
    let spec = &asked["spec"];
    let names = list(&spec["dnsNames"])
        .iter()
        .chain(list(&spec["ipAddresses"]));
    let names: Vec<String> = names.map(|name| text(name).to_owned()).collect();
    let mut holder = CertificateParams::new(names).unwrap();
    let usages = list(&spec["usages"]).iter().map(|usage| match text(usage) {
        "server auth" => ExtendedKeyUsagePurpose::ServerAuth,
        "client auth" => ExtendedKeyUsagePurpose::ClientAuth,
        other => panic!("{secret}: `{other}` is not known here"),
    });
    holder.extended_key_usages = usages.collect();
    holder
}

/// As the kubelet makes them for a pod of this name.
fn variables(container: &Value, pod: &str) -> Vec<(String, String)> {
    let mut variables: Vec<(String, String)> = Vec::new();
    for variable in list(&container["env"]) {
        let value = match variable.pointer("/valueFrom/fieldRef/fieldPath") {
            Some(path) if path == "metadata.name" => pod.to_owned(),
            // The kubelet gives a label that the pod lacks as an empty variable.
            Some(path) if text(path).starts_with("metadata.labels[") => String::new(),
            Some(path) => panic!("{pod}: {path} is not known here"),
            None => variables.iter().fold(
                text(&variable["value"]).to_owned(),
                |value, (name, known)| value.replace(&format!("$({name})"), known),
            ),
        };
        assert!(!value.contains("$("), "{variable}");
        variables.push((text(&variable["name"]).to_owned(), value));
    }
    variables
}

#[test]
#[ignore = "needs helm"]
fn holdfastd_accepts_every_configuration() {
    for rendered in RENDERED.iter() {
        for pod in pods(rendered)
            .iter()
            .filter(|pod| pod.owner["kind"] == "StatefulSet")
        {
            let mounted = Mounted::new(rendered, pod);
            let first = format!("{}-0", pod.name());
            for variables in [Vec::new(), variables(pod.container(), &first)] {
                let checked = mounted.check(&variables);
                assert!(
                    checked.is_ok(),
                    "{}: {}: {}with {variables:?}",
                    rendered.name,
                    pod.name(),
                    checked.unwrap_err()
                );
            }
        }
    }
}

#[test]
#[ignore = "needs helm"]
fn body_escapes_survive_template_expansion() {
    let escapes = "{{key} {{1} ${{secret:a} {{{key} {{key}} {key}";
    for (body, expected) in [
        (escapes, escapes),
        ("{{key} {{ .Release.Namespace }} {{2}", "{{key} cache {{2}"),
        (r#"{{ "{{" }}key} {{`{{key}`}}"#, "{{key} {{key}"),
        (r#"{{ "}} {{key}" | upper }} {{1}}"#, "}} {{KEY} 1"),
    ] {
        let set = format!("--set-literal=config.upstreams.a.http.body={body}");
        let rendered = Rendered::new("default", &[&set]);
        let map = rendered.of("ConfigMap").next().unwrap();
        let config: Value = serde_saphyr::from_str(text(&map["data"]["holdfastd.yaml"])).unwrap();
        assert_eq!(config["upstreams"]["a"]["http"]["body"], expected);
    }
}

/// Runs the configuration hook as its pod would, with the files in `missing` deleted.
fn run_hook(arguments: &[&str], missing: &[&str]) -> Result<String, String> {
    let rendered = Rendered::new("production", arguments);
    let pods = pods(&rendered);
    let hook = pods.iter().find(|pod| pod.name().ends_with("check-config"));
    let hook = hook.unwrap();
    let mounted = Mounted::new(&rendered, hook);
    let root = mounted.directory.path();
    for file in missing {
        fs::remove_file(root.join(file)).unwrap();
    }
    let mut variables = variables(hook.container(), hook.name());
    for (name, value) in &mut variables {
        if name == "HOLDFAST_PENDING_DIRS" {
            let moved = |directory: &str| format!("{}{directory}", root.display());
            *value = value.split(',').map(moved).collect::<Vec<_>>().join(",");
        }
    }
    mounted.check(&variables)
}

#[test]
#[ignore = "needs helm"]
fn hook_rejects_typos_but_not_secrets_that_follow() {
    const UPGRADE: &str = "--is-upgrade";
    let peer = ["tls/peer/tls.crt", "tls/peer/tls.key", "tls/peer/ca.crt"];
    let secret = [
        "secrets/cache-credentials/web",
        "secrets/cache-credentials/profiles",
    ];
    run_hook(&[UPGRADE], &[]).unwrap();
    run_hook(&[UPGRADE], &peer).unwrap();
    run_hook(&[], &secret).unwrap();
    let before_the_token = run_hook(&[UPGRADE], &["secrets/holdfast-token/token"]).unwrap();
    assert!(!before_the_token.contains("pending"), "{before_the_token}");

    let missing_secret = run_hook(&[UPGRADE], &secret).unwrap_err();
    assert!(missing_secret.contains(secret[0]), "{missing_secret}");
    let missing_key = run_hook(&[], &secret[..1]).unwrap_err();
    assert!(missing_key.contains(secret[0]), "{missing_key}");
    for (set, typo) in [
        ("config.polices[0].match=a", "polices"),
        ("config.tls.peer.mode=permisive", "permisive"),
        ("config.upstreams.profiles.http.methd=GET", "methd"),
        ("config.memory.max_bytes=lots", "lots"),
    ] {
        let refused = run_hook(&["--set", set], &[&peer[..], &secret[..]].concat()).unwrap_err();
        assert!(refused.contains(typo), "{set}: {refused}");
        assert!(!refused.contains("os error"), "{set}: {refused}");
    }
}

#[test]
#[ignore = "needs helm"]
fn our_programs_take_the_arguments_of_their_containers() {
    for rendered in RENDERED.iter() {
        for pod in pods(rendered) {
            let container = pod.container();
            let program = match text(&container["command"][0]) {
                "holdfastd" => HOLDFASTD,
                "holdfast" => HOLDFAST,
                other => panic!("{}: the image has no {other}", rendered.name),
            };
            // Read from the left: what is wrong is said before there is help.
            let arguments = list(&container["args"]).iter().map(text);
            let taken = outcome(Command::new(program).args(arguments).arg("--help"));
            assert!(taken.is_ok(), "{}: {}", pod.name(), taken.unwrap_err());
        }
    }
}

/// holdfastd says itself what that is.
#[test]
#[ignore = "needs helm"]
fn only_restart_settings_roll_the_pods() {
    let source = read("node/config/src/lib.rs");
    let (_, restarts) = source.split_once("fn needs_restart_for").unwrap();
    let (restarts, _) = restarts.split_once("\n    }\n").unwrap();
    let pods = |set: &str| {
        let text = render(&["--set", set, "--show-only", "templates/statefulset.yaml"]);
        text.unwrap_or_else(|error| panic!("{set}: {error}"))
    };
    let before = pods("region=");
    for (section, change) in CHANGES {
        let (key, _) = change["config.".len()..].split_once('=').unwrap();
        let needs_restart = [section, key]
            .iter()
            .any(|name| restarts.contains(&format!("\"`{name}`\",")));
        assert_eq!(
            pods(change) != before,
            needs_restart,
            "a change of `{section}`"
        );
    }
    assert_eq!(pods("config.storage.max_bytes=9GiB"), before);
    assert_eq!(pods("config.security.allowed_hosts={a}"), before);
}

#[test]
fn every_section_has_a_restart_test() {
    let changed = CHANGES.map(|(section, _)| section);

    // `name:`, and `# name:` for what has no default.
    let all = read("deploy/holdfastd.yaml");
    let is_name = |name: &&str| {
        !name.is_empty()
            && name
                .chars()
                .all(|letter| letter.is_ascii_lowercase() || letter == '_')
    };
    let sections = all
        .lines()
        .filter_map(|line| line.strip_prefix("# ").unwrap_or(line).split_once(':'));
    let sections: BTreeSet<&str> = sections.map(|(name, _)| name).filter(is_name).collect();
    assert!(sections.len() > 8, "only {sections:?}");
    let unknown = sections
        .iter()
        .filter(|section| !changed.contains(section) && !OF_THE_POD.contains(section));
    assert_eq!(
        unknown.collect::<Vec<_>>(),
        [&""; 0],
        "sections without an entry in CHANGES"
    );
}
